"""The common part of all operations on a key: ask owners, count answers, retry and give up.

    Put               ask for clocks ─▶ write once to all owners ─▶ W in each row ─▶ version
    Get               read from R owners ─▶ equal? ─▶ entry      no: repair at W, then entry
    ConditionalWrite  prepare at W ─▶ does the condition hold? ─▶ accept at W ─▶ version
    Relay             send a conditional write to the first owner

R and W are the sizes of read and write quorums.

If an owner answers that the slot has changed, the operation waits for that ring and begins again on
it. An owner that gives no answer is asked again while it is up, because requests may be repeated.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, ClassVar, Protocol

import msgspec

from microos._base.backoff import Backoff
from microos._base.types import NodeId, RandomSource, Version
from microos.errors import LimitError, MicroosError, NoQuorumError, OverloadedError
from microos.ring.entry import from_wire, is_newer, is_tombstone, to_wire
from microos.ring.messages import AnyRingResponse, ReplicaCode, ReplicaResponse, RingRequest
from microos.ring.quorum import QuorumTracker
from microos.ring.ring import ReplicaOwner, ReplicaSets, Ring
from microos.ring.version_clock import VersionClock

RETRY_BACKOFF = Backoff(0.02, 0.5)
"""Delay before a request to an owner is repeated."""

OWNERS_FULL = "some owners of the key have no memory left (delete other keys, or raise kv.memory)"

NO_VOTES = QuorumTracker(())
"""The votes of an operation that waits for its next try: no owner counts."""


class RingOperationContext(Protocol):
    """The part of `StoreCore` that operations use."""

    me: ReplicaOwner
    stamps: VersionClock
    random: RandomSource
    writer: int
    """The part of this node's id that versions contain."""
    now: float

    @property
    def hedge_delay(self) -> float:
        """How long a read waits before it asks further owners [s]."""

    @property
    def ring(self) -> Ring: ...

    def send_request(
        self, operation: RingOperation, owner: ReplicaOwner, request: RingRequest
    ) -> None:
        """Send a request. The answer goes to `operation.answered` or `operation.unanswered`."""

    def finish(self, operation: RingOperation, result: object) -> None:
        """End the operation with its result, or with an error."""

    def is_up(self, owner: ReplicaOwner) -> bool:
        """Return whether the process may answer, according to membership."""

    def has_restarted(self, owner: ReplicaOwner) -> bool:
        """Return whether a newer process runs the owner's node. The next ring will have that."""

    def name_of(self, node_id: NodeId) -> str:
        """Return the readable name of a member, or its id if the name is unknown."""

    def is_near(self, node_id: NodeId) -> bool:
        """Return whether a node is in the region of this one."""

    def stamp(self) -> int:
        """Return the stamp to send in messages."""

    def coordinate(
        self, relay: RingOperation, entry: bytes | None, condition: Version, *, is_update: bool
    ) -> None:
        """Coordinate the write or read that `relay` would forward: this node is the first owner."""


