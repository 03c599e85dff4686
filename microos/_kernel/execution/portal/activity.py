"""Tracks the application code that a node runs in other threads.

Cancelling the node task that started such code doesn't stop the code immediately: a thread can't be
cancelled at all, and an asyncio task only stops once its event loop processes the cancellation.
Adapters therefore notify the current `Activity` when the code has actually finished, and
`LoopMonitor` checks whether the application's event loop is still running callbacks.

Threads: node only.
"""

from collections.abc import Callable
from contextvars import Context, ContextVar, Token
from threading import get_ident
from typing import Self

import trio

current_activity: ContextVar[Activity | None] = ContextVar("microos_activity", default=None)


class Activity:
    """Tracks application code, including middleware, that is started inside a `with` block.

        with Activity() as activity, trio.move_on_after(timeout):
            await handler()
        await activity.wait_ended()

    Code that runs in the node's own event loop isn't tracked, because it can't outlive the block.
    """

    was_interrupted = False
    """Whether the application cancelled the tracked code, as `asyncio.run` does on exit."""
    _ended: trio.lowlevel.ParkingLot | None = None
    """Created on demand, because every event has an activity and few are ever waited for."""
    _token: Token[Activity | None]

    def __init__(self) -> None:
        self._running: set[object] = set()
        self.thread_id = get_ident()

    def __enter__(self) -> Self:
        self._token = current_activity.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        current_activity.reset(self._token)

    @property
    def is_running(self) -> bool:
        """Whether any tracked function has yet to finish."""
        return bool(self._running)

    async def wait_ended(self) -> None:
        """Wait until all tracked functions have finished, including any that are still queued."""
        while self._running:
            if self._ended is None:
                self._ended = trio.lowlevel.ParkingLot()
            await self._ended.park()

    # Called by adapters.

    def submit(self, job: object) -> None:
        """Record that a function is about to be passed to another thread."""
        self._running.add(job)

    def end(self, job: object) -> bool:
        """Record that a function has ended or will never start. Return False if that was known."""
        if job not in self._running:
            return False
        self._running.remove(job)
        if self._ended is not None:
            self._ended.unpark_all()
        return True


def activity_context() -> Context:
    """Return a new `contextvars.Context` in which only the current activity is set."""
    context = Context()
    context.run(current_activity.set, current_activity.get())
    return context


def drop_foreign_activity(context: Context) -> None:
    """Unset the activity in a context that enters this node's thread, if it is another node's.

    An activity isn't thread-safe, so our adapters would wake that node's tasks from our thread.
    """
    activity = context.get(current_activity)
    if activity is not None and activity.thread_id != get_ident():
        context.run(current_activity.set, None)


class LoopMonitor:
    """Checks whether the application's event loop is responsive."""

    def __init__(self) -> None:
        self._ping_loop: Callable[[Callable[[], None]], None] = lambda respond: respond()
        self._response: trio.Event | None = None
        self.blocked_seconds = 0.0
        """The total time for which the application was seen blocking the node's own loop."""

    def watch(self, ping: Callable[[Callable[[], None]], None]) -> None:
        """Watch the loop behind an `Adapter.ping`. Until then, every ping succeeds immediately."""
        self._ping_loop = ping

    async def ping(self) -> None:
        """Wait until the application's event loop runs a callback. Concurrent pings are merged."""
        if self._response is None:
            self._response = trio.Event()
            self._ping_loop(self._respond)
        await self.wait_responsive()

    async def wait_responsive(self) -> None:
        """Wait for the response to the outstanding ping, if there is one."""
        if self._response is not None:
            await self._response.wait()

    def _respond(self) -> None:
        assert self._response is not None
        self._response.set()
        self._response = None
