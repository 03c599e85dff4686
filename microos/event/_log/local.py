"""The event log on a member: publishing, reading and disk space management.

    publish ─▶ Raft log ─▶ `EventStateMachine` on every member ─▶ read
                             open chunk, newest chunks           from memory
                             older chunks                        from files, else from other members

`chunk_store.py` stores this node's closed chunks, `replication.py` fetches missing chunks from
other nodes, and `event/_retention/` decides what remains of those that have expired.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf

import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder, encode
from microos._base.telemetry.log_record import log_event
from microos._base.timing.clock import next_second
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.retention import WAIT_MAX
from microos._kernel.kernel import Kernel
from microos._kernel.membership.ring_membership import advert_of
from microos.errors import MicroosError, UnavailableError
from microos.event._log.chunk import EventChunk, EventFilter, decode_chunk
from microos.event._log.chunk_store import ChunkStore
from microos.event._log.closed import ClosedChunk
from microos.event._log.commands import DiscardChunks, ExpireEvents
from microos.event._log.loss_report import describe_chunk
from microos.event._log.notifications import (
    ChunkExpired,
    ChunkRemoved,
    PublishingPaused,
    PublishingResumed,
)
from microos.event._log.publisher import EventPublisher
from microos.event._log.remote import RemoteLog
from microos.event._log.replication import ChunkReplication
from microos.event._log.state_machine import CHUNKS_PER_RETENTION, EventStateMachine
from microos.event._record import StoredEvent
from microos.event._store import GAP, GAP_ADVICE, READ, EventPage, LogStatus, ReadEventsRequest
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

        # Chunks that have expired.
        self._reads_wait_until: float | None = None
        self._pinned: dict[str, EventChunk] = {}
        """The removed chunks that a backup may need, and that have no file."""
        self._has_old_files = False
        """Whether the files of expired chunks may still be on disk."""
        self._epoch = 0
        """The epoch in which the state machine last changed."""
        self._may_report_early_removal_at = -inf
        self._has_old_entries = False
        """Whether the Raft log's files may still hold expired events."""
        self._may_erase_at = self._clock.now()
        expire = partial(ExpireEvents, spares_needed=True)
        self._timer = kernel.add_retention_timer(self.state_machine, expire)

        kernel.state_machines.register(self.state_machine, self._on_event, members_only=True)
        kernel.calls.serve(READ, self._serve_read, while_draining=True)
        if self.state_machine.keeps_files:
            kernel.state_machines.on_snapshot(self.chunk_store.save)
            kernel.tasks.on_start(self._manage_disk_space)

    def _on_event(self, event: object) -> None:
        state = self.state_machine
        if isinstance(event, StateMachineRestored):
            self._replication.wake()
            # The files of a state that a backup has replaced must go. Those of a snapshot from the
            # leader stay until the next snapshot, because ours on disk may still refer to them.
            group = self._kernel.log.member_group
            epoch = 0 if group is None else group.state_machines.epoch
            self._has_old_files |= not self._kernel.log.is_local or 0 < self._epoch < epoch
        # Don't report Raft log entries replayed during startup, because a previous leader has
        # already reported them. What expires after downtime is news, although we aren't ready yet.
        is_news = self._kernel.members.health.phase == "ready" or self._timer.is_up_to_date
        should_report = self._kernel.log.leads() and is_news
        if isinstance(event, ChunkRemoved):
            file = event.closed.file
            must_pin = self.chunk_store.pins and (state.is_unsaved(file) or not state.keeps_files)
            if must_pin and (chunk := state.chunk_in_memory(event.closed)):
                self._pinned[file] = chunk
            state.evict(file)
            self._loaded.pop(file, None)
            self._has_old_files = True
            self._has_old_entries |= event.is_too_old
        elif isinstance(event, ChunkExpired) and event.is_early and should_report:
            self._report_early_removal()
        elif isinstance(event, PublishingPaused | PublishingResumed) and should_report:
            self._kernel.runtime.observe("event", event)
        if self._reads_wait_until is not None and self._is_thinned(state.expired):
            self._reads_wait_until = None
        if (group := self._kernel.log.member_group) is not None:
            self._epoch = group.state_machines.epoch
        self._timer.applied()
        self._changed.pulse()

    def _report_early_removal(self) -> None:
        """Warn that the log has run out of chunks before reaching its retention size."""
        # Rejecting large sizes doesn't rule this out. The cluster may still have one from format 5
        # or earlier, and a chunk with many topics is closed before it is full.
        if self._clock.now() >= self._may_report_early_removal_at:
            self._may_report_early_removal_at = self._clock.now() + EARLY_REMOVAL_REPORT_INTERVAL
            log_event(
                self._kernel.telemetry.emit,
                "warning",
                "event.removed_early",
                advice="use fewer topics, lower the retention size, or move events to Kafka",
            )

    # Reading.

    async def end(self) -> int:
        """See `EventStore`."""
        return self.state_machine.last if self._kernel.log.is_local else await self._remote.end()

    async def status(self) -> LogStatus:
        """See `EventStore`."""
        if not self._kernel.log.is_local:
            return await self._remote.status()
        clock = self.state_machine.clock
        downtimes = () if clock is None else clock.wall_downtimes()
        return LogStatus(dict(self.state_machine.shares), downtimes)

    async def read(self, after: int, event_filter: EventFilter, *, until: float) -> EventPage:
        """See `EventStore`."""
        page = await self._read_locally(after, event_filter, until)
        return page or await self._remote.read(after, event_filter, until=until)

    async def _read_locally(
        self, after: int, event_filter: EventFilter, until: float
    ) -> EventPage | None:
        """Like `read`, but return None if this node doesn't store the log."""
        await self._wait_until_removed(after)
        if after < self.state_machine.last or self._clock.now() >= until:
            # Yield to the scheduler explicitly, because this path may skip the wait below.
            await trio.lowlevel.checkpoint()
        while self._kernel.log.is_local:  # This node may become an observer at any time.
            if after < self.state_machine.last:
                page = await self._next_page(after, event_filter)
                if page.has_news or self._clock.now() >= until:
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

        # Ask for this last, because events may also be removed during the scan.
        state = self.state_machine
        missed = state.missed(event_filter.patterns, after, event_filter.since)
        return EventPage(tuple(events), position, evicted, state.expired, missed=missed)

    async def _wait_until_removed(self, after: int) -> None:
        """Let a read wait briefly for the removal of the expired events that it would return."""
        await self._timer.wait_until_removed()
        state = self.state_machine
        end = state.expired
        if after >= end or self._is_thinned(end) or not self._kernel.log.has_leader:
            return
        if self._reads_wait_until is None:  # If the leader is slow, only the first reads wait.
            self._reads_wait_until = self._clock.now() + WAIT_MAX
        with self._clock.timeout_at(self._reads_wait_until):
            while not self._is_thinned(end):
                await self._changed.wait()

    def _is_thinned(self, position: int) -> bool:
        return self.state_machine.thinned is None or self.state_machine.thinned >= position

    async def search(
        self, event_filter: EventFilter, *, limit: int, offset: int = 0, reverse: bool = False
    ) -> EventPage:
        """See `EventStore`."""
        if not self._kernel.log.is_local:
            return await self._remote.search(
                event_filter, limit=limit, offset=offset, reverse=reverse
            )
        await self._wait_until_removed(0 if limit else self.state_machine.last)
        end = self.state_machine.last
        if not limit:  # This is how `RemoteLog.end` asks for the end.
            state = self.state_machine
            return EventPage(
                (),
                end,
                expired=state.expired,
                provenance=state.provenance,
                forgotten=state.forgotten,
                periods=state.periods,
                jumps=state.jumps,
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
        candidates = deque(self._chunks(event_filter, start, reverse=reverse))
        while candidates:
            candidate = candidates.popleft()
            chunk = None
            # A descriptor lists its chunk's topics, which may save loading the file.
            if any(map(event_filter.matches_topic, candidate.topics)):
                chunk = await self.load(candidate)
                if chunk is None:
                    assert isinstance(candidate, ClosedChunk)
                    if not self.state_machine.has(candidate):
                        # It has just been thinned, and what remains of it is in another chunk. That
                        # may also have events which we have seen, so go on from this one's edge.
                        edges = min(start, candidate.last + 1), max(start, candidate.first - 1)
                        start = edges[0] if reverse else edges[1]
                        candidates = deque(self._chunks(event_filter, start, reverse=reverse))
                        continue
                    self.raise_unless_evicted(candidate)
                    evicted += 1
            if chunk is None:
                if candidates:  # Skipping thousands of chunks would otherwise block the loop.
                    await trio.lowlevel.checkpoint()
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
            if reverse and each.first >= after:
                continue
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
        elif not self._kernel.log.is_local:
            page = None
        elif request.asks_for_status:
            page = EventPage((), 0, status=await self.status())
        else:
            page = await self.search(
                event_filter, limit=request.limit, offset=request.offset, reverse=request.reverse
            )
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
        chunk = (
            self.state_machine.chunk_in_memory(closed)
            or self._loaded.pop(closed.file, None)
            or self._pinned.get(closed.file)
        )
        if chunk is None:
            data = await self.chunk_store.read(closed) or await self._replication.fetch(closed)
            if data is None:
                return None
            chunk = decode_chunk(data)
        if self.state_machine.has(closed):
            self._loaded[closed.file] = chunk
        if len(self._loaded) > CHUNK_CACHE_SIZE:
            del self._loaded[next(iter(self._loaded))]
        return chunk

    async def load_or_raise(self, closed: ClosedChunk) -> EventChunk | None:
        """Like `load`, but follow it with `raise_unless_evicted`."""
        chunk = await self.load(closed)
        if chunk is None:
            self.raise_unless_evicted(closed)
        return chunk

    @contextmanager
    def pin(self) -> Iterator[None]:
        """Let `load` find the chunks that are removed during the block.

        A backup needs the events as of its log index. Their replacements wouldn't do, because those
        lack what has been handled since, and the backup's offsets are older.
        """
        self.chunk_store.pins += 1
        try:
            yield
        finally:
            self.chunk_store.pins -= 1
            if not self.chunk_store.pins:
                self._pinned.clear()
                self._has_old_files = True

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
                f"no reachable node can read the events in {closed.file}; {GAP_ADVICE}",
                reason=GAP,
                last=closed.last,  # A reader that can do without them goes on from here.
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
        lost = [closed for closed in lost if self.state_machine.has(closed)]
        for begin in range(0, len(lost), limits.EVENT_CHUNKS_MAX):
            batch = lost[begin : begin + limits.EVENT_CHUNKS_MAX]
            command = DiscardChunks(
                tuple(closed.first for closed in batch), tuple(closed.digest for closed in batch)
            )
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
            except MicroosError, OSError:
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
        if self._has_old_files or self.state_machine.is_paused:
            self._has_old_files = False  # Clear it first, because more may expire meanwhile.
            await self.chunk_store.remove_old()

    def _erase_old_entries(self) -> None:
        # An event also sits in the Raft log entry that published it, and maybe in a snapshot. A
        # busy cluster replaces those within minutes, but a quiet one would keep them for years.
        group = self._kernel.log.member_group
        is_due = self._has_old_entries and self._clock.now() >= self._may_erase_at
        is_due &= self._is_thinned(self.state_machine.expired)  # Otherwise, more is about to go.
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
