"""The async iterators of a bucket: over its keys, and over the states of one key."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from microos.errors import UnavailableError
from microos.handle import Handle
from microos.ring.entry import (
    HEAD,
    NO_VERSION,
    is_newer,
    is_tombstone,
    shown_version_of,
    tombstone,
)

K = TypeVar("K")
S = TypeVar("S")
T = TypeVar("T")

WATCH_PAUSE = 0.5
"""Pause of a watch while the owners of its key cannot be reached [s]."""

WATCH_BACKOFF_MIN = 0.005
"""Seconds before a watch first rereads a key whose latest write has not reached a quorum yet."""


class Scan(Handle, Generic[K, T]):
    """Iterates over the keys and values of a bucket. Made by `Bucket.scan`.

    Args:
        read_page: Returns the items after a key, the last key of this page, and whether it is the
            last page.
        after: Where to begin.
    """

    def __init__(
        self,
        read_page: Callable[[bytes], Awaitable[tuple[list[tuple[K, T]], bytes, bool]]],
        after: bytes,
    ) -> None:
        self._read_page = read_page
        self._after = after
        self._items: deque[tuple[K, T]] = deque()
        self._is_last = False

    def __aiter__(self) -> Scan[K, T]:
        return self

    async def __anext__(self) -> tuple[K, T]:
        while not self._items:
            if self._is_last:
                raise StopAsyncIteration
            items, self._after, self._is_last = await self._read_page(self._after)
            self._items.extend(items)
        return self._items.popleft()


class KeyWatch(Handle, Generic[S]):
    """Iterates over the states of a key. Made by `Bucket.watch`.

    Args:
        read: Returns the present entry.
        wait_for_newer: Returns the head of the newest known entry, once the key may have changed.
        pause: Waits for some seconds.
        state_of: Returns the state that an entry shows to the user.
    """

    def __init__(
        self,
        read: Callable[[], Awaitable[bytes | None]],
        wait_for_newer: Callable[[bytes], Awaitable[bytes]],
        pause: Callable[[float], Awaitable[None]],
        state_of: Callable[[bytes | None], S],
    ) -> None:
        self._read = read
        self._wait_for_newer = wait_for_newer
        self._pause = pause
        self._state_of = state_of
        self._known = b""
        """The head of the entry that was read last; empty before the first read."""
        self._shown: bytes | None = None
        """The version of the last state, `NO_VERSION` without a value; None before the first."""

    def __aiter__(self) -> KeyWatch[S]:
        return self

    async def __anext__(self) -> S:
        backoff = WATCH_BACKOFF_MIN
        while True:
            newest = await self._wait_for_newer(self._known) if self._known else b""
            try:
                entry = await self._read()
            except UnavailableError as error:
                if error.reason == "stopped":
                    raise
                await self._pause(WATCH_PAUSE)
                continue
            head = tombstone(NO_VERSION) if entry is None else entry[:HEAD]
            self._known = head
            has_value = entry is not None and not is_tombstone(entry)
            version = shown_version_of(entry) if has_value else NO_VERSION
            if version != self._shown:
                self._shown = version
                return self._state_of(entry)
            if newest and is_newer(newest, head):  # An owner has a write that is not complete.
                await self._pause(backoff)
                backoff = min(2 * backoff, WATCH_PAUSE)
