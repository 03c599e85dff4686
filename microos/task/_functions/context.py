"""What surrounds a `def` task in its own thread, such as Flask's application context.

A child process needs an application object of its own for that. It gets one by repeating whatever
created the worker's: importing a module, or calling a factory
(`_hosting/servers/app_origin.py`).
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary


class AppOrigin(NamedTuple):
    """How an application object was created."""

    module: str
    factory: str = ""
    """The name of a function in that module, unless importing it is enough."""
    arguments: bytes = b""
    """The factory's positional and keyword arguments, pickled."""


@dataclass(frozen=True)
class TaskContext:
    """A web framework's context for the tasks of some services."""

    services: Sequence[object]
    enter: Callable[[], AbstractContextManager[object]]
    origin: AppOrigin | None


task_contexts: WeakValueDictionary[str, TaskContext] = WeakValueDictionary()
"""By service name, for as long as the framework's extension exists."""

task_caller: ContextVar[Callable[[Callable[[], Any]], Awaitable[Any]] | None]
task_caller = ContextVar("caller", default=None)
"""Calls a task's function. A child process sets this to move the call to its main thread."""


def in_task_thread(
    function: Callable[..., Any], in_worker_thread: Callable[..., Awaitable[Any]]
) -> Callable[..., Awaitable[Any]]:
    """Wrap a `def` task to run in a child process's main thread, or else in a worker thread."""

    async def run(*arguments: Any) -> Any:
        in_main_thread = task_caller.get()  # Only a child process sets this.
        if in_main_thread is None:
            return await in_worker_thread(*arguments)
        return await in_main_thread(partial(function, *arguments))

    return run


def in_task_context(
    function: Callable[..., Any], find_context: Callable[[], TaskContext | None]
) -> Callable[..., Any]:
    """Wrap a `def` task, so that it runs in its framework's context."""

    def run(*arguments: Any) -> Any:
        # In a child process, this task occupies the main thread. If it opens a node, that node
        # must not inherit `task_caller`, or its tasks would wait for the same thread.
        task_caller.set(None)
        context = find_context()
        if context is None:
            return function(*arguments)
        with context.enter():
            return function(*arguments)

    return run
