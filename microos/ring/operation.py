"""The base class for key operations, which sends requests, counts votes and retries.

    put                fetch clocks ─▶ write once to all owners ─▶ W per replica set ─▶ version
    get                read from R owners ─▶ equal? ─▶ entry      if not, repair W owners first
    conditional write  prepare at W ─▶ check the condition ─▶ accept at W ─▶ version
    coordinate         send a conditional write to the first owner
    late put           if a promise is in a put's way, a Paxos round completes it

R and W are the read and write quorum sizes.

If an owner reports that the slot's ownership has changed, the operation waits for the newer ring
and then restarts. Requests are idempotent, so a request without a response is retried for as long
as the owner is up.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from collections.abc import Iterable, Sequence
from typing import Any, ClassVar, Protocol

import msgspec

from microos._base import limits
from microos._base.ordered_set import OrderedSet
from microos._base.timing.backoff import Backoff
from microos._base.types import NodeId, RandomSource, Version
from microos.errors import LimitError, MicroosError, NoQuorumError, OverloadedError
from microos.ring.entry import from_wire, is_newer, is_tombstone, to_wire
from microos.ring.epochs import has_saved_owner
from microos.ring.messages import (
    AnyRingResponse,
    Increment,
    ReplicaCode,
    ReplicaResponse,
    RingRequest,
)
from microos.ring.quorum import QuorumTracker, has_lost_majority
from microos.ring.ring import ReplicaOwner, ReplicaSets, Ring
from microos.ring.version_clock import VersionClock

RETRY_BACKOFF = Backoff(0.02, 0.5)
"""The delay before retrying a request to an owner."""

ROUND_DURATION_MAX = 1.0
"""Seconds after which a promise probably has no running operation behind it, so that nobody needs
to wait for one before preempting its ballot.
"""

OWNERS_FULL = (
    "some of the key's replicas are out of memory (delete other keys or increase kv.memory)"
)

NO_VOTES = QuorumTracker(())
"""A placeholder quorum tracker that ignores all owners, used while an operation is backing off."""


class RingOperationContext(Protocol):
    """The part of `StoreCore` that operations use."""

    me: ReplicaOwner
    stamps: VersionClock
    random: RandomSource
    writer: int
    """This node's writer ID, which forms part of its versions."""
    now: float

    @property
    def hedge_delay(self) -> float:
        """Seconds that a read waits before sending hedged requests to more owners."""

    @property
    def ring(self) -> Ring: ...

    def send_request(
        self, operation: RingOperation, owner: ReplicaOwner, request: RingRequest
    ) -> None:
        """Send a request, later calling the operation's `on_response` or `on_no_response`."""

    def finish(self, operation: RingOperation, result: object) -> None:
        """Complete an operation with a result or an error."""

    def is_up(self, owner: ReplicaOwner) -> bool:
        """Return whether the membership protocol considers the owner's process reachable."""

    def is_returning(self, owner: ReplicaOwner) -> bool:
        """Return whether the owner is down, but it or a successor is expected within moments."""

    def is_restarting(self, owner: ReplicaOwner) -> bool:
        """Return whether the owner's node has restarted or is about to, changing the ring."""

    def name_of(self, node_id: NodeId) -> str:
        """Return a member's display name, falling back to its ID."""

    def is_near(self, node_id: NodeId) -> bool:
        """Return whether a node is in the same region as this one."""

    def stamp(self) -> int:
        """Return the timestamp for outgoing messages."""

    def spare_owners(self, slot: int) -> tuple[ReplicaOwner, ...]:
        """Return the other live owners that are only needed if one of the quorum fails."""

    def local_entry(self, slot: int, name: bytes) -> bytes | None:
        """Return the key's entry in this node's replica, if that is in sync."""

    def pass_to_coordinator(self, put: RingOperation, entry: bytes) -> None:
        """Replace a put that an owner has refused with an `OvertakenPut` for its entry."""

    def coordinate_increment(self, operation: RingOperation, increment: Increment) -> None:
        """Like `coordinate`, but for an increment."""

    def coordinate(
        self, operation: RingOperation, entry: bytes | None, condition: Version, *, is_update: bool
    ) -> None:
        """Take over `operation` and coordinate it locally, because this node is the first owner."""


