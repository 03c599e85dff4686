"""Keeps the cluster's `BrokerState` of a group up to date with Kafka.

Each consumer does so before it joins, periodically while it consumes, and after it has left.
Only changes are written to the log, so the consumers of a group rarely repeat each other.

Threads: node only.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from shlex import quote
from typing import Any

from microos._kernel.kernel import Kernel
from microos.errors import ConflictError, MicroosError, UnavailableError
from microos.event._groups.commands import BROKER_TOPICS_MAX, BrokerTopic, UpdateBrokerState
from microos.event._groups.dispatcher import shorten_error
from microos.event._groups.group import ConsumerGroup
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._groups.subscriber import TIMEOUT, ConsumerContext
from microos.event._kafka.cluster import KafkaCluster, Partition, TopicPartition
from microos.event._kafka.group_offsets import (
    GroupTopics,
    applicable,
    describe_unreadable,
    initial_offsets,
    other_owner,
    read_topics,
)
from microos.event._kafka.progress import CommitOrigin, origin_of
from microos.event._topic import matches_any


def our_origin(kernel: Kernel, lease: float = 0.0) -> CommitOrigin:
    """Return the origin of a commit that this cluster makes now, without Kafka's IDs.

    Args:
        lease: Seconds for which a cluster without data directories keeps the group.
    """
    hold = inf if kernel.log.is_durable() else lease
    now = kernel.runtime.clock.wall()
    return CommitOrigin(kernel.local.cluster_id, kernel.settings.cluster, now, hold)


class GroupKeeper:
    """Compares one consumer's group in Kafka with what the cluster remembers of it."""

    def __init__(
        self, context: ConsumerContext, cluster: KafkaCluster, name: str, patterns: Sequence[str]
    ) -> None:
        self._kernel = context.kernel
        self._state_machine = context.state_machine
        self._cluster = cluster
        self._name = name
        self._patterns = tuple(sorted(patterns))
        self.denial = ""
        """Which of its topics this consumer may not read, as of the last look."""

    def group(self) -> ConsumerGroup:
        group = self._state_machine.groups.get(self._name)
        if group is None:
            raise UnavailableError("the consumer has left its group")
        return group

    async def refresh_topics(self) -> GroupTopics:
        """Return the group's topics, and record those that have appeared or gone."""
        found = await self._read_topics()
        await self._save(found, commits={})
        return found

    async def refresh(self, *, is_consuming: bool = False) -> None:
        """Record the group's topics and offsets.

        Raises:
            ConflictError: If the group is another cluster's.
        """
        found = await self._read_topics()
        commits = await self._cluster.run(self._cluster.committed, self._name, found.partitions)

        # Two clusters that join at the same moment both find the group free, and then take turns
        # at committing last. So a consumer that sees any other cluster's commit leaves.
        ours = our_origin(self._kernel)
        compared = [*commits.values()]
        if is_consuming:
            origins = ((each, origin_of(each.metadata)) for each in compared)
            compared = [each for each, by in origins if by and by.cluster_id != ours.cluster_id]
        if owner := other_owner(compared, ours):
            remedy = "stop that cluster's consumers"
            if owner.hold == inf:
                remedy += f" and run `microos event adopt-group {quote(self._name)}`"
            raise ConflictError(
                f"event.backend: the Kafka group belongs to another cluster ({owner.cluster!r}, "
                f"ID {owner.cluster_id.hex()}); to replace it, {remedy}; to run beside it, set "
                "another prefix in the URL",
                reason="exists",
            )
        await self._save(found, applicable(commits, found.status.ids, self._cluster.id))

    async def _read_topics(self) -> GroupTopics:
        state = self.group().broker
        found = await self._cluster.run(read_topics, self._cluster, self._patterns, state)
        self.denial = describe_unreadable([*found.status.hidden, *found.status.denied])
        return found

    async def _save(self, found: GroupTopics, commits: dict[Partition, TopicPartition]) -> None:
        group = self.group()
        state = group.broker
        offsets = {partition: commit.offset for partition, commit in commits.items()}

        # A pattern begins with the topics that we see now. Those that appear later begin at 0.
        status = found.status
        patterns = self._patterns
        older = []
        if state.patterns != patterns:
            older = [p for p in found.partitions if not matches_any(state.patterns, p[0])]
        if unknown := [each for each in older if each not in offsets]:
            subject = unknown, status, state, group.since
            offsets |= await self._cluster.run(initial_offsets, self._cluster, *subject)

        current = {}
        for topic, count in Counter(topic for topic, _ in found.partitions).items():
            saved = None if topic in found.lost else state.topics.get(topic)
            latest = [
                offsets.get((topic, n), saved.offset(n) if saved else 0) for n in range(count)
            ]
            current[topic] = BrokerTopic(status.ids[topic], tuple(latest))
        starts = {topic: current[topic] for topic, _ in older}

        changes = {topic: current.get(topic) for topic in found.lost}
        for topic, now in current.items():
            saved = state.topics.get(topic)
            if state.is_new(topic) if saved is None else now != saved:
                changes[topic] = now

        if changes or state.patterns != patterns:
            await self._update(
                patterns=patterns,
                starts=dict([*starts.items()][:BROKER_TOPICS_MAX]),
                topics=dict([*changes.items()][:BROKER_TOPICS_MAX]),
                lost_topics=tuple(found.lost),
            )

    async def report_truncated(self, topic: str) -> None:
        await self._update(lost_topics=(topic,))

    async def report_rejection(self, rejection: str = "") -> None:
        """Have `doctor` say why the consumer can't read, or else which topics it is denied."""
        rejection = shorten_error(rejection or self.denial)
        with suppress(MicroosError):  # Both cases recur, so we get another chance.
            if rejection != self.group().broker.rejection:
                await self._update(rejection=rejection)

    async def _update(self, **fields: Any) -> None:
        update = UpdateBrokerState(self._name, self._kernel.runtime.clock.wall(), **fields)
        await self._kernel.log.execute(GroupStateMachine, update, timeout=TIMEOUT)
