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

from bisect import bisect_left, insort
from collections.abc import Sequence
from typing import NamedTuple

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
    if count < 16:
        header = bytes([0x90 | count])  # MessagePack's "fixarray".
    else:
        header = b"\xdc" + count.to_bytes(2, "big")  # MessagePack's "array 16".
    return header + b"".join(parts)


class _Item(NamedTuple):
    """A queued update's sort key: least transmitted first, then largest, then newest."""

    transmissions: int
    minus_size: int
    minus_number: int
    subject: Subject


class BroadcastQueue:
    """Pending broadcasts, least transmitted first."""

    def __init__(self) -> None:
        self._items: dict[Subject, _Item] = {}
        self._order: list[_Item] = []
        """The same items, sorted."""
        self._data: dict[Subject, bytes] = {}
        self._number = 0
        self.size = 0
        """Total size of the queued items, in bytes."""

    def __len__(self) -> int:
        return len(self._order)

    @property
    def has_fresh(self) -> bool:
        """Whether the queue holds an item that has never been sent."""
        return bool(self._order) and self._order[0].transmissions == 0

    def put(self, subject: Subject, data: bytes) -> None:
        """Queue an encoded message, replacing any earlier one about `subject`."""
        self.discard(subject)
        self._number += 1
        item = _Item(0, -len(data), -self._number, subject)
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
            tier = self._order[index].transmissions
            # Each tier is sorted by descending size, so the first item that fits is the largest.
            index = bisect_left(self._order, (tier, -room), lo=index)
            if index == len(self._order):
                break
            item = self._order[index]
            if item.transmissions != tier:
                continue  # Nothing fits in that tier, and we are now at the start of the next.
            indexes.append(index)
            room -= len(self._data[item.subject])
            index += 1
        return self._transmit(indexes, limit, copies)

    def _transmit(self, indexes: list[int], limit: int, copies: int) -> list[bytes]:
        """Return the messages at `indexes`, and move each to a higher tier or drop it."""
        # Take them all out before putting any back, which would shift the other indexes.
        items = [self._order[index] for index in indexes]
        for index in reversed(indexes):
            del self._order[index]

        messages = []
        for transmissions, minus_size, minus_number, subject in items:
            messages.append(self._data[subject])
            if transmissions + copies < limit:
                item = _Item(transmissions + copies, minus_size, minus_number, subject)
                self._items[subject] = item
                insort(self._order, item)
            else:
                del self._items[subject]
                self.size -= len(self._data.pop(subject))
        return messages

    def check(self) -> None:
        """Assert that the queue is sorted, has one item per subject, and has the right size."""
        assert self._order == sorted(self._items.values())
        assert self._data.keys() == self._items.keys()
        assert self.size == sum(map(len, self._data.values()))
        for item in self._order:
            assert -item.minus_size == len(self._data[item.subject])
