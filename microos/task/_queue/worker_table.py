"""The workers as the state machine sees them: their capacity, and the limits of their functions.

An attempt uses capacity from its assignment until its worker reports it or loses its session.
That includes an attempt whose task has been cancelled, because its code may still be running.
"""

from collections import Counter
from math import ceil, inf

import msgspec

from microos.task._queue.table import add_to
from microos.task._records.commands import FunctionSpec, RegisterWorker
from microos.task._records.record import Declines, Number, TaskRecord

BURST_DURATION = 0.1
"""A rate limit allows this many seconds' worth of starts at once, and at least one."""

ATTEMPTS_PER_PROCESS = 8
"""The most attempts that a worker holds for each child, including those prefetched."""

PREFETCH_WINDOW = 0.5
"""Seconds within which a responsive worker starts or hands back a task that was prefetched."""

RESTART_WAIT = 60.0
"""Seconds for which a worker's code is expected back after the worker has left."""

DEPARTED_MAX = 4
"""The number of fingerprints per function that can be expected back."""


class AssignedAttempt(msgspec.Struct, array_like=True, gc=False):
    key: str
    function: FunctionSpec
    is_isolated: bool
    is_cancelled: bool = False
    assigned_at: float | None = None
    """On the uptime. `WorkerTable.assign` sets it."""
    compensations: tuple[str, ...] = ()
    """The keys of the compensations that are waiting for this cancelled attempt to end."""
    priority: int = 0
    may_wait_until: float = 0.0
    """On the uptime, if it was prefetched."""


class OutlierStats(msgspec.Struct, array_like=True, gc=False):
    """How one function fares on one worker (`placement.py`). Times are on the uptime."""

    failure_rate: float = 0.0
    """An exponentially weighted moving average."""
    failed_last: bool = False
    """Whether the worker has failed since it last succeeded."""
    trials: Number = 0
    """The number of trial tasks since then, which determines the backoff."""
    failing_since: float = 0.0
    next_trial: float = 0.0
    has_declined: bool = False
    """Whether the worker has declined a task since it last succeeded."""
    deprioritized_until: Number = 0
    """The value of `SchedulingState.assignments` up to which the worker may score worse."""
    is_penalized: bool = False
    """Whether the failure rate was well above the other workers' at the last failure."""
    penalties: list[float] = []
    """When each penalty ends, in ascending order. Until then, it occupies a permit."""


class WorkerRecord(msgspec.Struct, array_like=True):
    spec: RegisterWorker
    is_paused: bool = False
    is_suspected: bool = False
    attempts: dict[int, AssignedAttempt] = {}
    """By fencing number, in ascending order."""
    last_fence: Number = 0
    outlier_stats: dict[str, OutlierStats] = {}
    """By function."""


class SchedulingState(msgspec.Struct, array_like=True, gc=False):
    """What the assigner and `placement.py` remember about one function."""

    last_fence: Number = 0
    """The function's latest assignment. The function with the lowest has waited the longest."""
    rate_time: float = 0.0
    """The theoretical arrival time of the generic cell rate algorithm (ITU-T I.371)."""
    assignments: Number = 0
    succeeded_at: float = -inf
    """The uptime at which any worker last completed a task."""
    deficits: dict[str, float] = {}
    """The number of tasks by which each group of a split is behind its share."""
    duration: float = 0.0
    """A moving average of the seconds for which a completed task occupies its worker."""
    departed: dict[str, float] = {}
    """The uptime until which the code of workers that have left is expected, by fingerprint."""
    last_resort_until: float = 0.0
    """The uptime until which to report that a declined task went to a worker of a bad rank."""

    def note_departure(self, fingerprint: str, now: float) -> None:
        self.departed[fingerprint] = now + RESTART_WAIT
        if len(self.departed) > DEPARTED_MAX:
            _, oldest = min((until, each) for each, until in self.departed.items())
            del self.departed[oldest]

    def expected_back(self, now: float) -> set[str]:
        return {fingerprint for fingerprint, until in self.departed.items() if until > now}


class WorkerTableState(msgspec.Struct, array_like=True):
    workers: dict[int, WorkerRecord] = {}
    """By session."""
    scheduling: dict[str, SchedulingState] = {}
    """By function."""
    stalled: dict[str, float] = {}
    """The functions whose queued tasks can't start, with the uptime until which that will last.

    Commands skip them. Whatever could let such a task start earlier must remove its function.
    """


