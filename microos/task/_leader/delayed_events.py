"""Delayed events, which wait in the task store until the leader publishes them.

    publish(delay=...) ─▶ `DelayEvent` ─▶ due ─▶ the event log ─▶ `SettleDelayedEvents`

No transaction spans the event log and the task state machine. A leader that fails between the last
two steps therefore leaves its events in the store, and the next one publishes them again. The event
store discards the duplicates by their ID. Kafka doesn't, so there they are published at least once.
"""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.span import INTERNAL
from microos._base.values.times import Duration, Instant
from microos._kernel.kernel import Kernel
from microos._kernel.writes.batches import in_batches
from microos.errors import LimitError, MicroosError, OverloadedError, UncertainError
from microos.event._record import EventRecord, decode_record
from microos.event._writer import EventWriter, is_refusal
from microos.task._client.store import TaskStore
from microos.task._client.submission import due_time, new_id, room_error
from microos.task._leader.timer import RETRY_BACKOFF, TIMEOUT, RepeatedWarnings, sleep_until_due
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._queue.table import first_time, keys_until
from microos.task._records.commands import NO_ROOM, DelayEvent, SettleDelayedEvents, TaskVerdicts
from microos.task._records.record import TaskRecord, topic_of

REJECTED_DELAY = 5.0
"""Seconds before the leader republishes events that were rejected, for example by a quota."""

SHRINK_FACTOR = 8
"""A rejected batch is followed by an attempt to publish this many times fewer events."""


class _StoredEvent(NamedTuple):
    key: str
    record: TaskRecord


class DelayedEvents:
    """The `DelayStore` behind `Topic.publish(..., delay=...)`."""

    def __init__(self, kernel: Kernel, store: TaskStore) -> None:
        self._kernel = kernel
        self._store = store

    def due_time(self, delay: Duration | None, at: Instant | None) -> float:
        return due_time(self._kernel.runtime.clock, delay, at)

    async def store(self, records: Sequence[EventRecord], due: float, timeout: float) -> list[str]:
        """Store events for the leader to publish at a Unix time, and return their IDs."""
        topic = records[0].topic
        ids: list[str] = []
        operations: list[DelayEvent] = []
        with self._kernel.telemetry.recorder.span("publish", topic) as span:
            for record in records:
                # Every event needs an ID, so that it is recognized if two leaders publish it.
                id = record.id or new_id(self._kernel)
                event = msgspec.structs.replace(record, id=id, span=span.encode_event_context())
                ids.append(id)
                operations.append(DelayEvent(encode(event), due, has_own_id=bool(record.id)))
            await self._submit(topic, operations, timeout)
        return ids

    async def _submit(self, topic: str, operations: list[DelayEvent], timeout: float) -> None:
        """Commit the operations in order, in as many log entries as they need."""
        stored = 0
        for batch in in_batches(operations, lambda operation: (operation.record,)):
            try:
                result = await self._store.submit(batch, timeout)
                if result.lacks_room:
                    # The state machine stores no event after the first one that doesn't fit.
                    stored += sum(verdict not in NO_ROOM for verdict in result.verdicts)
                    raise _room_error(topic, result)
            except MicroosError as error:
                if not stored:
                    raise
                # The error itself may claim that the call had no effect, which is no longer true.
                raise UncertainError(
                    f"only the first {stored} of {len(operations)} delayed events on {topic!r} "
                    f"were acknowledged: {error}; republish the remaining events",
                    stored=stored,
                ) from error
            stored += len(batch)


def _room_error(topic: str, result: TaskVerdicts) -> LimitError:
    problem = f"cannot delay an event on {topic!r}"
    if result.largest != topic:
        return room_error(problem, topic, result.verdicts[-1], result.largest)
    return LimitError(
        f"{problem}: its delayed events have filled their share of the task quota; if they are "
        "overdue, `microos doctor` names the consumer group or quota that holds them up, and "
        "otherwise raise `task.quota` on the voters",
        reason="quota",
        largest=topic,
    )


