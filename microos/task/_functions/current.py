"""What a task's own code can use: `current_task()` and `RetryLater`.

Threads: any.
"""

from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from numbers import Real
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, overload

from microos._base import limits
from microos._base.python.arguments import require_seconds, require_str
from microos._base.telemetry.log_record import safe_str
from microos._base.values.times import Duration, to_seconds
from microos._kernel.execution.handle import Handle, HandlerDeadline, any_thread
from microos.task._records.progress import encode_progress

if TYPE_CHECKING:
    from microos.task._client.assignments import Assignment


RETRY_DELAY_MAX = 365 * 86400.0


class RetryLater(Exception):
    """Raise this from a task to have it tried again after a delay of your choice.

    The attempt counts toward the task's `attempts`, but only the last one is logged as an error.

    Args:
        delay: How long to wait, in seconds or as a `timedelta`, up to a year.
        message: The reason, which appears as the attempt's error. Empty by default.

    Raises:
        TypeError, ValueError: If `delay` is invalid.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> @mailer.task
        ... async def send_mail(address: str) -> int:
        ...     if microos.current_task().attempt == 1:
        ...         raise microos.task.RetryLater(0.1, "the server asked us to slow down")
        ...     return microos.current_task().attempt
        >>> await (await node.tasks.enqueue(send_mail, "ann@example.com")).result()
        2
    """

    delay: float
    """The delay in seconds."""

    def __init__(self, delay: Duration, message: str = "") -> None:
        seconds = to_seconds(delay)
        require_seconds("delay", seconds)
        if not 0 <= seconds <= RETRY_DELAY_MAX:
            raise ValueError(f"delay must be between 0 and a year, got {delay}")
        super().__init__(message or f"try again in {seconds:g} s")
        self.delay = float(seconds)

    def __reduce__(self) -> tuple[object, ...]:
        # By default, loading a pickle would call `__init__` with the message as the delay.
        return type(self).__new__, (type(self), *self.args), vars(self)


class FunctionCall(NamedTuple):
    function: Callable[..., Any]
    arguments: tuple[Any, ...]
    keywords: dict[str, Any]


class Steps(Protocol):
    """Runs an attempt's steps (`task/_sagas/steps.py`)."""

    def idempotency_key(self, step: str | None) -> str: ...
    def step(self, name: str, call: FunctionCall) -> Any: ...
    def on_failure(self, name: str, call: FunctionCall) -> Any: ...


class RunningAttempt(Protocol):
    """The attempt that the running code belongs to. Its methods are thread-safe."""

    is_blocking: bool
    """Whether the function is a `def` function, which holds a thread or a process."""
    is_strict: bool
    """See `Assignment.is_strict`."""
    was_declined: bool
    has_ended: bool
    """Whether the function has exited or been told to stop, so that no step may start."""
    handler_deadline: HandlerDeadline
    """Lets a step wait for what is shed, even in a thread that lacks the task's context."""

    @property
    def task(self) -> CurrentTask: ...
    @property
    def assignment(self) -> Assignment: ...
    @property
    def is_saga(self) -> bool: ...
    def steps(self) -> Steps: ...
    def set_progress(self, fraction: float, message: str, data: bytes) -> None: ...
    def limit_time(self, seconds: float) -> None: ...
    def checkpoint(self, stage: str, *, unless_revoked: bytes = b"") -> bool: ...
    def note_preparing(self, is_preparing: bool) -> None: ...
    def note_ignored_field(self, problem: str) -> None: ...
    def note_exit(self) -> None: ...
    def note_return(self) -> None: ...
    def note_result(self, data: bytes, error: Exception | None = None) -> None: ...


running_attempt: ContextVar[RunningAttempt | None] = ContextVar("microos_task", default=None)


def is_in_saga() -> bool:
    attempt = running_attempt.get()
    return attempt is not None and attempt.is_saga


