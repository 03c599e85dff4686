"""The sans-I/O core of a consumer: delivery order, redelivery and dead-lettering.

    events of its partitions ─▶ one queue per key ─▶ ready ─▶ running ─▶ handled
                                                       ▲         │ raised
                                                       └─ 1, 2, 4 … 60 s ─┴─▶ dead letter

`event/_groups/subscriber.py` drives the core: it reads the events, runs the handler and commits the
offsets to the replicated state machine in `event/_groups/state_machine.py`.

Normally, a delivery attempt starts before it is recorded in the Raft log, so a poison event could
crash the process without leaving a trace. The consumer therefore takes increasingly strict
precautions after each crash, at a growing cost in throughput:

1. After a crash, the partition's next events are *announced*, meaning that they are recorded as in
   flight before their handlers start. Any event that is known to have been in flight during a crash
   is also announced.
2. An event that was in flight during two crashes is a *suspect*. Suspects run in isolation, in
   ascending order of delivery attempts.
3. An event is dead-lettered after a crash only if it was running in isolation, so healthy events
   are never dead-lettered along with a poison event.

While an event awaits redelivery, later events with the same key are evicted from memory. They are
reread once the failed event has been handled, so one failing key can't block all other keys.

An event that can't be decoded waits in the same way, but without using up attempts, because a
deployment may be about to hand its partition to code that understands it. Such events may fill
only part of a partition's buffer, so that they never block other keys.

Most partitions are *in step*: they are read together, and share one read position. A read only
visits the others, which are new, full or revoked, or have events to reread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from heapq import heapify, heappop, heappush
from math import ceil, inf

import msgspec

from microos._base import limits
from microos._base.timing.backoff import Backoff
from microos.event._groups.commands import PartitionProgress, UnackedEvent
from microos.event._groups.failures import Intervention
from microos.event._record import (
    FAILED_ATTEMPTS,
    FAILED_GROUP,
    FAILED_ID,
    FAILED_REASON,
    PARTITIONS,
    EventRecord,
    StoredEvent,
    decode_record,
    effective_id,
)
from microos.event._topic import DEAD_LETTER_SUFFIX

REDELIVERY_BACKOFF = Backoff(1.0, 60.0)

IDLE_COMMIT_PERIOD = 100
"""The number of commits between offset updates for idle partitions.

Without these updates, both `microos event groups` and the next owner of an idle partition would
have to scan the event log from that partition's last event onward.
"""

SUSPECT_CRASHES = 2
"""An event runs in isolation once it has been in flight during this many crashes."""

DOUBTFUL_EVENTS = 1024
"""The number of events per partition that are considered in doubt after a crash.

The partition's previous owner may have started handling these events after its last commit. If the
poison event lies beyond this window, each crash still moves the committed offset closer to that
event.
"""

ANNOUNCED_EVENTS = 16
"""The number of in-doubt events to record as in flight ("announce") after the first crash.

Events with the same key need one commit each, so announcing an entire backlog would be too slow.
After a second crash, all in-doubt events are announced regardless of the cost.
"""

READ_AHEAD = 2 * limits.EVENT_BATCH_SIZE
"""The number of events in memory at which reading pauses, provided that enough of them can start.

