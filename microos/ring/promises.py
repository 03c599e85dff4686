"""What a replica has promised to conditional writes, and which entries that rules out.

A conditional write reads a key from a quorum, and then replaces what it found. Any write that got
between the two steps would be overwritten unseen. So each replica of that quorum promises to *vote*
for nothing below the write's ballot, and a write takes effect only with the votes of a quorum. The
rule is the same for a put, whose version is its ballot, and for a read repair.

A replica that already stores a newer entry still votes, as if the two had arrived in order. It must
therefore respect even the promises whose writes have long been completed. We can't keep a record
for every key, so older promises survive only as upper bounds:

| the promise | is kept as | and rules out |
|---|---|---|
| is an *open promise*: nothing is accepted yet | a `Promise` for its key | everything below it |
| has been closed by an accepted entry | the slot's `highest` | what is below the stored entry too |
| was open, but its slot has too many | the slot's *floor* | everything below it, for all keys |

An upper bound may refuse a vote needlessly. That is safe, and only costs the write another round
(`late_put.py`). A write that is newer than its key's entry and races with nothing is never refused
because of `highest`, however busy the slot's other keys are.

Promises outlive changes of the ring, because a put keeps its version when it is sent to the new
owners. Those inherit the open promises and the floor while they are filled (`slot_transfer.py`).

There are two changes below a promise that a replica can't refuse. The ballot's owner has overlooked
them and may yet succeed, so the replica reports the key as *in doubt*, and only a Paxos round can
read it:

- A value expires or is evicted. If the promise is no longer open, the slot's perishable floor
  stands in for it, and all tombstones below that are in doubt.
- A fill brings an entry that some of its sources lack. It may be an acknowledged write whose other
  copies are out of reach, or one that those sources would refuse.

Source: the acceptor in Lamport, "Paxos Made Simple" (2001), §2.2.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from collections.abc import Mapping

import msgspec

from microos._base import limits
from microos.ring.entry import NO_VERSION, is_tombstone, version_of

SLOT_PROMISES_MAX = limits.KV_PROMISES_MAX // limits.RING_SLOTS
"""The number of open promises in one slot, beyond which the oldest one raises its floor."""


class Promise(msgspec.Struct, frozen=True, gc=False):
    """An open promise for one key."""

    ballot: bytes
    is_perishable: bool
    """Whether the ballot's owner may have read a value that can expire or be evicted."""


