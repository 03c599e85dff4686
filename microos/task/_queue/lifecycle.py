"""Moves tasks between their states, and tells their dependents when they have finished.

enqueue ─▶ blocked ─▶ scheduled ─▶ queued ─▶ running ─▶ succeeded
                                     ▲          │  ├──▶ failed
                                     └ retrying ◀  └──▶ cancelled
"""

from collections.abc import Callable

from microos.task._queue.dependencies import Dependencies
from microos.task._queue.entry import CurrentEntry
from microos.task._queue.sagas import Sagas
from microos.task._queue.table import CANCELLED_FATE, TaskTable, keys_until
from microos.task._records.commands import Verdict
from microos.task._records.record import (
    CANCELLED_DEPENDENCY,
    DECLARED_ERROR,
    TIME_MAX,
    TaskRecord,
    TaskRouting,
    TaskState,
    id_of,
    is_scheduled_run,
)

RELEASES_MAX = 1024
"""The number of tasks that one command may release or expire, so that it can't block the loop."""

HISTORY_MAX = 32
"""The number of attempts that a task lists, which covers the default budgets."""

SUBQUEUES_MAX = 64
REQUEUE_WAIT = 5.0
"""Seconds that a task waits if it can't be queued yet (see `Lifecycle.requeue`)."""

_DECLARED_FATE = "has ended with a declared error"
_INDIRECTLY_CANCELLED_FATE = f"has waited for a task that {CANCELLED_FATE}"


