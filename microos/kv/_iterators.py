"""Async iterators over a bucket's keys and over the changes to one key.

Threads: node only.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from microos._base import limits
from microos._base.timing.backoff import Backoff
from microos._kernel.execution.handle import in_caller, in_node
from microos._kernel.execution.iterator import ClosableIterator
from microos.errors import RejectedError, UnavailableError
from microos.ring.entry import (
    HEADER_SIZE,
    NO_VERSION,
    expiry_of,
    is_newer,
    is_tombstone,
    tombstone,
    value_of,
    visible_version_of,
)
from microos.ring.scan import ScanPage

WATCH_RETRY_DELAY = 0.5
"""Seconds between a watch's retries while the key's replicas are unreachable."""

REREAD_BACKOFF = Backoff(0.005, WATCH_RETRY_DELAY)
"""Delay before a watch rereads a key whose latest write has not reached a quorum yet."""


class Scan[K, T](ClosableIterator[tuple[K, T]]):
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
        expiry: BucketScanner | None = None,
    ) -> None:
        """Create a scan. This constructor is for internal use.

        Args:
            read_page: Given a key, returns the items that follow it, the page's last key, and
                whether this is the final page.
            after: The key to start after.
            decode: Given a key and its data, returns the value or raises `RejectedError`.
            defers_errors: Whether to yield all remaining items before raising the first such error.
            expiry: Rereads the items that have expired when their turn comes, which may be much
                later. None if items never expire.
        """
        self._read_page = read_page
        self._after = after
        self._decode = decode
        self._defers_errors = defers_errors
        self._expiry = expiry
        self._error: RejectedError | None = None
        self._items: deque[tuple[K, Any]] = deque()
        self._is_last = False
        self._has_unfinished_read = False
        """Whether a cancelled read may hold the next item, which only another read can collect."""

    @in_caller
    async def __anext__(self) -> tuple[K, T]:
        while True:
            # A trip to the node's thread for each item would make a scan of a busy node very slow.
            key, data = self._take_unexpired() or await self._read_in_node()
            try:
                return key, self._decode(key, data)
            except RejectedError as error:
                if not self._defers_errors:
                    raise
                self._error = self._error or error

    def _take_unexpired(self) -> tuple[K, Any] | None:
        """Pop the next buffered item, or return None if the caller has to ask the node instead.

        Threads: any.
        """
        # A cancelled read may hold the next item, which popping the buffer would skip.
        if self._is_closed or self._has_unfinished_read or not self._items:
            return None
        _, data = self._items[0]
        if self._expiry is not None and self._expiry.has_expired(data):
            return None
        return self._items.popleft()

    async def _read_in_node(self) -> tuple[K, Any]:
        """Threads: any."""
        self._has_unfinished_read = True
        item: tuple[K, Any] = await in_node(self._next())
        self._has_unfinished_read = False
        return item

    async def _receive(self) -> tuple[K, Any]:
        while True:
            while not self._items:
                if self._is_last:
                    raise self._error or StopAsyncIteration
                items, self._after, self._is_last = await self._read_page(self._after)
                self._items.extend(items)
            if self._expiry is None or not self._expiry.has_expired(self._items[0][1]):
                return self._items.popleft()
            key, stale = self._items.popleft()
            try:
                data = await self._expiry.reread(stale)
            except BaseException:
                self._items.appendleft((key, stale))  # The caller may continue the scan.
                raise
            if data is not None:
                return key, data


class _ScannedEntry(NamedTuple):
    """An entry that a scan has read, but not yet yielded."""

    key: bytes
    entry: bytes
    read_at: float


class _EntryPage(NamedTuple):
    """What `Scan` expects from its `read_page` function."""

    items: list[tuple[Any, _ScannedEntry]]
    """Each entry, with its key in the form that the application gets."""
    last_key: bytes
    is_last: bool


class BucketScanner:
    """Supplies a `Scan` of a bucket with pages, by listing keys and then reading their entries.

    Args:
        list_page: Returns the page of keys that follows a key.
        read_entries: Returns the entries of keys, in order.
        now: Returns the monotonic time in seconds.
        decode_key: Converts a key to a string, or is None if the scan yields bytes.
    """

    def __init__(
        self,
        *,
        list_page: Callable[[bytes], Awaitable[ScanPage]],
        read_entries: Callable[[Sequence[bytes]], Awaitable[Sequence[bytes | None]]],
        now: Callable[[], float],
        decode_key: Callable[[bytes], str] | None,
    ) -> None:
        self._list_page = list_page
        self._read_entries = read_entries
        self._now = now
        self._decode_key = decode_key
        self._unread = ScanPage([], is_last=False)
        """The keys that have been listed, but whose entries haven't been read yet."""

    async def read_page(self, after: bytes) -> _EntryPage:
        """Read the entries of the next keys, leaving out those deleted since they were listed."""
        if not self._unread.names:
            self._unread = await self._list_page(after)

        # An external server returns all keys in a single page, so read the values in batches to
        # bound memory usage.
        batch = self._unread.names[: limits.KV_BULK_KEYS]
        rest = self._unread.names[limits.KV_BULK_KEYS :]
        application_keys = self._application_keys(batch)

        read_at = self._now()  # Taken before the read, so that no TTL appears to end too late.
        entries = await self._read_entries(batch)
        items: list[tuple[Any, _ScannedEntry]] = []
        for application_key, key, entry in zip(application_keys, batch, entries, strict=True):
            if entry is not None and not is_tombstone(entry):
                items.append((application_key, _ScannedEntry(key, entry, read_at)))

        # Advance only now, so that a scan that continues after a failed read skips nothing.
        self._unread = ScanPage(rest, self._unread.is_last)
        last_key = batch[-1] if batch else after
        return _EntryPage(items, last_key, is_last=self._unread.is_last and not rest)

    def _application_keys(self, keys: list[bytes]) -> Sequence[str | bytes]:
        """Convert keys to strings, unless the application has asked for bytes."""
        if self._decode_key is None:
            return keys
        return [self._decode_key(key) for key in keys]

    def has_expired(self, scanned: _ScannedEntry) -> bool:
        """Return whether an entry's TTL has passed since its page was read. Threads: any."""
        ttl_ms = expiry_of(scanned.entry)
        return ttl_ms > 0 and self._now() >= scanned.read_at + ttl_ms / 1000.0

    async def reread(self, scanned: _ScannedEntry) -> _ScannedEntry | None:
        """Return the key's current entry, or None if it no longer exists."""
        read_at = self._now()
        (entry,) = await self._read_entries([scanned.key])
        if entry is None or is_tombstone(entry):
            return None
        return _ScannedEntry(scanned.key, entry, read_at)


