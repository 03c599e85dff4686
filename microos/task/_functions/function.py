"""A task function, with the options that `Service.task` has validated.

Threads: any.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import wraps
from hashlib import sha256
from numbers import Real
from typing import Any, Literal, NamedTuple, TypedDict

from microos._base import limits
from microos._base.failures.exceptions import is_microos_module, release_frames
from microos._base.python.arguments import require_count, require_seconds
from microos._base.timing.backoff import Backoff
from microos._base.values.secrets import add_marker
from microos._base.values.times import is_datetime_type
from microos._endpoints.endpoint import Endpoint
from microos._endpoints.types import is_async, require_awaited
from microos._kernel.calls.incoming import Handler
from microos.discovery._eligibility import Standing
from microos.errors import LimitError, MicroosError, RejectedError
from microos.settings import TaskSettings
from microos.task._celery.worker_hooks import WorkerHooks
from microos.task._functions.context import TaskContext
from microos.task._functions.current import (
    RETRY_DELAY_MAX,
    RetryLater,
    RunningAttempt,
    running_attempt,
)
from microos.task._functions.loaded_code import remember_code
from microos.task._records.commands import FunctionSpec
from microos.task._records.record import check_task_name, has_json_arguments

TaskExecutor = Literal["process", "thread"]

BACKOFF_JITTER = (0.9, 1.1)
"""Keeps tasks that failed together from all being retried in the same instant."""

BUDGET_MAX = limits.EVENT_ATTEMPTS_MAX
"""The most attempts, crashes or interruptions that a task may be allowed."""

GLOBAL_CONCURRENCY_MAX = 1 << 32
"""The largest count that a command accepts (`task/_records/commands.py`)."""

task_modules: set[str] = set()
"""The modules in which this process or its parent worker has declared tasks of `django.tasks`."""

on_task_module: list[Callable[[], object]] = []
"""Called in the importing thread when this process adds to `task_modules`."""


def add_task_module(name: str) -> None:
    if name not in task_modules:
        task_modules.add(name)
        for callback in on_task_module:
            callback()


class TaskOptions(TypedDict, total=False):
    """The keyword arguments of `Service.task` and `Service.cron` that a service can set for all.

    A task's own option takes precedence over the service's `task_defaults`.

    Example:
        >>> careful = microos.task.TaskOptions(attempts=5, retry_on=ConnectionError)
        >>> mailer = microos.Service("mailer", task_defaults=careful)
        >>> @mailer.task(attempts=10)
        ... async def send_mail(address: str) -> None: ...
    """

    attempts: int
    """How many times the function may raise or time out before the task fails. Defaults to 20."""
    retry_on: type[Exception] | Sequence[type[Exception]] | None
    """The exceptions to retry, with their subclasses. Defaults to None, which retries all.

    Any other exception fails the task immediately, as does a group that contains one. An attempt
    that exceeds its `timeout` counts as a `TimeoutError`. Whatever you list, `RetryLater` is
    retried, and a `RejectedError` of your own isn't. A run as a compensation ignores this option.
    """
    timeout: float
    """Seconds after which an attempt is killed or cancelled, or `math.inf`. Defaults to 600."""
    backoff: float | tuple[float, float]
    """The seconds before a retry, which vary by 10%. Defaults to (1, 60).

    A pair gives the first and the longest delay, between which the delays double.
    """
    concurrency: int
    """How many tasks of the function each instance runs concurrently. Defaults to 64.

    Child processes are also limited by the `task.processes` setting.
    """
    global_concurrency: int | None
    """The same limit for all instances combined. By default there is none."""
    rate: float | None
    """How many of the function's attempts start per second in the cluster. Unlimited by default."""
    max_crashes: int
    """How many times the task's process may die before the task fails. Defaults to 3.

    A worker that died just before it got the task counts too.
    """
    max_interruptions: int
    """How many times the task may be interrupted before it fails. Defaults to 5.

    Its worker's shutdown interrupts it, and so does the loss of its child's parent.
    """
    at_most_once: bool
    """Whether the task fails instead of ever running again, even after a crash. Defaults to false.

    This overrides `attempts`, `max_crashes` and `max_interruptions` with 1.
    """
    executor: TaskExecutor
    """Where a `def` function runs. An `async def` function always runs on the event loop.

    With `"process"`, the default, it must be importable. With `"thread"` it can be a closure, but
    can't be stopped, and a crash takes the worker down.
    """


