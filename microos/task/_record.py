"""The application-facing and stored representations of a task."""

from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec

from microos._base import limits
from microos._base.codec import Decoder
from microos.errors import MicroosError, RemoteProtocolError
from microos.rpc.failure import frame_to_error
from microos.rpc.messages import FailureFrame

TaskState = Literal[
    "scheduled", "queued", "running", "retrying", "succeeded", "failed", "cancelled"
]
"""The stages of a task's life. The last three mean that it has finished."""

FINISHED = ("succeeded", "failed", "cancelled")

SERIAL = "microos.serial"
"""The metadata key under which a task's event carries `TaskRecord.serial`."""

EARLIER_ATTEMPTS = "microos.earlier_attempts"
"""The metadata key under which an event that replaces a lost one carries `TaskRecord.attempts`."""

TIME_MAX = 1 << 37
"""The latest Unix time that can be stored, which is in the year 6325."""

UnixTime = Annotated[float, msgspec.Meta(ge=0, lt=TIME_MAX)]
Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
TaskId = Annotated[str, msgspec.Meta(max_length=limits.TASK_ID_LENGTH, pattern=r"^[^\x00]+\Z")]
TaskName = Annotated[
    str,
    msgspec.Meta(max_length=limits.TASK_NAME_LENGTH, pattern=r"^[^*.]+(\.[^*.]+)+(?<!\.dlq)\Z"),
]


@dataclass(frozen=True)
class TaskStatus:
    """A snapshot of a task's progress, as returned by `TaskHandle.status`.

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
    """A task is `scheduled` until it is due, `queued` until a worker starts it, and `retrying`
    between attempts. It ends up `succeeded`, `failed` or `cancelled`.
    """
    attempts: int
    """The number of attempts that have started."""
    enqueued: float
    """When the task was enqueued, as Unix time."""
    due: float
    """The earliest Unix time at which the task may run."""
    finished: float = 0.0
    """When the task finished, as Unix time, or 0 if it hasn't."""
    error: str = ""
    """The error of the last attempt, or the reason why no worker can start the task."""


class TaskRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A task or a delayed event, as the state machine stores it."""

    name: str
    """The task's name, or the topic of a delayed event."""
    serial: Number
    """Orders tasks that are due at the same time, and distinguishes two uses of the same ID."""
    payload: bytes
    """The encoded arguments, or the `EventRecord` of a delayed event."""
    span: bytes
    enqueued: UnixTime
    due: UnixTime
    """0 for a task without a delay, so that clock skew can't hold it back."""
    has_own_id: bool
    """Whether the application chose the ID, and so may rely on it for deduplication."""
    is_event: bool = False
    state: TaskState = "scheduled"
    time: UnixTime = 0.0
    """When to publish a scheduled task, or when a finished one finished."""
    attempts: Number = 0
    position: Number = 0
    """The position of the event that delivers the task."""
    session: Number = 0
    """The session of the worker that is running the task."""
    error: bytes = b""
    """The `FailureFrame` of the last attempt."""
    result: bytes = b""
    """The encoded return value. It is empty if there was no room for it."""
    is_held: bool = False
    """Whether the function rejected the arguments. Such a task never ran, so it doesn't expire."""

    @property
    def is_cancellable(self) -> bool:
        return self.is_held if self.state in FINISHED else self.state != "running"

    def status(self, id: str) -> TaskStatus:
        return TaskStatus(
            id,
            self.name,
            "queued" if self.state == "scheduled" and not self.time else self.state,
            self.attempts,
            self.enqueued,
            self.due or self.enqueued,
            self.time if self.state in FINISHED else 0.0,
            str(decode_error(self.error)) if self.error else "",
        )


decode_task: Decoder[TaskRecord] = Decoder(TaskRecord)
_decode_failure: Decoder[FailureFrame] = Decoder(FailureFrame)


def decode_error(data: bytes) -> MicroosError:
    """Return the exception that a worker reported."""
    try:
        return frame_to_error(_decode_failure(data))
    except RemoteProtocolError as error:
        return error
