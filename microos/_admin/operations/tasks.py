"""Operations that list, cancel and retry background tasks, and list cron schedules."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta, Struct

import microos.task
from microos._admin.output import (
    Acknowledged,
    Cell,
    Output,
    json_text,
    local_time,
    project,
    properties,
    table,
    to_jsonable,
)
from microos._admin.parameters import CliSyntax
from microos._admin.registry import GROUPS, Arguments, operation, view
from microos._base import limits
from microos._node.internals import features_of
from microos.errors import ConflictError, RemoteProtocolError
from microos.task._summary import ScheduleStatus, TaskCounts

if TYPE_CHECKING:
    from microos._node.node import Node

GROUPS["task"] = """Inspect and manage background tasks and schedules."""

READ, WRITE = "microos:task:read", "microos:task:write"

TaskId = Annotated[str, Meta(min_length=1, max_length=limits.TASK_ID_LENGTH, pattern=r"^[^\x00]+$")]
TaskName = Annotated[
    str, Meta(max_length=limits.TASK_NAME_LENGTH), CliSyntax(metavar="SERVICE.FUNCTION")
]
StateFilter = Literal[
    "any", "scheduled", "queued", "running", "retrying", "succeeded", "failed", "cancelled"
]


def _time(field: str) -> Cell:
    return lambda row: local_time(row[field]) if row[field] else ""


@operation(
    "task.list",
    scope=READ,
    http="GET /tasks",
    show=table("id name state attempts due error", due=_time("due")),
)
async def list_tasks(
    node: Node,
    name: TaskName = "",
    *,
    state: Annotated[StateFilter, CliSyntax(metavar="STATE")] = "any",
    limit: Annotated[int, Meta(ge=1, le=limits.TASKS_LISTED_MAX)] = 50,
    timeout: float,
) -> list[microos.task.TaskStatus]:
    """List tasks, most recently enqueued first.

    Args:
        state: Only list tasks that are scheduled, queued, running, retrying, succeeded, failed or
            cancelled.
        limit: The maximum number of tasks to list.

    Examples:
        microos task list
        microos task list mailer.send_mail --state failed
    """
    only = None if state == "any" else state
    return await features_of(node).task_inspector.search(name, only, limit, timeout)


@view("task.counts", "GET /task-counts", scope=READ, resource="task.list")
async def count_tasks(node: Node, *, timeout: float) -> list[TaskCounts]:
    """Count the stored tasks of each function by state."""
    return (await features_of(node).task_inspector.summarize(timeout)).counts


class TaskDetails(Struct):
    """A task's status, with its arguments and its result."""

    id: str
    name: str
    state: str
    attempts: int
    enqueued: float
    due: float
    finished: float
    error: str
    cancellable: bool
    trace: str
    """The ID of the task's trace. Like the arguments, it is dropped once the task succeeds."""
    arguments_json: str
    """The arguments as JSON text, so that clients don't round large integers."""
    result_json: str


def _show_task(task: Any, _: Arguments) -> Output:
    if task is not None:
        fields = task | {name: _time(name)(task) for name in ("enqueued", "due", "finished")}
        yield properties({k.removesuffix("_json"): v for k, v in fields.items() if v != ""})


def _by_name(body: Any) -> Any:
    """Return the arguments in a `SentArguments` by parameter name, or else by position."""
    sent = body if isinstance(body, dict) else {"p": body}
    names = dict(enumerate(filter(None, sent.get("n", "").split(","))))
    named = {names.get(index, index): value for index, value in enumerate(sent.get("p", ()))}
    return named | sent.get("k", {})


def _as_json(data: bytes, convert: Callable[[Any], Any] = lambda value: value) -> str:
    from microos._values import UNTYPED

    try:
        return json_text(to_jsonable(convert(UNTYPED.decode(data)))) if data else ""
    except (RemoteProtocolError, ValueError, TypeError, AttributeError):  # Any client can send it.
        return "(cannot be decoded)"


@operation(
    "task.show",
    scope=READ,
    http="GET /tasks/{id:path}",
    not_found=lambda task, given: "" if task else f"task {given['id']!r} is unknown or has expired",
    show=_show_task,
)
async def show(node: Node, id: TaskId, *, timeout: float) -> TaskDetails | None:
    """Show a task's state, arguments and result or error.

    Example:
        microos task show remind-o-1
    """
    reading = await features_of(node).task_inspector.read_task(id, timeout)
    if (task := reading.record) is None:
        return None
    return project(
        TaskDetails,
        reading.tasks[0],
        cancellable=task.is_cancellable,
        trace=task.span[:16].hex(),
        arguments_json=_as_json(task.payload, _by_name),
        result_json=_as_json(task.result),
    )


async def _audit(
    node: Node, action: Literal["cancel task", "retry task"], id: str, timeout: float
) -> None:
    """Record an action that is about to take effect, so that a crash can't leave it unrecorded."""
    from microos.event._group_machine import AuditTaskAction, GroupMachine
    from microos.event._topic import TASK_PREFIX

    task = (await features_of(node).task_inspector.read_task(id, timeout)).record
    if task and (task.is_cancellable if action == "cancel task" else task.state == "failed"):
        features_of(node).kernel.access.require("task.write", task.name)
        by = features_of(node).event_parts.failures.operator()
        command = AuditTaskAction(TASK_PREFIX + task.name, action, id, by)
        await features_of(node).kernel.log.execute(GroupMachine, command, timeout=timeout)


@operation(
    "task.cancel",
    scope=WRITE,
    http="POST /tasks/{id:path}/cancel",
    confirm="task {id} will never run",
    show="{id} cancelled",
)
async def cancel(node: Node, id: TaskId, *, timeout: float) -> Acknowledged:
    """Cancel a task that is waiting to run.

    The command fails if the task is running or has finished. It is recorded in the audit log.

    Example:
        microos task cancel remind-o-1 --yes
    """
    await _audit(node, "cancel task", id, timeout)
    if not await node.tasks.get(id).cancel(timeout=timeout):
        raise ConflictError(f"cannot cancel task {id!r}, because it is running or has finished")
    return Acknowledged()


@operation(
    "task.retry", scope=WRITE, http="POST /tasks/{id:path}/retry", show="{id} enqueued again"
)
async def retry(node: Node, id: TaskId, *, timeout: float) -> Acknowledged:
    """Enqueue a failed task again.

    The task keeps its ID and arguments, and gets a full set of attempts. The command is recorded in
    the audit log.

    Example:
        microos task retry remind-o-1
    """
    await _audit(node, "retry task", id, timeout)
    if not await node.tasks.get(id).retry(timeout=timeout):
        raise ConflictError(f"cannot retry task {id!r}, because it is not in the state 'failed'")
    return Acknowledged()


def _next_tick(row: Any) -> str:
    # Without the zone, the reader would take this for a time in the schedule's own time zone.
    return "" if row["state"] == "removed" else local_time(row["next_tick"], "%Y-%m-%d %H:%M:%S %Z")


@operation(
    "task.schedules",
    scope=READ,
    http="GET /schedules",
    show=table(
        "name expression timezone state next last missed overlapped",
        next=_next_tick,
        last=lambda row: row["last_state"],
    ),
)
async def schedules(node: Node, *, timeout: float) -> list[ScheduleStatus]:
    """List the cron schedules and when they are next due.

    A schedule is `stopped` while its service is down, and `removed` if the service runs without
    it. Times are shown in your local time zone.

    Example:
        microos task schedules
    """
    return (await features_of(node).task_inspector.summarize(timeout)).schedules
