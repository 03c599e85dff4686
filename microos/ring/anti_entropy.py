"""Anti-entropy: filling and comparing replicas, handing over slots, and purging tombstones.

    fill       an owned replica is not in sync: compare it with its sources and pull the
               differences, until enough sources have been counted
    compare    periodically compare all slots shared with one other owner; pull the differences
    hand over  this node no longer owns a slot: write what the owners lack to them, then drop it
    purge      remove old tombstones, once every owner has them

A source replica counts toward a fill if it is in sync and its owner has seen the slot's latest
ownership change. With N owners and a write quorum of W, every acknowledged write is stored on at
least one of any N - W + 1 sources. Subsequent writers are notified that the slot's ownership has
changed, and retry on the new owners.

A replica that is being filled also adopts each source's GC watermark (`store.py`). If a local
entry's version is at or below the watermark and no in-sync source stores the key, the key may have
been deleted and its tombstone purged. Such entries are dropped when the fill completes. If a
subsequent source reports a higher watermark, the fill restarts.

A fill also inherits each source's promises, and may leave keys in doubt (`slot_transfer.py`). Paxos
rounds then rewrite those keys in the background, a few at a time.

The age at which tombstones are purged depends on memory pressure:

- Normally, tombstones are purged after `tombstone_window`. Purging raises the watermark, so an
  older write made at consistency level `one` is lost if a network partition has prevented it from
  being replicated before the purge.
- When tombstones exceed their share of the memory limit, they are purged after `drop_grace`, which
  leaves time for in-flight writes to finish. This delay decreases further as memory pressure
  increases.

Correctness doesn't depend on either duration.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable
from itertools import islice
from math import ceil, inf

import msgspec

from microos._base import limits
from microos._base.ordered_set import OrderedSet
from microos._base.timing.backoff import jittered
from microos._base.timing.hlc import COUNTER_BITS
from microos.ring.entry import stamp_of, version_bytes, version_of
from microos.ring.messages import AnyRingResponse, CompareDigestsRequest, CompareDigestsResponse
from microos.ring.operation import ROUND_DURATION_MAX
from microos.ring.quorum import sources_needed
from microos.ring.ring import ReplicaOwner
from microos.ring.slot_transfer import (
    AntiEntropyContext,
    SlotHandover,
    SlotPull,
    SlotTransfer,
    TombstonePurge,
    TransferPacer,
)
from microos.ring.store import TOMBSTONE_SHARE
from microos.settings import KvSettings

TRANSFERS_MIN = 4
TRANSFERS_MAX = 64
"""The bounds on the number of concurrent slot transfers."""

PAGES_IN_FLIGHT = 16
"""The maximum number of full pages that pipelined transfers may have in flight. Pipelining avoids
waiting for a separate round trip for each small slot, and the limit prevents large slots from
saturating a slow link or monopolizing the event loop.
"""

OUT_OF_MEMORY_RETRY_DELAY = 2.0
"""Seconds before a node that ran out of memory tries to fill its replicas again."""

FILL_RETRY_DELAY = 0.1
"""Seconds before retrying the source replicas that don't count toward a fill yet."""

EXTRA_SOURCES_WAIT = 2.0
"""Seconds that a fill waits for source replicas beyond the required minimum. A write acknowledged
by a single owner may be lost if that owner fails, but it shouldn't be lost merely because the slot
is reassigned.
"""

DOUBTS_PER_INTERVAL = 64
"""The number of keys in doubt that get a Paxos round in each `PURGE_INTERVAL`."""

TRANSFER_BURST = 0.1
"""The burst allowance of the transfer rate limit, in seconds."""

PURGE_INTERVAL = 0.25
"""Seconds between scans for tombstones to purge."""

PURGE_SLOTS = 16
"""The number of slots scanned for tombstones per interval. Scanning takes about 50 ns per entry."""

PURGE_SLOTS_MAX = 64
"""The same under memory pressure. Severe pressure multiplies it by a factor of up to four."""

LEAVING_GRACE = 0.2
"""Seconds for which a draining node retains the data of a slot that it no longer owns."""


