"""The `EventBroker` for Kafka."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from weakref import WeakSet

import trio

from microos._kernel.kernel import Kernel
from microos.event._groups.group import ConsumerGroup
from microos.event._groups.log_consumer import LogConsumer
from microos.event._groups.subscriber import GroupConsumer
from microos.event._kafka import reader
from microos.event._kafka.cluster import KafkaCluster, Partition
from microos.event._kafka.consumer import KafkaConsumer
from microos.event._kafka.producer import KafkaProducer
from microos.event._kafka.progress import from_commit
from microos.event._kafka.records import base_position
from microos.event._log.chunk import EventFilter
from microos.event._record import StoredEvent, decode_record
from microos.event._topic import is_broker_topic
from microos.event._writer import EventWriter
from microos.settings._kafka_url import LEGAL_TOPIC


class KafkaBroker:
    """Keeps the application's topics in Kafka. See `EventBroker` for the methods."""

    name = "Kafka"

    def __init__(self, kernel: Kernel) -> None:
        url = kernel.settings.event.backend
        self._cluster = KafkaCluster(url, kernel.settings.cluster)
        self._producer = KafkaProducer(self._cluster, kernel)
        self._subscriptions = WeakSet[reader.KafkaSubscription]()
        self.publish = self._producer.publish
        kernel.engines.add("event.backend", url, self._cluster.ping)
        kernel.tasks.on_start(self._close_at_exit)

    async def _close_at_exit(self) -> None:
        try:
            await trio.sleep_forever()
        finally:
            for subscription in list(self._subscriptions):
                subscription.close()
            self._producer.close()
            self._cluster.close()

    def check_topic(self, topic: str) -> None:
        if topic.startswith("_") or not LEGAL_TOPIC.fullmatch(self._cluster.url.prefix + topic):
            raise ValueError(
                f"invalid topic {topic!r}: in Kafka, a topic has at most 245 ASCII letters, "
                "digits, periods, hyphens and underscores, and doesn't start with an underscore"
            )

    def consumer(self, log_consumer: LogConsumer, writer: EventWriter) -> GroupConsumer:
        for pattern in filter(is_broker_topic, log_consumer.declared.patterns):
            self.check_topic(pattern.replace("*", "x"))
        return KafkaConsumer(log_consumer, self._cluster, writer)

    async def search(
        self, event_filter: EventFilter, count: int, *, reverse: bool = False
    ) -> list[StoredEvent]:
        return await self._cluster.run(reader.search, self._cluster, event_filter, count, reverse)

    async def fetch(self, locations: Sequence[tuple[str, int]]) -> dict[int, StoredEvent]:
        return await self._cluster.run(reader.fetch, self._cluster, locations)

    async def subscribe(
        self, event_filter: EventFilter, hint: Any, *, at_end: bool
    ) -> reader.KafkaSubscription:
        cluster = self._cluster
        ends = {}
        if at_end:
            partitions = await cluster.run(cluster.partitions, event_filter.patterns)
            ends = await cluster.run(cluster.offsets, partitions, None)
        subscription = reader.KafkaSubscription(cluster, event_filter, hint, ends)
        self._subscriptions.add(subscription)
        return subscription

    async def lag(self, name: str, group: ConsumerGroup, *, with_age: bool) -> tuple[int, float]:
        patterns = [each for each in group.patterns if is_broker_topic(each)]
        if not patterns:
            return 0, 0.0
        return await self._cluster.run(self._lag, name, patterns, group.since, with_age)

    def _lag(
        self, name: str, patterns: Sequence[str], since: float, with_age: bool
    ) -> tuple[int, float]:
        """Compare a group's committed offsets with the ends of its partitions. This blocks.

        Return the number of unhandled events, and the Unix time of the oldest one. The time is 0
        if there is none, or unless `with_age` is set.
        """
        cluster = self._cluster
        partitions = cluster.partitions(patterns)
        committed = cluster.committed(name)
        oldest_offsets = cluster.oldest_offsets(partitions)
        end_offsets = cluster.end_offsets(partitions, stable=True)
        # Where the group has never committed, it will start at the Unix time `since`.
        uncommitted = [partition for partition in partitions if partition not in committed]
        initial_offsets = cluster.offsets(uncommitted, since)

        lag = 0
        backlogs = {}  # For each partition that lags, the offsets that hold its unhandled events.
        for partition in partitions:
            oldest = oldest_offsets[partition]
            end = end_offsets[partition]
            if partition in committed:
                commit = committed[partition]
                first_unhandled = max(oldest, commit.offset)
                # Some later events may have been handled already, which the commit's metadata says.
                unhandled_count = _count_unhandled(partition, commit, oldest, end)
            else:
                first_unhandled = initial_offsets[partition]
                unhandled_count = end - first_unhandled
            if unhandled_count > 0:
                lag += unhandled_count
                backlogs[partition] = range(first_unhandled, end)

        oldest_time = self._oldest_time(backlogs) if with_age else 0.0
        return lag, oldest_time

    def _oldest_time(self, backlogs: dict[Partition, range]) -> float:
        """Return the earliest Unix time among the first events of some offset ranges, or 0."""
        times = []
        for partition, stored in reader.scan(self._cluster, backlogs):
            times.append(decode_record(stored.record).time / 1e6)
            del backlogs[partition]  # This makes the scan skip the rest of the partition.
        return min(times, default=0.0)

    async def delete_group(self, name: str) -> None:
        await self._cluster.run(self._cluster.delete_group, name)


def _count_unhandled(partition: Partition, commit: Any, start: int, end: int) -> int:
    """Count the events that a commit leaves unhandled, from the offset `start` up to `end`.

    The events before `start` have expired, so they don't count.
    """
    # The progress is in event positions, which are offsets plus `base`.
    base = base_position(*partition)
    progress = from_commit(commit.offset, commit.metadata, base)
    first_unread = progress.position - base + 1
    pending_offsets = [event.position - base for event in progress.pending]

    unread_count = end - max(start, first_unread)
    pending_count = sum(1 for offset in pending_offsets if offset >= start)
    return unread_count + pending_count
