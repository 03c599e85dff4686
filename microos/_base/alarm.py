"""One timer per core: wakes it at its deadline, at no cost per message.

A core's deadline moves with every message, and setting a timer each time would cost more than
the message. So one task sleeps until the deadline it saw last. It is woken early only if the
deadline has moved *earlier*, or if it would soon wake up although nothing is due. An answered
probe, for example, leaves a timeout of a few milliseconds behind, which would wake an idle process.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

import trio

from microos._base.clock import Clock

EARLY_WAKEUP_WINDOW = 0.02
"""A sleep that ends within this time is ended now if nothing is due by then [s]."""


class Alarm:
    """Calls `wake` at each `deadline()`."""

    def __init__(
        self, clock: Clock, deadline: Callable[[], float], wake: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._deadline = deadline
        self._wake = wake
        self._armed = -1.0
        self._moved = trio.Event()

    def moved(self) -> None:
        """Call this after each turn of the core: the deadline may be another one now."""
        deadline = self._deadline()
        if (
            deadline < self._armed
            or self._armed < self._clock.now() + EARLY_WAKEUP_WINDOW < deadline
        ):
            self._moved.set()

    async def run(self) -> NoReturn:
        while True:
            self._moved = trio.Event()
            self._armed = self._deadline()
            with self._clock.timeout_at(self._armed):
                await self._moved.wait()
            if self._clock.now() >= self._deadline():
                self._wake()
