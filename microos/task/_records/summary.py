"""Summaries of the stored tasks and schedules. The CLI imports them, so they must not need trio."""

from typing import Literal

import msgspec


class TaskCounts(msgspec.Struct):
    """The number of stored tasks of one function, by state."""

    name: str
    has_workers: bool
    """Whether a running service declares the function."""
    scheduled: int = 0
    blocked: int = 0
    queued: int = 0
    running: int = 0
    retrying: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    held: int = 0
    """How many of the failed tasks never ran, because the function's signature has changed."""
    overdue: int = 0
    """How many of the running tasks have exceeded their timeout, but can't be stopped."""
    queued_since: float = 0.0
    """The Unix time since which the oldest queued task could have run, or 0 if there is none."""
    handed_back: int = 0
    """How many of the unfinished tasks went to a worker that couldn't start a child process."""
    declined: int = 0
    """How many of the queued tasks wait for another worker, because one didn't understand them."""
    stranded: int = 0
    """How many of the declined tasks no running worker understands."""
    failed_compensations: int = 0
    """How many of the failed and cancelled tasks are compensations."""
    slow_compensations: int = 0
    """How many of the unfinished tasks are compensations whose turn came five minutes ago."""
    cancelled_compensations: int = 0
    """How many of `failed_compensations` are among the cancelled tasks."""
    compensated: int = 0
    """How many of the other failed tasks have compensations, and so can't be retried."""
    declared_errors: int = 0
    """How many of the failed tasks are ordinary outcomes. `compensated` doesn't include them."""
    wrapped: int = 0
    """How many of the kept failures name one of many functions (`EnqueueTask.wrapped`)."""


class TasksChangedInBulk(msgspec.Struct):
    count: int = 0
    """The number of tasks that were changed."""
    spared: int = 0
    """The number that weren't, because they are compensated, or are pending compensations."""
    given_up: int = 0
    """How many of the deleted tasks were compensations that hadn't succeeded."""
    notice: str = ""
    """Explains `spared` or `given_up` to an operator."""


class ScheduleStatus(msgspec.Struct):
    """A cron schedule, a Celery scheduler or one of its entries, and its progress."""

    name: str
    expression: str
    timezone: str
    state: Literal["active", "stopped", "removed"]
    """`stopped` if the service is down, and `removed` if it runs without this schedule."""
    next_tick: float
    """When the schedule is next due, as Unix time, or 0 if its scheduler can't tell."""
    last_tick: float
    """The Unix time up to which its ticks have been enqueued or skipped."""
    last_run: str
    """The ID of the last task that the schedule enqueued."""
    last_state: str
    """The state of that task, or an empty string if it has expired."""
    missed: int
    """The number of ticks that were too late to run."""
    overlapped: int
    """The number of ticks that were skipped because an earlier run was queued or running."""
    function: str = ""
    """The function of its tasks, or an empty string for a scheduler itself."""
    scheduler: str = ""
    """The name of the scheduler that runs it, or an empty string for a cron schedule."""
