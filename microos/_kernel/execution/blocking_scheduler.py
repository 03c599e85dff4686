"""The scheduler for a thread, which polls its sockets until the running operation is done.

Threads: one at a time, whichever has claimed the path (`thread_paths.py`).
"""

import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from heapq import heappop, heappush
from itertools import count
from select import POLLIN, POLLOUT, poll
from typing import Any, NoReturn

from microos._base.process.forks import close_in_children
from microos._base.timing.clock import Clock
from microos._kernel.execution.foreign_scheduler import ForeignScheduler
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.scheduler import Waiter
from microos.errors import MicroosError

POLL_MAX = 60.0
"""The longest wait in `poll`, in seconds. Distant deadlines would overflow its argument."""


class BlockingWaiter[T](Waiter[T]):
    """A `Waiter` that runs its scheduler until it is settled, so its coroutine never suspends."""

    def __init__(self, scheduler: BlockingScheduler) -> None:
        self._scheduler = scheduler

    async def wait(self, cancel: Callable[[], object]) -> T:
        try:
            while not self.is_settled:
                self._scheduler.run_once(POLL_MAX)
        except BaseException:
            cancel()
            raise
        if isinstance(self.result, MicroosError):
            raise self._take_error(self.result)
        return self.result


class BlockingScheduler(ForeignScheduler):
    """A `Scheduler` and `Selector` that only runs while a thread calls `run_once`.

    Args:
        on_work: Called whenever the node's thread schedules a function.
    """

    is_closed = False

    def __init__(self, portal: Portal, clock: Clock, on_work: Callable[[], None]) -> None:
        super().__init__(portal, clock)
        self._on_work = on_work
        self.waiter = partial(BlockingWaiter, self)
        self._soon: deque[Callable[[], object]] = deque()
        self.call_soon = self._soon.append
        self._timers: list[list[Any]] = []
        """A heap of [time, sequence number, function]. A cancelled timer's function is None."""
        self._sequence = count()
        # Unlike epoll, `poll` has no kernel object that a forked child would share.
        self._poll = poll()
        self._readers: dict[int, Callable[[], object]] = {}
        self._writers: dict[int, Callable[[], object]] = {}
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        for end in (self._wakeup_reader, self._wakeup_writer):
            close_in_children(end, socket.socket.close)
        self._is_woken = False
        self.watch(self._wakeup_reader.fileno(), self._on_wakeup, None)

    @property
    def has_work(self) -> bool:
        """Whether there are functions to call or bytes to write. Threads: any."""
        return bool(self._soon or self._writers)

    def call_threadsafe(self, function: Callable[[], object]) -> None:
        """Threads: any."""
        self._soon.append(function)
        if self.is_closed:
            self.close()
            return
        if not self._is_woken:
            self._is_woken = True
            with suppress(OSError):  # The scheduler has just been closed.
                self._wakeup_writer.send(b"\0")
        self._on_work()

    def close(self) -> None:
        """Call the scheduled functions now and in the future, because no thread will poll again.

        Threads: any.
        """
        self.is_closed = True
        self._wakeup_reader.close()
        self._wakeup_writer.close()
        # Another thread may be emptying the queue too, so we can't check its length first.
        with suppress(IndexError):
            while True:
                self._soon.popleft()()

    def _on_wakeup(self) -> None:
        self._wakeup_reader.recv(64)
        self._is_woken = False

    def call_at(self, at: float, fn: Callable[[], None]) -> Callable[[], None]:
        timer = [at, next(self._sequence), fn]
        heappush(self._timers, timer)
        # Removing an entry from a heap is slow, so cancelling only clears the timer's function.
        return partial(timer.__setitem__, 2, None)

    def timeout_at(self, at: float) -> NoReturn:
        raise AssertionError("operations with timeouts must pass needs_loop=True")

    def watch(
        self,
        descriptor: int,
        on_readable: Callable[[], object] | None,
        on_writable: Callable[[], None] | None,
    ) -> None:
        self._writers.pop(descriptor, None)
        if on_readable is None:
            if self._readers.pop(descriptor, None) is not None:
                self._poll.unregister(descriptor)
            return
        self._readers[descriptor] = on_readable
        if on_writable is not None:
            self._writers[descriptor] = on_writable
        self._poll.register(descriptor, POLLIN | (POLLOUT if on_writable else 0))

    def run_once(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for an event, and run the callbacks that are due."""
        timers = self._timers
        soon = self._soon

        # Don't block if callbacks are waiting, or for longer than until the first timer.
        if soon:
            timeout = 0.0
        elif timers:
            due_at, _, _ = timers[0]
            until_timer = due_at - self.now()
            if until_timer < timeout:
                timeout = max(0.0, until_timer)

        # A callback may stop watching a descriptor whose event we have yet to handle, so each one
        # is looked up just before its turn.
        for descriptor, events in self._poll.poll(timeout * 1000.0):
            if events & POLLOUT and descriptor in self._writers:
                self._writers[descriptor]()
            # Errors and hang-ups go to the reader too, which finds out about them when it reads.
            if events != POLLOUT and descriptor in self._readers:
                self._readers[descriptor]()

        while soon:
            soon.popleft()()

        # Timers come last, so that a response that has arrived takes precedence over its timeout.
        while timers:
            due_at, _, function = timers[0]
            if function is None:  # The timer was cancelled.
                heappop(timers)
            elif due_at <= self.now():
                heappop(timers)
                function()
            else:
                break
