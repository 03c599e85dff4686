"""Clocks. Code that waits or measures time uses a `Clock` and never calls trio or `time` directly.

Timestamps are floats, in seconds, and are only meaningful relative to the clock that produced them,
so they can't be compared across nodes. `SystemClock` is the real clock; the simulated clock
(`microos.testing._sim.clock`) can be made to drift, pause and jump.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Protocol

import trio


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

    def call_at(self, at: float, fn: Callable[[], None]) -> Callable[[], None]:
        """Schedule `fn` to run at `at`, or as soon as possible if `at` is in the past.

        Returns a function that cancels the scheduled call. Cancellation is idempotent and safe at
        any time.
        """


def next_second(now: float) -> float:
    """Round up to the next whole second, so that periodic checks share a single wakeup."""
    return math.floor(now) + 1.0


_Spawn = Callable[[Callable[[], Awaitable[None]]], object]


class SystemClock:
    """Reads the running trio loop's clock, which lets tests substitute trio's `MockClock`."""

    def __init__(self) -> None:
        self._spawn: _Spawn = trio.lowlevel.spawn_system_task

    def run_timers_with(self, spawn: _Spawn) -> None:
        """Run future `call_at` callbacks in tasks that `spawn` starts.

        The clock exists before any nursery does, so it begins with trio's system tasks. An
        exception in one of those crashes the whole run as an internal error.
        """
        self._spawn = spawn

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
        scope = trio.CancelScope(deadline=math.inf)

        async def wait() -> None:
            with scope:
                await trio.sleep_until(at)
                fn()

        self._spawn(wait)
        return scope.cancel
