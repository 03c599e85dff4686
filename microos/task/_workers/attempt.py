"""Runs one attempt of a task in this process: on the event loop, or in a thread.

A child process runs its attempts with this module too, while its parent watches the clock.
"""

import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import NamedTuple, Protocol

import trio

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.failures.exceptions import leaves_of, origin_of, release_frames, unwrap_group
from microos._base.telemetry import sentry
from microos._base.telemetry.log_record import describe_error, log_event, safe_excerpt
from microos._base.telemetry.span import TASK_ID
from microos._base.timing.clock import AwakeClock, Clock
from microos._base.types import NodeId
from microos._base.values.secrets import without_marker
from microos._endpoints.remote import CrossingTaskError
from microos._kernel.calls.incoming import NO_METADATA, IncomingCall
from microos._kernel.execution.handle import HandlerDeadline, in_caller, in_node
from microos._kernel.execution.portal.activity import Activity
from microos._kernel.execution.portal.portal import Portal
from microos.errors import (
    LeaseLostError,
    MicroosError,
    RejectedError,
    RemoteError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.failure import error_to_frame
from microos.task._client.assignments import Assignment
from microos.task._client.store import TaskStore
from microos.task._functions.current import CurrentTask, RetryLater, running_attempt
from microos.task._functions.function import BoundTask
from microos.task._records.commands import AttemptOutcome, RecordCheckpoint, Verdict
from microos.task._sagas.steps import RETRY_DELAY, TIMEOUT, AttemptSteps

CANCELLATION_GRACE = 5.0
"""Seconds that a cancelled `async def` function may take to exit before it counts as overdue."""


class AttemptEnd(NamedTuple):
    """An outcome, with what only its worker needs to know."""

    outcome: AttemptOutcome
    exception: BaseException | None = None
    """What the function raised, for the log."""
    retry_delay: float | None = None
    """The seconds that the function asked to wait by raising `RetryLater`."""
    is_reported: bool = False
    """Whether its failure has been sent to Sentry."""
    may_retry: bool = True
    """False if the function's `retry_on` doesn't cover its failure."""
    discard: Callable[[BaseException], None] = release_frames

    def discard_exception(self) -> None:
        """Free `exception`, once it has been reported (see `Adapter.discard`)."""
        if self.exception is not None:
            self.discard(self.exception)

    @property
    def is_error(self) -> bool:
        """Whether something went wrong, as opposed to what the code does deliberately."""
        if self.outcome.has_declared_error:
            return False
        is_deliberate = self.outcome.is_decline or self.retry_delay is not None
        return bool(self.outcome.error) and not is_deliberate


async def report_failure(assignment: Assignment, end: AttemptEnd) -> AttemptEnd:
    """Send an attempt's failure to Sentry, unless that has been done or Sentry isn't in use."""
    outcome = end.outcome
    if end.is_reported or not end.is_error or outcome.kind == "interrupted":
        return end
    if not sentry.is_active():
        return end
    failure = outcome.error if end.exception is None else unwrap_group(end.exception)
    await sentry.report(assignment.name, failure, _sentry_tags(assignment, outcome.kind))
    return end._replace(is_reported=True)


async def report_overdue(assignment: Assignment) -> None:
    """Tell Sentry about an attempt that can't be stopped."""
    problem = "the attempt has exceeded its timeout, and is still running"
    with sentry.isolated(assignment.name):
        await sentry.report(assignment.name, problem, _sentry_tags(assignment, "overdue"))


def _sentry_tags(assignment: Assignment, outcome: str) -> dict[str, str]:
    return {
        "task_id": assignment.id,
        "attempt": str(assignment.attempt),
        "outcome": outcome,
        "trace": assignment.span[:16].hex(),
    }


class AttemptListener(Protocol):
    """Hears from a running attempt, in the node's thread unless noted."""

    def on_progress(self, fraction: float, message: str, data: bytes) -> None: ...
    def on_overdue(self) -> None: ...
    def on_time_limit(self, seconds: float) -> None:
        """Called in the function's thread, if it replaces its timeout with one that starts now."""

    def on_preparing(self, is_preparing: bool) -> None:
        """Called in the function's thread, before and after it sets up its process."""

    def on_return(self) -> None:
        """Called in the function's thread, before its return value is encoded."""


class Attempt(Protocol):
    """An attempt in this process or in a child."""

    async def run(self) -> AttemptEnd:
        """Run the function, and return only once it is no longer running."""

    def stop(self, reason: str, *, has_lease: bool = True) -> None:
        """Interrupt the function, or keep it from starting. Cleaning up takes a lease."""


class AttemptHost(NamedTuple):
    """What an attempt needs from its process, which may be a child that has no node yet."""

    node_id: NodeId
    clock: Clock
    observe: Callable[[str, object], None]
    portal: Portal
    store: Callable[[], TaskStore]
    """Called in the function's thread, where it may wait for the node to open."""
    seconds_suspended: Callable[[], float] = lambda: 0.0
    """A child needn't measure this, because its parent enforces the timeout."""

    @classmethod
    def of(cls, store: TaskStore) -> AttemptHost:
        kernel = store.kernel
        runtime = kernel.runtime
        portal = kernel.tasks.portal
        suspended = kernel.starvation.seconds_suspended
        return cls(kernel.node_id, runtime.clock, runtime.observe, portal, lambda: store, suspended)


class LocalAttempt:
    """A `RunningAttempt` and an `Attempt` in this process.

    An `async def` function is cancelled at its timeout. A thread can't be, so it is reported as
    overdue and left to finish.

    Args:
        is_in_child: Whether a parent process enforces the timeout, so that no timer is needed here.
    """

    def __init__(
        self,
        host: AttemptHost,
        function: BoundTask,
        assignment: Assignment,
        listener: AttemptListener,
        *,
        is_in_child: bool = False,
    ) -> None:
        self.is_blocking = not function.endpoint.is_async
        """Whether the function is a `def` function, and so runs in a thread."""
        self.is_strict = assignment.is_strict
        self.was_declined = assignment.was_declined
        self.has_ended = False
        self._clock = AwakeClock(host.clock, host.seconds_suspended)
        self.handler_deadline = HandlerDeadline(inf, self._clock.now)
        self._steps: AttemptSteps | None = None
        """Created on demand, so that a task without steps doesn't pay for it."""
        self._creating_steps = threading.Lock()
        self._has_used_steps = False
        self._host = host
        self._function = function
        self._assignment = assignment
        self._listener = listener
        self._timeout = inf if is_in_child else function.endpoint.options.timeout
        """The seconds after which this object acts on a timeout, or `inf` if it never does."""
        self._scope: trio.CancelScope | None = None
        """Encloses the wait for the function, once the attempt is running."""
        self._stop_reason = ""
        """Why the attempt was interrupted, or empty if it wasn't."""

        # The function's thread writes these.
        self._ignored_field = ""
        self._has_started = False
        self._has_returned = False
        """Whether the function has returned, which is before its value is encoded as `_result`."""
        self._result: tuple[bytes, Exception | None] | None = None
        """The encoded return value, and the error if it couldn't be encoded."""
        self._progress = (0.0, "", b"")
        """The latest fraction, message and data."""
        self._is_progress_posted = False
        """Whether the node's thread has been asked to pass `_progress` on, and hasn't yet."""

    def stop(self, reason: str, *, has_lease: bool = True) -> None:
        self._stop_reason = reason
        self.has_ended = True
        self.handler_deadline.waits_until = -inf
        if self._scope is not None:
            self._scope.cancel()

    async def run(self) -> AttemptEnd:
        if self._stop_reason:
            return AttemptEnd(AttemptOutcome("unstarted"))
        with sentry.isolated(self._assignment.name):
            return await report_failure(self._assignment, await self._run())

    async def _run(self) -> AttemptEnd:
        """Run the function until it ends, times out or is stopped, and wait for it to exit."""
        self.handler_deadline.waits_until = (
            self._clock.now() + self._function.endpoint.options.timeout
        )
        timeout_at = self._clock.now() + self._timeout
        if self.is_blocking and timeout_at < inf:
            # A thread can't be cancelled, so its timeout only raises an alarm. It gets no deadline,
            # because it may still succeed, and its calls must keep working until then.
            cancel_alarm = self._clock.call_at(timeout_at, self._listener.on_overdue)
            error = await self._call_handler(deadline=inf)
            cancel_alarm()
        else:
            error = await self._call_handler(deadline=timeout_at)
        if self._ignored_field:
            log_event(
                self._host.observe,
                "warning",
                "task.field_ignored",
                task=self._assignment.name,
                id=self._assignment.id,
                reason=self._ignored_field,
            )
        end = self._conclude(error)
        self._result = None
        discard = self._function.discard
        if self._steps is not None:
            self._steps.close(discard)
            self._steps = None  # It refers to us, and we hold the task's arguments.
        if end.exception is not None:
            end = end._replace(discard=discard)  # The worker has yet to log it.
        elif error is not None:
            discard(error)
        return end

    async def _call_handler(self, deadline: float) -> MicroosError | None:
        """Run the function and wait for it to exit. Return its handler's error, if there is one."""
        error: MicroosError | None = None
        activity = Activity()
        context_token = running_attempt.set(self)
        try:
            with activity, self._clock.timeout_at(deadline) as self._scope:
                # The result doesn't come back this way, but through `note_result`.
                await self._function.handler(self._incoming_call(deadline))
        except MicroosError as raised:
            error = raised
        finally:
            running_attempt.reset(context_token)
            self.handler_deadline.waits_until = -inf

        # Cancelling the scope only ends our wait. The function may live on in another thread.
        may_be_running = self._result is None and error is None
        if may_be_running:
            await self._wait_exited(activity.wait_ended)
        if self._steps is not None:
            await self._wait_exited(self._steps.wait_for_stragglers)
        if activity.was_interrupted:
            self._stop_reason = "the application's event loop has stopped"
        try:
            return error
        finally:
            del error  # Its traceback leads back to this frame.

    async def _wait_exited(self, wait: Callable[[], Awaitable[None]]) -> None:
        """Wait for cancelled code to exit, so that its capacity isn't given away too early."""
        if not self.is_blocking:
            with self._clock.timeout(CANCELLATION_GRACE):
                await wait()
                return
            self._listener.on_overdue()
        await wait()

    def _incoming_call(self, deadline: float) -> IncomingCall:
        assignment = self._assignment
        return IncomingCall(
            endpoint=assignment.name,
            body=without_marker(assignment.arguments),
            caller=self._host.node_id,
            deadline=deadline,
            attempt=assignment.attempt,
            metadata=NO_METADATA,
            span=assignment.span,
            is_own=True,
            waits_until=self.handler_deadline.waits_until,
            now=self._clock.now,
            on_start=self._note_start,
            span_fields={TASK_ID: assignment.id, "attempt": assignment.attempt},
        )

    def _conclude(self, error: MicroosError | None) -> AttemptEnd:
        """Work out how the attempt ended, given the handler's error if it raised one."""
        if error is None:
            # A function that has returned has had its effect and must not run again, so a success
            # takes precedence over a stop or a timeout that came just afterward.
            if self._result is not None:
                return self._success(*self._result)
            if self._has_returned:
                problem = "the attempt ended before its return value was encoded"
                return AttemptEnd(AttemptOutcome("succeeded", problem))
            if not self._has_started:
                return AttemptEnd(AttemptOutcome("unstarted"))
        if self._stop_reason:
            return AttemptEnd(AttemptOutcome("interrupted", self._stop_reason))
        if error is None:
            return timed_out(self._function, "cancelled")
        return self._failure(error)

    def _success(self, data: bytes, error: Exception | None) -> AttemptEnd:
        if error is None:
            return AttemptEnd(AttemptOutcome("succeeded", data=data))
        problem = describe_error(error, limits.HANDLER_ERROR_LENGTH)
        return AttemptEnd(AttemptOutcome("succeeded", problem), error)

    def _failure(self, error: MicroosError) -> AttemptEnd:
        """Classify the error that a call's caller would have received."""
        has_invalid_arguments = isinstance(error, RejectedError) and origin_of(error) == "request"
        if has_invalid_arguments:
            return _declined(error)

        # `error` is stored for `TaskHandle.result`, and what the function raised is for the log.
        raised = _raised_by_function(error)
        cause = unwrap_group(raised)
        options = self._function.endpoint.options
        is_last = options.at_most_once or self._assignment.failures + 1 >= options.attempts
        if isinstance(cause, RetryLater) and not is_last:
            # The function asked for this retry, so there is no exception to log.
            problem = f"RetryLater: {safe_excerpt(cause, 500)}"
            outcome = AttemptOutcome("failed", problem, _pack(error))
            return AttemptEnd(outcome, retry_delay=cause.delay)

        # A rejection is final, whereas a failure is retried while the task has attempts left.
        final_error = None if self._steps is None else self._steps.final_error_in(cause)
        # A compensation that raises has left work half done, whatever it declares.
        endpoint = self._function.endpoint
        is_expected = isinstance(cause, endpoint.expected_errors)
        is_declared = is_expected or isinstance(error, endpoint.raises)
        is_ordinary = is_declared and not self._assignment.is_compensation
        outcome = AttemptOutcome(
            kind="rejected" if final_error or isinstance(error, RejectedError) else "failed",
            error=describe_error(final_error or cause, limits.HANDLER_ERROR_LENGTH),
            data=_pack(error),
            traceback=self._function.endpoint.format_traceback(raised),
            has_declared_error=is_ordinary,
            is_handled=getattr(error, "is_handled_by_framework", False) is True,
            ending_steps=() if self._steps is None else self._steps.rejections.ending_steps(cause),
        )
        return AttemptEnd(outcome, raised, may_retry=self._may_retry(raised))

    def _may_retry(self, raised: BaseException) -> bool:
        lacked_room = self._steps is not None and self._steps.lacked_room
        if lacked_room or not self._has_started:
            return True  # This isn't the function's failure, so `retry_on` has no say.
        if any(isinstance(each, CrossingTaskError) for each in leaves_of(raised)):
            return False
        retry_on = self._function.endpoint.retry_on
        if isinstance(raised, retry_on):
            return True
        return all(isinstance(each, retry_on) for each in leaves_of(raised))

    # Called in the function's thread.

    @property
    def task(self) -> CurrentTask:
        # If we kept this, the cycle would hold the task's arguments until a full collection.
        assignment = self._assignment
        return CurrentTask(assignment.id, assignment.name, assignment.attempt, self)

    @property
    def assignment(self) -> Assignment:
        return self._assignment

    def limit_time(self, seconds: float) -> None:
        """Have a child killed after so many seconds from now, instead of at its timeout."""
        self._listener.on_time_limit(seconds)

    def checkpoint(self, stage: str, *, unless_revoked: bytes = b"") -> bool:
        """Store a `Checkpoint` from a `def` function, and wait for as long as that takes.

        Returns:
            False if nothing was stored, because the ID with that digest is revoked.

        Raises:
            LeaseLostError: If this is no longer the task's attempt, so that it mustn't go on.
        """
        task, store = self._assignment, self._host.store()
        request = RecordCheckpoint(task.id, task.name, task.fence, stage, unless_revoked)
        verdict: Verdict = store.front_ends.threads.run(self._commit_checkpoint(store, request))
        if verdict == "stale":
            raise LeaseLostError(
                f"attempt {task.attempt} of task {task.id!r} can't go on, because it has been "
                "stopped, been cancelled or lost its lease",
                reason="revoked",
            )
        return verdict == "done"

    @in_caller  # This saves each of Celery's tasks a detour through the node's thread.
    async def _commit_checkpoint(self, store: TaskStore, request: RecordCheckpoint) -> Verdict:
        async def pause() -> None:
            await store.kernel.runtime.clock.sleep(RETRY_DELAY)

        while not self.has_ended:
            with suppress(UnavailableError, UncertainError):
                return (await store.submit([request], TIMEOUT)).verdicts[0]
            await in_node(pause())
        return "stale"

    def note_preparing(self, is_preparing: bool) -> None:
        """Say whether the death of a child would be a failure to start, rather than a crash."""
        self._listener.on_preparing(is_preparing)

    @property
    def is_saga(self) -> bool:
        """Whether the task is a compensation, or has begun a step or registered a compensation."""
        task = self._assignment
        has_stored = bool(task.steps or task.compensations)
        return self._has_used_steps or has_stored or task.is_compensation

    def steps(self) -> AttemptSteps:
        with self._creating_steps:
            if self._steps is None:
                self._steps = AttemptSteps(self._host.store(), self._assignment, self)
                self._has_used_steps = True
            return self._steps

    def _note_start(self) -> None:
        self._has_started = True

    def note_ignored_field(self, problem: str) -> None:
        self._ignored_field = problem

    def note_exit(self) -> None:
        self.has_ended = True
        if self._steps is not None:
            self._steps.cancel_stragglers()

    def note_return(self) -> None:
        if self._steps is not None:
            self._steps.require_complete()
        self._has_returned = True
        self._listener.on_return()

    def note_result(self, data: bytes, error: Exception | None = None) -> None:
        self._result = (data, error)

    def set_progress(self, fraction: float, message: str, data: bytes) -> None:
        self._progress = (fraction, message, data)
        if not self._is_progress_posted:
            self._is_progress_posted = True
            self._host.portal.post(self._pass_on_progress)

    def _pass_on_progress(self) -> None:
        # The flag is cleared first, so that a value that is set from here on is posted again.
        self._is_progress_posted = False
        self._listener.on_progress(*self._progress)


def timed_out(function: BoundTask, action: str, own_limit: float | None = None) -> AttemptEnd:
    """Return the end of an attempt that was cancelled or killed at its timeout or its own limit."""
    timeout = function.endpoint.options.timeout if own_limit is None else own_limit
    option = "the `timeout` of `Service.task`" if own_limit is None else "its time limit"
    problem = (
        f"the attempt timed out after {timeout:g} s and was {action}; raise {option} if it needs "
        "longer"
    )
    error = RemoteError(f"{function.endpoint.name}: {problem}", reason="timeout")
    outcome = AttemptOutcome("failed", problem, _pack(error))
    return AttemptEnd(outcome, may_retry=function.endpoint.options.retries_timeouts)


def _raised_by_function(error: MicroosError) -> BaseException:
    """Return the function's own exception, which its handler may have wrapped in `RemoteError`."""
    if isinstance(error, RemoteError) and error.__context__ is not None:
        return error.__context__
    return error


def _declined(error: MicroosError) -> AttemptEnd:
    """Return the end of an attempt whose task this worker doesn't understand."""
    problem = safe_excerpt(error, limits.HANDLER_ERROR_LENGTH)
    if error.reason == "unknown_task":
        return AttemptEnd(AttemptOutcome("undeclared", problem))
    return AttemptEnd(AttemptOutcome("unfit", problem))


def _pack(error: MicroosError) -> bytes:
    return encode(error_to_frame(1, error, None))