class RingOperation(msgspec.Struct, eq=False):
    """Base class for operations. The core calls `begin` to start one and `wake` at `wake_at`."""

    context: RingOperationContext
    number: int
    slot: int
    name: bytes
    deadline: float
    """The time at which to give up, in seconds on the core's clock."""
    consistency_one: bool = False
    """Whether a single owner's response suffices."""
    wake_at: float = 0.0
    generation: int = 0
    """Incremented for each new phase, so that responses from earlier phases can be ignored."""
    revision: int = 0
    """The ring revision that the current attempt is based on."""
    _awaits_new_owners: bool = False
    """Whether the operation waits because one of the slot's owners seems to have restarted."""
    awaited_revision: int | None = None
    """The ring revision to wait for before the next attempt, or None if not waiting."""
    votes: QuorumTracker = NO_VOTES
    _outstanding: OrderedSet[ReplicaOwner] = msgspec.field(default_factory=OrderedSet)
    """Owners that haven't responded yet."""
    _to_retry: OrderedSet[ReplicaOwner] = msgspec.field(default_factory=OrderedSet)
    """Owners to retry after the backoff delay."""
    _retries: int = 0

    response_type: ClassVar[type[AnyRingResponse]] = ReplicaResponse
    """The response class that this operation's requests expect."""

    def __post_init__(self) -> None:
        self.wake_at = self.deadline

    # Events.

    def begin(self, now: float) -> None:
        """Start the operation, or restart it on the current ring."""
        self._begin_phase()
        self.revision = self.context.ring.revision
        self.awaited_revision = None
        self._awaits_new_owners = False
        self.wake_at = self.deadline
        if self.revision == 0:
            # Keys have no owners until the first ring epoch is committed, so wait for it.
            self.awaited_revision = 1
        else:
            self._begin(now)

    def on_response(self, owner: ReplicaOwner, response: AnyRingResponse, now: float) -> None:
        """Handle a response that belongs to the current phase."""
        self._outstanding.discard(owner)
        code = response.code
        if code & ReplicaCode.WRONG_BOOT:
            is_needed = len(self.context.ring.current(self.slot)) < limits.RING_REPLICAS
            if is_needed and owner != self.context.me:
                # Only its successor can help, and gossip has yet to tell us whether there is one.
                self.on_no_response(owner, sent=False, now=now)
            else:
                self._owner_failed(owner, now)
        elif code & ReplicaCode.NEWER_SLOT:
            # Start over on the owner's ring. If we don't have it yet, the core calls `begin` when
            # it arrives.
            self.awaited_revision = response.revision
            if self.context.ring.revision >= response.revision:
                self.begin(now)
        elif response.revision < self.context.ring.resets[self.slot]:
            # The owner is about to discard its entries, including any that it has just stored.
            self.on_no_response(owner, sent=True, now=now)
        elif self.awaited_revision is None:
            self._on_response(owner, response, now)

    def on_no_response(self, owner: ReplicaOwner, sent: bool, now: float) -> None:
        """Handle a failed request. If `sent` is true, the owner may have executed it."""
        self._outstanding.discard(owner)
        if sent:
            self._mark_sent()
        if self.context.is_up(owner):
            self._schedule_retry(owner, now)
        else:
            self._owner_failed(owner, now)

    def wake(self, now: float) -> None:
        """Give up if the deadline has passed, and otherwise retry the failed requests."""
        if now >= self.deadline:
            self._on_deadline(now)
            return

        # This wake-up is used up. The steps below ask for another one if they need it.
        self.wake_at = self.deadline
        if self.awaited_revision is not None:
            return  # We are waiting for a newer ring, on which the operation will start over.

        generation = self.generation
        self._send_retries(now)
        # A retry may have finished the operation or begun a new phase, which has its own timers.
        if self.generation == generation:
            self._on_wake(now)

    def _send_retries(self, now: float) -> None:
        """Repeat the failed requests, stopping if the outcome of one of them ends the phase."""
        to_retry = self._to_retry
        self._to_retry = OrderedSet()
        generation = self.generation
        for owner in to_retry:
            if self.generation != generation:
                return
            if self.context.is_up(owner):
                self._send_to(owner)
            else:
                self._owner_failed(owner, now)

    # Hooks and helpers for subclasses.

    def _begin(self, now: float) -> None:
        raise NotImplementedError

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        raise NotImplementedError

    def _on_response(self, owner: ReplicaOwner, response: Any, now: float) -> None:
        raise NotImplementedError

    def _owner_failed(self, owner: ReplicaOwner, now: float) -> None:
        """Continue without a failed owner, if a quorum is still possible."""
        self.votes.failed(owner)
        if not self._is_possible():
            self._give_up(now)

    def on_members_changed(self, now: float) -> None:
        """Try again without a new ring, because an owner may not have restarted after all."""
        if self._awaits_new_owners:
            self.begin(now)

    def _give_up(self, now: float) -> None:
        """Fail the operation, or restart it if the slot's owners have changed or are about to."""
        ring = self.context.ring
        owners = ring.all_owners[self.slot]
        if ring.positions[self.slot] > self.revision:
            self.begin(now)
        elif self.slot in ring.restored or any(map(self.context.is_restarting, owners)):
            self._begin_phase()
            self.awaited_revision = ring.revision + 1
            self._awaits_new_owners = True
        else:
            self._fail(now)

    def _on_wake(self, now: float) -> None:
        """Hook for a subclass's own timers, called from `wake`."""

    def _mark_sent(self) -> None:
        """Record that an owner may have executed a request without responding."""

    def _is_possible(self) -> bool:
        return self.votes.possible

    def _on_deadline(self, now: float) -> None:
        self._fail(now)

    def _fail(self, now: float) -> None:
        self.context.finish(self, self._no_quorum())

    def _begin_phase(self) -> None:
        """Start a new phase, invalidating the responses to all earlier requests."""
        self.generation += 1
        self._outstanding.clear()
        self._to_retry.clear()

    def _send_to_all(self, owners: Sequence[ReplicaOwner]) -> None:
        """Send the request to each owner, stopping if a synchronous response ends the phase."""
        generation = self.generation
        for owner in owners:
            if self.generation == generation:
                self._send_to(owner)

    def _send_to(self, owner: ReplicaOwner) -> None:
        self._outstanding.add(owner)
        self.context.send_request(self, owner, self._request(owner, self.context.stamp()))

    def _schedule_retry(self, owner: ReplicaOwner, now: float) -> None:
        self._to_retry.add(owner)
        self._wake_by(now + RETRY_BACKOFF.delay(self._retries))
        self._retries += 1

    def _from_wire(self, entry: bytes) -> bytes:
        """Convert a received entry's TTL to an expiry on the local clock."""
        return from_wire(entry, int(self.context.now * 1000.0))

    def _to_wire(self, entry: bytes) -> bytes:
        """Convert an entry's expiry to its remaining TTL."""
        return to_wire(entry, int(self.context.now * 1000.0))

    def _wake_by(self, time: float) -> None:
        self.wake_at = min(self.wake_at, time)

    def _start_votes(self, replica_sets: ReplicaSets) -> tuple[ReplicaOwner, ...]:
        """Start a new quorum count and return the live owners, with this node last."""
        votes = self.votes = QuorumTracker(replica_sets)
        context = self.context
        up = []
        for owner in votes.owners:
            if context.is_up(owner):
                up.append(owner)
            else:
                votes.failed(owner)
        if context.me in up:
            # The local replica responds synchronously, so send the remote requests first.
            up.remove(context.me)
            up.append(context.me)
        return tuple(up)

    def _no_quorum(self) -> MicroosError:
        """Return an error that says which of the slot's owners are missing, and what to do."""
        context = self.context
        ring = context.ring
        if not ring.replica_sets[self.slot]:
            # A coordinator sends this error to the caller, whose own ring may have formed.
            return NoQuorumError(
                "the key has no replicas because the ring hasn't formed yet on node "
                f"{context.name_of(context.me.node_id)}; wait until that node is ready",
                reason="replicas",
            )

        # Sort the missing owners by what is wrong with them.
        owners = ring.all_owners[self.slot]
        decommissioned = []
        dead = []
        for owner in owners:
            if owner in ring.decommissioned:
                decommissioned.append(owner)
            elif not context.is_up(owner):
                dead.append(owner)
        unanswered = self._outstanding | self._to_retry
        silent = [owner for owner in unanswered if owner not in dead + decommissioned]

        # Advise on the worst problem that an operator can fix. The ring replaces decommissioned
        # owners by itself. After a graceful stop, it also replaces a dead minority.
        current = ring.current(self.slot)
        is_restarting = self.slot in ring.restored or has_saved_owner(current, ring.decommissioned)
        if dead and all(map(context.is_returning, dead)):
            advice = "the agent is paused or is being replaced, so try again shortly"
        elif dead and is_restarting and not has_lost_majority(current, dead):
            advice = "the ring waits ring.replace_after for the stopped nodes, so try again shortly"
        elif dead:
            advice = "restart the dead nodes, or remove them with `microos ring force-remove NODE`"
        elif silent:
            advice = "check that these nodes are healthy and reachable"
        else:
            advice = "the key's replicas are being replaced, so try again shortly"
        details = self._list_owners(
            {"dead": dead, "not responding": silent, "decommissioned": decommissioned}
        )
        return NoQuorumError(
            f"could not reach a majority of the {len(owners)} replicas of slot "
            f"{self.slot}{details}; {advice}",
            reason="replicas",
        )

    def _list_owners(self, owners_by_state: dict[str, list[ReplicaOwner]]) -> str:
        """Return a remark such as " (dead: a, b; not responding: c)", or "" without any owners."""
        parts = []
        for state, owners in owners_by_state.items():
            if owners:
                names = ", ".join(self.context.name_of(owner.node_id) for owner in owners)
                parts.append(f"{state}: {names}")
        return f" ({'; '.join(parts)})" if parts else ""


def owners_full_error(entry: bytes) -> MicroosError:
    """Return the error for a write that no owner stored because all were out of memory."""
    if is_tombstone(entry):
        return OverloadedError(
            "cannot delete the key because its replicas are out of memory; wait until all "
            "replicas are available, or increase kv.memory",
        )
    return LimitError(
        "cannot store the value because the key's replicas are out of memory; delete other keys "
        "or increase kv.memory",
        reason="quota",
    )


def newest_of(entries: Iterable[bytes | None]) -> bytes | None:
    """Return the newest of the given entries, or None if there are none."""
    newest: bytes | None = None
    for entry in entries:
        if entry is not None and is_newer(entry, newest):
            newest = entry
    return newest
