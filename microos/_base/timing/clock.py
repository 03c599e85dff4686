"""Clocks. Code that waits or measures time uses a `Clock` and never calls trio or `time` directly.

Timestamps are floats, in seconds, and are only meaningful relative to the clock that produced them,
so they can't be compared across nodes. `SystemClock` is the real clock; the simulated clock
(`microos.testing._sim.clock`) can be made to drift, pause and jump.
"""

import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import Context, copy_context
from functools import partial
from typing import Protocol

import trio

from microos._base.concurrency.callbacks import do_nothing
from microos._base.timing.timers import TimerHeap


class Clock(Protocol):
    """A node's source of time."""

    def now(self) -> float:
        """Return the monotonic time in seconds."""

    def timer(self) -> float:
        """Return a performance counter in seconds: cheaper than `now`, with a different origin."""

    def wall(self) -> float:
        """Return the Unix time. The wall clock can jump, so don't use it for timeouts."""

    async def sleep_until(self, at: float) -> None:
        """Sleep until `at`. This is always a checkpoint, even if `at` is in the past."""

    def timeout_at(self, at: float) -> AbstractContextManager[trio.CancelScope]:
        """Return a cancel scope with deadline `at`."""

    def sleep(self, seconds: float) -> Awaitable[None]:
        """Sleep for `seconds`. Unlike `trio.sleep`, this accepts a negative duration."""
        return self.sleep_until(self.now() + seconds)

    def timeout(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        """Return a cancel scope that expires `seconds` from now, like `trio.move_on_after`."""
        return self.timeout_at(self.now() + seconds)

    def call_at(self, at: float, fn: Callable[[], None]) -> Callable[[], None]:
        """Schedule `fn` to run at `at`, or as soon as possible if `at` is in the past.

        Returns a function that cancels the scheduled call. Cancellation is idempotent and safe at
        any time.
        """


def next_second(now: float) -> float:
    """Round up to the next whole second, so that periodic checks share a single wakeup."""
    return math.floor(now) + 1.0


class AwakeClock:
    """A clock that starts at the node's time, and stands still while the process is suspended.

    Args:
        suspended: Returns the total seconds for which the process has been suspended.
    """

    def __init__(self, clock: Clock, suspended: Callable[[], float]) -> None:
        self._clock = clock
        self._suspended = suspended
        self._suspended_before = suspended()

    def now(self) -> float:
        """Threads: any."""
        return self._clock.now() - self._lag()

    def _lag(self) -> float:
        """Threads: any."""
        return self._suspended() - self._suspended_before

    def call_at(self, at: float, fn: Callable[[], None]) -> Callable[[], None]:
        """Like `Clock.call_at`, but `at` is a time on this clock."""
        if at == math.inf:
            return do_nothing
        timer = _AwakeTimer(self._clock, self._lag, at, fn)
        return timer.cancel

    @contextmanager
    def timeout_at(self, at: float) -> Iterator[trio.CancelScope]:
        """Like `Clock.timeout_at`, but `at` is a time on this clock."""
        # The scope has no deadline, because trio would enforce it before we could postpone it.
        with trio.CancelScope() as scope:
            cancel_timer = self.call_at(at, scope.cancel)
            try:
                yield scope
            finally:
                cancel_timer()

    def timeout(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        return self.timeout_at(self.now() + seconds)


class _AwakeTimer:
    """A timer that sets itself again if the process has been suspended in the meantime."""

    def __init__(
        self, clock: Clock, lag: Callable[[], float], at: float, fn: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._lag = lag
        self._at = at
        self._fn = fn
        self._set()

    def _set(self) -> None:
        self._due = self._at + self._lag()
        self._cancel = self._clock.call_at(self._due, self._fire)

    def _fire(self) -> None:
        if self._at + self._lag() > self._due:
            self._set()
        else:
            self._cancel = do_nothing
            self._fn()

    def cancel(self) -> None:
        self._cancel()
        self._cancel = do_nothing  # It may refer to `_fire`, which would form a cycle.


_Spawn = Callable[[Callable[[], Awaitable[None]]], object]


class SystemClock(Clock):
    """Reads the running trio loop's clock, which lets tests substitute trio's `MockClock`."""

    def __init__(self) -> None:
        self._timers = _TimerTask(trio.lowlevel.spawn_system_task)

    def run_timers_with(self, spawn: _Spawn) -> None:
        """Run future `call_at` callbacks in a task that `spawn` starts.

        The clock exists before any nursery does, so it begins with trio's system tasks. An
        exception in one of those crashes the whole run as an internal error.
        """
        self._timers = _TimerTask(spawn)

    def now(self) -> float:
        # This method is called several times per RPC, so rebind it directly to the event loop's
        # clock to avoid the overhead.
        self.now = trio.lowlevel.current_clock().current_time  # type: ignore[method-assign]
        return self.now()

    timer = staticmethod(time.perf_counter)
    wall = staticmethod(time.time)

    async def sleep_until(self, at: float) -> None:
        await trio.sleep_until(at)

    def timeout_at(self, at: float) -> AbstractContextManager[trio.CancelScope]:
        return trio.move_on_at(at)

    def call_at(self, at: float, fn: Callable[[], None]) -> Callable[[], None]:
        return self._timers.add(at, fn)


class _TimerTask:
    """Runs timers in one task, which exists while any are pending.

    Most timers are cancelled, and a task for each would cost several turns of the event loop.
    """

    def __init__(self, spawn: _Spawn) -> None:
        self._spawn = spawn
        self._heap: TimerHeap[int] = TimerHeap()
        self._callbacks: dict[int, Callable[[], None]] = {}
        self._count = 0
        self._is_running = False
        self._sleep = trio.CancelScope()

    def add(self, at: float, callback: Callable[[], None]) -> Callable[[], None]:
        if not self._is_running:
            Context().run(self._spawn, self._run)  # The task outlives this caller's span.
            self._is_running = True
        self._count += 1
        self._callbacks[self._count] = partial(copy_context().run, callback)
        self._heap.set(self._count, at)
        if at < self._sleep.deadline:
            self._sleep.deadline = at
        return partial(self._cancel, self._count)

    def _cancel(self, number: int) -> None:
        if self._callbacks.pop(number, None) is None:
            return
        self._heap.cancel(number)
        if not self._callbacks:
            self._sleep.cancel()
        elif self._heap.deadline > self._sleep.deadline:
            self._sleep.deadline = self._heap.deadline

    async def _run(self) -> None:
        try:
            while self._callbacks:
                with trio.move_on_at(self._heap.deadline) as self._sleep:
                    await trio.sleep_forever()
                # Timers that the callbacks add wait for the next turn, even if they are overdue.
                pop_due = partial(self._heap.pop, trio.current_time())
                for number in list(iter(pop_due, None)):
                    self._callbacks.pop(number, do_nothing)()
        finally:
            self._is_running = False
            self._callbacks.clear()  # If the task was cancelled, so are its timers.
