"""Ways to learn about a server that has no interface for applications.

We look at the stack, at the object that handles SIGTERM, and at the server's other children. What
to look for there is in each server's own module, except for the variables of an ASGI request's
task, which have the same names under gunicorn and uvicorn.

Threads: any.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Collection, Mapping
from traceback import walk_stack
from types import FrameType
from typing import Any

from microos._base.process import platform
from microos._base.python.internals import read_internal, warn_of_change

EXIT_DELAY = 2.0
"""Seconds within which a worker usually exits once its node has closed."""

REPLACEMENT_DELAY = 0.7
"""Seconds within which a server that isn't stopping replaces a worker that has exited."""


def stack_of(thread: threading.Thread) -> list[FrameType]:
    """Return a thread's frames, innermost first."""
    innermost = sys._current_frames().get(thread.ident or 0)
    return [] if innermost is None else [frame for frame, _ in walk_stack(innermost)]


def own_stack() -> list[FrameType]:
    return [frame for frame, _ in walk_stack(sys._getframe())]


def function_of(frame: FrameType) -> tuple[str, str]:
    """Return the module and the name of a frame's function."""
    return str(frame.f_globals.get("__name__")), frame.f_code.co_name


def signal_receiver(project: str, class_name: str, attributes: Collection[str]) -> Any:
    """Return the object that handles SIGTERM, if any, whichever server it belongs to.

    If it is a `class_name` of `project`, warn about each of the `attributes` that it lacks.
    """
    receiver = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    # Our callers tell servers apart by their attributes, so they wouldn't notice a renamed one.
    for base in type(receiver).__mro__:
        if (base.__module__.partition(".")[0], base.__name__) != (project, class_name):
            continue
        for name in attributes:
            if not hasattr(receiver, name):
                warn_of_change(project, f"`{name}` is missing", "a shutdown may not be graceful")
    return receiver


def socket_of_request_task(frame: FrameType, scope: Mapping[str, Any], module: str) -> Any:
    """Return the socket of an ASGI request, or None unless its task is running `module`'s code.

    Args:
        frame: The task's outermost frame, a method of an object that has the transport.
    """
    if not frame.f_globals.get("__name__", "").startswith(module):
        return None
    variables = frame.f_locals
    owner = variables.get("self")
    served = variables.get("scope") or getattr(owner, "scope", scope)
    if served.get("server") is not scope.get("server"):
        return None  # A handler is calling an application in its own process, which had no wait.
    project = module.partition(".")[0]
    effect = "requests that have waited in the listen queue aren't shed"
    transport = read_internal(owner, "transport", None, project=project, effect=effect)
    return None if transport is None else transport.get_extra_info("socket")


def is_not_replacing_workers(pid: int, registered: Collection[int]) -> bool:
    """Guess that a server is stopping if it starts no worker besides the `registered` PIDs.

    A wrong yes has the effect of a graceful restart.
    """
    # The server replaces the other workers only once they have exited.
    deadline = time.monotonic() + EXIT_DELAY
    while _has_exiting_worker(pid, registered) and time.monotonic() < deadline:
        time.sleep(0.05)
    time.sleep(REPLACEMENT_DELAY)
    return not _has_newer_worker(pid, registered)


def _has_exiting_worker(pid: int, registered: Collection[int]) -> bool:
    children = platform.child_processes(pid)
    return any(each.pid in registered and not each.is_zombie for each in children)


def _has_newer_worker(pid: int, registered: Collection[int]) -> bool:
    """Return whether the server has started a worker after this one that has yet to open a node."""
    own = platform.process_info(os.getpid())
    return own is not None and any(
        each.started_at > own.started_at and not each.is_zombie and each.pid not in registered
        for each in platform.child_processes(pid)
    )