def resolve_options(
    options: TaskOptions,
) -> tuple[ResolvedTaskOptions, tuple[type[BaseException], ...]]:
    """Validate a task's options, and return them along with the exceptions to retry.

    The exceptions are kept apart because the options are pickled for the task runner, which must
    not import the application.
    """
    given: dict[str, Any] = dict(options)
    for name in given:
        if name not in TaskOptions.__annotations__:
            choices = ", ".join(TaskOptions.__annotations__)
            raise TypeError(f"unknown task option {name!r}; choose from {choices}")
    retry_on = _retried_classes(given.pop("retry_on", None))
    retries_timeouts = issubclass(TimeoutError, retry_on)
    return ResolvedTaskOptions(**given, retries_timeouts=retries_timeouts), retry_on


def _retried_classes(retry_on: Any) -> tuple[type[BaseException], ...]:
    """Validate `retry_on`, and return the exceptions to retry, which always cover `RetryLater`."""
    if retry_on is None:
        return (BaseException,)
    classes = retry_on if isinstance(retry_on, tuple | list) else [retry_on]
    for each in classes:
        if not (isinstance(each, type) and issubclass(each, Exception)):
            raise TypeError(f"retry_on must be an exception class or a list of them, got {each!r}")
        if issubclass(each, RejectedError) and not is_microos_module(each.__module__):
            raise ValueError(
                f"retry_on lists {each.__name__}, but a RejectedError always fails its task; "
                "catch it, and raise microos.task.RetryLater"
            )
    return (RetryLater, *classes)


@dataclass(frozen=True, kw_only=True)
class ResolvedTaskOptions:
    """Valid `TaskOptions`, with the defaults filled in."""

    attempts: int = 20
    timeout: float = 600.0
    backoff: float | tuple[float, float] = (1.0, 60.0)
    concurrency: int = 64
    global_concurrency: int | None = None
    rate: float | None = None
    max_crashes: int = 3
    max_interruptions: int = 5
    at_most_once: bool = False
    executor: TaskExecutor = "process"
    retries_timeouts: bool
    shared_queue: str = ""
    """See `FunctionSpec`. Only the bridge for Celery sets this."""
    must_finish: bool = False
    """Whether a stop waits for it as long as it can (`_kernel/shutdown/leases.py`), for Celery."""

    def __post_init__(self) -> None:
        """Raise `TypeError` or `ValueError` for the first option that is invalid."""
        _require_between_one_and(BUDGET_MAX, "attempts", self.attempts)
        _require_between_one_and(BUDGET_MAX, "max_crashes", self.max_crashes)
        _require_between_one_and(BUDGET_MAX, "max_interruptions", self.max_interruptions)
        if not isinstance(self.at_most_once, bool):
            raise TypeError(f"at_most_once must be True or False, got {self.at_most_once!r}")

        _require_between_one_and(limits.TASK_CONCURRENCY_MAX, "concurrency", self.concurrency)
        if self.global_concurrency is not None:
            _require_between_one_and(
                GLOBAL_CONCURRENCY_MAX, "global_concurrency", self.global_concurrency
            )

        require_seconds("timeout", self.timeout)
        self._check_rate()
        self._check_backoff()
        if self.executor not in ("process", "thread"):
            raise ValueError(f'executor must be "process" or "thread", got {self.executor!r}')

    def _check_rate(self) -> None:
        if self.rate is None:
            return
        if not isinstance(self.rate, Real):
            raise TypeError(f"rate must be a number of tasks per second, got {self.rate!r}")
        if not limits.TASK_RATE_MIN <= self.rate <= limits.TASK_RATE_MAX:
            raise ValueError(
                f"rate must be between {limits.TASK_RATE_MIN:g} and {limits.TASK_RATE_MAX:g} tasks "
                f"per second, got {self.rate}"
            )

    def _check_backoff(self) -> None:
        delays = self.backoff if isinstance(self.backoff, tuple) else (self.backoff, self.backoff)
        if len(delays) != 2 or not all(isinstance(each, Real) for each in delays):
            raise TypeError(
                f"backoff must be a number of seconds or a pair of them, got {self.backoff!r}"
            )
        first, longest = delays
        if not 0 <= first <= longest <= RETRY_DELAY_MAX:
            raise ValueError(
                "backoff must be between 0 and a year, with the first delay before the longest, "
                f"got {self.backoff!r}"
            )

    @property
    def retry_backoff(self) -> Backoff:
        if isinstance(self.backoff, tuple):
            return Backoff(*self.backoff, BACKOFF_JITTER)
        return Backoff(self.backoff, self.backoff, BACKOFF_JITTER)


