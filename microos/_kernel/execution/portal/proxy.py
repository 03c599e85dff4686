"""Proxies, through which an application in another thread uses a node's objects.

    node.config.set("limits", limits)
      │    │     └ runs in the node's thread
      └────┴ proxies, created on first use

A proxy exposes the attributes and methods of its handle (`_kernel/execution/handle.py`), so every
feature has the same interface in every front end. Only the way of waiting for a result differs:
`AsyncioFrontEnd` returns an awaitable, while `BlockingFrontEnd` blocks the calling thread.

Threads: any. A proxy only caches wrappers, so it does no harm if two threads create the same one.
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from inspect import getdoc, getmembers, iscoroutinefunction, isfunction
from types import CoroutineType, MethodType
from typing import Any, Protocol

import trio

from microos._base.failures.exceptions import release_frames, report_incomplete_shutdown
from microos._base.process import forks
from microos._kernel.execution.handle import (
    Handle,
    current_front_end,
    is_awaited,
    is_in_caller,
    is_thread_safe,
)
from microos._kernel.execution.portal.activity import Activity
from microos._kernel.execution.portal.portal import Portal
from microos.errors import ShutdownError


class Adapter(Protocol):
    """Lets a node call application code. Its methods are called in the node's thread."""

    post: Callable[[Callable[[], object]], object]
    """Lets application code schedule one of the node's functions without waiting for it."""

    def adapt(
        self, function: Callable[..., Any], *, is_handler: bool = True, has_streams: bool = False
    ) -> Callable[..., Awaitable[Any]]:
        """Return an async function that runs an application function in the appropriate thread.

        Args:
            is_handler: Whether the function counts toward the `rpc.threads` limit. Middleware must
                be exempt, because it occupies a thread while waiting for the handler.
            has_streams: Whether to use the separate thread pool for streaming handlers. Such
                handlers run for as long as the caller keeps the stream open, and could otherwise
                starve other handlers.
        """

    def callback(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
        """Wrap one of the node's async functions so that application code can call it."""

    def wrap(self, handle: Any) -> Any:
        """Wrap a handle so that application code can use it."""

    async def run_function(self, function: Callable[[], Any]) -> Any:
        """Run a synchronous function in the application's thread and return its result."""

    def discard(self, error: BaseException) -> None:
        """Free an adapted function's error and its frames, in the kind of thread that ran it.

        That runs finalizers, such as the `finally` of a generator, which may block or use the node.
        Call this once the error has been reported, and let go of it before the next checkpoint.
        """

    def ping(self, respond: Callable[[], None]) -> None:
        """Schedule a callback in the application's loop that calls `respond` in the node's loop."""


class SameLoopAdapter:
    """The no-op adapter for applications that share the node's event loop."""

    post: Callable[[Callable[[], object]], object] = staticmethod(lambda function: function())

    def adapt(
        self, function: Callable[..., Any], *, is_handler: bool = True, has_streams: bool = False
    ) -> Callable[..., Awaitable[Any]]:
        return functools.partial(forks.exit_if_forked, function)

    def callback(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
        return function

    def wrap(self, handle: Any) -> Any:
        return handle

    async def run_function(self, function: Callable[[], Any]) -> Any:
        return function()

    def discard(self, error: BaseException) -> None:
        release_frames(error)

    def ping(self, respond: Callable[[], None]) -> None:
        respond()


def adapt_middleware(function: Callable[..., Any], adapter: Adapter) -> Callable[..., Any]:
    """Wrap application middleware so that the node can call it."""
    run = adapter.adapt(function, is_handler=False)

    @functools.wraps(function)
    def call(wrapped: Any, proceed: Callable[..., Awaitable[Any]]) -> Awaitable[Any]:
        return run(wrapped, adapter.callback(proceed))

    return call


class FrontEnd(Adapter, Protocol):
    """The interface through which an application uses a node that runs in another thread."""

    check_process: Callable[[], None]
    """See `Portal.check_process`."""
    is_blocking: bool

    def owns_running_loop(self) -> bool:
        """Return whether the caller is running in this front end's event loop."""

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a handle's coroutine, and return its result or an awaitable for it."""

    def run_in_caller(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Like `run`, for a coroutine that is known to be marked with `in_caller`."""

    def submit(self, coroutine: Coroutine[Any, Any, Any]) -> Awaitable[Any]:
        """Run a coroutine in the node's thread, on behalf of an `in_caller` coroutine."""

    def checkpoint(self) -> Awaitable[None]:
        """Do what `submit` would do besides running a coroutine, such as raising if cancelled."""

    def run_now(self, function: Callable[[], Any]) -> Any:
        """Run a function in the node's thread, and wait for its result."""

    def call_function[R](self, function: Callable[[], R], timeout: float) -> R | None:
        """Like `run_function`, but for a caller in the application's own thread or event loop.

        Returns None if a thread has waited for `timeout` seconds. A loop can't stop waiting.
        """

    def callback(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
        async def call(*arguments: Any) -> Any:
            return await function(*arguments)

        return lambda *arguments: self.run(call(*arguments))


def to_application(value: Any, front_end: FrontEnd) -> Any:
    """Convert a method's return value for use by the application."""
    if type(value) is CoroutineType:
        return front_end.run(value)
    if not isinstance(value, Handle):
        return value
    if value._proxies is None:
        return front_end.wrap(value)
    if front_end not in value._proxies:
        value._proxies[front_end] = front_end.wrap(value)
    return value._proxies[front_end]


class Proxy:
    """Forwards attribute access and method calls to a handle that lives in the node's thread."""

    def __init__(self, handle: Handle, front_end: FrontEnd) -> None:
        self._handle = handle
        self._front_end = front_end

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(
                f"{type(self._handle).__name__!r} object has no attribute {name!r}"
            )
        self._front_end.check_process()
        value = getattr(self._handle, name)
        # Storing a wrapper in the instance keeps later lookups from reaching this method. Other
        # attributes may change, so they are read each time.
        if isinstance(value, MethodType):
            value = self.__dict__[name] = _proxy_method(value, self._front_end)
        elif isinstance(value, Handle):
            value = self.__dict__[name] = self._front_end.wrap(value)
        return value

    def __dir__(self) -> list[str]:
        return [name for name in dir(self._handle) if not name.startswith("_")]

    def __repr__(self) -> str:
        return repr(self._handle)


def make_proxy(base: type[Proxy], handle: Handle, front_end: FrontEnd) -> Proxy:
    """Return a proxy that looks like its handle in `help()` and in Python's own error messages."""
    classes: Any = (base, type(handle))  # mypy doesn't consider these classes hashable.
    return _proxy_class(*classes)(handle, front_end)


@functools.cache
def _proxy_class(base: type[Proxy], kind: type[Handle]) -> type[Proxy]:
    namespace: dict[str, Any] = {"__module__": kind.__module__, "__doc__": getdoc(kind)}
    for name, function in getmembers(kind, isfunction):
        is_renamed = name == "aclose" and hasattr(base, "close")  # As in the blocking API.
        if not name.startswith("_") and not is_renamed:
            namespace[name] = _MethodStub(name, function)
    return type(kind.__name__, (base,), namespace)


class _MethodStub:
    """A descriptor that makes a handle's method visible to `help()` on the proxy class.

    Access through an instance is delegated to `Proxy.__getattr__`.
    """

    def __init__(self, name: str, function: Callable[..., Any]) -> None:
        self._name = name
        # Wrap the method so that `help()` doesn't show it as `async` in the blocking API.
        self._stub = functools.wraps(function)(lambda: None)

    def __get__(self, proxy: Proxy | None, owner: type) -> Any:
        return self._stub if proxy is None else proxy.__getattr__(self._name)


def handle_of(value: Any) -> Any:
    """Unwrap a proxy. Any other value is returned unchanged."""
    return value._handle if isinstance(value, Proxy) else value


def _proxy_method(method: MethodType, front_end: FrontEnd) -> Callable[..., Any]:
    """Wrap a handle's method so that the application can call it.

    Where the method runs is decided here, once, because the wrapper is on every operation's path.
    """
    function = method.__func__
    if iscoroutinefunction(function):
        call = _proxy_coroutine_method(method, front_end)
    elif is_thread_safe(function):
        call = _proxy_thread_safe_method(method, front_end)
    else:
        call = _proxy_node_method(method, front_end)
    functools.update_wrapper(call, method)
    if is_awaited(function) and not front_end.is_blocking:
        # Tell frameworks that they have to await the result. Otherwise, Starlette's
        # `BackgroundTasks` and the like would call it in a thread and drop the coroutine, so that
        # the operation never runs.
        inspect.markcoroutinefunction(call)
    return call


def _proxy_coroutine_method(method: MethodType, front_end: FrontEnd) -> Callable[..., Any]:
    check_process = front_end.check_process
    run = front_end.run_in_caller if is_in_caller(method.__func__) else front_end.run

    def call(*arguments: Any, **options: Any) -> Any:
        check_process()
        # Calling the method only creates a coroutine, which is safe in any thread.
        return run(method(*arguments, **options))

    if front_end.is_blocking or is_in_caller(method.__func__):
        return call

    # This method only reads its arguments in the node's thread, by which time another task may have
    # reused a list of scopes, for example. Whatever takes deeper values is marked with `in_caller`.
    def call_with_copies(*arguments: Any, **options: Any) -> Any:
        options = {name: _copy_collection(each) for name, each in options.items()}
        return call(*map(_copy_collection, arguments), **options)

    return call_with_copies


def _copy_collection(value: Any) -> Any:
    return value.copy() if isinstance(value, list | dict | set) else value


def _proxy_thread_safe_method(method: MethodType, front_end: FrontEnd) -> Callable[..., Any]:
    check_process = front_end.check_process

    def call(*arguments: Any, **options: Any) -> Any:
        check_process()
        token = current_front_end.set(front_end)
        try:
            value = method(*arguments, **options)
        finally:
            current_front_end.reset(token)
        return to_application(value, front_end)

    return call


def _proxy_node_method(method: MethodType, front_end: FrontEnd) -> Callable[..., Any]:
    def call(*arguments: Any, **options: Any) -> Any:
        front_end.check_process()
        value = front_end.run_now(functools.partial(method, *arguments, **options))
        return to_application(value, front_end)

    return call


class RunningBlock(Protocol):
    """One of the node's context managers, held open on behalf of the application."""

    def cancel(self) -> None:
        """Cancel the task that holds the context manager open in the node's thread."""

    def result(self) -> None:
        """Re-raise the context manager's exception, if any. Only call this after it has exited."""


def attach_failure_note(block: RunningBlock, error: BaseException) -> None:
    """If the node's context manager failed, add a note about it to the application's exception."""
    try:
        block.result()
    except ShutdownError as failure:
        report_incomplete_shutdown(failure, error)
    except Exception as failure:
        error.add_note(f"before this exception, the node's context manager raised {failure!r}")


OnEntered = Callable[[Any, Callable[[], None]], None]
"""A callback that runs in the node's thread once a context manager has been entered. It receives
the result of `__aenter__` and a function that triggers the exit.
"""

StartBlock = Callable[[OnEntered, Callable[[], None]], RunningBlock]
"""A function that enters one of the node's context managers. Its second argument is a callback that
runs in the node's thread once the context manager has exited.
"""


class HeldBlock:
    """Keeps one of the node's context managers open while the application's `with` block runs.

    Threads: application only.

    Args:
        convert: Converts the result of `__aenter__` for use by the application.
        abort: Called with the result of `__aenter__` if the application is interrupted while
            waiting for the context manager to exit.
        on_exit: Called with the result of `__aenter__` and the block's exception, if any, before
            the context manager exits. The context manager itself never sees that exception.
    """

    def __init__(
        self,
        start: StartBlock,
        convert: Callable[[Any], Any],
        abort: Callable[[Any], None] | None = None,
        on_exit: Callable[[Any, BaseException | None], None] | None = None,
    ) -> None:
        self._start = start
        self._on_exit = on_exit
        self._convert = convert
        self._abort = abort
        self._process = forks.process
        self._value: Any = None
        self._held: RunningBlock
        self._end: Callable[[], None]

    def _begin_exit(self, error: BaseException | None = None) -> None:
        """Start exiting the node's context manager, without waiting for it to finish."""
        if self._process == forks.process:
            if self._on_exit is not None:
                self._on_exit(self._value, error)
            self._end()


async def run_block(manager: Any, entered: OnEntered, block: Activity) -> None:
    """Enter one of the node's context managers, and keep it open until asked to exit.

    Threads: node only.

    Args:
        block: Tracks the application's `with` block.
    """
    token = trio.lowlevel.current_trio_token()

    def end() -> None:
        """Threads: any."""
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(block.end, end)

    async with manager as value:
        # The application's block counts as running code until it calls `end`.
        block.submit(end)
        entered(value, end)
        await block.wait_ended()


def block_starter(handle: Handle, portal: Portal) -> StartBlock:
    """Return a function that enters a handle's context manager in the node's thread."""
    handle._before_entering()

    async def run(entered: OnEntered) -> None:
        """Threads: node only."""
        # Losing a lock exits its context manager while the application is still in the block. The
        # current activity tells the lock when the block has really ended.
        with Activity() as block:
            await run_block(handle, entered, block)

    return lambda entered, done: portal.send(run(entered), done)
