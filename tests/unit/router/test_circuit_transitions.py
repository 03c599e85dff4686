"""The router's picks and circuit transitions on a running node."""

from functools import partial
from typing import Any

import pytest
import trio

from microos.errors import CircuitOpenError, UnavailableError
from microos.router import Breaker, Policy, Retry
from microos.router._health.breaker import CircuitStateChanged
from tests.support.scenarios.calls import RATE, ROUNDING, fail_slowly
from tests.support.scenarios.work import AGAIN, ONCE, Calls, Work, fail_unavailable
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.slow
@pytest.mark.usefixtures("traced_clusters")
def test_picking_an_instance_sends_nothing_and_runs_no_task() -> None:
    def traced(*, picking: bool) -> tuple[str, int]:
        picked: dict[str, None] = {}
        frames = [0]

        async def scenario(cluster: Cluster) -> None:
            work = Work(1, 2, 3, 4)
            await work.wait_until_known(cluster)
            endpoint = cluster[0].router._routing.endpoint(AGAIN.name)
            counted = cluster.count_frames()
            for number in range(100):
                if picking:
                    found = endpoint.choose(float(number), tried={}, declined={})
                    assert found is not None
                    picked[found.node_id] = None
                await cluster.sleep(0.01)
            frames[0] = counted.total()

        cluster = run_cluster(scenario, 5, services=Work(1, 2, 3, 4))
        assert len(picked) == (4 if picking else 0)
        return cluster.sim.trace_hash(), frames[0]

    # Identical trace hashes prove that picking sends no frames and runs no tasks.
    assert traced(picking=True) == traced(picking=False)


@pytest.mark.slow
def test_circuit_breaker_opens_at_its_threshold_then_admits_trial_calls_and_closes() -> None:
    work = Work(1)
    breaker = Breaker(consecutive=4, cooldown=2.0, trial_calls=2)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        node = cluster[0]
        node.router.apply("*", Policy(retry=None, breaker=breaker))

        def states() -> dict[str, str]:
            (instance,) = node.router.statistics().instances
            return dict(instance.breakers)

        def moves() -> list[tuple[str, str, str, float]]:
            found = [n.what for n in cluster.notes if isinstance(n.what, CircuitStateChanged)]
            return [(m.endpoint, m.before, m.after, m.wait) for m in found]

        async def outcome(remote: Any, id: int) -> object:
            started = cluster.now
            try:
                return await node.call(remote, id)
            except CircuitOpenError as error:
                rejected = error
            except UnavailableError as error:
                return error.reason
            assert (cluster.now, rejected.reason) == (started, "open")
            return rejected.facts["retry_after"]

        # A success resets the count of consecutive failures.
        work.declining[1] = fail_unavailable
        assert [await outcome(ONCE, id) for id in range(3)] == ["taken"] * 3
        del work.declining[1]
        assert await outcome(ONCE, 3) == (1, 3)
        work.declining[1] = fail_unavailable
        assert [await outcome(ONCE, id) for id in range(4, 8)] == ["taken"] * 4
        assert moves()[0][:3] == (ONCE.name, "closed", "open")

        # An open breaker lets no calls through, but doesn't affect other endpoints.
        frames = cluster.count_frames()
        wait = await outcome(ONCE, 8)
        assert isinstance(wait, float)
        assert 1.0 <= wait <= 3.0
        assert len(work.runs) == 8
        assert frames[(node.name, "rpc")] == 0
        del work.declining[1]
        assert await outcome(AGAIN, 9) == (1, 9)
        assert states() == {ONCE.name: "open", AGAIN.name: "closed"}

        # A half-open breaker admits two of ten concurrent calls. They fail, so it reopens.
        waits = [moves()[0][3]]
        for turn in range(1, 4):
            await cluster.sleep(waits[-1] + ROUNDING)
            work.declining[1] = fail_slowly
            results: list[object] = []

            async def ask(id: int, results: list[object] = results) -> None:
                results.append(await outcome(ONCE, id))

            async with trio.open_nursery() as nursery:
                for id in range(10):
                    nursery.start_soon(ask, 100 * turn + id)
            assert len(work.runs_of(*range(100 * turn, 100 * turn + 10))) == 2
            assert results.count("taken") == 2
            assert moves()[-1][:3] == (ONCE.name, "half_open", "open")
            waits.append(moves()[-1][3])
        # The 2 s cooldown doubles each time up to 10 s, with ±50% jitter.
        for turn, wait in enumerate(waits):
            assert 0.5 <= wait / min(2.0 * 2.0**turn, 10.0) <= 1.5

        # Three successes close it.
        await cluster.sleep(waits[-1] + ROUNDING)
        del work.declining[1]
        for id in range(3):
            assert states()[ONCE.name] == ("open" if id == 0 else "half_open")
            assert await outcome(ONCE, 1000 + id) == (1, 1000 + id)
        assert moves()[-1] == (ONCE.name, "half_open", "closed", 0.0)
        assert all(
            note.node == 0 for note in cluster.notes if isinstance(note.what, CircuitStateChanged)
        )

    run_cluster(scenario, 2, services=work, middleware=[work.middleware])


@pytest.mark.slow
def test_healthy_instance_gets_all_calls_when_all_others_fail() -> None:
    work = Work(1, 2, 3, 4)
    calls, stop = Calls(), trio.Event()

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        work.declining = dict.fromkeys((1, 2, 3), fail_unavailable)
        retry, breaker = Retry(attempts=4, budget=1.0), Breaker(consecutive=2)
        cluster[0].router.apply("*", Policy(retry=retry, breaker=breaker))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(calls.make, cluster, lambda: (0,), rate=RATE, until=stop))
            await cluster.sleep(10.0)
            stop.set()
        assert calls.errors == []
        last = [run for run in work.runs if run.machine == 4]
        assert len(last) == len(calls.took) >= 450
        changes = [n.what for n in cluster.notes if isinstance(n.what, CircuitStateChanged)]
        assert {change.node for change in changes} == {cluster[n].id for n in (1, 2, 3)}
        instances = cluster[0].router.statistics().instances
        ejected = {each.node for each in instances if each.breakers[AGAIN.name] != "closed"}
        assert ejected == {cluster[n].id for n in (1, 2, 3)}

    run_cluster(scenario, 5, services=work, middleware=[work.middleware])
