"""Checks the options of a new task, and builds the request that enqueues it.

`Tasks` submits a request immediately, whereas an outbox stores it with a transaction. Both get the
same checks here, and the same errors if the queue turns the request down.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from numbers import Real
from types import NoneType
from typing import Any, get_args

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.failures.excerpts import quoted
from microos._base.ordered_set import OrderedSet
from microos._base.python.arguments import require_bool, require_seconds, require_str
from microos._base.security.actors import actor
from microos._base.security.policy import RESERVED_PREFIXES
from microos._base.values.times import Duration, Instant
from microos._endpoints.endpoint import TypedContract
from microos._endpoints.remote import DECLARATION, OptionTypes, remote, take_options
from microos._kernel.execution.portal.proxy import handle_of
from microos.errors import ConflictError, LimitError, MicroosError, RejectedError
from microos.task._client.arguments import check_arguments, contract_of, encode_arguments
from microos.task._client.store import TaskStore
from microos.task._client.submission import GeneratedId, due_time, expiry_time, new_id, room_error
from microos.task._handle import TaskHandle
from microos.task._records.commands import EnqueueTask, TaskVerdicts, Verdict
from microos.task._records.record import TaskReference

DEPENDENCY_BYTES_MAX = 512 * limits.KIB
"""The size of a task's `after`, which must fit into a log entry together with its arguments."""

OPTION_TYPES: OptionTypes = {
    "id": (str,),
    "delay": (Real, *get_args(Duration), NoneType),
    "at": (Real, *get_args(Instant), NoneType),
    "priority": (int,),
    "expires": (Real, *get_args(Duration | Instant), NoneType),
    "after": (Iterable,),
    "replace": (bool,),
    "timeout": (Real, NoneType),
}


def wrapping_stub(name: str, wrapped: str) -> Any:
    """Return a stub for a task that runs many functions (see `EnqueueTask.wrapped`)."""
    stub = remote(name, returns=Any)
    # The end of an import path tells functions apart best.
    getattr(stub, DECLARATION).wrapped = wrapped[-limits.NAME_LENGTH :]
    return stub


def request_template(
    store: TaskStore,
    contract: TypedContract,
    id: str = "",
    delay: Duration | None = None,
    at: Instant | None = None,
    priority: int = 0,
    expires: Duration | Instant | None = None,
    after: Iterable[TaskHandle[Any] | str] = (),
    replace: bool = False,
) -> EnqueueTask:
    """Validate the options of `with_options`, and return a request without arguments."""
    if id != "":  # Any other false value, such as None, is a mistake.
        check_id(id)
    require_bool("replace", replace)
    if replace and not id:
        raise ValueError("`replace` requires the `id` of the task to replace")
    _check_priority(priority)

    clock = store.kernel.runtime.clock
    due = due_time(clock, delay, at)
    is_delayed = due > 0
    expiry = expiry_time(clock, expires)
    dependencies = () if isinstance(after, tuple) and not after else _references_to(after)
    if is_delayed and expiry is not None and expiry <= due:
        raise ValueError("the task would expire before it is due; raise `expires`")

    # Every request for a new task starts here. Cancelling or retrying one supplies no message, so
    # the rules alone decide about those.
    store.kernel.access.protect_celery("task.write", contract.name)
    caller = actor.get()
    return EnqueueTask(
        id=str(id),
        name=contract.name,
        arguments=b"",
        due=due if is_delayed else None,
        has_own_id=bool(id) and not isinstance(id, GeneratedId),
        priority=priority,
        expires=expiry,
        after=dependencies,
        replace=replace,
        region=store.region,
        account="" if caller is None or caller.identity is None else caller.identity.name,
        wrapped=contract.wrapped,
    )


def build_request(
    store: TaskStore, task: object, arguments: tuple[Any, ...], keywords: dict[str, Any]
) -> EnqueueTask:
    """Return the request for the arguments of `Outbox.enqueue`."""
    contract = contract_of(task)
    # The error mustn't suggest `with_options`, which would enqueue outside of the transaction.
    options, assumed_options = take_options(contract, len(arguments), keywords, OPTION_TYPES, "")
    # There is no commit to wait for, but the option mustn't reach the function as an argument.
    if (timeout := options.pop("timeout", None)) is not None:
        require_seconds("timeout", timeout)
    template = request_template(store, contract, **options)
    body = encode_arguments(contract, arguments, keywords, assumed_options)
    (request,) = _complete(store, contract, template, [(template.id, body)])
    return request


def build_requests(
    store: TaskStore, task: object, arguments: Iterable[object], ids: Sequence[str], **options: Any
) -> tuple[int, Iterator[EnqueueTask]]:
    """Encode the arguments of an `enqueue_many`, and return their size and the requests."""
    contract = contract_of(task)
    template = request_template(store, contract, **options)
    if isinstance(ids, str):
        raise TypeError(f"ids must be a list with one ID per task, got {quoted(ids)}")
    ids = list(ids)
    for id in ids:
        check_id(id)

    bodies = []
    for call in arguments:
        if not isinstance(call, tuple):
            raise TypeError(
                f"cannot enqueue {contract.name}: each item of `arguments` must be a tuple, got "
                f"{type(call).__name__}; write `(value,)` for a single argument"
            )
        bodies.append(encode_arguments(contract, call, {}))
    if ids and len(ids) != len(bodies):
        raise ValueError(
            f"cannot enqueue {contract.name}: `ids` must have the same length as `arguments` "
            f"(expected {len(bodies)}, got {len(ids)})"
        )

    own_ids = ids or [""] * len(bodies)
    requests = _complete(store, contract, template, zip(own_ids, bodies, strict=True))
    return sum(map(len, bodies)), requests


