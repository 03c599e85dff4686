"""The workers in formats 3 and 4: their capacity, and the limits of their functions."""

from collections import Counter
from math import ceil, inf

import msgspec

from microos._kernel.formats.tasks4 import limits
from microos._kernel.formats.tasks4.commands import FunctionSpec, RegisterWorker
from microos._kernel.formats.tasks4.record import Declines, Number, TaskRecord
from microos._kernel.formats.tasks4.table import add_to

BURST_DURATION = 0.1
"""A rate limit allows this many seconds' worth of starts at once, and at least one."""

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
    """On the uptime. The snapshots of format 3 lack it."""
    compensations: tuple[str, ...] = ()
    """The keys of the compensations that are waiting for this cancelled attempt to end."""


class TrackRecord(msgspec.Struct, array_like=True, gc=False):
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
    skips_until: Number = 0
    """The value of `FunctionTurn.assignments` up to which other free workers may go first."""
    is_worse: bool = False
    """Whether the failure rate was well above the other workers' at the last failure."""
    rests: list[float] = []
    """For each slot that a failure keeps occupied, when it becomes free, in ascending order."""


class WorkerRecord(msgspec.Struct, array_like=True):
    registration: RegisterWorker
    is_paused: bool = False
    is_suspected: bool = False
    attempts: dict[int, AssignedAttempt] = {}
    """By fencing number, in ascending order."""
    last_fence: Number = 0
    track_records: dict[str, TrackRecord] = {}
    """By function."""
    machine: str = ""
    """The worker's machine, if that is untrusted."""


