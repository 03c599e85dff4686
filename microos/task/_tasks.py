"""The public API for background tasks: `node.tasks`.

    handle = await node.tasks.enqueue(send_mail, order, delay=3600)

A task is stored in the Raft log, whose state machine assigns it to a worker with free capacity
(`_queue/state_machine.py`). That worker runs it and reports its outcome (`_workers/worker.py`).
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, cast, overload

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.python.arguments import require_count, require_seconds, require_str
from microos._base.values.times import Duration, Instant
from microos._endpoints.endpoint import TypedContract
from microos._endpoints.remote import remote, take_options
from microos._kernel.execution.handle import (
    Handle,
    any_thread,
    checkpoint,
    current_front_end,
    in_caller,
    in_node,
)
from microos._kernel.writes.batches import in_batches
from microos.errors import MicroosError, UncertainError
from microos.task._celery.revoker import TaskRevoker
from microos.task._celery.survey import TaskSurveyor
from microos.task._client.arguments import check_arguments, contract_of, encode_arguments, name_of
from microos.task._client.bulk import STATES, change_in_bulk, states_among
from microos.task._client.inspector import ListTasks, TaskInspector
from microos.task._client.results import TaskResults
from microos.task._client.store import TaskStore
from microos.task._client.submission import new_id
from microos.task._handle import TIMEOUT, TaskHandle
from microos.task._records.commands import ACCEPTED, EnqueueTask, TaskAction, Verdict
from microos.task._records.record import TaskState, TaskStatus
from microos.task._records.summary import TasksChangedInBulk
from microos.task._requests import (
    OPTION_TYPES,
    as_list,
    build_requests,
    check_id,
    enqueue_error,
    request_template,
)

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
            after=as_list(after),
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
        template = request_template(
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
        check_id(id)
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
        states = states_among(STATES, state)
        names = await self._inspector.names(name_of(task), timeout)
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
        changed = await change_in_bulk(self._store, self._inspector, "cancel", task, state, timeout)
        return changed.count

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
        changed = await change_in_bulk(self._store, self._inspector, "retry", task, state, timeout)
        return changed.count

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
        changed = await change_in_bulk(self._store, self._inspector, "delete", task, state, timeout)
        return changed.count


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
    return await change_in_bulk(
        tasks._store, tasks._inspector, action, name, state, timeout, wrapped
    )
