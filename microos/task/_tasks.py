"""The public API for background tasks: `node.tasks`.

    handle = await node.tasks.enqueue(send_mail, order, delay=3600)

A task is stored first (`_machine.py`). The leader publishes it as an event once it is due
(`_scheduler.py`), and one instance of its service runs it (`_worker.py`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from math import inf
from typing import Any, Generic, ParamSpec, TypeVar, TypeVarTuple, overload

from microos._base import limits
from microos._base.arguments import require_seconds, require_str
from microos._cluster.kernel import Kernel
from microos._endpoints.endpoint import Endpoint, TypedContract
from microos._endpoints.remote import DECLARATION, take_options
from microos._execution.handle import Handle, any_thread, in_caller, in_node
from microos._values import UNTYPED
from microos._values.times import Duration, Instant
from microos.errors import (
    ConflictError,
    LimitError,
    RejectedError,
    RemoteError,
    UncertainError,
)
from microos.event._topic import check_task_name
from microos.router._error_classes import restore
from microos.task._machine import CancelTask, EnqueueTask, RetryTask
from microos.task._record import FINISHED, TaskStatus, decode_error
from microos.task._store import POLL_WAIT, FoundTask, TaskLookup, TaskStore
from microos.task._submission import due_time, new_id, quota_error

P = ParamSpec("P")
R = TypeVar("R")
Arguments = TypeVarTuple("Arguments")

TIMEOUT = 5.0
"""The default timeout for reads and writes, in seconds."""

RESPONSE_GRACE = 1.0
"""Seconds beyond its timeout for which `result` waits for a member to report the task's state."""


