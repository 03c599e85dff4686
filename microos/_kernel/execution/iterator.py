"""The protocol that every watch, subscription, scan and stream follows.

    new ──first read, or `async with`──▶ started ──`aclose`, or end of the block──▶ closed

An iterator that is dropped without being closed releases its resources when it is garbage
collected, so breaking out of a plain `async for` loop doesn't leak them.

Threads: one at a time, in the event loop that owns the iterator. That is the node's, except for a
stream on a data path.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Self

import trio

from microos._base.process import forks
from microos._kernel.execution.handle import Handle, in_caller, in_node

Release = Callable[[], None]
"""A callback that frees an iterator's resources in the node. It must not reference the iterator."""


class ClosableIterator[T](Handle):
    """A single-use async iterator that is also an async context manager."""

    _is_started = False
    _is_entered = False
    _is_closed = False
    _release: Release | None = None
    _waits: tuple[trio.CancelScope, ...] = ()
    _process = -1
    _token: trio.lowlevel.TrioToken

    async def _acquire(self) -> Release | None:
        """Start producing items. Runs in the event loop that owns the iterator."""
        return None

    async def _receive(self) -> Any:
        """Wait for the next raw item. Threads: node only."""
        raise NotImplementedError

    def __aiter__(self) -> Self:
        """Threads: any."""
        return self

    @in_caller
    async def __anext__(self) -> T:
        item: T = await in_node(self._next())
        return item

    async def __aenter__(self) -> Self:
        if self._is_entered or self._is_closed:
            raise RuntimeError(
                f"this {type(self).__name__} has already been entered or closed; create a new "
                "instance"
            )
        await self._start()
        self._is_entered = True
        return self

    async def __aexit__(self, *exception: object) -> None:
        # A forked child must not release its parent's resources.
        if self._process == forks.process:
            await self.aclose()

    async def aclose(self) -> None:
        """Stop iterating and release the iterator's resources.

        Leaving an `async with` block has the same effect. Iteration also stops in any tasks that
        are waiting for an item. This method is idempotent and never waits for other nodes. In the
        blocking API it is named `close`.
        """
        self._close()

    def _close(self) -> None:
        self._is_closed = True
        release = self._release
        self._release = None  # Neither a second `aclose` nor `__del__` may call it again.
        for scope in self._waits:
            scope.cancel()
        if release is not None:
            release()

    def __del__(self) -> None:
        """Threads: any."""
        if self._release is not None and self._process == forks.process:
            # Defer the release, because the garbage collector can run in any thread at any time.
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._release)

    async def _start(self) -> None:
        if not self._is_started:
            release = await self._acquire()
            # Buckets backed by an external server have no release callback and may be used outside
            # trio.
            if release is not None:
                self._token = trio.lowlevel.current_trio_token()
            self._process = forks.process
            self._release = release
            self._is_started = True

    async def _next(self) -> Any:
        if not (self._is_started or self._is_closed):
            await self._start()
        if self._is_closed:
            raise StopAsyncIteration
        return await self._receive()

    async def _unless_closed[R](self, wait: Awaitable[R]) -> R:
        """Await a possibly unbounded operation, ending the iteration if `aclose` is called."""
        if not trio.lowlevel.in_trio_task():
            return await wait  # Externally backed buckets check `_is_closed` between polls.
        with trio.CancelScope() as scope:
            self._waits += (scope,)
            try:
                return await wait
            finally:
                self._waits = tuple(other for other in self._waits if other is not scope)
        raise StopAsyncIteration
