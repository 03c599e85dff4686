"""A consumer's scheduler: which of its events starts next, and with what precautions.

This is a part of `ConsumerCore` (`delivery.py`), which is the place to start reading.

Theory of operation
===================

The scheduler only sees the first event of each key, so it needn't care about their order. `add`
puts an event into one of five collections, and from there it moves through the `EventPhase`s:

    WAITING                            STARTING                                   RUNNING

    ready ─────────────────────────────────────────────────────────────── take ─▶ delivery
    _to_write ─┬─ begin_write_ahead ─▶ _writing ─ committed ─▶ _written ─ take ─▶ delivery
    _suspects ─┘
    _exhausted ────────────────────────────────────────────────────────── take ─▶ dead letter
    _delayed ── when its backoff ends, `add` chooses again

`finish` makes a running event `WAITING` again. The core then acknowledges it, or adds it once more.

Poison events
-------------

Suppose that an event makes its handler run out of memory. An attempt normally starts before any
commit mentions it, so the process dies without counting it. The next owner of the partition dies in
the same way, and so on forever. Committing every attempt first would be too slow, and would still
blame all events that happened to run at the time. So we escalate, at a growing cost in throughput:

1. After a crash, the likeliest causes use write-ahead (`ConsumerCore._accept` chooses them): we
   commit them as in flight, and only then start them. If the process dies again, the next owner
   knows what was running.
2. An event that was in flight during two crashes is a suspect, and runs in isolation: the consumer
   lets its other events finish, and starts none until the suspect has finished.
3. An event that was in flight during a third crash ran alone, so it is the poison event. It becomes
   a dead letter once it has used up its attempts, and until then it keeps running in isolation.

Invariants
----------

1. An event is in at most one collection, and in none while it runs. Otherwise, it would run twice.
2. An event that needs write-ahead doesn't start before `committed`, or its crash leaves no trace.
3. This consumer runs no other delivery beside a suspect, and an event with one or two crashes gets
   another attempt even if it has none left. Otherwise, healthy events would become dead letters
   too. The node's other consumers keep running, and only hold back their own suspects.
4. No event of a revoked partition starts, or the partition might never become idle. `take` drops
   such an event, but it stays pending, so the commit leaves it to the next owner.

Threads: node only.
"""

from collections import deque
from collections.abc import Callable, Container, Mapping
from heapq import heapify, heappop, heappush
from math import inf

import msgspec

from microos._base import limits
from microos.event._groups.failures import Intervention
from microos.event._groups.partition import RUNNING, STARTING, WAITING, OwnedPartition, PendingEvent
from microos.event._record import (
    BROKER_POSITIONS,
    FAILED_ATTEMPTS,
    FAILED_GROUP,
    FAILED_ID,
    FAILED_REASON,
    EventRecord,
    StoredEvent,
    decode_record,
    effective_id,
)
from microos.event._topic import DEAD_LETTER_SUFFIX

SUSPECT_CRASHES = 2
"""An event runs in isolation once it has been in flight during this many crashes."""


class EventDelivery(msgspec.Struct, frozen=True, gc=False):
    """An instruction to run the handler on an event."""

    stored: StoredEvent
    attempt: int
    awaited_topic: str = ""
    """See `PendingEvent`."""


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
        id = f"{self.stored.position:x}/{group}"
        if self.stored.position >= BROKER_POSITIONS:
            # A recreated topic reuses positions, and the log would drop this as a duplicate.
            id += f"/{record.time:x}"
        topic = record.topic + DEAD_LETTER_SUFFIX
        return msgspec.structs.replace(record, topic=topic, id=id, metadata=metadata)


