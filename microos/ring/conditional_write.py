"""A conditional write: Paxos per key, with the new version as its ballot.

    prepare(ballot) ─▶ W promise to refuse older ballots, and return their entries
                       does the condition hold? ─▶ accept(entry of that version) ─▶ W

So a later decision always has a higher version than an earlier one. An accept that arrives late is
older than the entry that it would replace, and changes nothing.

The newest entry found may not be at a quorum yet. It is then *renewed* before it counts: written
again under the new ballot. Under its old ballot, it could arrive after a decision that was made
without it. Users still see the version that it was written with, which is part of the entry
(`entry.py`).

If one owner refuses a write, another may have stored it. So each try knows the ballots of the
earlier ones, and a write that has taken effect is not repeated.

An *update* computes the new value from the present one, on the node that requests it. So it takes
two requests: the first prepares and returns the entry, the second carries the new value. In
between, the first keeps the head of the key's queue, so that no other write comes between them. Its
ballot serves the second as well.

Source: Rystsov, "CASPaxos: Replicated State Machines without logs" (arXiv:1802.07000).
"""

from __future__ import annotations

from msgspec import field

from microos._base.backoff import Backoff
from microos._base.types import NodeId, Version
from microos.errors import (
    ConflictError,
    MicroosError,
    OverloadedError,
    UncertainError,
)
from microos.ring.entry import (
    NO_VERSION,
    assign_ballot,
    is_tombstone,
    renew_entry,
    version_bytes,
    version_of,
    version_to_int,
    visible_version_of,
)
from microos.ring.messages import (
    PaxosAccept,
    PaxosPrepare,
    ReplicaCode,
    ReplicaResponse,
    RingRequest,
)
from microos.ring.operation import (
    NO_VOTES,
    OWNERS_FULL,
    RingOperation,
    newest_of,
    owners_full_error,
)
from microos.ring.quorum import QuorumTracker
from microos.ring.ring import ReplicaOwner

CONFLICT_BACKOFF = Backoff(0.005, 0.2)
"""Two conditional operations on one key can preempt each other's ballots. A random delay lets one
of them finish first."""


UPDATE_HOLD = 0.25
"""How long the head of a key's queue is kept for the write that completes an update [s]. It must
cover a round trip and the caller's function. A write that comes later is still safe: its condition
fails if another write came first."""

REJECTED_BALLOT_WAIT = 0.25
"""Seconds for which a ballot that one owner has rejected waits for the remaining owners. The link
to one of them may be broken, and then only a higher ballot can win."""


