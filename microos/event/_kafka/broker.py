"""The `EventBroker` for Kafka."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from weakref import WeakSet

import trio

from microos._base.kafka_url import LEGAL_TOPIC
from microos._cluster.kernel import Kernel
from microos.event._chunk import EventFilter
from microos.event._group_state_machine import ConsumerGroup
from microos.event._kafka import reader
from microos.event._kafka.cluster import KafkaCluster
from microos.event._kafka.consumer import KafkaConsumer
from microos.event._kafka.producer import KafkaProducer
from microos.event._kafka.progress import from_commit
from microos.event._kafka.records import base_position
from microos.event._record import StoredEvent, decode_record
from microos.event._subscriber import GroupConsumer
from microos.event._topic import is_broker_topic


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

    def consumer(self, twin: GroupConsumer) -> GroupConsumer:
        for pattern in filter(is_broker_topic, twin.declared.patterns):
            self.check_topic(pattern.replace("*", "x"))
        return KafkaConsumer(twin, self._cluster)

    async def search(
        self, event_filter: EventFilter, count: int, *, reverse: bool = False
    ) -> list[StoredEvent]:
        return await self._cluster.run(reader.search, self._cluster, event_filter, count, reverse)

    async def fetch(self, locations: Sequence[tuple[str, int]]) -> dict[int, StoredEvent]:
        return await self._cluster.run(reader.fetch, self._cluster, locations)

    async def subscribe(
        self, event_filter: EventFilter, hint: Any, *, at_end: bool
    ) -> reader.KafkaSubscription:
        cluster, ends = self._cluster, {}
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
        cluster, lag, heads = self._cluster, 0, {}
        partitions, committed = cluster.partitions(patterns), cluster.committed(name)
        starts = cluster.offsets(partitions, 0)
        ends = cluster.offsets(partitions, None, stable=True)
        starts |= cluster.offsets([each for each in partitions if each not in committed], since)
        for partition in partitions:
            first, end, base = starts[partition], ends[partition], base_position(*partition)
            unhandled = end - first
            if (found := committed.get(partition)) is not None:
                progress = from_commit(found.offset, found.metadata, base)
                unhandled = end - max(first, progress.position - base + 1)
                unhandled += sum(each.position - base >= first for each in progress.pending)
                first = max(first, found.offset)
            if unhandled > 0:
                lag, heads[partition] = lag + unhandled, range(first, end)
        times = []
        for partition, stored in reader.scan(cluster, heads if with_age else {}):
            times.append(decode_record(stored.record).time / 1e6)
            del heads[partition]
        return lag, min(times, default=0.0)

    async def delete_group(self, name: str) -> None:
        await self._cluster.run(self._cluster.delete_group, name)
