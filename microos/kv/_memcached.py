"""The bucket backend for memcached, which requires the `memcached` extra.

memcached measures time in whole seconds, and its classic protocol doesn't report TTLs. An item is
therefore a complete entry (`ring/entry.py`), whose expiry is a Unix time in milliseconds that each
reader compares with its own clock. The server removes the item a little later.

A batch takes two round trips: one to read keys, and one to write them, with `cas` if the new value
depends on the old one. pymemcache can't pipeline different write commands, so this module does.
"""

from __future__ import annotations

import re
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

import msgspec
from pymemcache import Client
from pymemcache.exceptions import MemcacheError

from microos._base import limits
from microos._base.engine_errors import connection_error
from microos.errors import (
    LimitError,
    MicroosError,
    OverloadedError,
    RejectedError,
    SettingsError,
    UnavailableError,
)
from microos.kv._backend import (
    COUNTER_MAX,
    BackendOperation,
    BackendResult,
    BucketBackend,
)
from microos.ring.conditional_write import conflict
from microos.ring.entry import (
    NO_VERSION,
    expiry_of,
    from_wire,
    is_tombstone,
    pack_entry,
    to_wire,
    tombstone,
    value_of,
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

LISTING_UNSUPPORTED = rb"ERROR\r|ERROR metadump|BADCLASS|CLIENT_ERROR (bad|lru)"
"""The responses of a server that can't list keys, as opposed to one that is overloaded."""

WRITE_SUCCEEDED = (b"STORED\r\n", b"DELETED\r\n")
WRITE_CONDITION_FAILED = (b"NOT_STORED\r\n", b"EXISTS\r\n", b"NOT_FOUND\r\n")


class MemcachedBackend(BucketBackend):
    """A client for one server.

    Raises:
        ValueError: If the URL is invalid.
    """

    syntax = "memcached://HOST:PORT, with no credentials and no options but prefix and evict=true"

    def __init__(self, url: str, timeout: float, default_prefix: str) -> None:
        parts = urlsplit(url)
        query = parse_qs(parts.query)
        (evict,) = query.pop("evict", ["false"])
        has_unknown_option = evict not in ("true", "false") or query.keys() - {"prefix"}
        if "@" in url or parts.path.strip("/") or has_unknown_option:
            raise ValueError
        self.accepts_eviction = evict == "true"
        self._address = (parts.hostname or "localhost", parts.port or 11211)
        self._prefix = query.get("prefix", [default_prefix])[0].encode()
        self._timeout = timeout
        self._idle: deque[Any] = deque()
        self._item_max = limits.MIB
        self.volatility = "memcached never writes to disk"
        self.evicts = False

    def ping(self) -> None:
        try:
            with self._connected() as client:
                settings = client.stats("settings")
        except (MemcacheError, OSError) as error:
            if "unauthenticated" in str(error):
                problem = "the server requires a login, which isn't supported for memcached"
                raise SettingsError([f"{problem}; start it without -Y, or use Redis"]) from None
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
        except BaseException:
            client.close()  # Responses may still be on their way.
            raise
        finally:
            self._idle.append(client)

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def execute(self, operations: Sequence[BackendOperation]) -> list[BackendResult]:
        results: list[BackendResult] = [None] * len(operations)
        pending: dict[bytes, list[int]] = {}
        for index, each in enumerate(operations):
            name = each if isinstance(each, bytes) else each.name
            size = 0 if isinstance(each, bytes) else len(each.value or b"") + len(name)
            if size + ITEM_OVERHEAD <= self._item_max:
                pending.setdefault(self._key(name), []).append(index)
            else:  # The server would also remove the key's old value.
                results[index] = LimitError(
                    f"the value exceeds memcached's item size limit of {self._item_max} bytes; "
                    "start the server with `-I 2m`"
                )
        sent: dict[bytes, bytes] = {}
        failure: Callable[[bool], MicroosError] = _contended_error
        try:
            with self._connected() as client:
                for _ in range(CAS_ATTEMPTS_MAX):
                    if not pending:
                        break
                    _attempt(client, operations, results, pending, sent, self.evicts)
        except (MemcacheError, OSError) as error:
            failure = partial(connection_error, "memcached", error)
        for key, indexes in pending.items():
            for index in indexes:
                results[index] = failure(key in sent and not isinstance(operations[index], bytes))
        return results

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
                elif re.match(LISTING_UNSUPPORTED, line):
                    raise _unlistable_error(line)
                else:
                    raise MemcacheError(line.decode(errors="replace").strip())
        raise ConnectionResetError("the server closed the connection")

    def _key(self, name: bytes) -> bytes:
        key = quote_from_bytes(self._prefix + name, safe=":/@,;=+!$").encode()
        if len(key) <= KEY_MAX:
            return key
        return key[:KEY_HEAD] + b"#" + sha256(key).hexdigest().encode()


def _attempt(
    client: Any,
    operations: Sequence[BackendOperation],
    results: list[BackendResult],
    pending: dict[bytes, list[int]],
    sent: dict[bytes, bytes],
    evicts: bool,
) -> None:
    """Read the keys that need it, apply each key's operations in turn, and store what changed.

    Args:
        pending: The indexes of each key's operations. A key is removed once its results are final.
        sent: Holds the commands that the server has yet to respond to, by key.
        evicts: Whether the server evicts items when it is full, instead of failing writes.
    """
    needed = {
        key: None
        for key, indexes in pending.items()
        if not all(_is_blind(operations[index], evicts) for index in indexes)
    }
    items, now = client.gets_many(needed), _now_ms()
    commands = {}
    for key, indexes in list(pending.items()):
        item, token = items.get(key, (None, None))
        stored = _entry_of(key, item)
        stored = stored and to_wire(stored, now)
        before = entry = None if stored is None or is_tombstone(stored) else stored
        for index in indexes:
            entry, results[index] = _apply(operations[index], entry)
        if key in needed and entry is before:
            del pending[key]
        elif key not in needed and entry is None:
            commands[key] = b"delete %b\r\n" % key
        else:
            # There is no conditional delete, so write a tombstone that expires immediately.
            expire = -1 if entry is None else _expiration_time(expiry_of(entry))
            data = tombstone(NO_VERSION) if entry is None else from_wire(entry, now)
            if b"#" in key:
                first = operations[indexes[0]]
                name = first if isinstance(first, bytes) else first.name
                data = len(name).to_bytes(2) + name + data
            verb = b"cas" if token else b"add" if key in needed else b"set"
            fields = verb, key, expire, len(data), b" " + token if token else b"", data
            commands[key] = b"%b %b 0 %d %d%b\r\n%b\r\n" % fields
    if not commands:
        return
    sent.update(commands)
    client.sock.sendall(b"".join(commands.values()))
    with client.sock.makefile("rb") as lines:
        for key in commands:
            if not (line := lines.readline()).endswith(b"\n"):
                raise ConnectionResetError("the server closed the connection")
            if line.startswith(b"SERVER_ERROR out of memory"):
                for index in pending.pop(key):
                    text = "memcached is out of memory; raise its limit with `-m`"
                    is_read = isinstance(operations[index], bytes)
                    results[index] = (
                        OverloadedError(text) if is_read else LimitError(text, reason="quota")
                    )
            elif line in WRITE_SUCCEEDED or (line == b"NOT_FOUND\r\n" and key not in needed):
                del pending[key]
            elif line not in WRITE_CONDITION_FAILED or key not in needed:
                raise MemcacheError(line.decode(errors="replace").strip())
            del sent[key]


def _is_blind(operation: BackendOperation, evicts: bool) -> bool:
    """Return whether an operation can be sent without reading the key first."""
    if isinstance(operation, bytes) or (operation.condition, operation.amount) != (None, None):
        return False
    # When a `set` fails for lack of memory, the server drops the old value, whereas `cas` keeps it.
    return evicts or operation.value is None


def _apply(operation: BackendOperation, entry: bytes | None) -> tuple[bytes | None, BackendResult]:
    """Return a key's new entry, in wire format, and the operation's result."""
    if isinstance(operation, bytes):
        return entry, entry
    value, ttl_ms, result = operation.value, operation.ttl_ms, operation.version
    if operation.amount is not None:
        if (count := 0 if entry is None else _counter_of(entry)) is None:
            return entry, None
        value = result = msgspec.msgpack.encode(count + operation.amount)
    elif operation.condition is not None and operation.condition != version_of(entry):
        expected, found = map(version_to_int, (operation.condition, version_of(entry)))
        return entry, conflict(expected, found)
    if value is None:
        return None, result
    left_ms = 0 if entry is None else expiry_of(entry)
    if ttl_ms is None or (operation.keeps_expiry and left_ms):
        ttl_ms = left_ms
    return pack_entry(operation.version, expiry=ttl_ms, flags=0, value=value), result


def _contended_error(may_have_written: bool) -> MicroosError:
    return UnavailableError("the key is too contended; nothing was written, so retry later")


def _unlistable_error(response: bytes) -> MicroosError:
    return RejectedError(
        f"memcached cannot list keys ({response.decode(errors='replace').strip()}); use version "
        "1.6.18 or later, with `lru_crawler metadump` enabled"
    )


def _counter_of(entry: bytes) -> int | None:
    with suppress(msgspec.DecodeError):
        if abs(count := msgspec.msgpack.decode(value_of(entry), type=int)) <= COUNTER_MAX:
            return count
    return None


def _now_ms() -> int:
    return int(time.time() * 1000.0)


def _entry_of(key: bytes, item: bytes | None) -> bytes | None:
    return item[2 + int.from_bytes(item[:2]) :] if item and b"#" in key else item


def _expiration_time(ttl_ms: int) -> int:
    """Convert a TTL to memcached's format, allowing for a clock that only ticks once a second."""
    seconds = ttl_ms and ttl_ms // 1000 + 2
    if seconds <= RELATIVE_TTL_MAX:
        return seconds
    return at if (at := int(time.time()) + seconds) <= UNIX_TIME_MAX else 0
