"""The task state machine of format 4, which also replays the entries of format 3."""

from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heapreplace
from math import inf

import msgspec
from msgspec.structs import astuple, replace

from microos._base.encoding.codec import encode_in_order, encode_in_parts
from microos._base.types import SessionId, pack_position
from microos._kernel.formats.tasks4 import limits
from microos._kernel.formats.tasks4.commands import (
    ACCEPTED,
    NO_ROOM,
    AddCompensation,
    AdvanceTasks,
    AttemptOutcome,
    ChangeTask,
    Command,
    DelayEvent,
    EnqueueTask,
    FinishAttempt,
    FunctionSpec,
    PauseWorker,
    RecordStep,
    RegisterWorker,
    RescheduleTask,
    SettleDelayedEvents,
    TaskBatch,
    TaskOperation,
    TaskVerdicts,
    UpdateAttempt,
    Verdict,
)
from microos._kernel.formats.tasks4.dependencies import Dependencies, DependenciesState
from microos._kernel.formats.tasks4.placement import Placement
from microos._kernel.formats.tasks4.record import (
    FINISHED,
    TIME_MAX,
    WAITING,
    Number,
    TaskRecord,
    TaskReference,
    TaskRouting,
    TaskState,
    UnixTime,
    decode_event,
    encode_task,
    event_key,
    id_of,
    is_event_key,
    service_of,
    task_key,
)
from microos._kernel.formats.tasks4.sagas import (
    add_compensation,
    forbids,
    record_step,
    take_due_compensations,
)
from microos._kernel.formats.tasks4.schedules import AdvanceSchedule, ScheduledRun, ScheduleRecord
from microos._kernel.formats.tasks4.stored_errors import with_stable_names
from microos._kernel.formats.tasks4.table import (
    TaskTable,
    TaskTableState,
    key_of,
    keys_until,
)
from microos._kernel.formats.tasks4.worker_table import (
    AssignedAttempt,
    WorkerTable,
    WorkerTableState,
)
from microos.errors import RemoteProtocolError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine

NUMBER = 13

RELEASES_MAX = 1024
"""The number of tasks that one command may release or expire, so that it can't block the loop."""

WORK_MAX = 16_384
"""A command gets this many units of work for its operations, and as many again for assignments.

A small operation can touch much: a unit is a dependency, a worker or part of a stored task. Units
decide what an entry does, so counting them differently would change how old entries replay.
"""

ASSIGNMENT_WORK = 8
"""The work of trying to assign a task, on top of that for the workers and tasks it visits."""

HISTORY_MAX = 32
"""The number of attempts that a task lists, which covers the default budgets."""

BRIEF_ERROR_LENGTH = 80
"""How much of an error a waiting task keeps if its function has used up its share of the quota."""

ISOLATE_AFTER = 2
"""The number of workers that must die while running a task before it is isolated."""

FAILED_ON_MAX = 8
"""The number of workers that a retry remembers to avoid."""

REVIEW_INTERVAL = 60.0
REVIEWS_MAX = 5
"""A task fails once this many reviews, so many seconds apart, have found that it fits no worker.

A plain deadline would also run while the right worker is merely busy, and one that restarted with
each new worker would never pass where workers are recycled.
"""

LANES_MAX = 64
LANE_WAIT = 5.0
"""An assignment visits every lane, so a task that needs one too many waits this many seconds."""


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
    limits_work: bool = False
    client_functions: dict[str, dict[str, None]] = {}


