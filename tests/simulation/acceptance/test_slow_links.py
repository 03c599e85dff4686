"""Nodes behind a slow link converge while writes continue, or say why they can't."""

from functools import partial

import pytest

import microos
from microos.service import Service
from tests.support.log_events import logged_fields
from tests.support.scenarios.joining import is_ready
from tests.support.scenarios.slow_links import (
    RATE,
    SETTINGS,
    count_bytes,
    is_current,
    keep_writing,
)
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_an_entry_that_takes_longer_than_every_timeout_is_streamed_once() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(1, client=True)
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
        cluster.start(5, client=True)
        await cluster.machines[5].opened.wait()

        client = cluster[5]
        await cluster.wait_until(
            lambda: sum(len(m.record) for m in client.members()) >= catalog, 25.0
        )
        await cluster.sleep(10.0)

        assert sum(sizes) < 1.4 * catalog

    run_cluster(scenario, 6, first=5, settings=SETTINGS, services=services)
