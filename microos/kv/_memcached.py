"""The bucket backend for memcached, which requires the `memcached` extra.

memcached measures time in whole seconds, and its classic protocol doesn't report TTLs. An item is
therefore a complete entry (`ring/entry.py`), whose expiry is a Unix time in milliseconds that each
reader compares with its own clock. The server removes the item a little later.
"""

from __future__ import annotations

import select
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from typing import Any
from urllib.parse import parse_qs, quote_from_bytes, unquote_to_bytes, urlsplit

from pymemcache import Client
from pymemcache.exceptions import MemcacheError

from microos._base import limits
from microos.errors import LimitError, MicroosError, RejectedError, UnavailableError
from microos.kv._backend import (
    KEY_PREFIX,
    BackendOperation,
    BackendResult,
    BackendWrite,
    BucketBackend,
    connection_error,
)
from microos.ring.conditional_write import conflict
from microos.ring.entry import (
    expiry_of,
    from_wire,
    is_tombstone,
    pack_entry,
    to_wire,
    tombstone,
    version_of,
    version_to_int,
)

KEY_MAX = 250
"""memcached's maximum key length in bytes."""

KEY_HEAD = KEY_MAX - 65
"""A longer key is cut to this length, and followed by `#` and a hash. Its item holds the name."""

RELATIVE_TTL_MAX = 30 * 24 * 3600
"""memcached interprets an expiration time above this many seconds as a Unix time."""

UNIX_TIME_MAX = (1 << 31) - 1

ITEM_OVERHEAD = 400
"""An upper bound on the bytes that count toward `item_size_max` besides the data."""

CAS_ATTEMPTS_MAX = 100

CRAWLER_RETRY_DELAY = 0.05
"""Seconds between attempts to list keys while the server's only crawler is busy."""


