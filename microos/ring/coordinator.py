"""The coordinator's side of conditional writes, updates, increments and late puts.

    serve(request) ─▶ deduplicator ─┬─▶ the key's queue ─▶ Paxos round ─▶ result
    this node's own operations ─────┘

The first live owner of a key acts as the coordinator for the key's conditional writes and executes
them one at a time. If nodes disagree about which owner is the coordinator, Paxos ballots still
guarantee correctness. `coordination.py` brings the requests here.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from typing import Protocol

from microos._base import limits
from microos._base.types import BootId, NodeId, Version
from microos.ring.conditional_write import ConditionalWrite
from microos.ring.coordination import (
    CoordinatorDeduplicator,
    ForwardOperation,
    coordinator_overloaded_error,
    coordinator_response,
)
from microos.ring.effects import DeferredResponse
from microos.ring.entry import version_to_int
from microos.ring.increment import IncrementCombiner
from microos.ring.late_put import LatePut, is_late_put
from microos.ring.messages import (
    CoordinateRequest,
    CoordinateResponse,
    ForwardToCoordinator,
    ReplicaCode,
)
from microos.ring.operation import RingOperation, RingOperationContext
from microos.ring.replica import Replica
from microos.ring.ring import ReplicaOwner
from microos.ring.sole_owner import SoleOwner
from microos.ring.transit import TransitClock
from microos.ring.write_queue import ConditionalWriteQueues

NO_HANDLE = 0
"""The response handle of an operation whose result nobody is waiting for."""


class KeyCoordinatorContext(RingOperationContext, Protocol):
    """The part of `StoreCore` that the coordinator uses."""

    replica: Replica
    operations: dict[int, RingOperation]
    """The running and queued operations, by number."""

    def next_number(self) -> int:
        """Return the number for a new operation."""

    def start(self, operation: RingOperation) -> None:
        """Add an operation to `operations`, and begin it."""

    def begin(self, operation: RingOperation) -> None:
        """Begin an operation that is already in `operations`."""

    def update_timer(self, operation: RingOperation) -> None:
        """Reschedule an operation's timer to match its `wake_at`."""

    def forget(self, operation: RingOperation) -> None:
        """Remove an operation without delivering a result."""

    def deliver(self, number: int, result: object) -> None:
        """Deliver an operation's result to whoever is waiting for it."""

    def to_caller_format(self, result: object) -> object:
        """Convert the expiry of a result that is an entry to its remaining TTL."""


