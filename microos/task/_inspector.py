"""Reads tasks and schedules for admin operations, health rules, cluster metrics and cron ticks.

Only members hold the task state machine, so each read is a `MemberQuery`. Results leave out the
tasks that the caller may not read.
"""

import dataclasses
from functools import partial
from heapq import nlargest
from itertools import islice
from typing import Annotated, Literal, get_args

import msgspec
import trio
from msgspec.structs import replace

from microos._base import limits
from microos._base.codec import Decoder
from microos._cluster.consensus.ask_member.queries import MemberQuery
from microos._telemetry.metric_registry import MetricFamily, Sample
from microos.discovery._discovery import Discovery
from microos.errors import NoQuorumError
from microos.sync._machine import LockMachine
from microos.sync._messages import LEADERS
from microos.task._record import TaskId, TaskName, TaskRecord, TaskState, TaskStatus
from microos.task._schedules import ScheduleRecord
from microos.task._store import TaskStore
from microos.task._summary import ScheduleStatus, TaskCounts

NAMES_MAX = 1000
"""The number of task functions that a summary covers, busiest first."""

SCAN_BATCH = 1000
"""The number of records that a listing examines before it lets other tasks run."""

LISTED_ERROR_LENGTH = 200

POSTPONED_HORIZON = 10.0
"""Seconds within which the scheduler retries every task that it has postponed."""


class ReadSchedule(msgspec.Struct, frozen=True, array_like=True, tag=1):
    name: TaskName


class SummarizeTasks(msgspec.Struct, frozen=True, array_like=True, tag=2):
    pass


class ListTasks(msgspec.Struct, frozen=True, array_like=True, tag=3):
    names: Annotated[frozenset[str], msgspec.Meta(max_length=NAMES_MAX)]
    state: TaskState | None
    limit: Annotated[int, msgspec.Meta(ge=1, le=limits.TASKS_LISTED_MAX)]


class ReadTask(msgspec.Struct, frozen=True, array_like=True, tag=4):
    id: TaskId


TaskQuestion = ReadSchedule | SummarizeTasks | ListTasks | ReadTask


class TaskReading(msgspec.Struct, frozen=True, array_like=True):
    """The response to a `TaskQuestion`. Only the fields that it asked for are set."""

    now: float
    """The Unix time on the member that responded."""
    schedule: ScheduleRecord | None = None
    counts: list[TaskCounts] = []
    schedules: list[ScheduleStatus] = []
    size: int = 0
    quota: int = 0
    tasks: list[TaskStatus] = []
    record: TaskRecord | None = None
    evictable_size: int = 0
    held: dict[str, int] = {}
    """The number of tasks that failed because of a signature change, by function name."""
    waiting_since: dict[str, float] = {}
    """The Unix time at which the oldest queued or retrying task became due, by function name."""
    postponed: list[str] = []
    """The functions and topics whose due events were rejected by the event store."""


_decode_question: Decoder[TaskQuestion] = Decoder(TaskQuestion)
_decode_reading: Decoder[TaskReading] = Decoder(TaskReading)


