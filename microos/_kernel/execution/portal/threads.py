"""The blocking front end, in which a node's methods block the calling thread until they finish.

    with microos.blocking.open() as node:
        node.kv.bucket("carts").put("ann", ["book"])

`def` handlers run in worker threads, so they always use this front end, even in asyncio and trio
applications.

Threads: application only.
"""

import sys
from _thread import allocate_lock
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from inspect import iscoroutinefunction
from math import inf
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, NoReturn, Protocol

import trio

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.concurrency.callbacks import do_nothing
from microos._base.failures.exceptions import mark_as_request_error, release_all, release_frames
from microos._base.ordered_set import OrderedSet
from microos._base.process import forks
from microos._base.telemetry.log_record import log_event
from microos._kernel.execution.handle import (
    Handle,
    call_depth,
    current_front_end,
    run_inline,
    runs_in_caller,
)
from microos._kernel.execution.portal.activity import current_activity
from microos._kernel.execution.portal.anyio_threads import outside_thread_limit
from microos._kernel.execution.portal.portal import (
    CANCELLED,
    Portal,
    PortalRequest,
    interruption_error,
)
from microos._kernel.execution.portal.proxy import (
    FrontEnd,
    HeldBlock,
    Proxy,
    attach_failure_note,
    block_starter,
    make_proxy,
    to_application,
)
from microos.errors import OverloadedError, UnavailableError, UncertainError

RESPONSE_TIMEOUT = 10.0
"""Seconds to wait for a synchronous method that has to run in the node's thread."""

_NO_TIMEOUT = -1
"""The timeout with which `threading.Lock.acquire` waits indefinitely."""

BRIEF_WAIT = 0.02
"""Seconds for which a thread waits for a lock before it makes room in its pool."""

STUCK_AFTER = 10.0
"""A handler that is still running this many seconds after its deadline is considered stuck."""

CLEANUPS_MAX = 64
"""While this many threads are running the finalizers of failed functions, new functions wait."""

CLEANUP_POLL_INTERVAL = 0.01

ThreadDispatcher = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Calls a function in another thread, in a copy of the context, and abandons it if cancelled."""


def _worker_threads(count: float) -> ThreadDispatcher:
    """Threads: node only."""
    limiter = trio.CapacityLimiter(count)
    return partial(trio.to_thread.run_sync, abandon_on_cancel=True, limiter=limiter)


_no_limit = _worker_threads(inf)
"""Runs the jobs that don't count toward the handler thread pool."""


class _NoResponseError(Exception):
    """The node's thread didn't finish a request within its timeout."""


class Interruptible(Protocol):
    """An operation that a thread is waiting for, such as a `PortalRequest`."""

    def cancel(self) -> None: ...
    def cancel_here(self) -> None: ...


class _ThreadJob:
    """An application function that runs in a worker thread. Threads: node only."""

    def __init__(self) -> None:
        self.requests: OrderedSet[Interruptible] = OrderedSet()
        """The operations that the function is waiting for."""
        self._is_running = False
        self.is_abandoned = False
        self.ended = trio.Event()
        """Set when the function finishes after its job has been abandoned."""
        self.on_end: list[Callable[[], None]] = []
        """Callbacks to run in the node's thread when an abandoned function has finished."""
        self.abandoned_at = inf
        """The time on trio's clock at which the job was abandoned because of a cancellation."""
        self._event_loop = trio.lowlevel.current_trio_token()
        self._activity = current_activity.get()
        if self._activity is not None:
            self._activity.submit(self)

    def run(self, function: Callable[[], Any]) -> Any:
        """Run the function. Threads: application only."""
        # This can race with `abandon`. Each thread sets its own flag before reading the other's, so
        # at least one of them sees both flags set.
        self._is_running = True
        try:
            return None if self.is_abandoned else function()
        finally:
            self._is_running = False
            if self.is_abandoned:
                with suppress(trio.RunFinishedError):
                    self._event_loop.run_sync_soon(self._end)

    def end_activity(self) -> None:
        if self._activity is not None:
            self._activity.end(self)

    def _end(self) -> None:
        self.end_activity()
        self.ended.set()
        while self.on_end:
            self.on_end.pop()()

    def begin(self, request: Interruptible) -> None:
        """Register an operation started by the function. Threads: application only."""
        self.requests.add(request)
        if self.is_abandoned:
            request.cancel()

    def abandon(self) -> None:
        """Cancel the function's current and future operations, so that it exits soon."""
        self.is_abandoned = True
        self.abandoned_at = trio.current_time()
        for request in list(self.requests):
            request.cancel_here()
        if not self._is_running:
            self._end()


