"""The deduplication window that makes publishing with an ID idempotent.

The window can hold a million IDs, so each entry takes only 24 bytes: a hash of the topic and ID,
and the event's position. Entries are distributed across 4096 hash buckets, and stored in log order
within each bucket. A lookup scans one bucket linearly, which takes up to 3 µs.

Expired entries are dropped lazily, on the next lookup in their bucket, so that no single command
has to remove a large number of entries.
"""

from collections import deque
from struct import Struct

import msgspec

from microos._base.encoding.hashing import xxh3
from microos.errors import RemoteProtocolError

WINDOW = 600_000_000
"""The minimum length of the deduplication window, in microseconds of Raft log time."""

BUCKETS = 4096

BLOCK_IDS = 4096
BLOCK_DURATION = 60_000_000
"""A block is complete once it holds `BLOCK_IDS` IDs or is this many microseconds old."""

_hash = Struct("<QQ")
_entry = Struct("<16sQ")
"""A bucket entry: the hash of an ID, and the position of its event."""


class IdBlock(msgspec.Struct, frozen=True, array_like=True):
    """A run of consecutive IDs that expire together."""

    began: int
    """The Raft log time at which the first ID was added, in microseconds."""
    newest: int
    """The Raft log time at which the last ID was added, in microseconds."""
    last: int
    """The position of the newest event in the block."""
    count: int


class IdWindowSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """The serializable state of an `IdWindow`."""

    expired_until: int = 0
    blocks: tuple[IdBlock, ...] = ()
    buckets: tuple[tuple[int, bytearray], ...] = ()
    """Pairs of bucket number and entries, sorted by number."""


class IdWindow:
    """An index of recent events by topic and ID."""

    def __init__(self, ids: IdWindowSnapshot) -> None:
        self._expired_until = ids.expired_until
        """The IDs of all events up to this position have expired."""
        self._blocks = deque(ids.blocks)
        self._buckets = dict(ids.buckets)
        self._count = sum(block.count for block in ids.blocks)
        if any(len(bucket) % _entry.size for bucket in self._buckets.values()):
            raise RemoteProtocolError("malformed event ID table: truncated entry")

    def __len__(self) -> int:
        return self._count

    def find(self, topic: str, id: str) -> int | None:
        """Return the position of the event with this ID, or None if it isn't in the window.

        As a side effect, this drops the expired entries from the ID's bucket.
        """
        number, hashed = _bucket_and_hash(topic, id)
        bucket = self._buckets.get(number)
        if bucket is None:
            return None

        # A bucket is in log order, so its expired entries come first.
        expired_bytes = 0
        while expired_bytes < len(bucket):
            _, oldest_position = _entry.unpack_from(bucket, expired_bytes)
            if oldest_position > self._expired_until:
                break
            expired_bytes += _entry.size
        del bucket[:expired_bytes]

        # Searching the raw bytes is fast, but only a match at the start of an entry is a hash.
        offset = bucket.find(hashed)
        while offset != -1:
            if offset % _entry.size == 0:
                _, position = _entry.unpack_from(bucket, offset)
                return int(position)
            offset = bucket.find(hashed, offset + 1)
        return None

    def add(self, topic: str, id: str, position: int, time: int) -> None:
        """Record the ID of an event that was appended at log time `time`."""
        number, hashed = _bucket_and_hash(topic, id)
        self._buckets.setdefault(number, bytearray()).extend(_entry.pack(hashed, position))
        self._count += 1
        started_at = time
        count = 0
        if self._blocks:
            block = self._blocks[-1]
            if block.count < BLOCK_IDS and time - block.began < BLOCK_DURATION:
                # Blocks are immutable, so extending the newest one means replacing it.
                started_at = block.began
                count = block.count
                self._blocks.pop()
        self._blocks.append(IdBlock(started_at, time, position, count + 1))

    def expire(self, now: int) -> None:
        """Expire the blocks that are older than `WINDOW`."""
        while self._blocks and self._blocks[0].newest < now - WINDOW:
            block = self._blocks.popleft()
            self._expired_until = block.last
            self._count -= block.count
        if not self._count:
            self._buckets.clear()

    def snapshot(self) -> IdWindowSnapshot:
        """Return a snapshot, which must be encoded immediately because it aliases the buckets."""
        return IdWindowSnapshot(
            self._expired_until, tuple(self._blocks), tuple(sorted(self._buckets.items()))
        )

    def check(self) -> None:
        recent = 0
        for bucket in self._buckets.values():
            positions = [position for _, position in _entry.iter_unpack(bucket)]
            assert positions == sorted(positions)
            recent += sum(position > self._expired_until for position in positions)
        assert recent == self._count


def _bucket_and_hash(topic: str, id: str) -> tuple[int, bytes]:
    data = f"{topic}\0{id}".encode()
    high = xxh3(data)
    return high % BUCKETS, _hash.pack(high, xxh3(data, 1))
