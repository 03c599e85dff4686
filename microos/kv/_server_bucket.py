"""Buckets backed by Redis, memcached or process memory instead of the cluster.

    async method    ─▶ worker thread ─▶ backend client          in trio and asyncio
    blocking method ──────────────────▶ backend client          in threads

Each value is stored as an entry (`ring/entry.py`) that includes the version and the expiration time
as a Unix timestamp in milliseconds. Versions, conditional writes and millisecond TTLs therefore
work on every backend, and don't require a running node.

Unlike the cluster's buckets, these buckets don't support consistency levels or idempotent retries
with the `version` argument. Watches are implemented by polling the key once per second.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, TypeVar, cast, overload

import trio

from microos._base.handle import Executor, Handle, call_with_front_end, run_inline
from microos._base.types import Version
from microos._cluster.combiner import CONFLICT_BACKOFF
from microos._portal.proxy import FrontEnd, Proxy, make_proxy
from microos._portal.threads import ThreadIteratorProxy
from microos.errors import (
    ConflictError,
    MicroosError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.kv._bucket import Bucket, BucketOptions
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

WATCH_INTERVAL = 1.0
"""The polling interval for a watched key, in seconds."""


class BucketBackend(Protocol):
    """A client for a storage server. Its methods block, and must be thread-safe."""

    timeout: float
    """Seconds to wait for a response."""
    errors: tuple[type[Exception], ...]
    """All exception types that the client raises."""
    rejections: tuple[type[Exception], ...]
    """The exception types in `errors` that indicate that the server rejected the request."""

    def read(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        """Return the entries of these keys, in order."""

    def write(self, entries: Iterable[tuple[bytes, bytes]], ttl_ms: int) -> None:
        """Write (key, entry) pairs that expire after `ttl_ms`, or never if it is 0."""

    def write_if(self, key: bytes, entry: bytes | None, ttl_ms: int, version: bytes) -> bytes:
        """Write or delete an entry if the key has `version`, and return the version found.

        A missing or expired entry is represented by `NO_VERSION`.
        """

    def delete(self, key: bytes) -> None: ...

    def scan(self, prefix: bytes) -> Iterable[bytes]:
        """Return all keys that start with `prefix`, in any order and possibly with duplicates."""


def now_ms() -> int:
    """Return the Unix time in milliseconds."""
    return int(time.time() * 1000.0)


def current_version(entry: bytes | None) -> bytes:
    """Return an entry's version, or `NO_VERSION` if it is missing or has expired."""
    if entry is not None and is_tombstone(to_wire(entry, now_ms())):
        entry = None
    return version_of(entry)


