"""Neither one stall nor a dependency that has slowed down gets calls, routes or writes shed."""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from random import Random
from typing import Any

import pytest
import trio
from fastapi import FastAPI

import microos
from microos.errors import OverloadedError, UnavailableError
from microos.integrations import starlette
from tests.support.queueing import Server, tally
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.repetitive]

BUDGET = microos.Settings.local().rpc.timeout

Work = Callable[[], Awaitable[None]]
Request = Callable[[], Awaitable[str]]
"""Has the work done, and returns `ok`, `shed` or `failed`."""
Simulate = Callable[[str, Work, Callable[[Request], Awaitable[None]]], None]


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch) -> Simulate:
    def run(kind: str, work: Work, scenario: Callable[[Request], Awaitable[None]]) -> None:
        service, app = microos.Service("catalog"), FastAPI()

        @app.get("/")
        async def route() -> None:
            await work()

        @service.rpc
        async def handle() -> None:
            await work()

        async def visit() -> str:
            response: dict[str, Any] = {}

            async def send(message: Any) -> None:
                response.update(message)

            scope = {"type": "http", "method": "GET", "path": "/", "headers": []}
            await app(scope | {"query_string": b""}, trio.sleep_forever, send)
            return {200: "ok", 503: "shed"}[response["status"]]

        async def write(node: microos.Node) -> str:
            started = trio.current_time()
            is_admitted = False
            try:
                with node._kernel.log_writes.turn("puts", None, BUDGET) as turn:
                    await turn.wait(0)
                    is_admitted = True
                    await work()
                    if kind == "queued writes" and trio.current_time() > started + BUDGET:
                        raise OverloadedError("its turn has come too late", reason="shed")
            except OverloadedError:
                return "failed" if is_admitted else "shed"
            return "ok"

        async def serve(cluster: Cluster) -> None:
            async def call() -> str:
                try:
                    await cluster[0].call(handle)
                except OverloadedError:
                    return "shed"
                except UnavailableError, microos.UncertainError:
                    return "failed"
                return "ok"

            await cluster.ready()
            monkeypatch.setattr(starlette, "open_under_trio", lambda: nullcontext(cluster[0]))
            monkeypatch.setattr(starlette, "supervise", lambda *_: None)
            starlette.install(app)
            async with app.router.lifespan_context(app):
                await scenario({"calls": call, "web": visit}.get(kind, partial(write, cluster[0])))

        run_cluster(serve, 1, services=lambda _: [service], within=2000)

    return run


@pytest.mark.parametrize(
    ("kind", "before", "after"),
    [
        ("web", 3, 15),
        ("web", 1, 10),
        ("web", 0.1, 8),
        ("web", 2, 4),
        ("writes", 1, 10),
        ("writes", 0.1, 4),
        # A call that takes longer than its budget fails anyway.
        ("calls", 0.1, 4),
    ],
)
def test_a_dependency_that_stays_slower_is_not_taken_for_a_queue(
    simulate: Simulate, kind: str, before: float, after: float, seed: int
) -> None:
    random, latency, outcomes = Random(seed), [before], Counter[str]()

    async def work() -> None:
        await trio.sleep(latency[0] * random.uniform(0.9, 1.1))

    async def scenario(request: Request) -> None:
        async def count(is_counted: bool) -> None:
            outcome = await request()
            outcomes[outcome] += is_counted

        started = trio.current_time()
        async with trio.open_nursery() as nursery:
            while (elapsed := trio.current_time() - started) < 420:
                latency[0] = before if elapsed < 60 else after
                nursery.start_soon(count, elapsed > 240)
                await trio.sleep(random.expovariate(3))

    simulate(kind, work, scenario)

    assert outcomes["ok"] >= 0.98 * outcomes.total(), outcomes


@pytest.mark.parametrize("rate", [15, 60])
@pytest.mark.parametrize(("before", "after"), [(0.6, 3), (0.2, 2), (0.2, 4), (0.4, 1.2), (0.8, 2)])
def test_the_same_holds_for_more_traffic(before: float, after: float, rate: int, seed: int) -> None:
    server = Server(seed, cancels=False)  # Its times are in budgets.
    server.offer(0, 12, rate, lambda random: before * random.lognormvariate(0, 0.05))
    slower = server.offer(12, 120, rate, lambda random: after * random.lognormvariate(0, 0.05))

    server.run()

    later = slower[len(slower) // 2 :]
    assert tally(later, "shed") <= 0.02 * len(later)


@pytest.mark.slow
@pytest.mark.parametrize(("in_flight", "stall"), [(150, 2.5), (150, 4), (100, 3.5), (200, 1.5)])
@pytest.mark.parametrize("kind", ["calls", "web", "queued writes"])
def test_one_stall_costs_a_batch_only_the_items_that_it_delays(
    simulate: Simulate, kind: str, in_flight: int, stall: float, seed: int
) -> None:
    random, pool, outcomes = Random(seed), trio.Semaphore(5), Counter[str]()
    items = iter(range(2500))
    stalls_at: list[float] = []

    async def work() -> None:
        async with pool:
            await trio.sleep(random.uniform(0.05, 0.15))
            if trio.current_time() > stalls_at[0]:
                await trio.sleep_until(stalls_at[0] + stall)

    async def scenario(request: Request) -> None:
        async def work_through_items() -> None:
            for _ in items:
                outcomes.update([await request()])

        stalls_at.append(trio.current_time() + 20)
        async with trio.open_nursery() as nursery:
            for _ in range(in_flight):
                nursery.start_soon(work_through_items)

    simulate(kind, work, scenario)

    assert outcomes["ok"] >= outcomes.total() - 2 * in_flight, outcomes
