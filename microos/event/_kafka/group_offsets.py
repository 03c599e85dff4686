"""Reads a group's committed offsets, and decides whose they are and which of them still apply.

Kafka knows a group and a topic only by name. So each of our commits has a `CommitOrigin`, which
protects against two mistakes:

- A copy of the application, such as a test of a backup, would join the same group and take its
  events. A group therefore belongs to the cluster that committed last. One with data directories
  keeps it until an operator has another adopt it. One without them returns under a new ID after
  every restart, so it only keeps the group while it consumes.
- A recreated topic reuses its offsets, and a consumer that hasn't noticed yet goes on committing
  the old ones. A commit therefore only applies to the topic with its ID.

MirrorMaker copies a commit to another Kafka cluster, where the topic has another ID. It translates
the offset but not the metadata, so only the offset of such a commit applies.

The commits of Kafka's tools, and of format 6 and earlier, have no origin. They apply to any topic,
and any cluster may take them over.

The functions that take a `KafkaCluster` block.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from time import sleep
from typing import NamedTuple

import msgspec

from microos.event._groups.broker_state import BrokerState
from microos.event._groups.commands import UNKNOWN_OFFSET
from microos.event._kafka.cluster import KafkaCluster, Partition, TopicPartition, TopicStatus
from microos.event._kafka.progress import CommitOrigin, from_commit, origin_of, to_commit
from microos.event._topic import matches_any

PROPAGATION_DELAY = 0.5
"""Seconds after which we expect every broker to know of a new topic."""


class GroupTopics(NamedTuple):
    """The topics that Kafka has for a group."""

    partitions: list[Partition]
    status: TopicStatus
    """We keep what we know of the topics that are hidden, because access may return."""
    lost: list[str]
    """The topics that the cluster remembers, but that have been deleted or replaced."""


def read_topics(cluster: KafkaCluster, patterns: Sequence[str], state: BrokerState) -> GroupTopics:
    # Listing a hidden topic by name is an error, which must not hold up the others.
    named = [each for each in patterns if "*" not in each]
    hidden = cluster.look_up(named).hidden
    listed = cluster.partitions([each for each in patterns if each not in hidden])

    remembered = [topic for topic in state.topics if matches_any(patterns, topic)]
    names = dict.fromkeys(topic for topic, _ in listed)
    status = cluster.look_up([*remembered, *names, *hidden])
    if any(topic not in status.ids and topic not in status.hidden for topic in remembered):
        sleep(PROPAGATION_DELAY)  # A topic that has only just been created must not count as lost.
        status = cluster.look_up([*remembered, *names, *hidden])
    ids = status.ids
    visible = [topic for topic in remembered if topic not in status.hidden]
    lost = [topic for topic in visible if not is_same(state.topics[topic].id, ids.get(topic))]

    # A wildcard stops matching a topic once another cluster uses a prefix that covers it. A group
    # that had the topic before keeps it, because it would otherwise miss events without a sign.
    listed += cluster.partitions(
        [each for each in visible if each not in names and each not in lost]
    )
    # A topic that has become visible just now isn't listed, and so must still count as hidden.
    status.hidden.extend(each for each in hidden if each not in status.hidden)
    return GroupTopics([(topic, number) for topic, number in listed if topic in ids], status, lost)


def describe_unreadable(denied: Sequence[str], leaderless: Collection[Partition] = ()) -> str:
    """Return a group's `rejection` if it can't read some of its topics, or an empty string."""
    if denied:
        return (
            f"event.backend: Kafka denies access to {_name_some(denied)}; check Kafka's ACLs, or "
            "change the group's patterns to leave the topic out"
        )
    if leaderless:
        topics = _name_some([topic for topic, _ in leaderless])
        return (
            f"event.backend: Kafka has no leader for a partition of {topics}; start the brokers "
            "that hold its replicas"
        )
    return ""


def _name_some(topics: Sequence[str]) -> str:
    first, *others = sorted(set(topics))
    return f"{first!r} and {len(others)} more" if others else repr(first)


def is_same(earlier_id: str, topic_id: str | None) -> bool:
    """Return whether a topic exists and is the earlier one, as far as Kafka's IDs can tell."""
    return topic_id is not None and (earlier_id == topic_id or not earlier_id or not topic_id)


