"""The ids of recent events, so that an event that is published again counts once.

There can be a million ids, so each takes only 24 bytes: the hash of the topic and id, and the
position of the event. They are in 4096 buckets by hash, each in the order of the log. A bucket is
searched from its beginning, which takes up to 3 µs.

Old ids are removed from a bucket when it is used again. So no command has to remove many at once.
"""

from __future__ import annotations

from collections import deque
from struct import Struct

import msgspec

from microos._base.hashing import xxh3
from microos.errors import RemoteProtocolError

WINDOW = 600_000_000
"""Time after which an id may be used again, at the earliest [µs of log time]."""

BUCKETS = 4096

BLOCK_IDS = 4096
BLOCK_DURATION = 60_000_000
"""A block is complete when it has as many ids, or is as old [µs]."""

_hash = Struct("<QQ")
_entry = Struct("<16sQ")
"""The hash of an id, and the position of its event."""


class IdBlock(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive ids that are forgotten together."""

    began: int
    """Log time of the first one [µs]."""
    newest: int
    """Log time of the last one [µs]."""
    last: int
    """The position of its event."""
    count: int


class IdWindowSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """The state of an `IdWindow`."""

    forgotten: int = 0
    blocks: tuple[IdBlock, ...] = ()
    buckets: tuple[tuple[int, bytearray], ...] = ()
    """By number."""


class IdWindow:
    """Finds recent events by topic and id."""

    def __init__(self, ids: IdWindowSnapshot) -> None:
        self._forgotten = ids.forgotten
        """The ids of events up to this position are forgotten."""
        self._blocks = deque(ids.blocks)
        self._buckets = dict(ids.buckets)
        self._count = sum(block.count for block in ids.blocks)
        if any(len(bucket) % _entry.size for bucket in self._buckets.values()):
            raise RemoteProtocolError("expected the ids of events, found a part of one")

    def __len__(self) -> int:
        return self._count

    def find(self, topic: str, id: str) -> int | None:
        """Return the position of the event with this id, if it is recent."""
        number, hashed = _bucket_and_hash(topic, id)
        bucket = self._buckets.get(number)
        if bucket is None:
            return None
        old = 0
        while old < len(bucket) and _entry.unpack_from(bucket, old)[1] <= self._forgotten:
            old += _entry.size
        del bucket[:old]
        found = bucket.find(hashed)
        while found % _entry.size and found > 0:  # It began within an entry.
            found = bucket.find(hashed, found + 1)
        return None if found < 0 else _entry.unpack_from(bucket, found)[1]

    def add(self, topic: str, id: str, position: int, time: int) -> None:
        """Remember an event."""
        number, hashed = _bucket_and_hash(topic, id)
        self._buckets.setdefault(number, bytearray()).extend(_entry.pack(hashed, position))
        self._count += 1
        began, count = time, 0
        if self._blocks:
            block = self._blocks[-1]
            if block.count < BLOCK_IDS and time - block.began < BLOCK_DURATION:
                began, count = block.began, block.count
                self._blocks.pop()
        self._blocks.append(IdBlock(began, time, position, count + 1))

    def forget(self, now: int) -> None:
        """Forget old ids."""
        while self._blocks and self._blocks[0].newest < now - WINDOW:
            block = self._blocks.popleft()
            self._forgotten = block.last
            self._count -= block.count
        if not self._count:
            self._buckets.clear()

    def snapshot(self) -> IdWindowSnapshot:
        """Return the state, which must be encoded at once."""
        return IdWindowSnapshot(
            self._forgotten, tuple(self._blocks), tuple(sorted(self._buckets.items()))
        )

    def check(self) -> None:
        recent = 0
        for bucket in self._buckets.values():
            positions = [position for _, position in _entry.iter_unpack(bucket)]
            assert positions == sorted(positions)
            recent += sum(position > self._forgotten for position in positions)
        assert recent == self._count


def _bucket_and_hash(topic: str, id: str) -> tuple[int, bytes]:
    """Return the number of the bucket and the hash."""
    data = f"{topic}\0{id}".encode()
    high = xxh3(data)
    return high % BUCKETS, _hash.pack(high, xxh3(data, 1))
