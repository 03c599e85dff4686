"""The small set of concurrency primitives that the data path is written against.

Routing, retries, RPC and the store's coordinator run wherever their caller runs: in the node's trio
loop, in an asyncio loop, or in a thread that blocks. They therefore wait, wake and set timers only
through a `Scheduler`. This module implements it for trio, which also covers the simulator, and
`asyncio_scheduler.py` and `blocking_scheduler.py` implement it for asyncio and for threads.

Threads: one at a time, whichever runs the scheduler.
"""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, NoReturn, Protocol

import trio

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.ordered_set import OrderedSet
from microos._base.timing.clock import Clock
from microos._kernel.execution.handle import in_node, in_node_now
from microos.errors import MicroosError


class Cancellable(Protocol):
    """The part of `trio.CancelScope` that every scheduler provides."""

    def cancel(self) -> None: ...


class Waiter[T]:
    """Lets one task wait for one result.

    This is on the hot path, so it parks and reschedules the task directly instead of using an
    event.
    """

    is_settled = False
    """Whether the result has arrived, even if the task hasn't resumed yet."""
    result: T | MicroosError
    _task: trio.lowlevel.Task | None = None

    def settle(self, result: T | MicroosError) -> None:
        """Wake the task with `result`. This must be called at most once."""
        self.result = result
        self.is_settled = True
        if self._task is not None:
            trio.lowlevel.reschedule(self._task)

    async def wait(self, cancel: Callable[[], object]) -> T:
        """Return the result, or raise it if it is an error. If cancelled, call `cancel`."""
        if self.is_settled:
            await trio.lowlevel.checkpoint()
        else:

            def abort(_: object) -> trio.lowlevel.Abort:
                self._task = None  # A late `settle` must not wake the task a second time.
                cancel()
                return trio.lowlevel.Abort.SUCCEEDED

            self._task = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(abort)
        if isinstance(self.result, MicroosError):
            raise self._take_error(self.result)
        return self.result

    def _take_error(self, error: MicroosError) -> MicroosError:
        """Forget the error that is about to be raised, whose traceback will lead back here."""
        del self.result
        return error


