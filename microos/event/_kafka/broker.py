"""The `EventBroker` for Kafka."""

from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import WeakSet

import trio

from microos._kernel.kernel import Kernel
from microos.errors import RejectedError
from microos.event._groups.group import ConsumerGroup
from microos.event._groups.log_consumer import LogConsumer
from microos.event._groups.subscriber import GroupConsumer
from microos.event._kafka import group_offsets, reader
from microos.event._kafka.cluster import KafkaCluster, Partition
from microos.event._kafka.consumer import KafkaConsumer
from microos.event._kafka.group_keeper import our_origin
from microos.event._kafka.producer import KafkaProducer
from microos.event._kafka.progress import from_commit, without_expired
from microos.event._log.chunk import EventFilter
from microos.event._record import StoredEvent, decode_record
from microos.event._store import GroupLag
from microos.event._topic import is_broker_topic
from microos.event._writer import EventWriter
from microos.settings._kafka_url import LEGAL_TOPIC

ADOPTION_LEASE = 10.0
"""Seconds for which a cluster without data directories keeps an adopted group until it joins."""


class KafkaBroker:
    """Keeps the application's topics in Kafka. See `EventBroker` for the methods."""

    name = "Kafka"

    def __init__(self, kernel: Kernel) -> None:
        url = kernel.settings.event.backend
        self._kernel = kernel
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
        partitions = await cluster.run(cluster.partitions, event_filter.patterns) if at_end else []
        status = await cluster.run(cluster.look_up, [topic for topic, _ in partitions])
        start = self._kernel.runtime.clock.wall() if at_end else 0.0
        # The records of an open transaction are only published when it commits, so they count too.
        stable_ends = partial(cluster.end_offsets, stable=True)
        ends = await cluster.run(stable_ends, set(partitions) - status.leaderless)
        subscription = reader.KafkaSubscription(cluster, event_filter, hint, ends, status, start)
        self._subscriptions.add(subscription)
        return subscription

    async def lag(self, name: str, group: ConsumerGroup, *, with_age: bool) -> GroupLag:
        if not any(map(is_broker_topic, group.patterns)):
            return GroupLag()
        try:
            found = await self._cluster.run(self._lag, name, group, with_age)
        except RejectedError as error:
            return GroupLag(rejection=str(error))  # Raising would hide all the other groups too.
        # Consumers record the losses themselves, and may still have expired events in memory.
        return found._replace(expired=0, lost_topics=()) if group.consumers else found

    def _lag(self, name: str, group: ConsumerGroup, with_age: bool) -> GroupLag:
        """Compare a group's offsets with what Kafka has of its partitions. This blocks."""
        cluster = self._cluster
        patterns = [each for each in group.patterns if is_broker_topic(each)]
        found = group_offsets.read_topics(cluster, patterns, group.broker)
        status = found.status
        partitions = [each for each in found.partitions if each not in status.leaderless]
        committed = cluster.committed(name, partitions)
        commits = group_offsets.applicable(committed, status.ids, cluster.id)
        oldest_offsets = cluster.oldest_offsets(partitions)
        end_offsets = cluster.end_offsets(partitions, stable=True)
        uncommitted = [each for each in partitions if each not in commits]
        initial_offsets = group_offsets.initial_offsets(
            cluster, uncommitted, status, group.broker, group.since
        )

        lag = 0
        expired = 0
        backlogs = {}  # For each partition that lags, the offsets that hold its unhandled events.
        for partition in partitions:
            oldest = oldest_offsets[partition]
            end = end_offsets[partition]
            commit = commits.get(partition)
            offset = initial_offsets[partition] if commit is None else commit.offset
            # Some later events may have been handled already, which the commit's metadata says.
            progress = from_commit(offset, None if commit is None else commit.metadata, base=0)
            progress, count = without_expired(progress, oldest)
            expired += count
            unhandled_count = end - (progress.position + 1) + len(progress.pending)
            if unhandled_count > 0:
                lag += unhandled_count
                backlogs[partition] = range(max(oldest, offset), end)

        # This node's account may not be meant to read, so the consumers report such denials.
        readable = {each: backlogs[each] for each in backlogs if each[0] not in status.denied}
        oldest_time = self._oldest_time(readable) if with_age else 0.0
        rejection = group_offsets.describe_unreadable(status.hidden, status.leaderless)
        return GroupLag(lag, oldest_time, expired, tuple(found.lost), rejection)

    def _oldest_time(self, backlogs: dict[Partition, range]) -> float:
        """Return the earliest Unix time among the first events of some offset ranges, or 0."""
        times = []
        for partition, stored in reader.scan(self._cluster, backlogs):
            times.append(decode_record(stored.record).time / 1e6)
            del backlogs[partition]  # This makes the scan skip the rest of the partition.
        return min(times, default=0.0)

    async def delete_group(self, name: str) -> bool:
        ours = our_origin(self._kernel)
        return await self._cluster.run(group_offsets.delete, self._cluster, name, ours)

    async def adopt_group(self, name: str) -> None:
        ours = our_origin(self._kernel, ADOPTION_LEASE)
        await self._cluster.run(group_offsets.adopt, self._cluster, name, ours)
