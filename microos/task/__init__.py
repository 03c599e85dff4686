"""Background tasks: durable, optionally delayed, and run at least once."""

from typing import TYPE_CHECKING

from microos._base.exports import export_lazily

if TYPE_CHECKING:
    from microos.task._record import TaskState, TaskStatus
    from microos.task._tasks import TaskEnqueuer, TaskHandle, Tasks

__all__ = ["TaskEnqueuer", "TaskHandle", "TaskState", "TaskStatus", "Tasks"]

export_lazily(globals())
