"""What the schedulers for asyncio and for threads have in common.

Threads: one at a time, whichever runs the scheduler.
"""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from microos._base.timing.clock import Clock
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.scheduler import Waiter


class ForeignScheduler:
    """The base of the schedulers that run outside the node's thread. See `Scheduler`."""

    waiter: Callable[[], Waiter[Any]]
    catch_up_max = 0.0

    def __init__(self, portal: Portal, clock: Clock) -> None:
        self._portal = portal
        self.now = clock.now
        self.timer = clock.timer
        self.wall = clock.wall
        self.call_in_node = portal.post

    def call_at(self, at: float, fn: Callable[[], None]) -> Callable[[], None]:
        raise NotImplementedError

    def call_threadsafe(self, function: Callable[[], object]) -> None:
        raise NotImplementedError

    async def sleep_until(self, at: float) -> None:
        waiter = self.waiter()
        await waiter.wait(self.call_at(at, partial(waiter.settle, None)))

    def sleep(self, seconds: float) -> Awaitable[None]:
        return self.sleep_until(self.now() + seconds)

    def timeout_at(self, at: float) -> AbstractContextManager[Any]:
        raise NotImplementedError

    def timeout(self, seconds: float) -> AbstractContextManager[Any]:
        return self.timeout_at(self.now() + seconds)

    async def in_node[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        waiter = self.waiter()
        done = partial(self.call_threadsafe, partial(waiter.settle, None))
        request = self._portal.send(coroutine, done)
        await waiter.wait(request.cancel)
        result: T = request.result()
        return result
