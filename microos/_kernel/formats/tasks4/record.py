"""The stored representation of a task in formats 3 and 4."""

from operator import attrgetter
from typing import Annotated, Literal

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._kernel.formats.tasks4 import limits

TaskState = Literal[
    "scheduled", "blocked", "queued", "running", "retrying", "succeeded", "failed", "cancelled"
]
"""The stages of a task's life. The last three mean that it has finished."""

WAITING = ("scheduled", "blocked", "queued", "retrying")
FINISHED = ("succeeded", "failed", "cancelled")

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


def is_event_key(key: str) -> bool:
    return key.startswith("\0")


def id_of(key: str) -> str:
    """Return the ID in a task's key."""
    return key.partition("\0")[2]


StoredAttempt = tuple[int, str, float, float, str, str]
"""An attempt's number, worker, start, end, outcome and error."""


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
    """What a task contributes to the choice of its worker (`placement.py`)."""

    region: str = ""
    """The region of the node that enqueued it, if that has one."""
    failed_on: tuple[Number, ...] = ()
    """The sessions of the last few workers on which it has failed, latest last."""
    declines: Declines = Declines()
    review_at: float | None = None
    """The uptime at which to check whether the arguments fit no worker."""
    failed_reviews: Number = 0


_NO_ROUTING = TaskRouting()

Lane = tuple[bool, Declines]
"""Whether a task is isolated, and who has declined it.

A function has a queue for each lane, so that tasks which wait for particular workers don't hold up
the others.
"""


class StoredStep(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: str
    attempt: Number
    started: UnixTime
    finished: UnixTime
    data: bytes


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
    """When the task finished, on `Tasks.uptime`, which a wrong clock can't advance."""
    reason: str = ""
    """The `reason` of the error that `result` raises, if `data` doesn't hold one."""
    data: bytes = b""
    """The encoded result, or the `FailureFrame` of the exception that failed the task."""
    is_held: bool = False
    """Whether the function rejected the arguments. Such a task never ran, so it doesn't expire."""

    was_handed_back: bool = False
    """Whether a worker has failed to start a child process for the next attempt."""
    routing: TaskRouting = _NO_ROUTING
    machine: str = ""
    """The untrusted machine whose share of the quota the task counts against, if any."""

    # Sagas (`sagas.py`).
    steps: tuple[StoredStep, ...] = ()
    compensations: tuple[StoredCompensation, ...] = ()
    """In the order of their registration."""
    compensates: CompensatedTask | None = None
    """If this task is a compensation, the task that has registered it."""
    next_compensation: str = ""
    """The key of the compensation that is waiting for this one to finish."""
    retried_origin: TaskOrigin | None = None
    """Preserves `origin` across a manual retry."""

    progress_data: bytes = b""
    """What the latest attempt has reported."""

    @property
    def origin(self) -> TaskOrigin:
        return self.retried_origin or (self.serial, self.enqueued)

    @property
    def is_finished(self) -> bool:
        return self.state in FINISHED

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
    def lane(self) -> Lane:
        return self.is_isolated, self.routing.declines

    @property
    def runnable_since(self) -> float:
        return self.due or self.enqueued


decode_task: Decoder[TaskRecord] = Decoder(TaskRecord)

_ARRAY_HEADER_SIZE = 3
_TAIL_START = TaskRecord.__struct_fields__.index("routing")
_tail_of = attrgetter(*TaskRecord.__struct_fields__[_TAIL_START:])
_EMPTY_TAIL = _tail_of(TaskRecord(""))
_EMPTY_TAIL_SIZE = sum(len(encode(each)) for each in _EMPTY_TAIL)
_SHORT_HEADER = encode([None] * _TAIL_START)[:_ARRAY_HEADER_SIZE]


def encode_task(task: TaskRecord) -> bytes:
    """Encode a record, leaving out the fields that format 3 lacked if all of them are empty.

    Sizes decide what fits the quota, so replaying a log of format 3 must produce the same ones.
    """
    # Either result is a copy, which is half the size, because the encoder over-allocates.
    data = memoryview(encode(task))
    if _tail_of(task) != _EMPTY_TAIL:
        return bytes(data)
    return _SHORT_HEADER + data[_ARRAY_HEADER_SIZE:-_EMPTY_TAIL_SIZE]


_Text = Annotated[str, msgspec.Meta(max_length=limits.EVENT_STRING_LENGTH)]


class EventRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The payload of a delayed event, which was only accepted if it had this shape."""

    topic: Annotated[str, msgspec.Meta(min_length=1, max_length=limits.EVENT_STRING_LENGTH)]
    key: _Text
    id: _Text
    time: Annotated[int, msgspec.Meta(ge=0, lt=1 << 57)]
    origin: _Text
    data: Annotated[bytes, msgspec.Meta(max_length=limits.EVENT_MAX)]
    content_type: _Text = ""
    metadata: Annotated[
        dict[_Text, _Text], msgspec.Meta(max_length=limits.EVENT_METADATA_PAIRS)
    ] = {}
    span: Annotated[bytes, msgspec.Meta(max_length=limits.EVENT_TRACE_CONTEXT_MAX)] = b""


decode_event: Decoder[EventRecord] = Decoder(EventRecord)
