"""The `BatchRunner` for an asyncio application's event loop (see `batches.py`).

Threads: any. Unless a method says otherwise, it runs in the application's loop, or in the node's
thread once that loop is closed.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextvars import Context
from functools import partial

from microos._kernel.execution.asyncio_scheduler import cancel_task
from microos._kernel.execution.batches import BatchJob
from microos._kernel.execution.portal.activity import current_activity
from microos._kernel.execution.portal.event_loop import wake
from microos._kernel.execution.portal.executor_jobs import ExecutorJobs
from microos._kernel.execution.portal.portal import Portal


class AsyncioBatchRunner[J: BatchJob]:
    """Runs each job in an asyncio task of its own."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, portal: Portal, on_ended: Callable[[list[J]], None]
    ) -> None:
        self._loop = loop
        self._portal = portal
        self._on_ended = on_ended
        # The following are only used in the application's loop.
        self._tasks: dict[J, asyncio.Task[None]] = {}
        self._threads: dict[J, ExecutorJobs] = {}
        self._ended: list[J] = []
        """The jobs that have ended in this iteration of the loop, after having waited."""

    def start(self, jobs: Sequence[J]) -> None:
        """Threads: node only."""
        for job in jobs:
            job.submit(self)
        wake(self._loop, partial(self._create_tasks, jobs))

    def cancel(self, job: J) -> None:
        """Threads: node only."""
        if job.is_cancelled:
            return
        job.is_cancelled = True
        wake(self._loop, partial(self._cancel_task, job))

    def _collect(self, jobs: list[J]) -> None:
        """Threads: node only."""
        # A job can be reported twice if the loop closes just as it is cancelled.
        self._on_ended([job for job in jobs if job.end(self)])

    def _create_tasks(self, jobs: Sequence[J]) -> None:
        loop = self._loop
        if loop.is_closed():
            self._report(list(jobs))
            return
        try:
            for job in jobs:
                # Bypass the loop's task factory, as `AsyncioScheduler.start` does.
                self._tasks[job] = asyncio.Task(self._run(job), loop=loop, context=Context())
        finally:
            # Callbacks run in order, so this one follows the first step of every task. It must run
            # even if a signal handler has raised, or the shutdown would wait for these jobs.
            loop.call_soon(self._after_first_steps, jobs)

    async def _run(self, job: J) -> None:
        # A signal handler may have raised between creating this task and recording it.
        if job.is_cancelled or job not in self._tasks:
            return
        current_activity.set(job)
        running = job.run()
        # Only a job that waits can leave threads behind, so the others aren't watched.
        try:
            waiter = running.send(None)
        except StopIteration:
            return
        threads = ExecutorJobs(job)
        self._threads[job] = threads
        await threads.watch_rest(running, waiter)

    def _after_first_steps(self, jobs: Sequence[J]) -> None:
        """Report the jobs that didn't have to wait, which spares them a callback each."""
        ended = []
        for job in jobs:
            task = self._tasks.get(job)
            if task is None:  # A signal handler interrupted `_create_tasks`.
                ended.append(job)
            elif task.done() and job not in self._threads:
                del self._tasks[job]
                ended.append(job)
            else:
                task.add_done_callback(partial(self._on_task_done, job))
        if ended:
            self._report(ended)

    def _on_task_done(self, job: J, task: asyncio.Task[None]) -> None:
        del self._tasks[job]
        threads = self._threads.pop(job, None)
        was_cut_short = job.is_cancelled or job.was_interrupted or task.cancelled()
        if threads is not None and was_cut_short:
            # The job lasts as long as any thread that it was awaiting.
            threads.after_abandoned(partial(self._report, [job]))
            return
        if not self._ended:  # The first job to end schedules the report for all of them.
            self._loop.call_soon(self._report_iteration)
        self._ended.append(job)

    def _report_iteration(self) -> None:
        ended = self._ended
        self._ended = []
        self._report(ended)

    def _report(self, jobs: list[J]) -> None:
        self._portal.post(partial(self._collect, jobs))

    def _cancel_task(self, job: J) -> None:
        if self._loop.is_closed():  # Its task will never run again.
            self._report([job])
            return
        task = self._tasks.get(job)
        if task is None:
            return
        if job in self._threads:
            self._threads[job].add_child_task_jobs(self._loop)
        cancel_task(task)
