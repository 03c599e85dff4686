"""The data plane of one node as a pure core: operations, copies and anti-entropy.

    reads, writes ─────▶ operations ───┐          ┌─▶ asks     requests to other owners
    answers, ring, members ──▶ both    ├─ take ───┼─▶ done     results of operations
    time ──────────────▶ anti-entropy ─┘          └─▶ answers  to writes of other nodes
    serve(request) ────▶ replica ──▶ answer, at once

The core asks its own copies without a message. The first owner of a key that is up coordinates the
key's conditional writes, one after the other. Two nodes may disagree about which owner that is.
Ballots keep the result correct then.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping

import msgspec

from microos._base import limits
from microos._base.deadlines import DeadlineQueue
from microos._base.types import BootId, NodeId, RandomSource, Revision, Version, is_in_region
from microos.errors import (
    MicroosError,
    RemoteProtocolError,
)
from microos.ring.anti_entropy import AntiEntropy
from microos.ring.conditional_write import ConditionalWrite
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
from microos.ring.find import ScanOperation
from microos.ring.get import UNDECIDED, GetOperation
from microos.ring.get_many import GetManyOperation
from microos.ring.messages import (
    AnyRingResponse,
    CompareDigestsResponse,
    CoordinateRequest,
    CoordinateResponse,
    ForwardToCoordinator,
    KeyChangesResponse,
    PollKeysRequest,
    ReplicaCode,
    ReplicaResponse,
    RingRequest,
    WatchKeysRequest,
)
from microos.ring.operation import RingOperation
from microos.ring.planner import RingMemberView
from microos.ring.put import PutOperation
from microos.ring.relay import (
    CoordinatorDeduplicator,
    CoordinatorLinks,
    ForwardOperation,
    RelayOperation,
    coordinator_overloaded_error,
)
from microos.ring.replica import Replica
from microos.ring.ring import ReplicaOwner, Ring
from microos.ring.slot_transfer import RingResponseHandler, SlotHandover
from microos.ring.store import EntryStore
from microos.ring.transit import TransitClock
from microos.ring.version_clock import VersionClock
from microos.ring.watchers import ChangeStreamTable
from microos.settings import KvSettings

INTERNAL_TIMEOUT = 5.0
"""Deadline of requests that the core sends on its own initiative [s]."""


# Messages from the driver.


class RingResponseReceived(msgspec.Struct, frozen=True, gc=False):
    """The answer to an `SendRingRequest`."""

    token: int
    response: AnyRingResponse


class RingRequestFailed(msgspec.Struct, frozen=True, gc=False):
    """An `SendRingRequest` will not be answered."""

    token: int
    sent: bool
    """Whether the owner may have executed the request."""


class RingChanged(msgspec.Struct, frozen=True):
    """The ring has changed, according to this node's copy of the Raft state."""

    ring: Ring


class LiveMembersChanged(msgspec.Struct, frozen=True):
    """The members that may answer, which are alive or suspect, with their boots."""

    boots: Mapping[NodeId, BootId]
    in_sync_epochs: Mapping[ReplicaOwner, int] = {}
    """For each living process, the newest ring epoch in which all its copies were whole."""
    zones: Mapping[NodeId, str] = {}

    @staticmethod
    def from_views(views: Iterable[RingMemberView]) -> LiveMembersChanged:
        """Create the message from a member table."""
        up = [view for view in views if view.state in ("alive", "suspect")]
        return LiveMembersChanged(
            {view.node_id: view.boot for view in up},
            {
                ReplicaOwner(view.node_id, view.boot): view.in_sync_epoch
                for view in up
                if view.state == "alive"
            },
            {view.node_id: view.zone for view in up},
        )


# Effects for the driver.


class SendRingRequest(msgspec.Struct, frozen=True, gc=False):
    """Send a request to an owner. The driver replies once, with `RingResponseReceived` or
    `RingRequestFailed`."""

    token: int
    owner: ReplicaOwner
    request: RingRequest
    deadline: float


class StoreEffects(msgspec.Struct, frozen=True, gc=False):
    """The work for the driver after a turn of the core."""

    requests: tuple[SendRingRequest, ...]
    done: tuple[tuple[int, object], ...]
    """(operation, result): a version, an entry or None, a page of names, or a MicroosError."""
    responses: tuple[tuple[int, CoordinateResponse | KeyChangesResponse], ...]
    """(handle given to `serve`, answer)."""