class Tasks(TypedStateMachine[Command, TaskVerdicts, _TaskSnapshot]):
    """The replicated state machine that stores tasks and assigns them to workers."""

    number = NUMBER
    name = "tasks"
    version = -4

    def __init__(self) -> None:
        self.load(_TaskSnapshot())

    def load(self, state: _TaskSnapshot) -> None:
        self._epoch = state.epoch
        self._serial = state.serial
        """The last serial or fencing number that was handed out."""
        self._wall_time = state.wall_time
        """The Unix time that the last command carried."""
        self._log_time = state.log_time
        self.uptime = state.uptime
        """Seconds of Raft log time up to the last command. Unlike a clock, this never jumps."""
        self.tasks = TaskTable(state.tasks)
        self.workers = WorkerTable(state.workers)
        self.dependencies = Dependencies(state.dependencies)
        self.schedules = dict(state.schedules)
        self._is_past_format_3 = state.limits_work
        """False while the log has only entries of format 3, which must replay without a limit."""
        self._client_functions = dict(state.client_functions)
        """The functions that each untrusted machine has named. Some may no longer be in use."""

        self._machine = ""
        """The untrusted machine that has sent the current command, if any."""
        self._work = 0

    def dump(self) -> _TaskSnapshot:
        return _TaskSnapshot(
            epoch=self._epoch,
            serial=self._serial,
            wall_time=self._wall_time,
            log_time=self._log_time,
            uptime=self.uptime,
            tasks=self.tasks.state,
            workers=self.workers.state,
            dependencies=self.dependencies.state,
            schedules=self.schedules,
            limits_work=self._is_past_format_3,
            client_functions=self._client_functions,
        )

    def snapshot_parts(self) -> Iterable[bytes]:
        # The order of the dicts is part of the state, and the same on every replica.
        return encode_in_parts(self.dump(), "tasks", "records")

    # Commands.

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> TaskVerdicts:
        """Apply one command, and then assign whatever tasks it has made runnable."""
        self._begin(stamp)
        if isinstance(command, TaskBatch | AdvanceSchedule) and command.machine is not None:
            self._machine = command.machine
            self._is_past_format_3 = True

        # Replicas must not read their own clocks, so the Unix time comes from the commands.
        verdicts: tuple[Verdict, ...] = ()
        match command:
            case TaskBatch():
                self._wall_time = command.time
                verdicts = tuple(self._apply_all(command.operations, session))
            case AdvanceSchedule():
                self._wall_time = command.cursor
                verdicts = (self._advance_schedule(command),)
            case AdvanceTasks():
                self._wall_time = command.now
                self._advance(command)
            case SettleDelayedEvents():
                self._settle_events(command)

        self._conclude()  # This is what assigns the tasks.

        # If the quota is used up, tell the caller which function has the largest backlog.
        largest = self.tasks.largest_backlog() if "full" in verdicts else ""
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
        self._wall_time = min(self._wall_time + self.uptime - before, TIME_MAX - 1.0)
        for session in sessions:
            if session in workers:
                self._lose_worker(session)
        self.workers.forget_undeclared(self.uptime)
        self._conclude()
        return ()

    def _begin(self, stamp: CommandStamp) -> None:
        """Bring the serial number and the uptime up to the log entry that is being applied."""
        self._serial = max(self._serial, pack_position(stamp.epoch, stamp.index))
        if stamp.epoch == self._epoch:
            elapsed = max(0, stamp.time - self._log_time) / 1e6  # Log time is in microseconds.
            self.uptime = min(self.uptime + elapsed, TIME_MAX - 1.0)
        else:
            # After a restore or a recovery, the sessions may belong to another history.
            self._epoch = stamp.epoch
            sessions = list(self.workers.state.workers)
            for session in sessions:
                self._lose_worker(session, AttemptOutcome("interrupted", "the data was restored"))
            if sessions:
                self.workers.forget_undeclared(self.uptime)
        self._log_time = stamp.time
        self._machine = ""
        self._work = 0

    @property
    def _has_worked_enough(self) -> bool:
        return self._is_past_format_3 and self._work >= WORK_MAX

    def _conclude(self) -> None:
        """Do whatever the command has made possible."""
        # Releasing comes first, so that no task is left queued that a worker could start.
        self._release_decided()
        self._assign_all()
        self.tasks.evict(self.uptime)

    def _next_serial(self) -> int:
        self._serial += 1
        return self._serial

    def _apply_all(
        self, operations: tuple[TaskOperation, ...], session: SessionId
    ) -> Iterator[Verdict]:
        rejection: Verdict | None = None
        for operation in operations:
            if not isinstance(operation, DelayEvent):
                yield "deferred" if self._has_worked_enough else self._apply(operation, session)
                continue
            # `publish_many` reports that a prefix was stored, so a small event must not slip in.
            verdict = rejection or self._delay_event(operation)
            if verdict in NO_ROOM:
                rejection = verdict
            yield verdict

    def _apply(self, operation: TaskOperation, session: SessionId) -> Verdict:
        if isinstance(operation, RegisterWorker | PauseWorker):
            self._work += WORK_MAX  # Each may visit all of a worker's functions and attempts.
        elif not isinstance(operation, DelayEvent):
            self._work += self.tasks.work_to_read(task_key(operation.name, operation.id))

        match operation:
            case EnqueueTask() if operation.receipt:
                return self._enqueue_once(operation)
            case EnqueueTask():
                return self._enqueue(operation)
            case FinishAttempt():
                self._finish_attempt(operation)
            case UpdateAttempt():
                self._update_attempt(operation)
            case RecordStep():
                return record_step(self.tasks, operation, self._wall_time)
            case AddCompensation():
                return self._add_compensation(operation)
            case ChangeTask():
                return self._change(operation)
            case RescheduleTask():
                return self._reschedule(operation)
            case RegisterWorker():
                return self._register_worker(session, operation)
            case PauseWorker():
                self._pause_worker(session, operation)
        return "done"

    # Enqueuing.

    def _enqueue(self, request: EnqueueTask) -> Verdict:
        """Store a task, unless its ID is taken or its dependencies are invalid."""
        key = task_key(request.name, request.id)
        existing = self.tasks.recall(key)
        if existing is not None and not existing.frees_id:
            if existing.name != request.name:
                return "conflict"
            is_part_of_saga = existing.is_saga or existing.compensates is not None
            may_replace = request.replace and existing.state in WAITING and not is_part_of_saga
            if not may_replace:
                return "ignored"

        dependency_keys = self._resolve(request.after, request.name)
        if isinstance(dependency_keys, str):
            return dependency_keys
        if dependency_keys and key in self.dependencies.dependents:
            self._work += RELEASES_MAX  # Only then does it take a search to rule out a cycle.
        if self.dependencies.may_form_cycle(key, dependency_keys, RELEASES_MAX):
            return "cycle"

        task = TaskRecord(
            name=request.name,
            payload=request.arguments,
            span=request.span,
            enqueued=self._wall_time,
            due=request.due,
            has_own_id=request.has_own_id,
            priority=request.priority,
            expires=request.expires,
            after=tuple(dependency_keys),
            routing=TaskRouting(request.region),
            machine=self._machine,
        )
        if not self._claim_functions([request.name]):
            return "machine_full"
        return self._admit(key, task)

    def _enqueue_once(self, request: EnqueueTask) -> Verdict:
        """Enqueue an outbox's row at most once. The task's ID won't do, as cancelling frees it."""
        # A receipt is remembered like the ID of a delayed event, under a topic that can't exist.
        key = event_key("", f"{request.name}\0{request.receipt}")
        if self.tasks.knows(key):
            return "ignored"
        verdict = self._enqueue(request)
        if verdict in ACCEPTED:
            self.tasks.remember(key, TaskRecord(request.name), self.uptime)
        return verdict

    def _resolve(self, after: tuple[TaskReference, ...], dependent: str) -> list[str] | Verdict:
        """Return the dependencies' keys. Bare IDs are tried in the dependent's service first."""
        self._work += len(after)
        keys = {each: task_key(each.name or dependent, each.id) for each in after}
        missing = [each for each, key in keys.items() if not self.tasks.knows(key)]
        if missing:
            services = self.tasks.services()
            lookups = len(missing) * len(services)
            self._work += len(self.tasks.functions()) + lookups
            if any(reference.name for reference in missing):
                return "unknown_dependency"
            if self._is_past_format_3 and lookups > limits.TASK_ID_SEARCH_MAX:
                return "too_many_ids"
            for reference in missing:
                candidates = self.tasks.keys_with_id(reference.id, services)
                if len(candidates) != 1:
                    return "unknown_dependency"
                keys[reference] = candidates[0]
        return [keys[reference] for reference in after]

    def _claim_functions(self, names: list[str]) -> bool:
        """Count functions against the sender's machine, or return False if it has too many.

        Timers, searches and metrics visit every function, so a client can't invent them freely.
        """
        if not self._machine:
            return True
        claimed = self._client_functions.setdefault(self._machine, {})
        new = [name for name in names if name not in claimed]
        if len(claimed) + len(new) > limits.CLIENT_TASK_NAMES_MAX:
            self.workers.forget_undeclared(self.uptime)
            in_use = self.tasks.functions().union(self.workers.state.turns, names)
            self._work += len(in_use)
            for name in sorted(claimed.keys() - in_use):
                del claimed[name]
        if len(claimed) + len(new) > limits.CLIENT_TASK_NAMES_MAX:
            return False
        claimed.update(dict.fromkeys(new))
        return True

    def _admit(self, key: str, task: TaskRecord) -> Verdict:
        """Store a new, replaced or retried task, if its function and machine have room for it."""
        task.serial = self._next_serial()
        has_kept_space = task.compensates is not None
        if not has_kept_space and (exceeded := self.tasks.exceeded_share(key, task)):
            # An operator who retries a client's task mustn't be told that their machine is full.
            return "machine_full" if self._machine and exceeded == "machine" else "full"
        self.dependencies.unblock(key)  # The task that this one replaces may have been blocked.

        unmet: list[str] = []
        problem: str | None = None  # Why the task can't run, if a dependency can no longer succeed.
        self._work += len(task.after)
        states = {each: self._state_of(each) for each in dict.fromkeys(task.after)}
        for dependency_key in task.after:
            state = states[dependency_key]
            if state == "succeeded":
                continue
            # Even a dependency that has failed counts as unmet, so that a retry waits for it.
            unmet.append(dependency_key)
            if state in (None, "failed", "cancelled"):
                problem = _dependency_problem(dependency_key, state)
        task.after = tuple(unmet)

        if problem is not None:
            self._finish(key, task, "failed", problem, "dependency")
        elif unmet:
            task.state = "blocked"
            self.dependencies.block(key, unmet)
            self.tasks.put(key, task)
        else:
            self._schedule(key, task)
        return "done"

    def _state_of(self, key: str) -> TaskState | None:
        self._work += self.tasks.work_to_read(key)
        task = self.tasks.recall(key)
        return None if task is None else task.state

    def _schedule(self, key: str, task: TaskRecord) -> None:
        task.state = "queued" if task.due is None else "scheduled"
        self.tasks.put(key, task)

    def _release_decided(self) -> None:
        """Schedule or fail the blocked tasks whose dependencies have finished."""
        decided = self.dependencies.state.decided
        for _ in range(RELEASES_MAX):
            if not decided:
                return
            # Both branches unblock the task, which removes it from `decided`. A failure may add its
            # own dependents, so we can't simply iterate.
            key, problem = next(iter(decided.items()))
            task = self.tasks[key]
            if problem:
                self._finish(key, task, "failed", problem, "dependency")
                continue
            task.after = self.dependencies.unblock(key)
            if task.due is None:
                self._queue_now(key, task)
            else:
                self._schedule(key, task)

    def _queue_now(self, key: str, task: TaskRecord) -> None:
        """Queue a task behind those that are already waiting for a worker."""
        task.due = self._wall_time
        task.state = "queued"
        self.tasks.put(key, task)

    # Compensations.

    def _add_compensation(self, request: AddCompensation) -> Verdict:
        if not self._claim_functions([request.function]):
            return "machine_full"
        serial = self._next_serial()
        return add_compensation(
            self.tasks, request, now=self._wall_time, serial=serial, machine=self._machine
        )

    def _settle_compensations(self, key: str, task: TaskRecord) -> None:
        """Discard or release the compensations that have waited for a task to finish."""
        due_compensations = take_due_compensations(task)
        if task.is_failed_compensation:
            self._shorten_errors_if_full(key, task)  # It can't be evicted.
        if task.state == "succeeded":
            self._discard_compensations(task)
        if due_compensations:
            # The code of a cancelled attempt runs on until its worker has stopped it.
            if (attempt := self.workers.attempt(task.fence)) is not None:
                attempt.compensations = due_compensations
            else:
                self._release_compensations(due_compensations)

    def _release_compensations(self, keys: tuple[str, ...]) -> None:
        for key in keys:
            self._work += self.tasks.work_to_read(key)
            compensation = self.tasks[key]
            compensation.enqueued = self._wall_time
            self._queue_now(key, compensation)

    def _discard_compensations(self, task: TaskRecord) -> None:
        for compensation in task.compensations:
            key = compensation.key
            self._work += self.tasks.work_to_read(key)
            self.tasks.remove(key)
            self._announce_end(key, None)

    # Changes by applications and operators.

    def _change(self, request: ChangeTask) -> Verdict:
        key = task_key(request.name, request.id)
        task = self.tasks.recall(key)
        if task is None or task.name != request.name:
            return "ignored"
        if request.if_state not in (None, task.state):
            return "ignored"
        if forbids(task, request.action):
            return "forbidden"
        if request.action == "retry":
            return self._retry(key, task)
        # Deleting a task cancels it first, which stops its attempt, fails its dependents and
        # releases its compensations.
        if task.state not in FINISHED:
            self._cancel(key, task)
        if request.action == "delete":
            self.tasks.remove(key)
            return "done"
        return "done" if task.state == "cancelled" else "ignored"

    def _cancel(self, key: str, task: TaskRecord) -> None:
        if task.state == "running":
            attempt = self.workers.attempt(task.fence)
            assert attempt is not None
            # The attempt keeps its capacity until its worker reports that it has stopped.
            attempt.is_cancelled = True
            self._record_attempt(task, "cancelled", "")
        self._finish(key, task, "cancelled", "", "cancelled")

    def _retry(self, key: str, task: TaskRecord) -> Verdict:
        if task.state not in ("failed", "cancelled"):
            return "ignored"
        if self.tasks.get(key) is None:
            return "ignored"  # Only its outcome is remembered, so there are no arguments to run.
        fresh = TaskRecord(
            name=task.name,
            payload=task.payload,
            span=task.span,
            enqueued=self._wall_time,
            has_own_id=task.has_own_id,
            priority=task.priority,
            after=task.after,
            attempts=task.attempts,
            history=task.history,
            routing=task.routing,
            machine=self._machine or task.machine,
            steps=task.steps,
            compensates=task.compensates,
            # The entries of format 3 must produce records of the same size as they did.
            retried_origin=task.origin if self._is_past_format_3 else None,
        )
        return self._admit(key, fresh)

    def _reschedule(self, request: RescheduleTask) -> Verdict:
        key = task_key(request.name, request.id)
        task = self.tasks.get(key)
        if task is None or task.name != request.name or task.state not in WAITING:
            return "ignored"
        if forbids(task, "reschedule"):
            return "forbidden"
        task.due = request.due
        if task.state == "blocked":
            self.tasks.put(key, task)
        elif task.due is None:
            self._queue_now(key, task)
        else:
            self._schedule(key, task)
        return "done"

    # Assignment.

    def _assign_all(self) -> None:
        """Assign tasks until none can start. Functions take turns, one task at a time."""
        turns = self.workers.state.turns
        self.workers.review_stalled(self.tasks.changed_queues, self.uptime)
        # Assignments get a budget of their own, or a stream of large commands could starve them.
        self._work = 0

        # The function whose last assignment is the oldest is at the top of the heap.
        order = [(turns[name].last_fence, name) for name in sorted(self._assignable())]
        heapify(order)
        passed: list[str] = []
        while order and not self._has_worked_enough:
            _, name = order[0]
            if self._assign_next(name):
                heapreplace(order, (turns[name].last_fence, name))
            else:
                heappop(order)
                passed.append(name)
        self.tasks.changed_queues.clear()

        for name in passed:
            if name in self.tasks.queues:
                self.workers.state.stalled[name] = self._stalled_until(name)
            if order:
                # It goes to the back, or it could use up the budget of every command.
                turns[name].last_fence = self._next_serial()

    def _assignable(self) -> set[str]:
        """Return the functions that may have a task which can start."""
        waiting = self.tasks.queues.keys() & self.workers.offers.keys()
        return waiting.difference(self.workers.state.stalled)

    def _stalled_until(self, name: str) -> float:
        times = [self.workers.allowed_at(name), *self._placement(name).trial_times()]
        return min((time for time in times if time > self.uptime), default=inf)

    def _assign_next(self, name: str) -> bool:
        """Assign a function's next task, or return False if none of its tasks can start."""
        offers = self.workers.offers[name].items()
        self._work += ASSIGNMENT_WORK + len(offers)
        if self.workers.allowed_at(name) > self.uptime:
            return False
        if not any(self.workers.has_capacity(*offer, is_isolated=False) for offer in offers):
            return False  # This is the usual case with a backlog, so don't decode any task.

        # Isolated tasks go first, and otherwise the lanes merge into one order.
        lanes = self.tasks.queues.get(name, {})
        heads = [(not is_isolated, queue[0]) for (is_isolated, _), queue in lanes.items()]
        placement = self._placement(name)
        for _, entry in sorted(heads):
            key = key_of(entry)
            self._work += self.tasks.work_to_read(key) + len(offers)
            task = self.tasks[key]
            session = placement.place(task)
            if session is not None:
                self._assign(key, task, session)
                return True
        return False

    def _placement(self, name: str) -> Placement:
        return Placement(self.workers, name, self.uptime)

    def _assign(self, key: str, task: TaskRecord, session: int) -> None:
        task.state = "running"
        task.fence = self._next_serial()
        task.attempts += 1
        task.worker = self.workers.state.workers[session].registration.node_name
        task.started = self._wall_time
        task.progress = None
        task.progress_message = ""
        task.progress_data = b""
        self.tasks.put(key, task)
        function = self.workers.offers[task.name][session]
        attempt = AssignedAttempt(key, function, task.is_isolated)
        self.workers.assign(session, task.fence, attempt, self.uptime)

    # Workers and their attempts.

    def _register_worker(self, session: int, request: RegisterWorker) -> Verdict:
        if self._machine and not self.workers.has_room_for(request, self._machine, session):
            return "machine_full"
        if not self._claim_functions([function.name for function in request.functions]):
            return "machine_full"
        self.workers.register(session, request, self._machine, self.uptime)
        return "done"

    def _pause_worker(self, session: int, request: PauseWorker) -> None:
        if not self.workers.pause(session, request.generation):
            return
        worker = self.workers.state.workers[session]
        for fence in [fence for fence in worker.attempts if fence > request.accepted]:
            self._end_attempt(fence, AttemptOutcome("unstarted"))

    def _lose_worker(self, session: int, outcome: AttemptOutcome | None = None) -> None:
        """Remove a worker, and end its attempts with `outcome` or else with their likely fate."""
        worker = self.workers.state.workers[session]
        for fence, attempt in list(worker.attempts.items()):
            # A task can only have killed the worker if it ran in the worker's own process.
            is_innocent = worker.is_paused or attempt.function.uses_process
            problem = f"the worker {worker.registration.node_name} exited or lost its lease"
            presumed = AttemptOutcome("interrupted" if is_innocent else "crashed", problem)
            self._end_attempt(fence, outcome or presumed, is_worker_lost=True)
        self.workers.remove(session, self.uptime)

    def _finish_attempt(self, report: FinishAttempt) -> None:
        key = task_key(report.name, report.id)
        attempt = self.workers.attempt(report.fence)
        if attempt is not None:
            if attempt.key == key and attempt.function.name == report.name:
                self._end_attempt(report.fence, report.outcome)
            return

        # The worker has lost its session. Its success counts unless a new attempt has started.
        task = self.tasks.get(key)
        if task is None or task.name != report.name or task.fence != report.fence:
            return
        if task.is_saga:
            return  # The function may have returned only because it couldn't store a step.
        has_been_assigned = task.fence != 0
        if has_been_assigned and task.state in WAITING and report.outcome.kind == "succeeded":
            self._succeed(key, task, report.outcome)

    def _end_attempt(
        self, fence: int, outcome: AttemptOutcome, *, is_worker_lost: bool = False
    ) -> None:
        """Free an attempt's capacity, and decide what becomes of its task."""
        attempt = self.workers.attempt(fence)
        assert attempt is not None
        session = self.workers.sessions[fence]
        self.workers.release(fence)
        if attempt.is_cancelled:
            self._release_compensations(attempt.compensations)
            return  # By now, the key may belong to a new task.

        key = attempt.key
        task = self.tasks[key]
        task.is_overdue = False
        # A client may have withdrawn the function while the attempt was running.
        is_declared = session in self.workers.declarations.get(task.name, ())
        is_format_3 = not attempt.function.fingerprint
        if is_declared and not is_format_3:
            self._learn(task, session, attempt, outcome, is_worker_lost=is_worker_lost)
        match outcome.kind:
            case "succeeded":
                self._succeed(key, task, outcome)
            case "unstarted":  # The worker has handed the task back, which costs it no attempt.
                _undo_start(task)
                if outcome.error:  # The worker couldn't start a child process.
                    task.error = outcome.error
                    task.traceback = outcome.traceback or task.traceback
                    task.was_handed_back = True
                self._wait_again(key, task, outcome)
            case "unfit" | "undeclared":
                _undo_start(task)
                task.was_handed_back = False
                # A worker that has the function knows more about what is wrong.
                if outcome.kind == "unfit" or not task.routing.declines.unfit:
                    task.error = outcome.error
                self._wait_again(key, task, outcome)
            case "expired":
                _undo_start(task)
                self._expire(key, task)
            case _:  # Failed, crashed, interrupted, rejected or, in format 3, mismatched.
                self._record_failure(key, task, attempt.function, outcome)

    def _learn(
        self,
        task: TaskRecord,
        session: int,
        attempt: AssignedAttempt,
        outcome: AttemptOutcome,
        *,
        is_worker_lost: bool,
    ) -> None:
        """Note what an outcome says about the worker, and about where the task should go next."""
        placement = self._placement(task.name)
        routing = task.routing
        could_not_start = outcome.kind == "unstarted" and bool(outcome.error)
        if outcome.kind in ("succeeded", "rejected"):
            placement.note_success(session, attempt)
        elif outcome.kind in ("failed", "crashed") or could_not_start:
            # A task that has failed before may be poisonous, and so says nothing about the worker.
            is_telling = could_not_start or task.failures + task.crashes == 0
            if is_telling and not is_worker_lost:
                self._work += len(self.workers.declarations[task.name])
                placement.note_failure(session)
            others = [each for each in routing.failed_on if each != session]
            task.routing = TaskRouting(routing.region, (*others, session)[-FAILED_ON_MAX:])
        elif outcome.is_decline:
            self._work += len(self.workers.declarations[task.name])
            placement.note_decline(session)
            self.workers.refund_rate(task.name, task.fence)
            declines = self.workers.add_decline(
                task, session, self.uptime, is_declared=outcome.kind == "unfit"
            )
            review_at = (routing.review_at or self._next_review()) if declines.unfit else None
            task.routing = replace(routing, declines=declines, review_at=review_at)

    def _next_review(self) -> float:
        """Return the next multiple of the interval, so that one command reviews many tasks."""
        return (self.uptime // REVIEW_INTERVAL + 1) * REVIEW_INTERVAL

    def _review(self, key: str, task: TaskRecord) -> None:
        """Fail a task whose arguments have fitted no worker for too long."""
        failed_reviews = task.routing.failed_reviews + self.workers.fits_nobody(task)
        if failed_reviews < REVIEWS_MAX:
            task.routing = replace(
                task.routing, review_at=self._next_review(), failed_reviews=failed_reviews
            )
            self.tasks.put(key, task)
            return
        error = (
            f"{task.error}; the task was enqueued for a different signature than any worker has, "
            "and is kept until you retry it with a compatible function or delete it"
        )
        task.is_held = True
        self._finish(key, task, "failed", error, "bad_request")

    def _succeed(self, key: str, task: TaskRecord, outcome: AttemptOutcome) -> None:
        self._record_attempt(task, "succeeded", outcome.error)
        task.data = outcome.data
        task.traceback = outcome.traceback or task.traceback
        # The reason only matters if the result is missing, in which case `result` raises an error.
        self._finish(key, task, "succeeded", outcome.error, "dropped")

    def _record_failure(
        self, key: str, task: TaskRecord, function: FunctionSpec, outcome: AttemptOutcome
    ) -> None:
        """Charge an attempt to the budget for its kind, and fail the task if that is used up."""
        task.error = outcome.error
        task.traceback = outcome.traceback or task.traceback
        task.was_handed_back = False

        if outcome.kind == "crashed":
            reason = "crashed"
            task.crashes += 1
            # A task in a child process takes no other task down with it, so it needs no isolation.
            task.is_isolated = task.crashes >= ISOLATE_AFTER and not function.uses_process
            may_retry = task.crashes < function.max_crashes
        elif outcome.kind == "interrupted":
            reason = "interrupted"
            task.interruptions += 1
            may_retry = task.interruptions < function.max_interruptions
        else:
            reason = "failed"
            task.failures += 1
            is_retryable = outcome.kind == "failed"  # As opposed to rejected or mismatched.
            may_retry = is_retryable and task.failures < function.attempts

        self._record_attempt(task, reason, outcome.error)
        if may_retry:
            self._wait_again(key, task, outcome)
        else:
            self._give_up(key, task, outcome, reason)

    def _give_up(self, key: str, task: TaskRecord, outcome: AttemptOutcome, reason: str) -> None:
        """Fail a task whose last attempt has ended with `outcome`."""
        if reason == "crashed":
            error = (
                f"it crashed {task.crashes} times, which is its `max_crashes`; the last time, "
                f"{outcome.error}"
            )
        elif reason == "interrupted":
            error = (
                f"it was interrupted {task.interruptions} times, which is its "
                "`max_interruptions`; run it on workers that are restarted less often, split it "
                f"up, or raise `shutdown.grace_period`; the last time, {outcome.error}"
            )
        else:
            error = outcome.error
            task.data = outcome.data  # This is the encoded error, which `TaskHandle.result` raises.

        # A task whose arguments didn't fit the function never ran. Hold on to it, so that it can be
        # retried once a compatible function has been deployed.
        task.is_held = outcome.kind == "mismatched"
        self._finish(key, task, "failed", error, reason)

    def _wait_again(self, key: str, task: TaskRecord, outcome: AttemptOutcome) -> None:
        if outcome.retry_at is None:
            self._requeue(task)
        else:
            task.state = "retrying"
            task.due = outcome.retry_at
        self._shorten_errors_if_full(key, task)
        self.tasks.put(key, task)

    def _shorten_errors_if_full(self, key: str, task: TaskRecord) -> None:
        """An outage can make a whole backlog fail, whose errors must not outgrow the quota."""
        if self.tasks.exceeded_share(key, task):
            task.error = task.error[:BRIEF_ERROR_LENGTH]
            task.traceback = ""
            task.history = ()
            task.progress_data = b""
            task.data = b""

    def _requeue(self, task: TaskRecord) -> None:
        """Mark a task as queued, in its old place, unless that would open too many lanes."""
        lanes = self.tasks.queues.get(task.name, {})
        was_declined = bool(task.routing.declines.fingerprints)
        if was_declined and task.lane not in lanes and len(lanes) >= LANES_MAX:
            task.state = "retrying"
            task.due = min(self._wall_time + LANE_WAIT, TIME_MAX - 1.0)
        else:
            task.state = "queued"

    def _record_attempt(self, task: TaskRecord, outcome: str, error: str) -> None:
        attempt = (task.attempts, task.worker, task.started or 0.0, self._wall_time, outcome, error)
        task.history = (*task.history, attempt)[-HISTORY_MAX:]

    def _update_attempt(self, update: UpdateAttempt) -> None:
        key = task_key(update.name, update.id)
        task = self.tasks.get(key)
        if task is None or task.state != "running":
            return
        if (task.name, task.fence) != (update.name, update.fence):
            return
        task.progress = update.progress
        task.progress_message = update.progress_message
        task.progress_data = update.progress_data
        task.is_overdue = update.is_overdue
        if update.is_overdue:
            task.error = "the attempt has exceeded its timeout, but can't be stopped"
        self.tasks.put(key, task)

    def _expire(self, key: str, task: TaskRecord) -> None:
        self._finish(key, task, "cancelled", "it expired before it could start", "expired")

    def _finish(
        self, key: str, task: TaskRecord, state: TaskState, error: str, reason: str
    ) -> None:
        if task.state == "blocked":
            task.after = self.dependencies.unblock(key)
        task.state = state
        task.error = error
        task.reason = reason
        task.is_overdue = False
        task.routing = TaskRouting(task.routing.region, task.routing.failed_on)  # For a retry.
        task.finished = self._wall_time
        task.retained_since = self.uptime
        if task.compensations or task.compensates is not None:
            self._settle_compensations(key, task)
        self.tasks.put(key, task)
        self._work += len(task.after)
        self._announce_end(key, state)

    def _announce_end(self, key: str, state: TaskState | None) -> None:
        """Tell the dependents of a task that it has finished, or is gone if `state` is None."""
        self._work += len(self.dependencies.dependents.get(key, ()))
        if state == "succeeded":
            self.dependencies.succeeded(key)
        else:
            self.dependencies.failed(key, _dependency_problem(key, state))

    # Time.

    def _advance(self, command: AdvanceTasks) -> None:
        self.tasks.state.limits = command.limits
        self.workers.set_suspected(command.suspected)
        # Expiry comes first, so that a task that is both due and expired is never queued.
        for key in keys_until(self.tasks.expiring, command.now, RELEASES_MAX):
            self._expire(key, self.tasks[key])
        for key in keys_until(self.tasks.delayed_tasks, command.now, RELEASES_MAX):
            task = self.tasks[key]
            self._requeue(task)
            self.tasks.put(key, task)
        for key in keys_until(self.tasks.under_review, self.uptime, RELEASES_MAX):
            self._review(key, self.tasks[key])
        self.tasks.remove_outdated(self.uptime)
        for name, schedule in list(self.schedules.items()):
            if schedule.has_expired(command.now):
                del self.schedules[name]

    # Delayed events.

    def _delay_event(self, request: DelayEvent) -> Verdict:
        try:
            event = decode_event(request.record)
        except RemoteProtocolError:
            return "conflict"  # Raising would claim that the rest of the batch had no effect.
        key = event_key(event.topic, event.id)
        if self.tasks.knows(key):
            return "ignored"
        record = TaskRecord(
            name=event.topic,
            payload=request.record,
            enqueued=request.due,  # `due` differs from this once the event has been postponed.
            due=request.due,
            has_own_id=request.has_own_id,
            machine=self._machine,
        )
        return self._admit(key, record)

    def _settle_events(self, command: SettleDelayedEvents) -> None:
        for key, serial in command.published:
            event = self._delayed_event(key)
            # With another serial number, it is a later event that has reused the ID.
            if event is None or event.serial != serial:
                continue
            if event.has_own_id:
                # The application may rely on the ID for deduplication, so it stays taken.
                event.state = "succeeded"
                self.tasks.remember(key, event, self.uptime)
            else:
                self.tasks.remove(key)
        for key, due in command.postponed:
            event = self._delayed_event(key)
            if event is not None:
                event.due = due
                self.tasks.put(key, event)

    def _delayed_event(self, key: str) -> TaskRecord | None:
        return self.tasks.get(key) if is_event_key(key) else None

    # Cron schedules.

    def _advance_schedule(self, command: AdvanceSchedule) -> Verdict:
        """Move a schedule's cursor, and enqueue its run if there is one."""
        name = command.name
        stored = self.schedules.get(name)
        # Of several commands that were based on the same cursor, only the first takes effect. This
        # is what keeps a tick from being enqueued twice.
        cursor = None if stored is None else stored.cursor
        if command.expected_cursor != cursor:
            return "ignored"
        if stored is None:
            own = [each for each in self.schedules.values() if each.machine == self._machine]
            if self._machine and len(own) >= limits.SERVICE_SCHEDULES_MAX:
                return "machine_full"
            if not self._make_room_for_schedule(name, command.admitted):
                return "full"
            stored = ScheduleRecord(command.spec, command.cursor, command.next_tick)

        advanced = replace(
            stored,
            spec=command.spec,
            cursor=command.cursor,
            next_tick=command.next_tick,
            missed=stored.missed + command.missed,
            machine=self._machine,
            is_orphan=False,
        )
        run = command.run
        if run is None:
            self.schedules[name] = advanced
            return "done"

        if command.spec.overlap == "skip" and self._is_unfinished(name, stored.last_run):
            overlapped = stored.overlapped + 1
            self.schedules[name] = replace(advanced, overlapped=overlapped)
            return "overlapped"

        run_id = self._unused_id(name, run)
        request = EnqueueTask(run_id, name, run.arguments, has_own_id=False, span=run.span)
        verdict = self._enqueue(request)
        if verdict != "done":
            # The cursor stays, so that the tick can be tried again.
            return verdict if verdict in NO_ROOM else "full"
        self.schedules[name] = replace(advanced, last_run=run_id)
        return "done"

    def _make_room_for_schedule(self, name: str, admitted: tuple[str, ...] | None) -> bool:
        """Return whether a new schedule fits, if necessary in place of an orphan."""
        schedules = self.schedules
        siblings = [each for each in schedules if service_of(each) == service_of(name)]
        if len(siblings) >= limits.SERVICE_SCHEDULES_MAX:
            rivals = siblings
        elif len(schedules) >= limits.SCHEDULES_MAX:
            rivals = list(schedules)
        else:
            return True
        orphans = [each for each in rivals if schedules[each].gives_way(admitted)]
        if orphans:
            del schedules[min(orphans)]
        return bool(orphans)

    def _is_unfinished(self, name: str, id: str) -> bool:
        task = self.tasks.get(task_key(name, id))
        return task is not None and task.name == name and task.state not in FINISHED

    def _unused_id(self, name: str, run: ScheduledRun) -> str:
        """Return an ID for a run, so that whoever has taken its usual one can't suppress a tick."""
        id = run.id
        while self.tasks.knows(task_key(name, id)) and not self._has_worked_enough:
            self._work += 1
            # The ID is shortened to leave room for `#` and a serial number of up to 19 digits.
            id = f"{run.id[: limits.TASK_ID_LENGTH - 20]}#{self._next_serial()}"
        return id

    def check(self) -> None:
        self.tasks.check()
        self.workers.check()

    # Conversion.

    def converted(self) -> bytes:
        """Return the state as a snapshot of format 5, which later formats have only extended.

        The workers stay although their processes are gone, because the end of their sessions is
        what queues their attempts again.
        """
        records: dict[str, bytes] = {}
        for key in self.tasks.state.records:
            task = self.tasks[key]
            task.machine = ""  # Format 5 has the name of an account in this position.
            if task.state == "failed":
                task.data = with_stable_names(task.data)
            records[key] = encode_task(task)

        # A snapshot of format 3 lacks the statistics that a replay gathers, so they depend on where
        # a member's snapshot was taken. All members must end up equal, and the statistics only
        # describe workers that are gone, so we reset them.
        state = self.dump()
        workers = {}
        for session, worker in state.workers.workers.items():
            attempts = {
                fence: replace(attempt, assigned_at=self.uptime)
                for fence, attempt in worker.attempts.items()
            }
            reset = replace(worker, attempts=attempts, track_records={})
            workers[session] = _fields_before("machine", reset)
        turns = {name: replace(turn, assignments=0) for name, turn in state.workers.turns.items()}

        schedules = {
            name: _fields_before("machine", schedule) for name, schedule in state.schedules.items()
        }
        return encode_in_order(
            (
                *_fields_before("tasks", state),
                replace(state.tasks, records=records),
                (workers, turns),
                state.dependencies,
                schedules,
            )
        )


def _fields_before(name: str, struct: msgspec.Struct) -> tuple[object, ...]:
    return astuple(struct)[: struct.__struct_fields__.index(name)]


def _undo_start(task: TaskRecord) -> None:
    """Erase the traces of an assignment whose function was never called."""
    task.attempts -= 1
    task.fence = 0
    task.worker = ""
    task.started = None


def _dependency_problem(key: str, state: TaskState | None) -> str:
    if state == "failed":
        fate = "has failed"
    elif state == "cancelled":
        fate = "was cancelled"
    else:
        fate = "no longer exists"
    return f"its dependency {id_of(key)!r} {fate}"
