"""Searches and subscriptions, which read Kafka's partitions without joining a group.

Kafka has no index, so a search scans each partition until it has found enough events there. It then
merges the partitions by timestamp, preserving the order within each of them.
"""

import threading
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import accumulate
from time import monotonic
from typing import Any

import trio

from microos._base import limits
from microos.errors import LimitError, MicroosError, RejectedError, UnavailableError
from microos.event._kafka.cluster import (
    TIMEOUT,
    Consumer,
    KafkaCluster,
    KafkaError,
    KafkaException,
    Partition,
    TopicStatus,
    poll,
)
from microos.event._kafka.group_offsets import is_same
from microos.event._kafka.records import base_position
from microos.event._log.chunk import EventFilter
from microos.event._record import StoredEvent, decode_record

POLL_TIMEOUT = 0.25
"""Seconds after which a waiting thread checks whether it is still needed."""

STALL_TIMEOUT = 2 * TIMEOUT
"""Seconds without a record from an unfinished partition after which a scan fails."""

DISCOVERY_INTERVAL = 2.0
"""Seconds between searches for new topics and partitions."""

SEARCH_BYTES = limits.EVENTS_PENDING_BYTES
"""The most that a search may hold in memory."""

WINDOW_GROWTH = 8
"""A reverse search reads this many times more records each time it has to look further back."""


def scan(
    cluster: KafkaCluster, unfinished: dict[Partition, range]
) -> Iterator[tuple[Partition, StoredEvent]]:
    """Yield the events in some offset ranges, until `unfinished` is empty.

    The scan deletes each partition that it has finished, and the caller can delete one to skip its
    rest.
    """
    for partition, offsets in list(unfinished.items()):
        if not offsets:
            del unfinished[partition]
    if not unfinished:
        return

    starts = {partition: offsets.start for partition, offsets in unfinished.items()}
    with cluster.reading(starts) as consumer:
        deadline = monotonic() + STALL_TIMEOUT
        unpaused = set(unfinished)
        while unfinished:
            trio.from_thread.check_cancelled()
            if monotonic() > deadline:
                raise KafkaException(KafkaError(KafkaError._TIMED_OUT))

            for message in poll(consumer, POLL_TIMEOUT):
                # librdkafka reports the end of a partition as an error.
                error = message.error()
                is_at_end = error is not None and error.code() == KafkaError._PARTITION_EOF
                if error is not None and not is_at_end:
                    raise KafkaException(error)
                partition = (cluster.topic_of(message), message.partition())
                if partition not in unfinished:
                    continue  # It was fetched before the partition was finished.

                # Offsets can have gaps, so a range's last one may never arrive. The end of the
                # partition or a later offset therefore finishes it too.
                deadline = monotonic() + STALL_TIMEOUT
                offsets = unfinished[partition]
                if is_at_end:
                    del unfinished[partition]
                    continue
                if message.offset() in offsets:
                    yield partition, cluster.event_of(message)
                if message.offset() >= offsets[-1]:
                    unfinished.pop(partition, None)  # The caller may have deleted it already.

            finished = unpaused - unfinished.keys()
            if finished:  # Otherwise, librdkafka would go on fetching them.
                consumer.pause([cluster.topic_partition(each) for each in finished])
                unpaused -= finished


def search(
    cluster: KafkaCluster, event_filter: EventFilter, count: int, reverse: bool
) -> list[StoredEvent]:
    """Return the first `count` matching events, or the last ones, newest first, with `reverse`."""
    partitions = cluster.partitions(event_filter.patterns) if count != 0 else []
    starts = cluster.offsets(partitions, event_filter.since)
    ends = cluster.end_offsets(partitions, stable=True)
    ranges = {each: range(starts[each], ends[each]) for each in partitions}

    matches = _PartitionMatches(cluster, event_filter, count, reverse=reverse)
    if reverse:
        matches.read_from_end(ranges)
    else:
        matches.read(ranges)
    return matches.merged()


