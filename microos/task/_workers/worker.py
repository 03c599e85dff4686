"""This node's task worker, which offers its capacity and runs what it is assigned.

    register ─▶ poll ─▶ start the attempts ─▶ report the outcomes, which frees their capacity
                  └──── pause: the node is stopping, or its event loop is blocked

A worker is registered under a session, like a lock. If that session is lost, the tasks may already
have been assigned elsewhere, so the worker stops its attempts and registers again. Unlike a lock's
session, this one outlasts a suspension of the process, provided that the leader hasn't ended it.

Starting an attempt costs no commit, so the state machine never knows whether one has started. Only
the worker can therefore hand a task back (`PauseWorker`). If gossip merely suspects a worker, its
tasks stay with it until its session ends, because moving them could run them twice.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from math import inf
from typing import NoReturn, Protocol

import msgspec
import trio

from microos._base.concurrency.task_pool import TaskPool
from microos._base.ordered_set import OrderedSet
from microos._base.telemetry import sentry
from microos._base.telemetry.log_record import log_event
from microos._kernel.consensus.sessions.session import NodeSession
from microos.discovery._eligibility import Eligibility, Standing
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError
from microos.task._celery.worker_hooks import HeldAttempt, WorkerSnapshot
from microos.task._client.assignments import Assignment, AssignmentFeed, PollAssignments, WorkerNews
from microos.task._client.store import TaskStore
from microos.task._functions.function import BoundTask
from microos.task._leader.timer import RepeatedWarnings
from microos.task._records.commands import (
    AttemptOutcome,
    FinishAttempt,
    PauseWorker,
    RegisterWorker,
    TaskOperation,
    UpdateAttempt,
)
from microos.task._records.record import service_of
from microos.task._workers.attempt import (
    Attempt,
    AttemptEnd,
    AttemptHost,
    AttemptListener,
    LocalAttempt,
    report_failure,
    report_overdue,
)
from microos.task._workers.permits import QUICK, PermitRequest, ProcessPermits
from microos.task._workers.reporter import OutcomeReport, OutcomeReporter

TIMEOUT = 5.0
"""Seconds to wait for a command to be committed."""

UNWIND_TIMEOUT = 1.0
"""Seconds that a stopping web server waits for an `async def` task that it has cancelled."""

RETRY_DELAY = 1.0
"""Seconds to wait before retrying a failed command."""

LOOP_TIMEOUT = 1.0
"""Seconds for which a blocked event loop may hold up new tasks before they are handed back."""

PROGRESS_INTERVAL = 1.0
"""The minimum number of seconds between two commits of one attempt's progress."""


class ChildProcesses(Protocol):
    """What the worker needs of a `ProcessPool`, which only nodes with `def` tasks load."""

    host: str
    cpus: int

    def attempt(
        self, function: BoundTask, assignment: Assignment, listener: AttemptListener
    ) -> Attempt: ...

    def latest_fences(self) -> dict[int, int]: ...


class _WorkerState:
    """The worker's state under one session."""

    def __init__(self, session: NodeSession) -> None:
        self.session = session
        self.accepted = 0
        """The highest fencing number that the worker has accepted."""
        self.position = 0
        """The log index of the latest news, or 0 if the next poll needs a read barrier."""
        self.is_paused = False
        self.attempts: dict[int, Attempt] = {}
        """By fencing number, until their outcomes have been committed."""
        self._exclusive_fences: set[int] = set()
        """The attempts that have to stop before another worker can be given their tasks."""
        self.cancelled_fences: set[int] = set()
        self.poll = trio.CancelScope()
        """Cancelled by the last attempt to end, so that `_drain` needn't wait for its poll."""

    def add(self, fence: int, attempt: Attempt, *, must_finish: bool) -> None:
        self.attempts[fence] = attempt
        if not must_finish:
            self._exclusive_fences.add(fence)
        self._update_session()

    def remove(self, fence: int) -> None:
        del self.attempts[fence]
        self._exclusive_fences.discard(fence)
        self.cancelled_fences.discard(fence)
        self._update_session()

    def _update_session(self) -> None:
        # A task that must finish fails if we stop it, and Celery's worker doesn't stop one for a
        # restart of its broker. If the cluster is merely down, its next leader renews our session,
        # so we keep that until we are told otherwise, unless another task relies on its deadline.
        self.session.outlasts_outages = bool(self.attempts) and not self._exclusive_fences

    def stop_all(self, reason: str, *, has_lease: bool = True) -> None:
        for attempt in self.attempts.values():
            attempt.stop(reason, has_lease=has_lease)


