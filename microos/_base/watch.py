"""Watch a state: an async iterator that gives the current state, then each newer one.

A slow reader skips intermediate states and always ends on the newest one, so a watch needs no
queue.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Generic, TypeVar

import trio

from microos._base.handle import Handle, in_caller, in_node

T = TypeVar("T")


class Watches:
    """The open watches of many states, by the key of the state."""

    def __init__(self) -> None:
        self._open: dict[str, dict[Watch[Any], None]] = {}

    def __iter__(self) -> Iterator[str]:
        """Iterate over the keys of the states that are watched."""
        return iter(tuple(self._open))

    def __len__(self) -> int:
        """Return the number of open watches."""
        return sum(map(len, self._open.values()))

    @property
    def waiting(self) -> int:
        """How many watches have not returned the newest state yet."""
        return sum(watch.is_behind for watches in self._open.values() for watch in watches)

    def watch(
        self, key: str, current: Callable[[], T], convert: Callable[[Any], T] | None = None
    ) -> Watch[T]:
        """Return a watch of the state `key`, which `current()` returns.

        Args:
            convert: Converts each state in the reader's thread.
        """
        return Watch(self, key, current, convert)

    def notify(self, key: str) -> None:
        """Wake the watches of `key`, because there is a newer state."""
        for watch in self._open.get(key, ()):
            watch.notify()

    def check(self) -> None:
        """Let all watches read their states again, because that may be forbidden now."""
        for watches in self._open.values():
            for watch in watches:
                watch.check()

    def open(self, key: str, watch: Watch[Any]) -> None:
        self._open.setdefault(key, {})[watch] = None

    def close(self, key: str, watch: Watch[Any]) -> None:
        del self._open[key][watch]
        if not self._open[key]:
            del self._open[key]


class Watch(Handle, Generic[T]):
    """One watch: `async with` it, then `async for` over the states."""

    def __init__(
        self,
        watches: Watches,
        key: str,
        current: Callable[[], Any],
        convert: Callable[[Any], T] | None,
    ) -> None:
        self._watches = watches
        self._key = key
        self._current = current
        self._convert = convert
        self._changed = trio.Event()
        self._is_open = False
        self.is_behind = False
        """Whether the newest state has not been returned yet."""

    def notify(self) -> None:
        self.is_behind = True
        self._changed.set()

    def check(self) -> None:
        self._changed.set()

    async def __aenter__(self) -> Watch[T]:
        if self._is_open:
            raise RuntimeError("the watch is open already; create another one")
        self._watches.open(self._key, self)
        self._is_open = True
        self.notify()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._watches.close(self._key, self)
        self._is_open = False

    def __aiter__(self) -> Watch[T]:
        return self

    @in_caller
    async def __anext__(self) -> T:
        state: T = await in_node(self._receive())
        return state if self._convert is None else self._convert(state)

    async def _receive(self) -> Any:
        if not self._is_open:
            raise RuntimeError(
                "enter the watch before iterating over it: `async with`, or `with` in threads"
            )
        while True:
            await self._changed.wait()
            self._changed, is_newer, self.is_behind = trio.Event(), self.is_behind, False
            state = self._current()
            if is_newer:
                return state
