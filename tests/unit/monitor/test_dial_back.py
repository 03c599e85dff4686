"""A failed dial-back is reported, but doesn't affect readiness."""

import pytest

from microos._node.internals import features_of
from tests.support.scenarios.reachability import NEWCOMER, reported, run, start_members
from tests.support.simulator.scenario import Cluster

pytestmark = pytest.mark.sim


@pytest.mark.slow
def test_a_node_that_nobody_can_dial_passes_the_readiness_endpoint() -> None:
    """A load balancer forwards the advertised address only to a node that is ready."""

    async def scenario(cluster: Cluster) -> None:
        await start_members(cluster)
        cluster.start(NEWCOMER, advertise="192.168.7.7:7946")
        await cluster.wait_until(lambda: bool(reported(cluster)), 5.0)
        await cluster[NEWCOMER].wait_ready(30.0)
        await cluster.sleep(5.0)

        assert [line.text for line in reported(cluster)] == ["node.unreachable"]
        assert await features_of(cluster[NEWCOMER]).health_endpoints.ready() == ""

    run(scenario)