class _PartitionMatches:
    """The events that a search has found so far in each partition."""

    def __init__(
        self, cluster: KafkaCluster, event_filter: EventFilter, count: int, *, reverse: bool
    ) -> None:
        self._cluster = cluster
        self._filter = event_filter
        self._count = count
        self._reverse = reverse
        self._events: defaultdict[Partition, list[StoredEvent]] = defaultdict(list)
        self._size = 0

    def read_from_end(self, unread: dict[Partition, range]) -> None:
        """Add the last matches in some offset ranges.

        Kafka can only read forward, so this reads ever larger windows from the end of each range.
        """
        window_size = self._count
        while True:
            windows = {
                partition: offsets[-window_size:]
                for partition, offsets in unread.items()
                if offsets and len(self._events[partition]) < self._count
            }
            if not windows:
                return
            unread = {partition: unread[partition][:-window_size] for partition in windows}
            self.read(windows)
            window_size *= WINDOW_GROWTH

    def read(self, ranges: dict[Partition, range]) -> None:
        """Add the matches in some offset ranges, which precede those that were read earlier."""
        matches = {partition: deque[StoredEvent]() for partition in ranges}
        with closing(scan(self._cluster, ranges)) as events:  # type: ignore[type-var]
            for partition, stored in events:
                if not self._filter.matches_record(decode_record(stored.record)):
                    continue
                kept = matches[partition]
                self._keep(kept, stored)
                if len(kept) == self._count and not self._reverse:
                    del ranges[partition]  # This makes the scan skip the rest of the partition.
        for partition, kept in matches.items():
            self._events[partition] = [*kept, *self._events[partition]]

    def _keep(self, kept: deque[StoredEvent], stored: StoredEvent) -> None:
        kept.append(stored)
        self._size += len(stored.record)
        if len(kept) > self._count:  # A reverse search wants only the newest ones.
            self._size -= len(kept.popleft().record)
        if self._size > SEARCH_BYTES:
            raise LimitError(
                f"event.backend: the search needs more than {SEARCH_BYTES} bytes of "
                "memory; lower its limit, or narrow it down by topic or time"
            )

    def merged(self) -> list[StoredEvent]:
        """Return the result of the search, ordered by timestamp."""
        entries = []
        for events in self._events.values():
            # Publishers' clocks differ, so sort each event by the latest time in its partition so
            # far. Otherwise, events with the same key could change places.
            times = accumulate((decode_record(stored.record).time for stored in events), max)
            for time, stored in zip(times, events, strict=True):
                entries.append((time, stored.position, stored))
        entries.sort(reverse=self._reverse)
        return [stored for _, _, stored in entries[: self._count]]


def fetch(cluster: KafkaCluster, locations: Sequence[tuple[str, int]]) -> dict[int, StoredEvent]:
    """Return those events, given by topic and position, that Kafka still has."""
    partitions = cluster.partitions(list({topic for topic, _ in locations}))
    offsets: dict[Partition, list[int]] = {}
    for topic, position in locations:
        partition = _partition_at(partitions, topic, position)
        if partition is not None:
            offsets.setdefault(partition, []).append(position - base_position(*partition))
    ranges = {each: range(min(wanted), max(wanted) + 1) for each, wanted in offsets.items()}
    positions = {position for _, position in locations}
    return {each.position: each for _, each in scan(cluster, ranges) if each.position in positions}


def _partition_at(partitions: list[Partition], topic: str, position: int) -> Partition | None:
    """Return the partition of a topic whose positions begin closest below `position`."""
    candidates = [
        (name, number)
        for name, number in partitions
        if name == topic and base_position(name, number) <= position
    ]
    return max(candidates, key=lambda partition: base_position(*partition), default=None)


