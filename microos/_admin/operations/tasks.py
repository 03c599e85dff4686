"""Operations that enqueue, list, cancel, retry and delete tasks, and list cron schedules."""

from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta, Struct

import microos.task
from microos._admin.operations.call_gateway import request_span
from microos._admin.output import (
    Acknowledged,
    Cell,
    Output,
    Renderer,
    json_text,
    local_time,
    project,
    properties,
    table,
)
from microos._admin.parameters import WAIT_MAX, CliSyntax, Json, parse_endpoint
from microos._admin.registry import GROUPS, AdminCaller, Arguments, http_operation, operation
from microos._base import limits
from microos._base.encoding.jsonable import to_jsonable
from microos._base.failures.exceptions import MultiStepChange
from microos._base.security.actors import current_identity
from microos._node.internals import features_of
from microos.errors import ConflictError, LimitError, OverloadedError, RejectedError, UncertainError
from microos.task._records.summary import ScheduleStatus, TaskCounts, TasksChangedInBulk

if TYPE_CHECKING:
    from microos._node.node import Node

GROUPS["task"] = """Inspect and manage background tasks and schedules."""

READ = "microos:task:read"
WRITE = "microos:task:write"

TaskId = Annotated[str, Meta(min_length=1, max_length=limits.TASK_ID_LENGTH, pattern=r"^[^\x00]+$")]
TaskName = Annotated[
    str, Meta(max_length=limits.ENDPOINT_LENGTH), CliSyntax(metavar="SERVICE.FUNCTION")
]
ImportPath = Annotated[
    str, Meta(min_length=1, max_length=limits.NAME_LENGTH), CliSyntax(metavar="PATH")
]
State = Literal[
    "scheduled", "blocked", "queued", "running", "retrying", "succeeded", "failed", "cancelled"
]
Action = Literal["cancel", "retry", "delete"]

_WHY_SPARED = {
    "retry": "their compensations undo their steps; enqueue new tasks instead",
    "cancel": "they are compensations whose turn hasn't come",
    "delete": "they are compensations that haven't finished",
}


def _time(field: str) -> Cell:
    return lambda row: local_time(row[field]) if row[field] else ""


def _progress(row: Any) -> str:
    if row["progress"] is None:
        return ""
    data = "" if row["progress_data"] is None else json_text(row["progress_data"])
    return " ".join(filter(None, [f"{row['progress']:.0%}", row["progress_message"], data]))


def _name(row: Any) -> str:
    name: str = row["name"]
    return f"{name} ({row['import_path']})" if row["import_path"] else name


def _state(row: Any) -> str:
    state: str = row["state"]
    if row["compensates_id"]:
        return f"{state} (compensation)"
    if row["has_declared_error"]:
        state += " with a declared error"
    return f"{state} (compensations triggered)" if row["compensations_triggered"] else state


def _seconds(row: Any) -> str:
    if not (row["started"] and row["finished"]):
        return ""
    return f"{max(0.0, row['finished'] - row['started']):.3f}"


class EnqueuedTask(Struct):
    id: str
    created: bool
    """False if an earlier request with the same idempotency key has enqueued the task."""


@operation("task.enqueue", scope=WRITE, http="POST /tasks", show="{id}", is_traffic=True)
async def enqueue(
    node: Node,
    name: TaskName,
    arguments: Json = None,
    *,
    delay: Annotated[float, Meta(ge=0, le=WAIT_MAX)] = 0.0,
    idempotency_key: Annotated[TaskId, CliSyntax(metavar="KEY")] | None = None,
    allow_unknown: bool = False,
    caller: AdminCaller,
) -> EnqueuedTask:
    """Enqueue a task, and return its ID.

    ARGUMENTS is a JSON array of positional arguments, or an object of named ones.

    Args:
        delay: How long to hold the task back.
        idempotency_key: Repeating a request with this key returns the same task. Each account has
            its own keys for each function.
        allow_unknown: Accept a function that has neither a running worker nor stored tasks.

    Examples:
        microos task enqueue mailer.send_mail '["o-1"]' --idempotency-key o-1
        microos task enqueue mailer.send_mail '{"order": "o-1"}' --delay 1h
    """
    from microos.task._tasks import enqueue_json

    parse_endpoint(name)
    if not isinstance(arguments, list | dict | None):
        raise RejectedError("a task's arguments must be a JSON array or object")
    if name.startswith("celery.beat.") and not allow_unknown:
        raise RejectedError(
            f"{name!r} names an entry of Celery's scheduler, which can't be enqueued; to run it "
            "now, send its task with `delay` or `celery call`",
            reason="unknown_endpoint",
        )
    inspector = features_of(node).task_inspector
    if not allow_unknown and not await inspector.is_known(name, caller.timeout):
        raise RejectedError(
            f"no running worker declares the task {name!r}; check the name, or set allow_unknown "
            "to let the task wait for one",
            reason="unknown_endpoint",
        )

    id = _id_for_key(name, idempotency_key) if idempotency_key else ""
    with request_span("POST /tasks", caller, function=name):
        try:
            handle = await enqueue_json(
                node.tasks, name, arguments or [], id=id, delay=delay, timeout=caller.timeout
            )
        except LimitError as error:
            if error.reason != "quota":
                raise
            # Unlike an oversized request, this one succeeds once the backlog has shrunk.
            raise OverloadedError(str(error), reason="quota") from error
        except UncertainError as error:
            raise UncertainError(
                f"task {name} may or may not have been enqueued; repeating the request is safe "
                "only if it has an idempotency key",
                id=error.facts.get("id"),
            ) from error
    return EnqueuedTask(handle.id, handle.created)


