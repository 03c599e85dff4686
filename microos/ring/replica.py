"""The copies of one owner: their entries, whether they may vote, and the ballots promised.

A copy is *whole* once it has been filled from enough other copies.

| a copy of a slot | meaning | votes |
|---|---|---|
| synced | this node is a current owner, and the copy is whole | in current and in next |
| ready | this node is a next owner, and the copy is whole at this position | in next |
| neither | the copy is being filled | in next |

Ready copies are reported to the leader, which then settles the slot.

An owner always stores a plain write that is newer, even if the writer has another ring. Its answer
says whether the slot has changed since. If so, the writer repeats the write on the new ring.

An owner refuses a conditional write if it has promised a newer ballot, or if the slot has changed.
With versions as ballots, this is Paxos per key without a leader (Rystsov, "CASPaxos: Replicated
State Machines without logs", arXiv:1802.07000).

A value that is not above the slot's floor (`store.py`) is refused if its key has no entry. It may
be older than a delete whose tombstone has been purged. Entries pulled from a whole copy are exempt:
all owners had the tombstone before any of them purged it.
"""

from __future__ import annotations

from microos._base import limits
from microos.ring.entry import (
    HEAD,
    NO_VERSION,
    head_of,
    incoming,
    is_conditional,
    is_newer,
    is_tombstone,
    outgoing,
    stamp_of,
    version_of,
)
from microos.ring.messages import (
    Accept,
    Answer,
    AnyAnswer,
    AnyRequest,
    Code,
    Compare,
    Compared,
    Do,
    Entries,
    Fetch,
    Find,
    Forward,
    Found,
    Keep,
    Kept,
    List,
    Listing,
    Names,
    Poll,
    Prepare,
    Purge,
    Read,
    ReadMany,
    Watch,
    Write,
    WriteMany,
)
from microos.ring.ring import SLOTS, Owner, Ring, slot_set
from microos.ring.store import Store
from microos.ring.version_clock import VersionClock


