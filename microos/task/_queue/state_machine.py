"""State machine 13: the task queue, which also stores cron schedules and delayed events.

It hands each command to the part that is responsible for it:

    `requests.py`      enqueues and changes tasks
    `assigner.py`      gives them to workers
    `outcomes.py`      ends their attempts
    `lifecycle.py`     lets them wait and finish
    `sagas.py`         stores steps and compensations
    `schedules.py`     enqueues the runs of cron schedules
    `revoked_ids.py`   keeps Celery's revoked tasks from starting
    `event_table.py`   stores delayed events

The state machine knows every task (`table.py`) and every worker's free capacity
(`worker_table.py`). It assigns a task while it applies the command that made the task runnable or
freed capacity, so a lone task costs two commits. Workers learn of their assignments from a member
(`task/_client/assignments.py`).

Invariants:

- After each command, no queued task is left that `placement.py` has a worker for. A command that
  would cause too much work leaves the rest to the leader's next `AdvanceTasks`
  (`task/_leader/timer.py`).
- A command stops after about `WORK_MAX` units of work, and its sender submits the rest again.
- A task is assigned again only after its attempt has been reported, handed back or has lost its
  session. Only the attempt with the task's current fencing number can change it.
- Only finished tasks, unneeded compensations (`sagas.py`) and a schedule's older failures are
  removed without being asked. Any other failure waits to be retried or deleted (`failures.py`).
- Only the leader's clock makes a task due. Rate limits use `uptime` instead, and retention
  adds the downtime to that (`_kernel/consensus/retention.py`).

Models: the queues, limits and unique jobs of Oban and River, and RQ's `depends_on`.
"""

from collections.abc import Iterable, Iterator
from math import inf
from typing import Any

import msgspec

from microos._base.encoding.codec import encode_in_parts
from microos._base.types import SessionId, pack_position
from microos._kernel.consensus.retention import RetentionClock
from microos.errors import RemoteProtocolError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import OldStateMachine, TypedStateMachine
from microos.task._queue.assigner import Assigner
from microos.task._queue.dependencies import Dependencies, DependenciesState
from microos.task._queue.entry import WORK_MAX, CurrentEntry, TasksChanged
from microos.task._queue.event_table import DelayedEventTable
from microos.task._queue.lifecycle import Lifecycle
from microos.task._queue.outcomes import AttemptOutcomes
from microos.task._queue.requests import TaskRequests
from microos.task._queue.revoked_ids import RevokedId, RevokedIds
from microos.task._queue.sagas import Sagas
from microos.task._queue.schedules import ScheduleRecord, Schedules
from microos.task._queue.table import TaskTable, TaskTableState, first_time
from microos.task._queue.worker_table import WorkerTable, WorkerTableState
from microos.task._records.commands import (
    NO_ROOM,
    AddCompensation,
    AdvanceSchedule,
    AdvanceTasks,
    ChangeTask,
    Command,
    DelayEvent,
    EnqueueTask,
    ExpireTasks,
    FinishAttempt,
    PauseWorker,
    RecordCheckpoint,
    RecordStep,
    RegisterWorker,
    ReportEntries,
    RescheduleTask,
    RevokeIds,
    SettleDelayedEvents,
    TaskBatch,
    TaskOperation,
    TaskVerdicts,
    TerminateTask,
    UpdateAttempt,
    Verdict,
)
from microos.task._records.record import TIME_MAX, Number, UnixTime, task_key

NUMBER = 13


class _TaskSnapshot(msgspec.Struct, frozen=True, array_like=True):
    epoch: Number = 0
    serial: Number = 0
    wall_time: UnixTime = 0.0
    log_time: int = 0
    uptime: UnixTime = 0.0
    tasks: TaskTableState = msgspec.field(default_factory=TaskTableState)
    workers: WorkerTableState = msgspec.field(default_factory=WorkerTableState)
    dependencies: DependenciesState = msgspec.field(default_factory=DependenciesState)
    schedules: dict[str, ScheduleRecord] = {}
    reserved: bool = False
    reserved_2: dict[str, Any] = {}
    """Unused. These two keep the later fields at their positions in stored data."""
    clock: RetentionClock | None = None
    revoked: dict[bytes, RevokedId] = {}