class TaskInspector:
    """Queries a member's task state. Each method raises as `MemberQuery.query` does."""

    def __init__(self, store: TaskStore, locks: LockMachine, discovery: Discovery) -> None:
        self.kernel = kernel = store.kernel
        self._clock = kernel.runtime.clock
        self._store = store
        self._machine = store.machine
        self._locks = locks
        self._discovery = discovery
        self._queries = MemberQuery(
            kernel,
            "microos.task.inspect",
            _decode_question,
            _decode_reading,
            self._respond,
            authorize=self._authorize,
            redact=self._redact,
        )
        if not kernel.settings.client:
            kernel.telemetry.add_cluster_metrics("tasks", self._collect_metrics)

    async def read_schedule(self, name: str, timeout: float) -> TaskReading:
        """Read a schedule, preferably from the leader, whose clock also releases delayed tasks."""
        deadline, leader = self._clock.now() + timeout, self.kernel.log.leader
        return await self._queries.query(ReadSchedule(name), deadline, prefer=leader)

    async def summarize(self, timeout: float) -> TaskReading:
        return await self._ask(SummarizeTasks(), timeout)

    async def summarize_all(self, timeout: float) -> TaskReading:
        """Summarize for monitoring, where leaving out unreadable tasks would hide problems."""
        return await self._queries.query(SummarizeTasks(), self._clock.now() + timeout)

    async def search(
        self, name: str, state: TaskState | None, limit: int, timeout: float
    ) -> list[TaskStatus]:
        """Return the most recently enqueued tasks, optionally of one function or in one state."""
        names = [name] if name else [each.name for each in (await self.summarize(timeout)).counts]
        request = ListTasks(frozenset(names), state, limit)
        self._authorize(request)
        return (await self._ask(request, timeout)).tasks

    async def read_task(self, id: str, timeout: float) -> TaskReading:
        return await self._ask(ReadTask(id), timeout)

    async def _ask(self, request: TaskQuestion, timeout: float) -> TaskReading:
        return self._redact(await self._queries.query(request, self._clock.now() + timeout))

    def _authorize(self, request: TaskQuestion) -> None:
        access = self.kernel.access
        if isinstance(request, ListTasks):
            for name in sorted(request.names):
                access.require("task.read", name)
        elif isinstance(request, ReadSchedule) and not access.runs(_service_of(request.name)):
            access.reject(f"schedule {request.name!r}", "only its own service may run it")

    def _redact(self, reading: TaskReading) -> TaskReading:
        access = self.kernel.access
        if reading.record is not None:
            access.require("task.read", reading.record.name)
        may_see = partial(access.may_see, "task.read")
        return replace(
            reading,
            held={name: count for name, count in reading.held.items() if may_see(name)},
            waiting_since={name: at for name, at in reading.waiting_since.items() if may_see(name)},
            postponed=[name for name in reading.postponed if may_see(name)],
            counts=[each for each in reading.counts if may_see(each.name)],
            schedules=[s for s in reading.schedules if may_see(s.name)],
        )

    async def _collect_metrics(self, timeout: float) -> list[MetricFamily]:
        if not self.kernel.log.has_leader:  # Don't make the scrape wait for the timeout.
            raise NoQuorumError("tasks cannot be counted because the cluster has no leader")
        return _metrics(await self.summarize_all(timeout))

    # Request handlers, which run on nodes with a Raft log replica.

    async def _respond(self, request: TaskQuestion) -> TaskReading:
        machine, now = self._machine, self._clock.wall()
        match request:
            case ReadSchedule(name):
                return TaskReading(now, schedule=machine.schedules.get(name))
            case ReadTask(id):
                task = machine.get(id)
                return TaskReading(
                    now, record=task, tasks=[self._store.status_of(id, task)] if task else []
                )
            case ListTasks():
                return TaskReading(now, tasks=await self._scan(request))
        schedules = [
            self._schedule_status(name, stored)
            for name, stored in sorted(machine.schedules.items())
            if not stored.has_expired(now)
        ]
        counts, soon = self._count(), islice(machine.due(now + POSTPONED_HORIZON), SCAN_BATCH)
        oldest = filter(None, (machine.oldest_awaiting(each.name) for each in counts))
        return TaskReading(
            now,
            counts=counts,
            schedules=schedules,
            size=machine.size,
            quota=machine.quota,
            evictable_size=machine.evictable_size,
            held={each.name: held for each in counts if (held := machine.held[each.name])},
            waiting_since={task.name: max(task.due, task.enqueued) for task in oldest},
            postponed=sorted({task.name for _, task in soon if task.time > task.due}),
        )

    def _count(self) -> list[TaskCounts]:
        by_name: dict[str, dict[str, int]] = {}
        for (name, state), count in self._machine.counts.items():
            by_name.setdefault(name, {})[state] = count
        busiest = nlargest(NAMES_MAX, by_name, key=lambda name: sum(by_name[name].values()))
        has_workers = self._store.has_workers
        return [TaskCounts(name, has_workers(name), **by_name[name]) for name in sorted(busiest)]

    async def _scan(self, request: ListTasks) -> list[TaskStatus]:
        def matches(name: str, state: str) -> bool:
            return name in request.names and request.state in (None, state)

        total = sum(count for key, count in self._machine.counts.items() if matches(*key))
        found: list[TaskStatus] = []
        for number, id in enumerate(self._machine.newest_first(), 1):
            if len(found) >= min(total, request.limit):
                break
            task = self._machine.get(id)
            if task and not task.is_event and matches(task.name, task.state):
                status = self._store.status_of(id, task)
                error = status.error[:LISTED_ERROR_LENGTH]
                found.append(dataclasses.replace(status, error=error))
            if not number % SCAN_BATCH:
                await trio.lowlevel.checkpoint()
        return found

    def _schedule_status(self, name: str, stored: ScheduleRecord) -> ScheduleStatus:
        state: Literal["active", "stopped", "removed"] = "active"
        if self._locks.owner(LEADERS, name) is None:
            is_running = self._discovery.instances(_service_of(name))
            state = "removed" if is_running else "stopped"
        run = self._machine.get(stored.last_run)
        return ScheduleStatus(
            name,
            stored.spec.expression,
            stored.spec.timezone,
            state,
            stored.next_tick,
            stored.last_run,
            run.state if run else "",
            stored.missed,
            stored.overlapped,
        )


def _service_of(name: str) -> str:
    return name.rpartition(".")[0]


def _metrics(summary: TaskReading) -> list[MetricFamily]:
    schedules = [each for each in summary.schedules if each.state != "removed"]
    return [
        MetricFamily(
            "microos_tasks",
            "gauge",
            "Background tasks that are stored, by state.",
            ("task", "state"),
            [
                Sample((each.name, state), getattr(each, state))
                for each in summary.counts
                for state in get_args(TaskState)
            ],
        ),
        MetricFamily(
            "microos_task_quota_used_ratio",
            "gauge",
            "Share of the task quota that is in use, including results that can be evicted.",
            (),
            [Sample((), summary.size / summary.quota)],
        ),
        MetricFamily(
            "microos_schedule_overdue_seconds",
            "gauge",
            "Time for which a cron schedule has been due without enqueuing its task.",
            ("task",),
            [Sample((each.name,), max(0.0, summary.now - each.next_tick)) for each in schedules],
        ),
        MetricFamily(
            "microos_schedule_skipped_ticks",
            "counter",
            "Ticks of a cron schedule that passed without a run, because they were `missed` (at "
            "most 1,000 are counted per outage) or `overlapped`.",
            ("task", "reason"),
            [
                Sample((each.name, reason), getattr(each, reason))
                for each in schedules
                for reason in ("missed", "overlapped")
            ],
        ),
    ]
