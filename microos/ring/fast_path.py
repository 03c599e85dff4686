"""The batched fast path for reads and unconditional writes on settled slots.

    one loop iteration's operations ─▶ one request per owner ─┬─▶ enough agree ─▶ done
                                                              └─▶ any doubt ─▶ slow path

| coordinator | read | write |
|---|---|---|
| an owner | asks one other owner for the version only | stores locally and sends to the others |
| another node | asks one owner for the entry and one for the version | sends to all owners |

A data path's core owns no keys, but it reads like an owner if its process is one, because it can
look into that process's replica from any thread (`Replica.peek`).

Before choosing a version, a write must read the version clocks of a quorum (see `put.py`). It asks
the remaining owners only if one of the first fails or is slow. Clock requests are piggybacked on
any writes sent in the same event loop iteration, and are sent separately only if there are no such
writes.

Nearly all reads and writes complete on the fast path. It avoids creating a `RingOperation`, a timer
and a message for each operation, which makes a round trip about ten times cheaper under load. If
the slot is migrating, the replicas disagree or are out of sync, or a response is missing, the
operation is restarted on the slow path as a `GetOperation` or `PutOperation`. A write that too
many owners refuse because of a conditional write goes straight to its coordinator (`late_put.py`).

Source: the digest reads in Lakshman and Malik, "Cassandra: a decentralized structured storage
system" (LADIS 2009).

Threads: one at a time, like the `StoreCore` that runs it.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from math import inf
from typing import Any, Protocol

import msgspec

from microos._base import limits
from microos._base.encoding.hashing import xxh3
from microos._base.types import NodeId
from microos.ring.entry import (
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
from microos.ring.replica import ABSTENTION_HEAD, Abstention, Replica
from microos.ring.ring import ReplicaOwner, ReplicaSet
from microos.ring.slot_transfer import RingResponseHandler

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
    outstanding_counts: dict[NodeId, int]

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
    preferred: tuple[ReplicaOwner, ...]
    """The owners in `near`, in an order that is the same for all slots, so that concurrent requests
    share batches, and that differs between nodes, so that the load is balanced.
    """
    far: tuple[ReplicaOwner, ...]
    """The subset of `others` in other regions."""

    def readable(self, count: int) -> tuple[ReplicaOwner, ...]:
        """Return the owners to read from, restricted to this region if it has at least `count`."""
        return self.preferred if count <= len(self.near) else self.others

    def split(self, count: int, outstanding: Mapping[NodeId, int]) -> tuple[ReplicaSet, ReplicaSet]:
        """Split the other owners into those to ask first for `count` responses, and the spares.

        Writes go to all owners, so a slow or unreachable one stands out by its number of
        `outstanding` requests. If the responses must come from other regions, all owners are asked,
        because the latency matters more than an additional request.
        """
        near = self.preferred
        if count > len(near):
            return self.others, ()
        if outstanding:
            near = tuple(sorted(near, key=lambda owner: outstanding.get(owner.node_id, 0)))
        return near[:count], near[count:] + self.far


class SlotRouteCache:
    """Caches each slot's route until the ring or the set of live members changes.

    Args:
        local: The owner whose replica can be used without sending a request.
    """

    def __init__(self, context: FastPathContext, local: ReplicaOwner) -> None:
        self._context = context
        self._local = local
        self._routes_by_slot: dict[int, SlotRoute | None] = {}

    def for_slot(self, slot: int) -> SlotRoute | None:
        """Return the slot's route, or None if the slot is migrating or has no owners yet."""
        try:
            return self._routes_by_slot[slot]
        except KeyError:
            route = self._routes_by_slot[slot] = self._find(slot)
            return route

    def _find(self, slot: int) -> SlotRoute | None:
        context = self._context
        replica_sets = context.replica.ring.replica_sets[slot]
        if len(replica_sets) != 1:
            return None
        replica_set = replica_sets[0]
        me = self._local
        others = tuple([owner for owner in replica_set if owner != me and context.is_up(owner)])
        near = tuple([owner for owner in others if context.is_near(owner.node_id)])
        # Seeding the hash with our writer ID gives each node an order of its own.
        preferred = sorted(near, key=lambda owner: xxh3(owner.node_id.encode(), context.writer))
        far = tuple([owner for owner in others if owner not in near])
        is_owner = me in replica_set
        needed = quorum_size(len(replica_set))
        if is_owner:
            needed -= 1
        return SlotRoute(is_owner, others, near, needed, tuple(preferred), far)

    def invalidate(self) -> None:
        """Discard all routes after a change to the ring or the live members."""
        self._routes_by_slot.clear()

    def check(self) -> None:
        """Assert that the cached routes are up to date."""
        assert all(self._find(slot) == route for slot, route in self._routes_by_slot.items())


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

    def on_response(
        self, owner: ReplicaOwner, response: AnyRingResponse | None, now: float
    ) -> None:
        # The batch stays in the batcher's timer queue, where empty lists mark it as finished.
        numbers = self.numbers
        self.numbers = []
        clocks = self.clocks
        self.clocks = []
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
    size: int = 0
    """The total size of the items, in bytes."""
    full_reads: int = 0
    """The number of reads, from the start of `items`, that need the entry and not only its head."""


