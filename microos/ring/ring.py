"""The ring as one node sees it: each key belongs to a slot, and each slot has owners.

    key ──xxh3, seed of its bucket──▶ slot 0..1023 ──▶ chain of one row or of two

             current          next                 position
    slot 0   a b c            ·        settled     revision of the command that last
    slot 1   a b c            a b d    joint       changed this slot
    slot 2   ·                ·        before the first ring epoch

A row lists the owners of a slot, best first. An owner is a *boot* of a node: a restarted process
has lost its memory, so it is a new owner. While a slot is joint, an operation needs a quorum in
each row of its chain (`quorum.py`).

`Ring` is an immutable snapshot, replaced as a whole. `epochs.py` contains the replicated state
behind it and the commands that change it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from microos._base import limits
from microos._base.hashing import xxh3
from microos._base.types import BootId, Incarnation, NodeId, Revision

SLOTS = limits.RING_SLOTS
"""The number of slots. It never changes during the life of a cluster."""

SLOT_SET_BYTES = SLOTS // 8
"""Size of a bit set with one bit for each slot."""


class ReplicaOwner(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """One process that keeps copies: a node and its boot."""

    node_id: NodeId
    boot: BootId

    def __str__(self) -> str:
        return self.node_id


class RingMember(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One node that takes part in a ring epoch."""

    node_id: NodeId
    boot: BootId
    weight: int = 1
    """Its share of the copies, relative to other members. 1..`limits.RING_WEIGHT_MAX`."""
    zone: str = ""
    """Failure domain. The copies of a slot are spread over zones."""
    incarnation: Incarnation = Incarnation(0)
    """A gossip incarnation of this boot. Of two boots of a node, the newer one has the higher
    incarnation."""
    region: str = ""
    """The region that the zone names. Empty if it names none."""

    @property
    def owner(self) -> ReplicaOwner:
        return ReplicaOwner(self.node_id, self.boot)


ReplicaSet = tuple[ReplicaOwner, ...]
"""The owners of a slot, best first, each once."""

ReplicaSets = tuple[ReplicaSet, ...]
"""The current row and, while the slot is joint, the next row. Empty before the first ring epoch."""


# Keys to slots.


def seed_of(bucket: str) -> int:
    """Return the seed for hashing a bucket's keys. Compute it once for each bucket handle."""
    return xxh3(bucket.encode())


def slot_of(seed: int, key: bytes) -> int:
    """Return the slot of a stored key. Cost: 0.1 µs."""
    return xxh3(key, seed) & SLOTS - 1


# Sets of slots: slot s is bit s % 8 of byte s // 8.


def slot_set(slots: Iterable[int]) -> bytes:
    """Return the slots as a bit set."""
    bits = 0
    for slot in slots:
        bits |= 1 << slot
    return bits.to_bytes(SLOT_SET_BYTES, "little")


def slots_in(found: bytes) -> Iterator[int]:
    """Yield the slots of a bit set in ascending order."""
    bits = int.from_bytes(found, "little")
    while bits:
        low = bits & -bits
        yield low.bit_length() - 1
        bits ^= low


# The snapshot.


class Ring(msgspec.Struct, frozen=True):
    """The ring at one revision, created by `RingState.ring`. All lookups are O(1)."""

    revision: Revision = Revision(0)
    """Revision of the last ring command that changed something; 0: none has."""
    number: int = 0
    """The newest ring epoch; 0 before the first."""
    members: tuple[RingMember, ...] = ()
    """The members of the newest ring epoch, sorted by node."""
    replica_sets: tuple[ReplicaSets, ...] = ((),) * SLOTS
    all_owners: tuple[ReplicaSet, ...] = ((),) * SLOTS
    """The owners in both rows of each slot, each once, current owners first."""
    positions: tuple[Revision, ...] = (Revision(0),) * SLOTS
    """For each slot, the revision of the command that last changed it; 0: none has."""
    decommissioned: Mapping[ReplicaOwner, object] = msgspec.field(default_factory=dict)
    """Owners in some chain that are proven dead, with the proof."""
    holdings: Mapping[ReplicaOwner, tuple[int, ...]] = msgspec.field(default_factory=dict)
    """The slots of each owner, ascending."""
    paused: str = ""
    """Why no changes are proposed at present; empty if the ring is not paused."""

    def current(self, slot: int) -> ReplicaSet:
        """Return the current owners; empty before the first ring epoch."""
        replica_sets = self.replica_sets[slot]
        return replica_sets[0] if replica_sets else ()

    def next(self, slot: int) -> ReplicaSet:
        """Return the next owners; empty while the slot is settled."""
        replica_sets = self.replica_sets[slot]
        return replica_sets[1] if len(replica_sets) == 2 else ()

    def slots_of(self, owner: ReplicaOwner) -> tuple[int, ...]:
        """Return the slots whose chain contains this owner, ascending."""
        return self.holdings.get(owner, ())

    def under_replicated(self, in_sync: Mapping[ReplicaOwner, int]) -> int:
        """Return how many slots may lack a whole copy on a living owner.

        An owner counts only if it has reported whole copies in the newest ring epoch. A node that
        died before that epoch cannot have done so. So the result is right even before its death is
        detected.

        Args:
            whole: For each living process, the newest ring epoch in which all its copies were
                whole.

        Cost:
            0.05 ms.
        """
        if not self.number:
            return SLOTS
        lacking = {
            slot for slot, replica_sets in enumerate(self.replica_sets) if len(replica_sets) != 1
        }
        for owner, slots in self.holdings.items():
            if in_sync.get(owner, 0) < self.number:
                lacking.update(slots)
        return len(lacking)

    def check(self) -> None:
        """Assert all invariants. Cost: O(slots)."""
        assert len(self.replica_sets) == len(self.all_owners) == len(self.positions) == SLOTS
        holdings: dict[ReplicaOwner, list[int]] = {}
        for slot, replica_sets in enumerate(self.replica_sets):
            assert len(replica_sets) <= 2
            assert bool(replica_sets) == bool(self.number)
            assert all(
                replica_set and len(replica_set) == len({*replica_set}) <= limits.RING_REPLICAS
                for replica_set in replica_sets
            )
            assert len(replica_sets) < 2 or replica_sets[0] != replica_sets[1]
            assert self.all_owners[slot] == distinct_owners(replica_sets)
            assert bool(replica_sets) == (self.positions[slot] > 0)
            assert self.positions[slot] <= self.revision
            for owner in self.all_owners[slot]:
                holdings.setdefault(owner, []).append(slot)
        assert {owner: tuple(slots) for owner, slots in holdings.items()} == self.holdings
        assert all(owner in holdings for owner in self.decommissioned)


def distinct_owners(replica_sets: Sequence[ReplicaSet]) -> ReplicaSet:
    """Return the owners of all rows, each once, in order of appearance."""
    if len(replica_sets) == 1:
        return replica_sets[0]
    return tuple(dict.fromkeys(owner for replica_set in replica_sets for owner in replica_set))
