"""Background tasks: durable, optionally delayed, and run at least once.

| Where | Modules |
|---|---|
| The application | `_tasks.py` enqueues, `_functions/function.py` declares, `_functions/current.py` serves a task |
| Whoever has a task's ID | `_handle.py` reads its state and its result, and changes it |
| | `_records/untyped.py` decodes its values for display, and `_records/celery_message.py` a Celery task's |
| Every node | `_client/store.py` submits and looks up, `_client/results.py` waits, `_client/inspector.py` lists |
| The Raft log | `_queue/state_machine.py`, which lists its parts |
| The leader | `_leader/timer.py` reports the time, `_leader/delayed_events.py` publishes |
| A worker | `_workers/worker.py` takes `_client/assignments.py`, and runs `_workers/attempt.py` or `_children/process_pool.py` |
| For Celery | `_celery/worker_hooks.py` follows a worker's life, and `_celery/survey.py` reads the backlog |
| | `_celery/revoker.py` revokes and terminates tasks |
| Sagas | `_sagas/steps.py` runs steps in a worker, and `_queue/sagas.py` stores them in the Raft log |
| One elected worker | `_schedules/ticker.py` enqueues the ticks that `_schedules/cron.py` computes |
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos.task._functions.current import CurrentTask, RetryLater, current_task
    from microos.task._functions.function import TaskOptions
    from microos.task._handle import TaskHandle
    from microos.task._records.record import (
        TaskAttempt,
        TaskCompensation,
        TaskDetails,
        TaskState,
        TaskStatus,
        TaskStep,
    )
    from microos.task._tasks import TaskEnqueuer, Tasks

__all__ = [
    "CurrentTask",
    "RetryLater",
    "TaskAttempt",
    "TaskCompensation",
    "TaskDetails",
    "TaskEnqueuer",
    "TaskHandle",
    "TaskOptions",
    "TaskState",
    "TaskStatus",
    "TaskStep",
    "Tasks",
    "current_task",
]

export_lazily(globals())
