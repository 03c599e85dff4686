"""Finds the threads that a cancelled asyncio task leaves running.

Cancelling a task that awaits `asyncio.to_thread` or `run_in_executor` doesn't stop the thread, so
any lease that the task holds must be kept until the thread finishes. asyncio has no public API for
accessing the underlying executor job, but the awaited future has a callback that propagates
cancellation and holds a reference to the job. This callback is removed when the future is
cancelled, so jobs must be recorded before cancellation.

Threads: application only, in the event loop of the task.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from contextvars import Context
from inspect import getclosurevars, isfunction
from types import coroutine
from typing import Any

from microos._base.python.internals import read_internal, warn_of_change
from microos._kernel.execution.portal.activity import Activity, current_activity


class ExecutorJobs:
    """Tracks the executor jobs that an asyncio task awaits."""

    def __init__(self, activity: Activity) -> None:
        self._activity = activity
        self._jobs: dict[asyncio.Future[Any], Future[Any]] = {}
        """The executor jobs, keyed by the asyncio future that wraps each one."""

    async def watch[T](self, running: Coroutine[Any, Any, T]) -> T:
        """Await `running`, recording each job that it awaits directly.

        Jobs must be recorded as they are awaited, because the node receives no advance notice when
        the application cancels the task, as `asyncio.run` does on exit.
        """
        try:
            rest = self.watch_rest(running, running.send(None))
        except StopIteration as ended:
            return ended.value  # type: ignore[no-any-return]
        return await rest

    @coroutine
    def watch_rest[T](self, running: Coroutine[Any, Any, T], waiter: Any) -> Generator[Any, Any, T]:
        """Like `watch`, for a coroutine whose first step has yielded `waiter`."""
        # This loop does what `await` does, except that it gets to see each future on its way from
        # the coroutine to the task.
        step: Any
        while True:
            if self._jobs:
                self._jobs = {each: job for each, job in self._jobs.items() if not job.done()}
            self._add(waiter)
            try:
                value = yield waiter
                step = running.send
            except BaseException as error:
                value = error
                step = running.throw
            try:
                waiter = step(value)
            except StopIteration as ended:
                return ended.value  # type: ignore[no-any-return]
            except BaseException:
                del waiter, value  # Either may hold the exception, which leads back to this frame.
                raise

    def add_child_task_jobs(self, loop: asyncio.AbstractEventLoop) -> None:
        """Record executor jobs awaited via `gather`, `wait_for` or task groups. Cost: O(tasks)."""
        effect = "a lease may be released while a thread still runs under it"
        if not self._can_find_jobs(loop):
            warn_of_change("Python", "a future's `_callbacks` don't lead to its thread", effect)
        for task in asyncio.all_tasks(loop):
            self._add(read_internal(task, "_fut_waiter", None, project="Python", effect=effect))

    def _can_find_jobs(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Try `_add` on a dummy job, because it would silently find none if asyncio changed."""
        context = Context()
        context.run(current_activity.set, self._activity)
        job: Future[None] = Future()
        waiter = context.run(asyncio.wrap_future, job, loop=loop)
        self._add(waiter)
        return self._jobs.pop(waiter, None) is job

    def after_abandoned(self, callback: Callable[[], object]) -> None:
        """Call `callback`, in an arbitrary thread, once all abandoned executor jobs have finished.

        A job is abandoned if the future that wraps it was cancelled. Jobs that are still being
        awaited are ignored, because they belong to background tasks and may never finish.
        """
        jobs = [job for waiter, job in self._jobs.items() if waiter.cancelled()]

        def wait_for_next(_: object = None) -> None:
            if running := [job for job in jobs if not job.done()]:
                running[0].add_done_callback(wait_for_next)
            else:
                callback()

        wait_for_next()

    @property
    def has_abandoned(self) -> bool:
        """Whether an abandoned job is still running. Threads: any."""
        jobs = self._jobs.copy()
        return any(waiter.cancelled() and not job.done() for waiter, job in jobs.items())

    def _add(self, waiter: Any) -> None:
        """Record the executor job behind `waiter`, if there is one and our activity started it."""
        for callback, context in getattr(waiter, "_callbacks", None) or ():
            is_from_asyncio = isfunction(callback) and callback.__module__ == "asyncio.futures"
            if not is_from_asyncio or context.get(current_activity) is not self._activity:
                continue
            for value in getclosurevars(callback).nonlocals.values():
                if isinstance(value, Future):
                    self._jobs[waiter] = value
