"""The asyncio front end, in which a node's methods return awaitables for the application's loop.

    async with microos.aio.open() as node:
        await node.kv.bucket("carts").put("ann", ["book"])

Handlers run in the application's event loop, so they can use asyncio libraries.

Threads: application only.
"""

import asyncio
import selectors
import signal
import sys
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import copy_context
from functools import partial
from traceback import walk_tb
from typing import Any

import trio

from microos._base.failures.exceptions import release_all, release_frames
from microos._base.process import forks
from microos._kernel.execution.handle import Handle, current_front_end, runs_in_caller
from microos._kernel.execution.portal.activity import current_activity
from microos._kernel.execution.portal.executor_jobs import ExecutorJobs
from microos._kernel.execution.portal.front_ends import AdapterFactory
from microos._kernel.execution.portal.portal import Portal, PortalRequest
from microos._kernel.execution.portal.proxy import (
    FrontEnd,
    HeldBlock,
    Proxy,
    RunningBlock,
    attach_failure_note,
    block_starter,
    make_proxy,
    to_application,
)
from microos._kernel.execution.portal.threads import BlockingFrontEnd
from microos.errors import MicroosError

CANCEL_TIMEOUT = 5.0
"""Seconds to wait for a cancelled coroutine to finish its cleanup, in case the cleanup hangs.
Leases don't depend on this timeout (see `_kernel/execution/portal/activity.py`). During shutdown,
the wait also ends when the grace period expires.
"""

CANCELLATION_WINDOW = 0.1
"""Repeated cancellations within this many seconds are treated as one. `asyncio.run` cancels a task
a second time if the main task cancelled it but didn't await it. That second cancellation must not
abort a graceful shutdown, or data could be lost.
"""


class LoopMailbox:
    """Queues functions for an event loop, waking it only once per batch.

    Threads: any. Others append to a deque, which only the loop empties.

    Args:
        wake: A function that schedules a callback in the event loop.
    """

    def __init__(self, wake: Callable[[Callable[[], None]], object]) -> None:
        self._wake = wake
        self._waiting: deque[Callable[[], object]] = deque()
        self._is_woken = False

    def post(self, function: Callable[[], object]) -> None:
        """Schedule a function, which must not raise."""
        self._waiting.append(function)
        if not self._is_woken:
            self._is_woken = True
            self._wake(self._run_waiting)

    async def post_batched(self, function: Callable[[], object]) -> None:
        """Like `post`, but let the node's other runnable tasks add to the batch first.

        A wakeup releases the GIL, so the event loop would otherwise take each function on its own.

        Threads: node only.
        """
        self._waiting.append(function)
        if not self._is_woken:
            self._is_woken = True
            await trio.lowlevel.cancel_shielded_checkpoint()
            self._wake(self._run_waiting)

    def _run_waiting(self) -> None:
        # Reset the flag first, so that any callback posted from now on triggers another wakeup.
        self._is_woken = False
        while self._waiting:
            self._waiting.popleft()()


def wake(loop: asyncio.AbstractEventLoop, function: Callable[[], None]) -> None:
    """Schedule a function in an event loop, or call it directly if the loop is closed.

    Threads: any.
    """
    try:
        loop.call_soon_threadsafe(function)
    except RuntimeError:
        function()


