"""Acceptance tests for join tokens: admission, revocation and key rotation."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

import pytest
import trio

from microos.errors import MicroosError, StorageError, UnavailableError
from tests.support.scenarios.admission import (
    FIRST_NODE,
    SETTINGS,
    bootstrap_cluster,
    form_cluster,
    has_three_voters,
    is_linked,
    is_ready,
    join,
    rejection_reason,
    states,
)
from tests.support.scenarios.keys import A
from tests.support.scenarios.work import Calls, Work
from tests.support.simulator.disk_faults import corrupt
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


@pytest.mark.guarantee("calls", "Busy processes")
def test_machines_join_with_one_token_each() -> None:
    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        used = [await join(cluster, number) for number in (1, 2)]
        await cluster.ready()
        await cluster[2].config.set("limits", 1)
        assert (await cluster[1].config.read_latest("limits")).value == 1

        # The audit log records who admitted each machine.
        changes = cluster[1].auth.audit()
        assert [(each.action, each.target) for each in reversed(changes)] == [
            ("create join token", ""),
            ("admit machine", "n1"),
            ("create join token", ""),
            ("admit machine", "n2"),
        ]

        # Any member can admit machines. A spent token is rejected with a specific reason.
        expired = await cluster[2].auth.cluster.create_join_token(ttl=1.0)
        await cluster.sleep(2.0)
        for token in used:
            assert await rejection_reason(cluster, 3, token) == "token_used"
        assert await rejection_reason(cluster, 3, expired) == "token_expired"

    run_cluster(scenario, 4, first=0, settings=SETTINGS)


def test_a_join_token_that_could_admit_no_machine_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        create = cluster[0].auth.cluster.create_join_token
        for ttl in (0.0, inf):
            with pytest.raises(ValueError, match="ttl must be"):
                await create(ttl=ttl)
        with pytest.raises(ValueError, match="uses must be"):
            await create(uses=0)
        with pytest.raises(ValueError, match="names must not be empty"):
            await create(services=[""])

    run_cluster(scenario, 1, first=0, settings=SETTINGS)


def test_a_revoked_leader_is_permanently_locked_out_of_every_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await cluster.ready()
        await has_three_voters(cluster)
        number = cluster.leader()
        others = [n for n in range(4) if n != number]
        victim = cluster[number]
        name = victim.name
        assert all(is_linked(cluster[other], victim) for other in others)

        def is_out() -> bool:
            return all(
                not is_linked(cluster[other], victim) and states(cluster, other)[name] == "LEFT"
                for other in others
            )

        started = cluster.now
        await cluster[others[0]].auth.cluster.revoke_member(name)
        await cluster.wait_until(is_out, 2.0, "all members had closed their links")
        await cluster.sleep(started + 2.0 - cluster.now)
        with pytest.raises(MicroosError):
            await cluster[number].config.set("limits", 1, timeout=2.0)
        assert is_out()
        # It comes back with its disk, which holds a key that the others have since rotated.
        cluster.crash(number, power=False)
        cluster.start(number, seeds=(cluster[others[0]].address,))
        await cluster.sleep(5.0)
        assert is_out()
        assert "revoked" in cluster[number].statistics().reason
        await cluster[others[0]].config.set("limits", 2)
        assert name not in cluster[others[0]].statistics().voters

    run_cluster(scenario, 4, first=0, settings=SETTINGS)


def test_concurrent_requests_cannot_revoke_a_majority() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await has_three_voters(cluster)
        rejected: list[str] = []

        async def revoke(name: str) -> None:
            try:
                await cluster[1].auth.cluster.revoke_member(name)
            except UnavailableError as error:
                rejected.append(str(error))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(revoke, "n0")
            nursery.start_soon(revoke, "n2")

        assert len(rejected) == 1
        assert "without a quorum" in rejected[0]
        await cluster[1].config.set("limits", 1, timeout=10.0)

    run_cluster(scenario, 3, first=0, settings=SETTINGS)


def test_a_machine_gets_a_rotated_key_before_it_has_replicated_the_log() -> None:
    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        token = await cluster[0].auth.cluster.create_join_token()
        cluster.start(1, seeds=(), bootstrap="seeds", join_token=token)
        await cluster.machines[1].opened.wait()
        cluster.partition([0], [1])
        for _ in range(2):
            await cluster[0].auth.cluster.rotate_keys()
            await cluster.sleep(2.0)
        assert not cluster[1].statistics().ready
        cluster.heal()
        await cluster.ready()

    run_cluster(scenario, 2, first=0, settings=SETTINGS)


def test_a_learner_partitioned_from_the_leader_gets_the_new_key() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        cluster.partition([0], [2])
        await cluster[0].auth.cluster.rotate_keys()
        await cluster.sleep(20.0)  # Their link times out.
        cluster.heal()
        # It still has a link to n1 and remembers the leader, which rejects its certificate.
        await cluster[0].config.set("limits", 1)
        await cluster.wait_until(
            lambda: cluster[2].config.get("limits") == 1, 20.0, "n2 had the change"
        )

    settings = SETTINGS.replace(raft={"voters": 1})
    run_cluster(scenario, 3, first=0, settings=settings)


def test_an_unknown_machine_with_an_expired_token_cannot_flood_the_log() -> None:
    async def scenario(cluster: Cluster) -> None:
        await bootstrap_cluster(cluster)
        token = await cluster[0].auth.cluster.create_join_token(ttl=1.0)
        await cluster.sleep(2.0)
        before = cluster[0].statistics().raft_applied_index

        for _ in range(5):
            assert await rejection_reason(cluster, 1, token) == "token_expired"

        assert cluster[0].statistics().raft_applied_index <= before + 1

    run_cluster(scenario, 2, first=0, settings=SETTINGS)


def test_a_machine_rejoins_after_the_members_and_the_key_have_changed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.ready()
        await has_three_voters(cluster)
        cluster.crash(2)
        await join(cluster, 3)
        for _ in range(2):
            await cluster[0].auth.cluster.rotate_keys()
            await cluster.sleep(2.0)
        # Leadership moves to a machine that it has never seen.
        await cluster.wait_until(
            lambda: "n3" in cluster[0].statistics().voters, 60.0, "n3 was a voter"
        )
        while cluster.leader() != 3:
            cluster.pause(cluster.leader(), 3 * cluster.bounds.E)
            await cluster.sleep(6 * cluster.bounds.E)
        cluster.restart(2)
        await cluster.ready()

        # Nothing expires while the whole cluster is down.
        for number in range(4):
            cluster.crash(number)
        await cluster.sleep(3 * 24 * 3600.0)
        for number in range(4):
            cluster.restart(number)
        await cluster.ready()
        await cluster[2].config.set("limits", 1)

    run_cluster(scenario, 4, first=0, settings=SETTINGS, within=10 * 24 * 3600.0)


def test_no_call_fails_during_key_rotation_joins_and_revocations() -> None:
    work, calls, stop = Work(0, 1, 2), Calls(), trio.Event()

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await work.wait_until_known(cluster)
        async with trio.open_nursery() as nursery:
            make = partial(calls.make, cluster, lambda: (0, 1, 2), rate=100, until=stop)
            nursery.start_soon(make)
            await cluster[1].auth.cluster.rotate_keys()
            await join(cluster, 3)
            await cluster[2].auth.cluster.rotate_keys()
            await cluster[0].auth.cluster.revoke_member("n3")
            await cluster.sleep(2.0)
            stop.set()

    run_cluster(scenario, 4, first=0, settings=SETTINGS, services=work)

    assert calls.errors == []
    assert len(calls.took) > 200


def test_a_backup_moves_a_cluster_to_join_tokens_and_back() -> None:
    secret = A

    async def assert_cannot_open(nodes: Cluster, number: int, why: str, **changes: Any) -> None:
        with pytest.raises(StorageError, match=f"{why}.*restore a backup"):
            await nodes.open(number, **changes)

    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, seeds=(), secret=secret, bootstrap="solo")
        await cluster.wait_until(lambda: is_ready(cluster, 0), 10.0, "the old cluster was ready")
        await cluster[0].config.set("password", "hidden", secret=True)
        saved = await cluster[0].backup()
        await cluster.stop(0)
        await assert_cannot_open(cluster, 0, "does not use join tokens", **FIRST_NODE)

        cluster.start(1, secret=secret, **FIRST_NODE)
        await cluster.wait_until(lambda: is_ready(cluster, 1), 10.0, "the new cluster was ready")
        await cluster[1].restore(saved)
        await cluster[1].auth.cluster.rotate_keys()
        token = await cluster[1].auth.cluster.create_join_token()
        cluster.start(2, seeds=(), bootstrap="seeds", cluster="local", join_token=token)
        await cluster.wait_until(lambda: is_ready(cluster, 2), 10.0, "n2 was ready")
        assert cluster[2].config.get("password") == "hidden"

        # The old secret no longer admits anyone.
        cluster.start(3, seeds=(str(cluster[1].address),), bootstrap="join", secret=secret)
        await cluster.sleep(5.0)
        assert cluster[3].statistics().members_alive == 1
        assert "requires a join token" in cluster[3].statistics().reason
        assert cluster[1].statistics().members_alive == 2
        await cluster.stop(3)

        saved, exported = await cluster[1].backup(), cluster[1].auth.cluster.secret()
        shared = {"cluster": "shop", "bootstrap": "seeds", "join_token": None, "secret": exported}
        for number in (1, 2):
            cluster.crash(number, power=False)
            await assert_cannot_open(cluster, number, "that uses join tokens", **shared)
        cluster.start(4, seeds=(), secret=exported, bootstrap="solo")
        await cluster.wait_until(lambda: is_ready(cluster, 4), 10.0, "the third cluster was ready")
        await cluster[4].restore(saved)
        assert cluster[4].config.get("password") == "hidden"

    run_cluster(scenario, 5, first=0, settings=SETTINGS)


def test_revoking_a_machine_releases_its_locks_immediately() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2, 3)
        await cluster.ready()
        await has_three_voters(cluster)
        attacker = next(n for n in range(4) if n != cluster.leader())
        others = [n for n in range(4) if n != attacker]

        def count_replicas() -> int:
            """Return how many replicas of the 1,024 slots the honest members own."""
            return sum(cluster[number].kv.statistics().slots for number in others)

        await cluster.wait_until(lambda: cluster[attacker].kv.statistics().slots > 0, 20.0)
        async with trio.open_nursery() as nursery:

            async def hold() -> None:
                with suppress(MicroosError):
                    async with cluster[attacker].sync.lock("ledger", ttl=60.0):
                        await trio.sleep_forever()

            nursery.start_soon(hold)
            await cluster.sleep(2.0)
            assert count_replicas() < 3 * 1024
            await cluster[others[0]].auth.cluster.revoke_member(f"n{attacker}")
            started = cluster.now
            async with cluster[others[1]].sync.lock("ledger", wait=2.0):
                assert cluster.now < started + 2.0
            await cluster.wait_until(
                lambda: count_replicas() == 3 * 1024,
                20.0,
                "its slots had other owners",
            )
            for number in others:
                ring = await cluster.ask(number, "ring")
                assert {each["node"] for each in ring["members"]} == {cluster[n].id for n in others}
            nursery.cancel_scope.cancel()

    run_cluster(scenario, 4, first=0, settings=SETTINGS)


def test_a_machine_with_a_second_id_is_revoked_by_name() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await has_three_voters(cluster)
        cluster.crash(2, power=False)
        memory_disk = cluster.machines[2].memory_disk
        log = next(name for name in memory_disk.seen() if name.startswith("wal-"))
        middle = len(memory_disk.seen()[log].rstrip(b"\0")) // 2
        corrupt(memory_disk, log, middle, memory_disk.seen()[log][middle] ^ 0x55)
        cluster.start(2)
        await cluster.wait_until(lambda: is_ready(cluster, 2), 30.0, "n2 was ready again")
        await has_three_voters(cluster)

        await cluster[0].auth.cluster.revoke_member("n2")

        machines = cluster[0].auth.cluster.machines()
        assert [m.is_revoked for m in machines if m.name == "n2"] == [True, True]

    run_cluster(scenario, 3, first=0, settings=SETTINGS)
