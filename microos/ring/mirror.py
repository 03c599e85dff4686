"""The format of the *mirror*: a copy of an owner's entries in its data directory.

    a key's name             its entry, with the expiry on the owner's clock
    `watermark_name(slot)`   the slot's GC watermark
    `HEADER`                 a `MirrorHeader`, which is only there once the copy is complete
    `POSITION`               where the writes in place begin that the copy lacks, if there are any

`kv/_memory/mirror.py` keeps a sole owner's up to date. Other owners only write one when they stop.

Threads: any.
"""

from collections.abc import Iterator, Mapping
from typing import Annotated, NamedTuple

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.types import Revision
from microos.ring.entry import (
    CELERY_RESULTS,
    EXPIRY_MAX,
    NO_VERSION,
    SEPARATOR,
    as_evictable,
    is_newer,
    is_tombstone,
    name_of,
    shift_expiry,
    slot_of_name,
    stamp_of,
)
from microos.ring.ring import SLOT_SET_BYTES, SLOTS, ReplicaOwner, Ring, has_slot
from microos.ring.store import EntryStore, watermark_name

HEADER = SEPARATOR + b"header 2"
"""The number is the format's version. To any other version, the mirror looks incomplete."""

FORMAT_6_HEADER = SEPARATOR + b"header 1"
"""Where a mirror of format 6 has its header. Its entries are valid as they are."""

POSITION = SEPARATOR + b"journal"
"""Where a mirror names the open segment of its journal, in which workers write in place."""

BATCH_NAMES = 256
BATCH_BYTES = limits.MIB


class SavedReplicas(msgspec.Struct, frozen=True, array_like=True):
    """What an owner that shared the ring with others knew when it last wrote the header."""

    revision: Revision
    ring_epoch: int
    in_sync: Annotated[bytes, msgspec.Meta(min_length=SLOT_SET_BYTES, max_length=SLOT_SET_BYTES)]
    """A bit set of the slots whose replicas were in sync, as current or as next ones."""
    stamp: int
    """Its version clock, which no ballot that it has promised exceeds."""
    in_doubt: tuple[tuple[int, bytes], ...] = ()
    """The slot and name of each key that a fill had left in doubt (`promises.py`)."""
    perishable_floors: tuple[tuple[int, bytes], ...] = ()
    """The highest ballot that may have read a perishable value, for each slot that has one."""

    def is_in_sync(self, slot: int, ring: Ring) -> bool:
        """Return whether a replica still votes, given that it is a current one in `ring`."""
        # After several epochs, the owner may have left the slot and rejoined it. In between, the
        # others could have purged tombstones that it never saw.
        return has_slot(self.in_sync, slot) and ring.number <= self.ring_epoch + 1


class LoadedReplicas(NamedTuple):
    """The contents of a predecessor's mirror."""

    store: EntryStore
    saved: SavedReplicas | None
    """None if the predecessor was the sole owner, which has every write."""


class MirrorHeader(msgspec.Struct, frozen=True, array_like=True):
    """One instant on three of the owner's clocks (see `Clock`), and whether it has stopped."""

    timer: float
    now: float
    wall: float
    is_sealed: bool
    """Whether the owner has frozen its replicas, and so acknowledged nothing after this."""
    is_synced: bool = False
    """Whether the owner syncs each change before it acknowledges it. Absent before format 7."""
    replicas: SavedReplicas | None = None
    """None for a sole owner, whose mirror only counts if it is the `only_current_owner`."""


decode_header: Decoder[MirrorHeader] = Decoder(MirrorHeader)


def only_current_owner(ring: Ring) -> ReplicaOwner | None:
    """Return the only current owner of all slots, which therefore has every write, if any."""
    owners = ring.current(0)
    if len(owners) == 1 and all(ring.current(slot) == owners for slot in range(SLOTS)):
        return owners[0]
    return None


def changes_in(store: EntryStore) -> dict[bytes, bytes | None]:
    """Return the store's unpublished changes, with None for an entry that has been removed."""
    assert store.unpublished is not None
    changes: dict[bytes, bytes | None] = {}
    for name, slot in store.unpublished.items():
        if name.startswith(SEPARATOR):  # Only a `watermark_name` does.
            changes[name] = store.gc_watermark(slot)
        else:
            changes[name] = store.entries_by_name(slot).get(name)
    return changes


def contents_of(store: EntryStore) -> Iterator[dict[bytes, bytes]]:
    """Yield the values, tombstones and watermarks in batches. The store may change in between."""
    # A B-tree is built several times faster, and with fuller pages, in the order of its keys.
    last_name = b""
    while names := store.scan(b"", last_name, BATCH_NAMES):
        batch = {}
        size = 0
        for last_name in names:
            entry = store.entries_by_name(slot_of_name(last_name)).get(last_name)
            if entry is None:
                continue  # A faulty peer has put it into a slot in which no read would find it.
            batch[last_name] = entry
            size += len(entry)
            if size >= BATCH_BYTES:
                break
        yield batch

    for slot in list(store.tombstones):
        entries = store.entries_by_name(slot)
        yield {name: entry for name, entry in entries.items() if is_tombstone(entry)}

    slots = [slot for slot in range(SLOTS) if store.gc_watermark(slot) != NO_VERSION]
    yield {watermark_name(slot): store.gc_watermark(slot) for slot in slots}


def newest_stamp(store: EntryStore) -> int:
    """Return the highest timestamp among a store's entries and watermarks."""
    watermarks = [store.gc_watermark(slot) for slot in range(SLOTS)]
    entries = [max(store.entries_by_name(slot).values()) for slot in store.slots()]
    return stamp_of(max(watermarks + entries))


def fill(
    store: EntryStore, contents: Mapping[bytes, bytes], *, owner_now: float | None, now: float
) -> Iterator[None]:
    """Copy a mirror's entries and watermarks to a store that is not in use, yielding after each.

    Each entry gets its final form before the next one is read. Reading them all first would take
    twice the memory, and the former owner may have had none to spare.

    Args:
        owner_now: What the former owner's clock would read at `now`. If that is unknown,
            everything with a TTL expires.
    """
    shift_ms = -EXPIRY_MAX if owner_now is None else int((now - owner_now) * 1000.0)
    now_ms = int(now * 1000.0)
    watermark_slots = {watermark_name(slot): slot for slot in range(SLOTS)}
    results = name_of(CELERY_RESULTS, b"")
    for name, saved in contents.items():
        if name in watermark_slots:
            store.raise_gc_watermark(watermark_slots[name], saved)
        elif name not in (HEADER, FORMAT_6_HEADER, POSITION):
            slot = slot_of_name(name)
            entry = shift_expiry(saved, shift_ms, now_ms)
            if name.startswith(results):
                entry = as_evictable(entry)
            if not is_newer(entry, store.entries_by_name(slot).get(name)):
                continue  # The journal has replaced it, so nothing should give way to it.
            # If the limit has been lowered, cached values give way. All others are kept regardless.
            if not store.has_room(slot, name, entry):
                store.make_room(slot, name, entry)
            store.apply(slot, name, entry)
        yield