class RingOperation(msgspec.Struct, eq=False):
    """Base class of operations. `begin` starts one. The core calls `wake` at `wake_at`."""

    context: RingOperationContext
    number: int
    slot: int
    name: bytes
    deadline: float
    """On the core's clock [s]."""
    consistency_one: bool = False
    """Whether the answer of a single owner is enough."""
    wake_at: float = 0.0
    generation: int = 0
    """The number of the present phase. Answers to requests of earlier phases are ignored."""
    revision: int = 0
    """The ring revision that the present try is based on."""
    awaited_revision: int = 0
    """The ring revision to wait for before the next try; 0: none."""
    votes: QuorumTracker = NO_VOTES
    _outstanding: dict[ReplicaOwner, None] = {}
    """Owners that have not answered yet."""
    _to_retry: dict[ReplicaOwner, None] = {}
    """Owners to ask again after the pause."""
    _retries: int = 0

    response_type: ClassVar[type[AnyRingResponse]] = ReplicaResponse
    """Class of the answers to its requests."""

    def __post_init__(self) -> None:
        self.wake_at = self.deadline

    # Events.

    def begin(self, now: float) -> None:
        """Begin, or begin again on the present ring."""
        self._begin_phase()
        self.revision = self.context.ring.revision
        self.awaited_revision = 0
        self.wake_at = self.deadline
        if self.revision == 0:
            # Before the first ring epoch the key has no owners. That epoch is about to come.
            self.awaited_revision = 1
        else:
            self._begin(now)

    def on_response(self, owner: ReplicaOwner, response: AnyRingResponse, now: float) -> None:
        """Process an answer to the present phase."""
        self._outstanding.pop(owner, None)
        code = response.code
        if code & ReplicaCode.WRONG_BOOT:
            self._owner_failed(owner, now)
        elif code & ReplicaCode.NEWER_SLOT:
            self.awaited_revision = response.revision
            if self.context.ring.revision >= response.revision:
                self.begin(now)
        elif not self.awaited_revision:
            self._on_response(owner, response, now)

    def on_no_response(self, owner: ReplicaOwner, sent: bool, now: float) -> None:
        """Handle a request without an answer. If it was `sent`, the owner may have executed it."""
        self._outstanding.pop(owner, None)
        if sent:
            self._mark_sent()
        if self.context.is_up(owner):
            self._schedule_retry(owner, now)
        else:
            self._owner_failed(owner, now)

    def wake(self, now: float) -> None:
        """Give up at the deadline; otherwise ask owners again that gave no answer."""
        if now >= self.deadline:
            self._on_deadline(now)
            return
        self.wake_at = self.deadline
        if self.awaited_revision:
            return
        to_retry, self._to_retry = self._to_retry, {}
        generation = self.generation
        for owner in to_retry:
            if self.generation != generation:
                return
            if self.context.is_up(owner):
                self._send_to(owner)
            else:
                self._owner_failed(owner, now)
        if self.generation == generation:
            self._on_wake(now)

    # Parts that subclasses replace or use.

    def _begin(self, now: float) -> None:
        raise NotImplementedError

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        raise NotImplementedError

    def _on_response(self, owner: ReplicaOwner, response: Any, now: float) -> None:
        raise NotImplementedError

    def _owner_failed(self, owner: ReplicaOwner, now: float) -> None:
        """Continue without an owner that is gone."""
        self.votes.failed(owner)
        if not self._is_possible():
            self._give_up(now)

    def _give_up(self, now: float) -> None:
        """Fail, unless the slot has other owners by now, or soon will have."""
        ring = self.context.ring
        if ring.positions[self.slot] > self.revision:
            self.begin(now)
        elif any(map(self.context.has_restarted, ring.all_owners[self.slot])):
            self._begin_phase()
            self.awaited_revision = ring.revision + 1
        else:
            self._fail(now)

    def _on_wake(self, now: float) -> None:
        """Do further work of a subclass at `wake`."""

    def _mark_sent(self) -> None:
        """Record that an owner may have executed a request although it gave no answer."""

    def _is_possible(self) -> bool:
        return self.votes.possible

    def _on_deadline(self, now: float) -> None:
        self._fail(now)

    def _fail(self, now: float) -> None:
        self.context.finish(self, self._no_quorum())

    def _begin_phase(self) -> None:
        """Begin a phase: answers to earlier requests no longer count."""
        self.generation += 1
        self._outstanding.clear()
        self._to_retry.clear()

    def _send_to_all(self, owners: Sequence[ReplicaOwner]) -> None:
        """Ask owners in order. Stop if an immediate answer ends the phase."""
        generation = self.generation
        for owner in owners:
            if self.generation == generation:
                self._send_to(owner)

    def _send_to(self, owner: ReplicaOwner) -> None:
        self._outstanding[owner] = None
        self.context.send_request(self, owner, self._request(owner, self.context.stamp()))

    def _schedule_retry(self, owner: ReplicaOwner, now: float) -> None:
        self._to_retry[owner] = None
        self._wake_by(now + RETRY_BACKOFF.delay(self._retries))
        self._retries += 1

    def _from_wire(self, entry: bytes) -> bytes:
        """Return a received entry with its expiry on this node's clock."""
        return from_wire(entry, int(self.context.now * 1000.0))

    def _to_wire(self, entry: bytes) -> bytes:
        """Return an entry for the wire, as of now."""
        return to_wire(entry, int(self.context.now * 1000.0))

    def _wake_by(self, time: float) -> None:
        self.wake_at = min(self.wake_at, time)

    def _start_votes(self, replica_sets: ReplicaSets) -> tuple[ReplicaOwner, ...]:
        """Begin to count votes; return the owners that are up, this node last."""
        votes = self.votes = QuorumTracker(replica_sets)
        context, up = self.context, []
        for owner in votes.owners:
            if context.is_up(owner):
                up.append(owner)
            else:
                votes.failed(owner)
        if context.me in up:
            # This node answers immediately, so the others are asked first.
            up.remove(context.me)
            up.append(context.me)
        return tuple(up)

    def _no_quorum(self) -> MicroosError:
        ring, context = self.context.ring, self.context
        if not ring.replica_sets[self.slot]:
            return NoQuorumError(
                "the key has no owners: expected a ring, found none yet; wait until the node "
                "is ready",
                reason="replicas",
            )
        owners = ring.all_owners[self.slot]
        decommissioned = [owner for owner in owners if owner in ring.decommissioned]
        dead = [o for o in owners if not context.is_up(o) and o not in decommissioned]
        silent = [
            o
            for o in {**self._outstanding, **self._to_retry}
            if o not in dead and o not in decommissioned
        ]
        if dead:
            advice = (
                "restart the dead nodes, or declare them gone (`microos ring force-remove NODE`)"
            )
        elif silent:
            advice = "check these nodes and the network between them"
        else:
            advice = "try again soon, because copies of the key are being replaced"
        kinds = {"dead": dead, "without an answer": silent, "gone": decommissioned}
        missing = "; ".join(
            f"{kind}: {', '.join(context.name_of(owner.node_id) for owner in found)}"
            for kind, found in kinds.items()
            if found
        )
        details = f" ({missing})" if missing else ""
        return NoQuorumError(
            f"no majority of the {len(owners)} owners of slot {self.slot} has answered{details}; "
            f"{advice}",
            reason="replicas",
        )


def owners_full_error(entry: bytes) -> MicroosError:
    """Return the error for an entry that no owner has stored, because they are full."""
    if is_tombstone(entry):
        return OverloadedError(
            "the owners of the key have no memory for its tombstone (kv.memory); wait until all "
            "of them are up, or raise kv.memory",
        )
    return LimitError(
        "the owners of the key have no memory for the value (kv.memory); delete other keys, or "
        "raise kv.memory",
        reason="quota",
    )


def newest_of(entries: Iterable[bytes | None]) -> bytes | None:
    """Return the newest of some entries, or None if there is none."""
    newest: bytes | None = None
    for entry in entries:
        if entry is not None and is_newer(entry, newest):
            newest = entry
    return newest
