"""Runs a message in a task's child process, in the role of Celery's worker and its pool.

Celery's worker watches its children. When one dies, or exceeds its time limit, the worker stores
the failure, and calls the task's error callbacks. Our worker has no Celery code, but it can retry.
So we let it, and the next attempt, which is told how the earlier ones ended, reports the failure
instead of running the task. That costs a healthy task nothing.

| The previous attempt | This one |
|---|---|
| Exceeded its time limit | Reports `TimeLimitExceeded` |
| Lost its child | Reports `WorkerLostError`, unless the task asks to be run again |
| Was interrupted by a shutdown, or lost its worker | Runs the task again |
"""

from __future__ import annotations

import os
from collections.abc import Callable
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
from kombu.message import Message
from kombu.serialization import prepare_accept_content
from kombu.utils import json
from kombu.utils.imports import symbol_by_name

from microos._base.python.internals import read_internal
from microos._endpoints.remote import remote
from microos.errors import RejectedError
from microos.integrations.celery._carry_over import carry_over
from microos.integrations.celery._child import (
    exiting_like_a_child,
    is_child,
    prepare_child,
    soft_limit,
)
from microos.integrations.celery._cluster import FailedSends, failed_sends, with_node
from microos.integrations.celery._revocations import revocation_of
from microos.integrations.celery._routing import require_own_task
from microos.integrations.celery._stored import remove_arguments
from microos.task._current import RunningAttempt, running_attempt
from microos.task._function import TaskOptions
from microos.task._submission import GeneratedId

RUNS_MAX = 5
"""How many times a task may lose its child, or be interrupted, before we give up on it.

Celery has no limit, so a task that always runs out of memory keeps a worker busy forever.
"""

