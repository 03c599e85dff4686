"""Acceptance tests for the router on simulated clusters."""

from contextlib import suppress
from functools import partial
from random import Random

import pytest
import trio

from microos.errors import (
    CircuitOpenError,
    MicroosError,
    RemoteError,
    UnavailableError,
    UncertainError,
)
from microos.router import Policy, Retry, RoundRobin
from tests.support.scenarios.calls import RATE, ROUNDING
from tests.support.scenarios.work import (
    AGAIN,
    ONCE,
    Calls,
    Work,
    fail_unavailable,
    fail_uncertain,
    hang,
    names,
)
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

RESERVE = 10
"""The retries that a budget allows on top of its share of the calls."""

TICK = 0.010001
"""Call deadlines are rounded up to a multiple of this many seconds."""

ROUND_TRIP_MAX = 0.05
"""An upper bound on the round-trip time, in seconds."""


# Instance selection.


@pytest.mark.slow
@pytest.mark.parametrize("silent", [False, True], ids=["reset", "silent"])
@pytest.mark.parametrize("victim", [1, 4])
def test_crash_of_another_node_does_not_delay_calls(victim: int, silent: bool) -> None:
    work = Work(1, 2, 3)
    calls, stop = Calls(), trio.Event()
    crashed = [0.0]

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        async with trio.open_nursery() as nursery:
            # Calls in flight to a machine that vanishes run into their timeout.
            make = partial(calls.make, cluster, lambda: (0,), rate=100, until=stop, timeout=1.0)
            nursery.start_soon(make)
            await cluster.sleep(2.0)
            crashed[0] = cluster.now
            cluster.crash(victim, silent=silent)
            await cluster.sleep(4.0)
            stop.set()
        elsewhere = {run.id for run in work.runs if run.machine != victim}
        assert len(elsewhere) > 350

    run_cluster(scenario, 5, services=work)

    assert calls.errors == []
    pairs = zip(calls.started, calls.took, strict=True)
    late = [took for started, took in pairs if started >= crashed[0] and took > ROUND_TRIP_MAX]
    if silent and victim in work.machines:
        # Calls already sent to the crashed instance are hedged after a moment.
        assert len(late) <= 20
        assert max(late) <= 0.3
    else:
        assert late == []


# Retries.


@pytest.mark.guarantee("calls", "Retry budget")
@pytest.mark.slow
@pytest.mark.parametrize("share", [0.0, 0.5])
@pytest.mark.system
def test_retries_stay_within_the_budget_when_every_call_fails(share: float) -> None:
    work = Work(1, 2, 3)
    work.declining = dict.fromkeys((1, 2, 3), fail_unavailable)
    calls, stop = Calls(), trio.Event()

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster[0].router.apply("*", Policy(retry=Retry(budget=share), breaker=None))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(calls.make, cluster, lambda: (0,), rate=RATE, until=stop))
            await cluster.sleep(20.0)
            stop.set()

        made = len(calls.errors)
        assert made >= 930
        assert all(isinstance(error, UnavailableError) for *_, error in calls.errors)
        # The budget's window is ten one-second buckets, so it holds for any nine seconds.
        for begin in range(11):
            since = work.runs[0].started + begin
            repeated = [r for r in work.runs if r.call.attempt > 1 and 0 <= r.started - since < 9.0]
            assert len(repeated) <= RESERVE + share * (10 * RATE + 1)
        (benchmark,) = cluster[0].router.statistics().endpoints
        assert benchmark.retries == len(work.runs) - made > 0
        # Every retry went to an instance that hadn't been tried yet.
        for id in range(made):
            machines = [run.machine for run in work.runs_of(id)]
            assert len(set(machines)) == len(machines)

    run_cluster(scenario, 4, services=work, middleware=[work.middleware])


@pytest.mark.guarantee("calls", "Deadlines")
@pytest.mark.slow
def test_no_retry_runs_past_the_deadline() -> None:
    work = Work(1, 2, 3)

    async def fail_after_a_pause(id: int) -> None:
        await trio.sleep(0.09)
        await (fail_unavailable if id % 2 else fail_uncertain)(id)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        retry = Retry(attempts=100, budget=1.0)
        cluster[0].router.apply("*", Policy(retry=retry, breaker=None))
        for where, behavior, errors in (
            (work.declining, fail_unavailable, (UnavailableError, UncertainError)),
            (work.behavior, fail_after_a_pause, (RemoteError, UncertainError)),
            (work.behavior, hang, (UncertainError,)),
        ):
            work.declining.clear()
            where.update(dict.fromkeys((1, 2, 3), behavior))
            for id in range(10):
                started = cluster.now
                with pytest.raises(errors):
                    await cluster[0].call(AGAIN, id, timeout=0.25)
                assert cluster.now - started <= 0.25 + TICK
                await cluster.sleep(0.05)
                assert all(run.ended <= started + 0.25 + TICK for run in work.runs)
        assert any(run.call.attempt > 3 for run in work.runs)

    run_cluster(scenario, 4, services=work, middleware=[work.middleware])


