"""State machine 3: the durable event log.

    publish ─▶ duplicate ID? ─ yes ▶ position of the original
                  │ no
                  └▶ open chunk ─ 1 MiB ▶ closed chunk ─ past the age or size limit ▶ expired

    expired chunk ─ `ThinChunks` ▶ removed, or replaced by the events that a group still needs

The state consists of the open chunk, a descriptor for each closed chunk, and the event IDs seen in
the last ten minutes. The contents of closed chunks are not part of the state. Each node writes them
to files before taking a snapshot (`event/_log/chunk_store.py`), and can rebuild unwritten chunks
from the Raft log.

Positions increase monotonically over the life of the cluster. An event's position is normally the
index of its Raft log entry, plus a random number for each epoch (`provenance.py`). One entry can
contain many events, so the actual position is the greater of that and the previous one plus one.

Only commands make chunks expire, so every node agrees on them. If nobody publishes, the leader
sends `ExpireEvents`, which also accounts for downtime (`_kernel/consensus/retention.py`). An
expired chunk no longer counts toward the log's size or a topic's quota. We can't read it here, so
it is the leader that decides what remains of it (`event/_retention/thinning.py`).

Up to format 6, a chunk was removed as it expired. Those entries must replay as they did, so that
only ends with the first command that has `spares_needed`. All commands that can make a chunk expire
early carry it, because a publisher may be faster than an upgraded leader's first `ExpireEvents`.

The commands are in `commands.py`, and the descriptor of a closed chunk is in `closed.py`.

Threads: node only.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import islice, pairwise
from math import inf
from operator import attrgetter

import msgspec

from microos._base import limits
from microos._base.encoding.hashing import xxh3
from microos._base.types import SessionId
from microos._kernel.consensus.retention import ClockReading, RetentionClock
from microos.errors import ConflictError, LimitError, OverloadedError, RemoteProtocolError
from microos.event._log.chunk import EventChunk, decode_chunk
from microos.event._log.closed import ClosedChunk, describe_part
from microos.event._log.commands import (
    Command,
    CopyEvents,
    CopyOffset,
    DiscardChunks,
    ExpireEvents,
    PausePublishing,
    PolicyCommand,
    PublishEvents,
    PublishResult,
    Result,
    Retention,
    RetentionResult,
    SetRetention,
    SetShare,
    ThinChunks,
)
from microos.event._log.ids import IdWindow, IdWindowSnapshot
from microos.event._log.kept import SHARE_FULL, Share, full_group, share_advice
from microos.event._log.notifications import (
    ChunkExpired,
    ChunkRemoved,
    EventsAppended,
    PublishingPaused,
    PublishingResumed,
    RetentionApplied,
)
from microos.event._log.provenance import (
    PERIODS_MAX,
    RESTORES_MAX,
    EventPeriod,
    Jump,
    Provenance,
    epoch_of,
    event_position,
)
from microos.event._log.removed import Removal, RemovedTopics
from microos.event._record import EventRecord, StoredEvent, decode_record, is_redelivery, key_hash
from microos.event._topic import is_broker_topic
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine

NUMBER = 3

CHUNK_BYTES = 1 * limits.MIB
"""A chunk is closed once it reaches this size."""

RETENTION_BYTES_MAX = limits.EVENT_CHUNKS_MAX * CHUNK_BYTES

CHUNK_TOPICS = 256
"""The maximum number of topics per chunk, since a chunk's descriptor lists all of its topics."""

CHUNKS_PER_RETENTION = 24
"""A chunk spans at most the retention period divided by this number."""

SECOND = 1_000_000
"""One second of log time, which is counted in microseconds."""

UNTHINNED_MAX = 2 * limits.EVENT_CHUNKS_MAX
"""How many expired chunks may wait for the leader. After downtime, all expire at once."""

_last_of = attrgetter("last")


