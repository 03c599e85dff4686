"""Which worker gets a task. The acceptance tests of task rollouts run whole clusters."""

from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from itertools import count
from random import Random
from typing import Any

import msgspec
import pytest

from microos.discovery._eligibility import Standing
from microos.task._queue import lifecycle as _lifecycle
from microos.task._records.commands import AdvanceTasks, ChangeTask, FunctionSpec, PauseWorker
from microos.task._records.record import TaskRecord, decode_task, encode_task
from tests.unit.task.driver import NAME, Driver

ids = map(str, count())


def spec(code: str = "old", **options: Any) -> FunctionSpec:
    return FunctionSpec(NAME, fingerprint=code, **options)


def with_workers(*functions: FunctionSpec) -> Driver:
    # Few results are kept, so checking the invariants stays cheap.
    driver = Driver(quota=8000)
    for session, function in enumerate(functions, 1):
        driver.register(session, function)
    return driver


def finish_and_delete(driver: Driver, id: str, kind: str) -> None:
    """End a task's only attempt. Failures that piled up would get new tasks refused."""
    driver.finish(id, kind, error="error")
    assert driver.apply(ChangeTask(id, NAME, "delete")) == "done"


def trickle(driver: Driver, tasks: int, outcome: Callable[[str], str]) -> Counter[str]:
    """Run a task every ten seconds, and count them by worker."""
    taken: Counter[str] = Counter()
    for _ in range(tasks):
        id = next(ids)
        driver.enqueue(id)
        worker = driver[id].worker
        taken[worker] += 1
        finish_and_delete(driver, id, outcome(worker))
        driver.advance(10.0)
    return taken


def decline_all(driver: Driver, session: int, kind: str = "unfit") -> int:
    for declined in range(20):
        if not driver.running(session):
            return declined
        driver.finish(driver.running(session)[0], kind, error="what?")
    raise AssertionError("the tasks keep coming back")


def test_a_task_waits_for_a_better_worker_unless_that_seems_to_be_down() -> None:
    driver = with_workers(spec(), spec(standing=Standing(rank=1)))
    driver.enqueue("a")
    driver.enqueue("b")
    assert driver["b"].state == "queued"

    driver.execute(AdvanceTasks(0.0, driver.limits, suspected=(1,)))
    assert driver.running(2) == ["b"]


def test_a_hung_canary_holds_up_nothing() -> None:
    driver = with_workers(spec(standing=Standing(0, "2", 0.3)))
    driver.enqueue("hangs")
    driver.register(2, spec(standing=Standing(0, "", 0.7)))

    assert trickle(driver, 30, lambda _: "succeeded") == {"n2": 30}


def test_a_failing_worker_gets_less_even_at_low_load_and_recovers() -> None:
    driver = with_workers(spec(), spec())

    broken = trickle(driver, 60, lambda worker: "failed" if worker == "n1" else "succeeded")
    repaired = trickle(driver, 40, lambda _: "succeeded")

    assert broken["n1"] <= 10
    assert repaired["n1"] >= 15


def eject_beside_a_busy_worker(attempts: int) -> Driver:
    """Keep the first worker busy after one success, and have the second fail five tasks."""
    driver = with_workers(spec(attempts=attempts))
    driver.enqueue("succeeds")
    driver.finish("succeeds")
    driver.enqueue("long")
    driver.register(2, spec(attempts=attempts))
    for id in "abcde":
        driver.enqueue(id)
        while driver.running(2):
            driver.finish(id, "failed")
    return driver


def test_a_task_waits_for_a_busy_worker_until_an_ejected_one_is_due_for_a_trial() -> None:
    driver = eject_beside_a_busy_worker(attempts=1)
    driver.enqueue("t")
    assert driver["t"].state == "queued"

    driver.advance(1.0)
    assert driver.running(2) == ["t"]


def test_a_retry_is_a_trial_only_once_nothing_has_succeeded_for_a_while() -> None:
    driver = eject_beside_a_busy_worker(attempts=2)
    driver.advance(29.0)
    assert driver["e"].state == "queued"

    driver.advance(2.0)
    assert driver.running(2) == ["e"]


def test_trying_to_place_a_task_that_has_to_wait_changes_nothing() -> None:
    driver = eject_beside_a_busy_worker(attempts=2)
    before = deepcopy(driver.state_machine.workers.state)

    driver.state_machine.check()

    assert driver.state_machine.workers.state == before


def test_a_canary_exceeds_its_share_if_the_other_workers_are_ejected() -> None:
    standings = Standing(0, "", 0.9), Standing(0, "2", 0.1)
    driver = with_workers(*[spec(attempts=1, standing=each) for each in standings])

    for id in map(str, range(20)):
        driver.enqueue(id)
        assert driver[id].state == "running"
        driver.finish(id, "failed" if driver[id].worker == "n1" else "succeeded")


