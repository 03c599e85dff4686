"""Nodes behind a slow link converge while writes continue, or say why they can't."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

import pytest

import microos
from microos.service import Service
from tests.acceptance.test_admission import SETTINGS as TOKEN_SETTINGS
from tests.acceptance.test_admission import form_cluster, is_ready
from tests.log_events import logged_fields
from tests.sim.scenario import Cluster, run_cluster
from tests.tuning import tune

pytestmark = [pytest.mark.sim, pytest.mark.slow]

RATE = 100_000
"""The slow link's bandwidth in bytes per second."""

DOCUMENTS, DOCUMENT_SIZE = 20, 50_000
SNAPSHOT_TIME = DOCUMENTS * DOCUMENT_SIZE / RATE
SHORT_LOG = {"trailing_bytes": 100_000, "snapshot_after_bytes": 100_000}
SETTINGS = tune(microos.Settings.lan(), raft=SHORT_LOG)
NO_REPLICAS = SETTINGS.replace(ring={"participate": False}).ring

ROLES: dict[str, dict[str, Any]] = {
    "member": {},
    "observer": {"raft": SETTINGS.replace(raft={"observer": True}).raft},
    "client": {"client": True, "bootstrap": "join", "data_dir": None},
}


def system(role: str) -> Any:
    return pytest.param(role, marks=pytest.mark.system)


async def fill_config(cluster: Cluster) -> None:
    random = Random(0)
    for number in range(DOCUMENTS):
        await cluster[0].config.set(f"doc{number}.text", random.randbytes(DOCUMENT_SIZE // 2).hex())


async def keep_writing(cluster: Cluster, rate: int) -> None:
    """Write `rate` bytes per second that every node receives, without enlarging the state."""
    while True:
        await cluster[0].config.set("clock.now", f"{cluster.now:<{rate // 4}}")
        await cluster.sleep(0.25)


def is_current(cluster: Cluster, number: int) -> bool:
    return (
        is_ready(cluster, number)
        and bool(cluster[number].statistics().leader)
        and cluster.now - float(cluster[number].config.get("clock.now") or 0) < 1.0
    )


def count_bytes(cluster: Cluster, number: int) -> list[int]:
    """Return a list that receives the size of each segment that arrives at a machine."""
    sizes: list[int] = []

    def count(kind: str, sender: str, receiver: str, data: bytes) -> None:
        if receiver == f"n{number}":
            sizes.append(len(data))

    cluster.rules.taps["bytes"] = count
    return sizes


async def assert_stays_current(cluster: Cluster, number: int) -> None:
    for _ in range(20):
        await cluster.sleep(0.25)
        assert cluster[number].statistics().leader
    assert is_current(cluster, number)


def test_an_untrusted_client_catches_up_with_its_projections() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await fill_config(cluster)
        cluster.start_soon(partial(keep_writing, cluster, RATE // 4))
        token = await cluster[0].auth.cluster.create_join_token(client=True)
        cluster.throttle(1, RATE)
        cluster.start(1, seeds=(), join_token=token, client=True, ring=NO_REPLICAS)

        await cluster.wait_until(lambda: is_current(cluster, 1), 3 * SNAPSHOT_TIME)
        await assert_stays_current(cluster, 1)

    run_cluster(scenario, 2, first=0, settings=TOKEN_SETTINGS)


def test_an_entry_that_takes_longer_than_every_timeout_is_streamed_once() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(1, ring=NO_REPLICAS, **ROLES["client"])
        await cluster.wait_until(lambda: is_ready(cluster, 1), 10.0)
        cluster.throttle(1, RATE // 2)
        sizes = count_bytes(cluster, 1)

        await cluster[0].config.set("large.text", "x" * 600_000)
        cluster.start_soon(partial(keep_writing, cluster, 100))
        await cluster.sleep(6.0)
        assert not cluster[1].statistics().leader, "the state must be reported as stale"
        await cluster.wait_until(lambda: is_current(cluster, 1), 10.0)

        assert sum(sizes) < 700_000

    run_cluster(scenario, 2, first=1, seeds=1, settings=microos.Settings.lan())


@pytest.mark.guarantee("shutdown-and-readiness", "Handover")
@pytest.mark.system
def test_a_stopping_node_hands_over_chunks_that_outlast_its_stall_timeout() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(40):
            await cluster[0].events.topic("photo.taken", bytes).publish(bytes(100_000))
        cluster.throttle(1, RATE)
        cluster.start(1)
        await cluster.wait_until(lambda: is_ready(cluster, 1), 30.0)

        await cluster.stop(0)

        assert not logged_fields(cluster, "node.handover_incomplete")
        assert (await cluster.ask(1, "status"))["readiness"] == "passing"

    settings = SETTINGS.replace(ring={"participate": False}, shutdown={"stall_timeout": 5.0})
    run_cluster(scenario, 2, first=1, seeds=1, settings=settings)


@pytest.mark.system
def test_a_large_catalog_is_fetched_once() -> None:
    def services(number: int) -> list[Service]:
        shop = Service(f"shop{number}")
        for endpoint in range(500 * (number < 5)):

            async def handler() -> None: ...

            handler.__name__ = f"endpoint{endpoint}_{'x' * 80}"
            shop.rpc(handler)
        return [shop] * (number < 5)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(5.0)
        catalog = sum(len(member.record) for member in cluster[0].members())
        cluster.throttle(5, catalog // 15)
        sizes = count_bytes(cluster, 5)
        cluster.start(5, ring=NO_REPLICAS, **ROLES["client"])
        await cluster.machines[5].opened.wait()

        client = cluster[5]
        await cluster.wait_until(
            lambda: sum(len(m.record) for m in client.members()) >= catalog, 25.0
        )
        await cluster.sleep(10.0)

        assert sum(sizes) < 1.4 * catalog

    run_cluster(scenario, 6, first=5, settings=SETTINGS, services=services)
