"""Tests the clock, the pauses and the crash of a simulated process."""

from collections.abc import Awaitable, Callable
from math import inf

import pytest
import trio

from microos._base.timing.clock import Clock
from microos._base.types import Address
from microos.testing._sim.clock import MachineClock
from microos.testing._sim.gate import Gate
from microos.testing._sim.loop import simulate
from microos.testing._sim.memory_network import MemoryNetwork
from microos.testing._sim.network import FaultProfile, SimulatedNetwork
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.seeds import current_seed

Main = Callable[[SimulatedProcess], Awaitable[None]]


def simulated(
    main: Main,
    faults: Callable[[Simulation, SimulatedProcess], None] | None = None,
    *,
    ppm: int = 0,
) -> Simulation:
    """Run one process with any scheduled faults, and return the simulation."""
    sim = Simulation(current_seed())
    hub = MemoryNetwork(SimulatedNetwork(sim, FaultProfile()))
    process = SimulatedProcess(
        sim, "n0", 1, machine_clock=MachineClock(sim, ppm=ppm), hub=hub, ip="10.0.0.1"
    )
    if faults is not None:
        faults(sim, process)
    simulate(sim, lambda: process.run(main))
    return sim


def set_timers(clock: Clock, seen: list[float], *after: float) -> None:
    for delay in after:
        clock.call_at(clock.now() + delay, lambda: seen.append(clock.now()))


def test_timers_fire_in_order_of_time() -> None:
    seen: list[float] = []

    async def main(process: SimulatedProcess) -> None:
        set_timers(process.clock, seen, 3.0, 1.0, 2.0)
        await process.clock.sleep_until(10.0)

    assert simulated(main).failure is None
    assert seen == [1.0, 2.0, 3.0]


def test_cancelled_and_infinite_timers_never_fire() -> None:
    seen: list[float] = []

    async def main(process: SimulatedProcess) -> None:
        process.clock.call_at(1.0, lambda: seen.append(1.0))()
        process.clock.call_at(inf, lambda: seen.append(inf))()
        await process.clock.sleep_until(5.0)

    simulated(main)

    assert seen == []


def test_timeout_cancels_its_block_on_time() -> None:
    times: list[float] = []

    async def main(process: SimulatedProcess) -> None:
        with process.clock.timeout_at(2.5) as scope:
            await trio.sleep_forever()
        assert scope.cancelled_caught
        times.append(process.clock.now())

    assert simulated(main).failure is None
    assert times == [2.5]


def test_fast_clock_sleeps_for_less_simulated_time() -> None:
    async def main(process: SimulatedProcess) -> None:
        await process.clock.sleep_until(10.0)

    sim = simulated(main, ppm=100_000)

    assert sim.now == pytest.approx(10 * SECOND / 1.1, abs=2)


def test_paused_process_gets_all_timers_when_it_resumes() -> None:
    seen: list[float] = []

    async def main(process: SimulatedProcess) -> None:
        set_timers(process.clock, seen, 1.0, 2.0)
        await process.clock.sleep_until(3.0)
        seen.append(process.clock.now())

    def pause(sim: Simulation, process: SimulatedProcess) -> None:
        sim.call_at(SECOND // 2, process.gate.pause)
        sim.call_at(9 * SECOND, process.gate.resume)

    assert simulated(main, pause).failure is None
    assert seen == [9.0, 9.0, 9.0]


def test_crashed_process_runs_its_cleanup_without_output() -> None:
    seen: list[str] = []

    async def main(process: SimulatedProcess) -> None:
        udp = await process.network.udp(Address("", 1))
        try:
            await trio.sleep_forever()
        finally:
            udp.send(b"last words", udp.address)
            with trio.CancelScope(shield=True), process.clock.timeout_at(5.0):
                await trio.sleep_forever()
            seen.append("cleaned up")

    sim = simulated(main, lambda w, p: void(w.call_at(SECOND, p.crash)))

    assert (seen, sim.failure, sim.now) == (["cleaned up"], None, 5 * SECOND)


@pytest.mark.parametrize("state", ["dead", "paused", "slow"])
def test_only_timers_wake_a_dead_process(state: str) -> None:
    sim = Simulation(current_seed())
    gate = Gate(sim)
    seen: list[str] = []
    if state == "dead":
        gate.kill()
    elif state == "paused":
        gate.pause()
    else:
        gate.slow(SECOND)

    gate(lambda: seen.append("packet"))
    gate.timer(lambda: seen.append("timer"))
    gate.kill()
    sim.run(2 * SECOND)

    assert seen == ["timer"]


def test_tasks_that_do_not_exit_after_a_crash_fail_the_run() -> None:
    async def main(process: SimulatedProcess) -> None:
        with trio.CancelScope(shield=True):
            await process.clock.sleep_until(60.0)

    sim = simulated(main, lambda w, p: void(w.call_at(SECOND, p.crash)))

    assert sim.failure is not None
    assert "still run" in sim.failure.detail


def test_unhandled_exception_of_a_node_fails_the_run() -> None:
    async def main(process: SimulatedProcess) -> None:
        raise KeyError("lost")

    sim = simulated(main)

    assert sim.failure is not None
    assert (sim.failure.kind, sim.failure.invariant) == ("exception", "n0")


def test_deadlock_fails_the_run() -> None:
    async def main(process: SimulatedProcess) -> None:
        await trio.sleep_forever()

    sim = simulated(main)

    assert sim.failure is not None
    assert sim.failure.invariant == "deadlock"


def void(_: object) -> None:
    """Discard a value, so that a lambda returns None."""
