"""Deliver a conditional write to its key's coordinator exactly once, even if a link is broken.

    CoordinateOperation ─────── request ──────────▶ deduplicator ─▶ ConditionalWrite
      └── forward ─▶ ForwardOperation ── request ────────▲
    origin           another owner                  coordinator

If the coordinator doesn't respond even though gossip reports it as alive, the originating node also
sends the request through another owner. The originating node never fails over to a different
coordinator in this situation, because the two coordinators would preempt each other's ballots,
leaving the outcome of contended writes unknown.

Invariants:

- A write that may have reached one coordinator process is never sent to a different coordinator.
- A coordinator executes each write at most once, regardless of how many duplicate requests it
  receives or how late they arrive.

Source: Birrell and Nelson, "Implementing Remote Procedure Calls" (TOCS 1984), §3.2.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from collections import OrderedDict
from collections.abc import Container
from math import inf
from typing import ClassVar

from msgspec import field
from msgspec.structs import replace

from microos._base import limits
from microos._base.failures.exceptions import error_from_name
from microos._base.ordered_set import OrderedSet
from microos._base.types import NodeId, Version
from microos.errors import MicroosError, OverloadedError
from microos.ring.conditional_write import uncertain_error
from microos.ring.entry import VERSION_SIZE, version_to_int
from microos.ring.increment import CounterValue
from microos.ring.messages import (
    AnyRingResponse,
    CoordinateRequest,
    CoordinateResponse,
    ForwardToCoordinator,
    Increment,
    ReplicaCode,
    RequestId,
    RingRequest,
)
from microos.ring.operation import RingOperation
from microos.ring.ring import ReplicaOwner

RETRY_DELAY = 0.1
"""Seconds before the next attempt, after every route to the coordinator has failed."""

FORWARD_AFTER = 0.25
"""Seconds to wait for the coordinator's response before also sending the request through another
owner. On slow networks, this delay increases in proportion to the read hedging delay.
"""

FORWARDERS = 2
"""The maximum number of forwarding nodes per attempt. The second is a fallback for the first."""

DUPLICATES_MAX = 16
"""The maximum number of duplicate requests that may wait for one running operation."""

OUTCOME_TTL = 300.0
"""Seconds for which a write's outcome is kept. A later duplicate is reported as uncertain."""


class CoordinatorLinks:
    """Tracks the health of this node's direct links to coordinators."""

    def __init__(self) -> None:
        self.responded_at: dict[NodeId, float] = {}
        """When each coordinator last responded directly."""
        self.forwarder: dict[NodeId, ReplicaOwner] = {}
        """For each coordinator that seems unreachable, the owner that last forwarded to it."""

    def retain(self, nodes: Container[NodeId]) -> None:
        """Discard the state for all nodes not in `nodes`."""
        self.responded_at = {
            node_id: at for node_id, at in self.responded_at.items() if node_id in nodes
        }
        self.forwarder = {
            node_id: via for node_id, via in self.forwarder.items() if node_id in nodes
        }


