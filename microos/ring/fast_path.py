"""The fast path of reads and plain writes: one round trip to owners of a settled slot.

    operations of one turn ─▶ one request to each owner ─┬─▶ enough agree ─▶ done
                                                         └─▶ any doubt ─▶ `GetOperation` or `PutOperation`

| coordinator | a read | a write |
|---|---|---|
| an owner | asks one other owner for the version only | is stored here and sent to the others |
| another node | asks one owner for the entry, one for the version | is sent to all owners |

A write first needs the owners' clocks; `put.py` explains why. The answer to a request with writes
also contains the clock of the receiver, for the writes that begin in the same turn. A request
without writes is sent only if there is none with writes.

Nearly all reads and writes end here. They need no `RingOperation`, no timer and no message of their
own, so under load a round trip costs a tenth of what it would. All other cases begin again as a
`GetOperation` or a `PutOperation`, which can handle them: a slot that changes, copies that differ or are not whole,
missing answers.

Source: digest reads of Lakshman and Malik, "Cassandra: a decentralized structured storage system"
(LADIS 2009).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from math import inf
from typing import Any, Generic, Protocol, TypeVar

import msgspec

from microos._base import limits
from microos.ring.entry import (
    NO_VERSION,
    VERSION_SIZE,
    from_wire,
    head_of,
    to_wire,
    version_bytes,
    version_of,
    version_to_int,
)
from microos.ring.get import HEDGE_DELAY, GetOperation
from microos.ring.messages import (
    AnyRingResponse,
    MultiReadRequest,
    MultiReadResponse,
    MultiWriteRequest,
    MultiWriteResponse,
    ReplicaCode,
    RingRequest,
)
from microos.ring.operation import RingOperation, RingOperationContext
from microos.ring.put import PutOperation
from microos.ring.quorum import quorum_size
from microos.ring.replica import Replica
from microos.ring.ring import ReplicaOwner
from microos.ring.slot_transfer import RingResponseHandler

W = TypeVar("W")

WRITE_FALLBACK_DELAY = 0.25
"""A write without enough acknowledgements after this time falls back to a `PutOperation`. If answers usually
take long, it waits longer [s]."""

LATE_FACTOR = 3.0
"""An answer is late after this multiple of the average latency."""

LATENCY_MAX = 0.3
"""Upper bound of the average latency, however long answers take [s]."""


class FastPathContext(RingOperationContext, Protocol):
    """The part of `StoreCore` that the fast path uses."""

    replica: Replica

    def send_background_request(
        self, requester: RingResponseHandler, owner: ReplicaOwner, request: RingRequest
    ) -> None:
        """Send a request; its answer goes to `requester.answered`, once."""

    def complete(self, number: int, result: object) -> None:
        """End the operation with this number, whether or not it has fallen back."""

    def start(self, operation: RingOperation) -> None:
        """Begin an operation, unless one with its number has begun already."""


class SlotRoute(msgspec.Struct, frozen=True, gc=False):
    """The owners of a settled slot, as seen from this node."""

    is_owner: bool
    """Whether this node is an owner."""
    others: tuple[ReplicaOwner, ...]
    """The other owners that are up."""
    near: tuple[ReplicaOwner, ...]
    """Of these, the ones in the region of this node."""
    needed: int
    """How many of the others complete a quorum, given this node's copy if it has one."""

    def readable(self, count: int) -> tuple[ReplicaOwner, ...]:
        """Return the others from which `count` are to be read: the near ones if they are enough."""
        return self.near if count <= len(self.near) else self.others


