"""A node's in-memory entries, with slot digests, memory accounting and expiry.

    slots[slot][name] -> entry        name: bucket, a zero byte, key

When a value is deleted or expires, it is replaced with a tombstone. Without the tombstone, an older
write that arrives late would resurrect the key.

A tombstone can be purged once every owner of the slot has stored it. After the purge, the key is
protected from resurrection by the slot's *GC watermark*, which is the highest version of any
tombstone purged from that slot. If a key is absent, `replica.py` rejects writes to it with a
version at or below the watermark, because they may predate a delete.

When memory is low, *evictable* values are evicted in LRU order. Like an expired value, an evicted
value is replaced with a tombstone, so that readers never see an older value for the key.

A slot's digest is computed by hashing each entry's name and version, and XORing these hashes with a
hash of the watermark. Identical replicas therefore have identical digests. Updating the digest
takes about 0.3 µs per write.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import islice, takewhile
from typing import Any

from sortedcontainers import SortedList  # type: ignore[import-untyped]

from microos._base.encoding.hashing import xxh3
from microos._base.ordered_set import OrderedSet
from microos.ring.deadlines import DeadlineQueue
from microos.ring.entry import (
    EVICTABLE,
    FENCES_BUCKET,
    FLAGS_OFFSET,
    NO_EXPIRY,
    NO_VERSION,
    OVERHEAD_MAX,
    SEPARATOR,
    TOMBSTONE,
    VERSION_SIZE,
    cost_of,
    expire_if_due,
    expiry_of,
    is_evictable,
    is_newer,
    is_tombstone,
    name_of,
    to_tombstone,
)

TOMBSTONE_SHARE = 20
"""Tombstones are purged early once they use more than 1/20 of the memory limit (`anti_entropy.py`).
Deletes are allowed to exceed the memory limit by the same fraction.
"""

TOMBSTONE_RESERVE = 5
"""Eviction keeps 1/5 of the memory limit free for tombstones, because each evicted value is
replaced with a tombstone that is retained for a few seconds.
"""

FILL_SHARE = 10
"""While a replica is being filled, memory usage may exceed the limit by 1/10. Source replicas that
ran out of memory may each have rejected different writes, so the union of their entries can be
larger than the limit.
"""

INTERNAL_PREFIX = b"microos."
"""The start of the names in microos's internal buckets."""

SECOND_CHANCES_MAX = 10_000
"""How many values one eviction may pass over, which bounds it to some milliseconds."""


def watermark_name(slot: int) -> bytes:
    """Return the name of a slot's GC watermark. No key has it, because buckets have names."""
    return SEPARATOR + b"%d" % slot


