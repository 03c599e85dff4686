"""The replicated state of cron schedules, which is part of the task state machine.

A schedule has a *cursor*: the time up to which its ticks have been settled. One command moves
the cursor and enqueues the run, provided that nobody else has moved the cursor first, so no tick is
enqueued twice. The command's sender (`_cron_ticker.py`) evaluates the expression, because replicas
may have different time zone databases, or none.
"""

from math import inf

import msgspec

from microos._base import limits
from microos.task._commands import AdvanceSchedule, EnqueueTask, ScheduledRun, ScheduleSpec, Verdict
from microos.task._entry import CurrentEntry
from microos.task._record import FINISHED, Number, UnixTime, service_of, task_key
from microos.task._requests import TaskRequests
from microos.task._table import TaskTable

DAY = 86400.0

UNCLAIMED_DAYS_MAX = 30
"""A schedule is forgotten once the running cluster has found it overdue on this many days."""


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

    @property
    def review_at(self) -> float:
        return max(self.next_tick, self.reviewed_at) + DAY


class Schedules:
    def __init__(
        self,
        records: dict[str, ScheduleRecord],
        entry: CurrentEntry,
        tasks: TaskTable,
        requests: TaskRequests,
    ) -> None:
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

        if command.spec.overlap == "skip" and self._is_unfinished(name, stored.last_run):
            overlapped = stored.overlapped + 1
            self.records[name] = msgspec.structs.replace(advanced, overlapped=overlapped)
            return "overlapped"

        run_id = self._unused_id(name, run)
        request = EnqueueTask(run_id, name, run.arguments, has_own_id=False, span=run.span)
        verdict = self._requests.enqueue(request)
        if verdict != "done":
            # The cursor stays, so that the tick can be tried again.
            return "full"
        self.records[name] = msgspec.structs.replace(advanced, last_run=run_id)
        return "done"

    def _has_room_for_schedule(self, name: str) -> bool:
        """Return whether both the cluster and the function's service may have another schedule."""
        if len(self.records) >= limits.SCHEDULES_MAX:
            return False
        siblings = [each for each in self.records if service_of(each) == service_of(name)]
        return len(siblings) < limits.SERVICE_SCHEDULES_MAX

    def _is_unfinished(self, name: str, id: str) -> bool:
        task = self._tasks.get(task_key(name, id))
        return task is not None and task.name == name and task.state not in FINISHED

    def _unused_id(self, name: str, run: ScheduledRun) -> str:
        """Return the run's ID, with a suffix if another task has taken it.

        The IDs of runs are predictable, so anyone could otherwise suppress a tick.
        """
        id = run.id
        while self._tasks.knows(task_key(name, id)) and not self._entry.has_worked_enough:
            self._entry.work += 1
            # The ID is shortened to leave room for `#` and a serial number of up to 19 digits.
            id = f"{run.id[: limits.TASK_ID_LENGTH - 20]}#{self._entry.next_serial()}"
        return id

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

    def remove_overdue(self, now: float) -> None:
        """Forget schedules as 0.6 did, whose logs must replay to the same state."""
        self._next_review = None
        for name, schedule in list(self.records.items()):
            if schedule.next_tick + UNCLAIMED_DAYS_MAX * DAY < now:
                del self.records[name]
