"""Ends this worker or its whole server, with the signals that servers document for operators."""

import atexit
import os
import signal
import sys
from contextlib import suppress

from microos._base.python.internals import run_exit_hooks
from microos._hosting.servers import uvicorn, uwsgi
from microos._hosting.servers.detection import current_server


def stop_server() -> bool:
    """Shut down the server with all of its workers, or return False if there is no server."""
    server = current_server()
    if server is not None and server.has_workers:
        os.kill(server.pid, uwsgi.STOP_SIGNAL if uwsgi.is_loaded() else signal.SIGTERM)
        return True
    return _stop_this_process()


def fail_worker() -> bool:
    """Shut down this worker so that it is replaced, or return False if there is no server."""
    if not uvicorn.can_begin_shutdown():
        return _stop_this_process()
    # After SIGTERM, uvicorn exits with that signal, which systemd doesn't count as a failure.
    atexit.register(_exit_with_failure)
    uvicorn.begin_shutdown()
    return True


def _exit_with_failure() -> None:
    atexit.unregister(_exit_with_failure)
    _exit_at_once(1)


def limit_wait_for_threads(seconds: int) -> None:
    """While the interpreter is exiting, keep it from waiting longer than this for other threads."""
    # Some versions of Python start no thread at this point, so a timer wouldn't do.
    with suppress(ValueError):  # Only the main thread can set a handler.
        signal.signal(signal.SIGALRM, lambda *_: _exit_at_once(0))
        signal.alarm(seconds)
        atexit.register(signal.alarm, 0)  # This runs as soon as the threads have ended.


def _exit_at_once(status: int) -> None:
    """Run the exit hooks, which `os._exit` would skip, and exit without waiting for any thread."""
    try:
        run_exit_hooks()
        sys.stdout.flush()
    finally:
        os._exit(status)


def _stop_this_process() -> bool:
    # Without a handler, the signal would kill a script or a test run on the spot.
    is_handled = callable(signal.getsignal(signal.SIGTERM))
    if is_handled:
        os.kill(os.getpid(), signal.SIGTERM)
    return is_handled
