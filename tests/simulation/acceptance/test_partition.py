"""A cluster recovers from a partition that separates only two of its nodes."""

import pytest

from tests.support.scenarios.kv import ready
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.guarantee("one-broken-link", "Forwarding and failover")
def test_a_node_that_only_the_leader_cannot_reach_soon_works_again() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        await cluster.sleep(cluster.settings.raft.dead_after)
        leader = cluster.leader()
        other = (leader + 1) % 3
        cluster.partition([leader], [other])

        third = cluster[3 - leader - other]
        await cluster.wait_until(lambda: third.statistics().role == "leader", 20.0)
        await cluster[other].config.set("shop.closed", True)
        await cluster.sleep(cluster.settings.raft.dead_after)
        assert cluster.leader() not in (leader, other)

    run_cluster(scenario, 3)
