"""Keeps the cluster's `BrokerState` of a group up to date with Kafka.

Each consumer does so before it joins, every few seconds while it consumes, and after it has left.
Only changes are written to the log, so the consumers of a group rarely repeat each other.

Threads: node only.
"""

from __future__ import annotations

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
from microos.event._kafka.cluster import KafkaCluster, Partition
from microos.event._kafka.group_offsets import GroupOffsets, initial_offsets, read_group
from microos.event._kafka.progress import CommitOrigin
from microos.event._topic import matches_any


def our_origin(kernel: Kernel, lease: float = 0.0) -> CommitOrigin:
    """Return the origin of a commit that this cluster makes now, without its topic's ID.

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

    def group(self) -> ConsumerGroup:
        group = self._state_machine.groups.get(self._name)
        if group is None:
            raise UnavailableError("the consumer has left its group")
        return group

    async def read(self) -> GroupOffsets:
        """Return the group's offsets, or raise `ConflictError` if they are another cluster's."""
        subject = self._cluster, self._name, self._patterns, self.group().broker
        found = await self._cluster.run(read_group, *subject, our_origin(self._kernel))
        if owner := found.other_owner:
            remedy = "stop that cluster's consumers"
            if owner.hold == inf:
                remedy += f" and run `microos event adopt-group {quote(self._name)}`"
            raise ConflictError(
                f"event.backend: the Kafka group belongs to another cluster ({owner.cluster!r}, "
                f"ID {owner.cluster_id.hex()}); to replace it, {remedy}; to run beside it, set "
                "another prefix in the URL",
                reason="exists",
            )
        return found

    async def save(self, found: GroupOffsets, *, with_offsets: bool) -> None:
        """Record the topics that have appeared or gone, and optionally all offsets."""
        group = self.group()
        state = group.broker
        offsets: dict[Partition, int] = {p: commit.offset for p, commit in found.commits.items()}

        # A pattern begins with the topics that exist now. From then on, we can tell a topic that
        # is newer than the group, and read all of it, whatever timestamps its producers choose.
        starts: dict[str, BrokerTopic] = {}
        if state.patterns != self._patterns:
            older = [p for p in found.partitions if not matches_any(state.patterns, p[0])]
            subject = [p for p in older if p not in offsets], found.topic_ids, state, group.since
            offsets |= await self._cluster.run(initial_offsets, self._cluster, *subject)
            for topic, number in older:
                start = starts.setdefault(topic, BrokerTopic(found.topic_ids[topic], {}))
                start.offsets[number] = offsets[topic, number]

        current = {}
        for topic, topic_id in found.topic_ids.items():
            saved = None if topic in found.lost_topics else state.topics.get(topic)
            current[topic] = BrokerTopic(topic_id, dict(saved.offsets) if saved else {})
        for (topic, number), offset in offsets.items():
            current[topic].offsets[number] = offset

        changes = {topic: current.get(topic) for topic in found.lost_topics}
        for topic, now in current.items():
            saved = state.topics.get(topic)
            if state.is_new(topic) if saved is None else (with_offsets and now != saved):
                changes[topic] = now

        if changes or state.patterns != self._patterns:
            await self._update(
                patterns=self._patterns,
                starts=dict([*starts.items()][:BROKER_TOPICS_MAX]),
                topics=dict([*changes.items()][:BROKER_TOPICS_MAX]),
                lost_topics=tuple(found.lost_topics),
            )

    async def report_truncated(self, topic: str) -> None:
        await self._update(lost_topics=(topic,))

    async def report_rejection(self, rejection: str) -> None:
        """Have `doctor` say why the consumer can't read, or stop that if `rejection` is empty."""
        rejection = shorten_error(rejection)
        with suppress(MicroosError):  # Both cases recur, so we get another chance.
            if rejection != self.group().broker.rejection:
                await self._update(rejection=rejection)

    async def _update(self, **fields: Any) -> None:
        update = UpdateBrokerState(self._name, self._kernel.runtime.clock.wall(), **fields)
        await self._kernel.log.execute(GroupStateMachine, update, timeout=TIMEOUT)
