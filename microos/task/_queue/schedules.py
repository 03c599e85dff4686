"""The replicated state of cron schedules, which is part of the task state machine.

A schedule has a *cursor*: the time up to which its ticks have been settled. One command moves
the cursor and enqueues the run, provided that nobody else has moved the cursor first, so no tick is
enqueued twice. The command's sender (`task/_schedules/ticker.py`) evaluates the expression, because
replicas may have different time zone databases, or none.

Failures never stop the ticks. A run that is waiting for a retry lets later ones start, and unless
the schedule allows overlap, its retry then waits for a gap between them.

An application's own scheduler, such as Celery's, enqueues its tasks itself, and only reports its
entries. It has a record too, which is named like its election and is due when its next report is.
"""

from math import inf

import msgspec

from microos._base import limits
from microos.task._queue.entry import CurrentEntry
from microos.task._queue.lifecycle import RELEASES_MAX, Lifecycle
from microos.task._queue.requests import TaskRequests
from microos.task._queue.table import TaskTable
from microos.task._records.commands import (
    AdvanceSchedule,
    EnqueueTask,
    ReportEntries,
    ScheduleSpec,
    Verdict,
)
from microos.task._records.record import (
    FINISHED,
    Number,
    TaskRecord,
    UnixTime,
    is_scheduled_run,
    service_of,
    task_key,
)

DAY = 86400.0

UNCLAIMED_DAYS_MAX = 30
"""A schedule is forgotten once the running cluster has found it overdue on this many days."""

WAITING_RUNS_MAX = 10
"""How many runs that can't overlap may wait for a retry. More would leave no gap for new ticks."""

SCHEDULER_LABEL = "scheduler"
"""The label with which an instance names the scheduler that it declares."""


class ScheduleRecord(msgspec.Struct, frozen=True, array_like=True):
    spec: ScheduleSpec
    cursor: UnixTime
    next_tick: UnixTime
    last_run: str = ""
    """The ID of the last task that the schedule enqueued."""
    missed: Number = 0
    overlapped: Number = 0
    reserved: str = ""
    reserved_2: bool = False
    """Unused. These two keep the later fields at their positions in stored data."""
    unclaimed_days: Number = 0
    reviewed_at: UnixTime = 0.0
    """When `unclaimed_days` last grew."""
    scheduler: str = ""
    """The scheduler that reports this record, or empty for a cron schedule."""
    function: str = ""
    """The function that a scheduler's entry runs. A scheduler's own record has none."""

    @property
    def review_at(self) -> float:
        if self.function:  # An entry is forgotten along with its scheduler.
            return inf
        return max(self.next_tick, self.reviewed_at) + DAY


