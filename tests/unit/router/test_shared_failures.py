"""The failure reports that callers exchange through gossip."""

from functools import partial

import pytest
import trio

from microos._kernel.membership.health import health_of
from tests.support.scenarios.calls import concurrent_calls
from tests.support.scenarios.work import Calls, Work, fail_unavailable
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.parametrize("reporters", [0, 2])
def test_an_instance_that_fails_two_callers_is_avoided_by_a_third(reporters: int) -> None:
    work = Work(3, 4, 5, 6, 7)
    work.declining[3] = fail_unavailable
    calls, stop = Calls(), trio.Event()

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        async with trio.open_nursery() as nursery:
            for caller in range(reporters):
                own = partial(tuple[int], (caller,))
                nursery.start_soon(partial(calls.make, cluster, own, rate=50, until=stop))
            if reporters:
                await cluster.wait_until(
                    lambda: bool(cluster[2].router._routing._reports._others), 2.0
                )
            found = await concurrent_calls(cluster, 2, 100, work)
            stop.set()

        assert found.total() == 100
        if reporters:
            assert found[3] < 5
        else:
            assert 10 <= found[3] <= 30

    run_cluster(scenario, 8, services=work, middleware=[work.middleware])


def test_one_caller_that_cannot_reach_an_instance_does_not_keep_others_from_it() -> None:
    work = Work(3, 4, 5, 6, 7)
    calls, stop = Calls(), trio.Event()

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster.rules.cut("n0", "n3")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(calls.make, cluster, lambda: (0,), rate=50, until=stop))
            await cluster.wait_until(
                lambda: any(health_of(member).failing for member in cluster[2].members()), 20.0
            )
            found = await concurrent_calls(cluster, 2, 200, work)
            stop.set()

        assert found[3] >= 0.7 * 200 / 5

    run_cluster(scenario, 8, services=work)