def _require_between_one_and(maximum: int, option: str, value: int) -> None:
    require_count(option, value)
    if not 1 <= value <= maximum:
        raise ValueError(f"{option} must be between 1 and {maximum}, got {value}")


class TaskEndpoint(Endpoint):
    """The endpoint for a background task, which calls can't reach.

    It tells the running attempt when the function has returned, in the function's own thread.
    Neither a timeout nor a bad return value can then cause the function to be run again.

    Raises:
        TypeError, ValueError: If the function isn't a valid task.
    """

    is_subscriber = True
    is_task = True
    expected_errors: tuple[type[Exception], ...] = ()
    """Like `raises`, but for a framework's tasks, whose exceptions needn't be microos errors."""
    worker_hooks: WorkerHooks | None = None
    """Set for the tasks of a framework that expects its worker to have a main process."""
    usage = "it is a task; use node.tasks.enqueue(...), whose handle gives you the result"

    def __init__(
        self,
        service: str,
        function: Callable[..., Any],
        name: str | None,
        options: TaskOptions,
        raises: Sequence[type[MicroosError]] = (),
    ) -> None:
        self.options, self.retry_on = resolve_options(options)
        super().__init__(
            service,
            function,
            function=name or "",
            internal=True,
            timeout=self.options.timeout,
            raises=raises,
        )
        check_task_name(self.name)
        if self.yields or self.stream_index is not None:
            raise TypeError(f"{self.name}: a task cannot take or return a stream")
        self.selectors = {self.name, self.function}
        """The names by which `task.only` can select this task."""
        self.fingerprint = fingerprint_of(self.schema)
        """Tells apart the code of workers, even if their services have no version."""
        self._has_ignored_field = False
        self.is_async = is_async(function)
        self.invoke = _noting_return(self.name, self.invoke, is_async=self.is_async)
        self.asks_for_process = not self.is_async and self.options.executor == "process"
        if self.asks_for_process:
            remember_code(importing=getattr(function, "__module__", ""))

    def is_selected(self, settings: TaskSettings) -> bool:
        return not settings.only or not self.selectors.isdisjoint(settings.only)

    def uses_process(self, settings: TaskSettings) -> bool:
        return self.asks_for_process and settings.executor == "process"

    def arguments(self, body: bytes, *, is_json: bool = False) -> tuple[Any, ...]:
        """Decode the running attempt's arguments, or raise the error that declines its task."""
        if has_json_arguments(body):
            # An unknown field is no sign of newer code here, so it is ignored as in a JSON call.
            return super().arguments(body, is_json=True)
        values = super().arguments(body, is_json=is_json)
        if is_attempt_strict():
            self.reject_unknown_fields(body, values)
        elif not self._has_ignored_field:  # One warning per process is enough.
            self._report_unknown_fields(body, values)
        return values

    def _report_unknown_fields(self, body: bytes, values: tuple[Any, ...]) -> None:
        """Note a warning if the arguments have fields that this worker's types lack.

        Workers first decline such a task, in case other code knows them. It then runs without them.
        """
        running = running_attempt.get()
        if running is None or not running.was_declined:
            return  # The check encodes the arguments again, which most tasks needn't pay for.
        try:
            self.reject_unknown_fields(body, values)
        except RejectedError as error:
            self._has_ignored_field = True
            running.note_ignored_field(str(error))

    def result(self, value: Any, *, is_json: bool = False) -> bytes:
        """Hand the encoded result to the running attempt, and return an empty response.

        A result that can't be encoded isn't raised as an error, because the attempt would then
        count as failed, and a function that has had its effect would run again.
        """
        running = running_attempt.get()
        assert running is not None
        try:
            data = super().result(value)
            if secrets := self.result_codec.secrets_in(value):
                data = add_marker(data, secrets)
            if len(data) > limits.TASK_ENCODED_MAX:
                raise LimitError(
                    f"the result ({len(data)} bytes) exceeds the limit of {limits.TASK_VALUE_MAX} "
                    "bytes; store the data and return its key instead"
                )
        except Exception as error:
            running.note_result(b"", error)
        else:
            running.note_result(data)
        return b""