class KafkaSubscription:
    """Follows the matching topics in a thread of its own, which stays one batch ahead."""

    def __init__(
        self,
        cluster: KafkaCluster,
        event_filter: EventFilter,
        hint: Any,
        ends: dict[Partition, int],
        status: TopicStatus,
        start: float,
    ) -> None:
        """Start at the offsets in `ends`, and in other partitions at the filter's `since`.

        Args:
            status: That of the topics in `ends`, or of those that would be there with a leader.
            start: The Unix time of `ends`, or 0 if the subscription doesn't start at the end.
        """
        self._cluster = cluster
        self._filter = event_filter
        self._hint = hint
        self._next_offsets = dict(ends)
        """The offset that should come next in each assigned partition."""
        self._topic_ids = status.ids
        self._leaderless_at_start = status.leaderless
        self._start = start
        self._rejection = ""
        """The last rejection that looking for new partitions has met."""
        self._is_closed = False
        self._token = trio.lowlevel.current_trio_token()
        self._send, self._receive = trio.open_memory_channel[list[StoredEvent] | MicroosError](0)
        threading.Thread(None, self._follow, "microos-kafka-reader", (ends,), daemon=True).start()

    async def read(self) -> Sequence[StoredEvent]:
        """See `BrokerSubscription`."""
        received = await self._receive.receive()
        if isinstance(received, MicroosError):
            raise received
        return received

    def close(self) -> None:
        """See `BrokerSubscription`."""
        self._is_closed = True
        self._send.close()

    def _follow(self, ends: dict[Partition, int]) -> None:
        discover_at = 0.0
        # Sending raises one of these once the subscription or the node has been closed.
        stopped = (trio.RunFinishedError, trio.Cancelled, trio.ClosedResourceError)
        with suppress(*stopped), self._cluster.reading(ends) as consumer:
            while not self._is_closed:
                if monotonic() >= discover_at:
                    self._discover(consumer)
                    # Until the first topic exists, there is nothing else to do, so look often.
                    interval = DISCOVERY_INTERVAL if self._next_offsets else POLL_TIMEOUT
                    discover_at = monotonic() + interval
                self._forward(consumer, poll(consumer, POLL_TIMEOUT))

    def _discover(self, consumer: Consumer) -> None:
        try:
            self._assign_new_partitions(consumer)
            self._rejection = ""
        except KafkaException as error:
            failure = self._cluster.translate(error.args[0])
            # A subscription outlasts any outage.
            if not isinstance(failure, UnavailableError) and str(failure) != self._rejection:
                self._rejection = str(failure)
                self._pass_on(failure)

    def _assign_new_partitions(self, consumer: Consumer) -> None:
        """Start reading the matching partitions that aren't assigned yet."""
        cluster = self._cluster
        partitions = cluster.partitions(self._filter.patterns)
        status = cluster.look_up(topic for topic, _ in partitions)
        topic_ids = status.ids

        # librdkafka goes on at the old offsets in a topic that has been recreated, so we start it
        # over. A topic that is merely missing may be one that this broker has yet to hear of.
        restarted = {}
        for topic, topic_id in topic_ids.items():
            if not is_same(self._topic_ids.get(topic, ""), topic_id):
                old = [each for each in self._next_offsets if each[0] == topic]
                consumer.incremental_unassign([cluster.topic_partition(each) for each in old])
                for each in old:
                    del self._next_offsets[each]
                restarted[topic] = RejectedError(
                    f"event.backend: the topic {topic!r} has been recreated, so this subscription "
                    "may have missed events of the old one; to read the new one from its start, "
                    "keep iterating",
                    reason="expired",
                    position=base_position(topic, 0) - 1,
                )
        self._topic_ids |= topic_ids
        for error in restarted.values():
            self._pass_on(error)

        new = set(partitions) - self._next_offsets.keys() - status.leaderless
        unreadable = set(status.denied).difference(self._filter.patterns)
        new = {each for each in new if each[0] not in unreadable}

        # As in a group, a partition that appears is read from its start. One that had no leader was
        # there all along, but we couldn't ask for its end.
        late = new & self._leaderless_at_start
        starts = cluster.offsets(new - late, self._filter.since)
        starts |= cluster.offsets(late, self._start, stable=True)
        consumer.incremental_assign(
            [cluster.topic_partition(partition, offset) for partition, offset in starts.items()]
        )
        self._next_offsets |= starts

    def _forward(self, consumer: Consumer, messages: list[Any]) -> None:
        """Pass the matching events to `read`, along with gaps and errors that aren't outages."""
        events: list[StoredEvent] = []
        for message in messages:
            error = message.error()
            # The end of a partition arrives as an error, along with the offset that comes next.
            if error is not None and error.code() != KafkaError._PARTITION_EOF:
                failure = self._cluster.translate(error)
                # A wildcard only stands for the topics that we may read. librdkafka keeps trying.
                is_left_out = (
                    error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
                    and self._cluster.topic_of(message) not in self._filter.patterns
                )
                if not isinstance(failure, UnavailableError) and not is_left_out:
                    self._pass_on(failure)
                continue

            partition = self._cluster.topic_of(message), message.partition()
            offset = message.offset()
            if gap := self._find_gap(consumer, partition, offset):
                self._pass_on(events)
                self._pass_on(gap)
                events = []
            self._next_offsets[partition] = offset + 1 if error is None else offset
            if error is None:
                stored = self._cluster.event_of(message, self._hint)
                if self._filter.matches_record(decode_record(stored.record)):
                    events.append(stored)
        self._pass_on(events)

    def _find_gap(
        self, consumer: Consumer, partition: Partition, offset: int
    ) -> RejectedError | None:
        """Return the error to report if Kafka has deleted the records that precede an offset."""
        expected = self._next_offsets.get(partition, offset)
        if offset <= expected:
            return None
        # Compaction and transactions leave harmless gaps, which don't move the partition's start.
        name = self._cluster.topic_partition(partition)
        first, _ = consumer.get_watermark_offsets(name, cached=True)
        if first <= expected:
            return None
        topic, number = partition
        return RejectedError(
            f"event.backend: up to {offset - expected} events in partition {number} of {topic!r} "
            "have expired before this subscription read them; to go on without them, keep "
            "iterating or subscribe again; to miss fewer, raise the topic's retention in Kafka",
            reason="expired",
            position=base_position(topic, number) + offset - 1,
        )

    def _pass_on(self, news: list[StoredEvent] | MicroosError) -> None:
        if news:
            trio.from_thread.run(self._send.send, news, trio_token=self._token)
