"""The bucket backend for memcached, which requires the `memcached` extra.

memcached measures time in whole seconds, and its classic protocol doesn't report TTLs. An item is
therefore a complete entry (`ring/entry.py`), whose expiry is a Unix time in milliseconds that each
reader compares with its own clock. The server removes the item a little later.

A batch takes two round trips: one to read keys, and one to write them, with `cas` if the new value
depends on the old one. pymemcache can't pipeline different write commands, so this module does.
"""

import re
import select
import socket
import time
from collections import deque
from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import sha256
from typing import Any
from urllib.parse import parse_qs, quote_from_bytes, unquote_to_bytes, urlsplit

import msgspec
from pymemcache import Client
from pymemcache.exceptions import MemcacheError

from microos._base import limits
from microos._base.failures.engine_errors import connection_error
from microos.errors import (
    LimitError,
    MicroosError,
    OverloadedError,
    RejectedError,
    SettingsError,
    UnavailableError,
)
from microos.kv._engines.backend import (
    COUNTER_MAX,
    BackendOperation,
    BackendResult,
    UnorderedBackend,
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

NAME_LENGTH_SIZE = 2
"""The item of a hashed key starts with the name's length in this many bytes, and then the name."""

CAS_ATTEMPTS_MAX = 100
"""The most times that a key is read and written, if other clients keep changing it in between."""

CRAWLER_RETRY_DELAY = 0.05
"""Seconds between attempts to list keys while the server's only crawler is busy."""

LISTING_UNSUPPORTED = rb"ERROR\r|ERROR metadump|BADCLASS|CLIENT_ERROR (bad|lru)"
"""The responses of a server that can't list keys, as opposed to one that is overloaded."""

CAS_DISABLED = "memcached runs with -C, which turns off compare-and-set; start it without -C"

WRITE_SUCCEEDED = (b"STORED\r\n", b"DELETED\r\n")
WRITE_CONDITION_FAILED = (b"NOT_STORED\r\n", b"EXISTS\r\n", b"NOT_FOUND\r\n")


class MemcachedBackend(UnorderedBackend):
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
        self.volatility: str | None = None
        self.evicts = False

    def ping(self) -> None:
        try:
            with self._connected() as client:
                settings = client.stats("settings")
                if settings.get(b"cas_enabled") == b"no":
                    raise SettingsError([CAS_DISABLED])
        except (MemcacheError, OSError) as error:
            if "unauthenticated" in str(error):
                problem = "the server requires a login, which isn't supported for memcached"
                raise SettingsError([f"{problem}; start it without -Y, or use Redis"]) from None
            raise UnavailableError(str(error) or type(error).__name__) from None
        self._item_max = settings.get(b"item_size_max", self._item_max)
        self.evicts = settings.get(b"evictions") != b"off"
        self.volatility = "memcached never writes to disk"

    @contextmanager
    def _connected(self) -> Iterator[Any]:
        """Borrow a client that has a live connection."""
        client = self._take_client()
        try:
            if client.sock is not None and _is_closed_by_server(client.sock):
                client.close()
            if client.sock is None:
                client.version()  # Connect now, so that a failure isn't taken for a lost write.
            yield client
        except BaseException:
            client.close()  # Responses may still be on their way.
            raise
        finally:
            self._idle.append(client)  # A closed client reconnects when it is next borrowed.

    def _take_client(self) -> Any:
        """Take an idle client out of the pool, or create one that isn't connected yet."""
        # Threads share the pool, so checking for an idle client before popping would be a race.
        try:
            return self._idle.pop()
        except IndexError:
            return Client(
                self._address,
                no_delay=True,
                default_noreply=False,
                timeout=self._timeout,
                connect_timeout=self._timeout,
            )

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def execute(self, operations: Sequence[BackendOperation]) -> list[BackendResult]:
        """Run reads (given as names) and writes, and return a result or an error for each."""
        batch = self._new_batch(operations)
        try:
            with self._connected() as client:
                # A key stays pending if another client changes it between our read and our write.
                for _ in range(CAS_ATTEMPTS_MAX):
                    if not batch.pending:
                        return batch.results
                    batch.attempt(client, evicts=self.evicts)
        except (MemcacheError, OSError) as error:
            batch.fail_after_error(error)
        else:
            batch.fail_as_contended()  # Any key that is left has lost every attempt.
        return batch.results

    def _new_batch(self, operations: Sequence[BackendOperation]) -> _MemcachedBatch:
        """Group the operations by key, and fail those whose items would be too large."""
        batch = _MemcachedBatch(operations)
        for index, operation in enumerate(operations):
            name = _name_of(operation)
            item_size = ITEM_OVERHEAD
            if not isinstance(operation, bytes):  # Only a write stores any data.
                item_size += len(name) + len(operation.value or b"")

            if item_size <= self._item_max:
                batch.pending.setdefault(self._key(name), []).append(index)
            else:  # The server would not only reject the value, but also remove the old one.
                batch.results[index] = LimitError(
                    f"the value exceeds memcached's item size limit of {self._item_max} bytes; "
                    "start the server with `-I 2m`"
                )
        return batch

    def scan(self, prefix: bytes) -> Iterator[Sequence[bytes]]:
        # A hashed key keeps only the head of its name, so the names must be checked again.
        head = self._key(prefix)[:KEY_HEAD]
        try:
            for keys in self._dump():
                names = self._names_of([key for key in keys if key.startswith(head)])
                yield [name for name in names if name.startswith(prefix)]
        except (MemcacheError, OSError) as error:
            raise connection_error("memcached", error) from None

    def _names_of(self, keys: list[bytes]) -> list[bytes]:
        """Undo `_key`, which for a hashed key takes a read of its item."""
        names = [unquote_to_bytes(key)[len(self._prefix) :] for key in keys if not _is_hashed(key)]
        hashed_keys = [key for key in keys if _is_hashed(key)]
        if hashed_keys:
            with self._connected() as client:
                items = client.get_many(hashed_keys)
            for item in items.values():
                name, _ = _split_hashed_item(item)
                names.append(name)
        return names

    def _dump(self) -> Iterator[list[bytes]]:
        """Yield batches of all keys, using a command that pymemcache doesn't implement."""
        with (
            socket.create_connection(self._address, self._timeout) as connection,
            connection.makefile("rb") as lines,
        ):
            # Walking the hash table finds every item, whereas `all` misses those that are in use.
            request = b"lru_crawler metadump hash\r\n"
            connection.sendall(request)
            line = lines.readline()
            while line.startswith(b"BUSY"):
                # The server's only crawler is in use, so ask again. The empty batch gives the
                # caller a chance to stop if it has given up.
                yield []
                time.sleep(CRAWLER_RETRY_DELAY)
                connection.sendall(request)
                line = lines.readline()

            # The response has a line for each item, such as `key=NAME exp=...`, and then `END`.
            keys: list[bytes] = []
            while line.startswith(b"key="):
                quoted_key = line[len(b"key=") : line.index(b" ")]
                keys.append(unquote_to_bytes(quoted_key))
                if len(keys) == limits.KV_BULK_KEYS:
                    yield keys
                    keys = []
                line = lines.readline()
            if not line.startswith(b"END"):
                raise _listing_error(line)
            yield keys

    def _key(self, name: bytes) -> bytes:
        key = quote_from_bytes(self._prefix + name, safe=":/@,;=+!$").encode()
        if len(key) <= KEY_MAX:
            return key
        return key[:KEY_HEAD] + b"#" + sha256(key).hexdigest().encode()


class _MemcachedBatch:
    """The progress of one `execute` call, which retries the keys whose `cas` or `add` has lost."""

    def __init__(self, operations: Sequence[BackendOperation]) -> None:
        self._operations = operations
        self.results: list[BackendResult] = [None] * len(operations)
        self.pending: dict[bytes, list[int]] = {}
        """The indexes of each key's operations. A key is removed once its results are final."""
        self._unanswered: set[bytes] = set()
        """The keys whose write may have been sent, but hasn't had a response."""

    def attempt(self, client: Any, *, evicts: bool) -> None:
        """Read the keys that need it, apply each key's operations in turn, and store what changed.

        Args:
            evicts: Whether the server evicts items when it is full, instead of failing writes.
        """
        # A key needn't be read if all of its operations are "blind", that is, are writes that don't
        # depend on the old value. The dict serves as an ordered set.
        keys_to_read = {
            key: None
            for key, indexes in self.pending.items()
            if not all(_is_blind(self._operations[index], evicts) for index in indexes)
        }
        items = client.gets_many(keys_to_read)
        now = _now_ms()

        # Apply the operations in memory, so that each key needs at most one command. The results
        # are provisional until that command has succeeded.
        commands: dict[bytes, bytes] = {}
        for key, indexes in list(self.pending.items()):
            item, cas_token = items.get(key, (None, None))
            old_entry = _live_entry(key, item, now)
            entry = old_entry
            for index in indexes:
                entry, self.results[index] = _apply(self._operations[index], entry)

            if key not in keys_to_read:  # The write is unconditional.
                if entry is None:
                    commands[key] = b"delete %b\r\n" % key
                else:
                    commands[key] = self._store_command(b"set", key, entry, now)
            elif entry is old_entry:
                del self.pending[key]  # There is nothing to write.
            elif cas_token == b"0":  # The server has been restarted with -C since we started.
                for index in self.pending.pop(key):
                    self.results[index] = UnavailableError(f"nothing was changed: {CAS_DISABLED}")
            elif cas_token:  # The read found an item, which must still be the same.
                commands[key] = self._store_command(b"cas", key, entry, now, cas_token)
            else:  # The read found no item, and there must still be none.
                commands[key] = self._store_command(b"add", key, entry, now)
        if commands:
            self._send(client.sock, commands, keys_to_read)

    def _store_command(
        self, verb: bytes, key: bytes, entry: bytes | None, now: int, cas_token: bytes | None = None
    ) -> bytes:
        """Return a `set`, `add` or `cas` command that stores an entry.

        Args:
            entry: The new entry, or None to delete the key.
            now: The Unix time in milliseconds.
            cas_token: For `cas`, the token that the read returned.
        """
        if entry is None:
            # There is no conditional delete, so write a tombstone that expires immediately.
            expiration = -1
            data = tombstone(NO_VERSION)
        else:
            expiration = _expiration_time(expiry_of(entry))
            data = from_wire(entry, now)

        # A scan can't recover the name from a hashed key, so the item has to carry it.
        if _is_hashed(key):
            first_index = self.pending[key][0]
            name = _name_of(self._operations[first_index])
            data = len(name).to_bytes(NAME_LENGTH_SIZE) + name + data

        # The syntax is `VERB KEY FLAGS EXPIRATION LENGTH [TOKEN]`, and we use no flags.
        line = b"%b %b 0 %d %d" % (verb, key, expiration, len(data))
        if cas_token is not None:
            line += b" " + cas_token
        return b"%b\r\n%b\r\n" % (line, data)

    def _send(
        self, connection: socket.socket, commands: dict[bytes, bytes], read_keys: Container[bytes]
    ) -> None:
        """Pipeline the writes. A key stays pending only if the condition of its write fails."""
        self._unanswered.update(commands)  # Even a `sendall` that fails may deliver some of them.
        connection.sendall(b"".join(commands.values()))

        # The server responds with one line per command, in order.
        with connection.makefile("rb") as lines:
            for key in commands:
                line = lines.readline()
                if not line.endswith(b"\n"):
                    raise ConnectionResetError("the server closed the connection")

                is_conditional = key in read_keys
                if line in WRITE_SUCCEEDED:
                    del self.pending[key]
                elif is_conditional and line in WRITE_CONDITION_FAILED:
                    pass  # Another client has changed the key, so the next attempt rereads it.
                elif line == b"NOT_FOUND\r\n":
                    del self.pending[key]  # A plain delete found the key already absent.
                elif line.startswith(b"SERVER_ERROR out of memory"):
                    for index in self.pending.pop(key):
                        self.results[index] = _out_of_memory_error(self._operations[index])
                else:
                    raise MemcacheError(line.decode(errors="replace").strip())
                self._unanswered.remove(key)

    def fail_after_error(self, error: Exception) -> None:
        """Give up on the remaining keys, because the connection or the server has failed."""
        for key, indexes in self.pending.items():
            for index in indexes:
                is_write = not isinstance(self._operations[index], bytes)
                may_have_written = is_write and key in self._unanswered
                self.results[index] = connection_error("memcached", error, may_have_written)

    def fail_as_contended(self) -> None:
        """Give up on the remaining keys, because other clients keep changing them."""
        for indexes in self.pending.values():
            for index in indexes:
                self.results[index] = UnavailableError(
                    "the key is too contended; nothing was written, so retry later"
                )


def _is_closed_by_server(idle_connection: socket.socket) -> bool:
    # An idle connection has nothing to read, apart from the end of the stream.
    poll = select.poll()
    poll.register(idle_connection, select.POLLIN)
    return bool(poll.poll(0))


def _name_of(operation: BackendOperation) -> bytes:
    return operation if isinstance(operation, bytes) else operation.name


def _is_blind(operation: BackendOperation, evicts: bool) -> bool:
    """Return whether an operation can be sent without reading the key first."""
    if isinstance(operation, bytes):
        return False
    if operation.condition is not None or operation.amount is not None:
        return False
    # When a `set` fails for lack of memory, the server drops the old value, whereas `cas` keeps it.
    return evicts or operation.value is None


def _apply(operation: BackendOperation, entry: bytes | None) -> tuple[bytes | None, BackendResult]:
    """Return a key's new entry, in wire format, and the operation's result.

    An entry of None means that the key is absent. The result is the entry for a read, the encoded
    sum for an increment, and the new version or a conflict for any other write.
    """
    if isinstance(operation, bytes):  # A read.
        return entry, entry

    # A TTL of None always keeps the current expiry. `keeps_expiry` only does so if there is one.
    remaining_ms = 0 if entry is None else expiry_of(entry)
    if operation.ttl_ms is None or (operation.keeps_expiry and remaining_ms):
        ttl_ms = remaining_ms
    else:
        ttl_ms = operation.ttl_ms

    if operation.amount is not None:  # An increment.
        count = 0 if entry is None else _counter_of(entry)
        if count is None:
            return entry, None  # The bucket falls back to an update.
        total = msgspec.msgpack.encode(count + operation.amount)
        return pack_entry(operation.version, expiry=ttl_ms, flags=0, value=total), total

    if operation.condition is not None and operation.condition != version_of(entry):
        expected = version_to_int(operation.condition)
        return entry, conflict(expected, version_to_int(version_of(entry)))
    if operation.value is None:  # A delete.
        return None, operation.version
    new_entry = pack_entry(operation.version, expiry=ttl_ms, flags=0, value=operation.value)
    return new_entry, operation.version


def _out_of_memory_error(operation: BackendOperation) -> MicroosError:
    text = "memcached is out of memory; raise its limit with `-m`"
    if isinstance(operation, bytes):  # The read's result may come from the write that has failed.
        return OverloadedError(text)
    return LimitError(text, reason="quota")


def _listing_error(line: bytes) -> Exception:
    """Return the error for a line that isn't part of a list of keys."""
    if not line:
        return ConnectionResetError("the server closed the connection")
    text = line.decode(errors="replace").strip()
    if re.match(LISTING_UNSUPPORTED, line):
        return RejectedError(
            f"memcached cannot list keys ({text}); use version 1.6.18 or later, and start it "
            "without -X, `-o no_lru_crawler` or `-o no_modern`"
        )
    error: Exception = MemcacheError(text)
    return error


def _counter_of(entry: bytes) -> int | None:
    with suppress(msgspec.DecodeError):
        count = msgspec.msgpack.decode(value_of(entry), type=int)
        if abs(count) <= COUNTER_MAX:
            return count
    return None


def _now_ms() -> int:
    return int(time.time() * 1000.0)


def _is_hashed(key: bytes) -> bool:
    return b"#" in key  # A `#` in the name itself is percent-encoded.


def _split_hashed_item(item: bytes) -> tuple[bytes, bytes]:
    """Return the name and the entry in the item of a hashed key."""
    name_end = NAME_LENGTH_SIZE + int.from_bytes(item[:NAME_LENGTH_SIZE])
    return item[NAME_LENGTH_SIZE:name_end], item[name_end:]


def _live_entry(key: bytes, item: bytes | None, now: int) -> bytes | None:
    """Return an item's entry in wire format, or None if it is absent, deleted or expired."""
    if item is None:
        return None
    stored = item
    if _is_hashed(key):
        _, stored = _split_hashed_item(item)
    entry = to_wire(stored, now)
    return None if is_tombstone(entry) else entry


def _expiration_time(ttl_ms: int) -> int:
    """Convert a TTL to memcached's format, allowing for a clock that only ticks once a second."""
    if not ttl_ms:
        return 0
    seconds = ttl_ms // 1000 + 2
    if seconds <= RELATIVE_TTL_MAX:
        return seconds
    unix_time = int(time.time()) + seconds
    # If the server can't represent the time, it keeps the item. Readers still honor its expiry.
    return unix_time if unix_time <= UNIX_TIME_MAX else 0
