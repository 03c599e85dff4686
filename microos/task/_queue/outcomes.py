"""Decides what becomes of a task when its worker reports on an attempt, pauses or is lost."""

import msgspec

from microos.task._queue.assigner import Assigner
from microos.task._queue.entry import CurrentEntry
from microos.task._queue.lifecycle import RELEASES_MAX, Lifecycle
from microos.task._queue.placement import Placement
from microos.task._queue.revoked_ids import RevokedIds
from microos.task._queue.sagas import Sagas
from microos.task._queue.table import TaskTable, keys_until
from microos.task._queue.worker_table import AssignedAttempt, WorkerTable
from microos.task._records.commands import (
    AttemptOutcome,
    FinishAttempt,
    FunctionSpec,
    PauseWorker,
    RecordCheckpoint,
    UpdateAttempt,
    Verdict,
)
from microos.task._records.record import (
    DECLARED_ERROR,
    HANDLED,
    WAITING,
    Checkpoint,
    TaskRecord,
    TaskRouting,
    task_key,
)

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


class AttemptOutcomes:
    def __init__(
        self,
        entry: CurrentEntry,
        tasks: TaskTable,
        workers: WorkerTable,
        lifecycle: Lifecycle,
        sagas: Sagas,
        assigner: Assigner,
    ) -> None:
        self._entry = entry
        self._tasks = tasks
        self._workers = workers
        self._lifecycle = lifecycle
        self._sagas = sagas
        self._assigner = assigner

    def pause_worker(self, session: int, request: PauseWorker) -> None:
        if not self._workers.pause(session, request.generation):
            return
        worker = self._workers.state.workers[session]
        for fence in [fence for fence in worker.attempts if fence > request.accepted]:
            self._end_attempt(fence, AttemptOutcome("unstarted"))

    def lose_worker(self, session: int, outcome: AttemptOutcome | None = None) -> None:
        """Remove a worker, and end its attempts with `outcome` or else with their likely fate."""
        worker = self._workers.state.workers[session]
        for fence, attempt in list(worker.attempts.items()):
            # A task can only have killed the worker if it ran in the worker's own process.
            is_innocent = worker.is_paused or attempt.function.uses_process
            problem = f"the worker {worker.spec.node_name} exited or lost its lease"
            presumed = AttemptOutcome("interrupted" if is_innocent else "crashed", problem)
            self._end_attempt(fence, outcome or presumed, is_worker_lost=True)
        self._workers.remove(session, self._entry.uptime)
        self._entry.notified.add(session)

    def lose_earlier_worker(self, session: int, *, is_restored: bool) -> None:
        """Remove a worker of an earlier epoch. After a restore, its tasks start over.

        A restore goes back to when they were running. Whatever they did next has been undone, in
        the cluster at least, so their checkpoints mustn't keep them from doing it again. A recovery
        from a lost quorum is a crash like any other.
        """
        for attempt in self._workers.state.workers[session].attempts.values():
            starts_over = is_restored and not attempt.is_cancelled
            if starts_over and (task := self._tasks[attempt.key]).checkpoint:
                task.checkpoint = None
                self._tasks.put(attempt.key, task)
        cause = "the data was restored" if is_restored else "the cluster lost its quorum"
        self.lose_worker(session, AttemptOutcome("interrupted", cause))

    def finish_attempt(self, report: FinishAttempt) -> None:
        """End the attempt that a worker reports on, or accept a late success from a lost worker."""
        key = task_key(report.name, report.id)
        attempt = self._workers.attempt(report.fence)
        if attempt is not None:
            if attempt.key == key and attempt.function.name == report.name:
                if report.asks_to_prefetch:
                    # The task was quick, so the worker wants more in reserve.
                    session = self._workers.sessions[report.fence]
                    self._assigner.request_prefetch(session, report.name)
                self._end_attempt(report.fence, report.outcome)
            return

        # The worker has lost its session. Its success counts unless a new attempt has started.
        task = self._tasks.get(key)
        if task is None or task.name != report.name or task.fence != report.fence:
            return
        if task.is_saga:  # It has steps or compensations.
            return  # The function may have returned only because it couldn't store a step.
        has_been_assigned = task.fence != 0
        if has_been_assigned and task.state in WAITING and report.outcome.kind == "succeeded":
            self._succeed(key, task, report.outcome)

    def _end_attempt(
        self, fence: int, outcome: AttemptOutcome, *, is_worker_lost: bool = False
    ) -> None:
        """Free an attempt's capacity, and decide what becomes of its task."""
        attempt = self._workers.attempt(fence)
        assert attempt is not None
        session = self._workers.sessions[fence]
        self._workers.release(fence)
        if attempt.is_cancelled:
            self._sagas.release_compensations(attempt.compensations)
            return  # By now, the key may belong to a new task.

        key = attempt.key
        task = self._tasks[key]
        task.is_overdue = False
        # The worker may have withdrawn the function while the attempt was running.
        is_declared = session in self._workers.declarations.get(task.name, ())
        if is_declared:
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
                self._lifecycle.expire(key, task)
            case _:  # It has failed, crashed, or been interrupted or rejected.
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
        """Note what an outcome says about the worker, and about where the task should go next.

        An error that the function raises on purpose shows that the worker is sound, like a success.
        A failure makes the task prefer other workers, and a decline makes it look for other code.
        `AttemptOutcome` explains the kinds.
        """
        placement = Placement(self._workers, task.name, self._entry.uptime)
        routing = task.routing
        could_not_start = outcome.kind == "unstarted" and bool(outcome.error)
        if outcome.kind in ("succeeded", "rejected") or outcome.has_declared_error:
            placement.note_success(session, attempt)
        elif outcome.kind in ("failed", "unlisted", "crashed") or could_not_start:
            # A task that has failed before may fail anywhere, so it says nothing about the worker.
            blames_worker = could_not_start or task.failures + task.crashes == 0
            if blames_worker and not is_worker_lost:
                self._entry.work += len(self._workers.declarations[task.name])
                placement.note_failure(session)
            others = [each for each in routing.failed_on if each != session]
            task.routing = TaskRouting(routing.region, (*others, session)[-FAILED_ON_MAX:])
        elif outcome.is_decline:
            self._entry.work += len(self._workers.declarations[task.name])
            placement.note_decline(session)
            self._workers.refund_rate(task.name, task.fence)  # The function was never called.
            declines = self._workers.add_decline(
                task, session, self._entry.uptime, is_declared=outcome.kind == "unfit"
            )
            # If the arguments didn't fit this worker, check later whether they fit none at all.
            review_at = (routing.review_at or self._next_review()) if declines.unfit else None
            task.routing = msgspec.structs.replace(routing, declines=declines, review_at=review_at)

    def _next_review(self) -> float:
        """Return the next multiple of the interval, so that one command reviews many tasks."""
        return (self._entry.uptime // REVIEW_INTERVAL + 1) * REVIEW_INTERVAL

    def review_declined(self) -> None:
        for key in keys_until(self._tasks.under_review, self._entry.uptime, RELEASES_MAX):
            self._review(key, self._tasks[key])

    def _review(self, key: str, task: TaskRecord) -> None:
        """Fail a task whose arguments have fitted no worker for too long."""
        failed_reviews = task.routing.failed_reviews + self._workers.fits_nobody(task)
        if failed_reviews < REVIEWS_MAX:
            task.routing = msgspec.structs.replace(
                task.routing, review_at=self._next_review(), failed_reviews=failed_reviews
            )
            self._tasks.put(key, task)
            return
        error = (
            f"{task.error}; the task was enqueued for a different signature than any worker has, "
            "and is kept until you retry it with a compatible function or delete it"
        )
        task.is_held = True
        self._lifecycle.finish(key, task, "failed", error, "bad_request")

    def _succeed(self, key: str, task: TaskRecord, outcome: AttemptOutcome) -> None:
        self._lifecycle.add_to_history(task, "succeeded", outcome.error)
        task.data = outcome.data
        task.traceback = outcome.traceback or task.traceback
        # The reason only matters if the result is missing, in which case `result` raises an error.
        self._lifecycle.finish(key, task, "succeeded", outcome.error, "dropped")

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
            is_retryable = outcome.kind == "failed"  # As opposed to rejected or unlisted.
            may_retry = is_retryable and task.failures < function.attempts

        self._lifecycle.add_to_history(task, reason, outcome.error)
        if task.checkpoint is not None and not task.checkpoint.outcome:
            task.checkpoint = Checkpoint(task.checkpoint.stage, reason)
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
            # Only a manual retry can run the task again, and it would be pointless if these steps
            # just raised their stored rejections.
            ending_steps = set(outcome.ending_steps)
            task.steps = tuple([each for each in task.steps if each.name not in ending_steps])
            if outcome.has_declared_error:
                reason = DECLARED_ERROR
            elif outcome.is_handled:
                reason = HANDLED

        self._lifecycle.finish(key, task, "failed", error, reason)

    def _wait_again(self, key: str, task: TaskRecord, outcome: AttemptOutcome) -> None:
        if outcome.retry_at is None:
            self._lifecycle.requeue(key, task)
        else:
            task.state = "retrying"
            task.due = outcome.retry_at
        self._tasks.shorten_errors_if_full(key, task)
        self._tasks.put(key, task)

    def record_checkpoint(self, request: RecordCheckpoint, revoked: RevokedIds) -> Verdict:
        key = task_key(request.name, request.id)
        task = self._tasks.running(key, request.name, request.fence)
        if task is None:
            return "stale"
        if request.unless_revoked and not revoked.admit(request.unless_revoked, task):
            return "revoked"
        task.checkpoint = Checkpoint(request.stage)
        self._tasks.put(key, task)
        return "done"

    def update_attempt(self, update: UpdateAttempt) -> None:
        """Store a worker's progress report, unless its attempt is no longer the running one."""
        key = task_key(update.name, update.id)
        task = self._tasks.running(key, update.name, update.fence)
        if task is None:
            return
        task.progress = update.progress
        task.progress_message = update.progress_message
        task.progress_data = update.progress_data
        task.is_overdue = update.is_overdue
        if update.is_overdue:
            task.error = "the attempt has exceeded its timeout, but can't be stopped"
        self._tasks.put(key, task)


def _undo_start(task: TaskRecord) -> None:
    """Erase the traces of an assignment whose function was never called."""
    task.attempts -= 1
    task.fence = 0
    task.worker = ""
    task.started = None
