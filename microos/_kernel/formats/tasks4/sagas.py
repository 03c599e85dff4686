"""How format 4 stored steps and compensations, and when it released the latter."""

from collections.abc import Sequence
from typing import Literal

from microos._kernel.formats.tasks4 import limits
from microos._kernel.formats.tasks4.commands import AddCompensation, RecordStep, TaskAction, Verdict
from microos._kernel.formats.tasks4.record import (
    CompensatedTask,
    StoredCompensation,
    StoredStep,
    TaskRecord,
    TaskRouting,
    task_key,
)
from microos._kernel.formats.tasks4.table import RUNNING_SHARE_OF_FREE_SPACE, TaskTable


def fenced_task(tasks: TaskTable, request: RecordStep | AddCompensation) -> TaskRecord | None:
    """Return a request's task, or None unless the request comes from its running attempt."""
    task = tasks.get(task_key(request.name, request.id))
    if task is None or task.state != "running" or task.name != request.name:
        return None
    return task if task.fence == request.fence else None


def record_step(tasks: TaskTable, request: RecordStep, now: float) -> Verdict:
    task = fenced_task(tasks, request)
    if task is None:
        return "stale"
    if _has_name(task.steps, request.step):
        return "ignored"  # The acknowledgment was lost.
    if len(task.steps) >= limits.TASK_STEPS_MAX or len(request.data) > _space_left(task):
        return "too_large"

    step = StoredStep(request.step, task.attempts, request.started, now, request.data)
    task.steps += (step,)
    task.interruptions = 0  # Recycled workers mustn't fail a task that is making progress.
    key = task_key(request.name, request.id)
    if tasks.exceeded_share(key, task, RUNNING_SHARE_OF_FREE_SPACE):
        return "full"
    tasks.put(key, task)
    return "done"


def add_compensation(
    tasks: TaskTable, request: AddCompensation, *, now: float, serial: int, machine: str
) -> Verdict:
    task = fenced_task(tasks, request)
    if task is None:
        return "stale"
    if _has_name(task.compensations, request.compensation):
        return "ignored"
    size = len(request.arguments)
    if len(task.compensations) >= limits.TASK_COMPENSATIONS_MAX or size > _space_left(task):
        return "too_large"
    key = task_key(request.function, request.compensation_id)
    if tasks.knows(key):
        return "conflict"

    compensation = TaskRecord(
        name=request.function,
        payload=request.arguments,
        span=task.span,
        enqueued=now,
        priority=task.priority,
        serial=serial,
        state="blocked",
        routing=TaskRouting(task.routing.region),
        machine=machine,
        compensates=CompensatedTask(request.id, request.name),
        next_compensation=task.compensations[-1].key if task.compensations else "",
    )
    if tasks.exceeded_share(key, compensation, RUNNING_SHARE_OF_FREE_SPACE):
        return "full"
    tasks.put(key, compensation)
    stored = StoredCompensation(
        name=request.compensation,
        attempt=task.attempts,
        registered=now,
        function=request.function,
        id=request.compensation_id,
        size=size,
    )
    task.compensations += (stored,)
    tasks.put(task_key(request.name, request.id), task)
    return "done"


def take_due_compensations(task: TaskRecord) -> tuple[str, ...]:
    """Return the keys of the compensations whose turn comes now that a task has finished."""
    keys = []
    if task.compensations_triggered:
        keys.append(task.compensations[-1].key)
    if task.next_compensation:
        keys.append(task.next_compensation)
        task.next_compensation = ""  # If it is retried, it finishes a second time.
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
