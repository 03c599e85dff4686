"""The transmit-limited queue of updates to piggyback on packets.

Each node retransmits an update a fixed number of times and then drops it. With 3·ceil(log2(n + 1))
transmissions per node, an update reaches every member in 99.9% of runs, even with 20% packet loss.
Digest-based anti-entropy delivers any updates that were missed.

    tier (transmissions)  0: [big … small]  1: [big … small]  …
                          └── lowest tier first, largest item that still fits ──▶ packet

A newer update replaces any queued update about the same subject, so the queue length is bounded by
the size of the member table. Items are never split across packets.

Source: SWIM §4.1; memberlist, queue.go.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Sequence

from microos._base import limits

Subject = tuple[str, ...]
"""The key of a queued update: ("member", node_id) or ("state", node_id, kind)."""

MESSAGES_MAX = limits.DATAGRAM_MESSAGES
HEADER_SIZE = 3
"""Size in bytes of a packet's MessagePack array header, for up to 65,535 items."""


def retransmit_limit(count: int, factor: int = 3) -> int:
    """Return how many times each node transmits an item in a cluster of `count` members."""
    return factor * count.bit_length()


def pack(parts: Sequence[bytes]) -> bytes:
    """Join messages that are already encoded into one MessagePack array."""
    count = len(parts)
    assert 0 < count <= MESSAGES_MAX
    header = bytes([0x90 | count]) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return header + b"".join(parts)


class BroadcastQueue:
    """Pending broadcasts, least transmitted first."""

    def __init__(self) -> None:
        self._items: dict[Subject, tuple[int, int, int, Subject]] = {}
        self._order: list[tuple[int, int, int, Subject]] = []
        """Sorted (transmissions, -size, -number, subject) tuples."""
        self._data: dict[Subject, bytes] = {}
        self._number = 0
        self.size = 0
        """Total size of the queued items, in bytes."""

    def __len__(self) -> int:
        return len(self._order)

    @property
    def has_fresh(self) -> bool:
        """Whether the queue holds an item that has never been sent."""
        return bool(self._order) and self._order[0][0] == 0

    def put(self, subject: Subject, data: bytes) -> None:
        """Queue an encoded message, replacing any earlier one about `subject`."""
        self.discard(subject)
        self._number += 1
        item = (0, -len(data), -self._number, subject)
        self._items[subject] = item
        self._data[subject] = data
        self.size += len(data)
        insort(self._order, item)

    def discard(self, subject: Subject) -> None:
        """Drop the queued message about `subject`, if any."""
        item = self._items.pop(subject, None)
        if item is not None:
            self.size -= len(self._data.pop(subject))
            del self._order[bisect_left(self._order, item)]

    def clear(self) -> None:
        """Drop all items."""
        self._items.clear()
        self._order.clear()
        self._data.clear()
        self.size = 0

    def fill(self, room: int, *, count: int, limit: int, copies: int = 1) -> list[bytes]:
        """Return items that together fit in `room` bytes, and count them as transmitted.

        Args:
            room: Bytes left in the packet.
            count: Maximum number of items.
            limit: Number of transmissions after which an item is dropped from the queue.
            copies: Number of members that this packet is sent to.
        """
        indexes: list[int] = []
        index = 0
        while index < len(self._order) and len(indexes) < count:
            sends = self._order[index][0]
            # Each tier is sorted by descending size, so the first item that fits is the largest.
            index = bisect_left(self._order, (sends, -room), index)
            if index == len(self._order) or self._order[index][0] != sends:
                continue
            indexes.append(index)
            room += self._order[index][1]
            index += 1
        return self._sent(indexes, limit, copies)

    def _sent(self, indexes: list[int], limit: int, copies: int) -> list[bytes]:
        items = [self._order[index] for index in indexes]
        for index in reversed(indexes):
            del self._order[index]
        out = []
        for sends, size, number, subject in items:
            out.append(self._data[subject])
            if sends + copies < limit:
                item = (sends + copies, size, number, subject)
                self._items[subject] = item
                insort(self._order, item)
            else:
                del self._items[subject]
                self.size -= len(self._data.pop(subject))
        return out

    def check(self) -> None:
        """Assert that the queue is sorted, has one item per subject, and has the right size."""
        assert self._order == sorted(self._items.values())
        assert list(self._data) == [s for s in self._data if s in self._items]
        assert len(self._data) == len(self._items)
        assert self.size == sum(map(len, self._data.values()))
        for _, size, _, subject in self._order:
            assert -size == len(self._data[subject])
