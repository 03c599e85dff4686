"""Finds out which server, if any, runs this process."""

import os
import sys
import threading
from functools import partial
from types import FrameType

from microos._hosting.servers import gunicorn, uvicorn, uwsgi
from microos._hosting.servers.app_server import AppServer
from microos._hosting.servers.inspection import (
    function_of,
    is_not_replacing_workers,
    stack_of,
)

SERVERS = ("daphne", "granian", gunicorn.NAME, "hypercorn", uvicorn.NAME, "waitress")
"""The web servers that are written in Python."""

OTHER_SERVER_LOOPS = (
    ("aiohttp.web", "run_app"),
    uvicorn.SERVER_LOOP,
    ("werkzeug.serving", "serve_forever"),
)
"""The modules and functions that serve a web application without managing its process."""

_servers: dict[int, AppServer] = {}
"""This process's server by our own PID, because a process that a view forks has none."""


def declare_server(server: AppServer) -> None:
    """Make this process a worker of a server that `current_server` wouldn't recognize."""
    _servers[os.getpid()] = server


def current_server() -> AppServer | None:
    """Return the web server that runs this process, if any. This works in every thread."""
    if os.getpid() not in _servers and (server := _detect_server()) is not None:
        declare_server(server)
    return _servers.get(os.getpid())


def current_web_server() -> AppServer | None:
    """Like `current_server`, but with development servers, and without those that serve no site."""
    server = current_server()
    if server is None:
        return AppServer(os.getpid()) if is_serving_web() else None
    return server if server.is_web else None


def is_serving_web() -> bool:
    """Return whether any web server is running in this process, even a development server."""
    if os.getpid() in _servers or uvicorn.is_serving() or _detect_server() is not None:
        return True
    return any(
        function_of(frame) in OTHER_SERVER_LOOPS
        for thread in threading.enumerate()
        for frame in stack_of(thread)
    )


def _detect_server() -> AppServer | None:
    """Return the server whose code is on the main thread's stack, or else uWSGI, or None."""
    # An imported server is no evidence, because management commands import daphne too. We walk
    # outward: a worker's stack leads to the code that started it, `multiprocessing` or gunicorn.
    server_name = ""
    stack = stack_of(threading.main_thread())
    for frame in stack:
        module = str(frame.f_globals.get("__name__"))
        if module == "multiprocessing.process":
            return _server_of_child(server_name, stack)  # Any further frames are the parent's.
        if gunicorn.runs_worker(frame):
            return gunicorn.server_of_worker(stack)
        if module.partition(".")[0] in SERVERS:
            server_name = module.partition(".")[0]
    if server_name:
        return AppServer(os.getpid())  # This is the server's main process.
    return uwsgi.server()


def _server_of_child(name: str, stack: list[FrameType]) -> AppServer | None:
    """Return the server `name`, if any, which has started this process with `multiprocessing`."""
    if not name:
        return None
    pid = sys.modules["multiprocessing"].parent_process().pid
    if name == uvicorn.NAME:
        free_port = partial(uvicorn.free_port, pid, uvicorn.keep_listeners(stack))
        is_stopping, count = partial(uvicorn.is_stopping, pid), uvicorn.worker_count(stack)
        return AppServer(pid, is_stopping, worker_count=count, free_port=free_port)
    return AppServer(pid, partial(is_not_replacing_workers, pid))