def fingerprint_of(signature: bytes) -> str:
    return sha256(signature).hexdigest()[:12]


def is_attempt_strict() -> bool:
    """Return the `Assignment.is_strict` of the running attempt."""
    running = running_attempt.get()
    return running is not None and running.is_strict


def takes_tick(endpoint: Endpoint) -> bool:
    """Return whether a schedule passes its tick to this function, as the first argument."""
    if not endpoint.parameters:
        return False
    first = endpoint.parameters[0]
    return is_datetime_type(first.kind) and not first.is_keyword_only


def _noting_return(name: str, invoke: Callable[..., Any], *, is_async: bool) -> Callable[..., Any]:
    def note(running: RunningAttempt, value: object) -> object:
        require_awaited(name, value)  # Once its return is noted, the task counts as succeeded.
        running.note_return()
        return value

    def invoke_blocking(*arguments: Any) -> object:
        running = running_attempt.get()
        assert running is not None
        try:
            return note(running, invoke(*arguments))
        finally:
            running.note_exit()

    async def invoke_async(*arguments: Any) -> object:
        running = running_attempt.get()
        assert running is not None
        try:
            return note(running, await invoke(*arguments))
        finally:
            running.note_exit()

    return wraps(invoke)(invoke_async if is_async else invoke_blocking)


class BoundTask(NamedTuple):
    """A task function on one node."""

    endpoint: TaskEndpoint
    handler: Handler
    """Runs the function in this process, inside its middleware and its span."""
    uses_process: bool
    discard: Callable[[BaseException], None] = release_frames
    """Frees the function's error (see `Adapter.discard`)."""

    def without_code(self) -> BoundTask:
        """Return a picklable copy with only what it takes to register the task for a child."""
        endpoint = object.__new__(TaskEndpoint)
        for name in ("name", "options", "fingerprint", "takes_secrets", "is_async"):
            setattr(endpoint, name, getattr(self.endpoint, name))
        return BoundTask(endpoint, _only_in_child, uses_process=True)

    def spec(self, standing: Standing) -> FunctionSpec:
        options = self.endpoint.options
        if options.at_most_once:
            # Every attempt that may have started is charged to one of these budgets.
            options = replace(options, attempts=1, max_crashes=1, max_interruptions=1)
        return FunctionSpec(
            name=self.endpoint.name,
            concurrency=options.concurrency,
            uses_process=self.uses_process,
            attempts=options.attempts,
            max_crashes=options.max_crashes,
            max_interruptions=options.max_interruptions,
            global_concurrency=options.global_concurrency,
            rate=None if options.rate is None else float(options.rate),
            fingerprint=self.endpoint.fingerprint,
            standing=standing,
            takes_secrets=self.endpoint.takes_secrets,
            shared_queue=options.shared_queue,
        )


async def _only_in_child(call: object) -> bytes:
    raise AssertionError("only a child process has this task's code")


class ProcessTasks(NamedTuple):
    """The parts of one service that its child processes need."""

    name: str
    version: str
    tasks: Sequence[TaskEndpoint]
    lifespans: Sequence[tuple[Callable[..., Any], object]]
    """Each hook's function, and the `Resource` that has replaced it in its module."""
    context: TaskContext | None
