"""The sans-I/O core of a consumer: at-least-once delivery, in order per key, with dead letters.

Theory of operation
===================

As in Kafka, a group's events are divided into partitions by key, and each partition belongs to one
consumer at a time. The consumer commits its progress, and the next owner resumes from there. Unlike
in Kafka, a partition's keys are handled concurrently. So if event 3 keeps failing while 4 and 6
succeed, one offset can't describe the progress: committing 6 would lose event 3, and committing 2
would repeat more and more events at each handover. A commit (`PartitionProgress`) is therefore a
position together with its exceptions:

    position    1  2  3  4  5  6  7        position: 6
    key         a  b  a  b  a  b  b        pending:  event 3, with its number of attempts
    handled     ✓  ✓  ·  ✓  ·  ✓  ·        lagging:  key a, which is unread after 3

The core does no I/O. Its driver (`log_consumer.py`, which delivers through `dispatcher.py`) has
three jobs, whose steps may interleave:

    read      `next_read`, then `offer` for each event found, then `read_until`
    deliver   `take`, then `handled` or one of the outcomes below for each item
    commit    `prepare_commit`, then `committed`, for one commit at a time

An event passes through two parts, each with its own theory of operation. `buffer.py` decides what
to read, and keeps one queue per key. `scheduler.py` decides when the first event of a queue starts,
and finds the events that crash the process. This module connects them, decides what each outcome
means, and writes and resumes commits. `partition.py` has the records that all three share.

    log ─▶ buffer ─▶ scheduler ─▶ running ─▶ handled, or stored as a dead letter
                         ▲           │
                         └───────────┘ failed        after 1, 2, 4 … 60 s, or as a dead letter
                                       undecodable   after up to 5 min, or as a dead letter
                                       blocked       after 1, 2, 4 … 60 s
                                       not_started   after 1 s

A partition is handed over in three steps:

    assign ─▶ owned ─ revoke ─▶ revoked ─ prepare_commit ─▶ releasing ─ committed ─▶ gone
                                          (once it is idle)

Invariants
----------

1. Every unacknowledged event lies after a commit's position, or is covered by its `pending` or
   `lagging`. Otherwise, the next owner would skip it.
2. Only the first event of a key's queue is scheduled, and it stays first until it is acknowledged.
   Otherwise, later events would overtake one that has failed.
3. A partition is released only while none of its events is running. Otherwise, two consumers would
   handle the same key at once.
4. A commit lists every pending event that has started (see `commit_position`). Otherwise, its
   attempts would start from zero with each owner, and it might never become a dead letter.

For a real Kafka topic, `_kafka/progress.py` has a subclass that is given events instead of reading.

Threads: node only.
"""

from collections.abc import Callable, Collection, Container, Mapping
from math import ceil, inf

from microos._base import limits
from microos._base.timing.backoff import Backoff
from microos.event._groups.buffer import EventBuffer
from microos.event._groups.commands import PartitionProgress, UnackedEvent
from microos.event._groups.failures import Intervention
from microos.event._groups.partition import RUNNING, STARTING, OwnedPartition, PendingEvent
from microos.event._groups.scheduler import (
    SUSPECT_CRASHES,
    DeadLetter,
    DeliveryScheduler,
    EventDelivery,
)
from microos.event._record import PARTITIONS, StoredEvent, decode_record

__all__ = ["ConsumerCore", "DeadLetter", "EventDelivery"]

UNCONFIRMED_REFUSALS_MAX = 5
"""How many rejections in a row cost no attempt, although we never find the share full.

The share may have just been freed, or our replica may lag. But if the handler goes on failing where
we see room, as when it raises an old error again, only its attempts limit how often it is repeated.
"""

REDELIVERY_BACKOFF = Backoff(1.0, 60.0)

NOT_STARTED_DELAY = 1.0
"""Seconds before an event that never reached its handler is delivered again."""

READ_AHEAD = 2 * limits.EVENT_BATCH_SIZE
"""The number of events in memory at which reading stops, provided that enough of them can start.

Reading on until each partition is full would leave them at different positions, and every later
read would then return the events of only a few.
"""

IDLE_COMMIT_PERIOD = 100
"""The number of commits between offset updates for idle partitions.

Without these updates, both `microos event groups` and the next owner of an idle partition would
have to scan the event log from that partition's last event onward.
"""

IN_DOUBT_EVENTS = 1024
"""The most events per partition that are in doubt after a crash.

If the poison event lies beyond them, each crash still moves the committed position closer to it.
"""

