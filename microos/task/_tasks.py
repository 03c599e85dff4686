"""The public API for background tasks: `node.tasks`.

    handle = await node.tasks.enqueue(send_mail, order, delay=3600)

A task is stored in the Raft log, whose state machine assigns it to a worker with free capacity
(`_queue/state_machine.py`). That worker runs it and reports its outcome (`_workers/worker.py`).
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import partial
from numbers import Real
from types import NoneType
from typing import (
    Any,
    cast,
    get_args,
    overload,
)

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.failures.exceptions import MultiStepChange
from microos._base.failures.excerpts import quoted
from microos._base.ordered_set import OrderedSet
from microos._base.python.arguments import require_bool, require_count, require_seconds, require_str
from microos._base.security.actors import actor
from microos._base.security.policy import RESERVED_PREFIXES
from microos._base.values.times import Duration, Instant
from microos._endpoints.endpoint import TypedContract
from microos._endpoints.remote import (
    DECLARATION,
    OptionTypes,
    remote,
    take_options,
)
from microos._kernel.execution.handle import (
    Handle,
    any_thread,
    checkpoint,
    current_front_end,
    in_caller,
    in_node,
)
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.writes.batches import in_batches
from microos.errors import (
    ConflictError,
    LimitError,
    MicroosError,
    RejectedError,
    UncertainError,
)
from microos.task._celery.revoker import TaskRevoker
from microos.task._celery.survey import TaskSurveyor
from microos.task._client.arguments import check_arguments, contract_of, encode_arguments
from microos.task._client.inspector import ListTasks, SelectTasks, TaskInspector, TaskReading
from microos.task._client.results import TaskResults
from microos.task._client.store import TaskStore
from microos.task._client.submission import (
    GeneratedId,
    due_time,
    expiry_time,
    new_id,
    quota_error,
    room_error,
)
from microos.task._handle import TIMEOUT, TaskHandle
from microos.task._records.commands import (
    ACCEPTED,
    ChangeTask,
    EnqueueTask,
    TaskAction,
    TaskVerdicts,
    Verdict,
)
from microos.task._records.record import (
    FINISHED,
    TaskReference,
    TaskState,
    TaskStatus,
    check_task_name,
)
from microos.task._records.summary import TasksChangedInBulk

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

STATES: tuple[TaskState, ...] = get_args(TaskState)

STATES_BY_ACTION: dict[TaskAction, tuple[TaskState, ...]] = {
    "cancel": tuple(state for state in STATES if state not in FINISHED),
    "retry": ("failed", "cancelled"),
    "delete": STATES,
}
"""The states in which each action has an effect."""

_Call = tuple[tuple[Any, ...], Mapping[str, Any], tuple[str, ...]]
"""A task's positional and keyword arguments, and the keywords that were taken for options."""


