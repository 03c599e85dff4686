"""State machine 3: the durable event log.

    publish ─▶ duplicate ID? ─ yes ▶ position of the original
                  │ no
                  └▶ open chunk ─ 1 MiB ▶ closed chunk ─ past the age or size limit ▶ removed

The state consists of the open chunk, a descriptor for each closed chunk, and the event IDs seen in
the last ten minutes. The contents of closed chunks are not part of the state. Each node writes them
to files before taking a snapshot (`event/_log/chunk_store.py`), and can rebuild unwritten chunks
from the Raft log.

Positions increase monotonically over the life of the cluster. An event's position is normally the
index of its Raft log entry. Because one entry can contain many events, the actual position is the
greater of that index and the previous event's position plus one.

Only commands remove chunks, so every node removes the same ones. If nobody publishes, the leader
sends `ExpireEvents`, which also accounts for downtime (`_kernel/consensus/retention.py`).

Threads: node only.
"""

from collections import Counter, deque
from collections.abc import Container, Mapping
from math import inf
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.encoding.hashing import xxh3
from microos._base.types import SessionId, pack_position
from microos._kernel.consensus.retention import ClockReading, ClockTime, RetentionClock
from microos.errors import ConflictError, LimitError, OverloadedError
from microos.event._log.chunk import EventChunk, decode_chunk
from microos.event._log.ids import IdWindow, IdWindowSnapshot
from microos.event._log.provenance import ClusterIdText, Position, Provenance
from microos.event._record import EventRecord, StoredEvent, decode_record, key_hash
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

_Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class PublishEvents(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Append events to the log atomically."""

    records: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)]
    closes_old_chunk: bool = False
    """A directory of 0.6 may have entries without it, which must replay to the same chunks."""
    wall: ClockTime | None = None
    """The publisher's wall clock, which the logs of 0.6 lack."""


class SetRetention(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Change the retention policy. Fields that are None keep their current value."""

    seconds: _Number | None = None
    size: _Number | None = None
    quotas: dict[str, _Number] = {}
    """Topics that aren't listed keep their current quota. A value of 0 removes the quota."""


class Retention(msgspec.Struct, frozen=True, array_like=True):
    """The cluster's retention policy for durable events, as returned by `Events.retention`.

    Example:
        >>> await node.events.retention(seconds=3600, quotas={"audit.login": 1_000_000})
        Retention(seconds=3600, size=1073741824, quotas={'audit.login': 1000000})
    """

    seconds: int = limits.EVENT_RETENTION_SECONDS
    """Events are removed once they are this many seconds old. Defaults to 24 hours."""
    size: int = limits.EVENT_RETENTION_BYTES
    """The oldest events are removed while the log exceeds this many bytes. Defaults to 1 GiB."""
    quotas: dict[str, int] = {}
    """Size limits in bytes for individual topics. A topic at its quota rejects new events."""

    def _changed(self, by: SetRetention) -> "Retention":
        """Return the policy that results from applying a command."""
        quotas = {topic: size for topic, size in {**self.quotas, **by.quotas}.items() if size}
        return Retention(
            self.seconds if by.seconds is None else by.seconds,
            self.size if by.size is None else by.size,
            quotas,
        )


class PausePublishing(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Pause publishing because most voters' disks are nearly full, or resume it."""

    is_paused: bool


class DiscardChunks(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Remove the closed chunks whose loss an operator has accepted."""

    firsts: Annotated[tuple[int, ...], msgspec.Meta(max_length=limits.EVENT_CHUNKS_MAX)]
    """The position of each chunk's first event."""


class ReadPosition(msgspec.Struct, frozen=True, array_like=True):
    """How far we have read the events that a cluster has published in one epoch."""

    cluster_id: ClusterIdText
    position: Position


class CopyOffset(msgspec.Struct, frozen=True, array_like=True):
    """How far another cluster's log has been copied (`_peering/offsets.py`)."""

    cluster_id: ClusterIdText = ""
    position: Position = 0
    """This holds for all topics. Only 0.6 has stored it, but requests and responses use it too."""
    lost_at: float = 0.0
    """The Unix time at which events were last found to have been lost before they were copied."""
    topics: dict[str, tuple[ReadPosition, ...]] = {}
    """The offset of each topic or pattern."""
    backlog_end: ReadPosition | None = None
    """How far the log went while a topic had to wait, until that topic has caught up."""


class CopyEvents(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Append a peering's events and move its offset, provided that the offset is still `old`."""

    peering: str
    old: CopyOffset
    new: CopyOffset
    records: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)]


class ExpireEvents(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Apply the retention policy although nothing is being published."""

    reading: ClockReading


class PublishResult(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The result of `PublishEvents` and `CopyEvents`. Threads: any."""

    positions: tuple[int, ...]
    repeated: tuple[int, ...] = ()
    """The indexes of the records that were duplicates, and so weren't appended."""

    def part(self, start: int, end: int) -> "PublishResult":
        """Return the result for a slice of the records."""
        repeated = tuple(i - start for i in self.repeated if start <= i < end)
        return PublishResult(self.positions[start:end], repeated)


class RetentionResult(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The result of every other command."""

    retention: Retention


Command = PublishEvents | CopyEvents | SetRetention | PausePublishing | DiscardChunks | ExpireEvents
Result = PublishResult | RetentionResult


class ClosedChunk(msgspec.Struct, frozen=True, array_like=True):
    """The descriptor of a closed, immutable chunk."""

    first: int
    """The position of the chunk's first event."""
    last: int
    time: int
    """When the last event was appended, in microseconds on the state machine's clock."""
    size: int
    digest: int
    """The XXH3-64 hash of the chunk's file."""
    earliest: int
    """`earliest` and `latest` span the chunk's event timestamps, in microseconds of Unix time."""
    latest: int
    topics: dict[str, int]
    """The total size of each topic's events in bytes."""

    @property
    def file(self) -> str:
        """The name of the chunk's file."""
        return f"events-{self.first:016x}-{self.digest:016x}"


class EventsAppended(msgspec.Struct, frozen=True):
    """New events were appended to the log."""


class ChunkRemoved(msgspec.Struct, frozen=True):
    """The retention policy or an operator removed a chunk."""

    closed: ClosedChunk
    is_too_old: bool = False
    is_early: bool = False
    """Whether the policy would have kept it, but the log has too many chunks."""


class RetentionApplied(msgspec.Struct, frozen=True):
    """The retention policy has changed, or the leader has had it applied."""


class PublishingPaused(msgspec.Struct, frozen=True):
    """New events are being rejected because most voters' disks are nearly full."""

    _logged_as = ("warning", "events_rejected")


class PublishingResumed(msgspec.Struct, frozen=True):
    """New events are being accepted again."""

    _logged_as = ("info", "events_accepted")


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
        """The retained closed chunks, oldest first."""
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
        self._size = sum(closed.size for closed in self.closed)
        """The total size of the closed chunks in bytes."""
        self._closed_topics: Counter[str] = Counter()
        """The same, broken down by topic."""
        for closed in self.closed:
            self._closed_topics.update(closed.topics)
        self._ids = IdWindow(state.ids)
        self.is_paused = state.is_paused
        """Whether new events are rejected because most voters' disks are nearly full."""
        self.expired = state.expired
        """The position of the newest event that has been removed."""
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
                case DiscardChunks(firsts):
                    events.extend(map(ChunkRemoved, self.discard(set(firsts))))
                case PausePublishing(is_paused) if is_paused != self.is_paused:
                    events.append(PublishingPaused() if is_paused else PublishingResumed())
                    self.is_paused = is_paused
            return RetentionResult(self.retention)
        finally:
            self._remove_old(stamp, events)  # Retention applies even to a rejected command.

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
        self._require_room(records, command.records)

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

    def _require_room(self, records: list[EventRecord], encoded: tuple[bytes, ...]) -> None:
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
        self._require_space(new)

        # Every explicit ID is remembered for deduplication, so their number needs a limit too.
        new_ids = sum(1 for record, _size in new if record.id)
        if len(self._ids) + new_ids > limits.EVENT_IDS_MAX:
            raise OverloadedError(
                f"more than {limits.EVENT_IDS_MAX} events with explicit IDs were published within "
                "ten minutes; reduce the publish rate or omit `id=`"
            )

    def _require_space(self, new: list[tuple[EventRecord, int]]) -> None:
        """Reject events, given with their sizes, if the disks or a topic's quota lack the space."""
        if new and self.is_paused:
            raise LimitError(
                "cannot store new events: the disk is nearly full on a majority of the voters, and "
                "the remaining space is reserved for configuration and locks; free up disk space "
                "on the nodes that `microos doctor` names, or reduce retention with "
                "`microos event retention --size`",
                reason="quota",
            )
        added: dict[str, int] = {}
        for event, size in new:
            if event.topic in self.retention.quotas:
                added[event.topic] = added.get(event.topic, 0) + size
        for topic, size in added.items():
            if size > self.room(topic):
                quota = self.retention.quotas[topic]
                used = quota - self.room(topic)
                raise LimitError(
                    f"topic {topic!r} would exceed its quota of {quota} bytes ({used} in use); "
                    "increase the quota with `microos event retention` or wait for old events to "
                    "expire",
                    reason="quota",
                )

    def room(self, topic: str) -> float:
        """Return the bytes that are left of a topic's quota, which is infinite by default."""
        used = self._topics.get(topic, 0) + self._closed_topics[topic]
        return self.retention.quotas.get(topic, inf) - used

    def _append(self, event: EventRecord, data: bytes, stamp: CommandStamp) -> int:
        """Add an event to the open chunk, or to a new one if need be, and return its position."""
        # An event takes the position of its Raft log entry. One entry can hold many events, though,
        # so if that position has been passed, the event takes the next free one.
        position = max(pack_position(stamp.epoch, stamp.index), self.last + 1)
        self.last = position
        stored = StoredEvent(position, key_hash(event.key, position), data)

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
        """Return the time on `clock` at which a chunk is due to be closed or removed."""
        if self.clock is None:
            return 0.0 if self.closed or len(self.open) else inf
        due = inf
        if len(self.open):
            age_max = self.retention.seconds / CHUNKS_PER_RETENTION
            due = self.clock.when_aged(self._started_at / SECOND, age_max)
        if self.closed:
            oldest = self.closed[0].time / SECOND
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

    def _remove_old(self, stamp: CommandStamp, events: list[object]) -> None:
        oldest = self._cutoff(stamp, self.retention.seconds * SECOND)
        while self.closed:
            is_too_old = self.closed[0].time < oldest
            is_due = is_too_old or self._size + self.open.size > self.retention.size
            if not is_due and len(self.closed) <= limits.EVENT_CHUNKS_MAX:
                break
            closed = self.closed.popleft()
            self.expired = closed.last
            self._deduct(closed)
            events.append(ChunkRemoved(closed, is_too_old, is_early=not is_due))

    def discard(self, firsts: Container[int]) -> list[ClosedChunk]:
        """Remove and return the closed chunks that start at these positions. Cost: O(chunks)."""
        removed = [closed for closed in self.closed if closed.first in firsts]
        self.closed = deque(closed for closed in self.closed if closed.first not in firsts)
        for closed in removed:
            self.forgotten = max(self.forgotten, closed.last)
            self._deduct(closed)
            if self.keeps_files:
                self.discarded.add(closed.file)
        return removed

    def _deduct(self, closed: ClosedChunk) -> None:
        """Take a chunk that has been removed out of the log's size and of its topics' sizes."""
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
        )

    def check(self) -> None:
        """Assert all invariants. Cost: O(chunks + IDs)."""
        last = 0
        for closed in self.closed:
            assert last < closed.first <= closed.last
            last = closed.last
        if len(self.open):
            assert last < self.open.bounds[0] <= self.open.bounds[1] == self.last
        assert self._size == sum(closed.size for closed in self.closed)
        assert self._size == self._closed_topics.total()
        assert self.open.size == sum(self._topics.values())
        assert self._recent_size == sum(chunk.size for chunk in self.recent.values())
        self._ids.check()
