"""A cluster whose round trips outlast the election timeout slows down, but keeps working.

The simulator has no CPU to run out of, so latency stands in for the queues of a starved process.
"""

from contextlib import AsyncExitStack

import pytest

from tests.support.scenarios.work import counted
from tests.support.simulator.scenario import Cluster, FaultProfile, run_cluster

pytestmark = pytest.mark.sim

ROUND_TRIP = 1.4
"""Seconds, which is more than the longest election timeout."""


async def slow_down(cluster: Cluster) -> None:
    """Raise the latency in steps that are too small to cause an election."""
    for step in range(1, 8):
        latency = int(step / 7 * ROUND_TRIP / 2 * 1e9)
        cluster.rules.fault_profile = FaultProfile(latency, rare=False, bias=False, in_order=True)
        await cluster.sleep(1.0)


def replacements_dialed(cluster: Cluster) -> int:
    return sum(counted(node, "links.replacements_dialed") for node in cluster.nodes)


@pytest.mark.slow
def test_linearizable_reads_complete_on_every_member() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("shop.limit", 1)
        await slow_down(cluster)
        for node in cluster.nodes:
            assert (await node.config.read_latest("shop.limit", timeout=10.0)).value == 1

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_leases_are_renewed_without_a_flood_of_keep_alives_and_handshakes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        async with AsyncExitStack() as leases:
            for node in cluster.nodes:
                await leases.enter_async_context(node.sync.lock(node.name, ttl=15.0))
            await slow_down(cluster)
            await cluster.sleep(5.0)
            live_frames = cluster.count_frames()
            dials = replacements_dialed(cluster)
            await cluster.sleep(30.0)
            frames = live_frames.copy()  # Releasing the locks takes further frames.

        # Renewals every quarter of an election timeout would take about 480 frames.
        assert sum(count for (_, kind), count in frames.items() if kind == "session") < 300
        assert replacements_dialed(cluster) == dials

    run_cluster(scenario, 3)
