"""Runs many independent jobs for the node, which starts and collects them in batches.

    node ── start([a, b, c]) ─▶ the jobs' event loop ── on_ended([a, c]) ─▶ node
                                                     ── on_ended([b]) ────▶

Waking another thread costs more than a short handler does. Only the crossings are shared, though:
each job has its own context, can be cancelled alone, and is reported as soon as the loop has run
the other jobs that were ready. This module implements that for the node's own loop, which also
covers the simulator, and `asyncio_batches.py` implements it for an asyncio application's loop.

Threads: node only, apart from the jobs themselves.
"""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import trio

from microos._base.concurrency.task_pool import TaskPool
from microos._kernel.execution.portal.activity import Activity, current_activity


class BatchJob(Activity):
    """A job, and the `Activity` that lasts until it has exited along with all of its threads."""

    is_cancelled = False
    """Set in the node's thread, so that a job that hasn't started yet never does."""

    async def run(self) -> None:
        """Do the work, in an empty context. This raises nothing but a cancellation."""
        raise NotImplementedError


class BatchRunner(Protocol):
    """Runs jobs in one event loop."""

    def start(self, jobs: Sequence[BatchJob]) -> None:
        """Start jobs in order. Each is passed to `on_ended` once, even if it never runs."""

    def cancel(self, job: BatchJob) -> None:
        """Cancel a job, unless it has ended."""


BatchRunnerFactory = Callable[[TaskPool, Callable[[list[Any]], None]], BatchRunner]
"""Creates a runner, given a pool in the node's loop and `on_ended`, which is called there."""


class NodeBatchRunner[J: BatchJob]:
    """A `BatchRunner` for the node's own loop."""

    def __init__(self, pool: TaskPool, on_ended: Callable[[list[J]], None]) -> None:
        self._pool = pool
        self._on_ended = on_ended
        self._scopes: dict[BatchJob, trio.CancelScope] = {}
        self._ended: list[J] = []

    def start(self, jobs: Sequence[BatchJob]) -> None:
        for job in jobs:
            job.submit(self)
            self._pool.start(self._run, job)

    def cancel(self, job: BatchJob) -> None:
        job.is_cancelled = True
        if job in self._scopes:
            self._scopes[job].cancel()

    async def _run(self, scope: trio.CancelScope, job: J) -> None:
        self._scopes[job] = scope
        current_activity.set(job)
        try:
            if not job.is_cancelled:
                await job.run()
        finally:
            del self._scopes[job]  # The pool passes the scope on to its next job.
            job.end(self)
            if not self._ended:  # The first job to end schedules the report for all of them.
                self._pool.start(self._report)
            self._ended.append(job)

    async def _report(self, _: trio.CancelScope) -> None:
        # `on_ended` starts the next batch, so jobs that never block would starve the node without
        # this checkpoint. It is shielded because cancelled jobs must be reported too.
        await trio.lowlevel.cancel_shielded_checkpoint()
        ended = self._ended
        self._ended = []
        self._on_ended(ended)
