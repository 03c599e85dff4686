"""Buckets in a dictionary, for testing applications without a cluster."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from typing import Any, TypeVar, cast, overload

import trio

from microos._base.types import Version
from microos._execution.handle import Executor, Handle, call_with_front_end
from microos._execution.portal.proxy import FrontEnd, Proxy, make_proxy
from microos._execution.portal.threads import ThreadIteratorProxy
from microos.errors import ConflictError
from microos.kv._bucket import Bucket, BucketOptions, reject_version
from microos.ring.conditional_write import conflict
from microos.ring.entry import (
    expiry_of,
    from_wire,
    is_tombstone,
    pack_entry,
    to_wire,
    value_of,
    version_bytes,
    version_of,
    version_to_int,
)
from microos.ring.scan import ScanPage

R = TypeVar("R")
T = TypeVar("T")

WATCH_INTERVAL = 0.01
"""The polling interval for a watched key, in seconds."""


class _MemoryBucket(Bucket[T]):
    """A bucket that never frees the memory of expired entries."""

    def __init__(self, store: MemoryBuckets, options: BucketOptions, *, is_blocking: bool) -> None:
        super().__init__(options)
        self._store = store
        self._entries = store._buckets.setdefault(self.name, {})
        self._is_blocking = is_blocking

    def _current(self, key: bytes) -> bytes | None:
        entry = self._entries.get(key)
        entry = entry and to_wire(entry, _now_ms())
        return None if entry is None or is_tombstone(entry) else entry

    def _replace(
        self, key: bytes, value: bytes | None, ttl_ms: int, condition: Version | None = None
    ) -> Version:
        with self._store._lock:
            found = version_to_int(version_of(self._current(key)))
            if condition not in (None, found):
                raise conflict(condition or 0, found)
            version = version_bytes(next(self._store._revisions), 0)
            if value is None:
                self._entries.pop(key, None)
            else:
                entry = pack_entry(version, expiry=ttl_ms, flags=0, value=value)
                self._entries[key] = from_wire(entry, _now_ms())
        return version_to_int(version)

    async def _read_all(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> Sequence[bytes | None]:
        await self._sleep(0.0)
        return list(map(self._current, keys))

    async def _write(
        self,
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        *,
        condition: Version | None,
        version: Version | None,
        consistency_one: bool,
        wait: float,
    ) -> Version:
        reject_version(self.name, version)
        await self._sleep(0.0)
        return self._replace(key, value, ttl_ms, condition)

    async def _write_all(
        self, values: Sequence[tuple[bytes, bytes]], ttl_ms: int, consistency_one: bool, wait: float
    ) -> Sequence[Version]:
        await self._sleep(0.0)
        return [self._replace(key, value, ttl_ms) for key, value in values]

    async def _read_modify_write(
        self, key: bytes, change: Callable[[bytes | None], bytes], wait: float, run: Executor
    ) -> None:
        while True:
            before = await self._read(key, False, wait)
            after = await run(partial(change, before))
            with suppress(ConflictError):  # Another thread has written the key meanwhile.
                condition = version_to_int(version_of(before))
                self._replace(key, value_of(after), expiry_of(after), condition)
                return

    async def _scan_page(self, prefix: bytes, after: bytes, wait: float) -> ScanPage:
        keys = sorted(self._entries.copy())
        return ScanPage([key for key in keys if key.startswith(prefix) and key > after], True)

    async def _wait_for_newer(self, key: bytes, known: bytes) -> bytes:
        await self._sleep(WATCH_INTERVAL)
        return b""

    def _now(self) -> float:
        return _now_ms() / 1000.0

    async def _sleep(self, seconds: float) -> None:
        if self._is_blocking:
            time.sleep(seconds)  # noqa: ASYNC251 - a blocking bucket has no event loop
        elif trio.lowlevel.in_trio_task():
            await trio.sleep(seconds)
        else:
            await asyncio.sleep(seconds)


def _now_ms() -> int:
    return int(time.time() * 1000.0)


class _BlockingIterator(ThreadIteratorProxy):
    """A blocking bucket's iterator, which works as a context manager without a node."""

    def __enter__(self) -> Any:
        self._front_end.run(self._handle.__aenter__())  # type: ignore[attr-defined]
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class _InlineFrontEnd:
    """Runs a bucket's methods in the calling thread, on behalf of `_execution/portal/proxy.py`."""

    def check_process(self) -> None: ...

    def run(self, coroutine: Coroutine[Any, Any, R]) -> R:
        """Run a coroutine that never suspends, because all of its I/O is blocking."""
        try:
            call_with_front_end(None, coroutine.send, None)
        except StopIteration as ended:
            result: R = ended.value
            return result
        raise AssertionError("a blocking bucket operation unexpectedly yielded to the event loop")

    def run_now(self, function: Callable[[], R]) -> R:
        return function()

    def wrap(self, handle: Handle) -> Proxy:
        kind = _BlockingIterator if hasattr(handle, "__anext__") else Proxy
        return make_proxy(kind, handle, cast(FrontEnd, self))


class MemoryBuckets:
    """Buckets stored in this process's memory, for testing code without starting a node.

    Each instance is an independent store. Buckets with the same name share their data only if they
    were created from the same instance.

    Example:
        >>> buckets = microos.kv.MemoryBuckets()
        >>> hits = buckets.bucket("hits", int)
        >>> await hits.incr("home")
        1
        >>> buckets.blocking_bucket("hits", int).get("home")
        1
    """

    def __init__(self) -> None:
        self._buckets: dict[str, dict[bytes, bytes]] = {}
        self._revisions = count(1)
        self._lock = threading.Lock()

    @overload
    def bucket(self, name: str, type: type[T], *, ttl: float | None = None) -> Bucket[T]: ...
    @overload
    def bucket(self, name: str, type: Any = Any, *, ttl: float | None = None) -> Bucket[Any]: ...
    def bucket(self, name: str, type: Any = Any, *, ttl: float | None = None) -> Bucket[Any]:
        """Return a bucket for use with trio or asyncio. This performs no I/O.

        Args:
            name: The bucket's name, from 1 to 128 bytes.
            type: The type of the values, which is validated on every read and write. Defaults to
                `Any`.
            ttl: The default TTL for values, in seconds. Defaults to None, which means no expiry.

        Raises:
            ValueError: If `name` or `ttl` is invalid.
        """
        return _MemoryBucket(self, BucketOptions(name, type, ttl, "quorum", inf), is_blocking=False)

    def blocking_bucket(self, name: str, type: Any = Any, *, ttl: float | None = None) -> Any:
        """Return a bucket for threaded code, with blocking versions of the `Bucket` methods.

        Args:
            name: The bucket's name, from 1 to 128 bytes.
            type: The type of the values, which is validated on every read and write. Defaults to
                `Any`.
            ttl: The default TTL for values, in seconds. Defaults to None, which means no expiry.

        Raises:
            ValueError: If `name` or `ttl` is invalid.
        """
        options = BucketOptions(name, type, ttl, "quorum", inf)
        return _InlineFrontEnd().wrap(_MemoryBucket(self, options, is_blocking=True))