class Tasks(Handle):
    """The cluster's background tasks, available as `node.tasks`.

    Declare a task with `Service.task`, and `enqueue` it from any node. Don't instantiate this class
    yourself.

    Example:
        >>> reports = microos.Service("reports")
        >>> @reports.task
        ... async def total(prices: list[int]) -> int:
        ...     return sum(prices)
        >>> handle = await node.tasks.enqueue(total, [500, 495])
        >>> await handle.result()
        995
    """

    def __init__(self, store: TaskStore, results: TaskResults, inspector: TaskInspector) -> None:
        self._kernel = store.kernel
        self._clock = store.kernel.runtime.clock
        self._store = store
        self._results = results
        self._inspector = inspector
        self._surveyor = TaskSurveyor(store, inspector)
        self._revoker = TaskRevoker(store)

    # A `ParamSpec` can't be combined with further keywords, so options need overloads of their own.
    @overload
    async def enqueue[**P, R](
        self, task: Callable[P, Coroutine[Any, Any, R]], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...
    @overload
    async def enqueue[*Arguments, R](
        self,
        task: Callable[[*Arguments], Coroutine[Any, Any, R]],
        /,
        *arguments: *Arguments,
        id: str = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        priority: int = ...,
        expires: Duration | Instant | None = ...,
        after: Iterable[TaskHandle[Any] | str] = ...,
        replace: bool = ...,
        timeout: float | None = ...,
    ) -> TaskHandle[R]: ...
    @overload
    async def enqueue[*Arguments, R](
        self,
        task: Callable[[*Arguments], R],
        /,
        *arguments: *Arguments,
        id: str = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        priority: int = ...,
        expires: Duration | Instant | None = ...,
        after: Iterable[TaskHandle[Any] | str] = ...,
        replace: bool = ...,
        timeout: float | None = ...,
    ) -> TaskHandle[R]: ...
    @overload
    async def enqueue[**P, R](
        self, task: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...
    @in_caller  # type: ignore[misc]  # mypy can't match `*Arguments` against `Any`.
    async def enqueue(
        self, task: Callable[..., Any], /, *arguments: Any, **keywords: Any
    ) -> TaskHandle[Any]:
        """Store a task durably, so that an instance of its service runs it at least once.

        No worker needs to be running yet. Concurrent calls share one write to the Raft log. If you
        cancel the call, the task may still be enqueued.

        Args:
            task: A function declared with `Service.task`, or a stub from `microos.remote`.
            arguments: The function's arguments, at most 1 MiB when encoded.
            keywords: The function's keyword arguments. As a shorthand, the options of
                `with_options` (`id`, `delay`, `at`, `priority`, `expires`, `after`, `replace` and
                `timeout`) are accepted here too. A keyword that could be either an option or an
                argument is a `TypeError`. Type checkers accept the shorthand only if all arguments
                are positional.

        Returns:
            A handle for the task's status and result. Its `created` is False if the ID was taken.

        Raises:
            NoQuorumError: If there is no leader, so the task wasn't stored.
            OverloadedError: If too many writes are ahead of the task, so it wasn't stored.
            NoMemberError: If this is a script that has joined no cluster, where nothing would ever
                run the task.
            UncertainError: If the task may or may not have been stored. It is safe to retry with
                the ID in `error.facts["id"]`.
            ConflictError: If `id` belongs to another function of the same service.
            LimitError: If the arguments are too large. With reason `quota`, if the function's
                backlog or its failed tasks have filled their room, or `id` can't be remembered.
            UnauthorizedError: If the access policy denies `task.write/NAME`.
            RejectedError: With reason `bad_request`, if an argument doesn't match its annotation
                or `after` would form a cycle, with `unknown_task` if a dependency is unknown, and
                with `unknown_endpoint` if only another cluster provides the service.
            TypeError: If `task` is not a task, or the arguments don't match its signature.
            ValueError: If an option is invalid.
        """
        contract = contract_of(task)
        options, assumed_options = take_options(
            contract, len(arguments), keywords, OPTION_TYPES, "enqueue"
        )
        return await self._enqueue_with(contract, (arguments, keywords, assumed_options), **options)

    @in_caller
    async def enqueue_many[*Arguments](
        self,
        task: Callable[[*Arguments], Any],
        arguments: Iterable[tuple[*Arguments]],
        *,
        ids: Sequence[str] = (),
        delay: Duration | None = None,
        at: Instant | None = None,
        priority: int = 0,
        expires: Duration | Instant | None = None,
        after: Iterable[TaskHandle[Any] | str] = (),
        timeout: float = TIMEOUT,
    ) -> list[str]:
        """Store several tasks of one function, with one commit for up to 1,024 of them.

        All arguments are checked first, but the tasks aren't stored atomically. If you cancel the
        call, some of them may still be enqueued.

        Args:
            task: A function declared with `Service.task`, or a stub from `microos.remote`.
            arguments: One tuple of positional arguments per task.
            ids: One idempotency key per task. By default unique IDs are generated.
            delay: How long to hold the tasks back, as for `with_options`.
            at: When to run the tasks, as for `with_options`.
            priority: The priority of all tasks, as for `with_options`.
            expires: When to cancel those that are still waiting, as for `with_options`.
            after: The tasks that must succeed first, as for `with_options`.
            timeout: Seconds to wait for each commit, including those of the large writes that are
                ahead of this one. Defaults to 5.

        Returns:
            The IDs of the tasks, in the order of `arguments`. `get` turns one into a handle.

        Raises:
            UncertainError: If only some tasks were stored, or the outcome is unknown.
                `error.facts["stored"]` is the number that definitely were, and `"remaining"` lists
                the indexes of the others. It is safe to retry with `ids=error.facts["ids"]`.
            ValueError: If `ids` doesn't have one item per task, or an option is invalid.
            NoQuorumError, NoMemberError, OverloadedError, RejectedError, TypeError: As for
                `enqueue`, if no task was stored.
        """
        require_seconds("timeout", timeout)
        contract = contract_of(task)
        self._store.require_cluster(contract.name)
        size, requests = build_requests(
            self._store,
            task,
            arguments,
            ids,
            delay=delay,
            at=at,
            priority=priority,
            expires=expires,
            after=after,
        )
        try:
            with self._kernel.log_writes.turn(None, None, timeout) as turn:
                await turn.wait(size)
                all_ids = await self._enqueue_in_batches(contract, requests, timeout)
        finally:
            del requests  # A rejection's traceback leads here.

        if self._store.after_enqueue is not None:  # Django's tests wait for the tasks here.
            for id in all_ids:
                await in_node(self._store.after_enqueue(self.get(id, task)))
        return all_ids

    @in_caller
    async def _enqueue_in_batches(
        self, contract: TypedContract, requests: Iterable[EnqueueTask], timeout: float
    ) -> list[str]:
        batches = []
        for batch in in_batches(requests, lambda request: (encode(request),)):
            batches.append(batch)
            await checkpoint()  # Checking many requests mustn't block the event loop.
        all_ids = [request.id for batch in batches for request in batch]

        verdicts: list[Verdict] = []
        try:
            for batch in batches:
                result = await self._store.enqueue(batch, timeout)
                verdicts += result.verdicts
                for request, verdict in zip(batch, result.verdicts, strict=True):
                    if verdict not in ACCEPTED:
                        raise enqueue_error(request, verdict, result)
        except MicroosError as error:
            stored = {index for index, verdict in enumerate(verdicts) if verdict in ACCEPTED}
            # Any error but `UncertainError` tells the caller that no task was stored.
            if not stored and not isinstance(error, UncertainError):
                raise
            raise UncertainError(
                f"only {len(stored)} of {len(all_ids)} tasks of {contract.name} were acknowledged: "
                f'{error}; it is safe to retry with ids=error.facts["ids"]',
                stored=len(stored),
                remaining=[index for index in range(len(all_ids)) if index not in stored],
                ids=all_ids,
            ) from error
        return all_ids

    @any_thread
    def with_options(
        self,
        *,
        id: str = "",
        delay: Duration | None = None,
        at: Instant | None = None,
        priority: int = 0,
        expires: Duration | Instant | None = None,
        after: Iterable[TaskHandle[Any] | str] = (),
        replace: bool = False,
        timeout: float | None = None,
    ) -> TaskEnqueuer:
        """Return a `TaskEnqueuer`, whose `enqueue` method applies these options.

        Args:
            id: An idempotency key of up to 256 characters, unique within the function's service. If
                a task with this ID is unfinished, or has succeeded or failed less than
                `task.result_ttl` ago, you get its handle and nothing is enqueued, whatever the
                arguments. An older failed task stays, with `#` and a number added to its ID. By
                default a unique ID is generated.
            delay: How long to hold the task back after enqueuing it, in seconds or as a
                `timedelta`. By default it runs as soon as possible.
            at: When to run the task, as Unix time or an aware `datetime`, instead of `delay`.
            priority: From -100 to 100. Among the queued tasks of one function, those with a higher
                priority start first. Defaults to 0.
            expires: When to cancel the task if it is still waiting for an attempt: in seconds from
                now, as a `timedelta` or as an aware `datetime`. By default it waits indefinitely.
            after: The handles or IDs of up to 10,000 tasks that must succeed first. If one of them
                fails or is cancelled, this task fails without running. There are none by default.
            replace: Whether to replace the arguments and options of a task with the same `id` that
                is still waiting, and has stored no step or compensation. Defaults to False.
            timeout: Seconds to wait for the task to be stored. By default, one with more than 4 KiB
                of arguments waits for as long as earlier ones are being stored, and then gets 5
                seconds.
        """
        enqueue = partial(
            self._enqueue_with,
            id=id,
            delay=delay,
            at=at,
            priority=priority,
            expires=expires,
            # An iterator would be used up by the first task.
            after=_as_list(after),
            replace=replace,
            timeout=timeout,
        )
        return TaskEnqueuer(enqueue)

    @in_caller
    async def _enqueue_with(
        self,
        contract: TypedContract,
        call: _Call | bytes,
        id: str = "",
        delay: Duration | None = None,
        at: Instant | None = None,
        priority: int = 0,
        expires: Duration | Instant | None = None,
        after: Iterable[TaskHandle[Any] | str] = (),
        replace: bool = False,
        timeout: float | None = None,
    ) -> TaskHandle[Any]:
        """Validate the options of `with_options`, and enqueue a task once it is its turn."""
        if timeout is not None:
            require_seconds("timeout", timeout)
        template = _template(
            self._store, contract, id, delay, at, priority, expires, after, replace
        )

        keys = (id,) if id else ()
        body = call if isinstance(call, bytes) else encode_arguments(contract, *call)
        check_arguments(contract, body)
        try:
            with self._kernel.log_writes.turn("enqueues", timeout, TIMEOUT, keys) as turn:
                handle = await turn.write(len(body), self._enqueue, contract, template, body)
        finally:
            del body  # A rejection's traceback leads here.
        if self._store.after_enqueue is not None:  # Django's tests wait for the task here.
            await in_node(self._store.after_enqueue(handle))

        # Give the handle the caller's kind of API, such as asyncio or blocking.
        front_end = current_front_end.get()
        if front_end is None:
            return handle
        return cast(TaskHandle[Any], front_end.wrap(handle))

    @in_caller
    async def _enqueue(
        self, contract: TypedContract, request: EnqueueTask, body: bytes, timeout: float
    ) -> TaskHandle[Any]:
        """Give a request its arguments, ID and trace context, commit it, and return its handle."""
        name = contract.name
        # The ID is chosen here rather than by the state machine, so that the caller can learn it
        # even if the response is lost.
        id = request.id or new_id(self._kernel)
        self._kernel.access.require("task.write", name)
        self._store.require_cluster(name)
        self._store.require_own_service(name)

        with self._kernel.telemetry.recorder.span("publish", name, {"task": id}) as span:
            operation = msgspec.structs.replace(
                request, id=id, arguments=body, span=span.encode_event_context()
            )
            try:
                result = await self._store.enqueue([operation], timeout)
            except UncertainError as error:
                raise UncertainError(
                    f"task {name} was sent but not acknowledged within {timeout:g} s, so it may or "
                    f"may not have been enqueued; it is safe to retry with id={id!r}",
                    id=id,
                ) from error
            verdict = result.verdicts[0]
            # An ignored request is no error. Its ID was taken, and the handle is that task's.
            if verdict not in ACCEPTED:
                raise enqueue_error(operation, verdict, result)

        handle = TaskHandle[Any](self._store, self._results, id, contract)
        handle.created = verdict == "done"
        # If the task's record is gone by the time of `result`, that must not claim it never ran.
        handle._is_known = True
        handle._has_been_queued = True
        # With a generated ID, the handle means this very task, not a later one that reuses the ID.
        handle._is_original = not request.has_own_id
        return handle

    @overload
    def get[R](self, id: str, task: Callable[..., Coroutine[Any, Any, R]]) -> TaskHandle[R]: ...
    @overload
    def get[R](self, id: str, task: Callable[..., R]) -> TaskHandle[R]: ...
    @overload
    def get(self, id: str, task: None = None) -> TaskHandle[Any]: ...
    @any_thread
    def get(self, id: str, task: Callable[..., Any] | None = None) -> TaskHandle[Any]:
        """Return the handle of a task that any node has enqueued, without performing I/O.

        Args:
            id: The `TaskHandle.id` of the task.
            task: The task's function or stub, whose return type the result is decoded as. By
                default the result is untyped, so a model arrives as a dict, and the handle raises
                `ConflictError` if several services use the ID.

        Raises:
            TypeError, ValueError: If `id` is invalid, or `task` is not a task.
        """
        _check_id(id)
        contract = None if task is None else contract_of(task)
        return TaskHandle(self._store, self._results, id, contract)

    async def search(
        self,
        task: Callable[..., Any] | str | None = None,
        *,
        state: TaskState | None = None,
        limit: int = 50,
        timeout: float = TIMEOUT,
    ) -> list[TaskStatus]:
        """Return the status of the most recently enqueued tasks, newest first.

        Errors are cut to 200 characters. Cancelling the call has no side effects.

        Args:
            task: A function, a stub or a name such as `"mailer.send_mail"`. By default, the result
                covers every function whose tasks the caller may read.
            state: Only list tasks in this state. By default, all are listed.
            limit: The maximum number of tasks, up to 500. Defaults to 50.
            timeout: Seconds to wait for a response. Defaults to 5.

        Raises:
            UnauthorizedError: If the access policy denies `task.read/NAME`.
            NoQuorumError: If no member responds in time.
            TypeError, ValueError: If an argument is invalid.
        """
        require_seconds("timeout", timeout)
        require_count("limit", limit)
        if not 1 <= limit <= limits.TASKS_LISTED_MAX:
            raise ValueError(f"limit must be between 1 and {limits.TASKS_LISTED_MAX}, got {limit}")
        states = _states_among(STATES, state)
        names = await self._inspector.names(_name_of(task), timeout)
        return (await self._inspector.read(ListTasks(names, states, limit), timeout)).tasks

    async def cancel_all(
        self,
        task: Callable[..., Any] | str,
        *,
        state: TaskState | None = None,
        timeout: float = TIMEOUT,
    ) -> int:
        """Cancel a function's unfinished tasks, and return how many there were.

        Tasks that are enqueued in the meantime are spared, as are those for which the handle's
        method would raise `ConflictError`. A call that is cancelled or fails may
        have changed some of the tasks, and is safe to repeat.

        Args:
            task: A function, a stub or a name such as `"mailer.send_mail"`.
            state: Only cancel tasks in this state. By default, running ones are cancelled too.
            timeout: Seconds to wait for each batch of about a thousand tasks. Defaults to 5.

        Raises:
            UnauthorizedError: If the access policy denies `task.read/NAME` or `task.write/NAME`.
            NoQuorumError: If there is no leader, so nothing was changed.
            UncertainError: If only some of the tasks may have been changed.
            TypeError, ValueError: If an argument is invalid.
        """
        return (await self._change_all("cancel", task, state, timeout)).count

    async def retry_all(
        self,
        task: Callable[..., Any] | str,
        *,
        state: TaskState = "failed",
        timeout: float = TIMEOUT,
    ) -> int:
        """Enqueue a function's failed tasks again, and return how many there were.

        Cancellation is as for `cancel_all`.

        Args:
            task: A function, a stub or a name such as `"mailer.send_mail"`.
            state: `"failed"`, which is the default, or `"cancelled"`.
            timeout: Seconds to wait for each batch of about a thousand tasks. Defaults to 5.

        Raises:
            LimitError: If the function's share of `task.quota` has no room for the first task.
            UnauthorizedError, NoQuorumError, UncertainError: As for `cancel_all`.
            TypeError, ValueError: If an argument is invalid.
        """
        return (await self._change_all("retry", task, state, timeout)).count

    async def delete_all(
        self, task: Callable[..., Any] | str, *, state: TaskState, timeout: float = TIMEOUT
    ) -> int:
        """Delete a function's tasks in one state, like `TaskHandle.delete`; return their number.

        Cancellation is as for `cancel_all`.

        Args:
            task: A function, a stub or a name such as `"mailer.send_mail"`.
            state: The state of the tasks to delete.
            timeout: Seconds to wait for each batch of about a thousand tasks. Defaults to 5.

        Raises:
            UnauthorizedError, NoQuorumError, UncertainError: As for `cancel_all`.
            TypeError, ValueError: If an argument is invalid.
        """
        require_str("state", state)
        return (await self._change_all("delete", task, state, timeout)).count

    async def _change_all(
        self,
        action: TaskAction,
        task: Callable[..., Any] | str,
        state: TaskState | None,
        timeout: float,
        wrapped: str = "",
    ) -> TasksChangedInBulk:
        """Apply an action to a function's tasks, page by page."""
        require_seconds("timeout", timeout)
        name = _name_of(task)
        if name is None:
            raise TypeError(f"cannot {action} tasks without a function; pass it or its name")
        self._kernel.access.require("task.write", name)

        states = _states_among(STATES_BY_ACTION[action], state)
        request = SelectTasks(frozenset([name]), states, wrapped=wrapped)
        changed = TasksChangedInBulk()
        # Once there is progress, an error must no longer claim that the call had no effect.
        with MultiStepChange() as steps:
            while True:
                page = await self._inspector.read(request, timeout)
                if not page.selected:
                    break

                # Passing `state` spares a task that has left that state since it was selected.
                operations = [ChangeTask(each.id, name, action, state) for each in page.selected]
                owed = {each.id for each in page.selected if each.is_failed_compensation}
                for batch in in_batches(operations, lambda operation: (encode(operation),)):
                    result = await self._store.submit(batch, timeout)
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


class TaskEnqueuer(Handle):
    """Enqueues tasks with a fixed set of options, such as a delay.

    Don't instantiate this class; use `Tasks.with_options`.

    Example:
        >>> orders = microos.Service("orders")
        >>> @orders.task
        ... async def archive(id: int) -> int:
        ...     return id
        >>> handle = await node.tasks.with_options(id="archive-7").enqueue(archive, id=7)
        >>> handle.id, await handle.result()
        ('archive-7', 7)
    """

    def __init__(
        self, enqueue: Callable[[TypedContract, _Call], Awaitable[TaskHandle[Any]]]
    ) -> None:
        self._enqueue = enqueue

    @overload
    async def enqueue[**P, R](
        self, task: Callable[P, Coroutine[Any, Any, R]], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...
    @overload
    async def enqueue[**P, R](
        self, task: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...
    @in_caller
    async def enqueue(
        self, task: Callable[..., Any], /, *arguments: Any, **keywords: Any
    ) -> TaskHandle[Any]:
        """Return the handle of a new task. Errors and cancellation are as for `Tasks.enqueue`.

        Args:
            task: A function declared with `Service.task`, or a stub from `microos.remote`.
            arguments: The function's positional arguments.
            keywords: The function's keyword arguments. None of them is treated as an option.
        """
        return await self._enqueue(contract_of(task), (arguments, keywords, ()))


async def enqueue_json(
    tasks: Tasks, name: str, arguments: list[Any] | dict[str, Any], **options: Any
) -> TaskHandle[Any]:
    """Enqueue a task whose arguments stay JSON, because only its worker knows their types."""
    sent = {"p": arguments} if isinstance(arguments, list) else {"p": [], "k": arguments}
    contract = contract_of(remote(name, returns=Any))
    return await tasks._enqueue_with(contract, msgspec.json.encode(sent), **options)


async def change_all(
    tasks: Tasks, action: TaskAction, name: str, state: TaskState, timeout: float, wrapped: str
) -> TasksChangedInBulk:
    """Like `Tasks.cancel_all` and its siblings, but also count what was spared or given up.

    Args:
        wrapped: Unless it is empty, only the tasks with this `EnqueueTask.wrapped` are changed.
    """
    return await tasks._change_all(action, name, state, timeout, wrapped)


def wrapping_stub(name: str, wrapped: str) -> Any:
    """Return a stub for a task that runs many functions (see `EnqueueTask.wrapped`)."""
    stub = remote(name, returns=Any)
    # The end of an import path tells functions apart best.
    getattr(stub, DECLARATION).wrapped = wrapped[-limits.NAME_LENGTH :]
    return stub


def _template(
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
        _check_id(id)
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
    template = _template(store, contract, **options)
    body = encode_arguments(contract, arguments, keywords, assumed_options)
    (request,) = _complete(store, contract, template, [(template.id, body)])
    return request


def build_requests(
    store: TaskStore, task: object, arguments: Iterable[object], ids: Sequence[str], **options: Any
) -> tuple[int, Iterator[EnqueueTask]]:
    """Encode the arguments of an `enqueue_many`, and return their size and the requests."""
    contract = contract_of(task)
    template = _template(store, contract, **options)
    if isinstance(ids, str):
        raise TypeError(f"ids must be a list with one ID per task, got {quoted(ids)}")
    ids = list(ids)
    for id in ids:
        _check_id(id)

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


def _next_page_request(request: SelectTasks, page: TaskReading) -> SelectTasks:
    """Return the request for the tasks that follow a page, which must not be empty."""
    # Stop at the last task that existed when the first page was read. A retried task moves to the
    # end, so one that keeps failing would otherwise come up forever.
    return msgspec.structs.replace(request, after=page.selected[-1].serial, until=page.last_serial)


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


def _check_priority(priority: int) -> None:
    if not isinstance(priority, int) or isinstance(priority, bool):
        raise TypeError(f"priority must be an integer, got {priority!r}")
    if abs(priority) > limits.TASK_PRIORITY_MAX:
        raise ValueError(
            f"priority must be between -{limits.TASK_PRIORITY_MAX} and "
            f"{limits.TASK_PRIORITY_MAX}, got {priority}"
        )


def _as_list(after: Iterable[TaskHandle[Any] | str]) -> list[TaskHandle[Any] | str]:
    if isinstance(after, str) or not isinstance(after, Iterable):
        raise TypeError(f"after must be a list of task handles or IDs, got {quoted(after)}")
    return list(after)


def _references_to(after: Iterable[TaskHandle[Any] | str]) -> tuple[TaskReference, ...]:
    references: OrderedSet[TaskReference] = OrderedSet()
    for each in map(handle_of, _as_list(after)):
        if isinstance(each, TaskHandle):
            references.add(each._reference)
        elif isinstance(each, str):
            _check_id(each)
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


def _states_among(states: tuple[TaskState, ...], chosen: TaskState | None) -> tuple[TaskState, ...]:
    if chosen is None:
        return states
    if chosen not in states:
        raise ValueError(f"state must be one of {', '.join(states)}, got {quoted(chosen)}")
    return (chosen,)


def _name_of(task: Callable[..., Any] | str | None) -> str | None:
    if task is None:
        return None
    if not isinstance(task, str):
        return contract_of(task).name
    check_task_name(task)
    if "." not in task or len(task) > limits.ENDPOINT_LENGTH:
        raise ValueError(f"expected a task name of the form service.function, got {quoted(task)}")
    return task


def _check_id(id: str) -> None:
    require_str("id", id)
    if not 0 < len(id) <= limits.TASK_ID_LENGTH or not id.isprintable():
        raise ValueError(
            f"a task ID must have 1 to {limits.TASK_ID_LENGTH} printable characters, "
            f"got {quoted(id)}"
        )