def watched_state(entry: bytes | None) -> tuple[bytes, bytes]:
    """Return what a watch compares: the key's version and its value.

    The version doesn't suffice, because a cluster whose disks were rolled back assigns the versions
    of durable keys again.
    """
    if entry is None or is_tombstone(entry):
        return NO_VERSION, b""
    return visible_version_of(entry), value_of(entry)


class KeyWatch[S](ClosableIterator[S]):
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
            wait_for_newer: Waits until the key may have changed, and returns its newest header, or
                empty bytes if the bucket doesn't report headers.
            sleep: Sleeps for the given number of seconds.
            state_of: Converts an entry to the state that the user sees.
        """
        self._read = read
        self._wait_for_newer = wait_for_newer
        self._sleep = sleep
        self._state_of = state_of
        self._last_entry: bytes | None = None
        """The last entry read, with a tombstone for an absent key, or None before the first."""
        self._yielded: tuple[bytes, bytes] | None = None
        """The `watched_state` that was last yielded, or None before the first."""

    @in_caller
    async def __anext__(self) -> S:
        return self._state_of(await in_node(self._next()))

    async def _receive(self) -> bytes | None:
        return await self._unless_closed(self._wait_for_change())

    async def _wait_for_change(self) -> bytes | None:
        """Wait until the key's state differs from the last one yielded, and return its entry."""
        rereads = 0
        while not self._is_closed:
            reported_header: bytes | None
            if self._last_entry is None:
                reported_header = None  # The first state is yielded without waiting for a change.
            else:
                reported_header = await self._wait_for_newer(self._last_entry)

            # The wait only gives a hint, so read the key.
            try:
                entry = await self._read()
            except UnavailableError as error:
                # A watch keeps trying through an outage, but not if only an operator can end it.
                if error.reason in ("stopped", "misplaced"):
                    raise
                await self._sleep(WATCH_RETRY_DELAY)
                continue

            self._last_entry = tombstone(NO_VERSION) if entry is None else entry
            state = watched_state(entry)
            if state != self._yielded:
                self._yielded = state
                return entry

            # A replica may have reported a write that hasn't reached a quorum yet. The next wait
            # would then return immediately, so back off.
            if reported_header and is_newer(reported_header, self._last_entry[:HEADER_SIZE]):
                await self._sleep(REREAD_BACKOFF.delay(rereads))
                rereads += 1
        raise StopAsyncIteration
