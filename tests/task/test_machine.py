"""The rules of the task state machine that only rare interleavings reach in a cluster."""

from __future__ import annotations

from typing import Any

import pytest

from microos._base import limits
from microos._base.codec import encode
from microos._base.types import Index, SessionId, Term
from microos.event._record import EventRecord
from microos.raft.entry import CommandStamp
from microos.task._machine import (
    AdvanceTasks,
    CancelTask,
    ClaimTask,
    Command,
    DelayEvent,
    EnqueueTask,
    ReportTask,
    RetryTask,
    TaskBatch,
    TaskMachine,
    TaskOperation,
)
from microos.task._record import TaskRecord
from microos.task._schedules import AdvanceSchedule, ScheduledRun, ScheduleSpec

NAME, SESSION = "mailer.send", SessionId(7)
POSITION, QUOTA, TTL = 10, 1000, 100.0
STAMP = CommandStamp(1, Index(1), Term(1), 0)
SPEC = ScheduleSpec("* * * * *", "UTC", "allow", 10.0)


class Driver:
    """A state machine with one queued task, `t`, whose ID counts as generated."""

    def __init__(self) -> None:
        self.machine = TaskMachine()
        self.apply(EnqueueTask("t", NAME, b"arguments", 0.0, has_own_id=False))
        self.serial = self.task.serial
        self.advance(published=(("t", self.serial, POSITION),))

    @property
    def task(self) -> TaskRecord:
        task = self.machine.get("t")
        assert task is not None
        return task

    def execute(self, command: Command) -> str:
        verdicts = self.machine.execute(command, SESSION, STAMP, []).verdicts
        self.machine.check()
        return "".join(verdicts)

    def apply(self, operation: TaskOperation) -> str:
        return self.execute(TaskBatch((operation,)))

    def advance(self, now: float = 0.0, **changes: Any) -> None:
        self.execute(AdvanceTasks(now, QUOTA, TTL, **changes))

    def claim(self, position: int = POSITION) -> str:
        return self.apply(ClaimTask("t", NAME, self.serial, position, 1, False))

    def report(
        self, state: Any, data: bytes = b"", position: int = POSITION, *, is_held: bool = False
    ) -> str:
        return self.apply(ReportTask("t", NAME, self.serial, position, state, 0.0, data, is_held))


@pytest.fixture
def driver() -> Driver:
    return Driver()


def test_a_task_cannot_be_changed_under_another_name(driver: Driver) -> None:
    """Only the name in the command is authorized."""
    assert driver.apply(CancelTask("t", "other.send", 0.0)) == "ignored"
    assert driver.task.state == "queued"


def test_a_duplicate_event_neither_starts_nor_fails_a_running_task(driver: Driver) -> None:
    assert driver.claim() == "done"
    assert driver.claim(POSITION + 1) == "ignored"
    assert driver.report("failed", position=POSITION + 1) == "ignored"
    assert driver.task.state == "running"


def test_late_commands_do_not_affect_a_task_that_has_been_retried(driver: Driver) -> None:
    driver.report("failed")
    driver.apply(RetryTask("t", NAME))

    assert driver.claim() == driver.report("failed") == "ignored"
    driver.advance(published=(("t", driver.serial, POSITION),))
    assert driver.task.state == "scheduled"


def test_only_the_loss_of_its_current_event_reschedules_a_task(driver: Driver) -> None:
    driver.advance(lost=(("t", POSITION - 1),))
    assert not [*driver.machine.due(0.0)]

    driver.advance(lost=(("t", POSITION),))
    assert driver.machine.next_due == 0.0

    driver.advance(postponed=(("t", 5.0),))
    assert driver.machine.next_due == 5.0


def test_a_task_is_queued_again_when_its_worker_stops(driver: Driver) -> None:
    driver.claim()
    driver.machine.on_sessions_ended((SESSION,), STAMP)
    assert driver.task.state == "queued"


def test_a_result_is_retained_even_if_its_workers_clock_is_behind(driver: Driver) -> None:
    driver.advance(1000.0)
    driver.report("succeeded")
    assert driver.machine.next_expiry == 1000.0 + TTL


def test_a_task_succeeds_even_if_its_result_does_not_fit(driver: Driver) -> None:
    driver.report("succeeded", bytes(QUOTA))
    assert (driver.task.state, driver.task.result) == ("succeeded", b"")


def test_a_full_quota_never_evicts_a_failed_task(driver: Driver) -> None:
    driver.report("failed")
    assert driver.apply(EnqueueTask("large", NAME, bytes(QUOTA // 2), 0.0)) == "full"
    assert driver.task.payload == b"arguments"


def test_a_task_with_rejected_arguments_is_kept_until_it_is_cancelled(driver: Driver) -> None:
    driver.report("retrying", is_held=True)
    driver.report("failed")
    driver.advance(2 * TTL)

    assert driver.apply(CancelTask("t", NAME, 0.0)) == "done"
    driver.advance(3 * TTL)
    assert len(driver.machine) == 0


def test_a_delayed_event_is_deduplicated_after_it_has_been_published(driver: Driver) -> None:
    event = DelayEvent(encode(EventRecord("reminder", "", "r-1", 0, "", b"")), 1.0, True)
    driver.apply(event)
    ((id, stored),) = driver.machine.due(1.0)
    driver.advance(1.0, published=((id, stored.serial, POSITION + 1),))

    assert driver.apply(event) == "ignored"


def test_a_tick_is_not_enqueued_again_after_its_run_has_expired(driver: Driver) -> None:
    driver.report("succeeded")
    driver.advance(TTL)
    driver.execute(AdvanceSchedule(NAME, None, SPEC, 1.0, 60.0))
    tick = AdvanceSchedule(NAME, 1.0, SPEC, 60.0, 120.0, run=ScheduledRun("t", b"", b""))
    assert driver.execute(tick) == "done"
    driver.apply(CancelTask("t", NAME, 0.0))
    driver.advance(2 * TTL)

    assert driver.execute(tick) == "ignored"
    assert len(driver.machine) == 0


def test_the_number_of_schedules_is_limited(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SCHEDULES_MAX", 1)
    commands = [AdvanceSchedule(name, None, SPEC, 1.0, 60.0) for name in ("a.job", "b.job")]

    assert [*map(driver.execute, commands)] == ["done", "full"]


def test_another_function_cannot_suppress_ticks_by_taking_their_ids(driver: Driver) -> None:
    name, spec = "shop.report", ScheduleSpec("* * * * *", "UTC", "skip", 10.0)

    def tick(cursor: float, id: str) -> str:
        run = ScheduledRun(id, b"", b"")
        return driver.execute(AdvanceSchedule(name, cursor - 1, spec, cursor, cursor + 1, run=run))

    driver.execute(AdvanceSchedule(name, None, spec, 1.0, 2.0))
    assert tick(2.0, "t") == "done"
    last_run = driver.machine.schedules[name].last_run
    assert driver.apply(CancelTask(last_run, name, 0.0)) == "done"
    assert driver.apply(CancelTask("t", NAME, 0.0)) == "done"
    driver.advance(2 * TTL)

    assert driver.apply(EnqueueTask(last_run, NAME, b"", 0.0)) == "done"
    assert tick(3.0, "next") == "done"


def test_no_delayed_event_is_stored_after_one_that_did_not_fit(driver: Driver) -> None:
    records = [EventRecord("reminder", "", str(size), 0, "", bytes(size)) for size in (QUOTA, 1)]
    driver.execute(TaskBatch(tuple(DelayEvent(encode(each), 1.0, False) for each in records)))
    assert len(driver.machine) == 1