OPTION_NAMES = frozenset({"id", "delay", "at", "timeout"})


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

    def __init__(self, kernel: Kernel, store: TaskStore) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._store = store

    # A `ParamSpec` can't be combined with further keywords, so options need overloads of their own.
    @overload
    async def enqueue(
        self, task: Callable[P, Coroutine[Any, Any, R]], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...
    @overload
    async def enqueue(
        self,
        task: Callable[[*Arguments], Coroutine[Any, Any, R]],
        /,
        *arguments: *Arguments,
        id: str = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        timeout: float = ...,
    ) -> TaskHandle[R]: ...
    @overload
    async def enqueue(
        self,
        task: Callable[[*Arguments], R],
        /,
        *arguments: *Arguments,
        id: str = ...,
        delay: Duration | None = ...,
        at: Instant | None = ...,
        timeout: float = ...,
    ) -> TaskHandle[R]: ...
    @overload
    async def enqueue(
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
            arguments: The function's arguments, at most 256 KiB when encoded.
            keywords: The function's keyword arguments. As a shorthand, the options of
                `with_options` (`id`, `delay`, `at` and `timeout`) are accepted here too. A
                parameter with such a name takes precedence, unless you pass it by position. Type
                checkers accept the shorthand only if all arguments are positional.

        Returns:
            A handle for the task's status and result.

        Raises:
            NoQuorumError: If there is no leader, so the task wasn't stored.
            UncertainError: If the task may or may not have been stored. It is safe to retry with
                the ID in `error.facts["id"]`.
            ConflictError: If `id` belongs to a task with a different function.
            LimitError: If the arguments are too large, or `task.quota` is exhausted.
            UnauthorizedError: If the access policy denies `task.write/NAME`.
            RejectedError: With reason `bad_request`, if an argument doesn't match its annotation.
            TypeError: If `task` is not a task, or the arguments don't match its signature.
            ValueError: If `id`, `delay` or `at` is invalid.
        """
        contract = _contract_of(task)
        options, assumed = take_options(contract, len(arguments), keywords, OPTION_NAMES)
        body = contract.encode_call(arguments, keywords, assumed)
        return await self._enqueue_encoded(contract, body, **options)

    @any_thread
    def with_options(
        self,
        *,
        id: str = "",
        delay: Duration | None = None,
        at: Instant | None = None,
        timeout: float = TIMEOUT,
    ) -> TaskEnqueuer:
        """Return a `TaskEnqueuer`, whose `enqueue` method applies these options.

        Args:
            id: An idempotency key of up to 256 characters, unique across all tasks. If a task with
                this ID is waiting, or finished less than `task.result_ttl` ago, you get its handle
                and nothing is enqueued. By default a unique ID is generated.
            delay: How long to hold the task back after enqueuing it, in seconds or as a
                `timedelta`. By default it runs as soon as possible.
            at: When to run the task, as Unix time or an aware `datetime`, instead of `delay`.
            timeout: Seconds to wait for the task to be stored. Defaults to 5.
        """
        enqueue = partial(self._enqueue_encoded, id=id, delay=delay, at=at, timeout=timeout)
        return TaskEnqueuer(enqueue)

    @in_caller
    async def _enqueue_encoded(
        self,
        contract: TypedContract,
        body: bytes,
        id: str = "",
        delay: Duration | None = None,
        at: Instant | None = None,
        timeout: float = TIMEOUT,
    ) -> TaskHandle[Any]:
        if id != "":
            _check_id(id)
        require_seconds("timeout", timeout)
        due = due_time(self._clock, delay, at)
        if len(body) > limits.TASK_VALUE_MAX:
            raise LimitError(
                f"cannot enqueue {contract.name}: the arguments ({len(body)} bytes) exceed the "
                f"limit of {limits.TASK_VALUE_MAX} bytes; store the data and pass its key instead"
            )
        if isinstance(contract, Endpoint):
            # Unlike a call, a task has nobody waiting to hear that its worker rejected it.
            try:
                contract.arguments(body)
            except RejectedError as error:
                # The original would blame the request that this process may be serving.
                raise RejectedError(str(error), reason=error.reason, **error.facts) from None
        return await in_node(self._enqueue(contract, body, id, due, timeout))

    async def _enqueue(
        self, contract: TypedContract, body: bytes, own_id: str, due: float, timeout: float
    ) -> TaskHandle[Any]:
        name, id = contract.name, own_id or new_id(self._kernel)
        self._kernel.access.require("task.write", name)
        with self._kernel.telemetry.recorder.span("publish", name, {"task": id}) as span:
            context = span.encode_event_context()
            operation = EnqueueTask(id, name, body, self._clock.wall(), due, bool(own_id), context)
            try:
                (verdict,) = await self._store.submit([operation], timeout)
            except UncertainError as error:
                raise UncertainError(
                    f"task {name} was sent but not acknowledged within {timeout:g} s, so it may or "
                    f"may not have been enqueued; it is safe to retry with id={id!r}",
                    id=id,
                ) from error
            if verdict == "full":
                raise quota_error(f"cannot enqueue {name}")
            if verdict == "conflict":
                raise ConflictError(
                    f"cannot enqueue {name}: the ID {id!r} belongs to a task with a different "
                    "function; IDs are shared by all tasks, so add a prefix",
                    reason="exists",
                )
        return TaskHandle(self._store, id, contract)

    @overload
    def get(self, id: str, task: Callable[..., Coroutine[Any, Any, R]]) -> TaskHandle[R]: ...
    @overload
    def get(self, id: str, task: Callable[..., R]) -> TaskHandle[R]: ...
    @overload
    def get(self, id: str, task: None = None) -> TaskHandle[Any]: ...
    @any_thread
    def get(self, id: str, task: Callable[..., Any] | None = None) -> TaskHandle[Any]:
        """Return the handle of a task that any node has enqueued, without performing I/O.

        Args:
            id: The `TaskHandle.id` of the task.
            task: The task's function or stub, whose return type the result is decoded as. By
                default the result is untyped, so a model arrives as a dict.

        Raises:
            TypeError, ValueError: If `id` is invalid, or `task` is not a task.
        """
        _check_id(id)
        return TaskHandle(self._store, id, None if task is None else _contract_of(task))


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
        self, enqueue: Callable[[TypedContract, bytes], Awaitable[TaskHandle[Any]]]
    ) -> None:
        self._enqueue = enqueue

    @overload
    async def enqueue(
        self, task: Callable[P, Coroutine[Any, Any, R]], /, *arguments: P.args, **keywords: P.kwargs
    ) -> TaskHandle[R]: ...
    @overload
    async def enqueue(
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
        contract = _contract_of(task)
        return await self._enqueue(contract, contract.encode_call(arguments, keywords))


class TaskHandle(Handle, Generic[R]):
    """A reference to an enqueued task, as returned by `Tasks.enqueue` and `Tasks.get`.

    Don't instantiate this class yourself.

    A handle holds no resources, and dropping it doesn't affect the task. Cancelling `status` or
    `result` has no side effects, whereas a cancelled `cancel` or `retry` may still take effect.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> @mailer.task
        ... async def remind(order_id: str) -> None: ...
        >>> handle = await node.tasks.enqueue(remind, "o-1", id="remind-o-1", delay=3600)
        >>> await node.tasks.get("remind-o-1").cancel()
        True
        >>> (await handle.status()).state
        'cancelled'
    """

    id: str
    """The ID of the task, which `Tasks.get` accepts on any node."""

    def __init__(self, store: TaskStore, id: str, contract: TypedContract | None) -> None:
        self.id = id
        self._store = store
        self._clock = store.kernel.runtime.clock
        self._contract = contract

    def __repr__(self) -> str:
        return f"<TaskHandle {self.id}>"

    async def status(self, *, timeout: float = TIMEOUT) -> TaskStatus:
        """Return the task's current state.

        Args:
            timeout: Seconds to wait for a response. Defaults to 5.

        Raises:
            RejectedError: With reason `unknown_task`, if there is no such task or it has expired.
            UnauthorizedError: If the access policy denies `task.read/NAME`.
            NoQuorumError: If no member responds in time.
        """
        require_seconds("timeout", timeout)
        return (await self._find(None, self._clock.now() + timeout)).status

    @in_caller
    async def result(self, *, timeout: float = inf) -> R:
        """Wait for the task to finish, and return its result or raise its error.

        Args:
            timeout: Seconds to wait. By default there is no limit.

        Raises:
            UncertainError: If the task hasn't finished in time. It isn't cancelled.
            RemoteError: If the function raised an exception on its last attempt.
            RejectedError: If the function raised one, or its signature no longer matches the
                arguments. The reason is `cancelled` for a cancelled task, and `unknown_task` as for
                `status`.
            UnavailableError: If the last attempt timed out, or no member responds in time.
            LimitError: If the task succeeded, but `task.quota` left no room for its result.
            UnauthorizedError: If the access policy denies `task.read/NAME`.
        """
        require_seconds("timeout", timeout)
        found = await in_node(self._wait(timeout))
        state, subject = found.status.state, f"task {self.id!r} ({found.status.name})"
        if state == "cancelled":
            raise RejectedError(f"{subject} was cancelled", reason="cancelled")
        if not found.outcome:
            error = quota_error(f"{subject} {state}, but its outcome wasn't stored")
            raise error if state == "succeeded" else RemoteError(str(error))
        if state == "failed":
            failure = restore(decode_error(found.outcome))
            raise failure from failure.__cause__
        result: R = (self._contract or UNTYPED).decode(found.outcome)
        return result

    async def cancel(self, *, timeout: float = TIMEOUT) -> bool:
        """Cancel the task if it is waiting for its time, for a worker or for another attempt.

        Args:
            timeout: Seconds to wait for the cancellation to be committed. Defaults to 5.

        Returns:
            True if the task is now cancelled, and False if it is running or has finished.

        Raises:
            UnauthorizedError: If the access policy denies `task.write/NAME`.
            NoQuorumError, UncertainError: As for `Tasks.enqueue`. It is safe to call this again.
            RejectedError: As for `status`, if the handle came from `Tasks.get`.
        """
        operation = CancelTask(self.id, await self._writable_name(timeout), self._clock.wall())
        return "done" in await self._store.submit([operation], timeout)

    async def retry(self, *, timeout: float = TIMEOUT) -> bool:
        """Enqueue a failed task again, with the same ID and arguments and a full set of attempts.

        Args:
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Returns:
            False if there was nothing to do, because the task hasn't failed.

        Raises:
            UnauthorizedError, NoQuorumError, UncertainError, RejectedError: As for `cancel`.
        """
        operation = RetryTask(self.id, await self._writable_name(timeout))
        return "done" in await self._store.submit([operation], timeout)

    async def _writable_name(self, timeout: float) -> str:
        require_seconds("timeout", timeout)
        name = (self._contract or await self.status(timeout=timeout)).name
        self._store.kernel.access.require("task.write", name)
        return name

    async def _wait(self, timeout: float) -> FoundTask:
        deadline = self._clock.now() + timeout
        while True:
            wait = min(max(0.0, deadline - self._clock.now()), POLL_WAIT)
            found = await self._find(wait, deadline + RESPONSE_GRACE)
            status = found.status
            if status.state in FINISHED:
                return found
            if self._clock.now() >= deadline:
                raise UncertainError(
                    f"task {self.id!r} ({status.name}) is still {status.state} after {timeout:g} s"
                    + (f": {status.error}" if status.error else "; wait for its result again"),
                    state=status.state,
                )

    async def _find(self, wait: float | None, deadline: float) -> FoundTask:
        found = await self._store.find(TaskLookup(self.id, wait), deadline)
        if found is None:
            raise RejectedError(
                f"there is no task with the ID {self.id!r}; it was never enqueued, or it has "
                "finished and expired (see the `task.result_ttl` and `task.quota` settings)",
                reason="unknown_task",
            )
        return found


def _contract_of(task: object) -> TypedContract:
    contract = getattr(task, DECLARATION, None)
    is_handler = isinstance(contract, Endpoint) and contract.handler is task
    if (
        not isinstance(contract, TypedContract)
        or contract.yields
        or (is_handler and not getattr(contract, "is_task", False))
    ):
        raise TypeError(
            f"{getattr(task, '__qualname__', task)!r} is not a task; decorate the function with "
            '@service.task, or pass microos.remote("service.function", returns=...)'
        )
    check_task_name(contract.name)
    return contract


def _check_id(id: str) -> None:
    require_str("id", id)
    if not 0 < len(id) <= limits.TASK_ID_LENGTH or not id.isprintable():
        raise ValueError(
            f"a task ID must have 1 to {limits.TASK_ID_LENGTH} printable characters, got {id!r}"
        )
