"""Quorum reads, which return the newest entry among a quorum of each replica set.

If the responses differ, read repair first writes the newest entry to a quorum of each replica set,
so that no subsequent read can return an older entry. Like any write, a repair is refused below a
promised ballot (`promises.py`). The read then waits for that conditional write, and starts over.

Source: the second phase of Attiya, Bar-Noy, Dolev, "Sharing Memory Robustly" (JACM 1995);
Cassandra's blocking read repair.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from collections.abc import Sequence

from msgspec import field

from microos._base.ordered_set import OrderedSet
from microos._base.timing.backoff import Backoff
from microos.errors import NoQuorumError
from microos.ring.entry import is_newer, is_tombstone, stamp_of, version_of
from microos.ring.messages import (
    KeyReadRequest,
    KeyWriteRequest,
    ReplicaCode,
    ReplicaResponse,
    RingRequest,
)
from microos.ring.operation import (
    NO_VOTES,
    OWNERS_FULL,
    ROUND_DURATION_MAX,
    RingOperation,
    newest_of,
)
from microos.ring.quorum import QuorumTracker, quorum_size
from microos.ring.ring import ReplicaOwner, ReplicaSets

UNDECIDED = object()
"""A sentinel result indicating that the read must be resolved by a Paxos round."""


HEDGE_DELAY = 0.05
"""Seconds that a read waits for a quorum before sending hedged requests to the remaining owners.
The delay increases when the average response time is high.
"""

YIELDS_MAX = 4
"""How many times a read yields to a running conditional write before preempting its ballot."""
YIELD_BACKOFF = Backoff(0.005, 0.04, jitter=(1.0, 2.0))


class GetOperation(RingOperation, eq=False):
    """A read, whose result is an entry (possibly a tombstone) or None."""

    _replica_sets: ReplicaSets = ()
    _entries: dict[ReplicaOwner, bytes | None] = field(default_factory=dict)
    """The entry that each owner returned, or None if it has none."""
    _unsynced: OrderedSet[ReplicaOwner] = field(default_factory=OrderedSet)
    """Owners that responded from a replica that is not in sync."""
    _gc_watermark: bytes = b""
    """The highest GC watermark among the in-sync owners at which the key is absent."""
    _rest: list[ReplicaOwner] = field(default_factory=list)
    """Owners that haven't been queried yet."""
    _repairing: bytes | None = None
    """The entry that read repair is writing to a quorum."""
    _yields: int = 0
    _full_owners: OrderedSet[ReplicaOwner] = field(default_factory=OrderedSet)
    """Owners that rejected the read repair because they are out of memory."""

    def _begin(self, now: float) -> None:
        self._entries.clear()
        self._unsynced.clear()
        self._repairing = None
        replica_sets = self._replica_sets = self.context.ring.replica_sets[self.slot]
        up = self._start_votes(replica_sets)
        if not up or not (self.consistency_one or self.votes.possible):
            self._give_up(now)
            return
        # Owners that are out of memory can't be repaired, so a restarted read asks them first, in
        # the hope that they agree with each other (see `_on_owner_full`).
        first = [owner for owner in up if owner in self._full_owners]
        if not first:
            first = self._choose_first(up, replica_sets)
        self._rest = [owner for owner in up if owner not in first]
        self._wake_by(now + self.context.hedge_delay)
        self._send_to_all(first)

    def _choose_first(
        self, up: Sequence[ReplicaOwner], replica_sets: ReplicaSets
    ) -> list[ReplicaOwner]:
        """Return the smallest sufficient set of owners to query first, in the order of sending."""
        ranked = self._rank_owners(up)
        if self.consistency_one:
            first = ranked[:1]
        elif len(replica_sets) == 1:
            first = ranked[: quorum_size(len(replica_sets[0]))]
        else:  # The slot is migrating.
            first = _joint_quorum(ranked, replica_sets)

        # The local replica responds synchronously, so don't let it hold up the remote requests.
        if first[0] == self.context.me:
            first.append(first.pop(0))
        return first

    def _rank_owners(self, up: Sequence[ReplicaOwner]) -> list[ReplicaOwner]:
        """Return the live owners in the order in which this read prefers them."""
        me = self.context.me
        others = [owner for owner in up if owner != me]
        # Each operation starts at the next owner, which balances the read load.
        start = (self.number + 1) % len(others) if others else 0
        ranked = others[start:] + others[:start]
        if me in up:
            ranked.insert(0, me)  # The local replica costs no request.
        return ranked

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        repairing = self._repairing
        if repairing is None:
            return KeyReadRequest(owner.boot, self.revision, stamp, self.slot, self.name)
        entry = self._to_wire(repairing)
        return KeyWriteRequest(owner.boot, self.revision, stamp, self.slot, self.name, entry)

    def on_no_response(self, owner: ReplicaOwner, sent: bool, now: float) -> None:
        super().on_no_response(owner, sent, now)
        if self._repairing is None and self._rest:
            self._send_to_rest(now)

    def _on_response(self, owner: ReplicaOwner, response: ReplicaResponse, now: float) -> None:
        if self._repairing is not None:
            self._on_repair_response(self._repairing, owner, response, now)
            return
        if response.code & ReplicaCode.IN_DOUBT and not self.consistency_one:
            self._yield(response.promised, now)
            return
        self._entries[owner] = None if response.entry is None else self._from_wire(response.entry)
        in_sync = not response.code & (ReplicaCode.UNSYNCED | ReplicaCode.BEHIND)
        self.votes.add(owner, synced=in_sync)
        if in_sync:
            self._unsynced.discard(owner)
            self._gc_watermark = max(self._gc_watermark, response.promised)
        else:
            self._unsynced.add(owner)
        if self.votes.done or (self.consistency_one and in_sync):
            self._decide(now)
        elif not self._outstanding:
            self._send_to_rest(now)

    def _send_to_rest(self, now: float) -> None:
        """Query the remaining owners or, if none remain, retry the out-of-sync ones."""
        if self._rest:
            count = 1 if self.consistency_one else len(self._rest)
            owners = self._rest[:count]
            self._rest = self._rest[count:]
            self._send_to_all(owners)
        elif self._outstanding or self._to_retry:
            pass  # Wait for the outstanding requests and retries.
        elif self.consistency_one and self._entries:
            self._decide(now)  # Only out-of-sync replicas have responded, so they have to do.
        elif self._unsynced:
            for owner in self._unsynced:
                self._schedule_retry(owner, now)
        else:
            self._give_up(now)

    def _owner_failed(self, owner: ReplicaOwner, now: float) -> None:
        self.votes.failed(owner)
        if not self.consistency_one and owner in self._unsynced:
            # Forget its earlier response, or `_is_possible` would count on it to catch up.
            self._unsynced.remove(owner)
            del self._entries[owner]
        if not (self.consistency_one or self._is_possible()):
            self._give_up(now)
        elif self._repairing is None:
            self._send_to_rest(now)

    def _is_possible(self) -> bool:
        """Return whether a quorum is still possible, assuming out-of-sync replicas catch up."""
        if self._repairing is not None:
            return self.votes.possible
        votes = QuorumTracker(self._replica_sets)
        may_vote = {*self._entries, *self._outstanding, *self._to_retry, *self._rest}
        for owner in votes.owners:
            if owner not in may_vote:
                votes.failed(owner)
        return votes.possible

    def _on_wake(self, now: float) -> None:
        if self.votes is NO_VOTES:
            self.begin(now)  # The backoff that `_yield` started is over.
        elif self._repairing is None and self._rest:
            self._send_to_rest(now)

    def _on_deadline(self, now: float) -> None:
        if self.consistency_one and self._entries:
            self._decide(now)
        else:
            self._fail(now)

    def _decide(self, now: float) -> None:
        """Return the newest entry if a quorum stores it, and otherwise start read repair.

        Entries found only on out-of-sync replicas are ignored, because the corresponding keys may
        have been deleted long ago.
        """
        if self.consistency_one:
            self.context.finish(self, newest_of(self._entries.values()))
            return
        responses = self._entries.items()
        newest = newest_of(entry for owner, entry in responses if owner not in self._unsynced)
        if newest is None:
            self.context.finish(self, None)
            return
        # Comparing versions isn't enough here. A replica whose clock runs ahead may already have
        # replaced an expiring value with a tombstone of the same version.
        behind = [owner for owner, entry in responses if is_newer(newest, entry)]
        if not behind:
            self.context.finish(self, newest)
            return
        if version_of(newest) <= self._gc_watermark and not is_tombstone(newest):
            # The value may have been deleted before this read began, and its tombstone purged
            # between two responses. An owner that has a newer entry would still vote for a repair.
            self.context.finish(self, UNDECIDED)
            return
        self._repair(newest, behind)

    def _repair(self, newest: bytes, behind: list[ReplicaOwner]) -> None:
        """Write `newest` to a quorum, because a subsequent read could otherwise miss it."""
        self._begin_phase()
        self._repairing = newest
        lacking = []
        for owner in self._start_votes(self.context.ring.replica_sets[self.slot]):
            if owner in self._entries and owner not in behind:
                self.votes.add(owner)
            else:
                lacking.append(owner)
        if self.votes.done:
            self.context.finish(self, newest)
        else:
            self._send_to_all(lacking)

    def _on_repair_response(
        self, entry: bytes, owner: ReplicaOwner, response: ReplicaResponse, now: float
    ) -> None:
        if response.code & ReplicaCode.REJECTED:
            self._yield(response.promised, now)
        elif response.code & ReplicaCode.TOO_OLD:
            # A Paxos round is required to determine whether the value has been deleted since it was
            # read.
            self.context.finish(self, UNDECIDED)
        elif response.code & ReplicaCode.FULL:
            self._on_owner_full(owner, now)
        else:
            self.votes.add(owner)
            if self.votes.done:
                self.context.finish(self, entry)

    def _on_owner_full(self, owner: ReplicaOwner, now: float) -> None:
        """Handle an owner that rejected a read repair because it is out of memory.

        If the out-of-memory owners form a quorum, restart the read using those owners. Otherwise,
        continue without this owner. This ensures that the previous value remains readable when a
        newer write was stored by only a minority of the owners.
        """
        # Restart only once for each owner, or owners that disagree would cause an endless loop.
        is_new = owner not in self._full_owners
        self._full_owners.add(owner)
        votes = QuorumTracker(self._replica_sets)
        for full_owner in self._full_owners:
            votes.add(full_owner)
        if is_new and votes.done:
            self.begin(now)
        else:
            self._owner_failed(owner, now)

    def _fail(self, now: float) -> None:
        if self._full_owners:
            message = (
                f"the key's replicas have diverged, and read repair failed because {OWNERS_FULL}"
            )
            self.context.finish(self, NoQuorumError(message, reason="replicas"))
        else:
            super()._fail(now)

    def _yield(self, ballot: bytes, now: float) -> None:
        """Back off while the conditional write with this ballot is in progress, then read again.

        The conditional write may never finish, for example because its coordinator has crashed. In
        that case, the value can be decided only by a Paxos round with a higher ballot. Readers
        don't start such a round immediately, because repeatedly preempting the writer would cause a
        livelock.
        """
        is_abandoned = self.context.stamps.age(stamp_of(ballot), now) > ROUND_DURATION_MAX
        if is_abandoned or self._yields == YIELDS_MAX:
            self.context.finish(self, UNDECIDED)
            return
        self._begin_phase()
        self.votes = NO_VOTES
        self._wake_by(now + YIELD_BACKOFF.jittered_delay(self._yields, self.context.random))
        self._yields += 1


def _joint_quorum(order: list[ReplicaOwner], replica_sets: ReplicaSets) -> list[ReplicaOwner]:
    """Choose a quorum of both replica sets, preferring the owners that come early in `order`."""
    # An owner that is in both sets counts twice, so taking those first saves requests.
    current, upcoming = replica_sets
    shared = [owner for owner in order if owner in current and owner in upcoming]
    unshared = [owner for owner in order if owner not in shared]
    votes = QuorumTracker(replica_sets)
    chosen: list[ReplicaOwner] = []
    for owner in shared + unshared:
        if votes.done:
            break
        votes.add(owner)
        chosen.append(owner)
    return chosen
