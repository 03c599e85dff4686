"""Quick `def` tasks wait on their workers, without breaking any promise."""

from collections import Counter
from random import Random
from typing import Any

import pytest
import trio

from microos import Service
from microos._node.internals import features_of
from microos.discovery._eligibility import Standing
from microos.task import TaskHandle
from microos.task._client.assignments import Assignment
from microos.task._functions.function import BoundTask, _only_in_child
from microos.task._records.commands import AttemptOutcome, FinishAttempt, FunctionSpec
from microos.task._workers.attempt import AttemptEnd
from microos.task._workers.worker import TaskWorker
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.task.driver import NAME, Driver

service = Service("mailer")


@service.task(executor="thread")
def send() -> None:
    """`Machine` stands in for this function, and goes by the task's ID."""


class Machine:
    """A real worker with one simulated child process."""

    cpus = 1

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.host = str(number)
        self.assigned: list[str] = []
        self.started: list[str] = []
        self.started_before: dict[str, int] = {}
        """How many tasks had started when each one arrived."""
        self.running = 0
        self.most_running = 0
        features = features_of(cluster[number])
        self.clock = features.kernel.runtime.clock
        functions = [BoundTask(service._tasks[0], _only_in_child, uses_process=True)]
        worker = TaskWorker(
            features.task_store, features.task_feed, functions, self, features.eligibility
        )
        worker.stand_in({"mailer": Standing()})
        features.kernel.tasks.spawn(worker.run)

    def attempt(self, function: BoundTask, assignment: Assignment, listener: object) -> Run:
        self.assigned.append(assignment.id)
        self.started_before[assignment.id] = len(self.started)
        return Run(self, assignment)

    def latest_fences(self) -> dict[int, int]:
        return {}


class Run:
    def __init__(self, machine: Machine, assignment: Assignment) -> None:
        self._machine = machine
        self._assignment = assignment
        self._scope = trio.CancelScope()

    def stop(self, reason: str, *, has_lease: bool = True) -> None:
        self._scope.cancel()

    async def run(self) -> AttemptEnd:
        if self._scope.cancel_called:
            return AttemptEnd(AttemptOutcome("unstarted"))
        machine = self._machine
        kind = self._assignment.id.partition("-")[0]
        machine.started.append(self._assignment.id)
        machine.running += 1
        machine.most_running = max(machine.most_running, machine.running)
        seconds = {"stuck": 60.0, "slow": 0.5, "brief": 0.15}.get(kind, 0.01)
        with self._scope:
            await machine.clock.sleep_until(machine.clock.now() + seconds)
        machine.running -= 1
        if self._scope.cancelled_caught:
            return AttemptEnd(AttemptOutcome("interrupted"))
        has_crashed = kind == "fatal" and self._assignment.attempt == 1
        return AttemptEnd(AttemptOutcome("crashed" if has_crashed else "succeeded"))


async def backlog(cluster: Cluster, kinds: list[str], clients: int = 1) -> list[TaskHandle[None]]:
    await cluster.ready()
    for number in range(1, clients + 1):
        cluster.start(number, client=True)
    await cluster.ready()
    return [await cluster[0].tasks.enqueue(send, id=f"{kind}-{n}") for n, kind in enumerate(kinds)]


@pytest.mark.sim
def test_tasks_behind_a_slow_one_move_to_another_worker_at_no_cost() -> None:
    async def scenario(cluster: Cluster) -> None:
        handles = await backlog(cluster, ["quick"] * 15 + ["stuck"] + ["quick"] * 15, clients=2)
        stuck = Machine(cluster, 1)
        await cluster.wait_until(lambda: "stuck-15" in stuck.started, 5.0)
        assert "quick-16" in stuck.assigned
        free = Machine(cluster, 2)

        await cluster.sleep(1.0)

        assert len(free.started) == 15
        assert len(stuck.assigned) == len(set(stuck.assigned))  # It hasn't been given them again.
        for handle in handles[16:]:
            status = await handle.status()
            assert (status.state, status.attempts) == ("succeeded", 1)

    run_cluster(scenario, 3, first=1, seeds=1)


