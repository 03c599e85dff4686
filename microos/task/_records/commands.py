"""The commands of the task state machine (`task/_queue/state_machine.py`), and their results.

Results contain no application data, because they are cached in sessions, which clients receive.
"""

from typing import Annotated, Literal

import msgspec

from microos._base import limits
from microos._base.security.audit import Text
from microos._kernel.consensus.retention import ClockReading
from microos.discovery._eligibility import Standing
from microos.task._records.record import (
    Number,
    Priority,
    TaskId,
    TaskName,
    TaskReference,
    TaskState,
    UnixTime,
)

_Span = Annotated[bytes, msgspec.Meta(max_length=limits.EVENT_TRACE_CONTEXT_MAX)]
_Value = Annotated[bytes, msgspec.Meta(max_length=limits.TASK_ENCODED_MAX)]
_Label = Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)]
_StepName = Annotated[str, msgspec.Meta(max_length=limits.TASK_STEP_NAME_LENGTH)]
_Message = Annotated[str, msgspec.Meta(max_length=limits.HANDLER_ERROR_LENGTH)]
_CronText = Annotated[str, msgspec.Meta(max_length=limits.CRON_EXPRESSION_LENGTH)]
_Rate = Annotated[float, msgspec.Meta(ge=limits.TASK_RATE_MIN, le=limits.TASK_RATE_MAX)]
_Digest = Annotated[bytes, msgspec.Meta(max_length=16)]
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
    has_expired: bool = False
    """Whether `expires` passed while that row was in the outbox."""
    account: Text = ""
    """The account that sent the request through the HTTP API or a command, if any."""
    is_being_cancelled: bool = False
    """Whether the next operation cancels this row's task, so that nothing may reject the row."""
    wrapped: _Label = ""
    """The application's function, if `name` runs many, as a queue of `django.tasks` does.

    Each of them has its own room for failures (`task/_queue/failures.py`).
    """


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
    """A hash of the function's signature."""
    standing: Standing = Standing()
    takes_secrets: bool = False
    shared_queue: _Label = ""
    """The functions that name the same queue start their tasks in one order, as Celery's do."""

    @property
    def may_be_prefetched(self) -> bool:
        """Whether a task may wait on a worker (`task/_workers/permits.py`).

        It would hold part of a cluster-wide limit meanwhile, and counts as interrupted if that
        worker dies, which a task with `at_most_once` can't afford.
        """
        is_limited = self.global_concurrency is not None or self.rate is not None
        return self.uses_process and self.max_interruptions > 1 and not is_limited


