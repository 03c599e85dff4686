"""The queue of updates to piggyback on packets.

Each node sends an update a fixed number of times, then drops it from the queue.
With 3·ceil(log2(n + 1)) sends per node, an update reaches all members in 99.9 % of runs,
even at 20 % packet loss. Anti-entropy by digest repairs the rest.

    tier (sends so far)   0: [big … small]  1: [big … small]  …
                          └── the largest that still fits, fewest sends first ──▶ packet

The queue holds at most one item per subject, because a newer update replaces the older
one. So its size is bounded by the size of the member table. Items are never split.

Source: SWIM §4.1; memberlist, queue.go.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Sequence

from microos._base import limits

Subject = tuple[str, ...]
"""The subject of an item: ("member", node) or ("state", node, kind)."""

MESSAGES_MAX = limits.DATAGRAM_MESSAGES
HEADER_SIZE = 3
"""Bytes of a packet's MessagePack array header, for up to 65,535 items."""


def retransmit_limit(count: int, factor: int = 3) -> int:
    """Return how many times each node sends an item in a cluster of `count` members."""
    return factor * count.bit_length()


def pack(parts: Sequence[bytes]) -> bytes:
    """Return one MessagePack array of already encoded parts."""
    count = len(parts)
    assert 0 < count <= MESSAGES_MAX
    header = bytes([0x90 | count]) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return header + b"".join(parts)


class BroadcastQueue:
    """Updates still to be sent; those with the fewest sends come first."""

    def __init__(self) -> None:
        self._items: dict[Subject, tuple[int, int, int, Subject]] = {}
        self._order: list[tuple[int, int, int, Subject]] = []
        """(sends so far, -size, -number, subject), sorted."""
        self._data: dict[Subject, bytes] = {}
        self._number = 0
        self.size = 0
        """Bytes of all items."""

    def __len__(self) -> int:
        return len(self._order)

    @property
    def has_fresh(self) -> bool:
        """Whether the queue holds an item that was never sent."""
        return bool(self._order) and self._order[0][0] == 0

    def put(self, subject: Subject, data: bytes) -> None:
        """Queue an encoded message. It replaces the queued message about `subject`, if any."""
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
        """Return items that fit into `room` bytes together, and count them as sent.

        Args:
            room: Bytes left in the packet.
            count: Maximum number of items.
            limit: Number of sends after which an item leaves the queue.
            copies: Number of members that receive this packet.
        """
        indexes: list[int] = []
        index = 0
        while index < len(self._order) and len(indexes) < count:
            sends = self._order[index][0]
            # Items of a tier are ordered by descending size, so the first that fits is the largest.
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
        """Assert that there is one item per subject, in order, and that sizes add up."""
        assert self._order == sorted(self._items.values())
        assert list(self._data) == [s for s in self._data if s in self._items]
        assert len(self._data) == len(self._items)
        assert self.size == sum(map(len, self._data.values()))
        for _, size, _, subject in self._order:
            assert -size == len(self._data[subject])
