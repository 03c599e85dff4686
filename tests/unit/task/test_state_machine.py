"""The rules of the task state machine that a cluster reaches only rarely, or only at scale."""

import random
from typing import Any

import pytest

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode, encode_in_order
from microos._kernel.consensus.retention import ClockReading
from microos.discovery._eligibility import Standing
from microos.event._record import EventRecord
from microos.task._queue.finished_ids import FinishedIds, FinishedIdsState
from microos.task._queue.lifecycle import RELEASES_MAX
from microos.task._queue.schedules import DAY
from microos.task._records.commands import (
    AddCompensation,
    AdvanceSchedule,
    AdvanceTasks,
    AttemptOutcome,
    ChangeTask,
    DelayEvent,
    EnqueueTask,
    ExpireTasks,
    FinishAttempt,
    FunctionSpec,
    PauseWorker,
    RecordCheckpoint,
    RecordStep,
    RegisterWorker,
    RescheduleTask,
    RevokeIds,
    ScheduledRun,
    ScheduleSpec,
    SettleDelayedEvents,
    TaskBatch,
    TaskLimits,
    TaskOperation,
    TerminateTask,
    UpdateAttempt,
)
from microos.task._records.record import TaskReference, event_key, id_of, task_key
from tests.unit.task.driver import NAME, TTL, Driver

SPEC = ScheduleSpec("* * * * *", "UTC", "allow", 10.0)


@pytest.fixture
def driver() -> Driver:
    return Driver()


def test_a_task_cannot_be_changed_under_another_name(driver: Driver) -> None:
    """Only the name in the command is authorized."""
    driver.register(1, FunctionSpec(NAME))
    driver.enqueue("t")

    assert driver.apply(ChangeTask("t", "mailer.other", "cancel")) == "ignored"
    driver.apply(FinishAttempt("t", "mailer.other", driver["t"].fence, AttemptOutcome("failed")))
    assert driver["t"].state == "running"


def test_another_service_cannot_take_an_id(driver: Driver) -> None:
    assert driver.enqueue("t", name="squatter.run") == "done"
    assert driver.enqueue("t") == "done"
    assert driver.enqueue("t", name="mailer.other") == "conflict"


def test_functions_take_turns_for_shared_capacity(driver: Driver) -> None:
    other = "mailer.other"
    for number in range(3):
        driver.enqueue(f"a{number}")
    for number in range(3):
        driver.enqueue(f"b{number}", name=other)
    functions = [FunctionSpec(name, 64, uses_process=True) for name in (NAME, other)]
    driver.register(1, *functions, processes=1)

    order = ""
    while running := driver.running():
        order += running[0][0]
        driver.finish(running[0])

    assert order in ("ababab", "bababa")


def test_functions_share_the_capacity_of_a_new_worker(driver: Driver) -> None:
    other = "mailer.other"
    for number in range(4):
        driver.enqueue(f"a{number}")
        driver.enqueue(f"b{number}", name=other)

    functions = [FunctionSpec(name, 64, uses_process=True) for name in (NAME, other)]
    driver.register(1, *functions, processes=4)

    assert sorted(driver.running()) == ["a0", "a1", "b0", "b1"]


def fill_shared_queue(driver: Driver, queue: str, count: int, tasks: int) -> list[FunctionSpec]:
    """Enqueue tasks for each of a queue's functions. Their IDs begin with the queue's name."""
    names = [f"mailer.{queue}{number}" for number in range(count)]
    requests = [
        EnqueueTask(f"{queue}-{name}-{number}", name, b"")
        for number in range(tasks)
        for name in names
    ]
    driver.apply(*requests)
    return [FunctionSpec(name, 64, uses_process=True, shared_queue=queue) for name in names]


def test_one_command_gets_through_a_queue_of_hundreds_of_functions(driver: Driver) -> None:
    driver.register(1, *fill_shared_queue(driver, "a", 300, tasks=1), processes=100)

    assert len(driver.running()) == 100
    assert not driver.state_machine.has_leftover_work


