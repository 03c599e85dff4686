"""Virtual time: the clock that drives trio, and each simulated machine's drifting clock.

`SimulationClock` advances the simulation. When no task is runnable, trio calls
`deadline_to_sleep_time`, and the clock uses that call to run all events scheduled for the earliest
pending time. Those events wake up tasks, which trio then runs. This approach was measured at 7.5 µs
per packet, compared with 32 µs for spawning one task per packet.

A machine's clock is a linear function of simulated time, in integer nanoseconds:

    local = offset + time * (10**6 + ppm) // 10**6

A timer with deadline d fires at the first nanosecond t for which now_at(t) >= d, so a core is never
woken early.
"""

import traceback
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from math import inf
from types import TracebackType

import trio

from microos._base.concurrency.callbacks import do_nothing
from microos.testing._sim.simulation import SECOND, TIME_MAX, Simulation, SimulationTimer, instant

MILLION = 1_000_000
WALL_BASE = 1_700_000_000
"""The Unix time at which every simulation starts."""

Gate = Callable[[Callable[[], object]], None]


class SimulationClock(trio.abc.Clock):
    """A trio clock that reports simulated time, and advances it by running scheduled events."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self.scope = trio.CancelScope()
        """The main task's cancel scope, which is cancelled when the run fails."""
        self.describe_blocked: Callable[[], str] = str
        """A function that returns the names of the blocked tasks, for deadlock reports."""
        self.main_ended = False
        """Whether the main task has exited. Simulated time stands still while trio shuts down."""
        self.idle_count = 0
        """The number of times that trio has found no runnable task."""

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._sim.now / 1e9

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Advance to the earliest event or deadline, and return 0.

        An exception raised by an event is recorded as a simulation failure, because propagating it
        would crash trio. This method raises only if tasks are still ignoring cancellation 10
        seconds after the simulation has failed.
        """
        self.idle_count += 1
        if self.main_ended:
            return 0.0
        sim = self._sim
        if sim.failure is not None and sim.now > sim.failure.at_ns + 10 * SECOND:
            raise RuntimeError(
                f"tasks are still running 10 s after the run failed: {self.describe_blocked()}"
            )
        try:
            self._step(deadline)
        except Exception:
            sim.fail("simulator", "exception", traceback.format_exc())
        if sim.failure is not None:
            self.scope.cancel()
        return 0.0

    def _step(self, deadline: float) -> None:
        sim = self._sim
        next_event = sim.next()
        trio_deadline = None if deadline == inf else max(sim.now, instant(deadline))
        if next_event is not None and (trio_deadline is None or next_event <= trio_deadline):
            sim.run_instant()
        elif trio_deadline is not None:
            sim.advance(trio_deadline)
        elif sim.failure is None:
            sim.fail(
                "liveness",
                "deadlock",
                f"deadlock: all tasks are blocked: {self.describe_blocked()}",
            )
        else:
            # The run has failed, but tasks remain. Let time pass until the caller gives up on them.
            sim.advance(sim.now + SECOND)


class MachineClock:
    """One machine's clock, a linear function of simulated time that is unaffected by restarts.

    Args:
        offset: The monotonic clock's reading at the start of the simulation, in nanoseconds.
        ppm: The drift in parts per million, within ±200,000. A positive value makes the clock run
            fast.
    """

    def __init__(self, sim: Simulation, *, offset: int = 0, ppm: int = 0) -> None:
        assert abs(ppm) <= MILLION // 5
        assert 0 <= offset < TIME_MAX // 2
        self.sim = sim
        self.wall_offset = 0
        """What the wall clock adds to `WALL_BASE` and the monotonic time, in nanoseconds."""
        self._offset = offset
        self._ratio = MILLION + ppm

    def local(self, time: int) -> int:
        """Convert simulated time to this machine's monotonic time, both in nanoseconds."""
        return self._offset + time * self._ratio // MILLION

    # The next two methods repeat `local`, because nodes call them several times per event.

    def now_at(self, time: int) -> float:
        return (self._offset + time * self._ratio // MILLION) / 1e9

    def now(self) -> float:
        return (self._offset + self.sim.now * self._ratio // MILLION) / 1e9

    def wall(self) -> float:
        return (WALL_BASE * SECOND + self.local(self.sim.now) + self.wall_offset) / 1e9

    def to_simulated_time(self, at: float) -> int:
        """Return the first simulated nanosecond at which `now()` is at least `at`."""
        if self._offset / 1e9 >= at:
            return 0
        time = (instant(at) - self._offset) * MILLION // self._ratio
        # That estimate is rounded, so step to the exact nanosecond.
        while self.now_at(time) < at:
            time += 1
        while time > 0 and self.now_at(time - 1) >= at:
            time -= 1
        return time


class NodeClock:
    """The `Clock` of one process. Timer wake-ups are delivered through the process's `Gate`."""

    def __init__(self, machine_clock: MachineClock, gate: Gate) -> None:
        self._machine_clock = machine_clock
        self._sim = machine_clock.sim
        self._gate = gate
        self._never = machine_clock.now_at(TIME_MAX - 1)
        self.now = machine_clock.now
        self.timer = machine_clock.now
        self.wall = machine_clock.wall

    async def sleep_until(self, at: float) -> None:
        if self.now() >= at:
            await trio.lowlevel.checkpoint()
            return
        lot = trio.lowlevel.ParkingLot()
        undo = self.call_at(at, lot.unpark_all)
        try:
            await lot.park()
        finally:
            undo()

    def timeout_at(self, at: float) -> AbstractContextManager[trio.CancelScope]:
        return _Timeout(self, at)

    def sleep(self, seconds: float) -> Awaitable[None]:
        return self.sleep_until(self.now() + seconds)

    def timeout(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        return self.timeout_at(self.now() + seconds)

    def call_at(self, at: float, fn: Callable[[], object]) -> Callable[[], None]:
        if at >= self._never:
            return do_nothing
        # The timer can still be cancelled while the gate is delaying it.
        alarm = SimulationTimer(fn)
        timer = self._sim.call_at(
            self._machine_clock.to_simulated_time(at), lambda: self._gate(alarm.fire)
        )

        def undo() -> None:
            timer.cancel()
            alarm.cancel()

        return undo


class _Timeout:
    """A cancel scope that a process's timer cancels. A generator would be twice as slow."""

    def __init__(self, clock: NodeClock, at: float) -> None:
        self._clock = clock
        self._at = at
        self._scope = trio.CancelScope()

    def __enter__(self) -> trio.CancelScope:
        scope = self._scope.__enter__()
        if self._clock.now() >= self._at:
            scope.cancel()
        self._undo = self._clock.call_at(self._at, scope.cancel)
        return scope

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool:
        self._undo()
        return self._scope.__exit__(kind, error, trace)
