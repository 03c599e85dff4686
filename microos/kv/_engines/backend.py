"""What an engine's adapter provides: blocking operations on batches of keys.

An adapter never repeats a write that the server may have applied. It reports each operation's
outcome separately, because a batch combines the operations of unrelated callers.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

import msgspec

from microos.errors import MicroosError, UnavailableError

COUNTER_MAX = 1 << 52
"""Engines only add integers up to this size, because Lua's numbers are floating-point."""


class BucketMarker(NamedTuple):
    """A key that only the server with a bucket's data has in this version. See `markers.py`."""

    bucket: str
    name: bytes
    version: bytes


class MarkerValue(msgspec.Struct, frozen=True, array_like=True):
    previous: bytes | None = None
    """The version that the marker had before it was sealed."""
    tokens: frozenset[bytes] = frozenset()
    """The values that its witnesses may have (`redis_witnesses.py`), or none if it has none."""

    @staticmethod
    def decode(value: bytes) -> MarkerValue:
        decoded = _decode_marker(value)  # In format 6 and earlier, every marker's value is True.
        return decoded if isinstance(decoded, MarkerValue) else MarkerValue()


_decode_marker = msgspec.msgpack.Decoder(MarkerValue | bool).decode


def missing_marker_error(bucket: str) -> UnavailableError:
    return UnavailableError(
        f"the cluster has recorded which data belongs to bucket {bucket!r}, but the server in this "
        "node's settings has no trace of it, so nothing was read or changed; correct the URL's "
        "host, database and prefix, or restore the server's data. To change servers, move the "
        "bucket through the cluster. To go on with only the keys that this server has, run "
        f"`microos kv move {bucket} engine --discard`",
        reason="misplaced",
    )


class BackendWrite(msgspec.Struct, frozen=True):
    """Stores a value, or deletes the key if `value` is None."""

    name: bytes
    value: bytes | None
    version: bytes
    ttl_ms: int | None
    """The TTL, 0 for no expiry, or None to keep the expiry of the value that `condition` names."""
    condition: bytes | None
    """The version that the key must have, where `NO_VERSION` stands for an absent key."""
    amount: int | None = None
    """If given, add this to the stored integer instead, and ignore `value` and `condition`.

    The result is the encoded sum, or None if the value isn't an integer up to `COUNTER_MAX`.
    """
    keeps_expiry: bool = False
    """Whether an increment applies `ttl_ms` only if the counter has no TTL yet."""
    is_durable: bool = False
    """Whether the key belongs to a durable bucket."""
    marker: BucketMarker | None = None
    """If the server lacks it, write nothing, and report a `missing_marker_error`."""


class VolatileName(bytes):
    """A name or prefix in a bucket that isn't durable, whose reads may show unreplicated writes."""

    __slots__ = ()


BackendOperation = bytes | BackendWrite
"""A write, or the name of a key to read."""

BackendResult = bytes | MicroosError | None
"""A read's entry in wire format (`ring/entry.py`) or None, a write's version, or an error."""


class BucketBackend(Protocol):
    """The driver for one kind of engine. Its methods block, and must be thread-safe."""

    volatility: str | None
    """Why the engine may lose acknowledged writes: empty if it won't, and None until pinged."""
    evicts: bool
    """Whether the engine evicts values when it is short of memory."""
    accepts_eviction: bool
    """Whether the URL permits that even for buckets without `evict=True`."""
    batches_max: int | None = None
    """How many batches the workers may run concurrently, if connections are scarce."""
    checks_markers: bool = False
    """Whether it heeds `BackendWrite.marker`, which takes an atomic operation on two keys."""
    hides_shards: bool = False
    """Whether some keys can be lost while the marker and all witnesses that we check remain."""

    @property
    def has_witnesses(self) -> bool:
        """Whether some keys can be lost while a marker remains. See `redis_witnesses.py`."""
        return False

    def witness_of(self, name: bytes) -> bytes:
        """Return the name of the witness that would be lost along with a key."""
        raise NotImplementedError

    def read_witnesses(self, *, fills: bool = False) -> frozenset[bytes]:
        """Return the tokens of all witnesses, which is empty for one that is missing.

        Args:
            fills: Whether to give the missing ones a new token first.
        """
        raise NotImplementedError

    def ping(self) -> None:
        """Check the engine as `EngineMonitor.add` describes, and update the attributes."""

    def execute(self, operations: Sequence[BackendOperation]) -> list[BackendResult]:
        """Run independent operations, and return their results in the given order.

        They may run in any order, except that no read may precede an earlier one on its server.
        """

    def execute_now(
        self, operation: BackendOperation, timeout: float, marker: BucketMarker | None = None
    ) -> BackendResult:
        """Run one operation for a caller who waits in this thread, for `timeout` seconds at most.

        Args:
            marker: Like `BackendWrite.marker`, but for a read too.

        Raises:
            BlockingIOError: If that isn't possible. The operation is then left to `execute`.
            TimeoutError: If the server didn't respond in time.
        """
        raise BlockingIOError

    def close(self) -> None:
        """Close the idle connections."""


class UnorderedBackend(BucketBackend, Protocol):
    """An engine that can only list its keys in a pass over all of them."""

    def scan(self, prefix: bytes) -> Iterator[Sequence[bytes]]:
        """Yield batches of the names that start with `prefix`, unordered and with duplicates."""


@runtime_checkable
class OrderedBackend(BucketBackend, Protocol):
    """An engine with an index of its keys."""

    def list_names(self, prefix: bytes, after: bytes, limit: int) -> list[bytes]:
        """Return the first names that start with `prefix` and are greater than `after`."""

    def list_buckets(self, limit: int) -> list[bytes]:
        """Return the distinct parts of the names before their first colon."""