class MemcachedBackend(BucketBackend):
    """A client for one server.

    Raises:
        ValueError: If the URL is invalid.
    """

    syntax = "memcached://HOST:PORT, without credentials and with no option other than prefix"

    def __init__(self, url: str, timeout: float) -> None:
        parts = urlsplit(url)
        query = parse_qs(parts.query)
        if "@" in url or parts.path.strip("/") or query.keys() - {"prefix"}:
            raise ValueError
        self._address = (parts.hostname or "localhost", parts.port or 11211)
        self._prefix = query.get("prefix", [KEY_PREFIX])[0].encode()
        self._timeout = timeout
        self._idle: deque[Any] = deque()
        self._item_max = limits.MIB
        self.volatility = "memcached never writes to disk"
        self.evicts = False

    def probe(self) -> None:
        try:
            with self._connected() as client:
                settings = client.stats("settings")
        except (MemcacheError, OSError) as error:
            raise UnavailableError(str(error) or type(error).__name__) from None
        self._item_max = settings.get(b"item_size_max", self._item_max)
        self.evicts = settings.get(b"evictions") != b"off"

    @contextmanager
    def _connected(self) -> Iterator[Any]:
        """Borrow a client that has a live connection."""
        try:
            client = self._idle.pop()
        except IndexError:
            timeouts = {"timeout": self._timeout, "connect_timeout": self._timeout}
            client = Client(self._address, no_delay=True, default_noreply=False, **timeouts)
        try:
            if client.sock is not None:
                poll = select.poll()
                poll.register(client.sock, select.POLLIN)
                if poll.poll(0):  # The server has closed the connection.
                    client.close()
            if client.sock is None:
                client.version()  # Connect now, so that a failure isn't taken for a lost write.
            yield client
        finally:
            self._idle.append(client)

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def execute(self, operations: Sequence[BackendOperation]) -> list[BackendResult]:
        groups: dict[object, tuple[Callable[..., Any], list[int]]] = {}
        results: list[BackendResult] = [None] * len(operations)
        for index, each in enumerate(operations):
            if isinstance(each, bytes):
                groups.setdefault("get", (self._read, []))[1].append(index)
            elif len(each.value or b"") + len(each.name) + ITEM_OVERHEAD > self._item_max:
                # The server would also remove the key's old value, and abort the batch.
                results[index] = LimitError(
                    f"the value exceeds memcached's item size limit of {self._item_max} bytes; "
                    "start the server with `-I 2m`"
                )
            elif each.condition is not None:
                groups["cas", index] = self._write_if, [index]
            else:
                ttl_ms = None if each.value is None else each.ttl_ms
                groups.setdefault(ttl_ms, (self._write, []))[1].append(index)
        failure: Exception | None = None
        for run, indexes in groups.values():
            batch, may_have_written = [operations[index] for index in indexes], False
            try:
                if failure is None:  # Otherwise, each group would wait for its own timeout.
                    with self._connected() as client:
                        may_have_written = not isinstance(batch[0], bytes)
                        found = run(client, batch)
            except (MemcacheError, OSError) as error:
                failure = error
            if failure is not None:
                error_of = partial(connection_error, may_have_written=may_have_written)
                found = [error_of("memcached", failure) for _ in batch]
                if "out of memory" in str(failure) and len(batch) == 1:
                    text = "memcached is out of memory; raise its limit with `-m`"
                    found, failure = [LimitError(text, reason="quota")], None
            for index, result in zip(indexes, found, strict=True):
                results[index] = result
        return results

    def _read(self, client: Any, names: Sequence[bytes]) -> list[BackendResult]:
        keys = list(map(self._key, names))
        items, now = client.get_many(keys), _now_ms()
        entries = [_entry_of(key, items.get(key)) for key in keys]
        return [entry and to_wire(entry, now) for entry in entries]

    def _write(self, client: Any, writes: Sequence[BackendWrite]) -> list[BackendResult]:
        """Delete keys, or store values that have the same TTL."""
        keys, now = [self._key(each.name) for each in writes], _now_ms()
        if writes[0].value is None:
            client.delete_many(keys)
            return [each.version for each in writes]
        pairs, ttl_ms = list(zip(keys, writes, strict=True)), writes[0].ttl_ms or 0
        items = {key: _item(key, each, ttl_ms, now) for key, each in pairs}
        failed = client.set_many(items, expire=_expiration_time(ttl_ms))
        return [
            UnavailableError("memcached didn't store the value; retry the operation")
            if key in failed
            else each.version
            for key, each in pairs
        ]

    def _write_if(self, client: Any, writes: Sequence[BackendWrite]) -> list[BackendResult]:
        (write,) = writes
        key = self._key(write.name)
        for _ in range(CAS_ATTEMPTS_MAX):
            (stored, token), now = client.gets(key), _now_ms()
            entry = _entry_of(key, stored)
            entry = entry and to_wire(entry, now)
            found = version_of(None if entry is None or is_tombstone(entry) else entry)
            if found != write.condition:
                return [conflict(version_to_int(write.condition or b""), version_to_int(found))]
            ttl_ms = expiry_of(entry or b"") if write.ttl_ms is None else write.ttl_ms
            # There is no conditional delete, so write a tombstone that expires immediately.
            expire = -1 if write.value is None else _expiration_time(ttl_ms)
            item = _item(key, write, ttl_ms, now)
            if token is None:
                is_stored = write.value is None or client.add(key, item, expire=expire)
            else:
                is_stored = client.cas(key, item, token, expire=expire)
            if is_stored:
                return [write.version]
        return [UnavailableError("the key is too contended; nothing was written, so retry later")]

    def scan(self, prefix: bytes) -> Iterator[Sequence[bytes]]:
        head = self._key(prefix)[:KEY_HEAD]
        try:
            for listed in self._dump():
                keys, cut = [key for key in listed if key.startswith(head)], len(self._prefix)
                names = [unquote_to_bytes(key)[cut:] for key in keys if b"#" not in key]
                if hashed := [key for key in keys if b"#" in key]:
                    with self._connected() as client:
                        items = client.get_many(hashed).values()
                    names += [item[2 : 2 + int.from_bytes(item[:2])] for item in items]
                yield [name for name in names if name.startswith(prefix)]
        except (MemcacheError, OSError) as error:
            raise connection_error("memcached", error) from None

    def _dump(self) -> Iterator[list[bytes]]:
        """Yield batches of all keys, using a command that pymemcache doesn't implement."""
        with (
            socket.create_connection(self._address, self._timeout) as connection,
            connection.makefile("rb") as lines,
        ):
            # Walking the hash table finds every item, whereas `all` misses those that are in use.
            request, keys = b"lru_crawler metadump hash\r\n", []
            connection.sendall(request)
            for line in lines:
                if line.startswith(b"key="):
                    keys.append(unquote_to_bytes(line[4 : line.index(b" ")]))
                    if len(keys) == limits.KV_BULK_KEYS:
                        yield keys
                        keys = []
                elif line.startswith(b"BUSY"):
                    yield []  # The caller may have given up.
                    time.sleep(CRAWLER_RETRY_DELAY)
                    connection.sendall(request)
                elif line.startswith(b"END"):
                    yield keys
                    return
                else:
                    raise _unlistable_error(line)
        raise ConnectionResetError("the server closed the connection")

    def _key(self, name: bytes) -> bytes:
        key = quote_from_bytes(self._prefix + name, safe=":/@,;=+!$").encode()
        if len(key) <= KEY_MAX:
            return key
        return key[:KEY_HEAD] + b"#" + sha256(key).hexdigest().encode()


def _unlistable_error(response: bytes) -> MicroosError:
    return RejectedError(
        f"memcached cannot list keys ({response.decode(errors='replace').strip()}); use version "
        "1.6.18 or later, with `lru_crawler metadump` enabled"
    )


def _now_ms() -> int:
    return int(time.time() * 1000.0)


def _item(key: bytes, write: BackendWrite, ttl_ms: int, now: int) -> bytes:
    entry = (
        tombstone(write.version)
        if write.value is None
        else from_wire(pack_entry(write.version, expiry=ttl_ms, flags=0, value=write.value), now)
    )
    return len(write.name).to_bytes(2) + write.name + entry if b"#" in key else entry


def _entry_of(key: bytes, item: bytes | None) -> bytes | None:
    return item[2 + int.from_bytes(item[:2]) :] if item and b"#" in key else item


def _expiration_time(ttl_ms: int) -> int:
    """Convert a TTL to memcached's format, allowing for a clock that only ticks once a second."""
    seconds = ttl_ms and ttl_ms // 1000 + 2
    if seconds <= RELATIVE_TTL_MAX:
        return seconds
    return at if (at := int(time.time()) + seconds) <= UNIX_TIME_MAX else 0