class RegisterWorker(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Offer capacity for as long as the command's session lasts, or renew that offer."""

    generation: Number
    """Increases whenever the worker registers, so that a delayed command can't undo a later one."""
    reserved: _Label
    """Unused. It keeps the later fields at their positions in stored data."""
    node_name: _Label
    functions: Annotated[
        tuple[FunctionSpec, ...], msgspec.Meta(max_length=limits.TASK_FUNCTIONS_MAX)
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
    | `unlisted` | like `failed`, but `retry_on` doesn't list the exception | fails |
    | `unfit` | the arguments don't fit its signature | waits a while for another worker |
    | `undeclared` | the worker lacks the Django task | waits for another worker |
    | `crashed` | its process died | is retried within `max_crashes` |
    | `interrupted` | its worker stopped it | is retried within `max_interruptions` |
    | `unstarted` | it was never called | is queued again, at no cost |
    | `expired` | it was assigned too late | is cancelled |
    """

    kind: Literal[
        "succeeded",
        "failed",
        "rejected",
        "unlisted",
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
    has_declared_error: bool = False
    """Whether the exception is in the function's `raises`, and so is an ordinary outcome."""
    ending_steps: Annotated[
        tuple[_StepName, ...], msgspec.Meta(max_length=limits.TASK_STEPS_MAX)
    ] = ()
    """The steps whose rejections have led to the exception."""
    is_handled: bool = False
    """Whether a framework has dealt with the exception, so that the failed task needn't be kept."""

    @property
    def is_decline(self) -> bool:
        return self.kind in ("unfit", "undeclared")


class FinishAttempt(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Record an outcome and free capacity. Any session will do, so it works without the lease."""

    id: TaskId
    name: TaskName
    fence: Number
    outcome: AttemptOutcome
    asks_to_prefetch: bool = False
    """Whether the attempt was so quick that its worker wants more than it can start at once."""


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


class RecordCheckpoint(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Replace the task's `Checkpoint`."""

    id: TaskId
    name: TaskName
    fence: Number
    stage: Annotated[str, msgspec.Meta(max_length=32)]
    unless_revoked: _Digest = b""
    """The digest of an ID (`_queue/revoked_ids.py`), or empty if no revocation can stop it now."""


class RevokeIds(msgspec.Struct, frozen=True, array_like=True, tag=12):
    digests: Annotated[tuple[_Digest, ...], msgspec.Meta(max_length=limits.KV_BULK_KEYS)]


class TerminateTask(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Stop an attempt that has stored a checkpoint, and queue the task for one that reports it."""

    id: TaskId
    name: TaskName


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
    | RecordCheckpoint
    | RevokeIds
    | TerminateTask
)


class TaskBatch(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Independent operations that share a log entry."""

    operations: Annotated[
        tuple[TaskOperation, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)
    ]
    time: UnixTime
    """The sender's clock. It dates what the batch causes, but never makes anything due."""
    reserved: str = ""
    """Unused. Old log entries may have a string in this position."""
    keeps_failures: bool = False
    """See `TaskTableState.keeps_failures`."""


# What a cron ticker decides (`task/_queue/schedules.py`).


class ScheduleSpec(msgspec.Struct, frozen=True, array_like=True):
    """The options of `Service.cron` that concern the schedule."""

    expression: _CronText
    timezone: _CronText
    overlap: Literal["skip", "allow"]
    catch_up: UnixTime


class ScheduledRun(msgspec.Struct, frozen=True, array_like=True):
    id: TaskId
    arguments: Annotated[bytes, msgspec.Meta(max_length=limits.KIB)]
    span: _Span


class AdvanceSchedule(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Create or update a schedule, and enqueue its run if one is due."""

    name: TaskName
    expected_cursor: UnixTime | None
    """None if the schedule is expected not to exist."""
    spec: ScheduleSpec
    cursor: UnixTime
    next_tick: UnixTime
    missed: Annotated[int, msgspec.Meta(ge=0, le=limits.CRON_MISSED_MAX)] = 0
    run: ScheduledRun | None = None
    reserved: str = ""
    """Unused. Old log entries may have a string in this position."""
    keeps_failures: bool = False
    """See `TaskTableState.keeps_failures`."""


# What an application's own scheduler, such as Celery's, reports (`task/_queue/schedules.py`).

REPORT_SIZE = 200


class ReportedEntry(msgspec.Struct, frozen=True, array_like=True):
    """One of a scheduler's entries. See `ScheduleStatus` for the fields."""

    name: TaskName
    expression: _CronText
    timezone: _CronText
    last_tick: UnixTime
    next_tick: UnixTime
    function: _Label = ""
    last_run: Annotated[str, msgspec.Meta(max_length=limits.TASK_ID_LENGTH)] = ""
    missed: Number = 0


class ReportEntries(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Store some of a scheduler's entries, and remove other schedules of its service."""

    scheduler: TaskName
    entries: Annotated[tuple[ReportedEntry, ...], msgspec.Meta(max_length=REPORT_SIZE)]
    removed: Annotated[tuple[TaskName, ...], msgspec.Meta(max_length=REPORT_SIZE)] = ()
    keeps_failures: bool = True
    """See `TaskTableState.keeps_failures`."""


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
    reviews_schedules: bool = False
    """Only false up to format 5, which forgot a schedule 30 days after its next tick."""
    keeps_failures: bool = False
    """See `TaskTableState.keeps_failures`."""


class ExpireTasks(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Remove the tasks that have finished more than `result_ttl` ago."""

    reading: ClockReading
    keeps_failures: bool = False
    """See `TaskTableState.keeps_failures`."""


class SettleDelayedEvents(msgspec.Struct, frozen=True, array_like=True, tag=4):
    published: tuple[tuple[str, Number], ...] = ()
    """The key and serial number of each delayed event that has been published."""
    postponed: tuple[tuple[str, UnixTime], ...] = ()
    """The keys of the events that were rejected, and when to try again."""


Command = (
    TaskBatch | AdvanceTasks | AdvanceSchedule | ReportEntries | SettleDelayedEvents | ExpireTasks
)

Verdict = Literal[
    "done",
    "ignored",
    "conflict",
    "full",
    "unknown_dependency",
    "cycle",
    "overlapped",
    "too_many_ids",
    "deferred",
    "stale",
    "too_large",
    "forbidden",
    "failures_full",
    "ids_full",
    "revoked",
]
"""The outcome of an operation. A `deferred` one had no effect, and must be submitted again."""

ACCEPTED: tuple[Verdict, ...] = ("done", "ignored")
"""The verdicts for a task that has been enqueued, now or earlier."""

NO_ROOM: tuple[Verdict, ...] = ("full", "failures_full", "ids_full")
"""The verdicts for a request that lacks room in the quota, among failures, or for its ID."""


class TaskVerdicts(msgspec.Struct, frozen=True, array_like=True, tag=1):
    verdicts: tuple[Verdict, ...] = ()
    largest: str = ""
    """If a verdict is `full`, the function or topic that takes the most of the quota."""

    @property
    def lacks_room(self) -> bool:
        return any(verdict in self.verdicts for verdict in NO_ROOM)
