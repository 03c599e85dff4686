"""The task commands of formats 3 and 4, and their results."""

from typing import Annotated, Literal

import msgspec

from microos._kernel.formats.tasks4 import limits
from microos._kernel.formats.tasks4.record import (
    Number,
    Priority,
    TaskId,
    TaskName,
    TaskReference,
    TaskState,
    UnixTime,
)
from microos._kernel.formats.tasks4.schedules import AdvanceSchedule

_Span = Annotated[bytes, msgspec.Meta(max_length=limits.EVENT_TRACE_CONTEXT_MAX)]
_Value = Annotated[bytes, msgspec.Meta(max_length=limits.TASK_ENCODED_MAX)]
_Label = Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)]
_StepName = Annotated[str, msgspec.Meta(max_length=limits.TASK_STEP_NAME_LENGTH)]
_Message = Annotated[str, msgspec.Meta(max_length=limits.HANDLER_ERROR_LENGTH)]
_Rate = Annotated[float, msgspec.Meta(ge=limits.TASK_RATE_MIN, le=limits.TASK_RATE_MAX)]
_Count = Annotated[int, msgspec.Meta(ge=1, le=1 << 32)]


# What producers and operators ask for.


class EnqueueTask(msgspec.Struct, frozen=True, array_like=True, tag=1):
    id: TaskId
    name: TaskName
    arguments: _Value
    due: UnixTime | None = None
    has_own_id: bool = True
    span: _Span = b""
    priority: Priority = 0
    expires: UnixTime | None = None
    after: Annotated[
        tuple[TaskReference, ...], msgspec.Meta(max_length=limits.TASK_DEPENDENCIES_MAX)
    ] = ()
    replace: bool = False
    region: _Label = ""
    receipt: _Label = ""
    """The ID of the outbox row that the request comes from, which is accepted only once."""


class DelayEvent(msgspec.Struct, frozen=True, array_like=True, tag=2):
    record: bytes
    """An `EventRecord`, whose ID prevents a new leader from publishing it a second time."""
    due: UnixTime
    has_own_id: bool


TaskAction = Literal["cancel", "retry", "delete"]


class ChangeTask(msgspec.Struct, frozen=True, array_like=True, tag=3):
    id: TaskId
    name: TaskName
    action: TaskAction
    if_state: TaskState | None = None
    """Spares a task whose state has changed since a bulk operation selected it."""


class RescheduleTask(msgspec.Struct, frozen=True, array_like=True, tag=4):
    id: TaskId
    name: TaskName
    due: UnixTime | None


# What workers report.


class Standing(msgspec.Struct, frozen=True, array_like=True):
    """A worker's claim to work: its rank, and its group and share in a split."""

    rank: Annotated[int, msgspec.Meta(ge=0, le=255)] = 0
    group: Annotated[str, msgspec.Meta(max_length=2 * limits.SERVICE_NAME_LENGTH + 1)] = ""
    share: Annotated[float, msgspec.Meta(ge=0.0, le=1.0)] = 1.0


class FunctionSpec(msgspec.Struct, frozen=True, array_like=True):
    """A worker's offer to run a function, with the options that the state machine enforces."""

    name: TaskName
    concurrency: _Count = 1
    uses_process: bool = False
    attempts: _Count = 1
    max_crashes: _Count = 1
    max_interruptions: _Count = 1
    global_concurrency: _Count | None = None
    rate: _Rate | None = None
    fingerprint: Annotated[str, msgspec.Meta(max_length=16)] = ""
    """A hash of the function's signature. It is empty only in format 3."""
    standing: Standing = Standing()
    takes_secrets: bool = False