class SlotRouteCache:
    """The routes to all slots, valid until the ring changes or a member comes or goes."""

    def __init__(self, context: FastPathContext) -> None:
        self._context = context
        self._known: dict[int, SlotRoute | None] = {}

    def of(self, slot: int) -> SlotRoute | None:
        """Return the route, or None if the slot is not settled."""
        try:
            return self._known[slot]
        except KeyError:
            route = self._known[slot] = self._find(slot)
            return route

    def _find(self, slot: int) -> SlotRoute | None:
        context = self._context
        replica_sets = context.replica.ring.replica_sets[slot]
        if len(replica_sets) != 1:
            return None
        replica_set, me = replica_sets[0], context.me
        others = tuple([owner for owner in replica_set if owner != me and context.is_up(owner)])
        near = tuple([owner for owner in others if context.is_near(owner.node_id)])
        return SlotRoute(
            me in replica_set, others, near, quorum_size(len(replica_set)) - (me in replica_set)
        )

    def invalidate(self) -> None:
        """Drop all routes: the ring has changed, or a member has come or gone."""
        self._known.clear()

    def check(self) -> None:
        """Assert that the cached routes are right."""
        assert all(self._find(slot) == route for slot, route in self._known.items())


class InFlightBatch(msgspec.Struct, eq=False):
    """One request to one owner, for several operations."""

    batcher: FastPathBatcher[Any]
    numbers: list[int]
    """The operations that it asks for, in order. Empty once it is answered."""
    clocks: list[int]
    """The writes that wait for the owner's clock. Empty once it is answered."""
    revision: int
    """The ring revision that the request is based on."""
    sent: float
    late_at: float
    """When operations without an answer fall back [s]."""

    @property
    def is_complete(self) -> bool:
        return not (self.numbers or self.clocks)

    def on_response(
        self, owner: ReplicaOwner, response: AnyRingResponse | None, now: float
    ) -> None:
        numbers, self.numbers = self.numbers, []
        clocks, self.clocks = self.clocks, []
        if response is not None:
            self.batcher.observe_latency(now - self.sent)
        if clocks:
            self.batcher.clock_received(clocks, response, self.revision)
        if numbers:
            self.batcher.on_response(numbers, response, self.revision, now)


class UnsentBatch(msgspec.Struct, gc=False):
    """The items for the next request to one owner, sent at the end of the turn."""

    numbers: list[int]
    items: list[Any]
    """One item for each number."""
    clocks: list[int]
    """The writes that wait for the owner's clock."""


class FastPathBatcher(Generic[W]):
    """The common part of reads and writes: collects the requests of one turn to each owner.

    Args:
        timeout: How long to wait for an answer; longer if answers usually take long [s].
    """

    def __init__(self, context: FastPathContext, routes: SlotRouteCache, timeout: float) -> None:
        self._context = context
        self._routes = routes
        self._timeout_min = self.response_timeout = timeout
        """How long to wait for an answer before other owners are asked [s]."""
        self._latency = 0.0
        """Average time until an answer, smoothed [s]."""
        self._waiting: dict[int, W] = {}
        """Unfinished operations on the fast path, by number."""
        self._next_batches: dict[tuple[ReplicaOwner, bool], UnsentBatch] = {}
        """By owner, and whether entries are requested."""
        self._revision = 0
        """The ring revision when the first of them was added. Answers for slots that have changed
        since do not count."""
        self._batches: deque[InFlightBatch] = deque()
        """Requests that are not late yet, earliest first."""

    def observe_latency(self, seconds: float) -> None:
        """Update the average latency."""
        self._latency += (min(seconds, LATENCY_MAX) - self._latency) / 8.0
        self.response_timeout = max(self._timeout_min, LATE_FACTOR * self._latency)

    def _next_batch(self, owner: ReplicaOwner, with_entries: bool) -> UnsentBatch:
        """Return the next request to this owner, so that the caller can add to it."""
        batch = self._next_batches.get((owner, with_entries))
        if batch is None:
            if not self._next_batches:
                self._revision = self._context.replica.ring.revision
            batch = self._next_batches[owner, with_entries] = UnsentBatch([], [], [])
        return batch

    def send(self) -> None:
        """Send the collected requests, in pages."""
        batches, self._next_batches = self._next_batches, {}
        context, late_at = self._context, self._context.now + self.response_timeout
        if self._batches:
            # Keep the order, although the timeout changes.
            late_at = max(late_at, self._batches[-1].late_at)
        revision, stamp = self._revision, context.stamp()
        for (owner, with_entries), gathered in batches.items():
            clocks = gathered.clocks
            for start, end in page_ranges([self._size(item) for item in gathered.items]):
                numbers = gathered.numbers[start:end]
                batch = InFlightBatch(self, numbers, clocks, revision, context.now, late_at)
                clocks = []
                self._batches.append(batch)
                items = tuple(gathered.items[start:end])
                context.send_background_request(
                    batch, owner, self._request(owner, revision, stamp, items, with_entries)
                )

    def _size(self, item: Any) -> int:
        raise NotImplementedError

    def _request(
        self,
        owner: ReplicaOwner,
        revision: int,
        stamp: int,
        items: tuple[Any, ...],
        with_entries: bool,
    ) -> RingRequest:
        raise NotImplementedError

    def on_response(
        self, numbers: list[int], response: AnyRingResponse | None, revision: int, now: float
    ) -> None:
        """Process an owner's answer, based on a ring revision; None: there will be no answer."""
        raise NotImplementedError

    def clock_received(
        self, numbers: list[int], response: AnyRingResponse | None, revision: int
    ) -> None:
        """Count the owner's clock for these writes; None: the owner has failed."""
        raise NotImplementedError

    def _overdue(self, now: float) -> Iterator[InFlightBatch]:
        """Yield the requests whose answer is late."""
        while self._batches and self._batches[0].late_at <= now:
            yield self._batches.popleft()

    @property
    def deadline(self) -> float:
        """When `wake` is next needed [s]."""
        while self._batches and self._batches[0].is_complete:
            self._batches.popleft()
        return self._batches[0].late_at if self._batches else inf

    def forget(self, number: int) -> None:
        """Forget an operation. Its requests may still be executed."""
        self._waiting.pop(number, None)

    @property
    def has_requests(self) -> bool:
        return bool(self._next_batches)

    def __len__(self) -> int:
        return len(self._waiting)

    def check(self) -> None:
        """Assert that the requests are in order of time."""
        times = [batch.late_at for batch in self._batches]
        assert times == sorted(times)


