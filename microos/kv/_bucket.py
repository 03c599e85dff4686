"""A bucket: keys in their own namespace with values of one type.

    carts = node.kv.bucket("carts", Cart, ttl=3600.0)
    await carts.put("ann", Cart(("book",)))
    cart = await carts.get("ann")

| level | write acknowledged by | read answered by | during a network partition |
|---|---|---|---|
| `quorum` (default) | a majority of owners | a majority, the newest wins | one side at most works |
| `consistency_one` | one owner, sent to all | one owner | both sides work, merged afterwards |

Writes with `if_absent` or `if_version` are linearizable, whichever node they come from.

`Bucket` checks, encodes and decodes. Its subclasses read and write the entries (`ring/entry.py`):
`RingBucket` in the cluster's memory, `DurableBucket` on the replicated log, and `ServerBucket` on a
server such as Redis.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from functools import partial
from math import inf
from typing import Any, Generic, Literal, NamedTuple, TypeVar, overload

import msgspec

from microos._base import limits
from microos._base.arguments import require_seconds, require_str
from microos._base.codec import type_name
from microos._base.handle import (
    Executor,
    Handle,
    any_thread,
    caller_executor,
    in_caller,
    in_node,
    run_inline,
)
from microos._base.types import Version
from microos._values import Codec, InvalidValueError, codec_of
from microos.errors import LimitError, MicroosError, RejectedError, UncertainError
from microos.kv._iterators import KeyWatch, Scan
from microos.ring.entry import (
    NO_VERSION,
    expiry_of,
    is_tombstone,
    pack_entry,
    ttl_to_ms,
    value_of,
    version_to_int,
    visible_version_of,
)
from microos.ring.find import KeyPage

K = TypeVar("K", bound=str | bytes)
T = TypeVar("T")

ConsistencyLevel = Literal["one", "quorum"]
"""A consistency level: how many replicas must respond."""

CONSISTENCY_LEVELS = ("one", "quorum")

TIMEOUT_MAX = 1e9
"""Longer timeouts are cut to this [s], so that they fit into the fields of messages."""

VERSION_LIMIT = 1 << 127
"""Versions stay below this even if a faulty node advanced the clock (`ring/version_clock.py`)."""


class Item(msgspec.Struct, Generic[T], frozen=True):
    """A value with its version and remaining lifetime."""

    value: T
    version: Version
    expires: float | None
    """Remaining lifetime [s]. None: until it is deleted."""


class BucketOptions(NamedTuple):
    """The arguments of `Kv.bucket` that apply to every kind of bucket, and the default timeout."""

    name: str
    type: Any
    ttl: float | None
    consistency: ConsistencyLevel
    timeout: float


class _KeyAbsentError(Exception):
    """The key has no value, so there is nothing to change."""


class Bucket(Handle, Generic[T]):
    """A handle to a bucket. Made by `node.kv.bucket`."""

    def __init__(self, options: BucketOptions) -> None:
        name, type, ttl, consistency, timeout = options
        require_str("a bucket name", name)
        if not name or "\0" in name or len(name.encode()) > limits.KV_BUCKET_LENGTH:
            raise ValueError(
                f"a bucket name has 1 to {limits.KV_BUCKET_LENGTH} bytes and no zero byte, "
                f"found {name!r}"
            )
        self.name = name
        """The name of the bucket."""
        self._ttl = _validate_ttl(ttl)
        self._consistency = _validate_consistency(consistency)
        self._timeout = min(timeout, TIMEOUT_MAX)
        self._codec: Codec[T] = codec_of(type, f"bucket {name!r}")

    # Reading.

    @in_caller
    async def get(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> T | None:
        """Return the value of `key`, or None if it has none.

        Args:
            key: 1 to 1024 bytes. A str is encoded as UTF-8.
            consistency: Default: the bucket's level.
            timeout: Default: the node's `kv.timeout` [s].

        Raises:
            NoQuorumError: Too few owners of the key answered.
            RejectedError: The stored value is not of this bucket's type.
            TypeError: An argument has the wrong type.
        """
        consistency_one, wait = (
            self._is_consistency_one(consistency),
            self._resolve_timeout(timeout),
        )
        entry = await in_node(self._read(_encode_key(key), consistency_one, wait))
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
        """Return the value of `key` with its version and remaining lifetime, or None.

        Raises the same errors as `get`.
        """
        consistency_one, wait = (
            self._is_consistency_one(consistency),
            self._resolve_timeout(timeout),
        )
        entry = await in_node(self._read(_encode_key(key), consistency_one, wait))
        return self._item(key, entry)

    async def exists(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Return whether `key` has a value. Raises the same errors as `get`."""
        entry = await self._read(
            _encode_key(key), self._is_consistency_one(consistency), self._resolve_timeout(timeout)
        )
        return entry is not None and not is_tombstone(entry)

    @in_caller
    async def get_many(
        self,
        keys: Collection[K],
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> dict[K, T]:
        """Return the values of many keys, without the keys that have none.

        All keys are read at the same time, with one request to each owner. Each value is as new as
        that of `get`. Raises the same errors as `get`, if any key cannot be read.

        Args:
            timeout: Longest wait for each thousand keys [s]. Default: the node's `kv.timeout`.
        """
        if isinstance(keys, str | bytes):
            raise TypeError(f"expected a list of keys, found {keys!r}; use get for one key")
        names = {key: _encode_key(key) for key in keys}
        consistency_one, wait = (
            self._is_consistency_one(consistency),
            self._resolve_timeout(timeout),
        )
        found = await in_node(self._read_values(names, consistency_one, wait))
        return {key: self._decode_value(key, data) for key, data in found}

    async def _read_values(
        self, names: Mapping[K, bytes], consistency_one: bool, wait: float
    ) -> list[tuple[K, bytes]]:
        """Return the keys that have a value, each with its encoded value."""
        entries = await self._read_all(list(names.values()), consistency_one, wait)
        return [
            (key, value_of(entry))
            for key, entry in zip(names, entries, strict=True)
            if entry is not None and not is_tombstone(entry)
        ]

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
        """Return an async iterator over (key, value), sorted by the bytes of the keys.

        It yields each key once that has a value during the whole iteration. A key that is written
        or deleted meanwhile may be missing. Nodes may join, leave and fail. After an error, the
        iteration can go on.

        Args:
            prefix: Only keys that begin with it. With bytes, the keys are bytes.
            after: Only keys after this one, to continue an earlier iteration.
            timeout: Seconds to wait for each batch of keys; `kv.timeout` by default.
        """
        as_strings, wait = isinstance(prefix, str), self._resolve_timeout(timeout)
        start = _encode_key(prefix) if prefix else b""

        page = KeyPage([], False)

        async def read_page(last: bytes) -> tuple[list[tuple[Any, bytes]], bytes, bool]:
            nonlocal page
            if not page.names:
                page = await self._find(start, last, wait)
            # A server returns all its names at once. Their values may not fit into the memory.
            names, rest = page.names[: limits.KV_BULK_KEYS], page.names[limits.KV_BULK_KEYS :]
            keys: Any = [self._decode_key(name) for name in names] if as_strings else names
            by_key = dict(zip(keys, names, strict=True))
            found = await self._read_values(by_key, self._is_consistency_one(None), wait)
            page = KeyPage(rest, page.is_last)
            return found, names[-1] if names else last, page.is_last and not rest

        return Scan(read_page, b"" if after is None else _encode_key(after), self._decode_value)

    def _decode_key(self, key: bytes) -> str:
        try:
            return key.decode()
        except UnicodeDecodeError as error:
            raise RejectedError(
                f"bucket {self.name!r}, key {key!r}: the key is no UTF-8 text; scan with a prefix "
                "of type bytes, such as b''"
            ) from error

    @any_thread
    def watch(self, key: str | bytes) -> KeyWatch[Item[T] | None]:
        """Return an async iterator over the states of a key: the present one, then each newer one.

        The state is an `Item`, or None without a value. A slow reader skips states, and always
        receives the newest. While the owners of the key cannot be reached, the iterator waits.
        """
        data = _encode_key(key)
        read = partial(self._read, data, False, self._timeout)
        wait_for_newer = partial(self._wait_for_newer, data)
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
            return self._codec.decode(data)
        except InvalidValueError as error:
            raise RejectedError(
                f"bucket {self.name!r}, key {key!r}: the stored value is not a valid "
                f"{type_name(self._codec.hint)}: {error}; read it with the type it was written with"
            ) from error

    # Writing.

    def _encode_value(self, key: str | bytes, value: T) -> bytes:
        """Return the encoded value after checking that this bucket can decode it.

        Raises:
            TypeError: The value is not of the bucket's type.
            LimitError: The value is too long.
        """
        data = self._codec.encode(value, f"bucket {self.name!r}, key {key!r}")
        if len(data) > limits.KV_VALUE_MAX:
            raise LimitError(
                f"bucket {self.name!r}, key {key!r}: the value has {len(data)} bytes, and at most "
                f"{limits.KV_VALUE_MAX} are allowed; split it over several keys"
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
        """Write a value; return its version.

        Args:
            ttl: Lifetime of the value [s], in steps of 1 ms. inf: until it is deleted. Default: the
                bucket's.
            if_absent: Write only if the key has no value.
            if_version: Write only if the key has this version. 0 is the same as `if_absent`.
            version: The `version` of an `UncertainError`, to repeat that write safely. It never
                replaces a newer value. Only buckets in the cluster's memory support it.
            consistency: Default: the bucket's level. A write with a condition always uses `quorum`.
            timeout: Default: the node's `kv.timeout` [s].

        Raises:
            ConflictError: The condition does not hold (`exists`, `version`, `absent`).
            NoQuorumError: Too few owners of the key are available; nothing happened.
            UncertainError: Too few owners acknowledged the write, so it may have happened. Its
                fact `version` is the version of the write, unless the bucket is durable.
            LimitError: The key or value is too long (`size`), or the bucket is full (`quota`).
            OverloadedError: Earlier operations left no room until the deadline.
            TypeError: The value is not of the bucket's type, or an argument has the wrong type.
        """
        data = self._encode_value(key, value)
        ttl_ms = ttl_to_ms(_validate_ttl(ttl) or self._ttl)
        condition = _condition(if_absent, if_version)
        return await in_node(self._put(key, data, ttl_ms, condition, version, consistency, timeout))

    @in_caller
    async def put_many(
        self,
        values: Mapping[K, T],
        *,
        ttl: float | None = None,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> dict[K, Version]:
        """Write many values at the same time, with few requests; return their versions.

        Each value is written as by `put`, and independently of the others: another reader may see
        some of them before the rest.

        Args:
            ttl: Lifetime of the values [s]. Default: the bucket's.
            timeout: Longest wait for each thousand values [s]. Default: the node's `kv.timeout`.

        Raises:
            UncertainError: Some values were not written, or it is unknown. Their keys are the fact
                `keys`. All others were written. It is safe to write all of them again.
            LimitError: With the reason `quota`, the bucket is full. The keys in the fact `keys`
                were not written, and all others were. Otherwise as for `put`.
            TypeError, NoQuorumError, OverloadedError: As `put`; nothing was written.
        """
        entries = {
            key: (_encode_key(key), self._encode_value(key, value)) for key, value in values.items()
        }
        ttl_ms = ttl_to_ms(_validate_ttl(ttl) or self._ttl)
        consistency_one, wait = (
            self._is_consistency_one(consistency),
            self._resolve_timeout(timeout),
        )
        results = await in_node(
            self._write_all(list(entries.values()), ttl_ms, consistency_one, wait)
        )
        written: dict[K, Version] = {}
        failed: dict[K, MicroosError] = {}
        for key, result in zip(entries, results, strict=True):
            if isinstance(result, MicroosError):
                failed[key] = result
            else:
                written[key] = result
        if not failed:
            return written
        # A full bucket is the cause worth naming, because writing again won't help.
        first, error = min(failed.items(), key=lambda each: not isinstance(each[1], LimitError))
        is_certain = not any(isinstance(each, UncertainError) for each in failed.values())
        if is_certain and isinstance(error, LimitError):
            raise LimitError(
                f"bucket {self.name!r}: {len(failed)} of {len(entries)} values were not written, "
                f"the first with key {first!r}: {error}",
                reason=error.reason,
                keys=tuple(failed),
            ) from error
        if is_certain and not written:
            raise error
        raise UncertainError(
            f"bucket {self.name!r}: {len(failed)} of {len(entries)} values may not have been "
            f"written, the first with key {first!r} ({error}); write them again",
            keys=tuple(failed),
        ) from error

    async def delete(
        self,
        key: str | bytes,
        *,
        if_version: Version | int | None = None,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> Version:
        """Delete the key, whether or not it exists; return the version of the delete.

        Arguments and errors are those of `put`.
        """
        condition = _condition(False, if_version)
        return await self._put(key, None, 0, condition, None, consistency, timeout)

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
        """Replace the value by `change(value)` atomically; return the new value.

        Updates of one key take turns, and those of one node are written together. If `change`
        raises, the value stays the same and the exception is passed on.

        Args:
            change: Returns the new value for the current one. May be called several times.
            initial: Passed to `change` if the key has no value.
            ttl: Lifetime of the new value [s]. Default: the remaining lifetime of the old value,
                else the bucket's.
            timeout: Longest wait for all attempts together [s]. Default: the node's `kv.timeout`.

        Raises:
            UnavailableError: Nothing was changed. Other updates of the key or its owners took too
                long, or too many updates are waiting.
            UncertainError, NoQuorumError, LimitError, TypeError: As `put`.
        """
        return await in_node(self._update(key, change, initial, ttl, timeout, caller_executor()))

    async def _update(
        self,
        key: str | bytes,
        change: Callable[[T], T],
        initial: T,
        ttl: float | None,
        timeout: float | None,
        executor: Executor,
    ) -> T:
        data = _encode_key(key)
        new_ttl = _validate_ttl(ttl)
        results: list[T] = []

        def apply_change(entry: bytes | None) -> bytes:
            ttl_ms = 0
            if entry is None or is_tombstone(entry):
                value = deepcopy(initial)  # `change` may have modified it in an earlier attempt.
            else:
                value, ttl_ms = self._decode_value(key, value_of(entry)), expiry_of(entry)
            value = change(value)
            if new_ttl is not None or not ttl_ms:
                ttl_ms = ttl_to_ms(new_ttl or self._ttl)
            results.append(value)
            return pack_entry(NO_VERSION, end=ttl_ms, flags=0, value=self._encode_value(key, value))

        await self._change(data, apply_change, self._resolve_timeout(timeout), executor)
        return results[-1]

    @in_caller
    async def incr(
        self: Bucket[int],
        key: str | bytes,
        amount: int = 1,
        *,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Add `amount` to a number atomically, which is 0 without a value; return the new number.

        It is an `update`, with the same arguments and errors: each call that returns has counted
        exactly once. After an `UncertainError` it has counted once or not at all.
        """
        executor = run_inline if self._codec.is_primitive else caller_executor()
        return await in_node(self._update(key, lambda n: n + amount, 0, ttl, timeout, executor))

    async def expire(self, key: str | bytes, ttl: float, *, timeout: float | None = None) -> bool:
        """Give the value of `key` a new lifetime; return False if there is no value.

        The stored bytes stay as they are, whatever this handle's type. It raises like `update`.

        Args:
            ttl: Lifetime from now on [s]. inf: until it is deleted.
        """
        require_seconds("ttl", ttl)
        ttl_ms = ttl_to_ms(_validate_ttl(ttl))

        def with_ttl(entry: bytes | None) -> bytes:
            if entry is None or is_tombstone(entry):
                raise _KeyAbsentError
            return pack_entry(NO_VERSION, end=ttl_ms, flags=0, value=value_of(entry))

        try:
            await self._change(
                _encode_key(key), with_ttl, self._resolve_timeout(timeout), run_inline
            )
        except _KeyAbsentError:
            return False
        return True

    async def _put(
        self,
        key: str | bytes,
        value: bytes | None,
        ttl_ms: int,
        condition: Version | None,
        version: Version | int | None,
        consistency: ConsistencyLevel | None,
        timeout: float | None,
    ) -> Version:
        data = _encode_key(key)
        consistency_one, wait = (
            self._is_consistency_one(consistency),
            self._resolve_timeout(timeout),
        )
        repeated = None if version is None else _validate_version(version, least=1)
        if condition is not None and version is not None:
            raise TypeError("version excludes if_absent and if_version; give one of them")
        if condition is not None and consistency == "one":
            raise TypeError(
                "consistency='one' excludes if_absent and if_version, which need a quorum; "
                "leave it out"
            )
        return await self._write(
            data,
            value,
            ttl_ms,
            condition=condition,
            version=repeated,
            consistency_one=consistency_one,
            wait=wait,
        )

    # Subclasses read and write the entries. A lifetime in an entry is the time that remains.

    async def _read(self, key: bytes, consistency_one: bool, wait: float) -> bytes | None:
        """Return an entry, which may be a tombstone, or None."""
        return (await self._read_all([key], consistency_one, wait))[0]

    async def _read_all(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> Sequence[bytes | None]:
        """Return the entries of many keys, in order."""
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
        """Write an encoded value with its time to live [ms], or delete it; return its version."""
        raise NotImplementedError

    async def _write_all(
        self, values: Sequence[tuple[bytes, bytes]], ttl_ms: int, consistency_one: bool, wait: float
    ) -> Sequence[Version | MicroosError]:
        """Write many (key, encoded value); return the version or the error of each, in order."""
        raise NotImplementedError

    async def _change(
        self,
        key: bytes,
        change: Callable[[bytes | None], bytes],
        wait: float,
        run: Executor,
    ) -> None:
        """Replace an entry by `change(entry)` atomically."""
        raise NotImplementedError

    async def _find(self, prefix: bytes, after: bytes, wait: float) -> KeyPage:
        """Return the next keys after `after` that begin with `prefix`."""
        raise NotImplementedError

    async def _wait_for_newer(self, key: bytes, known: bytes) -> bytes:
        """Wait until the entry of a key is newer than the known one, or for some seconds.

        Args:
            known: The head of an entry. The newest known one is returned.
        """
        raise NotImplementedError

    async def _sleep(self, seconds: float) -> None:
        raise NotImplementedError

    def _is_consistency_one(self, consistency: ConsistencyLevel | None) -> bool:
        return (
            self._consistency if consistency is None else _validate_consistency(consistency)
        ) == "one"

    def _resolve_timeout(self, timeout: float | None) -> float:
        if timeout is None:
            return self._timeout
        require_seconds("timeout", timeout)
        if not 0.0 < timeout < inf:
            raise ValueError(f"timeout must be positive and finite, found {timeout!r}")
        return min(timeout, TIMEOUT_MAX)

    def __repr__(self) -> str:
        return f"<Bucket {self.name} {self._consistency}>"


def batches(
    values: Sequence[tuple[bytes, bytes]], size_max: int
) -> Iterator[tuple[Sequence[tuple[bytes, bytes]], int]]:
    """Split keys and values into batches that are written together; yield each with its size."""
    start = size = 0
    for end, (key, value) in enumerate(values, 1):
        size += len(key) + len(value)
        if end - start == limits.KV_BULK_KEYS or size >= size_max or end == len(values):
            yield values[start:end], size
            start, size = end, 0


def _encode_key(key: str | bytes) -> bytes:
    if isinstance(key, str):
        try:
            data = key.encode()
        except UnicodeEncodeError as error:
            raise ValueError(
                f"key {key!r} cannot be encoded as UTF-8; pass bytes instead"
            ) from error
    elif isinstance(key, bytes):
        data = key
    else:
        raise TypeError(
            f"a key must be str or bytes, found {type(key).__name__} {key!r}; convert it with str()"
        )
    if not 0 < len(data) <= limits.KV_KEY_MAX:
        raise LimitError(
            f"a key of the store has 1 to {limits.KV_KEY_MAX} bytes, found {len(data)}"
        )
    return data


def _condition(if_absent: bool, if_version: Version | int | None) -> Version | None:
    if if_absent and if_version:
        raise TypeError(f"if_absent excludes if_version={if_version!r}; give one of them")
    if if_absent:
        return Version(0)
    return None if if_version is None else _validate_version(if_version, least=0)


def _validate_version(version: int, *, least: int) -> Version:
    if not isinstance(version, int):
        raise TypeError(f"a version must be an int, found {type(version).__name__} {version!r}")
    if not least <= version < VERSION_LIMIT:
        raise ValueError(
            f"{version!r} is not a version; use one returned by put or read, or given in an error"
        )
    return Version(version)


def _validate_ttl(ttl: float | None) -> float | None:
    if ttl is None:
        return None
    require_seconds("ttl", ttl)
    if not ttl > 0.0:
        raise ValueError(f"ttl must be positive, found {ttl!r}; use delete to remove a value now")
    return ttl


def _validate_consistency(consistency: str) -> ConsistencyLevel:
    if consistency not in CONSISTENCY_LEVELS:
        raise ValueError(
            f"consistency must be one of {', '.join(CONSISTENCY_LEVELS)}, found {consistency!r}"
        )
    return "one" if consistency == "one" else "quorum"
