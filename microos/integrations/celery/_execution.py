"""Runs a message in a task's child process, in the role of Celery's worker and its pool.

Celery's worker watches its children. When one dies, or exceeds its time limit, the worker stores
the failure, and calls the task's error callbacks. Our worker has no Celery code, but it can retry.
So we let it, and the next attempt, which is told how the earlier ones ended, reports the failure
instead of running the task.

Celery acknowledges a message as its task starts, which tells a lost task from one that was only
waiting on the lost worker. We store a checkpoint at that moment, and the state machine adds how the
attempt has ended. Nothing cheaper is exact, because a machine may fail between any two quick tasks.

| The checkpoint | This attempt |
|---|---|
| None | Runs the task: it has never started, or has been retried by hand or restored since |
| Started, and exceeded its time limit | Reports `TimeLimitExceeded`; runs it if Celery requeues |
| Started, and lost its child | Reports `WorkerLostError`; runs it if Celery requeues |
| Started, and interrupted or lost its worker | Runs it with `acks_late`, or else reports the loss |
| Reporting one of these | The same, but only with the callbacks that haven't begun |
| Cancelled | Announces that `revoke` has terminated the task |
"""

import os
from collections.abc import Callable
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any, NoReturn
from uuid import uuid4

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery import signals, states
from celery.app import trace
from celery.exceptions import (
    ChordError,
    Ignore,
    MaxRetriesExceededError,
    Reject,
    Retry,
    TaskRevokedError,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.utils.nodenames import default_nodename
from celery.worker import state as worker_state
from celery.worker.request import Request
from kombu.message import Message
from kombu.serialization import prepare_accept_content
from kombu.utils import json
from kombu.utils.imports import symbol_by_name

from microos._base.python.internals import read_internal
from microos._endpoints.remote import remote
from microos.errors import RejectedError
from microos.integrations.celery._callbacks import INTERRUPTED, TIMED_OUT, Callbacks
from microos.integrations.celery._carry_over import carry_over
from microos.integrations.celery._child import (
    exiting_like_a_child,
    is_child,
    prepare_child,
    soft_limit,
)
from microos.integrations.celery._cluster import (
    STARTED,
    FailedSends,
    confirmed_at,
    failed_sends,
    with_node,
)
from microos.integrations.celery._routing import id_with_suffix, require_own_task
from microos.integrations.celery._stored import remove_arguments
from microos.integrations.celery._unpickling import replace_unpickler
from microos.task._client.submission import GeneratedId
from microos.task._functions.current import RunningAttempt, running_attempt
from microos.task._functions.function import TaskOptions
from microos.task._queue.revoked_ids import digest_of

RUNS_MAX = 5
"""How many times a task may time out, lose its child, or be interrupted, before we give up on it.

Celery has no limit, so a task that always runs out of memory keeps a worker busy forever.
"""

TASK_OPTIONS = TaskOptions(
    retry_on=TimeoutError,  # The task's own exceptions are wrapped, so this is only the time limit.
    timeout=inf,  # Each message can have a time limit of its own, so its attempt sets it.
    backoff=0,
    # The attempts beyond `RUNS_MAX` are for the report, which can be interrupted too.
    attempts=RUNS_MAX + 3,
    max_crashes=RUNS_MAX + 3,
    max_interruptions=RUNS_MAX + 3,
)


class TaskFailed(RejectedError):
    """Celery has recorded a task's failure, so microos must not run it again.

    Another exception would be retried if it were raised while the worker is stopping.
    """

    __module__ = "celery"  # A task is only rejected by errors that aren't microos's own.

    sentry_integration: str | None = "celery"
    """It reports what a task raises, and we have reported a lost child or a timeout already."""

    is_handled_by_framework = False
    """Whether the task has raised, and so is finished. Otherwise, it is kept for a retry."""


class ExpectedFailure(TaskFailed):
    """The task was revoked, or has raised something in its `throws`. That needs no alarm."""

    __module__ = "celery"


def run_message(app: Any, task: Any, envelope: str, body: bytes) -> str:
    """Run a task, and return its state in Celery's terms, or raise `TaskFailed`."""
    attempt = running_attempt.get()
    assert attempt is not None
    try:
        if is_child():  # Any other process has other work too, so we leave it as it is.
            prepare_child(app)
        delivery = _Delivery(app, task, attempt, json.loads(envelope), body)
    except Exception as error:
        # Usually, the serializer isn't accepted. Whoever waits for the result should be told.
        task.backend.mark_as_failure(json.loads(envelope)["headers"]["id"], error)
        _fail(task, error, is_reported=False)
    token = failed_sends.set(delivery.failed_sends)
    try:
        state = delivery.handle()
        if problem := delivery.failed_sends.chord_problem:
            _fail(task, ChordError(f"its chord's body hasn't been sent: {problem}"))
        return state
    finally:
        failed_sends.reset(token)
        confirmed_at.set(inf)
        worker_state.task_ready(delivery.request)
        worker_state.revoked.discard(delivery.request.id)  # Or this child would discard its retry.


class _Delivery:
    """One attempt at a message. To Celery's `Request`, it is the pool too."""

    def __init__(
        self, app: Any, task: Any, attempt: RunningAttempt, envelope: Any, body: bytes
    ) -> None:
        require_own_task(app, task, envelope)
        self._app = app
        self._task = task
        self._attempt = attempt
        self._error: BaseException | None = None
        """What the task has raised."""
        self._wants_requeue = False
        self._callbacks = Callbacks(attempt)
        self.failed_sends = FailedSends()

        self._envelope = envelope
        self._body = body

        assignment = attempt.assignment
        if assignment.retried_at is not None:  # Whoever retries a task wants it to run, even late.
            envelope["headers"]["expires"] = None
        is_redelivered = assignment.checkpoint is not None or assignment.interruptions > 0
        properties = envelope["properties"]
        replace_unpickler()
        message = Message(
            body,
            content_type=envelope["content-type"],
            content_encoding=envelope["content-encoding"],
            headers=envelope["headers"],
            properties=properties,
            delivery_info={"redelivered": is_redelivered} | properties["delivery_info"],
            accept=prepare_accept_content(app.conf.accept_content),
        )
        self.request = symbol_by_name(task.Request)(
            message,
            app=app,
            task=task,
            hostname=default_nodename(None),
            on_reject=self._on_reject,
            body=message.payload,
            decoded=True,
        )

    def _on_reject(self, logger: object, errors: object, requeue: bool) -> None:
        self._wants_requeue = requeue

    def handle(self) -> str:
        """Run the task, unless it is revoked or the previous attempt has ended it."""
        request = self.request
        checkpoint = self._attempt.assignment.checkpoint

        carry_over()
        if checkpoint is not None and checkpoint.outcome == "cancelled":
            request.on_accepted(os.getpid(), 0.0)
            request.terminate(self)
            _fail(self._task, TaskRevokedError("terminated"))
        if (loss := self._settle_earlier_attempts()) is not None:
            return self._state_after(loss)

        if request.revoked():
            _fail(self._task, TaskRevokedError("expired"))
        if not self._attempt.checkpoint(STARTED, unless_revoked=digest_of(request.id)):
            worker_state.revoked.add(request.id)
            request.revoked()  # This announces it.
            _fail(self._task, TaskRevokedError("revoked"))
        confirmed_at.set(monotonic())
        signals.task_received.send(sender=None, request=request)
        # If a report has let the task run again, Celery has rejected this very request.
        self._wants_requeue = False
        request.acknowledged = False
        request.execute_using_pool(self)

        error = self._error
        if error is None:
            return str(states.SUCCESS)
        if isinstance(error, Retry | Ignore):
            return str(states.RETRY if isinstance(error, Retry) else states.IGNORED)
        if isinstance(error, Reject) and self._wants_requeue:
            self._requeue()
            return str(states.REJECTED)
        # A retry, a replacement, a callback or a next step that wasn't sent is still undone.
        _fail(self._task, error, has_raised=not self.failed_sends.has_any)

    def _requeue(self) -> None:
        """Enqueue the same message again, marked as a broker would mark it."""
        assignment = self._attempt.assignment
        self._envelope["properties"]["delivery_info"]["redelivered"] = True
        arguments = json.dumps(self._envelope), self._body
        function = remote(assignment.name, returns=Any)
        id = GeneratedId(id_with_suffix(self.request.id, uuid4().hex))
        options = {"id": id, "priority": assignment.priority}
        with_node(lambda node: node.tasks.with_options(**options).enqueue(function, *arguments))

    def _handle(self, id: str = "") -> Any:
        assignment = self._attempt.assignment
        function = remote(assignment.name, returns=Any)
        return with_node(lambda node: node.tasks.get(id or assignment.id, function))

    # Reporting how the previous attempt has ended.

    def _settle_earlier_attempts(self) -> Exception | None:
        """Report how the last run has ended. Return its error, unless the task is to run now."""
        assignment = self._attempt.assignment
        checkpoint = assignment.checkpoint
        crashes = assignment.setbacks - assignment.failures
        is_exhausted = max(assignment.failures, crashes, assignment.interruptions) >= RUNS_MAX
        outcome, was_reported = self._callbacks.outcome, self._callbacks.is_resumed

        # A broker redelivers what a worker hasn't acknowledged, and Celery never hears of that.
        is_unacknowledged = outcome == INTERRUPTED and (checkpoint is None or self._task.acks_late)
        # Celery calls a requeued task's callbacks after a time limit, but not after a loss.
        is_requeued_silently = outcome != TIMED_OUT and self._is_requeued_after(outcome)
        needs_no_report = is_unacknowledged or (was_reported and is_requeued_silently)
        if needs_no_report and not is_exhausted:
            return None

        error: Exception
        if is_exhausted and (needs_no_report or self._is_requeued_after(outcome)):
            problem = f"the task was stopped {RUNS_MAX} times; the last time, {self._last_error()}"
            error = MaxRetriesExceededError(problem)
        elif outcome == TIMED_OUT:
            limit = self.request.time_limits[0] or self._task.time_limit
            error = TimeLimitExceeded(limit or self._app.conf.task_time_limit)
        else:
            error = WorkerLostError(self._last_error())

        # Before 5.7, Celery would fail a task that has succeeded, and after a time limit it does.
        if not self._is_requeued_after(outcome) and self._stored_meta()["status"] == states.SUCCESS:
            return error
        have_hooks_begun = self._callbacks.have_hooks_begun(self._context())
        if have_hooks_begun and not self._callbacks.has_signal_begun(self._context()):
            with self._callbacks.calling_each_once(self._task.backend, self.request.id):
                self._announce_failure(error)
        if have_hooks_begun or (was_reported and self._is_retried()):
            return None if self._is_requeued_after(outcome) and not is_exhausted else error

        self._callbacks.store_progress()
        if not self._task.acks_late:
            self.request.acknowledge()  # Celery's worker would have done so when the run began.
        with self._callbacks.calling_each_once(self._task.backend, self.request.id):
            if isinstance(error, TimeLimitExceeded):
                self._report_time_limit(error)
            elif was_reported or (outcome == INTERRUPTED and isinstance(error, WorkerLostError)):
                # We skip the request's `on_failure`. It may be what has killed the last report.
                # And it would take a lost worker, of which Celery never hears, for a lost child,
                # so that `retry_on_worker_lost` would run the task again.
                options = {"store_result": self.request.store_errors}
                backend = self._task.backend
                backend.mark_as_failure(self.request.id, error, request=self._context(), **options)
                self._announce_failure(error)
            else:
                self._report_loss(error)
        return None if self._wants_requeue else error

    def _is_retried(self) -> bool:
        """Return whether an interrupted report had sent the retry of `retry_on_worker_lost`."""
        if getattr(self._task, "retry_on_worker_lost", False):  # Since 5.7.
            id = id_with_suffix(self.request.id, str(self._context().retries + 1))
            with suppress(RejectedError):  # There is no such task.
                return bool(with_node(lambda _: self._handle(id).status()))
        return False

    def _is_requeued_after(self, outcome: str) -> bool:
        task = self._task
        if outcome == TIMED_OUT:
            acks = getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout)  # Since 5.7.
            return bool(task.acks_late and not acks)
        return bool(task.acks_late and (outcome == INTERRUPTED or task.reject_on_worker_lost))

    def _last_error(self) -> str:
        return str(with_node(lambda _: self._handle().status()).error)

    def _stored_meta(self) -> dict[str, Any]:
        if not self._app.conf.result_backend or self.request.ignore_result:
            return {"status": states.PENDING}
        meta: dict[str, Any] = self._task.backend.get_task_meta(self.request.id)
        return meta

    def _context(self) -> Any:
        effect = "a chord may be lost"
        return read_internal(self.request, "_context", None, project="Celery", effect=effect)

    def _report_time_limit(self, error: Exception) -> None:
        request = self.request
        (limit,) = error.args
        announced = []

        def notice(task_id: str, **_: Any) -> None:
            announced.append(task_id)

        signals.task_failure.connect(notice)
        # The application's own subclass may be what has killed the last report.
        kind = Request if self._callbacks.is_resumed else type(request)
        try:
            kind.on_timeout(request, soft=False, timeout=limit)
        finally:
            signals.task_failure.disconnect(notice)
        if self._is_requeued_after(TIMED_OUT):
            request.reject(requeue=True)  # Before 5.7, that is left to `on_failure`.
        elif request.id not in announced:
            # Celery 5.5 leaves this to `on_failure`, which would call the error callbacks again.
            self._announce_failure(error)

    def _announce_failure(self, error: Exception) -> None:
        try:
            raise error
        except Exception:
            info = ExceptionInfo()
        self._task.request_stack.push(self._context())  # The receivers may read `task.request`.
        try:
            signals.task_failure.send(
                sender=self._task,
                task_id=self.request.id,
                exception=error,
                args=self.request.args,
                kwargs=self.request.kwargs,
                traceback=error.__traceback__,
                einfo=info,
            )
        finally:
            self._task.request_stack.pop()

    def _report_loss(self, error: Exception) -> None:
        """Tell Celery, which fails the task, retries it, or rejects it to have it run again."""
        try:
            raise error
        except Exception:
            # With `return_ok`, Celery doesn't log a loss that the worker has logged already.
            self.request.on_failure(ExceptionInfo(), return_ok=isinstance(error, WorkerLostError))

    def _state_after(self, loss: Exception) -> str:
        """Return the state of a lost task that won't run again here, or raise if it has failed."""
        request = self.request
        backend = self._task.backend
        meta = self._stored_meta()
        if meta["status"] == states.SUCCESS and request.chord:
            # The child has died just after it stored its result, perhaps before it told its chord.
            with self._callbacks.calling_each_once(backend, request.id):
                backend.on_chord_part_return(self._context(), states.SUCCESS, meta["result"])
        if meta["status"] in (states.SUCCESS, states.RETRY):  # The latter: `retry_on_worker_lost`.
            return str(meta["status"])
        note = "; its report was interrupted, so one of its callbacks may not have finished"
        _fail(self._task, loss, note=note if self._callbacks.is_resumed else "")

    # What `Request` needs of a pool.

    def terminate_job(self, pid: int, signal: int) -> None:
        pass  # It has been stopped already.

    def apply_async(
        self,
        target: object,
        args: tuple[Any, ...],
        accept_callback: Callable[..., object],
        timeout_callback: Callable[..., object],
        callback: Callable[..., object],
        soft_timeout: float | None,
        timeout: float | None,
        **_: Any,
    ) -> None:
        """Run the task right here, within its time limits."""
        # Before Celery 5.7, these settings are the pool's defaults, rather than the tasks'.
        timeout = timeout or self._app.conf.task_time_limit
        soft_timeout = soft_timeout or self._app.conf.task_soft_time_limit
        accept_callback(os.getpid(), monotonic())
        if timeout:
            self._attempt.limit_time(timeout)
        try:
            outcome = self._trace(args, soft_timeout, timeout_callback)
        except Reject:  # The tracer lets it through from `on_success` and `after_return`.
            outcome = (True, ExceptionInfo(), 0.0)
        if timeout:  # A kill during the callbacks would report a finished task as timed out.
            self._attempt.limit_time(inf)

        has_failed, info, _runtime = outcome
        if has_failed:
            error = info.exception
            self._error = error.exc if isinstance(error, ExceptionWithTraceback) else error
        callback(outcome)

    def _trace(
        self, args: tuple[Any, ...], soft_timeout: float | None, on_timeout: Callable[..., object]
    ) -> Any:
        if not is_child():  # A thread can't be interrupted.
            return trace.trace_task_ret(*args, app=self._app)
        # This is how Celery's own children run a task. Unlike the above, it tells the task its
        # worker's name. Sentry may have replaced `build_tracer` since we were imported.
        task, app = self._task, self._app
        effect = "tasks may not run"
        if read_internal(task, "__trace__", None, project="Celery", effect=effect) is None:
            name = self.request.hostname
            task.__trace__ = trace.build_tracer(task.name, task, app.loader, name, app=app)
        with soft_limit(soft_timeout, on_timeout), exiting_like_a_child():
            return trace.fast_trace_task(*args)


def _fail(
    task: Any,
    error: BaseException,
    *,
    is_reported: bool = True,
    has_raised: bool = False,
    note: str = "",
) -> NoReturn:
    remove_arguments(error)
    is_expected = isinstance(error, (TaskRevokedError, *(task.throws or ())))
    kind = ExpectedFailure if is_expected else TaskFailed
    failure = kind(f"{type(error).__name__}: {error}{note}", reason="failed")
    failure.is_handled_by_framework = has_raised
    if not is_reported:
        failure.sentry_integration = None
    raise failure from error
