"""Watches: async iterators that yield a value's current state and then each newer one.

Updates are conflated: a slow reader skips intermediate states but always receives the latest state,
so no queue is needed.

Threads: node only.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import trio

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.ordered_set import OrderedSet
from microos._kernel.execution.handle import in_caller, in_node
from microos._kernel.execution.iterator import ClosableIterator, Release


class _WatchSignal:
    """A watch's change signal, kept separate so that abandoned watches can be garbage collected."""

    def __init__(self) -> None:
        self.changed = ResettableEvent()
        self.changed.set()
        self.is_stale = True
        """Whether the reader has yet to receive the latest state."""


class WatchRegistry:
    """The open watches, indexed by the key of the state that they follow."""

    def __init__(self) -> None:
        self._open: dict[str, OrderedSet[_WatchSignal]] = {}

    def __iter__(self) -> Iterator[str]:
        """Iterate over the watched keys."""
        return iter(tuple(self._open))

    def __len__(self) -> int:
        """Return the number of open watches."""
        return sum(map(len, self._open.values()))

    @property
    def waiting(self) -> int:
        """The number of watches whose readers have yet to receive the latest state."""
        return sum(signal.is_stale for signals in self._open.values() for signal in signals)

    def watch[T](
        self,
        key: str,
        current: Callable[[], T],
        convert: Callable[[Any], T] | None = None,
        available: trio.Event | None = None,
    ) -> Watch[T]:
        """Create a watch that yields `current()` initially and after each `notify(key)`.

        Threads: any.

        Args:
            convert: Applied to each state in the reader's thread.
            available: If given, the first state waits for this event.
        """
        return Watch(partial(self._add, key), current, convert, available)

    def notify(self, key: str) -> None:
        """Wake the watches on `key` because its state has changed."""
        for signal in self._open.get(key, ()):
            signal.is_stale = True
            signal.changed.set()

    def check(self) -> None:
        """Make every watch re-read its state, so that it notices if access has been revoked."""
        for signals in self._open.values():
            for signal in signals:
                signal.changed.set()

    def _add(self, key: str, signal: _WatchSignal) -> Release:
        self._open.setdefault(key, OrderedSet()).add(signal)
        return partial(self._remove, key, signal)

    def _remove(self, key: str, signal: _WatchSignal) -> None:
        self._open[key].remove(signal)
        if not self._open[key]:
            del self._open[key]


class Watch[T](ClosableIterator[T]):
    """An async iterator that yields the current value of a watched resource, and then each update.

    Don't instantiate this class; methods such as `Config.watch` return one. A slow reader skips
    intermediate values but always receives the latest.

    Cancelling a task that is waiting for a value leaves the watch usable. Use the watch as an async
    context manager to release its resources promptly; otherwise they are released on garbage
    collection.

    Example:
        >>> await node.config.set("orders.limit", 10)
        1
        >>> async with node.config.watch("orders.limit") as limits:
        ...     print((await anext(limits)).value)
        ...     _ = await node.config.set("orders.limit", 20)
        ...     print((await anext(limits)).value)
        10
        20
    """

    def __init__(
        self,
        register: Callable[[_WatchSignal], Release],
        current: Callable[[], Any],
        convert: Callable[[Any], T] | None,
        available: trio.Event | None = None,
    ) -> None:
        self._available = available
        self._register = register
        self._current = current
        self._convert = convert
        self._signal = _WatchSignal()

    async def _acquire(self) -> Release:
        return self._register(self._signal)

    @in_caller
    async def __anext__(self) -> T:
        state: T = await in_node(self._next())
        return state if self._convert is None else self._convert(state)

    async def _receive(self) -> Any:
        if self._available is not None and not self._available.is_set():
            await self._unless_closed(self._available.wait())
        signal = self._signal
        while True:
            await self._unless_closed(signal.changed.wait())
            # There is no `await` from here on, so a cancellation can't lose the change.
            is_newer = signal.is_stale
            signal.is_stale = False
            signal.changed.clear()
            # Read the state even if only `check` woke us, because this raises if access is revoked.
            state = self._current()
            if is_newer:
                return state
