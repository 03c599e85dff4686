"""A low-latency thread pool for blocking database calls.

    run ─▶ waiting ─▶ thread ─┬─▶ pipe ─▶ the first waiting task
              ▲               └─▶ trio ─▶ the other tasks
              └─ next function ┘

The overhead of `trio.to_thread` exceeds the cost of a SQLite read. In this pool, a worker thread
reports its result and immediately starts the next job, without waiting for the event loop.
Signaling completion through a pipe saves one event loop iteration, which reduces latency when only
one request is in flight.

Jobs of the same kind that are waiting together run as one batch, in the manner of a group commit.
Nothing is delayed to form a batch, so a lone request is as fast as without batching.
"""

import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import trio

from microos._base.concurrency.callbacks import do_nothing
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import OverloadedError

BATCH_MAX = 64
"""The maximum number of jobs in a batch."""

Batch = Callable[[list[Any]], Sequence[Any]]
"""Takes the items of several jobs, and returns a result or an exception for each of them."""


class _DatabaseJob:
    """A function to run, and eventually its result or exception."""

    __slots__ = ("batch", "done", "function", "has_ended", "item", "result")

    def __init__(self, function: Callable[[], Any], batch: Batch | None, item: object) -> None:
        self.function = function
        self.batch = batch
        self.item = item
        self.has_ended = False
        self.done = trio.Event()
        """Set when the job finishes, unless its completion is signaled through the pipe."""
        self.result: Any = None


class DatabaseThreadPool:
    """Runs blocking functions in a bounded number of threads."""

    def __init__(self, threads: int) -> None:
        self._threads = threads
        self._running = 0
        """The number of threads that are running."""
        self._waiting: deque[_DatabaseJob] = deque()
        self._abandoned = 0
        """The number of jobs whose callers timed out or were cancelled while the job was queued."""
        self._lock = threading.Lock()
        """Prevents a worker from exiting on an empty queue while a job is being added."""
        self._job_on_pipe: _DatabaseJob | None = None
        """The job whose completion is signaled through the pipe."""
        self._output, self._input = os.pipe()
        for end in (self._output, self._input):
            weakref.finalize(self, os.close, end)

    @property
    def waiting(self) -> int:
        """The number of jobs that haven't started yet."""
        return len(self._waiting)

    def statistics(self, name: str) -> QueueStatistics:
        """Report the running and waiting jobs as a queue called `name`."""
        size = self._running + self.waiting
        return QueueStatistics(name, size, self._threads, "wait", self._abandoned)

    async def run[R](
        self, function: Callable[[], R], batch: Batch | None = None, item: object = None
    ) -> R:
        """Run a function in a worker thread and return its result.

        If the caller is cancelled, the function either never starts or runs to completion.

        Args:
            batch: Runs instead of `function` if other jobs with an equal `batch` are waiting.
            item: Represents this job in the batch.
        """
        job = _DatabaseJob(function, batch, item)
        # Only one task can wait on the pipe, which is the faster way to be woken. The others wait
        # for their `done` events.
        uses_pipe = self._job_on_pipe is None
        if uses_pipe:
            self._job_on_pipe = job

        # Queue the job and reserve a thread in one step, so that no worker exits in between.
        with self._lock:
            if self._running >= self._threads:
                needs_thread = False
            elif batch is None:
                needs_thread = True
            else:
                # The thread that takes a waiting job of the same kind will take this one with it.
                needs_thread = not any(other.batch == batch for other in self._waiting)
            self._waiting.append(job)
            if needs_thread:
                self._running += 1

        try:
            if needs_thread:
                self._start_thread()
            if uses_pipe:
                await self._wait_on_pipe(job)
            else:
                await job.done.wait()
        finally:
            if uses_pipe:
                self._job_on_pipe = None
            if not job.has_ended:
                self._withdraw(job)

        if isinstance(job.result, Exception):
            try:
                raise job.result
            finally:
                job.result = None  # Its traceback leads back to the job.
        result: R = job.result
        return result

    def _withdraw(self, job: _DatabaseJob) -> None:
        """Keep a job from starting after its caller has given up, unless a thread has taken it."""
        with self._lock:
            if job in self._waiting:
                self._waiting.remove(job)
                self._abandoned += 1

    async def _wait_on_pipe(self, job: _DatabaseJob) -> None:
        while not job.has_ended:  # The wakeup may have been meant for an earlier, cancelled job.
            await trio.lowlevel.wait_readable(self._output)
            os.read(self._output, 100)

    def _start_thread(self) -> None:
        token = trio.lowlevel.current_trio_token()
        try:
            trio.lowlevel.start_thread_soon(lambda: self._run_waiting(token), do_nothing)
        except RuntimeError as error:
            with self._lock:
                self._running -= 1
            raise OverloadedError(
                "cannot start another database thread; increase the process's thread limit or "
                "try again later"
            ) from error

    def _run_waiting(self, token: trio.lowlevel.TrioToken) -> None:
        """Run jobs until the queue is empty. This is the body of each worker thread."""
        while True:
            with self._lock:
                if not self._waiting:
                    self._running -= 1
                    return
                jobs = self._take_batch()
            self._report(jobs, _execute(jobs), token)

    def _take_batch(self) -> list[_DatabaseJob]:
        """Dequeue the oldest job and those that can run with it. The caller holds the lock."""
        oldest = self._waiting.popleft()
        if oldest.batch is None:
            return [oldest]
        same_kind = [job for job in self._waiting if job.batch == oldest.batch]
        jobs = [oldest]
        for job in same_kind[: BATCH_MAX - 1]:
            self._waiting.remove(job)
            jobs.append(job)
        return jobs

    def _report(
        self, jobs: list[_DatabaseJob], results: Sequence[Any], token: trio.lowlevel.TrioToken
    ) -> None:
        """Hand the results to the waiting tasks, from a worker thread."""
        others = []
        for job, result in zip(jobs, results, strict=True):
            # Store the result first, because `_wait_on_pipe` may see `has_ended` at any moment.
            job.result = result
            job.has_ended = True
            if job is self._job_on_pipe:
                os.write(self._input, b"\0")
            else:
                others.append(job)
        if others:
            with suppress(trio.RunFinishedError):  # The node has stopped, so nobody is waiting.
                token.run_sync_soon(_wake, others)


def _execute(jobs: list[_DatabaseJob]) -> Sequence[Any]:
    """Run a job or a batch of them, and return the result or the exception of each."""
    batch = jobs[0].batch
    try:
        if batch is None or len(jobs) == 1:
            return [jobs[0].function()]
        return batch([job.item for job in jobs])
    except Exception as error:
        return [error] * len(jobs)


def _wake(jobs: list[_DatabaseJob]) -> None:
    for job in jobs:
        job.done.set()


def run_unattended(function: Callable[[], object]) -> None:
    """Run a function in a daemon thread. Nobody is left to receive its result or its error."""
    trio.lowlevel.start_thread_soon(function, deliver=lambda outcome: None)