class FastPathRead(msgspec.Struct, gc=False):
    """A read on the fast path."""

    slot: int
    name: bytes
    deadline: float
    consistency_one: bool
    is_owner: bool
    pending: int
    """How many answers are missing. All of them are needed."""
    head: bytes | None = None
    """Version and flags that all answers so far agree on."""
    entry: bytes | None = None
    """The entry from the owner that was asked for it."""


class ReadBatcher(FastPathBatcher[FastPathRead]):
    """All reads on the fast path."""

    def __init__(self, context: FastPathContext, routes: SlotRouteCache) -> None:
        super().__init__(context, routes, HEDGE_DELAY)

    def begin(
        self, number: int, slot: int, name: bytes, *, consistency_one: bool, deadline: float
    ) -> bool:
        """Begin a read; return False if it needs a `GetOperation`. Cost: 1 µs."""
        context, route = self._context, self._routes.of(slot)
        if route is None or deadline < context.now + self.response_timeout:
            return False
        is_owner = route.is_owner
        if is_owner and slot not in context.replica.synced:
            return False
        if is_owner and (consistency_one or not route.needed):
            context.complete(
                number, context.replica.store.use(slot, name, int(context.now * 1000.0))
            )
            return True
        pending = 1 if consistency_one else route.needed
        others = route.readable(pending)
        if pending > len(others):
            return False
        self._waiting[number] = FastPathRead(
            slot, name, deadline, consistency_one, is_owner, pending
        )
        # Rotate, so that no owner serves all reads.
        for rotation in range(number, number + pending):
            batch = self._next_batch(
                others[rotation % len(others)], rotation == number and not is_owner
            )
            batch.numbers.append(number)
            batch.items.append((slot, name))
        return True

    def _size(self, item: tuple[int, bytes]) -> int:
        return len(item[1])

    def _request(
        self,
        owner: ReplicaOwner,
        revision: int,
        stamp: int,
        items: tuple[Any, ...],
        with_entries: bool,
    ) -> RingRequest:
        return MultiReadRequest(
            owner.boot, revision, stamp, items, len(items) if with_entries else 0
        )

    def on_response(
        self, numbers: list[int], response: AnyRingResponse | None, revision: int, now: float
    ) -> None:
        """Process the answer of one owner. End the reads on which all owners that were asked agree.

        Each of them had this version at some time during the read, so a quorum has it. If the slot
        has changed since the request, they may not be a quorum any more.
        """
        context, waiting, now_ms = self._context, self._waiting, int(now * 1000.0)
        store, positions = context.replica.store, context.replica.ring.positions
        heads: tuple[bytes, ...] = ()
        entries: tuple[bytes | None, ...] = ()
        if isinstance(response, MultiReadResponse) and len(response.heads) == len(numbers):
            heads, entries = response.heads, response.entries
        for index, number in enumerate(numbers):
            read = waiting.get(number)
            if read is None:
                continue
            head = heads[index] if heads else b""
            if not head or head != (read.head or head) or positions[read.slot] > revision:
                self._give_up(number, read)
                continue
            read.pending -= 1
            read.head = head
            entry = read.entry
            if index < len(entries):
                entry = entries[index]
                read.entry = entry = None if entry is None else from_wire(entry, now_ms)
            if read.pending:
                continue
            if read.is_owner:
                entry = store.get(read.slot, read.name, now_ms)
            if head == head_of(entry):
                del waiting[number]
                context.complete(number, entry)
            else:
                self._give_up(number, read)

    def _give_up(self, number: int, read: FastPathRead) -> None:
        del self._waiting[number]
        self._begin_get(number, read)

    def _begin_get(self, number: int, read: FastPathRead) -> None:
        context = self._context
        context.start(
            GetOperation(context, number, read.slot, read.name, read.deadline, read.consistency_one)
        )

    def wake(self, now: float) -> None:
        """Begin a `GetOperation` for each late read. Its fast path continues; the first result counts."""
        for batch in self._overdue(now):
            for number in batch.numbers:
                if number in self._waiting:
                    self._begin_get(number, self._waiting[number])


