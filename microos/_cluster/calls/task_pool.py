"""Run jobs in tasks that are used again, because a new task costs more than most handlers.

    start ─▶ jobs ─▶ worker: job, job, job …      no job waits: one worker runs them all
                       └ a job waits: the jobs behind it get workers of their own

Each job runs in a new, empty context. A handler therefore sees no context variables of a local
caller, just as it sees none of a remote one, and those that it sets end with it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from types import coroutine
from typing import Any

import trio

IDLE_MAX = 64
"""Further workers end when they have nothing to do."""

Job = Callable[..., Coroutine[Any, Any, None]]
"""Its first argument is a scope that cancels this job only, until it returns."""


class TaskPool:
    """The tasks of one nursery that run jobs.

    Args:
        on_error: Receives the exceptions that a cancelled job has raised.
    """

    def __init__(self, nursery: trio.Nursery, on_error: Callable[[Exception], None]) -> None:
        self._nursery = nursery
        self._on_error = on_error
        self._jobs: deque[tuple[Job, tuple[Any, ...]]] = deque()
        self._idle: list[trio.lowlevel.Task] = []
        self._coming = 0
        """Workers that were started or woken, and have not looked for a job yet."""

    def start(self, job: Job, *arguments: Any) -> None:
        """Run a job soon."""
        self._jobs.append((job, arguments))
        if not self._coming:
            self._call_worker()

    def _call_worker(self) -> None:
        self._coming += 1
        if self._idle:
            trio.lowlevel.reschedule(self._idle.pop())
        else:
            self._nursery.start_soon(self._work)

    async def _work(self) -> None:
        """Run jobs until there are many idle workers."""
        self._coming -= 1
        while True:
            try:
                with trio.CancelScope() as scope:
                    while True:
                        if self._jobs:
                            # Not in variables: an idle worker would keep the arguments in memory.
                            await self._run(scope, *self._jobs.popleft())
                            if scope.cancel_called:
                                break  # The next job needs another scope.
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
        self._coming -= 1

    @coroutine
    def _run(
        self, scope: trio.CancelScope, job: Job, arguments: tuple[Any, ...]
    ) -> Generator[Any, Any, None]:
        """Run a job in a new context. Before it waits, call workers for the jobs behind it."""
        context = Context()
        running = job(scope, *arguments)
        step, value = running.send, None
        while True:
            try:
                message = context.run(step, value)
            except StopIteration:
                return
            while self._coming < len(self._jobs):
                self._call_worker()
            try:
                step, value = running.send, (yield message)
            except BaseException as error:  # trio throws if the job has awaited something else.
                step, value = running.throw, error
