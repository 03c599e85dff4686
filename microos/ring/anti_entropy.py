"""Anti-entropy: fill new copies, compare copies, hand over unowned slots, purge tombstones.

    fill       a copy of an owned slot is not whole: compare it with the sources, and pull the
               differences; it is whole once enough sources are counted
    compare    at intervals, compare all slots shared with one other owner; pull differences
    hand over  this node no longer owns a slot: write to the owners what they lack, then drop it
    purge      remove tombstones that are old enough, once *every* owner has them

A source counts if its copy is synced and it knows this position of the slot. Any M sources have all
writes that were acknowledged before (M + W > N). A later write is answered that the slot has
changed, and is repeated at the new owners.

A copy also takes over the floor of each source (`store.py`). An entry that is not above the floor,
and that no whole source has, may be older than a purged tombstone. It is dropped when the copy
becomes whole. If a later source has a higher floor, the fill begins again.

The age at which tombstones are purged depends on memory:

- Normally it is `tombstone_window`. A purge raises the floor. Writes at level `one` below the floor
  are then lost, if a partition has kept them from the other owners.
- While tombstones exceed their share of the memory, it is `drop_grace`, in which writes in flight
  end. The more memory they take, the shorter it is.

Correctness does not depend on these times.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable
from math import inf

import msgspec

from microos._base import limits
from microos._base.backoff import jittered
from microos._base.hlc import COUNTER_BITS
from microos.ring.entry import version_bytes
from microos.ring.messages import AnyRingResponse, CompareDigestsRequest, CompareDigestsResponse
from microos.ring.quorum import sources_needed
from microos.ring.ring import ReplicaOwner
from microos.ring.slot_transfer import (
    AntiEntropyContext,
    SlotHandover,
    SlotPull,
    SlotTransfer,
    TombstonePurge,
)
from microos.ring.store import TOMBSTONE_SHARE
from microos.settings import KvSettings

TRANSFERS_MIN, TRANSFERS_MAX = 4, 64
"""Bounds on the number of concurrent slot transfers."""

PAGES_IN_FLIGHT = 16
"""Transfers are pipelined up to this many full pages. Small slots then don't each cost a round trip
in sequence, while large ones neither flood a slow link nor monopolize the event loop."""

FULL_RETRY = 2.0
"""Seconds before a node that ran out of memory tries to fill its replicas again."""

FILL_RETRY = 0.1
"""Pause before sources that could not be counted are asked again [s]."""

EXTRA_SOURCES_WAIT = 2.0
"""How long a fill waits for more sources than it needs [s]. A write that only one owner has
acknowledged may be lost with that owner, but must not be lost because the slot moves."""

TRANSFER_BURST = 0.1
"""How far fetches may run ahead of the transfer rate [s]."""

PURGE_INTERVAL = 0.25
"""Time between two searches for tombstones to purge [s]."""

PURGE_SLOTS, PURGE_SLOTS_MAX = 16, 64
"""Slots in each search: normally, and while tombstones exceed their share; up to four times as many
if they exceed it by far. A search takes 50 ns for each entry of a slot."""

LEAVING_GRACE = 0.2
"""How long a leaving node keeps a slot that it no longer owns [s]."""


class ReplicaFill(msgspec.Struct):
    """The progress of one copy that is not whole."""

    position: int
    since: float
    unconfirmed: dict[bytes, None]
    """Names of entries here that are not above the floor and that no whole source has listed
    yet."""
    counted: dict[ReplicaOwner, None] = {}
    """Whole sources whose entries are all here."""
    merged: dict[ReplicaOwner, None] = {}
    """Sources whose entries are all here, whether or not they are whole."""


class AntiEntropy:
    """Keeps the copies of one node whole and up to date."""

    def __init__(self, context: AntiEntropyContext, settings: KvSettings, now: float) -> None:
        self.context = context
        self.replica = context.replica
        self._settings = settings
        self._drop_grace = settings.drop_grace
        """How long this node keeps a slot that it no longer owns [s]."""
        self._fills: dict[int, ReplicaFill] = {}
        self._comparing: dict[ReplicaOwner, None] = {}
        """Owners that have not answered a comparison yet."""
        self._transfers: deque[SlotTransfer] = deque()
        """Transfers that have not begun."""
        self._busy_slots: dict[int, None] = {}
        """Slots whose transfer is waiting or running."""
        self._running = 0
        self._foreign: dict[int, float] = {}
        """Stored slots that this node does not own, and when they may be dropped [s]."""
        self._drop_at = inf
        self._last_compared = context.replica.me
        """The owner that this node has compared its copies with last."""
        self._purging: dict[int, None] = {}
        """Slots whose owners are being asked to purge."""
        self._last_searched = -1
        """The slot that was searched last for tombstones to purge."""
        self._fill_at = inf
        self._compare_at = now + self._compare_delay()
        self._purge_at = now + PURGE_INTERVAL
        self._rate_limit_until = now
        """When everything fetched so far would have arrived at the transfer rate [s]."""
        self._throttled: deque[SlotPull] = deque()
        """Transfers that wait until the transfer rate allows a fetch."""
        self._page_load = 1.0
        """The decaying peak of the work per request, in full pages."""
        self._full_at = -inf
        """When a fill last ran out of memory."""
        self._out_of_memory_slots: dict[int, None] = {}
        """Slots whose fill has run out of memory."""
        self.bytes_pulled = 0
        self.entries_filled = 0
        """How many entries fills have stored, as a measure of progress."""

    @property
    def deadline(self) -> float:
        fetch_at = self._rate_limit_until - TRANSFER_BURST if self._throttled else inf
        purge_at = self._purge_at if self.replica.store.tombstones else inf
        return min(self._fill_at, self._compare_at, purge_at, self._drop_at, fetch_at)

    @property
    def filling(self) -> int:
        """How many copies are not whole."""
        return len(self._fills)

    @property
    def is_full(self) -> bool:
        """Whether a replica can't be filled for lack of memory."""
        return bool(self._out_of_memory_slots)

    @property
    def foreign(self) -> int:
        """How many slots are stored that this node does not own."""
        return len(self._foreign)

    def has_live_source(self) -> bool:
        """Return whether any fill still lacks the entries of a source that is up."""
        return any(
            owner not in fill.merged and self.context.is_up(owner)
            for slot, fill in self._fills.items()
            for owner in self._sources(slot)
        )

    def is_beyond_repair(self, slot: int) -> bool:
        """Return whether a slot can't move until dead owners return or are declared gone.

        If this node is filling the slot, it must also have the entries of all other sources.
        """
        ring, fill = self.replica.ring, self._fills.get(slot)
        if len(ring.replica_sets[slot]) == 1:
            return False
        members = [member.owner for member in ring.members]
        current = ring.current(slot)
        sources = [owner for owner in current if owner not in ring.decommissioned]
        reachable = [owner for owner in sources if owner in members or self.context.is_up(owner)]
        return len(reachable) < min(sources_needed(len(current)), len(sources)) and (
            fill is None or all(o in fill.merged or o == self.replica.me for o in reachable)
        )

    def shorten_grace(self, now: float) -> None:
        """Hand over unowned slots without the usual grace period, because this node is leaving."""
        if self._drop_grace > LEAVING_GRACE:
            self._drop_grace = LEAVING_GRACE
            self._foreign.clear()
            self._update_foreign(now)

    # Events.

    def ring_changed(self, changed: Iterable[int], now: float) -> None:
        """Process a change of the ring in these slots."""
        replica = self.replica
        for slot in changed:
            self._fills.pop(slot, None)
            self._out_of_memory_slots.pop(slot, None)
            if replica.ring.replica_sets[slot] and self._needs_fill(slot):
                self._fills[slot] = ReplicaFill(
                    replica.ring.positions[slot], now, self._unconfirmed_names(slot)
                )
        self._update_foreign(now)
        for slot in list(self._fills):
            self._check_fill(slot, now)
        if self._fills:
            self._fill_at = min(self._fill_at, now)

    def _needs_fill(self, slot: int) -> bool:
        """Return whether the copy is not whole and this node stays an owner."""
        replica_sets = self.replica.ring.replica_sets[slot]
        return self.replica.me in replica_sets[-1] and not self.replica.is_in_sync(slot)

    def _unconfirmed_names(self, slot: int) -> dict[bytes, None]:
        """Return the names of entries that may have been deleted while this node was no owner."""
        replica = self.replica
        if slot in replica.synced:
            return {}
        entries = replica.store.entries(slot)
        return dict.fromkeys(name for name, entry in entries if replica.is_too_old(slot, entry))

    def raise_gc_watermark(self, slot: int, gc_watermark: bytes) -> None:
        """Take over the floor of another copy."""
        fill = self._fills.get(slot)
        if self.replica.store.raise_gc_watermark(slot, gc_watermark) and fill is not None:
            # Entries between the old and the new floor are in doubt now. The sources counted so far
            # have not confirmed them.
            fill.counted.clear()
            fill.merged.clear()
            fill.unconfirmed = self._unconfirmed_names(slot)

    def require_confirmation(self, slot: int, name: bytes) -> bool:
        """Keep an entry only if a source confirms it; return False if this copy votes already."""
        fill = self._fills.get(slot)
        if fill is None or slot in self.replica.synced:
            return False
        fill.unconfirmed[name] = None
        return True

    def _update_foreign(self, now: float) -> None:
        """Find the stored slots that this node does not own, and set when they may be dropped."""
        all_owners, me = self.replica.ring.all_owners, self.replica.me
        grace = now + self._drop_grace
        stored_slots = self.replica.store.slots()
        self._foreign = {
            s: self._foreign.get(s, grace) for s in stored_slots if me not in all_owners[s]
        }
        self._drop_at = min(self._foreign.values(), default=inf)

    def wake(self, now: float) -> None:
        """Do what is due."""
        while self._throttled and now >= self._rate_limit_until - TRANSFER_BURST:
            self._throttled.popleft().fetch(now)
        if now >= self._fill_at:
            self._fill_at = inf
            self._compare_with_sources(now)
        if now >= self._compare_at:
            self._compare_at = now + self._compare_delay()
            self._compare_with_next()
            self._update_foreign(now)
        if now >= self._drop_at:
            self._update_foreign(now)
            for slot, drop_at in list(self._foreign.items()):
                if now >= drop_at:
                    self._foreign[slot] = now + self._drop_grace
                    self._begin_handover(slot)
            self._drop_at = min(self._foreign.values(), default=inf)
        if now >= self._purge_at:
            self._purge_at = now + PURGE_INTERVAL
            self._purge_some(now)

    # Filling.

    def _sources(self, slot: int) -> list[ReplicaOwner]:
        """Return the other owners from which this copy is filled."""
        ring, me = self.replica.ring, self.replica.me
        return [o for o in ring.current(slot) if o != me and o not in ring.decommissioned]

    def _check_fill(self, slot: int, now: float) -> None:
        """Mark the copy as whole if it has the entries of enough sources."""
        fill = self._fills.get(slot)
        if fill is None:
            return
        ring, me = self.replica.ring, self.replica.me
        current = ring.current(slot)
        live = [owner for owner in current if owner not in ring.decommissioned]
        missing = [o for o in live if o != me and o not in fill.counted]
        is_own_source = me in live and slot in self.replica.synced
        if not is_own_source and me in live and len(ring.replica_sets[slot]) == 1:
            live.remove(me)  # This copy itself must be filled, so it is no source.
        needed = min(sources_needed(len(current)), len(live))
        # If all living sources are merged, there are no more entries, even if no source is whole.
        enough = len(fill.counted) + is_own_source >= needed
        if not enough and any(o not in fill.merged for o in missing):
            return
        late = now >= fill.since + EXTRA_SOURCES_WAIT
        if not late and any(self.context.is_up(owner) for owner in missing):
            return
        del self._fills[slot]
        self._out_of_memory_slots.pop(slot, None)
        if enough:
            self._drop_unconfirmed(slot, fill)
        self.replica.mark_in_sync(slot)

    def _drop_unconfirmed(self, slot: int, fill: ReplicaFill) -> None:
        """Drop entries that no source has, unless they have been written again since."""
        store = self.replica.store
        for name in fill.unconfirmed:
            entry = store.get(slot, name, 0)
            if entry is not None and self.replica.is_too_old(slot, entry):
                store.forget(slot, name)

    def _compare_with_sources(self, now: float) -> None:
        """Compare every copy that is not whole with the sources that it still lacks."""
        digests_by_owner: dict[ReplicaOwner, dict[int, int]] = {}
        is_backing_off = now < self._full_at + FULL_RETRY
        for slot, fill in self._fills.items():
            if slot in self._busy_slots or (is_backing_off and slot in self._out_of_memory_slots):
                continue
            digest = self.replica.store.digest(slot)
            for owner in self._sources(slot):
                busy = owner in fill.merged or owner in self._comparing
                if not busy and self.context.is_up(owner):
                    digests_by_owner.setdefault(owner, {})[slot] = digest
        for owner, digests in digests_by_owner.items():
            self._compare(owner, digests)
        if self._fills:
            self._fill_at = min(self._fill_at, now + FILL_RETRY)
            for slot in list(self._fills):
                self._check_fill(slot, now)

    def _compare(self, owner: ReplicaOwner, digests: dict[int, int]) -> None:
        self._comparing[owner] = None
        revision, stamp = self.replica.ring.revision, self.context.stamp()
        self.context.send_background_request(
            self, owner, CompareDigestsRequest(owner.boot, revision, stamp, tuple(digests.items()))
        )

    def on_response(
        self, owner: ReplicaOwner, response: AnyRingResponse | None, now: float
    ) -> None:
        """Process the answer to a comparison."""
        self._comparing.pop(owner, None)
        if not isinstance(response, CompareDigestsResponse):
            return
        unsynced = dict.fromkeys(response.unsynced)
        for slot in response.equal:
            if slot not in unsynced:
                self.confirm(slot, None)
            self.count_source(slot, owner, response.revision, slot not in unsynced, now)
        for slot in response.different:
            self._pull(slot, owner)
        self._begin_transfers()
        if self._fills:
            self._fill_at = min(self._fill_at, now + FILL_RETRY)

    def count_source(
        self, slot: int, owner: ReplicaOwner, revision: int, synced: bool, now: float
    ) -> None:
        """Count an owner whose entries are all here, as of a ring revision.

        Args:
            synced: Whether its copy is whole, so that it counts as a source.
        """
        fill = self._fills.get(slot)
        if fill is not None and revision >= fill.position and owner in self._sources(slot):
            fill.merged[owner] = None
            if synced:
                fill.counted[owner] = None
            self._check_fill(slot, now)

    def confirm(self, slot: int, names: Iterable[bytes] | None) -> None:
        """Record that a whole source has entries with these names; None: with all names."""
        fill = self._fills.get(slot)
        if fill is None:
            return
        if names is None:
            fill.unconfirmed.clear()
        else:
            for name in names:
                fill.unconfirmed.pop(name, None)

    def is_filling(self, slot: int) -> bool:
        return slot in self._fills

    def filled(self, slot: int, stored: int, is_full: bool, now: float) -> None:
        """Record how many entries of a page a fill has stored, and whether some didn't fit."""
        self.entries_filled += stored
        if is_full:
            self._out_of_memory_slots[slot] = None
            self._full_at = now

    def _measure_page(self, entries: int, size: int) -> None:
        load = max(entries / limits.KV_PAGE_NAMES, size / limits.KV_PAGE_BYTES)
        self._page_load = max(load, 0.9 * self._page_load, PAGES_IN_FLIGHT / TRANSFERS_MAX)

    def _begin_transfers(self) -> None:
        window = max(TRANSFERS_MIN, int(PAGES_IN_FLIGHT / self._page_load))
        while self._transfers and self._running < window:
            self._running += 1
            self._transfers.popleft().list_names()

    def transfer_ended(self, transfer: SlotTransfer, now: float) -> None:
        """Remove a finished transfer and begin the next."""
        self._running -= 1
        self._busy_slots.pop(transfer.slot, None)
        self._begin_transfers()
        if self._fills and not self._transfers:
            self._fill_at = min(self._fill_at, now)

    def may_fetch(self, transfer: SlotPull, now: float) -> bool:
        """Return whether a page may be fetched now. If not, `transfer.fetch` is called later.

        A full page is charged at the request; `fetched` corrects the charge.
        """
        if now < self._rate_limit_until - TRANSFER_BURST:
            self._throttled.append(transfer)
            return False
        pause = limits.KV_PAGE_BYTES / self._settings.transfer_rate
        self._rate_limit_until = max(self._rate_limit_until, now) + pause
        return True

    def fetched(self, entries: int, size: int) -> None:
        """Record a page's number of entries and its size in bytes; both 0 if it didn't arrive."""
        if entries:
            self._measure_page(entries, size)
        self._rate_limit_until += (size - limits.KV_PAGE_BYTES) / self._settings.transfer_rate
        self.bytes_pulled += size

    # Comparing.

    def _compare_delay(self) -> float:
        """Return the time until the next comparison [s], with a jitter of ± 25 %."""
        return jittered(self._settings.compare_interval, (0.75, 1.25), self.context.random)

    def exchange_clocks(self) -> None:
        """Contact the other owners, so that `transit.py` can time their first writes.

        Only the owners of the first ring need this. Later ones make contact to fill their replicas.
        """
        ring, me = self.replica.ring, self.replica.me
        if ring.number == 1 and me in ring.holdings:
            for owner in ring.holdings:
                if owner != me:
                    self._compare(owner, {})

    def _compare_with_next(self) -> None:
        """Compare all settled slots shared with one other owner; each owner has its turn."""
        ring, me, replica = self.replica.ring, self.replica.me, self.replica
        shared: dict[ReplicaOwner, list[int]] = {}
        for slot in ring.slots_of(me):
            if slot in replica.synced and len(ring.replica_sets[slot]) == 1:
                for owner in ring.replica_sets[slot][0]:
                    shared.setdefault(owner, []).append(slot)
        owners = sorted(owner for owner in shared if owner != me and self.context.is_up(owner))
        if not owners:
            return
        owner = next((o for o in owners if o > self._last_compared), owners[0])
        self._last_compared = owner
        if owner not in self._comparing:
            self._compare(owner, {slot: replica.store.digest(slot) for slot in shared[owner]})

    def pull_different(self, owner: ReplicaOwner, slots: Iterable[int]) -> None:
        """Pull slots that another owner has found to be different: its copy may be newer."""
        ring = self.replica.ring
        for slot in slots:
            if (
                slot in self.replica.synced
                and len(ring.replica_sets[slot]) == 1
                and owner in ring.replica_sets[slot][0]
            ):
                self._pull(slot, owner)
        self._begin_transfers()

    def _pull(self, slot: int, owner: ReplicaOwner) -> None:
        if slot not in self._busy_slots and self.replica.me in self.replica.ring.all_owners[slot]:
            self._busy_slots[slot] = None
            self._transfers.append(SlotPull(self, slot, owner))

    # Handing over.

    def _begin_handover(self, slot: int) -> None:
        """Begin to hand over a slot that this node does not own."""
        if slot in self._busy_slots:
            return
        owners = [o for o in self.replica.ring.current(slot) if self.context.is_up(o)]
        if owners:
            self._busy_slots[slot] = None
            self._transfers.append(SlotHandover(self, slot, self.context.random.choice(owners)))
            self._begin_transfers()

    def drop_slot(self, slot: int) -> None:
        """Drop a slot whose owners have all its entries, unless this node owns it again."""
        if self.replica.me not in self.replica.ring.all_owners[slot]:
            self._measure_page(self.replica.store.drop(slot), 0)
            self._foreign.pop(slot, None)

    # Purging.

    def _purge_some(self, now: float) -> None:
        """Begin to purge the tombstones of the next few slots that have any."""
        store = self.replica.store
        pressure = store.tombstone_size * TOMBSTONE_SHARE / store.size_max
        slots = sorted(store.tombstones)
        first = bisect_right(slots, self._last_searched)
        # Evicted values can leave tombstones faster than deletes do.
        count = int(PURGE_SLOTS_MAX * min(pressure, 4.0)) if pressure > 1.0 else PURGE_SLOTS
        for slot in (slots[first:] + slots[:first])[:count]:
            self._last_searched = slot
            if slot not in self._purging:
                self._purge(slot, pressure, now)

    def _purge(self, slot: int, pressure: float, now: float) -> None:
        replica, store = self.replica, self.replica.store
        replica_sets = replica.ring.replica_sets[slot]
        if (
            len(replica_sets) != 1
            or slot not in replica.synced
            or not all(map(self.context.is_up, replica_sets[0]))
        ):
            return
        # The first owner purges for all. The others only do so if they run out of memory first.
        rank = replica_sets[0].index(replica.me)
        if rank and pressure <= rank + 1:
            return
        age = self._settings.tombstone_window
        if pressure > 1.0:
            age = min(age, self._settings.drop_grace / pressure)
        stamp = replica.stamps.peek(now) - (int(age * 1000.0) << COUNTER_BITS)
        old = store.old_tombstones(slot, version_bytes(max(0, stamp), 0))
        if old:
            self._purging[slot] = None
            TombstonePurge(self, slot, replica_sets[0], old[: limits.KV_PAGE_NAMES]).begin()

    def purge_ended(self, slot: int) -> None:
        """Record that a purge has ended, whether or not it succeeded."""
        del self._purging[slot]

    def check(self) -> None:
        """Assert the invariants."""
        assert 0 <= self._running <= TRANSFERS_MAX
        assert len(self._busy_slots) == self._running + len(self._transfers)
        assert self._out_of_memory_slots.keys() <= self._fills.keys()
        assert len(self._throttled) <= self._running
        for slot in self._fills:
            assert not self.replica.is_in_sync(slot)
            assert self.replica.me in self.replica.ring.all_owners[slot]
