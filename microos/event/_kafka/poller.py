"""The thread that polls Kafka for one membership in a group. `consumer.py` has the overview.

It commits what the node's thread asks for, and decides where to resume the partitions that Kafka
assigns to it. Everything else it leaves to the node's thread, through a `GroupMembership`.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

import msgspec
import trio

from microos._base import limits
from microos.errors import MicroosError, UnavailableError
from microos.event._groups.broker_state import BrokerState
from microos.event._groups.commands import (
    CRASHES_MAX,
    PartitionProgress,
)
from microos.event._groups.subscriber import (
    TIMEOUT,
)
from microos.event._kafka.cluster import (
    Consumer,
    KafkaCluster,
    KafkaError,
    KafkaException,
    Partition,
    TopicPartition,
    TopicStatus,
)
from microos.event._kafka.group_offsets import applicable, initial_offsets, is_same, other_owner
from microos.event._kafka.progress import (
    CommitOrigin,
    from_commit,
    to_commit,
    without_expired,
)
from microos.event._kafka.records import base_position, from_kafka
from microos.event._record import StoredEvent

POLL_INTERVAL_MARGIN = 300.0
"""Seconds by which `max.poll.interval.ms` exceeds the handler's timeout."""

RecordBatch = dict[Partition, tuple[list[StoredEvent], int]]
"""For each partition, its new events and the position up to which it has been read."""


class PartitionAssignment(NamedTuple):
    """A partition that this consumer is taking over."""

    progress: PartitionProgress
    last_position: int
    """The position of the partition's newest event."""


class PollerActions(msgspec.Struct):
    """What the polling thread must do next."""

    commits: list[TopicPartition]
    topics: list[str]
    paused: set[Partition]
    may_poll: bool
    poll_timeout: float
    has_partitions: bool
    must_leave: bool


class MembershipLostError(Exception):
    """The consumer can no longer be sure that it owns its partitions."""


class GroupMembership(Protocol):
    """The node's side of a membership, whose methods run in the node's thread."""

    since: float
    topics: list[str]

    async def broker_state(self) -> BrokerState: ...

    async def origin(self) -> CommitOrigin: ...

    async def assign(
        self,
        assigned: dict[Partition, PartitionAssignment],
        topic_ids: dict[str, str],
        set_aside: set[Partition],
    ) -> None: ...

    async def exchange(self, batch: RecordBatch, is_revoked: bool) -> PollerActions: ...

    async def end(self) -> float: ...

    async def report(self, problem: MicroosError) -> None: ...

    async def report_truncated(self, partition: Partition, offset: int) -> None: ...

    async def report_expired(self, partition: Partition, count: int, first: int) -> None: ...


