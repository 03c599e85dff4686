"""The memory of a node's Kafka consumers is bounded, whatever their backlogs look like."""

import tracemalloc
from itertools import count

import pytest

from microos._base.limits import MIB
from microos.event._groups.commands import PartitionProgress
from microos.event._kafka.backpressure import (
    BACKLOG_MAX,
    MEMORY_MAX,
    MEMORY_SHARED,
    PAUSE_AFTER,
    Backpressure,
)
from microos.event._kafka.progress import KafkaConsumerCore
from microos.event._record import StoredEvent


class Fetcher:
    """A consumer with an endless backlog, and a handler that only runs when it is told to."""

    def __init__(self, node: list[KafkaConsumerCore], partitions: int) -> None:
        self.core = KafkaConsumerCore(attempts=1)
        self.backpressure = Backpressure(self.core, lambda: node)
        self._positions = count(1)
        self._times = count(0.0, PAUSE_AFTER)
        node.append(self.core)
        for number in range(partitions):
            self.core.assign(PartitionProgress(number, 0), 0)

    def fetchable(self) -> list[int]:
        while self.backpressure.must_wait(next(self._times)):
            pass
        return sorted(self.core.partitions - self.backpressure.paused)

    def fetch(self, number: int, size: int, keys: int = 1 << 30) -> None:
        """Receive one batch of events with `size` bytes each."""
        positions = [next(self._positions) for _ in range(min(256, MIB // size))]
        events = [StoredEvent(each, each % keys, bytes(size)) for each in positions]
        self.core.push(number, events, positions[-1])

    def fetch_until_paused(self, size: int) -> None:
        while numbers := self.fetchable():
            self.fetch(numbers[0], size)
            assert self.core.memory() < 2 * MEMORY_MAX

    def handle_all(self) -> None:
        while deliveries := self.core.take(0.0):
            for each in deliveries:
                self.core.handled(each.stored)


@pytest.mark.parametrize("size", [100, MIB])
def test_memory_grows_with_neither_partitions_nor_handlers(size: int) -> None:
    node: list[KafkaConsumerCore] = []
    fetchers = [Fetcher(node, partitions=200) for _ in range(4)]

    for fetcher in fetchers:
        fetcher.fetch_until_paused(size)

    one_batch_each = len(node) * 5 * MIB
    assert sum(core.memory() for core in node) < MEMORY_MAX + MEMORY_SHARED + one_batch_each
    assert all(core.backlogs() for core in node)  # The first handler hasn't starved the others.
    fetchers[0].handle_all()
    assert len(fetchers[0].fetchable()) == 200


def test_a_full_partition_holds_up_polling_for_a_while_before_it_is_paused() -> None:
    fetcher = Fetcher([], partitions=2)
    for _ in range(BACKLOG_MAX // 256):
        fetcher.fetch(1, 100)

    assert fetcher.backpressure.must_wait(0.0)
    assert fetcher.backpressure.paused == set()
    assert not fetcher.backpressure.must_wait(PAUSE_AFTER)
    assert fetcher.backpressure.paused == {1}


def test_a_paused_partition_resumes_only_below_half_of_its_limit() -> None:
    fetcher = Fetcher([], partitions=1)
    fetcher.fetch_until_paused(100)

    while fetcher.core.backlogs()[0] >= BACKLOG_MAX // 2:
        assert fetcher.fetchable() == []
        for each in fetcher.core.take(0.0):
            fetcher.core.handled(each.stored)

    assert fetcher.fetchable() == [0]


@pytest.mark.parametrize("keys", [10, 1 << 30])
def test_the_estimate_covers_the_memory_that_events_take(keys: int) -> None:
    fetcher = Fetcher([], partitions=1)
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        for _ in range(8):
            fetcher.fetch(0, 100, keys)
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert after - before < fetcher.core.memory() * 1.2


def test_a_consumer_that_is_back_within_its_share_is_not_held_up_by_another() -> None:
    node: list[KafkaConsumerCore] = []
    stuck = Fetcher(node, partitions=200)
    recovering = Fetcher(node, partitions=200)
    stuck.fetch_until_paused(MIB)
    recovering.fetch_until_paused(MIB)

    # Its remaining events keep failing, and take more than half of its share.
    deliveries = recovering.core.take(0.0)
    while recovering.core.memory() >= MEMORY_SHARED / 2:
        recovering.core.handled(deliveries.pop().stored)

    assert recovering.core.memory() > MEMORY_SHARED / 4
    assert set(recovering.fetchable()) == recovering.core.partitions - {*recovering.core.backlogs()}
