"""Checks background tasks, cron schedules and delayed events.

| invariant | meaning |
|---|---|
| task.lost | every acknowledged task runs, and every acknowledged delayed event is published |
| task.no_effect | a task or delayed event is never stored after a definite error |
| task.early | nothing runs or is published before some clock has shown its due time |
| task.assignment | no task waits beside a free, sound worker; no paused or suspected one gets any |
| task.concurrency | no more attempts run than a worker's or the cluster's limit allows |
| task.rate | attempts are assigned no faster than the function's rate |
| task.dependency | a task starts only after all of its dependencies, and fails only if one has |
| task.cancelled | a task isn't assigned after it has been cancelled |
| task.stopped | a running task that is cancelled stops |
| task.repeated | an attempt starts once, while its task has no other and hasn't succeeded |
| task.result | a task succeeds only if its function has returned, and with that result |
| task.cron | every tick becomes exactly one task, or is counted as missed |

A worker that has lost its session may still start or run an attempt that it had been assigned, so
such attempts are ignored. `event.once` covers duplicates of delayed events.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from microos._base.types import SessionId
from microos._kernel.consensus.retention import TERM_GAP
from microos.raft.composite import ApplyResult, CompositeStateMachine
from microos.task._functions.current import running_attempt
from microos.task._queue.entry import TasksChanged
from microos.task._queue.placement import EJECTION_MARGIN
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._queue.worker_table import OutlierStats
from microos.task._records.record import FINISHED, Declines, TaskRecord, id_of, task_key
from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.simulator.checkers.events import EventChecker

TOPIC = "reminder"
"""The topic of the delayed events."""

SCHEDULE = "shop.tick"
TICK_SECONDS = 2

CONCURRENCY = 2
"""The limit of `shop.work` on each worker."""
GLOBAL_CONCURRENCY = 1
"""The limit of `shop.scarce`."""
RATE = 8.0
"""The limit of `shop.metered`, which is too low to allow bursts."""

FINISH_WITHIN = 90 * SECOND
"""Nanoseconds for which a run may be extended. A timer can miss a clock step for a minute."""


class _Attempt(NamedTuple):
    id: str
    name: str
    session: SessionId


class TaskChecker:
    """Checks the tasks of one run.

    Args:
        state_machine: The oracle's task state machine.
        latest_time: Returns an upper bound for the Unix times that any clock has shown.
    """

    def __init__(
        self,
        sim: Simulation,
        oracle: CompositeStateMachine,
        state_machine: TaskStateMachine,
        events: EventChecker,
        latest_time: Callable[[], float],
    ) -> None:
        self._sim = sim
        self._oracle = oracle
        self._state_machine = state_machine
        self._events = events
        self._latest_time = latest_time
        self._due: dict[str, float] = {}
        """The due time of each acknowledged task."""
        self._delayed: dict[str, float] = {}
        """The due time of each acknowledged event that hasn't been published yet."""
        self._assigned: dict[int, _Attempt] = {}
        """Every attempt that has been assigned, by fencing number."""
        self._started_fences: set[int] = set()
        self._running: dict[int, _Attempt] = {}
        """The attempts whose functions are executing."""
        self._last_metered: float | None = None
        self._term: tuple[int, int] | None = None
        self._dependencies: dict[str, list[str]] = {}
        self._unsuccessful: set[str] = set()
        """The tasks that have at some time failed or been cancelled."""
        self._failed: list[str] = []
        """The tasks whose only attempt to be enqueued raised a definite error."""
        self._started: set[str] = set()
        self._returned: set[str] = set()
        self._cancelled: set[str] = set()
        self._first_cursor: float | None = None
        self._ticks: dict[str, int] = {}
        """The serial number of each task that the schedule has enqueued."""

    def _fail(self, invariant: str, detail: str) -> None:
        self._sim.fail("safety", f"task.{invariant}", detail)

    def get(self, function: str, id: str) -> TaskRecord | None:
        """Return the oracle's record of a task of the service that `function` belongs to."""
        return self._state_machine.tasks.get(task_key(function, id))

    def _get(self, id: str) -> TaskRecord | None:
        return self.get(SCHEDULE, id)

    def committed(self, done: ApplyResult) -> None:
        """Examine the oracle after it has applied an entry."""
        # Log time stands still during an election, but a rate limit counts it as `TERM_GAP`.
        clock = self._state_machine.clock
        if clock is not None and clock.term != self._term:
            if self._term is not None and self._last_metered is not None:
                self._last_metered -= TERM_GAP
            self._term = clock.term

        for _, event in done.events:
            if isinstance(event, TasksChanged):
                self._check_assignments()
                self._check_idle_capacity()
                for id in map(id_of, event.finished):
                    self._finished(id)
        self._check_events_and_ticks()

    def _check_assignments(self) -> None:
        workers = self._state_machine.workers.state.workers
        if not workers:
            self._last_metered = None  # The limit starts afresh with the next worker.
        for session, worker in workers.items():
            for fence in sorted(worker.attempts.keys() - self._assigned.keys()):
                assigned = worker.attempts[fence]
                attempt = _Attempt(id_of(assigned.key), assigned.function.name, SessionId(session))
                self._assigned[fence] = attempt
                if worker.is_paused or worker.is_suspected:
                    self._fail("assignment", f"{attempt} was assigned to {worker}")
                if attempt.id in self._cancelled:
                    self._fail("cancelled", f"{attempt.id} is assigned although it was cancelled")
                if attempt.name == "shop.metered":
                    self._check_rate(attempt)

    def _check_rate(self, attempt: _Attempt) -> None:
        now = self._oracle.time / 1e6
        if self._last_metered is not None and now - self._last_metered < 1 / RATE - 1e-5:
            self._fail("rate", f"{attempt.id} follows after {now - self._last_metered:.6f} s")
        self._last_metered = now

    def _check_idle_capacity(self) -> None:
        if (False, Declines()) not in self._state_machine.tasks.queues.get("shop.work", {}):
            return
        self._sim.sometimes("task.backlog")
        table = self._state_machine.workers
        claims = {
            session: (-function.standing.rank, function.standing.share)
            for session, function in table.schedulable.get("shop.work", {}).items()
            if not table.state.workers[session].is_suspected
        }
        records = {
            session: table.state.workers[session].outlier_stats.get("shop.work", OutlierStats())
            for session in claims
        }
        for session, claim in claims.items():
            worker = table.state.workers[session]
            record = records[session]
            excess = record.failure_rate - min(each.failure_rate for each in records.values())
            keeps_failing = record.failed_last and excess > EJECTION_MARGIN
            may_idle = claim < max(claims.values()) or keeps_failing
            busy = sum(each.function.name == "shop.work" for each in worker.attempts.values())
            busy += sum(until > self._state_machine.uptime for until in record.penalties)
            if busy < CONCURRENCY and not may_idle:
                self._fail("assignment", f"a task is queued beside {worker}")

    def _finished(self, id: str) -> None:
        task = self._get(id)
        if task is None or task.state == "succeeded":
            return
        self._unsuccessful.add(id)
        dependencies = self._dependencies.get(id, ())
        if task.reason.endswith("dependency") and self._unsuccessful.isdisjoint(dependencies):
            self._fail("dependency", f"{id} has failed, but none of {dependencies} has")

    def _check_events_and_ticks(self) -> None:
        for id in [id for id in self._delayed if self._events.is_published(TOPIC, id)]:
            self._require_due(id, self._delayed.pop(id))
            self._sim.sometimes("task.event_published")
        if (schedule := self._state_machine.schedules.records.get(SCHEDULE)) is None:
            return
        self._first_cursor = self._first_cursor or schedule.cursor
        if (run := self._get(schedule.last_run)) is not None:
            self._due[schedule.last_run] = 0.0
            if self._ticks.setdefault(schedule.last_run, run.serial) != run.serial:
                self._fail("cron", f"{schedule.last_run} was enqueued twice")
        ticks = schedule.cursor // TICK_SECONDS - self._first_cursor // TICK_SECONDS
        if ticks != len(self._ticks) + schedule.missed:
            self._fail("cron", f"{ticks} ticks, but {len(self._ticks)} tasks and {schedule}")

    def _require_due(self, id: str, due: float) -> None:
        # The state machine rounds due times to microseconds.
        if (early := due - self._latest_time()) > 2e-6:
            self._fail("early", f"{id} is {early:.6f} s early")

    # Producers.

    def enqueued(self, id: str, due: float) -> None:
        self._due[id] = due

    def depends(self, id: str, dependencies: list[str]) -> None:
        self._dependencies[id] = dependencies

    def delayed(self, id: str, due: float) -> None:
        self._delayed[id] = due

    def failed(self, id: str) -> None:
        """Record a task or a delayed event whose only attempt has raised a definite error."""
        self._failed.append(id)
        self._events.failed(TOPIC, id)

    def cancelled(self, id: str) -> None:
        self._sim.sometimes("task.cancelled")
        self._cancelled.add(id)

    def resulted(self, id: str, result: str) -> None:
        if result != id:
            self._fail("result", f"{id} returned {result!r}")

    # Workers.

    @contextmanager
    def running(self, id: str, due: float) -> Iterator[None]:
        """Wrap the body of a task's function."""
        local: Any = running_attempt.get()
        fence = local._assignment.fence
        attempt = self._assigned[fence]
        self._sim.sometimes("task.restarted" if id in self._started else "task.started")
        self._started.add(id)
        self._require_due(id, due)
        for dependency in self._dependencies.get(id, ()):
            task = self._get(dependency)
            if task is None or task.state != "succeeded":
                self._fail("dependency", f"{id} starts, but {dependency} is {task}")
            self._sim.sometimes("task.unblocked")
        if fence in self._started_fences:
            self._fail("repeated", f"{attempt} starts twice")
        self._started_fences.add(fence)
        self._running[fence] = attempt
        if attempt.session in self._oracle.sessions():
            self._check_start(fence, attempt)
        try:
            yield
        finally:
            del self._running[fence]

    def _check_start(self, fence: int, attempt: _Attempt) -> None:
        task = self._get(attempt.id)
        if task is None or task.fence != fence or task.state not in ("running", "cancelled"):
            self._fail("repeated", f"{attempt} starts, but is {task}")
        same = [each for each in self._leased() if each.name == attempt.name]
        on_worker = Counter(each.session for each in same)[attempt.session]
        if attempt.name == "shop.work" and on_worker > CONCURRENCY:
            self._fail("concurrency", f"one worker runs too many of {same}")
        if attempt.name == "shop.scarce" and len(same) > GLOBAL_CONCURRENCY:
            self._fail("concurrency", f"the cluster runs {same}")

    def _leased(self) -> list[_Attempt]:
        """Return the executing attempts whose sessions haven't ended."""
        sessions = self._oracle.sessions()
        return [each for each in self._running.values() if each.session in sessions]

    def is_cancelled(self, id: str) -> bool:
        task = self._get(id)
        if task is None or task.state != "cancelled":
            return False
        self._sim.sometimes("task.cancelled_while_running")
        return True

    def returns(self, id: str) -> None:
        self._returned.add(id)

    # Final checks.

    def pending(self, now: float) -> list[str]:
        """Return the acknowledged tasks and events that were due by `now` and are unfinished."""
        self._check_events_and_ticks()
        tasks = ((id, self._get(id)) for id, due in self._due.items() if due <= now)
        unfinished = [id for id, task in tasks if task is None or task.state not in FINISHED]
        schedule = self._state_machine.schedules.records.get(SCHEDULE)
        is_overdue = schedule is None or schedule.next_tick <= now
        events = [id for id, due in self._delayed.items() if due <= now]
        return unfinished + events + self._unstopped() + [SCHEDULE] * is_overdue

    def _unstopped(self) -> list[str]:
        return [each.id for each in self._leased() if self.is_cancelled(each.id)]

    def final(self, pending: list[str]) -> None:
        if unstopped := self._unstopped():
            self._sim.fail("liveness", "task.stopped", f"cancelled, but running: {unstopped}")
        elif pending:
            detail = {id: self._get(id) for id in pending}
            self._sim.fail("liveness", "task.lost", f"unfinished: {detail}")
        self._state_machine.check()
        for id in self._failed:
            if (task := self._get(id)) is not None:
                self._fail("no_effect", f"{id} was enqueued despite a definite error: {task}")
        for id in self._due:
            if (task := self._get(id)) is None:
                self._fail("lost", f"{id} has disappeared")
            elif task.state == "succeeded" and id not in self._returned:
                self._fail("result", f"{id} has succeeded, but its function never returned")
            elif task.state == "failed" and task.reason.endswith("dependency"):
                self._sim.sometimes("task.dependency_failed")
            elif task.state == "failed" and id not in self._started:
                self._fail("lost", f"{id} has failed without running: {task}")
            elif id in self._cancelled and task.state != "cancelled":
                self._fail("cancelled", f"{id} was cancelled, but is {task}")