class CurrentTask(Handle):
    """The task that the running code belongs to, as returned by `current_task`.

    Don't instantiate this class yourself.

    Example:
        >>> reports = microos.Service("reports")
        >>> @reports.task
        ... async def export() -> str:
        ...     task = microos.current_task()
        ...     task.report_progress(0.5, "writing the file")
        ...     return f"{task.id}, attempt {task.attempt}"
        >>> await (await node.tasks.enqueue(export, id="export-1")).result()
        'export-1, attempt 1'
    """

    id: str
    """The ID of the task, which is the same in every attempt."""
    name: str
    """The name of the task's function, as `service.function`."""
    attempt: int
    """The attempt's number. It starts at 1, and also counts crashed and interrupted attempts."""

    def __init__(self, id: str, name: str, attempt: int, _running: RunningAttempt) -> None:
        self.id = id
        self.name = name
        self.attempt = attempt
        self._running = _running

    def __repr__(self) -> str:
        return f"<CurrentTask {self.name} {self.id}, attempt {self.attempt}>"

    @overload
    def step[**P, R](
        self,
        name: str,
        function: Callable[P, Coroutine[Any, Any, R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def step[**P, R](
        self, name: str, function: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    @any_thread
    def step(
        self, name: str, function: Callable[..., Any], /, *arguments: Any, **keywords: Any
    ) -> Any:
        """Return a function's result, and store it, so that later attempts skip the function.

        Await this in an `async def` task, but not in a `def` task. A `RejectedError` from your code
        or the called handler is stored too, and raised in every attempt. If the step raises
        anything else, or is cancelled before it is stored, the next attempt runs it again.

        Args:
            name: Identifies the step within this task, with up to 128 characters.
            function: Any function, which runs right here, or an RPC handler or stub, which is
                called through the node. Its return annotation is the type of the stored result.
                It never fails over, but `microos.service.in_cluster` can name another cluster.
            arguments: The function's positional arguments, which aren't stored.
            keywords: The function's keyword arguments.

        Raises:
            ValueError: If the name is invalid, or this attempt has already used it.
            TypeError: If the result, or the one that is stored, doesn't fit the return annotation.
            LimitError: If the task has 1,000 steps, if they and its compensations exceed 1 MiB, or
                if `task.quota` is full.
            LeaseLostError: If this attempt has ended, been cancelled or lost its lease.
        """
        return self._running.steps().step(name, FunctionCall(function, arguments, keywords))

    @any_thread
    def on_failure[**P](
        self, name: str, task: Callable[P, Any], /, *arguments: P.args, **keywords: P.kwargs
    ) -> Coroutine[Any, Any, None]:
        """Register a compensation to run if this task fails permanently, expires or is cancelled.

        Register it **before** the step that it undoes, and let it cope with a step that never ran.
        Compensations run one at a time, latest first, once this task's last attempt has ended.

        Await this in an `async def` task, but not in a `def` task. If you cancel the call, the
        compensation may still be registered.

        Args:
            name: Identifies the compensation within this task, with up to 128 characters. If an
                earlier attempt has registered it, that one's function and arguments stay.
            task: A function declared with `Service.task`, a stub from `microos.remote`, or a task
                of `django.tasks`, whose own priority and `run_after` don't apply.
            arguments: The function's positional arguments.
            keywords: The function's keyword arguments.

        Returns:
            None, once the compensation is stored durably.

        Raises:
            UnauthorizedError: If the access policy denies `task.write/NAME`.
            RejectedError: If only another cluster provides the task's service.
            TypeError: If `task` is not a task, or the arguments don't match its signature.
            ValueError, LimitError, LeaseLostError: As for `step`, with at most 100 compensations.
        """
        call = FunctionCall(task, arguments, keywords)
        coroutine: Coroutine[Any, Any, None] = self._running.steps().on_failure(name, call)
        return coroutine

    @any_thread
    def idempotency_key(self, step: str | None = None) -> str:
        """Return 32 hexadecimal digits by which another service can recognize a repeated step.

        The key is the same in every attempt, also after a manual retry. It differs for every other
        step and task, including a later task with the same ID.

        Args:
            step: The step's name. Defaults to the step whose function is running.

        Raises:
            RuntimeError: If there is neither a name nor a running step.
        """
        return self._running.steps().idempotency_key(step)

    @any_thread
    def report_progress(self, fraction: float, message: str = "", *, data: Any = None) -> None:
        """Set the progress that `TaskStatus`, the command line and the console show.

        This method returns immediately, so don't await it. You can call it as often as you like,
        because only the latest value is stored, at most once per second.

        Args:
            fraction: How much of the work is done, from 0 to 1.
            message: What the task is doing. It is cut to 200 characters, and empty by default.
            data: A value such as a dict or a model, of up to 1 KiB as JSON. It becomes
                `TaskStatus.progress_data`, with a model's secrets masked. Defaults to None.

        Raises:
            TypeError, ValueError: If an argument is invalid, or `data` is too large.
        """
        if not isinstance(fraction, Real):
            raise TypeError(f"fraction must be a number, got {fraction!r}")
        if not 0 <= fraction <= 1:
            raise ValueError(f"fraction must be between 0 and 1, got {fraction}")
        require_str("message", message)
        text = safe_str(message)[: limits.TASK_PROGRESS_LENGTH]
        self._running.set_progress(float(fraction), text, encode_progress(data))


def current_task() -> CurrentTask:
    """Return the task that the running code belongs to.

    Raises:
        RuntimeError: If called outside a task, or from a task function that was called directly.
    """
    running = running_attempt.get()
    if running is None:
        raise RuntimeError(
            "there is no current task, because this code wasn't started by `node.tasks.enqueue`"
        )
    return running.task
