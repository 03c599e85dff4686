"""Checks the steps and compensations of tasks.

| invariant | meaning |
|---|---|
| saga.changed | what a task has stored never changes, and is what every attempt receives |
| saga.repeated | no later attempt runs a step whose result is stored |
| saga.stale | only a task's current attempt stores a step or a compensation |
| saga.needless | only the compensations of a failed or cancelled task are released |
| saga.early | they are released after its last attempt has ended or lost its lease |
| saga.order | they are released one at a time, latest first |
| saga.unfinished | every task succeeds and drops its compensations, or they all run |

Steps' results and rejections, and compensations' arguments, carry the `signature` of their attempt.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from microos.raft.composite import ApplyResult, CompositeStateMachine
from microos.task._queue.entry import TasksChanged
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._records.record import TaskRecord, task_key
from microos.task._sagas.rejections import holds_rejection
from microos.testing._sim.simulation import Simulation

SAGA = "shop.saga"
OPTIONAL_STEPS = ("reserve",)
"""The saga carries on if these are rejected, whereas any other rejection ends it."""


def signature(fence: int) -> str:
    return f"<attempt {fence}>"


class SagaChecker:
    """Checks the sagas of one run against the oracle's task state machine."""

    def __init__(
        self, sim: Simulation, oracle: CompositeStateMachine, state_machine: TaskStateMachine
    ) -> None:
        self._sim = sim
        self._oracle = oracle
        self._state_machine = state_machine
        self._sagas: dict[str, TaskRecord | None] = {}
        """Each task by ID, as of the previous entry."""
        self._sessions: dict[int, int] = {}
        """The session of every attempt that has been assigned, by fencing number."""
        self._executing: set[int] = set()
        self._authors: dict[tuple[str, str], int] = {}
        """The attempt that has stored each step, by the task's ID and the step's name."""
        self._undone: set[tuple[str, str]] = set()
        """Likewise, the compensations whose functions have run."""
        self.previous_fences: dict[str, int] = {}
        """The attempt of each task that has exited most recently."""

    def _fail(self, invariant: str, detail: str) -> None:
        self._sim.fail("safety", f"saga.{invariant}", detail)

    def committed(self, done: ApplyResult) -> None:
        """Examine the oracle after it has applied an entry."""
        if not any(isinstance(event, TasksChanged) for _, event in done.events):
            return
        self._sessions.update(self._state_machine.workers.sessions)
        for id, before in self._sagas.items():
            task = self._sagas[id] = self._state_machine.tasks.get(task_key(SAGA, id))
            if before is None:
                continue
            if task is None:
                self._fail("changed", f"{id} has disappeared")
                continue
            self._check_stored(id, before, task)
            self._check_released(id, task)

    def _check_stored(self, id: str, before: TaskRecord, task: TaskRecord) -> None:
        if task.state == "failed" or task.serial != before.serial:
            self._forget_ending_rejections(id, before, task)
        steps, compensations = len(before.steps), len(before.compensations)
        kept = task.steps[:steps], task.compensations[:compensations]
        if kept != (before.steps, before.compensations):
            self._fail("changed", f"{id} was {before}, and is {task}")

        added = []
        for step in task.steps[steps:]:
            self._authors[id, step.name] = before.fence
            added.append(step.data)
        for compensation in task.compensations[compensations:]:
            added.append(self._state_machine.tasks[compensation.key].payload)
        for data in added:
            if before.state != "running" or signature(before.fence).encode() not in data:
                self._fail("stale", f"{id} has stored {data!r}, but was {before}")

    def _forget_ending_rejections(self, id: str, before: TaskRecord, task: TaskRecord) -> None:
        """Allow a task that has failed to lose the rejections that it doesn't catch."""
        for step in set(before.steps) - set(task.steps):
            if holds_rejection(step.data) and step.name not in OPTIONAL_STEPS:
                before.steps = tuple(each for each in before.steps if each != step)
                del self._authors[id, step.name]

    def _check_released(self, id: str, task: TaskRecord) -> None:
        compensations = self._compensations_of(task)
        for position, compensation in enumerate(compensations):
            if compensation.state == "blocked":
                continue
            if task.state not in ("failed", "cancelled"):
                self._fail("needless", f"{id} is being undone, but is {task}")
            if not all(later.is_finished for later in compensations[position + 1 :]):
                self._fail("order", f"{id} has {[each.state for each in compensations]}")
            is_executing = task.fence in self._executing
            if is_executing and self._sessions[task.fence] in self._oracle.sessions():
                self._fail("early", f"{id} is being undone while its attempt runs: {task}")

    def _compensations_of(self, task: TaskRecord) -> list[TaskRecord]:
        found = (self._state_machine.tasks.get(each.key) for each in task.compensations)
        return [each for each in found if each is not None]

    # Producers and workers.

    def enqueuing(self, id: str) -> None:
        self._sagas[id] = None

    @contextmanager
    def running(self, id: str, fence: int) -> Iterator[None]:
        """Wrap the body of a saga's function."""
        self._executing.add(fence)
        try:
            yield
        finally:
            self._executing.remove(fence)
            self.previous_fences[id] = fence

    def step_runs(self, id: str, name: str, fence: int) -> None:
        if self._authors.get((id, name), fence) < fence:
            self._fail("repeated", f"attempt {fence} of {id} runs the stored step {name}")

    def step_returned(self, id: str, name: str, fence: int, result: str) -> None:
        author = self._authors.get((id, name))
        if author is None or result != signature(author):
            self._fail("changed", f"step {name} of {id} returned {result}; {author} has stored it")
        self._sim.sometimes("saga.step_stored" if author == fence else "saga.step_skipped")

    def registered(self, id: str, name: str) -> None:
        task = self._sagas[id]
        if task is None or [each.name for each in task.compensations].count(name) != 1:
            self._fail("changed", f"{id} has registered {name}, but is {task}")

    def undone(self, id: str, name: str) -> None:
        self._sim.sometimes("saga.undone")
        self._undone.add((id, name))

    # Final checks.

    def pending(self) -> list[str]:
        """Return the tasks that have neither succeeded nor been undone."""
        return [id for id, task in self._sagas.items() if task and not self._is_settled(id, task)]

    def _is_settled(self, id: str, task: TaskRecord) -> bool:
        if task.state == "succeeded":
            return not self._compensations_of(task)
        needed = {(id, each.name) for each in task.compensations}
        return task.is_finished and needed <= self._undone

    def final(self) -> None:
        if unfinished := {id: self._sagas[id] for id in self.pending()}:
            self._sim.fail("liveness", "saga.unfinished", f"unfinished: {unfinished}")