class KeyCoordinator:
    """Queues the operations on the keys that this node coordinates, and responds to their origins.

    Args:
        responses: Where to add each deferred response, with its handle.
    """

    def __init__(
        self,
        context: KeyCoordinatorContext,
        increments: IncrementCombiner,
        transit: TransitClock,
        responses: list[DeferredResponse],
    ) -> None:
        self._context = context
        self._replica = context.replica
        self._increments = increments
        self._transit = transit
        self._responses = responses
        self.alone = SoleOwner(context.replica, context.writer)
        self.queues = ConditionalWriteQueues(context.begin)
        self.handles: dict[int, int] = {}
        """The response handle of each operation run for another node, or `NO_HANDLE`."""
        self._deduplicator = CoordinatorDeduplicator()
        self.is_closing = False
        """Whether new conditional operations are turned away, so that the queues run empty."""

    # Each key's queue.

    def decides_alone(self, slot: int, name: bytes) -> bool:
        """Return whether a conditional write needs no other owner, and has nothing to wait for."""
        return self._replica.is_sole_owner(slot) and self.queues.front(slot, name) is None

    def coordinate(
        self,
        number: int,
        slot: int,
        name: bytes,
        deadline: float,
        *,
        entry: bytes | None,
        condition: Version,
        origin: NodeId,
        is_update: bool,
    ) -> None:
        """Queue a conditional operation behind the earlier ones for the same key.

        Args:
            entry: The entry to write, or None for a read.
            origin: The requesting node.
            is_update: Whether this is the read that starts an update or the write that completes
                one.
        """
        if is_late_put(entry):
            # A put that timed out in a long queue would be uncertain, so it goes next. It can't
            # starve the others, because one round settles all the puts that are waiting.
            self.enqueue(
                LatePut(self._context, number, slot, name, deadline, entry=entry), is_next=True
            )
            return

        # An update is a read followed by a write. Its read stays at the front of the key's queue,
        # as a reservation for its origin, so that no other write gets between the two.
        is_read = entry is None
        starts_update = is_update and is_read
        completes_update = is_update and not is_read
        updater = origin if starts_update else None
        operation = ConditionalWrite(
            self._context,
            number,
            slot,
            name,
            deadline,
            entry=entry,
            condition=condition,
            updater=updater,
        )

        # A node that holds the reservation ends it with its write, or abandons it with any read.
        front = self.queues.front(slot, name)
        may_end_reservation = completes_update or is_read
        if may_end_reservation and front is not None and front.is_held_for(origin):
            # This operation jumps the queue. Finishing the read that holds the reservation
            # removes that read from the front, which starts the next operation: ours.
            operation.earlier_read = front
            self._context.operations[number] = operation
            self.queues.insert_next(operation)
            self._context.finish(front, None)
        else:
            self.enqueue(operation)

    def resolve(self, number: int, slot: int, name: bytes, deadline: float) -> None:
        """Queue a Paxos round that decides which of a key's entries is valid."""
        self.enqueue(
            ConditionalWrite(self._context, number, slot, name, deadline, always_renews=True)
        )

    def enqueue(self, operation: ConditionalWrite, *, is_next: bool = False) -> None:
        self._context.operations[operation.number] = operation
        if is_next and self.queues.front(operation.slot, operation.name) is not None:
            self.queues.insert_next(operation)
        elif self.queues.append(operation):  # It is the only one.
            operation.begin(self._context.now)
        # An operation that has to wait needs its timer too, because its deadline may pass first.
        self._context.update_timer(operation)

    def finish_settled_puts(self, finished: LatePut) -> None:
        """Finish the waiting puts for which another put's round has done all that is needed."""
        for put in self.queues.waiting(finished.slot, finished.name):
            if isinstance(put, LatePut) and put.is_settled_by(finished.accepted):
                self._context.forget(put)
                self._context.deliver(put.number, put.version_given(finished.accepted))
                self.queues.remove(put.number)

    # Serving other nodes.

    def serve(
        self,
        request: CoordinateRequest | ForwardToCoordinator,
        sender: NodeId,
        now: float,
        handle: int,
    ) -> CoordinateResponse | None:
        """Coordinate or forward another node's request. Return None if the response is deferred."""
        self._context.stamps.observe(request.stamp, now)
        if request.boot != self._context.me.boot:  # It was meant for another process of this node.
            return CoordinateResponse(
                ReplicaCode.WRONG_BOOT, self._replica.ring.revision, self._context.stamp()
            )
        if isinstance(request, ForwardToCoordinator):
            return self._forward(request, now, handle)

        # A request may arrive several times, but must be executed only once. A duplicate either
        # waits for the original to finish, or gets the outcome that was recorded for it.
        is_waiting_for_original = self._deduplicator.join(request, handle)
        if is_waiting_for_original:
            return None
        outcome = self._deduplicator.outcome(request)
        if outcome is not None:
            return self._response_for(outcome)

        # The write of an update in progress is let through, because its key's queue waits for it.
        ends_update = request.is_update and request.entry is not None
        if self._replica.is_frozen or (self.is_closing and not ends_update):
            return CoordinateResponse(
                ReplicaCode.WRONG_BOOT, self._replica.ring.revision, self._context.stamp()
            )

        is_conditional_write = request.is_write and not is_late_put(request.entry)
        if is_conditional_write and self.decides_alone(request.slot, request.name):
            result = self._execute_alone(request, now)
            self._deduplicator.record(request.id, result, now)
            return self._response_for(result)

        # When the request's operation finishes, `respond` sends its result to `handle`.
        number = self._context.next_number()
        self._deduplicator.begin(request, number)
        if len(self.handles) >= limits.KV_COORDINATED_MAX:
            # Record the rejection, so that a duplicate request can't succeed later.
            error = coordinator_overloaded_error()
            self._deduplicator.end(number, error, now)
            return self._response_for(error)
        self.handles[number] = handle
        self._execute(number, request, sender, now)
        return None

    @property
    def is_coordinating(self) -> bool:
        """Whether another node is waiting for the outcome of a conditional operation."""
        return bool(self.handles)

    def _execute_alone(self, request: CoordinateRequest, now: float) -> object:
        entry = request.entry or b""
        condition = version_to_int(request.condition)
        return self.alone.change(
            request.slot, request.name, entry, condition, request.increment, now
        )

    def _execute(self, number: int, request: CoordinateRequest, sender: NodeId, now: float) -> None:
        """Start operation `number` for another node's increment, conditional write or read."""
        deadline = now + request.budget_ms / 1000.0
        if request.increment is not None:
            self._increments.add(
                number, request.slot, request.name, request.increment, deadline, is_local=False
            )
            return

        # An update's reservation belongs to the node that made the request, which the ID names.
        # The sender may merely have forwarded it.
        origin = sender
        if request.id is not None:
            origin, _, _ = request.id
        self.coordinate(
            number,
            request.slot,
            request.name,
            deadline,
            entry=request.entry,
            condition=version_to_int(request.condition),
            origin=origin,
            is_update=request.is_update,
        )

    def _forward(
        self, forward: ForwardToCoordinator, now: float, handle: int
    ) -> CoordinateResponse | None:
        """Forward a request to a coordinator that its sender can't reach.

        Returns:
            A rejection if this node is too busy, or else None, because the coordinator's response
            is passed back later through `handle`.
        """
        if len(self.handles) >= limits.KV_COORDINATED_MAX:
            return CoordinateResponse(
                ReplicaCode.REJECTED, self._replica.ring.revision, self._context.stamp()
            )

        request = forward.request
        number = self._context.next_number()
        self.handles[number] = handle
        self._context.start(
            ForwardOperation(
                self._context,
                number,
                request.slot,
                request.name,
                deadline=now + request.budget_ms / 1000.0,
                coordinator=ReplicaOwner(forward.coordinator, BootId(request.boot)),
                request=request,
            )
        )
        return None

    def respond(self, number: int, result: object) -> None:
        """Send the result of an operation in `handles` to all who have requested it."""
        original_handle = self.handles.pop(number)
        duplicate_handles = self._deduplicator.end(number, result, self._context.now)
        for handle in (original_handle, *duplicate_handles):
            if handle != NO_HANDLE:
                response = self._transit.sending(self._response_for(result), self._context.now)
                self._responses.append((handle, response))

    def _response_for(self, result: object) -> CoordinateResponse:
        """Convert a result into the response for the node that requested the operation."""
        return coordinator_response(
            self._context.to_caller_format(result),
            self._replica.ring.revision,
            self._context.stamp(),
        )