def _id_for_key(name: str, key: str) -> str:
    """Return a task ID that no key of another account leads to."""
    identity = current_identity()
    account = "" if identity is None else identity.name
    return sha256(json_text([account, name, key]).encode()).hexdigest()[:32]


@operation(
    "task.list",
    scope=READ,
    http="GET /tasks",
    show=table(
        "id name state attempts due worker progress error",
        name=_name,
        state=_state,
        due=_time("due"),
        progress=_progress,
    ),
)
async def list_tasks(
    node: Node,
    name: TaskName = "",
    *,
    state: Annotated[Literal["any", State], CliSyntax(metavar="STATE")] = "any",
    limit: Annotated[int, Meta(ge=1, le=limits.TASKS_LISTED_MAX)] = 50,
    timeout: float,
) -> "list[microos.task.TaskStatus]":
    """List tasks, most recently enqueued first.

    Args:
        state: Only list tasks that are scheduled, blocked, queued, running, retrying, succeeded,
            failed or cancelled.
        limit: The maximum number of tasks to list.

    Examples:
        microos task list
        microos task list mailer.send_mail --state failed
    """
    only = None if state == "any" else state
    return await node.tasks.search(name or None, state=only, limit=limit, timeout=timeout)


@http_operation("task.counts", "GET /task-counts", scope=READ, resource="task.list")
async def count_tasks(node: Node, *, timeout: float) -> list[TaskCounts]:
    """Count the stored tasks of each function by state."""
    return (await features_of(node).task_inspector.summarize(timeout)).counts


class ShownAttempt(Struct):
    """An attempt that has ended."""

    number: int
    worker: str
    started: float
    finished: float
    outcome: str
    error: str


class ShownStep(Struct):
    """A step whose result or rejection is stored."""

    name: str
    attempt: int
    started: float
    finished: float
    result_json: str
    error: str


class ShownCompensation(Struct):
    """A registered compensation, which is a task of its own."""

    name: str
    function: str
    id: str
    attempt: int
    registered: float
    state: str
    """The state of its task, or `not_needed`, `forgotten` or `hidden`."""
    started: float
    finished: float
    error: str


class ShownTask(Struct):
    """A task's status, with its arguments, result, attempts, steps and compensations."""

    id: str
    name: str
    state: str
    priority: int
    attempts: int
    crashes: int
    interruptions: int
    worker: str
    progress: float | None
    progress_message: str
    progress_data: Any
    has_declared_error: bool
    compensations_triggered: bool
    compensates_id: str
    compensates_name: str
    enqueued: float
    due: float
    expires: float
    started: float
    finished: float
    after: list[str]
    """The IDs of the dependencies that haven't succeeded yet."""
    error: str
    error_fields_json: str
    trace: str
    arguments_json: str
    """The arguments as JSON text, so that clients don't round large integers."""
    result_json: str
    history: list[ShownAttempt]
    traceback: str
    steps: list[ShownStep]
    compensations: list[ShownCompensation]
    """In the order in which they were registered. They run in reverse."""


_show_history = table(
    "attempt worker started seconds outcome error",
    attempt=lambda row: row["number"],
    started=_time("started"),
    seconds=_seconds,
)
_show_steps = table(
    "step attempt started seconds result",
    step=lambda row: row["name"],
    started=_time("started"),
    seconds=_seconds,
    result=lambda row: row["error"] or row["result_json"],
)
_show_compensations = table(
    "compensation function id state started seconds error",
    compensation=lambda row: row["name"],
    state=lambda row: row["state"].replace("_", " "),
    started=_time("started"),
    seconds=_seconds,
)


