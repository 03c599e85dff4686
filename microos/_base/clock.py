"""Clocks. Code that waits or measures time takes a `Clock`; it never calls trio or `time` itself.

A point in time is a float [s] on the clock it was read from. Values of two nodes' clocks cannot be
compared. `SystemClock` is the real clock. The simulator's clock (`microos.testing._sim.clock`)
drifts, pauses and jumps on command.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Protocol

import trio


class Clock(Protocol):
    """The clock of one node."""

    def now(self) -> float:
        """Return the monotonic time [s]."""

    def timer(self) -> float:
        """Return a time to measure durations with [s]. Cheaper than `now`, with another origin."""

    def wall(self) -> float:
        """Return seconds since 1970. The value may jump, so do not use it for timeouts."""

    async def sleep_until(self, at: float) -> None:
        """Sleep until `at`. Always a checkpoint, even if `at` has passed."""

    def timeout_at(self, at: float) -> AbstractContextManager[trio.CancelScope]:
        """Return a cancel scope with deadline `at`."""

    def call_at(self, at: float, fn: Callable[[], None]) -> Callable[[], None]:
        """Call `fn` at `at`, or soon if `at` has passed. Return a function that cancels the call.

        The returned function may be called at any time and more than once.
        """


def next_second(now: float) -> float:
    """Return the next full second. Regular checks run then, so that they share one wake-up."""
    return math.floor(now) + 1.0


class SystemClock:
    """The clock of the running trio loop, so tests can use trio's `MockClock`."""

    def __init__(self) -> None:
        self.spawn: Callable[[Callable[[], Awaitable[None]]], object] = (
            trio.lowlevel.spawn_system_task
        )
        """Starts the task of a timer. An exception in `fn` of `call_at` propagates from that
        task."""

    def now(self) -> float:
        # Hot path, several times per call: from now on, the loop's clock is called directly.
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

        self.spawn(wait)
        return scope.cancel
