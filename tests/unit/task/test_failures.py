"""Failed tasks stay until somebody deals with them, and hurt only their own function."""

import re
from itertools import count
from typing import Any

import pytest

from microos import LimitError, RejectedError, Service, Settings, testing
from microos._base import limits
from microos._base.encoding.codec import encode
from microos._kernel.consensus.retention import ClockReading
from microos.event._record import EventRecord
from microos.task._queue.schedules import WAITING_RUNS_MAX
from microos.task._queue.table import FAILED_RUNS_MAX, ID_MEMORY_MIN
from microos.task._records.commands import (
    AddCompensation,
    AdvanceSchedule,
    ChangeTask,
    DelayEvent,
    EnqueueTask,
    ExpireTasks,
    FunctionSpec,
    ScheduledRun,
    ScheduleSpec,
    SettleDelayedEvents,
    TaskLimits,
    TaskVerdicts,
)
from microos.task._records.record import CompensatedTask, event_key, id_of
from microos.task._requests import check_call, enqueue_error
from tests.support.simulator.decorator import seeded_cluster
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.task.driver import NAME, TTL, Driver

OTHER = "mailer.other"
QUOTA = 40_000


def with_worker(*names: str, quota: int = QUOTA, **options: Any) -> Driver:
    driver = Driver(quota, **options)
    driver.register(1, *[FunctionSpec(name, 1000) for name in names or (NAME, OTHER)])
    return driver


def fail(driver: Driver, id: str, **options: Any) -> None:
    assert driver.enqueue(id, **options) == "done"
    driver.finish(id, "failed", error="down")


def fail_until_refused(driver: Driver, name: str = NAME, **options: Any) -> int:
    for number in count():
        id = f"{name}-{number}"
        if (verdict := driver.enqueue(id, name=name, **options)) != "done":
            assert verdict == "failures_full"
            return number
        driver.finish(id, "failed")
    raise AssertionError


def ids_in(driver: Driver, state: str) -> list[str]:
    tasks = driver.state_machine.tasks
    return [id_of(key) for key in tasks.state.records if tasks[key].state == state]


def test_neither_time_nor_a_full_store_removes_a_failure() -> None:
    driver = with_worker()
    fail(driver, "failed", size=100)
    for id, flag in ("declared", "has_declared_error"), ("celery", "is_handled"):
        driver.enqueue(id)
        driver.finish(id, "rejected", NAME, **{flag: True})

    driver.advance(2 * TTL)
    assert ids_in(driver, "failed") == ["failed"]
    driver.limits = TaskLimits(quota=1, result_ttl=TTL)
    driver.advance()

    assert driver["failed"].payload == bytes(100)
    assert not driver.state_machine.has_leftover_work


def test_a_failure_yields_its_id_after_the_ttl_and_can_still_be_retried() -> None:
    driver = with_worker()
    driver.enqueue("t", size=7)
    driver.apply(AddCompensation("t", NAME, driver["t"].fence, "undo", OTHER, "c", b""))
    driver.finish("t", "failed")
    driver.finish("c", "failed")
    fail(driver, "u", size=8)
    driver.enqueue("dependent", "u")
    assert driver.enqueue("u", size=1) == "ignored"
    driver.advance(TTL)

    assert driver.enqueue("u", size=QUOTA) == "full"
    assert driver["u"].state == "failed"
    assert (driver.enqueue("t"), driver.enqueue("u")) == ("done", "done")
    driver.finish("u")

    old_t, old_u = [id for id in ids_in(driver, "failed") if "#" in id]
    assert driver["c"].compensates == CompensatedTask(old_t, NAME)
    driver.apply(ChangeTask(old_u, NAME, "retry"), ChangeTask("dependent", NAME, "retry"))
    assert (driver[old_u].state, driver[old_u].payload) == ("running", bytes(8))
    assert driver["dependent"].state == "blocked"  # The new task's success doesn't count.


@pytest.mark.parametrize(("fate", "state"), [("succeeded", "running"), ("cancel", "failed")])
def test_a_late_retry_knows_whether_an_expired_dependency_has_succeeded(
    fate: str, state: str
) -> None:
    driver = with_worker()
    driver.enqueue("quick")
    driver.enqueue("slow")
    driver.enqueue("report", "quick", "slow")
    driver.finish("quick", "failed")
    if fate == "cancel":
        driver.apply(ChangeTask("slow", NAME, "cancel"))
    else:
        driver.finish("slow")
    driver.advance(2 * TTL)

    driver.apply(ChangeTask("quick", NAME, "retry"))
    driver.finish("quick")
    driver.advance(2 * TTL)
    driver.apply(ChangeTask("report", NAME, "retry"))

    assert driver["report"].state == state


