"""The batched fast path for reads and unconditional writes on settled slots.

    one loop iteration's operations ─▶ one request per owner ─┬─▶ enough agree ─▶ done
                                                              └─▶ any doubt ─▶ slow path

| coordinator | read | write |
|---|---|---|
| an owner | asks one other owner for the version only | stores locally and sends to the others |
| another node | asks one owner for the entry and one for the version | sends to all owners |

Before choosing a version, a write must read the owners' version clocks (see `put.py`). Clock
requests are piggybacked on any writes sent in the same event loop iteration, and are sent
separately only if there are no such writes.

Nearly all reads and writes complete on the fast path. It avoids creating a `RingOperation`, a timer
and a message for each operation, which makes a round trip about ten times cheaper under load. If
the slot is migrating, the replicas disagree or are out of sync, or a response is missing, the
operation is restarted on the slow path as a `GetOperation` or `PutOperation`.

Source: the digest reads in Lakshman and Malik, "Cassandra: a decentralized structured storage
system" (LADIS 2009).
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
"""Seconds that a write waits for acknowledgments before falling back to the slow path. The delay
increases when the average response time is high.
"""

LATE_FACTOR = 3.0
"""A response is considered overdue after this multiple of the average latency."""

LATENCY_MAX = 0.3
"""The upper bound, in seconds, on each sample in the average latency."""


class FastPathContext(RingOperationContext, Protocol):
    """The part of `StoreCore` that the fast path uses."""

    replica: Replica

    def send_background_request(
        self, requester: RingResponseHandler, owner: ReplicaOwner, request: RingRequest
    ) -> None:
        """Send a request, later calling `requester.on_response` exactly once."""

    def complete(self, number: int, result: object) -> None:
        """Complete an operation, whether or not it has fallen back to the slow path."""

    def start(self, operation: RingOperation) -> None:
        """Start an operation, unless one with the same number is already running."""


class SlotRoute(msgspec.Struct, frozen=True, gc=False):
    """The owners to contact for a slot that isn't migrating, as seen from this node."""

    is_owner: bool
    """Whether this node is one of the slot's owners."""
    others: tuple[ReplicaOwner, ...]
    """The other owners that are up."""
    near: tuple[ReplicaOwner, ...]
    """The subset of `others` in this node's region."""
    needed: int
    """The number of other owners needed for a quorum, after counting any local replica."""

    def readable(self, count: int) -> tuple[ReplicaOwner, ...]:
        """Return the owners to read from, restricted to this region if it has at least `count`."""
        return self.near if count <= len(self.near) else self.others


class SlotRouteCache:
    """Caches each slot's route until the ring or the set of live members changes."""

    def __init__(self, context: FastPathContext) -> None:
        self._context = context
        self._known: dict[int, SlotRoute | None] = {}

    def for_slot(self, slot: int) -> SlotRoute | None:
        """Return the slot's route, or None if the slot is migrating or has no owners yet."""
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
        """Discard all routes after a change to the ring or the live members."""
        self._known.clear()

    def check(self) -> None:
        """Assert that the cached routes are up to date."""
        assert all(self._find(slot) == route for slot, route in self._known.items())


class InFlightBatch(msgspec.Struct, eq=False):
    """A request to one owner on behalf of several operations."""

    batcher: FastPathBatcher[Any]
    numbers: list[int]
    """The numbers of the batched operations, in order. Cleared when the response arrives."""
    clocks: list[int]
    """The writes that need the owner's clock to choose a version. Cleared on response."""
    revision: int
    """The ring revision that the request is based on."""
    sent: float
    late_at: float
    """The time at which unfinished operations fall back to the slow path."""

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
    """The items collected for one owner, to be sent at the end of the loop iteration."""

    numbers: list[int]
    items: list[Any]
    """The request item for each operation in `numbers`."""
    clocks: list[int]
    """The numbers of the writes that need the owner's clock to choose a version."""


