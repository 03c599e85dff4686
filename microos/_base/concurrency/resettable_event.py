"""An event that can be set again and again, for tasks that wait for "something has changed".

A `trio.Event` can be set only once, so each change needs a new one. Replacing it by hand is easy to
get wrong: a task that still waits for the old event is never woken.

The usual loop clears the event **before** it looks at the state. A change during the work then sets
it again, and `wait` returns immediately:

    while True:
        changed.clear()
        await bring_up_to_date()
        await changed.wait()

Only one task may clear an event in that way, because it would hide changes from the others. If
several tasks wait, each for its own condition, the task that makes the change calls `pulse`:

    while not condition():
        await changed.wait()

Threads: one at a time, whichever runs the tasks that wait for the event.
"""

from collections.abc import Awaitable

import trio


class ResettableEvent:
    """A `trio.Event` with the `clear` method of `asyncio.Event`."""

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event = trio.Event()

    def is_set(self) -> bool:
        """Threads: any."""
        return self._event.is_set()

    def set(self) -> None:
        """Wake the tasks that are waiting, and let later ones pass until `clear` is called."""
        self._event.set()

    def clear(self) -> None:
        """Make later calls of `wait` block. Tasks that `set` has already woken still run."""
        if self._event.is_set():
            self._event = trio.Event()

    def pulse(self) -> None:
        """Wake the tasks that are waiting now, and leave the event cleared."""
        self.set()
        self.clear()

    def wait(self) -> Awaitable[None]:
        """Wait until the event is set. This is always a checkpoint."""
        return self._event.wait()
