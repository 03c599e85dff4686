"""Calls each of a lost task's callbacks once, however often its report is interrupted.

    store the failure ─▶ its chord's error callbacks ─▶ its own ─▶ its hooks ─▶ `task_failure`

A callback may kill its child, so we mustn't call it again, and a machine may fail between any two,
so we mustn't give up on the rest. Before each, we therefore store in the checkpoint how many have
begun. The next attempt repeats the report, and skips that many. The hooks count as one
callback, and so do the signal's receivers, because a crash among them skips the rest in Celery too.

The chord's callbacks are counted apart, because a chord that has ended no longer calls them.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from copy import copy
from functools import partial
from typing import Any

from celery.signals import task_failure

from microos._base.python.internals import read_internal
from microos.integrations.celery._child import exiting_like_a_child, is_child
from microos.integrations.celery._cluster import STARTED, logger
from microos.task._functions.current import RunningAttempt

TIMED_OUT, INTERRUPTED = "failed", "interrupted"
"""With `crashed`, the outcomes that lead to a report. No other failure gets another attempt."""

CHORD, OWN = 0, 1

_reporting: ContextVar[tuple[Callbacks, str] | None] = ContextVar("microos_report", default=None)
"""The report that this thread is making, and the ID of its task."""


class Callbacks:
    """How far the report of a task's last run has got. Its stage is `OUTCOME CHORD OWN`."""

    def __init__(self, attempt: RunningAttempt) -> None:
        self._attempt = attempt
        checkpoint = attempt.assignment.checkpoint
        self.outcome = INTERRUPTED if checkpoint is None else checkpoint.outcome
        """How the task's last run has ended."""
        self.is_resumed = False
        """Whether an earlier attempt has begun to report that."""
        self._begun = [0, 0]
        """How many callbacks have begun in any attempt, by `CHORD` and `OWN`."""
        self._reached = [0, 0]
        """How many this attempt has called or skipped."""
        if checkpoint is not None and checkpoint.stage != STARTED:
            self.outcome, *counts = checkpoint.stage.split()
            self._begun = list(map(int, counts))
            self.is_resumed = True

    def have_hooks_begun(self, request: Any) -> bool:
        return self._begun[OWN] > len(request.errbacks or ())

    def has_signal_begun(self, request: Any) -> bool:
        return self._begun[OWN] > len(request.errbacks or ()) + 1

    def begin_signal(self) -> None:
        self._begun[OWN] += 1
        self.store_progress()

    def store_progress(self) -> None:
        self._attempt.checkpoint(f"{self.outcome} {self._begun[CHORD]} {self._begun[OWN]}")

    def begin_next(self, owner: int) -> bool:
        """Return whether the next callback is this attempt's to call, once that is committed."""
        self._reached[owner] += 1
        if self._reached[owner] <= self._begun[owner]:
            return False
        self._begun[owner] += 1
        self.store_progress()
        return True

    @contextmanager
    def calling_each_once(self, backend: Any, id: str) -> Iterator[None]:
        # The backend can be any, and Celery has no hook here. Other threads may share it, so our
        # methods stay in place, and change nothing outside this block.
        effect = "error callbacks may be called twice"
        if read_internal(backend, "_call_task_errbacks", None, project="Celery", effect=effect):
            backend._call_task_errbacks = partial(_call_errbacks, backend)
        backend.mark_as_failure = partial(_mark_as_failure, backend)
        task_failure.send = _send_failure
        token = _reporting.set((self, id))
        try:
            yield
        finally:
            _reporting.reset(token)


def _mark_as_failure(backend: Any, task_id: str, *arguments: Any, **keywords: Any) -> None:
    type(backend).mark_as_failure(backend, task_id, *arguments, **keywords)
    if (report := _reporting.get()) is not None and task_id == report[1]:
        report[0].begin_next(OWN)  # The hooks come next.


def _send_failure(sender: Any, **keywords: Any) -> Any:
    if (report := _reporting.get()) is not None and keywords.get("task_id") == report[1]:
        report[0].begin_signal()
    return type(task_failure).send(task_failure, sender, **keywords)


def _call_errbacks(backend: Any, request: Any, *failure: Any) -> None:
    call = partial(type(backend)._call_task_errbacks, backend)
    if (report := _reporting.get()) is None:
        call(request, *failure)
        return
    callbacks, id = report
    for errback in request.errbacks:
        if not callbacks.begin_next(OWN if request.id == id else CHORD):
            continue
        alone = copy(request)
        alone.errbacks = [errback]
        token = _reporting.set(None)  # Whatever fails within the callback isn't part of the report.
        with exiting_like_a_child() if is_child() else nullcontext():
            try:
                call(alone, *failure)
            except Exception:  # Before 5.7, Celery would skip the remaining ones.
                logger.exception("an error callback of the task %s has failed", request.id)
            finally:
                _reporting.reset(token)