TASK_OPTIONS = TaskOptions(
    retry_on=TimeoutError,  # The task's own exceptions are wrapped, so this is only the time limit.
    attempts=2,
    timeout=inf,  # Each message can have a time limit of its own, so its attempt sets it.
    backoff=0,
    # The attempts beyond `RUNS_MAX` are for the report, which can be interrupted too.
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
        worker_state.task_ready(delivery.request)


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
        self.failed_sends = FailedSends()

        self._envelope = envelope
        self._body = body

        properties = envelope["properties"]
        message = Message(
            body,
            content_type=envelope["content-type"],
            content_encoding=envelope["content-encoding"],
            headers=envelope["headers"],
            properties=properties,
            delivery_info={"redelivered": attempt.task.attempt > 1} | properties["delivery_info"],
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
        assignment = self._attempt.assignment
        crashes = assignment.setbacks - assignment.failures

        carry_over()
        terminate = revocation_of(request.id)
        if terminate and assignment.attempt > 1:  # `revoke` has stopped the previous attempt.
            request.on_accepted(os.getpid(), 0.0)
            request.terminate(self)
            _fail(self._task, TaskRevokedError("terminated"))
        if terminate is not None:
            worker_state.revoked.add(request.id)

        if assignment.failures:  # `TASK_OPTIONS` retries no other failure.
            self._report_time_limit()
        if max(crashes, assignment.interruptions) >= RUNS_MAX:
            problem = f"the task was stopped {RUNS_MAX} times; the last time, {self._last_error()}"
            loss: Exception = MaxRetriesExceededError(problem)
            self._report_loss(loss)
            return self._state_after(loss)
        if crashes:
            loss = WorkerLostError(self._last_error())
            self._report_loss(loss)
            if not self._wants_requeue:
                return self._state_after(loss)

        if request.revoked():
            _fail(self._task, TaskRevokedError("expired" if terminate is None else "revoked"))
        signals.task_received.send(sender=None, request=request)
        # If `_report_loss` has let the task run again, Celery has rejected this very request.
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
        id = GeneratedId(f"{self.request.id}:{uuid4().hex[:12]}")
        options = {"id": id, "priority": assignment.priority}
        with_node(lambda node: node.tasks.with_options(**options).enqueue(function, *arguments))

    # Reporting how the previous attempt has ended.

    def _last_error(self) -> str:
        id = self._attempt.assignment.id
        function = remote(self._attempt.assignment.name, returns=Any)
        return str(with_node(lambda node: node.tasks.get(id, function).status().error))

    def _context(self) -> Any:
        effect = "a chord may be lost"
        return read_internal(self.request, "_context", None, project="Celery", effect=effect)

    def _report_time_limit(self) -> NoReturn:
        limit = self.request.time_limits[0] or self._task.time_limit
        limit = limit or self._app.conf.task_time_limit
        request, error = self.request, TimeLimitExceeded(limit)
        announced = []

        def notice(task_id: str, **_: Any) -> None:
            announced.append(task_id)

        signals.task_failure.connect(notice)
        try:
            request.on_timeout(soft=False, timeout=limit)
        finally:
            signals.task_failure.disconnect(notice)
        if request.id not in announced:
            # Celery 5.5 leaves this to `on_failure`, which would call the error callbacks again.
            try:
                raise error
            except TimeLimitExceeded:
                info = ExceptionInfo()
            signals.task_failure.send(
                sender=self._task,
                task_id=request.id,
                exception=error,
                args=request.args,
                kwargs=request.kwargs,
                traceback=error.__traceback__,
                einfo=info,
            )
        _fail(self._task, error)

    def _report_loss(self, error: Exception) -> None:
        """Tell Celery, which fails the task, retries it, or rejects it to have it run again."""
        request = self.request
        if not self._task.acks_late:
            # Celery's worker would have done this when the lost attempt began.
            request.acknowledge()
        try:
            raise error
        except Exception:
            request.on_failure(ExceptionInfo())

    def _state_after(self, loss: Exception) -> str:
        """Return the state of a lost task that won't run again here, or raise if it has failed."""
        request = self.request
        backend = self._task.backend
        has_state = self._app.conf.result_backend and not request.ignore_result
        meta = backend.get_task_meta(request.id) if has_state else {"status": states.FAILURE}
        if meta["status"] == states.SUCCESS and request.chord:
            # The child has died just after it stored its result, perhaps before it told its chord.
            backend.on_chord_part_return(self._context(), states.SUCCESS, meta["result"])
        if meta["status"] in (states.SUCCESS, states.RETRY):  # The latter: `retry_on_worker_lost`.
            return str(meta["status"])
        _fail(self._task, loss)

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
        if not is_child():  # A thread can't be interrupted.
            outcome = trace.trace_task_ret(*args, app=self._app)
        else:
            # This is how Celery's own children run a task. Unlike the above, it tells the task its
            # worker's name. Sentry may have replaced `build_tracer` since we were imported.
            task, app = self._task, self._app
            effect = "tasks may not run"
            if read_internal(task, "__trace__", None, project="Celery", effect=effect) is None:
                name = self.request.hostname
                task.__trace__ = trace.build_tracer(task.name, task, app.loader, name, app=app)
            with soft_limit(soft_timeout, timeout_callback), exiting_like_a_child():
                outcome = trace.fast_trace_task(*args)
        if timeout:  # A kill during the callbacks would report a finished task as timed out.
            self._attempt.limit_time(inf)

        has_failed, info, _runtime = outcome
        if has_failed:
            error = info.exception
            self._error = error.exc if isinstance(error, ExceptionWithTraceback) else error
        callback(outcome)


def _fail(
    task: Any, error: BaseException, *, is_reported: bool = True, has_raised: bool = False
) -> NoReturn:
    remove_arguments(error)
    is_expected = isinstance(error, (TaskRevokedError, *(task.throws or ())))
    kind = ExpectedFailure if is_expected else TaskFailed
    failure = kind(f"{type(error).__name__}: {error}", reason="failed")
    failure.is_handled_by_framework = has_raised
    if not is_reported:
        failure.sentry_integration = None
    raise failure from error