def test_a_queue_that_uses_up_the_budget_keeps_its_turn(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    functions = fill_shared_queue(driver, "a", 30, tasks=2)
    functions += fill_shared_queue(driver, "b", 1, tasks=20)
    monkeypatch.setattr("microos.task._queue.entry.WORK_MAX", 200)
    driver.register(1, *functions, processes=1)

    order = ""
    for _ in range(20):
        [running] = driver.running()
        order += running[0]
        driver.finish(running)

    assert min(order.count("a"), order.count("b")) >= 8


def test_a_bulk_change_spares_a_task_that_has_changed_since_it_was_selected(driver: Driver) -> None:
    driver.enqueue("t")
    driver.register(1, FunctionSpec(NAME))

    assert driver.apply(ChangeTask("t", NAME, "cancel", if_state="queued")) == "ignored"
    assert driver["t"].state == "running"


def test_a_late_report_counts_only_if_no_newer_attempt_has_started(driver: Driver) -> None:
    function = FunctionSpec(NAME, concurrency=2, max_crashes=5)
    driver.register(1, function)
    driver.enqueue("moved")
    driver.enqueue("waiting")
    fences = {id: driver[id].fence for id in ("moved", "waiting")}
    driver.lose(1)
    driver.register(2, FunctionSpec(NAME))

    for id, fence in fences.items():
        driver.apply(FinishAttempt(id, NAME, fence, AttemptOutcome("succeeded")))

    assert (driver["moved"].state, driver["waiting"].state) == ("running", "succeeded")


def test_a_pause_returns_unaccepted_tasks_and_cannot_undo_a_later_spec(
    driver: Driver,
) -> None:
    function = FunctionSpec(NAME, concurrency=2)
    driver.register(1, function)
    driver.enqueue("accepted")
    driver.enqueue("unseen")
    pause = PauseWorker(1, driver["accepted"].fence)

    driver.apply(pause)
    driver.register(1, function)  # A delayed duplicate.
    assert (driver.running(), driver["unseen"].attempts) == (["accepted"], 0)

    driver.register(1, function, generation=2)
    driver.apply(pause)
    assert driver.running() == ["accepted", "unseen"]


def test_a_cancelled_attempt_keeps_its_capacity_and_cannot_touch_the_next_task(
    driver: Driver,
) -> None:
    driver.register(1, FunctionSpec(NAME, concurrency=5, global_concurrency=1))
    driver.enqueue("t")
    fence = driver["t"].fence
    driver.apply(ChangeTask("t", NAME, "cancel"))
    assert driver.enqueue("t") == "done"
    before = driver["t"].state

    driver.apply(FinishAttempt("t", NAME, fence, AttemptOutcome("succeeded")))

    assert (before, driver["t"].state) == ("queued", "running")


@pytest.mark.parametrize(("workers", "capacities"), [(1, [4]), (3, [2, 2, 2]), (6, [1] * 6)])
def test_the_workers_of_a_machine_divide_its_cpus(
    driver: Driver, workers: int, capacities: list[int]
) -> None:
    functions = [FunctionSpec(name, 64, uses_process=True) for name in (NAME, "mailer.other")]
    for session in range(1, workers + 1):
        driver.register(session, *functions, host="a", cpus=4)
    driver.register(9, *functions, host="b", cpus=3)

    for number in range(20):
        driver.enqueue(f"t{number}", name=functions[number % 2].name)

    assert [len(driver.running(session)) for session in range(1, workers + 1)] == capacities
    assert len(driver.running(9)) == 3


def test_a_rate_limit_survives_the_replacement_of_the_only_worker(driver: Driver) -> None:
    function = FunctionSpec(NAME, rate=1 / 60)
    driver.register(1, function)
    driver.enqueue("first")
    driver.enqueue("second")
    driver.finish("first")

    driver.lose(1)
    driver.register(2, function)
    assert driver.running(2) == []
    driver.advance(61.0)
    assert driver.running(2) == ["second"]


def test_a_higher_rate_applies_as_soon_as_it_is_deployed(driver: Driver) -> None:
    driver.register(1, FunctionSpec(NAME, rate=1 / 86400))
    driver.enqueue("first")
    driver.enqueue("second")
    driver.finish("first")

    driver.register(2, FunctionSpec(NAME, rate=1.0))
    driver.advance(1.0)

    assert driver["second"].state == "running"


def test_a_task_that_kills_its_workers_does_not_take_its_neighbors_down(driver: Driver) -> None:
    driver.enqueue("poison")
    driver.enqueue("innocent")
    for session in range(1, 5):
        driver.register(session, FunctionSpec(NAME, concurrency=8, max_crashes=3))
        if "poison" in driver.running(session):
            driver.lose(session)

    assert (driver["poison"].state, driver["poison"].reason) == ("failed", "crashed")
    assert driver["innocent"].state == "running"


def test_a_long_chain_fails_in_steps_and_can_be_retried_in_order(driver: Driver) -> None:
    ids = [f"t{number}" for number in range(RELEASES_MAX + 10)]
    driver.limits = TaskLimits(4 * limits.MIB, TTL)
    driver.advance()
    driver.enqueue(ids[0])
    links = zip(ids[1:], ids, strict=False)
    driver.apply(*(EnqueueTask(id, NAME, b"", after=(TaskReference(on),)) for id, on in links))

    driver.apply(ChangeTask(ids[0], NAME, "cancel"))
    assert driver[ids[-1]].state == "blocked" and driver.state_machine.has_leftover_work
    driver.advance()
    fate = "has waited for a task that was cancelled"
    assert driver[ids[-1]].error == f"its dependency {ids[-2]!r} {fate}"

    driver.apply(*(ChangeTask(id, NAME, "retry") for id in ids))
    assert [driver[id].state for id in ids[:3]] == ["queued", "blocked", "blocked"]


def test_replacing_a_task_cannot_form_a_cycle(driver: Driver) -> None:
    driver.enqueue("first")
    driver.enqueue("second", "first")

    assert driver.enqueue("first", "second", replace=True) == "cycle"
    assert driver.enqueue("second", "second", replace=True) == "cycle"


def test_waiting_for_a_task_does_not_keep_it_from_being_replaced(driver: Driver) -> None:
    driver.enqueue("first")
    driver.enqueue("second", "first")
    driver.enqueue("third", "second")
    driver.enqueue("stranger", "second", name="squatter.run")

    assert driver.enqueue("second", "first", size=1, replace=True) == "done"
    assert driver.enqueue("first", "third", replace=True) == "cycle"


def test_the_errors_of_a_failing_backlog_do_not_outgrow_the_quota() -> None:
    driver = Driver(quota=20_000)
    ids = [f"t{number}" for number in range(100) if driver.enqueue(f"t{number}") == "done"]
    driver.register(1, FunctionSpec(NAME, concurrency=100, attempts=100))

    for id in ids * 3:
        driver.finish(id, "failed", error="e" * 1000, traceback="t" * 8000)

    assert driver.state_machine.tasks.size < 1.5 * 20_000


def test_handled_failures_leave_room_for_new_results_but_outlast_old_ones() -> None:
    driver = Driver(quota=50_000)
    driver.register(1, FunctionSpec(NAME))
    for number in range(50):
        driver.enqueue(f"bad{number}", size=1000)
        driver.finish(f"bad{number}", "failed", is_handled=True)

    for number in range(30):
        driver.enqueue(f"good{number}")
        driver.finish(f"good{number}", data=bytes(3000))
        assert driver[f"good{number}"].data

    assert driver["bad25"].payload and not driver["good25"].data


def test_a_clock_that_jumps_ahead_removes_no_result(driver: Driver) -> None:
    driver.register(1, FunctionSpec(NAME))
    driver.enqueue("t")
    driver.finish("t")

    driver.execute(AdvanceTasks(10 * TTL, driver.limits))
    assert driver.enqueue("t") == "ignored"
    driver.advance(TTL + 1)
    assert driver.enqueue("t") == "done"


@pytest.mark.slow
def test_half_a_million_ids_are_remembered_compactly_and_exactly() -> None:
    ids = FinishedIds(FinishedIdsState())
    for number in range(limits.TASK_IDS):
        ids.add(f"mailer\0order-{number}", NAME, number % 2 == 0, 0.0)
    ids.remove_oldest()

    assert len(encode_in_order(ids.state)) < 13e6
    assert ids.find("mailer\0order-0") is None
    for number in range(1, limits.TASK_IDS, 499):
        assert ids.find(f"mailer\0order-{number}") == (NAME, number % 2 == 0)
        assert ids.find(f"mailer\0other-{number}") is None


def test_a_published_event_keeps_its_id_taken(driver: Driver) -> None:
    event = DelayEvent(encode(EventRecord("reminder", "", "r-1", 0, "", b"")), 1.0, True)
    driver.apply(event)
    key = event_key("reminder", "r-1")
    driver.execute(SettleDelayedEvents(published=((key, driver.state_machine.tasks[key].serial),)))

    assert driver.apply(event) == "ignored"
    assert len(driver.state_machine.tasks) == 0


def test_no_delayed_event_is_stored_after_one_that_did_not_fit() -> None:
    driver = Driver(quota=1000)
    records = [EventRecord("reminder", "", str(size), 0, "", bytes(size)) for size in (1000, 1)]

    assert driver.apply(*(DelayEvent(encode(each), 1.0, False) for each in records)) == "full full"


def test_a_tick_is_not_enqueued_again_after_its_run_has_expired(driver: Driver) -> None:
    driver.execute(AdvanceSchedule(NAME, None, SPEC, 1.0, 60.0))
    tick = AdvanceSchedule(NAME, 1.0, SPEC, 60.0, 120.0, run=ScheduledRun("t", b"", b""))
    assert driver.execute(tick) == "done"
    driver.apply(ChangeTask("t", NAME, "delete"))

    assert driver.execute(tick) == "ignored"
    assert len(driver.state_machine.tasks) == 0


def test_the_number_of_schedules_is_limited(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SCHEDULES_MAX", 1)
    commands = [AdvanceSchedule(name, None, SPEC, 1.0, 60.0) for name in ("a.job", "b.job")]

    assert [*map(driver.execute, commands)] == ["done", "full"]


@pytest.mark.parametrize("taken_by", [NAME, "mailer.other"])
def test_nobody_can_suppress_a_tick_by_taking_its_id(driver: Driver, taken_by: str) -> None:
    spec = ScheduleSpec("* * * * *", "UTC", "skip", 10.0)
    driver.enqueue("t", name=taken_by, due=1e9)
    driver.execute(AdvanceSchedule(NAME, None, spec, 1.0, 2.0))

    driver.execute(AdvanceSchedule(NAME, 1.0, spec, 2.0, 3.0, run=ScheduledRun("t", b"", b"")))

    assert driver[driver.state_machine.schedules.records[NAME].last_run].state == "queued"


def test_the_log_of_0_6_forgets_an_overdue_schedule_when_it_is_replayed(driver: Driver) -> None:
    driver.execute(AdvanceSchedule(NAME, None, SPEC, 1.0, 60.0))
    # In 0.6, `AdvanceTasks` ended with `suspected`.
    stored = encode([2, 31 * DAY, driver.limits, []])

    driver.execute(Decoder[AdvanceTasks](AdvanceTasks)(stored))

    # The service came back, and registered its schedule as a new one.
    assert driver.execute(AdvanceSchedule(NAME, None, SPEC, 31 * DAY, 31 * DAY + 60)) == "done"


def test_downtime_does_not_let_an_outbox_enqueue_a_row_again(driver: Driver) -> None:
    driver.execute(ExpireTasks(ClockReading((1, 1), wall=0.0)))
    driver.register(1, FunctionSpec(NAME))
    driver.enqueue("t", receipt="row-1")
    driver.finish("t")

    driver.term = 2
    driver.execute(ExpireTasks(ClockReading((1, 2), wall=31 * DAY)))

    assert len(driver.state_machine.tasks) == 0
    assert driver.enqueue("t", receipt="row-1") == "ignored"
    driver.advance(TTL)
    assert driver.enqueue("t", receipt="row-1") == "done"


def test_a_first_reading_that_an_election_has_delayed_ages_no_task(driver: Driver) -> None:
    driver.register(1, FunctionSpec(NAME))
    driver.enqueue("t")
    driver.finish("t")
    driver.term = 2
    driver.execute(ExpireTasks(ClockReading((1, 1), wall=20_000 * DAY)))

    driver.term = 3
    driver.execute(ExpireTasks(ClockReading((1, 3), wall=20_000 * DAY)))
    assert len(driver.state_machine.tasks) == 1

    driver.term = 4
    driver.execute(ExpireTasks(ClockReading((1, 4), wall=20_031 * DAY)))
    assert len(driver.state_machine.tasks) == 0


def test_a_revocation_ends_after_a_month(driver: Driver) -> None:
    driver.register(1, FunctionSpec(NAME))
    driver.enqueue("t")
    driver.apply(RevokeIds((b"t",)))
    start = RecordCheckpoint("t", NAME, driver["t"].fence, "started", b"t")

    driver.advance(29 * DAY)
    assert driver.apply(start) == "revoked"
    driver.advance(DAY)
    assert driver.apply(start) == "done"


def random_operation(rng: random.Random, driver: Driver) -> TaskOperation:
    id = rng.choice("abcdefgh")
    name = rng.choice([NAME, NAME, "mailer.other", "shop.send"])
    time = rng.choice([None, None, driver.time + rng.uniform(0, 20)])
    workers = driver.state_machine.workers
    match rng.randrange(10):
        case 8 | 9 if workers.sessions:
            fence = rng.choice(sorted(workers.sessions))
            attempt = workers.attempt(fence)
            assert attempt is not None
            sender = (id_of(attempt.key), attempt.function.name, fence)
            if (draw := rng.random()) < 0.3:
                return RecordStep(*sender, id, 0.0, bytes(100))
            if draw < 0.5:
                return RecordCheckpoint(*sender, id, id.encode())
            if draw < 0.6:
                return RevokeIds((id.encode(),))
            if draw < 0.7:
                return TerminateTask(*sender[:2])
            return AddCompensation(*sender, id, name, id, b"")
        case 0 | 1 | 2:
            after = tuple(map(TaskReference, rng.sample("abcdefgh", rng.choice([0, 0, 1, 2]))))
            expires = rng.choice([None, None, driver.time + 5])
            payload = bytes(rng.choice([0, 900]))
            priority = rng.randint(-1, 1)
            may_replace = rng.random() < 0.3
            return EnqueueTask(
                id, name, payload, time, True, b"", priority, expires, after, may_replace
            )
        case 3:
            return ChangeTask(id, name, rng.choice(["cancel", "retry", "delete"]))
        case 4:
            return RescheduleTask(id, name, time)
        case 5:
            function = FunctionSpec(
                name,
                2,
                rng.random() < 0.5,
                2,
                3,
                2,
                rng.choice([None, 2]),
                5.0,
                rng.choice(["other", "old", "new"]),
                rng.choice([Standing(1), Standing(0, "", 0.7), Standing(0, "2", 0.3)]),
                shared_queue=rng.choice(["", "default"]),
            )
            register = RegisterWorker(rng.randrange(9), "", "n", (function,))
            return register if rng.random() < 0.8 else PauseWorker(rng.randrange(9), 0)
    task = driver.state_machine.tasks.get(task_key(name, id))
    kinds: Any = "succeeded failed rejected crashed interrupted unstarted expired"
    kinds += " unfit undeclared blocked"
    outcome = AttemptOutcome(rng.choice(kinds.split()), "error", bytes(500), "", time)
    return FinishAttempt(id, name, task.fence if task else 0, outcome)


@pytest.mark.slow
@pytest.mark.prop
@pytest.mark.seeds(4)
def test_a_replica_that_restarts_from_any_snapshot_stays_identical(seed: int) -> None:
    rng = random.Random(seed)
    steady = Driver(quota=6000, keeps_failures=False)
    restarted = Driver(quota=6000, keeps_failures=False)
    for step in range(400):
        operations = [random_operation(rng, steady) for _ in range(rng.randint(1, 4))]
        session = rng.randint(1, 3)
        is_lost = rng.random() < 0.05
        seconds = rng.choice([0.0, 0.0, 0.1, 3.0])
        restarted.state_machine.restore(restarted.state_machine.snapshot())
        for driver in (steady, restarted):
            driver.keeps_failures = step >= 100  # The log begins in format 6.
            driver.apply(*operations, session=session)
            if is_lost:
                driver.lose(session)
            if seconds:
                driver.advance(seconds)

        assert restarted.state_machine.snapshot() == steady.state_machine.snapshot()


def test_only_the_clock_of_the_leader_makes_a_task_due(driver: Driver) -> None:
    driver.enqueue("t", due=50.0)

    driver.execute(TaskBatch((EnqueueTask("other", NAME, b""),), time=1000.0))
    before = driver["t"].state
    driver.advance(50.0)

    assert (before, driver["t"].state) == ("scheduled", "queued")


def test_an_unfinished_task_outlasts_the_retention_period_and_the_quota(driver: Driver) -> None:
    driver.register(1, FunctionSpec(NAME))
    driver.enqueue("running")
    driver.enqueue("queued")

    driver.limits = TaskLimits(quota=1, result_ttl=TTL)
    driver.advance(2 * TTL)

    assert (driver["running"].state, driver["queued"].state) == ("running", "queued")


def test_a_suspected_worker_keeps_its_tasks(driver: Driver) -> None:
    driver.register(1, FunctionSpec(NAME))
    driver.enqueue("t")
    driver.register(2, FunctionSpec(NAME))

    driver.execute(AdvanceTasks(driver.time, driver.limits, suspected=(1,)))

    assert (driver.running(1), driver.running(2)) == (["t"], [])


def test_an_earlier_attempt_cannot_change_a_task_that_has_had_another(driver: Driver) -> None:
    driver.register(1, FunctionSpec(NAME, max_crashes=5))
    driver.enqueue("t")
    first_fence = driver["t"].fence
    driver.register(2, FunctionSpec(NAME, max_crashes=5))
    driver.lose(1)

    driver.apply(UpdateAttempt("t", NAME, first_fence, 0.5, "", is_overdue=False))
    assert driver["t"].progress is None

    driver.lose(2)
    driver.apply(FinishAttempt("t", NAME, first_fence, AttemptOutcome("succeeded")))
    assert driver["t"].state == "queued"