class CoordinateOperation(RingOperation, eq=False, kw_only=True):
    """Sends a conditional write, an update's read or an increment to the key's coordinator."""

    entry: bytes | None
    """The entry to write, in wire format, or None for a read or an increment."""
    condition: Version = Version(0)
    is_update: bool = False
    increment: Increment | None = None
    links: CoordinatorLinks
    _coordinator: ReplicaOwner | None = None
    _tried: OrderedSet[ReplicaOwner] = field(default_factory=OrderedSet)
    """The forwarders that this attempt has used."""
    _sent: bool = False
    """Whether the coordinator may have written the entry."""

    response_type: ClassVar[type[AnyRingResponse]] = CoordinateResponse

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.entry is not None:
            self.entry = self._from_wire(self.entry)

    @property
    def _is_write(self) -> bool:
        return self.entry is not None or self.increment is not None

    @property
    def _may_have_written(self) -> bool:
        """Whether any copy of the request, failed or still in flight, may change the key."""
        return self._sent or (self._is_write and bool(self._outstanding))

    def _begin(self, now: float) -> None:
        """Send the request to the first live owner, or to the one that may already have it."""
        context = self.context
        coordinator = self._choose_coordinator()
        if coordinator is None:
            if self._sent:
                # `_give_up` might start over, but the write may have happened.
                self._wait_for_coordinator(now)
            else:
                self._give_up(now)
        elif coordinator != context.me:
            self._send_to_coordinator(coordinator, now)
        elif self.increment is not None:
            context.coordinate_increment(self, self.increment)
        else:
            entry = None if self.entry is None else self._to_wire(self.entry)
            context.coordinate(self, entry, self.condition, is_update=self.is_update)

    def _choose_coordinator(self) -> ReplicaOwner | None:
        """Return the owner to send the request to, or None if no eligible owner is up."""
        candidates = self.context.ring.current(self.slot)
        if self._sent:
            # Only the process that may have executed the write can recognize a duplicate. Any
            # other coordinator would execute it a second time.
            assert self._coordinator is not None
            candidates = (self._coordinator,)
        return next(filter(self.context.is_up, candidates), None)

    def _send_to_coordinator(self, coordinator: ReplicaOwner, now: float) -> None:
        self._coordinator = coordinator
        self._tried.clear()
        # Use the direct link even if it seems to be broken, to detect when it recovers.
        self._send_to(coordinator)
        if coordinator.node_id in self.links.forwarder:
            self._forward(coordinator)
        self._wake_by(now + self._forward_delay)

    @property
    def _forward_delay(self) -> float:
        return max(FORWARD_AFTER, 2 * self.context.hedge_delay)

    def _forward(self, coordinator: ReplicaOwner) -> None:
        """Forward the request through an owner that hasn't been tried yet, if there is one."""
        context = self.context
        if len(self._tried) >= FORWARDERS or not context.is_up(coordinator):
            return
        # Prefer the forwarder that worked last time, then the slot's owners, then any owner.
        candidates = [*context.ring.current(self.slot), *context.ring.holdings]
        if coordinator.node_id in self.links.forwarder:
            candidates.insert(0, self.links.forwarder[coordinator.node_id])
        for owner in candidates:
            if owner not in (coordinator, context.me, *self._tried) and context.is_up(owner):
                self._tried.add(owner)
                self._send_to(owner)
                return

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        """Build the coordinator's request, wrapped for forwarding if `owner` is another node."""
        coordinator = self._coordinator
        me = self.context.me
        assert coordinator is not None
        budget_ms = _budget_ms(self)
        if self.increment is not None:
            # Let the coordinator give up first, so that it can report that nothing was written.
            margin_ms = min(budget_ms // 4, int(self.context.hedge_delay * 1000.0))
            budget_ms -= margin_ms

        entry = None if self.entry is None else self._to_wire(self.entry)
        request = CoordinateRequest(
            boot=coordinator.boot,
            revision=self.revision,
            stamp=stamp,
            slot=self.slot,
            name=self.name,
            entry=entry,
            condition=self.condition.to_bytes(VERSION_SIZE, "big"),
            budget_ms=budget_ms,
            is_update=self.is_update,
            # Every copy has the same ID, by which the coordinator recognizes duplicates.
            id=(me.node_id, me.boot, self.number),
            increment=self.increment,
        )
        if owner == coordinator:
            return request
        return ForwardToCoordinator(owner.boot, self.revision, stamp, coordinator.node_id, request)

    def _on_response(self, owner: ReplicaOwner, response: CoordinateResponse, now: float) -> None:
        assert self._coordinator is not None
        if response.code & ReplicaCode.REJECTED:  # The owner has declined to forward the request.
            self._owner_failed(owner, now)
            return
        # Remember which route worked, for the next requests to this coordinator.
        if owner == self._coordinator:
            self.links.responded_at[owner.node_id] = now
            self.links.forwarder.pop(owner.node_id, None)
        else:
            self.links.forwarder[self._coordinator.node_id] = owner
        self.context.finish(self, self._result_of(response))

    def _result_of(self, response: CoordinateResponse) -> object:
        """Return the result that `coordinator_response` has encoded."""
        version = version_to_int(response.version)
        if response.error:
            error = error_from_name(response.error, response.message, response.reason)
            if version:
                error.facts["version"] = version
            return error
        if self.increment is not None:
            return CounterValue(response.counter)
        if self.entry is not None:
            return version
        return None if response.entry is None else self._from_wire(response.entry)

    def _owner_failed(self, owner: ReplicaOwner, now: float) -> None:
        assert self._coordinator is not None
        busy_forwarders = self._outstanding.keys() - {self._coordinator}
        if not busy_forwarders:
            self._forward(self._coordinator)
        if not self._outstanding:
            self._wait_for_coordinator(now)

    def _wait_for_coordinator(self, now: float) -> None:
        """Try again shortly, unless the only process that knows the outcome is gone."""
        coordinator = self._coordinator
        assert coordinator is not None
        may_respond = self.context.is_up(coordinator) or self.context.is_returning(coordinator)
        if self._sent and not may_respond:  # A write that may have arrived can't go elsewhere.
            self._fail(now)
        else:
            self._wake_by(now + RETRY_DELAY)

    def _mark_sent(self) -> None:
        self._sent = self._is_write

    def _schedule_retry(self, owner: ReplicaOwner, now: float) -> None:
        # Rather than repeating the request on the same route, try the next one.
        self._owner_failed(owner, now)

    def _on_wake(self, now: float) -> None:
        coordinator = self._coordinator
        if coordinator is None or not self._outstanding:
            self._begin(now)
            return
        # If the coordinator is responding to other requests, it is reachable and merely busy with
        # this key, so there is no need to forward the request.
        responded_at = self.links.responded_at.get(coordinator.node_id, -inf)
        if now >= responded_at + self._forward_delay:
            self._forward(coordinator)
        self._wake_by(now + self._forward_delay)

    def _fail(self, now: float) -> None:
        coordinator = self._coordinator
        if self._may_have_written:
            self.context.finish(self, uncertain_error())
            return
        if coordinator is not None and self.context.is_up(coordinator):
            self._to_retry.add(coordinator)  # Report the coordinator as unresponsive.
        self.context.finish(self, self._no_quorum())


class ForwardOperation(RingOperation, eq=False, kw_only=True):
    """Forwards another node's request to the coordinator once, and passes the response back."""

    coordinator: ReplicaOwner
    request: CoordinateRequest

    response_type: ClassVar[type[AnyRingResponse]] = CoordinateResponse

    def _begin(self, now: float) -> None:
        if self.coordinator != self.context.me and self.context.is_up(self.coordinator):
            self._send_to(self.coordinator)
        else:
            self.on_no_response(self.coordinator, sent=False, now=now)

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        return replace(self.request, stamp=stamp, budget_ms=_budget_ms(self))

    def on_response(self, owner: ReplicaOwner, response: AnyRingResponse, now: float) -> None:
        self.context.finish(self, response)

    def on_no_response(self, owner: ReplicaOwner, sent: bool, now: float) -> None:
        # `REJECTED` promises the origin that this copy never reached the coordinator.
        code = ReplicaCode.LATE if sent else ReplicaCode.REJECTED
        self.context.finish(self, CoordinateResponse(code, revision=0, stamp=0))

    def _fail(self, now: float) -> None:
        self.on_no_response(self.coordinator, sent=bool(self._outstanding), now=now)


class CoordinatorDeduplicator:
    """Deduplicates requests at a coordinator by tracking running requests and recent outcomes."""

    def __init__(self) -> None:
        self._waiting: dict[RequestId, list[int]] = {}
        """For each running request, the response handles of its duplicates."""
        self._running: dict[int, tuple[RequestId, bool]] = {}
        """For each operation number, the request ID and whether the request is a write."""
        self._outcomes: OrderedDict[RequestId, tuple[float, object]] = OrderedDict()
        """When each recent write ended, and its result, oldest first."""
        self._watermarks: OrderedDict[tuple[NodeId, int], int] = OrderedDict()
        """For each requesting process, the highest operation number whose outcome was evicted."""

    def join(self, request: CoordinateRequest, handle: int) -> bool:
        """Attach a duplicate request to the running original, and return whether it attached."""
        handles = None if request.id is None else self._waiting.get(request.id)
        if handles is None or len(handles) >= DUPLICATES_MAX:
            return False
        handles.append(handle)
        return True

    def outcome(self, request: CoordinateRequest) -> object | None:
        """Return the result to send for a duplicate request, or None if the request is new."""
        if request.id is None:
            return None
        if request.id in self._waiting:
            # The original is still running, and `join` had no room for another duplicate.
            return CoordinateResponse(ReplicaCode.LATE, revision=0, stamp=0)
        if request.id in self._outcomes:
            _, result = self._outcomes[request.id]
            return result
        if request.is_write and self._may_be_evicted(request.id):
            # We can no longer tell whether this write has been executed, so we must not run it.
            return uncertain_error()
        return None

    def _may_be_evicted(self, request_id: RequestId) -> bool:
        node_id, boot, number = request_id
        return number <= self._watermarks.get((node_id, boot), -1)

    def begin(self, request: CoordinateRequest, number: int) -> None:
        """Record that an operation has started executing a new request."""
        if request.id is not None:
            self._waiting[request.id] = []
            self._running[number] = request.id, request.is_write

    def end(self, number: int, result: object, now: float) -> list[int]:
        """Record an operation's result, and return the response handles of duplicate requests."""
        if number not in self._running:
            return []
        request_id, is_write = self._running.pop(number)
        if is_write:  # A read can simply be executed again.
            self.record(request_id, result, now)
        return self._waiting.pop(request_id)

    def record(self, request_id: RequestId | None, result: object, now: float) -> None:
        """Remember a write's result for its duplicates."""
        if request_id is not None:
            self._outcomes[request_id] = now, result
            self._evict_outcomes(now)

    def _evict_outcomes(self, now: float) -> None:
        """Drop the outcomes that are too old or too many.

        Each sender's highest dropped request number is kept as its watermark, so that a late
        duplicate isn't taken for a new request and executed again.
        """
        while self._outcomes:
            ended_at, _ = next(iter(self._outcomes.values()))
            if len(self._outcomes) <= limits.KV_OUTCOMES_MAX and now < ended_at + OUTCOME_TTL:
                return
            evicted_id, _ = self._outcomes.popitem(last=False)
            self._raise_watermark(*evicted_id)

    def _raise_watermark(self, node_id: NodeId, boot: int, number: int) -> None:
        # The table evicts its least recently used item. Popping an item and inserting it again
        # marks it as used.
        previous = self._watermarks.pop((node_id, boot), 0)
        self._watermarks[node_id, boot] = max(number, previous)
        if len(self._watermarks) > limits.KV_OUTCOMES_MAX:
            self._watermarks.popitem(last=False)


def coordinator_response(result: object, revision: int, stamp: int) -> CoordinateResponse:
    """Encode an operation's result for the node that requested it.

    Args:
        result: A counter value, a response to pass on, an error, the version that was written, or
            what a read found: an entry in wire format, or None.
    """
    if isinstance(result, CounterValue):
        return CoordinateResponse(ReplicaCode.OK, revision, stamp, counter=result.value)
    if isinstance(result, CoordinateResponse):
        # The revision and the timestamp always describe the sender, even if it only forwards.
        return replace(result, revision=revision, stamp=stamp)
    if isinstance(result, MicroosError):
        # The code is `OK` because the request was served, and the error is the caller's result.
        # Only a version conflict has a version to report, so 0 stands for none.
        conflicting_version = result.facts.get("version", 0)
        assert isinstance(conflicting_version, int)
        return CoordinateResponse(
            ReplicaCode.OK,
            revision,
            stamp,
            version=conflicting_version.to_bytes(VERSION_SIZE, "big"),
            error=type(result).__name__,
            reason=result.reason,
            message=str(result),
        )
    if isinstance(result, int):
        version = result.to_bytes(VERSION_SIZE, "big")
        return CoordinateResponse(ReplicaCode.OK, revision, stamp, version=version)
    assert result is None or isinstance(result, bytes)
    return CoordinateResponse(ReplicaCode.OK, revision, stamp, entry=result)


def coordinator_overloaded_error() -> OverloadedError:
    """Return the error for a coordinator that has no capacity for another request."""
    return OverloadedError(
        f"the key's coordinator has reached its limit of {limits.KV_COORDINATED_MAX} concurrent "
        "forwarded conditional writes; no changes were made, so it is safe to retry"
    )


def _budget_ms(operation: RingOperation) -> int:
    return int(max(0.0, operation.deadline - operation.context.now) * 1000.0)