@pytest.mark.guarantee("calls", "Partitions and quorum loss")
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_idempotent_calls_succeed_fast_while_any_instance_is_reachable(seed: int) -> None:
    work, chance = Work(1, 2, 3, 4), Random(seed)
    calls, stop = Calls(), trio.Event()

    async def call_once(cluster: Cluster) -> None:
        for id in range(1_000_000, 2_000_000):
            if stop.is_set():
                return
            with suppress(UnavailableError, UncertainError):
                await cluster[0].call(ONCE, id, timeout=0.5)
            await cluster.sleep(0.02)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        async with trio.open_nursery() as nursery:
            make = partial(calls.make, cluster, lambda: (0,), rate=RATE, until=stop, timeout=1.0)
            nursery.start_soon(make)
            nursery.start_soon(call_once, cluster)
            for _ in range(3):
                await cluster.sleep(8.0)
                order = chance.sample(work.machines, 4)
                near = chance.randrange(1, 4)
                cluster.partition([0, *order[:near]], order[near:])
                await cluster.sleep(chance.uniform(1.0, 5.0))
                cluster.heal()
            stop.set()

    run_cluster(scenario, 5, seed=seed, services=work)

    assert calls.errors == []
    assert max(calls.took) < 0.5
    hedged = [run for run in work.runs if run.id < 1_000_000 and run.call.attempt > 1]
    assert 0 < len(hedged) < 0.05 * len(calls.took)
    once_runs = [run.id for run in work.runs if run.id >= 1_000_000]
    assert len(set(once_runs)) == len(once_runs) > 500


# Circuit breakers.


# Calls while instances are joining, leaving or absent.


@pytest.mark.slow
def test_call_succeeds_when_all_instances_are_replaced_during_its_retries() -> None:
    work = Work(1, 2, 3)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        await cluster.wait_until(lambda: names(cluster, 0) == {"n1", "n2"}, 1.0)
        cluster[0].router.apply("*", Policy(retry=Retry(attempts=100, budget=1.0), breaker=None))
        for id in range(100, 200):  # Successful calls earn the retry budget.
            await cluster[0].call(AGAIN, id)
        work.declining = dict.fromkeys((1, 2, 3), fail_unavailable)
        responses: list[tuple[int, int]] = []

        async def call() -> None:
            responses.append(await cluster[0].call(AGAIN, 1, timeout=60.0))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            cluster.start(3)
            await cluster.wait_until(lambda: "n3" in names(cluster, 0), 10.0)
            await cluster.leave(1)
            await cluster.leave(2)
            assert responses == []
            del work.declining[3]

        assert responses == [(3, 1)]
        assert {run.machine for run in work.runs_of(1)} == {1, 2, 3}

    run_cluster(scenario, 4, first=3, services=work, middleware=[work.middleware])


@pytest.mark.guarantee("calls", "No usable instance")
@pytest.mark.slow
def test_call_reports_unknown_service_open_breaker_and_missing_instances() -> None:
    work = Work(1)

    async def outcome(cluster: Cluster) -> str:
        try:
            await cluster[0].call(AGAIN, 1, timeout=2.0)
        except MicroosError as error:
            return f"{type(error).__name__} {error.reason}"
        return "success"

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        started = cluster.now
        assert await outcome(cluster) == "NoMemberError unknown_service"
        assert cluster.now == started

        cluster.start(1)
        await cluster.wait_until(lambda: names(cluster, 0) == {"n1"}, 10.0)
        assert await outcome(cluster) == "success"

        cluster[0].router.apply("*", Policy(retry=None))
        work.declining[1] = fail_unavailable
        for _ in range(5):
            assert await outcome(cluster) == "UnavailableError taken"
        started = cluster.now
        assert await outcome(cluster) == "CircuitOpenError open"
        assert cluster.now == started

        await cluster.leave(1)
        await cluster.wait_until(lambda: names(cluster, 0) == set(), 10.0)
        started = cluster.now
        assert await outcome(cluster) == "NoMemberError none_usable"
        assert cluster.now == started

    async def machines(cluster: Cluster) -> None:
        for number in (0, 2, 3):
            cluster.start(number)
        await scenario(cluster)

    run_cluster(machines, 4, first=0, seeds=1, services=work, middleware=[work.middleware])


@pytest.mark.guarantee("calls", "No usable instance")
@pytest.mark.slow
def test_call_fails_fast_when_all_circuit_breakers_are_open() -> None:
    work = Work(1, 2, 3)
    work.declining = dict.fromkeys((1, 2, 3), fail_unavailable)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster[0].router.apply("*", Policy(pick=RoundRobin(), retry=None))
        for id in range(15):
            with pytest.raises(UnavailableError, match="nothing done"):
                await cluster[0].call(ONCE, id)
        started, ran = cluster.now, len(work.runs)
        with pytest.raises(CircuitOpenError) as rejected:
            await cluster[0].call(ONCE, 15)
        assert (cluster.now, len(work.runs)) == (started, ran)
        after = rejected.value.facts["retry_after"]
        assert isinstance(after, float)
        assert 0.0 < after <= 1.5

        work.declining = {}
        await cluster.sleep(after + ROUNDING)
        assert (await cluster[0].call(ONCE, 16))[1] == 16

    run_cluster(scenario, 4, services=work, middleware=[work.middleware])
