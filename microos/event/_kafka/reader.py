"""Searches and subscriptions, which read Kafka's partitions without joining a group.

Kafka has no index, so a search scans each partition until it has found enough events there. It then
merges the partitions by timestamp, preserving the order within each of them.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import accumulate
from time import monotonic
from typing import Any

import trio

from microos._base import limits
from microos.errors import LimitError, MicroosError, UnavailableError
from microos.event._chunk import EventFilter
from microos.event._kafka.cluster import (
    TIMEOUT,
    KafkaCluster,
    KafkaError,
    KafkaException,
    Partition,
    poll,
)
from microos.event._kafka.records import base_position
from microos.event._record import StoredEvent, decode_record

POLL_TIMEOUT = 0.25
"""Seconds after which a waiting thread checks whether it is still needed."""

DISCOVERY_INTERVAL = 2.0
"""Seconds between searches for new topics and partitions."""

SEARCH_BYTES = limits.EVENTS_PENDING_BYTES
"""The most that a search may hold in memory."""

WINDOW_GROWTH = 8
"""A reverse search reads this many times more records each time it has to look further back."""


def scan(
    cluster: KafkaCluster, ranges: dict[Partition, range]
) -> Iterator[tuple[Partition, StoredEvent]]:
    """Yield the events in some offset ranges. Delete a partition from `ranges` to skip its rest."""
    for partition in [each for each, offsets in ranges.items() if not offsets]:
        del ranges[partition]
    if not ranges:
        return
    with cluster.reading({each: offsets.start for each, offsets in ranges.items()}) as consumer:
        deadline, active = monotonic() + 2 * TIMEOUT, set(ranges)
        while ranges:
            trio.from_thread.check_cancelled()
            if monotonic() > deadline:
                raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
            for message in poll(consumer, POLL_TIMEOUT):
                error = message.error()
                if error is not None and error.code() != KafkaError._PARTITION_EOF:
                    raise KafkaException(error)
                partition = cluster.topic_of(message), message.partition()
                if (offsets := ranges.get(partition)) is not None:
                    deadline = monotonic() + 2 * TIMEOUT
                    if error is None and message.offset() in offsets:
                        yield partition, cluster.event_of(message)
                    if error is not None or message.offset() + 1 >= offsets.stop:
                        ranges.pop(partition, None)
            if finished := active - ranges.keys():
                consumer.pause([cluster.topic_partition(each) for each in finished])
                active -= finished


def search(
    cluster: KafkaCluster, event_filter: EventFilter, count: int, reverse: bool
) -> list[StoredEvent]:
    """Return the first `count` matching events, or the last ones, newest first, with `reverse`."""
    partitions = cluster.partitions(event_filter.patterns) if count else []
    starts = cluster.offsets(partitions, event_filter.since)
    ends = cluster.offsets(partitions, None, stable=True)
    found: dict[Partition, list[StoredEvent]] = {each: [] for each in partitions}
    window, size = count, 0
    while ranges := {
        each: range(max(starts[each], ends[each] - window) if reverse else starts[each], ends[each])
        for each in partitions
        if starts[each] < ends[each] and len(found[each]) < count
    }:
        ends |= {each: offsets.start for each, offsets in ranges.items()}
        matches = {each: deque[StoredEvent]() for each in ranges}
        with closing(scan(cluster, ranges)) as events:  # type: ignore[type-var]
            for partition, stored in events:
                if event_filter.matches_record(decode_record(stored.record)):
                    kept = matches[partition]
                    kept.append(stored)
                    size += len(stored.record)
                    if len(kept) > count:
                        size -= len(kept.popleft().record)
                    if len(kept) == count and not reverse:
                        del ranges[partition]
                    if size > SEARCH_BYTES:
                        raise LimitError(
                            f"event.backend: the search needs more than {SEARCH_BYTES} bytes of "
                            "memory; lower its limit, or narrow it down by topic or time"
                        )
        for partition, kept in matches.items():
            found[partition][:0] = kept
        window *= WINDOW_GROWTH
    ordered = []
    for part in found.values():
        times = accumulate((decode_record(stored.record).time for stored in part), max)
        ordered += [(time, each.position, each) for time, each in zip(times, part, strict=True)]
    return [stored for _, _, stored in sorted(ordered, reverse=reverse)[:count]]


def fetch(cluster: KafkaCluster, locations: Sequence[tuple[str, int]]) -> dict[int, StoredEvent]:
    """Return those events, given by topic and position, that Kafka still has."""
    partitions = cluster.partitions([*{topic for topic, _ in locations}])
    offsets: dict[Partition, list[int]] = {}
    for topic, position in locations:
        candidates = [(position - base_position(*p), p) for p in partitions if p[0] == topic]
        if nearest := min((each for each in candidates if each[0] >= 0), default=None):
            offsets.setdefault(nearest[1], []).append(nearest[0])
    ranges = {each: range(min(found), max(found) + 1) for each, found in offsets.items()}
    positions = {position for _, position in locations}
    return {each.position: each for _, each in scan(cluster, ranges) if each.position in positions}


class KafkaSubscription:
    """Follows the matching topics in a thread of its own, which stays one batch ahead."""

    def __init__(
        self,
        cluster: KafkaCluster,
        event_filter: EventFilter,
        hint: Any,
        ends: dict[Partition, int],
    ) -> None:
        """`ends` has the offsets to start at. Other partitions start at the filter's `since`."""
        self._cluster = cluster
        self._filter = event_filter
        self._hint = hint
        self._is_closed = False
        self._token = trio.lowlevel.current_trio_token()
        self._send, self._receive = trio.open_memory_channel[list[StoredEvent] | MicroosError](0)
        threading.Thread(None, self._follow, "microos-kafka-reader", (ends,), daemon=True).start()

    async def read(self) -> Sequence[StoredEvent]:
        """See `BrokerSubscription`."""
        found = await self._receive.receive()
        if isinstance(found, MicroosError):
            raise found
        return found

    def close(self) -> None:
        """See `BrokerSubscription`."""
        self._is_closed = True
        self._send.close()

    def _follow(self, ends: dict[Partition, int]) -> None:
        cluster, known, discover_at = self._cluster, set(ends), 0.0
        stopped = trio.RunFinishedError, trio.Cancelled, trio.ClosedResourceError
        with suppress(*stopped), cluster.reading(ends) as consumer:
            while not self._is_closed:
                if monotonic() >= discover_at:
                    with suppress(KafkaException):  # A subscription outlasts any outage.
                        new = set(cluster.partitions(self._filter.patterns)) - known
                        starts = cluster.offsets(new, self._filter.since)
                        consumer.incremental_assign(
                            [cluster.topic_partition(*each) for each in starts.items()]
                        )
                        known |= new
                    discover_at = monotonic() + (DISCOVERY_INTERVAL if known else POLL_TIMEOUT)
                events = []
                for message in poll(consumer, POLL_TIMEOUT):
                    if (error := message.error()) is None:
                        stored = cluster.event_of(message, self._hint)
                        if self._filter.matches_record(decode_record(stored.record)):
                            events.append(stored)
                    elif not isinstance(failure := cluster.translate(error), UnavailableError):
                        trio.from_thread.run(self._send.send, failure, trio_token=self._token)
                if events:
                    trio.from_thread.run(self._send.send, events, trio_token=self._token)