class ReplicaFill(msgspec.Struct):
    """The progress of bringing one replica into sync."""

    position: int
    """The revision of the slot's last change, which a source must have seen in order to count."""
    since: float
    """When the fill started."""
    unconfirmed: OrderedSet[bytes]
    """Local entries at or below the GC watermark that no in-sync source has listed yet."""
    counted: OrderedSet[ReplicaOwner] = msgspec.field(default_factory=OrderedSet)
    """The in-sync sources that have been fully merged into this replica."""
    merged: OrderedSet[ReplicaOwner] = msgspec.field(default_factory=OrderedSet)
    """All sources that have been fully merged, whether or not they are in sync."""


class AntiEntropy:
    """Synchronizes a node's replicas with the other owners and repairs any divergence."""

    def __init__(self, context: AntiEntropyContext, settings: KvSettings, now: float) -> None:
        self.context = context
        self.replica = context.replica
        self._settings = settings

        # Filling.
        self._fills: dict[int, ReplicaFill] = {}
        """The progress of each replica that is not in sync, by slot."""
        self._fill_at = inf
        """When to compare those replicas with their sources next, or infinity if not planned."""
        self._out_of_memory_at = -inf
        """The time at which filling a replica last failed for lack of memory."""
        self._out_of_memory_slots: OrderedSet[int] = OrderedSet()
        """Slots whose replica couldn't be filled because the store ran out of memory."""
        self.entries_filled = 0
        """The number of entries copied into filling replicas, used to detect progress."""

        # Comparing digests.
        self._comparing: OrderedSet[ReplicaOwner] = OrderedSet()
        """Owners with a digest comparison in flight."""
        self._last_compared = context.replica.me
        """The owner that the most recent periodic digest comparison was sent to."""
        self._compare_at = now + self._compare_delay()
        """When to send the next one."""

        # Transfers and their flow control.
        self._queued_transfers: deque[SlotTransfer] = deque()
        """Transfers that are waiting to start."""
        self._busy_slots: OrderedSet[int] = OrderedSet()
        """Slots with a queued or running transfer."""
        self._running_count = 0
        """The number of transfers that have started and not yet ended."""
        self._pacers: dict[ReplicaOwner, TransferPacer] = {}
        """The flow control for each owner, until no transfers are left."""
        self._rate_limit_until = now
        """When the data fetched so far would have finished arriving at the permitted rate."""
        self._throttled: deque[SlotPull] = deque()
        """Slot transfers that are delayed by the rate limit."""
        self._pages_per_request = 1.0
        """The recent peak size of a transfer request, in full pages. It decays over time."""
        self.bytes_pulled = 0
        """The total size of the pages fetched from other owners, for the statistics."""

        # Handing over.
        self._drop_grace = settings.drop_grace
        """Seconds for which this node retains the data of a slot that it no longer owns."""
        self._foreign: dict[int, float] = {}
        """The earliest time to drop each slot that this node stores but no longer owns."""
        self._drop_at = inf
        """The earliest of those times, or infinity if there are no such slots."""

        # Purging tombstones.
        self._purging: OrderedSet[int] = OrderedSet()
        """Slots with a purge in progress."""
        self._last_scanned_slot = -1
        """The slot most recently scanned for purgeable tombstones. At first, it precedes slot 0."""
        self._purge_at = now + PURGE_INTERVAL
        """When to scan the next few slots."""

    @property
    def deadline(self) -> float:
        fetch_at = self._rate_limit_until - TRANSFER_BURST if self._throttled else inf
        purge_at = self._purge_at if self.replica.has_leftovers else inf
        return min(self._fill_at, self._compare_at, purge_at, self._drop_at, fetch_at)

    @property
    def filling(self) -> int:
        """The number of replicas that are not in sync."""
        return len(self._fills)

    @property
    def is_full(self) -> bool:
        """Whether a replica can't be filled for lack of memory."""
        return bool(self._out_of_memory_slots)

    @property
    def foreign(self) -> int:
        """The number of slots that this node stores but doesn't own."""
        return len(self._foreign)

    def has_live_source(self) -> bool:
        """Return whether any filling replica has yet to merge the entries of a live source."""
        return any(
            owner not in fill.merged and self.context.is_up(owner)
            for slot, fill in self._fills.items()
            for owner in self._sources(slot)
        )

    def is_beyond_repair(self, slot: int) -> bool:
        """Return whether a slot is stuck until its dead owners return or are decommissioned.

        If this node is filling the slot, the slot isn't considered stuck until all reachable source
        replicas have been merged.
        """
        ring = self.replica.ring
        if len(ring.replica_sets[slot]) == 1:
            return False
        members = [member.owner for member in ring.members]
        current = ring.current(slot)
        sources = [owner for owner in current if owner not in ring.decommissioned]
        reachable = [owner for owner in sources if owner in members or self.context.is_up(owner)]
        needed = min(sources_needed(len(current)), len(sources))
        if len(reachable) >= needed:
            return False
        fill = self._fills.get(slot)
        if fill is None:
            return True
        return all(owner in fill.merged or owner == self.replica.me for owner in reachable)

    def shorten_grace(self, now: float) -> None:
        """Shorten the grace period for handing over unowned slots, because this node is leaving."""
        if self._drop_grace > LEAVING_GRACE:
            self._drop_grace = LEAVING_GRACE
            self._foreign.clear()
            self._update_foreign(now)

    # Events.

    def ring_changed(self, changed: Iterable[int], now: float) -> None:
        """React to a ring change that affects the given slots."""
        replica = self.replica
        for slot in changed:
            # A fill starts over, because its sources may have acknowledged more writes before
            # they saw this change.
            self._fills.pop(slot, None)
            self._out_of_memory_slots.discard(slot)
            if replica.ring.replica_sets[slot] and self._needs_fill(slot):
                self._fills[slot] = ReplicaFill(
                    replica.ring.positions[slot], now, self._unconfirmed_names(slot)
                )
        self._update_foreign(now)
        for slot in list(self._fills):
            self._complete_fill_if_ready(slot, now)
        if self._fills:
            self._fill_at = min(self._fill_at, now)

    def _needs_fill(self, slot: int) -> bool:
        """Return whether the local replica is out of sync and this node will remain an owner."""
        replica_sets = self.replica.ring.replica_sets[slot]
        return self.replica.me in replica_sets[-1] and not self.replica.is_in_sync(slot)

    def _unconfirmed_names(self, slot: int) -> OrderedSet[bytes]:
        """Return the keys that may have been deleted while this node wasn't an owner."""
        replica = self.replica
        if slot in replica.synced:
            return OrderedSet()
        entries = replica.store.entries(slot)
        return OrderedSet(name for name, entry in entries if replica.is_too_old(slot, entry))

    def raise_gc_watermark(self, slot: int, gc_watermark: bytes) -> None:
        """Adopt another replica's GC watermark if it is higher."""
        fill = self._fills.get(slot)
        has_risen = self.replica.store.raise_gc_watermark(slot, gc_watermark)
        if has_risen and fill is not None:
            # Entries with versions between the old and new GC watermarks may have been deleted, and
            # the source replicas merged so far weren't asked to confirm that those entries still
            # exist.
            fill.counted.clear()
            fill.merged.clear()
            fill.unconfirmed = self._unconfirmed_names(slot)

    def require_confirmation(self, slot: int, name: bytes) -> bool:
        """Mark an entry to be dropped unless a source replica confirms that it still exists.

        Return False if the slot isn't being filled, or if the local replica already counts toward
        quorums.
        """
        fill = self._fills.get(slot)
        if fill is None or slot in self.replica.synced:
            return False
        fill.unconfirmed.add(name)
        return True

    def _update_foreign(self, now: float) -> None:
        """Find the stored slots that this node doesn't own, and schedule their handover."""
        all_owners = self.replica.ring.all_owners
        me = self.replica.me
        unowned = [slot for slot in self.replica.store.slots() if me not in all_owners[slot]]
        # A slot that was already scheduled keeps its time.
        grace_ends_at = now + self._drop_grace
        self._foreign = {slot: self._foreign.get(slot, grace_ends_at) for slot in unowned}
        self._drop_at = min(self._foreign.values(), default=inf)

    def wake(self, now: float) -> None:
        """Run the timers that are due."""
        while self._throttled and now >= self._rate_limit_until - TRANSFER_BURST:
            self._throttled.popleft().fetch(now)
        if now >= self._fill_at:
            self._fill_at = inf
            self._advance_fills(now)
        if now >= self._compare_at:
            self._compare_at = now + self._compare_delay()
            if len(self.replica.ring.holdings) > 1:
                self._compare_with_next()
            else:
                self._compare_at = ceil(self._compare_at)  # Idle timers share a wakeup.
            self._update_foreign(now)
        if now >= self._drop_at:
            self._begin_due_handovers(now)
        if now >= self._purge_at:
            self._purge_at = now + PURGE_INTERVAL
            self._resolve_doubts(now)
            self._purge_some(now)

    # Filling new replicas.

    def _sources(self, slot: int) -> list[ReplicaOwner]:
        """Return the owners that this replica can be filled from."""
        ring = self.replica.ring
        me = self.replica.me
        return [
            owner
            for owner in ring.current(slot)
            if owner != me and owner not in ring.decommissioned
        ]

    def _complete_fill_if_ready(self, slot: int, now: float) -> None:
        """Mark the replica as in sync if enough sources have been merged into it."""
        fill = self._fills.get(slot)
        if fill is None:
            return
        ring = self.replica.ring
        me = self.replica.me

        # Find the sources that haven't been merged while they were in sync. This inlines
        # `_sources`, because it runs for every filling slot ten times per second.
        uncounted = []
        for owner in ring.current(slot):
            if owner == me or owner in fill.counted or owner in ring.decommissioned:
                continue
            if now < fill.since + EXTRA_SOURCES_WAIT and self.context.is_up(owner):
                # Wait a while even if we have enough sources without this one, because it may have
                # the only copy of a write at consistency level `one`.
                return
            uncounted.append(owner)

        if self._has_enough_sources(slot, fill):
            # Together, these sources have every acknowledged write. An old entry of ours that none
            # of them lists must therefore have been deleted.
            self._drop_unconfirmed(slot, fill)
            self._complete_fill(slot)
        elif all(owner in fill.merged for owner in uncounted):
            # Too few sources are in sync, but we have merged them all, so waiting is useless. Our
            # unconfirmed entries stay, because nothing proves that they were deleted.
            self._complete_fill(slot)

    def _complete_fill(self, slot: int) -> None:
        del self._fills[slot]
        self._out_of_memory_slots.discard(slot)
        self.replica.mark_in_sync(slot)

    def _has_enough_sources(self, slot: int, fill: ReplicaFill) -> bool:
        """Return whether the counted sources have every acknowledged write that has survived."""
        ring = self.replica.ring
        me = self.replica.me
        current = ring.current(slot)
        live = [owner for owner in current if owner not in ring.decommissioned]
        counted = len(fill.counted)
        if me in live:
            if slot in self.replica.synced:
                counted += 1  # As a current owner that is in sync, we are a source ourselves.
            elif len(ring.replica_sets[slot]) == 1:
                live.remove(me)  # The replica being filled can't be its own source.
        needed = min(sources_needed(len(current)), len(live))
        return counted >= needed

    def _drop_unconfirmed(self, slot: int, fill: ReplicaFill) -> None:
        """Drop the entries that no source confirmed, unless they have since been overwritten."""
        store = self.replica.store
        for name in fill.unconfirmed:
            entry = store.get(slot, name, now=0)
            if entry is not None and self.replica.is_too_old(slot, entry):
                store.forget(slot, name)

    def _advance_fills(self, now: float) -> None:
        """Ask for what the filling replicas still lack, and complete those that are ready."""
        self._compare_with_sources(now)
        if self._fills:
            self._fill_at = min(self._fill_at, now + FILL_RETRY_DELAY)
        # A fill can also complete without a response, when its wait for extra sources ends.
        for slot in list(self._fills):
            self._complete_fill_if_ready(slot, now)

    def _compare_with_sources(self, now: float) -> None:
        """Compare each filling replica with the sources that it hasn't merged yet."""
        ring = self.replica.ring
        available = {owner for owner in ring.holdings if self._is_available_source(owner)}
        is_backing_off = now < self._out_of_memory_at + OUT_OF_MEMORY_RETRY_DELAY

        # One request to each owner covers all the slots that it is a source for.
        digests_by_owner: dict[ReplicaOwner, dict[int, int]] = {}
        for slot, fill in self._fills.items():
            if slot in self._busy_slots:
                continue  # A slot only has one transfer at a time.
            if is_backing_off and slot in self._out_of_memory_slots:
                continue  # There was no room for its entries a moment ago.
            for owner in ring.current(slot):
                if owner in available and owner not in fill.merged:
                    digests = digests_by_owner.setdefault(owner, {})
                    digests[slot] = self.replica.store.digest(slot)
        for owner, digests in digests_by_owner.items():
            self._compare(owner, digests)

    def _is_available_source(self, owner: ReplicaOwner) -> bool:
        return (
            owner != self.replica.me
            and owner not in self.replica.ring.decommissioned
            and owner not in self._comparing
            and self.context.is_up(owner)
        )

    def _compare(self, owner: ReplicaOwner, digests: dict[int, int]) -> None:
        self._comparing.add(owner)
        revision = self.replica.ring.revision
        stamp = self.context.stamp()
        self.context.send_background_request(
            self, owner, CompareDigestsRequest(owner.boot, revision, stamp, tuple(digests.items()))
        )

    def on_response(
        self, owner: ReplicaOwner, response: AnyRingResponse | None, now: float
    ) -> None:
        """Handle the response to a digest comparison."""
        self._comparing.discard(owner)
        if not isinstance(response, CompareDigestsResponse):
            return
        unsynced = dict.fromkeys(response.unsynced)
        promising = dict.fromkeys(response.promising)
        for slot in response.equal:
            if slot in promising and slot in self._fills:
                self._pull(slot, owner)  # The promises come with the listing.
                continue
            # Equal digests mean that we already have everything that this owner has.
            is_in_sync = slot not in unsynced
            if is_in_sync:
                self.confirm(slot, names=None)
            self.count_source(slot, owner, response.revision, is_in_sync, now)
        for slot in response.different:
            self._pull(slot, owner)
        self._begin_transfers()
        if self._fills:
            self._fill_at = min(self._fill_at, now + FILL_RETRY_DELAY)

    def count_source(
        self, slot: int, owner: ReplicaOwner, revision: int, synced: bool, now: float
    ) -> None:
        """Record that an owner's entries, as of a ring revision, have all been merged.

        Args:
            synced: Whether the owner's replica is in sync and therefore counts as a source.
        """
        fill = self._fills.get(slot)
        if fill is not None and revision >= fill.position and owner in self._sources(slot):
            fill.merged.add(owner)
            if synced:
                fill.counted.add(owner)
            self._complete_fill_if_ready(slot, now)

    def confirm(self, slot: int, names: Iterable[bytes] | None) -> None:
        """Record that an in-sync source stores these keys, or all local keys if `names` is None."""
        fill = self._fills.get(slot)
        if fill is None:
            return
        if names is None:
            fill.unconfirmed.clear()
        else:
            for name in names:
                fill.unconfirmed.discard(name)

    def is_filling(self, slot: int) -> bool:
        return slot in self._fills

    def has_counted_source(self, slot: int) -> bool:
        """Return whether a fill has merged an in-sync source, which may be this replica."""
        return slot in self.replica.synced or bool(self._fills[slot].counted)

    def leave_to_round(self, slot: int, name: bytes, promised: bytes, now: float) -> None:
        """Have a newer ballot decide about a key."""
        # A recent ballot will probably rewrite the key itself, unless we preempt it.
        if self.replica.stamps.age(stamp_of(promised), now) > ROUND_DURATION_MAX:
            self.context.resolve(slot, name)

    def _resolve_doubts(self, now: float) -> None:
        """Drop the doubts that newer entries have ended, and start rounds for some of the rest."""
        promises = self.replica.promises
        rounds_left = DOUBTS_PER_INTERVAL
        for slot, doubts in list(promises.doubts.items()):
            if rounds_left == 0:
                break
            stored = self.replica.store.entries_by_name(slot)
            remaining = {
                name: ballot
                for name, ballot in doubts.items()
                if version_of(stored.get(name)) < ballot
            }
            promises.keep_doubts(slot, remaining)
            for name in list(islice(remaining, rounds_left)):
                self.leave_to_round(slot, name, promises.promised(slot, name), now)
                rounds_left -= 1

    def filled(self, slot: int, stored: int, is_full: bool, now: float) -> None:
        """Record how many fetched entries were stored, and whether the store ran out of memory."""
        self.entries_filled += stored
        if is_full:
            self._out_of_memory_slots.add(slot)
            self._out_of_memory_at = now

    def _measure_page(self, entries: int, size: int) -> None:
        load = max(entries / limits.KV_PAGE_NAMES, size / limits.KV_PAGE_BYTES)
        # The lower bound keeps the number of concurrent transfers within `TRANSFERS_MAX`.
        load_min = PAGES_IN_FLIGHT / TRANSFERS_MAX
        self._pages_per_request = max(load, 0.9 * self._pages_per_request, load_min)

    def _begin_transfers(self) -> None:
        window = max(TRANSFERS_MIN, int(PAGES_IN_FLIGHT / self._pages_per_request))
        while self._queued_transfers and self._running_count < window:
            self._running_count += 1
            self._queued_transfers.popleft().list_names()

    def transfer_ended(self, transfer: SlotTransfer, now: float) -> None:
        """Retire a finished transfer and start the next one."""
        self._running_count -= 1
        self._busy_slots.discard(transfer.slot)
        self._begin_transfers()
        if not self._running_count:
            self._pacers.clear()
        if self._fills and not self._queued_transfers:
            self._fill_at = min(self._fill_at, now)

    def pacer(self, owner: ReplicaOwner) -> TransferPacer:
        if owner not in self._pacers:
            self._pacers[owner] = TransferPacer()
        return self._pacers[owner]

    def may_fetch(self, transfer: SlotPull, now: float) -> bool:
        """Return whether the rate limit allows a fetch. If not, call `transfer.fetch` later.

        Each request initially counts as a full page against the rate limit, and `fetched` later
        refunds the unused portion.
        """
        if now < self._rate_limit_until - TRANSFER_BURST:
            self._throttled.append(transfer)
            return False
        duration = limits.KV_PAGE_BYTES / self._settings.transfer_rate
        self._rate_limit_until = max(self._rate_limit_until, now) + duration
        return True

    def fetched(self, entries: int, size: int) -> None:
        """Record a page's entry count and size in bytes. Both are 0 if the fetch failed."""
        if entries:
            self._measure_page(entries, size)
        self._rate_limit_until += (size - limits.KV_PAGE_BYTES) / self._settings.transfer_rate
        self.bytes_pulled += size

    # Digest comparison.

    def _compare_delay(self) -> float:
        """Return the seconds until the next comparison, with ±25% jitter."""
        return jittered(self._settings.compare_interval, (0.75, 1.25), self.context.random)

    def exchange_clocks(self) -> None:
        """Exchange clocks with the other owners, so that the first writes' delays can be measured.

        This exchange is needed only in the first ring epoch, because owners that join later
        synchronize their clocks while filling their replicas. See `transit.py`.
        """
        ring = self.replica.ring
        me = self.replica.me
        if ring.number == 1 and me in ring.holdings:
            for owner in ring.holdings:
                if owner != me:
                    self._compare(owner, {})

    def _compare_with_next(self) -> None:
        """Compare all settled slots shared with the next owner in round-robin order."""
        ring = self.replica.ring
        my_slots = ring.slots_of(self.replica.me)
        settled = set(filter(self._is_settled_and_synced, my_slots))
        peer = self._next_peer(settled)
        if peer is None:
            return
        self._last_compared = peer
        if peer not in self._comparing:
            shared = [slot for slot in ring.slots_of(peer) if slot in settled]
            self._compare(peer, {slot: self.replica.store.digest(slot) for slot in shared})

    def _next_peer(self, slots: set[int]) -> ReplicaOwner | None:
        """Return the live owner whose turn it is, among those that share one of these slots."""
        peers = []
        for owner, held_slots in self.replica.ring.holdings.items():
            is_live_peer = owner != self.replica.me and self.context.is_up(owner)
            if is_live_peer and not slots.isdisjoint(held_slots):
                peers.append(owner)
        # After the last peer, start again with the first.
        later_peers = [owner for owner in peers if owner > self._last_compared]
        return min(later_peers or peers, default=None)

    def _is_settled_and_synced(self, slot: int) -> bool:
        return slot in self.replica.synced and len(self.replica.ring.replica_sets[slot]) == 1

    def pull_different(self, owner: ReplicaOwner, slots: Iterable[int]) -> None:
        """Pull the slots that a peer reported as different, since it may hold newer entries."""
        for slot in slots:
            if self._is_settled_and_synced(slot) and owner in self.replica.ring.current(slot):
                self._pull(slot, owner)
        self._begin_transfers()

    def _pull(self, slot: int, owner: ReplicaOwner) -> None:
        if slot not in self._busy_slots and self.replica.me in self.replica.ring.all_owners[slot]:
            self._busy_slots.add(slot)
            self._queued_transfers.append(SlotPull(self, slot, owner))

    # Slot handover.

    def _begin_due_handovers(self, now: float) -> None:
        self._update_foreign(now)
        for slot, drop_at in list(self._foreign.items()):
            if now >= drop_at:
                # Schedule the next attempt right away, in case this one fails.
                self._foreign[slot] = now + self._drop_grace
                self._begin_handover(slot)
        self._drop_at = min(self._foreign.values(), default=inf)

    def _begin_handover(self, slot: int) -> None:
        """Start handing over a slot that this node no longer owns."""
        if slot in self._busy_slots:
            return
        owners = [owner for owner in self.replica.ring.current(slot) if self.context.is_up(owner)]
        if owners:
            self._busy_slots.add(slot)
            self._queued_transfers.append(
                SlotHandover(self, slot, self.context.random.choice(owners))
            )
            self._begin_transfers()

    def drop_slot(self, slot: int) -> None:
        """Drop a slot that has been handed over, unless this node has since regained it."""
        if self.replica.me not in self.replica.ring.all_owners[slot]:
            dropped = self.replica.store.drop(slot)
            self._measure_page(entries=dropped, size=0)
            self._foreign.pop(slot, None)

    # Tombstone garbage collection.

    def _purge_some(self, now: float) -> None:
        """Start purging the next few slots that have tombstones."""
        store = self.replica.store
        # The pressure exceeds 1 if the tombstones use more than their share of the memory.
        pressure = store.tombstone_size * TOMBSTONE_SHARE / store.size_max
        count = PURGE_SLOTS
        if pressure > 1.0:
            # Scan more slots under memory pressure, since eviction creates tombstones quickly.
            count = int(PURGE_SLOTS_MAX * min(pressure, 4.0))
        # Continue after the slot at which the previous scan stopped, and wrap around.
        slots = sorted(store.tombstones)
        start = bisect_right(slots, self._last_scanned_slot)
        rotated = slots[start:] + slots[:start]
        for slot in rotated[:count]:
            self._last_scanned_slot = slot
            if slot not in self._purging:
                self._purge(slot, pressure, now)

    def _purge(self, slot: int, pressure: float, now: float) -> None:
        """Start purging a slot's old tombstones, if that is possible and it is this node's turn.

        Args:
            pressure: The memory that tombstones use, as a multiple of their share.
        """
        replica = self.replica
        owners = replica.ring.current(slot)
        # Every owner has to store the tombstones first, so don't try unless all of them can.
        if not self._is_settled_and_synced(slot) or not all(map(self.context.is_up, owners)):
            return

        # Normally, only the slot's first owner starts a purge. The second one joins in above a
        # pressure of 2, and the third one above 3.
        place = owners.index(replica.me) + 1
        is_our_turn = place == 1 or pressure > place
        if not is_our_turn:
            return

        cutoff = self._purge_cutoff(pressure, now)
        tombstones = replica.store.old_tombstones(slot, before=cutoff)
        if tombstones:
            self._purging.add(slot)
            TombstonePurge(self, slot, owners, tombstones[: limits.KV_PAGE_NAMES]).begin()

    def _purge_cutoff(self, pressure: float, now: float) -> bytes:
        """Return the version before which tombstones are old enough to be purged."""
        # The higher the pressure, the younger the tombstones that we purge.
        age = self._settings.tombstone_window
        if pressure > 1.0:
            age = min(age, self._settings.drop_grace / pressure)

        # Build the version that a write of that age would have. A version begins with a stamp from
        # the version clock, whose upper bits are the time in milliseconds.
        age_ms = int(age * 1000.0)
        stamp = self.replica.stamps.peek(now) - (age_ms << COUNTER_BITS)
        return version_bytes(max(0, stamp), writer=0)

    def purge_ended(self, slot: int) -> None:
        """Record that a purge has finished, successfully or not."""
        self._purging.remove(slot)

    def check(self) -> None:
        """Assert the invariants."""
        assert 0 <= self._running_count <= TRANSFERS_MAX
        assert len(self._busy_slots) == self._running_count + len(self._queued_transfers)
        assert self._out_of_memory_slots.keys() <= self._fills.keys()
        assert len(self._throttled) <= self._running_count
        for slot in self._fills:
            assert not self.replica.is_in_sync(slot)
            assert self.replica.me in self.replica.ring.all_owners[slot]
