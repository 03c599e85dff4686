"""The event log on a member: publishing, reading and disk space management.

    publish ─▶ Raft log ─▶ `EventStateMachine` on every member ─▶ read
                             open chunk, newest chunks           from memory
                             older chunks                        from files, else from other members

`chunk_store.py` stores this node's closed chunks, and `replication.py` fetches missing chunks
from other nodes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from math import inf

import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder, encode
from microos._base.telemetry.log_record import log_event
from microos._base.timing.clock import next_second
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel
from microos._kernel.membership.ring_membership import advert_of
from microos.errors import MicroosError, UnavailableError
from microos.event._log.chunk import EventChunk, EventFilter, decode_chunk
from microos.event._log.chunk_store import ChunkStore
from microos.event._log.loss_report import describe_chunk
from microos.event._log.publisher import EventPublisher
from microos.event._log.remote import RemoteLog
from microos.event._log.replication import ChunkReplication
from microos.event._log.state_machine import (
    CHUNKS_PER_RETENTION,
    ChunkRemoved,
    ClosedChunk,
    DiscardChunks,
    EventStateMachine,
    ExpireEvents,
    PublishingPaused,
    PublishingResumed,
)
from microos.event._record import StoredEvent
from microos.event._store import GAP, GAP_ADVICE, READ, EventPage, ReadEventsRequest
from microos.gossip.members import listed_members
from microos.raft.composite import StateMachineRestored
from microos.raft.quorum import failure_tolerance

DISK_RESERVE = 256 * limits.MIB
DISK_RESERVE_FRACTION = 0.125
"""A disk is low on space while less than `DISK_RESERVE` and less than this fraction is free."""

DISK_POLL_INTERVAL = 1.0
"""Seconds between checks of the free disk space while events are arriving."""

DISK_POLL_INTERVAL_LOW = 2.0
"""Seconds between checks of the free disk space while it is low, or publishing is paused."""

DISK_POLL_INTERVAL_IDLE = 10.0
"""Seconds after which the disk is checked without any events, because others may be filling it."""

ERASE_INTERVAL = 60.0
"""The minimum number of seconds between two snapshots that are taken to erase expired events."""

CHUNK_CACHE_SIZE = 8
"""The maximum number of decoded chunks that are cached for readers."""

_decode_request: Decoder[ReadEventsRequest] = Decoder(ReadEventsRequest)

EARLY_REMOVAL_REPORT_INTERVAL = 600.0
"""Seconds between warnings that the log holds less than its retention policy asks for."""


def disk_reserve(size: float) -> float:
    """Return the bytes that events should leave free on a disk of `size` bytes."""
    return min(DISK_RESERVE, size * DISK_RESERVE_FRACTION)


class _SearchResults:
    """Collects one page of a search from the batches of a scan."""

    def __init__(self, *, limit: int, offset: int) -> None:
        self.events: list[StoredEvent] = []
        self.is_full = False
        self._limit = limit
        self._to_skip = offset
        self._size = 0

    def take(self, batch: Iterator[StoredEvent]) -> bool:
        """Add matching events, and return whether the page is full."""
        for event in batch:
            if self._to_skip:
                self._to_skip -= 1
                continue
            self.events.append(event)
            self._size += len(event.record)
            # The page may have to fit in a response, including the event that crosses the limit.
            if len(self.events) >= self._limit or self._size >= limits.RPC_BODY_MAX // 2:
                self.is_full = True
                break
        return self.is_full


class EventLog:
    """The `EventStore` of a member, backed by the Raft log."""

    def __init__(self, kernel: Kernel, publisher: EventPublisher) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self.state_machine = EventStateMachine()
        # Files are only worth writing if the disk outlasts this node, for a restart or a sibling
        # worker.
        self.state_machine.keeps_files = (
            kernel.settings.data_dir is not None or kernel.runtime.is_shared
        )
        self._changed = ResettableEvent()
        """Pulsed whenever the state machine reports a change."""

        # Closed chunks.
        self.chunk_store = ChunkStore(kernel.runtime.disk, self.state_machine)
        self._replication = ChunkReplication(kernel, self.state_machine, self.chunk_store)
        self._loaded: dict[str, EventChunk] = {}
        """An LRU cache of decoded chunks by file name, with the most recently used one last."""

        self._publisher = publisher
        self._remote = RemoteLog(kernel)
        """The store to read from while this node is an observer."""

        # Chunks that the retention policy has removed.
        self._expiry_callbacks: list[Callable[[EventChunk], Awaitable[None]]] = []
        """The callbacks that `on_expired` has registered."""
        self._expiry_lock = trio.Lock()
        """Ensures that expired chunks are loaded one at a time, to bound memory use."""
        self._has_old_files = False
        """Whether the files of expired chunks may still be on disk."""
        self._may_report_early_removal_at = -inf
        self._has_old_entries = False
        """Whether the Raft log's files may still hold expired events."""
        self._may_erase_at = self._clock.now()
        self._timer = kernel.add_retention_timer(self.state_machine, ExpireEvents)

        kernel.state_machines.register(self.state_machine, self._on_event, members_only=True)
        kernel.calls.serve(READ, self._serve_read, while_draining=True)
        if self.state_machine.keeps_files:
            kernel.state_machines.on_snapshot(self.chunk_store.save)
            kernel.tasks.on_start(self._manage_disk_space)

    def on_expired(self, callback: Callable[[EventChunk], Awaitable[None]]) -> None:
        """Call `callback` on the leader with each chunk that the retention policy removes."""
        self._expiry_callbacks.append(callback)

    def _on_event(self, event: object) -> None:
        if isinstance(event, StateMachineRestored):
            self._replication.wake()
            self._has_old_files |= not self._kernel.log.is_local
        # Don't report Raft log entries replayed during startup, because a previous leader has
        # already reported them. What expires after downtime is news, although we aren't ready yet.
        is_news = self._kernel.members.health.phase == "ready" or self._timer.is_up_to_date
        should_report = self._kernel.log.leads() and is_news
        if isinstance(event, ChunkRemoved):
            if should_report:
                # Take the chunk before it is evicted, because there may be no file to load.
                chunk = self.state_machine.chunk_in_memory(event.closed)
                self._kernel.tasks.spawn(partial(self._run_expiry_callbacks, chunk or event.closed))
                if event.is_early:
                    self._report_early_removal()
            self.state_machine.evict(event.closed.file)
            self._loaded.pop(event.closed.file, None)
            self._has_old_files = True
            self._has_old_entries |= event.is_too_old
        elif isinstance(event, PublishingPaused | PublishingResumed) and should_report:
            self._kernel.runtime.observe("event", event)
        self._timer.applied()
        self._changed.pulse()

    def _report_early_removal(self) -> None:
        """Warn that the log has run out of chunks before reaching its retention size."""
        # Rejecting large sizes doesn't rule this out. The cluster may still have one from version
        # 0.6, and a chunk with many topics is closed before it is full.
        if self._clock.now() >= self._may_report_early_removal_at:
            self._may_report_early_removal_at = self._clock.now() + EARLY_REMOVAL_REPORT_INTERVAL
            log_event(
                self._kernel.telemetry.emit,
                "warning",
                "event.removed_early",
                advice="use fewer topics, lower the retention size, or move events to Kafka",
            )

    async def _run_expiry_callbacks(self, removed: ClosedChunk | EventChunk) -> None:
        async with self._expiry_lock:
            chunk = await self.load(removed)
            if chunk is not None:
                for callback in self._expiry_callbacks:
                    await callback(chunk)

    # Reading.

    async def end(self) -> int:
        """See `EventStore`."""
        return self.state_machine.last if self._kernel.log.is_local else await self._remote.end()

    async def read(self, after: int, event_filter: EventFilter, *, until: float) -> EventPage:
        """See `EventStore`."""
        page = await self._read_locally(after, event_filter, until)
        return page or await self._remote.read(after, event_filter, until=until)

    async def _read_locally(
        self, after: int, event_filter: EventFilter, until: float
    ) -> EventPage | None:
        """Like `read`, but return None if this node doesn't store the log."""
        await self._timer.wait_until_removed()
        if after < self.state_machine.last or self._clock.now() >= until:
            # Yield to the scheduler explicitly, because this path may skip the wait below.
            await trio.lowlevel.checkpoint()
        while self._kernel.log.is_local:  # This node may become an observer at any time.
            if after < self.state_machine.last:
                page = await self._next_page(after, event_filter)
                if page.has_news(after) or self._clock.now() >= until:
                    return page
                after = page.position
            elif self._clock.now() < until:
                with self._clock.timeout_at(until):
                    await self._changed.wait()
            else:
                return EventPage((), after)
        return None

    async def _next_page(self, after: int, event_filter: EventFilter) -> EventPage:
        """Return the next page of matching events, which may be empty."""
        # Note the end first. Events may be appended during the scan, and an empty page must not
        # claim to cover events that the scan hasn't seen.
        end = self.state_machine.last
        events: list[StoredEvent] = []

        def take(part: Iterator[StoredEvent]) -> bool:
            events.extend(part)
            return bool(events)

        evicted = await self._scan(event_filter, after, take)
        position = events[-1].position if events else max(after, end)
        return EventPage(tuple(events), position, evicted, self.state_machine.expired)

    async def search(
        self, event_filter: EventFilter, *, limit: int, offset: int = 0, reverse: bool = False
    ) -> EventPage:
        """See `EventStore`."""
        if not self._kernel.log.is_local:
            return await self._remote.search(
                event_filter, limit=limit, offset=offset, reverse=reverse
            )
        await self._timer.wait_until_removed()
        end = self.state_machine.last
        if not limit:  # This is how `RemoteLog.end` asks for the end.
            state = self.state_machine
            return EventPage(
                (),
                end,
                expired=state.expired,
                provenance=state.provenance,
                forgotten=state.forgotten,
            )
        results = _SearchResults(limit=limit, offset=offset)
        start = end + 1 if reverse else 0
        evicted = await self._scan(event_filter, start, results.take, reverse=reverse)
        position = results.events[-1].position if results.is_full else end
        return EventPage(tuple(results.events), position, evicted)

    async def _scan(
        self,
        event_filter: EventFilter,
        start: int,
        take: Callable[[Iterator[StoredEvent]], bool],
        *,
        reverse: bool = False,
    ) -> int:
        """Scan the log in batches, yielding to other tasks between them.

        Args:
            start: The scan covers the positions above this one, or below it with `reverse`.
            take: Called with the matching events of each batch. Returns True to stop the scan.

        Returns:
            The number of chunks that were skipped because they didn't fit in memory.

        Raises:
            UnavailableError: If the scan reaches a chunk that no node can supply.
        """
        evicted = 0
        # A candidate is either a chunk in memory, or only the descriptor of a closed one.
        for number, candidate in enumerate(self._chunks(event_filter, start, reverse=reverse)):
            # Yield between chunks too. Otherwise, skipping thousands of them would block the loop.
            if number > 0:
                await trio.lowlevel.checkpoint()
            if not any(map(event_filter.matches_topic, candidate.topics)):
                continue  # A descriptor lists its chunk's topics, which saves loading the file.
            chunk = await self.load(candidate)
            if chunk is None:
                assert isinstance(candidate, ClosedChunk)
                if candidate in self.state_machine.closed:  # Otherwise, it has just expired.
                    self.raise_unless_evicted(candidate)
                    evicted += 1
                continue

            indexes = chunk.indexes(start, reverse=reverse)
            for begin in range(0, len(indexes), limits.EVENT_BATCH_SIZE):
                batch = indexes[begin : begin + limits.EVENT_BATCH_SIZE]
                is_done = take(chunk.select(event_filter, batch))
                if is_done:
                    return evicted
                await trio.lowlevel.checkpoint()
        return evicted

    def _chunks(
        self, event_filter: EventFilter, after: int, *, reverse: bool = False
    ) -> list[ClosedChunk | EventChunk]:
        """Return the chunks that may contain matching events, in scan order."""
        # This reference stays valid even if the open chunk is closed during the scan.
        chunks: list[ClosedChunk | EventChunk] = [self.state_machine.open]
        for each in reversed(self.state_machine.closed):
            if not reverse and each.last <= after:
                # Stop early: most readers are near the tail, and there can be thousands of chunks.
                break
            if each.latest / 1e6 >= event_filter.since and each.earliest / 1e6 < event_filter.until:
                chunks.append(each)
        return chunks if reverse else chunks[::-1]

    async def _serve_read(self, call: IncomingCall) -> bytes:
        """Serve a read or search request from a node that has no local event log."""
        request = _decode_request(call.body)
        event_filter = request.event_filter
        if request.after is not None:
            until = self._clock.now() + request.wait
            page = await self._read_locally(request.after, event_filter, until)
        elif self._kernel.log.is_local:
            page = await self.search(
                event_filter, limit=request.limit, offset=request.offset, reverse=request.reverse
            )
        else:
            page = None
        if page is None:
            raise UnavailableError(
                "the event log is not available on this node; try another member"
            )
        return encode(page)

    # Closed chunks.

    async def load(self, closed: ClosedChunk | EventChunk) -> EventChunk | None:
        """Load a chunk from memory, disk or another member. Return None if it is unavailable."""
        if isinstance(closed, EventChunk):
            return closed
        chunk = self.state_machine.chunk_in_memory(closed) or self._loaded.pop(closed.file, None)
        if chunk is None:
            data = await self.chunk_store.read(closed) or await self._replication.fetch(closed)
            if data is None:
                return None
            chunk = decode_chunk(data)
        if closed.last > self.state_machine.expired:
            self._loaded[closed.file] = chunk
        if len(self._loaded) > CHUNK_CACHE_SIZE:
            del self._loaded[next(iter(self._loaded))]
        return chunk

    def raise_unless_evicted(self, closed: ClosedChunk) -> None:
        """Raise `UnavailableError` for a chunk that `load` didn't find, unless that is by design.

        Without any data directory, `limits.EVENTS_IN_MEMORY` is part of the retention policy: only
        the newest chunks are `assigned` to be stored, and the others are meant to be gone.
        """
        members = listed_members(self._kernel.members.all())
        may_be_on_disk = (
            self.state_machine.keeps_files
            or self._kernel.log.is_durable()
            or any(advert_of(member).durable for member in members)
        )
        if may_be_on_disk or closed in self.chunk_store.assigned():
            raise UnavailableError(
                f"no reachable node can read the events in {closed.file}; {GAP_ADVICE}", reason=GAP
            )

    def unavailable(self) -> list[ClosedChunk]:
        """Return the retained chunks that this node has found on no node, oldest first."""
        return self._replication.unavailable()

    @property
    def read_error(self) -> str:
        """Why this node can't read its own copy of an unavailable chunk, or empty."""
        return self._replication.read_error

    async def discard_unavailable(self, timeout: float) -> list[str]:
        """Remove and describe the chunks that a last attempt finds on no node."""
        await self._kernel.log.barrier(timeout=timeout / 2)  # This node mustn't be the one cut off.
        lacking = [each for each in self.state_machine.closed if not self.chunk_store.holds(each)]
        lost = [closed for closed in lacking if await self.load(closed) is None]
        if lost:
            command = DiscardChunks(tuple(closed.first for closed in lost))
            await self._kernel.log.execute(EventStateMachine, command, timeout=timeout / 2)
        descriptions = [describe_chunk(closed) for closed in lost]
        for each in descriptions:
            log_event(self._kernel.telemetry.emit, "warning", "event.events_forgotten", events=each)
        return descriptions

    async def _manage_disk_space(self) -> None:
        """Prevent events from using up the disk space needed for configuration and lock updates.

        Every node announces whether it is low on space, and the leader decides from that when to
        pause publishing. On every node, this task also deletes the files of expired chunks, because
        the next snapshot may not be taken for a long time.
        """
        while True:
            await self._wait_for_disk_check()
            try:
                await self._remove_old_files()
                self._erase_old_entries()
                free, size = await self._kernel.runtime.disk.space()
                self._kernel.members.adverts.set_low_on_space(free < disk_reserve(size))
                if self._kernel.log.leads():
                    await self._pause_or_resume()
            except (MicroosError, OSError):
                self._has_old_files = True  # Retry in the next round.

    async def _wait_for_disk_check(self) -> None:
        """Sleep until the next check: briefly if space is short, and longest if the log is idle."""
        if self.state_machine.is_paused or self._kernel.members.adverts.own.is_low_on_space:
            await self._clock.sleep(DISK_POLL_INTERVAL_LOW)
            return
        with self._clock.timeout_at(next_second(self._clock.now() + DISK_POLL_INTERVAL_IDLE)):
            if not self._has_old_files:  # Expired files must be deleted even if the log is idle.
                await self._changed.wait()
            await self._clock.sleep(DISK_POLL_INTERVAL)

    async def _remove_old_files(self) -> None:
        # Unless the disk is nearly full, keep the files that expiry callbacks are still reading.
        is_due = self._has_old_files and not self._expiry_lock.locked()
        if is_due or self.state_machine.is_paused:
            self._has_old_files = False  # Clear it first, because more may expire meanwhile.
            await self.chunk_store.remove_old()

    def _erase_old_entries(self) -> None:
        # An event also sits in the Raft log entry that published it, and maybe in a snapshot. A
        # busy cluster replaces those within minutes, but a quiet one would keep them for years.
        group = self._kernel.log.member_group
        is_due = self._has_old_entries and self._clock.now() >= self._may_erase_at
        if is_due and group is not None and group.consensus.erase_applied():
            self._has_old_entries = False
            # In a busy log something expires every minute, and a snapshot may be large.
            chunk_age = self.state_machine.retention.seconds / CHUNKS_PER_RETENTION
            self._may_erase_at = self._clock.now() + max(ERASE_INTERVAL, chunk_age)

    async def _pause_or_resume(self) -> None:
        """Pause publishing while the voters that have space aren't a majority.

        The cluster can do without a minority whose disks fill up. If more did, it could commit
        nothing at all, not even the change of retention that would free their space.
        """
        configuration = self._kernel.log.configuration
        group = self._kernel.members.adverts.group()
        low = {node_id for node_id, health in group.items() if health.is_low_on_space}
        with_space = set(configuration.members()) - low
        is_short = bool(low) and failure_tolerance(configuration, with_space) < 0
        if is_short != self.state_machine.is_paused:
            await self._publisher.pause(is_short)
