"""What happens under uWSGI, and every use of its internals.

uWSGI is written in C and embeds Python, so it has no frames. It provides a module named `uwsgi`
instead, and `sys.executable` is its own binary (`_base/process/interpreter.py` finds Python).

1. The master imports the application and forks the workers, unless `lazy-apps` is set. It never
   opens a node: `call_in_each_worker` puts that off until after the fork.
2. Each worker's node is a client of the agent, as under gunicorn (`gunicorn.py`).
3. For a reload, the master executes itself again, or only replaces its workers, as in a chain
   reload. Either way, the new workers have another `generation`.
4. A worker closes its node in an exit hook. Only a stop ends it with SIGINT, which tells the last
   worker to wait for the companions (`_hosting/workers/lifetime.py`).
"""

import os
import signal
import socket
import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from importlib import import_module
from typing import Any

from microos._base.process import platform
from microos._hosting.servers.app_server import AppServer

STOP_SIGNAL = signal.SIGINT
"""Stops the master. SIGTERM would make it reload."""

RELOAD_TRIGGERS = ("touch-chain-reload", "touch-workers-reload", "master-fifo")
"""The options that name a file through which an operator can have only the workers replaced."""


def is_loaded() -> bool:
    return "uwsgi" in sys.modules


def is_master() -> bool:
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi is not None and hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0


def server() -> AppServer | None:
    """Return uWSGI if it runs this process."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "masterpid"):
        return None
    # Without a master, the first worker stands in.
    pid = uwsgi.masterpid() or uwsgi.workers()[0]["pid"] or os.getpid()
    is_lazy = "lazy-apps" in uwsgi.opt or "lazy" in uwsgi.opt
    return AppServer(pid, _is_stopping, _generation(uwsgi, is_lazy), reloads_singly=is_lazy)


def _generation(uwsgi: Any, is_lazy: bool) -> int:
    marks = [uwsgi.started_on]  # This changes when the master executes itself again.
    # A lazy worker loads the application itself, so replacing it is a reload too. uWSGI doesn't
    # tell it whether that was asked for or its predecessor was recycled, but the request has
    # modified a file. With the deprecated `lazy`, a mere signal can ask, so any replacement counts.
    for option in RELOAD_TRIGGERS if is_lazy else ():
        paths = uwsgi.opt.get(option, [])
        for path in paths if isinstance(paths, list) else [paths]:
            with suppress(OSError):  # It may only be created by the first request.
                marks.append(os.stat(path).st_mtime_ns)
    if "lazy" in uwsgi.opt:
        marks.append(uwsgi.workers()[uwsgi.worker_id() - 1]["respawn_count"])
    return hash(tuple(marks))


def _is_stopping(registered: Collection[int]) -> bool:
    # uWSGI ends all workers for a reload too, but only a stop does so with SIGINT. A worker exits
    # from within that signal's handler, during which the signal is blocked.
    return platform.is_blocked_in_main_thread(signal.SIGINT)


def call_in_each_worker(function: Callable[[], object]) -> None:
    """From the master, have each worker call a function once it has been forked."""
    try:
        decorators = import_module("uwsgidecorators")
    except Exception:  # It isn't installed everywhere, and refuses to load without `--master`.
        vars(sys.modules["uwsgi"]).setdefault("post_fork_hook", function)
    else:
        decorators.postfork(function)


def wsgi_socket(environ: Mapping[str, Any]) -> socket.socket | None:
    """Return a request's socket if uWSGI is serving it."""
    if "uwsgi.version" not in environ:
        return None
    return _BorrowedSocket(fileno=sys.modules["uwsgi"].connection_fd())


class _BorrowedSocket(socket.socket):
    def __del__(self) -> None:
        self.detach()  # The server closes it.
