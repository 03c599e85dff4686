"""A cluster whose round trips outlast the election timeout slows down, but keeps working.

The simulator has no CPU to run out of, so latency stands in for the queues of a starved process.
"""

from __future__ import annotations

import pytest

from microos.testing._sim.network import FaultProfile
from microos.testing._sim.simulation import SECOND
from tests.sim.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

ROUND_TRIP = 1.4
"""Seconds, which is more than the longest election timeout."""


async def slow_down(cluster: Cluster) -> None:
    """Raise the latency in steps that are too small to cause an election."""
    for step in range(1, 8):
        latency = int(step / 7 * ROUND_TRIP / 2 * SECOND)
        cluster.rules.fault_profile = FaultProfile(latency, rare=False, bias=False, in_order=True)
        await cluster.sleep(1.0)


def replacements_dialed(cluster: Cluster) -> int:
    links = (node._kernel.transport.links for node in cluster.nodes)
    return sum(each.counters["links.replacements_dialed"] for each in links)


def test_linearizable_reads_complete_on_every_member() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("shop.limit", 1)
        await slow_down(cluster)
        for node in cluster.nodes:
            assert (await node.config.read_latest("shop.limit", timeout=10.0)).value == 1

    run_cluster(scenario, 3)


def test_leases_are_renewed_without_a_flood_of_keep_alives_and_handshakes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        sessions = [await node._kernel.log.session(15.0, timeout=5.0) for node in cluster.nodes]
        for session in sessions:
            session.on_lost(lambda: None)  # An unused session would not be renewed.
        await slow_down(cluster)
        await cluster.sleep(5.0)
        frames, dials = cluster.count_frames(), replacements_dialed(cluster)
        await cluster.sleep(30.0)

        assert not any(session.lost for session in sessions)
        # Renewals every quarter of an election timeout would take about 480 frames.
        assert sum(count for (_, kind), count in frames.items() if kind == "session") < 300
        assert replacements_dialed(cluster) == dials

    run_cluster(scenario, 3)