class Replica:
    """The copies of one node."""

    def __init__(self, me: Owner, store: Store, stamps: VersionClock) -> None:
        self.me = me
        self.store = store
        self.stamps = stamps
        self.ring = Ring()
        self.synced: dict[int, None] = {}
        """Slots in which this copy votes as that of a current owner."""
        self._current_count = 0
        """How many slots have this node as a current owner."""
        self.ready: dict[int, None] = {}
        """Joint slots whose copy is whole for the next row, at their present position."""
        self._promises: dict[tuple[int, bytes], bytes] = {}
        self._promise_floor = NO_VERSION
        """Ballots up to this one are refused. It is the highest promise that was dropped to save
        memory."""

    # Changes of the ring.

    def change_ring(self, ring: Ring) -> list[int]:
        """Change to a newer ring; return the slots that have changed."""
        before = self.ring
        if ring.revision <= before.revision:
            return []
        changed = [s for s in range(SLOTS) if ring.positions[s] != before.positions[s]]
        for slot in changed:
            if self._still_votes(ring, slot):
                self.synced[slot] = None
            else:
                self.synced.pop(slot, None)
        for slot in changed:
            self.ready.pop(slot, None)
        if changed and self._promises:
            # Requests based on an earlier position are refused anyway.
            changed_slots = dict.fromkeys(changed)
            self._promises = {
                key: ballot for key, ballot in self._promises.items() if key[0] not in changed_slots
            }
        self.ring = ring
        self._current_count = sum(self.me in ring.current(slot) for slot in range(SLOTS))
        return changed

    def _still_votes(self, ring: Ring, slot: int) -> bool:
        """Return whether this copy of a changed slot is whole as that of a current owner.

        Within one ring epoch, an owner cannot leave a row and come back. Over several epochs it may
        have missed acknowledged writes, even if the row looks the same.
        """
        old, current = self.ring.chains[slot], ring.current(slot)
        if self.me not in current:
            return False
        if ring.number == 1:
            return True  # The first ring epoch: there were no writes before it.
        if not old or ring.number > self.ring.number + 1:
            return False
        if current == old[0]:
            return slot in self.synced
        return current == old[-1] and slot in self.ready

    def is_whole(self, slot: int) -> bool:
        """Return whether this copy needs no more entries from other owners."""
        chain = self.ring.chains[slot]
        if len(chain) == 2 and self.me in chain[1]:
            return slot in self.ready
        return slot in self.synced

    def mark_whole(self, slot: int) -> None:
        """Mark this copy as whole at the slot's present position."""
        chain = self.ring.chains[slot]
        if len(chain) == 2 and self.me in chain[1]:
            self.ready[slot] = None
        if self.me in chain[0]:
            self.synced[slot] = None

    # Requests.

    def serve(self, request: AnyRequest, now: float) -> AnyAnswer:
        """Answer one request. It never waits; the cost is that of the store.

        Args:
            now: On this core's clock [s].
        """
        self.stamps.observe(request.stamp, now)
        if request.boot != self.me.boot:
            return self._answer(Code.WRONG_BOOT, now)
        match request:
            case Read():
                return self._read(request, now)
            case ReadMany():
                return self._read_many(request, now)
            case WriteMany():
                return self._write_many(request, now)
            case Write():
                return self._write(request, now)
            case Prepare():
                return self._prepare(request, now)
            case Accept():
                return self._accept(request, now)
            case Compare():
                return self._compare(request, now)
            case List():
                return self._list(request, now)
            case Find():
                return self._find(request, now)
            case Fetch():
                return self._fetch(request, now)
            case Keep():
                return self._keep(request, now)
            case Purge():
                code = self.code_to_purge(request.slot, request.revision)
                if code == Code.OK:
                    self.store.purge(request.slot, request.names)
                return self._answer(code, now)
            case Do() | Forward() | Watch() | Poll():
                raise AssertionError("the core answers this request itself")

    def _answer(
        self, code: int, now: float, entry: bytes | None = None, promised: bytes = b""
    ) -> Answer:
        return Answer(code, self.ring.revision, self.stamps.peek(now), entry, promised)

    def _code(self, slot: int, revision: int) -> int:
        """Return which of sender and receiver has the older ring, if that matters for the slot."""
        ring = self.ring
        if ring.positions[slot] > revision:
            return Code.NEWER_SLOT
        return Code.BEHIND if revision > ring.revision else Code.OK

    def code_to_purge(self, slot: int, revision: int) -> int:
        """Return `Code.OK` if tombstones of the slot may be purged, otherwise why not.

        They must stay while a copy is being moved or filled. A new owner learns the floor when its
        copy is filled, and the floor must not rise after that.
        """
        code = self._code(slot, revision)
        return code if slot in self.synced else code | Code.UNSYNCED

    def _read(self, request: Read, now: float) -> Answer:
        slot, now_ms = request.slot, int(now * 1000.0)
        code = self._code(slot, request.revision)
        if slot not in self.synced:
            code |= Code.UNSYNCED
        entry = self.store.use(slot, request.name, now_ms)
        if entry is not None:
            entry = entry[:HEAD] if request.head_only else outgoing(entry, now_ms)
        return self._answer(code, now, entry)

    def _read_many(self, request: ReadMany, now: float) -> Found:
        ring, revision, stamp = self.ring, request.revision, self.stamps.peek(now)
        if revision > ring.revision:
            return Found(Code.BEHIND, ring.revision, stamp, (b"",) * len(request.names))
        store, synced, positions = self.store, self.synced, ring.positions
        now_ms = int(now * 1000.0)
        kept = [store.use(slot, name, now_ms) for slot, name in request.names]
        heads = tuple(
            [
                head_of(entry) if positions[slot] <= revision and slot in synced else b""
                for entry, (slot, _) in zip(kept, request.names, strict=True)
            ]
        )
        size = 0
        entries: list[bytes | None] = []
        for entry in kept[: request.entries]:
            size += len(entry or b"")
            if entries and size > limits.KV_PAGE_BYTES:
                break
            entries.append(None if entry is None else outgoing(entry, now_ms))
        return Found(Code.OK, ring.revision, stamp, heads, tuple(entries))

    def _find(self, request: Find, now: float) -> Names:
        ring, stamp = self.ring, self.stamps.peek(now)
        if ring.revision > request.revision:
            return Names(Code.NEWER_SLOT, ring.revision, stamp, (), b"")
        code = Code.BEHIND if request.revision > ring.revision else Code.OK
        unsynced = [slot for slot in ring.holdings.get(self.me, ()) if slot not in self.synced]
        names = self.store.find(request.prefix, request.after, limits.KV_PAGE_NAMES)
        partial = slot_set(unsynced) if unsynced else b""
        return Names(code, ring.revision, stamp, tuple(names), partial)

    def _write_many(self, request: WriteMany, now: float) -> Kept:
        ring, revision, positions = self.ring, request.revision, self.ring.positions
        codes = bytearray()
        for slot, name, entry in request.entries:
            refused = self.write_entry(slot, name, entry, now, honors_promise=False)
            code = Code.NEWER_SLOT if positions[slot] > revision else Code.OK
            codes.append(code if refused is None else code | refused[0])
        code = Code.BEHIND if revision > ring.revision else Code.OK
        if len(self.synced) < self._current_count:
            code |= Code.UNSYNCED
        return Kept(code, ring.revision, self.stamps.peek(now), bytes(codes))

    def _write(self, request: Write, now: float) -> Answer:
        slot, name = request.slot, request.name
        code = self._code(slot, request.revision)
        newer = self.write_entry(slot, name, request.entry, now, honors_promise=request.repair)
        if newer is None:
            return self._answer(code, now)
        return self._answer(code | newer[0], now, *newer[1:])

    def write_entry(
        self,
        slot: int,
        name: bytes,
        entry: bytes,
        now: float,
        *,
        honors_promise: bool,
        is_pulled: bool = False,
        is_fill: bool = False,
    ) -> tuple[int, bytes | None, bytes] | None:
        """Store a received entry if it is newer.

        Args:
            honors_promise: Whether to refuse a conditional entry below a promised ballot.
            is_pulled: Whether it was pulled from another copy. `slot_transfer.py` has then checked
                that it is not too old.
            is_fill: Whether this replica needs it to become whole, so that it may use the headroom.

        Returns:
            None if it is stored, or was already. Otherwise code, head of the newer entry, and
            promised ballot.
        """
        now_ms = int(now * 1000.0)
        kept = self.store.get(slot, name, now_ms)
        entry = incoming(entry, now_ms)
        if not is_newer(entry, kept):
            if version_of(kept) == version_of(entry):
                return None
            assert kept is not None
            return Code.NEWER_VERSION, kept[:HEAD], b""
        if kept is None and not is_pulled and self.is_too_old(slot, entry):
            return Code.TOO_OLD, None, b""
        if honors_promise and is_conditional(entry):
            promised = self._promised(slot, name)
            if promised > version_of(entry):
                return Code.REFUSED, None, promised
        has_room = self.store.make_room(slot, name, entry)
        if not (has_room or (is_fill and self.store.has_room_to_fill(name, entry))):
            return Code.FULL, None, b""
        self.store.apply(slot, name, entry)
        return None

    def is_too_old(self, slot: int, entry: bytes) -> bool:
        """Return whether an entry may have been deleted, if its key has no entry here."""
        return version_of(entry) <= self.store.floor(slot) and not is_tombstone(entry)

    # Conditional writes.

    def _prepare(self, request: Prepare, now: float) -> Answer:
        slot, name, ballot = request.slot, request.name, request.ballot
        code = self._code(slot, request.revision)
        if code:
            return self._answer(code, now)
        now_ms = int(now * 1000.0)
        entry = self.store.get(slot, name, now_ms)
        known = self.store.floor(slot) if entry is None else version_of(entry)
        highest = max(self._promised(slot, name), known)
        if ballot <= highest:
            return self._answer(Code.REFUSED, now, promised=highest)
        self._promise(slot, name, ballot)
        code = Code.OK if slot in self.synced else Code.UNSYNCED
        return self._answer(code, now, None if entry is None else outgoing(entry, now_ms))

    def _accept(self, request: Accept, now: float) -> Answer:
        slot, name = request.slot, request.name
        code = self._code(slot, request.revision)
        if code:
            return self._answer(code, now)
        ballot = version_of(request.entry)
        promised = self._promised(slot, name)
        if promised > ballot:
            return self._answer(Code.REFUSED, now, promised=promised)
        kept = self.store.get(slot, name, int(now * 1000.0))
        if kept is not None and is_conditional(kept) and version_of(kept) > ballot:
            return self._answer(Code.REFUSED, now, promised=version_of(kept))
        refused = self.write_entry(slot, name, request.entry, now, honors_promise=False)
        if refused is not None and refused[0] == Code.FULL:
            return self._answer(Code.FULL, now)
        if refused is not None and refused[0] == Code.TOO_OLD:
            return self._answer(Code.REFUSED, now, promised=self.store.floor(slot))
        # A newer plain write counts as later and hides this one, so this one is accepted as well.
        if promised == ballot:
            self._promises.pop((slot, name), None)
        return self._answer(Code.OK, now)

    def _promised(self, slot: int, name: bytes) -> bytes:
        return self._promises.get((slot, name), self._promise_floor)

    def _promise(self, slot: int, name: bytes, ballot: bytes) -> None:
        self._promises.pop((slot, name), None)
        if len(self._promises) >= limits.KV_PROMISES_MAX:
            oldest = next(iter(self._promises))
            self._promise_floor = max(self._promise_floor, self._promises.pop(oldest))
        self._promises[slot, name] = ballot

    # Anti-entropy.

    def _compare(self, request: Compare, now: float) -> Compared:
        equal: list[int] = []
        different: list[int] = []
        unsynced: list[int] = []
        for slot, digest in request.digests:
            if self._code(slot, request.revision) == Code.OK:
                (equal if self.store.digest(slot) == digest else different).append(slot)
                if slot not in self.synced:
                    unsynced.append(slot)
        revision, stamp = self.ring.revision, self.stamps.peek(now)
        code = Code.BEHIND if request.revision > revision else Code.OK
        return Compared(code, revision, stamp, tuple(equal), tuple(different), tuple(unsynced))

    def _list(self, request: List, now: float) -> Listing:
        slot, store = request.slot, self.store
        code = self._code(slot, request.revision)
        revision, stamp = self.ring.revision, self.stamps.peek(now)
        if code:
            return Listing(code, revision, stamp)
        if slot not in self.synced:
            code = Code.UNSYNCED
        floor = store.floor(slot)
        if store.digest(slot) == request.digest:
            return Listing(code, revision, stamp, equal=True, floor=floor)
        names = store.names(slot, request.after, limits.KV_PAGE_NAMES)
        now_ms = int(now * 1000.0)
        listed = tuple((name, version_of(store.get(slot, name, now_ms))) for name in names)
        last = len(names) < limits.KV_PAGE_NAMES
        return Listing(code, revision, stamp, False, listed, last, floor)

    def _fetch(self, request: Fetch, now: float) -> Entries:
        now_ms = int(now * 1000.0)
        found: list[tuple[bytes, bytes]] = []
        size = 0
        for name in request.names:
            entry = self.store.get(request.slot, name, now_ms)
            if entry is None:
                continue
            size += len(name) + len(entry)
            if found and size > limits.KV_PAGE_BYTES:
                break
            found.append((name, outgoing(entry, now_ms)))
        return Entries(0, self.ring.revision, self.stamps.peek(now), tuple(found))

    def _keep(self, request: Keep, now: float) -> Answer:
        """Store tombstones that every owner must have before they are purged."""
        code = self.code_to_purge(request.slot, request.revision)
        for name, entry in request.entries:
            refused = self.write_entry(request.slot, name, entry, now, honors_promise=True)
            if refused is not None and refused[0] != Code.NEWER_VERSION:
                code |= refused[0]
        return self._answer(code, now)

    def check(self) -> None:
        """Assert the invariants. Cost: O(entries)."""
        self.store.check()
        mine = self.ring.slots_of(self.me)
        assert self._current_count == sum(self.me in self.ring.chains[slot][0] for slot in mine)
        for slot in self.synced:
            assert self.me in self.ring.current(slot)
        for slot in self.ready:
            assert self.me in self.ring.next(slot)
        assert len(self._promises) <= limits.KV_PROMISES_MAX
        newest = max(
            (
                version_of(entry)
                for slot in self.store.slots()
                for _, entry in self.store.entries(slot)
            ),
            default=NO_VERSION,
        )
        assert stamp_of(newest) <= self.stamps.peek(0.0), "a write may get a version below this"