Reading on until each partition is full would leave them at different positions, and every later
read would then return the events of only a few.
"""

UNDECODABLE_WAIT = 300.0
"""Seconds for which an event waits for code that can decode it, before it is dead-lettered."""

UNDECODABLE_WAIT_IN_SPLIT = 3600.0
"""The same during a traffic split, because a canary takes much longer than a rolling restart."""

CROWDED = "too many events are waiting for code that can decode them"

NOT_STARTED_DELAY = 1.0
"""Seconds before an event that never reached its handler is delivered again."""


class EventDelivery(msgspec.Struct, frozen=True, gc=False):
    """An instruction to run the handler on an event."""

    stored: StoredEvent
    attempt: int


class DeadLetter(msgspec.Struct, frozen=True):
    """An event that a consumer group failed to handle and will no longer retry."""

    stored: StoredEvent
    attempts: int
    reason: str

    def record(self, group: str) -> EventRecord:
        """Return the record to publish on the dead letter topic."""
        record = decode_record(self.stored.record)
        metadata = {
            **record.metadata,
            FAILED_ID: effective_id(record, self.stored.position),
            FAILED_GROUP: group,
            FAILED_REASON: self.reason[: limits.EVENT_STRING_LENGTH],
            FAILED_ATTEMPTS: str(self.attempts),
        }
        return msgspec.structs.replace(
            record,
            topic=record.topic + DEAD_LETTER_SUFFIX,
            id=f"{self.stored.position:x}/{group}",
            metadata=metadata,
        )


class _PendingEvent(msgspec.Struct, eq=False, gc=False):
    stored: StoredEvent
    attempts: int = 0
    """The number of attempts that have started."""
    is_running: bool = False
    crashes: int = 0
    """See `UnackedEvent`."""
    is_doubtful: bool = False
    """Whether a previous owner of the partition may have started handling this event."""
    needs_announcing: bool = False
    is_announced: bool = False
    """Whether the next delivery attempt has been announced."""
    due: float = -inf
    """The earliest time at which the event may be redelivered, on the node's clock."""
    reason: str = ""
    """Why the last attempt failed."""
    undecodable_since: int = 0
    """See `UnackedEvent`."""
    retry_at: int = 0
    """See `UnackedEvent`."""

    @property
    def is_suspect(self) -> bool:
        return self.crashes >= SUSPECT_CRASHES

    def inherit(self, unacked: UnackedEvent, now: float, unix_time: float) -> None:
        """Continue from what the partition's previous owner committed about this event."""
        self.attempts = unacked.attempts
        self.undecodable_since = unacked.undecodable_since
        if unacked.retry_at > unix_time:
            self.retry_at = unacked.retry_at
            # The previous owner's clock may be ahead of ours.
            longest = REDELIVERY_BACKOFF.delay(self.attempts - 1)
            self.due = now + min(self.retry_at - unix_time, longest)
        # An event that is still listed as in flight was interrupted by a crash.
        self.crashes = unacked.crashes + 1 if unacked.is_running else unacked.crashes
        if self.crashes > SUSPECT_CRASHES:
            # The process crashed while this event ran in isolation, so count the earlier crashes
            # as attempts too.
            self.attempts = max(self.attempts, self.crashes)
        if self.crashes:
            self.needs_announcing = True
            self.reason = "the process crashed on every attempt to handle the event"
        else:
            self.reason = "the consumer left the group after failing to handle the event"


class _PartitionCursor(msgspec.Struct, eq=False):
    number: int
    position: int
    """The read position. Earlier events that need rereading are in `inherited` and `lagging`.

    While the partition is in step, this is only brought up to date when it is needed.
    """
    inherited: dict[int, UnackedEvent]
    """The previous owner's unacknowledged events that haven't been read again yet, by position."""
    lagging: dict[int, int]
    """Maps each key that lags behind `position` to its own read position."""
    doubtful: int
    """The previous owner may have started handling the events up to this position."""
    crashes: int
    """See `PartitionProgress`."""
    listed_until: int
    """Commits list the pending events up to this position. No later one has been started."""
    assigned_at: tuple[float, float]
    """When the partition was taken over, on the node's clock and as Unix time."""
    doubted: int = 0
    """The number of in-doubt events that have been read so far."""
    pending: dict[int, _PendingEvent] = {}
    """The events that have been read but not yet handled, by position."""
    running: int = 0
    is_being_read: bool = False
    """Whether the read in progress includes this partition."""
    rereading: set[int] = set()
    """The keys in `lagging` that the read in progress includes."""
    is_revoked: bool = False
    """Whether the partition must be released once its running handlers have finished."""
    has_progress: bool = False
    """Whether there is uncommitted progress."""

    def has_doubtful_events(self) -> bool:
        """Return whether any event that a crash has left in doubt is still unread or pending."""
        if self.doubtful:
            read_until = min((self.position, *self.lagging.values()))
            if read_until < self.doubtful or self.inherited:
                return True
        return self.doubted > 0 and any(event.is_doubtful for event in self.pending.values())