def _complete(
    store: TaskStore,
    contract: TypedContract,
    template: EnqueueTask,
    bodies: Iterable[tuple[str, bytes]],
) -> Iterator[EnqueueTask]:
    """Authorize and trace requests, given each one's encoded arguments and its ID, if any."""
    kernel = store.kernel
    if contract.name.startswith(RESERVED_PREFIXES):
        kernel.access.reject(f"task.write/{contract.name}", "it is internal to microos")
    kernel.access.require("task.write", contract.name)
    store.require_own_service(contract.name)
    for own_id, body in bodies:
        check_arguments(contract, body)
        id = own_id or new_id(kernel)
        with kernel.telemetry.recorder.span("publish", contract.name, {"task": id}) as span:
            context = span.encode_event_context()
        yield msgspec.structs.replace(
            template, id=id, has_own_id=bool(own_id), arguments=body, span=context
        )


def enqueue_error(request: EnqueueTask, verdict: Verdict, result: TaskVerdicts) -> MicroosError:
    """Return the error for a request that the state machine has turned down."""
    problem = f"cannot enqueue {request.name}"
    match verdict:
        case "conflict":
            return ConflictError(
                f"{problem}: the ID {request.id!r} belongs to a task with a different function; "
                "the functions of a service share their IDs, so add a prefix",
                reason="exists",
            )
        case "unknown_dependency":
            ids = ", ".join(repr(each.id) for each in request.after[:3])
            if len(request.after) > 3:
                ids += ", …"
            return RejectedError(
                f"{problem}: one of its dependencies ({ids}) doesn't exist, or is an ID that "
                "several other services use; enqueue it first, and pass its handle",
                reason="unknown_task",
            )
        case "too_many_ids":
            return LimitError(
                f"{problem}: `after` has too many IDs to search the other services for; pass the "
                "tasks' handles instead",
                reason="count",
            )
        case "cycle":
            return RejectedError(
                f"{problem}: the dependencies of {request.id!r} form a cycle, or are too many to "
                "rule one out; change `after`, or choose another ID"
            )
        case _:  # Only `NO_ROOM` remains.
            if request.wrapped:
                problem = f"cannot enqueue {request.wrapped}"
            return room_error(problem, request.name, verdict, result.largest, request.wrapped)


def check_call(task: object, arguments: tuple[Any, ...], keywords: Mapping[str, Any]) -> None:
    """Raise the errors that `Tasks.enqueue` would raise for a task's arguments, without a node."""
    contract = contract_of(task)
    rest = dict(keywords)
    _, assumed_options = take_options(contract, len(arguments), rest, OPTION_TYPES, "")
    check_arguments(contract, encode_arguments(contract, arguments, rest, assumed_options))


def check_id(id: str) -> None:
    require_str("id", id)
    if not 0 < len(id) <= limits.TASK_ID_LENGTH or not id.isprintable():
        raise ValueError(
            f"a task ID must have 1 to {limits.TASK_ID_LENGTH} printable characters, "
            f"got {quoted(id)}"
        )


def _check_priority(priority: int) -> None:
    if not isinstance(priority, int) or isinstance(priority, bool):
        raise TypeError(f"priority must be an integer, got {priority!r}")
    if abs(priority) > limits.TASK_PRIORITY_MAX:
        raise ValueError(
            f"priority must be between -{limits.TASK_PRIORITY_MAX} and "
            f"{limits.TASK_PRIORITY_MAX}, got {priority}"
        )


def as_list(after: Iterable[TaskHandle[Any] | str]) -> list[TaskHandle[Any] | str]:
    if isinstance(after, str) or not isinstance(after, Iterable):
        raise TypeError(f"after must be a list of task handles or IDs, got {quoted(after)}")
    return list(after)


def _references_to(after: Iterable[TaskHandle[Any] | str]) -> tuple[TaskReference, ...]:
    references: OrderedSet[TaskReference] = OrderedSet()
    for each in map(handle_of, as_list(after)):
        if isinstance(each, TaskHandle):
            references.add(each._reference)
        elif isinstance(each, str):
            check_id(each)
            references.add(TaskReference(each))
        else:
            raise TypeError(f"after must be a list of task handles or IDs, but contains {each!r}")
    unique = tuple(references)
    if len(unique) > limits.TASK_DEPENDENCIES_MAX or len(encode(unique)) > DEPENDENCY_BYTES_MAX:
        raise LimitError(
            f"a task can have {limits.TASK_DEPENDENCIES_MAX} dependencies, whose IDs and names "
            f"take at most {DEPENDENCY_BYTES_MAX} bytes; group them behind intermediate tasks",
            reason="count",
        )
    return unique
