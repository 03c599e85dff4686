"""Finds out how a server has created its application, so that a task's child can do the same."""

import inspect
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from traceback import walk_stack
from types import FrameType
from typing import Any

from microos._base.python.signatures import signature_of
from microos._hosting.servers import gunicorn
from microos.task._functions.context import AppOrigin

FACTORY_CALLERS = (gunicorn.FACTORY_CALLER, "flask.cli")
"""The modules that call an application's factory, with the variables `args` and `kwargs`."""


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
    if caller is not None and caller.f_globals.get("__name__") in FACTORY_CALLERS:
        with suppress(KeyError):
            return caller.f_locals["args"], caller.f_locals["kwargs"]
    signature = signature_of(function)
    bound = signature.bind_partial()
    bound.arguments.update({each: frame.f_locals[each] for each in signature.parameters})
    return bound.args, bound.kwargs