class KafkaPoller:
    """The thread that owns a librdkafka consumer, which must not be used concurrently."""

    def __init__(self, cluster: KafkaCluster, membership: GroupMembership, value_type: Any) -> None:
        self._cluster = cluster
        self._membership = membership
        self._value_type = value_type
        self._token = trio.lowlevel.current_trio_token()
        self._paused: set[Partition] = set()
        self._rebalances = 0
        """The number of assignments and revocations so far."""
        self._next_offsets: dict[Partition, int] = {}
        """The offset that should come next in each assigned partition."""
        self._topic_ids: dict[str, str] = {}
        self._is_closing = False
        """Makes the rebalancing callbacks do nothing when `Consumer.close` runs them."""
        self._problem = ""
        self.has_exited = trio.Event()
        self.error: MicroosError | None = UnavailableError("the consumer lost its partitions")
        """Why the thread has exited, or None if the consumer left its group in an orderly way."""

    def start(self, group: str, handler_timeout: float) -> None:
        # librdkafka accepts at most one day.
        interval = int(min(handler_timeout + POLL_INTERVAL_MARGIN, 86_400) * 1000)
        options = {"max.poll.interval.ms": interval, **self._cluster.consumer_options(group)}
        name = f"microos-kafka-{group}"
        threading.Thread(target=self._run, name=name, args=(options,), daemon=True).start()

    def _call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return trio.from_thread.run(method, *arguments, trio_token=self._token)
        except trio.RunFinishedError, trio.Cancelled:
            raise MembershipLostError from None

    def _run(self, options: dict[str, Any]) -> None:
        """Poll until the membership ends, and then leave the group. This is the whole thread."""
        consumer = None
        try:
            consumer = Consumer(options)
            self._poll(consumer)
        except KafkaException as error:
            self.error = self._cluster.translate(error.args[0])
        except MembershipLostError:
            pass  # `error` starts out saying that the consumer lost its partitions.
        else:
            self.error = None
        finally:
            self._leave_group(consumer)
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self.has_exited.set)

    def _leave_group(self, consumer: Consumer | None) -> None:
        """Stop the handlers, and only then close the consumer, which hands its partitions on."""
        self._is_closing = True
        with suppress(MembershipLostError):  # If the node has stopped, there is nobody to ask.
            # If a handler's thread won't stop, keep the partitions until the lease has expired.
            lease_wait = self._call(self._membership.end)
            time.sleep(lease_wait)
        if consumer is not None:
            with suppress(KafkaException):
                consumer.close()

    def _poll(self, consumer: Consumer) -> None:
        topics: list[str] = []
        batch: RecordBatch = {}
        while True:
            actions = self._exchange(consumer, batch, is_revoked=False)
            if actions.must_leave and not actions.has_partitions:
                return
            if actions.topics != topics and actions.topics and not actions.must_leave:
                topics = actions.topics
                consumer.subscribe(
                    [self._cluster.url.prefix + topic for topic in topics],
                    on_assign=self._on_assign,
                    on_revoke=self._on_revoke,
                    on_lost=self._on_lost,
                )
            may_poll = actions.may_poll or actions.must_leave
            batch = self._receive(consumer, actions.poll_timeout) if may_poll else {}

    def _receive(self, consumer: Consumer, timeout: float) -> RecordBatch:
        first = consumer.poll(timeout)
        if first is None:
            return {}
        # Unlike `cluster.poll`, this must notice a rebalance between the two calls.
        rebalances = self._rebalances
        messages = [first, *consumer.consume(limits.EVENTS_PENDING, 0)]
        if rebalances != self._rebalances:
            if self._next_offsets:
                # It is impossible to tell which assignment each record belongs to.
                raise MembershipLostError
            return {}  # The next owner rereads the records.
        return self._make_batch(consumer, messages)

    def _make_batch(self, consumer: Consumer, messages: list[Any]) -> RecordBatch:
        """Sort records into a batch, and check that each partition's offsets are consecutive."""
        cluster = self._cluster
        events: defaultdict[Partition, list[StoredEvent]] = defaultdict(list)
        for message in messages:
            error = message.error()
            # The end of a partition arrives as an error, along with the offset that comes next.
            is_at_end = error is not None and error.code() == KafkaError._PARTITION_EOF
            if error is not None and not is_at_end:
                self._handle_error(error)
                continue

            topic = cluster.topic_of(message)
            partition = topic, message.partition()
            offset = message.offset()
            if partition in self._next_offsets and offset != self._next_offsets[partition]:
                self._handle_offset_jump(consumer, partition, offset)

            if is_at_end:
                # The end of a partition may follow offsets without events, such as commit markers,
                # so it counts as progress too, and puts the partition in the batch.
                events.setdefault(partition, [])
                self._next_offsets[partition] = offset
            else:
                events[partition].append(from_kafka(message, topic, cluster.name, self._value_type))
                self._next_offsets[partition] = offset + 1

        batch: RecordBatch = {}
        for partition, partition_events in events.items():
            read_until = base_position(*partition) + self._next_offsets[partition] - 1
            batch[partition] = (partition_events, read_until)
        return batch

    def _handle_error(self, error: KafkaError) -> None:
        if error.fatal():
            raise KafkaException(error)
        problem = self._cluster.describe(error)
        if problem != self._problem:
            self._problem = problem
            self._call(self._membership.report, self._cluster.translate(error))

    def _handle_offset_jump(self, consumer: Consumer, partition: Partition, offset: int) -> None:
        """Handle an unexpected offset. Compaction and transactions leave harmless gaps."""
        name = self._cluster.topic_partition(partition)
        expected = self._next_offsets[partition]
        if offset < expected:
            # Kafka has lost events and reuses their offsets, which we would skip. Earlier events
            # may still be pending, so the committed offset must not advance.
            (committed,) = consumer.committed([name], TIMEOUT)
            offset = min(offset, committed.offset) if committed.offset >= 0 else offset
            self._commit_progress(
                consumer, {partition: from_commit(offset, None, base_position(*partition))}
            )
            self._call(self._membership.report_truncated, partition, offset)
            raise MembershipLostError
        first, _ = consumer.get_watermark_offsets(name, cached=True)
        if first > expected:
            first = min(first, offset)
            self._call(self._membership.report_expired, partition, first - expected, first)

    def _exchange(
        self, consumer: Consumer, batch: RecordBatch, *, is_revoked: bool
    ) -> PollerActions:
        actions: PollerActions = self._call(self._membership.exchange, batch, is_revoked)
        self._commit(consumer, actions.commits)
        self._pause(consumer, actions.paused)
        return actions

    def _commit(self, consumer: Consumer, offsets: list[TopicPartition]) -> None:
        """Commit offsets. A failure ends the membership, because Kafka may have moved on."""
        if not offsets:
            return
        for each in consumer.commit(offsets=offsets, asynchronous=False):
            if each.error is not None:
                problem = f"cannot commit an offset of {each.topic!r}: {each.error.str()}"
                raise KafkaException(KafkaError(each.error.code(), problem))

    def _commit_progress(
        self, consumer: Consumer, progress: dict[Partition, PartitionProgress]
    ) -> dict[Partition, int]:
        """Commit progress that doesn't come from the core, and return the committed offsets."""
        ours = self._call(self._membership.origin)
        commits = {}
        for partition, each in progress.items():
            origin = msgspec.structs.replace(ours, topic_id=self._topic_ids[partition[0]])
            offset, metadata = to_commit(each, base_position(*partition), origin)
            commits[partition] = self._cluster.topic_partition(partition, offset, metadata)
        self._commit(consumer, [*commits.values()])
        return {partition: commit.offset for partition, commit in commits.items()}

    def _pause(self, consumer: Consumer, paused: set[Partition]) -> None:
        if paused != self._paused:
            consumer.pause([self._cluster.topic_partition(each) for each in paused - self._paused])
            consumer.resume([self._cluster.topic_partition(each) for each in self._paused - paused])
            self._paused = paused

    # Rebalancing. librdkafka calls these methods while it is being polled.

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        """Resume each new partition from its committed progress, and hand it to the core."""
        self._rebalances += 1
        if self._is_closing or not partitions:
            return

        cluster = self._cluster
        commits = self._read_commits(consumer, partitions)
        status = cluster.look_up(topic for topic, _ in commits)
        self._topic_ids = status.ids
        state: BrokerState = self._call(self._membership.broker_state)

        # The group's owner or one of its topics may have changed since we joined. Joining again
        # deals with both. The first test of the owner is only an optimization.
        ours = self._call(self._membership.origin)
        if other_owner(commits.values(), ours):
            everywhere = cluster.partitions(self._membership.topics)
            all_commits = self._read_commits(consumer, [*map(cluster.topic_partition, everywhere)])
            if other_owner(all_commits.values(), ours):
                raise MembershipLostError
        for topic, _ in commits:
            saved = state.topics.get(topic)
            if not is_same(saved.id if saved else "", self._topic_ids.get(topic)):
                raise MembershipLostError

        # We can't tell where to resume a partition without a leader, but it mustn't hold up the
        # others. So we leave it unread, and the node's thread rejoins once it has a leader.
        set_aside = status.leaderless.intersection(commits)
        commits = {each: commits[each] for each in commits if each not in set_aside}

        # Commit before any handler starts. Otherwise, the partitions would still appear released
        # after an immediate crash, and their next owner wouldn't know that there had been one.
        assigned = self._plan_resumption(commits, status, state)
        offsets = self._commit_progress(
            consumer, {p: each.progress for p, each in assigned.items()}
        )
        consumer.assign([cluster.topic_partition(p, offset) for p, offset in offsets.items()])
        self._next_offsets = offsets
        self._call(self._membership.assign, assigned, self._topic_ids, set_aside)

    def _plan_resumption(
        self, commits: dict[Partition, TopicPartition], status: TopicStatus, state: BrokerState
    ) -> dict[Partition, PartitionAssignment]:
        """Work out where to resume each partition, given what Kafka still has of it."""
        cluster = self._cluster
        valid = applicable(commits, self._topic_ids, cluster.id)
        uncommitted = [partition for partition in commits if partition not in valid]
        oldest = cluster.oldest_offsets(commits)
        starts = initial_offsets(cluster, uncommitted, status, state, self._membership.since)
        ends = cluster.end_offsets(commits)

        assigned = {}
        for partition in commits:
            base = base_position(*partition)
            if partition in valid:
                progress = from_commit(valid[partition].offset, valid[partition].metadata, base)
            else:
                progress = from_commit(starts[partition], None, base)
            end = ends[partition]
            progress = self._fit_to_log(partition, progress, oldest[partition], end)
            assigned[partition] = PartitionAssignment(
                _taken_over(progress), last_position=base + end - 1
            )
        return assigned

    def _read_commits(
        self, consumer: Consumer, partitions: list[TopicPartition]
    ) -> dict[Partition, TopicPartition]:
        commits = consumer.committed(partitions, TIMEOUT)
        for commit in commits:
            if commit.error:
                raise KafkaException(commit.error)
        return {self._cluster.partition_of(commit): commit for commit in commits}

    def _fit_to_log(
        self, partition: Partition, progress: PartitionProgress, first: int, end: int
    ) -> PartitionProgress:
        """Adjust committed progress to the offsets that Kafka still has, and report any loss."""
        base = base_position(*partition)
        if progress.position >= base + end:
            self._call(self._membership.report_truncated, partition, first)
            return from_commit(first, None, base)
        progress, expired = without_expired(progress, base + first)
        if expired:
            self._call(self._membership.report_expired, partition, expired, first)
        return progress

    def _on_revoke(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        """Block the rebalance until the handlers have exited and their progress is committed."""
        self._rebalances += 1
        self._next_offsets = {}
        try:
            while not self._is_closing:
                actions = self._exchange(consumer, {}, is_revoked=True)
                if not actions.has_partitions:
                    break
        except KafkaException, MembershipLostError:
            self._call(self._membership.end)  # The partitions are released as soon as we return.
            raise
        self._pause(consumer, set())  # librdkafka would remember it for the next assignment.

    def _on_lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        if not self._is_closing:
            raise MembershipLostError


def _taken_over(progress: PartitionProgress) -> PartitionProgress:
    """Return the progress with which a new owner continues from the previous owner's commit."""
    crashes = progress.crashes
    if not progress.releases:
        crashes += 1  # An owner that didn't release the partition has crashed.
    return msgspec.structs.replace(progress, crashes=min(CRASHES_MAX, crashes), releases=False)
