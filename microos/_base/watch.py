"""Watch a state: an async iterator that gives the current state, then each newer one.

A slow reader skips intermediate states and always ends on the newest one, so a watch needs no
queue.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, TypeVar

import trio

from microos._base.handle import in_caller, in_node
from microos._base.iterator import ClosableIterator, Release

T = TypeVar("T")


class _WatchSignal:
    """What `WatchRegistry` keeps of a watch, so that an abandoned watch can be garbage collected."""

    def __init__(self) -> None:
        self.changed = trio.Event()
        self.changed.set()
        self.is_stale = True
        """Whether the newest state has not been returned yet."""


class WatchRegistry:
    """The open watches of many states, by the key of the state."""

    def __init__(self) -> None:
        self._open: dict[str, dict[_WatchSignal, None]] = {}

    def __iter__(self) -> Iterator[str]:
        """Iterate over the keys of the states that are watched."""
        return iter(tuple(self._open))

    def __len__(self) -> int:
        """Return the number of open watches."""
        return sum(map(len, self._open.values()))

    @property
    def waiting(self) -> int:
        """How many watches have not returned the newest state yet."""
        return sum(signal.is_stale for signals in self._open.values() for signal in signals)

    def watch(
        self, key: str, current: Callable[[], T], convert: Callable[[Any], T] | None = None
    ) -> Watch[T]:
        """Return a watch of the state `key`, which `current()` returns.

        Args:
            convert: Converts each state in the reader's thread.
        """
        return Watch(partial(self._add, key), current, convert)

    def notify(self, key: str) -> None:
        """Wake the watches of `key`, because there is a newer state."""
        for signal in self._open.get(key, ()):
            signal.is_stale = True
            signal.changed.set()

    def check(self) -> None:
        """Let all watches read their states again, because that may be forbidden now."""
        for signals in self._open.values():
            for signal in signals:
                signal.changed.set()

    def _add(self, key: str, signal: _WatchSignal) -> Release:
        self._open.setdefault(key, {})[signal] = None
        return partial(self._remove, key, signal)

    def _remove(self, key: str, signal: _WatchSignal) -> None:
        del self._open[key][signal]
        if not self._open[key]:
            del self._open[key]


class Watch(ClosableIterator[T]):
    """Iterates over a changing state: the current value first, then each newer one.

    A slow reader skips intermediate values but always receives the newest.
    """

    def __init__(
        self,
        register: Callable[[_WatchSignal], Release],
        current: Callable[[], Any],
        convert: Callable[[Any], T] | None,
    ) -> None:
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
        signal = self._signal
        while True:
            await self._unless_closed(signal.changed.wait())
            signal.changed, is_newer, signal.is_stale = trio.Event(), signal.is_stale, False
            state = self._current()
            if is_newer:
                return state