def test_failures_refuse_only_new_tasks_of_their_own_function() -> None:
    driver = with_worker()
    driver.enqueue("waiting", due=1000.0)

    failures = fail_until_refused(driver, size=500, wrapped="app.send")

    assert 500 * failures < QUOTA / 4 < 1000 * failures
    assert driver.enqueue(f"{NAME}-0", wrapped="app.send") == "ignored"
    assert driver.enqueue("waiting", replace=True, wrapped="app.send") == "done"
    assert driver.enqueue("sibling", wrapped="app.resize") == "done"
    assert driver.enqueue("large", name=OTHER, size=QUOTA * 3 // 4) == "done"
    assert driver.apply(ChangeTask(f"{NAME}-0", NAME, "retry")) == "done"
    assert driver.enqueue("new", wrapped="app.send") == "done"


def test_the_failure_of_a_full_backlog_leaves_room_for_others_and_for_retries() -> None:
    driver = with_worker()
    ids: list[str] = []
    while driver.enqueue(id := str(len(ids))) == "done":
        ids.append(id)

    for id in ids:
        driver.finish(id, "failed", error="e" * 200, traceback="t" * 2000)

    assert ids_in(driver, "failed") == ids
    assert driver.enqueue("other", name=OTHER, size=QUOTA // 8) == "done"
    driver.limits = TaskLimits(QUOTA // 4, TTL)
    driver.advance()
    assert driver.apply(ChangeTask("0", NAME, "retry")) == "done"


def test_many_failing_functions_leave_room_for_a_healthy_one() -> None:
    names = [f"mailer.f{number}" for number in range(10)]
    driver = with_worker(*names)

    for name in names:
        fail_until_refused(driver, name, size=300)

    assert driver.enqueue("healthy", name=OTHER, size=QUOTA // 10) == "done"


def test_failed_compensations_refuse_only_the_sagas_that_need_them() -> None:
    driver = with_worker()
    verdict = "done"
    for number in range(20):
        driver.enqueue(id := str(number))
        undo = AddCompensation(id, NAME, driver[id].fence, "undo", OTHER, f"c{id}", bytes(2000))
        if (verdict := driver.apply(undo)) != "done":
            break
        driver.apply(ChangeTask(id, NAME, "cancel"))
        driver.finish(id, "interrupted")
        driver.finish(f"c{id}", "failed")

    assert verdict == "failures_full"
    assert driver.enqueue("unrelated", name="shop.pack", size=QUOTA // 2) == "done"


def test_the_first_new_command_keeps_the_failures_of_format_6() -> None:
    celery = "celery.send"
    driver = with_worker(NAME, OTHER, celery, keeps_failures=False)
    for number in range(50):  # These fill the whole quota.
        fail(driver, str(number), size=1000)
    driver.enqueue("raised", name=celery)
    driver.enqueue("lost", name=celery)
    driver.enqueue("unsent", name=celery)
    tasks = driver.state_machine.tasks
    for id, error in ("raised", "KeyError"), ("lost", "WorkerLostError"), ("unsent", "Reject"):
        driver.finish(id, "rejected", name=celery, error=f"TaskFailed: {error}: no")
    before = ids_in(driver, "failed")
    assert "0" not in before

    driver.time += 10 * TTL
    driver.execute(ExpireTasks(ClockReading((1, 1), driver.time), keeps_failures=True))

    assert ids_in(driver, "failed") == [id for id in before if id != "raised"]
    assert tasks.state.keeps_failures
    assert driver.enqueue("other", name=OTHER, size=QUOTA // 4) == "done"


@pytest.mark.slow
@pytest.mark.parametrize("keeps_failures", [False, True])
@pytest.mark.parametrize("fate", ["cancel", "expire"])
def test_the_dependents_of_a_cancelled_task_are_finished(fate: str, keeps_failures: bool) -> None:
    driver = with_worker(keeps_failures=keeps_failures)
    driver.enqueue("reminder", due=50.0, expires=60.0)
    driver.enqueue("second", "reminder")
    driver.enqueue("third", "second")

    if fate == "cancel":
        driver.apply(ChangeTask("reminder", NAME, "cancel"))
    driver.advance(70.0)
    driver.enqueue("late", "third")

    assert ids_in(driver, "failed") == ["second", "third", "late"]
    if not keeps_failures:  # Old entries must replay to the same state.
        assert {driver[id].reason for id in ids_in(driver, "failed")} == {"dependency"}
        return
    assert driver.state_machine.tasks.counts[NAME, "declared_errors"] == 3  # No alert.
    driver.advance(2 * TTL)
    assert ids_in(driver, "failed") == []


@pytest.mark.slow
def test_no_error_advises_what_would_lose_other_work() -> None:
    request = EnqueueTask("t", "django.site.default", b"", wrapped="app.send")
    advice = str(enqueue_error(request, "failures_full", TaskVerdicts()))
    commands = re.findall(r"`microos task bulk delete [^`]*`", advice)
    assert commands == ["`microos task bulk delete django.site.default failed --function app.send`"]

    with pytest.raises(TypeError, match="'delay' is both") as caught:
        check_call(remind, (7,), {"delay": 60})
    assert "with_options" not in str(caught.value)  # It would leave the transaction.


# Schedules.


def tick(driver: Driver) -> str:
    """Let a minute pass, and return the ID of its run, or else the verdict."""
    stored = driver.state_machine.schedules.records.get(NAME)
    driver.advance(60.0)
    run = ScheduledRun(f"{NAME}@{driver.time}", b"", b"")
    spec = ScheduleSpec("* * * * *", "UTC", "skip", 10.0)
    cursor = stored.cursor if stored else None
    verdict = driver.execute(AdvanceSchedule(NAME, cursor, spec, driver.time, 1e9, run=run))
    return run.id if verdict == "done" else verdict


def test_a_schedule_keeps_its_latest_failures_and_ticks_on() -> None:
    driver = with_worker()
    runs = []
    for _ in range(30):
        runs.append(tick(driver))
        driver.finish(runs[-1], "failed")
    assert ids_in(driver, "failed") == runs[-FAILED_RUNS_MAX:]

    fail_until_refused(driver, size=1000)

    assert driver[tick(driver)].state == "running"


@pytest.mark.parametrize("keeps_failures", [False, True])
def test_a_waiting_retry_neither_skips_a_tick_nor_overlaps_its_run(keeps_failures: bool) -> None:
    driver = Driver(keeps_failures=keeps_failures)
    driver.register(1, FunctionSpec(NAME, 10, attempts=5))
    first = tick(driver)
    driver.finish(first, "failed", retry_at=driver.time + 90)

    second = tick(driver)
    if not keeps_failures:  # Old entries must replay to the same state.
        assert second == "overlapped"
        return
    assert tick(driver) == "overlapped"
    assert driver.running() == [second]
    driver.finish(second)
    driver.advance(5.0)

    assert driver.running() == [first]
    assert tick(driver) == "overlapped"


@pytest.mark.slow
def test_a_schedules_failures_are_retried_one_at_a_time() -> None:
    driver = with_worker()
    runs = []
    for _ in range(FAILED_RUNS_MAX):
        runs.append(tick(driver))
        driver.finish(runs[-1], "failed")

    driver.apply(*[ChangeTask(id, NAME, "retry") for id in runs])

    for id in runs:
        assert driver.running() == [id]
        driver.finish(id)
        driver.advance(5.0)


def test_a_schedules_retries_dont_pile_up() -> None:
    driver = Driver()
    driver.register(1, FunctionSpec(NAME, attempts=5))
    runs = []
    for _ in range(15):
        runs.append(tick(driver))
        driver.finish(runs[-1], "failed", retry_at=1e6)

    assert ids_in(driver, "failed") == runs[: -WAITING_RUNS_MAX - 1]


# IDs.


@pytest.mark.parametrize("ttl", [TTL, 24 * ID_MEMORY_MIN])
def test_new_ids_are_refused_rather_than_recent_ones_forgotten(ttl: float) -> None:
    driver = with_worker()
    driver.limits = TaskLimits(2000, ttl, remembered_ids=5)
    driver.advance()
    ids: list[str] = []
    while (verdict := driver.enqueue(id := str(len(ids)))) == "done":
        driver.finish(id)
        ids.append(id)
    assert verdict == "ids_full"

    for number in range(20):
        assert driver.enqueue(f"generated-{number}", has_own_id=False) == "done"
        driver.finish(f"generated-{number}")
    assert driver.enqueue("another-function", name=OTHER) == "done"
    event = encode(EventRecord("reminder", "", "e", 0, "", b""))
    assert driver.apply(DelayEvent(event, 1e6, has_own_id=True)) == "done"
    driver.advance(min(ttl, ID_MEMORY_MIN) - 1)
    assert {driver.enqueue(id, size=9) for id in ids} == {"ignored"}
    assert driver.enqueue("new") == "ids_full"
    assert not driver.state_machine.has_leftover_work

    driver.advance(2.0)
    assert driver.enqueue("new") == "done"
    assert driver.enqueue(ids[-1]) == ("done" if ttl == TTL else "ignored")


def test_the_ids_of_many_functions_leave_room_for_tasks() -> None:
    driver = Driver()
    driver.limits = TaskLimits(2000, 24 * ID_MEMORY_MIN, remembered_ids=5)
    driver.advance()
    names = [f"mailer.send_{number}" for number in range(80)]
    driver.register(1, *map(FunctionSpec, names))

    verdicts = []
    for name in names:
        verdicts.append(driver.enqueue(name, name=name))
        if verdicts[-1] == "done":
            driver.finish(name, name=name)

    assert list(dict.fromkeys(verdicts)) == ["done", "ids_full"]
    assert driver.state_machine.tasks.used <= 2000
    assert driver.enqueue("generated", has_own_id=False) == "done"


def test_delayed_events_that_fill_the_room_for_ids_refuse_no_function() -> None:
    driver = with_worker()
    driver.limits = TaskLimits(2000, TTL, remembered_ids=5)
    driver.advance()

    for number in range(20):
        event = encode(EventRecord("reminder", "", str(number), 0, "", b""))
        if (verdict := driver.apply(DelayEvent(event, 1e6, has_own_id=True))) != "done":
            break
        key = event_key("reminder", str(number))
        driver.execute(SettleDelayedEvents(((key, driver.state_machine.tasks[key].serial),)))

    assert verdict == "ids_full"
    assert driver.enqueue("task") == "done"


# Through the public API.


@pytest.mark.sim
@pytest.mark.guarantee("background-tasks", "Failed tasks")
def test_doctor_warns_before_failures_refuse_a_function_and_a_retry_frees_it() -> None:
    mailer = Service("mailer")
    is_down = True

    @mailer.task
    async def send(text: str) -> None:
        if is_down:
            raise RejectedError("the mail server is down")

    async def scenario(cluster: Cluster) -> None:
        nonlocal is_down
        await cluster.ready()
        node = cluster[0]
        levels: list[str] = []
        with pytest.raises(LimitError, match=re.escape("task bulk retry mailer.send failed")):
            for _ in range(20):
                await node.tasks.enqueue(send, "x" * 50_000)
                await cluster.sleep(6.0)
                findings = await node.monitor.findings()
                levels.append("".join(x.level for x in findings if x.check == "task_quota"))
        assert levels == ["", "", "warning", "warning", "warning", "critical"]

        is_down = False
        assert await node.tasks.retry_all(send) == 6
        await (await node.tasks.enqueue(send, "hello")).result()

    settings = Settings.local(task={"quota": limits.MIB * 9 // 8, "result_ttl": 5.0})
    run_cluster(scenario, 1, services=lambda _: [mailer], settings=settings)


reminders = Service("reminders")


@reminders.task
async def remind(id: int, delay: float = 0.0) -> tuple[int, float]:
    return id, delay


@pytest.mark.sim
@seeded_cluster(1, reminders)
async def test_an_option_never_silently_becomes_an_optional_argument(
    nodes: testing.Cluster,
) -> None:
    tasks = nodes[0].tasks

    with pytest.raises(TypeError, match="'delay' is both"):
        await tasks.enqueue(remind, 7, delay=60)

    assert await (await tasks.enqueue(remind, id=7)).result() == (7, 0)
    assert await (await tasks.with_options().enqueue(remind, 7, delay=5)).result() == (7, 5)
    assert (await (await tasks.enqueue(remind, 7, 5, delay=60)).status()).state == "scheduled"
