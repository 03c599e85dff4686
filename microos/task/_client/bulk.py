"""Cancels, retries or deletes all of a function's tasks that are in certain states."""

from collections.abc import Callable
from typing import Any, get_args

import msgspec

from microos._base.encoding.codec import encode
from microos._base.failures.exceptions import MultiStepChange
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_seconds
from microos._kernel.writes.batches import in_batches
from microos.task._client.arguments import name_of
from microos.task._client.inspector import SelectTasks, TaskInspector, TaskReading
from microos.task._client.store import TaskStore
from microos.task._client.submission import quota_error
from microos.task._records.commands import ChangeTask, TaskAction
from microos.task._records.record import FINISHED, TaskState
from microos.task._records.summary import TasksChangedInBulk

STATES: tuple[TaskState, ...] = get_args(TaskState)

STATES_BY_ACTION: dict[TaskAction, tuple[TaskState, ...]] = {
    "cancel": tuple(state for state in STATES if state not in FINISHED),
    "retry": ("failed", "cancelled"),
    "delete": STATES,
}
"""The states in which each action has an effect."""


async def change_in_bulk(
    store: TaskStore,
    inspector: TaskInspector,
    action: TaskAction,
    task: Callable[..., Any] | str,
    state: TaskState | None,
    timeout: float,
    wrapped: str = "",
) -> TasksChangedInBulk:
    """Apply an action to a function's tasks, page by page."""
    require_seconds("timeout", timeout)
    name = name_of(task)
    if name is None:
        raise TypeError(f"cannot {action} tasks without a function; pass it or its name")
    store.kernel.access.require("task.write", name)

    states = states_among(STATES_BY_ACTION[action], state)
    request = SelectTasks(frozenset([name]), states, wrapped=wrapped)
    changed = TasksChangedInBulk()
    # Once there is progress, an error must no longer claim that the call had no effect.
    with MultiStepChange() as steps:
        while True:
            page = await inspector.read(request, timeout)
            if not page.selected:
                break

            # Passing `state` spares a task that has left that state since it was selected.
            operations = [ChangeTask(each.id, name, action, state) for each in page.selected]
            owed = {each.id for each in page.selected if each.is_failed_compensation}
            for batch in in_batches(operations, lambda operation: (encode(operation),)):
                result = await store.submit(batch, timeout)
                verdicts = zip(batch, result.verdicts, strict=True)
                done = {each.id for each, verdict in verdicts if verdict == "done"}
                changed.count += len(done)
                changed.spared += result.verdicts.count("forbidden")
                if action == "delete":
                    changed.given_up += len(done & owed)
                if changed.count > 0:
                    steps.progress = f"{changed.count} tasks of {name} have been changed"
                if result.lacks_room:  # Only a retry needs room.
                    raise quota_error(f"cannot retry the tasks of {name}", result.largest)

            request = _next_page_request(request, page)
    return changed


def _next_page_request(request: SelectTasks, page: TaskReading) -> SelectTasks:
    """Return the request for the tasks that follow a page, which must not be empty."""
    # Stop at the last task that existed when the first page was read. A retried task moves to the
    # end, so one that keeps failing would otherwise come up forever.
    return msgspec.structs.replace(request, after=page.selected[-1].serial, until=page.last_serial)


def states_among(states: tuple[TaskState, ...], chosen: TaskState | None) -> tuple[TaskState, ...]:
    if chosen is None:
        return states
    if chosen not in states:
        raise ValueError(f"state must be one of {', '.join(states)}, got {quoted(chosen)}")
    return (chosen,)