class TaskWorker:
    """Runs the task functions of this node's services."""

    def __init__(
        self,
        store: TaskStore,
        feed: AssignmentFeed,
        functions: Sequence[BoundTask],
        children: ChildProcesses | None,
        eligibility: Eligibility,
    ) -> None:
        self._kernel = kernel = store.kernel
        self._clock = kernel.runtime.clock
        self._leases = kernel.shutdown.leases
        self._random = kernel.runtime.random("task_backoff")
        self._store = store
        self._feed = feed
        self._functions = {function.endpoint.name: function for function in functions}
        self._children = children
        """The pool of child processes, or None if no function needs one."""
        self._permits = ProcessPermits(self._clock)
        self._leases.stopping.on_reached(self._permits.hand_back_all)
        self._generation = 0
        """Numbers the worker's specs, so that a late command about an earlier one is ignored."""
        self._last_rejection = ""
        """The message of the rejection that was logged last, so that it isn't logged again."""
        self._uncommitted_count = 0
        """The number of attempts whose outcomes haven't been committed, under any session."""
        self._all_committed = trio.lowlevel.ParkingLot()
        """Where `_wait_reported` waits for `_uncommitted_count` to reach zero."""
        self._reporter = OutcomeReporter(kernel, self._commit, self._report_problem)
        self.has_registered = trio.Event()
        """Set once the worker has offered its capacity, or has logged its rejection."""
        self._warnings = RepeatedWarnings(store)
        self._eligibility = eligibility
        self._is_standing_outdated = False
        self._news_wait = trio.CancelScope()
        self._standings: dict[str, Standing] | None = None
        """What `stand_in` was last given, if it has been called."""
        self._repeatable: OrderedSet[Attempt] = OrderedSet()
        """The running attempts whose tasks may start over."""
        self._registered: list[str] = []
        """The functions that the worker has offered to run."""
        self._begun: dict[int, tuple[Assignment, float]] = {}
        """The attempts that have their permits, with the Unix time since when, by fence."""
        self._totals: Counter[str] = Counter()
        eligibility.on_change(self._on_standing_changed)
        self._leases.tasks_due.on_reached(self._interrupt_repeatable)

    @property
    def is_idle(self) -> bool:
        return not self._uncommitted_count

    def snapshot(self) -> WorkerSnapshot:
        fences = self._children.latest_fences() if self._children else {}
        pids = {fence: pid for pid, fence in fences.items()}
        attempts = [HeldAttempt(each, None, None) for each in self._permits.waiting()]
        for fence, (assignment, started) in self._begun.items():
            is_in_child = self._functions[assignment.name].uses_process
            # The child may be starting.
            pid = pids.get(fence) if is_in_child else self._kernel.runtime.pid
            attempts.append(HeldAttempt(assignment, started if pid else None, pid))
        concurrency = self._permits.size if self._children else self._kernel.settings.rpc.threads
        return WorkerSnapshot(
            self._registered, attempts, dict(self._totals), concurrency, [*fences]
        )

    def stand_in(self, standings: dict[str, Standing]) -> None:
        """Take only the tasks of these services, with the standings of another node's instances."""
        if standings != self._standings:
            self._standings = standings
            self._on_standing_changed()

    def _standing(self, service: str) -> Standing | None:
        if self._standings is None:
            return self._eligibility.standing(service)
        return self._standings.get(service)

    def _on_standing_changed(self) -> None:
        self._is_standing_outdated = True
        self._news_wait.cancel()

    def _interrupt_repeatable(self) -> None:
        """Stop the attempts whose tasks may start over, so that they don't hold up a shutdown."""
        for attempt in self._repeatable:
            attempt.stop(f"the web server of {self._kernel.name} was stopped")
            if isinstance(attempt, LocalAttempt) and attempt.is_blocking:
                self._leases.abandon(attempt)  # The thread ends with the process.
            elif isinstance(attempt, LocalAttempt):
                # Wait only briefly for an async task, which may be stuck in `asyncio.to_thread`.
                abandon = partial(self._leases.abandon, attempt)
                self._clock.call_at(self._clock.now() + UNWIND_TIMEOUT, abandon)

    async def run(self) -> None:
        """Stay registered until the node stops, and then wait for the last outcomes."""
        self._leases.expect_release(self)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._reporter.run)
            jobs = TaskPool(nursery, _propagate)
            await self._stay_registered(jobs)
            await self._wait_reported()
            nursery.cancel_scope.cancel()  # The reporter never returns by itself.
        self._leases.settle(self)

    async def _stay_registered(self, jobs: TaskPool) -> None:
        """Work under one session after another, until the node stops."""
        stopping = self._leases.stopping
        state: _WorkerState | None = None
        while not stopping.is_reached:
            try:
                with stopping.cancels() as scope:
                    session = await self._open_session()
                if scope.cancel_called:
                    continue
                # The state lasts as long as its session, even across errors. A new one would
                # forget which attempts have been accepted, and accept them a second time.
                if state is None or state.session is not session:
                    state = _WorkerState(session)
                await self._work(state, jobs)
            except MicroosError as error:
                self._report_problem(error)
                with stopping.cancels():
                    await self._sleep(RETRY_DELAY)

    async def _open_session(self) -> NodeSession:
        if self._kernel.access.is_token_pending:
            await self._kernel.access.authority.wait_for_token(inf)
        ttl = self._kernel.settings.sync.ttl
        return await self._kernel.log.session(ttl, timeout=TIMEOUT, kind="outlasts_suspension")

    async def _work(self, state: _WorkerState, jobs: TaskPool) -> None:
        """Take tasks until the session is lost, or the node is stopping and has none left."""
        with trio.CancelScope() as scope:
            unregister = state.session.on_lost(scope.cancel)
            try:
                with self._leases.stopping.cancels():
                    await self._register(state)
                    self.has_registered.set()
                    while await self._take_news(state, jobs):
                        pass
                if self._leases.stopping.is_reached:
                    await self._drain(state, jobs)
            finally:
                unregister()
                self._retire(state)

    def _retire(self, state: _WorkerState) -> None:
        """Give up whatever is left of a session's work."""
        if self._leases.stopping.is_reached:
            state.stop_all(f"the worker {self._kernel.name} was stopped")
        else:
            state.stop_all(f"the worker {self._kernel.name} lost its lease", has_lease=False)
        if not state.is_paused:
            # A new leader restarts the TTL of every session, so the cluster may well consider this
            # one alive, and keep assigning tasks to it.
            request = PauseWorker(self._generation, state.accepted)
            session = state.session
            pause = partial(self._store.submit, [request], TIMEOUT, session)
            self._kernel.tasks.spawn(partial(self._kernel.log.give_back, session, pause))

    async def _register(self, state: _WorkerState) -> None:
        self._generation += 1
        state.is_paused = False
        state.position = 0
        self._is_standing_outdated = False
        functions = [
            function.spec(standing)
            for name, function in self._functions.items()
            if (standing := self._standing(service_of(name))) is not None
        ]
        request = RegisterWorker(
            generation=self._generation,
            reserved="",
            node_name=self._kernel.name,
            functions=tuple(functions),
            host=self._children.host if self._children else "",
            cpus=self._children.cpus if self._children else 1,
            processes=self._kernel.settings.task.processes,
            region=self._store.region,
        )
        await self._commit([request], state.session)
        self._registered = [each.name for each in functions]

    async def _pause(self, state: _WorkerState) -> None:
        state.position = 0
        request = PauseWorker(self._generation, state.accepted)
        await self._commit([request], state.session)
        state.is_paused = True

    async def _take_news(self, state: _WorkerState, jobs: TaskPool) -> bool:
        """Poll once and act on the response. Return whether the worker is still registered."""
        while self._is_standing_outdated:
            await self._register(state)
        with trio.CancelScope() as self._news_wait:
            news = await self._poll(state, jobs)
        if self._news_wait.cancelled_caught:
            return True
        needs_loop = any(self._functions[each.name].endpoint.is_async for each in news.assigned)
        if needs_loop and not await self._is_loop_responsive():
            # These tasks haven't been accepted yet, so pausing lets other workers have them.
            await self._pause(state)
            await self._kernel.runtime.loop.wait_responsive()
            await self._register(state)
            return True
        self._permits.resize(news.processes)
        for assignment in news.assigned:
            state.accepted = assignment.fence
            self._start(state, assignment, jobs)
        return news.is_registered

    async def _drain(self, state: _WorkerState, jobs: TaskPool) -> None:
        """Hand back the tasks that haven't started, and keep listening for cancellations."""
        await self._pause(state)
        while state.attempts:
            with trio.CancelScope() as state.poll:
                if not (await self._poll(state, jobs)).is_registered:
                    return

    async def _poll(self, state: _WorkerState, jobs: TaskPool) -> WorkerNews:
        request = PollAssignments(
            session=state.session.id,
            accepted=state.accepted,
            stopping=frozenset(state.cancelled_fences),
            position=state.position,
        )
        news = await self._feed.poll(request)
        state.position = news.position
        for assignment in news.cancelled:
            state.cancelled_fences.add(assignment.fence)
            if assignment.fence in state.attempts:
                state.attempts[assignment.fence].stop("the task was cancelled")
            else:  # It was cancelled before it arrived here, but its capacity must still be freed.
                self._track(state, assignment, _SkippedAttempt(), jobs)
        return news

    async def _is_loop_responsive(self) -> bool:
        with self._clock.timeout(LOOP_TIMEOUT):
            await self._kernel.runtime.loop.ping()
            return True
        return False

    # Attempts.

    def _start(self, state: _WorkerState, assignment: Assignment, jobs: TaskPool) -> None:
        function = self._functions[assignment.name]
        listener = _ProgressReporter(self._store, assignment, self._try_commit)
        attempt: Attempt
        permit = None
        if function.uses_process and self._children is not None:
            attempt = self._children.attempt(function, assignment, listener)
            permit = self._permits.request(assignment)
        else:
            attempt = LocalAttempt(AttemptHost.of(self._store), function, assignment, listener)
        if not (function.endpoint.options.at_most_once or self._must_finish(assignment)):
            self._repeatable.add(attempt)
        self._track(state, assignment, attempt, jobs, permit)

    def _must_finish(self, assignment: Assignment) -> bool:
        function = self._functions.get(assignment.name)
        return function is not None and function.endpoint.options.must_finish

    def _track(
        self,
        state: _WorkerState,
        assignment: Assignment,
        attempt: Attempt,
        jobs: TaskPool,
        permit: PermitRequest | None = None,
    ) -> None:
        must_finish = self._must_finish(assignment)
        state.add(assignment.fence, attempt, must_finish=must_finish)
        self._leases.hold(
            attempt, f"task {assignment.name}", state.session, must_finish=must_finish
        )
        self._uncommitted_count += 1
        jobs.start(self._run_attempt, state, assignment, attempt, permit)

    async def _run_attempt(
        self,
        _: trio.CancelScope,  # `TaskPool` passes this, but attempts end through `stop`.
        state: _WorkerState,
        assignment: Assignment,
        attempt: Attempt,
        permit: PermitRequest | None,
    ) -> None:
        """Run an attempt, log its failure if it fails, and hand its outcome to the reporter."""
        try:
            may_start = permit is None or await self._permits.wait(permit)
            started_at = self._clock.now()
            # A process that resumes after a long pause can get here before it has heard from the
            # leader. By then, the task may be running on another worker.
            if not may_start or not state.session.is_certain:
                end = AttemptEnd(AttemptOutcome("unstarted"))
            elif assignment.expires is not None and self._clock.wall() >= assignment.expires:
                end = AttemptEnd(AttemptOutcome("expired"))
            else:
                self._begun[assignment.fence] = assignment, self._clock.wall()
                self._totals[assignment.name] += 1
                end = await attempt.run()
            is_quick = end.outcome.kind == "succeeded" and self._clock.now() < started_at + QUICK
        finally:
            self._begun.pop(assignment.fence, None)
            if permit is not None and permit.is_granted:
                self._permits.release()
            self._repeatable.discard(attempt)
            self._leases.drop(attempt)  # `_track` has held this, to make a shutdown wait for us.

        # Whatever a cancelled task raises on its way out is not worth reporting.
        was_cancelled = assignment.fence in state.cancelled_fences
        if end.is_error and not was_cancelled:
            # We report to Sentry even for an attempt in a child process. The child may have died,
            # or Sentry may be initialized only in this process.
            with sentry.isolated(assignment.name):
                await report_failure(assignment, end)
            self._log(assignment, end)
        elif end.outcome.is_decline and self._warnings.is_due(assignment.name):
            log_event(
                self._kernel.runtime.observe,
                "warning",
                "task.task_declined",
                task=assignment.name,
                id=assignment.id,
                reason=end.outcome.error,
            )
        end.discard_exception()
        end = end._replace(exception=None)  # Its traceback may lead back to this frame.

        # The attempt stays in `attempts` until its outcome has been committed.
        outcome = self._outcome_of(assignment, end)
        asks_to_prefetch = is_quick and permit is not None
        report = OutcomeReport(
            operation=FinishAttempt(
                assignment.id, assignment.name, assignment.fence, outcome, asks_to_prefetch
            ),
            timeline=state.session.timeline,
            on_done=partial(self._forget, state, assignment.fence),
        )
        self._reporter.add(report)

    def _forget(self, state: _WorkerState, fence: int) -> None:
        state.remove(fence)
        if not state.attempts:
            state.poll.cancel()
        self._uncommitted_count -= 1
        if not self._uncommitted_count:
            self._all_committed.unpark_all()

    def _outcome_of(self, assignment: Assignment, end: AttemptEnd) -> AttemptOutcome:
        """Return the outcome to report, which for a failure includes the time of its retry."""
        outcome = end.outcome
        if outcome.kind not in ("failed", "crashed"):
            return outcome
        delay = end.retry_delay
        if delay is None and self._leases.stopping.is_reached and not self._must_finish(assignment):
            # The shutdown itself may be the cause, so the task's own budgets aren't charged.
            # It leaves alone a task that must finish, whose time limit is no interruption.
            return msgspec.structs.replace(outcome, kind="interrupted", data=b"")
        # A compensation that gives up leaves work half done, so `retry_on` doesn't apply to it.
        if not end.may_retry and not assignment.is_compensation:
            return msgspec.structs.replace(outcome, kind="unlisted")
        if delay is None:
            backoff = self._functions[assignment.name].endpoint.options.retry_backoff
            delay = backoff.jittered_delay(assignment.setbacks, self._random)
        if not delay:
            return outcome
        return msgspec.structs.replace(outcome, retry_at=self._clock.wall() + delay)

    def _log(self, assignment: Assignment, end: AttemptEnd) -> None:
        outcome = end.outcome
        log_event(
            self._kernel.runtime.observe,
            "warning" if outcome.kind == "interrupted" else "error",
            "task.attempt_failed",
            task=assignment.name,
            id=assignment.id,
            attempt=assignment.attempt,
            outcome=outcome.kind,
            error=outcome.error,
            trace=assignment.span[:16],
            # A framework that has handled the exception has logged its traceback too.
            traceback="" if outcome.is_handled else outcome.traceback,
            exc_info=None if outcome.is_handled else end.exception,
        )

    async def _wait_reported(self) -> None:
        while self._uncommitted_count:
            await self._all_committed.park()

    # Commands, all of which are idempotent.

    async def _commit(
        self, operations: Sequence[TaskOperation], session: NodeSession | None = None
    ) -> None:
        """Commit operations as one command, retrying until it is either applied or rejected."""
        while True:
            with suppress(UnavailableError, UncertainError):
                await self._store.submit(operations, TIMEOUT, session)
                return
            await self._sleep(RETRY_DELAY)

    async def _try_commit(self, operation: TaskOperation) -> bool:
        with suppress(MicroosError):
            await self._store.submit([operation], TIMEOUT)
            return True
        return False

    def _report_problem(self, error: MicroosError) -> None:
        """Log each rejection once, rather than on every retry."""
        if isinstance(error, RejectedError) and str(error) != self._last_rejection:
            self._last_rejection = str(error)
            observe = self._kernel.runtime.observe
            log_event(observe, "warning", "task.worker_rejected", reason=self._last_rejection)
            self.has_registered.set()

    async def _sleep(self, seconds: float) -> None:
        await self._clock.sleep(seconds)


