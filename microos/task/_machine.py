"""State machine 13: background tasks and delayed events, with their status and results.

    enqueue ─▶ scheduled ─ published ─▶ queued ─ claim ─▶ running ─▶ succeeded
                   ▲                      │                 │ ▲
                   └──── event lost ──────┴──────────── retrying ─▶ failed

This machine is the source of truth, and a task's event only delivers it. The leader may therefore
publish a task any number of times (`_scheduler.py`): a worker claims the task before each attempt
(`_worker.py`), and the claim rejects duplicates and cancelled tasks.

Invariants:

- A task keeps its arguments until it has succeeded or been cancelled, and only finished tasks are
  ever removed.
- A full quota evicts only the successful and cancelled tasks whose ID was generated, because nobody
  relies on those for deduplication.
- Command results contain no application data, because they are replicated to clients.

Records and index entries are stored as `bytes`, which halves their size and hides them from the
garbage collector.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import islice
from math import inf
from struct import Struct
from typing import Annotated, Any, Literal

import msgspec
from msgspec.structs import replace
from sortedcontainers import SortedList  # type: ignore[import-untyped]

from microos._base import limits
from microos._base.codec import encode
from microos._base.types import SessionId, pack_position
from microos._security.access import Authorizer
from microos.event._machine import EventMachine, PublishEvents
from microos.event._record import decode_record
from microos.raft.entry import CommandStamp
from microos.raft.machine import TypedMachine
from microos.task._record import (
    FINISHED,
    Number,
    TaskId,
    TaskName,
    TaskRecord,
    UnixTime,
    decode_task,
)
from microos.task._schedules import AdvanceSchedule, ScheduleRecord

NUMBER = 13

RECORD_OVERHEAD = 250
"""The bytes of memory that a task needs in addition to its ID and its encoded record."""

EXPIRED_MAX = 1024
"""The number of tasks that one command may expire, so that it can't block the event loop."""

_Span = Annotated[bytes, msgspec.Meta(max_length=limits.EVENT_TRACE_CONTEXT_MAX)]
_Value = Annotated[bytes, msgspec.Meta(max_length=limits.TASK_VALUE_MAX)]
_prefix = Struct(">QQ")
"""The start of an index entry: a time in microseconds or a position, and the serial number."""


class EnqueueTask(msgspec.Struct, frozen=True, array_like=True, tag=1):
    id: TaskId
    name: TaskName
    arguments: _Value
    time: UnixTime
    due: UnixTime = 0.0
    has_own_id: bool = True
    span: _Span = b""


class DelayEvent(msgspec.Struct, frozen=True, array_like=True, tag=2):
    record: bytes
    """An `EventRecord`, whose ID prevents a new leader from publishing it a second time."""
    due: UnixTime
    has_own_id: bool


class CancelTask(msgspec.Struct, frozen=True, array_like=True, tag=3):
    id: TaskId
    name: TaskName
    time: UnixTime


