"""The replicated state of cron schedules, which is part of the task state machine.

A schedule has a *cursor*: the time up to which its ticks have been settled. One command moves
the cursor and enqueues the run, provided that nobody else has moved the cursor first, so no tick is
enqueued twice. The command's sender (`_cron_ticker.py`) evaluates the expression, because replicas
may have different time zone databases, or none.
"""

import msgspec

from microos._base import limits
from microos.task._commands import AdvanceSchedule, EnqueueTask, ScheduledRun, ScheduleSpec, Verdict
from microos.task._entry import CurrentEntry
from microos.task._record import FINISHED, Number, UnixTime, service_of, task_key
from microos.task._requests import TaskRequests
from microos.task._table import TaskTable

RETENTION = 30 * 86400.0
"""Seconds after its next tick at which a schedule that nobody runs is forgotten."""


class ScheduleRecord(msgspec.Struct, frozen=True, array_like=True):
    spec: ScheduleSpec
    cursor: UnixTime
    next_tick: UnixTime
    last_run: str = ""
    """The ID of the last task that the schedule enqueued."""
    missed: Number = 0
    overlapped: Number = 0

    def has_expired(self, now: float) -> bool:
        return self.next_tick + RETENTION < now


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

    def advance(self, command: AdvanceSchedule) -> Verdict:
        """Move a schedule's cursor, and enqueue its run if there is one."""
        name = command.name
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

    def remove_expired(self, now: float) -> None:
        for name, schedule in list(self.records.items()):
            if schedule.has_expired(now):
                del self.records[name]
