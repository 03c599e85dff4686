"""The task state machine of format 2, which replays its log entries.

    enqueue ─▶ scheduled ─ published ─▶ queued ─ claim ─▶ running ─▶ succeeded
                   ▲                      │                 │ ▲
                   └──── event lost ──────┴──────────── retrying ─▶ failed

The leader published an event for each task that was due, and a worker claimed the task by that
event's position. No later format has such commands, so they can't be translated. They are applied
here, until the first new leader's entry converts the state (`raft/composite.py`).

Never change what this module computes. Even the size of a record matters, because the quota has
decided which tasks were accepted.
"""

from collections.abc import Iterator
from typing import Annotated, Any, Literal

import msgspec
from msgspec.structs import replace
from sortedcontainers import SortedList  # type: ignore[import-untyped]

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import SessionId, pack_position
from microos._kernel.formats import tasks4
from microos._kernel.formats.tasks4.commands import TaskLimits
from microos._kernel.formats.tasks4.record import (
    FINISHED,
    Number,
    TaskId,
    TaskRecord,
    TaskState,
    UnixTime,
    decode_event,
    event_key,
    task_key,
)
from microos._kernel.formats.tasks4.schedules import ScheduledRun, ScheduleRecord, ScheduleSpec
from microos.errors import RemoteProtocolError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine

_RECORD_OVERHEAD = 250
_EXPIRED_MAX = 1024
_ID_LENGTH = 256
_SCHEDULES_MAX = 1000

_Name = Annotated[str, msgspec.Meta(max_length=115, pattern=r"^[^*.]+(\.[^*.]+)+(?<!\.dlq)\Z")]
_Span = Annotated[bytes, msgspec.Meta(max_length=1024)]
_Value = Annotated[bytes, msgspec.Meta(max_length=256 * 1024)]


class _Enqueue(msgspec.Struct, frozen=True, array_like=True, tag=1):
    id: TaskId
    name: _Name
    arguments: _Value
    time: UnixTime
    due: UnixTime = 0.0
    has_own_id: bool = True
    span: _Span = b""


class _DelayEvent(msgspec.Struct, frozen=True, array_like=True, tag=2):
    record: bytes
    due: UnixTime
    has_own_id: bool


class _Cancel(msgspec.Struct, frozen=True, array_like=True, tag=3):
    id: TaskId
    name: _Name
    time: UnixTime


class _Retry(msgspec.Struct, frozen=True, array_like=True, tag=4):
    id: TaskId
    name: _Name


class _Claim(msgspec.Struct, frozen=True, array_like=True, tag=5):
    id: TaskId
    name: _Name
    serial: Number
    position: Number
    attempt: Number
    is_redrive: bool
    """Whether the event is a dead letter that an operator has retried."""


class _Report(msgspec.Struct, frozen=True, array_like=True, tag=6):
    id: TaskId
    name: _Name
    serial: Number
    position: Number
    state: Literal["retrying", "succeeded", "failed", "cancelled"]
    time: UnixTime
    data: _Value
    """The result if the task succeeded, and otherwise the error."""
    is_held: bool = False


_Operation = _Enqueue | _DelayEvent | _Cancel | _Retry | _Claim | _Report


class _Batch(msgspec.Struct, frozen=True, array_like=True, tag=1):
    operations: Annotated[tuple[_Operation, ...], msgspec.Meta(max_length=1024)]


class _Advance(msgspec.Struct, frozen=True, array_like=True, tag=2):
    now: UnixTime
    quota: Number
    result_ttl: UnixTime
    published: tuple[tuple[str, Number, Number], ...] = ()
    """The ID, serial number and event position of each task that has been published."""
    postponed: tuple[tuple[str, UnixTime], ...] = ()
    """The tasks whose events were rejected, and when to try again."""
    lost: tuple[tuple[str, Number], ...] = ()
    """The ID and position of each task whose event will never be delivered."""


