"""Lists tasks and schedules, for `Tasks`, admin operations, health rules, metrics and cron ticks.

Only members hold the task state machine, so each read is a `MemberQuery`. Results leave out the
tasks that the caller may not read.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from heapq import nlargest
from itertools import product
from math import inf
from typing import Annotated, Literal, get_args

import msgspec
import trio
from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.telemetry.metric_registry import MetricFamily, Sample
from microos._kernel.consensus.ask_member.queries import MemberQuery
from microos.discovery._discovery import Discovery
from microos.discovery._eligibility import STARTING
from microos.errors import NoQuorumError
from microos.sync._messages import LEADERS
from microos.sync._state_machine import LockStateMachine
from microos.task._client.store import TaskStore
from microos.task._queue.placement import Placement
from microos.task._queue.schedules import SCHEDULER_LABEL, ScheduleRecord
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._queue.table import keys_until
from microos.task._records.celery_message import MessageKind, message_kind
from microos.task._records.commands import REPORT_SIZE, ReportedEntry, ReportEntries
from microos.task._records.record import (
    Number,
    TaskName,
    TaskRecord,
    TaskState,
    TaskStatus,
    id_of,
    is_event_key,
    service_of,
    task_key,
)
from microos.task._records.summary import ScheduleStatus, TaskCounts

NAMES_MAX = 1000
"""The number of task functions that a summary covers, busiest first."""

SCAN_BATCH = 1000
"""The number of records that a listing examines before it lets other tasks run."""

SELECTED_MAX = 20_000
"""The number of tasks in one response to `SelectTasks`, which fit even with the longest IDs."""

LISTED_ERROR_LENGTH = 200

RETRIES_FOLLOWED = 100

POSTPONED_HORIZON = 10.0
"""Seconds within which the leader retries every delayed event that it has postponed."""

SLOW_COMPENSATION = 300.0
"""Seconds after its release at which an unfinished compensation is reported."""

_Names = Annotated[frozenset[str], msgspec.Meta(max_length=NAMES_MAX)]


class ReadSchedule(msgspec.Struct, frozen=True, array_like=True, tag=1):
    name: TaskName


class SummarizeTasks(msgspec.Struct, frozen=True, array_like=True, tag=2):
    pass


class ListTasks(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Return the status of the newest tasks."""

    names: _Names
    states: tuple[TaskState, ...]
    limit: Annotated[int, msgspec.Meta(ge=1, le=limits.TASKS_LISTED_MAX)]