class StoreCore:
    """The store of one node: it coordinates operations and keeps copies.

    Args:
        me: This process.
        random: For random pauses, and to choose the owner for a hand-over.
        now: On this node's clock [s].
        wall: Seconds since 1970.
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
    ) -> None:
        """Begin with an empty store.

        Args:
            name_of: Returns the readable name of a node, for the messages of errors.
            last_operation: Number of the last operation of the store that this one replaces, so
                that a late answer to the old store cannot be taken for one to this store.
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
        self.replica.store.watched = self._watchers
        self.now = now
        """Time of the present turn, on this node's clock [s]."""
        self._routes = SlotRouteCache(self)
        self.reads = ReadBatcher(self, self._routes)
        self.writes = WriteBatcher(self, self._routes)
        self._up: Mapping[NodeId, BootId] = {}
        self._in_sync_epochs: Mapping[ReplicaOwner, int] = {}
        self._zones: Mapping[NodeId, str] = {}
        self._under_replicated: int | None = None
        """None: it must be counted again."""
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
        self._queues: dict[tuple[int, bytes], deque[ConditionalWrite]] = {}
        """Conditional operations by key, in order. The first of each queue is in progress."""
        self._queued: dict[int, tuple[int, bytes]] = {}
        """The key in whose queue an operation is."""
        self._ready_keys: deque[tuple[int, bytes]] = deque()
        """Keys whose next operation must begin."""
        self._handles: dict[int, int] = {}
        """Operations for other nodes, with the handle for the answer; 0: no answer is needed."""
        self._deduplicator = CoordinatorDeduplicator()
        self._coordinator_links = CoordinatorLinks()
        self._handovers: dict[int, SlotHandover] = {}
        """Writes that hand over entries of a slot."""
        self._requests: list[SendRingRequest] = []
        self._done: list[tuple[int, object]] = []
        self._responses: list[tuple[int, CoordinateResponse | KeyChangesResponse]] = []

    @property
    def ring(self) -> Ring:
        return self.replica.ring

    @property
    def hedge_delay(self) -> float:
        return self.reads.response_timeout

    # Requests of users.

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
        """Begin a plain write or a delete; return its number.

        Args:
            value: The encoded value; None deletes the key.
            left: Time to live [ms]; 0: no expiry.
            one: Whether one acknowledgement is enough. The write goes to all owners in any case.
            version: The version of an earlier call with an uncertain outcome; None: choose a new
                one.
            deadline: On this node's clock [s].
            flags: Of the entry: `EVICTABLE` or 0.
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
        """Begin a read; return its number. Its result is an entry in wire format, or None."""
        number = self._take_number(now)
        if not self.reads.begin(
            number, slot, name, consistency_one=consistency_one, deadline=deadline
        ):
            self.start(GetOperation(self, number, slot, name, deadline, consistency_one))
        return number

    def get_many(
        self, names: list[tuple[int, bytes]], *, consistency_one: bool, deadline: float, now: float
    ) -> int:
        """Begin to read some (slot, name); return its number. Its result is that of `GetManyOperation`."""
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

    def find(self, prefix: bytes, after: bytes, *, deadline: float, now: float) -> int:
        """Begin a search for names; return its number. Its result is a `find.Page`."""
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
        """Begin a conditional write or delete; return its number.

        Args:
            condition: The version that the key must have; 0: no value.
            keeps_expiry: Whether the key keeps its present expiry.
            is_update: Whether this completes the update that this node began with `begin_update`.
            flags: As for `put`.
        """
        flags |= CONDITIONAL | KEEPS_EXPIRY if keeps_expiry else CONDITIONAL
        entry = _entry(NO_VERSION, value, ttl_ms, flags=flags)
        return self._relay(slot, name, entry, condition, deadline, now, is_update=is_update)

    def begin_update(self, slot: int, name: bytes, *, deadline: float, now: float) -> int:
        """Begin a read that waits for earlier conditional writes of the key; return its number.

        The write that completes the update is served before all others, if it arrives within
        `conditional_write.UPDATE_HOLD` seconds.
        """
        return self._relay(slot, name, None, Version(0), deadline, now, is_update=True)

    def end_update(self, slot: int, name: bytes, *, deadline: float, now: float) -> int:
        """Begin to end an update without a write, so that other updates need not wait."""
        return self._relay(slot, name, None, Version(0), deadline, now, is_update=False)

    def _relay(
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
            RelayOperation(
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
        """Forget an operation. Its requests may still be executed."""
        self.now = now
        self.reads.forget(number)
        self.writes.forget(number)
        operation = self._operations.get(number)
        if operation is not None:
            self._handles.pop(number, None)
            self._forget(operation)
            self._begin_next(number)

    def resolve(self, slot: int, name: bytes) -> None:
        """Let a conditional operation decide which entry of a key is valid (for anti-entropy)."""
        number = self._next_number()
        self._handles[number] = 0
        self._coordinate(number, slot, name, None, None, self.now + INTERNAL_TIMEOUT)

    def _take_number(self, now: float) -> int:
        self.now = now
        return self._next_number()

    @property
    def last_operation(self) -> int:
        """The number of the newest operation."""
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
        """Queue a conditional operation behind the earlier ones on its key.

        Args:
            asker: The node that requested it; None: this core needs it.
            is_update: Whether a read begins an update, or a write completes one.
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
        queue = self._queues.setdefault(key, deque())
        if (
            queue
            and queue[0].updater == origin
            and queue[0].is_held
            and (is_update or entry is None)
        ):
            # The head of the queue is held for this node's update: this operation comes next.
            operation.earlier_read = queue[0]
            self._queued[number] = key
            self._operations[number] = operation
            queue.insert(1, operation)
            self.finish(queue[0], None)
            return
        self._queued[number] = key
        queue.append(operation)
        self._operations[number] = operation
        if len(queue) == 1:
            operation.begin(self.now)
        self._arm(operation)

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
            return  # The loop below runs already; recursion could exhaust the stack.
        while self._ready_keys:
            first = self._queues[self._ready_keys[0]][0]
            first.begin(self.now)
            self._arm(first)
            self._ready_keys.popleft()

    # Requests of other nodes.

    def serve(
        self, request: RingRequest, sender: NodeId, now: float, handle: int
    ) -> AnyRingResponse | None:
        """Answer a request at once, or return None if the answer follows in `StoreEffects.answers`.

        Args:
            handle: Identifies that later answer.
        """
        self.now = now
        aged = self._transit.received(request, sender, now)
        if aged is None:
            code = ReplicaCode.LATE if request.boot == self.me.boot else ReplicaCode.WRONG_BOOT
            return ReplicaResponse(code, self.ring.revision, self.stamp())
        response = self._serve(aged, sender, now, handle)
        return None if response is None else self._transit.sending(response, now)

    def _serve(
        self, request: RingRequest, sender: NodeId, now: float, handle: int
    ) -> AnyRingResponse | None:
        if isinstance(request, WatchKeysRequest | PollKeysRequest):
            return self._watch(request, sender, now, handle)
        if not isinstance(request, CoordinateRequest | ForwardToCoordinator):
            response = self.replica.serve(request, now)  # type: ignore[arg-type]
            if (
                isinstance(response, CompareDigestsResponse)
                and response.different
                and sender in self._up
            ):
                owner = ReplicaOwner(sender, self._up[sender])
                self.anti_entropy.pull_different(owner, response.different)
            return response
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
        if len(self._handles) >= limits.KV_RELAYED_MAX:
            # A duplicate must not take effect after this rejection.
            self._deduplicator.end(number, error := coordinator_overloaded_error())
            return self._response_for(error)
        self._handles[number] = handle
        deadline = now + request.budget_ms / 1000.0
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
        """Pass a request on to its coordinator, which the sender can't reach."""
        if len(self._handles) >= limits.KV_RELAYED_MAX:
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
        """Update the sender's change stream, or let a poll wait for its next changes."""
        self.stamps.observe(request.stamp, now)
        if request.boot != self.me.boot:
            code = ReplicaCode.WRONG_BOOT
        elif isinstance(request, WatchKeysRequest):
            code = self._watchers.update(sender, request, now)
        elif self._watchers.poll(sender, request.stream, handle, now):
            return None
        else:
            code = ReplicaCode.REJECTED
        return KeyChangesResponse(code, self.ring.revision, self.stamp())

    def _respond_to_polls(self) -> None:
        """Respond to the polls whose streams have changes, or that have waited long enough."""
        store, now_ms = self.replica.store, int(self.now * 1000.0)
        changed, store.changed = store.changed, {}
        self._watchers.notify(changed)
        for handle, keys in self._watchers.take(self.now):
            heads: list[tuple[bytes, bytes | None]] = []
            for slot, name in keys:
                entry = store.get(slot, name, now_ms)
                if entry is not None:
                    heads.append((name, entry[:HEADER_SIZE]))
                elif slot in self.replica.synced:  # Otherwise the entry may be yet to arrive.
                    heads.append((name, None))
            response = KeyChangesResponse(
                ReplicaCode.OK, self.ring.revision, self.stamp(), tuple(heads)
            )
            self._responses.append((handle, response))

    # The interface of every core: receive, wake, deadline, take.

    def receive(
        self,
        message: RingResponseReceived | RingRequestFailed | RingChanged | LiveMembersChanged,
        now: float,
    ) -> None:
        """Process a message from the driver."""
        self.now = now
        match message:
            case RingResponseReceived():
                self._on_request_finished(message.token, message.response, True, now)
            case RingRequestFailed():
                self._on_request_finished(message.token, None, message.sent, now)
            case RingChanged():
                self._change_ring(message, now)
            case LiveMembersChanged():
                self._up, self._in_sync_epochs = message.boots, message.in_sync_epochs
                self._zones = message.zones
                self._coordinator_links.retain(self._up)
                self._under_replicated = None
                self._routes.invalidate()

    def wake(self, now: float) -> None:
        """Do what is due: expiry of entries, deadlines and retries of operations, anti-entropy."""
        self.now = now
        if now >= self.replica.store.deadline:
            self.replica.store.expire(now)
        for number in self._timers.due(now):
            self._armed.pop(number, None)
            operation = self._operations.get(number)
            if operation is not None:
                operation.wake(now)
                self._arm(operation)
        self.reads.wake(now)
        self.writes.wake(now)
        self._watchers.wake(now)
        if now >= self.anti_entropy.deadline:
            self.anti_entropy.wake(now)

    @property
    def deadline(self) -> float:
        """When `wake` is next needed, on this node's clock [s]."""
        return min(
            self._timers.deadline,
            self.reads.deadline,
            self.writes.deadline,
            self.replica.store.deadline,
            self.anti_entropy.deadline,
            self._watchers.deadline,
        )

    def take(self) -> StoreEffects:
        """Return the effects that have accumulated, and forget them."""
        self.reads.send()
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
            or self.reads.has_requests
            or self.writes.has_requests
            or self.replica.store.changed
            or self._watchers.ready
        )

    @property
    def has_results(self) -> bool:
        """Whether an operation has a result that has not been taken yet."""
        return bool(self._done)

    # Answers.

    def _on_request_finished(
        self, token: int, response: AnyRingResponse | None, sent: bool, now: float
    ) -> None:
        outstanding = self._outstanding.pop(token, None)
        if outstanding is None:
            return
        target, owner, generation = outstanding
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
            self._arm(target)

    # The ring.

    def _change_ring(self, change: RingChanged, now: float) -> None:
        changed = self.replica.change_ring(change.ring)
        self._under_replicated = None
        if not changed:
            return
        self._routes.invalidate()
        self.anti_entropy.ring_changed(changed, now)
        for operation in list(self._operations.values()):
            if operation.awaited_revision and self.ring.revision >= operation.awaited_revision:
                operation.begin(now)
                self._arm(operation)

    # Methods for operations, the fast path and anti-entropy.

    def start(self, operation: RingOperation) -> None:
        if operation.number not in self._operations:
            self._operations[operation.number] = operation
            operation.begin(self.now)
            self._arm(operation)

    def is_up(self, owner: ReplicaOwner) -> bool:
        return owner == self.me or self._up.get(owner.node_id) == owner.boot

    def has_restarted(self, owner: ReplicaOwner) -> bool:
        boot = (
            self.me.boot
            if owner.node_id == self.me.node_id
            else self._up.get(owner.node_id, owner.boot)
        )
        return boot != owner.boot

    def is_near(self, node_id: NodeId) -> bool:
        return is_in_region(self._zones.get(node_id, ""), self._zones.get(self.me.node_id, ""))

    def stamp(self) -> int:
        return self.stamps.peek(self.now)

    def send_request(
        self, operation: RingOperation, owner: ReplicaOwner, request: RingRequest
    ) -> None:
        if owner == self.me:
            response = self.replica.serve(request, self.now)  # type: ignore[arg-type]
            operation.on_response(owner, response, self.now)
            return
        self._token += 1
        self._outstanding[self._token] = (operation, owner, operation.generation)
        self._transit.sending(request, self.now)
        self._requests.append(SendRingRequest(self._token, owner, request, operation.deadline))

    def send_background_request(
        self, requester: RingResponseHandler, owner: ReplicaOwner, request: RingRequest
    ) -> None:
        assert owner != self.me
        self._token += 1
        self._outstanding[self._token] = (requester, owner, None)
        self._transit.sending(request, self.now)
        self._requests.append(
            SendRingRequest(self._token, owner, request, self.now + INTERNAL_TIMEOUT)
        )

    def hand_over(self, slot: int, name: bytes, entry: bytes, transfer: SlotHandover) -> None:
        number = self._next_number()
        self._handovers[number] = transfer
        deadline = self.now + INTERNAL_TIMEOUT
        self.start(PutOperation(self, number, slot, name, deadline, entry=entry))

    def coordinate(
        self, relay: RingOperation, entry: bytes | None, condition: Version, *, is_update: bool
    ) -> None:
        self._forget(relay)
        self._coordinate(
            relay.number,
            relay.slot,
            relay.name,
            entry,
            condition,
            relay.deadline,
            origin=self.me.node_id,
            is_update=is_update,
        )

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
            self._handles[number] = 0  # Its caller has the result already.
            operation.hold(self.now)
            return
        self._forget(operation)
        if result is UNDECIDED:
            self._coordinate(number, operation.slot, operation.name, None, None, operation.deadline)
            return
        self._result(number, result)
        self._begin_next(number)

    def _result(self, number: int, result: object) -> None:
        """Deliver the result of an operation."""
        if number in self._handovers:
            self._handovers.pop(number).entry_written(
                not isinstance(result, MicroosError), self.now
            )
        elif number in self._handles:
            for handle in (self._handles.pop(number), *self._deduplicator.end(number, result)):
                if handle:
                    response = self._transit.sending(self._response_for(result), self.now)
                    self._responses.append((handle, response))
        else:
            self._done.append((number, self._to_caller_format(result)))

    def _to_caller_format(self, result: object) -> object:
        """Return a result for the caller. An entry gets the time to live that remains."""
        return to_wire(result, int(self.now * 1000.0)) if isinstance(result, bytes) else result

    def _response_for(self, result: object) -> CoordinateResponse:
        """Return the answer to the node that has requested an operation with this result."""
        revision, stamp = self.ring.revision, self.stamp()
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

    def _arm(self, operation: RingOperation) -> None:
        """Set the timer of an operation."""
        number = operation.number
        if self._operations.get(number) is not operation:
            return  # It has ended, or another operation has taken over its number.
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
        """How many operations are in progress. A late read counts twice: fast path and `GetOperation`."""
        return len(self._operations) + len(self.reads) + len(self.writes)

    @property
    def in_sync_epoch(self) -> int:
        """The present ring epoch if all copies of this node are whole in it, else 0."""
        return 0 if self.anti_entropy.filling else self.ring.number

    @property
    def under_replicated(self) -> int:
        """How many slots of the whole ring may lack a copy. At 0, any single node may fail."""
        if self._under_replicated is None:
            self._under_replicated = self.ring.under_replicated(self._in_sync_epochs)
        return self._under_replicated

    def report(self) -> tuple[Revision, dict[int, None]]:
        """Return the ring's revision and the joint slots whose next copy here is whole."""
        return self.ring.revision, self.replica.ready

    def check(self) -> None:
        """Assert all invariants. Cost: O(entries)."""
        self.replica.check()
        self._routes.check()
        self.reads.check()
        self.writes.check()
        self.anti_entropy.check()
        self._watchers.check()
        assert self._under_replicated in (None, self.ring.under_replicated(self._in_sync_epochs))
        assert self._armed.keys() == self._operations.keys()
        assert len(self._timers) == len(self._armed)
        assert not self._ready_keys
        queued = {o.number: key for key, queue in self._queues.items() for o in queue}
        assert all(self._queues.values())
        assert queued == self._queued
        assert self._queued.keys() <= self._operations.keys()
        assert self._handles.keys() <= self._operations.keys()
        assert self._handovers.keys() <= self._operations.keys()


def _entry(version: bytes, value: bytes | None, ttl_ms: int, *, flags: int = 0) -> bytes:
    if value is None:
        return pack_entry(version, end=0, flags=flags | TOMBSTONE, value=b"")
    return pack_entry(version, end=ttl_ms, flags=flags, value=value)