class _AdvanceSchedule(msgspec.Struct, frozen=True, array_like=True, tag=3):
    name: _Name
    expected_cursor: UnixTime | None
    spec: ScheduleSpec
    cursor: UnixTime
    next_tick: UnixTime
    missed: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 0
    run: ScheduledRun | None = None


_Command = _Batch | _Advance | _AdvanceSchedule

_Verdict = Literal["done", "ignored", "conflict", "full", "failed", "expired", "overlapped"]


class _Verdicts(msgspec.Struct, frozen=True, array_like=True, tag=1):
    verdicts: tuple[_Verdict, ...] = ()


class _Task(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A task or a delayed event."""

    name: str
    """The task's name, or the topic of a delayed event."""
    serial: Number
    payload: bytes
    span: bytes
    enqueued: UnixTime
    due: UnixTime
    """0 for a task without a delay."""
    has_own_id: bool
    is_event: bool = False
    state: TaskState = "scheduled"
    time: UnixTime = 0.0
    """When to publish a scheduled task, or when a finished one finished."""
    attempts: Number = 0
    position: Number = 0
    """The position of the event that delivers the task."""
    session: Number = 0
    """The session of the worker that is running the task."""
    error: bytes = b""
    """The `FailureFrame` of the last attempt."""
    result: bytes = b""
    """The encoded return value. It is empty if there was no room for it."""
    is_held: bool = False
    """Whether the function rejected the arguments. Such a task doesn't expire."""


class _Failure(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The start of a `FailureFrame`."""

    id: int
    load: Any
    error: str
    reason: str
    message: str


_decode_task: Decoder[_Task] = Decoder(_Task)
_decode_failure: Decoder[_Failure] = Decoder(_Failure)


class _Snapshot(msgspec.Struct, frozen=True, array_like=True):
    epoch: Number = 0
    serial: Number = 0
    now: UnixTime = 0.0
    quota: Number = 64 * 1024 * 1024
    result_ttl: UnixTime = 24 * 3600.0
    evicted: Number = 0
    ids: list[str] = []
    records: list[bytes] = []
    schedules: dict[str, ScheduleRecord] = {}


class Tasks(TypedStateMachine[_Command, _Verdicts, _Snapshot]):
    number = 13
    name = "tasks"
    version = -2

    def __init__(self) -> None:
        self.load(_Snapshot())

    def load(self, state: _Snapshot) -> None:
        self._epoch = state.epoch
        self._serial = state.serial
        self._now = state.now
        """The Unix time of the leader's last command."""
        self._quota = state.quota
        self._result_ttl = state.result_ttl
        self._evicted = state.evicted
        self._schedules = dict(state.schedules)
        self._records: dict[str, bytes] = {}

        # Everything below is derived from the records.
        self._size = 0
        self._running: dict[str, int] = {}
        """The session of each running task."""
        self._retained: Any = SortedList()
        self._evictable: Any = SortedList()
        """These two hold the finished tasks, oldest first. A full quota evicts only the latter."""
        for id, data in zip(state.ids, state.records, strict=False):
            self._records[id] = data
            self._index(id, data)

    def dump(self) -> _Snapshot:
        return _Snapshot(
            epoch=self._epoch,
            serial=self._serial,
            now=self._now,
            quota=self._quota,
            result_ttl=self._result_ttl,
            evicted=self._evicted,
            ids=list(self._records),
            records=list(self._records.values()),
            schedules=dict(self._schedules),
        )

    def check(self) -> None:
        rebuilt = Tasks()
        rebuilt.load(self.dump())
        assert vars(rebuilt) == vars(self)

    # Commands.

    def execute(
        self, command: _Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> _Verdicts:
        self._serial = max(self._serial, pack_position(stamp.epoch, stamp.index))
        if stamp.epoch != self._epoch:
            # After a restore or a recovery, positions and sessions may refer to another history.
            self._epoch = stamp.epoch
            for id, data in list(self._records.items()):
                if _decode_task(data).state in ("queued", "running", "retrying"):
                    self._update(id, state="scheduled", time=0.0, session=0)

        if isinstance(command, _Batch):
            return _Verdicts(tuple(self._apply_all(command.operations, session)))
        if isinstance(command, _AdvanceSchedule):
            return _Verdicts((self._advance_schedule(command),))
        self._advance(command)
        return _Verdicts()

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        for id in [id for id, session in self._running.items() if session in sessions]:
            self._update(id, state="queued", session=0)
        return ()

    def _apply_all(
        self, operations: tuple[_Operation, ...], session: SessionId
    ) -> Iterator[_Verdict]:
        is_full = False
        for operation in operations:
            # `publish_many` reported that a prefix was stored, so a small event must not slip in.
            is_event = isinstance(operation, _DelayEvent)
            verdict = "full" if is_event and is_full else self._apply(operation, session)
            is_full |= is_event and verdict == "full"
            yield verdict

    def _apply(self, operation: _Operation, session: SessionId) -> _Verdict:
        match operation:
            case _Enqueue(id, name, arguments, time, due, has_own_id, span):
                return self._add(id, _Task(name, 0, arguments, span, time, due, has_own_id))
            case _DelayEvent(data, due, has_own_id):
                event = decode_event(data)
                record = _Task(event.topic, 0, data, b"", 0.0, due, has_own_id, is_event=True)
                return self._add(f"{event.topic}\0{event.id}", record)

        task = self._get(operation.id)
        if task is None or task.name != operation.name:
            is_redrive = isinstance(operation, _Claim) and operation.is_redrive
            return "expired" if is_redrive else "ignored"
        match operation:
            case _Cancel(id, _, time):
                is_cancellable = task.is_held if task.state in FINISHED else task.state != "running"
                if not is_cancellable:
                    return "done" if task.state == "cancelled" else "ignored"
                self._finish(id, replace(task, state="cancelled", is_held=False), time)
            case _Retry(id) if task.state == "failed":
                # The new serial number invalidates the task's dead letter.
                self._serial += 1
                self._update(
                    id, state="scheduled", serial=self._serial, time=0.0, attempts=0, is_held=False
                )
            case _Claim() if operation.serial == task.serial:
                return self._claim(task, operation, session)
            case _Report() if operation.serial == task.serial:
                return self._report(task, operation)
            case _:
                return "ignored"
        return "done"

    def _add(self, id: str, task: _Task) -> _Verdict:
        if (existing := self._get(id)) is not None:
            return "ignored" if existing.name == task.name else "conflict"
        self._serial += 1
        task = replace(task, serial=self._serial, time=task.due)
        if not self._make_room(_cost(id, encode(task))):
            return "full"
        self._store(id, task)
        return "done"

    def _claim(self, task: _Task, claim: _Claim, session: SessionId) -> _Verdict:
        is_same_event = claim.position == task.position
        if task.state == "failed" and is_same_event:
            return "failed"
        if not (
            task.state in ("scheduled", "queued")
            or (task.state in ("running", "retrying") and is_same_event)
            or (task.state == "failed" and claim.is_redrive)
        ):
            return "ignored"
        self._update(
            claim.id,
            state="running",
            position=claim.position,
            session=session,
            attempts=claim.attempt,
            is_held=False,
        )
        return "done"

    def _report(self, task: _Task, report: _Report) -> _Verdict:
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

        # A worker that gave up only had the text of the error that it had reported before.
        if report.state == "retrying" or task.state != "retrying":
            fits = self._make_room(len(data) - len(task.error))
            task = replace(task, error=data if fits else b"", is_held=report.is_held)
        if report.state == "retrying":
            self._store(id, replace(task, state="retrying", session=0))
        else:
            is_held = task.is_held and report.state == "failed"
            self._finish(id, replace(task, state=report.state, is_held=is_held), report.time)
        return "done"

    def _finish(self, id: str, task: _Task, time: float) -> None:
        if task.state != "failed":
            task = replace(task, payload=b"", span=b"")
        self._store(id, replace(task, time=max(time, self._now), session=0))

    def _advance(self, command: _Advance) -> None:
        self._now, self._quota, self._result_ttl = command.now, command.quota, command.result_ttl
        for id, serial, position in command.published:
            task = self._get(id)
            if task is None or (task.state, task.serial) != ("scheduled", serial):
                continue  # A worker has already claimed it, or it has been cancelled.
            if not task.is_event:
                self._store(id, replace(task, state="queued", position=position))
            elif task.has_own_id:
                self._finish(id, replace(task, state="succeeded"), command.now)
            else:
                self._store(id, None)
        for id, time in command.postponed:
            if (task := self._get(id)) and task.state == "scheduled":
                self._update(id, time=time)
        for id, position in command.lost:
            task = self._get(id)
            if task and task.state in ("queued", "retrying") and task.position == position:
                self._update(id, state="scheduled", time=0.0)

        for index in (self._retained, self._evictable):
            for microseconds, _, id in index[:_EXPIRED_MAX]:
                if microseconds / 1e6 + self._result_ttl > command.now:
                    break
                self._store(id, None)

    def _advance_schedule(self, command: _AdvanceSchedule) -> _Verdict:
        """Move a schedule's cursor, and enqueue its run if there is one."""
        name, run, stored = command.name, command.run, self._schedules.get(command.name)
        if command.expected_cursor != (stored and stored.cursor):
            return "ignored"
        if stored is None:
            self._schedules = {
                key: each
                for key, each in self._schedules.items()
                if not each.has_expired(self._now)
            }
            if len(self._schedules) >= _SCHEDULES_MAX:
                return "full"
            stored = ScheduleRecord(command.spec, command.cursor, command.next_tick)

        verdict: _Verdict = "done"
        id = run.id if run else ""
        if run is not None:
            # Anyone may choose a run's ID for another function, which must not suppress a tick.
            while (other := self._get(id)) is not None and other.name != name:
                self._serial += 1
                id = f"{run.id[: _ID_LENGTH - 20]}#{self._serial}"
            last = self._get(stored.last_run)
            is_running = last is not None and last.name == name and last.state not in FINISHED
            if command.spec.overlap == "skip" and is_running:
                verdict = "overlapped"
            else:
                task = _Task(name, 0, run.arguments, run.span, command.cursor, 0.0, False)
                verdict = self._add(id, task)
            if verdict == "full":
                return verdict

        self._schedules[name] = ScheduleRecord(
            spec=command.spec,
            cursor=command.cursor,
            next_tick=command.next_tick,
            last_run=id if run and verdict == "done" else stored.last_run,
            missed=stored.missed + command.missed,
            overlapped=stored.overlapped + (verdict == "overlapped"),
        )
        return verdict

    # Storage.

    def _get(self, id: str) -> _Task | None:
        data = self._records.get(id)
        return None if data is None else _decode_task(data)

    def _make_room(self, size: int) -> bool:
        """Evict finished tasks until `size` more bytes fit, and return whether they do."""
        while 0 < size <= self._quota < self._size + size and self._evictable:
            _, _, oldest = self._evictable[0]
            self._store(oldest, None)
            self._evicted += 1
        return size <= 0 or self._size + size <= self._quota

    def _update(self, id: str, **changes: Any) -> None:
        self._store(id, replace(_decode_task(self._records[id]), **changes))

    def _store(self, id: str, task: _Task | None) -> None:
        """Replace or remove a record, keeping the indexes in sync."""
        if (before := self._records.get(id)) is not None:
            self._unindex(id, before)
        if task is None:
            del self._records[id]
        else:
            # The copy is half the size, because the encoder over-allocates its buffer.
            self._records[id] = bytes(memoryview(encode(task)))
            self._index(id, self._records[id])

    def _index(self, id: str, data: bytes) -> None:
        task = _decode_task(data)
        self._size += _cost(id, data)
        if task.state == "running":
            self._running[id] = task.session
        elif (index := self._expiry_index(task)) is not None:
            index.add((int(task.time * 1e6), task.serial, id))

    def _unindex(self, id: str, data: bytes) -> None:
        task = _decode_task(data)
        self._size -= _cost(id, data)
        if task.state == "running":
            del self._running[id]
        elif (index := self._expiry_index(task)) is not None:
            index.remove((int(task.time * 1e6), task.serial, id))

    def _expiry_index(self, task: _Task) -> Any:
        if task.state not in FINISHED or task.is_held:
            return None
        return self._retained if task.has_own_id or task.state == "failed" else self._evictable

    # Conversion.

    def converted(self) -> bytes:
        """Return the state as today's state machine restores it, by way of format 4."""
        new = tasks4.Tasks()
        # Later formats measure retention in uptime, which starts at 0 here. No entry has a later
        # log time than this one, so the first doesn't count the cluster's past towards it.
        start = replace(
            new.dump(),
            epoch=self._epoch,
            serial=self._serial,
            wall_time=self._now,
            log_time=(1 << 63) - 1,
            schedules=self._schedules,
        )
        start.tasks.limits = TaskLimits(self._quota, self._result_ttl)
        start.tasks.evicted = self._evicted
        new.load(start)

        tasks = [(id, _decode_task(data)) for id, data in self._records.items()]
        for id, task in sorted(tasks, key=lambda each: each[1].serial):
            if not task.is_event:
                new.tasks.put(task_key(task.name, id), _converted_task(task))
                continue
            key = event_key(task.name, id.removeprefix(f"{task.name}\0"))
            if task.state in FINISHED:
                new.tasks.remember(key, _converted_event(task), now=0.0)  # Its ID stays taken.
            else:
                new.tasks.put(key, _converted_event(task))
        return new.converted()


def _cost(id: str, data: bytes) -> int:
    return _RECORD_OVERHEAD + 2 * len(id) + len(data)


def _converted_event(event: _Task) -> TaskRecord:
    return TaskRecord(
        name=event.name,
        payload=event.payload,
        enqueued=event.due,
        due=event.time,
        has_own_id=event.has_own_id,
        serial=event.serial,
        state=event.state,
    )


def _converted_task(task: _Task) -> TaskRecord:
    new = TaskRecord(
        name=task.name,
        payload=task.payload,
        span=task.span,
        enqueued=task.enqueued,
        due=task.due or None,
        has_own_id=task.has_own_id,
        serial=task.serial,
        attempts=task.attempts,
        error=_message_of(task.error),
    )
    # Each attempt but the latest has failed, for all we know. The state tells about the latest.
    new.failures = (
        task.attempts if task.state in ("retrying", "failed") else max(0, task.attempts - 1)
    )

    if task.state not in FINISHED:
        # Its worker is gone, and its backoff is over. Only a delay may still be ahead.
        is_delayed = task.state == "scheduled" and task.due and task.time
        new.state = "scheduled" if is_delayed else "queued"
        return new

    new.state = task.state
    new.finished = task.time
    new.retained_since = 0.0
    new.is_held = task.is_held
    if task.state == "cancelled":
        new.reason = "cancelled"
    else:
        new.data = task.result if task.state == "succeeded" else task.error
        if not new.data:
            new.reason = "dropped"
            new.error = "`task.quota` left no room for its outcome"
    return new


def _message_of(failure: bytes) -> str:
    try:
        return _decode_failure(failure).message
    except RemoteProtocolError:
        return ""  # It is empty if no attempt has failed, and was never validated.
