"""Publishes events through an idempotent producer, which waits for all in-sync replicas.

    caller's loop ─ produce ─▶ librdkafka's queue ─▶ broker
          ▲                                            │ delivery reports
          └────────────────────── polling thread ◀─────┘ (one wakeup per batch)

A record that has entered the queue can't be withdrawn, so any failure from then on is uncertain
unless the broker rejected it. During an outage, `publish` therefore fails before queueing.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

import msgspec
import trio

from microos._base import limits
from microos._base.clock import Clock
from microos._base.kafka_url import LEGAL_TOPIC
from microos._execution.scheduler import Scheduler, TrioScheduler, Waiter
from microos.errors import (
    LimitError,
    MicroosError,
    OverloadedError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.event._kafka.cluster import (
    PROBE_STEP,
    RECORD_MAX,
    KafkaCluster,
    KafkaError,
    KafkaException,
    Producer,
)
from microos.event._kafka.records import base_position, to_kafka
from microos.event._record import EventRecord

_DEFAULTS = {
    "partitioner": "murmur2_random",  # The Java client's, so that its keys mix with ours.
    "linger.ms": 1,
    "message.timeout.ms": 10_000,
    "message.max.bytes": RECORD_MAX,
    "queue.buffering.max.kbytes": 64 * 1024,
}


class _Deliveries(msgspec.Struct, eq=False):
    """The delivery reports for one call to `publish`."""

    positions: list[int]
    missing: int
    scheduler: Scheduler
    done: Waiter[None]
    error: KafkaError | None = None


class KafkaProducer:
    """Publishes a node's events. It connects when the first one is published."""

    def __init__(self, cluster: KafkaCluster, clock: Clock) -> None:
        self._cluster = cluster
        self._clock = clock
        self._producer: Producer | None = None
        self._topics: set[str] = set()
        """The topics that are known to exist."""
        self._preparing = trio.StrictFIFOLock()
        self._is_down = False
        self._probe_at = -inf
        """During an outage, callers fail with `_probe_error` until the next probe is due."""
        self._probe_error = ""
        self._finished: dict[Scheduler, list[Waiter[None]]] = {}
        """The callers that the polling thread has yet to wake, by event loop."""

    def close(self) -> None:
        """Make the polling thread exit, which disconnects."""
        self._producer = None

    async def publish(
        self, records: Sequence[EventRecord], timeout: float, scheduler: Scheduler
    ) -> list[int]:
        """See `EventBroker`."""
        deliveries, prefix = None, self._cluster.url.prefix
        with scheduler.timeout_at(self._clock.now() + timeout):
            topics = {record.topic for record in records}
            producer = self._producer
            if producer is None or self._is_down or not topics <= self._topics:
                producer = await scheduler.in_node(self._prepare(topics))
            deliveries = _Deliveries(
                [0] * len(records), len(records), scheduler, scheduler.waiter()
            )
            for i, record in enumerate(records):
                value, headers = to_kafka(record, self._cluster.name)
                try:
                    producer.produce(
                        prefix + record.topic,
                        value,
                        record.key or None,
                        on_delivery=partial(self._on_delivery, deliveries, i),
                        timestamp=record.time // 1000,
                        headers=headers,
                    )
                except (BufferError, KafkaException) as error:
                    raise self._not_queued(error, i) from None
            await deliveries.done.wait(lambda: None)
        if deliveries is not None and not deliveries.missing and deliveries.error is None:
            return deliveries.positions
        self._topics -= topics  # Somebody may have deleted them.
        # A hung broker keeps its connections open, so only a timeout reveals it.
        self._is_down |= deliveries is None or deliveries.missing > 0
        if deliveries is None:
            raise UnavailableError(
                f"event.backend: Kafka did not respond within {timeout:g} s, so nothing was "
                "published; check that Kafka is running",
                reason="deadline",
            )
        if deliveries.missing or deliveries.error is None:
            raise _uncertain(f"no response within {timeout:g} s", "deadline")
        failure = self._cluster.translate(deliveries.error)
        if isinstance(failure, RejectedError | LimitError) and not any(deliveries.positions):
            raise failure
        raise _uncertain(self._cluster.describe(deliveries.error), "connection_lost")

    async def _prepare(self, topics: set[str]) -> Producer:
        """Wait until Kafka is reachable and has the topics. Callers proceed in order."""
        async with self._preparing:
            if self._is_down:
                if self._clock.now() >= self._probe_at:
                    try:
                        await self._cluster.run(self._cluster.probe, 2 * PROBE_STEP)
                        self._is_down = False
                    except MicroosError as error:
                        self._probe_at = self._clock.now() + PROBE_STEP
                        self._probe_error = str(error)
                if self._is_down:
                    raise UnavailableError(
                        f"event.backend: {self._probe_error}; check that Kafka is running",
                        reason="connection_lost",
                    )
            if len(self._topics) > limits.TOPIC_CACHE_SIZE:
                self._topics.clear()
            for topic in topics - self._topics:
                if not LEGAL_TOPIC.fullmatch(topic.removesuffix(".dlq")):
                    raise RejectedError(f"event.backend: {topic!r} is not a valid topic in Kafka")
                try:
                    await self._cluster.run(self._cluster.create, topic)
                except UnavailableError:
                    self._is_down = True
                    raise
                self._topics.add(topic)
            return self._producer or self._connect()

    def _not_queued(self, error: BufferError | KafkaException, queued: int) -> MicroosError:
        failure: MicroosError
        if isinstance(error, BufferError):
            failure = OverloadedError("event.backend: the Kafka producer's queue is full")
        else:
            failure = self._cluster.translate(error.args[0])
            self._topics.clear()
            if error.args[0].code() == KafkaError._FATAL:
                self.close()
        return _uncertain(str(failure).removeprefix("event.backend: "), "") if queued else failure

    def _connect(self) -> Producer:
        def on_error(error: KafkaError) -> None:
            self._is_down |= error.code() == KafkaError._ALL_BROKERS_DOWN

        options = {**_DEFAULTS, **self._cluster.url.options, "enable.idempotence": True}
        producer = self._producer = Producer({**options, "error_cb": on_error})
        arguments = producer, trio.lowlevel.current_trio_token()
        threading.Thread(None, self._poll, "microos-kafka-producer", arguments, daemon=True).start()
        return producer

    def _on_delivery(self, deliveries: _Deliveries, index: int, error: Any, message: Any) -> None:
        if error is None:
            base = base_position(self._cluster.topic_of(message), message.partition())
            deliveries.positions[index] = base + (message.offset() or 0)
        elif deliveries.error is None or error.code() < 0:  # A local error is uncertain.
            deliveries.error = error
        deliveries.missing -= 1
        if not deliveries.missing:
            self._finished.setdefault(deliveries.scheduler, []).append(deliveries.done)

    def _poll(self, producer: Producer, token: trio.lowlevel.TrioToken) -> None:
        with suppress(trio.RunFinishedError):
            while self._producer is producer:
                try:
                    producer.poll(1.0)
                except (KafkaException, SystemError):  # The error is fatal to this producer.
                    self.close()
                while self._finished:
                    scheduler, waiters = self._finished.popitem()
                    is_trio = isinstance(scheduler, TrioScheduler)
                    post = token.run_sync_soon if is_trio else scheduler.call_threadsafe
                    post(partial(_settle_all, waiters))


def _settle_all(waiters: list[Waiter[None]]) -> None:
    for waiter in waiters:
        waiter.settle(None)


def _uncertain(detail: str, reason: str) -> UncertainError:
    return UncertainError(
        f"event.backend: {detail}; the events may have been stored, and Kafka doesn't deduplicate "
        "by ID, so consumers may receive them twice if you retry",
        reason=reason or "connection_lost",
    )
