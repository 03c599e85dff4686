"""Buckets: namespaces of keys whose values share one type.

    carts = node.kv.bucket("carts", Cart, ttl=3600.0)
    await carts.put("ann", Cart(("book",)))
    cart = await carts.get("ann")

| consistency level | a write waits for | a read queries | during a network partition |
|---|---|---|---|
| `quorum` (default) | a majority of replicas | a majority; newest wins | at most one side works |
| `one` | one replica, sent to all | one replica | both sides work and merge later |

At `quorum`, all operations on a key are linearizable together, across all nodes.

`Bucket` validates arguments and encodes and decodes values. Subclasses implement the storage of
entries (`ring/entry.py`): `RingBucket` stores them in the cluster's memory, `DurableBucket` in the
Raft log, and `EngineBucket` on an external server such as Redis.

Threads: any. Operations start in their caller's thread, and a bucket's attributes never change.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from copy import deepcopy
from functools import partial
from math import inf
from typing import Any, Literal, NamedTuple, overload

import msgspec

from microos._base import limits
from microos._base.encoding.codec import type_name
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_seconds
from microos._base.security.authorizer import Authorizer
from microos._base.security.policy import CELERY_PREFIX, RESERVED_PREFIXES
from microos._base.timing.clock import Clock
from microos._base.types import Version
from microos._base.values import Codec, InvalidValueError, storage_codec_of
from microos._base.values.secrets import inherit_marker
from microos._base.values.unknown_fields import UnknownFields
from microos._kernel.execution.handle import (
    Executor,
    Handle,
    any_thread,
    caller_executor,
    in_caller,
    in_node,
    run_inline,
)
from microos._kernel.writes.queue import Turn, WriteQueue
from microos.errors import LimitError, MicroosError, RejectedError
from microos.kv._arguments import (
    condition_of,
    encode_key,
    require_bucket_name,
    validate_ttl,
    validate_version,
)
from microos.kv._bulk import BulkWrite, raise_bulk_failure, values_of
from microos.kv._iterators import BucketScanner, KeyWatch, Scan
from microos.ring.entry import (
    NO_VERSION,
    expiry_of,
    is_tombstone,
    pack_entry,
    tombstone,
    ttl_to_ms,
    value_of,
    version_to_int,
    visible_version_of,
)
from microos.ring.messages import AMOUNT_MAX
from microos.ring.scan import ScanPage

ConsistencyLevel = Literal["one", "quorum"]
"""How many replicas must respond to an operation: any one (`"one"`) or a majority (`"quorum"`)."""

CONSISTENCY_LEVELS = ("one", "quorum")

TIMEOUT_MAX = 1e9
"""Timeouts are clamped to this many seconds so that they fit into message fields."""


class Item[T](msgspec.Struct, frozen=True):
    """A stored value with its version and remaining TTL, as returned by `Bucket.read`.

    Example:
        >>> sessions = node.kv.bucket("sessions", str)
        >>> version = await sessions.put("s-1", "ann")
        >>> item = await sessions.read("s-1")
        >>> item.value, item.version == version, item.expires
        ('ann', True, None)
    """

    value: T
    """The decoded value."""
    version: Version
    """The version of the write that stored the value, for use as `if_version`."""
    expires: float | None
    """Seconds until the value expires, or None if it has no TTL."""


class BucketOptions(NamedTuple):
    """The `Kv.bucket` arguments that apply to every kind of bucket, plus the default timeout."""

    name: str
    type: Any
    ttl: float | None
    consistency: ConsistencyLevel
    timeout: float


DELETE_KEY: Any = object()
"""What the integrations' update functions return to delete the key. Unlike a conditional delete,
that gets its turn on a busy key.
"""


class _KeyAbsentError(Exception):
    """Aborts an update because the key doesn't exist."""