def _show_task(task: Any, given: Arguments) -> Output:
    if task is None:
        return
    fields = {name.removesuffix("_json"): value for name, value in task.items()}
    for name in ("enqueued", "due", "expires", "started", "finished"):
        fields[name] = _time(name)(task)
    fields["progress"] = _progress(task)
    fields["after"] = " ".join(task["after"])
    fields["state"] = _state(task)
    if task["compensates_id"]:
        fields["compensates"] = f"{task['compensates_id']} ({task['compensates_name']})"
    for name in (
        *("progress_message", "progress_data", "history", "traceback", "steps", "compensations"),
        *("compensations_triggered", "compensates_id", "compensates_name", "has_declared_error"),
    ):
        del fields[name]
    yield properties({name: value for name, value in fields.items() if value not in ("", 0)})
    for show_rows, rows in (
        (_show_steps, task["steps"]),
        (_show_history, task["history"]),
        (_show_compensations, task["compensations"][::-1]),  # In the order in which they run.
    ):
        if rows:
            yield ""
            yield from show_rows(rows, given)
    if task["traceback"]:
        yield ""
        # The exception's message may span lines, which mustn't pass for rows of the tables.
        yield from (f"  {line}" for line in task["traceback"].splitlines())


def _handle(node: Node, id: str, name: str) -> "microos.task.TaskHandle[Any]":
    from microos._endpoints.remote import remote

    return node.tasks.get(id, remote(name, returns=Any) if name else None)


@operation(
    "task.show",
    scope=READ,
    http="GET /tasks/{id:path}",
    not_found=lambda task, given: (
        "" if task else f"task {given['id']!r} is unknown, has expired, or is still in an outbox"
    ),
    show=_show_task,
)
async def show(node: Node, id: TaskId, *, name: TaskName = "", timeout: float) -> ShownTask | None:
    """Show a task's state, arguments, result and timeline.

    Args:
        name: The task's function, which is needed only if several services use the ID.

    Example:
        microos task show remind-o-1
    """
    try:
        details = await _handle(node, id, name).details(timeout=timeout)
    except RejectedError as error:
        if error.reason != "unknown_task":
            raise
        return None
    has_result = details.status.state == "succeeded" and not details.status.error
    return project(
        ShownTask,
        details.status,
        expires=details.expires,
        after=details.after,
        error_fields_json=json_text(details.error_fields) if details.error_fields else "",
        trace=details.trace,
        arguments_json=json_text(to_jsonable(details.arguments)),
        result_json=json_text(to_jsonable(details.result)) if has_result else "",
        history=[project(ShownAttempt, each) for each in details.history],
        traceback=details.traceback,
        steps=[
            project(ShownStep, each, result_json=json_text(to_jsonable(each.result)))
            for each in details.steps
        ],
        compensations=[project(ShownCompensation, each) for each in details.compensations],
    )


async def _change(
    node: Node, action: Action, id: str, name: str, timeout: float
) -> "microos.task.TaskStatus":
    """Change a task, and return the status that it had before."""
    from microos.task._client.bulk import STATES_BY_ACTION

    status = await _handle(node, id, name).status(timeout=timeout)
    handle = _handle(node, id, status.name)
    is_changed = False
    if status.state in STATES_BY_ACTION[action]:
        await features_of(node).task_auditor.record(action, status.name, f"task {id}", timeout)
        is_changed = await getattr(handle, action)(timeout=timeout)
    was_already_cancelled = action == "cancel" and status.state == "cancelled"
    if not is_changed and not was_already_cancelled:
        raise ConflictError(f"cannot {action} task {id!r} in the state {status.state!r}")
    return status


@operation(
    "task.cancel",
    scope=WRITE,
    http="POST /tasks/{id:path}/cancel",
    confirm="task {id} will be stopped, or will never run",
    show="{id} cancelled",
)
async def cancel(node: Node, id: TaskId, *, name: TaskName = "", timeout: float) -> Acknowledged:
    """Cancel a task that is waiting or running.

    The command fails if the task has finished. It is recorded in the audit log.

    Args:
        name: The task's function, which is needed only if several services use the ID.

    Example:
        microos task cancel remind-o-1 --yes
    """
    await _change(node, "cancel", id, name, timeout)
    return Acknowledged()


@operation(
    "task.retry", scope=WRITE, http="POST /tasks/{id:path}/retry", show="{id} enqueued again"
)
async def retry(node: Node, id: TaskId, *, name: TaskName = "", timeout: float) -> Acknowledged:
    """Enqueue a failed or cancelled task again.

    The task keeps its ID and arguments, and gets a full set of attempts. The command is recorded in
    the audit log.

    Args:
        name: The task's function, which is needed only if several services use the ID.

    Example:
        microos task retry remind-o-1
    """
    await _change(node, "retry", id, name, timeout)
    return Acknowledged()


class TaskDeleted(Struct):
    notice: str = ""
    """What was given up, if the task was a compensation that hadn't succeeded."""


def _with_notice(summary: str) -> Renderer:
    return lambda result, given: filter(None, [summary.format(**given, **result), result["notice"]])