def under_backlog(*failure_rates: float) -> list[int]:
    """Count each worker's tasks in a minute, if a failure is instant and a success takes 1 s."""
    driver = with_workers(*[spec(attempts=1)] * len(failure_rates))
    random = Random(1)
    taken = [0] * len(failure_rates)
    for _ in range(2 * len(failure_rates)):
        driver.enqueue(next(ids))
    for _ in range(60):
        succeeding = []
        for index, rate in enumerate(failure_rates):
            while running := driver.running(index + 1):
                taken[index] += 1
                assert driver.enqueue(next(ids)) == "done"
                if random.random() >= rate:
                    succeeding += running
                    break
                finish_and_delete(driver, running[0], "failed")
        driver.advance(1.0)
        for id in succeeding:
            driver.finish(id)
    return taken


def test_a_worker_that_fails_some_tasks_quickly_gets_fewer() -> None:
    flaky, sound = under_backlog(0.3, 0.0)

    assert flaky < sound


@pytest.mark.slow
def test_some_failures_everywhere_keep_all_workers_busy() -> None:
    assert min(under_backlog(0.1, 0.1, 0.1)) >= 57


def test_a_common_outage_keeps_the_load_even() -> None:
    assert trickle(with_workers(spec(), spec()), 40, lambda _: "failed") == {"n1": 20, "n2": 20}


def test_a_poisonous_task_does_not_count_against_its_worker() -> None:
    driver = with_workers(spec(), spec(attempts=20))
    driver.enqueue("long")
    driver.enqueue("poison")
    for _ in range(20):
        driver.finish("poison", "failed")

    driver.enqueue("next")

    assert driver.running(2) == ["next"]


@pytest.mark.parametrize("kind", ["failed", "crashed", "unstarted"])
def test_a_retry_tries_every_other_worker_first_even_a_busier_one(kind: str) -> None:
    driver = with_workers(*[spec(concurrency=4, attempts=9, max_crashes=9)] * 3)
    driver.enqueue("long")
    driver.enqueue("t")

    visited = []
    for _ in range(4):
        visited.append(driver["t"].worker)
        driver.finish("t", kind, error="error")

    assert visited == ["n2", "n3", "n1", "n2"]


def test_one_decline_speaks_for_all_workers_with_that_code_however_long_the_wait() -> None:
    driver = with_workers(spec("new"), spec(), spec())
    driver.enqueue("long")
    driver.enqueue("t")
    declines = decline_all(driver, 2) + decline_all(driver, 3)
    for session in range(4, 20):
        driver.lose(session - 1)
        driver.register(session, spec())
        declines += decline_all(driver, session)
        driver.advance(60.0)

    driver.finish("long")

    assert (declines, driver["t"].worker, driver["t"].attempts) == (1, "n1", 1)


def test_a_busy_worker_with_the_same_signature_gets_its_chance() -> None:
    driver = with_workers(spec(), spec())
    driver.enqueue("long")
    driver.enqueue("t")
    decline_all(driver, 2)
    for _ in range(20):
        driver.advance(60.0)

    driver.finish("long")

    assert driver.running(1) == ["t"]


@pytest.mark.parametrize(("kind", "state"), [("unfit", "failed"), ("undeclared", "queued")])
def test_only_unfit_arguments_fail_although_workers_are_recycled(kind: str, state: str) -> None:
    driver = Driver()
    driver.enqueue("t")
    for session in range(1, 12):
        driver.register(session, spec())
        decline_all(driver, session, kind)
        driver.advance(30.0)
        driver.lose(session)

    assert (driver["t"].state, driver["t"].attempts) == (state, 0)
    assert len(driver["t"].routing.declines.undeclared) <= 1


def test_an_unfit_task_waits_while_no_worker_runs() -> None:
    driver = with_workers(spec())
    driver.enqueue("t")
    decline_all(driver, 1)
    driver.lose(1)
    for _ in range(20):
        driver.advance(60.0)

    assert driver["t"].state == "queued"


def test_a_declined_task_waits_only_a_minute_for_other_code_to_restart() -> None:
    driver = with_workers(spec(), spec("new"))
    driver.lose(2)
    driver.enqueue("t")
    driver.finish("t", "unfit")
    driver.advance(59.0)
    assert driver["t"].state == "queued"

    driver.advance(2.0)
    assert driver.running(1) == ["t"]


def test_a_decline_does_not_use_up_the_rate() -> None:
    driver = with_workers(spec(rate=0.01), spec("new", rate=0.01))
    driver.enqueue("t")
    decline_all(driver, 1)

    assert driver.running(2) == ["t"]


def test_a_task_that_needs_one_subqueue_too_many_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_lifecycle, "SUBQUEUES_MAX", 1)
    driver = with_workers(spec())
    driver.enqueue("t")
    driver.enqueue("behind")

    driver.finish("t", "unfit")
    before = driver["t"].state
    driver.advance(5.0)

    assert (before, driver["t"].state) == ("retrying", "queued")


def test_a_pause_holds_if_it_overtakes_a_new_standing() -> None:
    driver = with_workers(spec())

    driver.apply(PauseWorker(generation=2, accepted=0))
    driver.register(1, spec(), generation=2)
    driver.enqueue("t")

    assert driver["t"].state == "queued"


def test_a_plain_task_is_stored_without_the_fields_that_it_does_not_use() -> None:
    driver = with_workers(spec())
    driver.enqueue("t")

    assert len(msgspec.msgpack.decode(encode_task(driver["t"]))) == 31
    assert decode_task(encode_task(TaskRecord(NAME))) == TaskRecord(NAME)