class SelectTasks(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Return the oldest tasks within a range of serial numbers, for a bulk operation."""

    names: _Names
    states: tuple[TaskState, ...]
    after: Number = 0
    until: Number | None = None
    """None in the first request, whose response says where the existing tasks end."""
    wrapped: Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)] = ""
    """Unless this is empty, only the tasks with this `EnqueueTask.wrapped` are returned."""
    kinds: Annotated[frozenset[MessageKind], msgspec.Meta(max_length=NAMES_MAX)] = frozenset()
    """Likewise, for Celery's messages."""


class FindFunction(msgspec.Struct, frozen=True, array_like=True, tag=5):
    name: TaskName


TaskQuestion = ReadSchedule | SummarizeTasks | ListTasks | SelectTasks | FindFunction


class SelectedTask(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: str
    name: str
    state: TaskState
    serial: int
    is_failed_compensation: bool = False


class TaskReading(msgspec.Struct, frozen=True, array_like=True):
    """The response to a `TaskQuestion`. Only the fields that it asked for are set."""

    now: float
    """The Unix time on the member that responded."""
    schedule: ScheduleRecord | None = None
    tasks: list[TaskStatus] = []
    selected: list[SelectedTask] = []
    last_serial: int = 0

    # The summary.
    counts: list[TaskCounts] = []
    schedules: list[ScheduleStatus] = []
    quota: int = 0
    size: int = 0
    backlog_size: int = 0
    """The part of `size` that can't be evicted."""
    largest: str = ""
    """The function or topic with the largest backlog."""
    largest_size: int = 0
    postponed: list[str] = []
    """The topics whose due events were rejected by the event store."""
    has_due: bool = False
    """Whether a task or a delayed event is about to be released."""
    forgot_ago: float = inf
    """Seconds since an ID was last forgotten early."""
    forgotten_age: float = 0.0
    """How many seconds earlier that ID's task had finished."""

    is_known: bool = False
    """The answer to `FindFunction`."""
    workers: dict[str, tuple[str, ...]] = {}
    """Node names by function. One function stands for all of its service's with those workers."""
    failing_workers: dict[str, tuple[str, ...]] = {}
    """The names of the nodes that only get trial tasks, by function."""
    unfit_workers: dict[str, dict[str, int]] = {}
    """For the functions in `workers`, the ranks above 0 by node name."""
    failures_used: dict[str, float] = {}
    """How full the room for failures is, from 0 to 1 or beyond, for the fullest functions."""
    ids_used: float = 0.0
    """The same for the application's own IDs."""
    largest_id_user: str = ""
    """The function that has the most of those, or an empty string for delayed events."""
    fullest_wrapped: dict[str, str] = {}
    """For each Django queue in `failures_used`, the path of the task whose room that describes."""


_decode_question: Decoder[TaskQuestion] = Decoder(TaskQuestion)
_decode_reading: Decoder[TaskReading] = Decoder(TaskReading)


class TaskInspector:
    """Queries a member's task state. Each method raises as `MemberQuery.query` does."""

    def __init__(self, store: TaskStore, locks: LockStateMachine, discovery: Discovery) -> None:
        self.kernel = kernel = store.kernel
        self._clock = kernel.runtime.clock
        self._store = store
        self._state_machine = store.state_machine
        self._locks = locks
        self._discovery = discovery
        self._queries = MemberQuery(
            kernel.any_member,
            "microos.task.inspect",
            _decode_question,
            _decode_reading,
            self._respond,
        )
        if not kernel.settings.client:
            kernel.telemetry.add_cluster_metrics("tasks", self._collect_metrics)

    async def read_schedule(self, name: str, timeout: float) -> TaskReading:
        """Read a schedule, preferably from the leader, whose clock also releases delayed tasks."""
        deadline = self._clock.now() + timeout
        return await self._queries.query(
            ReadSchedule(name), deadline, prefer=self.kernel.log.leader
        )

    async def report_entries(
        self, scheduler: str, entries: list[ReportedEntry], removed: list[str], timeout: float
    ) -> bool:
        """Store a scheduler's entries, then remove some, and return whether all had room."""
        commands = [
            ReportEntries(scheduler, tuple(entries[start : start + REPORT_SIZE]))
            for start in range(0, len(entries), REPORT_SIZE)
        ] + [
            ReportEntries(scheduler, (), tuple(removed[start : start + REPORT_SIZE]))
            for start in range(0, len(removed), REPORT_SIZE)
        ]
        has_room = True
        for command in commands:
            result = await self.kernel.log.execute(TaskStateMachine, command, timeout=timeout)
            has_room = has_room and "full" not in result.verdicts
        return has_room

    async def is_known(self, name: str, timeout: float) -> bool:
        """Return whether a worker declares a function, or any of its tasks are stored."""
        request = FindFunction(name)
        self.kernel.access.require("task.write", name)
        if self._knows(name):  # Only a denial needs the latest state.
            return True
        return (await self._queries.query(request, self._clock.now() + timeout)).is_known

    def _knows(self, name: str) -> bool:
        counts = self._state_machine.tasks.counts
        has_tasks = any(counts[name, state] for state in get_args(TaskState))
        return has_tasks or name in self._state_machine.workers.schedulable

    async def summarize(self, timeout: float) -> TaskReading:
        return self._redact(await self.summarize_all(timeout))

    async def summarize_all(self, timeout: float) -> TaskReading:
        """Summarize for monitoring, where leaving out unreadable tasks would hide problems."""
        return await self._queries.query(SummarizeTasks(), self._clock.now() + timeout)

    async def names(self, name: str | None, timeout: float) -> frozenset[str]:
        """Return `name` or, if it is None, all functions whose tasks the caller may read."""
        if name is not None:
            return frozenset([name])
        return frozenset(each.name for each in (await self.summarize(timeout)).counts)

    async def read(self, request: ListTasks | SelectTasks, timeout: float) -> TaskReading:
        for name in sorted(request.names):
            self.kernel.access.require("task.read", name)
        return await self._queries.query(request, self._clock.now() + timeout)

    def _redact(self, reading: TaskReading) -> TaskReading:
        """Remove the functions and topics that the caller may not read from a summary."""
        may_see = partial(self.kernel.access.may_see, "task.read")
        counts = [each for each in reading.counts if may_see(each.name)]
        schedules = [each for each in reading.schedules if may_see(each.name)]
        largest = reading.largest if may_see(reading.largest) else ""
        postponed = [name for name in reading.postponed if may_see(name)]
        workers = {name: nodes for name, nodes in reading.workers.items() if may_see(name)}
        failing = {name: nodes for name, nodes in reading.failing_workers.items() if may_see(name)}
        return replace(
            reading,
            counts=counts,
            workers=workers,
            failing_workers=failing,
            unfit_workers={
                name: each for name, each in reading.unfit_workers.items() if may_see(name)
            },
            schedules=schedules,
            largest=largest,
            postponed=postponed,
            failures_used={
                name: each for name, each in reading.failures_used.items() if may_see(name)
            },
            fullest_wrapped={
                name: each for name, each in reading.fullest_wrapped.items() if may_see(name)
            },
        )

    async def _collect_metrics(self, timeout: float) -> list[MetricFamily]:
        if not self.kernel.log.has_leader:  # Don't make the scrape wait for the timeout.
            raise NoQuorumError("tasks cannot be counted because the cluster has no leader")
        return _metrics(await self.summarize_all(timeout))

    # Request handlers, which run on nodes with a Raft log replica.

    async def _respond(self, request: TaskQuestion) -> TaskReading:
        now = self._clock.wall()
        match request:
            case ReadSchedule(name):
                return TaskReading(now, schedule=self._state_machine.schedules.records.get(name))
            case FindFunction(name):
                return TaskReading(now, is_known=self._knows(name))
            case ListTasks():
                return TaskReading(now, tasks=await self._list(request))
            case SelectTasks():
                return await self._select(request)
            case SummarizeTasks():
                return self._summarize(now)

    def _summarize(self, now: float) -> TaskReading:
        """Return the answer to `SummarizeTasks`, from this member's copy of the state."""
        state_machine = self._state_machine
        table = state_machine.tasks

        upcoming_keys = keys_until(table.delayed_events, now + POSTPONED_HORIZON, SCAN_BATCH)
        upcoming_events = [table[key] for key in upcoming_keys]
        postponed_topics = {event.name for event in upcoming_events if _is_postponed(event)}
        has_due_event = any((event.due or 0.0) <= now for event in upcoming_events)
        has_due_task = state_machine.next_due <= now or state_machine.has_leftover_work
        has_due_compensation = any(
            attempt.compensations
            for worker in state_machine.workers.state.workers.values()
            for attempt in worker.attempts.values()
        )

        schedules = [
            self._schedule_status(name, stored)
            for name, stored in sorted(state_machine.schedules.records.items())
        ]

        largest = table.largest_backlog()
        workers = self._workers_by_function()
        fullest_rooms = self._fullest_rooms()
        return TaskReading(
            now,
            counts=self._count(),
            schedules=schedules,
            workers=workers,
            unfit_workers={name: self._unfit_workers(name) for name in workers},
            failing_workers=self._failing_workers(),
            quota=table.state.limits.quota,
            size=table.used,
            backlog_size=table.state.limits.quota - table.free,
            failures_used={name: used for name, (used, _) in fullest_rooms.items()},
            fullest_wrapped={name: path for name, (_, path) in fullest_rooms.items() if path},
            largest_id_user=table.largest_id_user(),
            ids_used=table.fraction_of_ids_used(self._store.uptime()),
            largest=largest,
            largest_size=table.backlogs[largest],
            postponed=sorted(postponed_topics),
            has_due=has_due_event or has_due_task or has_due_compensation,
            forgot_ago=self._seconds_since_id_forgotten(),
            forgotten_age=table.state.forgotten_age,
        )

    def _fullest_rooms(self) -> dict[str, tuple[float, str]]:
        """Return how full each function's fullest room for failures is, and its `wrapped`."""
        table = self._state_machine.tasks
        used: dict[str, tuple[float, str]] = {}
        for name, wrapped in table.failures.sizes:
            fraction = table.failures.fraction_used((name, wrapped), table.state.limits.quota)
            used[name] = max((fraction, wrapped), used.get(name, (0.0, "")))
        return {name: used[name] for name in nlargest(NAMES_MAX, used, key=used.__getitem__)}

    def _workers_by_function(self) -> dict[str, tuple[str, ...]]:
        """Return the nodes that each function's tasks may go to, for the health rules.

        One function stands for all those of its service that have the same nodes.
        """
        table = self._state_machine.workers
        examples: dict[tuple[str, tuple[str, ...]], str] = {}
        for name, sessions in sorted(table.schedulable.items()):
            nodes = tuple([table.state.workers[each].spec.node_name for each in sessions])
            examples.setdefault((service_of(name), nodes), name)
        workers = {name: nodes for (_, nodes), name in examples.items()}
        return workers | self._workers_of_last_resort()

    def _unfit_workers(self, name: str) -> dict[str, int]:
        table = self._state_machine.workers
        return {
            table.state.workers[session].spec.node_name: function.standing.rank
            for session, function in table.schedulable[name].items()
            if 0 < function.standing.rank < STARTING
        }

    def _workers_of_last_resort(self) -> dict[str, tuple[str, ...]]:
        """Return the unfit nodes that get a function's tasks because the better ones decline."""
        table = self._state_machine.workers
        found: dict[str, tuple[str, ...]] = {}
        for name, schedulable in table.schedulable.items():
            scheduling = table.state.scheduling[name]
            is_recent = self._state_machine.uptime < scheduling.last_resort_until
            unfit = [
                table.state.workers[session]
                for session, each in schedulable.items()
                if each.standing.rank  # A fit worker has rank 0.
            ]
            if is_recent and unfit and len(found) < NAMES_MAX:
                found[name] = tuple(sorted(each.spec.node_name for each in unfit))
        return found

    def _failing_workers(self) -> dict[str, tuple[str, ...]]:
        table = self._state_machine.workers
        failing: dict[str, tuple[str, ...]] = {}
        for name in sorted(table.schedulable):
            nodes = Placement(table, name, self._store.uptime()).ejected_nodes()
            if nodes and len(failing) < NAMES_MAX:
                failing[name] = nodes
        return failing

    def _seconds_since_id_forgotten(self) -> float:
        """Return how long ago an ID was last forgotten before `result_ttl`, or infinity."""
        state = self._state_machine.tasks.state
        if state.forgotten > 0:
            return self._store.uptime() - state.forgotten_at
        return inf

    def _count(self) -> list[TaskCounts]:
        table = self._state_machine.tasks
        by_name: dict[str, dict[str, int]] = {}
        for (name, state), count in table.counts.items():
            by_name.setdefault(name, {})[state] = count
        busiest = nlargest(NAMES_MAX, by_name, key=lambda name: sum(by_name[name].values()))
        cutoff = self._clock.wall() - SLOW_COMPENSATION
        slow_keys = keys_until(table.compensating, cutoff, SCAN_BATCH)
        slow = Counter(table[key].name for key in slow_keys)
        counts: list[TaskCounts] = []
        for name in sorted(busiest):
            has_workers = name in self._state_machine.workers.schedulable
            function_counts = TaskCounts(name, has_workers, **by_name[name])
            function_counts.slow_compensations = slow[name]
            if function_counts.queued:
                function_counts.queued_since = table.queued_since(name)
            for (_, declines), queue in table.queues.get(name, {}).items():
                if declines.fingerprints:
                    function_counts.declined += len(queue)
                if self._state_machine.workers.have_all_declined(name, declines):
                    function_counts.stranded += len(queue)
            counts.append(function_counts)
        return counts

    async def _list(self, request: ListTasks) -> list[TaskStatus]:
        newest_first = list(reversed(self._state_machine.tasks.state.records))
        matches = await self._scan(request, newest_first, request.limit, lambda task: True)
        statuses = [self._store.status_of(id_of(key), task) for key, task in matches]
        return [
            dataclasses.replace(status, error=status.error[:LISTED_ERROR_LENGTH])
            for status in statuses
        ]

    async def _select(self, request: SelectTasks) -> TaskReading:
        table = self._state_machine.tasks
        oldest_first = list(table.state.records)
        until = request.until
        if until is None:
            until = table[oldest_first[-1]].serial if oldest_first else 0

        def is_selected(task: TaskRecord) -> bool:
            return (
                request.after < task.serial <= until
                and request.wrapped in ("", task.wrapped)
                and (not request.kinds or message_kind(task) in request.kinds)
            )

        matches = await self._scan(request, oldest_first, SELECTED_MAX, is_selected)
        selected = [
            SelectedTask(
                id_of(key), task.name, task.state, task.serial, task.is_failed_compensation
            )
            for key, task in matches
        ]
        return TaskReading(self._clock.wall(), selected=selected, last_serial=until)

    async def _scan(
        self,
        request: ListTasks | SelectTasks,
        keys: Iterable[str],
        limit: int,
        extra_filter: Callable[[TaskRecord], bool],
    ) -> list[tuple[str, TaskRecord]]:
        """Return the first tasks that match a request, without their arguments and results.

        Commands are applied while the scan pauses, so `keys` must be a copy, and a task may be gone
        by the time its turn comes.
        """
        counts = self._state_machine.tasks.counts
        combinations = product(request.names, request.states)
        if not any(counts[name, state] for name, state in combinations):
            return []  # Don't decode every record only to find nothing.

        def is_match(task: TaskRecord) -> bool:
            is_requested = task.name in request.names and task.state in request.states
            return is_requested and extra_filter(task)

        matches: list[tuple[str, TaskRecord]] = []
        for examined, key in enumerate(keys, 1):
            # Delayed events share the table, but aren't tasks.
            task = None if is_event_key(key) else self._state_machine.tasks.get(key)
            if task is not None and is_match(task):
                # The record is a decoded copy, so this frees memory without changing the table.
                task.payload = b""
                task.data = b""
                task.steps = ()
                matches.append((key, task))
                if len(matches) == limit:
                    break
            if examined % SCAN_BATCH == 0:
                await trio.lowlevel.checkpoint()
        return matches

    def _schedule_status(self, name: str, stored: ScheduleRecord) -> ScheduleStatus:
        """Describe a stored schedule, including whether any running instance still declares it."""
        # Every instance that declares the schedule stands for election, so it has a leader if one
        # of them is running.
        state: Literal["active", "stopped", "removed"]
        instances = self._discovery.instances(service_of(stored.scheduler or name))
        if self._locks.owner(LEADERS, stored.scheduler or name) is not None:
            state = "active"
        elif stored.scheduler:
            # One that keeps crashing mostly has no leader, and must still count as overdue.
            declared = (each.labels.get(SCHEDULER_LABEL) for each in instances)
            state = "active" if stored.scheduler in declared else "stopped"
        elif any(not (each.is_registered or each.cluster) for each in instances):
            state = "removed"  # The service is running, but its code no longer has this schedule.
        else:
            state = "stopped"

        function = stored.function if stored.scheduler else name
        last_run = self._latest_retry(stored) if stored.function else stored.last_run
        run = self._state_machine.tasks.recall(task_key(function or name, last_run))
        return ScheduleStatus(
            name=name,
            expression=stored.spec.expression,
            timezone=stored.spec.timezone,
            state=state,
            next_tick=stored.next_tick,
            last_tick=stored.cursor,
            last_run=last_run,
            last_state=run.state if run else "",
            missed=stored.missed,
            overlapped=stored.overlapped,
            function=run.name if run else function,
            scheduler=stored.scheduler,
        )

    def _latest_retry(self, entry: ScheduleRecord) -> str:
        """Return the ID of the task that has the outcome of an entry's last run.

        Celery retries a task by sending another, which we store as `ID:1`, `ID:2` and so on.
        """
        latest = entry.last_run
        for number in range(1, RETRIES_FOLLOWED + 1):
            id = f"{entry.last_run}:{number}"
            if not self._state_machine.tasks.knows(task_key(entry.function, id)):
                break
            latest = id
        return latest


def _is_postponed(event: TaskRecord) -> bool:
    """Return whether the leader has failed to publish a delayed event, and will try again later."""
    original_due = event.enqueued  # That is what a delayed event keeps in this field.
    return (event.due or 0.0) > original_due


def _metrics(summary: TaskReading) -> list[MetricFamily]:
    """Convert a summary into the cluster-level metrics of tasks and schedules."""
    task_counts: list[Sample] = []
    for counts in summary.counts:
        by_state = {state: getattr(counts, state) for state in get_args(TaskState)}
        # An alert on failed tasks must not fire for an ordinary outcome.
        by_state["failed"] -= counts.declared_errors
        by_state["declared_error"] = counts.declared_errors
        task_counts += [Sample((counts.name, state), count) for state, count in by_state.items()]

    overdue: list[Sample] = []
    skipped: list[Sample] = []
    for schedule in summary.schedules:
        if schedule.state == "removed":
            continue  # Nobody will run it again, so it would be overdue until it is forgotten.
        if not (schedule.scheduler and schedule.function):  # An entry's next tick is an estimate.
            overdue.append(Sample((schedule.name,), max(0.0, summary.now - schedule.next_tick)))
        skipped.append(Sample((schedule.name, "missed"), schedule.missed))
        skipped.append(Sample((schedule.name, "overlapped"), schedule.overlapped))

    return [
        MetricFamily(
            name="microos_tasks",
            kind="gauge",
            help="Background tasks that are stored, by state. One that has ended with an error "
            "from its `raises`, or whose dependency was cancelled, counts as `declared_error` "
            "instead of `failed`.",
            label_names=("task", "state"),
            samples=task_counts,
        ),
        MetricFamily(
            name="microos_task_quota_used_ratio",
            kind="gauge",
            help="Share of the task quota that is in use, including results that can be evicted.",
            label_names=(),
            samples=[Sample((), summary.size / summary.quota)],
        ),
        MetricFamily(
            name="microos_schedule_overdue_seconds",
            kind="gauge",
            help="Time for which a cron schedule has been due without enqueuing its task.",
            label_names=("task",),
            samples=overdue,
        ),
        MetricFamily(
            name="microos_schedule_skipped_ticks",
            kind="counter",
            help="Ticks of a cron schedule that passed without a run, because they were `missed` "
            "(at most 1,000 are counted per outage) or `overlapped`.",
            label_names=("task", "reason"),
            samples=skipped,
        ),
    ]
