"""The application-facing and stored representations of a task.

Threads: any.
"""

from dataclasses import dataclass, field
from operator import attrgetter
from typing import Annotated, Any, Literal

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.failures.excerpts import quoted
from microos.task._records.progress import decode_progress

TaskState = Literal[
    "scheduled", "blocked", "queued", "running", "retrying", "succeeded", "failed", "cancelled"
]
"""The stages of a task's life. The last three mean that it has finished."""

WAITING = ("scheduled", "blocked", "queued", "retrying")
FINISHED = ("succeeded", "failed", "cancelled")

DECLARED_ERROR = "declared_error"
"""The `TaskRecord.reason` of a task that an error from its or a dependency's `raises` has ended."""

HANDLED = "handled"
"""The `TaskRecord.reason` of a task whose exception a framework has dealt with, as Celery does."""

CANCELLED_DEPENDENCY = "cancelled_dependency"
"""The `TaskRecord.reason` of a task that a cancelled or expired one has kept from running."""

TIME_MAX = 1 << 37
"""The latest Unix time that can be stored, which is in the year 6325."""

UnixTime = Annotated[float, msgspec.Meta(ge=0, lt=TIME_MAX)]
Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Priority = Annotated[int, msgspec.Meta(ge=-limits.TASK_PRIORITY_MAX, le=limits.TASK_PRIORITY_MAX)]
TaskId = Annotated[str, msgspec.Meta(max_length=limits.TASK_ID_LENGTH, pattern=r"^[^\x00]+\Z")]
TaskName = Annotated[
    str, msgspec.Meta(max_length=limits.ENDPOINT_LENGTH, pattern=r"^[^*.\x00]+(\.[^*.\x00]+)+\Z")
]


