"""What surrounds a `def` task in its own thread, such as Flask's application context.

A child process needs an application object of its own for that. It gets one by repeating whatever
created the worker's: importing a module, or calling a factory.
"""

from __future__ import annotations

import inspect
import pickle
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from traceback import walk_stack
from types import FrameType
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


def origin_of_app(app: object) -> AppOrigin | None:
    """Tell from the stack how an application is being created, if that can be repeated.

    A module that is being imported comes first, and so does a script that holds the application.
    Otherwise it is the outermost factory: a function that holds it, but not as a parameter.
    """
    origin = None
    for frame, _ in walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        arguments = inspect.getargvalues(frame)
        app_variables = {name for name, value in list(arguments.locals.items()) if value is app}
        if frame.f_code.co_name != "<module>":
            if app_variables and app_variables.isdisjoint(arguments.args):
                origin = _factory_call(frame) or origin
        elif module != "__main__" and frame.f_globals.get("__spec__") is not None:
            return AppOrigin(module)
        else:  # This is either the server's program, or the application's script.
            return AppOrigin(module) if app_variables and module == "__main__" else origin
    return origin


def _factory_call(frame: FrameType) -> AppOrigin | None:
    """Describe a frame's call so that a child process can repeat it, or return None."""
    name = frame.f_code.co_name
    function = frame.f_globals.get(name)
    if not inspect.isfunction(function) or function.__code__ is not frame.f_code:
        return None  # A child couldn't import it by name, as with a method or a nested function.
    with suppress(Exception):  # Objects can raise anything while they are pickled.
        return AppOrigin(function.__module__, name, pickle.dumps(_arguments_of(frame, function)))
    return None


def _arguments_of(frame: FrameType, function: Callable[..., Any]) -> tuple[object, object]:
    """Return the positional and keyword arguments of a frame's call."""
    # A factory may have changed its parameters by now, as in `options.pop("database")`, and a child
    # would then get another configuration. gunicorn and `flask run` still have the originals.
    caller = frame.f_back
    if caller is not None and caller.f_globals.get("__name__") in ("gunicorn.util", "flask.cli"):
        with suppress(KeyError):
            return caller.f_locals["args"], caller.f_locals["kwargs"]
    signature = inspect.signature(function)
    bound = signature.bind_partial()
    bound.arguments.update({each: frame.f_locals[each] for each in signature.parameters})
    return bound.args, bound.kwargs