class RegisterWorker(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Offer capacity for as long as the command's session lasts, or renew that offer."""

    generation: Number
    """Increases with each registration, so that a delayed command can't undo a later one."""
    node_id: _Label
    node_name: _Label
    functions: Annotated[
        tuple[FunctionSpec, ...], msgspec.Meta(max_length=limits.ENDPOINTS_PER_SERVICE)
    ]
    host: _Label = ""
    """Identifies the machine, whose workers divide its `cpus` among themselves."""
    cpus: _Count = 1
    processes: _Count | None = None
    """The number of child processes, if it doesn't follow from `cpus`."""
    region: _Label = ""


class PauseWorker(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Stop assigning tasks to the session's worker, and take back those that it hasn't accepted."""

    generation: Number
    accepted: Number
    """The highest fencing number that the worker has accepted. It ignores all higher ones."""


class AttemptOutcome(msgspec.Struct, frozen=True, array_like=True):
    """How an attempt ended.

    | kind | meaning | the task |
    |---|---|---|
    | `succeeded` | the function returned | succeeds |
    | `failed` | it raised an exception or timed out | is retried within `attempts` |
    | `rejected` | it raised a `RejectedError` | fails |
    | `unfit` | the arguments don't fit its signature | waits a while for another worker |
    | `undeclared` | the worker lacks the Django task | waits for another worker |
    | `mismatched` | what format 3 reported instead of `unfit` | fails, and is kept |
    | `crashed` | its process died | is retried within `max_crashes` |
    | `interrupted` | its worker stopped it | is retried within `max_interruptions` |
    | `unstarted` | it was never called | is queued again, at no cost |
    | `expired` | it was assigned too late | is cancelled |
    """

    kind: Literal[
        "succeeded",
        "failed",
        "rejected",
        "mismatched",
        "crashed",
        "interrupted",
        "unstarted",
        "expired",
        "unfit",
        "undeclared",
    ]
    error: _Message = ""
    data: _Value = b""
    """The encoded result, or the `FailureFrame` of an exception."""
    traceback: Annotated[str, msgspec.Meta(max_length=limits.TRACEBACK_LENGTH)] = ""
    retry_at: UnixTime | None = None
    """When the next attempt is due, or None if it needn't wait."""

    @property
    def is_decline(self) -> bool:
        return self.kind in ("unfit", "undeclared")


class FinishAttempt(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Record an outcome and free capacity. Any session will do, so it works without the lease."""

    id: TaskId
    name: TaskName
    fence: Number
    outcome: AttemptOutcome


class UpdateAttempt(msgspec.Struct, frozen=True, array_like=True, tag=8):
    id: TaskId
    name: TaskName
    fence: Number
    progress: Annotated[float, msgspec.Meta(ge=0, le=1)] | None
    progress_message: Annotated[str, msgspec.Meta(max_length=limits.TASK_PROGRESS_LENGTH)]
    is_overdue: bool
    progress_data: Annotated[bytes, msgspec.Meta(max_length=limits.TASK_PROGRESS_DATA_MAX)] = b""


class RecordStep(msgspec.Struct, frozen=True, array_like=True, tag=9):
    id: TaskId
    name: TaskName
    fence: Number
    step: _StepName
    started: UnixTime
    data: _Value


class AddCompensation(msgspec.Struct, frozen=True, array_like=True, tag=10):
    id: TaskId
    name: TaskName
    fence: Number
    compensation: _StepName
    function: TaskName
    compensation_id: TaskId
    """It is random, so that nobody can take it first."""
    arguments: _Value


TaskOperation = (
    EnqueueTask
    | DelayEvent
    | ChangeTask
    | RescheduleTask
    | RegisterWorker
    | PauseWorker
    | FinishAttempt
    | UpdateAttempt
    | RecordStep
    | AddCompensation
)


class TaskBatch(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Independent operations that share a log entry."""

    operations: Annotated[
        tuple[TaskOperation, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)
    ]
    time: UnixTime
    """The sender's clock. It dates what the batch causes, but never makes anything due."""
    machine: str | None = None
    """The sender's machine if it is untrusted, and otherwise empty. None in format 3."""


# What the leader decides.


class TaskLimits(msgspec.Struct, frozen=True, array_like=True):
    """The leader's `TaskSettings` that concern the whole cluster."""

    quota: Number = limits.TASK_QUOTA
    result_ttl: Annotated[float, msgspec.Meta(ge=0)] = limits.TASK_RESULT_TTL
    remembered_ids: Number = limits.TASK_IDS


class AdvanceTasks(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Tell the state machine what only the leader knows: the time, and who seems to be down."""

    now: UnixTime
    limits: TaskLimits
    suspected: tuple[Number, ...] = ()
    """The sessions of the workers that gossip doesn't consider alive."""


class SettleDelayedEvents(msgspec.Struct, frozen=True, array_like=True, tag=4):
    published: tuple[tuple[str, Number], ...] = ()
    """The key and serial number of each delayed event that has been published."""
    postponed: tuple[tuple[str, UnixTime], ...] = ()
    """The keys of the events that were rejected, and when to try again."""


Command = TaskBatch | AdvanceTasks | AdvanceSchedule | SettleDelayedEvents

Verdict = Literal[
    "done",
    "ignored",
    "conflict",
    "full",
    "machine_full",
    "unknown_dependency",
    "cycle",
    "overlapped",
    "too_many_ids",
    "deferred",
    "stale",
    "too_large",
    "forbidden",
]
"""The outcome of an operation. A `deferred` one had no effect, and must be submitted again."""

ACCEPTED: tuple[Verdict, ...] = ("done", "ignored")
"""The verdicts for a task that has been enqueued, now or earlier."""

NO_ROOM: tuple[Verdict, ...] = ("full", "machine_full")
"""The verdicts for exceeding a limit of the cluster, and one of the sender's untrusted machine."""


class TaskVerdicts(msgspec.Struct, frozen=True, array_like=True, tag=1):
    verdicts: tuple[Verdict, ...] = ()
    largest: str = ""
    """If a verdict is `full`, the function or topic whose backlog takes the most space."""
