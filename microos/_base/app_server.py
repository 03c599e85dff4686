"""Talks to the application server, such as gunicorn or uvicorn, of which this process is a worker.

Neither server has an interface for applications, so we inspect the object that handles SIGTERM, and
send the signals that the servers document for operators.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from microos._base import platform


def has_reached_request_limit() -> bool:
    """Return whether the server is recycling this worker, and will therefore start another."""
    server = _signal_receiver()
    with suppress(AttributeError, TypeError):
        return bool(server.nr >= server.max_requests)
    with suppress(AttributeError, TypeError):
        return bool(server.server_state.total_requests >= server.config.limit_max_requests)
    return False


@contextmanager
def replacement_running() -> Iterator[None]:
    """If this is gunicorn's only worker and it is exiting, have the next one start right away.

    gunicorn would otherwise wait until this process is gone. The block raises the number of workers
    by one. Lowering it again stops the oldest worker, which is this one or an earlier one.
    """
    server_pid = os.getppid()
    if not _is_last_worker_exiting():
        yield
        return
    os.kill(server_pid, signal.SIGTTIN)
    try:
        yield
    finally:
        if os.getppid() == server_pid:
            os.kill(server_pid, signal.SIGTTOU)


def _is_last_worker_exiting() -> bool:
    worker = _gunicorn_worker()
    # With more workers, a reload in the meantime would leave the server one short.
    if worker is None or worker.cfg.workers != 1:
        return False
    is_told_to_stop = not worker.alive or getattr(_signal_receiver(), "should_exit", False)
    if not (is_told_to_stop or has_reached_request_limit()):
        return False
    workers = platform.child_processes(worker.ppid)
    newest = max(workers, key=lambda each: (each.started_at, each.pid), default=None)
    return newest is not None and newest.pid == os.getpid()


def stop_server() -> bool:
    """Shut down the server with all of its workers, or return False if there is no server."""
    if _gunicorn_worker() is not None or _is_uvicorn_worker():
        os.kill(os.getppid(), signal.SIGTERM)
        return True
    return _stop_this_process()


def fail_worker() -> bool:
    """Shut down this worker so that it is replaced, or return False if there is no server."""
    server = _signal_receiver()
    if not hasattr(server, "should_exit"):
        return _stop_this_process()
    # After SIGTERM, uvicorn exits with that signal, which systemd doesn't count as a failure.
    atexit.register(_exit_with_failure)
    server.should_exit = True
    return True


def _exit_with_failure() -> None:
    try:
        atexit.unregister(_exit_with_failure)
        atexit._run_exitfuncs()
        sys.stdout.flush()
    finally:
        os._exit(1)


def _stop_this_process() -> bool:
    # Without a handler, the signal would kill a script or a test run on the spot.
    is_handled = callable(signal.getsignal(signal.SIGTERM))
    if is_handled:
        os.kill(os.getpid(), signal.SIGTERM)
    return is_handled


def _signal_receiver() -> Any:
    """Return gunicorn's `Worker`, uvicorn's `Server`, or whatever else handles SIGTERM."""
    return getattr(signal.getsignal(signal.SIGTERM), "__self__", None)


def _gunicorn_worker() -> Any:
    """Return gunicorn's `Worker` for this process, or None."""
    worker = _signal_receiver()
    with suppress(AttributeError):
        worker = worker.config.callback_notify.__self__  # It runs uvicorn.
    return worker if getattr(worker, "ppid", None) == os.getppid() else None


def _is_uvicorn_worker() -> bool:
    with suppress(AttributeError, KeyError):
        parent = sys.modules["multiprocessing"].parent_process()
        return bool(_signal_receiver().config.use_subprocess and parent.pid == os.getppid())
    return False
