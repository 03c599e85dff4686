"""A paused process is declared dead, but its calls last as long as their connection."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

import microos
from microos import Service
from microos.errors import NoMemberError, UncertainError
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.work import names
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

CALLER, CALLEE, SPARE = 2, 3, 1
SILENCE_MAX = 15.0
"""Seconds of silence after which a connection counts as lost."""

PAUSE = 2 * SILENCE_MAX


class Solver:
    """A service whose handlers on `CALLEE` wait for `proceed`."""

    def __init__(self) -> None:
        self.proceed = trio.Event()
        self.started: list[int] = []
        self.ended: list[int] = []
        self.machines = [CALLEE]

    async def _work(self, machine: int) -> int:
        self.started.append(machine)
        try:
            if machine == CALLEE:
                await self.proceed.wait()
            return machine
        finally:
            self.ended.append(machine)

    def __call__(self, machine: int) -> tuple[Service, ...]:
        service = Service("solver")

        async def once() -> int:
            return await self._work(machine)

        async def again() -> int:
            return await self._work(machine)

        async def echo(items: AsyncIterator[int]) -> AsyncIterator[int]:
            async for item in items:
                yield item
                await self._work(machine)

        async def rows() -> AsyncIterator[int]:
            yield await self._work(machine)

        self.once, self.again = service.rpc(once), service.rpc(idempotent=True)(again)
        self.echo, self.rows = service.rpc(echo), service.rpc(idempotent=True)(rows)
        return (service,) if machine in self.machines else ()


async def start(cluster: Cluster, *, client: bool = False) -> None:
    await cluster.ready()
    for machine in (CALLER, CALLEE):
        if client:
            await start_client(cluster, machine)
            continue
        cluster.start(machine)
        await cluster.machines[machine].opened.wait()
        await cluster[machine].wait_ready(30.0)
    await cluster.wait_until(lambda: bool(names(cluster, CALLER, "solver")), 10.0)


async def numbers() -> AsyncIterator[int]:
    for number in range(3):
        yield number


async def collect(stream: Any) -> list[int]:
    return [item async for item in stream]


async def expect(expected: object, call: Callable[[], Awaitable[object]]) -> None:
    assert await call() == expected


@pytest.mark.guarantee("calls", "Busy processes")
@pytest.mark.parametrize("client", [False, True], ids=["member", "client"])
@pytest.mark.parametrize("paused", [CALLEE, CALLER], ids=["callee", "caller"])
def test_calls_and_streams_in_flight_survive_a_long_pause(paused: int, client: bool) -> None:
    solver = Solver()

    async def scenario(cluster: Cluster) -> None:
        await start(cluster, client=client)
        call = partial(cluster[CALLER].call, timeout=2 * PAUSE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect, CALLEE, lambda: call(solver.once))
            nursery.start_soon(expect, CALLEE, lambda: call(solver.again))
            nursery.start_soon(expect, [CALLEE], lambda: collect(call(solver.rows)))
            nursery.start_soon(expect, [0, 1, 2], lambda: collect(call(solver.echo, numbers())))
            await cluster.wait_until(lambda: len(solver.started) == 4, 5.0)

            cluster.pause(paused, PAUSE)
            await cluster.sleep(PAUSE - 1.0)
            assert cluster[0].statistics().members_alive == 3
            assert solver.ended == []
            if paused == CALLEE:
                with pytest.raises(NoMemberError):
                    await call(solver.once)
            await cluster.sleep(2.0)
            solver.proceed.set()

    run_cluster(scenario, 4, seeds=2, first=2, services=solver)


@pytest.mark.guarantee("calls", "Expired calls")
@pytest.mark.parametrize("client", [False, True], ids=["member", "client"])
def test_calls_that_waited_for_a_paused_callee_get_only_the_time_that_is_left(client: bool) -> None:
    service = Service("solver")
    remaining: dict[float, float] = {}

    @service.rpc
    async def charge(timeout: float, padding: bytes) -> None:
        remaining[timeout] = microos.current_call().deadline - cluster.monotonic_clock(CALLEE)

    async def scenario(cluster: Cluster) -> None:
        async def call(timeout: float, size: int) -> None:
            with suppress(microos.MicroosError):
                await cluster[CALLER].call(charge, timeout, bytes(size), timeout=timeout)

        await start(cluster, client=client)
        await call(5.0, 0)
        remaining.clear()
        cluster.pause(CALLEE, 20.0)
        async with trio.open_nursery() as nursery:
            for number in range(40):
                nursery.start_soon(call, 1.0 + number / 100, 20_000 if number % 8 else 200_000)
            nursery.start_soon(call, 30.0, 0)
            nursery.start_soon(call, 40.0, 200_000)

        assert remaining == pytest.approx({30.0: 10.0, 40.0: 20.0}, abs=0.5)

    cluster = Cluster(4, seeds=2, first=2, services=lambda n: [service] * (n == CALLEE))
    cluster.run(scenario)


@pytest.mark.guarantee("calls", "Busy processes")
def test_a_dead_verdict_fails_over_idempotent_calls_and_streams() -> None:
    solver = Solver()

    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        call = partial(cluster[CALLER].call, timeout=20 * PAUSE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect, SPARE, lambda: call(solver.again))
            nursery.start_soon(expect, [SPARE], lambda: collect(call(solver.rows)))
            await cluster.wait_until(lambda: len(solver.started) == 2, 5.0)
            solver.machines.append(SPARE)
            await cluster.stop(SPARE)
            cluster.start(SPARE)
            await cluster.wait_until(lambda: len(names(cluster, CALLER, "solver")) == 2, 30.0)
            cluster.pause(CALLEE, 20 * PAUSE)
            await cluster.wait_until(lambda: solver.ended == [SPARE, SPARE], PAUSE)

    run_cluster(scenario, 4, seeds=2, first=2, services=solver)


@pytest.mark.guarantee("calls", "Busy processes")
@pytest.mark.parametrize("lost", [CALLEE, CALLER], ids=["callee", "caller"])
def test_a_stream_without_a_deadline_ends_when_a_paused_host_vanishes(lost: int) -> None:
    solver = Solver()

    async def read(cluster: Cluster) -> None:
        with pytest.raises(UncertainError):
            await collect(cluster[CALLER].call(solver.echo, numbers()))
        solver.ended.append(CALLER)

    async def scenario(cluster: Cluster) -> None:
        await start(cluster)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read, cluster)
            await cluster.wait_until(lambda: bool(solver.started), 5.0)
            cluster.pause(lost, 2 * PAUSE)
            await cluster.sleep(PAUSE)
            assert solver.ended == []

            cluster.partition([lost], [n for n in range(4) if n != lost])

            survivor = CALLER + CALLEE - lost
            await cluster.wait_until(lambda: survivor in solver.ended, SILENCE_MAX)
            nursery.cancel_scope.cancel()

    run_cluster(scenario, 4, seeds=2, first=2, services=solver)