class _EventLogSnapshot(msgspec.Struct, frozen=True, array_like=True):
    last: int = 0
    retention: Retention = Retention()
    closed: tuple[ClosedChunk, ...] = ()
    open: bytes = b""
    began: int = 0
    times: tuple[int, int] = (0, 0)
    topics: dict[str, int] = {}
    ids: IdWindowSnapshot = IdWindowSnapshot()
    is_paused: bool = False
    expired: int = 0
    copy_offsets: dict[str, CopyOffset] = {}
    provenance: Provenance = Provenance()
    forgotten: int = 0
    clock: RetentionClock | None = None
    appended_at: int = 0
    before_downtime: tuple[int, int] = (0, 0)
    thinned: int | None = None
    generation: int = 0
    shares: dict[str, Share] = {}
    removed: RemovedTopics = msgspec.field(default_factory=RemovedTopics)
    periods: tuple[EventPeriod, ...] = ()
    period_term: tuple[int, int] = (0, 0)
    jumps: tuple[Jump, ...] = ()


class EventStateMachine(TypedStateMachine[Command, Result, _EventLogSnapshot]):
    """The replicated state machine that stores the cluster's durable events."""

    number = NUMBER
    name = "events"

    def __init__(self) -> None:
        self.keeps_files = False
        """Whether closed chunks are stored on disk. If not, only the newest ones are retained."""
        self.recent: dict[str, EventChunk] = {}
        """The closed chunks that are in memory, by file name."""
        self._recent_size = 0
        self._unsaved: dict[str, bytes] = {}
        """The contents of the chunk files that haven't been written to disk yet."""
        self.discarded: set[str] = set()
        """The files that an operator has given up, until this node has set them aside."""
        self.load(_EventLogSnapshot())

    def load(self, state: _EventLogSnapshot) -> None:
        """Replace the replicated state with that of a snapshot."""
        self.last = state.last
        """The position of the newest event ever published, or 0 if there hasn't been one."""
        self.retention = state.retention
        self.closed = deque(state.closed)
        """The closed chunks, oldest first. Those up to `expired` may have holes."""
        self._expired_count = bisect_right(state.closed, state.expired, key=_last_of)
        self.open = decode_chunk(state.open) if state.open else EventChunk()
        self._started_at = state.began
        """When the open chunk's first event was appended, in microseconds on `clock`."""
        self.clock = state.clock
        """Measures the age of the chunks. Until it exists, log time does."""
        self._appended_at = state.appended_at
        """When the last event was appended, if there is a clock."""
        self._before_downtime = state.before_downtime
        """`last` and `_appended_at` as they were when the clock last stopped."""
        self._times = state.times
        """The open chunk's lowest and highest event timestamps, in microseconds of Unix time."""
        self._topics = dict(state.topics)
        """The total size in bytes of each topic's events in the open chunk."""
        self._size = sum(closed.size for closed in state.closed[self._expired_count :])
        """The total size in bytes of the closed chunks that haven't expired."""
        self._closed_topics: Counter[str] = Counter()
        """The same, broken down by topic."""
        for closed in state.closed[self._expired_count :]:
            self._closed_topics.update(closed.topics)
        self._ids = IdWindow(state.ids)
        self.is_paused = state.is_paused
        """Whether new events are rejected because most voters' disks are nearly full."""
        self.expired = state.expired
        """The position of the newest event that has expired, whether or not it is kept."""
        self.thinned = state.thinned
        """How far the leader has looked at the expired chunks, or None under format 6's rule."""
        self.generation = state.generation
        """Counts the chunks that have replaced others."""
        self.shares = dict(state.shares)
        """The shares that are at least half full, by group."""
        self._full_shares = {name: each for name, each in self.shares.items() if each.is_full}
        self._removed = state.removed
        self.periods = state.periods
        """The latest periods, oldest first. The events of format 6 and earlier belong to none."""
        self._period_term = state.period_term
        """The epoch and the term of the last one."""
        self.jumps = state.jumps
        """The latest ones, oldest first. An epoch that began in format 6 or earlier has none."""
        self._copy_offsets = dict(state.copy_offsets)
        """By peering. They outlive it, so that adding it again copies no event twice."""
        self.provenance = state.provenance
        self.forgotten = state.forgotten
        """The position of the newest event whose loss an operator has accepted."""

        # The chunks in memory aren't part of the snapshot, so drop those that it no longer lists.
        files = {closed.file for closed in self.closed}
        for file in [file for file in self.recent if file not in files]:
            self.evict(file)
        self._unsaved = {file: data for file, data in self._unsaved.items() if file in files}

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> Result:
        """Apply one command. Cost: O(events published), plus O(chunk size) to close a chunk."""
        if self.clock is not None:
            knew_downtime = self.clock.knows_downtime
            self.clock.advance(stamp)
            if knew_downtime and not self.clock.knows_downtime:
                self._before_downtime = (self.last, self._appended_at)
        if self.thinned is None and isinstance(command, PolicyCommand) and command.spares_needed:
            self._start_sparing()
        try:
            match command:
                case PublishEvents():
                    return self._publish(command, stamp, events)
                case CopyEvents():
                    return self._copy(command, stamp, events)
                case SetRetention():
                    self.retention = self.retention._changed(command)
                    events.append(RetentionApplied())
                case ExpireEvents(reading):
                    self._expire(reading, stamp)
                    events.append(RetentionApplied())
                case ThinChunks():
                    self._thin(command, stamp, events)
                case SetShare():
                    self._set_share(command)
                case DiscardChunks(firsts, digests):
                    chosen = set(firsts)
                    if digests:
                        known = set(digests)
                        chosen &= {each.first for each in self.closed if each.digest in known}
                    events.extend(map(ChunkRemoved, self.discard(chosen)))
                case PausePublishing(is_paused) if is_paused != self.is_paused:
                    events.append(PublishingPaused() if is_paused else PublishingResumed())
                    self.is_paused = is_paused
            return RetentionResult(self.retention)
        finally:
            self._expire_chunks(stamp, events)  # Retention applies even to a rejected command.

    def _start_sparing(self) -> None:
        self.thinned = self.expired
        self._removed.others = self._removed_by_format_6()

    def _removed_by_format_6(self) -> Removal:
        # Nobody has noted their timestamps, but they precede those of the events that are left.
        if self.closed or len(self.open):
            earliest = self.closed[0].earliest if self.closed else self._times[0]
            return Removal(self.expired, earliest - 1)
        return Removal(self.expired, self._times[1])

    def ensure_clock(self, stamp: CommandStamp) -> RetentionClock:
        """Return the clock, after letting it take over from log time at `stamp` if need be."""
        if self.clock is None:
            self.clock = RetentionClock.start(stamp.time / SECOND, stamp)
            self._appended_at = self._now(stamp)  # Nobody has noted it, so assume the latest time.
        return self.clock

    def _record(self, reading: ClockReading, stamp: CommandStamp) -> None:
        self.ensure_clock(stamp).record(reading)

    def _expire(self, reading: ClockReading, stamp: CommandStamp) -> None:
        """Set the clock, and close the open chunk if it is old, so that it can be removed."""
        is_after_downtime = self.clock is not None and not self.clock.knows_downtime
        self._record(reading, stamp)
        self._ids.expire(stamp.time)
        if not self._is_open_chunk_old(stamp):
            return

        # After downtime, a publisher may have been faster than this command. Its event must neither
        # be removed with the month-old ones in the same chunk, nor keep them for another day.
        last_old, appended_at = self._before_downtime
        first, last = self.open.bounds
        newer: list[StoredEvent] = []
        newer_appended_at = self._appended_at
        if is_after_downtime and first <= last_old < last:
            stored_events = list(self.open)
            newer = [each for each in stored_events if each.position > last_old]
            self.open = EventChunk()
            self._topics = {}
            for stored in stored_events[: -len(newer)]:
                self._add(decode_record(stored.record), stored, appended_at)
        self._close(stamp)
        for stored in newer:
            self._add(decode_record(stored.record), stored, newer_appended_at)

    def _publish(
        self, command: PublishEvents, stamp: CommandStamp, notifications: list[object]
    ) -> Result:
        """Append a command's events, except for duplicates, which get their original's position.

        Args:
            notifications: Collects what the state machine reports to the node's other parts.
        """
        records = [decode_record(data) for data in command.records]
        self._ids.expire(stamp.time)
        if command.wall is not None and not self.closed and not len(self.open):
            # The leader doesn't keep the clock of an empty log. A backup or a crash may come before
            # its first reading, and the downtime after that would then be unknown.
            self._record(ClockReading((stamp.epoch, stamp.term), command.wall), stamp)
        if command.closes_old_chunk and self._is_open_chunk_old(stamp):
            self._close(stamp)  # Events that have filled a quota would otherwise never expire.
        self._require_room(records, command.records, command.cause)

        # Nothing below may fail, because a command's events are appended atomically.
        positions: list[int] = []
        repeated: list[int] = []  # The indexes of the duplicates.
        for index, (record, data) in enumerate(zip(records, command.records, strict=True)):
            # Look each ID up only now, because it may repeat an earlier one of the same command.
            original = self._ids.find(record.topic, record.id) if record.id else None
            if original is not None:
                repeated.append(index)
                positions.append(original)
                continue

            position = self._append(record, data, stamp)
            positions.append(position)
            if record.id:
                self._ids.add(record.topic, record.id, position, stamp.time)
        notifications.append(EventsAppended())
        return PublishResult(tuple(positions), tuple(repeated))

    def copy_offset(self, peering: str) -> CopyOffset:
        return self._copy_offsets.get(peering, CopyOffset())

    def _copy(
        self, command: CopyEvents, stamp: CommandStamp, notifications: list[object]
    ) -> Result:
        """Append another cluster's events. The offset rules out duplicates, so IDs don't matter."""
        if command.old != self.copy_offset(command.peering):
            raise ConflictError("these events have been copied already", reason="version")
        records = [(decode_record(data), data) for data in command.records]
        if self._is_open_chunk_old(stamp):
            self._close(stamp)  # Copies that have filled a quota would otherwise never expire.
        self._require_space([(record, len(data)) for record, data in records])

        positions = [self._append(record, data, stamp) for record, data in records]
        self._copy_offsets[command.peering] = command.new
        notifications.append(EventsAppended())
        return PublishResult(tuple(positions))

    def _require_room(
        self, records: list[EventRecord], encoded: tuple[bytes, ...], cause: int
    ) -> None:
        """Reject events if they would exceed a limit or quota.

        Args:
            encoded: The same events as `records`, in the form that determines their size.
        """
        # Duplicates take no room, so a publisher's retry succeeds even if the log is full.
        new = [
            (record, len(data))
            for record, data in zip(records, encoded, strict=True)
            if not record.id or self._ids.find(record.topic, record.id) is None
        ]
        self._require_space(new, cause)

        # Every explicit ID is remembered for deduplication, so their number needs a limit too.
        new_ids = sum(1 for record, _size in new if record.id)
        if len(self._ids) + new_ids > limits.EVENT_IDS_MAX:
            raise OverloadedError(
                f"more than {limits.EVENT_IDS_MAX} events with explicit IDs were published within "
                "ten minutes; reduce the publish rate or omit `id=`"
            )

    def _require_space(self, new: list[tuple[EventRecord, int]], cause: int = 0) -> None:
        """Reject events, given with their sizes, if the disks, a share or a quota lack room."""
        if new and self.is_paused:
            raise LimitError(
                "cannot store new events: the disk is nearly full on a majority of the voters, and "
                "the remaining space is reserved for configuration and locks; free up disk space "
                "on the nodes that `microos doctor` names, or reduce retention with "
                "`microos event retention --size`",
                reason="quota",
            )
        if self._full_shares or self._expired_count > UNTHINNED_MAX:
            # Dead letters and their retries finish a group's events, so they always pass.
            new_work = [event.topic for event, _ in new if not is_redelivery(event)]
            for topic in filter(is_broker_topic, dict.fromkeys(new_work)):
                self._require_room_to_keep(topic, cause)
        added: dict[str, int] = {}
        for event, size in new:
            if event.topic in self.retention.quotas:
                added[event.topic] = added.get(event.topic, 0) + size
        for topic, size in added.items():
            if size > self._quota_left(topic):
                quota = self.retention.quotas[topic]
                used = quota - self._quota_left(topic)
                raise LimitError(
                    f"topic {topic!r} would exceed its quota of {quota} bytes ({used} in use); "
                    "increase the quota with `microos event retention` or wait for old events to "
                    "expire",
                    reason="quota",
                )

    def _require_room_to_keep(self, topic: str, cause: int) -> None:
        if group := full_group(self._full_shares, topic, cause):
            raise LimitError(
                f"cannot publish to {topic!r}: consumer group {group!r} has filled its share of "
                f"{self._full_shares[group].size} bytes with unhandled events and dead letters "
                f"that it keeps beyond the retention policy; {share_advice(group)}",
                reason=SHARE_FULL,
            )
        thinned_count = bisect_right(self.closed, self.thinned or 0, key=_last_of)
        if self._expired_count - thinned_count > UNTHINNED_MAX:
            raise OverloadedError(
                "events are published faster than the leader can remove the expired ones, so "
                "nothing was stored; retry later, or move the events to Kafka"
            )

    def stopping_group(self, topic: str) -> str:
        """Return a group whose full share stops a topic, or an empty string."""
        return full_group(self._full_shares, topic)

    def room(self, topic: str) -> float:
        """Return the bytes that a topic can still take, which is infinite by default."""
        return 0 if self._full_shares and self.stopping_group(topic) else self._quota_left(topic)

    def _quota_left(self, topic: str) -> float:
        used = self._topics.get(topic, 0) + self._closed_topics[topic]
        return self.retention.quotas.get(topic, inf) - used

    def _append(self, event: EventRecord, data: bytes, stamp: CommandStamp) -> int:
        """Add an event to the open chunk, or to a new one if need be, and return its position."""
        if epoch_of(self.last) < stamp.epoch and self.thinned is not None:
            jump = Jump.into(stamp.epoch, stamp.index, self.last, entropy=xxh3(data, stamp.time))
            self.jumps = (*self.jumps, jump)[-RESTORES_MAX:]
        # An event takes the position of its Raft log entry. One entry can hold many events, though,
        # so if that position has been passed, the event takes the next free one.
        position = max(event_position(self.jumps, stamp.epoch, stamp.index), self.last + 1)
        self.last = position
        stored = StoredEvent(position, key_hash(event.key, position), data)
        if (stamp.epoch, stamp.term) != self._period_term and self.thinned is not None:
            self._period_term = stamp.epoch, stamp.term
            period = EventPeriod(position, xxh3(data, stamp.time) >> 1)
            self.periods = (*self.periods, period)[-PERIODS_MAX:]

        chunk = self.open
        if len(chunk):
            is_full = chunk.size >= CHUNK_BYTES or len(chunk) >= limits.EVENTS_PER_CHUNK
            has_no_room_for_topic = (
                len(chunk.topics) >= CHUNK_TOPICS and event.topic not in chunk.topics
            )
            if is_full or has_no_room_for_topic or self._is_open_chunk_old(stamp):
                self._close(stamp)
        self._add(event, stored, self._now(stamp))
        return position

    def _add(self, event: EventRecord, stored: StoredEvent, now: int) -> None:
        if self.clock is not None:
            self._appended_at = now
        if not len(self.open):
            self._started_at = now
            self._times = (event.time, event.time)
        earliest, latest = self._times
        self._times = (min(earliest, event.time), max(latest, event.time))
        self._topics[event.topic] = self._topics.get(event.topic, 0) + len(stored.record)
        self.open.add(event.topic, stored)

    def _now(self, stamp: CommandStamp) -> int:
        return stamp.time if self.clock is None else round(self.clock.time * SECOND)

    def _cutoff(self, stamp: CommandStamp, age: int) -> float:
        """Return the time at which an event was appended if it is now `age` microseconds old."""
        return stamp.time - age if self.clock is None else self.clock.cutoff(age / SECOND) * SECOND

    def next_removal(self) -> float:
        """Return the time on `clock` at which a chunk is due to be closed or to expire."""
        if self.clock is None:
            return 0.0 if self.closed or len(self.open) else inf
        due = inf
        if len(self.open):
            age_max = self.retention.seconds / CHUNKS_PER_RETENTION
            due = self.clock.when_aged(self._started_at / SECOND, age_max)
        if self._expired_count < len(self.closed):
            oldest = self.closed[self._expired_count].time / SECOND
            due = min(due, self.clock.when_aged(oldest, self.retention.seconds))
        return due

    def _is_open_chunk_old(self, stamp: CommandStamp) -> bool:
        # Only closed chunks expire, so a quiet log would otherwise keep its events too long.
        age_max = self.retention.seconds * SECOND // CHUNKS_PER_RETENTION
        return len(self.open) > 0 and self._started_at <= self._cutoff(stamp, age_max)

    def _close(self, stamp: CommandStamp) -> None:
        """Close the open chunk. Cost: about 2 ms."""
        chunk = self.open
        data = chunk.encode()
        first, last = chunk.bounds
        time = stamp.time if self.clock is None else self._appended_at
        closed = ClosedChunk(first, last, time, chunk.size, xxh3(data), *self._times, self._topics)
        self.closed.append(closed)
        self._size += closed.size
        self._closed_topics.update(closed.topics)
        if self.keeps_files:
            self._unsaved[closed.file] = data
        self.cache(closed, chunk)
        self.open = EventChunk()
        self._topics = {}  # The descriptor now owns the old dictionary.

    def _expire_chunks(self, stamp: CommandStamp, events: list[object]) -> None:
        oldest = self._cutoff(stamp, self.retention.seconds * SECOND)
        while retained := len(self.closed) - self._expired_count:
            closed = self.closed[self._expired_count]
            is_too_old = closed.time < oldest
            is_due = is_too_old or self._size + self.open.size > self.retention.size
            if not is_due and retained <= limits.EVENT_CHUNKS_MAX:
                break
            self.expired = closed.last
            self._deduct(closed)
            events.append(ChunkExpired(closed, is_early=not is_due))
            if self.thinned is None:
                events.append(ChunkRemoved(self.closed.popleft(), is_too_old))
            else:
                self._expired_count += 1

    @property
    def newest_time(self) -> float:
        """The Unix time of the newest event, even if it has expired, or 0."""
        return self._times[1] / 1e6

    @property
    def retained_since(self) -> float | None:
        """The Unix time of the oldest event that hasn't expired, if there is one."""
        if self.expired == self.last:
            return None
        has_closed = self._expired_count < len(self.closed)
        return (self.closed[self._expired_count].earliest if has_closed else self._times[0]) / 1e6

    def expired_chunks(self) -> list[ClosedChunk]:
        """Return the chunks that have expired but are still there, oldest first."""
        return list(islice(self.closed, self._expired_count))

    def has(self, closed: ClosedChunk) -> bool:
        """Return whether a chunk is part of the log, rather than removed or replaced."""
        index = bisect_left(self.closed, closed.last, key=_last_of)
        return index < len(self.closed) and self.closed[index].digest == closed.digest

    def missed(self, patterns: tuple[str, ...], after: int, since: float = 0.0) -> int:
        """Return the newest removed position after another and since a Unix time, or else 0."""
        if self.thinned is None:
            return self.expired if self._removed_by_format_6().follows(after, since) else 0
        return self._removed.newest(patterns, after, since)

    def _note_removed(self, newest: Mapping[str, int], chunks: Iterable[ClosedChunk]) -> None:
        """Remember each topic's newest removed event, which is in these chunks or the open one."""
        first_open = self.open.bounds[0] if len(self.open) else inf
        times = {topic: self._times[1] for topic, at in newest.items() if at >= first_open}
        for closed in chunks:
            for topic in closed.topics:
                if newest.get(topic, 0) >= closed.first:
                    times[topic] = max(times.get(topic, 0), closed.latest)
        self._removed.add({each: Removal(at, times.get(each, 0)) for each, at in newest.items()})

    def _thin(self, command: ThinChunks, stamp: CommandStamp, events: list[object]) -> None:
        """Replace chunks, unless another leader or a restore has got there first."""
        expired = self.expired_chunks()
        files = [closed.file for closed in expired]
        start = files.index(command.files[0]) if command.files and command.files[0] in files else 0
        end = start + len(command.files)
        is_current = command.epoch == stamp.epoch and tuple(files[start:end]) == command.files
        if self.thinned is None or not is_current:
            raise ConflictError("these chunks have changed since they were read", reason="version")
        old = expired[start:end]
        new = [self._replacement(old, decode_chunk(command.kept))] if command.kept else []

        self.closed = deque([*expired[:start], *new, *islice(self.closed, end, None)])
        self._expired_count += len(new) - len(old)
        self.thinned = max(self.thinned, min(command.until, self.expired))
        self._note_removed(command.removed, old)

        oldest = self._cutoff(stamp, self.retention.seconds * SECOND)
        events += [ChunkRemoved(each, each.time < oldest) for each in old if not self.has(each)]
        events.append(RetentionApplied())

    def _replacement(self, old: Sequence[ClosedChunk], chunk: EventChunk) -> ClosedChunk:
        """Store a chunk that has some of the events of others, and return its descriptor."""
        positions = [stored.position for stored in chunk]
        is_ordered = all(first < second for first, second in pairwise(positions))
        if not (old and positions and is_ordered):
            raise RemoteProtocolError("expected the ordered events of some chunks")
        if positions[0] < old[0].first or positions[-1] > old[-1].last:
            raise RemoteProtocolError("expected events from within the chunks that they replace")
        self.generation += 1
        data = chunk.encode()
        closed = describe_part(old, chunk, data, self.generation)
        if self.keeps_files:
            self._unsaved[closed.file] = data
        self.cache(closed, chunk)
        return closed

    def _set_share(self, command: SetShare) -> None:
        shares = self.shares
        shares.pop(command.group, None)
        if command.share is not None and len(shares) < limits.EVENT_GROUPS_MAX:
            shares[command.group] = command.share
        self._full_shares = {name: each for name, each in shares.items() if each.is_full}

    def thin_copy(
        self, closed: Sequence[ClosedChunk], open: EventChunk, removed: Mapping[str, int]
    ) -> None:
        """Leave only some events in a copy of this state machine, which is meant for a backup.

        Args:
            closed: What remains of the closed chunks. They expire when their originals would have.
            open: What remains of the open chunk.
            removed: The newest event that was removed from each topic.
        """
        if self.thinned is None:
            self._start_sparing()
        self._note_removed(removed, self.closed)
        state = msgspec.structs.replace(
            self.dump(),
            closed=tuple(closed),
            open=open.encode() if len(open) else b"",
            topics=open.topic_sizes(),
        )
        self.load(state)

    def discard(self, firsts: Container[int]) -> list[ClosedChunk]:
        """Remove and return the closed chunks that start at these positions. Cost: O(chunks)."""
        removed = [closed for closed in self.closed if closed.first in firsts]
        self.closed = deque(closed for closed in self.closed if closed.first not in firsts)
        for closed in removed:
            self.forgotten = max(self.forgotten, closed.last)
            if self.thinned is not None:  # The entries of format 6 must replay as they did.
                self._note_removed(dict.fromkeys(closed.topics, closed.last), [closed])
            if closed.last > self.expired:
                self._deduct(closed)
            else:
                self._expired_count -= 1
            if self.keeps_files:
                self.discarded.add(closed.file)
        return removed

    def _deduct(self, closed: ClosedChunk) -> None:
        """Take a chunk out of the log's size and of its topics' sizes."""
        self._size -= closed.size
        for topic, size in closed.topics.items():
            self._closed_topics[topic] -= size
            if not self._closed_topics[topic]:
                del self._closed_topics[topic]

    # This node's cache of closed chunks, which is not part of the replicated state.

    def cache(self, closed: ClosedChunk, chunk: EventChunk) -> None:
        """Cache a chunk in memory, evicting the oldest chunks if the cache exceeds its limit."""
        if closed.file not in self.recent:
            self.recent[closed.file] = chunk
            self._recent_size += chunk.size
        while self._recent_size > limits.EVENTS_IN_MEMORY:
            self.evict(min(self.recent))  # File names sort by position.

    def evict(self, file: str) -> None:
        """Evict a chunk from memory."""
        chunk = self.recent.pop(file, None)
        if chunk is not None:
            self._recent_size -= chunk.size

    def unsaved(self) -> dict[str, bytes]:
        """Return the contents of the unsaved chunk files, keyed by file name."""
        return dict(self._unsaved)

    def is_unsaved(self, file: str) -> bool:
        """Return whether a file is waiting to be written."""
        return file in self._unsaved

    def receive(self, files: Mapping[str, bytes]) -> None:
        """Store the received contents of the chunk files that a restored snapshot refers to."""
        for closed in self.closed:
            data = files.get(closed.file)
            if data is None or xxh3(data) != closed.digest:
                continue
            if self.keeps_files:
                self._unsaved[closed.file] = data
            else:
                self.cache(closed, decode_chunk(data))

    def saved(self, file: str) -> None:
        """Record that a chunk file has been durably written."""
        self._unsaved.pop(file, None)

    def chunk_in_memory(self, closed: ClosedChunk) -> EventChunk | None:
        """Return a closed chunk, or None if this node doesn't have it in memory."""
        chunk = self.recent.get(closed.file)
        if chunk is None and closed.file in self._unsaved:
            chunk = decode_chunk(self._unsaved[closed.file])
        return chunk

    # Snapshots and invariants.

    def dump(self) -> _EventLogSnapshot:
        return _EventLogSnapshot(
            self.last,
            self.retention,
            tuple(self.closed),
            self.open.encode() if len(self.open) else b"",
            self._started_at,
            self._times,
            self._topics,
            self._ids.snapshot(),
            self.is_paused,
            self.expired,
            self._copy_offsets,
            self.provenance,
            self.forgotten,
            self.clock,
            self._appended_at,
            self._before_downtime,
            self.thinned,
            self.generation,
            self.shares,
            self._removed,
            self.periods,
            self._period_term,
            self.jumps,
        )

    def check(self) -> None:
        """Assert all invariants. Cost: O(chunks + IDs)."""
        last = 0
        for closed in self.closed:
            assert last < closed.first <= closed.last
            last = closed.last
        if len(self.open):
            assert last < self.open.bounds[0] <= self.open.bounds[1] <= self.last
        retained = [closed for closed in self.closed if closed.last > self.expired]
        assert len(retained) == len(self.closed) - self._expired_count
        assert self._expired_count == 0 if self.thinned is None else self.thinned <= self.expired
        assert self._size == sum(closed.size for closed in retained)
        assert self._size == self._closed_topics.total()
        assert self.open.size == sum(self._topics.values())
        assert self._recent_size == sum(chunk.size for chunk in self.recent.values())
        self._ids.check()
