"""The sans-I/O core of a node's key-value store: operations, replicas and anti-entropy.

    reads, writes ─────▶ operations ───┐          ┌─▶ requests   to other owners
    responses, ring, members ─▶ both   ├─ take ───┼─▶ done       operation results
    time ──────────────▶ anti-entropy ─┘          └─▶ responses  deferred, to other nodes
    serve(request) ────▶ replica ──▶ immediate response

Requests to the local replica are handled by a direct method call. The first live owner of a key
acts as the coordinator for the key's conditional writes and executes them one at a time. If nodes
disagree about which owner is the coordinator, Paxos ballots still guarantee correctness.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Any

import msgspec

from microos._base import limits
from microos._base.deadlines import DeadlineQueue
from microos._base.types import BootId, NodeId, RandomSource, Revision, Version, is_in_region
from microos.errors import (
    MicroosError,
    NoQuorumError,
    RemoteProtocolError,
)
from microos.ring.anti_entropy import AntiEntropy
from microos.ring.conditional_write import ConditionalWrite
from microos.ring.coordination import (
    CoordinateOperation,
    CoordinatorDeduplicator,
    CoordinatorLinks,
    ForwardOperation,
    coordinator_overloaded_error,
)
from microos.ring.entry import (
    CONDITIONAL,
    HEADER_SIZE,
    KEEPS_EXPIRY,
    NO_VERSION,
    TOMBSTONE,
    pack_entry,
    stamp_of,
    to_wire,
    version_to_int,
    writer_of,
)
from microos.ring.fast_path import ReadBatcher, SlotRouteCache, WriteBatcher
from microos.ring.get import UNDECIDED, GetOperation
from microos.ring.get_many import GetManyOperation
from microos.ring.increment import CounterValue, IncrementCombiner, IncrementGroup, IncrementWrite
from microos.ring.messages import (
    AnyRingResponse,
    CompareDigestsRequest,
    CompareDigestsResponse,
    CoordinateRequest,
    CoordinateResponse,
    ForwardToCoordinator,
    Increment,
    KeyChangesResponse,
    PollKeysRequest,
    ReplicaCode,
    ReplicaResponse,
    RingRequest,
    WatchKeysRequest,
)
from microos.ring.operation import RingOperation
from microos.ring.put import PutOperation
from microos.ring.replica import Replica
from microos.ring.reports import RingMemberView
from microos.ring.ring import ReplicaOwner, Ring
from microos.ring.scan import ScanOperation
from microos.ring.slot_transfer import RingResponseHandler, SlotHandover
from microos.ring.store import EntryStore
from microos.ring.transit import TransitClock
from microos.ring.version_clock import VersionClock
from microos.ring.watchers import ChangeStreamTable, KeyChangeStream
from microos.settings import KvSettings

INTERNAL_TIMEOUT = 5.0
"""The timeout, in seconds, for the core's own background requests."""

HANDOVER_RATE_MIN = 16 * limits.KIB
"""The slowest transfer, in bytes per second, for which a handover's deadline allows."""


# Messages from the driver.


class RingResponseReceived(msgspec.Struct, frozen=True, gc=False):
    """The response to a `SendRingRequest`."""

    token: int
    response: AnyRingResponse


class RingRequestFailed(msgspec.Struct, frozen=True, gc=False):
    """A `SendRingRequest` has failed and will get no response."""

    token: int
    sent: bool
    """Whether the owner may have executed the request."""


class RingChanged(msgspec.Struct, frozen=True):
    """A new ring has been applied to this node's copy of the Raft state."""

    ring: Ring


class LiveMembersChanged(msgspec.Struct, frozen=True):
    """The current set of reachable (alive or suspected) members, with their boot IDs."""

    boots: Mapping[NodeId, BootId]
    in_sync_epochs: Mapping[ReplicaOwner, int] = {}
    """For each live process, the latest ring epoch in which all of its replicas were in sync."""
    zones: Mapping[NodeId, str] = {}
    with_saved_keys: tuple[BootId, ...] = ()
    """The live processes that have restored the ring, or are about to."""

    @staticmethod
    def from_views(views: Iterable[RingMemberView]) -> LiveMembersChanged:
        """Build the message from a member table."""
        up = [view for view in views if view.state in ("alive", "suspect")]
        return LiveMembersChanged(
            {view.node_id: view.boot for view in up},
            {
                ReplicaOwner(view.node_id, view.boot): view.in_sync_epoch
                for view in up
                if view.state == "alive"
            },
            {view.node_id: view.zone for view in up},
            tuple(view.boot for view in up if view.has_saved_keys),
        )


