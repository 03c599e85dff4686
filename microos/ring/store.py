"""The entries of one node in memory, with their digests, sizes and expiry.

    slots[slot][name] -> entry        name: bucket, a zero byte, key

A deleted or expired value leaves a tombstone. Otherwise an older copy that arrives late would bring
the value back.

A tombstone is purged once every owner of the slot has it. From then on the slot's *floor* replaces
it: the highest version of any tombstone purged from the slot. A value that is not above the floor
may have been deleted, if its key has no entry. `replica.py` refuses such values.

When memory is short, the least recently used *evictable* values are removed. Each leaves a
tombstone, like a value that expires. So no reader finds an older value in its place.

The digest of a slot is the XOR of a hash of (name, version) of all its entries and a hash of its
floor. Equal copies have equal digests. An update of the digest takes 0.3 µs per write.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator
from itertools import islice, takewhile
from typing import Any

from sortedcontainers import SortedList  # type: ignore[import-untyped]

from microos._base.deadlines import DeadlineQueue
from microos._base.hashing import xxh3
from microos.ring.entry import (
    FLAGS_OFFSET,
    NO_EXPIRY,
    NO_VERSION,
    VERSION_SIZE,
    expire_if_due,
    expiry_of,
    is_evictable,
    is_newer,
    is_tombstone,
    to_tombstone,
)

TOMBSTONE_SHARE = 20
"""Tombstones above this fraction of the memory limit (one part in 20) are purged early
(`anti_entropy.py`). Deletes may exceed the limit by the same fraction."""

ENTRY_OVERHEAD = 112
"""Measured size of the dictionary slot and the hash of one entry, and of its place in the sorted
names [bytes]."""

EVICTABLE_OVERHEAD = 160
"""Measured size of the place of an evictable value in the order of use [bytes]."""

TOMBSTONE_RESERVE = 5
"""Evictable values leave this fraction of the memory (one part in 5) to tombstones. Each evicted
value becomes one for some seconds."""

FILL_SHARE = 10
"""A replica that is being filled may exceed the memory limit by this fraction (one part in 10).
Full replicas differ in the writes that they rejected, so their union is larger than the limit."""

SEPARATOR = b"\0"


def name_of(bucket: str, key: bytes) -> bytes:
    """Return the name of a key in the store, unique over all buckets."""
    return bucket.encode() + SEPARATOR + key


def cost_of(name: bytes, entry: bytes) -> int:
    """Return the memory charged for an entry [bytes], slightly more than it takes."""
    size = ENTRY_OVERHEAD + (33 + len(name) + 15 & ~15) + (33 + len(entry) + 15 & ~15)
    return size + EVICTABLE_OVERHEAD if is_evictable(entry) else size


class EntryStore:
    """The entries of one node.

    Args:
        size_max: Memory limit for all entries [bytes]. Writes that would exceed it are refused.
    """

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max
        self.size = 0
        """Memory charged for all entries [bytes]."""
        self.tombstone_size = 0
        """Memory charged for tombstones alone [bytes]."""
        self.tombstones: dict[int, int] = {}
        """The number of tombstones of each slot that has any."""
        self._gc_watermarks: dict[int, bytes] = {}
        self._slots: dict[int, dict[bytes, bytes]] = {}
        self._digests: dict[int, int] = {}
        self._ends: DeadlineQueue[tuple[int, bytes]] = DeadlineQueue()
        self._names: Any = SortedList()
        """The names of all values, without tombstones."""
        self._evictable: OrderedDict[bytes, int] = OrderedDict()
        """The slots of all evictable values by name, least recently used first."""
        self.evicted = 0
        """How many values were evicted since the start."""
        self.watched: Container[bytes] = ()
        self.changed: dict[bytes, None] = {}
        """The watched names whose entries have changed. The reader clears it."""

    @property
    def deadline(self) -> float:
        """When the next entry expires, on the core's clock [s]."""
        return self._ends.deadline

    def __len__(self) -> int:
        return sum(len(slot) for slot in self._slots.values())

    @property
    def has_application_data(self) -> bool:
        """Whether any value is neither evictable nor in a bucket of microos itself."""
        own = self._names.bisect_left(b"microos/") - self._names.bisect_left(b"microos.")
        return bool(len(self._names) > len(self._evictable) + own)

    # Reading.

    def get(self, slot: int, name: bytes, now: int) -> bytes | None:
        """Return the entry, or its tombstone if it has expired at `now` [ms]; None if there is
        none."""
        entries = self._slots.get(slot)
        entry = None if entries is None else entries.get(name)
        if entry is None or entry[VERSION_SIZE:FLAGS_OFFSET] == NO_EXPIRY:
            return entry
        return expire_if_due(entry, now)

    def use(self, slot: int, name: bytes, now: int) -> bytes | None:
        """Return the same as `get`, and count it as a use of an evictable value."""
        entry = self.get(slot, name, now)
        if name in self._evictable and entry is not None and is_evictable(entry):
            self._evictable.move_to_end(name)
        return entry

    def find(self, prefix: bytes, after: bytes, count: int) -> list[bytes]:
        """Return up to `count` names of values in all slots, sorted: those after `after` that begin
        with `prefix`.

        Cost:
            O(log n + count).
        """
        names = self._names.irange(max(prefix, after), inclusive=(after < prefix, True))
        return list(islice(takewhile(lambda name: name.startswith(prefix), names), count))

    def count_values(self, prefix: bytes = b"") -> int:
        """Return how many values have a name with this ASCII prefix. Cost: O(log n)."""
        return int(self._names.bisect_left(prefix + b"\xff") - self._names.bisect_left(prefix))

    def digest(self, slot: int) -> int:
        """Return the digest of the slot: equal copies have equal digests."""
        return self._digests.get(slot, 0)

    def gc_watermark(self, slot: int) -> bytes:
        """Return the highest version of any tombstone purged from the slot."""
        return self._gc_watermarks.get(slot, NO_VERSION)

    def slots(self) -> tuple[int, ...]:
        """Return the slots that have entries."""
        return tuple(self._slots)

    def names(self, slot: int, after: bytes, count: int) -> list[bytes]:
        """Return up to `count` names after `after`, sorted.

        Cost:
            O(k log k) for k names in the slot.
        """
        ordered = sorted(self._slots.get(slot, ()))
        start = bisect_right(ordered, after) if after else 0
        return ordered[start : start + count]

    def entries(self, slot: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield (name, entry) of a slot, sorted by name."""
        entries = self._slots.get(slot, {})
        for name in sorted(entries):
            yield name, entries[name]

    # Writing.

    def has_room(self, slot: int, name: bytes, entry: bytes) -> bool:
        """Return whether there is memory for an entry. Writes that free memory always fit."""
        stored = self._slots.get(slot, {}).get(name)
        more = cost_of(name, entry) - (0 if stored is None else cost_of(name, stored))
        limit = self.size_max
        if is_tombstone(entry):
            limit += limit // TOMBSTONE_SHARE
        return more <= 0 or self.size + more <= limit

    def has_room_to_fill(self, name: bytes, entry: bytes) -> bool:
        """Return whether an entry fits into the headroom for filling replicas."""
        return self.size + cost_of(name, entry) <= self.size_max + self.size_max // FILL_SHARE

    def make_room(self, slot: int, name: bytes, entry: bytes) -> bool:
        """Evict values if the memory is short; return whether there is memory for an entry."""
        if self._evictable and not is_tombstone(entry):
            size_limit = self.size_max - self.size_max // TOMBSTONE_RESERVE - cost_of(name, entry)
            while self._evictable and self.size - self.tombstone_size > size_limit:
                oldest, oldest_slot = next(iter(self._evictable.items()))
                self.apply(oldest_slot, oldest, to_tombstone(self._slots[oldest_slot][oldest]))
                self.evicted += 1
        return self.has_room(slot, name, entry)

    def apply(self, slot: int, name: bytes, entry: bytes) -> bool:
        """Store an entry if it is newer than the present one; return whether it is."""
        entries = self._slots.get(slot)
        if entries is None:
            entries = self._slots[slot] = {}
        stored = entries.get(name)
        if not is_newer(entry, stored):
            return False
        if stored is not None:
            self._uncharge(slot, name, stored)
        entries[name] = entry
        self._digests[slot] = self._digests.get(slot, 0) ^ _entry_hash(name, entry)
        cost = cost_of(name, entry)
        self.size += cost
        had_value = stored is not None and not is_tombstone(stored)
        if is_tombstone(entry):
            self.tombstone_size += cost
            self.tombstones[slot] = self.tombstones.get(slot, 0) + 1
            if had_value:
                self._names.remove(name)
        elif not had_value:
            self._names.add(name)
        if is_evictable(entry):
            self._evictable[name] = slot
        end = expiry_of(entry)
        if end:
            self._ends.add((slot, name), end / 1000.0)
        if name in self.watched:
            self.changed[name] = None
        return True

    def expire(self, now: float) -> int:
        """Replace all entries that have expired at `now` [s] by tombstones; return how many."""
        count = 0
        for slot, name in self._ends.due(now):
            # The timer has fired, so the entry has expired, even if `now` rounds to less.
            entry = self._slots[slot][name]
            count += self.apply(slot, name, expire_if_due(entry, expiry_of(entry)))
        return count

    def raise_gc_watermark(self, slot: int, version: bytes) -> bool:
        """Raise the slot's floor to `version`; return whether it was lower."""
        before = self._gc_watermarks.get(slot)
        if version <= (before or NO_VERSION):
            return False
        self._gc_watermarks[slot] = version
        replaced = 0 if before is None else xxh3(before)
        self._digests[slot] = self._digests.get(slot, 0) ^ xxh3(version) ^ replaced
        return True

    def purge(self, slot: int, tombstones: Iterable[tuple[bytes, bytes]]) -> None:
        """Remove tombstones, given as (name, version), and raise the slot's floor in their place.

        A newer entry with the same name stays.
        """
        entries = self._slots.get(slot, {})
        for name, version in tombstones:
            self.raise_gc_watermark(slot, version)
            entry = entries.get(name)
            if entry is not None and is_tombstone(entry) and entry[:VERSION_SIZE] == version:
                self._remove(slot, name, entry)

    def forget(self, slot: int, name: bytes) -> None:
        """Remove an entry, if there is one, without a tombstone."""
        entry = self._slots.get(slot, {}).get(name)
        if entry is not None:
            self._remove(slot, name, entry)

    def drop(self, slot: int) -> int:
        """Remove all entries of a slot, without tombstones, and return how many there were."""
        entries = list(self._slots.get(slot, {}).items())
        for name, entry in entries:
            self._remove(slot, name, entry)
        self._slots.pop(slot, None)
        return len(entries)

    def old_tombstones(self, slot: int, before: bytes) -> list[tuple[bytes, bytes]]:
        """Return (name, version) of the slot's tombstones below a version.

        Cost:
            50 ns for each entry of the slot.
        """
        return [
            (name, entry[:VERSION_SIZE])
            for name, entry in self._slots.get(slot, {}).items()
            if is_tombstone(entry) and entry[:VERSION_SIZE] < before
        ]

    def _remove(self, slot: int, name: bytes, entry: bytes) -> None:
        self._uncharge(slot, name, entry)
        if not is_tombstone(entry):
            self._names.remove(name)
        entries = self._slots[slot]
        del entries[name]
        if name in self.watched:
            self.changed[name] = None
        if not entries:
            del self._slots[slot]

    def _uncharge(self, slot: int, name: bytes, entry: bytes) -> None:
        """Subtract an entry from digest, sizes and timers."""
        self._digests[slot] ^= _entry_hash(name, entry)
        cost = cost_of(name, entry)
        self.size -= cost
        if is_tombstone(entry):
            self.tombstone_size -= cost
            self.tombstones[slot] -= 1
            if not self.tombstones[slot]:
                del self.tombstones[slot]
        if is_evictable(entry):
            self._evictable.pop(name, None)
        end = expiry_of(entry)
        if end:
            self._ends.remove((slot, name), end / 1000.0)

    def check(self) -> None:
        """Assert that sizes, digests, names and timers equal a recount. Cost: O(entries)."""
        size = ends = tombstone_size = 0
        names: list[bytes] = []
        evictable: dict[bytes, int] = {}
        tombstones: dict[int, int] = {}
        digests = {slot: xxh3(gc_watermark) for slot, gc_watermark in self._gc_watermarks.items()}
        for slot, entries in self._slots.items():
            for name, entry in entries.items():
                size += cost_of(name, entry)
                if is_tombstone(entry):
                    tombstone_size += cost_of(name, entry)
                    tombstones[slot] = tombstones.get(slot, 0) + 1
                else:
                    names.append(name)
                if is_evictable(entry):
                    evictable[name] = slot
                ends += bool(expiry_of(entry))
                digests[slot] = digests.get(slot, 0) ^ _entry_hash(name, entry)
        assert size == self.size
        assert tombstone_size == self.tombstone_size
        assert tombstones == self.tombstones
        assert sorted(names) == list(self._names)
        assert evictable == dict(self._evictable)
        assert all(digests.get(slot, 0) == found for slot, found in self._digests.items())
        assert digests.keys() <= self._digests.keys()
        assert ends == len(self._ends)


def _entry_hash(name: bytes, entry: bytes) -> int:
    return xxh3(name, xxh3(entry[:VERSION_SIZE]))