class FastPathWrite(msgspec.Struct, gc=False):
    """A write on the fast path."""

    slot: int
    name: bytes
    entry: bytes
    """In wire format; without a version until enough clocks are known."""
    since: int
    """When the time to live in `entry` was measured [ms]."""
    deadline: float
    consistency_one: bool
    needed: int
    """How many clocks are still needed; after that, how many acknowledgements."""
    pending: int
    """How many owners have not answered yet."""

    @property
    def has_version(self) -> bool:
        return version_of(self.entry) != NO_VERSION


class WriteBatcher(FastPathBatcher[FastPathWrite]):
    """All writes on the fast path."""

    def __init__(self, context: FastPathContext, routes: SlotRouteCache) -> None:
        super().__init__(context, routes, WRITE_FALLBACK_DELAY)

    def begin(
        self,
        number: int,
        slot: int,
        name: bytes,
        entry: bytes,
        *,
        consistency_one: bool,
        deadline: float,
    ) -> bool:
        """Begin a write; return False if it needs a `PutOperation`.

        Args:
            entry: In wire format, without a version; its time to live begins now.
        """
        context, route = self._context, self._routes.of(slot)
        if route is None or deadline < context.now + self.response_timeout:
            return False
        if route.is_owner and slot not in context.replica.synced:
            return False  # This node's clock may be below acknowledged versions.
        needed = _acks_needed(route, consistency_one)
        if needed > len(route.others):
            return False
        since = int(context.now * 1000.0)
        write = FastPathWrite(
            slot, name, entry, since, deadline, consistency_one, needed, len(route.others)
        )
        self._waiting[number] = write
        if needed:
            for owner in route.others:
                self._next_batch(owner, True).clocks.append(number)
        else:
            self._write(number, write, route)
        return True

    def clock_received(
        self, numbers: list[int], response: AnyRingResponse | None, revision: int
    ) -> None:
        waiting, positions = self._waiting, self._context.replica.ring.positions
        # The clock of an owner with another ring, or with a copy that is not whole, may be below
        # acknowledged versions.
        counts = (
            isinstance(response, MultiWriteResponse)
            and response.code == ReplicaCode.OK
            and response.revision == revision
        )
        for number in numbers:
            write = waiting.get(number)
            if write is None or write.has_version:
                continue
            write.pending -= 1
            write.needed -= counts
            if not write.needed:
                route = self._routes.of(write.slot)
                if route is None or positions[write.slot] > revision:
                    self._give_up(number, write)
                else:
                    self._write(number, write, route)
            elif write.pending < write.needed:
                self._give_up(number, write)

    def _write(self, number: int, write: FastPathWrite, route: SlotRoute) -> None:
        """Choose the version and send the entry to all owners."""
        context, slot, name = self._context, write.slot, write.name
        needed = _acks_needed(route, write.consistency_one)
        if needed > len(route.others):
            self._give_up(number, write)
            return
        entry = (
            version_bytes(context.stamps.next(context.now), context.writer)
            + write.entry[VERSION_SIZE:]
        )
        if route.is_owner:
            rejection = context.replica.write_entry(
                slot, name, entry, context.now, honors_promise=False
            )
            if rejection is not None and rejection[0] != ReplicaCode.NEWER_VERSION:
                self._give_up(number, write)
                return
        write.entry, write.since = entry, int(context.now * 1000.0)
        write.needed, write.pending = needed, len(route.others)
        for owner in route.others:
            batch = self._next_batch(owner, True)
            batch.numbers.append(number)
            batch.items.append((slot, name, entry))
        if not needed:
            self._done(number, write)

    def _done(self, number: int, write: FastPathWrite) -> None:
        del self._waiting[number]
        self._context.complete(number, version_to_int(version_of(write.entry)))

    def _size(self, item: tuple[int, bytes, bytes]) -> int:
        return len(item[1]) + len(item[2])

    def _request(
        self,
        owner: ReplicaOwner,
        revision: int,
        stamp: int,
        items: tuple[Any, ...],
        with_entries: bool,
    ) -> RingRequest:
        return MultiWriteRequest(owner.boot, revision, stamp, items)

    def on_response(
        self, numbers: list[int], response: AnyRingResponse | None, revision: int, now: float
    ) -> None:
        """Count the acknowledgements of one owner. End the writes that have enough.

        If an owner has a newer version, it is from a concurrent write. The answer counts as well.
        """
        waiting, positions = self._waiting, self._context.replica.ring.positions
        codes = b""
        if isinstance(response, MultiWriteResponse) and len(response.codes) == len(numbers):
            codes = response.codes
        for index, number in enumerate(numbers):
            write = waiting.get(number)
            if write is None:
                continue
            write.pending -= 1
            if codes:
                if codes[index] & ~ReplicaCode.NEWER_VERSION or positions[write.slot] > revision:
                    self._give_up(number, write)
                    continue
                write.needed -= 1
                if not write.needed:
                    self._done(number, write)
                    continue
            if write.pending < write.needed:
                self._give_up(number, write)

    def _give_up(self, number: int, write: FastPathWrite) -> None:
        """Fall back to a `PutOperation`. Answers to requests of the fast path no longer count."""
        del self._waiting[number]
        now_ms = int(self._context.now * 1000.0)
        entry = to_wire(from_wire(write.entry, write.since), now_ms)
        put = PutOperation(
            self._context,
            number,
            write.slot,
            write.name,
            write.deadline,
            write.consistency_one,
            entry=entry,
            was_sent=write.has_version,
        )
        self._context.start(put)

    def wake(self, now: float) -> None:
        """Fall back for all writes that are late."""
        for batch in self._overdue(now):
            for number in batch.numbers:
                if number in self._waiting:
                    self._give_up(number, self._waiting[number])
            for number in batch.clocks:
                if number in self._waiting and not self._waiting[number].has_version:
                    self._give_up(number, self._waiting[number])


def _acks_needed(route: SlotRoute, consistency_one: bool) -> int:
    """Return how many of the other owners must acknowledge a write."""
    return (0 if route.is_owner else 1) if consistency_one else route.needed


def page_ranges(sizes: list[int]) -> Iterator[tuple[int, int]]:
    """Yield start and end of each page, limited by the number and the total size of its items."""
    start = size = 0
    for index, item_size in enumerate(sizes):
        size += item_size
        if index > start and (index - start == limits.KV_BATCH_MAX or size > limits.KV_PAGE_BYTES):
            yield start, index
            start, size = index, item_size
    yield start, len(sizes)