class FunctionTurn(msgspec.Struct, array_like=True, gc=False):
    last_fence: Number = 0
    """The function's latest assignment. The function with the lowest has waited the longest."""
    rate_time: float = 0.0
    """The theoretical arrival time of the generic cell rate algorithm (ITU-T I.371)."""
    assignments: Number = 0
    succeeded_at: float = -inf
    """The uptime at which any worker last completed a task."""
    credits: dict[str, float] = {}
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
    turns: dict[str, FunctionTurn] = {}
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
        self._running_on_machine: Counter[str] = Counter()
        self.offers: dict[str, dict[int, FunctionSpec]] = {}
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
        indexes = [self.declarations] if worker.is_paused else [self.declarations, self.offers]
        for index in indexes:
            for name, function in _by_name(worker.registration).items():
                by_session = index.get(name, {}) | {session: function}
                index[name] = dict(sorted(by_session.items()))

    def _unindex(self, session: int) -> None:
        worker = self.state.workers[session]
        self._count_pool(worker, -1)
        indexes = [self.declarations] if worker.is_paused else [self.declarations, self.offers]
        for index in indexes:
            for name in _by_name(worker.registration):
                del index[name][session]
                if not index[name]:
                    del index[name]
        self.state.stalled.clear()

    def _count_pool(self, worker: WorkerRecord, change: int) -> None:
        registration = worker.registration
        if not worker.is_paused and any(each.uses_process for each in registration.functions):
            add_to(self._pools_on_host, registration.host, change)

    def _process_capacity(self, registration: RegisterWorker) -> int:
        """Return `task.processes` if a worker has set it, and otherwise its share of the CPUs."""
        share = ceil(registration.cpus / self._pools_on_host[registration.host])
        return registration.processes or share

    # Workers.

    def has_room_for(self, registration: RegisterWorker, machine: str, session: int) -> bool:
        """Return whether an untrusted machine may add or replace a worker. Cost: O(workers)."""
        declared = [
            len(worker.registration.functions)
            for other, worker in self.state.workers.items()
            if worker.machine == machine and other != session
        ]
        if len(declared) >= limits.CLIENT_PROCESSES_MAX:
            return False
        return sum(declared) + len(registration.functions) <= limits.CLIENT_DECLARATIONS_MAX

    def register(
        self, session: int, registration: RegisterWorker, machine: str, now: float
    ) -> None:
        worker = self.state.workers.get(session)
        if worker is None:
            self.state.workers[session] = WorkerRecord(registration, machine=machine)
            self._index(session)
        elif registration.generation > worker.registration.generation:
            self._unindex(session)
            worker.registration = registration
            worker.is_paused = False
            self._index(session)
            names = {function.name for function in registration.functions}
            for name in sorted(worker.track_records.keys() - names):
                del worker.track_records[name]
        for function in self.state.workers[session].registration.functions:
            turn = self.state.turns.setdefault(function.name, FunctionTurn())
            if function.rate is not None:
                # If a deployment has raised the rate, the wait for the old one is cut short.
                longest_wait = max(BURST_DURATION, 1 / function.rate)
                turn.rate_time = min(turn.rate_time, now + longest_wait)
        self.state.stalled.clear()

    def pause(self, session: int, generation: int) -> bool:
        """Pause a worker, or return False if the request is outdated."""
        worker = self.state.workers.get(session)
        if worker is None or generation < worker.registration.generation:
            return False
        if generation > worker.registration.generation:
            if not any(function.fingerprint for function in worker.registration.functions):
                return False  # This is the rule of format 3.
            # The pause has overtaken a new standing, whose registration must not undo it.
            worker.registration = msgspec.structs.replace(
                worker.registration, generation=generation
            )
        self._unindex(session)
        worker.is_paused = True
        self._index(session)
        return True

    def remove(self, session: int, now: float) -> None:
        """Remove a worker whose attempts have all been released."""
        self._unindex(session)
        for function in self.state.workers.pop(session).registration.functions:
            if function.fingerprint:
                self.state.turns[function.name].note_departure(function.fingerprint, now)

    def forget_undeclared(self, now: float) -> None:
        """Drop the turns that are no longer needed. Cost: O(functions)."""
        # A rate limit must hold even if a function's only worker is replaced.
        self.state.turns = {
            name: turn
            for name, turn in self.state.turns.items()
            if name in self.declarations or turn.rate_time > now or turn.expected_back(now)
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
        turn = self.state.turns.get(name)
        return running if turn is None else running | turn.expected_back(now)

    def add_decline(
        self, task: TaskRecord, session: int, now: float, *, is_declared: bool
    ) -> Declines:
        """Return a task's declines with one more, and without those of workers that have left."""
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

    # Capacity.

    def review_stalled(self, changed_queues: set[str], now: float) -> None:
        """Remove the functions from `stalled` that the current command may have helped."""
        self.state.stalled = {
            name: until
            for name, until in self.state.stalled.items()
            if until > now
            and name not in changed_queues
            and self.offers[name].keys().isdisjoint(self._freed)
        }
        self._freed.clear()

    def allowed_at(self, name: str) -> float:
        """Return when a function's cluster-wide limits next allow a start, on the uptime.

        Returns infinity if that takes an event other than the passing of time.
        """
        if name not in self.offers:
            return inf
        function = self._newest_declaration(name)
        if function.global_concurrency and self._running[name] >= function.global_concurrency:
            return inf
        if function.rate is None:
            return -inf
        tolerance = max(0.0, BURST_DURATION - 1 / function.rate)
        return self.state.turns[name].rate_time - tolerance

    def _newest_declaration(self, name: str) -> FunctionSpec:
        """Return the declaration whose cluster-wide limits apply, even during a deployment."""
        return next(reversed(self.offers[name].values()))

    def has_capacity(
        self, session: int, function: FunctionSpec, *, is_isolated: bool, resting: int = 0
    ) -> bool:
        """Return whether a worker has room for a task.

        Args:
            is_isolated: Whether the task was running on several workers that died. A worker gets
                only one such task at a time, so that the culprit can't take the others with it.
            resting: The number of slots that count as occupied although nothing runs in them.
        """
        if is_isolated and self._isolated_on[session]:
            return False
        worker = self.state.workers[session]
        if worker.machine and self._is_saturated(worker.machine):
            return False
        processes = self._processes_on[session] + resting
        if function.uses_process and processes >= self._process_capacity(worker.registration):
            return False
        return self._running_on[session, function.name] + resting < function.concurrency

    def _is_saturated(self, machine: str) -> bool:
        return self._running_on_machine[machine] >= limits.CLIENT_ATTEMPTS_MAX

    def assign(self, session: int, fence: int, attempt: AssignedAttempt, now: float) -> None:
        name = attempt.function.name
        worker = self.state.workers[session]
        attempt.assigned_at = now
        worker.attempts[fence] = attempt
        worker.last_fence = fence
        self.sessions[fence] = session
        self._count(session, attempt, 1)
        turn = self.state.turns[name]
        turn.last_fence = fence
        if (rate := self._newest_declaration(name).rate) is not None:
            turn.rate_time = max(turn.rate_time, now) + 1 / rate

    def refund_rate(self, name: str, fence: int) -> None:
        """Give back a start that didn't happen, unless a later one has been timed from it."""
        turn = self.state.turns[name]
        if name not in self.offers or turn.last_fence != fence:
            return
        if (rate := self._newest_declaration(name).rate) is not None:
            turn.rate_time -= 1 / rate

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
        if worker.machine and self._is_saturated(worker.machine):
            self.state.stalled.clear()
        self._count(session, attempt, -1)

    def _count(self, session: int, attempt: AssignedAttempt, change: int) -> None:
        name = attempt.function.name
        add_to(self._running, name, change)
        add_to(self._running_on, (session, name), change)
        if machine := self.state.workers[session].machine:
            add_to(self._running_on_machine, machine, change)
        if attempt.function.uses_process:
            add_to(self._processes_on, session, change)
        if attempt.is_isolated:
            add_to(self._isolated_on, session, change)

    def check(self) -> None:
        assert vars(WorkerTable(self.state)) == vars(self)


def _by_name(registration: RegisterWorker) -> dict[str, FunctionSpec]:
    return {function.name: function for function in registration.functions}
