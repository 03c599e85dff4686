"""The async iterators of a bucket: over its keys, and over the states of one key."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

from microos._base.backoff import Backoff
from microos._base.handle import in_caller, in_node
from microos._base.iterator import ClosableIterator
from microos.errors import RejectedError, UnavailableError
from microos.ring.entry import (
    HEADER_SIZE,
    NO_VERSION,
    is_newer,
    is_tombstone,
    tombstone,
    visible_version_of,
)

K = TypeVar("K")
S = TypeVar("S")
T = TypeVar("T")

WATCH_RETRY_DELAY = 0.5
"""Pause of a watch while the owners of its key cannot be reached [s]."""

REREAD_BACKOFF = Backoff(0.005, WATCH_RETRY_DELAY)
"""Delay before a watch rereads a key whose latest write has not reached a quorum yet."""


class Scan(ClosableIterator[tuple[K, T]], Generic[K, T]):
    """Iterates over the keys and values of a bucket. Made by `Bucket.scan`."""

    def __init__(
        self,
        read_page: Callable[[bytes], Awaitable[tuple[list[tuple[K, Any]], bytes, bool]]],
        after: bytes,
        decode: Callable[[K, Any], T],
        *,
        defers_errors: bool = False,
    ) -> None:
        """Called by microos only.

        Args:
            read_page: Returns the items after a key, the last key of this page, and whether it is
                the last page.
            after: Where to begin.
            decode: Returns the value for a key and its data, or raises `RejectedError`.
            defers_errors: Whether the first such error is raised only after the remaining items.
        """
        self._read_page = read_page
        self._after = after
        self._decode = decode
        self._defers_errors = defers_errors
        self._error: RejectedError | None = None
        self._items: deque[tuple[K, Any]] = deque()
        self._is_last = False

    @in_caller
    async def __anext__(self) -> tuple[K, T]:
        while True:
            key, data = await in_node(self._next())
            try:
                return key, self._decode(key, data)
            except RejectedError as error:
                if not self._defers_errors:
                    raise
                self._error = self._error or error

    async def _receive(self) -> tuple[K, Any]:
        while not self._items:
            if self._is_last:
                raise self._error or StopAsyncIteration
            items, self._after, self._is_last = await self._read_page(self._after)
            self._items.extend(items)
        return self._items.popleft()


class KeyWatch(ClosableIterator[S]):
    """Iterates over the states of a key. Made by `Bucket.watch`."""

    def __init__(
        self,
        read: Callable[[], Awaitable[bytes | None]],
        wait_for_newer: Callable[[bytes], Awaitable[bytes]],
        sleep: Callable[[float], Awaitable[None]],
        state_of: Callable[[bytes | None], S],
    ) -> None:
        """Called by microos only.

        Args:
            read: Returns the present entry.
            wait_for_newer: Returns the head of the newest entry, once the key may have changed.
            pause: Waits for some seconds.
            state_of: Returns the state that an entry shows to the user.
        """
        self._read = read
        self._wait_for_newer = wait_for_newer
        self._sleep = sleep
        self._state_of = state_of
        self._known = b""
        """The head of the entry that was read last; empty before the first read."""
        self._last_version: bytes | None = None
        """The version of the last state, `NO_VERSION` without a value; None before the first."""

    @in_caller
    async def __anext__(self) -> S:
        return self._state_of(await in_node(self._next()))

    async def _receive(self) -> bytes | None:
        return await self._unless_closed(self._changed_entry())

    async def _changed_entry(self) -> bytes | None:
        rereads = 0
        while not self._is_closed:
            newest = await self._wait_for_newer(self._known) if self._known else b""
            try:
                entry = await self._read()
            except UnavailableError as error:
                if error.reason == "stopped":
                    raise
                await self._sleep(WATCH_RETRY_DELAY)
                continue
            head = tombstone(NO_VERSION) if entry is None else entry[:HEADER_SIZE]
            self._known = head
            has_value = entry is not None and not is_tombstone(entry)
            version = visible_version_of(entry) if has_value else NO_VERSION
            if version != self._last_version:
                self._last_version = version
                return entry
            if newest and is_newer(newest, head):  # An owner has a write that is not complete.
                await self._sleep(REREAD_BACKOFF.delay(rereads))
                rereads += 1
        raise StopAsyncIteration
