"""Searches merge Kafka's partitions correctly. These tests need no broker."""

from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from microos._base.encoding.codec import encode
from microos.event._kafka import reader
from microos.event._kafka.cluster import Partition
from microos.event._kafka.records import base_position
from microos.event._log.chunk import EventFilter
from microos.event._record import EventRecord, StoredEvent, decode_record

TOPIC = "order.placed"

RECORDS = {
    (TOPIC, 0): [("ann", 10), ("ann", 40), ("ann", 20), *[("bob", 50)] * 20],
    (TOPIC, 1): [("ann", 30), ("bob", 35), ("ann", 60)],
}
"""The key and time of each record. In partition 0, the publisher's clock steps back."""


def scan(_: object, ranges: dict[Partition, range]) -> Iterator[tuple[Partition, StoredEvent]]:
    for partition, offsets in list(ranges.items()):
        for offset in offsets:
            if partition not in ranges:
                break
            key, time = RECORDS[partition][offset]
            record = encode(EventRecord(TOPIC, key, "", time, "shop", b"\xc0"))
            yield partition, StoredEvent(base_position(*partition) + offset, 0, record)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Any:
    def offsets(_: object, since: float | None, *, stable: bool = False) -> dict[Partition, int]:
        return {each: len(records) if since is None else 0 for each, records in RECORDS.items()}

    monkeypatch.setattr(reader, "scan", scan)
    end_offsets = partial(offsets, since=None)
    return Mock(partitions=lambda _: list(RECORDS), offsets=offsets, end_offsets=end_offsets)


@pytest.mark.parametrize(
    ("count", "reverse", "times"),
    [
        (9, False, [10, 30, 40, 20, 60]),
        (2, False, [10, 30]),
        (9, True, [60, 20, 40, 30, 10]),
        (3, True, [60, 20, 40]),
    ],
)
def test_a_search_merges_by_time_but_keeps_the_order_of_each_partition(
    cluster: Any, count: int, reverse: bool, times: list[int]
) -> None:
    events = reader.search(cluster, EventFilter(key="ann"), count, reverse)

    assert [decode_record(stored.record).time for stored in events] == times


def test_events_are_fetched_by_position_from_the_right_partition(cluster: Any) -> None:
    positions = [base_position(TOPIC, 0) + 1, base_position(TOPIC, 1) + 2]

    events = reader.fetch(cluster, [(TOPIC, position) for position in positions])

    assert [decode_record(events[position].record).time for position in positions] == [40, 60]
