"""Background tasks: durable, optionally delayed, and run at least once.

Source layout
=============

Each floor imports only from those below it, even for type checking. `make lint` enforces that.

    _children/    the child processes that run `def` tasks, and both ends of their pipe
    ──────────────────────────────────────────────────────────────────────────────────────────
    _workers/     takes assignments, runs their attempts and reports the outcomes
    _schedules/   cron expressions, and the elected instance that enqueues their ticks
    ──────────────────────────────────────────────────────────────────────────────────────────
    _tasks.py     `node.tasks`, which enqueues and finds tasks
    ──────────────────────────────────────────────────────────────────────────────────────────
    _requests.py  checks a new task's options, and builds the request that enqueues it
    ──────────────────────────────────────────────────────────────────────────────────────────
    _handle.py    `TaskHandle`, which follows and changes one task
    ──────────────────────────────────────────────────────────────────────────────────────────
    _sagas/       the steps and compensations of a running task
    ──────────────────────────────────────────────────────────────────────────────────────────
    _functions/   a declared task function, and what its code can use
    ──────────────────────────────────────────────────────────────────────────────────────────
    _celery/      what the bridge to Celery needs from the queue and its workers
    _leader/      tells the queue the time, and publishes delayed events
    ──────────────────────────────────────────────────────────────────────────────────────────
    _client/      how any node submits to the queue, reads it and waits for it
    ──────────────────────────────────────────────────────────────────────────────────────────
    _queue/       the replicated queue: a state machine on the Raft log
    ──────────────────────────────────────────────────────────────────────────────────────────
    _records/     the records, commands and summaries that all floors exchange

A task is enqueued in `_tasks.py`, assigned in `_queue/assigner.py` and run in
`_workers/attempt.py`. All replicated state is in `_queue/`, including that of sagas and schedules.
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
