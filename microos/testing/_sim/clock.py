"""Virtual time: the clock that drives trio, and the drifting clock of each simulated node.

`SimulationClock` advances the world. Trio calls `deadline_to_sleep_time` only when no task is
runnable. At that moment the clock runs all events of the earliest instant. These events
reschedule tasks, and trio continues. This needs no task per packet (measured: 7.5 µs per
packet against 32 µs with a task).

The clock of a machine is a linear function of world time, in integer nanoseconds:

    local = offset + time * (10**6 + ppm) // 10**6

A timer for the deadline d fires at the first nanosecond t with now_at(t) >= d. So a core is
never woken before its deadline.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf

import trio

from microos._base.callbacks import do_nothing
from microos.testing._sim.simulation import SECOND, TIME_MAX, Simulation, SimulationTimer, instant

MILLION = 1_000_000
WALL_BASE = 1_700_000_000
"""Wall-clock time at world time 0 [s since 1970]."""

Gate = Callable[[Callable[[], object]], None]


class SimulationClock(trio.abc.Clock):
    """Trio's clock: shows world time and advances it by running the world's events."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self.scope = trio.CancelScope()
        """Entered by the main task; cancelled when the world fails."""
        self.describe_blocked: Callable[[], str] = str
        """Names the waiting tasks, for the report of a deadlock."""
        self.main_ended = False
        """The main task has ended. World time no longer advances while trio shuts down."""
        self.asked = 0
        """How often trio found no runnable task."""

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._sim.now / 1e9

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Advance to the earliest event or deadline and return 0.

        An exception raised here crashes trio, so an exception of an event becomes a failure
        of the world. Only tasks that ignore the cancellation of a failed world for 10 s end
        the run by an exception.
        """
        self.asked += 1
        if self.main_ended:
            return 0.0
        sim = self._sim
        if sim.failure is not None and sim.now > sim.failure.at_ns + 10 * SECOND:
            raise RuntimeError(
                f"tasks still run 10 s after the world failed: {self.describe_blocked()}"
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
        due = sim.next()
        native = None if deadline == inf else max(sim.now, instant(deadline))
        if due is not None and (native is None or due <= native):
            sim.run_instant()
        elif native is not None:
            sim.advance(native)
        elif sim.failure is None:
            sim.fail(
                "liveness", "deadlock", f"no task can ever run again: {self.describe_blocked()}"
            )
        else:
            sim.advance(sim.now + SECOND)


class MachineClock:
    """The clock of one machine, a linear function of world time. Restarts do not change it.

    Args:
        offset: The monotonic clock at world time 0 [ns].
        ppm: Drift in parts per million; positive runs fast. Range ±200_000.
    """

    def __init__(self, sim: Simulation, *, offset: int = 0, ppm: int = 0) -> None:
        assert abs(ppm) <= MILLION // 5
        assert 0 <= offset < TIME_MAX // 2
        self.sim = sim
        self.wall_offset = 0
        """Sum of all jumps of the wall clock [ns]."""
        self._offset = offset
        self._ratio = MILLION + ppm

    def local(self, time: int) -> int:
        """Return the machine's monotonic clock at world time `time` [ns]."""
        return self._offset + time * self._ratio // MILLION

    def now_at(self, time: int) -> float:
        return self.local(time) / 1e9

    def now(self) -> float:
        return self.local(self.sim.now) / 1e9

    def wall(self) -> float:
        return (WALL_BASE * SECOND + self.local(self.sim.now) + self.wall_offset) / 1e9

    def when(self, at: float) -> int:
        """Return the first world time at which `now()` is at least `at` [ns]."""
        if self.now_at(0) >= at:
            return 0
        time = (instant(at) - self._offset) * MILLION // self._ratio
        while self.now_at(time) < at:
            time += 1
        while time > 0 and self.now_at(time - 1) >= at:
            time -= 1
        return time


class NodeClock:
    """The `Clock` of one process. Its timers fire through the process's gate."""

    def __init__(self, line: MachineClock, gate: Gate) -> None:
        self._line = line
        self._sim = line.sim
        self._gate = gate
        self._never = line.now_at(TIME_MAX - 1)

    def now(self) -> float:
        return self._line.now()

    def timer(self) -> float:
        return self._line.now()

    def wall(self) -> float:
        return self._line.wall()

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

    @contextmanager
    def timeout_at(self, at: float) -> Iterator[trio.CancelScope]:
        with trio.CancelScope() as scope:
            if self.now() >= at:
                scope.cancel()
            undo = self.call_at(at, scope.cancel)
            try:
                yield scope
            finally:
                undo()

    def call_at(self, at: float, fn: Callable[[], object]) -> Callable[[], None]:
        if at >= self._never:
            return do_nothing
        alarm = SimulationTimer(fn)  # It can be cancelled even while the gate holds it back.
        timer = self._sim.at(self._line.when(at), lambda: self._gate(alarm.fire))

        def undo() -> None:
            timer.cancel()
            alarm.cancel()

        return undo
