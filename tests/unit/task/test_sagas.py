"""The state machine's rules for steps and compensations."""

import pytest

from microos._base import limits
from microos.task._records.commands import (
    AddCompensation,
    AttemptOutcome,
    ChangeTask,
    FinishAttempt,
    FunctionSpec,
    RecordStep,
    RescheduleTask,
    TaskAction,
    TaskLimits,
)
from tests.unit.task.driver import NAME, TTL, Driver

UNDO = "mailer.undo"
SAGA = FunctionSpec(NAME, attempts=2, max_crashes=2)


def step(driver: Driver, name: str, size: int = 0) -> RecordStep:
    return RecordStep("t", NAME, driver["t"].fence, name, 0.0, bytes(size))


def compensation(driver: Driver, name: str, size: int = 0) -> AddCompensation:
    return AddCompensation("t", NAME, driver["t"].fence, name, UNDO, name, bytes(size))


def start_saga(quota: int = 4 * limits.MIB) -> Driver:
    """Worker 1 runs the task `t`, which has registered `a` and `b`. Worker 2 could run those."""
    driver = Driver(quota)
    driver.register(1, SAGA)
    driver.register(2, FunctionSpec(UNDO, concurrency=8))
    driver.enqueue("t", expires=50.0)
    assert driver.apply(compensation(driver, "a"), compensation(driver, "b")) == "done done"
    return driver


@pytest.mark.guarantee("background-tasks", "Compensations")
@pytest.mark.parametrize("fate", ["rejected", "crashed", "expired", "cancel", "delete"])
def test_every_bad_end_releases_the_compensations_one_at_a_time(fate: str) -> None:
    driver = start_saga()
    if fate == "rejected":
        driver.finish("t", "rejected")
    else:
        driver.lose(1)
        assert driver.running(2) == []
    if fate == "crashed":
        driver.register(3, SAGA)
        driver.lose(3)
    elif fate == "expired":
        driver.advance(50.0)
    elif fate in ("cancel", "delete"):
        driver.apply(ChangeTask("t", NAME, "cancel" if fate == "cancel" else "delete"))

    assert driver.running(2) == ["b"]
    driver.advance(2 * TTL)  # The chain outlives its task's record.
    driver.finish("b", "failed")
    assert driver.running(2) == ["a"]


@pytest.mark.parametrize("action", ["cancel", "delete"])
@pytest.mark.parametrize("is_worker_lost", [False, True])
def test_compensations_wait_for_a_cancelled_attempt(
    action: TaskAction, is_worker_lost: bool
) -> None:
    driver = start_saga()
    late_step = step(driver, "late")
    driver.apply(ChangeTask("t", NAME, action))
    driver.state_machine.restore(driver.state_machine.snapshot())
    assert driver.apply(late_step) == "stale"
    assert driver.running(2) == []

    if is_worker_lost:
        driver.lose(1)
    else:
        driver.apply(FinishAttempt("t", NAME, late_step.fence, AttemptOutcome("succeeded")))
    assert driver.running(2) == ["b"]


@pytest.mark.guarantee("background-tasks", "Steps")
def test_an_attempt_without_its_lease_stores_nothing() -> None:
    driver = start_saga()
    late = (step(driver, "late"), compensation(driver, "late"))
    driver.lose(1)

    assert driver.apply(*late) == "stale stale"
    driver.finish("t")
    assert driver["t"].state == "queued"
    driver.register(3, SAGA)
    assert driver.apply(*late) == "stale stale"
    assert driver.apply(RecordStep("t", UNDO, driver["t"].fence, "s", 0.0, b"")) == "stale"
    assert driver.apply(step(driver, "s", 1), step(driver, "s", 2)) == "done ignored"
    assert driver.apply(compensation(driver, "a")) == "ignored"


def test_progress_renews_the_budget_for_interruptions() -> None:
    driver = Driver()
    driver.register(1, FunctionSpec(NAME, max_interruptions=2))
    driver.enqueue("t")
    for name in "abc":
        assert driver.apply(step(driver, name)) == "done"
        driver.finish("t", "interrupted")

    driver.finish("t", "interrupted")
    assert (driver["t"].state, driver["t"].attempts) == ("failed", 4)


def test_a_success_removes_the_compensations_and_fails_what_waits_for_them() -> None:
    driver = start_saga()
    driver.enqueue("dependent", "a")

    driver.finish("t")

    assert driver.state_machine.tasks.backlog_size == 0
    assert driver["dependent"].error == "its dependency 'a' no longer exists"


def test_no_route_runs_a_compensated_task_again() -> None:
    driver = start_saga()
    driver.lose(1)
    assert driver.enqueue("t", replace=True) == "ignored"
    driver.apply(ChangeTask("t", NAME, "cancel"))

    assert driver.apply(ChangeTask("t", NAME, "retry")) == "forbidden"
    assert driver.enqueue("t") == "ignored"
    driver.limits = TaskLimits(quota=1, result_ttl=TTL)
    driver.advance()
    assert (driver["t"].reason, driver.enqueue("t")) == ("dropped", "ignored")


def test_a_compensation_can_only_be_given_up_in_the_open() -> None:
    driver = start_saga()
    changes = [ChangeTask("b", UNDO, "cancel"), ChangeTask("b", UNDO, "delete")]
    assert {*driver.apply(*changes, RescheduleTask("b", UNDO, None)).split()} == {"forbidden"}
    assert driver.enqueue("b", name=UNDO, replace=True) == "ignored"
    driver.lose(2)
    driver.finish("t", "rejected")

    assert driver.apply(*reversed(changes)) == "forbidden done"
    assert driver.enqueue("b", name=UNDO) == "ignored"
    assert driver.state_machine.tasks.counts[UNDO, "failed_compensations"] == 1
    assert driver["a"].state == "queued"
    assert driver.apply(ChangeTask("b", UNDO, "delete")) == "done"


def test_a_full_quota_neither_prevents_nor_evicts_a_compensation() -> None:
    driver = start_saga()
    driver.limits = TaskLimits(quota=1, result_ttl=TTL)
    driver.advance()
    assert driver.apply(step(driver, "s"), compensation(driver, "c")) == "full full"

    driver.finish("t", "rejected")
    driver.finish("b", "failed", traceback="t" * 8000)
    driver.finish("a")
    driver.advance(2 * TTL)

    assert driver["b"].traceback == ""
    assert driver.state_machine.tasks.size < 2000  # The failed saga and its compensation.
    assert driver.apply(ChangeTask("b", UNDO, "retry")) == "done"
    driver.finish("b")
    assert driver.running(2) == []


def test_a_full_queue_leaves_its_running_tasks_room_for_steps() -> None:
    driver = start_saga(quota=100_000)
    verdicts = {driver.enqueue(f"t{number}", size=2000) for number in range(50)}

    assert verdicts == {"done", "full"}
    assert driver.apply(step(driver, "s", 4000), compensation(driver, "c")) == "done done"


def test_steps_and_compensations_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TASK_STEPS_MAX", 1)
    monkeypatch.setattr(limits, "TASK_COMPENSATIONS_MAX", 3)
    driver = start_saga()

    assert driver.apply(compensation(driver, "c", 600_000)) == "done"
    assert driver.apply(compensation(driver, "d")) == "too_large"
    steps = [step(driver, "s", 600_000), step(driver, "s"), step(driver, "u")]
    assert [*map(driver.apply, steps)] == ["too_large", "done", "too_large"]