class Schedules:
    def __init__(
        self,
        records: dict[str, ScheduleRecord],
        entry: CurrentEntry,
        tasks: TaskTable,
        requests: TaskRequests,
        lifecycle: Lifecycle,
    ) -> None:
        self._lifecycle = lifecycle
        self._entry = entry
        self._tasks = tasks
        self._requests = requests
        self.records = dict(records)
        self._next_review: float | None = None

    def advance(self, command: AdvanceSchedule) -> Verdict:
        """Move a schedule's cursor, and enqueue its run if there is one."""
        name = command.name
        self._next_review = None
        stored = self.records.get(name)
        # Of several commands that were based on the same cursor, only the first takes effect. This
        # is what keeps a tick from being enqueued twice.
        cursor = None if stored is None else stored.cursor
        if command.expected_cursor != cursor:
            return "ignored"
        if stored is None:
            if not self._has_room_for_schedule(name):
                return "full"
            stored = ScheduleRecord(command.spec, command.cursor, command.next_tick)

        advanced = msgspec.structs.replace(
            stored,
            spec=command.spec,
            cursor=command.cursor,
            next_tick=command.next_tick,
            missed=stored.missed + command.missed,
            unclaimed_days=0,
            reviewed_at=0.0,
        )
        run = command.run
        if run is None:
            self.records[name] = advanced
            return "done"

        if command.spec.overlap == "skip" and self._is_running(name, stored.last_run):
            overlapped = stored.overlapped + 1
            self.records[name] = msgspec.structs.replace(advanced, overlapped=overlapped)
            return "overlapped"

        # The IDs of runs are predictable, so anyone could suppress a tick by taking one.
        run_id = self._requests.unused_id(name, run.id)
        request = EnqueueTask(run_id, name, run.arguments, has_own_id=False, span=run.span)
        verdict = self._requests.enqueue(request)
        if verdict != "done":
            # The cursor stays, so that the tick can be tried again.
            return "full"
        self.records[name] = msgspec.structs.replace(advanced, last_run=run_id)
        if command.spec.overlap == "skip" and self._tasks.state.keeps_failures:
            self._fail_oldest_retries(name)
        return "done"

    def report(self, command: ReportEntries) -> Verdict:
        """Store the entries for which there is room, and return `full` if that wasn't all."""
        self._next_review = None
        for name in command.removed:
            self.records.pop(name, None)
        verdict: Verdict = "done"
        for entry in command.entries:
            if entry.name not in self.records and len(self.records) >= limits.REPORTED_ENTRIES_MAX:
                verdict = "full"
                continue
            self.records[entry.name] = ScheduleRecord(
                ScheduleSpec(entry.expression, entry.timezone, "allow", 0.0),
                entry.last_tick,
                entry.next_tick,
                entry.last_run,
                entry.missed,
                scheduler=command.scheduler,
                function=entry.function,
            )
        return verdict

    def _has_room_for_schedule(self, name: str) -> bool:
        """Return whether both the cluster and the function's service may have another schedule."""
        names = [name for name, record in self.records.items() if not record.scheduler]
        if len(names) >= limits.SCHEDULES_MAX:
            return False
        siblings = [each for each in names if service_of(each) == service_of(name)]
        return len(siblings) < limits.SERVICE_SCHEDULES_MAX

    def _is_running(self, name: str, last_run: str) -> bool:
        """Return whether a new run would overlap with an earlier one."""
        if self._tasks.state.keeps_failures:
            return self._tasks.has_active_run(name)
        # In format 6, even a run that was only waiting for a retry counted.
        task = self._tasks.get(task_key(name, last_run))
        return task is not None and task.name == name and task.state not in FINISHED

    def would_overlap(self, key: str, task: TaskRecord) -> bool:
        """Return whether a task is a run whose retry has to wait for another run."""
        schedule = self.records.get(task.name)
        if schedule is None or schedule.spec.overlap != "skip":
            return False
        is_run = self._tasks.state.keeps_failures and is_scheduled_run(key, task)
        return is_run and self._tasks.has_active_run(task.name, besides=key)

    def _fail_oldest_retries(self, name: str) -> None:
        for key in self._tasks.runs(name, "waiting")[:-WAITING_RUNS_MAX][:RELEASES_MAX]:
            task = self._tasks[key]
            error = f"{WAITING_RUNS_MAX} later runs are waiting for a retry too; {task.error}"
            self._lifecycle.finish(key, task, "failed", error, "failed")

    @property
    def next_review(self) -> float:
        """The Unix time at which `review` next has something to do."""
        if self._next_review is None:  # The leader asks after every command.
            self._next_review = min((each.review_at for each in self.records.values()), default=inf)
        return self._next_review

    def review(self, now: float) -> None:
        """Count the days on which nobody has run a schedule, and forget it after enough of them."""
        # After a month of downtime, every schedule is overdue before its service has had a chance
        # to start. Forgetting it would lose the tick that it has to make up, so however much time
        # has passed since the previous review, it counts as one day.
        if now < self.next_review:
            return
        self._next_review = None
        for name, schedule in list(self.records.items()):
            if now < schedule.review_at:
                continue
            days = schedule.unclaimed_days + 1
            self.records[name] = msgspec.structs.replace(
                schedule, unclaimed_days=days, reviewed_at=now
            )
            if days >= UNCLAIMED_DAYS_MAX:
                del self.records[name]

        for name, schedule in list(self.records.items()):
            if schedule.scheduler and schedule.scheduler not in self.records:
                del self.records[name]

    def remove_overdue(self, now: float) -> None:
        """Forget schedules as format 5 did, whose entries must replay to the same state."""
        self._next_review = None
        for name, schedule in list(self.records.items()):
            if schedule.next_tick + UNCLAIMED_DAYS_MAX * DAY < now:
                del self.records[name]