class ConsumerCore:
    """Schedules event deliveries for one consumer in a consumer group.

    Args:
        attempts: The number of attempts after which an event is dead-lettered.
        ordered: Whether events with the same key must be handled in order.
        parallel: The maximum number of events that are handled concurrently.
        may_isolate: Returns whether the consumer may deliver an event that is suspected of causing
            crashes. Two groups in one process must not handle suspect events concurrently, or a
            crash would be attributed to both events.
    """

    _partition_count = PARTITIONS

    # What undecodable events may hold, which must stay below the level at which reading resumes.
    _held_events_max = 3 * limits.EVENTS_PENDING // 8
    _held_bytes_max = limits.EVENTS_PENDING_BYTES // 4

    def __init__(
        self,
        *,
        attempts: int,
        ordered: bool = True,
        parallel: int = limits.EVENTS_RUNNING,
        may_isolate: Callable[[], bool] = lambda: True,
    ) -> None:
        self._max_attempts = attempts
        self._ordered = ordered
        self._parallel = parallel
        self._may_isolate = may_isolate

        # The partitions, and how far they have been read.
        self._partitions: dict[int, _PartitionCursor] = {}
        self._out_of_step: dict[int, _PartitionCursor] = {}
        """The partitions that have a read position of their own."""
        self._in_step_mask = 0
        """The bit mask of the other partitions."""
        self._shared_position = 0
        """The read position of the partitions that are in step."""
        self._read_omits_partition = False
        """Whether any assigned partition is excluded from the read in progress."""
        self._is_read_paused = False
        """Whether the last `next_read` declined to read because there was enough work."""
        self._revoked: dict[int, _PartitionCursor] = {}
        """The partitions to release once their running handlers have finished."""

        # The events in memory. The head of each queue is either running, or waiting in one of the
        # collections that follow.
        self._queues: dict[int, deque[_PendingEvent]] = {}
        """The pending events by key. Only the head of each queue may run."""
        self._ready: deque[_PendingEvent] = deque()
        """The events that can start as soon as there is capacity."""
        self._to_announce: deque[_PendingEvent] = deque()
        """The events that are waiting to be announced."""
        self._suspects: list[tuple[int, int, _PendingEvent]] = []
        """The suspects awaiting announcement, as a heap of (attempts, position, event)."""
        self._delayed: list[tuple[float, int, _PendingEvent]] = []
        """The events that await redelivery, as a heap of (due, position, event)."""
        self._announced: list[_PendingEvent] = []
        """The events that can start as soon as the commit in flight has been applied."""
        self._startable: list[_PendingEvent] = []
        """The announced events that can start now."""
        self._dead: list[_PendingEvent] = []
        """The events to dead-letter."""

        self._releasing: frozenset[int] = frozenset()
        """The partitions being released by the in-flight commit."""
        self._commit_count = 0
        """The number of commits that have been prepared."""
        self._running_count = 0
        """The number of deliveries and dead letters whose outcome is outstanding."""
        self._isolated: _PendingEvent | None = None
        """The suspect event being isolated. While this is set, no other event may start."""
        self._pending_count = 0
        self._pending_bytes = 0
        """The total size of the pending events."""
        self._futile_since = inf
        """When the earliest wait for other code began that then timed out, as Unix time."""
        self.is_leaving = False
        """Whether the node is stopping (see `leave`)."""

    # Partitions.

    def assign(
        self, progress: PartitionProgress, end: int, *, now: float = 0.0, unix_time: float = 0.0
    ) -> None:
        """Take over a partition, resuming from its committed progress.

        Args:
            end: The position of the newest event in the log.
            now: With `unix_time`, this lets the previous owner's backoffs continue.
        """
        self._read_omits_partition = True
        inherited = {event.position: event for event in progress.pending}
        doubtful = end if progress.crashes else 0
        partition = _PartitionCursor(
            number=progress.partition,
            position=progress.position,
            inherited=inherited,
            lagging=dict(progress.lagging),
            doubtful=doubtful,
            crashes=progress.crashes,
            listed_until=progress.position,
            assigned_at=(now, unix_time),
        )
        self._partitions[partition.number] = self._out_of_step[partition.number] = partition

    def revoke(self, partition: int) -> None:
        """Stop delivering events from a partition, and release it once it is idle."""
        cursor = self._partitions.get(partition)
        if cursor is not None:
            self._leave_step(cursor)
            self._revoked[partition] = cursor
            cursor.is_revoked = True

    def leave(self) -> None:
        """Revoke all partitions, and exclude running attempts from the committed attempt counts.

        As a result, an attempt doesn't count toward the retry limit if the process is killed or the
        handler exceeds the shutdown grace period.
        """
        if not self.is_leaving:
            self.is_leaving = True
            for number, partition in self._partitions.items():
                self.revoke(number)
                partition.has_progress = True

    @property
    def partitions(self) -> frozenset[int]:
        """The assigned partitions, including those whose release hasn't been committed yet."""
        return frozenset(self._partitions) | self._releasing

    # Reading.

    def next_read(self) -> tuple[int, int] | None:
        """Begin a read, and return its start position and the bit mask of its partitions.

        From now on, `offer` and `read_until` apply only to those partitions. Return None if there
        is enough work, or if no partition can accept more events.
        """
        if self._has_enough_work:
            self._is_read_paused = True
            return None
        self._is_read_paused = False

        if self._pending_bytes >= limits.EVENTS_PENDING_BYTES:
            # Memory is full. The loop below can only exclude partitions that are out of step, so
            # take them all out of step.
            for partition in self._partitions.values():
                self._leave_step(partition)

        # One read serves all partitions, so it starts at the earliest position that any of them
        # needs. Iterate over a copy, because `_plan_read` may put a partition back in step.
        self._read_omits_partition = False
        starts = []
        mask = 0
        for partition in list(self._out_of_step.values()):
            partition.is_being_read = self._can_read(partition)
            if partition.is_being_read:
                mask |= 1 << partition.number
                starts.append(self._plan_read(partition))
            else:
                self._read_omits_partition = True

        if self._in_step_mask:
            mask |= self._in_step_mask
            starts.append(self._shared_position)
        if not starts:
            return None
        return min(starts), mask

    def _plan_read(self, partition: _PartitionCursor) -> int:
        """Choose what a partition rereads, and return the position after which to read it."""
        start = partition.position
        if partition.lagging:
            partition.rereading = {key for key in partition.lagging if self._needs_more(key)}
            for key, read_until in partition.lagging.items():
                if key in partition.rereading:
                    start = min(start, read_until)
        if partition.inherited:
            start = min(start, min(partition.inherited) - 1)
        if not partition.lagging and not partition.inherited:
            self._try_to_fall_in_step(partition)
        return start

    def _try_to_fall_in_step(self, partition: _PartitionCursor) -> None:
        if not self._in_step_mask:
            self._shared_position = partition.position
        # A partition that is behind would skip the events up to the shared position.
        if partition.position == self._shared_position:
            del self._out_of_step[partition.number]
            self._in_step_mask |= 1 << partition.number

    def _leave_step(self, partition: _PartitionCursor) -> None:
        """Give a partition a read position of its own, if it doesn't have one."""
        if partition.number not in self._out_of_step:
            self._update_position(partition)
            self._out_of_step[partition.number] = partition
            self._in_step_mask &= ~(1 << partition.number)

    def _update_position(self, partition: _PartitionCursor) -> None:
        if partition.position < self._shared_position and partition.number not in self._out_of_step:
            partition.position = self._shared_position

    @property
    def waits_for_read(self) -> bool:
        """Whether a partition needs events but is excluded from the read in progress."""
        if self._has_enough_work:
            return False
        if self._is_read_paused:
            return True
        return self._read_omits_partition and any(
            not each.is_being_read and self._can_read(each) for each in self._out_of_step.values()
        )

    @property
    def _has_enough_work(self) -> bool:
        return self._pending_count >= READ_AHEAD and len(self._ready) >= self._parallel

    def _can_read(self, partition: _PartitionCursor) -> bool:
        # Hysteresis: once a partition's buffer is full, reading resumes only when it is half empty.
        limit = limits.EVENTS_PENDING if partition.is_being_read else limits.EVENTS_PENDING // 2
        return (
            not partition.is_revoked
            and len(partition.pending) < limit
            and self._pending_bytes < limits.EVENTS_PENDING_BYTES
        )

    def _key_capacity(self, key: int) -> int:
        """Return how many more events with this key may be held in memory."""
        queue = self._queues.get(key) if self._ordered else None
        if queue is None:
            return limits.EVENTS_PENDING_PER_KEY
        has_failed = queue[0].attempts > queue[0].is_running or queue[0].undecodable_since
        return 0 if has_failed else limits.EVENTS_PENDING_PER_KEY - len(queue)

    def _needs_more(self, key: int) -> bool:
        """Return whether a lagging key's queue has drained enough to read more events."""
        # Catching up also rereads the events of other keys, so wait until a large batch fits.
        return self._key_capacity(key) >= limits.EVENTS_PENDING_PER_KEY // 2

    def offer(self, stored: StoredEvent) -> None:
        """Accept the next event of the current read."""
        partition = self._partitions.get(stored.key % self._partition_count)
        if partition is None or not partition.is_being_read:
            return  # The partition has been released, or isn't part of this read.
        self._update_position(partition)

        # A lagging key has a read position of its own, behind that of its partition.
        is_lagging = stored.key in partition.lagging
        read_position = partition.lagging.get(stored.key, partition.position)
        is_new = stored.position > read_position
        if is_new:
            # Unless its key is being reread, this event would overtake the key's earlier ones.
            is_wanted = not is_lagging or stored.key in partition.rereading
        else:
            # A read may start early for the sake of another partition or key. Of the events that it
            # repeats, we only want those that the previous owner left unacknowledged.
            is_wanted = stored.position in partition.inherited
        if not is_wanted:
            return

        if not self._can_read(partition):
            self._suspend_partition(partition, stored)
        elif is_new and self._key_capacity(stored.key) <= 0:
            self._suspend_key(partition, stored)
        else:
            if is_lagging and is_new:
                partition.lagging[stored.key] = stored.position
            self._accept(partition, stored)

    def _suspend_partition(self, partition: _PartitionCursor, declined: StoredEvent) -> None:
        """Take a partition out of the current read. It will resume at the declined event."""
        self._leave_step(partition)
        self._advance(partition, declined.position - 1)
        partition.is_being_read = False
        self._read_omits_partition = True

    def _suspend_key(self, partition: _PartitionCursor, declined: StoredEvent) -> None:
        """Let a full or blocked key lag behind, so that the partition's other keys can go on."""
        self._leave_step(partition)
        partition.lagging.setdefault(declined.key, declined.position - 1)
        partition.rereading.discard(declined.key)

    def _accept(self, partition: _PartitionCursor, stored: StoredEvent) -> None:
        """Queue a newly read event, counting the attempts made by previous owners."""
        if stored.position > partition.position:
            partition.position = stored.position
        event = _PendingEvent(stored)
        if stored.position <= partition.doubtful:
            self._doubt(partition, event)
        unacked = partition.inherited.pop(stored.position, None)
        if unacked is not None:
            event.inherit(unacked, *partition.assigned_at)
        partition.pending[stored.position] = event
        partition.has_progress = True
        self._pending_count += 1
        self._pending_bytes += len(stored.record)
        name = self._queue_of(stored)
        if name in self._queues:
            self._queues[name].append(event)
        else:
            self._queues[name] = deque((event,))
            self._enqueue(event)

    @staticmethod
    def _doubt(partition: _PartitionCursor, event: _PendingEvent) -> None:
        """Mark an event that the partition's previous owner may have started before it crashed."""
        event.is_doubtful = True
        partition.doubted += 1
        event.needs_announcing = partition.crashes > 1 or partition.doubted <= ANNOUNCED_EVENTS
        if partition.doubted >= DOUBTFUL_EVENTS:
            partition.doubtful = 0

    def read_until(self, position: int) -> None:
        """Record that every event up to `position` has been offered."""
        self._shared_position = max(self._shared_position, position)
        for each in self._out_of_step.values():
            if each.is_being_read and not each.is_revoked:
                self._advance(each, position)

    def _advance(self, partition: _PartitionCursor, position: int) -> None:
        """Record that every event of `partition` up to `position` has been offered."""
        partition.position = max(partition.position, position)
        if not partition.lagging and not partition.inherited:
            return
        for key in [key for key in partition.lagging if key in partition.rereading]:
            partition.lagging[key] = max(partition.lagging[key], position)
            if partition.lagging[key] >= partition.position:
                del partition.lagging[key]
                partition.has_progress = True
        partition.rereading = set()
        for removed in [each for each in partition.inherited if each <= position]:
            del partition.inherited[removed]  # The event has expired or will be reread later.
            partition.has_progress = True

    def _queue_of(self, stored: StoredEvent) -> int:
        return stored.key if self._ordered else stored.position

    def _enqueue(self, event: _PendingEvent) -> None:
        """Put an event into the queue that matches its state."""
        if not (event.attempts or event.crashes or event.needs_announcing or event.due > -inf):
            self._ready.append(event)  # This is by far the most common case.
            return
        position = event.stored.position
        may_be_innocent = 0 < event.crashes <= SUSPECT_CRASHES
        if event.attempts >= self._max_attempts and not may_be_innocent:
            self._dead.append(event)
        elif event.due > -inf:
            heappush(self._delayed, (event.due, position, event))
        elif event.is_suspect:
            heappush(self._suspects, (event.attempts, position, event))
        elif event.needs_announcing:
            self._to_announce.append(event)
        else:
            self._ready.append(event)

    # Event handling.

    @property
    def deadline(self) -> float:
        """When the next redelivery is due, on the node's clock."""
        return self._delayed[0][0] if self._delayed else inf

    def take(
        self, now: float, interventions: Mapping[int, Intervention] | None = None
    ) -> list[EventDelivery | DeadLetter]:
        """Return the deliveries and dead letters that are ready to be processed.

        The caller reports each outcome by calling `handled` or `failed`.

        Args:
            interventions: Identifies the events whose backoff an operator has cut short.
        """
        if self._delayed:
            if interventions:
                self._cut_backoffs_short(now, interventions)
            self._requeue_due(now)

        # Dead letters need no handler, and announced events have already reserved their capacity,
        # so neither has to wait. Events of revoked partitions are left to their next owner.
        work: list[EventDelivery | DeadLetter] = []
        for event in self._dead:
            has_started = self._try_to_start(event)
            if has_started:
                work.append(DeadLetter(event.stored, event.attempts, event.reason))
        self._dead.clear()
        for event in self._startable:
            delivery = self._try_to_deliver(event)
            if delivery is not None:
                work.append(delivery)
        self._startable.clear()

        # Leave room for the events that are waiting to be announced. Otherwise, a backlog of ready
        # events would always take the capacity first, and they would never start.
        room = self._free_capacity - len(self._to_announce)
        while self._ready and room > 0:
            delivery = self._try_to_deliver(self._ready.popleft())
            if delivery is not None:
                work.append(delivery)
                room -= 1
        return work

    def _requeue_due(self, now: float) -> None:
        """Requeue the events whose backoff has ended."""
        while self._delayed and self._delayed[0][0] <= now:
            _, _, event = heappop(self._delayed)
            event.due = -inf  # Otherwise, `_enqueue` would delay it again.
            event.retry_at = 0
            self._enqueue(event)

    def _cut_backoffs_short(self, now: float, interventions: Mapping[int, Intervention]) -> None:
        for i, (_, position, event) in enumerate(self._delayed):
            request = interventions.get(position)
            if request is not None and event.attempts <= request.attempts:
                self._delayed[i] = (now, position, event)
        heapify(self._delayed)

    @property
    def is_isolating(self) -> bool:
        """Whether an event that is suspected of causing crashes is being run in isolation."""
        return self._isolated is not None

    @property
    def _free_capacity(self) -> int:
        """The number of additional deliveries that may start without exceeding the limit."""
        if self._suspects or self._isolated is not None:
            return 0
        return self._parallel - self._running_count - len(self._announced) - len(self._startable)

    def _try_to_deliver(self, event: _PendingEvent) -> EventDelivery | None:
        """Start an event's next attempt, or return None if its partition has been revoked."""
        if self._try_to_start(event):
            event.attempts += 1
            return EventDelivery(event.stored, event.attempts)
        if event is self._isolated:
            self._isolated = None
        return None

    def _try_to_start(self, event: _PendingEvent) -> bool:
        """Mark an event as running, or return False if its partition has been revoked."""
        partition = self._partitions.get(event.stored.key % self._partition_count)
        if partition is None or partition.is_revoked:
            return False
        event.is_running = True
        if event.stored.position > partition.listed_until:
            partition.listed_until = event.stored.position
        partition.running += 1
        partition.has_progress = True
        self._running_count += 1
        return True

    def handled(self, stored: StoredEvent) -> None:
        """Acknowledge an event that was handled or stored as a dead letter."""
        partition, event = self._mark_finished(stored)
        del partition.pending[stored.position]
        self._pending_count -= 1
        self._pending_bytes -= len(stored.record)
        name = self._queue_of(stored)
        queue = self._queues[name]
        assert queue.popleft() is event
        if queue:
            self._enqueue(queue[0])
        else:
            del self._queues[name]
        key = stored.key
        if key in partition.lagging and key not in partition.rereading and self._needs_more(key):
            # The key is ready to catch up, but the read in progress may block for a long time.
            # This makes `waits_for_read` true, so that the driver starts another.
            partition.is_being_read = False
            self._read_omits_partition = True

    def is_first_attempt(self, stored: StoredEvent) -> bool:
        """Return whether a running event has never failed before, here or elsewhere."""
        partition = self._partitions[stored.key % self._partition_count]
        return partition.pending[stored.position].attempts == 1

    def failed(
        self,
        stored: StoredEvent,
        reason: str,
        now: float,
        *,
        unix_time: float = 0.0,
        permanent: bool = False,
    ) -> None:
        """Record that the handler failed, and schedule a redelivery or a dead letter.

        Args:
            permanent: If true, dead-letter the event immediately instead of retrying it.
        """
        partition, event = self._mark_failed(stored, reason)
        event.undecodable_since = 0
        if permanent:
            self._dead.append(event)
            return
        if event.attempts < self._max_attempts:
            delay = REDELIVERY_BACKOFF.delay(event.attempts - 1)
            event.due = now + delay
            event.retry_at = ceil(unix_time + delay)
            self._evict_successors(partition, self._queues[self._queue_of(stored)])
        self._enqueue(event)

    def undecodable(
        self,
        stored: StoredEvent,
        reason: str,
        now: float,
        *,
        unix_time: float,
        is_counted: bool,
        is_split: bool,
    ) -> None:
        """Let an event wait for a deployment that can decode it, and dead-letter it if none comes.

        Args:
            is_counted: Whether to use up an attempt. An operator's retry stands until one is used.
            is_split: Whether a traffic split also gives a share to other instances than ours.
        """
        partition, event = self._mark_failed(stored, reason)
        wait = UNDECODABLE_WAIT_IN_SPLIT if is_split else UNDECODABLE_WAIT
        if event.undecodable_since and unix_time > event.undecodable_since + 2 * wait:
            # A running consumer would have ended this wait long ago, so none was running. No
            # deployment has had its chance in that time, and so the wait starts again.
            event.undecodable_since = int(unix_time)

        # A wait normally starts now. But once one has timed out, later ones are backdated to its
        # start (`_futile_since`), or to their event's publication if that is later. Otherwise, a
        # hundred bad events would block their key for a hundred full waits.
        published_at = decode_record(stored.record).time / 1e6
        since = event.undecodable_since or max(published_at, self._futile_since)
        event.undecodable_since = int(min(since, unix_time))

        remaining = event.undecodable_since + wait - unix_time
        if remaining <= 0:
            self._futile_since = min(self._futile_since, event.undecodable_since)
            self._give_up_waiting(event, "no code that can decode it has taken over")
            return
        if self._hold_too_much([event, *self._waiting_for_code(partition)]):
            self._give_up_waiting(event, CROWDED)
            return
        if not is_counted:
            event.attempts -= 1
        delay = min(remaining, UNDECODABLE_WAIT)  # The split may have ended by then.
        event.due = now + ceil(delay)  # A tiny remainder might not advance the clock.
        self._evict_successors(partition, self._queues[self._queue_of(stored)])
        self._enqueue(event)

    @staticmethod
    def _waiting_for_code(partition: _PartitionCursor) -> list[_PendingEvent]:
        undecodable = [each for each in partition.pending.values() if each.undecodable_since]
        return [each for each in undecodable if each.due > -inf and not each.is_running]

    def _held_by(self, event: _PendingEvent) -> Sequence[_PendingEvent]:
        """Return the events that stay in memory for as long as this one waits."""
        return (event,)

    def _hold_too_much(self, waiting: list[_PendingEvent]) -> bool:
        """Return whether these events of one partition could keep other keys from being read."""
        held = [each for event in waiting for each in self._held_by(event)]
        if len(held) > self._held_events_max:
            return True
        # A partition may exceed its even share of the bytes while the total is within the limit.
        if self._pending_bytes <= self._held_bytes_max:
            return False
        size = sum(len(each.stored.record) for each in held)
        return size > self._held_bytes_max / len(self._partitions)

    def _give_up_waiting(self, event: _PendingEvent, cause: str) -> None:
        advice = f"; {cause}, so deploy such code and run `microos event retry`"
        event.reason = event.reason[: limits.EVENT_STRING_LENGTH - len(advice)] + advice
        event.due = -inf
        self._dead.append(event)

    def _mark_failed(
        self, stored: StoredEvent, reason: str
    ) -> tuple[_PartitionCursor, _PendingEvent]:
        partition, event = self._mark_finished(stored)
        event.reason = reason
        # The process has survived this attempt, which clears the event of any suspicion.
        event.crashes = 0
        event.is_doubtful = event.needs_announcing = False
        return partition, event

    def not_started(self, stored: StoredEvent, now: float) -> None:
        """Redeliver an unstarted or interrupted event without counting the attempt."""
        _, event = self._mark_finished(stored)
        event.attempts -= 1
        event.due = now + NOT_STARTED_DELAY
        self._enqueue(event)

    def _evict_successors(self, partition: _PartitionCursor, queue: deque[_PendingEvent]) -> None:
        """Evict the events queued behind a failed one, to be reread once it has been handled."""
        first = queue[0].stored
        self._leave_step(partition)
        while len(queue) > 1:
            stored = queue.pop().stored
            del partition.pending[stored.position]
            self._pending_count -= 1
            self._pending_bytes -= len(stored.record)
            partition.lagging[stored.key] = first.position
            partition.rereading.discard(stored.key)

    def _mark_finished(self, stored: StoredEvent) -> tuple[_PartitionCursor, _PendingEvent]:
        partition = self._partitions[stored.key % self._partition_count]
        event = partition.pending[stored.position]
        event.is_running = event.is_announced = False
        if event is self._isolated:
            self._isolated = None
        partition.running -= 1
        partition.has_progress = True
        self._running_count -= 1
        return partition, event

    # Committing progress.

    @property
    def has_progress(self) -> bool:
        """Whether there is anything to commit."""
        return any(each.has_progress for each in self._partitions.values()) or self.is_urgent

    @property
    def is_urgent(self) -> bool:
        """Whether the next commit is needed to announce events or to release a partition."""
        return self._can_announce or any(not each.running for each in self._revoked.values())

    @property
    def _can_announce(self) -> bool:
        if self._suspects:
            return (
                not (self._running_count or self._announced or self._startable)
                and self._may_isolate()
            )
        return bool(self._to_announce) and self._free_capacity > 0

    def prepare_commit(self, queued: Collection[int] = ()) -> tuple[PartitionProgress, ...]:
        """Return the progress made since the last call, for the caller to commit.

        Call `committed` once the progress has been written to the Raft log.

        Args:
            queued: The positions of the deliveries that haven't reached their handler yet.
        """
        self._announce_waiting_events()

        self._commit_count += 1
        includes_idle = self._commit_count % IDLE_COMMIT_PERIOD == 0
        progress = []
        for partition in list(self._partitions.values()):
            # A revoked partition is handed over only once its handlers have finished.
            releases = partition.is_revoked and not partition.running
            if not (partition.has_progress or releases or includes_idle):
                continue
            self._update_position(partition)
            partition.listed_until = self._commit_position(partition)
            progress.append(self._progress(partition, queued, releases=releases))

            if releases:
                self._drop(partition)
                self._releasing |= {partition.number}
            else:
                # A queued event can reach its handler without the core being told, which changes
                # its attempts, so its partition must be in the next commit too.
                has_queued_events = not partition.pending.keys().isdisjoint(queued)
                partition.has_progress = has_queued_events
        return tuple(progress)

    def _announce_waiting_events(self) -> None:
        """Choose the events that the next commit records as in flight before they start."""
        # A suspect runs alone, so once one is chosen, `_can_announce` is false for all others.
        if self._suspects and self._can_announce:
            _, _, self._isolated = heappop(self._suspects)
            self._announce(self._isolated)
        while self._to_announce and self._can_announce:
            self._announce(self._to_announce.popleft())

    def _announce(self, event: _PendingEvent) -> None:
        event.is_announced = True
        self._announced.append(event)
        partition = self._partitions[event.stored.key % self._partition_count]
        partition.listed_until = max(partition.listed_until, event.stored.position)
        partition.has_progress = True

    def _progress(
        self, partition: _PartitionCursor, queued: Collection[int], *, releases: bool
    ) -> PartitionProgress:
        """Return a partition's progress up to `listed_until`."""
        unacked = self._unacked_events(partition, queued, releases=releases)
        return PartitionProgress(
            partition=partition.number,
            position=partition.listed_until,
            pending=(*partition.inherited.values(), *unacked),
            # The crash count is reset once no event remains in doubt.
            crashes=partition.crashes if partition.has_doubtful_events() else 0,
            releases=releases,
            lagging=tuple(partition.lagging.items()),
        )

    def _unacked_events(
        self, partition: _PartitionCursor, queued: Collection[int], *, releases: bool
    ) -> list[UnackedEvent]:
        """Describe the pending events as the next owner should find them if this process dies."""
        unacked = []
        for position, event in partition.pending.items():
            if position > partition.listed_until:
                continue
            # An announced event starts after this commit, unless that gives up its partition.
            is_about_to_start = event.is_announced and not event.is_running and not releases
            # If the process is killed while it stops, the event isn't to blame (see `leave`).
            is_in_flight = (event.is_running or is_about_to_start) and not self.is_leaving

            if self.is_leaving:
                attempts = max(0, event.attempts - 1) if event.is_running else event.attempts
            elif event.is_suspect:
                # Count the attempt in advance, since a crash would prevent any later commit.
                attempts = event.attempts + 1 if is_about_to_start else event.attempts
            elif position in queued:
                attempts = event.attempts - 1  # The latest one hasn't reached the handler yet.
            else:
                attempts = event.attempts
            unacked.append(
                UnackedEvent(
                    position,
                    attempts,
                    is_in_flight,
                    event.crashes,
                    event.undecodable_since,
                    event.retry_at,
                )
            )
        return unacked

    def _commit_position(self, partition: _PartitionCursor) -> int:
        """Return the position to commit. The events that merely wait their turn count as unread.

        Otherwise, every commit would list the whole buffer while there is a backlog.
        """
        if partition.lagging or partition.inherited:
            return partition.position
        started = partition.listed_until
        waiting = [position for position in partition.pending if position > started]
        return min(waiting) - 1 if waiting else partition.position

    def committed(self) -> None:
        """Record that the last prepared commit has been written to the Raft log."""
        self._releasing = frozenset()
        self._startable += self._announced
        self._announced = []

    def _drop(self, partition: _PartitionCursor) -> None:
        """Discard all state of a partition that is being released."""
        del self._partitions[partition.number]
        del self._out_of_step[partition.number]
        del self._revoked[partition.number]
        self._pending_count -= len(partition.pending)
        for event in partition.pending.values():
            self._pending_bytes -= len(event.stored.record)
            self._queues.pop(self._queue_of(event.stored), None)
        self._stop_scheduling(partition.pending)

    def _stop_scheduling(self, positions: Container[int]) -> None:
        """Remove the events at these positions from wherever they are waiting."""

        def stays(event: _PendingEvent) -> bool:
            return event.stored.position not in positions

        if self._isolated is not None and not stays(self._isolated):
            self._isolated = None
        self._ready = deque(filter(stays, self._ready))
        self._to_announce = deque(filter(stays, self._to_announce))
        self._dead = list(filter(stays, self._dead))
        self._announced = list(filter(stays, self._announced))
        self._startable = list(filter(stays, self._startable))

        # Filtering a heap may break its order, so the two heaps are rebuilt.
        self._suspects = [
            (attempts, position, event)
            for attempts, position, event in self._suspects
            if stays(event)
        ]
        self._delayed = [
            (due, position, event) for due, position, event in self._delayed if stays(event)
        ]
        heapify(self._suspects)
        heapify(self._delayed)
