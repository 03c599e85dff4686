"""A single timer that wakes a protocol core at its deadline, with no per-message cost.

A core's deadline changes with every message, and resetting a timer each time would cost more than
handling the message. Instead, one task sleeps until the most recently observed deadline. The task
is rescheduled only if the deadline has moved earlier, or if a spurious wakeup is imminent. For
example, an acknowledged probe leaves behind a stale timer that is due within milliseconds and would
otherwise wake an idle process.

Threads: one at a time, whichever runs the alarm's clock.
"""

from collections.abc import Callable
from math import inf
from typing import NoReturn

from microos._base.concurrency.callbacks import do_nothing
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.timing.clock import Clock

EARLY_WAKEUP_WINDOW = 0.02
"""A timer that would fire spuriously within this many seconds is rescheduled immediately."""

STALL_THRESHOLD = 0.02
"""A timer that fires this many seconds late indicates that its event loop was blocked."""


class Alarm:
    """Calls `wake` whenever the clock reaches `deadline()`."""

    def __init__(
        self, clock: Clock, deadline: Callable[[], float], wake: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._deadline = deadline
        self._wake = wake
        self._armed = -1.0
        self._postponed_at = -inf
        self._moved = ResettableEvent()

    def moved(self) -> None:
        """Re-check the deadline. Drivers call this after every step of their core."""
        deadline = self._deadline()
        if deadline < self._armed:
            self._moved.set()
            return
        now = self._clock.now()
        is_spurious = self._armed < now + EARLY_WAKEUP_WINDOW < deadline
        # A busy core would move the deadline back with its next message, which would wake the task
        # twice per message in order to save it a single wake-up.
        if is_spurious and now >= self._postponed_at + EARLY_WAKEUP_WINDOW:
            self._postponed_at = now
            self._moved.set()

    async def run(self) -> NoReturn:
        while True:
            self._moved.clear()
            self._armed = self._deadline()
            with self._clock.timeout_at(self._armed):
                await self._moved.wait()
            if self._clock.now() >= self._deadline():
                self._wake()


class TimerAlarm(Alarm):
    """An alarm that uses the clock's timers instead of a task, so that it works without trio.

    Args:
        catch_up_max: If the timer fires late because the event loop was blocked, `wake` is delayed
            by as long again, up to this many seconds. The responses that are waiting in their
            sockets are then processed before any deadline expires.
    """

    def __init__(
        self,
        clock: Clock,
        deadline: Callable[[], float],
        wake: Callable[[], None],
        catch_up_max: float = 0.0,
    ) -> None:
        super().__init__(clock, deadline, wake)
        self._catch_up_max = catch_up_max
        self._armed = inf
        self._cancel: Callable[[], None] = do_nothing

    def moved(self) -> None:
        self.check_by(self._deadline())

    def check_by(self, at: float) -> None:
        """Re-check the deadline no later than `at`. This is cheaper than calling `moved` often."""
        if at < self._armed:
            self._cancel()
            self._armed = at
            self._cancel = self._clock.call_at(at, self._on_timer)

    def stop(self) -> None:
        """Cancel the timer permanently."""
        self._cancel()
        self._armed = -inf

    def _on_timer(self) -> None:
        now = self._clock.now()
        if self._catch_up_max and now > self._armed + STALL_THRESHOLD:
            delay = min(now - self._armed, self._catch_up_max)
            self._armed = -inf  # This keeps `check_by` from cutting the delay short.
            self._cancel = self._clock.call_at(now + delay, self._ring)
        else:
            self._ring()

    def _ring(self) -> None:
        self._armed = inf
        deadline = self._deadline()
        if self._clock.now() >= deadline:
            self._wake()
            deadline = self._deadline()
        self.check_by(deadline)
