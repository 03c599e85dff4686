"""What the monitor collects from other nodes, and how often."""

from collections import Counter
from typing import Any

import pytest
import trio

from tests.support.scenarios.incidents import CALLER, Shop
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


@pytest.mark.guarantee("monitoring", "Error rates")
def test_server_errors_of_a_web_application_are_found_and_client_errors_are_not() -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        cluster[CALLER].discovery.announce("web", port=8000)
        requests = cluster[CALLER]._kernel.telemetry.recorder.requests
        assert requests is not None
        requests.add_response("GET /missing", 404, 0.01)
        await shop.expect_silence(5.0)

        requests.add_response("GET /orders", 500, 0.01)
        [found] = await shop.expect("error_rate")
        assert found.subject == "web" and "GET /orders" in found.problem
        await shop.expect(within=62.0)

    shop.run(scenario)


@pytest.mark.guarantee("monitoring", "Missing data")
def test_polls_share_their_work_and_survive_a_hung_node_and_a_lost_quorum() -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        monitor, requests = cluster[0].monitor, Counter[str]()
        for query in (monitor._reports.symptoms_query, monitor._reports.reachability_query):

            def counted(
                *arguments: Any,
                name: str = query._endpoint,
                collect: Any = query.collect,
                **options: Any,
            ) -> Any:
                requests[name] += 1
                return collect(*arguments, **options)

            query.collect = counted  # type: ignore[method-assign]
        for _ in range(10):
            async with trio.open_nursery() as nursery:
                for _ in range(5):
                    nursery.start_soon(monitor.findings)
            await cluster.sleep(2.0)
        assert requests == {"microos.symptoms": 10, "microos.reachability": 1}

        cluster.block_udp([1], [2])
        await cluster[0].monitor.findings(test_network=True)
        assert [each.check for each in await monitor.findings()] == ["network_path"]
        cluster.hub.udp_blocked.clear()
        await shop.expect()

        cluster.partition([0], [1, 2])
        for _ in range(10):
            await cluster.sleep(1.5)
            started = cluster.now
            [family] = await cluster[0].monitor._evaluator.metrics()
            assert cluster.now - started < 1.1
            assert family.samples
        assert ("no_leader", "", "critical") in [sample.labels for sample in family.samples]

    shop.run(scenario)