@pytest.mark.sim
def test_slow_tasks_are_not_prefetched() -> None:
    async def scenario(cluster: Cluster) -> None:
        await backlog(cluster, ["brief"] * 5)
        machine = Machine(cluster, 1)

        await cluster.wait_until(lambda: len(machine.started) == 5, 5.0)

        assert list(machine.started_before.values()) == [0, 1, 2, 3, 4]

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.sim
def test_a_stopping_worker_starts_none_of_its_waiting_tasks() -> None:
    async def scenario(cluster: Cluster) -> None:
        await backlog(cluster, ["quick"] * 15 + ["brief"] + ["quick"] * 15)
        machine = Machine(cluster, 1)
        await cluster.wait_until(lambda: "brief-15" in machine.started, 5.0)
        assert "quick-16" in machine.assigned

        await cluster.stop(1)

        assert machine.started[-1] == "brief-15"

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.sim
def test_waiting_tasks_keep_their_order_and_yield_to_priorities_and_cancellation() -> None:
    async def scenario(cluster: Cluster) -> None:
        handles = await backlog(cluster, ["quick"] * 15 + ["brief"] + ["quick"] * 30)
        machine = Machine(cluster, 1)
        await cluster.wait_until(lambda: "brief-15" in machine.started, 5.0)
        assert "quick-17" in machine.assigned

        assert await handles.pop(17).cancel()
        await cluster[0].tasks.enqueue(send, id="urgent", priority=1)
        await cluster.sleep(2.0)

        assert machine.started.index("urgent") == machine.started_before["urgent"]
        assert machine.started.index("urgent") == machine.started.index("brief-15") + 1
        machine.started.remove("urgent")
        assert machine.started == [each.id for each in handles]

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.sim
@pytest.mark.slow
def test_kills_and_pauses_cause_no_extra_run_and_lose_no_task(seed: int) -> None:
    random = Random(seed)

    async def scenario(cluster: Cluster) -> None:
        kinds = random.choices(["quick", "slow", "fatal"], [30, 1, 1], k=400)
        handles = await backlog(cluster, kinds, clients=4)
        killed, paused, *_ = machines = [Machine(cluster, n) for n in range(1, 5)]
        await cluster.sleep(0.2 + random.random())
        cluster.crash(1)
        cluster.pause(2, 40.0)  # This outlasts its session.
        unreported = {*killed.started[-3:], *paused.started[-3:]}
        await cluster.sleep(random.random())
        await cluster.stop(3)
        cluster.pause(4, 1.0)
        await cluster.sleep(60.0)

        assert {(await each.status()).state for each in handles} == {"succeeded"}
        assert {each.most_running for each in machines} == {1}
        runs = Counter(id for each in machines for id in each.started)
        assert runs.keys() == {each.id for each in handles}
        # Only a task whose worker couldn't report it may run again.
        repeated = {id for id, count in runs.items() if count > 1 and "fatal" not in id}
        assert repeated <= unreported

    run_cluster(scenario, 5, first=1, seeds=1, seed=seed)


def finish_quickly(driver: Driver) -> None:
    id = driver.running()[0]
    outcome = AttemptOutcome("succeeded")
    driver.apply(
        FinishAttempt(id, driver[id].name, driver[id].fence, outcome, asks_to_prefetch=True)
    )


def busy_worker(**options: Any) -> Driver:
    driver = Driver()
    options = {"concurrency": 64, "uses_process": True, "max_interruptions": 5} | options
    functions = [FunctionSpec(name, **options) for name in (NAME, "mailer.other")]
    driver.register(1, *functions, processes=1)
    for number in range(40):
        driver.enqueue(str(number))
    for _ in range(10):
        finish_quickly(driver)
    return driver


@pytest.mark.parametrize(
    ("options", "held"),
    [
        ({}, 8),
        ({"concurrency": 3}, 3),
        ({"max_interruptions": 1}, 1),
        ({"global_concurrency": 5}, 1),
        ({"rate": 1000.0}, 1),
    ],
)
def test_how_many_tasks_a_worker_holds(options: dict[str, Any], held: int) -> None:
    assert len(busy_worker(**options).running()) == held


def test_quick_tasks_do_not_starve_another_function() -> None:
    driver = busy_worker()
    driver.enqueue("other", name="mailer.other")

    for _ in range(8):
        finish_quickly(driver)

    assert driver.running()[0] == "other"


def test_a_function_at_its_own_limit_does_not_keep_others_from_being_prefetched() -> None:
    driver = Driver()
    quick = FunctionSpec(NAME, 64, uses_process=True, max_interruptions=5)
    driver.register(1, quick, FunctionSpec("mailer.other", 1, uses_process=True), processes=2)
    driver.enqueue("0")
    for id in ("running", "queued"):
        driver.enqueue(id, name="mailer.other")
    for id in "12345":
        driver.enqueue(id)

    finish_quickly(driver)

    assert driver.running() == ["running", "1", "2", "3"]


def test_a_retry_is_not_prefetched() -> None:
    driver = busy_worker(attempts=3)
    failed = driver.running()[0]
    driver.finish(failed, "failed")

    while failed not in driver.running():
        finish_quickly(driver)

    assert driver.running()[0] == failed


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize(("delay", "count"), [(0.1, 1), (0.7, 30)])
def test_urgent_tasks_avoid_a_worker_that_has_frozen(delay: float, count: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await backlog(cluster, ["quick"] * 300, clients=2)
        Machine(cluster, 1)
        await cluster.sleep(0.2)
        healthy = Machine(cluster, 2)
        await cluster.sleep(0.3)
        cluster.pause(1, 5.0)
        await cluster.sleep(delay)

        ids = [f"urgent-{number}" for number in range(count)]
        for id in ids:
            await cluster[0].tasks.enqueue(send, id=id, priority=1)
        await cluster.sleep(1.0)

        assert set(ids) <= set(healthy.started)

    run_cluster(scenario, 3, first=1, seeds=1)


def test_an_urgent_task_is_not_prefetched_because_a_worker_has_shrunk() -> None:
    driver = Driver()
    function = FunctionSpec(NAME, 64, uses_process=True, max_interruptions=5)
    driver.register(1, function, host="shared", cpus=2)
    for id in "123":
        driver.enqueue(id)
    driver.register(2, function, host="shared", cpus=2)

    driver.enqueue("urgent", priority=1)

    assert (driver.running(1), driver.running(2)) == (["1", "2"], ["3"])
