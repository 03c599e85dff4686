"""Acceptance tests for rate limits and load shedding on simulated clusters."""

from collections import Counter
from functools import partial

import pytest

from tests.support.scenarios.limits import Load, api_on, known, reachable
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.guarantee("calls", "Rate limits")
@pytest.mark.guarantee("backpressure", "Immediate rejection")
def test_calls_above_a_rate_limit_are_rejected_with_retry_after() -> None:
    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 1)
        load, started = Load(cluster), cluster.now

        await load.run({0: 300}, seconds=1.0)

        assert 105 <= sum(time < started + 1.0 for time in load.responses) <= 110
        assert len(load.rejected) == 300 - len(load.responses)
        assert all(error.facts["retry_after"] for error in load.rejected)

    run_cluster(scenario, 2, services=api_on(1, rate=100, burst=10))


def test_queued_calls_run_in_order_and_within_their_deadlines() -> None:
    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 1)
        load, started = Load(cluster, timeout=0.5), cluster.now

        await load.run({0: 1000}, seconds=0.1)

        # A burst of 10, then one every 10 ms until the deadlines expire.
        assert 55 <= len(load.responses) <= 72
        assert load.responses == sorted(load.responses)
        assert load.responses[-1] - started <= 0.62
        # Each of the last four is admitted at the very end of its time, and may miss its deadline.
        assert 96 <= len(load.rejected) + len(load.responses) <= 100

    run_cluster(scenario, 2, services=api_on(1, rate=100, burst=10, wait=True))


@pytest.mark.guarantee("calls", "Rate limits")
@pytest.mark.system
def test_a_shared_rate_limit_holds_across_all_callers() -> None:
    skewed = {0: 100.0, 1: 30.0, 2: 10.0, 3: 7.0, 4: 3.0}

    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 5)
        load = Load(cluster)
        assert 90 <= await load.run(skewed, seconds=3.0) <= 110
        assert 90 <= await load.run({4: 150.0}, seconds=2.0) <= 110

        cluster.partition([0, 1], [2, 3, 4])
        assert await load.run({0: 150.0, 2: 150.0}, seconds=1.0) <= 120
        # Each side declares the other dead.
        await cluster.wait_until(lambda: reachable(cluster[0]) == 2, 20.0)
        await cluster.wait_until(lambda: reachable(cluster[2]) == 3, 20.0)
        await cluster.sleep(1.0)
        assert await load.run({0: 150.0, 2: 150.0}, seconds=1.0) <= 120
        cluster.heal()
        await known(cluster, 5)

        cluster.crash(cluster.leader())
        alive = [machine.number for machine in cluster.machines if machine.running]
        assert await load.run({alive[0]: 150.0}, seconds=1.0) <= 110

    run_cluster(scenario, 5, services=api_on(0, 1, 2, 3, 4, rate=100, shared=True))


@pytest.mark.guarantee("backpressure", "Immediate rejection")
@pytest.mark.bench
def test_shedding_preserves_the_throughput_of_an_overloaded_instance() -> None:
    rates: Counter[bool] = Counter()

    async def scenario(cluster: Cluster, *, sheds: bool) -> None:
        await known(cluster, 1)
        load = Load(cluster, timeout=0.4)
        assert await load.run({0: 45}, seconds=1.0) >= 42
        await load.run({0: 150}, seconds=1.0)

        rates[sheds] = int(await load.run({0: 150}, seconds=3.0))

    for sheds in (False, True):
        services = api_on(1, shed_load=sheds, has_work=True)
        run_cluster(partial(scenario, sheds=sheds), 2, services=services)

    # At 20 ms per call, a single worker can handle 50 calls per second.
    print(f"{rates[True]} of 50 calls/s with shedding, {rates[False]} without")
    assert rates[True] >= 40
    assert rates[False] < 25


@pytest.mark.guarantee("calls", "Rate limits")
@pytest.mark.parametrize("client", [True, False])
def test_a_shared_rate_limit_holds_while_workers_join_leave_and_are_partitioned(
    client: bool,
) -> None:
    async def start_worker(cluster: Cluster, number: int) -> None:
        cluster.start(number, client=client, data_dir=None)
        await cluster.machines[number].opened.wait()
        await cluster[number].wait_ready(20.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        load = Load(cluster)
        await start_worker(cluster, 3)
        assert 55 <= await load.run({0: 90.0}, seconds=1.0) <= 66

        await start_worker(cluster, 4)
        await start_worker(cluster, 5)
        await known(cluster, 3)
        assert 55 <= await load.run({0: 90.0, 5: 90.0}, seconds=1.0) <= 69

        cluster.partition([0, 1, 3, 4], [2, 5])
        await cluster.wait_until(lambda: reachable(cluster[0]) == 2, 30.0)
        await cluster.wait_until(lambda: reachable(cluster[2]) == 1, 30.0)
        assert await load.run({0: 90.0, 2: 90.0}, seconds=1.0) <= 69
        cluster.heal()
        await known(cluster, 3)

        # The share of a worker that stops cleanly is redistributed immediately.
        await cluster.stop(5)
        await cluster.wait_until(lambda: reachable(cluster[0]) == 2, 5.0)
        assert 55 <= await load.run({0: 120.0}, seconds=1.0) <= 69

    services = api_on(3, 4, 5, rate=60, burst=6, shared=True)
    run_cluster(scenario, 6, first=3, services=services)