class FastPathBatcher(Generic[W]):
    """Base class that batches one loop iteration's requests by owner.

    Args:
        timeout: Minimum seconds to wait for a response. The timeout grows with the latency.
    """

    def __init__(self, context: FastPathContext, routes: SlotRouteCache, timeout: float) -> None:
        self._context = context
        self._routes = routes
        self._timeout_min = self.response_timeout = timeout
        """Seconds to wait for a response before trying other owners."""
        self._latency = 0.0
        """An exponential moving average of the response time, in seconds."""
        self._waiting: dict[int, W] = {}
        """Unfinished operations on the fast path, by number."""
        self._next_batches: dict[tuple[ReplicaOwner, bool], UnsentBatch] = {}
        """Unsent batches, keyed by owner and by whether they request full entries."""
        self._revision = 0
        """The ring revision at the time the first unsent batch was created. Responses for slots
        that have changed since then don't count toward a quorum.
        """
        self._batches: deque[InFlightBatch] = deque()
        """Requests that haven't timed out yet, oldest first."""

    def observe_latency(self, seconds: float) -> None:
        self._latency += (min(seconds, LATENCY_MAX) - self._latency) / 8.0
        self.response_timeout = max(self._timeout_min, LATE_FACTOR * self._latency)

    def _next_batch(self, owner: ReplicaOwner, with_entries: bool) -> UnsentBatch:
        """Return the unsent batch for an owner, creating it if necessary."""
        batch = self._next_batches.get((owner, with_entries))
        if batch is None:
            if not self._next_batches:
                self._revision = self._context.replica.ring.revision
            batch = self._next_batches[owner, with_entries] = UnsentBatch([], [], [])
        return batch

    def send(self) -> None:
        """Send the collected batches, split into pages."""
        batches, self._next_batches = self._next_batches, {}
        context, late_at = self._context, self._context.now + self.response_timeout
        if self._batches:
            # Keep the deque sorted by deadline even though the response timeout varies.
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
        """Handle the response to a request sent at `revision`, or None if the request failed."""
        raise NotImplementedError

    def clock_received(
        self, numbers: list[int], response: AnyRingResponse | None, revision: int
    ) -> None:
        """Record that an owner reported its clock for these writes, or failed to (None)."""
        raise NotImplementedError

    def _overdue(self, now: float) -> Iterator[InFlightBatch]:
        """Remove and yield the batches that have timed out."""
        while self._batches and self._batches[0].late_at <= now:
            yield self._batches.popleft()

    @property
    def deadline(self) -> float:
        """When to call `wake` next."""
        while self._batches and self._batches[0].is_complete:
            self._batches.popleft()
        return self._batches[0].late_at if self._batches else inf

    def forget(self, number: int) -> None:
        """Abandon an operation. Requests already sent for it may still take effect."""
        self._waiting.pop(number, None)

    @property
    def has_requests(self) -> bool:
        return bool(self._next_batches)

    def __len__(self) -> int:
        return len(self._waiting)

    def check(self) -> None:
        """Assert that the batches are ordered by timeout."""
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
    """The number of outstanding responses, all of which are required."""
    head: bytes | None = None
    """The version and flags that all responses so far agree on."""
    entry: bytes | None = None
    """The full entry, from the one owner that was asked for it."""


class ReadBatcher(FastPathBatcher[FastPathRead]):
    """Batches the reads on the fast path."""

    def __init__(self, context: FastPathContext, routes: SlotRouteCache) -> None:
        super().__init__(context, routes, HEDGE_DELAY)

    def begin(
        self, number: int, slot: int, name: bytes, *, consistency_one: bool, deadline: float
    ) -> bool:
        """Start a read, or return False if it needs the slow path. Takes about 1 µs."""
        context, route = self._context, self._routes.for_slot(slot)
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
        # Rotate the starting replica to balance the read load.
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
        """Handle one owner's response, completing the reads on which all queried owners agree.

        Each queried owner stored the same version at some point during the read. That version has
        therefore been replicated to a quorum, provided that the slot's owners haven't changed since
        the request was sent.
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
        """Also start each overdue read on the slow path, and use whichever result arrives first."""
        for batch in self._overdue(now):
            for number in batch.numbers:
                if number in self._waiting:
                    self._begin_get(number, self._waiting[number])


class FastPathWrite(msgspec.Struct, gc=False):
    """A write on the fast path."""

    slot: int
    name: bytes
    entry: bytes
    """The entry in wire format. Its version is assigned once enough owners report their clocks."""
    since: int
    """When the TTL in `entry` was measured, in milliseconds."""
    deadline: float
    consistency_one: bool
    needed: int
    """The number of responses still needed: first clock readings, then acknowledgments."""
    pending: int
    """The number of owners that haven't responded yet."""

    @property
    def has_version(self) -> bool:
        return version_of(self.entry) != NO_VERSION


class WriteBatcher(FastPathBatcher[FastPathWrite]):
    """Batches the writes on the fast path."""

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
        """Start a write, or return False if it needs the slow path.

        Args:
            entry: A wire-format entry without a version. Its TTL is measured from the current time.
        """
        context, route = self._context, self._routes.for_slot(slot)
        if route is None or deadline < context.now + self.response_timeout:
            return False
        if route.is_owner and slot not in context.replica.synced:
            return False  # The local version clock may lag behind acknowledged writes.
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
        # A replica owner's version clock may lag behind acknowledged writes if the owner uses a
        # different ring revision or one of its replicas is out of sync.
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
                route = self._routes.for_slot(write.slot)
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
        """Count one owner's acknowledgments, and complete the writes that are fully acknowledged.

        A response from an owner that already stores a newer version also counts as an
        acknowledgment, because that version must come from a concurrent write.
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
        """Fall back to the slow path, ignoring any further fast path responses."""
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
        """Move all overdue writes to the slow path."""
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
    """Yield the bounds of each page, limiting both the item count and the total size."""
    start = size = 0
    for index, item_size in enumerate(sizes):
        size += item_size
        if index > start and (index - start == limits.KV_BATCH_MAX or size > limits.KV_PAGE_BYTES):
            yield start, index
            start, size = index, item_size
    yield start, len(sizes)
