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
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container
from math import inf
from typing import ClassVar

from msgspec import field
from msgspec.structs import replace

from microos._base import limits
from microos._base.exceptions import error_from_name
from microos._base.types import NodeId, Version, is_untrusted, registered_id
from microos.errors import OverloadedError
from microos.ring.conditional_write import uncertain_error
from microos.ring.entry import NO_VERSION, version_to_int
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

_Watermarks = OrderedDict[tuple[NodeId, int], int]


class CoordinatorLinks:
    """Tracks the health of this node's direct links to coordinators."""

    def __init__(self) -> None:
        self.responded_at: dict[NodeId, float] = {}
        """When each coordinator last responded directly."""
        self.forwarder: dict[NodeId, ReplicaOwner] = {}
        """For each coordinator that seems unreachable, the owner that last forwarded to it."""
        self.failed_at: dict[NodeId, float] = {}
        """When each owner last failed a delegated operation, unless it has responded since."""

    def retain(self, nodes: Container[NodeId]) -> None:
        """Discard the state for all nodes not in `nodes`."""
        self.responded_at = {
            node_id: at for node_id, at in self.responded_at.items() if node_id in nodes
        }
        self.failed_at = {node_id: at for node_id, at in self.failed_at.items() if node_id in nodes}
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
    _tried: dict[ReplicaOwner, None] = field(default_factory=dict)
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

    def _begin(self, now: float) -> None:
        """Send the request to the first live owner, or to the one that may already have it."""
        context = self.context
        owners = [self._coordinator] if self._sent else context.ring.current(self.slot)
        coordinator = next((o for o in owners if o is not None and context.is_up(o)), None)
        if coordinator is None and self._sent:
            self._fail(now)
        elif coordinator is None:
            self._give_up(now)
        elif coordinator == context.me and self.increment is not None:
            context.coordinate_increment(self, self.increment)
        elif coordinator == context.me:
            entry = None if self.entry is None else self._to_wire(self.entry)
            context.coordinate(self, entry, self.condition, is_update=self.is_update)
        else:
            self._coordinator = coordinator
            self._tried.clear()
            # Always try the direct link as well, to detect when it recovers.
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
        known = self.links.forwarder.get(coordinator.node_id, coordinator)
        for owner in (known, *context.ring.current(self.slot), *context.ring.holdings):
            if owner not in (coordinator, context.me, *self._tried) and context.is_up(owner):
                self._tried[owner] = None
                self._send_to(owner)
                return

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        coordinator, me = self._coordinator, self.context.me
        assert coordinator is not None
        budget_ms = _budget_ms(self)
        if self.increment is not None:
            # Let the coordinator give up first, so that it can report that nothing was written.
            budget_ms -= min(budget_ms // 4, int(self.context.hedge_delay * 1000.0))
        request = CoordinateRequest(
            coordinator.boot,
            self.revision,
            stamp,
            self.slot,
            self.name,
            None if self.entry is None else self._to_wire(self.entry),
            self.condition.to_bytes(len(NO_VERSION), "big"),
            budget_ms,
            self.is_update,
            (me.node_id, me.boot, self.number),
            self.increment,
        )
        if owner == coordinator:
            return request
        return ForwardToCoordinator(owner.boot, self.revision, stamp, coordinator.node_id, request)

    def _on_response(self, owner: ReplicaOwner, response: CoordinateResponse, now: float) -> None:
        assert self._coordinator is not None
        if response.code & ReplicaCode.REJECTED:
            self._owner_failed(owner, now)
            return
        if response.code & ReplicaCode.DENIED and (
            self._sent or (self._outstanding and self._is_write)
        ):
            self._fail(now)  # Another copy of the request may have been accepted.
            return
        if owner == self._coordinator:
            self.links.responded_at[owner.node_id] = now
            self.links.forwarder.pop(owner.node_id, None)
        else:
            self.links.forwarder[self._coordinator.node_id] = owner
        version = version_to_int(response.version)
        if response.error:
            error = error_from_name(response.error, response.message, response.reason)
            if version:
                error.facts["version"] = version
            self.context.finish(self, error)
        elif self.increment is not None:
            self.context.finish(self, CounterValue(response.counter))
        elif self.entry is None:
            found = None if response.entry is None else self._from_wire(response.entry)
            self.context.finish(self, found)
        else:
            self.context.finish(self, version)

    def _owner_failed(self, owner: ReplicaOwner, now: float) -> None:
        assert self._coordinator is not None
        if not self._outstanding.keys() - {self._coordinator}:
            self._forward(self._coordinator)
        if self._outstanding:
            return
        if self._sent and not self.context.is_up(self._coordinator):
            self._fail(now)
        else:
            self._wake_by(now + RETRY_DELAY)

    def _mark_sent(self) -> None:
        self._sent = self._is_write

    def _schedule_retry(self, owner: ReplicaOwner, now: float) -> None:
        self._owner_failed(owner, now)

    def _on_wake(self, now: float) -> None:
        coordinator = self._coordinator
        if coordinator is None or not self._outstanding:
            self._begin(now)
            return
        # If the coordinator is responding to other requests, it is reachable and merely busy with
        # this key, so there is no need to forward the request.
        if now >= self.links.responded_at.get(coordinator.node_id, -inf) + self._forward_delay:
            self._forward(coordinator)
        self._wake_by(now + self._forward_delay)

    def _fail(self, now: float) -> None:
        coordinator = self._coordinator
        if self._sent or (self._outstanding and self._is_write):
            self.context.finish(self, uncertain_error())
            return
        if coordinator is not None and self.context.is_up(coordinator):
            self._to_retry[coordinator] = None  # Report the coordinator as unresponsive.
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
            self.on_no_response(self.coordinator, False, now)

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        return replace(self.request, stamp=stamp, budget_ms=_budget_ms(self))

    def on_response(self, owner: ReplicaOwner, response: AnyRingResponse, now: float) -> None:
        self.context.finish(self, response)

    def on_no_response(self, owner: ReplicaOwner, sent: bool, now: float) -> None:
        self.context.finish(
            self, CoordinateResponse(ReplicaCode.LATE if sent else ReplicaCode.REJECTED, 0, 0)
        )

    def _fail(self, now: float) -> None:
        self.on_no_response(self.coordinator, bool(self._outstanding), now)


class CoordinatorDeduplicator:
    """Deduplicates requests at a coordinator by tracking running requests and recent outcomes."""

    def __init__(self) -> None:
        self._waiting: dict[RequestId, list[int]] = {}
        """For each running request, the response handles of its duplicates."""
        self._running: dict[int, tuple[RequestId, bool]] = {}
        """For each operation number, the request ID and whether the request is a write."""
        self._outcomes: OrderedDict[RequestId, object] = OrderedDict()
        self._watermarks: _Watermarks = OrderedDict()
        """For each requesting process, the highest operation number whose outcome was evicted."""
        self._client_watermarks: OrderedDict[NodeId, _Watermarks] = OrderedDict()
        """The same for each untrusted machine, whose invented IDs must only evict its own."""

    def join(self, request: CoordinateRequest, handle: int) -> bool:
        """Attach a duplicate request to the running original, and return whether it attached."""
        handles = None if request.id is None else self._waiting.get(request.id)
        if handles is None or len(handles) >= DUPLICATES_MAX:
            return False
        handles.append(handle)
        return True

    def outcome(self, request: CoordinateRequest) -> object | None:
        """Return the result to send for a duplicate request, or None if the request is new."""
        id = request.id
        if id is None:
            return None
        if id in self._waiting:
            return CoordinateResponse(ReplicaCode.LATE, 0, 0)
        if id in self._outcomes:
            return self._outcomes[id]
        watermarks: _Watermarks | None = self._watermarks
        if is_untrusted(id[0]):
            watermarks = self._client_watermarks.get(registered_id(id[0]))
        if request.is_write and watermarks and id[2] <= watermarks.get(id[:2], -1):
            return uncertain_error()
        return None

    def begin(self, request: CoordinateRequest, number: int) -> None:
        """Record that an operation has started executing a new request."""
        if request.id is not None:
            self._waiting[request.id] = []
            self._running[number] = request.id, request.is_write

    def end(self, number: int, result: object) -> list[int]:
        """Record an operation's result, and return the response handles of duplicate requests."""
        if number not in self._running:
            return []
        id, writes = self._running.pop(number)
        if writes:
            self._outcomes[id] = result
        if len(self._outcomes) > limits.KV_OUTCOMES_MAX:
            self._raise_watermark(*self._outcomes.popitem(last=False)[0])
        return self._waiting.pop(id)

    def _raise_watermark(self, node_id: NodeId, boot: int, number: int) -> None:
        watermarks, limit = self._watermarks, limits.KV_OUTCOMES_MAX
        if is_untrusted(node_id):
            machines, machine_id = self._client_watermarks, registered_id(node_id)
            watermarks = machines[machine_id] = machines.pop(machine_id, OrderedDict())
            limit = limits.KV_CLIENT_WATERMARKS_MAX
            if len(machines) > limits.REGISTERED_MAX:
                machines.popitem(last=False)
        watermarks[node_id, boot] = max(number, watermarks.pop((node_id, boot), 0))
        if len(watermarks) > limit:
            watermarks.popitem(last=False)


def coordinator_overloaded_error() -> OverloadedError:
    """Return the error for a coordinator that has no capacity for another request."""
    return OverloadedError(
        f"the key's coordinator has reached its limit of {limits.KV_COORDINATED_MAX} concurrent "
        "forwarded conditional writes; no changes were made, so it is safe to retry"
    )


def _budget_ms(operation: RingOperation) -> int:
    return int(max(0.0, operation.deadline - operation.context.now) * 1000.0)