current_job: ContextVar[_ThreadJob | None] = ContextVar("microos_job", default=None)
"""The job that is running in this thread."""

_last_abandoned_job: ContextVar[_ThreadJob | None] = ContextVar("microos_abandoned", default=None)
"""The job that this task most recently abandoned."""


def is_thread_abandoned() -> bool:
    """Return whether this thread runs a function that has been cancelled or has timed out.

    Threads: any.
    """
    job = current_job.get()
    return job is not None and job.is_abandoned


def may_operate() -> bool:
    """Return False if the blocking API must refuse this thread's operation. Threads: any."""
    front_end = current_front_end.get()
    if front_end is None or not front_end.is_blocking:
        return True
    return not (is_thread_abandoned() or trio.lowlevel.in_trio_run())


def after_abandoned(function: Callable[[], None]) -> None:
    """Call `function` once this task's abandoned thread finishes, or now if there is none.

    Threads: any.
    """
    job = _last_abandoned_job.get()
    if job is None or job.ended.is_set():
        function()
    else:
        job.on_end.append(function)


class _HandlerPool:
    """Limits how many `def` handlers run concurrently, and detects when all of them are stuck.

    Threads: node only.
    """

    def __init__(self, threads: int, observe: Callable[[str, object], None]) -> None:
        self._size = threads
        self._threads = [_worker_threads(threads) for _ in range(limits.RPC_DEPTHS)]
        """One limit per nesting depth, because a handler holds its thread during nested calls."""
        self._observe = observe
        self._abandoned: list[_ThreadJob] = []
        """Handlers that were still running after their deadline. Some may have ended since."""
        self._has_warned = False
        """Whether we have logged that the threads are stuck, since they last weren't."""

    async def run(self, handler: Callable[[], Any]) -> Any:
        """Wait for a free thread, and run a handler in it."""
        if len(self._abandoned) >= self._size:  # With fewer, they can't occupy every thread.
            self._forget_ended_jobs()
            self._shed_if_stuck()
        dispatch = self._threads[call_depth.get()]
        return await run_in_thread(handler, dispatch, self._abandoned.append)

    def _forget_ended_jobs(self) -> None:
        # Change the list in place, because the calls in progress hold its `append` method.
        self._abandoned[:] = [job for job in self._abandoned if not job.ended.is_set()]

    def _shed_if_stuck(self) -> None:
        """Shed a call that would otherwise wait for threads that may never become free.

        Raises:
            OverloadedError: If every thread is running a handler whose deadline has long passed.
        """
        cutoff = trio.current_time() - STUCK_AFTER
        stuck_jobs = [job for job in self._abandoned if job.abandoned_at <= cutoff]
        if len(stuck_jobs) < self._size:
            self._has_warned = False
            return

        if not self._has_warned:  # Warn once, rather than for every call that is shed.
            self._has_warned = True
            log_event(
                self._observe,
                "warning",
                "node.threads_stuck",
                threads=self._size,
                advice=(
                    "add timeouts to the blocking calls in these handlers, then restart the "
                    "application"
                ),
            )
        overloaded = OverloadedError(
            f"the handler was not started: all {self._size} worker threads on this instance are "
            "occupied by handlers that have exceeded their deadlines; add timeouts to "
            "blocking calls in those handlers",
            reason="shed",
        )
        raise mark_as_request_error(overloaded)