class ServerBucket(Bucket[T]):
    """A bucket stored in a `BucketBackend`, under keys of the form `BUCKET:KEY`.

    Args:
        run: The executor for blocking calls to the backend.
    """

    def __init__(
        self, server: BucketBackend, run: Executor, name: str, type: Any, ttl: float | None
    ) -> None:
        super().__init__(BucketOptions(name, type, ttl, "quorum", server.timeout))
        if ":" in name:
            raise ValueError(
                f"invalid bucket name {name!r}: colons are not allowed with an external backend"
            )
        self._server = server
        self._run_blocking = run
        self._prefix = f"{name}:".encode()

    async def _run(self, function: Callable[[], R], *, writes: bool = False) -> R:
        """Call the backend, translating its exceptions into microos errors."""
        try:
            result: R = await self._run_blocking(function)
        except self._server.errors as error:
            text = f"bucket {self.name!r}: {str(error) or type(error).__name__}"
            if isinstance(error, self._server.rejections):
                raise RejectedError(f"{text}; check the server's configuration") from error
            causes = (error, error.__context__)
            if writes and not any(isinstance(cause, ConnectionRefusedError) for cause in causes):
                raise UncertainError(
                    f"{text}; the write may have been applied; read the key to verify",
                    reason="connection_lost",
                ) from error
            raise UnavailableError(
                f"{text}; check that the server is running and that the address is correct",
                reason="connection_lost",
            ) from error
        return result

    async def _read_all(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> Sequence[bytes | None]:
        if not keys:
            return []
        names = [self._prefix + key for key in keys]
        entries = await self._run(partial(self._server.read, names))
        now = now_ms()
        return [None if entry is None else to_wire(entry, now) for entry in entries]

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
        if version is not None:
            raise RejectedError(
                f"bucket {self.name!r}: the version argument is not supported with an external "
                "backend; use if_version for a conditional write"
            )
        name, new = self._prefix + key, _next_version()
        entry = None if value is None else _entry(new, value, ttl_ms)
        if condition is None:
            if entry is None:
                write = partial(self._server.delete, name)
            else:
                write = partial(self._server.write, [(name, entry)], ttl_ms)
            await self._run(write, writes=True)
        else:
            expected = condition.to_bytes(len(new), "big")
            write_if = partial(self._server.write_if, name, entry, ttl_ms)
            found = await self._run(partial(write_if, expected), writes=True)
            while found != expected and not condition:
                current = await self._read(key, consistency_one, wait)
                if current is not None and not is_tombstone(current):
                    break
                # The value has expired, and the server has removed it or is about to.
                expected = found
                found = await self._run(partial(write_if, expected), writes=True)
            if found != expected:
                raise conflict(condition, version_to_int(found))
        return version_to_int(new)

    async def _write_all(
        self, values: Sequence[tuple[bytes, bytes]], ttl_ms: int, consistency_one: bool, wait: float
    ) -> Sequence[Version | MicroosError]:
        versions = [_next_version() for _ in values]
        entries = [
            (self._prefix + key, _entry(version, value, ttl_ms))
            for version, (key, value) in zip(versions, values, strict=True)
        ]
        try:
            await self._run(partial(self._server.write, entries, ttl_ms), writes=True)
        except MicroosError as error:
            return [error] * len(values)
        return [version_to_int(version) for version in versions]

    async def _read_modify_write(
        self, key: bytes, change: Callable[[bytes | None], bytes], wait: float, run: Executor
    ) -> None:
        until, conflicts = time.monotonic() + wait, 0
        while True:
            before = await self._read(key, False, wait)
            after = await run(partial(change, before))
            is_absent = before is None or is_tombstone(before)
            condition = Version(0) if is_absent else version_to_int(version_of(before))
            with suppress(ConflictError):
                await self._write(
                    key,
                    value_of(after),
                    expiry_of(after),
                    condition=condition,
                    version=None,
                    consistency_one=False,
                    wait=wait,
                )
                return
            if time.monotonic() > until:
                raise UnavailableError(
                    f"bucket {self.name!r}: the write timed out after {wait:g} s due to "
                    "contention on the key and was not applied; try again later"
                )
            await self._sleep(CONFLICT_BACKOFF.jittered_delay(conflicts, random))
            conflicts += 1

    async def _scan_page(self, prefix: bytes, after: bytes, wait: float) -> ScanPage:
        names = await self._run(lambda: {*self._server.scan(self._prefix + prefix)})
        keys = sorted(name[len(self._prefix) :] for name in names)
        return ScanPage([key for key in keys if key > after], True)

    async def _wait_for_newer(self, key: bytes, known: bytes) -> bytes:
        await self._sleep(WATCH_INTERVAL)
        return known

    async def _sleep(self, seconds: float) -> None:
        if self._run_blocking is run_inline:
            time.sleep(seconds)  # noqa: ASYNC251 - a blocking bucket has no event loop
        elif trio.lowlevel.in_trio_task():
            await trio.sleep(seconds)
        else:
            await asyncio.sleep(seconds)


def _entry(version: bytes, value: bytes, ttl_ms: int) -> bytes:
    """Build an entry that expires `ttl_ms` milliseconds from now."""
    return from_wire(pack_entry(version, expiry=ttl_ms, flags=0, value=value), now_ms())


def _next_version() -> bytes:
    """Return a unique version."""
    return version_bytes(time.time_ns() // 1000, random.getrandbits(64))


async def _in_worker_thread(function: Callable[[], R]) -> R:
    """Run a blocking function in a worker thread, under either asyncio or trio."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return await trio.to_thread.run_sync(function, abandon_on_cancel=True)
    return await asyncio.to_thread(function)


class _BlockingIterator(ThreadIteratorProxy):
    """A blocking bucket's iterator, which works as a context manager without a node."""

    def __enter__(self) -> Any:
        self._front_end.run(self._handle.__aenter__())  # type: ignore[attr-defined]
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class _InlineFrontEnd:
    """Runs a bucket's methods in the calling thread, on behalf of `_portal/proxy.py`."""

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


class ServerBuckets:
    """Base class for the factories that create buckets on one backend."""

    def __init__(self, server: BucketBackend) -> None:
        self._server = server

    @overload
    def bucket(self, name: str, type: type[T], *, ttl: float | None = None) -> Bucket[T]: ...
    @overload
    def bucket(self, name: str, type: Any = Any, *, ttl: float | None = None) -> Bucket[Any]: ...
    def bucket(self, name: str, type: Any = Any, *, ttl: float | None = None) -> Bucket[Any]:
        """Return a bucket for use with trio or asyncio. This performs no I/O.

        Args:
            name: The bucket's name, from 1 to 128 bytes and without a colon.
            type: The type of the values, which is validated on every read and write. Defaults to
                `Any`.
            ttl: The default TTL for values, in seconds. Defaults to None, which means no expiry.

        Raises:
            ValueError: If `name` or `ttl` is invalid.
        """
        return ServerBucket(self._server, _in_worker_thread, name, type, ttl)

    def blocking_bucket(self, name: str, type: Any = Any, *, ttl: float | None = None) -> Any:
        """Return a bucket for threaded code, with blocking versions of the `Bucket` methods.

        Args:
            name: The bucket's name, from 1 to 128 bytes and without a colon.
            type: The type of the values, which is validated on every read and write. Defaults to
                `Any`.
            ttl: The default TTL for values, in seconds. Defaults to None, which means no expiry.

        Raises:
            ValueError: If `name` or `ttl` is invalid.
        """
        return _InlineFrontEnd().wrap(ServerBucket(self._server, run_inline, name, type, ttl))
