"""Paginated scans over the keys of a bucket, in sorted order.

The scan asks every owner for its next page of live keys, across all slots. A page is complete once
a quorum of owners has responded for every slot, which guarantees that the page includes every key
in its range whose write was acknowledged before the scan started.

If any owners return truncated lists, the merged page is cut off at the smallest of those lists'
final keys, because keys beyond that point could be missing. The next page starts after that key,
even if the ring has changed in the meantime.

A key may be deleted after it has been listed. The caller detects such deletions when it reads the
values.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from typing import NamedTuple

from msgspec import field

from microos._base.ordered_set import OrderedSet
from microos.ring.messages import ReplicaCode, RingRequest, ScanKeysRequest, ScanKeysResponse
from microos.ring.operation import RETRY_BACKOFF, RingOperation
from microos.ring.quorum import QuorumTracker
from microos.ring.ring import SLOTS, ReplicaOwner, slots_in


class ScanPage(NamedTuple):
    """One page of key names from a scan, in ascending order."""

    names: list[bytes]
    is_last: bool


class ScanOperation(RingOperation, eq=False):
    """Lists the keys whose names start with the prefix in `name`. The result is a `ScanPage`."""

    after: bytes = b""
    """The last name of the previous page."""
    _responses: dict[ReplicaOwner, ScanKeysResponse] = field(default_factory=dict)

    response_type = ScanKeysResponse

    def _begin(self, now: float) -> None:
        self._responses.clear()
        self._wake_by(now + self.context.hedge_delay)
        context = self.context
        owners = [
            owner for owner in context.ring.holdings if owner != context.me and context.is_up(owner)
        ]
        if context.me in context.ring.holdings:
            # The local replica responds synchronously, so send the remote requests first.
            owners.append(context.me)
        self._send_to_all(owners)

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        return ScanKeysRequest(owner.boot, self.revision, stamp, self.name, self.after)

    def _on_response(self, owner: ReplicaOwner, response: ScanKeysResponse, now: float) -> None:
        self._responses[owner] = response
        if not self._outstanding:
            self._conclude(now)

    def _owner_failed(self, owner: ReplicaOwner, now: float) -> None:
        if not self._outstanding:
            self._conclude(now)

    def _on_wake(self, now: float) -> None:
        """Finish without the slowest owners if the others already form a quorum of every slot."""
        self._wake_by(now + self.context.hedge_delay)
        self._conclude(now)

    def _conclude(self, now: float) -> None:
        """Return a page if every slot has a quorum of responses, and otherwise retry."""
        ring = self.context.ring
        if ring.revision > self.revision:
            self.begin(now)
            return

        slot = self._first_slot_without_quorum()
        if slot is None:
            self.context.finish(self, self._page())
            return

        self.slot = slot  # If the scan times out, its error names this slot's owners.
        if not self._outstanding:
            self._to_retry = OrderedSet(ring.holdings)
            self._wake_by(now + RETRY_BACKOFF.initial)

    def _first_slot_without_quorum(self) -> int | None:
        """Return the first slot for which too few owners have responded, or None if there is none.

        This takes about 2 µs per slot if any owner is missing or out of sync.
        """
        ring = self.context.ring

        # For each owner that has responded, find the slots in which it is not in sync.
        unsynced_slots: dict[ReplicaOwner, set[int]] = {}
        for owner, response in self._responses.items():
            if response.code & ReplicaCode.BEHIND:
                # An owner with an older ring can't know which of its replicas are still in sync.
                unsynced_slots[owner] = set(range(SLOTS))
            else:
                unsynced_slots[owner] = set(slots_in(response.partial))

        # Usually, all owners have responded and are in sync, so there is no need to count.
        have_all_responded = len(self._responses) == len(ring.holdings)
        if have_all_responded and not any(unsynced_slots.values()):
            return None

        for slot, replica_sets in enumerate(ring.replica_sets):
            votes = QuorumTracker(replica_sets)
            for owner in votes.owners:
                if owner in self._responses:
                    is_in_sync = slot not in unsynced_slots[owner]
                    votes.add(owner, synced=is_in_sync)
            if not votes.done:
                return slot
        return None

    def _page(self) -> ScanPage:
        responses = self._responses.values()
        names = sorted({name for response in responses for name in response.names})
        ends = [response.names[-1] for response in responses if not response.is_last]
        if ends:
            # Beyond the end of a truncated list, its owner may have keys that we haven't seen.
            names = [name for name in names if name <= min(ends)]
        return ScanPage(names, is_last=not ends)
