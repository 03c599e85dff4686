"""The replicas that owners save when the whole ring stops, and their merge at the next start.

A saved replica is frozen: its owner acknowledges nothing after saving it. It can therefore act as
a source in the same way as a running one (`anti_entropy.py`), and any N - W + 1 of a slot's current
owners together have every acknowledged write. The ring in the Raft log names those owners by their
boot IDs, so files from any other run never match it.

A file holds a CRC-32 (4 bytes, little-endian), followed by a `SavedReplicas` in MessagePack.
"""

from collections.abc import Iterator

import msgspec

from microos._base.codec import Decoder, encode
from microos._base.hashing import crc32
from microos.errors import RemoteProtocolError
from microos.ring.entry import EXPIRY_MAX, is_newer, shift_expiries
from microos.ring.quorum import sources_needed
from microos.ring.replica import Replica
from microos.ring.ring import SLOTS, ReplicaOwner, Ring
from microos.ring.store import EntryStore

CHECKSUM_SIZE = 4


class SavedSlot(msgspec.Struct, frozen=True, array_like=True):
    """One replica that was in sync."""

    slot: int
    digest: int
    gc_watermark: bytes
    entries: msgspec.Raw
    """The entries by name. They stay encoded, because most replicas duplicate another one."""


class SavedReplicas(msgspec.Struct, frozen=True, array_like=True):
    """The contents of one owner's file."""

    owner: ReplicaOwner
    expected: tuple[ReplicaOwner, ...]
    """The owners that should have saved their replicas too, unless they crashed."""
    wall: float
    """When the replicas were saved, in Unix time."""
    now: float
    """The same instant on the owner's clock, which the entries' expiry times refer to."""
    stamp: int
    """The owner's version clock."""
    slots: list[SavedSlot]


class UnusableReplicasError(Exception):
    """The saved replicas may lack a write or a delete. The message says why."""


_decode_replicas: Decoder[SavedReplicas] = Decoder(SavedReplicas)
_decode_entries: Decoder[dict[bytes, bytes]] = Decoder(dict[bytes, bytes])


def current_owners(ring: Ring) -> set[ReplicaOwner]:
    """Return the owners that are in any slot's current replica set, and not known to be dead."""
    owners = {owner for slot in range(SLOTS) for owner in ring.current(slot)}
    return owners - ring.decommissioned.keys()


def freeze(replica: Replica, now: float, wall: float) -> list[bytes]:
    """Make a replica reject all further requests, and return the parts of its file."""
    replica.is_frozen = True
    store = replica.store
    slots = [
        SavedSlot(
            slot,
            store.digest(slot),
            store.gc_watermark(slot),
            msgspec.Raw(msgspec.msgpack.encode(store.entries_by_name(slot))),
        )
        for slot in sorted({*replica.synced, *replica.ready})
    ]
    expected = tuple(sorted(current_owners(replica.ring)))
    stamp = replica.stamps.peek(now)
    content = encode(SavedReplicas(replica.me, expected, wall, now, stamp, slots))
    return [crc32(content).to_bytes(CHECKSUM_SIZE, "little"), content]


class ReplicaMerge:
    """Builds one store from the files of a ring's owners.

    Args:
        ring: The latest ring, whose current owners are the only ones that count.
        size_max: The store's memory limit. It isn't enforced here, because the keys of several
            owners may exceed it until they have spread again.
        now: The node's clock, in seconds.
        wall: The Unix time at the same instant.
    """

    def __init__(self, ring: Ring, size_max: int, now: float, wall: float) -> None:
        self.ring = ring
        self.store = EntryStore(size_max)
        self.stamp = 0
        """The highest version clock among the owners."""
        self.has_clock_gone_back = False
        """Whether the downtime is unknown, in which case all values with a TTL have expired."""
        self._now = now
        self._wall = wall
        self._saved: set[ReplicaOwner] = set()
        self._expected: set[ReplicaOwner] = set()
        self._digests: list[list[int]] = [[] for _ in range(SLOTS)]
        """The digests of each slot's saved replicas."""
        self._entries: dict[int, dict[bytes, bytes]] = {}

    def add(self, name: str, data: bytes) -> Iterator[None]:
        """Merge a file, yielding after each slot so that the caller can run other tasks.

        Raises:
            UnusableReplicasError: If the file is damaged.
        """
        saved = _decode_file(name, data)
        if saved.owner not in self.ring.holdings or saved.owner in self._saved:
            return  # The file is from another run, or is a duplicate.
        self._saved.add(saved.owner)
        self._expected.update(saved.expected)
        self.stamp = max(self.stamp, saved.stamp)

        # Move the expiry times from the owner's clock to ours. Only the wall clock can tell how
        # much time has passed in between.
        downtime = self._wall - saved.wall
        if downtime < 0.0:
            self.has_clock_gone_back = True
            shift_ms = -EXPIRY_MAX  # This expires everything that has a TTL.
        else:
            shift_ms = int((self._now - saved.now - downtime) * 1000.0)

        # Replicas with equal digests are identical, so only the first of them has to be merged.
        for replica in saved.slots:
            if saved.owner not in self.ring.current(replica.slot):
                continue  # Only a slot's current owners count as sources.
            digests = self._digests[replica.slot]
            is_duplicate = replica.digest in digests
            digests.append(replica.digest)  # A duplicate needs no merging, but counts as a source.
            if not is_duplicate:
                self._merge(replica, shift_ms)
                yield

    def _merge(self, replica: SavedSlot, shift_ms: int) -> None:
        self.store.raise_gc_watermark(replica.slot, replica.gc_watermark)
        entries = _decode_entries(bytes(replica.entries))
        shift_expiries(entries, shift_ms, int(self._now * 1000.0))
        for name, entry in self._entries.get(replica.slot, {}).items():
            if is_newer(entry, entries.get(name)):
                entries[name] = entry
        self._entries[replica.slot] = entries

    def finish(self) -> Iterator[None]:
        """Fill `store`, yielding after each slot.

        Raises:
            UnusableReplicasError: Unless the files have every write that was acknowledged.
        """
        if not self._saved:
            raise UnusableReplicasError("the save didn't finish, or the ring has changed since")
        # Two replicas of three would do for quorum writes, but not for those at level `one`.
        if missing := (self._expected - self._saved) & self.ring.holdings.keys():
            raise UnusableReplicasError(
                f"{len(missing)} of the {len(self._expected)} workers exited without saving theirs"
            )
        for slot in range(SLOTS):
            if len(self._digests[slot]) < sources_needed(len(self.ring.current(slot))):
                raise UnusableReplicasError(f"too few replicas of slot {slot} were saved")
        return self.store.load(self._entries)


def _decode_file(name: str, data: bytes) -> SavedReplicas:
    content = memoryview(data)[CHECKSUM_SIZE:]
    if data[:CHECKSUM_SIZE] != crc32(content).to_bytes(CHECKSUM_SIZE, "little"):
        raise UnusableReplicasError(f"the file {name} is damaged (checksum mismatch)")
    try:
        return _decode_replicas(content)
    except RemoteProtocolError as error:
        raise UnusableReplicasError(f"the file {name} has an unknown format: {error}") from error
