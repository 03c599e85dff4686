"""The consumer core, without a cluster."""

from random import Random

import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.event._groups.commands import PartitionProgress, UnackedEvent
from microos.event._groups.delivery import (
    IDLE_COMMIT_PERIOD,
    READ_AHEAD,
    ConsumerCore,
    EventDelivery,
)
from microos.event._groups.failure_streak import FailureStreak
from microos.event._kafka.backpressure import BACKLOG_MAX, Backpressure
from microos.event._kafka.progress import KafkaConsumerCore
from microos.event._record import PARTITIONS, EventRecord, StoredEvent


def test_event_can_fail_for_days() -> None:
    core = ConsumerCore(attempts=10_000)
    core.assign(PartitionProgress(0, 1, (UnackedEvent(1, 2000),)), 1)
    assert core.next_read() is not None
    core.offer(StoredEvent(1, 0, b""))
    (delivery,) = core.take(0.0)
    assert isinstance(delivery, EventDelivery)
    core.failed(delivery.stored, "raised", 0.0)
    assert core.deadline == 60.0


def test_next_owner_of_an_idle_partition_does_not_start_with_old_events() -> None:
    core = ConsumerCore(attempts=1)
    core.assign(PartitionProgress(0, 0), 0)
    core.assign(PartitionProgress(1, 0), 0)
    reported = {}
    for position in range(1, IDLE_COMMIT_PERIOD + 1):
        assert core.next_read() is not None
        core.offer(StoredEvent(position, 0, b""))
        core.read_until(position)
        (delivery,) = core.take(0.0)
        assert isinstance(delivery, EventDelivery)
        core.handled(delivery.stored)
        reported.update(
            {progress.partition: progress.position for progress in core.prepare_commit()}
        )
        core.committed()
    assert reported == {0: IDLE_COMMIT_PERIOD, 1: IDLE_COMMIT_PERIOD}


def read_until_full(core: ConsumerCore, keys: int, record: bytes) -> None:
    """Offer a backlog of a million events for as long as the core asks for more."""
    while (next_read := core.next_read()) is not None:
        after, partitions = next_read
        assert after < 1_000_000, "the consumer has read the whole backlog"
        until = after + limits.EVENT_BATCH_SIZE
        for position in range(after + 1, until + 1):
            if partitions >> position % keys % PARTITIONS & 1:
                core.offer(StoredEvent(position, position % keys, record))
        core.read_until(until)


def core_with_all_partitions() -> ConsumerCore:
    core = ConsumerCore(attempts=1)
    for partition in range(PARTITIONS):
        core.assign(PartitionProgress(partition, 0), 0)
    return core


@pytest.mark.parametrize("size", [100, limits.EVENT_MAX])
def test_backlog_stays_in_the_log_instead_of_in_memory(size: int) -> None:
    core = core_with_all_partitions()

    read_until_full(core, keys=1000, record=bytes(size))

    held = sum(len(partition.pending) for partition in core._partitions.values())
    assert 0 < held <= READ_AHEAD + limits.EVENT_BATCH_SIZE
    assert held * size <= limits.EVENTS_PENDING_BYTES


def test_commit_lists_the_running_events_but_not_the_backlog() -> None:
    core = core_with_all_partitions()
    read_until_full(core, keys=1000, record=b"")
    running = {delivery.stored.position for delivery in core.take(0.0)}

    progress = core.prepare_commit()

    assert {event.position for each in progress for event in each.pending} == running
    first_waiting = {position + PARTITIONS for position in running}
    assert {each.position + 1 for each in progress} == first_waiting


def test_reads_do_not_visit_partitions_that_share_a_position() -> None:
    core = core_with_all_partitions()
    core.next_read()
    core.offer(StoredEvent(1, 1, b""))
    core.read_until(1)

    assert core.next_read() == (1, (1 << PARTITIONS) - 1)
    assert core._buffer._unshared == {}


def test_a_new_event_does_not_overtake_one_that_its_key_had_no_room_for() -> None:
    core = core_with_all_partitions()
    skipped = limits.EVENTS_PENDING_PER_KEY + 1
    log = [StoredEvent(position, 1, b"") for position in range(1, skipped + 2)]

    def read(end: int) -> None:
        next_read = core.next_read()
        assert next_read is not None
        after, _ = next_read
        for stored in log[after:end]:
            core.offer(stored)
        core.read_until(end)

    # The last event arrives when there is room for one, which is too little to go back for.
    read(skipped)
    handled = []
    while items := core.take(0.0):
        [item] = items
        handled.append(item.stored)
        core.handled(item.stored)
        read(len(log))
    assert handled == log


def test_an_inherited_backoff_is_bounded_whatever_the_clocks_say() -> None:
    core = ConsumerCore(attempts=9)
    progress = PartitionProgress(0, 1, (UnackedEvent(1, 3, retry_at=9000),))
    core.assign(progress, 1, now=10.0, unix_time=1000.0)
    core.next_read()
    core.offer(StoredEvent(1, 0, b""))

    assert (core.take(10.0), core.deadline) == ([], 14.0)


@pytest.mark.parametrize("rate", [0.1, 0.5, 0.8])
def test_a_partial_outage_rarely_looks_like_a_broken_consumer(rate: float) -> None:
    streak, random, alarms = FailureStreak(), Random(1), 0
    for key in range(10_000):
        if random.random() < rate:
            streak.failed(key)
        else:
            alarms += streak.is_failing
            streak.succeeded()
    assert alarms <= 1

    for key in range(150):
        streak.failed(key)
    assert streak.is_failing


def decode_nothing(core: ConsumerCore) -> None:
    while work := core.take(0.0):
        for each in work:
            if isinstance(each, EventDelivery):
                core.undecodable(
                    each.stored, "?", 0.0, unix_time=1.0, is_counted=False, is_split=False
                )
            else:
                assert "too many events are waiting" in each.reason
                core.handled(each.stored)


@pytest.mark.parametrize("size", [1, limits.MIB])
def test_a_flood_of_undecodable_events_does_not_stop_reading(size: int) -> None:
    record = encode(EventRecord("t", "", "", 0, "", bytes(size)))
    core = ConsumerCore(attempts=1)
    core.assign(PartitionProgress(0, 0), 0)
    for position in range(1, limits.EVENTS_PENDING + 9):
        assert core.next_read() is not None
        core.offer(StoredEvent(position, position * PARTITIONS, record))
        decode_nothing(core)

    assert core.deadline == 300.0


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "size"), [(1, 1), (BACKLOG_MAX, 1), (1, 50_000)])
def test_undecodable_events_do_not_pause_a_kafka_partition(keys: int, size: int) -> None:
    record = encode(EventRecord("t", "", "", 0, "", bytes(size)))
    core = KafkaConsumerCore(attempts=1)
    core.assign(PartitionProgress(0, 0), 0)
    for position in range(1, BACKLOG_MAX + 1):
        core.push(0, [StoredEvent(position, position % keys, record)], position)
        decode_nothing(core)

    assert not Backpressure(core, lambda: [core]).must_wait(0.0)
    assert core.deadline == 300.0