class DeliveryScheduler:
    """Decides when each event starts. See `ConsumerCore` for the other arguments.

    Args:
        partitions: The consumer's current partitions, by number.
        partition_count: An event's partition is its key modulo this.
    """

    def __init__(
        self,
        partitions: Mapping[int, OwnedPartition],
        partition_count: int,
        *,
        attempts: int,
        parallel: int,
        may_isolate: Callable[[], bool],
    ) -> None:
        self._partitions = partitions
        self._partition_count = partition_count
        self._max_attempts = attempts
        self._parallel = parallel
        self._may_isolate = may_isolate

        # The events that are `WAITING`.
        self.ready: deque[PendingEvent] = deque()
        """These only need capacity."""
        self._to_write: deque[PendingEvent] = deque()
        """These need capacity and write-ahead."""
        self._suspects: list[tuple[int, int, PendingEvent]] = []
        """These need isolation and write-ahead. A heap of (attempts, position, event)."""
        self._delayed: list[tuple[float, int, PendingEvent]] = []
        """These are in a backoff. A heap of (due, position, event)."""
        self._exhausted: list[PendingEvent] = []
        """These get no further attempt, and become dead letters."""

        # The events that are `STARTING`. They already count against `parallel`.
        self._writing: list[PendingEvent] = []
        """The commit that lists these as in flight is under way."""
        self._written: list[PendingEvent] = []
        """That commit has succeeded, so the next `take` starts these."""

        self._running = 0
        """The number of events that are `RUNNING`."""
        self.isolated: PendingEvent | None = None
        """The suspect that is starting or running, if any."""

    def add(self, event: PendingEvent) -> None:
        """Schedule the next attempt of an event, or its dead letter if it has none left."""
        if not (event.attempts or event.crashes or event.needs_write_ahead or event.due > -inf):
            self.ready.append(event)  # Only a shortcut, for what is by far the most common case.
            return

        position = event.stored.position
        may_be_innocent = 0 < event.crashes <= SUSPECT_CRASHES
        if event.attempts >= self._max_attempts and not may_be_innocent:
            self._exhausted.append(event)
        elif event.due > -inf:
            heappush(self._delayed, (event.due, position, event))
        elif event.crashes >= SUSPECT_CRASHES:
            # The fewest attempts go first, so that the poison event, whose attempts grow with each
            # crash, lets the healthy suspects through.
            heappush(self._suspects, (event.attempts, position, event))
        elif event.needs_write_ahead:
            self._to_write.append(event)
        else:
            self.ready.append(event)

    def add_dead_letter(self, event: PendingEvent) -> None:
        """Schedule the dead letter of an event, even if it has attempts left."""
        self._exhausted.append(event)

    def remove(self, positions: Container[int]) -> None:
        """Unschedule the events at these positions, none of which may be running."""

        def stays(event: PendingEvent) -> bool:
            return event.stored.position not in positions

        if self.isolated is not None and not stays(self.isolated):
            self.isolated = None
        self.ready = deque(filter(stays, self.ready))
        self._to_write = deque(filter(stays, self._to_write))
        for events in (self._exhausted, self._writing, self._written):
            events[:] = filter(stays, events)

        # Filtering a heap may break its order.
        self._suspects = [entry for entry in self._suspects if stays(entry[2])]
        self._delayed = [entry for entry in self._delayed if stays(entry[2])]
        heapify(self._suspects)
        heapify(self._delayed)

    # Starting and finishing.

    @property
    def deadline(self) -> float:
        """When the next backoff ends, on the node's clock, or inf."""
        return self._delayed[0][0] if self._delayed else inf

    @property
    def _free_capacity(self) -> int:
        """How many more events may start, other than suspects."""
        # While a suspect is waiting, we let the running events drain so that it can run alone.
        if self._suspects or self.isolated is not None:
            return 0
        return self._parallel - self._running - len(self._writing) - len(self._written)

    def take(
        self, now: float, interventions: Mapping[int, Intervention] | None
    ) -> list[EventDelivery | DeadLetter]:
        """Start the events that can start now, and return what the driver must do for them."""
        # An operator's request ends an event's backoff, unless an attempt has been made since.
        delayed = self._delayed
        if delayed and interventions:
            for i, (_, position, event) in enumerate(delayed):
                request = interventions.get(position)
                if request is not None and event.attempts <= request.attempts:
                    delayed[i] = (now, position, event)
            heapify(delayed)

        while delayed and delayed[0][0] <= now:
            _, _, event = heappop(delayed)
            event.due = -inf  # Otherwise, `add` would delay it again.
            event.retry_at = 0
            self.add(event)

        # Dead letters need no handler, so they don't wait for capacity.
        work: list[EventDelivery | DeadLetter] = []
        for event in self._exhausted:
            has_started = self._try_to_start(event)
            if has_started:
                work.append(DeadLetter(event.stored, event.attempts, event.reason))
        self._exhausted.clear()

        # These took their capacity when their write-ahead began.
        for event in self._written:
            if self._try_to_start(event):
                event.attempts += 1
                work.append(EventDelivery(event.stored, event.attempts, event.awaited_topic))
        self._written.clear()

        # Leave room for the events that still need their write-ahead. Otherwise, a backlog of ready
        # events would always take the capacity first, and they would never start.
        room = self._free_capacity - len(self._to_write) if self.ready else 0
        while self.ready and room > 0:
            event = self.ready.popleft()
            if self._try_to_start(event):
                event.attempts += 1
                work.append(EventDelivery(event.stored, event.attempts, event.awaited_topic))
                room -= 1
        return work

    def _try_to_start(self, event: PendingEvent) -> bool:
        """Make an event `RUNNING`, or return False if its partition has been revoked."""
        stored = event.stored
        partition = self._partitions.get(stored.key % self._partition_count)
        if partition is None or partition.is_revoked:
            if event is self.isolated:
                self.isolated = None
            return False

        event.phase = RUNNING
        self._running += 1
        partition.running += 1
        partition.has_progress = True
        if stored.position > partition.commit_position:
            partition.commit_position = stored.position
        return True

    def finish(self, stored: StoredEvent) -> tuple[OwnedPartition, PendingEvent]:
        """Record that an event is no longer running, and return what we know about it."""
        partition = self._partitions[stored.key % self._partition_count]
        event = partition.pending[stored.position]
        event.phase = WAITING
        self._running -= 1
        partition.running -= 1
        partition.has_progress = True
        if event is self.isolated:
            self.isolated = None
        return partition, event

    # Write-ahead.

    @property
    def can_write_ahead(self) -> bool:
        """Whether an event lacks nothing but its write-ahead to start."""
        if self._suspects:
            is_idle = not (self._running or self._writing or self._written)
            return is_idle and self._may_isolate()
        return bool(self._to_write) and self._free_capacity > 0

    @property
    def is_writing_ahead(self) -> bool:
        """Whether any event is waiting for `committed`."""
        return bool(self._writing)

    def begin_write_ahead(self) -> None:
        """Choose the events that the next commit lists as in flight, and that start after it."""
        # Suspects go first. Once we have chosen one, `can_write_ahead` is false until it finishes.
        while (self._suspects or self._to_write) and self.can_write_ahead:
            if self._suspects:
                _, _, event = heappop(self._suspects)
                self.isolated = event
            else:
                event = self._to_write.popleft()
            event.phase = STARTING
            self._writing.append(event)

            stored = event.stored
            partition = self._partitions[stored.key % self._partition_count]
            partition.commit_position = max(partition.commit_position, stored.position)
            partition.has_progress = True

    def committed(self) -> None:
        """Let the events that `begin_write_ahead` has chosen start."""
        self._written += self._writing
        self._writing.clear()