class Bucket[T](Handle):
    """A namespace of keys in the key-value store, whose values all have type `T`.

    Don't instantiate this class directly; call `node.kv.bucket`. Keys are strings (stored as UTF-8)
    or bytes, and must be 1 to 1,024 bytes long. The maximum size of an encoded value is 1 MiB.
    Values are validated against the bucket's type whenever they are written or read.

    In addition to the exceptions documented for each method, every operation raises `TypeError` or
    `ValueError` for an invalid argument, `LimitError` for a key that is empty or too long, and
    `UnauthorizedError` if the authorization policy denies access to the bucket. `update`, `incr`
    and `expire` read the stored value, so they require `kv.read` as well as `kv.write`.

    Reads can be cancelled safely at any time. A cancelled write may or may not take effect, as if
    it had raised `UncertainError`.

    Example:
        >>> carts = node.kv.bucket("carts", list[str], ttl=3600.0)
        >>> version = await carts.put("ann", ["book"])
        >>> await carts.get("ann")
        ['book']
        >>> version = await carts.delete("ann")
        >>> await carts.exists("ann")
        False
    """

    def __init__(self, options: BucketOptions, writes: WriteQueue, clock: Clock) -> None:
        name, type, ttl, consistency, timeout = options
        require_bucket_name(name)
        self.name: str = name
        """The bucket's name."""
        self._ttl = validate_ttl(ttl)
        self._consistency = _validate_consistency(consistency)
        self._timeout = min(timeout, TIMEOUT_MAX)
        self._clock = clock
        self._writes = writes
        self._codec: Codec[T] = storage_codec_of(type, f"bucket {name!r}")

    # Reading.

    @in_caller
    async def get(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> T | None:
        """Return the value of `key`, or None if the key doesn't exist.

        Args:
            key: The key, as a string or bytes.
            consistency: `"quorum"` or `"one"`. Defaults to the bucket's consistency level.
            timeout: Seconds to wait. Defaults to the `kv.timeout` setting.

        Raises:
            NoQuorumError: If too few replicas responded in time.
            RejectedError: If the stored value doesn't match the bucket's type.
        """
        consistency_one = self._is_consistency_one(consistency)
        wait = self._resolve_timeout(timeout)
        entry = await in_node(self._read(encode_key(key), consistency_one, wait))
        if entry is None or is_tombstone(entry):
            return None
        return self._decode_value(key, value_of(entry))

    @in_caller
    async def read(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> Item[T] | None:
        """Return the value of `key` with its version and remaining TTL, or None if it is absent.

        Pass the version to `put` or `delete` as `if_version` to perform a compare-and-set.

        Args:
            key: The key, as a string or bytes.
            consistency: `"quorum"` or `"one"`. Defaults to the bucket's consistency level.
            timeout: Seconds to wait. Defaults to the `kv.timeout` setting.

        Raises:
            NoQuorumError: If too few replicas responded in time.
            RejectedError: If the stored value doesn't match the bucket's type.
        """
        consistency_one = self._is_consistency_one(consistency)
        wait = self._resolve_timeout(timeout)
        entry = await in_node(self._read(encode_key(key), consistency_one, wait))
        return self._item(key, entry)

    @in_caller
    async def exists(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Return whether `key` exists, without decoding its value.

        Args:
            key: The key, as a string or bytes.
            consistency: `"quorum"` or `"one"`. Defaults to the bucket's consistency level.
            timeout: Seconds to wait. Defaults to the `kv.timeout` setting.

        Raises:
            NoQuorumError: If too few replicas responded in time.
        """
        consistency_one = self._is_consistency_one(consistency)
        wait = self._resolve_timeout(timeout)
        entry = await in_node(self._read(encode_key(key), consistency_one, wait))
        return entry is not None and not is_tombstone(entry)

    @in_caller
    async def get_many[K: str | bytes](
        self,
        keys: Collection[K],
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> dict[K, T]:
        """Return a dictionary of the values of `keys`, omitting any that don't exist.

        The keys are read concurrently, using batched requests to each replica owner. Each
        individual read has the same consistency guarantees as `get`, but the result as a whole is
        not an atomic snapshot.

        Args:
            keys: A collection of string or bytes keys.
            consistency: `"quorum"` or `"one"`. Defaults to the bucket's consistency level.
            timeout: Seconds to wait for each batch of 1,024 keys. Defaults to the `kv.timeout`
                setting.

        Raises:
            NoQuorumError: If too few replicas of any key responded in time.
            RejectedError: If a stored value doesn't match the bucket's type.

        Example:
            >>> prices = node.kv.bucket("prices", int)
            >>> versions = await prices.put_many({"book": 12, "pen": 2})
            >>> await prices.get_many(["pen", "lamp"])
            {'pen': 2}
        """
        if isinstance(keys, str | bytes):
            raise TypeError(
                f"expected a list of keys, got {quoted(keys)}; use get() for a single key"
            )
        names = {key: encode_key(key) for key in keys}
        consistency_one = self._is_consistency_one(consistency)
        wait = self._resolve_timeout(timeout)
        encoded_values = await self._read_values(names, consistency_one, wait)
        return {key: self._decode_value(key, data) for key, data in encoded_values}

    @in_caller
    async def _read_values[K: str | bytes](
        self, names: Mapping[K, bytes], consistency_one: bool, wait: float
    ) -> list[tuple[K, bytes]]:
        """Return the keys that exist, each with its encoded value."""
        entries = await in_node(self._read_all(list(names.values()), consistency_one, wait))
        return values_of(names, entries)

    @overload
    def scan(
        self, prefix: str = "", *, after: str | None = None, timeout: float | None = None
    ) -> Scan[str, T]: ...
    @overload
    def scan(
        self, prefix: bytes, *, after: bytes | None = None, timeout: float | None = None
    ) -> Scan[bytes, T]: ...
    @any_thread
    def scan(
        self, prefix: Any = "", *, after: Any = None, timeout: float | None = None
    ) -> Scan[Any, T]:
        """Return an async iterator over (key, value) pairs, in byte order of the keys.

        Every key that exists throughout the scan is yielded exactly once, even if nodes join, leave
        or fail. Keys that are written or deleted during the scan may or may not be included. The
        iterator raises the same exceptions as `get`, and you can continue iterating after an
        exception. If the bucket contains keys that aren't valid UTF-8, pass the prefix as bytes,
        because a scan with a string prefix fails when it encounters such a key.

        Args:
            prefix: Yield only the keys that start with this prefix. Defaults to all keys. Keys are
                yielded as bytes if the prefix is bytes, and as strings otherwise.
            after: Yield only the keys that sort after this one, to resume an earlier scan. Defaults
                to starting at the beginning.
            timeout: Seconds to wait for each batch of keys. Defaults to the `kv.timeout` setting.
        """
        wait = self._resolve_timeout(timeout)
        encoded_prefix = encode_key(prefix) if prefix else b""
        encoded_after = b"" if after is None else encode_key(after)
        consistency_one = self._is_consistency_one(None)
        scanner = BucketScanner(
            list_page=lambda last_key: self._scan_page(encoded_prefix, last_key, wait),
            read_entries=lambda keys: self._read_all(keys, consistency_one, wait),
            now=self._clock.now,
            decode_key=self._decode_key if isinstance(prefix, str) else None,
        )
        return Scan(
            scanner.read_page,
            encoded_after,
            lambda key, scanned: self._decode_value(key, value_of(scanned.entry)),
            expiry=scanner,
        )

    @overload
    async def list_keys(self, prefix: str = "", *, timeout: float | None = None) -> list[str]: ...
    @overload
    async def list_keys(self, prefix: bytes, *, timeout: float | None = None) -> list[bytes]: ...
    @in_caller
    async def list_keys(self, prefix: Any = "", *, timeout: float | None = None) -> list[Any]:
        """Return the keys in byte order, without reading their values.

        The list includes every key that exists throughout the call. Unlike `scan`, it may also
        include a key that has only just expired or been deleted.

        Args:
            prefix: Return only the keys that start with this prefix. Defaults to all keys. Keys are
                returned as bytes if the prefix is bytes, and as strings otherwise.
            timeout: Seconds to wait for each batch of keys. Defaults to the `kv.timeout` setting.

        Raises:
            NoQuorumError: If too few replicas responded in time.
            RejectedError: If the prefix is a string, but a key isn't valid UTF-8.
        """
        encoded_prefix = encode_key(prefix) if prefix else b""
        wait = self._resolve_timeout(timeout)
        keys: list[bytes] = []
        while True:
            after = keys[-1] if keys else b""
            page = await in_node(self._scan_page(encoded_prefix, after, wait))
            keys += page.names
            if page.is_last:
                break
        if isinstance(prefix, str):
            return [self._decode_key(key) for key in keys]
        return keys

    def _decode_key(self, key: bytes) -> str:
        try:
            return key.decode()
        except UnicodeDecodeError as error:
            raise RejectedError(
                f"bucket {self.name!r}, key {key!r}: the key is not valid UTF-8; scan with a "
                "bytes prefix, such as b'', to return keys as bytes"
            ) from error

    @any_thread
    def watch(self, key: str | bytes) -> KeyWatch[Item[T] | None]:
        """Return an async iterator that yields the current state of a key and then each change.

        Each state is an `Item`, or None if the key doesn't exist. A slow consumer skips
        intermediate states but always receives the latest one. While the key's replicas are
        unreachable, the iterator waits instead of raising an error. But if a durable bucket's keys
        aren't where the settings put them, it raises `UnavailableError` with the reason
        `misplaced`.

        Args:
            key: The key, as a string or bytes.
        """
        encoded_key = encode_key(key)
        read = partial(self._read, encoded_key, consistency_one=False, wait=self._timeout)
        wait_for_newer = partial(self._wait_for_newer, encoded_key)
        return KeyWatch(read, wait_for_newer, self._sleep, partial(self._item, key))

    def _item(self, key: str | bytes, entry: bytes | None) -> Item[T] | None:
        if entry is None or is_tombstone(entry):
            return None
        ttl_ms = expiry_of(entry)
        return Item(
            self._decode_value(key, value_of(entry)),
            version_to_int(visible_version_of(entry)),
            ttl_ms / 1000.0 if ttl_ms else None,
        )

    def _decode_value(self, key: str | bytes, data: bytes) -> T:
        try:
            return self._codec.decode_marked(data)
        except InvalidValueError as error:
            raise RejectedError(
                f"bucket {self.name!r}, key {key!r}: the stored value is not a valid "
                f"{type_name(self._codec.hint)}: {error}; open the bucket with a compatible value "
                "type"
            ) from error

    # Writing.

    def _kind(self, operations: str) -> str | None:
        """Return the name under which these writes are shed, or None if they never are."""
        return f"{operations} in bucket {self.name}"

    def _turn(self, kind: str | None, timeout: float | None) -> Turn:
        own_timeout = None if timeout is None else self._resolve_timeout(timeout)
        return self._writes.turn(kind, own_timeout, self._timeout)

    def _encode_value(
        self,
        key: str | bytes,
        value: T,
        previous: bytes = b"",
        unknown: UnknownFields | None = None,
    ) -> bytes:
        """Encode a value, checking that this bucket will be able to decode it again.

        Args:
            previous: The stored value, if this is an update of it.
            unknown: The fields to carry over from that value.

        Raises:
            TypeError: If the value doesn't match the bucket's type.
            LimitError: If the encoded value is too large.
        """
        where = f"bucket {self.name!r}, key {key!r}"
        data = self._codec.encode_marked(value, where, limit=limits.KV_VALUE_MAX)
        if unknown is not None:
            data = self._codec.add_unknown_fields(unknown, value, data)
        if previous:
            data = inherit_marker(data, previous)
        if len(data) > limits.KV_VALUE_MAX:
            raise LimitError(
                f"bucket {self.name!r}, key {key!r}: value size ({len(data)} bytes) exceeds the "
                f"limit of {limits.KV_VALUE_MAX} bytes; split the value across several keys"
            )
        return data

    @in_caller
    async def put(
        self,
        key: str | bytes,
        value: T,
        *,
        ttl: float | None = None,
        if_absent: bool = False,
        if_version: Version | int | None = None,
        version: Version | int | None = None,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> Version:
        """Store a value and return its new version.

        Args:
            key: The key, as a string or bytes.
            value: A value of the bucket's type.
            ttl: Seconds until the value expires, rounded up to a millisecond, or `math.inf` for no
                expiry. Defaults to the bucket's TTL.
            if_absent: If true, write only if the key doesn't exist. Defaults to False.
            if_version: If given, write only if the key currently has this version
                (compare-and-set). Passing 0 is equivalent to `if_absent=True`.
            version: To retry a write idempotently, pass the version from the `UncertainError` that
                it raised. The retry never overwrites a newer value. This works only for the
                cluster's in-memory buckets, and can't be combined with a condition.
            consistency: `"quorum"` or `"one"`. Defaults to the bucket's consistency level.
                Conditional writes always use a quorum, and passing `"one"` raises `TypeError`.
            timeout: Seconds to wait. By default, a value of more than 4 KiB waits for as long as
                earlier ones are being stored, and then gets the `kv.timeout` setting.

        Raises:
            ConflictError: If the condition failed. The reason is `exists`, `version` or `absent`.
            NoQuorumError: If too few replicas are available. Nothing was written.
            UncertainError: If too few replicas acknowledged the write, which may still take effect.
                For an unconditional write to an in-memory bucket, `facts["version"]` holds the
                version to retry with.
            LimitError: If the key or value is too large (reason `size`), or the store is full
                (reason `quota`).
            OverloadedError: If too many writes are ahead of this one. Nothing was written.
            TypeError: If the value doesn't match the bucket's type.

        Example:
            >>> owners = node.kv.bucket("owners", str)
            >>> version = await owners.put("job-1", "ann", if_absent=True)
            >>> version = await owners.put("job-1", "bob", if_version=version)
            >>> await owners.put("job-1", "cid", if_absent=True)
            Traceback (most recent call last):
            microos.errors.ConflictError: the key already exists...
        """
        ttl_ms = ttl_to_ms(validate_ttl(ttl) or self._ttl)
        condition = condition_of(if_absent, if_version)
        # A rejection's traceback leads here, so the encoded value mustn't get a name.
        return await self._put(
            key, self._encode_value(key, value), ttl_ms, condition, version, consistency, timeout
        )

    @in_caller
    async def put_many[K: str | bytes](
        self,
        values: Mapping[K, T],
        *,
        ttl: float | None = None,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> dict[K, Version]:
        """Store several values in batched requests, and return the new version of each key.

        This is not a transaction. Each value is written independently, as if by `put`, so a
        concurrent reader may observe some of the new values before the rest have been written.

        Args:
            values: A mapping from string or bytes keys to values of the bucket's type.
            ttl: Seconds until the values expire, or `math.inf` for no expiry. Defaults to the
                bucket's TTL.
            consistency: `"quorum"` or `"one"`. Defaults to the bucket's consistency level.
            timeout: Seconds to wait for each batch of up to 1,024 values. Defaults to the
                `kv.timeout` setting.

        Raises:
            UncertainError: If some values may not have been written. Their keys are in
                `facts["keys"]`, and all others were written. It is safe to write them all again.
            LimitError: If the store is full (reason `quota`), in which case only the keys in
                `facts["keys"]` weren't written, or if a key or value is too large.
            NoQuorumError: If too few replicas are available. Nothing was written.
            OverloadedError: If too many writes are ahead of these. Nothing was written.
            TypeError: If a value doesn't match the bucket's type. Nothing was written.
        """
        ttl_ms = ttl_to_ms(validate_ttl(ttl) or self._ttl)
        entries = {
            key: (encode_key(key), self._encode_value(key, value)) for key, value in values.items()
        }
        size = sum([len(name) + len(data) for name, data in entries.values()])
        try:
            with self._turn(self._kind("bulk puts"), timeout) as turn:
                return await turn.write(size, self._write_many, entries, ttl_ms, consistency)
        finally:
            del entries  # A rejection's traceback leads here.

    @in_caller
    async def _write_many[K: str | bytes](
        self,
        entries: Mapping[K, BulkWrite],
        ttl_ms: int,
        consistency: ConsistencyLevel | None,
        wait: float,
    ) -> dict[K, Version]:
        """Write or delete keys, and raise one error that accounts for all the failures.

        Args:
            entries: Maps each of the caller's keys to its encoded key and value. A value of None
                deletes the key.
            ttl_ms: The TTL of the values, or 0 for no expiry.
        """
        consistency_one = self._is_consistency_one(consistency)
        writes = list(entries.values())
        results = await in_node(self._write_all(writes, ttl_ms, consistency_one, wait))

        written: dict[K, Version] = {}
        failed: dict[K, MicroosError] = {}
        for key, result in zip(entries, results, strict=True):
            if isinstance(result, MicroosError):
                failed[key] = result
            else:
                written[key] = result
        if failed:
            raise_bulk_failure(self.name, writes, failed)
        return written

    @in_caller
    async def delete(
        self,
        key: str | bytes,
        *,
        if_version: Version | int | None = None,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> Version:
        """Delete a key and return the version of the deletion. The key doesn't have to exist.

        Args:
            key: The key, as a string or bytes.
            if_version: If given, delete only if the key currently has this version.
            consistency: `"quorum"` or `"one"`. Defaults to the bucket's consistency level.
                Conditional deletes always use a quorum, and passing `"one"` raises `TypeError`.
            timeout: Seconds to wait. Defaults to the `kv.timeout` setting.

        Raises:
            ConflictError: If the key doesn't have the version `if_version`.
            NoQuorumError: If too few replicas are available. Nothing was deleted.
            UncertainError: If too few replicas acknowledged the delete, which may still take
                effect.
            OverloadedError: If the delete timed out while queued, or the key's owners are out
                of memory and can't store its tombstone.
        """
        condition = condition_of(if_absent=False, if_version=if_version)
        return await self._put(
            key,
            value=None,
            ttl_ms=0,
            condition=condition,
            version=None,
            consistency=consistency,
            timeout=timeout,
        )

    @in_caller
    async def delete_many[K: str | bytes](
        self,
        keys: Collection[K],
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> dict[K, Version]:
        """Delete several keys in batched requests, and return the version of each deletion.

        This is not a transaction. Each key is deleted independently, as if by `delete`, and doesn't
        have to exist.

        Args:
            keys: A collection of string or bytes keys.
            consistency: `"quorum"` or `"one"`. Defaults to the bucket's consistency level.
            timeout: Seconds to wait for each batch of up to 1,024 keys. Defaults to the
                `kv.timeout` setting.

        Raises:
            UncertainError: If some keys may not have been deleted. They are in `facts["keys"]`, and
                all others were deleted.
            NoQuorumError: If too few replicas are available. Nothing was deleted.
            OverloadedError: If the deletes timed out while queued, or the owners are out of memory
                and can't store the tombstones. Nothing was deleted.

        Example:
            >>> pages = node.kv.bucket("pages", str)
            >>> versions = await pages.put_many({"blog/1": "a", "blog/2": "b", "home": "c"})
            >>> versions = await pages.delete_many(await pages.list_keys("blog/"))
            >>> await pages.get_many(["blog/1", "blog/2", "home"])
            {'home': 'c'}
        """
        if isinstance(keys, str | bytes):
            raise TypeError(
                f"expected a list of keys, got {quoted(keys)}; use delete() for a single key"
            )
        entries = {key: (encode_key(key), None) for key in keys}
        with self._turn(self._kind("bulk deletes"), timeout) as turn:
            size = sum([len(name) for name, _ in entries.values()])
            no_ttl = 0
            return await turn.write(size, self._write_many, entries, no_ttl, consistency)

    @in_caller
    async def update(
        self,
        key: str | bytes,
        change: Callable[[T], T],
        *,
        initial: T,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> T:
        """Atomically replace a value with `change(value)`, and return the new value.

        Concurrent updates to a key are serialized across the cluster, and those from one node's
        asyncio tasks, or from its threads, are batched into a single write. Any exception raised by
        `change` propagates to the caller, and the stored value is left unchanged.

        Stored fields that the bucket's type doesn't declare, such as those of a newer release, are
        kept, whereas `put` replaces the whole value.

        Args:
            key: The key, as a string or bytes.
            change: A synchronous function that takes the current value and returns the new one. It
                may be called more than once, so it should have no side effects.
            initial: The value to pass to `change` if the key doesn't exist.
            ttl: Seconds until the new value expires, or `math.inf` for no expiry. Defaults to the
                old value's remaining TTL if it has one, and to the bucket's TTL otherwise.
            timeout: Seconds to wait, across all attempts. Defaults to the `kv.timeout` setting.

        Raises:
            UnavailableError: If the update timed out under contention, or the key's replicas are
                unavailable. Nothing was changed.
            UncertainError: If the write wasn't acknowledged in time. It may still take effect.
            LimitError: If the new value is too large, or the store is full.
            RejectedError: If the stored value doesn't match the bucket's type.
            TypeError: If `change` returns a value that doesn't match the bucket's type.

        Example:
            >>> carts = node.kv.bucket("carts", list[str])
            >>> await carts.update("ann", lambda items: [*items, "book"], initial=[])
            ['book']
        """
        initial = deepcopy(initial)  # The caller may change it while we read the key.
        turn = self._turn(self._kind("updates"), timeout)
        return await self._update(key, change, initial, ttl, turn, caller_executor())

    async def _update(
        self,
        key: str | bytes,
        change: Callable[[T], T],
        initial: T,
        ttl: float | None,
        turn: Turn,
        executor: Executor,
    ) -> T:
        """Implement `update`, calling `change` wherever `executor` runs it."""
        encoded_key = encode_key(key)
        new_ttl = validate_ttl(ttl)
        attempted_values: list[T] = []

        def apply_change(entry: bytes | None) -> bytes:
            """Return the entry that replaces the stored one. This runs once for each attempt."""
            remaining_ms: int | None
            if entry is None or is_tombstone(entry):
                old_value = deepcopy(initial)  # `change` may mutate its argument and be retried.
                stored = b""
                unknown = remaining_ms = None
            else:
                stored = value_of(entry)
                old_value = self._decode_value(key, stored)
                unknown = self._codec.unknown_fields(stored, old_value)
                remaining_ms = expiry_of(entry) or None  # An entry without a TTL has 0.
            new_value = change(old_value)
            attempted_values.append(new_value)
            if new_value is DELETE_KEY:
                turn.set_size(0)
                return tombstone(NO_VERSION)

            if new_ttl is not None:
                ttl_ms = ttl_to_ms(new_ttl)
            elif remaining_ms is not None:
                ttl_ms = remaining_ms  # The value keeps its expiry.
            else:
                ttl_ms = ttl_to_ms(self._ttl)  # The bucket's default applies.
            data = self._encode_value(key, new_value, stored, unknown)
            turn.set_size(len(data))
            return pack_entry(NO_VERSION, expiry=ttl_ms, flags=0, value=data)

        await self._replace(encoded_key, apply_change, turn, executor)
        # Each conflict leads to another attempt, so the last one is the one that was stored.
        return attempted_values[-1]

    async def _replace(
        self, key: bytes, change: Callable[[bytes | None], bytes], turn: Turn, run: Executor
    ) -> None:
        """Atomically replace an entry with `change(entry)`, in place or else in its turn."""
        if await self._replace_in_place(key, change, turn, run):
            return

        def send(wait: float) -> Awaitable[object]:
            return in_node(self._read_modify_write(key, change, wait, run))

        with turn:
            await turn.write(None, send)

    @in_caller
    async def incr(
        self: Bucket[int],
        key: str | bytes,
        amount: int = 1,
        *,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Atomically add `amount` to a counter and return the result. A missing key counts as 0.

        If the call succeeds, the increment has been applied exactly once.

        Args:
            key: The key, as a string or bytes.
            amount: The integer to add, which may be negative. Defaults to 1.
            ttl: Seconds until the counter expires, or `math.inf` for no expiry. Defaults to its
                remaining TTL if it has one, and to the bucket's TTL otherwise.
            timeout: Seconds to wait, across all attempts. Defaults to the `kv.timeout` setting.

        Raises:
            UnavailableError: If the update timed out under contention, or the key's replicas are
                unavailable. Nothing was changed.
            UncertainError: If the outcome is unknown. The increment is applied at most once.
            LimitError: If the store is full.
            RejectedError: If the stored value doesn't match the bucket's type.

        Example:
            >>> hits = node.kv.bucket("hits", int)
            >>> await hits.incr("home"), await hits.incr("home", 10)
            (1, 11)
        """
        if self._can_increment(amount):
            encoded_key, new_ttl = encode_key(key), validate_ttl(ttl)
            wait = self._resolve_timeout(timeout)
            try:
                in_place = self._increment_in_place(key, encoded_key, amount, new_ttl, wait)
                if in_place is not None:
                    return await in_place
                with self._turn(self._kind("increments"), timeout) as turn:
                    arguments = key, encoded_key, amount, new_ttl
                    return await turn.write(0, self._send_increment, *arguments)
            except RejectedError as error:
                # The storage takes an integer with a secret marker for another type. Nothing was
                # added, so an update decides. The subclasses are about rights and limits.
                if type(error) is not RejectedError:
                    raise
        # Converting a primitive value runs none of the application's code, so any thread may do it.
        executor = run_inline if self._codec.is_primitive else caller_executor()
        turn = self._turn(self._kind("updates"), timeout)
        return await self._update(key, lambda count: count + amount, 0, ttl, turn, executor)

    def _send_increment(
        self, key: str | bytes, encoded_key: bytes, amount: int, ttl: float | None, wait: float
    ) -> Awaitable[int]:
        return in_node(self._increment(key, encoded_key, amount, ttl, wait))

    @in_caller
    async def expire(self, key: str | bytes, ttl: float, *, timeout: float | None = None) -> bool:
        """Set a new TTL on a key. Return True if the key exists and False if it doesn't.

        The stored value is neither decoded nor modified, so it doesn't have to match the bucket's
        type.

        Args:
            key: The key, as a string or bytes.
            ttl: Seconds from now until the value expires, or `math.inf` to remove its TTL.
            timeout: Seconds to wait, across all attempts. Defaults to the `kv.timeout` setting.

        Raises:
            UnavailableError: If the update timed out under contention, or the key's replicas are
                unavailable. Nothing was changed.
            UncertainError: If the write wasn't acknowledged in time. It may still take effect.
        """
        require_seconds("ttl", ttl)
        ttl_ms = ttl_to_ms(validate_ttl(ttl))

        def with_ttl(entry: bytes | None) -> bytes:
            if entry is None or is_tombstone(entry):
                raise _KeyAbsentError
            turn.set_size(len(entry))
            return pack_entry(NO_VERSION, expiry=ttl_ms, flags=0, value=value_of(entry))

        encoded_key = encode_key(key)
        turn = self._turn(self._kind("updates"), timeout)
        try:
            await self._replace(encoded_key, with_ttl, turn, run_inline)
        except _KeyAbsentError:
            return False
        return True

    def _put(
        self,
        key: str | bytes,
        value: bytes | None,
        ttl_ms: int,
        condition: Version | None,
        version: Version | int | None,
        consistency: ConsistencyLevel | None,
        timeout: float | None,
    ) -> Awaitable[Version]:
        """Validate the arguments that `put` and `delete` share, and return the write to await.

        Args:
            value: The encoded value, or None to delete the key.
            ttl_ms: The TTL, or 0 for no expiry.
            condition: The version that the key must have, 0 if the key must be absent, or None for
                an unconditional write.
            version: The version of an uncertain write that this one retries, if any.
        """
        encoded_key = encode_key(key)
        consistency_one = self._is_consistency_one(consistency)
        retried_version = None if version is None else validate_version(version, is_retry=True)
        if condition is not None and version is not None:
            raise TypeError("version cannot be combined with if_absent or if_version")
        if condition is not None and consistency == "one":
            raise TypeError(
                "consistency='one' cannot be combined with if_absent or if_version, because "
                "conditional writes require a quorum; omit the consistency argument"
            )

        if retried_version is None:
            wait = self._resolve_timeout(timeout)
            in_place = self._write_in_place(
                encoded_key, value, ttl_ms, condition, consistency_one, wait
            )
            if in_place is not None:
                return in_place

        if value is not None:
            kind = self._kind("puts")
        else:
            # A conditional delete is how a claim is released, and refusing that would block others.
            kind = self._kind("deletes") if condition is None else None
        turn = self._turn(kind, timeout)
        return self._write_in_turn(
            turn, encoded_key, value, ttl_ms, condition, retried_version, consistency_one
        )

    async def _write_in_turn(
        self,
        turn: Turn,
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        condition: Version | None,
        version: Version | None,
        consistency_one: bool,
    ) -> Version:
        def send(wait: float) -> Awaitable[Version]:
            return in_node(
                self._write(
                    key,
                    value,
                    ttl_ms,
                    condition=condition,
                    version=version,
                    consistency_one=consistency_one,
                    wait=wait,
                )
            )

        try:
            with turn:
                return await turn.write(len(value or b""), send)
        finally:
            value = None  # A rejection's traceback leads here.

    # Hooks for a write that needs no request, and so no turn. Each may decline, without any effect.

    def _write_in_place(
        self,
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        condition: Version | None,
        consistency_one: bool,
        wait: float,
    ) -> Awaitable[Version] | None:
        """Do what `_write` does at once and return its result to await, or else return None."""
        return None

    def _increment_in_place(
        self, key: str | bytes, encoded_key: bytes, amount: int, ttl: float | None, wait: float
    ) -> Awaitable[int] | None:
        """Do what `_increment` does at once and return its result to await, or else return None."""
        return None

    async def _replace_in_place(
        self, key: bytes, change: Callable[[bytes | None], bytes], turn: Turn, run: Executor
    ) -> bool:
        """Do what `_read_modify_write` does, or deduct the time spent and return False."""
        return False

    # Storage hooks for subclasses. Entries are in wire format, so they carry their remaining TTL.

    async def _read(self, key: bytes, consistency_one: bool, wait: float) -> bytes | None:
        """Return a key's entry, which may be a tombstone, or None."""
        return (await self._read_all([key], consistency_one, wait))[0]

    async def _read_all(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> Sequence[bytes | None]:
        """Return the entries of several keys, in order."""
        raise NotImplementedError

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
        """Write an encoded value, or delete the key if `value` is None. Return the new version."""
        raise NotImplementedError

    async def _write_all(
        self, values: Sequence[BulkWrite], ttl_ms: int, consistency_one: bool, wait: float
    ) -> Sequence[Version | MicroosError]:
        """Write or delete keys, and return a version or an error for each, in order."""
        raise NotImplementedError

    async def _read_modify_write(
        self,
        key: bytes,
        change: Callable[[bytes | None], bytes],
        wait: float,
        run: Executor,
    ) -> None:
        """Atomically replace an entry with `change(entry)`."""
        raise NotImplementedError

    def _can_increment(self, amount: int) -> bool:
        """Return whether `_increment` can add this amount. Otherwise, `incr` is an update."""
        # The storage doesn't know the bucket's type, so it can't enforce any constraints.
        return self._codec.hint is int and type(amount) is int and abs(amount) <= AMOUNT_MAX

    async def _increment(
        self, key: str | bytes, encoded_key: bytes, amount: int, ttl: float | None, wait: float
    ) -> int:
        """Add to a counter where it is stored, and return the result."""
        raise NotImplementedError

    async def _scan_page(self, prefix: bytes, after: bytes, wait: float) -> ScanPage:
        """Return the next page of keys that start with `prefix` and sort after `after`."""
        raise NotImplementedError

    async def _wait_for_newer(self, key: bytes, known: bytes) -> bytes:
        """Wait until a key may have changed, and return the newest known entry header for it.

        Args:
            known: The entry that the caller read most recently.
        """
        raise NotImplementedError

    async def _sleep(self, seconds: float) -> None:
        await self._clock.sleep(seconds)

    def _is_consistency_one(self, consistency: ConsistencyLevel | None) -> bool:
        if consistency is None:
            return self._consistency == "one"
        return _validate_consistency(consistency) == "one"

    def _resolve_timeout(self, timeout: float | None) -> float:
        if timeout is None:
            return self._timeout
        require_seconds("timeout", timeout)
        if not 0.0 < timeout < inf:
            raise ValueError(f"timeout must be positive and finite, got {timeout!r}")
        return min(timeout, TIMEOUT_MAX)

    def __repr__(self) -> str:
        return f"<Bucket {self.name} {self._consistency}>"


def require_access(access: Authorizer, operation: str, bucket: str) -> None:
    """Raise `UnauthorizedError` unless the current actor may read or write a bucket."""
    if bucket.startswith(RESERVED_PREFIXES):
        access.reject(f"{operation}/{bucket}", "it is internal to microos")
    if operation == "kv.write":
        access.protect_celery(operation, bucket)
    access.require(operation, bucket)


def is_guarded(bucket: str) -> bool:
    """Return whether `require_access` may deny the use of a bucket even if there are no rules."""
    return bucket.startswith((*RESERVED_PREFIXES, CELERY_PREFIX))


def is_visible(access: Authorizer, bucket: str) -> bool:
    """Return whether to include a bucket in a listing for the current actor."""
    return not bucket.startswith(RESERVED_PREFIXES) and access.may_see("kv.read", bucket)


def _validate_consistency(consistency: str) -> ConsistencyLevel:
    if consistency not in CONSISTENCY_LEVELS:
        raise ValueError(
            f"consistency must be one of {', '.join(CONSISTENCY_LEVELS)}, got {consistency!r}"
        )
    return "one" if consistency == "one" else "quorum"
