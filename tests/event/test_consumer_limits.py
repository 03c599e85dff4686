"""The consumer core, without a cluster."""

from __future__ import annotations

from microos.event._delivery import IDLE_COMMIT_PERIOD, ConsumerCore, EventDelivery
from microos.event._group_machine import PartitionProgress, UnackedEvent
from microos.event._record import StoredEvent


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