@operation(
    "task.delete",
    scope=WRITE,
    http="DELETE /tasks/{id:path}",
    confirm="task {id} will be forgotten, and cancelled if it is unfinished; a failed "
    "compensation is given up permanently",
    show=_with_notice("{id} deleted"),
)
async def delete(node: Node, id: TaskId, *, name: TaskName = "", timeout: float) -> TaskDeleted:
    """Delete a task, so that its ID can be used again.

    The command is recorded in the audit log.

    Args:
        name: The task's function, which is needed only if several services use the ID.

    Example:
        microos task delete remind-o-1 --yes
    """
    status = await _change(node, "delete", id, name, timeout)
    if not status.compensates_id or status.state == "succeeded":
        return TaskDeleted()
    return TaskDeleted(
        f"gave up the compensation {status.name} of task {status.compensates_id!r} "
        f"({status.compensates_name}); undo that work by hand"
    )


def _bulk_prompt(given: Arguments) -> str:
    name, function = given["name"], given.get("function")
    owner = f"{function} in {name}" if function else name
    return (
        f"this will {given['action']} all {given['state']} tasks of {owner}, including any "
        "compensations"
    )


@operation(
    "task.bulk",
    scope=WRITE,
    http="POST /task-batches",
    confirm=_bulk_prompt,
    confirm_if=lambda given: given["action"] != "retry",
    show=_with_notice("{count} changed"),
    is_batched=True,
)
async def bulk(
    node: Node,
    action: Annotated[Action, CliSyntax(metavar="ACTION")],
    name: TaskName,
    state: Annotated[State, CliSyntax(metavar="STATE")],
    *,
    function: ImportPath | None = None,
    timeout: float,
) -> TasksChangedInBulk:
    """Cancel, retry or delete all of a function's tasks in one state.

    ACTION is `cancel`, `retry` or `delete`. The command is recorded in the audit log.

    Args:
        function: In a queue of `django.tasks`, change only the tasks with this import path,
            which `microos task list` shows in parentheses.

    Examples:
        microos task bulk retry mailer.send_mail failed
        microos task bulk cancel mailer.send_mail queued --yes
        microos task bulk retry django.site.mail failed --function app.tasks.send
    """
    from microos.task._client.bulk import STATES_BY_ACTION
    from microos.task._client.inspector import ListTasks, SelectTasks
    from microos.task._tasks import change_all

    # A rule that denies changing one task must not be bypassed by changing them all.
    features_of(node).kernel.access.require_scope(f"task.{action}", WRITE)
    if state not in STATES_BY_ACTION[action]:
        raise RejectedError(f"cannot {action} tasks in the state {state!r}")

    # Django's `async def` tasks are stored under a second name, although their queue is the same.
    inspector = features_of(node).task_inspector
    names = [name]
    if function and f"{name}:async" in await inspector.names(None, timeout):
        names.append(f"{name}:async")

    which = f"all {state} tasks of {function}" if function else f"all {state} tasks"
    changed = TasksChangedInBulk()
    with MultiStepChange() as steps:
        for each in names:
            selection = SelectTasks(frozenset([each]), (state,), wrapped=function or "")
            if not (await inspector.read(selection, timeout)).selected:
                continue
            await features_of(node).task_auditor.record(action, each, which, timeout)
            part = await change_all(node.tasks, action, each, state, timeout, function or "")
            changed.count += part.count
            changed.spared += part.spared
            changed.given_up += part.given_up
            if changed.count:
                steps.progress = f"{changed.count} tasks of {name} have been changed"

    if changed.spared:
        changed.notice = f"{changed.spared} spared, because {_WHY_SPARED[action]}"
    elif changed.given_up:
        changed.notice = f"compensations given up: {changed.given_up}; undo that work by hand"
    elif function and not changed.count:
        listing = ListTasks(frozenset(names), (state,), limits.TASKS_LISTED_MAX)
        tasks = (await inspector.read(listing, timeout)).tasks
        if others := ", ".join(sorted({each.import_path or each.name for each in tasks})):
            changed.notice = f"{function} has no {state} tasks here, but these do: {others}"
    return changed


def _next_tick(row: Any) -> str:
    # Without the zone, the reader would take this for a time in the schedule's own time zone.
    is_unknown = row["state"] == "removed" or not row["next_tick"]
    return "" if is_unknown else local_time(row["next_tick"], "%Y-%m-%d %H:%M:%S %Z")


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
    """List the cron schedules and periodic tasks, and when each is due.

    A schedule is `stopped` while its service is down, and `removed` if the service runs without
    it. A Celery scheduler has a row too, which is due when it should next report. Times are
    shown in your local time zone.

    Example:
        microos task schedules
    """
    return (await features_of(node).task_inspector.summarize(timeout)).schedules
