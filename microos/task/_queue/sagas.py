"""How the state machine stores steps and compensations, and when it releases the latter.

A step's result is part of its task's record. A compensation is a blocked task of its own, which
points to the one that was registered before it:

    place ─ ─ fails ─ ─▶ recall ─ ─ finishes, in any way ─ ─▶ refund

Once the first has been released, the chain no longer needs the task, which may be deleted.

Invariants:

- Only the running attempt, as identified by its fencing number, can store anything.
- A cancelled attempt holds its compensations back until it has stopped or lost its lease
  (`AssignedAttempt.compensations`).
- Nothing but the success of its task removes a blocked compensation, so the chain never breaks.
- A compensation needs room when it is registered, and is kept until it has succeeded or been
  deleted. Releasing it and retrying it are never refused.

Source: Garcia-Molina and Salem, "Sagas" (SIGMOD 1987).
"""

from collections.abc import Sequence
from typing import Literal

from microos._base import limits
from microos.task._queue.entry import CurrentEntry
from microos.task._queue.table import RUNNING_SHARE_OF_FREE_SPACE, TaskTable
from microos.task._queue.worker_table import WorkerTable
from microos.task._records.commands import AddCompensation, RecordStep, TaskAction, Verdict
from microos.task._records.record import (
    CompensatedTask,
    StoredCompensation,
    StoredStep,
    TaskRecord,
    TaskRouting,
    task_key,
)


class Sagas:
    def __init__(self, entry: CurrentEntry, tasks: TaskTable, workers: WorkerTable) -> None:
        self._entry = entry
        self._tasks = tasks
        self._workers = workers

    def _fenced_task(self, request: RecordStep | AddCompensation) -> TaskRecord | None:
        """Return a request's task, or None unless the request comes from its running attempt."""
        return self._tasks.running(task_key(request.name, request.id), request.name, request.fence)

    def record_step(self, request: RecordStep) -> Verdict:
        """Store a step's result in its task's record, if the running attempt has sent it."""
        task = self._fenced_task(request)
        if task is None:
            return "stale"
        if _has_name(task.steps, request.step):
            return "ignored"  # The acknowledgment was lost.
        if len(task.steps) >= limits.TASK_STEPS_MAX or len(request.data) > _space_left(task):
            return "too_large"

        step = StoredStep(
            request.step, task.attempts, request.started, self._entry.wall_time, request.data
        )
        task.steps += (step,)
        task.interruptions = 0  # Recycled workers mustn't fail a task that is making progress.
        key = task_key(request.name, request.id)
        if self._tasks.exceeds_share(key, task, RUNNING_SHARE_OF_FREE_SPACE):
            return "full"
        self._tasks.put(key, task)
        return "done"

    def add_compensation(self, request: AddCompensation) -> Verdict:
        """Store a compensation as a blocked task, and list it in the task that it would undo."""
        # A refused request uses up a number too. Changing that would change how old entries replay.
        serial = self._entry.next_serial()
        task = self._fenced_task(request)
        if task is None:
            return "stale"
        if _has_name(task.compensations, request.compensation):
            return "ignored"
        size = len(request.arguments)
        if len(task.compensations) >= limits.TASK_COMPENSATIONS_MAX or size > _space_left(task):
            return "too_large"
        key = task_key(request.function, request.compensation_id)
        if self._tasks.knows(key):
            return "conflict"

        compensation = TaskRecord(
            name=request.function,
            payload=request.arguments,
            span=task.span,
            enqueued=self._entry.wall_time,
            priority=task.priority,
            serial=serial,
            state="blocked",
            routing=TaskRouting(task.routing.region),
            compensates=CompensatedTask(request.id, request.name),
            next_compensation=task.compensations[-1].key if task.compensations else "",
        )
        if self._tasks.has_too_many_failures(compensation):
            return "failures_full"
        if self._tasks.exceeds_share(key, compensation, RUNNING_SHARE_OF_FREE_SPACE):
            return "full"
        self._tasks.put(key, compensation)
        stored = StoredCompensation(
            name=request.compensation,
            attempt=task.attempts,
            registered=self._entry.wall_time,
            function=request.function,
            id=request.compensation_id,
            size=size,
        )
        task.compensations += (stored,)
        self._tasks.put(task_key(request.name, request.id), task)
        return "done"

    def settle_compensations(self, key: str, task: TaskRecord) -> list[str]:
        """Discard or release the compensations that have waited for a task to finish.

        Returns:
            The keys of the discarded ones.
        """
        due_compensations = _take_due_compensations(task)
        if task.is_failed_compensation:
            self._tasks.shorten_errors_if_full(key, task)  # It can't be evicted.
        discarded: list[str] = []
        if task.state == "succeeded":
            discarded = self._discard_compensations(task)
        if due_compensations:
            # The code of a cancelled attempt runs on until its worker has stopped it.
            if (attempt := self._workers.attempt(task.fence)) is not None:
                attempt.compensations = due_compensations
            else:
                self.release_compensations(due_compensations)
        return discarded

    def release_compensations(self, keys: tuple[str, ...]) -> None:
        for key in keys:
            self._entry.work += self._tasks.work_to_read(key)
            compensation = self._tasks[key]
            compensation.enqueued = self._entry.wall_time
            self._tasks.queue(key, compensation, self._entry.wall_time)

    def _discard_compensations(self, task: TaskRecord) -> list[str]:
        keys = [each.key for each in task.compensations]
        for key in keys:
            self._entry.work += self._tasks.work_to_read(key)
            self._tasks.remove(key)
        return keys


def _take_due_compensations(task: TaskRecord) -> tuple[str, ...]:
    """Return the keys of the compensations whose turn comes now that a task has finished."""
    keys = []
    if task.compensations_triggered:
        keys.append(task.compensations[-1].key)  # The latest one starts the chain.
    if task.next_compensation:  # The task is itself a compensation, so its chain goes on.
        keys.append(task.next_compensation)
        task.next_compensation = ""  # A retry of this one mustn't release the next again.
    return tuple(keys)


def forbids(task: TaskRecord, action: TaskAction | Literal["reschedule"]) -> bool:
    """Return whether a change would repeat work that was undone, or drop a compensation unseen."""
    if action == "retry":
        return task.compensations_triggered
    if task.compensates is None:
        return False
    if action == "delete":
        return not task.is_finished
    return task.state == "blocked"  # It can't be cancelled or rescheduled before its turn.


def _has_name(stored: Sequence[StoredStep | StoredCompensation], name: str) -> bool:
    return any(each.name == name for each in stored)


def _space_left(task: TaskRecord) -> int:
    """Compensations count too, because one command reads them all when their task succeeds."""
    results = sum(len(each.data) for each in task.steps)
    arguments = sum(each.size for each in task.compensations)
    return limits.TASK_VALUE_MAX - results - arguments