class WorkerTable:
    """Knows which workers declare a function, and whether they have room for another task."""

    def __init__(self, state: WorkerTableState) -> None:
        self.state = state
        self.sessions: dict[int, int] = {}
        """The session that holds each fencing number."""
        self._running: Counter[str] = Counter()
        self._running_on: Counter[tuple[int, str]] = Counter()
        self._processes_on: Counter[int] = Counter()
        self._isolated_on: Counter[int] = Counter()
        self.schedulable: dict[str, dict[int, FunctionSpec]] = {}
        """For each function, the active workers that declare it, oldest session first."""
        self.declarations: dict[str, dict[int, FunctionSpec]] = {}
        """The same, but including the paused workers, which may be back in a moment."""
        self._pools_on_host: Counter[str] = Counter()
        """The number of active workers that start child processes, and so share a host's CPUs."""
        self._freed: set[int] = set()
        """The sessions of the workers on which the current command has ended an attempt."""
        for session, worker in state.workers.items():
            self._index(session)
            for fence, attempt in worker.attempts.items():
                self.sessions[fence] = session
                self._count(session, attempt, 1)

    def _index(self, session: int) -> None:
        worker = self.state.workers[session]
        self._count_pool(worker, 1)
        indexes = [self.declarations] if worker.is_paused else [self.declarations, self.schedulable]
        for index in indexes:
            for name, function in _by_name(worker.spec).items():
                by_session = index.get(name, {}) | {session: function}
                index[name] = dict(sorted(by_session.items()))

    def _unindex(self, session: int) -> None:
        worker = self.state.workers[session]
        self._count_pool(worker, -1)
        indexes = [self.declarations] if worker.is_paused else [self.declarations, self.schedulable]
        for index in indexes:
            for name in _by_name(worker.spec):
                del index[name][session]
                if not index[name]:
                    del index[name]
        self.state.stalled.clear()

    def _count_pool(self, worker: WorkerRecord, change: int) -> None:
        spec = worker.spec
        if not worker.is_paused and any(each.uses_process for each in spec.functions):
            add_to(self._pools_on_host, spec.host, change)

    def process_capacity(self, spec: RegisterWorker) -> int:
        """Return `task.processes` if a worker has set it, and otherwise its share of the CPUs."""
        share = ceil(spec.cpus / max(1, self._pools_on_host[spec.host]))
        return spec.processes or share

    # Workers.

    def register(self, session: int, spec: RegisterWorker, now: float) -> None:
        worker = self.state.workers.get(session)
        if worker is None:
            self.state.workers[session] = WorkerRecord(spec)
            self._index(session)
        elif spec.generation > worker.spec.generation:
            self._unindex(session)
            worker.spec = spec
            worker.is_paused = False
            self._index(session)
            names = {function.name for function in spec.functions}
            for name in sorted(worker.outlier_stats.keys() - names):
                del worker.outlier_stats[name]
        for function in self.state.workers[session].spec.functions:
            scheduling = self.state.scheduling.setdefault(function.name, SchedulingState())
            if function.rate is not None:
                # If a deployment has raised the rate, the wait for the old one is cut short.
                longest_wait = max(BURST_DURATION, 1 / function.rate)
                scheduling.rate_time = min(scheduling.rate_time, now + longest_wait)
        self.state.stalled.clear()

    def pause(self, session: int, generation: int) -> bool:
        """Pause a worker, or return False if the request is outdated."""
        worker = self.state.workers.get(session)
        if worker is None or generation < worker.spec.generation:
            return False
        if generation > worker.spec.generation:
            # The pause has overtaken a new standing, whose spec must not undo it.
            worker.spec = msgspec.structs.replace(worker.spec, generation=generation)
        self._unindex(session)
        worker.is_paused = True
        self._index(session)
        return True

    def remove(self, session: int, now: float) -> None:
        """Remove a worker whose attempts have all been released."""
        self._unindex(session)
        for function in self.state.workers.pop(session).spec.functions:
            self.state.scheduling[function.name].note_departure(function.fingerprint, now)

    def forget_undeclared(self, now: float) -> None:
        """Drop the scheduling state of functions that no worker declares. Cost: O(functions)."""
        # Keep it while a worker may be restarting, or while past starts count against its rate
        # limit, which must hold even if the function's only worker is replaced.
        self.state.scheduling = {
            name: scheduling
            for name, scheduling in self.state.scheduling.items()
            if name in self.declarations
            or scheduling.rate_time > now
            or scheduling.expected_back(now)
        }

    @property
    def suspected(self) -> tuple[int, ...]:
        workers = self.state.workers
        return tuple(session for session in sorted(workers) if workers[session].is_suspected)

    def set_suspected(self, sessions: tuple[int, ...]) -> None:
        if sessions != self.suspected:
            self.state.stalled.clear()
        suspected = set(sessions)
        for session, worker in self.state.workers.items():
            worker.is_suspected = session in suspected

    def is_reachable(self, session: int) -> bool:
        return not self.state.workers[session].is_suspected

    # Declined tasks.

    def deployed_code(self, name: str, now: float) -> set[str]:
        """Return the fingerprints of a function's workers, and of those that may be restarting."""
        running = {each.fingerprint for each in self.declarations.get(name, {}).values()}
        scheduling = self.state.scheduling.get(name)
        return running if scheduling is None else running | scheduling.expected_back(now)

    def add_decline(
        self, task: TaskRecord, session: int, now: float, *, is_declared: bool
    ) -> Declines:
        """Return a task's declines with one more, and without those of workers that have left.

        The first decline counts for all workers with the same code fingerprint. Later ones count
        for one worker, which either has the function (`is_declared`) or lacks it.
        """
        declarations = self.declarations[task.name]
        before = task.routing.declines
        fingerprints = self.deployed_code(task.name, now)
        fingerprints.intersection_update(before.fingerprints)
        unfit = declarations.keys() & before.unfit
        undeclared = declarations.keys() & before.undeclared

        fingerprint = declarations[session].fingerprint
        if fingerprint not in fingerprints:
            fingerprints.add(fingerprint)
        elif is_declared:
            unfit.add(session)
        else:
            undeclared.add(session)
        return Declines(
            tuple(sorted(fingerprints)), tuple(sorted(unfit)), tuple(sorted(undeclared))
        )

    def have_all_declined(self, name: str, declines: Declines) -> bool:
        return name in self.declarations and all(map(declines.excludes, self.declarations[name]))

    def fits_nobody(self, task: TaskRecord) -> bool:
        """Return whether some worker declares a task, but none accepts its arguments."""
        declines = task.routing.declines
        is_declared = any(session in self.state.workers for session in declines.unfit)
        return is_declared and self.have_all_declined(task.name, declines)

    def may_be_strict(self, task: TaskRecord, function: FunctionSpec, now: float) -> bool:
        """Return whether other code is deployed, and the task could come back after a decline."""
        if function.fingerprint in task.routing.declines.fingerprints:
            return False
        return bool(self.deployed_code(task.name, now) - {function.fingerprint})

    # Capacity.

    def review_stalled(self, changed_queues: set[str], now: float) -> None:
        """Stop skipping the functions whose tasks couldn't start, but now may.

        That is so once the wait is over, the queue has changed, or a worker has ended an attempt.
        """
        self.state.stalled = {
            name: until
            for name, until in self.state.stalled.items()
            if until > now
            and name not in changed_queues
            and self.schedulable[name].keys().isdisjoint(self._freed)
        }
        self._freed.clear()

    def allowed_at(self, name: str) -> float:
        """Return when a function's cluster-wide limits next allow a start, on the uptime.

        Returns infinity if that takes an event other than the passing of time.
        """
        if name not in self.schedulable:
            return inf
        function = self._newest_declaration(name)
        if function.global_concurrency and self._running[name] >= function.global_concurrency:
            return inf
        if function.rate is None:
            return -inf
        tolerance = max(0.0, BURST_DURATION - 1 / function.rate)
        return self.state.scheduling[name].rate_time - tolerance

    def _newest_declaration(self, name: str) -> FunctionSpec:
        """Return the declaration whose cluster-wide limits apply, even during a deployment."""
        return next(reversed(self.schedulable[name].values()))

    def has_capacity(
        self, session: int, function: FunctionSpec, *, is_isolated: bool, penalties: int = 0
    ) -> bool:
        """Return whether a worker has room for a task.

        Args:
            is_isolated: Whether the task was running on several workers that died. A worker gets
                only one such task at a time, so that the culprit can't take the others with it.
            penalties: The number of permits that count as taken although nothing runs under them.
        """
        if is_isolated and self._isolated_on[session]:
            return False
        worker = self.state.workers[session]
        processes = self._processes_on[session] + penalties
        if function.uses_process and processes >= self.process_capacity(worker.spec):
            return False
        return self._running_on[session, function.name] + penalties < function.concurrency

    def has_room_to_prefetch(
        self, session: int, function: FunctionSpec, priority: int, now: float
    ) -> bool:
        """Return whether a task may wait on a worker whose child processes are all busy."""
        # During a deployment, the newest worker's cluster-wide limits apply to the old ones too.
        newest = self._newest_declaration(function.name)
        if not (function.may_be_prefetched and newest.may_be_prefetched):
            return False
        processes = self.process_capacity(self.state.workers[session].spec)
        limit = ATTEMPTS_PER_PROCESS * processes
        is_full = self._processes_on[session] >= limit
        if is_full and self.holds_less_urgent(session, function.name, priority, now):
            limit *= 2  # That is one urgent task for each one that it has to overtake.
        return self._processes_on[session] < limit and self.is_below_concurrency(session, function)

    def holds_less_urgent(self, session: int, name: str, priority: int, now: float) -> bool:
        """Return whether a less urgent task of this function may be waiting on a worker.

        Only recent assignments count. A frozen worker keeps its tasks until its session ends, and
        would attract the urgent ones for all that time.
        """
        worker = self.state.workers[session]
        if self._processes_on[session] <= self.process_capacity(worker.spec):
            return False  # Each of its tasks has a process, so none is waiting.
        attempts = (each for each in worker.attempts.values() if now < each.may_wait_until)
        return any(each.priority < priority and each.function.name == name for each in attempts)

    def is_below_concurrency(self, session: int, function: FunctionSpec) -> bool:
        return self._running_on[session, function.name] < function.concurrency

    def assign(self, session: int, fence: int, attempt: AssignedAttempt, now: float) -> None:
        name = attempt.function.name
        worker = self.state.workers[session]
        attempt.assigned_at = now
        worker.attempts[fence] = attempt
        worker.last_fence = fence
        self.sessions[fence] = session
        self._count(session, attempt, 1)
        scheduling = self.state.scheduling[name]
        scheduling.last_fence = fence
        if (rate := self._newest_declaration(name).rate) is not None:
            scheduling.rate_time = max(scheduling.rate_time, now) + 1 / rate

    def refund_rate(self, name: str, fence: int) -> None:
        """Give back a start that didn't happen, unless a later one has been timed from it."""
        scheduling = self.state.scheduling[name]
        if name not in self.schedulable or scheduling.last_fence != fence:
            return
        if (rate := self._newest_declaration(name).rate) is not None:
            scheduling.rate_time -= 1 / rate

    def attempt(self, fence: int) -> AssignedAttempt | None:
        session = self.sessions.get(fence)
        return None if session is None else self.state.workers[session].attempts[fence]

    def release(self, fence: int) -> None:
        session = self.sessions.pop(fence)
        worker = self.state.workers[session]
        attempt = worker.attempts.pop(fence)
        self._freed.add(session)
        # The attempt has also counted against limits that hold up other workers.
        self.state.stalled.pop(attempt.function.name, None)
        self._count(session, attempt, -1)

    def _count(self, session: int, attempt: AssignedAttempt, change: int) -> None:
        name = attempt.function.name
        add_to(self._running, name, change)
        add_to(self._running_on, (session, name), change)
        if attempt.function.uses_process:
            add_to(self._processes_on, session, change)
        if attempt.is_isolated:
            add_to(self._isolated_on, session, change)

    def check(self) -> None:
        assert vars(WorkerTable(self.state)) == vars(self)


def _by_name(spec: RegisterWorker) -> dict[str, FunctionSpec]:
    return {function.name: function for function in spec.functions}
