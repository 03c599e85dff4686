"""The scheduler for an asyncio application's event loop.

Threads: application only, in its event loop.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing, suppress
from contextvars import Context
from functools import partial
from math import inf
from typing import Any, Self
from weakref import WeakSet

from microos._base.concurrency.callbacks import do_nothing
from microos._base.concurrency.task_pool import Job
from microos._base.ordered_set import OrderedSet
from microos._base.process import forks
from microos._base.timing.clock import Clock
from microos._kernel.execution.foreign_scheduler import ForeignScheduler
from microos._kernel.execution.portal.activity import current_activity
from microos._kernel.execution.portal.event_loop import (
    CANCEL_TIMEOUT,
    LoopMailbox,
    callback_failure,
    came_from_signal_handler,
    wrong_loop_error,
)
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.scheduler import BackgroundTask, Waiter
from microos.errors import MicroosError

TIMER_RESOLUTION = 0.001
"""Seconds added to every timer, because uvloop rounds delays to whole milliseconds."""

_cancelled_by_microos: WeakSet[asyncio.Task[Any]] = WeakSet()


def cancel_task(task: asyncio.Task[Any]) -> None:
    """Cancel a task in such a way that its handler isn't reported as having failed."""
    _cancelled_by_microos.add(task)
    task.cancel()


class AsyncioWaiter[T](Waiter[T]):
    """A `Waiter` for an asyncio task."""

    _future: asyncio.Future[None] | None = None

    def settle(self, result: T | MicroosError) -> None:
        self.result = result
        self.is_settled = True
        future = self._future
        if future is not None and not future.done():
            future.set_result(None)

    async def wait(self, cancel: Callable[[], object]) -> T:
        if self.is_settled:
            await asyncio.sleep(0)
        else:
            future = self._future = asyncio.get_running_loop().create_future()
            try:
                await future
            except asyncio.CancelledError, KeyboardInterrupt, SystemExit:
                cancel()
                raise
        if isinstance(self.result, MicroosError):
            raise self._take_error(self.result)
        return self.result


class AsyncioCancelScope:
    """Cancels a task, or as a context manager, only the block of the task that entered it."""

    task: asyncio.Task[Any] | None = None
    _is_cancelled = False
    on_exit: Callable[[], None] = staticmethod(do_nothing)

    def cancel(self) -> None:
        if self.task is not None and not self._is_cancelled:
            self._is_cancelled = True
            cancel_task(self.task)

    def __enter__(self) -> Self:
        task = self.task = asyncio.current_task()
        assert task is not None
        self._earlier_cancellations = task.cancelling()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> bool:
        task = self.task
        assert task is not None
        self.task = None  # From now on, `cancel` must leave the task alone.
        self.on_exit()
        if not self._is_cancelled:
            return False
        # Withdraw our request, as `asyncio.timeout` does. If someone else has cancelled the task
        # during the block as well, the exception is theirs and has to propagate.
        is_only_cause = task.uncancel() <= self._earlier_cancellations
        return is_only_cause and kind is asyncio.CancelledError


class _JobScope:
    """Cancels the task of a job."""

    task: asyncio.Task[None] | None = None
    _is_cancelled = False

    def cancel(self) -> None:
        if self.task is not None and not self._is_cancelled:
            self._is_cancelled = True
            cancel_task(self.task)
            self.task.add_done_callback(self._forget_task)

    def _forget_task(self, _: object) -> None:
        """Break the cycle through the traceback of the `CancelledError` that the task keeps.

        Until the task has ended, this scope may be all that keeps it from being collected.
        """
        self.task = None


class AsyncioTask(AsyncioCancelScope):
    """A `BackgroundTask` in an asyncio event loop."""

    task: asyncio.Task[Any]

    def cancel_soon(self) -> None:
        """Threads: any."""
        with suppress(RuntimeError):  # The loop has been closed.
            self.task.get_loop().call_soon_threadsafe(self.cancel)

    async def stop(self) -> None:
        if not self.task.done():
            self.cancel()
            await asyncio.wait([self.task], timeout=CANCEL_TIMEOUT)