class _SkippedAttempt:
    """An `Attempt` whose function isn't called."""

    async def run(self) -> AttemptEnd:
        return AttemptEnd(AttemptOutcome("unstarted"))

    def stop(self, reason: str, *, has_lease: bool = True) -> None:
        pass


class _ProgressReporter:
    """The `AttemptListener` that commits an attempt's latest news, at most once per interval."""

    def __init__(
        self,
        store: TaskStore,
        assignment: Assignment,
        commit: Callable[[UpdateAttempt], Awaitable[bool]],
    ) -> None:
        self._kernel = store.kernel
        self._assignment = assignment
        self._commit = commit
        self._progress: float | None = None
        self._message = ""
        self._data = b""
        self._is_overdue = False
        self._has_news = False
        self._is_sending = False

    def on_progress(self, fraction: float, message: str, data: bytes) -> None:
        self._progress = fraction
        self._message = message
        self._data = data
        self._send_soon()

    def on_overdue(self) -> None:
        self._is_overdue = True
        log_event(
            self._kernel.runtime.observe,
            "error",
            "task.attempt_overdue",
            task=self._assignment.name,
            id=self._assignment.id,
            advice=(
                "the attempt has exceeded its timeout, but only a child process can be killed; "
                'add timeouts to its blocking calls, or use executor="process"'
            ),
        )
        if sentry.is_active():
            self._kernel.tasks.spawn(partial(report_overdue, self._assignment))
        self._send_soon()

    def on_time_limit(self, seconds: float) -> None:
        pass  # A thread can't be stopped.

    def on_preparing(self, is_preparing: bool) -> None:
        pass  # There is no child that could die.

    def on_return(self) -> None:
        pass

    def _send_soon(self) -> None:
        self._has_news = True
        if not self._is_sending:
            self._is_sending = Context().run(self._kernel.tasks.spawn, self._send)

    async def _send(self) -> None:
        clock = self._kernel.runtime.clock
        assignment = self._assignment
        while self._has_news:
            # The flag is cleared first, so that news that arrives during the commit is sent next.
            self._has_news = False
            update = UpdateAttempt(
                id=assignment.id,
                name=assignment.name,
                fence=assignment.fence,
                progress=self._progress,
                progress_message=self._message,
                is_overdue=self._is_overdue,
                progress_data=self._data,
            )
            if not await self._commit(update):
                self._has_news = True
            await clock.sleep(PROGRESS_INTERVAL)
        self._is_sending = False


def _propagate(error: Exception) -> NoReturn:
    """Stop the node, because an exception in `_run_attempt` is a bug."""
    raise error