# Effects for the driver.


class SendRingRequest(msgspec.Struct, frozen=True, gc=False):
    """Send a request to an owner.

    For each request, the driver must deliver exactly one `RingResponseReceived` or
    `RingRequestFailed`.
    """

    token: int
    owner: ReplicaOwner
    request: RingRequest
    deadline: float


class StoreEffects(msgspec.Struct, frozen=True, gc=False):
    """The pending effects that the store's driver must carry out."""

    requests: tuple[SendRingRequest, ...]
    done: tuple[tuple[int, object], ...]
    """Operation numbers with their results: a version, an entry, None, a page or an error."""
    responses: tuple[tuple[int, CoordinateResponse | KeyChangesResponse], ...]
    """Deferred responses, each with the handle that was passed to `serve`."""


class StoreCore:
    """A node's key-value store, which coordinates operations and holds replicas.

    Args:
        me: This process.
        random: Used for jitter, and to pick the owner for a handover.
        now: The node's monotonic clock, in seconds.
        wall: The current Unix time.
    """

    def __init__(
        self,
        me: ReplicaOwner,
        settings: KvSettings,
        *,
        random: RandomSource,
        now: float,
        wall: float,
        last_operation: int = 0,
        name_of: Callable[[NodeId], str] = str,
        node_replica: Replica | None = None,
    ) -> None:
        """Create an empty store.

        Args:
            name_of: Returns a node's display name, for error messages.
            node_replica: For a data path's core, the replicas of the node's own core.
            last_operation: The last operation number used by the store that this one replaces.
                Numbering continues from there so that late responses to the old store can't be
                mistaken for responses to this one.
        """
        self.me = me
        self.random = random
        self.name_of = name_of
        self.writer = writer_of(me.node_id)
        self.stamps = VersionClock(wall, now)
        self.replica = Replica(me, EntryStore(settings.memory), self.stamps)
        self._transit = TransitClock(self.stamps, now)
        self.anti_entropy = AntiEntropy(self, settings, now)
        self._watchers = ChangeStreamTable()
        self.replica.store.watched = self._watchers.names
        self.now = now
        """The time of the call that the core is processing, in seconds on the node's clock."""
        self._routes = self._read_routes = SlotRouteCache(self, me)
        if node_replica is not None:
            self._read_routes = SlotRouteCache(self, node_replica.me)
        self.reads = ReadBatcher(self, self._read_routes, node_replica or self.replica)
        self.writes = WriteBatcher(self, self._routes)
        self._up: Mapping[NodeId, BootId] = {}
        self._in_sync_epochs: Mapping[ReplicaOwner, int] = {}
        self._zones: Mapping[NodeId, str] = {}
        self._with_saved_keys: tuple[BootId, ...] = ()
        self._under_replicated: int | None = None
        """The cached value of `under_replicated`, or None if it must be recomputed."""
        self._number = last_operation
        self._token = 0
        self._operations: dict[int, RingOperation] = {}
        self._timers: DeadlineQueue[int] = DeadlineQueue()
        self._armed: dict[int, float] = {}
        self._outstanding: dict[
            int,
            tuple[RingOperation, ReplicaOwner, int]
            | tuple[RingResponseHandler, ReplicaOwner, None],
        ] = {}
        self.outstanding_counts: dict[NodeId, int] = {}
        """The number of outstanding requests to each node that has any."""
        self._queues: dict[tuple[int, bytes], deque[ConditionalWrite]] = {}
        """A queue of conditional operations for each key. Only the first in a queue is running."""
        self._queued: dict[int, tuple[int, bytes]] = {}
        """The key that each queued operation is waiting on."""
        self._ready_keys: deque[tuple[int, bytes]] = deque()
        """Keys whose next queued operation is ready to start."""
        self._handles: dict[int, int] = {}
        """The response handle of each operation run for another node, or 0 if none is needed."""
        self._deduplicator = CoordinatorDeduplicator()
        self._coordinator_links = CoordinatorLinks()
        self._increments = IncrementCombiner(self._next_number, self._start_sum, self._result)
        self._handovers: dict[int, SlotHandover] = {}
        """The handover that each handover write belongs to, by operation number."""
        self._requests: list[SendRingRequest] = []
        self._done: list[tuple[int, object]] = []
        self._responses: list[tuple[int, CoordinateResponse | KeyChangesResponse]] = []
        self._handlers: dict[type, Callable[[Any, NodeId, float, int], AnyRingResponse | None]] = {
            CompareDigestsRequest: self._compare_digests,
            CoordinateRequest: self._serve_coordination,
            ForwardToCoordinator: self._serve_coordination,
            WatchKeysRequest: self._watch,
            PollKeysRequest: self._watch,
        }
        """The handlers for the requests that the replica can't serve by itself."""

    @property
    def ring(self) -> Ring:
        return self.replica.ring

    @property
    def hedge_delay(self) -> float:
        return self.reads.response_timeout

    # Client operations.

    def put(
        self,
        slot: int,
        name: bytes,
        value: bytes | None,
        *,
        ttl_ms: int,
        consistency_one: bool,
        version: Version | None,
        deadline: float,
        now: float,
        flags: int = 0,
    ) -> int:
        """Start an unconditional write or delete, and return its operation number.

        Args:
            value: The encoded value, or None to delete the key.
            ttl_ms: The TTL in milliseconds, or 0 for no expiry.
            consistency_one: Whether a single acknowledgment suffices. The write is sent to all
                owners regardless.
            version: The version of an earlier write with an uncertain outcome, to retry that write.
                If None, a new version is chosen.
            deadline: When to give up, in seconds on the node's clock.
            flags: The entry's flags, either `EVICTABLE` or 0.
        """
        number = self._take_number(now)
        if version is None:
            entry = _entry(NO_VERSION, value, ttl_ms, flags=flags)
            if self.writes.begin(
                number, slot, name, entry, consistency_one=consistency_one, deadline=deadline
            ):
                return number
        else:
            entry = _entry(version.to_bytes(len(NO_VERSION), "big"), value, ttl_ms, flags=flags)
            self.stamps.observe(stamp_of(entry), now)
        self.start(PutOperation(self, number, slot, name, deadline, consistency_one, entry=entry))
        return number

    def get(
        self, slot: int, name: bytes, *, consistency_one: bool, deadline: float, now: float
    ) -> int:
        """Start a read and return its number. The result is a wire-format entry or None."""
        number = self._take_number(now)
        if not self.reads.begin(
            number, slot, name, consistency_one=consistency_one, deadline=deadline
        ):
            self.start(GetOperation(self, number, slot, name, deadline, consistency_one))
        return number

    def get_many(
        self, names: list[tuple[int, bytes]], *, consistency_one: bool, deadline: float, now: float
    ) -> int:
        """Start a `GetManyOperation` for some (slot, name) pairs and return its number."""
        number = self._take_number(now)
        self.start(
            GetManyOperation(
                self,
                number,
                0,
                b"",
                deadline,
                consistency_one,
                replica=self.replica,
                routes=self._routes,
                names=names,
            )
        )
        return number

    def scan(self, prefix: bytes, after: bytes, *, deadline: float, now: float) -> int:
        """Start a key scan and return its number. The result is a `ScanPage`."""
        number = self._take_number(now)
        self.start(ScanOperation(self, number, 0, prefix, deadline, after=after))
        return number

    def write_if(
        self,
        slot: int,
        name: bytes,
        value: bytes | None,
        *,
        ttl_ms: int,
        condition: Version,
        deadline: float,
        now: float,
        is_update: bool = False,
        keeps_expiry: bool = False,
        flags: int = 0,
    ) -> int:
        """Start a conditional write or delete, and return its operation number.

        Args:
            condition: The version that the key must have, or 0 if it must be absent.
            keeps_expiry: Whether to preserve the key's current expiry.
            is_update: Whether this write completes an update started with `begin_update`.
            flags: The same as for `put`.
        """
        flags |= CONDITIONAL | KEEPS_EXPIRY if keeps_expiry else CONDITIONAL
        entry = _entry(NO_VERSION, value, ttl_ms, flags=flags)
        return self._send_to_coordinator(
            slot, name, entry, condition, deadline, now, is_update=is_update
        )

    def begin_update(self, slot: int, name: bytes, *, deadline: float, now: float) -> int:
        """Start a read that queues behind the key's conditional writes, and return its number.

        The write that completes the update takes priority over all other queued writes, provided
        that it arrives within `conditional_write.UPDATE_HOLD` seconds.
        """
        return self._send_to_coordinator(
            slot, name, None, Version(0), deadline, now, is_update=True
        )

    def end_update(self, slot: int, name: bytes, *, deadline: float, now: float) -> int:
        """Abandon an update without writing, so that other updates can proceed."""
        return self._send_to_coordinator(
            slot, name, None, Version(0), deadline, now, is_update=False
        )

    def increment(
        self, slot: int, name: bytes, increment: Increment, *, deadline: float, now: float
    ) -> int:
        """Start an atomic increment and return its number. The result is a `CounterValue`."""
        number = self._take_number(now)
        self._increments.add(number, slot, name, increment, deadline, is_local=True)
        return number

    def _start_sum(
        self, number: int, group: IncrementGroup, increment: Increment, deadline: float
    ) -> None:
        """Start the operation that executes one or more combined increments."""
        slot, name, links = group.slot, group.name, self._coordinator_links
        if group.is_local:
            self.start(
                CoordinateOperation(
                    self, number, slot, name, deadline, entry=None, increment=increment, links=links
                )
            )
        else:
            self._enqueue(IncrementWrite(self, number, slot, name, deadline, increment=increment))

    def _send_to_coordinator(
        self,
        slot: int,
        name: bytes,
        entry: bytes | None,
        condition: Version,
        deadline: float,
        now: float,
        *,
        is_update: bool,
    ) -> int:
        number = self._take_number(now)
        self.start(
            CoordinateOperation(
                self,
                number,
                slot,
                name,
                deadline,
                entry=entry,
                condition=condition,
                is_update=is_update,
                links=self._coordinator_links,
            )
        )
        return number

    def cancel(self, number: int, now: float) -> None:
        """Cancel an operation. Requests that it has already sent may still take effect."""
        self.now = now
        self.reads.forget(number)
        self.writes.forget(number)
        self._increments.forget(number)
        operation = self._operations.get(number)
        if operation is not None:
            self._handles.pop(number, None)
            self._forget(operation)
            self._begin_next(number)

    def resolve(self, slot: int, name: bytes) -> None:
        """Run a Paxos round to decide which of a key's entries is valid. Used by anti-entropy."""
        number = self._next_number()
        self._handles[number] = 0
        self._coordinate(number, slot, name, None, None, self.now + INTERNAL_TIMEOUT)

    def _take_number(self, now: float) -> int:
        self.now = now
        self._number += 1  # `_next_number`, inlined because every operation starts here.
        return self._number

    @property
    def last_operation(self) -> int:
        """The most recently assigned operation number."""
        return self._number

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    def _coordinate(
        self,
        number: int,
        slot: int,
        name: bytes,
        entry: bytes | None,
        condition: Version | None,
        deadline: float,
        *,
        origin: NodeId | None = None,
        is_update: bool = False,
    ) -> None:
        """Queue a conditional operation behind the earlier ones for the same key.

        Args:
            origin: The requesting node, or None for the core's internal operations.
            is_update: Whether this is the read that starts an update or the write that completes
                one.
        """
        operation = ConditionalWrite(
            self,
            number,
            slot,
            name,
            deadline,
            entry=entry,
            condition=condition,
            updater=origin if is_update and entry is None else None,
        )
        key = (slot, name)
        queue = self._queues.get(key)
        if (
            queue
            and queue[0].updater == origin
            and queue[0].is_held
            and (is_update or entry is None)
        ):
            # The front of the queue is reserved for the requesting node's update, so this operation
            # runs next.
            operation.earlier_read = queue[0]
            self._queued[number] = key
            self._operations[number] = operation
            queue.insert(1, operation)
            self.finish(queue[0], None)
        else:
            self._enqueue(operation)

    def _enqueue(self, operation: ConditionalWrite) -> None:
        key = self._queued[operation.number] = (operation.slot, operation.name)
        queue = self._queues.setdefault(key, deque())
        queue.append(operation)
        self._operations[operation.number] = operation
        if len(queue) == 1:
            operation.begin(self.now)
        self._update_timer(operation)

    def _begin_next(self, number: int) -> None:
        key = self._queued.pop(number, None)
        if key is None:
            return
        queue = self._queues[key]
        was_first = queue[0].number == number
        del queue[next(n for n, operation in enumerate(queue) if operation.number == number)]
        if not queue:
            del self._queues[key]
            return
        if not was_first:
            return
        self._ready_keys.append(key)
        if len(self._ready_keys) > 1:
            return  # The loop below is already running, and recursing could overflow the stack.
        while self._ready_keys:
            first = self._queues[self._ready_keys[0]][0]
            first.begin(self.now)
            self._update_timer(first)
            self._ready_keys.popleft()

    # Serving other nodes.

    def serve(
        self, request: RingRequest, sender: NodeId, now: float, handle: int, timeout_ms: float = inf
    ) -> AnyRingResponse | None:
        """Return the response to a request, or None if it is deferred to `StoreEffects.responses`.

        Args:
            handle: Identifies the response if it is deferred.
            timeout_ms: How long the sender waits. A request that took longer to arrive is rejected.
        """
        self.now = now
        aged = self._transit.received(request, sender, now, timeout_ms)
        if aged is None:
            code = ReplicaCode.LATE if request.boot == self.me.boot else ReplicaCode.WRONG_BOOT
            return ReplicaResponse(code, self.ring.revision, self.stamp())
        handler = self._handlers.get(type(aged))
        if handler is None:
            return self._transit.sending(self.replica.serve(aged, now), now)
        response = handler(aged, sender, now, handle)
        return None if response is None else self._transit.sending(response, now)

    def _compare_digests(
        self, request: CompareDigestsRequest, sender: NodeId, now: float, handle: int
    ) -> AnyRingResponse:
        response = self.replica.serve(request, now)
        if (
            isinstance(response, CompareDigestsResponse)
            and response.different
            and sender in self._up
        ):
            owner = ReplicaOwner(sender, self._up[sender])
            self.anti_entropy.pull_different(owner, response.different)
        return response

    def _serve_coordination(
        self,
        request: CoordinateRequest | ForwardToCoordinator,
        sender: NodeId,
        now: float,
        handle: int,
    ) -> CoordinateResponse | None:
        self.stamps.observe(request.stamp, now)
        if request.boot != self.me.boot:
            return CoordinateResponse(ReplicaCode.WRONG_BOOT, self.ring.revision, self.stamp())
        if isinstance(request, ForwardToCoordinator):
            return self._forward(request, now, handle)
        if self._deduplicator.join(request, handle):
            return None
        outcome = self._deduplicator.outcome(request)
        if outcome is not None:
            return self._response_for(outcome)
        number = self._next_number()
        self._deduplicator.begin(request, number)
        if len(self._handles) >= limits.KV_COORDINATED_MAX:
            # Cache the rejection, so that a duplicate request can't succeed later.
            self._deduplicator.end(number, error := coordinator_overloaded_error())
            return self._response_for(error)
        self._handles[number] = handle
        deadline = now + request.budget_ms / 1000.0
        if request.increment is not None:
            self._increments.add(
                number, request.slot, request.name, request.increment, deadline, is_local=False
            )
            return None
        self._coordinate(
            number,
            request.slot,
            request.name,
            request.entry,
            version_to_int(request.condition),
            deadline,
            origin=sender if request.id is None else request.id[0],
            is_update=request.is_update,
        )
        return None

    def _forward(
        self, forward: ForwardToCoordinator, now: float, handle: int
    ) -> CoordinateResponse | None:
        """Forward a request to a coordinator that its sender can't reach."""
        if len(self._handles) >= limits.KV_COORDINATED_MAX:
            return CoordinateResponse(ReplicaCode.REJECTED, self.ring.revision, self.stamp())
        request, number = forward.request, self._next_number()
        self._handles[number] = handle
        self.start(
            ForwardOperation(
                self,
                number,
                request.slot,
                request.name,
                now + request.budget_ms / 1000.0,
                coordinator=ReplicaOwner(forward.coordinator, BootId(request.boot)),
                request=request,
            )
        )
        return None

    def _watch(
        self, request: WatchKeysRequest | PollKeysRequest, sender: NodeId, now: float, handle: int
    ) -> KeyChangesResponse | None:
        """Update the sender's change stream, or defer a long poll until a watched key changes."""
        self.stamps.observe(request.stamp, now)
        if request.boot != self.me.boot:
            code = ReplicaCode.WRONG_BOOT
        elif isinstance(request, WatchKeysRequest):
            code = self._watchers.update(sender, request, now)
        elif self._watchers.poll(sender, request, handle, now):
            return None
        else:
            code = ReplicaCode.REJECTED
        return KeyChangesResponse(code, self.ring.revision, self.stamp())

    def change_stream(self, node_id: NodeId) -> KeyChangeStream | None:
        """Return the change stream that a node has open on this owner."""
        return self._watchers.get(node_id)

    def _respond_to_polls(self) -> None:
        """Respond to the polls that have changes to report or have timed out."""
        store, now_ms = self.replica.store, int(self.now * 1000.0)
        changed, store.changed = store.changed, {}
        self._watchers.notify(changed)
        for handle, keys, updates, is_complete in self._watchers.take(self.now):
            heads: list[tuple[bytes, bytes | None]] = []
            for slot, name in keys:
                entry = store.get(slot, name, now_ms)
                if entry is not None:
                    heads.append((name, entry[:HEADER_SIZE]))
                # On an out-of-sync replica, a missing key may simply not have arrived yet.
                elif slot in self.replica.synced:
                    heads.append((name, None))
                else:
                    self._watchers.defer(name, self.now)
            response = KeyChangesResponse(
                ReplicaCode.OK, self.ring.revision, self.stamp(), tuple(heads), updates, is_complete
            )
            self._responses.append((handle, response))

    # The core interface: receive, wake, deadline and take.

    def receive(
        self,
        message: RingResponseReceived | RingRequestFailed | RingChanged | LiveMembersChanged,
        now: float,
    ) -> None:
        """Process a message from the driver."""
        self.now = now
        if isinstance(message, RingResponseReceived):  # Much faster than a class pattern.
            self._on_request_finished(message.token, message.response, True, now)
            return
        match message:
            case RingRequestFailed():
                self._on_request_finished(message.token, None, message.sent, now)
            case RingChanged():
                self._change_ring(message, now)
            case LiveMembersChanged():
                self._up, self._in_sync_epochs = message.boots, message.in_sync_epochs
                self._zones = message.zones
                self._with_saved_keys = message.with_saved_keys
                self._coordinator_links.retain(self._up)
                self._under_replicated = None
                self._invalidate_routes()
                for operation in list(self._operations.values()):
                    operation.on_members_changed(now)
                    self._update_timer(operation)

    def wake(self, now: float) -> None:
        """Run the timers that are due: key expiry, deadlines, retries and anti-entropy."""
        self.now = now
        if now >= self.replica.store.deadline:
            self.replica.store.expire(now)
        for number in self._timers.due(now):
            self._armed.pop(number, None)
            operation = self._operations.get(number)
            if operation is not None:
                operation.wake(now)
                self._update_timer(operation)
        self.reads.wake(now)
        self.writes.wake(now)
        self._watchers.wake(now)
        if now >= self.anti_entropy.deadline:
            self.anti_entropy.wake(now)
            self.replica.store.apply_peeks()  # Without writes, they would pile up.

    @property
    def deadline(self) -> float:
        """When to call `wake` next, in seconds on the node's clock."""
        return min(
            self._timers.deadline,
            self.reads.deadline,
            self.writes.deadline,
            self.replica.store.deadline,
            self.anti_entropy.deadline,
            self._watchers.deadline,
        )

    def take(self) -> StoreEffects:
        """Return and clear the accumulated effects."""
        if self.reads.unsent:
            self.reads.send()
        if self.writes.unsent:
            self.writes.send()
        if self.replica.store.changed or self._watchers.ready:
            self._respond_to_polls()
        effects = StoreEffects(tuple(self._requests), tuple(self._done), tuple(self._responses))
        self._requests.clear()
        self._done.clear()
        self._responses.clear()
        return effects

    @property
    def has_effects(self) -> bool:
        return bool(
            self._requests
            or self._done
            or self._responses
            or self.reads.unsent
            or self.writes.unsent
            or self.replica.store.changed
            or self._watchers.ready
        )

    @property
    def has_results(self) -> bool:
        """Whether any operation results are waiting to be collected by `take`."""
        return bool(self._done)

    # Responses.

    def _on_request_finished(
        self, token: int, response: AnyRingResponse | None, sent: bool, now: float
    ) -> None:
        outstanding = self._outstanding.pop(token, None)
        if outstanding is None:
            return
        target, owner, generation = outstanding
        count = self.outstanding_counts.pop(owner.node_id)
        if count > 1:
            self.outstanding_counts[owner.node_id] = count - 1
        if response is not None:
            try:
                self.stamps.observe(response.stamp, now)
            except RemoteProtocolError:
                response, sent = None, True
            else:
                is_rejected = response.code & ReplicaCode.LATE
                response = (
                    None if is_rejected else self._transit.received(response, owner.node_id, now)
                )
        if not isinstance(target, RingOperation):
            target.on_response(owner, response, now)
            return
        if target.number in self._operations and target.generation == generation:
            if isinstance(response, target.response_type):
                target.on_response(owner, response, now)
            else:
                target.on_no_response(owner, sent, now)
            self._update_timer(target)

    # Ring changes.

    def _change_ring(self, change: RingChanged, now: float) -> None:
        before = self.ring.revision
        changed = self.replica.change_ring(change.ring)
        self._under_replicated = None
        if not changed:
            return
        self._invalidate_routes()
        self.anti_entropy.ring_changed(changed, now)
        for number in list(self._handovers):
            # A handover that went on would write a value from before the reset to the new owners.
            write = self._operations.get(number)
            if write is not None and self.ring.resets[write.slot] > before:
                self.finish(write, NoQuorumError("the slot has been reset", reason="replicas"))
        for operation in list(self._operations.values()):
            if operation.awaited_revision and self.ring.revision >= operation.awaited_revision:
                operation.begin(now)
                self._update_timer(operation)

    def _invalidate_routes(self) -> None:
        self._routes.invalidate()
        self._read_routes.invalidate()

    # The context interface used by operations, the fast path and anti-entropy.

    def start(self, operation: RingOperation) -> None:
        if operation.number not in self._operations:
            self._operations[operation.number] = operation
            operation.begin(self.now)
            self._update_timer(operation)

    def is_up(self, owner: ReplicaOwner) -> bool:
        return owner == self.me or self._up.get(owner.node_id) == owner.boot

    def has_restarted(self, owner: ReplicaOwner) -> bool:
        is_restoring = any(boot != self.ring.restorer for boot in self._with_saved_keys)
        if is_restoring and not self.is_up(owner):
            return True  # The restoring node succeeds every owner, whatever its node ID was.
        boot = (
            self.me.boot
            if owner.node_id == self.me.node_id
            else self._up.get(owner.node_id, owner.boot)
        )
        return boot != owner.boot

    def is_near(self, node_id: NodeId) -> bool:
        return is_in_region(self._zones.get(node_id, ""), self._zones.get(self.me.node_id, ""))

    def spare_owners(self, slot: int) -> tuple[ReplicaOwner, ...]:
        route = self._routes.for_slot(slot)
        return () if route is None else route.split(route.needed, self.outstanding_counts)[1]

    def stamp(self) -> int:
        return self.stamps.peek(self.now)

    def send_request(
        self, operation: RingOperation, owner: ReplicaOwner, request: RingRequest
    ) -> None:
        if owner == self.me:
            response = self.replica.serve(request, self.now)
            operation.on_response(owner, response, self.now)
            return
        token = self._send(owner, request, operation.deadline)
        self._outstanding[token] = (operation, owner, operation.generation)

    def send_background_request(
        self, requester: RingResponseHandler, owner: ReplicaOwner, request: RingRequest
    ) -> None:
        assert owner != self.me
        token = self._send(owner, request, self.now + INTERNAL_TIMEOUT)
        self._outstanding[token] = (requester, owner, None)

    def _send(self, owner: ReplicaOwner, request: RingRequest, deadline: float) -> int:
        """Queue a request for the driver, and return its token."""
        token = self._token = self._token + 1
        self.outstanding_counts[owner.node_id] = self.outstanding_counts.get(owner.node_id, 0) + 1
        self._transit.sending(request, self.now)
        self._requests.append(SendRingRequest(token, owner, request, deadline))
        return token

    def hand_over(self, slot: int, name: bytes, entry: bytes, transfer: SlotHandover) -> None:
        number = self._next_number()
        self._handovers[number] = transfer
        deadline = self.now + INTERNAL_TIMEOUT + len(entry) / HANDOVER_RATE_MIN
        self.start(PutOperation(self, number, slot, name, deadline, entry=entry))

    def coordinate(
        self, operation: RingOperation, entry: bytes | None, condition: Version, *, is_update: bool
    ) -> None:
        self._forget(operation)
        self._coordinate(
            operation.number,
            operation.slot,
            operation.name,
            entry,
            condition,
            operation.deadline,
            origin=self.me.node_id,
            is_update=is_update,
        )

    def coordinate_increment(self, operation: RingOperation, increment: Increment) -> None:
        self._forget(operation)
        number, slot, name, deadline = (
            operation.number,
            operation.slot,
            operation.name,
            operation.deadline,
        )
        self._enqueue(IncrementWrite(self, number, slot, name, deadline, increment=increment))

    def complete(self, number: int, result: object) -> None:
        operation = self._operations.get(number)
        if operation is not None:
            self.finish(operation, result)
        else:
            self._done.append((number, self._to_caller_format(result)))

    def finish(self, operation: RingOperation, result: object) -> None:
        if operation.number not in self._operations:
            return
        number = operation.number
        if (
            isinstance(operation, ConditionalWrite)
            and operation.updater
            and not (operation.is_held or isinstance(result, MicroosError))
        ):
            self._result(number, result)
            self._handles[number] = 0  # Don't deliver the result a second time.
            operation.hold(self.now)
            return
        self._forget(operation)
        if result is UNDECIDED:
            self._coordinate(number, operation.slot, operation.name, None, None, operation.deadline)
            return
        self._result(number, result)
        self._begin_next(number)

    def _result(self, number: int, result: object) -> None:
        """Deliver an operation's result to the caller, remote node, combiner or handover."""
        if number in self._handovers:
            self._handovers.pop(number).entry_written(
                not isinstance(result, MicroosError), self.now
            )
        elif number in self._increments.sums:
            self._increments.finish(number, result, self.now)
        elif number in self._handles:
            for handle in (self._handles.pop(number), *self._deduplicator.end(number, result)):
                if handle:
                    response = self._transit.sending(self._response_for(result), self.now)
                    self._responses.append((handle, response))
        else:
            self._done.append((number, self._to_caller_format(result)))

    def _to_caller_format(self, result: object) -> object:
        """Prepare a result for the caller by converting an entry's expiry to its remaining TTL."""
        return to_wire(result, int(self.now * 1000.0)) if isinstance(result, bytes) else result

    def _response_for(self, result: object) -> CoordinateResponse:
        """Convert a result into the response for the node that requested the operation."""
        revision, stamp = self.ring.revision, self.stamp()
        if isinstance(result, CounterValue):
            return CoordinateResponse(ReplicaCode.OK, revision, stamp, counter=result.value)
        if isinstance(result, CoordinateResponse):
            return msgspec.structs.replace(result, revision=revision, stamp=stamp)
        if isinstance(result, MicroosError):
            known = result.facts.get("version", 0)
            assert isinstance(known, int)
            version, name = known.to_bytes(len(NO_VERSION), "big"), type(result).__name__
            return CoordinateResponse(
                ReplicaCode.OK, revision, stamp, version, name, result.reason, str(result)
            )
        if isinstance(result, int):
            return CoordinateResponse(
                ReplicaCode.OK, revision, stamp, result.to_bytes(len(NO_VERSION), "big")
            )
        entry = self._to_caller_format(result)
        assert entry is None or isinstance(entry, bytes)
        return CoordinateResponse(ReplicaCode.OK, revision, stamp, entry=entry)

    def _forget(self, operation: RingOperation) -> None:
        number = operation.number
        operation.generation += 1
        del self._operations[number]
        self.reads.forget(number)
        armed_at = self._armed.pop(number, None)
        if armed_at is not None:
            self._timers.remove(number, armed_at)

    def _update_timer(self, operation: RingOperation) -> None:
        """Reschedule an operation's timer to match its `wake_at`."""
        number = operation.number
        if self._operations.get(number) is not operation:
            return  # The operation has finished, or its number was reassigned.
        armed_at = self._armed.get(number)
        if armed_at == operation.wake_at:
            return
        if armed_at is not None:
            self._timers.remove(number, armed_at)
        self._armed[number] = operation.wake_at
        self._timers.add(number, operation.wake_at)

    # Status.

    @property
    def in_flight(self) -> int:
        """The number of running operations. A read hedged on the slow path counts twice."""
        return len(self._operations) + len(self.reads) + len(self.writes)

    @property
    def in_sync_epoch(self) -> int:
        """The current ring epoch if all local replicas are in sync, or 0 otherwise."""
        return 0 if self.anti_entropy.filling else self.ring.number

    @property
    def under_replicated(self) -> int:
        """The number of slots that may lack a replica. If 0, any single node can fail safely."""
        if self._under_replicated is None:
            self._under_replicated = self.ring.under_replicated(self._in_sync_epochs)
        return self._under_replicated

    def report(self) -> tuple[Revision, dict[int, None]]:
        """Return the ring revision and the migrating slots that this node is ready to own."""
        return self.ring.revision, self.replica.ready

    def check(self) -> None:
        """Assert all invariants, in O(entries) time."""
        self.replica.check()
        self._routes.check()
        self._read_routes.check()
        self.reads.check()
        self.writes.check()
        self.anti_entropy.check()
        self._watchers.check()
        self._increments.check()
        assert self._under_replicated in (None, self.ring.under_replicated(self._in_sync_epochs))
        assert self._armed.keys() == self._operations.keys()
        assert len(self._timers) == len(self._armed)
        assert not self._ready_keys
        queued = {o.number: key for key, queue in self._queues.items() for o in queue}
        assert all(self._queues.values())
        assert queued == self._queued
        assert self._queued.keys() <= self._operations.keys()
        assert self._handles.keys() <= self._operations.keys() | self._increments.pending.keys()
        assert self._increments.sums.keys() <= self._operations.keys()
        assert sum(self.outstanding_counts.values()) == len(self._outstanding)
        assert self._handovers.keys() <= self._operations.keys()


def _entry(version: bytes, value: bytes | None, ttl_ms: int, *, flags: int = 0) -> bytes:
    if value is None:
        return pack_entry(version, expiry=0, flags=flags | TOMBSTONE, value=b"")
    return pack_entry(version, expiry=ttl_ms, flags=flags, value=value)