class ConditionalWrite(RingOperation, eq=False, kw_only=True):
    """A conditional write. Without an entry to write, it brings the present entry to a quorum."""

    entry: bytes | None
    """The entry to write, given in wire format; its version is set here. None: only read."""
    condition: Version | None
    """The version that the key must have, 0: no value; None: no condition."""
    updater: NodeId | None = None
    """The node that begins an update with this read; its write follows."""
    is_held: bool = False
    """Whether the operation has ended and only keeps the head of the queue."""
    earlier_read: ConditionalWrite | None = None
    """The read of the same update, if its ballot may still be used."""
    _found: dict[ReplicaOwner, bytes] = field(default_factory=dict)
    _ballot: bytes = NO_VERSION
    _accepting: bytes | None = None
    _acks: int = 0
    """Owners that have stored the entry being accepted, or may have."""
    _outcome: object = None
    """The result once that entry is at a quorum."""
    _tried_ballots: dict[bytes, None] = field(default_factory=dict)
    """Ballots under which an owner may have stored the caller's write."""
    _conflicts: int = 0
    _restart: tuple[int, float] = (-1, 0.0)
    """The last phase in which an owner rejected the ballot, and when to abandon that phase."""
    _full: dict[ReplicaOwner, None] = field(default_factory=dict)
    """Owners that had no memory for the entry being accepted."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.entry is not None:
            self.entry = self._from_wire(self.entry)

    def hold(self, now: float) -> None:
        """Keep the head of the queue for `UPDATE_HOLD` seconds after the result."""
        self._begin_phase()
        self.is_held = True
        self.deadline = self.wake_at = now + UPDATE_HOLD

    def _begin(self, now: float) -> None:
        read, self.earlier_read = self.earlier_read, None
        if read is not None and self._can_reuse_ballot(read):
            self._ballot, self._found = read._ballot, read._found
            self._decide(now)
            return
        self._found.clear()
        self._accepting = None
        up = self._start_votes(self.context.ring.replica_sets[self.slot])
        if not self.votes.possible:
            self._give_up(now)
            return
        self._ballot = version_bytes(self.context.stamps.next(now), self.context.writer)
        self._send_to_all(up)

    def _can_reuse_ballot(self, read: ConditionalWrite) -> bool:
        """Return whether this write may use the ballot of `read` and skip its own prepare.

        It may if the slot has not changed and nothing was accepted under that ballot. If the
        condition does not hold for the entry found then, a new prepare must find the present one.
        """
        return (
            self.entry is not None
            and read._accepting is None
            and self.context.ring.positions[self.slot] <= read.revision
            and self._conflict(newest_of(read._found.values())) is None
        )

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        boot, revision, entry = owner.boot, self.revision, self._accepting
        if entry is None:
            return PaxosPrepare(boot, revision, stamp, self.slot, self.name, self._ballot)
        return PaxosAccept(boot, revision, stamp, self.slot, self.name, self._to_wire(entry))

    def _mark_sent(self) -> None:
        self._acks += self._accepting is not None

    def _on_response(self, owner: ReplicaOwner, response: ReplicaResponse, now: float) -> None:
        code = response.code
        if code & ReplicaCode.BEHIND:
            self._schedule_retry(owner, now)
        elif code & (ReplicaCode.REJECTED | ReplicaCode.FULL):
            if code & ReplicaCode.REJECTED:
                at = now + max(REJECTED_BALLOT_WAIT, 2 * self.context.hedge_delay)
                self._restart = self.generation, at
                self._wake_by(at)
            else:
                self._full[owner] = None
            self._owner_failed(owner, now)
        elif self._accepting is not None:
            self._acks += 1
            self.votes.add(owner)
            if self.votes.done:
                self.context.finish(self, self._outcome)
        else:
            # Ignore entries of a copy that is not whole: they may have been deleted long ago.
            if response.entry is not None and not code & ReplicaCode.UNSYNCED:
                self._found[owner] = self._from_wire(response.entry)
            self.votes.add(owner, synced=not code & ReplicaCode.UNSYNCED)
            if self.votes.done:
                self._decide(now)
            else:
                self._retry_if_lost(now)

    def _owner_failed(self, owner: ReplicaOwner, now: float) -> None:
        self.votes.failed(owner)
        self._retry_if_lost(now)

    def _retry_if_lost(self, now: float) -> None:
        """If this ballot can no longer win, try again after a random pause.

        An accept waits for all answers before that. If no owner has stored the entry, it has had no
        effect.
        """
        if self.votes.possible or (
            self._accepting is not None and (self._outstanding or self._to_retry)
        ):
            return
        if self._acks == 0:
            self._tried_ballots.pop(self._ballot, None)
        if self._is_out_of_memory():
            self._fail(now)
            return
        self._begin_phase()
        self.votes = NO_VOTES
        self._wake_by(now + CONFLICT_BACKOFF.jittered_delay(self._conflicts, self.context.random))
        self._conflicts += 1

    def _is_out_of_memory(self) -> bool:
        """Return whether the full owners alone prevent a quorum, so that no retry can succeed."""
        votes = QuorumTracker(self.context.ring.replica_sets[self.slot])
        for owner in self._full:
            votes.failed(owner)
        return bool(self._full) and not votes.possible

    def _on_wake(self, now: float) -> None:
        generation, at = self._restart
        if self.votes is NO_VOTES or (generation == self.generation and now >= at):
            self.begin(now)
        elif generation == self.generation:
            self._wake_by(at)

    def _decide(self, now: float) -> None:
        """Choose the next step by the newest entry found, whether or not it is at a quorum."""
        newest = newest_of(self._found.values())
        version = visible_version_of(newest)
        if self.entry is None:
            self._finish_at_quorum(newest, newest, now)
        elif version in self._tried_ballots:
            # An earlier try has succeeded after all.
            self._finish_at_quorum(newest, version_to_int(version), now)
        elif conflict := self._conflict(newest):
            self._finish_at_quorum(
                newest, uncertain_error() if self._tried_ballots else conflict, now
            )
        else:
            self._tried_ballots[self._ballot] = None
            entry = assign_ballot(self.entry, self._ballot, newest)
            self._accept(entry, version_to_int(self._ballot), now)

    def _finish_at_quorum(self, newest: bytes | None, outcome: object, now: float) -> None:
        """Finish with `outcome` once the newest entry is at a quorum of each row."""
        votes = QuorumTracker(self.context.ring.replica_sets[self.slot])
        for owner, entry in self._found.items():
            if version_of(entry) == version_of(newest):
                votes.add(owner)
        if newest is None or votes.done:
            self.context.finish(self, outcome)
            return
        # Under its old ballot, it could arrive after a write that was decided without it.
        renewed_entry = renew_entry(newest, self._ballot)
        self._accept(renewed_entry, renewed_entry if outcome is newest else outcome, now)

    def _accept(self, entry: bytes, outcome: object, now: float) -> None:
        self._begin_phase()
        self._accepting, self._outcome, self._acks = entry, outcome, 0
        self._full.clear()
        up = self._start_votes(self.context.ring.replica_sets[self.slot])
        self._send_to_all(up)

    def _conflict(self, newest: bytes | None) -> MicroosError | None:
        """Return the error if the condition does not hold, else None."""
        found = (
            version_to_int(visible_version_of(newest)) if newest and not is_tombstone(newest) else 0
        )
        if self.condition is None or found == self.condition:
            return None
        return conflict(self.condition, found)

    def _fail(self, now: float) -> None:
        if self._tried_ballots:
            error: MicroosError = uncertain_error(f", because {OWNERS_FULL}" if self._full else "")
        elif self._full and self.entry is not None:
            error = owners_full_error(self.entry)
        else:
            error = self._no_quorum()
        self.context.finish(self, error)

    def _on_deadline(self, now: float) -> None:
        if self.revision or not self.context.ring.revision:
            self._fail(now)
        else:
            self.context.finish(
                self,
                OverloadedError(
                    "earlier writes of the key took until the deadline; nothing was changed; "
                    "try again later"
                ),
            )


def uncertain_error(cause: str = "") -> UncertainError:
    """Return the error for a write that may or may not have taken effect."""
    return UncertainError(
        f"the conditional write was sent, and its outcome is unknown{cause}; read the key"
    )


def conflict(expected: int, found: int) -> ConflictError:
    """Return the error for a key that does not have the expected version; 0 means no value."""
    if expected == 0:
        return ConflictError(
            f"the key has a value already, version {found}; read it", reason="exists", version=found
        )
    return ConflictError(
        f"the key does not have version {expected} but {found or 'no value'}; read it again",
        reason="version" if found else "absent",
        version=found,
    )
