"""Runs jobs in reusable tasks, because spawning a task costs more than most handlers do.

    start ─▶ jobs ─▶ worker: job, job, job …      while no job blocks, one worker runs them all
                       └ a job blocks: the jobs behind it get their own workers

Each job runs in a fresh, empty context. A handler therefore never inherits context variables from
its caller, whether local or remote, and any variables that the handler sets are discarded when it
returns.
"""

from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from types import coroutine
from typing import Any, Protocol

import trio

IDLE_MAX = 64
"""The maximum number of idle workers. Surplus workers exit when the queue is empty."""

Job = Callable[..., Coroutine[Any, Any, None]]
"""An async function whose first argument is a cancel scope dedicated to it while it runs."""


class JobRunner(Protocol):
    """Runs each job in a task of its own, with an empty context."""

    def start(self, job: Job, *arguments: Any) -> None: ...


class TaskPool:
    """A pool of worker tasks in one nursery.

    Args:
        on_error: Called with any exception that a cancelled job raises.
    """

    def __init__(self, nursery: trio.Nursery, on_error: Callable[[Exception], None]) -> None:
        self._nursery = nursery
        self._on_error = on_error
        self._jobs: deque[tuple[Job, tuple[Any, ...]]] = deque()
        self._idle: list[trio.lowlevel.Task] = []
        self._starting = 0
        """The number of workers that were started or woken but haven't polled the queue yet."""

    def start(self, job: Job, *arguments: Any) -> None:
        """Schedule a job."""
        self._jobs.append((job, arguments))
        if not self._starting:
            self._wake_worker()

    def _wake_worker(self) -> None:
        self._starting += 1
        if self._idle:
            trio.lowlevel.reschedule(self._idle.pop())
        else:
            self._nursery.start_soon(self._work)

    async def _work(self) -> None:
        """Run jobs, and exit when there are none and enough other workers are idle."""
        self._starting -= 1
        # Consecutive jobs share a cancel scope, and the outer loop replaces it when necessary.
        while True:
            try:
                with trio.CancelScope() as scope:
                    while True:
                        if self._jobs:
                            # Avoid local variables, which would keep the job's arguments alive
                            # while the worker is idle.
                            await self._run(scope, *self._jobs.popleft())
                            if scope.cancel_called:
                                break  # A cancelled scope can't be reused for the next job.
                        elif len(self._idle) < IDLE_MAX:
                            await self._wait()
                        else:
                            return
            except Exception as error:
                self._on_error(error)

    async def _wait(self) -> None:
        """Wait until there is a job."""
        task = trio.lowlevel.current_task()

        def abort(_: object) -> trio.lowlevel.Abort:
            self._idle.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        self._idle.append(task)
        await trio.lowlevel.wait_task_rescheduled(abort)
        self._starting -= 1

    @coroutine
    def _run(
        self, scope: trio.CancelScope, job: Job, arguments: tuple[Any, ...]
    ) -> Generator[Any, Any]:
        """Run a job in a fresh context, waking workers for the queued jobs whenever it blocks."""
        context = Context()
        running: Any = job(scope, *arguments)

        # This loop does what `await` does, but it runs each step in the job's context, and gets to
        # act whenever the job is about to block.
        response: Any = None
        thrown: BaseException | None = None
        while True:
            # Resume the job until it finishes, or has a request for trio's scheduler.
            try:
                if thrown is None:
                    request = context.run(running.send, response)
                else:
                    request = context.run(running.throw, thrown)
            except StopIteration:
                return
            finally:
                # Either may hold an exception whose traceback leads back to this frame.
                response = thrown = None

            # The job may block for a long time, so every queued job needs a worker of its own.
            while self._starting < len(self._jobs):
                self._wake_worker()

            # Pass the request on to trio, which normally responds with a value.
            try:
                response = yield request
            except BaseException as error:
                thrown = error  # trio throws into a job that awaits a non-trio awaitable.
