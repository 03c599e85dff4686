"""Checks background tasks, cron schedules and delayed events.

| invariant | meaning |
|---|---|
| task.lost | every acknowledged task runs, and every acknowledged delayed event is published |
| task.no_effect | a task or delayed event is never stored after a definite error |
| task.early | nothing runs or is published before some clock has shown its due time |
| task.cancelled | a task doesn't start after it has been cancelled |
| task.repeated | a task doesn't start after it has succeeded, however often it is enqueued |
| task.result | a task succeeds only if its function has returned, and with that result |
| task.cron | every tick becomes exactly one task, or is counted as missed |

A worker that has lost its session may still start an attempt that it had claimed, so such a task is
exempt from `task.cancelled` and `task.repeated`. `event.once` covers duplicates of delayed events.
"""

from __future__ import annotations

from collections.abc import Callable

from microos._base.types import SessionId
from microos.raft.composite import CompositeMachine
from microos.task._machine import TaskMachine
from microos.task._record import FINISHED
from microos.testing._sim.simulation import SECOND, Simulation
from tests.sim.checkers.events import EventChecker

TOPIC = "reminder"
"""The topic of the delayed events."""

SCHEDULE = "shop.tick"
TICK_SECONDS = 2

FINISH_WITHIN = 90 * SECOND
"""Nanoseconds for which a run may be extended. A timer can miss a clock step for a minute."""


class TaskChecker:
    """Checks the tasks of one run.

    Args:
        machine: The oracle's task state machine.
        latest_time: Returns an upper bound for the Unix times that any clock has shown.
    """

    def __init__(
        self,
        sim: Simulation,
        oracle: CompositeMachine,
        machine: TaskMachine,
        events: EventChecker,
        latest_time: Callable[[], float],
    ) -> None:
        self._sim = sim
        self._oracle = oracle
        self._machine = machine
        self._events = events
        self._latest_time = latest_time
        self._due: dict[str, float] = {}
        """The due time of each acknowledged task."""
        self._delayed: dict[str, float] = {}
        """The due time of each acknowledged event that hasn't been published yet."""
        self._claims: dict[str, set[int]] = {}
        """The sessions that have claimed each task."""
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

    def committed(self) -> None:
        """Examine the oracle after it has applied an entry."""
        for id, session in self._machine._running.items():
            self._claims.setdefault(id, set()).add(session)
        for id in [id for id in self._delayed if self._events.is_published(TOPIC, id)]:
            self._require_due(id, self._delayed.pop(id))
            self._sim.sometimes("task.event_published")
        if (schedule := self._machine.schedules.get(SCHEDULE)) is None:
            return
        self._first_cursor = self._first_cursor or schedule.cursor
        if (run := self._machine.get(schedule.last_run)) is not None:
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

    def starts(self, id: str, due: float) -> None:
        self._sim.sometimes("task.restarted" if id in self._started else "task.started")
        self._started.add(id)
        self._require_due(id, due)
        sessions = self._oracle.sessions()
        if any(SessionId(each) not in sessions for each in self._claims.get(id, ())):
            return
        if id in self._cancelled:
            self._fail("cancelled", f"{id} starts although it was cancelled")
        elif (task := self._machine.get(id)) is None or task.state != "running":
            self._fail("repeated", f"{id} starts, but is {task}")

    def returns(self, id: str) -> None:
        self._returned.add(id)

    # Final checks.

    def pending(self, now: float) -> list[str]:
        """Return the acknowledged tasks and events that were due by `now` and are unfinished."""
        self.committed()
        tasks = ((id, self._machine.get(id)) for id, due in self._due.items() if due <= now)
        unfinished = [id for id, task in tasks if task is None or task.state not in FINISHED]
        schedule = self._machine.schedules.get(SCHEDULE)
        is_overdue = schedule is None or schedule.next_tick <= now
        events = [id for id, due in self._delayed.items() if due <= now]
        return unfinished + events + [SCHEDULE] * is_overdue

    def final(self, pending: list[str]) -> None:
        if pending:
            detail = {id: self._machine.get(id) for id in pending}
            self._sim.fail("liveness", "task.lost", f"unfinished: {detail}")
        self._machine.check()
        for id in self._failed:
            if (task := self._machine.get(id)) is not None:
                self._fail("no_effect", f"{id} was enqueued despite a definite error: {task}")
        for id in self._due:
            if (task := self._machine.get(id)) is None:
                self._fail("lost", f"{id} has disappeared")
            elif task.state == "succeeded" and id not in self._returned:
                self._fail("result", f"{id} has succeeded, but its function never returned")
            elif task.state == "failed" and id not in self._started:
                self._fail("lost", f"{id} has failed without running: {task}")
            elif id in self._cancelled and task.state != "cancelled":
                self._fail("cancelled", f"{id} was cancelled, but is {task}")