class BlockingFrontEnd(FrontEnd):
    """Connects an application's threads to its node.

    Args:
        threads: The size of each handler thread pool.
        observe: Receives the log event `node.threads_stuck`.
    """

    is_blocking = True

    def __init__(
        self, portal: Portal, threads: int, observe: Callable[[str, object], None]
    ) -> None:
        self._portal = portal
        self.check_process = portal.check_process
        self.post = portal.post
        self._call_pool = _HandlerPool(threads, observe)
        self._stream_pool = _HandlerPool(threads, observe)
        self._cleanups: OrderedSet[object] = OrderedSet()
        """One key for each discarded error that a thread has yet to finish with."""
        self.is_in_event_loop: Callable[[], bool] = lambda: False
        """Returns whether the current thread is running the application's event loop."""

    def owns_running_loop(self) -> bool:
        return False

    def wrap(self, handle: Any) -> Any:
        """Return a proxy for a handle. Threads: any."""
        if hasattr(handle, "__anext__"):
            return make_proxy(ThreadIteratorProxy, handle, self)
        if hasattr(handle, "__aenter__"):
            return make_proxy(ThreadBlockProxy, handle, self)
        return make_proxy(Proxy, handle, self)

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a handle's coroutine and return its result."""
        if runs_in_caller(coroutine):
            return self.run_in_caller(coroutine)
        if self.is_in_event_loop():
            _reject_in_event_loop(coroutine)
        return self._run(coroutine, _NO_TIMEOUT)

    def run_in_caller(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        if self.is_in_event_loop():
            _reject_in_event_loop(coroutine)
        # Use a copy of the context, so that an exception from a signal handler can't leave the
        # operation's span current.
        context = copy_context()
        context.run(current_front_end.set, self)
        try:
            context.run(coroutine.send, None)  # It never suspends: `submit` and data paths block.
        except StopIteration as ended:
            return ended.value
        raise AssertionError(f"{coroutine!r} is marked with `in_caller` but was suspended")

    async def submit(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return self._run(coroutine, _NO_TIMEOUT)

    async def checkpoint(self) -> None:
        if is_thread_abandoned() or trio.lowlevel.in_trio_run():
            await self.submit(run_inline(do_nothing))  # This raises the right error for both.

    def run_now(self, function: Callable[[], Any]) -> Any:
        """Run a function in the node's thread, and return its result.

        Raises:
            UnavailableError: If the function didn't start in time. It never will.
            UncertainError: If it started, but didn't finish in time.
        """
        # A cancellation has to queue behind the request, so it can arrive too late. Instead,
        # whichever thread takes this lock first decides whether the function runs.
        decision = allocate_lock()

        async def call() -> Any:
            """Threads: node only."""
            return function() if decision.acquire(blocking=False) else None

        try:
            return self._run(call(), RESPONSE_TIMEOUT)
        except _NoResponseError:
            problem = (
                f"the node's event loop is blocked and did not respond within {RESPONSE_TIMEOUT:g} "
                "s; check the node's log for details"
            )
            if decision.acquire(blocking=False):
                raise UnavailableError(problem) from None
            raise UncertainError(f"the operation may take effect, but {problem}") from None

    def _run(self, coroutine: Coroutine[Any, Any, Any], timeout: float) -> Any:
        """Run a coroutine in the node's thread, and block until it has finished.

        Raises:
            _NoResponseError: If that takes longer than `timeout` seconds.
        """
        self.check_thread(coroutine)
        job = current_job.get()
        # A thread can't be cancelled, so a cancelled handler is stopped at its next operation.
        if job is not None and job.is_abandoned:
            coroutine.close()
            raise interruption_error(CANCELLED)

        # A bare lock is the fastest way to wake a thread. We take it now, so that acquiring it
        # again blocks until the node's thread has released it.
        ended = allocate_lock()
        ended.acquire()
        request = self._portal.send(coroutine, ended.release, blocks_thread=True)
        if job is not None:
            # From here on, cancelling the handler also cancels this request.
            job.begin(request)
        try:
            if not shared_state.wait_unlocked(ended.acquire, timeout=timeout):
                raise _NoResponseError
        except BaseException:  # The timeout, or an exception from a signal handler.
            request.cancel()
            raise
        finally:
            if job is not None:
                job.requests.remove(request)

        value = request.result()
        return self.wrap(value) if isinstance(value, Handle) else value

    def check_thread(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Reject a request that would deadlock. Threads: any.

        Raises:
            RuntimeError: If called from a trio event loop, such as the node's own.
        """
        if trio.lowlevel.in_trio_run():
            coroutine.close()
            raise RuntimeError(
                "this call would block the trio event loop; use the node returned by "
                "`microos.open`, or make the call from a worker thread"
            )

    def ping(self, respond: Callable[[], None]) -> None:
        """Threads: node only."""
        respond()  # There is no event loop to ping, and one busy thread doesn't block the others.

    async def run_function(self, function: Callable[[], Any]) -> Any:
        """Threads: node only."""
        return await run_in_thread(function, _no_limit)

    def call_function[R](self, function: Callable[[], R], timeout: float) -> R | None:
        # The caller couldn't give up if it ran the function itself, so another thread does.
        call = _AwaitedCall(function)
        job = current_job.get()
        if job is not None:
            job.begin(call)
        try:
            return call.wait(timeout)
        finally:
            if job is not None:
                job.requests.remove(call)

    def discard(self, error: BaseException) -> None:
        """Threads: node only."""
        key = object()
        self._cleanups.add(key)
        _release_in_thread(error, partial(self._cleanups.remove, key))

    def adapt(
        self, function: Callable[..., Any], *, is_handler: bool = True, has_streams: bool = False
    ) -> Callable[..., Awaitable[Any]]:
        """Return an async function that runs `function` in a worker thread. Threads: node only.

        Raises:
            TypeError: If `function` is an `async def` function.
        """
        if iscoroutinefunction(function):
            name = getattr(function, "__qualname__", repr(function))
            raise TypeError(
                f"{name} is an `async def` function, but this application has no event loop to "
                "run it; define it with `def`, or open the node with microos.aio.open"
            )

        async def run(*arguments: Any) -> Any:
            # If finalizers hang, each further failure would take another thread.
            while len(self._cleanups) >= CLEANUPS_MAX:  # noqa: ASYNC110 - it hardly ever waits
                await trio.sleep(CLEANUP_POLL_INTERVAL)
            wrapped = [self.wrap(each) if isinstance(each, Handle) else each for each in arguments]
            if not is_handler:
                return await run_in_thread(partial(function, *wrapped), _no_limit)
            pool = self._stream_pool if has_streams else self._call_pool
            return await pool.run(partial(function, *wrapped))

        return run


def _reject_in_event_loop(coroutine: Coroutine[Any, Any, Any]) -> NoReturn:
    coroutine.close()
    raise RuntimeError(
        "the blocking API would block the application's event loop; in `async def` functions, use "
        "microos.current_node() and await its methods"
    )


def _exit_if_forked(function: Callable[[], Any]) -> Any:
    """Call a function. A child process that it forks exits instead of rejoining the thread pool."""
    parent = forks.process
    try:
        return function()
    finally:
        if forks.process != parent:
            forks.exit_child(sys.exception())


def _release_in_thread(error: BaseException, on_done: Callable[[], object] = do_nothing) -> None:
    """Free an error in a new thread, once the calling task has had time to let go of it.

    The handler pool won't do, as all its threads may be waiting for a lock that the error holds.

    Threads: node only.
    """
    release = partial(release_all, [error])

    def start() -> None:
        try:
            trio.lowlevel.start_thread_soon(release, lambda _: on_done(), "microos-cleanup")
        except RuntimeError:  # The process is out of threads, which mustn't crash the node.
            on_done()

    trio.lowlevel.current_trio_token().run_sync_soon(start)


async def run_in_thread(
    function: Callable[[], Any],
    dispatch: ThreadDispatcher,
    on_abandoned: Callable[[_ThreadJob], None] = lambda job: None,
) -> Any:
    """Run a function in a worker thread. Threads: node only.

    Threads can't be cancelled. Instead, once the calling task is cancelled, any node operation that
    the thread attempts raises an error.

    Args:
        on_abandoned: Called with the job if the calling task is cancelled.
    """
    job = _ThreadJob()
    # The function's error bypasses trio. If we raised it, trio would set its `__traceback__`, which
    # fails for a frozen dataclass. If we returned it, the frames of trio's worker would keep it,
    # and it leads back to them.
    errors: list[Exception] = []

    def run() -> Any:
        """Threads: application only."""
        current_job.set(job)
        try:
            return job.run(partial(_exit_if_forked, function))
        except Exception as error:
            errors.append(error)
        except BaseException as error:  # A `BaseException` would crash the node.
            errors.append(_as_failure(error))
        if job.is_abandoned:
            with suppress(IndexError):  # The node's thread may have taken it.
                release_frames(errors.pop())

    try:
        value = await dispatch(run)
    except trio.Cancelled:
        job.abandon()
        with suppress(IndexError):  # The function may have failed just now.
            _release_in_thread(errors.pop())
        _last_abandoned_job.set(job)  # This lets `after_abandoned` defer this task's cleanup.
        on_abandoned(job)
        raise
    finally:
        # An abandoned function may still be running, so its job ends the activity by itself.
        if not job.is_abandoned:
            job.end_activity()

    if errors:
        raise errors.pop()
    return value


class _AwaitedCall[R]:
    """A function that runs in a worker thread, while the thread that has started it waits."""

    def __init__(self, function: Callable[[], R]) -> None:
        # The first item counts. None stands for a cancellation.
        self._outcomes: SimpleQueue[tuple[R] | BaseException | None] = SimpleQueue()
        # The pool delivers once its thread is free again, so a busy caller keeps to one thread.
        trio.lowlevel.start_thread_soon(partial(self._run, function), self._deliver)

    def _run(self, function: Callable[[], R]) -> None:
        try:
            self._outcome: tuple[R] | BaseException = (_exit_if_forked(function),)
        except Exception as error:
            self._outcome = error
        except BaseException as error:
            self._outcome = _as_failure(error)

    def _deliver(self, _: object) -> None:
        self._outcomes.put(self._outcome)
        del self._outcome  # An error's traceback leads back to this object.

    def cancel(self) -> None:
        self._outcomes.put(None)

    cancel_here = cancel

    def wait(self, timeout: float) -> R | None:
        """Return the function's result, or None after `timeout` seconds, or raise its error."""
        try:
            outcome = shared_state.wait_unlocked(self._outcomes.get, timeout=timeout)
        except Empty:
            return None
        if isinstance(outcome, tuple):
            return outcome[0]
        try:
            raise interruption_error(CANCELLED) if outcome is None else outcome
        finally:
            del outcome  # Its traceback leads back to this frame.


def _as_failure(error: BaseException) -> RuntimeError:
    failure = RuntimeError(f"the function raised {error!r}")
    failure.__cause__ = error
    return failure


class _BlockEntry(NamedTuple):
    """What the node's thread reports once it has entered a context manager."""

    value: Any
    """The result of `__aenter__`."""
    end: Callable[[], None]
    """Makes the node's thread exit the context manager."""


class ThreadBlock(HeldBlock):
    """Keeps one of the node's context managers open during a `with` block."""

    def __enter__(self) -> Any:
        """Have the node's thread enter the context manager, and block until it has."""
        if trio.lowlevel.in_trio_run():
            raise RuntimeError(
                "the blocking API would block this event loop; use microos.open instead, or open "
                "the node in a worker thread"
            )

        self._process = forks.process
        self._updates: SimpleQueue[_BlockEntry | None] = SimpleQueue()
        """Receives a `_BlockEntry` unless entering fails, and then None once the block is over."""
        self._held = self._start(self._report_entered, self._report_exited)

        job = current_job.get()
        entry = self._wait_for_entry(job)
        if entry is None:
            self._held.result()  # This raises whatever kept the context manager from being entered.
            raise AssertionError(
                "the context manager exited before it was entered, without raising an exception"
            )
        if job is not None and job.is_abandoned:  # The cancellation may have raced with entry.
            self._held.cancel()
            self._updates.get()  # Wait until the context manager has exited.
            raise interruption_error(CANCELLED)

        self._value = entry.value
        self._end = entry.end
        return self._convert(entry.value)

    def _report_entered(self, value: Any, end: Callable[[], None]) -> None:
        """Threads: node only."""
        self._updates.put(_BlockEntry(value, end))

    def _report_exited(self) -> None:
        """Threads: node only."""
        self._updates.put(None)

    def _wait_for_entry(self, job: _ThreadJob | None) -> _BlockEntry | None:
        """Return the first item of `_updates`. Until then, abandoning `job` cancels the entry."""
        # The handler's deadline may cancel entry into the context manager, but must not force an
        # early exit. The thread can't be interrupted, so any lock must remain held until the thread
        # leaves the `with` block.
        held = self._held
        if job is not None and isinstance(held, PortalRequest):
            job.begin(held)
        try:
            with suppress(Empty):
                return self._updates.get(timeout=BRIEF_WAIT)
            with outside_thread_limit():
                return self._updates.get()
        except BaseException:  # Too many threads are waiting, or this is a `KeyboardInterrupt`.
            held.cancel()
            raise
        finally:
            if job is not None and isinstance(held, PortalRequest):
                job.requests.remove(held)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._process != forks.process:
            return  # This is a forked child, and the node's thread only exists in the parent.
        self._begin_exit(error)
        try:
            shared_state.wait_unlocked(self._updates.get)
        except BaseException as interruption:  # Raised by a signal handler.
            if self._abort is not None:
                self._abort(self._value)
                attach_failure_note(self._held, interruption)
            raise
        if error is None:
            self._held.result()
        else:
            attach_failure_note(self._held, error)


class ThreadBlockProxy(Proxy):
    """The blocking proxy for a handle that is a context manager."""

    _front_end: BlockingFrontEnd

    def __enter__(self) -> Any:
        front_end = self._front_end
        block = ThreadBlock(
            block_starter(self._handle, front_end._portal),
            lambda value: to_application(value, front_end),
        )
        value = block.__enter__()
        self.__dict__["_block"] = block
        return value

    def __exit__(self, *exception: object) -> None:
        self._block.__exit__(*exception)


class ThreadIteratorProxy(ThreadBlockProxy):
    """The blocking proxy for a handle that is an async iterator."""

    def __iter__(self) -> ThreadIteratorProxy:
        return self

    def __next__(self) -> Any:
        # An item that is already buffered takes no request, which would make these checks.
        self._front_end.check_process()
        if is_thread_abandoned():
            raise interruption_error(CANCELLED)
        try:
            return self._front_end.run(self._handle.__anext__())  # type: ignore[attr-defined]
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """Stop iterating and release the iterator's resources."""
        self._front_end.run(self._handle.aclose())  # type: ignore[attr-defined]

    def __dir__(self) -> list[str]:
        return ["close" if name == "aclose" else name for name in super().__dir__()]