class DelayedEventPublisher:
    """Runs on every member, and publishes the events that are due while it is the Raft leader."""

    def __init__(self, store: TaskStore, writer: EventWriter) -> None:
        self._kernel = store.kernel
        self._clock = store.kernel.runtime.clock
        self._store = store
        self._writer = writer
        self._warnings = RepeatedWarnings(store)

    async def run(self) -> None:
        failures = 0
        while True:
            if self._delay() > 0:
                await sleep_until_due(self._store, self._delay)
                continue
            try:
                with self._kernel.telemetry.recorder.span(INTERNAL, "task.schedule"):
                    await self._publish_due()
                failures = 0
            except MicroosError as error:
                # A single failure, or one that comes with losing the leadership, is no stall.
                if failures and self._kernel.log.leads():
                    self._warn(error)
                await self._clock.sleep(RETRY_BACKOFF.delay(failures))
                failures += 1

    def _delay(self) -> float:
        """Return the number of seconds until this node has an event to publish."""
        if not self._kernel.log.leads():
            return inf
        next_due = first_time(self._store.state_machine.tasks.delayed_events)
        return next_due - self._clock.wall()

    async def _publish_due(self) -> None:
        """Publish one batch of due events, and record which of them were accepted."""
        # A restore between the two commands would undo the publication and bring the events back.
        # It also ends this session, so that we can't go on to remove them.
        # `log.session` is for leases, and would stall while the application blocks its event loop.
        deadline = self._clock.now() + TIMEOUT
        group = await self._kernel.log.wait_joined(deadline)
        session = await group.sessions.get(self._kernel.settings.sync.command_ttl, deadline)
        # A leader that is still replaying the log would publish old events again.
        await self._kernel.log.barrier(timeout=TIMEOUT)
        table = self._store.state_machine.tasks
        keys = keys_until(table.delayed_events, self._clock.wall(), limits.EVENT_BATCH_SIZE)

        # Postponing has shuffled the due times of a topic whose events were rejected. So an event
        # that is due only gives its topic a turn, which goes to the event that was due first.
        topics = [topic_of(key) for key in keys]
        queues = {topic: table.delayed_events_of(topic) for topic in topics}
        oldest = [next(queues[topic]) for topic in topics]
        due = (_StoredEvent(key, table[key]) for key in oldest)
        batch = next(in_batches(due, lambda event: (event.record.payload,)), [])
        published = await self._publish(batch)
        retry_at = self._clock.wall() + REJECTED_DELAY
        published_keys = {event.key for event in published}
        full_topics = {event.record.name for event in batch if event.key not in published_keys}
        turns = keys[: len(batch)]
        rejected = [k for k in turns if topic_of(k) in full_topics and k not in published_keys]
        command = SettleDelayedEvents(
            published=tuple((event.key, event.record.serial) for event in published),
            postponed=tuple((key, retry_at) for key in rejected),
        )
        await self._kernel.log.execute(TaskStateMachine, command, timeout=TIMEOUT, session=session)

    async def _publish(self, events: list[_StoredEvent]) -> list[_StoredEvent]:
        """Publish as many of the events as the store accepts, and return those."""
        if not events:
            return []
        records = [decode_record(event.record.payload) for event in events]
        topics = list(dict.fromkeys(record.topic for record in records))  # Without duplicates.
        try:
            await self._writer.append(topics[0], records, TIMEOUT, is_republished=True)
            return events
        except MicroosError as error:
            if not (is_refusal(error) or isinstance(error, OverloadedError)):
                raise
            self._warn(error)
        return await self._publish_parts(events, topics)

    async def _publish_parts(
        self, events: list[_StoredEvent], topics: list[str]
    ) -> list[_StoredEvent]:
        """Try parts of a batch that was turned down as a whole, and return the published events."""
        if len(events) == 1:
            return []
        if len(topics) == 1:
            # The batch as a whole may be larger than the topic's quota will ever allow.
            count = max(1, len(events) // SHRINK_FACTOR)
            return await self._publish(events[:count])
        # One topic's quota must not hold back the others.
        published: list[_StoredEvent] = []
        for topic in topics:
            topic_events = [event for event in events if event.record.name == topic]
            published += await self._publish(topic_events)
        return published

    def _warn(self, error: MicroosError) -> None:
        if self._warnings.is_due("stalled"):
            observe = self._kernel.runtime.observe
            log_event(observe, "warning", "task.tasks_stalled", reason=str(error))
