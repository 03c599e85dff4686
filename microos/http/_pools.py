"""The pools for which requests wait, by the rule of `_admin/web/shares.py`."""

import asyncio
import resource
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio
import trio

from microos._admin.web.shares import Shares

QUEUE_TIMEOUT = 10.0
"""Seconds that a request may wait for a pool.

If the wait is any longer, the client has probably timed out already.
"""

DESCRIPTOR_DIVISOR = 4
"""HTTP connections may use at most a quarter of the process's file descriptors."""

CONNECTIONS_MAX = 1024
"""The connection limit if file descriptors are plentiful, which bounds the memory for buffers."""


def connection_limit() -> int:
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if descriptors == resource.RLIM_INFINITY:
        return CONNECTIONS_MAX
    return min(CONNECTIONS_MAX, descriptors // DESCRIPTOR_DIVISOR)


@dataclass(eq=False)
class _Waiter:
    amount: int
    wake: Callable[[], None]
    has_room: bool = False


class RequestPool:
    """Something that requests hold for a while, and wait for if their caller's share is in use.

    Each caller has a queue of its own, so nobody waits behind another caller's backlog.

    Args:
        what: What the pool consists of, in the plural, for error messages.
        size: How much of it there is.
        waiting: The maximum number of waiting requests, which is divided by the same rule.
    """

    def __init__(self, what: str, size: int, waiting: int) -> None:
        self._shares = Shares(what, size)
        self._places = Shares(f"places in the queue for {what}", waiting)
        self._queues: dict[str, deque[_Waiter]] = {}
        """The callers that are waiting, starting with the one whose turn is next."""
        self._lock = threading.Lock()  # A test client runs each request in a loop of its own.

    async def take(self, caller: str, amount: int = 1) -> None:
        """Wait for room, which the caller must `give_back` unless this raises.

        Raises:
            OverloadedError: If the queue is full, or there is no room within `QUEUE_TIMEOUT`.
        """
        with self._lock:
            if caller not in self._queues and self._shares.take(caller, amount):
                return

        with self._places.holding(caller), anyio.move_on_after(QUEUE_TIMEOUT):
            granted = anyio.Event()
            waiter = _Waiter(amount, from_any_thread(granted.set))
            with self._lock:
                self._queues.setdefault(caller, deque()).append(waiter)
                self._grant()
            try:
                await granted.wait()
            except BaseException:
                self._withdraw(caller, waiter)
                raise
            return
        raise self._shares.rejection(caller)

    def give_back(self, caller: str, amount: int = 1) -> None:
        with self._lock:
            self._shares.give_back(caller, amount)
            self._grant()

    @asynccontextmanager
    async def holding(self, caller: str, amount: int) -> AsyncIterator[None]:
        """Hold part of the pool during a `with` block. This raises the same errors as `take`."""
        await self.take(caller, amount)
        try:
            yield
        finally:
            self.give_back(caller, amount)

    def _withdraw(self, caller: str, waiter: _Waiter) -> None:
        with self._lock:
            if waiter.has_room:  # It was cancelled just as its turn came.
                self._shares.give_back(caller, waiter.amount)
            else:
                self._queues[caller].remove(waiter)
            self._grant()

    def _grant(self) -> None:
        for caller, queue in list(self._queues.items()):
            while queue and self._shares.take(caller, queue[0].amount):
                waiter = queue.popleft()
                waiter.has_room = True
                waiter.wake()
                self._queues[caller] = self._queues.pop(caller)  # The others are next.
            if not queue:
                del self._queues[caller]


class RequestThreads(RequestPool):
    """Threads for one kind of request, so that it can't starve the other kinds.

    None are from anyio's default pool. An application that mounts us fills that pool when it is
    overloaded, which is just when its operator needs the console and the metrics.
    """

    async def run[T](self, caller: str, function: Callable[..., T], *arguments: Any) -> T:
        """Run a function in a worker thread. This raises the same errors as `take`."""
        await self.take(caller)
        try:
            limiter = anyio.CapacityLimiter(1)
            return await anyio.to_thread.run_sync(function, *arguments, limiter=limiter)
        finally:
            self.give_back(caller)


def from_any_thread(function: Callable[[], object]) -> Callable[[], None]:
    """Return a function that schedules `function` in the current event loop."""
    schedule: Callable[[], object]
    if trio.lowlevel.in_trio_task():
        schedule = partial(trio.lowlevel.current_trio_token().run_sync_soon, function)
    else:
        schedule = partial(asyncio.get_running_loop().call_soon_threadsafe, function)

    def call() -> None:
        with suppress(RuntimeError):  # The server has stopped, so nobody is waiting.
            schedule()

    return call