async def run_from_any_loop(portal: Portal, coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine in the node's thread, from an event loop that has no `AsyncioFrontEnd`."""
    loop = asyncio.get_running_loop()
    ended = loop.create_future()
    request = portal.send(coroutine, partial(wake, loop, partial(_resolve, ended)))
    try:
        await ended
    except asyncio.CancelledError:
        request.cancel()
        raise
    return request.result()


def wrong_loop_error() -> RuntimeError:
    return RuntimeError(
        "this node is bound to a different event loop; open a node in the current event loop, or "
        "use microos.blocking from other threads"
    )


def _unshare(loop: Any) -> None:
    """Replace the selector of an event loop that a forked child process has inherited.

    Parent and child would otherwise share one epoll instance. When the child exits, `asyncio.run`
    would unregister the wake-up socket for both processes, and the parent would stop receiving
    results from its node.
    """
    # A child doesn't inherit a kqueue. Closing it later could hit the descriptor of its successor.
    with suppress(OSError):
        loop._selector.close()
    loop._selector = selectors.DefaultSelector()
    loop._ssock.close()
    loop._csock.close()
    loop._make_self_pipe()


class AsyncioFrontEnd(FrontEnd):
    """Connects an asyncio application to its node.

    Args:
        loop: The application's event loop.
        threads: The `BlockingFrontEnd` for the application's other threads.
    """

    is_blocking = False
    has_data_path = True
    """Whether calls and store operations run in the loop. They don't in a simulated cluster."""

    def __init__(
        self, portal: Portal, loop: asyncio.AbstractEventLoop, threads: BlockingFrontEnd
    ) -> None:
        self._portal = portal
        self.check_process = portal.check_process
        self.post = portal.post
        self.loop = loop
        self._threads = threads
        threads.is_in_event_loop = self.owns_running_loop
        self._mailbox = LoopMailbox(partial(wake, loop))
        if isinstance(loop, asyncio.SelectorEventLoop):
            forks.close_in_children(loop, _unshare)

    def owns_running_loop(self) -> bool:
        """Threads: any."""
        return asyncio._get_running_loop() is self.loop

    def wrap(self, handle: Any) -> Any:
        """Return a proxy for a handle, if it needs one. Threads: any."""
        if not handle._needs_proxy:
            return handle
        if hasattr(handle, "__anext__"):
            return make_proxy(AsyncioIteratorProxy, handle, self)
        if hasattr(handle, "__aenter__"):
            return make_proxy(AsyncioBlockProxy, handle, self)
        return make_proxy(Proxy, handle, self)

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        """Return a coroutine that runs a handle's coroutine in the appropriate thread."""
        if runs_in_caller(coroutine):
            return self.run_in_caller(coroutine)
        return self.submit(coroutine)

    async def run_in_caller(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        token = current_front_end.set(self)
        try:
            return await coroutine
        except MicroosError:
            # The error may have come without any wait, and a retry loop would starve other tasks.
            await asyncio.sleep(0)
            raise
        finally:
            try:
                current_front_end.reset(token)
            except ValueError:
                pass  # The garbage collector is closing this coroutine, in another context.

    async def submit(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        request, ended = self.send(coroutine)
        try:
            await ended
        except asyncio.CancelledError:
            request.cancel()
            raise
        return self.result(request)

    def checkpoint(self) -> Awaitable[None]:
        return asyncio.sleep(0)

    def send(
        self, coroutine: Coroutine[Any, Any, Any]
    ) -> tuple[PortalRequest, asyncio.Future[None]]:
        """Start a coroutine in the node's thread. Return the request and a completion future.

        Threads: any.
        """
        loop = asyncio.get_running_loop()
        # Other loops, such as those of `async_to_sync`, may use the node too. Its callbacks still
        # run in our own loop, though, so they would hang if that one had stopped.
        if loop is not self.loop and not self.loop.is_running():
            coroutine.close()
            raise wrong_loop_error()
        self._threads.check_thread(coroutine)
        ended = loop.create_future()
        post = self._mailbox.post if loop is self.loop else partial(wake, loop)
        request = self._portal.send(coroutine, partial(post, partial(_resolve, ended)))
        return request, ended

    def result(self, request: PortalRequest) -> Any:
        """Return the result of a finished request, or raise its exception."""
        value = request.result()
        return self.wrap(value) if isinstance(value, Handle) else value

    def run_now(self, function: Callable[[], Any]) -> Any:
        """Run a short function in the node's thread, blocking the event loop until it returns."""
        return self._threads.run_now(function)

    def ping(self, respond: Callable[[], None]) -> None:
        """Threads: node only."""
        self._mailbox.post(partial(self._portal.post, respond))

    async def run_function(self, function: Callable[[], Any]) -> Any:
        """Threads: node only."""

        async def run() -> Any:
            """Threads: application only."""
            return function()

        return await self.adapt(run)()

    def call_function[R](self, function: Callable[[], R], timeout: float) -> R:
        try:
            return function()
        except Exception:
            raise
        except BaseException as error:
            raise callback_failure(self.loop, error) from error

    def discard(self, error: BaseException) -> None:
        """Threads: node only."""
        # The detour through the node's loop gives the caller time to let go of the error.
        release = partial(release_all, [error])
        trio.lowlevel.current_trio_token().run_sync_soon(self._mailbox.post, release)

    def adapt(
        self, function: Callable[..., Any], *, is_handler: bool = True, has_streams: bool = False
    ) -> Callable[..., Awaitable[Any]]:
        """Return an async function that runs `function` in the application's event loop.

        The result is called in the node's thread. The keyword arguments belong to the interface of
        all front ends, and make no difference to this one.

        Threads: node only.
        """

        async def run(*arguments: Any) -> Any:
            # Application code must only see the node's handles through their proxies.
            wrapped = [self.wrap(each) if isinstance(each, Handle) else each for each in arguments]
            call = _AsyncioCall(self.loop, partial(function, *wrapped), self._portal)

            if current_activity.get() is None:
                self._mailbox.post(call.start)
            else:  # Work under a lease, such as a task, favors throughput over latency.
                await self._mailbox.post_batched(call.start)

            try:
                await call.ended.wait()
            except trio.Cancelled:
                # Like a trio task, the function gets to clean up before its caller continues.
                self._mailbox.post(call.cancel)
                await self._portal.wait_for_cleanup(call.ended, CANCEL_TIMEOUT)
                raise
            return call.result()

        return run


def run_beside_asyncio[T](
    serve: Callable[[AdapterFactory], Awaitable[T]],
    around: Callable[[asyncio.AbstractEventLoop], AbstractContextManager[object]] = nullcontext,
) -> T:
    """Run an asyncio event loop in this thread, and a trio function that opens a node in another.

    Args:
        around: Returns a context manager that is active while the loop runs.
    """
    outcome = Future[T]()

    def run_node(loop: asyncio.AbstractEventLoop) -> None:
        """Threads: node only."""
        try:
            value = trio.run(serve, lambda portal, threads: AsyncioFrontEnd(portal, loop, threads))
            outcome.set_result(value)
        except BaseException as error:
            outcome.set_exception(error)

    with asyncio.Runner() as runner, around(runner.get_loop()):
        loop = runner.get_loop()
        threading.Thread(target=run_node, args=(loop,), name="microos", daemon=True).start()
        return loop.run_until_complete(asyncio.wrap_future(outcome, loop=loop))


class _AsyncioCall:
    """A coroutine function that runs in the application's event loop on behalf of a node task.

    Args:
        portal: The portal through which completion is reported to the node's thread.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        function: Callable[[], Coroutine[Any, Any, Any]],
        portal: Portal,
    ) -> None:
        self.loop = loop
        self._function = function
        self._portal = portal
        # Inherit the context variables of the node's task, which include the current call.
        self._context = copy_context()
        self._task: asyncio.Task[Any] | None = None
        self.ended = trio.Event()
        """Set in the node's thread once the function has ended, or will never start."""

        # Work under a lease is registered with its activity, along with any executor jobs that it
        # starts, so that the node knows when all of it has really ended.
        self._activity = current_activity.get()
        self._jobs: ExecutorJobs | None = None
        if self._activity is not None:
            self._activity.submit(self)
            self._jobs = ExecutorJobs(self._activity)

        self._is_cancelled_by_node = False
        """Whether `cancel` has cancelled the task."""
        self._is_cancelled_by_application = False
        """Whether someone else has cancelled the task, or a signal handler has exited from it."""

    def start(self) -> None:
        """Threads: any."""
        if self.loop.is_closed():
            self._portal.post(self._finish)
            return
        self._task = self.loop.create_task(self._run(), context=self._context)
        self._task.add_done_callback(self._end)

    async def _run(self) -> Any:
        try:
            running = forks.exit_if_forked(self._function)
            if self._jobs is None:
                return await running
            return await self._jobs.watch(running)
        except SystemExit as error:  # If this left the task, asyncio would stop the event loop.
            self._is_cancelled_by_application = came_from_signal_handler(error)
            raise callback_failure(self.loop, error) from error

    def _end(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            task.exception()  # Avoid asyncio's "exception was never retrieved" warning.
        elif task.cancelling() and not self._is_cancelled_by_node:
            self._is_cancelled_by_application = True
        if self._is_cancelled_by_node or task.cancelled():
            self._discard_task()
        if self._jobs is not None and (task.cancelled() or self._is_cancelled_by_node):
            self._jobs.after_abandoned(partial(self._portal.post, self._finish))
        else:
            self._portal.post(self._finish)

    def cancel(self) -> None:
        """Threads: any."""
        if self.loop.is_closed():
            self._portal.post(self._finish)
        elif self._task is not None:
            self._is_cancelled_by_node = True
            if self._jobs is not None:
                self._jobs.add_child_task_jobs(self.loop)
            if not self._task.cancel():
                self._discard_task()

    def _discard_task(self) -> None:
        """Let go of a task that has ended, but whose outcome the node no longer wants."""
        task, self._task = self._task, None
        try:
            if task is not None:
                release_frames(task.exception())
        except asyncio.CancelledError as cancellation:
            release_frames(cancellation)

    def _finish(self) -> None:
        """Threads: node only."""
        self.ended.set()
        if self._activity is not None:
            self._activity.was_interrupted |= self._is_cancelled_by_application
            self._activity.end(self)

    def result(self) -> Any:
        """Return the function's result, or raise its exception. Threads: node only."""
        try:
            if self._task is None:
                raise callback_failure(self.loop, asyncio.CancelledError())
            return self._task.result()
        except Exception:
            raise
        except BaseException as error:  # It would crash the node if it propagated.
            raise RuntimeError(f"an application callback raised {error!r}") from error
        finally:
            self._task = None  # It keeps its exception, whose traceback leads back to us.


def callback_failure(loop: asyncio.AbstractEventLoop, error: BaseException) -> RuntimeError:
    """Return the failure to report for a `BaseException` from application code. Threads: any.

    A `sys.exit` call in a handler must not stop the event loop. An exception from a signal handler
    must, so it is raised again from a callback of its own.
    """
    if isinstance(error, asyncio.CancelledError):
        return RuntimeError("the callback was cancelled by the application's event loop")
    if isinstance(error, KeyboardInterrupt):
        loop.call_soon(signal.default_int_handler, signal.SIGINT, None)
    elif isinstance(error, SystemExit) and came_from_signal_handler(error):
        loop.call_soon(sys.exit, error.code)
    failure = RuntimeError(f"an application callback raised {error!r}")
    failure.__cause__ = error
    return failure


def came_from_signal_handler(error: BaseException) -> bool:
    """Return whether an exception was raised inside the SIGTERM or SIGINT handler."""
    handlers = map(signal.getsignal, (signal.SIGTERM, signal.SIGINT))
    codes = [getattr(handler, "__code__", None) for handler in handlers]
    return any(frame.f_code in codes for frame, _ in walk_tb(error.__traceback__))


def _resolve(future: asyncio.Future[None]) -> None:
    """Threads: any."""
    if not (future.done() or future.get_loop().is_closed()):
        future.set_result(None)


class AsyncioBlock(HeldBlock):
    """Keeps one of the node's context managers open during an `async with` block.

    If the node's context manager exits before the block does, the block is cancelled and the
    context manager's exception is raised in the application, in the same way that `asyncio.timeout`
    raises `TimeoutError`.
    """

    _is_in_block = False
    _was_interrupted = False
    """Whether we have cancelled the application's task, because the context manager exited."""
    _entered: asyncio.Future[Any]
    """Receives the context manager's value, or the exception if entering it fails."""
    _ended: asyncio.Future[None]
    """Done once the context manager has exited, or has failed to enter."""

    async def __aenter__(self) -> Any:
        """Enter the context manager in the node's thread, and return its value."""
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self._process = forks.process
        # `__aexit__` needs this count to tell our own cancellation from anyone else's.
        self._earlier_cancellations = task.cancelling()
        self._entered = loop.create_future()
        self._ended = loop.create_future()

        self._held = self._start_in_node(loop)
        try:
            value = await self._entered
        except asyncio.CancelledError:
            # The node may have entered the context manager already. `__aexit__` won't be called, so
            # we wait here until whatever it has acquired is released.
            self._held.cancel()
            await _wait_shielded(self._ended)
            raise
        except Exception:
            del self._entered  # It keeps the error, whose traceback leads back to us.
            raise

        # From now on, `_on_ended` interrupts the block. If the context manager has exited before
        # this task resumed, it is too late for that, so raise its exception here.
        self._is_in_block = True
        if self._ended.done():
            self._held.result()
        return self._convert(value)

    def _start_in_node(self, loop: asyncio.AbstractEventLoop) -> RunningBlock:
        """Start entering the context manager, and have its progress reported in `loop`."""
        mailbox = LoopMailbox(partial(wake, loop))

        def post_entered(value: Any, end: Callable[[], None]) -> None:
            """Threads: node only."""
            mailbox.post(partial(self._on_entered, value, end))

        def post_ended() -> None:
            """Threads: node only."""
            mailbox.post(self._on_ended)

        return self._start(post_entered, post_ended)

    def _on_entered(self, value: Any, end: Callable[[], None]) -> None:
        self._value = value
        self._end = end
        if not self._entered.done():
            self._entered.set_result(value)

    def _on_ended(self) -> None:
        _resolve(self._ended)
        if not self._entered.done():  # Entering has failed, so `__aenter__` raises the error.
            try:
                self._held.result()
            except Exception as error:
                self._entered.set_exception(error)
        elif self._is_in_block:
            self._was_interrupted = True
            self._task.cancel()

    def _begin_exit(self, error: BaseException | None = None) -> None:
        """Start exiting the node's context manager. `__aexit__` waits for the exit to complete."""
        self._is_in_block = False
        super()._begin_exit(error)

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Exit the context manager in the node's thread, and decide which exception to raise."""
        if self._process != forks.process:
            return  # This is a forked child, and the node's thread only exists in the parent.

        # Wait for the exit even if this task is cancelled meanwhile, and raise that cancellation
        # afterward. A late cancellation calls `abort`, to hurry the exit along.
        self._begin_exit(error)
        abort = None if self._abort is None else partial(self._abort, self._value)
        cancellation = await _wait_shielded(self._ended, abort)

        # The application's exceptions take precedence over that of the context manager. A
        # `CancelledError` that only we have caused doesn't count: it stands in for the latter.
        is_only_ours = self._withdraw_interruption()
        is_stand_in = is_only_ours and isinstance(error, asyncio.CancelledError)
        if error is not None and not is_stand_in:
            attach_failure_note(self._held, error)
            if cancellation is not None:
                raise cancellation
            # Returning lets `error` propagate.
        elif cancellation is not None:
            attach_failure_note(self._held, cancellation)
            raise cancellation
        else:
            self._held.result()  # This raises the context manager's exception, if it has one.

    def _withdraw_interruption(self) -> bool:
        """Take back the cancellation from `_on_ended`, and return whether it was the only one."""
        if not self._was_interrupted:
            return False
        cancellations_left = self._task.uncancel()
        return cancellations_left <= self._earlier_cancellations


async def _wait_shielded(
    future: asyncio.Future[None], abort: Callable[[], None] | None = None
) -> asyncio.CancelledError | None:
    """Wait for a future, deferring cancellation. Return the `CancelledError`, if there was one.

    Callers must re-raise that same exception object, because anyio recognizes its own cancellations
    by the exception's message.

    Args:
        abort: Called if a cancellation arrives after `CANCELLATION_WINDOW`.
    """
    cancellation = None
    loop = future.get_loop()
    started = loop.time()  # det: the application's event loop
    # Shield the wait from anyio's level-triggered cancellation, which would cancel every subsequent
    # `await` and turn this into a busy loop.
    anyio = sys.modules.get("anyio")
    shield = nullcontext() if anyio is None else anyio.CancelScope(shield=True)
    with shield:
        while not future.done():
            try:
                await asyncio.wait([future])  # A plain `await` would cancel the future too.
            except asyncio.CancelledError as error:
                cancellation = error
                if abort is not None and loop.time() > started + CANCELLATION_WINDOW:
                    abort()
    return cancellation


class AsyncioBlockProxy(Proxy):
    """The asyncio proxy for a handle that is a context manager."""

    _front_end: AsyncioFrontEnd

    async def __aenter__(self) -> Any:
        front_end = self._front_end
        block = AsyncioBlock(
            block_starter(self._handle, front_end._portal),
            lambda value: to_application(value, front_end),
        )
        value = await block.__aenter__()
        self.__dict__["_block"] = block
        return value

    async def __aexit__(self, *exception: object) -> None:
        await self._block.__aexit__(*exception)


class AsyncioIteratorProxy(AsyncioBlockProxy):
    """The asyncio proxy for a handle that is an async iterator."""

    def __init__(self, handle: Handle, front_end: AsyncioFrontEnd) -> None:
        super().__init__(handle, front_end)
        self._front_end_for_reads = _IteratorFrontEnd(front_end)

    def __aiter__(self) -> AsyncioIteratorProxy:
        return self

    async def __anext__(self) -> Any:
        """Return the next item. On cancellation, an in-flight item is kept for the next read."""
        self._front_end.check_process()  # A buffered item takes no request, which would check it.
        return await self._front_end_for_reads.run(self._handle.__anext__())  # type: ignore[attr-defined]


class _IteratorFrontEnd(AsyncioFrontEnd):
    """The front end for one iterator's reads, whose requests outlive a cancellation.

    By the time a cancellation reaches the node's thread, the request may have taken an item from
    the iterator already. That item would be lost unless the next read picked up the same request.
    """

    def __init__(self, front_end: AsyncioFrontEnd) -> None:
        # The base class's constructor would set up a second front end for the loop. We share the
        # state of the existing one instead, through `__getattr__`.
        self._front_end = front_end
        self.loop = front_end.loop
        self._pending: tuple[PortalRequest, asyncio.Future[None]] | None = None
        """The outstanding request for the next item, and its completion future."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._front_end, name)

    async def submit(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Return the result left over from a cancelled read, or else run the coroutine."""
        if self._pending is not None:
            try:
                leftover = await self._finish_leftover(*self._pending)
            except BaseException:
                coroutine.close()  # Python would warn that it was never awaited.
                raise
            # If the cancellation reached that request in time, it has no item, and we need our own.
            if not leftover.was_cancelled:
                coroutine.close()
                return self._front_end.result(leftover)

        self._pending = self._front_end.send(coroutine)
        request, ended = self._pending
        try:
            await asyncio.shield(ended)  # The next read may have to await it again.
        except asyncio.CancelledError:
            request.cancel()
            raise
        self._pending = None
        return self._front_end.result(request)

    async def _finish_leftover(
        self, request: PortalRequest, ended: asyncio.Future[None]
    ) -> PortalRequest:
        """Wait for the request of a cancelled read. It stays pending if we are cancelled too."""
        try:
            await asyncio.shield(ended)
        except asyncio.CancelledError:
            request.cancel()
            raise
        self._pending = None
        return request