def applicable(
    commits: Mapping[Partition, TopicPartition], topic_ids: Mapping[str, str], kafka_id: str
) -> dict[Partition, TopicPartition]:
    """Leave out the partitions without a commit, and the commits for an earlier topic."""
    found = {}
    for (topic, number), commit in commits.items():
        origin = origin_of(commit.metadata)
        if commit.offset < 0:
            continue
        if origin and not is_same(origin.kafka_id, kafka_id):
            found[topic, number] = TopicPartition(commit.topic, number, commit.offset)
        elif is_same(origin.topic_id if origin else "", topic_ids.get(topic)):
            found[topic, number] = commit
    return found


def other_owner(commits: Iterable[TopicPartition], ours: CommitOrigin) -> CommitOrigin | None:
    """Return the origin of the latest commit that still holds its group, unless it is our own."""
    origins = filter(None, (origin_of(commit.metadata) for commit in commits))
    holding = [each for each in origins if each.time + each.hold > ours.time]
    latest = max(holding, key=lambda each: (each.time, each.cluster_id), default=ours)
    return None if latest.cluster_id == ours.cluster_id else latest


def initial_offsets(
    cluster: KafkaCluster,
    partitions: Collection[Partition],
    status: TopicStatus,
    state: BrokerState,
    since: float,
) -> dict[Partition, int]:
    """Return where a group goes on in partitions without a commit. That offset may have expired.

    A group records its offsets in the partitions that it sees when it first lists a pattern. Any
    partition that appears later is read from its start. Kafka doesn't say whether that one is new
    or was hidden by ACLs, and timestamps can't tell either, because producers choose them.

    The recorded offset is the partition's end, as for Kafka's own consumer. But the group may be
    older than its first look, after an outage or a move to Kafka, so it goes back to any record
    that is stamped `since` or later. A timestamp can thus add events, but never leave one out.

    The offset is `UNKNOWN_OFFSET` if it depends on a partition that has no leader.

    Args:
        since: The Unix time at which the group was created, or 0 if it wants all events.
    """
    offsets = {}
    by_time = []
    for partition in partitions:
        topic, number = partition
        saved = state.topics.get(topic)
        if saved is None:
            offsets[partition] = 0 if state.is_new(topic) else UNKNOWN_OFFSET
        elif not is_same(saved.id, status.ids[topic]):
            offsets[partition] = 0
        else:
            offsets[partition] = saved.offset(number)
        # Without IDs, this may be a new topic, whose first events we must not skip.
        may_be_replaced = saved is not None and not (saved.id and status.ids[topic])
        if offsets[partition] == UNKNOWN_OFFSET or may_be_replaced:
            by_time.append(partition)
    by_time = [each for each in by_time if each not in status.leaderless]
    for partition, offset in cluster.offsets(by_time, since, stable=True).items():
        offsets[partition] = min(offset, offsets[partition])
    return offsets


def adopt(cluster: KafkaCluster, name: str, ours: CommitOrigin) -> None:
    """Make a group ours, and keep its progress."""
    commits = []
    for partition, commit in cluster.all_committed(name).items():
        if origin := origin_of(commit.metadata):
            progress = from_commit(commit.offset, commit.metadata, base=0)
            adopted = msgspec.structs.replace(
                ours, topic_id=origin.topic_id, kafka_id=origin.kafka_id
            )
            commits.append(cluster.topic_partition(partition, *to_commit(progress, 0, adopted)))
    if commits:
        cluster.replace_commits(name, commits)


def delete(cluster: KafkaCluster, name: str, ours: CommitOrigin) -> bool:
    """Delete a group's offsets, or return False if they are another cluster's."""
    if other_owner(cluster.all_committed(name).values(), ours):
        return False
    cluster.delete_group(name)
    return True
