"""Admission recovers from lost responses, lost keys, full disks and stale registries."""

from __future__ import annotations

from typing import Any

import pytest

from microos._base.codec import encode
from microos._kernel.admission import admission, credentials
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.memory import MemoryDisk
from microos.errors import StorageError, UnavailableError
from tests.support.attacker import request_admission
from tests.support.scenarios.admission import (
    SETTINGS,
    bootstrap_cluster,
    form_cluster,
    has_three_voters,
    join,
)
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


def test_a_machine_that_lost_its_admission_response_joins_after_its_token_expires(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        await join(cluster, 1)
        token, disk = await cluster[0].auth.cluster.create_join_token(), MemoryDisk()
        original = credentials.request_admission

        async def drop_response(*args: Any) -> None:
            await original(*args)
            raise UnavailableError("no response")

        monkeypatch.setattr(credentials, "request_admission", drop_response)
        assert await request_admission(cluster, token, disk) == "deadline"
        monkeypatch.undo()
        disk.kill()
        await cluster[0].auth.cluster.revoke_member("n1")

        assert await request_admission(cluster, token) == "token_unknown"
        assert await request_admission(cluster, token, disk) == ""

    run_cluster(scenario, 2, first=0, settings=SETTINGS)


def test_new_keys_are_saved_once_the_disk_has_room(monkeypatch: pytest.MonkeyPatch) -> None:
    saved: list[bytes] = []
    is_full = False

    async def write(disk: Disk, name: str, content: bytes) -> None:
        if is_full:
            raise StorageError("the disk is full", reason="full")
        saved.append(content)

    async def scenario(cluster: Cluster) -> None:
        nonlocal is_full
        await bootstrap_cluster(cluster)
        monkeypatch.setattr(admission, "write_small", write)
        is_full = True
        await cluster[0].auth.cluster.rotate_keys()
        await cluster.sleep(2 * admission.POLL_INTERVAL)
        is_full = False
        await cluster.sleep(2 * admission.POLL_INTERVAL)

        assert cluster[0]._kernel.admission is not None
        assert saved == [encode(cluster[0]._kernel.admission.keys.credentials)]

    run_cluster(scenario, 1, first=0, settings=SETTINGS)


def test_a_rejection_by_a_partitioned_member_is_not_permanent() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await has_three_voters(cluster)
        cluster.partition([2], [0, 1, 3])
        await cluster.sleep(3.0)
        await join(cluster, 3)
        cluster.heal()
        cluster.partition([2, 3], [0, 1])
        members = cluster[3]._kernel.admission
        assert members is not None
        await cluster.wait_until(lambda: bool(members.keys.admission_error), 20.0, "n2 rejected n3")
        cluster.heal()
        await cluster.wait_until(
            lambda: not members.keys.admission_error, 20.0, "n3 was well again"
        )

    run_cluster(scenario, 4, first=0, settings=SETTINGS)


def test_members_may_forward_commands_for_an_observer_that_cannot_create_its_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos._kernel.consensus.client.group.LOG_RETRY_DELAY", 1.0)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await cluster.ready()
        roles = {node.statistics().role: node for node in cluster.nodes}
        observer = roles["observer"]
        number = cluster.nodes.index(observer)
        cluster.disk(number, full=True)
        cluster.crash(1 if number != 1 else 2)
        await cluster.wait_until(
            lambda: "full" in observer.statistics().reason,
            60.0,
            "the observer cannot create its log",
        )
        # The observer alternates between following the leader and the other member.
        for value in range(5):
            await observer.config.set("limits", value, timeout=1.0)
            await cluster.sleep(1.0)
        assert not (await observer.monitor.denials()).denials

    settings = SETTINGS.replace(raft={"voters": 1, "learners": 2})
    run_cluster(scenario, 4, first=0, settings=settings)


def test_a_machine_without_a_data_directory_is_forgotten_after_it_stops(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "REMOVE_AFTER", 3.0)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await join(cluster, 3, data_dir=None)
        await cluster.stop(3)
        await cluster.wait_until(
            lambda: "n3" not in {machine.name for machine in cluster[0].auth.cluster.machines()},
            15.0,
            "n3 was forgotten",
        )

    run_cluster(scenario, 4, first=0, settings=SETTINGS)