class TaskStateMachine(TypedStateMachine[Command, TaskVerdicts, _TaskSnapshot]):
    """The replicated state machine that stores tasks and assigns them to workers."""

    number = NUMBER
    name = "tasks"
    version = 2

    def __init__(self) -> None:
        self.load(_TaskSnapshot())

    @staticmethod
    def with_rules_of(format: int) -> OldStateMachine:
        """See `HasOldRules`. Today's rules replay the entries of format 5 and later."""
        if format == 2:
            from microos._kernel.formats import tasks2

            return tasks2.Tasks()
        if format == 4:
            from microos._kernel.formats import tasks4

            return tasks4.Tasks()
        raise RemoteProtocolError(f"expected the tasks of format 2 or 4, got format {format}")

    def load(self, state: _TaskSnapshot) -> None:
        self._epoch = state.epoch
        self._log_time = state.log_time
        self.clock = state.clock
        """Keeps the uptime, once the leader has set it."""
        self.tasks = TaskTable(state.tasks)
        self.workers = WorkerTable(state.workers)
        self.dependencies = Dependencies(state.dependencies)

        entry = self._entry = CurrentEntry(state.serial, state.wall_time, state.uptime)
        self._revoked = RevokedIds(entry, state.revoked)
        self._sagas = Sagas(entry, self.tasks, self.workers)
        self._lifecycle = Lifecycle(
            entry,
            self.tasks,
            self.dependencies,
            self._sagas,
            would_overlap=lambda key, task: self.schedules.would_overlap(key, task),
        )
        self._requests = TaskRequests(
            entry, self.tasks, self.workers, self.dependencies, self._lifecycle
        )
        self._assigner = Assigner(entry, self.tasks, self.workers)
        self._outcomes = AttemptOutcomes(
            entry, self.tasks, self.workers, self._lifecycle, self._sagas, self._assigner
        )
        self._delayed_events = DelayedEventTable(entry, self.tasks, self._lifecycle)
        self.schedules = Schedules(
            state.schedules, entry, self.tasks, self._requests, self._lifecycle
        )

    def dump(self) -> _TaskSnapshot:
        return _TaskSnapshot(
            epoch=self._epoch,
            serial=self._entry.serial,
            wall_time=self._entry.wall_time,
            log_time=self._log_time,
            uptime=self.uptime,
            tasks=self.tasks.state,
            workers=self.workers.state,
            dependencies=self.dependencies.state,
            schedules=self.schedules.records,
            clock=self.clock,
            revoked=dict(self._revoked.by_digest),
        )

    def snapshot_parts(self) -> Iterable[bytes]:
        # The order of the dicts is part of the state, and the same on every replica.
        return encode_in_parts(self.dump(), "tasks", "records")

    # Commands.

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> TaskVerdicts:
        """Apply one command, and then assign whatever tasks it has made runnable."""
        # This comes first, because the very first command after a long downtime would otherwise
        # remove every failure.
        is_format_7 = not isinstance(command, SettleDelayedEvents) and command.keeps_failures
        if is_format_7 and not self.tasks.state.keeps_failures:
            self.tasks.start_keeping_failures(self._entry.serial)
        self._begin(stamp)

        # Replicas must not read their own clocks, so the Unix time comes from the commands.
        verdicts: tuple[Verdict, ...] = ()
        match command:
            case TaskBatch():
                self._entry.wall_time = command.time
                verdicts = tuple(self._apply_all(command.operations, session))
            case AdvanceSchedule():
                self._entry.wall_time = command.cursor
                verdicts = (self.schedules.advance(command),)
            case ReportEntries():
                verdicts = (self.schedules.report(command),)
            case AdvanceTasks():
                self._entry.wall_time = command.now
                self._advance(command)
            case ExpireTasks():
                self.clock = self.clock or RetentionClock.start(self.uptime, stamp)
                self.clock.record(command.reading)
                self.tasks.remove_outdated(self.uptime, self.clock)
            case SettleDelayedEvents():
                self._delayed_events.settle(command)

        changed = self._conclude()  # This is what assigns the tasks.
        events.append(changed)

        # If the quota is used up, tell the caller which function takes the most.
        largest = self.tasks.largest_user() if "full" in verdicts else ""
        return TaskVerdicts(verdicts, largest)

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        """Take back the tasks of the workers that have died or been cut off."""
        workers = self.workers.state.workers
        if not any(session in workers for session in sessions):
            return ()
        before = self.uptime
        self._begin(stamp)
        # No clock reading comes with the end of a session.
        self._entry.wall_time = min(self._entry.wall_time + self.uptime - before, TIME_MAX - 1.0)
        for session in sessions:
            if session in workers:
                self._outcomes.lose_worker(session)
        self.workers.forget_undeclared(self.uptime)
        return (self._conclude(),)

    def _begin(self, stamp: CommandStamp) -> None:
        """Bring the serial number and the uptime up to the log entry that is being applied."""
        self._entry.serial = max(self._entry.serial, pack_position(stamp.epoch, stamp.index))
        if self.clock is not None:
            self.clock.advance(stamp)
            self._entry.uptime = self.clock.time
        elif stamp.epoch == self._epoch:
            elapsed = max(0, stamp.time - self._log_time) / 1e6  # Log time is in microseconds.
            self._entry.uptime = min(self.uptime + elapsed, TIME_MAX - 1.0)
        if stamp.epoch != self._epoch:
            # After a restore or a recovery, the sessions are those of an earlier epoch.
            self._epoch = stamp.epoch
            sessions = list(self.workers.state.workers)
            for session in sessions:
                self._outcomes.lose_earlier_worker(session, is_restored=stamp.is_restored)
            if sessions:
                self.workers.forget_undeclared(self.uptime)
        self._revoked.remove_outdated()
        self._log_time = stamp.time
        self._entry.work = 0

    def _conclude(self) -> TasksChanged:
        """Do whatever the command has made possible, and return what has changed."""
        # Releasing comes first, so that no task is left queued that a worker could start.
        self._lifecycle.release_decided()
        self._assigner.assign_all()
        self.tasks.evict(self.uptime)
        return self._entry.take_changes()

    def _apply_all(
        self, operations: tuple[TaskOperation, ...], session: SessionId
    ) -> Iterator[Verdict]:
        rejection: Verdict | None = None
        for operation in operations:
            if not isinstance(operation, DelayEvent):
                must_wait = self._entry.has_worked_enough
                yield "deferred" if must_wait else self._apply(operation, session)
                continue
            # `publish_many` reports that a prefix was stored, so a small event must not slip in.
            verdict = rejection or self._delayed_events.add(operation)
            if verdict in NO_ROOM:
                rejection = verdict
            yield verdict

    def _apply(self, operation: TaskOperation, session: SessionId) -> Verdict:
        if isinstance(operation, RegisterWorker | PauseWorker):
            self._entry.work += WORK_MAX  # Each may visit all of a worker's functions and attempts.
        elif not isinstance(operation, DelayEvent | RevokeIds):
            self._entry.work += self.tasks.work_to_read(task_key(operation.name, operation.id))

        match operation:
            case EnqueueTask() if operation.receipt:
                return self._requests.enqueue_once(operation)
            case EnqueueTask():
                return self._requests.enqueue(operation)
            case FinishAttempt():
                self._outcomes.finish_attempt(operation)
            case UpdateAttempt():
                self._outcomes.update_attempt(operation)
            case RecordCheckpoint():
                return self._outcomes.record_checkpoint(operation, self._revoked)
            case RevokeIds():
                self._revoked.add(operation.digests)
            case TerminateTask():
                return self._requests.terminate(operation)
            case RecordStep():
                return self._sagas.record_step(operation)
            case AddCompensation():
                return self._sagas.add_compensation(operation)
            case ChangeTask():
                return self._requests.change(operation)
            case RescheduleTask():
                return self._requests.reschedule(operation)
            case RegisterWorker():
                self.workers.register(session, operation, self.uptime)
            case PauseWorker():
                self._outcomes.pause_worker(session, operation)
        return "done"

    def _advance(self, command: AdvanceTasks) -> None:
        self.tasks.state.limits = command.limits
        self.workers.set_suspected(command.suspected)
        self._lifecycle.release_due(command.now)
        self._outcomes.review_declined()
        self.tasks.remove_outdated(self.uptime, self.clock)
        if command.reviews_schedules:
            self.schedules.review(command.now)
        else:
            self.schedules.remove_overdue(command.now)

    # Time, and what the leader's timer waits for.

    @property
    def uptime(self) -> float:
        """Seconds of Raft log time up to the last command. Unlike a clock, this never jumps."""
        return self._entry.uptime

    @property
    def has_leftover_work(self) -> bool:
        """Whether the last command has left work for the next one."""
        return bool(
            self.dependencies.state.decided or self._assigner.assignable()
        ) or self.tasks.must_evict(self.uptime)

    @property
    def next_due(self) -> float:
        """The Unix time at which the next task becomes due or expires."""
        return min(first_time(self.tasks.delayed_tasks), first_time(self.tasks.expiring))

    def next_removal(self) -> float:
        """Return the uptime at which `result_ttl` next ends for a task."""
        due = self.tasks.next_removal(self.clock)
        # The clock must be set before a task finishes, because a crash may follow immediately.
        return min(due, TIME_MAX) if self.workers.state.workers else due

    @property
    def next_allowed(self) -> float:
        """The uptime at which a rate limit or a wait in `placement.py` next lets a task start."""
        return min(self.workers.state.stalled.values(), default=inf)

    def check(self) -> None:
        self.tasks.check()
        self.workers.check()
        assert vars(Dependencies(self.dependencies.state)) == vars(self.dependencies)
        records = {key: self.tasks[key] for key in self.tasks.state.records}
        running = {task.fence: key for key, task in records.items() if task.state == "running"}
        assigned: dict[int, str] = {}
        # Each blocked task must have exactly one thing that will release it.
        releasable = list(self.dependencies.state.unmet)
        for task in records.values():
            if task.next_compensation:
                releasable.append(task.next_compensation)
            if task.compensations and not task.is_finished:
                releasable.append(task.compensations[-1].key)
        for worker in self.workers.state.workers.values():
            for fence, attempt in worker.attempts.items():
                releasable += attempt.compensations
                if not attempt.is_cancelled:
                    assigned[fence] = attempt.key
        assert running == assigned
        blocked = {key for key, task in records.items() if task.state == "blocked"}
        assert sorted(blocked) == sorted(releasable)
        self._assigner.check()