class RetryTask(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Schedule a failed task again."""

    id: TaskId
    name: TaskName


class ClaimTask(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Ask whether to run the task that an event delivers."""

    id: TaskId
    name: TaskName
    serial: Number
    position: Number
    attempt: Number
    is_redrive: bool
    """Whether the event is a dead letter that an operator has retried."""


class ReportTask(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Record the outcome of an attempt, or that the worker has given up."""

    id: TaskId
    name: TaskName
    serial: Number
    position: Number
    state: Literal["retrying", "succeeded", "failed", "cancelled"]
    time: UnixTime
    data: _Value
    """The result if the task succeeded, and otherwise the error."""
    is_held: bool = False


TaskOperation = EnqueueTask | DelayEvent | CancelTask | RetryTask | ClaimTask | ReportTask

Verdict = Literal["done", "ignored", "conflict", "full", "failed", "expired", "overlapped"]
"""The outcome of an operation.

A claim gets `failed` if only the task's dead letter is missing, and `expired` if it is for a dead
letter that has outlived its task.
"""


class TaskBatch(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Independent operations that share a log entry."""

    operations: Annotated[
        tuple[TaskOperation, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)
    ]


class AdvanceTasks(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The leader's command, which also expires tasks and replicates the leader's settings."""

    now: UnixTime
    quota: Number
    result_ttl: UnixTime
    published: tuple[tuple[str, Number, Number], ...] = ()
    """The ID, serial number and event position of each task that has been published."""
    postponed: tuple[tuple[str, UnixTime], ...] = ()
    """The tasks whose events were rejected, and when to try again."""
    lost: tuple[tuple[str, Number], ...] = ()
    """The ID and position of each task whose event will never be delivered."""


class TaskVerdicts(msgspec.Struct, frozen=True, array_like=True, tag=1):
    verdicts: tuple[Verdict, ...] = ()


class TasksChanged(msgspec.Struct, frozen=True):
    """A command was applied, which finished the tasks with these IDs."""

    finished: tuple[str, ...]


class _TaskSnapshot(msgspec.Struct, frozen=True, array_like=True):
    epoch: Number = 0
    serial: Number = 0
    now: UnixTime = 0.0
    quota: Number = limits.TASK_QUOTA
    result_ttl: UnixTime = limits.TASK_RESULT_TTL
    evicted: Number = 0
    ids: list[str] = []
    records: list[bytes] = []
    schedules: dict[str, ScheduleRecord] = {}


Command = TaskBatch | AdvanceTasks | AdvanceSchedule


class TaskMachine(TypedMachine[Command, TaskVerdicts, _TaskSnapshot]):
    """The replicated state machine that stores tasks and delayed events."""

    number = NUMBER
    name = "tasks"

    def __init__(self) -> None:
        self.load(_TaskSnapshot())

    def load(self, state: _TaskSnapshot) -> None:
        self.epoch = state.epoch
        """The cluster epoch of the last command."""
        self._serial = state.serial
        self._now = state.now
        """The Unix time of the leader's last command."""
        self.quota = state.quota
        self.result_ttl = state.result_ttl
        self.evicted = state.evicted
        """The number of finished tasks that were removed early, to make room."""
        self.size = 0
        """The number of bytes that count against the quota."""
        self.evictable_size = 0
        """The part of `size` that a full quota frees by evicting finished tasks."""
        self.held: Counter[str] = Counter()
        """The number of tasks by name that are kept because their arguments were rejected."""
        self.counts: Counter[tuple[str, str]] = Counter()
        """The number of tasks by name and state, excluding delayed events."""
        self.schedules = dict(state.schedules)
        self._records: dict[str, bytes] = {}
        self._scheduled: Any = SortedList()
        self._delivering: dict[str, Any] = {}
        """For each name, the queued and retrying tasks by position."""
        self._running: dict[str, int] = {}
        """The session of each running task."""
        self._retained: Any = SortedList()
        self._evictable: Any = SortedList()
        self._finished: list[str] = []
        """The tasks that the current command has finished."""
        for id, data in zip(state.ids, state.records, strict=False):
            if id not in self._records:
                self._records[id] = data
                self._add_to_indexes(id, decode_task(data), data)

    def dump(self) -> _TaskSnapshot:
        return _TaskSnapshot(
            self.epoch,
            self._serial,
            self._now,
            self.quota,
            self.result_ttl,
            self.evicted,
            list(self._records),
            list(self._records.values()),
            dict(self.schedules),
        )

    def authorize(self, command: Command, access: Authorizer) -> None:
        if isinstance(command, AdvanceSchedule):
            if not access.runs(command.name.rpartition(".")[0]):
                access.reject(f"schedule {command.name!r}", "only its own service may run it")
            return None
        if not (isinstance(command, TaskBatch) and command.operations):
            return super().authorize(command, access)
        for each in command.operations:
            if isinstance(each, DelayEvent):
                EventMachine().authorize(PublishEvents((each.record,)), access)
            elif not isinstance(each, ClaimTask | ReportTask):
                access.require("task.write", each.name)
            elif not access.runs(each.name.rpartition(".")[0]):
                access.reject(f"task {each.name!r}", "only its own service may run it")

    # Commands.

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> TaskVerdicts:
        self._serial = max(self._serial, pack_position(stamp.epoch, stamp.index))
        if stamp.epoch != self.epoch:
            # After a restore or a recovery, positions and sessions may refer to another history.
            self.epoch = stamp.epoch
            ids = [_id_of(entry) for index in self._delivering.values() for entry in index]
            for id in sorted((*ids, *self._running)):
                self._update(id, state="scheduled", time=0.0, session=0)
        try:
            if isinstance(command, TaskBatch):
                return TaskVerdicts(tuple(self._apply_all(command.operations, session)))
            if isinstance(command, AdvanceSchedule):
                return TaskVerdicts((self._advance_schedule(command),))
            self._advance(command)
            return TaskVerdicts()
        finally:
            events.append(TasksChanged(tuple(self._finished)))
            self._finished.clear()

    def _apply_all(
        self, operations: tuple[TaskOperation, ...], session: SessionId
    ) -> Iterator[Verdict]:
        is_full = False
        for operation in operations:
            # `publish_many` reports that a prefix was stored, so a small event must not slip in.
            is_event = isinstance(operation, DelayEvent)
            verdict = "full" if is_event and is_full else self._apply(operation, session)
            is_full |= is_event and verdict == "full"
            yield verdict

    def _apply(self, operation: TaskOperation, session: SessionId) -> Verdict:
        match operation:
            case EnqueueTask(id, name, arguments, time, due, has_own_id, span):
                return self._add(id, TaskRecord(name, 0, arguments, span, time, due, has_own_id))
            case DelayEvent(data, due, has_own_id):
                event = decode_record(data)
                record = TaskRecord(event.topic, 0, data, b"", 0.0, due, has_own_id, is_event=True)
                return self._add(f"{event.topic}\0{event.id}", record)
        task = self.get(operation.id)
        if task is None or task.name != operation.name:
            is_redrive = isinstance(operation, ClaimTask) and operation.is_redrive
            return "expired" if is_redrive else "ignored"
        match operation:
            case CancelTask(id, _, time):
                if not task.is_cancellable:
                    return "done" if task.state == "cancelled" else "ignored"
                self._finish(id, replace(task, state="cancelled", is_held=False), time)
            case RetryTask(id) if task.state == "failed":
                # The new serial number invalidates the task's dead letter.
                self._serial += 1
                self._update(
                    id, state="scheduled", serial=self._serial, time=0.0, attempts=0, is_held=False
                )
            case ClaimTask() if operation.serial == task.serial:
                return self._claim(task, operation, session)
            case ReportTask() if operation.serial == task.serial:
                return self._report(task, operation)
            case _:
                return "ignored"
        return "done"

    def _add(self, id: str, task: TaskRecord) -> Verdict:
        if (existing := self.get(id)) is not None:
            return "ignored" if existing.name == task.name else "conflict"
        self._serial += 1
        task = replace(task, serial=self._serial, time=task.due)
        if not self._make_room(_cost(id, encode(task))):
            return "full"
        self._store(id, task)
        return "done"

    def _claim(self, task: TaskRecord, claim: ClaimTask, session: SessionId) -> Verdict:
        is_same_event = claim.position == task.position
        if task.state == "failed" and is_same_event:
            return "failed"
        if not (
            task.state in ("scheduled", "queued")
            or (task.state in ("running", "retrying") and is_same_event)
            or (task.state == "failed" and claim.is_redrive)
        ):
            return "ignored"
        running = replace(
            task,
            state="running",
            position=claim.position,
            session=session,
            attempts=claim.attempt,
            is_held=False,
        )
        self._store(claim.id, running)
        return "done"

    def _report(self, task: TaskRecord, report: ReportTask) -> Verdict:
        id, data = report.id, report.data
        if task.state in FINISHED:
            is_repeated = (task.state, task.position) == (report.state, report.position)
            return "done" if is_repeated else "ignored"
        if report.state == "succeeded":
            fits = self._make_room(len(data) - len(task.payload))
            task = replace(task, state="succeeded", result=data if fits else b"", error=b"")
            self._finish(id, task, report.time)
            return "done"
        if report.position != task.position:
            return "ignored"
        # When a worker gives up, it only has the text of the error that it reported before.
        if report.state == "retrying" or task.state != "retrying":
            fits = self._make_room(len(data) - len(task.error))
            task = replace(task, error=data if fits else b"", is_held=report.is_held)
        if report.state == "retrying":
            self._store(id, replace(task, state="retrying", session=0))
        else:
            is_held = task.is_held and report.state == "failed"
            self._finish(id, replace(task, state=report.state, is_held=is_held), report.time)
        return "done"

    def _finish(self, id: str, task: TaskRecord, time: float) -> None:
        if task.state != "failed":
            task = replace(task, payload=b"", span=b"")
        # A worker whose clock is behind must not shorten the time for which the task is retained.
        self._store(id, replace(task, time=max(time, self._now), session=0))
        self._finished.append(id)

    def _advance(self, command: AdvanceTasks) -> None:
        self._now, self.quota, self.result_ttl = command.now, command.quota, command.result_ttl
        for id, serial, position in command.published:
            task = self.get(id)
            if task is None or (task.state, task.serial) != ("scheduled", serial):
                continue  # A worker has already claimed it, or it has been cancelled.
            if not task.is_event:
                self._store(id, replace(task, state="queued", position=position))
            elif task.has_own_id:
                self._finish(id, replace(task, state="succeeded"), command.now)
            else:
                self._store(id, None)
        for id, time in command.postponed:
            if (task := self.get(id)) and task.state == "scheduled":
                self._update(id, time=time)
        for id, position in command.lost:
            task = self.get(id)
            if task and task.state in ("queued", "retrying") and task.position == position:
                self._update(id, state="scheduled", time=0.0)
        for index in (self._retained, self._evictable):
            for entry in list(islice(index, EXPIRED_MAX)):
                if _time_of(entry) + self.result_ttl > command.now:
                    break
                self._store(_id_of(entry), None)

    def _advance_schedule(self, command: AdvanceSchedule) -> Verdict:
        """Move a schedule's cursor, and enqueue its run if there is one."""
        name, run, stored = command.name, command.run, self.schedules.get(command.name)
        if command.expected_cursor != (stored and stored.cursor):
            return "ignored"
        if stored is None:
            self.schedules = {
                k: v for k, v in self.schedules.items() if not v.has_expired(self._now)
            }
            if len(self.schedules) >= limits.SCHEDULES_MAX:
                return "full"
            service = name.rpartition(".")[0]
            held = sum(each.rpartition(".")[0] == service for each in self.schedules)
            if held >= limits.SERVICE_SCHEDULES_MAX:
                return "full"
            stored = ScheduleRecord(command.spec, command.cursor, command.next_tick)
        verdict: Verdict = "done"
        id = run.id if run else ""
        if run is not None:
            # Anyone may choose a run's ID for another function, which must not suppress a tick.
            while (other := self.get(id)) is not None and other.name != name:
                self._serial += 1
                id = f"{run.id[: limits.TASK_ID_LENGTH - 20]}#{self._serial}"
            last = self.get(stored.last_run)
            is_running = last is not None and last.name == name and last.state not in FINISHED
            if command.spec.overlap == "skip" and is_running:
                verdict = "overlapped"
            else:
                # The cursor prevents duplicates, so a full quota may evict the result.
                task = TaskRecord(name, 0, run.arguments, run.span, command.cursor, 0.0, False)
                verdict = self._add(id, task)
            if verdict == "full":
                return verdict
        self.schedules[name] = ScheduleRecord(
            command.spec,
            command.cursor,
            command.next_tick,
            id if run and verdict == "done" else stored.last_run,
            stored.missed + command.missed,
            stored.overlapped + (verdict == "overlapped"),
        )
        return verdict

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        """Requeue the tasks of workers that have stopped. Their events will be redelivered."""
        orphans = sorted(id for id, session in self._running.items() if session in sessions)
        for id in orphans:
            self._update(id, state="queued", session=0)
        return (TasksChanged(()),) if orphans else ()

    # Storage.

    def _make_room(self, size: int) -> bool:
        """Evict finished tasks until `size` more bytes fit, and return whether they do."""
        while 0 < size <= self.quota < self.size + size and self._evictable:
            self._store(_id_of(self._evictable[0]), None)
            self.evicted += 1
        return size <= 0 or self.size + size <= self.quota

    def _update(self, id: str, **changes: Any) -> None:
        self._store(id, replace(decode_task(self._records[id]), **changes))

    def _store(self, id: str, task: TaskRecord | None) -> None:
        """Replace or remove a record, keeping the indexes in sync."""
        if (before := self._records.get(id)) is not None:
            self._remove_from_indexes(id, decode_task(before), before)
        if task is None:
            del self._records[id]
        else:
            # The copy is half the size, because the encoder over-allocates its buffer.
            data = self._records[id] = bytes(memoryview(encode(task)))
            self._add_to_indexes(id, task, data)

    def _add_to_indexes(self, id: str, task: TaskRecord, data: bytes) -> None:
        self.size += _cost(id, data)
        if not task.is_event:
            self.counts[task.name, task.state] += 1
        if task.state == "running":
            self._running[id] = task.session
        elif (index := self._index_of(task)) is not None:
            index.add(_entry(id, task))
            if index is self._evictable:
                self.evictable_size += _cost(id, data)
        else:
            self.held[task.name] += 1

    def _remove_from_indexes(self, id: str, task: TaskRecord, data: bytes) -> None:
        self.size -= _cost(id, data)
        if not task.is_event:
            self.counts[task.name, task.state] -= 1
            if not self.counts[task.name, task.state]:
                del self.counts[task.name, task.state]
        if task.state == "running":
            del self._running[id]
        elif (index := self._index_of(task)) is not None:
            index.remove(_entry(id, task))
            if not index and index is self._delivering.get(task.name):
                del self._delivering[task.name]
            elif index is self._evictable:
                self.evictable_size -= _cost(id, data)
        else:
            self.held[task.name] -= 1
            if not self.held[task.name]:
                del self.held[task.name]

    def _index_of(self, task: TaskRecord) -> Any:
        if task.state == "scheduled":
            return self._scheduled
        if task.state not in FINISHED:
            if task.name not in self._delivering:
                self._delivering[task.name] = SortedList()
            return self._delivering[task.name]
        if task.is_held:
            return None
        return self._retained if task.has_own_id or task.state == "failed" else self._evictable

    # Local reads of this node's applied state.

    def __len__(self) -> int:
        return len(self._records)

    def get(self, id: str) -> TaskRecord | None:
        data = self._records.get(id)
        return None if data is None else decode_task(data)

    def newest_first(self) -> list[str]:
        """Return all IDs, starting with the one that was enqueued last."""
        return list(reversed(self._records))

    @property
    def next_due(self) -> float:
        """The Unix time at which the next task must be published."""
        return _time_of(self._scheduled[0]) if self._scheduled else inf

    @property
    def next_expiry(self) -> float:
        """The Unix time at which the next finished task expires."""
        times = [_time_of(index[0]) for index in (self._retained, self._evictable) if index]
        return min(times, default=inf) + self.result_ttl

    def due(self, now: float) -> Iterator[tuple[str, TaskRecord]]:
        """Yield the scheduled tasks that are due, oldest first."""
        for entry in self._scheduled:
            if _time_of(entry) > now:
                return
            id = _id_of(entry)
            yield id, decode_task(self._records[id])

    def awaited_names(self) -> list[str]:
        """Return the names of the tasks whose events have yet to be handled."""
        return sorted(self._delivering)

    def oldest_awaiting(self, name: str) -> TaskRecord | None:
        """Return the queued or retrying task that was published first."""
        index = self._delivering.get(name)
        return self.get(_id_of(index[0])) if index else None

    def awaiting_delivery(self, name: str, until: int) -> Iterator[tuple[str, int]]:
        """Yield the IDs and positions of the queued and retrying tasks, up to a position."""
        for entry in self._delivering.get(name, ()):
            if (position := _prefix.unpack_from(entry)[0]) > until:
                return
            yield _id_of(entry), position

    def check(self) -> None:
        rebuilt = TaskMachine()
        rebuilt.load(self.dump())
        assert vars(rebuilt) == vars(self)


def _cost(id: str, data: bytes) -> int:
    return RECORD_OVERHEAD + 2 * len(id) + len(data)


def _entry(id: str, task: TaskRecord) -> bytes:
    is_delivering = task.state in ("queued", "retrying")
    order = task.position if is_delivering else int(task.time * 1e6)
    return _prefix.pack(order, task.serial) + id.encode()


def _id_of(entry: bytes) -> str:
    return entry[_prefix.size :].decode()


def _time_of(entry: bytes) -> float:
    return float(_prefix.unpack_from(entry)[0] / 1e6)