class TaskReference(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies a task in a request."""

    id: TaskId
    name: TaskName | None = None
    """None if the caller knows only the ID, so that every service has to be searched."""


def service_of(name: str) -> str:
    return name.rpartition(".")[0]


def task_key(name: str, id: str) -> str:
    """Return the key under which a task is stored.

    Each service has IDs of its own. Otherwise, anyone who may enqueue one function could take the
    IDs that another service relies on.
    """
    return f"{service_of(name)}\0{id}"


def event_key(topic: str, id: str) -> str:
    """Return the key under which a delayed event is stored. No task's key starts like it."""
    return f"\0{topic}\0{id}"


def receipt_key(name: str, receipt: str) -> str:
    """Return the key under which an outbox's row is remembered, like an event without a topic."""
    return event_key("", f"{name}\0{receipt}")


def is_event_key(key: str) -> bool:
    return key.startswith("\0")


def topic_of(key: str) -> str:
    """Return the topic in a delayed event's key."""
    return key.split("\0")[1]


def id_of(key: str) -> str:
    """Return the ID in a task's key."""
    return key.partition("\0")[2]


def is_scheduled_run(key: str, task: TaskRecord) -> bool:
    """Return whether a cron schedule has enqueued a task, which shows in its generated ID."""
    return "@" in key and not task.has_own_id and id_of(key).startswith(f"{task.name}@")


def has_json_arguments(body: bytes) -> bool:
    """Return whether a task's arguments are JSON. In MessagePack, `{` would be a bare integer."""
    return body[:1] == b"{"


def check_task_name(name: str) -> None:
    """Raise `ValueError` unless policy rules can refer to a task by this name."""
    if "*" in name or not name.isprintable() or not all(name.split(".")):
        raise ValueError(
            f"invalid task name {quoted(name)}: "
            "expected printable words without `*`, separated by dots"
        )


@dataclass(frozen=True)
class TaskStatus:
    """A snapshot of a task's progress, as returned by `TaskHandle.status` and `Tasks.search`.

    Don't instantiate this class yourself. It is a dataclass, so FastAPI and Flask can render it as
    JSON.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> @mailer.task
        ... async def remind(address: str) -> None: ...
        >>> handle = await node.tasks.enqueue(remind, "ann@example.com", delay=3600)
        >>> status = await handle.status()
        >>> status.name, status.state, status.attempts
        ('mailer.remind', 'scheduled', 0)
    """

    id: str
    """The ID of the task."""
    name: str
    """The name of the task's function, as `service.function`."""
    state: TaskState
    """A task is `blocked` until its dependencies have succeeded, `scheduled` until it is due,
    `queued` until a worker has free capacity, and `retrying` during the backoff after a failure. It
    ends up `succeeded`, `failed` or `cancelled`.
    """
    attempts: int = 0
    """The number of attempts that have started, including crashed and interrupted ones."""
    enqueued: float = 0.0
    """When the task was enqueued, as Unix time."""
    due: float = 0.0
    """The earliest Unix time at which the task, or its next attempt, may run."""
    started: float = 0.0
    """When the latest attempt started, as Unix time, or 0 if none has."""
    finished: float = 0.0
    """When the task finished, as Unix time, or 0 if it hasn't."""
    error: str = ""
    """The error of the last attempt, or the reason why the task can't run or has no result."""
    worker: str = ""
    """The name of the node that runs or ran the latest attempt."""
    priority: int = 0
    """The priority with which the task was enqueued."""
    progress: float | None = None
    """The fraction from 0 to 1 that the latest attempt has reported, or None if it hasn't."""
    progress_message: str = ""
    """The message that came with `progress`."""
    crashes: int = 0
    """The number of attempts whose process died, which `max_crashes` limits."""
    interruptions: int = 0
    """The number of attempts whose worker stopped, which `max_interruptions` limits. Storing a
    step resets it.
    """
    progress_data: Any = field(default=None, hash=False)
    """The data that came with `progress`, as JSON values with secrets masked, or None."""
    compensations_triggered: bool = False
    """Whether the task's compensations have run or are going to, so that it can't be retried.
    `TaskDetails.compensations` says whether they have succeeded.
    """
    compensates_id: str = ""
    """If this task is a compensation, the ID of the task that has registered it."""
    compensates_name: str = ""
    """The name of that task's function."""
    has_declared_error: bool = False
    """Whether an error from its own or a dependency's `raises` has ended the task."""
    import_path: str = ""
    """For a task of `django.tasks`, whose `name` is that of its queue, the function's path."""


@dataclass(frozen=True)
class TaskAttempt:
    """An attempt that has ended, as listed in `TaskDetails.history`.

    Don't instantiate this class yourself.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> @mailer.task
        ... async def remind(address: str) -> None: ...
        >>> handle = await node.tasks.enqueue(remind, "ann@example.com")
        >>> await handle.result()
        >>> [(each.number, each.outcome) for each in (await handle.details()).history]
        [(1, 'succeeded')]
    """

    number: int
    """The attempt's number, starting at 1."""
    worker: str
    """The name of the node that ran the attempt."""
    started: float
    """When the attempt started, as Unix time."""
    finished: float
    """When the attempt ended, as Unix time."""
    outcome: str
    """`succeeded`, `failed`, `crashed`, `interrupted` or `cancelled`."""
    error: str
    """What went wrong, or an empty string."""


@dataclass(frozen=True)
class TaskStep:
    """A step whose result or rejection is stored, as listed in `TaskDetails.steps`.

    Don't instantiate this class yourself.

    Example:
        >>> orders = microos.Service("orders")
        >>> @orders.task
        ... async def place() -> None:
        ...     await microos.current_task().step("total", sum, [700, 295])
        >>> handle = await node.tasks.enqueue(place)
        >>> await handle.result()
        >>> [(each.name, each.result) for each in (await handle.details()).steps]
        [('total', 995)]
    """

    name: str
    """The name that was passed to `CurrentTask.step`."""
    attempt: int
    """The number of the attempt that stored the result."""
    started: float
    """When that attempt started the step, as Unix time."""
    finished: float
    """When the result was stored, as Unix time."""
    result: Any
    """The untyped result, with secrets masked, or None if the step was rejected."""
    error: str = ""
    """The rejection, or an empty string."""


@dataclass(frozen=True)
class TaskCompensation:
    """A registered compensation, as listed in `TaskDetails.compensations`.

    Don't instantiate this class yourself.

    Example:
        >>> orders = microos.Service("orders")
        >>> @orders.task
        ... async def refund() -> None: ...
        >>> @orders.task
        ... async def place() -> None:
        ...     await microos.current_task().on_failure("refund", refund)
        >>> handle = await node.tasks.enqueue(place)
        >>> await handle.result()
        >>> [(each.name, each.state) for each in (await handle.details()).compensations]
        [('refund', 'not_needed')]
    """

    name: str
    """The name that was passed to `CurrentTask.on_failure`."""
    function: str
    """The name of its function, as `service.function`."""
    id: str
    """The ID of the compensation's own task, for `Tasks.get`."""
    attempt: int
    """The number of the attempt that registered it."""
    registered: float
    """When it was registered, as Unix time."""
    state: Literal[TaskState, "not_needed", "forgotten", "hidden"]
    """The state of its task, which is `blocked` until its turn comes. It is `not_needed` if the
    task that registered it has succeeded, `forgotten` if its record has expired, been deleted or
    had to make room, and `hidden` if you may not read its function's tasks.
    """
    started: float = 0.0
    """When its latest attempt started, as Unix time, or 0."""
    finished: float = 0.0
    """When it finished, as Unix time, or 0."""
    error: str = ""
    """As in `TaskStatus`."""


@dataclass(frozen=True)
class TaskDetails:
    """Everything that is stored about a task, as returned by `TaskHandle.details`.

    Don't instantiate this class yourself.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> @mailer.task
        ... async def remind(address: str) -> None: ...
        >>> handle = await node.tasks.enqueue(remind, "ann@example.com", delay=3600)
        >>> (await handle.details()).arguments
        {'address': 'ann@example.com'}
    """

    status: TaskStatus
    """The task's state, worker, progress and timings."""
    arguments: dict[str | int, Any]
    """The untyped arguments by name, or by position if a stub without a signature sent them."""
    result: Any
    """The untyped return value, or None if there is none."""
    traceback: str
    """The traceback of the last attempt that raised an exception, or an empty string."""
    history: list[TaskAttempt]
    """The latest 32 attempts that have ended, oldest first."""
    after: list[str]
    """The IDs of the dependencies that haven't succeeded yet."""
    expires: float
    """The Unix time after which the task no longer starts, or 0 if there is none."""
    trace: str
    """The ID of the trace in which the task was enqueued."""
    error_fields: dict[str, Any]
    """The fields of your own error that failed the task, as JSON values with secrets masked."""
    steps: list[TaskStep]
    """The steps that have finished, oldest first, without a rejection that has ended the task."""
    compensations: list[TaskCompensation]
    """The compensations in the order in which they were registered. They run in reverse."""


StoredAttempt = tuple[int, str, float, float, str, str]
"""The fields of a `TaskAttempt`, without their names."""


class Declines(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The running workers that haven't understood a task. Each tuple is sorted.

    The first decline counts for all workers with the same fingerprint, so that a task needn't visit
    every old worker. A fingerprint doesn't cover all code, such as validators, so once they have
    all declined, each worker is asked individually.
    """

    fingerprints: tuple[str, ...] = ()
    unfit: tuple[Number, ...] = ()
    """The sessions of the workers whose function doesn't accept the arguments."""
    undeclared: tuple[Number, ...] = ()
    """The sessions of the workers that lack the Django task which the arguments name."""

    def excludes(self, session: int) -> bool:
        return session in self.unfit or session in self.undeclared


class TaskRouting(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a task contributes to the choice of its worker (`task/_queue/placement.py`)."""

    region: str = ""
    """The region of the node that enqueued it, if that has one."""
    failed_on: tuple[Number, ...] = ()
    """The sessions of the last few workers on which it has failed, latest last."""
    declines: Declines = Declines()
    review_at: float | None = None
    """The uptime at which to check whether the arguments fit no worker."""
    failed_reviews: Number = 0


_NO_ROUTING = TaskRouting()

Subqueue = tuple[bool, Declines]
"""Whether a task is isolated, and who has declined it.

A function has several subqueues, so that tasks which wait for particular workers don't hold up
the others.
"""


class StoredStep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: str
    attempt: Number
    started: UnixTime
    finished: UnixTime
    data: bytes
    """The encoded result, or a rejection (`task/_sagas/rejections.py`)."""


class StoredCompensation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A task's reference to one of its compensations, which has a record of its own."""

    name: str
    attempt: Number
    registered: UnixTime
    function: str
    id: str
    size: Number
    """The size of its arguments, in bytes."""

    @property
    def key(self) -> str:
        return task_key(self.function, self.id)


class CompensatedTask(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: str
    name: str


class Checkpoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How far a task has got, for a framework that decides itself what runs again, as Celery does.

    An assignment doesn't show that an attempt has begun: it may have waited on its worker, or have
    gone to one that was already dead. So the attempt stores this before it does what mustn't be
    repeated, and later attempts read it.
    """

    stage: str
    outcome: str = ""
    """How the attempt that stored it has ended, as in `TaskAttempt.outcome`."""


TaskOrigin = tuple[int, float]
"""The serial number and the time with which a task was enqueued. Unlike an ID, it isn't reused."""


class TaskRecord(msgspec.Struct, array_like=True, gc=False):
    """A task or a delayed event. It is stored encoded, so changing a copy has no effect.

    Unset times are None rather than 0.0, which takes nine times the space.
    """

    name: str
    """The task's name, or the topic of a delayed event."""
    payload: bytes = b""
    """The encoded arguments, or the `EventRecord` of a delayed event."""
    span: bytes = b""
    enqueued: UnixTime = 0.0
    due: UnixTime | None = None
    """None for a task without a delay, so that clock skew can't hold it back."""
    has_own_id: bool = False
    """Whether the application chose the ID, and so may rely on it for deduplication."""
    priority: Priority = 0
    expires: UnixTime | None = None
    after: tuple[str, ...] = ()
    """The keys of the dependencies that were unmet when the task was blocked, or gave up."""
    serial: Number = 0
    """Orders the tasks by when they were enqueued, replaced or retried."""
    state: TaskState = "queued"

    # The latest attempt.
    fence: Number = 0
    """The attempt's fencing number, which is unique in the cluster."""
    worker: str = ""
    started: UnixTime | None = None
    progress: float | None = None
    progress_message: str = ""
    is_overdue: bool = False
    """Whether the attempt has exceeded its timeout, and can't be stopped."""

    # The attempts so far. A manual retry resets the three budgets, but not `attempts`.
    attempts: Number = 0
    failures: Number = 0
    crashes: Number = 0
    interruptions: Number = 0
    is_isolated: bool = False
    """Whether the task is suspected of killing its workers (see `WorkerTable.has_capacity`)."""
    history: tuple[StoredAttempt, ...] = ()
    error: str = ""
    traceback: str = ""

    # The outcome.
    finished: UnixTime | None = None
    retained_since: UnixTime | None = None
    """When the task finished, on `TaskStateMachine.uptime`, which a wrong clock can't advance."""
    reason: str = ""
    """The `reason` of the error that `result` raises, if `data` doesn't hold one."""
    data: bytes = b""
    """The encoded result, or the `FailureFrame` of the exception that failed the task."""
    is_held: bool = False
    """Whether the function rejected the arguments, so that the task never ran."""

    was_handed_back: bool = False
    """Whether a worker has failed to start a child process for the next attempt."""
    routing: TaskRouting = _NO_ROUTING
    account: str = ""
    """The account whose share of the quota the task counts toward, besides its function's."""

    # Sagas (`task/_queue/sagas.py`).
    steps: tuple[StoredStep, ...] = ()
    compensations: tuple[StoredCompensation, ...] = ()
    """In the order in which they were registered."""
    compensates: CompensatedTask | None = None
    """If this task is a compensation, the task that has registered it."""
    next_compensation: str = ""
    """The key of the compensation that is waiting for this one to finish."""
    retried_origin: TaskOrigin | None = None
    """Preserves `origin` across a manual retry."""

    progress_data: bytes = b""
    """What the latest attempt has reported (`progress.py`)."""

    wrapped: str = ""
    """See `EnqueueTask.wrapped`. Format 6 lacks it, so it is only encoded if it isn't empty."""
    checkpoint: Checkpoint | None = None
    """The latest one, until the task finishes. Like `wrapped`, it is only encoded if it is set."""

    @property
    def origin(self) -> TaskOrigin:
        return self.retried_origin or (self.serial, self.enqueued)

    @property
    def is_finished(self) -> bool:
        return self.state in FINISHED

    @property
    def has_declared_error(self) -> bool:
        return self.reason == DECLARED_ERROR

    @property
    def is_saga(self) -> bool:
        return bool(self.steps or self.compensations)

    @property
    def compensations_triggered(self) -> bool:
        """Whether the task's compensations have run, or are going to."""
        return bool(self.compensations) and self.state in ("failed", "cancelled")

    @property
    def is_failed_compensation(self) -> bool:
        """Whether this is a compensation that has ended without undoing anything for certain."""
        return self.compensates is not None and self.state in ("failed", "cancelled")

    @property
    def frees_id(self) -> bool:
        """Whether the ID may be enqueued again. A new task mustn't race with compensations."""
        return self.state == "cancelled" and not self.compensations and self.compensates is None

    @property
    def subqueue(self) -> Subqueue:
        return self.is_isolated, self.routing.declines

    @property
    def runnable_since(self) -> float:
        return self.due or self.enqueued

    def status(self, id: str) -> TaskStatus:
        return TaskStatus(
            id=id,
            name=self.name,
            state=self.state,
            attempts=self.attempts,
            enqueued=self.enqueued,
            due=self.runnable_since,
            started=self.started or 0.0,
            finished=self.finished or 0.0,
            error=self.error,
            worker=self.worker,
            priority=self.priority,
            progress=self.progress,
            progress_message=self.progress_message,
            crashes=self.crashes,
            interruptions=self.interruptions,
            progress_data=decode_progress(self.progress_data),
            compensations_triggered=self.compensations_triggered,
            compensates_id=self.compensates.id if self.compensates else "",
            compensates_name=self.compensates.name if self.compensates else "",
            has_declared_error=self.has_declared_error,
            import_path=self.wrapped,
        )


decode_task: Decoder[TaskRecord] = Decoder(TaskRecord)

_ARRAY_HEADER_SIZE = 3
_TAIL_START = TaskRecord.__struct_fields__.index("routing")
_tail_of = attrgetter(*TaskRecord.__struct_fields__[_TAIL_START:])
_EMPTY_TAIL = _tail_of(TaskRecord(""))
_EMPTY_TAIL_SIZE = sum(len(encode(each)) for each in _EMPTY_TAIL)
_SHORT_HEADER = encode([None] * _TAIL_START)[:_ARRAY_HEADER_SIZE]
_FORMAT_6_LENGTH = TaskRecord.__struct_fields__.index("wrapped")
_FORMAT_6_HEADER = encode([None] * _FORMAT_6_LENGTH)[:_ARRAY_HEADER_SIZE]


def encode_task(task: TaskRecord) -> bytes:
    """Encode a record, leaving out the fields from `routing` on if all of them are empty.

    Sizes decide what fits the quota, so another encoding would change how stored entries replay.
    """
    # Each result is a copy, which is half the size, because the encoder over-allocates.
    data = memoryview(encode(task))
    if task.wrapped or task.checkpoint:
        return bytes(data)
    # Cut the empty fields off the MessagePack array, and give it a header with the lower count.
    if _tail_of(task) != _EMPTY_TAIL:
        return _FORMAT_6_HEADER + data[_ARRAY_HEADER_SIZE:-2]
    return _SHORT_HEADER + data[_ARRAY_HEADER_SIZE:-_EMPTY_TAIL_SIZE]