class Scheduler(Clock, Protocol):
    """An event loop, on the node's clock."""

    waiter: Callable[[], Waiter[Any]]
    catch_up_max: float
    """Seconds allowed for pending I/O after the application has blocked the loop (`TimerAlarm`)."""

    @property
    def is_closed(self) -> bool:
        """Whether the loop has stopped permanently. Threads: any."""

    def timeout_at(self, at: float) -> AbstractContextManager[Any]:
        """Return a `Cancellable` context manager that cancels its block at `at`."""

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call `function` at the end of this event loop iteration."""

    def call_threadsafe(self, function: Callable[[], object]) -> None:
        """Like `call_soon`, but for the node's thread. A `ForeignScheduler` accepts any thread."""

    def call_in_node(self, function: Callable[[], object]) -> None:
        """Schedule `function` in the node's thread, without waiting for it."""

    def in_node[T](self, coroutine: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Run a coroutine in the node's thread, and return its result."""


class WaitQueue:
    """Like `trio.lowlevel.ParkingLot`, but for any scheduler."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._waiters: OrderedSet[Waiter[None]] = OrderedSet()

    async def park(self) -> None:
        waiter = self._scheduler.waiter()
        self._waiters.add(waiter)
        await waiter.wait(partial(self._waiters.discard, waiter))

    def unpark_all(self) -> None:
        if self._waiters:
            waiters = self._waiters
            self._waiters = OrderedSet()
            for waiter in waiters:
                waiter.settle(None)


class BackgroundTask(Protocol):
    """A task that `TaskScheduler.spawn` has started."""

    def cancel_soon(self) -> None:
        """Cancel the task. Threads: any, even in `__del__`."""

    async def stop(self) -> None:
        """Cancel the task, and wait for it to exit."""


class TaskScheduler(Scheduler, Protocol):
    """A scheduler that can run streams, which need tasks. Threads don't have one."""

    def enter[T](self, coroutine: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Run a coroutine in this loop, from a coroutine marked with `in_caller`."""

    def enter_now(self, function: Callable[[], object]) -> None:
        """Like `enter`, but for a short function."""

    def spawn(
        self, function: Callable[[], Awaitable[None]], on_exit: Callable[[], None]
    ) -> BackgroundTask:
        """Start a task in a copy of the current context.

        Args:
            on_exit: Called when the task has exited, or if it will never start.
        """

    async def run_alongside(
        self, main: Callable[[], Awaitable[None]], background: Callable[[], Awaitable[None]]
    ) -> None:
        """Run two functions concurrently, and stop `background` when `main` exits."""

    async def checkpoint(self) -> None:
        """Let the loop poll its sockets and run other tasks."""

    def raise_if_cancelled(self) -> None:
        """Repeat a cancellation that application code has swallowed. trio does this by itself."""

    def handler_failure(self, error: BaseException) -> Exception:
        """Return the failure to report for application code's `BaseException`, or re-raise it."""


class TrioTask:
    """A `BackgroundTask` in the node's event loop. Threads: node only."""

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
        self._token = trio.lowlevel.current_trio_token()

    def cancel_soon(self) -> None:
        """Threads: any."""
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self.scope.cancel)

    async def stop(self) -> None:
        self.scope.cancel()
        with trio.CancelScope(shield=True):
            await self.ended.wait()


class TrioScheduler:
    """Schedules work in the node's own event loop, while `run` is active. Threads: node only."""

    catch_up_max = 0.0

    def __init__(self, clock: Clock) -> None:
        self.now = clock.now
        self.timer = clock.timer
        self.wall = clock.wall
        self.call_at = clock.call_at
        self.sleep_until = clock.sleep_until
        self.timeout_at = clock.timeout_at
        self.sleep = clock.sleep
        self.timeout = clock.timeout
        self.waiter: Callable[[], Waiter[Any]] = Waiter
        self.nursery: trio.Nursery | None = None
        """The nursery for data connections and streams, or None unless `run` is active."""
        self._soon: list[Callable[[], object]] = []
        self._has_work = ResettableEvent()

    @property
    def is_closed(self) -> bool:
        """Threads: any."""
        return self.nursery is None

    def call_soon(self, function: Callable[[], object]) -> None:
        self._soon.append(function)
        self._has_work.set()

    call_threadsafe = call_in_node = call_soon

    def in_node[T](self, coroutine: Coroutine[Any, Any, T]) -> Awaitable[T]:
        return coroutine

    def enter[T](self, coroutine: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Threads: any."""
        return in_node(coroutine)

    def enter_now(self, function: Callable[[], object]) -> None:
        """Threads: any."""
        in_node_now(function)

    def spawn(
        self, function: Callable[[], Awaitable[None]], on_exit: Callable[[], None]
    ) -> BackgroundTask:
        """Start a task in the node's nursery. `on_exit` is called even if it never starts."""
        task = TrioTask()

        def end() -> None:
            on_exit()
            task.ended.set()  # `TrioTask.stop` waits for this.

        async def run() -> None:
            try:
                with task.scope:
                    await function()
            finally:
                end()

        if self.nursery is None:  # The node isn't running, so the task will never start.
            end()
            return task
        try:
            self.nursery.start_soon(run)
        except RuntimeError:
            # The node is stopping. Its nursery closes one checkpoint before `run` can forget it.
            end()
        return task

    async def run_alongside(
        self, main: Callable[[], Awaitable[None]], background: Callable[[], Awaitable[None]]
    ) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(background)
            await main()
            nursery.cancel_scope.cancel()

    async def checkpoint(self) -> None:
        await trio.lowlevel.checkpoint()

    def raise_if_cancelled(self) -> None:
        pass

    def handler_failure(self, error: BaseException) -> Exception:
        try:
            raise error
        finally:
            del error  # Its traceback leads back to this frame.

    async def run(self) -> NoReturn:
        try:
            async with trio.open_nursery() as self.nursery:
                while True:
                    await self._has_work.wait()
                    self._has_work.clear()
                    # Whatever these functions schedule waits for the next round, so that they can't
                    # keep the other tasks from running.
                    functions = self._soon
                    self._soon = []
                    for function in functions:
                        function()
        finally:
            self.nursery = None
        raise AssertionError("the nursery can only exit with an exception")