class EntryStore:
    """The entries that one node stores.

    Args:
        size_max: The memory limit in bytes. Writes that would exceed it are rejected.
    """

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max
        self.size = 0
        """The memory accounted to all entries, in bytes."""
        self.tombstone_size = 0
        """The part of `size` that is accounted to tombstones."""
        self.tombstones: dict[int, int] = {}
        """The number of tombstones in each slot, omitting slots without any."""

        # The contents, by slot.
        self._gc_watermarks: dict[int, bytes] = {}
        self._slots: dict[int, dict[bytes, bytes]] = {}
        self._digests: dict[int, int] = {}

        # Indexes across all slots, for expiry, scans and eviction.
        self._expiries: DeadlineQueue[tuple[int, bytes]] = DeadlineQueue()
        self._names: Any = SortedList()
        """The names of all live values, excluding tombstones."""
        self._evictable: OrderedDict[bytes, int] = OrderedDict()
        """The slot of each evictable value by name, least recently used first."""
        self._internal_evictable = 0
        """How many of those are in microos's internal buckets."""
        self._peeked: OrderedSet[bytes] = OrderedSet()
        """The evictable values that `peek` has returned, and that are yet to be marked as used."""
        self.evicted = 0
        """The number of values evicted since startup."""

        self.watched: Container[bytes] = ()
        """The names of the keys that some node is watching. `StoreCore` sets this."""
        self.changed: OrderedSet[bytes] = OrderedSet()
        """The watched keys whose entries have changed. `StoreCore` drains this after reading it."""

        # While the store is mirrored (`mirror.py`), the driver sets these.
        self.unpublished: dict[bytes, int] | None = None
        """The slot of each name whose entry or GC watermark has changed since it was mirrored."""
        self.was_read_elsewhere: Callable[[bytes], bool] | None = None
        """Returns whether a value has been read from the mirror since the last call."""

    @property
    def deadline(self) -> float:
        """When the next entry expires, in seconds on the core's clock."""
        return self._expiries.deadline

    def __len__(self) -> int:
        return sum(len(slot) for slot in self._slots.values())

    @property
    def has_application_data(self) -> bool:
        """Whether the store holds any non-evictable value outside microos's internal buckets."""
        values = len(self._names) - self.count_values(INTERNAL_PREFIX)
        return values > len(self._evictable) - self._internal_evictable

    # Reading.

    def get(self, slot: int, name: bytes, now: int) -> bytes | None:
        """Return the entry, its tombstone if it has expired by `now` (in ms), or None.

        Threads: any.
        """
        entries = self._slots.get(slot)
        entry = None if entries is None else entries.get(name)
        if entry is None or entry[VERSION_SIZE:FLAGS_OFFSET] == NO_EXPIRY:
            return entry
        return expire_if_due(entry, now)

    def use(self, slot: int, name: bytes, now: int) -> bytes | None:
        """Like `get`, but also mark an evictable value as recently used."""
        entry = self.get(slot, name, now)
        if name in self._evictable and entry is not None and is_evictable(entry):
            self._evictable.move_to_end(name)
        return entry

    def peek(self, slot: int, name: bytes, now: int) -> bytes | None:
        """Like `use`, but it leaves the LRU list to `apply_peeks`. Threads: any."""
        entry = self.get(slot, name, now)
        if name in self._evictable:
            self._peeked.add(name)
        return entry

    def apply_peeks(self) -> None:
        """Mark the values that `peek` has returned as recently used."""
        peeked = self._peeked
        self._peeked = OrderedSet()
        for name in list(peeked):  # Another thread may be about to add one more.
            if name in self._evictable:
                self._evictable.move_to_end(name)

    def scan(self, prefix: bytes, after: bytes, count: int) -> list[bytes]:
        """Return up to `count` live key names that start with `prefix` and sort after `after`.

        The result is sorted and covers all slots. This takes O(log n + count) time.
        """
        # The prefix itself may be a name, whereas `after` has already been listed.
        starts_at_prefix = after < prefix
        names = self._names.irange(max(prefix, after), inclusive=(starts_at_prefix, True))
        return list(islice(takewhile(lambda name: name.startswith(prefix), names), count))

    def count_values(self, prefix: bytes = b"") -> int:
        """Count the values whose name has this ASCII prefix, in O(log n) time."""
        return int(self._names.bisect_left(prefix + b"\xff") - self._names.bisect_left(prefix))

    def digest(self, slot: int) -> int:
        """Return the slot's digest, which is the same on identical replicas."""
        return self._digests.get(slot, 0)

    def gc_watermark(self, slot: int) -> bytes:
        """Return the highest version among the tombstones purged from the slot."""
        return self._gc_watermarks.get(slot, NO_VERSION)

    def slots(self) -> tuple[int, ...]:
        """Return the slots that have entries."""
        return tuple(self._slots)

    def names(self, slot: int, after: bytes, count: int) -> list[bytes]:
        """Return up to `count` key names that sort after `after`. This sorts the entire slot."""
        ordered = sorted(self._slots.get(slot, ()))
        start = bisect_right(ordered, after) if after else 0
        return ordered[start : start + count]

    def entries(self, slot: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield a slot's (name, entry) pairs, sorted by name."""
        entries = self._slots.get(slot, {})
        for name in sorted(entries):
            yield name, entries[name]

    def entries_by_name(self, slot: int) -> Mapping[bytes, bytes]:
        """Return a slot's entries by name, without copying them."""
        return self._slots.get(slot, {})

    # Writing.

    def has_room(self, slot: int, name: bytes, entry: bytes) -> bool:
        """Return whether an entry fits in memory. Fences, and writes that free some, always do."""
        growth = cost_of(name, entry)
        stored = self._slots.get(slot, {}).get(name)
        if stored is not None:
            growth -= cost_of(name, stored)
        limit = self.size_max
        if is_tombstone(entry):
            limit += limit // TOMBSTONE_SHARE
        if growth <= 0 or self.size + growth <= limit:
            return True
        return name.startswith(name_of(FENCES_BUCKET, b""))

    def has_room_to_fill(self, name: bytes, entry: bytes) -> bool:
        """Return whether an entry fits within the raised memory limit for filling replicas."""
        return self.size + cost_of(name, entry) <= self.size_max + self.size_max // FILL_SHARE

    def make_room(self, slot: int, name: bytes, entry: bytes) -> bool:
        """Evict values if memory is short, and return whether the entry then fits."""
        if self._peeked:
            self.apply_peeks()
        size_limit = self.size_max - self.size_max // TOMBSTONE_RESERVE
        if self.size + len(name) + len(entry) + OVERHEAD_MAX <= size_limit:
            return True  # Far from the limit, the exact cost doesn't matter.
        if self._evictable and not is_tombstone(entry):
            self.evict(cost_of(name, entry), spared=0)
        return self.has_room(slot, name, entry)

    def evict(self, needed: int, *, spared: int) -> None:
        """Evict all but `spared` values, until `needed` more bytes leave the reserve free."""
        if self._peeked:
            self.apply_peeks()
        size_limit = self.size_max - self.size_max // TOMBSTONE_RESERVE - needed
        while len(self._evictable) > spared and self.size - self.tombstone_size > size_limit:
            oldest, oldest_slot = self._least_recently_used()
            self.apply(oldest_slot, oldest, to_tombstone(self._slots[oldest_slot][oldest]))
            self.evicted += 1

    def _least_recently_used(self) -> tuple[bytes, int]:
        """Return the name and slot of the value to evict.

        Reads from the mirror (`mirror.py`) bypass our LRU order, so a value that was read there
        moves to the back instead.
        """
        if self.was_read_elsewhere is not None:
            for _ in range(SECOND_CHANCES_MAX):
                oldest = next(iter(self._evictable))
                if not self.was_read_elsewhere(oldest):
                    break
                self._evictable.move_to_end(oldest)
        return next(iter(self._evictable.items()))

    def apply(self, slot: int, name: bytes, entry: bytes) -> bool:
        """Store an entry if it is newer than the current one, and return whether it was stored."""
        entries = self._slots.get(slot)
        if entries is None:
            entries = self._slots[slot] = {}
        stored = entries.get(name)
        if not is_newer(entry, stored):
            return False
        if name in self.watched:
            self.changed.add(name)
        if self.unpublished is not None:
            self.unpublished[name] = slot  # `Replica.peek` relies on this preceding the change.

        # Most writes overwrite a value that can neither expire nor be evicted with another such
        # value, which affects neither the indexes nor the timers. XORing the old entry's hash into
        # the digest for a second time removes it.
        if stored is not None and _are_plain(stored, entry):
            entries[name] = entry
            self._digests[slot] ^= _entry_hash(name, stored) ^ _entry_hash(name, entry)
            if len(entry) != len(stored):
                self.size += cost_of(name, entry) - cost_of(name, stored)
            return True

        # Take the old entry out of the accounts. The dictionary item is replaced in one step, so
        # that `peek` in another thread never finds the key missing.
        if stored is not None:
            self._uncharge(slot, name, stored)
        entries[name] = entry

        # Put the new entry into the accounts. This is the reverse of `_uncharge`.
        self._digests[slot] = self._digests.get(slot, 0) ^ _entry_hash(name, entry)
        cost = cost_of(name, entry)
        self.size += cost
        has_value = not is_tombstone(entry)
        if not has_value:
            self.tombstone_size += cost
            self.tombstones[slot] = self.tombstones.get(slot, 0) + 1
        if is_evictable(entry):
            self._evictable[name] = slot
            self._internal_evictable += name.startswith(INTERNAL_PREFIX)
        expiry_ms = expiry_of(entry)
        if expiry_ms != 0:  # An entry without a TTL needs no timer.
            self._expiries.add((slot, name), expiry_ms / 1000.0)

        # The name index only changes if the key appears or disappears.
        had_value = stored is not None and not is_tombstone(stored)
        if has_value and not had_value:
            self._names.add(name)
        elif had_value and not has_value:
            self._names.remove(name)
        return True

    def expire(self, now: float) -> int:
        """Replace the entries that have expired by `now` with tombstones, and return the count."""
        count = 0
        for slot, name in self._expiries.due(now):
            # The timer has fired, so the entry has expired even if `now` rounds down.
            entry = self._slots[slot][name]
            if self.apply(slot, name, expire_if_due(entry, now=expiry_of(entry))):
                count += 1
        return count

    def raise_gc_watermark(self, slot: int, version: bytes) -> bool:
        """Raise the slot's GC watermark to `version`, and return whether it changed."""
        before = self._gc_watermarks.get(slot)
        if version <= (before or NO_VERSION):
            return False
        self._gc_watermarks[slot] = version
        if self.unpublished is not None:
            self.unpublished[watermark_name(slot)] = slot
        digest = self._digests.get(slot, 0) ^ xxh3(version)
        if before is not None:
            digest ^= xxh3(before)  # XORing a hash for the second time removes it.
        self._digests[slot] = digest
        return True

    def purge(self, slot: int, tombstones: Iterable[tuple[bytes, bytes]]) -> None:
        """Remove tombstones, given as (name, version), and raise the GC watermark to cover them.

        Newer entries with the same names are unaffected.
        """
        entries = self._slots.get(slot, {})
        for name, version in tombstones:
            self.raise_gc_watermark(slot, version)
            entry = entries.get(name)
            if entry is not None and is_tombstone(entry) and entry[:VERSION_SIZE] == version:
                self._remove(slot, name, entry)

    def forget(self, slot: int, name: bytes) -> None:
        """Remove an entry, if it exists, without leaving a tombstone."""
        entry = self._slots.get(slot, {}).get(name)
        if entry is not None:
            self._remove(slot, name, entry)

    def drop(self, slot: int) -> int:
        """Remove all of a slot's entries without leaving tombstones, and return the count."""
        entries = list(self._slots.get(slot, {}).items())
        for name, entry in entries:
            self._remove(slot, name, entry)
        self._slots.pop(slot, None)
        return len(entries)

    def old_tombstones(self, slot: int, before: bytes) -> list[tuple[bytes, bytes]]:
        """Return the name and version of each tombstone in the slot that is older than `before`.

        This takes about 50 ns per entry in the slot.
        """
        return [
            (name, entry[:VERSION_SIZE])
            for name, entry in self._slots.get(slot, {}).items()
            if is_tombstone(entry) and entry[:VERSION_SIZE] < before
        ]

    def _remove(self, slot: int, name: bytes, entry: bytes) -> None:
        if self.unpublished is not None:
            self.unpublished[name] = slot
        self._uncharge(slot, name, entry)
        if not is_tombstone(entry):
            self._names.remove(name)
        entries = self._slots[slot]
        del entries[name]
        if name in self.watched:
            self.changed.add(name)
        if not entries:
            del self._slots[slot]

    def _uncharge(self, slot: int, name: bytes, entry: bytes) -> None:
        """Remove an entry's contribution to the digest, the size counters and the timers."""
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
            self._internal_evictable -= name.startswith(INTERNAL_PREFIX)
        expiry_ms = expiry_of(entry)
        if expiry_ms:
            self._expiries.remove((slot, name), expiry_ms / 1000.0)

    def check(self) -> None:
        """Recompute the sizes, digests, names and timers, and assert that they match."""
        size = 0
        tombstone_size = 0
        expiring = 0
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
                if expiry_of(entry):
                    expiring += 1
                digests[slot] = digests.get(slot, 0) ^ _entry_hash(name, entry)

        assert size == self.size
        assert tombstone_size == self.tombstone_size
        assert tombstones == self.tombstones
        assert sorted(names) == list(self._names)
        assert evictable == dict(self._evictable)
        assert self._internal_evictable == sum(
            each.startswith(INTERNAL_PREFIX) for each in evictable
        )
        # A slot that has been emptied may keep a digest of 0, so the keys needn't be equal.
        assert all(digests.get(slot, 0) == digest for slot, digest in self._digests.items())
        assert digests.keys() <= self._digests.keys()
        assert expiring == len(self._expiries)


def _are_plain(one: bytes, other: bytes) -> bool:
    """Return whether both entries are values that can neither expire nor be evicted."""
    if (one[FLAGS_OFFSET] | other[FLAGS_OFFSET]) & (TOMBSTONE | EVICTABLE):
        return False
    return one[VERSION_SIZE:FLAGS_OFFSET] == other[VERSION_SIZE:FLAGS_OFFSET] == NO_EXPIRY


def _entry_hash(name: bytes, entry: bytes) -> int:
    return xxh3(name, xxh3(entry[:VERSION_SIZE]))
