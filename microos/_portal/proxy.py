"""Proxies: the objects of a node, as a program in another thread uses them.

    node.kv.bucket("carts").put("ann", cart)
      │    │      │            └ runs in the node's thread
      └────┴──────┴ proxies, made on first use

A proxy has the attributes and methods of its handle (`_base/handle.py`), so every feature has the
same interface in every thread. Two *bridges* differ in how a program waits for the result of a
method:
`AsyncioBridge` returns an awaitable, `ThreadBridge` blocks the thread.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import suppress
from inspect import getdoc, getmembers, iscoroutinefunction, isfunction, signature
from types import CoroutineType, MethodType
from typing import Any, Protocol

import trio

from microos._base import forks
from microos._base.exceptions import report_incomplete_shutdown
from microos._base.handle import Handle, call_with_bridge, is_thread_safe
from microos._portal.portal import Portal
from microos.errors import ShutdownError


class Adapter(Protocol):
    """Lets a node run the functions of its program. Its methods are called in the node's thread."""

    def adapt(
        self, function: Callable[..., Any], *, is_handler: bool = True, has_streams: bool = False
    ) -> Callable[..., Awaitable[Any]]:
        """Return an async function that runs a function of the program in the right thread.

        Args:
            is_handler: It counts for `rpc.threads`. Middleware must not: it waits for a handler.
            has_streams: It runs in a separate thread pool, because its caller sets its pace and
                could otherwise starve the other handlers.
        """

    def callback(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
        """Return an async function of the node as functions of the program can call it."""

    def wrap(self, handle: Any) -> Any:
        """Return a handle as functions of the program can use it."""

    async def run_function(self, function: Callable[[], Any]) -> Any:
        """Run a synchronous function in the application's thread and return its result."""

    def ping(self, respond: Callable[[], None]) -> None:
        """Call `respond` in the node's thread once the application's event loop has had a turn."""


class SameLoopAdapter:
    """The program runs in the event loop of its node, so nothing changes threads."""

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

    def ping(self, respond: Callable[[], None]) -> None:
        respond()


def adapt_middleware(function: Callable[..., Any], adapter: Adapter) -> Callable[..., Any]:
    """Return middleware of the program as the node can call it."""
    run = adapter.adapt(function, is_handler=False)

    @functools.wraps(function)
    def call(wrapped: Any, proceed: Callable[..., Awaitable[Any]]) -> Awaitable[Any]:
        return run(wrapped, adapter.callback(proceed))

    return call


class Bridge(Adapter, Protocol):
    """How programs of one kind use the handles of a node in another thread."""

    check_process: Callable[[], None]
    """Refuse a node of a parent process. See `Portal`."""

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine in the node's thread; return its result as the program expects it."""

    def run_now(self, function: Callable[[], Any]) -> Any:
        """Run a function in the node's thread, and wait for its result."""

    def to_node(self, argument: Any) -> Any:
        """Return an argument as the node can use it. Streams of the program need a conversion."""

    def callback(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
        async def call(*arguments: Any) -> Any:
            return await function(*arguments)

        return lambda *arguments: self.run(call(*arguments))


Send = Callable[[Any], Awaitable[None]]


class ForeignIterator:
    """An iterator of the application, as the node can read it from its own thread.

    Args:
        drain: Called with `convert` and `send`. It iterates in a single task or thread of the
            application, so that a generator keeps its context variables and cancel scopes from one
            item to the next. Each item is converted there, and then sent in the node's thread.
    """

    def __init__(self, drain: Callable[[Callable[[Any], Any], Send], Awaitable[None]]) -> None:
        self.drain = drain

    def __aiter__(self) -> AsyncIterator[Any]:
        """Mark this as a stream argument."""
        raise TypeError("an iterator can only be passed to an endpoint that takes a stream")


def to_application(value: Any, bridge: Bridge) -> Any:
    """Return the result of a method as the program can use it."""
    if type(value) is CoroutineType:
        return bridge.run(value)
    return bridge.wrap(value) if isinstance(value, Handle) else value


class Proxy:
    """A handle, as another thread uses it."""

    def __init__(self, handle: Handle, bridge: Bridge) -> None:
        self._handle = handle
        self._bridge = bridge

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(f"{type(self._handle).__name__!r} has no attribute {name!r}")
        self._bridge.check_process()
        value = getattr(self._handle, name)
        if isinstance(value, MethodType):
            value = self.__dict__[name] = _proxy_method(value, self._bridge)
        elif isinstance(value, Handle):
            value = self.__dict__[name] = self._bridge.wrap(value)
        return value

    def __dir__(self) -> list[str]:
        return [name for name in dir(self._handle) if not name.startswith("_")]

    def __repr__(self) -> str:
        return repr(self._handle)


def make_proxy(base: type[Proxy], handle: Handle, bridge: Bridge) -> Proxy:
    """Return a proxy that looks like its handle in `help()` and in Python's own error messages."""
    classes: Any = (base, type(handle))  # mypy doesn't consider them hashable.
    return _proxy_class(*classes)(handle, bridge)


@functools.cache
def _proxy_class(base: type[Proxy], kind: type[Handle]) -> type[Proxy]:
    methods = {
        name: _MethodStub(name, function)
        for name, function in getmembers(kind, isfunction)
        if not name.startswith("_") and not (name == "aclose" and hasattr(base, "close"))
    }
    return type(
        kind.__name__, (base,), {"__module__": kind.__module__, "__doc__": getdoc(kind), **methods}
    )


class _MethodStub:
    """Shows a handle's method on the proxy class, and leaves instances to `Proxy.__getattr__`."""

    def __init__(self, name: str, function: Callable[..., Any]) -> None:
        self._name = name
        # The wrapper hides `async`, which would be wrong for threads.
        self._stub = functools.wraps(function)(lambda: None)

    def __get__(self, proxy: Proxy | None, owner: type) -> Any:
        return self._stub if proxy is None else proxy.__getattr__(self._name)


def handle_of(value: Any) -> Any:
    """Return the handle of a proxy, or the value itself if it is none."""
    return value._handle if isinstance(value, Proxy) else value


def _proxy_method(method: MethodType, bridge: Bridge) -> Callable[..., Any]:
    """Return a method of a handle as the program calls it."""
    function = method.__func__
    # Calling an `async def` function only creates a coroutine.
    is_safe_here = iscoroutinefunction(function) or is_thread_safe(function)
    parameters = signature(method).parameters
    # Only a call takes a stream. Any other method gets an iterator as it is, as it does under trio.
    takes_stream = "callee" in parameters

    @functools.wraps(method)
    def call(*arguments: Any, **options: Any) -> Any:
        bridge.check_process()
        if takes_stream:
            arguments = tuple([bridge.to_node(argument) for argument in arguments])
        if is_safe_here:
            return to_application(call_with_bridge(bridge, method, *arguments, **options), bridge)
        return to_application(
            bridge.run_now(functools.partial(method, *arguments, **options)), bridge
        )

    return call


class RunningBlock(Protocol):
    """A block of the node that lasts while a block of the program runs."""

    def cancel(self) -> None:
        """Cancel the block of the node."""

    def result(self) -> None:
        """Raise the exception with which it ended, if there is one. Call it after the end."""


def note_failure(block: RunningBlock, error: BaseException) -> None:
    """Add the exception of a block of the node, if there is one, to that of the program's block."""
    try:
        block.result()
    except ShutdownError as failure:
        report_incomplete_shutdown(failure, error)
    except Exception as failure:
        error.add_note(f"before that, the block of the node ended with {failure!r}")


OnEntered = Callable[[Any, Callable[[], None]], None]
"""Called in the node's thread with the value of a block, and the function that ends the block."""

StartBlock = Callable[[OnEntered, Callable[[], None]], RunningBlock]
"""Starts a block of the node. The second argument is called at its end, in the node's thread."""


class HeldBlock:
    """Holds a block of the node while a block of the application runs.

    Args:
        convert: Converts the value of the node's block for the application.
        abort: Called with that value if the application interrupts its wait for the block's end.
    """

    def __init__(
        self,
        start: StartBlock,
        convert: Callable[[Any], Any],
        abort: Callable[[Any], None] | None = None,
    ) -> None:
        self._start = start
        self._convert = convert
        self._abort = abort
        self._process = forks.process
        self._value: Any = None
        self._held: RunningBlock
        self._end: Callable[[], None]

    def _begin_exit(self) -> None:
        """Begin to end the block of the node. The end of this block waits for that."""
        if self._process == forks.process:
            self._end()


async def run_block(manager: Any, entered: OnEntered) -> None:
    """Enter a context manager of the node, and stay in its block until it is ended."""
    ended, token = trio.Event(), trio.lowlevel.current_trio_token()

    def end() -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(ended.set)

    async with manager as value:
        entered(value, end)
        await ended.wait()


def block_starter(handle: Handle, portal: Portal) -> StartBlock:
    """Return a function that starts the block of a handle."""
    return lambda entered, done: portal.send(run_block(handle, entered), done)
