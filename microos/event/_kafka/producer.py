"""Publishes events through an idempotent producer, which waits for all in-sync replicas.

    publish ─▶ its loop's next batch ─ produce ─▶ librdkafka's queue ─▶ broker
       ▲                                                                  │ delivery reports
       └─────────────── one wakeup per batch ─── polling thread ◀─────────┘

A record that has entered the queue can't be withdrawn, so any failure from then on is uncertain.
During an outage, `publish` therefore fails before queueing.

That includes the broker's rejections. If a response is lost, librdkafka resends the record, and
only reports the last attempt. The broker checks permissions and sizes before it looks for
duplicates, so it can reject a record that it has stored. librdkafka knows whether that is possible
(`rd_kafka_message_status`), but its Python binding doesn't tell.

Records go straight from the caller's event loop or thread into the queue. The node's thread only
takes part to create a topic or to ping Kafka during an outage.
"""

import threading
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.ordered_set import OrderedSet
from microos._base.timing.alarm import TimerAlarm
from microos._kernel.calls.data_path import DataPath
from microos._kernel.execution.scheduler import Scheduler, TrioScheduler, Waiter
from microos._kernel.kernel import Kernel
from microos.errors import (
    MicroosError,
    OverloadedError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.event._kafka.cluster import (
    PING_STEP,
    KafkaCluster,
    KafkaError,
    KafkaException,
    Producer,
)
from microos.event._kafka.records import base_position, to_kafka
from microos.event._record import EventRecord
from microos.settings._kafka_url import LEGAL_TOPIC


class _PublishCall(msgspec.Struct, eq=False):
    """One call to `publish`, and its delivery reports."""

    producer: Producer
    records: Sequence[EventRecord]
    deadline: float
    scheduler: Scheduler
    done: Waiter[None]
    positions: list[int]
    unreported: int
    """The number of records without a delivery report."""
    report_error: KafkaError | None = None
    """The error in a delivery report. It is only a rejection if all of them are."""
    aborted_by: Exception | None = None
    """Why the call ended without its delivery reports, unless it timed out."""


class _LoopCalls:
    """The calls in progress in one event loop or thread.

    The calls of one loop iteration are queued together. Otherwise, `linger.ms` would pass while the
    callers are still encoding their values, and the broker would get many more requests. They also
    share a timer, because setting one for each call would cost more than queueing its record.

    Args:
        queue: Passes a call's records to librdkafka.
        on_idle: Called once no call is left, after which this object must not be used.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        queue: Callable[[_PublishCall], None],
        on_idle: Callable[[], object],
    ) -> None:
        self._scheduler = scheduler
        self._queue = queue
        self._on_idle = on_idle
        self._calls: OrderedSet[_PublishCall] = OrderedSet()
        self._batch: list[_PublishCall] = []
        self._alarm = TimerAlarm(
            scheduler, self._next_deadline, self._expire, scheduler.catch_up_max
        )

    def add(self, call: _PublishCall) -> None:
        self._calls.add(call)
        if not self._batch:
            self._scheduler.call_soon(self._queue_batch)
        self._batch.append(call)

    def remove(self, call: _PublishCall) -> None:
        self._calls.remove(call)
        if not self._calls:
            self._alarm.stop()
            self._on_idle()

    def abandon(self, producer: Producer) -> None:
        """Fail the calls that are waiting for a producer that has been closed."""
        for call in list(self._calls):
            if call.producer is producer and not call.done.is_settled:
                call.aborted_by = _uncertain("the Kafka producer was closed", "connection_lost")
                call.done.settle(None)

    def _queue_batch(self) -> None:
        # A call that has been cancelled or has failed in the meantime must not be queued any more.
        batch = [call for call in self._batch if call in self._calls and not call.done.is_settled]
        self._batch = []
        for call in batch:
            try:
                self._queue(call)
            except Exception as error:  # It belongs to this caller, and mustn't stop the others.
                call.aborted_by = error
                call.done.settle(None)
        self._alarm.check_by(min([call.deadline for call in batch], default=inf))

    def _next_deadline(self) -> float:
        deadlines = (call.deadline for call in self._calls if not call.done.is_settled)
        return min(deadlines, default=inf)

    def _expire(self) -> None:
        now = self._scheduler.now()
        _wake([call for call in self._calls if call.deadline <= now])


class KafkaProducer:
    """Publishes a node's events. It connects when the first one is published."""

    def __init__(self, cluster: KafkaCluster, kernel: Kernel) -> None:
        self._cluster = cluster
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._producer: Producer | None = None
        self._known_topics: set[str] = set()
        """The topics that are known to exist."""
        self._preparing = trio.StrictFIFOLock()
        self._is_down = False
        self._ping_at = -inf
        """During an outage, callers fail with `_ping_error` until the next ping is due."""
        self._ping_error = ""
        self._loops: dict[Scheduler, _LoopCalls] = {}
        """Only its own event loop or thread calls an entry's methods."""
        self._finished: deque[_PublishCall] = deque()
        """The calls that the polling thread has yet to wake."""

    def close(self) -> None:
        """Make the polling thread exit, which fails the calls in progress and disconnects."""
        self._producer = None

    def publish(self, records: Sequence[EventRecord], timeout: float) -> Awaitable[list[int]]:
        """See `EventBroker`."""
        return self._kernel.paths.run(self._publish, records, timeout)

    async def _publish(
        self, path: DataPath | None, records: Sequence[EventRecord], timeout: float
    ) -> list[int]:
        """Queue the records from the caller's loop, and wait for all of their delivery reports.

        Args:
            path: The caller's data path, or None if the call runs in the node's thread.

        Returns:
            The position of each record.
        """
        scheduler = self._kernel.calls.scheduler if path is None else path.scheduler
        deadline = self._clock.now() + timeout

        # Connecting, creating a topic and ending an outage all need the node's thread.
        topics = {record.topic for record in records}
        producer = self._producer
        if producer is None or self._is_down or not topics <= self._known_topics:
            producer = await scheduler.in_node(self._prepare_by(deadline, topics, timeout))

        # The calls of one loop iteration are queued together; see `_LoopCalls`.
        count = len(records)
        done = scheduler.waiter()
        call = _PublishCall(
            producer, records, deadline, scheduler, done, positions=[0] * count, unreported=count
        )
        calls = self._loops.get(scheduler)
        if calls is None:
            calls = _LoopCalls(scheduler, self._queue, on_idle=partial(self._loops.pop, scheduler))
            self._loops[scheduler] = calls
        calls.add(call)
        try:
            await done.wait(do_nothing)  # Queued records can't be withdrawn on cancellation.
        finally:
            calls.remove(call)

        if call.aborted_by is not None:
            raise call.aborted_by
        has_timed_out = call.unreported > 0
        if has_timed_out or call.report_error is not None:
            self._known_topics -= topics  # Somebody may have deleted them.
            raise self._not_delivered(call, timeout)
        return call.positions

    def _queue(self, call: _PublishCall) -> None:
        cluster = self._cluster
        for index, record in enumerate(call.records):
            value, headers = to_kafka(record, cluster.name)
            try:
                call.producer.produce(
                    cluster.url.prefix + record.topic,
                    value,
                    record.key or None,
                    on_delivery=partial(self._on_delivery, call, index),
                    timestamp=record.time // 1000,
                    headers=headers,
                )
            except (BufferError, KafkaException) as error:
                raise self._not_queued(error, index) from None

    def _not_delivered(self, call: _PublishCall, timeout: float) -> UncertainError:
        if call.unreported or call.report_error is None:
            # A hung broker keeps its connections open, so only a timeout reveals it.
            self._is_down = True
            return _uncertain(f"no response within {timeout:g} s", "deadline")
        if self._is_rejection(call.report_error):
            rejection = self._cluster.translate(call.report_error)
            return _uncertain(str(rejection).removeprefix("event.backend: "), "refused")
        return _uncertain(self._cluster.describe(call.report_error), "connection_lost")

    def _is_rejection(self, error: KafkaError) -> bool:
        """Return whether the broker has refused a record, and would refuse it again."""
        return isinstance(self._cluster.translate(error), RejectedError)

    async def _prepare_by(self, deadline: float, topics: set[str], timeout: float) -> Producer:
        """Like `_prepare`, but fail at the deadline. `timeout` is only for the error message."""
        with self._clock.timeout_at(deadline):
            return await self._prepare(topics)
        self._is_down = True
        raise UnavailableError(
            f"event.backend: Kafka did not respond within {timeout:g} s, so nothing was "
            "published; check that Kafka is running",
            reason="deadline",
        )

    async def _prepare(self, topics: set[str]) -> Producer:
        """Wait until Kafka is reachable and has the topics. Callers proceed in order."""
        async with self._preparing:
            if self._is_down:
                await self._require_recovery()
            if len(self._known_topics) > limits.TOPIC_CACHE_SIZE:
                self._known_topics.clear()
            for topic in topics - self._known_topics:
                if not LEGAL_TOPIC.fullmatch(topic.removesuffix(".dlq")):
                    raise RejectedError(f"event.backend: {topic!r} is not a valid topic in Kafka")
                try:
                    await self._cluster.run(self._cluster.create, topic)
                except UnavailableError:
                    self._is_down = True
                    raise
                self._known_topics.add(topic)
            return self._producer or self._connect()

    async def _require_recovery(self) -> None:
        """Raise `UnavailableError` unless a ping shows that the outage is over."""
        # The callers that have queued up behind a failed ping share its result.
        if self._clock.now() >= self._ping_at:
            try:
                await self._cluster.run(self._cluster.ping, 2 * PING_STEP)
                self._is_down = False
            except MicroosError as error:
                self._ping_at = self._clock.now() + PING_STEP
                self._ping_error = str(error)
        if self._is_down:
            raise UnavailableError(
                f"event.backend: {self._ping_error}; check that Kafka is running",
                reason="connection_lost",
            )

    def _not_queued(self, error: BufferError | KafkaException, queued: int) -> MicroosError:
        failure: MicroosError
        if isinstance(error, BufferError):
            failure = OverloadedError("event.backend: the Kafka producer's queue is full")
        else:
            failure = self._cluster.translate(error.args[0])
            self._known_topics.clear()
            if error.args[0].code() == KafkaError._FATAL:
                self.close()
        if not queued:
            return failure
        # The call's earlier records are in the queue, and can't be withdrawn.
        return _uncertain(str(failure).removeprefix("event.backend: "), "connection_lost")

    def _connect(self) -> Producer:
        def on_error(error: KafkaError) -> None:
            self._is_down |= error.code() == KafkaError._ALL_BROKERS_DOWN

        options = self._cluster.producer_options() | {"error_cb": on_error}
        producer = self._producer = Producer(options)
        arguments = producer, trio.lowlevel.current_trio_token()
        threading.Thread(None, self._poll, "microos-kafka-producer", arguments, daemon=True).start()
        return producer

    def _on_delivery(self, call: _PublishCall, index: int, error: Any, message: Any) -> None:
        if error is None:
            base = base_position(call.records[index].topic, message.partition())
            call.positions[index] = base + (message.offset() or 0)
        elif call.report_error is None or not self._is_rejection(error):
            call.report_error = error
        call.unreported -= 1
        if not call.unreported:
            self._finished.append(call)

    def _poll(self, producer: Producer, token: trio.lowlevel.TrioToken) -> None:
        while self._producer is producer:
            try:
                producer.poll(1.0)
            except KafkaException, SystemError:  # The error is fatal to this producer.
                self.close()
            self._wake_finished(token)
        # Nobody is going to poll again, so fail the remaining calls rather than let them time out.
        for scheduler, calls in self._loops.copy().items():
            _post(scheduler, token, partial(calls.abandon, producer))

    def _wake_finished(self, token: trio.lowlevel.TrioToken) -> None:
        """Wake the calls whose reports are complete, crossing to each event loop only once."""
        batches: defaultdict[Scheduler, list[_PublishCall]] = defaultdict(list)
        # A failed producer's thread may overlap with its successor's, so don't test for emptiness.
        with suppress(IndexError):
            while True:
                call = self._finished.popleft()
                batches[call.scheduler].append(call)
        for scheduler, batch in batches.items():
            _post(scheduler, token, partial(_wake, batch))


def _post(
    scheduler: Scheduler, token: trio.lowlevel.TrioToken, function: Callable[[], None]
) -> None:
    """Schedule a function from the polling thread."""
    if isinstance(scheduler, TrioScheduler):
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(function)
    else:
        scheduler.call_threadsafe(function)


def _wake(calls: list[_PublishCall]) -> None:
    for each in calls:
        if not each.done.is_settled:  # The reports may arrive after the deadline.
            each.done.settle(None)


def _uncertain(detail: str, reason: str) -> UncertainError:
    return UncertainError(
        f"event.backend: {detail}; the events may have been stored, and Kafka doesn't deduplicate "
        "by ID, so consumers may receive them twice if you retry",
        reason=reason,
    )