class FastPathBatcher[W]:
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
        self.unsent: dict[ReplicaOwner, UnsentBatch] = {}
        """The batch that `send` will send to each owner. Callers must not modify this."""
        self._revision = 0
        """The ring revision at the time the first unsent batch was created. Responses for slots
        that have changed since then don't count toward a quorum.
        """
        self._in_flight: deque[InFlightBatch] = deque()
        """Requests that haven't timed out yet, oldest first."""

    def observe_latency(self, seconds: float) -> None:
        sample = min(LATENCY_MAX, seconds)
        self._latency += (sample - self._latency) / 8.0
        timeout = LATE_FACTOR * self._latency
        self.response_timeout = max(self._timeout_min, timeout)

    def _new_batch(self, owner: ReplicaOwner) -> UnsentBatch:
        if not self.unsent:
            self._revision = self._context.replica.ring.revision
        batch = self.unsent[owner] = UnsentBatch(numbers=[], items=[], clocks=[])
        return batch

    def send(self) -> None:
        """Send the collected batches, split into pages."""
        unsent = self.unsent
        self.unsent = {}
        context = self._context

        # Only the first request in `_in_flight` is checked for a timeout, so they must stay sorted
        # by `late_at`, even if `response_timeout` has shrunk since the last one was sent.
        late_at = context.now + self.response_timeout
        if self._in_flight and late_at < self._in_flight[-1].late_at:
            late_at = self._in_flight[-1].late_at

        # The owners were chosen on the ring of this revision, which may no longer be the latest.
        revision = self._revision
        # Every request carries our version clock, so that the owner can advance its own to match.
        stamp = context.stamps.peek(context.now)
        for owner, batch in unsent.items():
            fits = len(batch.items) <= limits.KV_BATCH_MAX and batch.size <= limits.KV_PAGE_BYTES
            pages = (batch,) if fits else self._pages(batch)
            for page in pages:
                in_flight = InFlightBatch(
                    self, page.numbers, page.clocks, revision, sent=context.now, late_at=late_at
                )
                self._start_timers(in_flight)
                request = self._request(owner, revision, stamp, tuple(page.items), page.full_reads)
                context.send_background_request(in_flight, owner, request)

    def _pages(self, batch: UnsentBatch) -> Iterator[UnsentBatch]:
        sizes = [self._size(item) for item in batch.items]
        for start, end in page_ranges(sizes):
            # Every response has the owner's clock, so the first page's is enough.
            clocks = batch.clocks if start == 0 else []
            full_reads = max(0, min(end, batch.full_reads) - start)
            yield UnsentBatch(
                batch.numbers[start:end], batch.items[start:end], clocks, full_reads=full_reads
            )

    def _start_timers(self, batch: InFlightBatch) -> None:
        """Make `wake` look at the request again if it goes unanswered."""
        self._in_flight.append(batch)

    def _size(self, item: Any) -> int:
        raise NotImplementedError

    def _request(
        self,
        owner: ReplicaOwner,
        revision: int,
        stamp: int,
        items: tuple[Any, ...],
        full_reads: int,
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
        while self._in_flight and self._in_flight[0].late_at <= now:
            yield self._in_flight.popleft()

    @property
    def deadline(self) -> float:
        """When to call `wake` next."""
        batches = self._in_flight
        while batches:
            oldest = batches[0]
            if oldest.numbers or oldest.clocks:
                return oldest.late_at
            batches.popleft()  # Its response has arrived.
        return inf

    def forget(self, number: int) -> None:
        """Abandon an operation. Requests already sent for it may still take effect."""
        self._waiting.pop(number, None)

    def __len__(self) -> int:
        return len(self._waiting)

    def check(self) -> None:
        """Assert that the batches are ordered by timeout."""
        times = [batch.late_at for batch in self._in_flight]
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
    """Batches the reads on the fast path.

    Args:
        local: This process's replicas, which may belong to another thread's core.
    """

    def __init__(self, context: FastPathContext, routes: SlotRouteCache, local: Replica) -> None:
        super().__init__(context, routes, HEDGE_DELAY)
        self._local = local
        self._rotation = 0
        """Where a read starts in the list of owners. Advancing it spreads the load over them."""

    def begin(
        self, number: int, slot: int, name: bytes, *, consistency_one: bool, deadline: float
    ) -> bool:
        """Start a read, or return False if it needs the slow path.

        This runs for every read and takes about 1 µs, which is why it isn't split into helpers.
        """
        context = self._context
        route = self._routes.for_slot(slot)
        if route is None:
            return False  # The slot is migrating, or has no owners yet.
        if deadline < context.now + self.response_timeout:
            return False  # Only the slow path has a timer for the deadline.
        is_owner = route.is_owner
        if is_owner and slot not in self._local.synced:
            return False  # The route counts on our replica's vote, but it is still being filled.

        if is_owner and (consistency_one or route.needed == 0):
            # The local replica is all that this read needs.
            entry = self._local.peek(slot, name, context.replica.ring.revision, context.now)
            if isinstance(entry, Abstention):
                return False
            context.complete(number, entry)
            return True

        needed = 1 if consistency_one else route.needed
        others = route.readable(needed)
        if needed > len(others):
            return False  # Too few owners are up.
        self._waiting[number] = FastPathRead(
            slot, name, deadline, consistency_one, is_owner, pending=needed
        )

        # Entries would soon overflow the one page that a response holds, so each read that needs
        # one moves on to the next owner. Versions are small, so reads that only need those stay
        # with the same owners, and share their requests, until the batches have been sent.
        needs_entry = not is_owner
        if needs_entry or not self.unsent:
            self._rotation += 1

        for position in range(needed):
            owner = others[(self._rotation + position) % len(others)]
            batch = self.unsent.get(owner) or self._new_batch(owner)
            batch.size += len(name)
            if needs_entry and position == 0:
                # The first owner sends the entry. A request lists such keys before those for which
                # it only asks for the version.
                batch.numbers.insert(batch.full_reads, number)
                batch.items.insert(batch.full_reads, (slot, name))
                batch.full_reads += 1
            else:
                batch.numbers.append(number)
                batch.items.append((slot, name))
        return True

    def _size(self, item: tuple[int, bytes]) -> int:
        _, name = item
        return len(name)

    def _request(
        self,
        owner: ReplicaOwner,
        revision: int,
        stamp: int,
        items: tuple[Any, ...],
        full_reads: int,
    ) -> RingRequest:
        return MultiReadRequest(owner.boot, revision, stamp, items, full_reads)

    def on_response(
        self, numbers: list[int], response: AnyRingResponse | None, revision: int, now: float
    ) -> None:
        """Handle one owner's response, completing the reads on which all queried owners agree.

        Each queried owner stored the same version at some point during the read. That version has
        therefore been replicated to a quorum, provided that the slot's owners haven't changed since
        the request was sent.
        """
        if isinstance(response, MultiReadResponse) and len(response.heads) == len(numbers):
            self._count_votes(numbers, response, revision, now)
            return
        for number in numbers:
            if number in self._waiting:
                self._give_up(number, self._waiting[number])

    def _count_votes(
        self, numbers: list[int], response: MultiReadResponse, revision: int, now: float
    ) -> None:
        """Add one owner's votes to the reads in `numbers`, and complete those that have them all.

        A vote is an entry's *head*: its version and flags, which are equal on replicas that agree.
        """
        slot_revisions = self._context.replica.ring.positions  # When each slot last changed.
        now_ms = int(now * 1000.0)
        heads = response.heads
        entries = response.entries
        for index, number in enumerate(numbers):
            read = self._waiting.get(number)
            if read is None:
                continue  # It has finished, been cancelled or moved to the slow path.

            head = heads[index]
            disagrees = read.head is not None and head != read.head
            has_slot_changed = slot_revisions[read.slot] > revision
            if head == ABSTENTION_HEAD or disagrees or has_slot_changed:
                self._give_up(number, read)
                continue

            read.pending -= 1
            read.head = head
            # The reads that asked for the full entry come first in the batch.
            if index < len(entries):
                received = entries[index]
                read.entry = None if received is None else from_wire(received, now_ms)
            if read.pending > 0:
                continue  # Other owners have yet to vote.

            # The other owners agree, so it remains to check that we have the entry they mean.
            entry = (
                self._local.peek(read.slot, read.name, revision, now)
                if read.is_owner
                else read.entry
            )
            if isinstance(entry, Abstention):
                self._give_up(number, read)  # Our own replica can no longer vote.
            elif head_of(entry) != head:
                self._give_up(number, read)  # Ours differs, or theirs didn't fit in the response.
            else:
                del self._waiting[number]
                self._context.complete(number, entry)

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

    # First, the write reads the owners' clocks.
    route: SlotRoute
    """The route on which the clocks are being read."""
    clocks_needed: int
    """How many more owners must report their clocks before we can choose a version."""
    clocks_possible: int
    """How many owners still could, including the spare ones."""
    spare: ReplicaSet = ()
    """The owners that haven't been asked for their clocks."""

    # Then it gets a version, goes to all owners, and waits for their acknowledgments.
    has_version: bool = False
    acks_needed: int = 0
    """How many more owners must acknowledge the write."""
    acks_possible: int = 0
    """How many owners still could."""


class WriteBatcher(FastPathBatcher[FastPathWrite]):
    """Batches the writes on the fast path."""

    def __init__(self, context: FastPathContext, routes: SlotRouteCache) -> None:
        super().__init__(context, routes, WRITE_FALLBACK_DELAY)
        self._hedges: deque[tuple[float, InFlightBatch]] = deque()
        """The clock requests in flight, each with the time at which to ask the spare owners."""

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
        context = self._context
        route = self._routes.for_slot(slot)
        if route is None:
            return False  # The slot is migrating, or has no owners yet.
        if deadline < context.now + self.response_timeout:
            return False  # Only the slow path has a timer for the deadline.
        if route.is_owner and slot not in context.replica.synced:
            return False  # The local version clock may lag behind acknowledged writes.

        # The version must exceed that of every acknowledged write, so we first read the clocks of
        # as many owners as it takes to acknowledge one.
        clocks_needed = _acks_needed(route, consistency_one)
        clocks_possible = len(route.others)
        if clocks_possible < clocks_needed:
            return False  # Too few owners are up.

        since = int(context.now * 1000.0)
        write = FastPathWrite(
            slot,
            name,
            entry,
            since,
            deadline,
            consistency_one,
            route,
            clocks_needed,
            clocks_possible,
        )
        self._waiting[number] = write
        if clocks_needed == 0:
            self._write(number, write, route)  # Our own replica, and so our own clock, suffices.
        else:
            first_owners, write.spare = route.split(clocks_needed, context.outstanding_counts)
            self._ask_for_clocks(number, first_owners)
        return True

    def _ask_for_clocks(self, number: int, owners: ReplicaSet) -> None:
        for owner in owners:
            batch = self.unsent.get(owner) or self._new_batch(owner)
            batch.clocks.append(number)

    def _ask_spare_owners(self, number: int, write: FastPathWrite) -> None:
        if self._routes.for_slot(write.slot) is write.route:
            spare = write.spare
            write.spare = ()
            self._ask_for_clocks(number, spare)
        else:  # Clocks that were read from different replica sets don't add up to a quorum.
            self._give_up(number, write)

    def _start_timers(self, batch: InFlightBatch) -> None:
        self._in_flight.append(batch)
        if batch.clocks:
            hedge_at = batch.sent + max(HEDGE_DELAY, LATE_FACTOR * self._latency)
            self._hedges.append((hedge_at, batch))

    def clock_received(
        self, numbers: list[int], response: AnyRingResponse | None, revision: int
    ) -> None:
        """Count one owner's clock for these writes, and send those that have read enough clocks."""
        # The core has already advanced our clock to the owner's, so all that is left is to count
        # the response. It doesn't count if the owner uses a different ring revision or one of its
        # replicas is out of sync, because its clock may then lag behind acknowledged writes.
        is_clock_usable = (
            isinstance(response, MultiWriteResponse)
            and response.code == ReplicaCode.OK
            and response.revision == revision
        )

        waiting = self._waiting
        slot_revisions = self._context.replica.ring.positions  # When each slot last changed.
        for number in numbers:
            write = waiting.get(number)
            if write is None or write.has_version:
                continue  # It has left the fast path, or got its clocks from other owners.
            write.clocks_possible -= 1
            if is_clock_usable:
                write.clocks_needed -= 1

            if write.clocks_needed == 0:
                route = self._routes.for_slot(write.slot)
                if route is None or slot_revisions[write.slot] > revision:
                    self._give_up(number, write)  # These were the clocks of former owners.
                else:
                    self._write(number, write, route)
            elif write.clocks_possible < write.clocks_needed:
                self._give_up(number, write)  # Too few owners are left to complete the quorum.
            elif write.spare and not is_clock_usable:
                self._ask_spare_owners(number, write)
            else:
                pass  # Enough owners have been asked, so wait for their clocks.

    def _write(self, number: int, write: FastPathWrite, route: SlotRoute) -> None:
        """Choose the version and send the entry to all owners."""
        context = self._context
        write.acks_needed = _acks_needed(route, write.consistency_one)
        write.acks_possible = len(route.others)
        if write.acks_possible < write.acks_needed:
            self._give_up(number, write)  # An owner went down while we were reading the clocks.
            return

        # Our clock has passed those that we have read, so this exceeds every acknowledged version.
        version = version_bytes(context.stamps.next(context.now), context.writer)
        entry = version + write.entry[VERSION_SIZE:]
        if route.is_owner:
            rejection = context.replica.vote(write.slot, write.name, entry, context.now)
            # A newer version is no obstacle, because it merely supersedes this write.
            if rejection is not None and rejection.code != ReplicaCode.NEWER_VERSION:
                # Nobody has seen this version, so the slow path is free to choose another one.
                self._give_up(number, write)
                return

        # From here on, the version is final, even if the write falls back to the slow path.
        write.entry = entry
        write.has_version = True
        write.since = int(context.now * 1000.0)
        write.spare = ()  # No more clocks are needed.

        item = (write.slot, write.name, entry)
        size = len(write.name) + len(entry)
        for owner in route.others:
            batch = self.unsent.get(owner) or self._new_batch(owner)
            batch.numbers.append(number)
            batch.items.append(item)
            batch.size += size
        if write.acks_needed == 0:
            self._done(number, write)  # The local replica suffices, so we don't wait for the rest.

    def _done(self, number: int, write: FastPathWrite) -> None:
        del self._waiting[number]
        self._context.complete(number, version_to_int(version_of(write.entry)))

    def _size(self, item: tuple[int, bytes, bytes]) -> int:
        _, name, entry = item
        return len(name) + len(entry)

    def _request(
        self,
        owner: ReplicaOwner,
        revision: int,
        stamp: int,
        items: tuple[Any, ...],
        full_reads: int,
    ) -> RingRequest:
        return MultiWriteRequest(owner.boot, revision, stamp, items)

    def on_response(
        self, numbers: list[int], response: AnyRingResponse | None, revision: int, now: float
    ) -> None:
        """Count one owner's acknowledgments, and complete the writes that are fully acknowledged.

        A response from an owner that already stores a newer version also counts as an
        acknowledgment, because that version must come from a concurrent write.
        """
        waiting = self._waiting
        ring = self._context.replica.ring
        acks: MultiWriteResponse | None = None
        if isinstance(response, MultiWriteResponse) and len(response.codes) == len(numbers):
            acks = response  # Anything without a code for each write counts as a failed request.

        for index, number in enumerate(numbers):
            write = waiting.get(number)
            if write is None:
                continue  # It has finished, been cancelled or moved to the slow path.
            write.acks_possible -= 1

            if acks is None or acks.revision < ring.resets[write.slot]:
                # The request has failed, or the owner hasn't seen the slot's reset yet and will
                # discard what it has stored. Carry on if the other owners can form the quorum.
                if write.acks_possible < write.acks_needed:
                    self._give_up(number, write)
            elif acks.codes[index] & ~ReplicaCode.NEWER_VERSION:
                if acks.codes[index] != ReplicaCode.REJECTED:
                    self._give_up(number, write)  # Only the slow path handles the other flags.
                elif write.acks_possible < write.acks_needed:
                    self._give_up(number, write, is_overtaken=True)
            elif ring.positions[write.slot] > revision:
                self._give_up(number, write)  # The slot has changed since we sent the request.
            else:
                write.acks_needed -= 1
                if write.acks_needed == 0:
                    self._done(number, write)

    def _give_up(self, number: int, write: FastPathWrite, *, is_overtaken: bool = False) -> None:
        """Fall back to the slow path, ignoring any further fast path responses."""
        del self._waiting[number]
        now_ms = int(self._context.now * 1000.0)
        # Converting there and back deducts the time spent on the fast path from the TTL.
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
        if is_overtaken:
            self._context.pass_to_coordinator(put, put.entry)
        else:
            self._context.start(put)

    @property
    def deadline(self) -> float:
        late_at = super().deadline if self._in_flight else inf
        while self._hedges:
            hedge_at, batch = self._hedges[0]
            if batch.clocks:
                return min(hedge_at, late_at)
            self._hedges.popleft()  # Its response has arrived.
        return late_at

    def wake(self, now: float) -> None:
        """Hedge the slow clock requests, and move all overdue writes to the slow path."""
        self._hedge(now)
        for batch in self._overdue(now):
            for number in batch.numbers:
                if number in self._waiting:
                    self._give_up(number, self._waiting[number])
            for number in batch.clocks:
                # A write that has a version has got its clocks from other owners.
                write = self._waiting.get(number)
                if write is not None and not write.has_version:
                    self._give_up(number, write)

    def _hedge(self, now: float) -> None:
        while self._hedges:
            hedge_at, batch = self._hedges[0]
            if hedge_at > now:
                return
            self._hedges.popleft()
            for number in batch.clocks:
                write = self._waiting.get(number)
                if write is not None and write.spare:
                    self._ask_spare_owners(number, write)


def _acks_needed(route: SlotRoute, consistency_one: bool) -> int:
    """Return how many of the other owners must acknowledge a write."""
    if not consistency_one:
        return route.needed
    return 0 if route.is_owner else 1


def page_ranges(sizes: list[int]) -> Iterator[tuple[int, int]]:
    """Yield the bounds of each page, limiting both the item count and the total size."""
    start = 0
    page_size = 0
    for index, item_size in enumerate(sizes):
        count = index - start
        is_full = count == limits.KV_BATCH_MAX or page_size + item_size > limits.KV_PAGE_BYTES
        if is_full and count > 0:  # An oversized item gets a page to itself.
            yield start, index
            start = index
            page_size = 0
        page_size += item_size
    yield start, len(sizes)
