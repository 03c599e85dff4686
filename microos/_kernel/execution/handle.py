"""Handles: the objects through which an application uses its node, from any thread.

A node runs in a single thread, and its *handles* (`Node`, `Config`, `Bucket`, `Lease`, …) belong to
that thread. Application code in other threads uses proxies (`_kernel/execution/portal/proxy.py`),
which dispatch each method call to the node's thread. Methods marked `any_thread` are thread-safe
and run in the caller's thread.

Encoding and validation run application code, which must never block the node. A coroutine marked
with `in_caller` therefore runs in the caller's thread, and delegates just the I/O to the node's
thread or to a data path (`_kernel/execution/data_paths.py`):

    @in_caller
    async def get(self, key):
        data = await in_node(self._read(key))
        return self._codec.decode(data)

These decorators have no effect in a trio application, which runs in the same thread as the node.

Threads: any. The state is in context variables.
"""

from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from inspect import iscoroutinefunction
from math import inf
from typing import Any

import trio

ANY_THREAD_MARKER = "__any_thread__"
AWAITED_MARKER = "__awaited__"

call_depth: ContextVar[int] = ContextVar("call_depth", default=0)
"""The nesting depth of the current call, which is the number of handlers waiting on it.

Each depth has its own concurrency limit, so nested calls never wait for capacity that their own
callers hold (`rpc/lanes.py`).
"""


class HandlerDeadline:
    """The deadline of the running handler.

    Args:
        now: Reads the clock of the handler's node, or a task's `AwakeClock`, from any thread.
    """

    __slots__ = ("deadline", "inherited_flags", "now", "waits_until")

    def __init__(self, deadline: float, now: Callable[[], float]) -> None:
        self.now = now
        self.deadline = deadline
        """The deadline, according to the node's clock. It is reset to `inf` when the handler
        returns, so that it no longer applies to any background tasks that the handler spawned.
        """
        self.inherited_flags = 0
        """The flags of the handler's call that its own calls get too (`INHERITED`)."""
        self.waits_until = -inf
        """Until when the handler waits if its work is shed (`writes/backpressure.py`).

        Only tasks and event handlers do, and only until they return. This differs from `deadline`
        for a `def` task, whose calls must keep working after its timeout.
        """

    def is_running(self) -> bool:
        """Return False once the handler has ended, which tasks that it has spawned may outlive."""
        return self.wait_left() > 0.0

    def wait_left(self) -> float:
        """Return the seconds until `waits_until`."""
        return self.waits_until - self.now()

    def time_left(self) -> float:
        """Return the seconds until the deadline, which are negative once it has passed.

        Never compare `deadline` with your own clock instead. The handler may be using a second
        node, whose clock differs by hours.
        """
        return self.deadline - self.now()


current_deadline: ContextVar[HandlerDeadline | None] = ContextVar("current_deadline", default=None)
"""The running handler's deadline, set by `call_context`."""


class Handle:
    """An object whose methods run in the node's thread, unless they are marked `any_thread`."""

    __slots__ = ()

    _needs_proxy = True
    """False for an object that belongs to the application's event loop instead of the node's."""

    _proxies: dict[Any, Any] | None = None
    """The proxy for each front end, if the handle is `reusable`."""

    def _before_entering(self) -> None:
        """Called in the application's thread, as it begins a `with` block of this handle.

        Threads: any.
        """

    def __repr__(self) -> str:
        name = getattr(self, "name", None)
        return f"<{type(self).__name__} {name}>" if name else f"<{type(self).__name__}>"


def reusable[H: Handle](handle: H) -> H:
    """Make a handle keep its proxies, because a method is going to return it again and again."""
    handle._proxies = {}
    return handle


def any_thread[F: Callable[..., Any]](method: F) -> F:
    """Mark a handle's method as thread-safe, so that proxies call it directly."""
    setattr(method, ANY_THREAD_MARKER, True)
    return method


def is_thread_safe(method: Callable[..., Any]) -> bool:
    """Return whether a method was marked with `any_thread`."""
    return hasattr(method, ANY_THREAD_MARKER)


def awaited[F: Callable[..., Any]](method: F) -> F:
    """Mark a handle's `def` method whose result is awaited, like that of an `async def` method."""
    setattr(method, AWAITED_MARKER, True)
    return method


def is_awaited(method: Callable[..., Any]) -> bool:
    """Return whether a method is `async def`, or was marked with `awaited`."""
    return iscoroutinefunction(method) or hasattr(method, AWAITED_MARKER)


Executor = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Runs a function in the application's thread on behalf of one of the node's tasks."""

_in_caller: set[int] = set()
"""The code object IDs of `in_caller` functions, since coroutines expose only their code."""


current_front_end: ContextVar[Any] = ContextVar("current_front_end", default=None)
"""The front end of the proxy whose method is running, or None in the node's thread."""

_blocks_thread: ContextVar[bool] = ContextVar("blocks_thread", default=False)


def in_caller[F: Callable[..., Any]](function: F) -> F:
    """Mark a coroutine function that runs in the caller's thread.

    It may only await `in_node`, `checkpoint` and `DataPaths.run`.
    """
    _in_caller.add(id(function.__code__))
    return function


def is_in_caller(function: Callable[..., Any]) -> bool:
    """Return whether a function was marked with `in_caller`."""
    return id(function.__code__) in _in_caller


def runs_in_caller(call: Coroutine[Any, Any, Any]) -> bool:
    """Return whether a coroutine belongs to a function marked with `in_caller`."""
    return id(getattr(call, "cr_code", None)) in _in_caller


def context_for_node(*, blocks_thread: bool = False) -> Context:
    """Return a copy of the caller's context variables for use in the node's thread.

    Args:
        blocks_thread: Whether the caller's thread waits for the code that runs in that context.
    """
    context = copy_context()
    context.run(current_front_end.set, None)
    context.run(_blocks_thread.set, blocks_thread)
    return context


def is_for_thread() -> bool:
    """Return whether this operation comes from the blocking API, wherever it is now running."""
    front_end = current_front_end.get()
    return _blocks_thread.get() if front_end is None else bool(front_end.is_blocking)


def in_node[R](call: Coroutine[Any, Any, R]) -> Awaitable[R]:
    """Run a coroutine in the node's thread, from a coroutine marked with `in_caller`.

    If `call` is marked with `in_caller` too, it stays in the calling thread.
    """
    front_end = current_front_end.get()
    if front_end is None:  # This is the node's thread already.
        return call
    # This repeats `runs_in_caller`, because nearly every operation passes through here.
    if id(call.cr_code) in _in_caller:  # type: ignore[attr-defined]
        return call
    return front_end.submit(call)  # type: ignore[no-any-return]


def checkpoint() -> Awaitable[None]:
    """Let other tasks run and notice a cancellation, in an operation that needs no I/O."""
    front_end = current_front_end.get()
    if front_end is None:
        return trio.lowlevel.checkpoint()  # noqa: ASYNC105 - the caller awaits it
    return front_end.checkpoint()  # type: ignore[no-any-return]


def in_node_now(function: Callable[[], object]) -> None:
    """Run a short function in the node's thread, and block until it has returned."""
    if (front_end := current_front_end.get()) is None:
        function()
    else:
        front_end.run_now(function)


async def run_inline[R](function: Callable[[], R]) -> R:
    """Call `function` directly. This is the executor for trio applications."""
    return function()


def caller_executor() -> Executor:
    """Return the executor for the calling application's callbacks."""
    front_end = current_front_end.get()
    return run_inline if front_end is None else front_end.run_function
