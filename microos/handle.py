"""Marks the objects of a node that programs use, so that other threads can use them as well.

A node runs in one thread. Its *handles* (`Node`, `Config`, `Bucket`, `Lease`, …) belong to this
thread. A program in another thread uses proxies of them (`portal/proxy.py`), which run each method
in the node's thread. Methods marked with `any_thread` run in the caller's thread instead.

A parameter named `change` is a function of the program, so it runs in the program's thread.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Generic, TypeVar

F = TypeVar("F", bound=Callable[..., Any])
R = TypeVar("R")
T = TypeVar("T")

MARK = "__any_thread__"


HANDLES = {
    "_node.py": ("Node",),
    "discovery/discovery.py": ("Discovery", "Changes"),
    "router/router.py": ("Router",),
    "auth/auth.py": ("Auth",),
    "config/config.py": ("Config", "Value"),
    "kv/kv.py": ("Kv",),
    "kv/bucket.py": ("Bucket",),
    "kv/iterators.py": ("Scan", "KeyWatch"),
    "db/databases.py": ("Databases",),
    "db/table.py": ("Table",),
    "sync/lock.py": ("Sync", "Lock", "Lease"),
    "node/watch.py": ("Watch",),
    "event/events.py": ("Events", "Topic", "EventReader"),
    "event/messages.py": ("MessageReader",),
    "observe/routes.py": ("Routes",),
    "observe/history.py": ("History",),
    "observe/logs.py": ("Logs",),
    "observe/metrics.py": ("Metrics",),
    "observe/traces.py": ("Traces",),
    "observe/monitor.py": ("Monitor",),
    "service/stream.py": ("Stream",),
}
"""The classes that programs use, by their module."""

call_depth: ContextVar[int] = ContextVar("call_depth", default=0)
"""Number of handlers that wait for the current code. Each depth has its own budgets, so that nested
calls never wait for capacity that their own callers hold (`rpc/lanes.py`)."""


class Handle:
    """An object whose methods run in the node's thread, unless they are marked `any_thread`."""

    __slots__ = ()


def any_thread(method: F) -> F:
    """Mark a method of a handle that is safe in every thread while the node runs."""
    setattr(method, MARK, True)
    return method


def is_for_any_thread(method: Callable[..., Any]) -> bool:
    """Return whether a method was marked with `any_thread`."""
    return hasattr(method, MARK)


class ProgramFunction(Generic[T]):
    """A function that a program in another thread has passed to a method.

    Args:
        run: Runs a function of that program in one of its threads; called in the node's thread.
    """

    def __init__(
        self, function: Callable[[T], T], run: Callable[[Callable[[], Any]], Awaitable[Any]]
    ) -> None:
        self._function = function
        self.run = run

    def __call__(self, value: T) -> T:
        return self._function(value)


async def run_here(function: Callable[[], R]) -> R:
    """Run a function in the thread of the node."""
    return function()


def runner_of(function: Callable[..., Any]) -> Callable[[Callable[[], Any]], Awaitable[Any]]:
    """Return what runs a function of the program in the right thread."""
    return function.run if isinstance(function, ProgramFunction) else run_here
