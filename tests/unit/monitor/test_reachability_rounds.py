"""However many requests arrive, a node tests its network only once per round."""

import pytest
import trio

from microos._node.internals import features_of
from microos.monitor._network.reachability import ReachabilityReport
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_concurrent_requests_share_one_round_of_tests() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tester = features_of(cluster[0]).health_reports._reachability
        reports: list[ReachabilityReport] = []

        async def request() -> None:
            reports.append(await tester.report(unheard=()))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(request)
            nursery.start_soon(request)

        first, second = reports
        assert first is second
        assert [path.name for path in first.paths] == [cluster[1].name]

    run_cluster(scenario, 2, seeds=1)