WRITE_AHEAD_EVENTS = 16
"""How many of those use write-ahead after the first crash. After a second one, they all do.

Events with the same key need one commit each, which would be too slow for an entire backlog.
"""

UNDECODABLE_WAIT = 300.0
"""Seconds for which an event waits for code that can decode it, before it is dead-lettered."""

UNDECODABLE_WAIT_IN_SPLIT = 3600.0
"""The same during a traffic split, because a canary takes much longer than a rolling restart."""

TOO_MANY_UNDECODABLE = "too many events are waiting for code that can decode them"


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

    # Kafka's `KafkaConsumerCore` overrides these four.
    _partition_count = PARTITIONS
    """An event's partition is its key modulo this."""
    _can_reread = True
    """Whether a key's events can be evicted from memory and read again."""
    _held_events_max = 3 * limits.EVENTS_PENDING // 8
    _held_bytes_max = limits.EVENTS_PENDING_BYTES // 4
    """What undecodable events may hold, which must be below the level at which reading resumes."""

    def __init__(
        self,
        *,
        attempts: int,
        ordered: bool = True,
        parallel: int = limits.EVENTS_RUNNING,
        may_isolate: Callable[[], bool] = lambda: True,
    ) -> None:
        self._max_attempts = attempts
        self._parallel = parallel

        self._buffer = EventBuffer(ordered=ordered)
        self._partitions: Mapping[int, OwnedPartition] = self._buffer.partitions
        """The partitions that are owned or revoked. Only the buffer adds and removes them."""
        self._scheduler = DeliveryScheduler(
            self._partitions,
            self._partition_count,
            attempts=attempts,
            parallel=parallel,
            may_isolate=may_isolate,
        )

        self._revoked: dict[int, OwnedPartition] = {}
        """The revoked partitions, so that `is_urgent` needn't look at all the others."""
        self._releasing: frozenset[int] = frozenset()
        """The partitions that the commit in flight releases. We only remember their numbers."""
        self.is_leaving = False
        """Whether `leave` has been called."""

        self._is_read_deferred = False
        """Whether the last `next_read` declined to read because there was enough work."""
        self._commit_count = 0
        self._expired_wait_start = inf
        """The earliest `undecodable_since` of any event that has waited in vain."""

    # Partitions.

    @property
    def partitions(self) -> frozenset[int]:
        """The assigned partitions, including those whose release hasn't been committed yet."""
        return frozenset(self._partitions) | self._releasing

    def assign(
        self, progress: PartitionProgress, end: int, *, now: float = 0.0, unix_time: float = 0.0
    ) -> None:
        """Take over a partition, resuming from its committed progress.

        Args:
            end: The position of the newest event in the log. It only matters after a crash.
            now: With `unix_time`, this lets the previous owner's backoffs continue.
        """
        partition = OwnedPartition(
            number=progress.partition,
            assigned_at=(now, unix_time),
            position=progress.position,
            lagging=dict(progress.lagging),
            inherited={event.position: event for event in progress.pending},
            commit_position=progress.position,
            crashes=progress.crashes,
            in_doubt_until=end if progress.crashes else 0,
        )
        self._buffer.assign(partition)

    def revoke(self, partition: int) -> None:
        """Stop delivering events from a partition, and release it once it is idle."""
        revoked = self._partitions.get(partition)
        if revoked is not None:
            self._buffer.revoke(revoked)
            self._revoked[partition] = revoked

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

    # Reading.

    def next_read(self) -> tuple[int, int] | None:
        """Begin a read, and return the position to read after and the bit mask of its partitions.

        From now on, `offer` and `read_until` apply only to those partitions. Return None if there
        is enough work, or if no partition can accept more events.
        """
        self._is_read_deferred = self._has_enough_work
        return None if self._is_read_deferred else self._buffer.next_read()

    @property
    def waits_for_read(self) -> bool:
        """Whether the driver should call `next_read` again, abandoning any read in progress."""
        if self._is_read_deferred:
            return not self._has_enough_work
        buffer = self._buffer
        return (
            buffer.may_have_paused and not self._has_enough_work and buffer.can_resume_partition()
        )

    @property
    def _has_enough_work(self) -> bool:
        return self._buffer.count >= READ_AHEAD and len(self._scheduler.ready) >= self._parallel

    def offer(self, stored: StoredEvent) -> None:
        """Take the next event of the current read, if it is needed and there is room for it."""
        partition = self._partitions.get(stored.key % self._partition_count)
        if partition is not None and self._buffer.admit(partition, stored):
            self._accept(partition, stored)

    def read_until(self, position: int) -> None:
        """Record that every event up to `position` has been offered."""
        self._buffer.read_until(position)

    def _accept(self, partition: OwnedPartition, stored: StoredEvent) -> None:
        """Make an event pending, continuing from where previous owners left it."""
        event = PendingEvent(stored)

        # If the previous owner crashed, it may have started any event that was in the log by then,
        # without living to commit that. One of them may have killed it, so they are in doubt.
        if stored.position <= partition.in_doubt_until:
            event.is_in_doubt = True
            partition.in_doubt_count += 1
            is_among_first = partition.in_doubt_count <= WRITE_AHEAD_EVENTS
            event.needs_write_ahead = is_among_first or partition.crashes > 1
            if partition.in_doubt_count >= IN_DOUBT_EVENTS:
                partition.in_doubt_until = 0

        unacked = partition.inherited.pop(stored.position, None)
        if unacked is not None:
            _restore(event, unacked, *partition.assigned_at)

        is_first_of_key = self._buffer.add(partition, event)
        if is_first_of_key:
            self._scheduler.add(event)

    # Delivering.

    @property
    def deadline(self) -> float:
        """When the next redelivery is due, on the node's clock."""
        return self._scheduler.deadline

    @property
    def is_isolating(self) -> bool:
        """Whether an event that is suspected of causing crashes is being run in isolation."""
        return self._scheduler.isolated is not None

    def take(
        self, now: float, interventions: Mapping[int, Intervention] | None = None
    ) -> list[EventDelivery | DeadLetter]:
        """Return the deliveries and dead letters to carry out. Report one outcome for each.

        Args:
            interventions: Identifies the events whose backoff an operator has cut short.
        """
        return self._scheduler.take(now, interventions)

    @property
    def pending_keys(self) -> Container[int]:
        """A live view of the keys that have events in memory, if the events are ordered."""
        return self._buffer.queues.keys()

    def is_first_attempt(self, stored: StoredEvent) -> bool:
        """Return whether a running event has never failed before, here or elsewhere."""
        partition = self._partitions[stored.key % self._partition_count]
        return partition.pending[stored.position].attempts == 1

    # Outcomes.

    def handled(self, stored: StoredEvent) -> None:
        """Acknowledge an event that was handled or stored as a dead letter."""
        partition, event = self._scheduler.finish(stored)
        successor = self._buffer.remove(partition, event)
        if successor is not None:
            self._scheduler.add(successor)

    def not_started(self, stored: StoredEvent, now: float) -> None:
        """Redeliver an unstarted or interrupted event without counting the attempt."""
        _, event = self._scheduler.finish(stored)
        event.attempts -= 1
        event.awaited_topic = ""
        event.due = now + NOT_STARTED_DELAY
        self._scheduler.add(event)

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
        partition, event = self._finish_with_error(stored, reason)
        self._count_failure(partition, event, now, unix_time, permanent=permanent)

    def _count_failure(
        self,
        partition: OwnedPartition,
        event: PendingEvent,
        now: float,
        unix_time: float,
        *,
        permanent: bool = False,
    ) -> None:
        event.undecodable_since = 0
        if permanent or event.attempts >= self._max_attempts:
            self._scheduler.add_dead_letter(event)
            return
        delay = REDELIVERY_BACKOFF.delay(event.attempts - 1)
        event.retry_at = ceil(unix_time + delay)
        self._back_off(partition, event, until=now + delay)

    def refused(
        self, stored: StoredEvent, topic: str, reason: str, now: float, *, unix_time: float
    ) -> None:
        """Record that a full share has failed the handler, and let the event wait for room."""
        partition, event = self._finish_with_error(stored, reason)
        event.unconfirmed_refusals += 1
        if event.unconfirmed_refusals > UNCONFIRMED_REFUSALS_MAX:
            self._count_failure(partition, event, now, unix_time)
        else:
            self._await_room(partition, event, topic, now)

    def blocked(self, stored: StoredEvent, topic: str, now: float, *, is_seen: bool) -> None:
        """Let an event go on waiting, because we have seen a full share or couldn't look."""
        partition, event = self._finish_with_error(stored, "")
        if is_seen:
            event.unconfirmed_refusals = 0
        self._await_room(partition, event, topic, now)

    def _await_room(
        self, partition: OwnedPartition, event: PendingEvent, topic: str, now: float
    ) -> None:
        """Look at the topic again later, without counting the attempt."""
        event.awaited_topic = topic
        event.undecodable_since = 0
        event.attempts -= 1
        self._back_off(partition, event, until=now + REDELIVERY_BACKOFF.delay(event.blocked_count))
        event.blocked_count += 1

    def _finish_with_error(
        self, stored: StoredEvent, reason: str
    ) -> tuple[OwnedPartition, PendingEvent]:
        partition, event = self._scheduler.finish(stored)
        event.reason = reason or event.reason
        event.awaited_topic = ""
        # The process has survived this attempt, which clears the event of any suspicion.
        event.crashes = 0
        event.is_in_doubt = event.needs_write_ahead = False
        return partition, event

    def _back_off(self, partition: OwnedPartition, event: PendingEvent, *, until: float) -> None:
        """Deliver an event again later."""
        # Its key is blocked until then. If the events behind it stayed in memory, a few such keys
        # would fill the partition's buffer, and we would stop reading for the healthy ones too.
        if self._can_reread:
            self._buffer.evict_behind(partition, event)
        event.due = until
        self._scheduler.add(event)

    # Undecodable events. During a rolling deployment, a new publisher may send a value that our
    # handler's type rejects. Retries would soon make it a dead letter, although a new consumer is
    # about to take over the partition. So the event waits instead, within limits of time and space.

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
        partition, event = self._finish_with_error(stored, reason)
        wait = UNDECODABLE_WAIT_IN_SPLIT if is_split else UNDECODABLE_WAIT

        # When did its wait start?
        since: float = event.undecodable_since
        if since and unix_time > since + 2 * wait:
            # A running consumer would have ended this wait long ago, so none was running. No
            # deployment has had its chance in that time, and so the wait starts again.
            since = int(unix_time)
        if not since:
            # A wait normally starts now. But once one has expired, later ones are backdated to its
            # start, or to their event's publication if that is later. Otherwise, a hundred bad
            # events would block their key for a hundred full waits.
            published_at = decode_record(stored.record).time / 1e6
            since = max(published_at, self._expired_wait_start)
        event.undecodable_since = int(min(since, unix_time))

        remaining = event.undecodable_since + wait - unix_time
        if remaining <= 0:
            self._expired_wait_start = min(self._expired_wait_start, event.undecodable_since)
            self._give_up_waiting(event, "no code that can decode it has taken over")
        elif self._hold_too_much([event, *self._waiting_for_code(partition)]):
            self._give_up_waiting(event, TOO_MANY_UNDECODABLE)
        else:
            if not is_counted:
                event.attempts -= 1
            # Look again after the shorter wait, since the split may have ended by then. Round up,
            # since a tiny remainder might not advance the clock.
            delay = ceil(min(remaining, UNDECODABLE_WAIT))
            self._back_off(partition, event, until=now + delay)

    @staticmethod
    def _waiting_for_code(partition: OwnedPartition) -> list[PendingEvent]:
        """Return a partition's undecodable events that are in a backoff."""
        return [
            event
            for event in partition.pending.values()
            if event.undecodable_since and event.due > -inf and event.phase is not RUNNING
        ]

    def _hold_too_much(self, waiting: list[PendingEvent]) -> bool:
        """Return whether these events of one partition could keep other keys from being read."""
        held = waiting
        if not self._can_reread:
            # The events behind them can't be evicted, so they stay in memory for just as long.
            held = [each for event in waiting for each in self._buffer.queue_of(event)]
        if len(held) > self._held_events_max:
            return True

        # A partition may exceed its even share of the bytes while the total is within the limit.
        if self._buffer.size <= self._held_bytes_max:
            return False
        size = sum(len(each.stored.record) for each in held)
        return size > self._held_bytes_max / len(self._partitions)

    def _give_up_waiting(self, event: PendingEvent, cause: str) -> None:
        """Dead-letter an undecodable event, with advice for the operator."""
        advice = f"; {cause}, so deploy such code and run `microos event retry`"
        event.reason = event.reason[: limits.EVENT_STRING_LENGTH - len(advice)] + advice
        event.due = -inf
        self._scheduler.add_dead_letter(event)

    # Committing.

    @property
    def has_progress(self) -> bool:
        """Whether there is anything to commit."""
        return any(each.has_progress for each in self._partitions.values()) or self.is_urgent

    @property
    def is_urgent(self) -> bool:
        """Whether the next commit would let an event start, or would release a partition."""
        if self._scheduler.can_write_ahead:
            return True
        return any(not each.running for each in self._revoked.values())

    def prepare_commit(self, queued: Collection[int] = ()) -> tuple[PartitionProgress, ...]:
        """Return the progress made since the last call, for the caller to commit.

        Call `committed` once the progress has been stored.

        Args:
            queued: The positions of the deliveries that haven't reached their handler yet.
        """
        self._scheduler.begin_write_ahead()

        self._commit_count += 1
        includes_idle = self._commit_count % IDLE_COMMIT_PERIOD == 0
        progress = []
        for partition in list(self._partitions.values()):
            releases = partition.is_revoked and not partition.running
            if not (partition.has_progress or releases or includes_idle):
                continue

            # The read position is always safe to commit, but during a backlog, every commit would
            # then list the whole buffer. As an optimization, we stop before the first event beyond
            # those that have started, and the next owner treats the rest as unread. We can't if
            # there is anything to reread, because those exceptions might lie beyond that position.
            position = self._buffer.read_position(partition)
            if not partition.lagging and not partition.inherited:
                unstarted = [each for each in partition.pending if each > partition.commit_position]
                if unstarted:
                    position = min(unstarted) - 1
            partition.commit_position = position
            progress.append(self._progress(partition, queued, releases=releases))

            if releases:
                self._buffer.release(partition)
                self._scheduler.remove(partition.pending)
                del self._revoked[partition.number]
                self._releasing |= {partition.number}
            else:
                # A queued event can reach its handler without the core being told, which changes
                # its attempts, so its partition must be in the next commit too.
                has_queued_events = not partition.pending.keys().isdisjoint(queued)
                partition.has_progress = has_queued_events
        return tuple(progress)

    def committed(self) -> None:
        """Record that the last prepared commit has been stored."""
        self._releasing = frozenset()
        self._scheduler.committed()

    def _progress(
        self, partition: OwnedPartition, queued: Collection[int], *, releases: bool
    ) -> PartitionProgress:
        """Describe a partition as its next owner should find it if this process dies."""
        # We haven't read the inherited events yet, so we pass them on as we got them.
        unacked = list(partition.inherited.values())
        for position, event in partition.pending.items():
            if position > partition.commit_position:
                continue
            is_running = event.phase is RUNNING
            will_start = event.phase is STARTING and not releases

            attempts = event.attempts
            is_in_flight = is_running or will_start
            if self.is_leaving:
                # If the process is killed while it stops, the event isn't to blame.
                is_in_flight = False
                if is_running:
                    attempts = max(0, attempts - 1)
            elif event.crashes >= SUSPECT_CRASHES:
                # Count a suspect's attempt in advance, since a crash prevents any later commit.
                if will_start:
                    attempts += 1
            elif position in queued:
                attempts -= 1  # The latest one hasn't reached the handler yet.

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

        # The group adds one to `crashes` when an owner dies. Once every event in doubt has run
        # without killing us, we reset it, so that an unrelated crash next week counts as the first.
        has_doubts = False
        if partition.in_doubt_until:
            read_until = min((self._buffer.read_position(partition), *partition.lagging.values()))
            has_doubts = read_until < partition.in_doubt_until or bool(partition.inherited)
        if partition.in_doubt_count and not has_doubts:
            has_doubts = any(event.is_in_doubt for event in partition.pending.values())

        return PartitionProgress(
            partition=partition.number,
            position=partition.commit_position,
            pending=tuple(unacked),
            crashes=partition.crashes if has_doubts else 0,
            releases=releases,
            lagging=tuple(partition.lagging.items()),
        )