class Lifecycle:
    def __init__(
        self,
        entry: CurrentEntry,
        tasks: TaskTable,
        dependencies: Dependencies,
        sagas: Sagas,
        would_overlap: Callable[[str, TaskRecord], bool],
    ) -> None:
        self._would_overlap = would_overlap
        self._entry = entry
        self._tasks = tasks
        self._dependencies = dependencies
        self._sagas = sagas

    def admit(self, key: str, task: TaskRecord, *, needs_room: bool = True) -> Verdict:
        """Store a new, replaced or retried task, if its function has room for it."""
        task.serial = self._entry.next_serial()
        has_kept_space = task.compensates is not None
        if needs_room and not has_kept_space and self._tasks.exceeds_share(key, task):
            return "full"
        self._dependencies.unblock(key)  # The task that this one replaces may have been blocked.

        unmet: list[str] = []
        problem: str | None = None  # Why the task can't run, if a dependency can no longer succeed.
        self._entry.work += len(task.after)
        states = {each: self._state_of(each) for each in dict.fromkeys(task.after)}
        for dependency_key in task.after:
            state = states[dependency_key]
            if state == "succeeded":
                continue
            # Even a dependency that has failed counts as unmet, so that a retry waits for it.
            unmet.append(dependency_key)
            if state in (None, "failed", "cancelled", DECLARED_ERROR, CANCELLED_DEPENDENCY):
                problem = _dependency_problem(dependency_key, state)
        task.after = tuple(unmet)

        if problem is not None:
            self._fail_dependent(key, task, problem)
        elif unmet:
            task.state = "blocked"
            self._dependencies.block(key, unmet)
            self._tasks.put(key, task)
        else:
            self.schedule(key, task)
        return "done"

    def _state_of(self, key: str) -> str | None:
        self._entry.work += self._tasks.work_to_read(key)
        task = self._tasks.recall(key)
        return None if task is None else _state_for_dependents(task)

    def _fail_dependent(self, key: str, task: TaskRecord, problem: str) -> None:
        # Every declined card would otherwise cause an alert for the receipt that wasn't sent, and
        # every cancelled reminder would leave a failure behind for its escalation.
        if problem.endswith(_DECLARED_FATE):
            reason = DECLARED_ERROR
        elif problem.endswith(CANCELLED_FATE) and self._tasks.state.keeps_failures:
            reason = CANCELLED_DEPENDENCY
        else:
            reason = "dependency"
        self.finish(key, task, "failed", problem, reason)

    def schedule(self, key: str, task: TaskRecord) -> None:
        task.state = "queued" if task.due is None else "scheduled"
        self._tasks.put(key, task)

    def release_decided(self) -> None:
        """Schedule or fail the blocked tasks whose dependencies have finished."""
        decided = self._dependencies.state.decided
        for _ in range(RELEASES_MAX):
            if not decided:
                return
            # Both branches unblock the task, which removes it from `decided`. A failure may add its
            # own dependents, so we can't simply iterate.
            key, problem = next(iter(decided.items()))
            task = self._tasks[key]
            if problem:
                self._fail_dependent(key, task, problem)
                continue
            task.after = self._dependencies.unblock(key)
            if task.due is None:
                self._tasks.queue(key, task, self._entry.wall_time)
            else:
                self.schedule(key, task)

    def release_due(self, now: float) -> None:
        """Expire or queue the tasks whose time has come on the leader's clock."""
        # Expiry comes first, so that a task that is both due and expired is never queued.
        for key in keys_until(self._tasks.expiring, now, RELEASES_MAX):
            self.expire(key, self._tasks[key])
        for key in keys_until(self._tasks.delayed_tasks, now, RELEASES_MAX):
            task = self._tasks[key]
            self.requeue(key, task)
            self._tasks.put(key, task)

    def requeue(self, key: str, task: TaskRecord) -> None:
        """Mark a task as queued, in its old place, or else have it retried a little later.

        Tasks that the same workers have declined share a subqueue, and every assignment visits all
        subqueues, so a task that would exceed their limit has to wait. So does a schedule's run
        while another one is under way.
        """
        subqueues = self._tasks.queues.get(task.name, {})
        was_declined = bool(task.routing.declines.fingerprints)
        needs_subqueue = was_declined and task.subqueue not in subqueues
        if (needs_subqueue and len(subqueues) >= SUBQUEUES_MAX) or self._would_overlap(key, task):
            task.state = "retrying"
            task.due = min(self._entry.wall_time + REQUEUE_WAIT, TIME_MAX - 1.0)
        else:
            task.state = "queued"

    def prevent_overlap(self, key: str, task: TaskRecord) -> None:
        """Make a schedule's run that somebody has just queued wait, if another one is under way."""
        if task.state == "queued" and self._would_overlap(key, task):
            self.requeue(key, task)
            self._tasks.put(key, task)

    def add_to_history(self, task: TaskRecord, outcome: str, error: str) -> None:
        attempt = (
            task.attempts,
            task.worker,
            task.started or 0.0,
            self._entry.wall_time,
            outcome,
            error,
        )
        task.history = (*task.history, attempt)[-HISTORY_MAX:]

    def expire(self, key: str, task: TaskRecord) -> None:
        self.finish(key, task, "cancelled", "it expired before it could start", "expired")

    def finish(self, key: str, task: TaskRecord, state: TaskState, error: str, reason: str) -> None:
        if task.state == "blocked":
            task.after = self._dependencies.unblock(key)
        task.state = state
        task.error = error
        task.reason = reason
        task.is_overdue = False
        task.checkpoint = None
        task.routing = TaskRouting(task.routing.region, task.routing.failed_on)  # For a retry.
        task.finished = self._entry.wall_time
        task.retained_since = self._entry.uptime
        if task.compensations or task.compensates is not None:
            discarded = self._sagas.settle_compensations(key, task)
            for compensation_key in discarded:
                self._announce_end(compensation_key, None)
        is_kept = state != "succeeded" and self._tasks.is_kept(task)
        if is_kept:
            self._tasks.shorten_errors_if_full(key, task)
        self._tasks.put(key, task)
        if is_kept and is_scheduled_run(key, task):
            self._tasks.remove_old_failed_runs(task.name, keep=key)
        elif state == "succeeded":
            self._tasks.note_success(key, self._entry.serial)
        self._entry.work += len(task.after)
        self._announce_end(key, _state_for_dependents(task))

    def _announce_end(self, key: str, state: str | None) -> None:
        """Tell those who wait for a task that it has finished, or is gone if `state` is None."""
        self._entry.finished.append(key)
        self._entry.work += len(self._dependencies.dependents.get(key, ()))
        if state == "succeeded":
            self._dependencies.succeeded(key)
        else:
            self._dependencies.failed(key, _dependency_problem(key, state))


def _state_for_dependents(task: TaskRecord) -> str:
    return task.reason if task.reason in (DECLARED_ERROR, CANCELLED_DEPENDENCY) else task.state


def _dependency_problem(key: str, state: str | None) -> str:
    if state == DECLARED_ERROR:
        fate = _DECLARED_FATE
    elif state == "failed":
        fate = "has failed"
    elif state == "cancelled":
        fate = CANCELLED_FATE
    elif state == CANCELLED_DEPENDENCY:
        fate = _INDIRECTLY_CANCELLED_FATE
    else:
        fate = "no longer exists"
    return f"its dependency {id_of(key)!r} {fate}"