class Promises:
    """The promises of one node's replicas."""

    def __init__(self) -> None:
        self.open: dict[int, dict[bytes, Promise]] = {}
        """The open promises of each slot that has any, by name, oldest first."""
        self.highest: dict[int, bytes] = {}
        """For each slot, an upper bound on all ballots. Nothing above it is ever refused."""
        self._floors: dict[int, bytes] = {}
        self.perishable_floors: dict[int, bytes] = {}
        """For each slot that has any, the highest perishable promise that its floor includes."""
        self.doubts: dict[int, dict[bytes, bytes]] = {}
        """For each slot in which a fill has left doubts, the version that ends each one, by name.

        Removing anything replaces the whole dictionary, so that other threads can notice it.
        """

    def floor(self, slot: int) -> bytes:
        """Return the ballot that counts as promised for every key of the slot."""
        return self._floors.get(slot, NO_VERSION)

    def open_ballot(self, slot: int, name: bytes) -> bytes:
        """Return the ballot of the key's open promise, or `NO_VERSION` if it has none."""
        promise = self.open.get(slot, _NO_PROMISES).get(name)
        return NO_VERSION if promise is None else promise.ballot

    def promised(self, slot: int, name: bytes) -> bytes:
        """Return the ballot below which the key must not get a new entry."""
        floor = self._floors.get(slot, NO_VERSION)
        return max(self.open_ballot(slot, name), floor) if slot in self.open else floor

    def is_in_doubt(self, slot: int, name: bytes, entry: bytes | None) -> bool:
        """Return whether the key's entry, or its absence, mustn't count as a vote in a read.

        Threads: any.
        """
        doubts = self.doubts.get(slot)
        if doubts is not None and version_of(entry) < doubts.get(name, NO_VERSION):
            return True
        floor = self.perishable_floors.get(slot)
        if floor and entry is not None and is_tombstone(entry) and version_of(entry) < floor:
            return True
        promise = self.open.get(slot, _NO_PROMISES).get(name)
        if promise is None or not promise.is_perishable:
            return False
        return entry is None or (is_tombstone(entry) and version_of(entry) < promise.ballot)

    @property
    def has_lasting_doubts(self) -> bool:
        """Whether a key can be in doubt even though its slot has no open promise."""
        return bool(self.doubts or self.perishable_floors)

    def has_any(self, slot: int) -> bool:
        """Return whether a new owner of the slot has anything to inherit."""
        return slot in self.open or slot in self._floors

    def make(self, slot: int, name: bytes, promise: Promise) -> None:
        """Replace the key's open promise, if it has one, with a higher one."""
        promises = self.open.setdefault(slot, {})
        promises.pop(name, None)  # This keeps the oldest promise first.
        if len(promises) >= SLOT_PROMISES_MAX:
            # A promise must never be broken, so the evicted one now applies to the whole slot.
            oldest = promises.pop(next(iter(promises)))
            self.raise_floor(slot, oldest.ballot, is_perishable=oldest.is_perishable)
        promises[name] = promise
        self.raise_highest(slot, promise.ballot)

    def close(self, slot: int, name: bytes, ballot: bytes) -> None:
        """Drop the key's open promise, now that it has an entry of at least this ballot."""
        self.raise_highest(slot, ballot)
        promises = self.open.get(slot)
        if promises is not None and name in promises and promises[name].ballot <= ballot:
            del promises[name]
            if not promises:
                del self.open[slot]

    def doubt(self, slot: int, name: bytes, version: bytes) -> None:
        """Put a key in doubt if its entry, which not all sources have, is below a promise."""
        promised = self.promised(slot, name)
        if version < promised:
            self.doubts.setdefault(slot, {})[name] = promised

    def keep_doubts(self, slot: int, remaining: dict[bytes, bytes]) -> None:
        """Drop all of a slot's doubts but these, and move the slot behind the others."""
        doubts = dict(self.doubts)
        del doubts[slot]
        if remaining:
            doubts[slot] = remaining
        self.doubts = doubts

    def raise_highest(self, slot: int, ballot: bytes) -> None:
        """Note that ballots up to this one may have been used for any key of the slot."""
        if ballot > self.highest.get(slot, NO_VERSION):
            self.highest[slot] = ballot

    def raise_floor(self, slot: int, ballot: bytes, *, is_perishable: bool = False) -> None:
        """Promise a ballot for every key of the slot."""
        if is_perishable and ballot > self.perishable_floors.get(slot, NO_VERSION):
            self.perishable_floors[slot] = ballot
        if ballot > self.floor(slot):
            self._floors[slot] = ballot
            self.raise_highest(slot, ballot)

    def highest_perishable(self) -> dict[int, bytes]:
        """Return the perishable floors that the slots would have without any open promises."""
        floors = dict(self.perishable_floors)
        for slot, promises in self.open.items():
            for promise in promises.values():
                if promise.is_perishable:
                    floors[slot] = max(promise.ballot, floors.get(slot, NO_VERSION))
        return floors

    def forget(self, slot: int) -> None:
        """Drop the promises of a slot in which this node no longer votes."""
        self.open.pop(slot, None)
        self.highest.pop(slot, None)
        self._floors.pop(slot, None)
        self.perishable_floors.pop(slot, None)
        if slot in self.doubts:
            self.keep_doubts(slot, {})

    def check(self) -> None:
        """Assert all invariants."""
        for slot, promises in self.open.items():
            assert 0 < len(promises) <= SLOT_PROMISES_MAX
            assert all(promise.ballot <= self.highest[slot] for promise in promises.values())
        assert all(floor <= self.highest[slot] for slot, floor in self._floors.items())
        assert all(self.doubts.values())


_NO_PROMISES: Mapping[bytes, Promise] = {}