def _restore(event: PendingEvent, unacked: UnackedEvent, now: float, unix_time: float) -> None:
    """Give an event the attempts, backoff and crashes that the previous owner committed for it."""
    event.attempts = unacked.attempts
    event.undecodable_since = unacked.undecodable_since

    # Its backoff continues. The previous owner's clock may be ahead of ours, so we limit the rest
    # of it to what the whole backoff can have been.
    if unacked.retry_at > unix_time:
        longest = REDELIVERY_BACKOFF.delay(event.attempts - 1)
        event.retry_at = unacked.retry_at
        event.due = now + min(unacked.retry_at - unix_time, longest)

    # An owner that leaves in an orderly way lists nothing as in flight. So this one has crashed or
    # has lost its session, and we can't tell which.
    event.crashes = unacked.crashes + 1 if unacked.is_running else unacked.crashes
    if event.crashes > SUSPECT_CRASHES:
        # It was running in isolation, so it caused the earlier crashes too. Count them as attempts.
        event.attempts = max(event.attempts, event.crashes)

    # `UnackedEvent` has no error message, but we need one if this becomes a dead letter right away.
    if event.crashes:
        event.needs_write_ahead = True
        event.reason = "the process crashed on every attempt to handle the event"
    else:
        event.reason = "the consumer left the group after failing to handle the event"