class AsyncioScheduler(ForeignScheduler):
    """A `TaskScheduler` and `Selector` for an asyncio event loop, which also runs RPC handlers."""

    catch_up_max = 1.0

    def __init__(self, loop: asyncio.AbstractEventLoop, portal: Portal, clock: Clock) -> None:
        super().__init__(portal, clock)
        self._loop = loop
        self.waiter = AsyncioWaiter
        # Callbacks serve all callers, so they must not inherit any one caller's context variables.
        self._context = Context()
        self.call_soon: Callable[..., Any] = partial(loop.call_soon, context=self._context)
        self._mailbox = LoopMailbox(self._wake)
        self._tasks: OrderedSet[asyncio.Task[None]] = OrderedSet()
        """The tasks of `spawn`, because the loop only references them weakly."""

    @property
    def is_closed(self) -> bool:
        """Threads: any."""
        return self._loop.is_closed()

    def call_threadsafe(self, function: Callable[[], object]) -> None:
        """Threads: any."""
        if not self._loop.is_closed():
            self._mailbox.post(function)

    def _wake(self, function: Callable[[], None]) -> None:
        """Threads: any."""
        with suppress(RuntimeError):  # The loop has just been closed.
            self._loop.call_soon_threadsafe(function, context=self._context)

    def call_at(self, at: float, fn: Callable[[], None]) -> Callable[[], None]:
        if at == inf:
            return do_nothing
        delay = max(0.0, at - self.now()) + TIMER_RESOLUTION
        return self._loop.call_later(delay, fn, context=self._context).cancel

    def timeout_at(self, at: float) -> AsyncioCancelScope:
        scope = AsyncioCancelScope()
        scope.on_exit = self.call_at(at, scope.cancel)
        return scope

    def watch(
        self,
        descriptor: int,
        on_readable: Callable[[], object] | None,
        on_writable: Callable[[], None] | None,
    ) -> None:
        loop = self._loop
        if on_writable is None:
            loop.remove_writer(descriptor)
        else:
            Context().run(loop.add_writer, descriptor, on_writable)
        if on_readable is None:
            loop.remove_reader(descriptor)
        else:
            Context().run(loop.add_reader, descriptor, on_readable)

    def start(self, job: Job, *arguments: Any) -> None:
        """Run a job in a new task with an empty context, like `TaskPool.start`."""
        scope = _JobScope()
        # Bypass the loop's task factory, because an eager task would run application code before
        # the scope has its task, and in the middle of processing a connection's frames.
        scope.task = asyncio.Task(job(scope, *arguments), loop=self._loop, context=Context())

    async def enter[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        with closing(coroutine):
            self._check_caller()
            return await coroutine

    def enter_now(self, function: Callable[[], object]) -> None:
        function()

    def _check_caller(self) -> None:
        self._portal.check_process()
        if asyncio._get_running_loop() is not self._loop:
            raise wrong_loop_error()

    def spawn(
        self, function: Callable[[], Awaitable[None]], on_exit: Callable[[], None]
    ) -> BackgroundTask:
        def end(task: asyncio.Task[None]) -> None:
            self._tasks.remove(task)
            on_exit()

        self._check_caller()
        spawned = AsyncioTask()
        spawned.task = asyncio.Task(forks.exit_if_forked(function), loop=self._loop)
        self._tasks.add(spawned.task)
        spawned.task.add_done_callback(end)
        return spawned

    async def run_alongside(
        self, main: Callable[[], Awaitable[None]], background: Callable[[], Awaitable[None]]
    ) -> None:
        task = self.spawn(background, do_nothing)
        try:
            await main()
        except GeneratorExit:  # This coroutine is being garbage collected, so it can't wait.
            task.cancel_soon()
            raise
        except BaseException:
            await task.stop()
            raise
        await task.stop()

    async def checkpoint(self) -> None:
        # A task that yields only once resumes before the callbacks of the sockets that are ready.
        await asyncio.sleep(0)
        await asyncio.sleep(0)

    def raise_if_cancelled(self) -> None:
        task = asyncio.current_task()
        if task is not None and task.cancelling() and task in _cancelled_by_microos:
            raise asyncio.CancelledError

    def handler_failure(self, error: BaseException) -> Exception:
        is_closing = isinstance(error, GeneratorExit)  # The coroutine can't continue.
        is_cancellation = isinstance(error, asyncio.CancelledError)
        if is_closing or (is_cancellation and asyncio.current_task() in _cancelled_by_microos):
            try:
                raise error
            finally:
                del error  # Its traceback leads back to this frame.
        activity = current_activity.get()
        if activity is not None and _is_interruption(error):
            activity.was_interrupted = True
        return callback_failure(self._loop, error)


def _is_interruption(error: BaseException) -> bool:
    """Return whether an exception that ends the current task came from outside of that task."""
    if isinstance(error, asyncio.CancelledError):
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0
    return isinstance(error, SystemExit) and came_from_signal_handler(error)
