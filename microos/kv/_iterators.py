"""Async iterators over a bucket's keys and over the changes to one key."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

from microos._base.backoff import Backoff
from microos._execution.handle import in_caller, in_node
from microos._execution.iterator import ClosableIterator
from microos.errors import RejectedError, UnavailableError
from microos.ring.entry import (
    HEADER_SIZE,
    NO_VERSION,
    is_newer,
    is_tombstone,
    tombstone,
    value_of,
    visible_version_of,
)

K = TypeVar("K")
S = TypeVar("S")
T = TypeVar("T")

WATCH_RETRY_DELAY = 0.5
"""Seconds between a watch's retries while the key's replicas are unreachable."""

REREAD_BACKOFF = Backoff(0.005, WATCH_RETRY_DELAY)
"""Delay before a watch rereads a key whose latest write has not reached a quorum yet."""


class Scan(ClosableIterator[tuple[K, T]], Generic[K, T]):
    """An async iterator over key-value pairs, as returned by `Bucket.scan`.

    Don't instantiate this class directly. The iterator fetches one page of keys at a time, so you
    can stop early without reading the whole bucket. If fetching an item fails or is cancelled, you
    can continue iterating afterward.

    Example:
        >>> users = node.kv.bucket("users", int)
        >>> versions = await users.put_many({"eu/ann": 31, "eu/bob": 27, "us/cid": 45})
        >>> [pair async for pair in users.scan("eu/")]
        [('eu/ann', 31), ('eu/bob', 27)]
    """

    def __init__(
        self,
        read_page: Callable[[bytes], Awaitable[tuple[list[tuple[K, Any]], bytes, bool]]],
        after: bytes,
        decode: Callable[[K, Any], T],
        *,
        defers_errors: bool = False,
        refresh: Callable[[Any], Awaitable[Any]] | None = None,
    ) -> None:
        """Create a scan. This constructor is for internal use.

        Args:
            read_page: Given a key, returns the items that follow it, the page's last key, and
                whether this is the final page.
            after: The key to start after.
            decode: Given a key and its data, returns the value or raises `RejectedError`.
            defers_errors: Whether to yield all remaining items before raising the first such error.
            refresh: Given an item's data, returns the data to decode instead, or None to skip the
                item. It is called when the item's turn comes, which may be much later.
        """
        self._read_page = read_page
        self._after = after
        self._decode = decode
        self._defers_errors = defers_errors
        self._refresh = refresh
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
        while True:
            while not self._items:
                if self._is_last:
                    raise self._error or StopAsyncIteration
                items, self._after, self._is_last = await self._read_page(self._after)
                self._items.extend(items)
            if self._refresh is None:
                return self._items.popleft()
            key, stale = self._items.popleft()
            try:
                data = await self._refresh(stale)
            except BaseException:
                self._items.appendleft((key, stale))  # The caller may continue the scan.
                raise
            if data is not None:
                return key, data


def watched_state(entry: bytes | None) -> tuple[bytes, bytes]:
    """Return what a watch compares: the key's version and its value.

    The version doesn't suffice, because a cluster whose disks were rolled back assigns the versions
    of durable keys again.
    """
    if entry is None or is_tombstone(entry):
        return NO_VERSION, b""
    return visible_version_of(entry), value_of(entry)


class KeyWatch(ClosableIterator[S]):
    """An async iterator over the successive states of a key, as returned by `Bucket.watch`.

    Don't instantiate this class directly. The iterator yields the key's current state first, and
    then yields changes until you close the watch. It is safe to cancel a task that is waiting for
    the next state.

    Example:
        >>> jobs = node.kv.bucket("jobs", str)
        >>> async with jobs.watch("job-1") as states:
        ...     print(await anext(states))
        ...     version = await jobs.put("job-1", "done")
        ...     print((await anext(states)).value)
        None
        done
    """

    def __init__(
        self,
        read: Callable[[], Awaitable[bytes | None]],
        wait_for_newer: Callable[[bytes], Awaitable[bytes]],
        sleep: Callable[[float], Awaitable[None]],
        state_of: Callable[[bytes | None], S],
    ) -> None:
        """Create a watch. This constructor is for internal use.

        Args:
            read: Returns the key's current entry.
            wait_for_newer: Waits until the key may have changed, and returns its newest header.
            sleep: Sleeps for the given number of seconds.
            state_of: Converts an entry to the state that the user sees.
        """
        self._read = read
        self._wait_for_newer = wait_for_newer
        self._sleep = sleep
        self._state_of = state_of
        self._known = b""
        """The last entry read, or empty before the first read."""
        self._yielded: tuple[bytes, bytes] | None = None
        """The `watched_state` that was last yielded, or None before the first."""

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
            self._known = tombstone(NO_VERSION) if entry is None else entry
            state = watched_state(entry)
            if state != self._yielded:
                self._yielded = state
                return entry
            # Back off if a replica reported a newer write that hasn't reached a quorum yet.
            if newest and is_newer(newest, self._known[:HEADER_SIZE]):
                await self._sleep(REREAD_BACKOFF.delay(rereads))
                rereads += 1
        raise StopAsyncIteration
