"""Talks to the application server, such as gunicorn or uvicorn, of which this process is a worker.

Neither server has an interface for applications, so we inspect the object that handles SIGTERM, and
send the signals that the servers document for operators.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from traceback import walk_stack
from typing import Any

from microos._base import platform


def has_reached_request_limit() -> bool:
    """Return whether the server is recycling this worker, and will therefore start another."""
    server = _signal_receiver()
    with suppress(AttributeError, TypeError):  # gunicorn
        return bool(server.nr >= server.max_requests)
    with suppress(AttributeError, TypeError):  # uvicorn, whose limit may be None
        return bool(server.server_state.total_requests >= server.config.limit_max_requests)
    return False


def is_uvicorn() -> bool:
    """Return whether uvicorn serves this process's requests, on its own or under gunicorn."""
    return hasattr(_signal_receiver(), "server_state")


def has_stopped_listening() -> bool:
    """Return whether uvicorn is shutting down, and only waits for the responses in progress."""
    listeners = getattr(_signal_receiver(), "servers", ())
    return bool(listeners) and not any(listener.is_serving() for listener in listeners)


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
    # A newer worker would be our replacement, which is then running already.
    workers = platform.child_processes(worker.ppid)
    newest = max(workers, key=lambda each: (each.started_at, each.pid), default=None)
    return newest is not None and newest.pid == os.getpid()


_postponed: ContextVar[list[Callable[[], object]] | None] = ContextVar("postponed", default=None)


@contextmanager
def postponing_worker_calls(calls: list[Callable[[], object]]) -> Iterator[None]:
    """Make `call_in_worker` add to `calls`, for a server that loads its application early."""
    token = _postponed.set(calls)
    try:
        yield
    finally:
        _postponed.reset(token)


def call_in_worker(function: Callable[[], object]) -> None:
    """Call a function now or, if this server has yet to fork its workers, in each of them."""
    if (postponed := _postponed.get()) is not None:
        postponed.append(function)
    elif _is_uwsgi_master():
        import_module("uwsgidecorators").postfork(function)
    elif _is_gunicorn_master():
        os.register_at_fork(after_in_child=partial(_call_when_loaded, function))
    else:
        function()


def _is_uwsgi_master() -> bool:
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi is not None and hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0


def _is_gunicorn_master() -> bool:
    # A worker inherits the arbiter's stack, but there it ends in `spawn_worker`.
    return _local_of_arbiter("self") is not None and _local_of_arbiter("worker") is None


def _call_when_loaded(function: Callable[[], object]) -> None:
    # The new worker still has to drop its privileges, so this is too early to create files.
    worker = _local_of_arbiter("worker")
    if worker is None or worker.booted:
        return  # This is some other fork, for example by the application.
    load = worker.load_wsgi

    def load_and_call() -> None:
        load()
        function()

    worker.load_wsgi = load_and_call


def _local_of_arbiter(name: str) -> Any:
    """Return a local variable of gunicorn's main process, if that has called us or forked us."""
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_globals.get("__name__") == "gunicorn.arbiter" and name in frame.f_locals:
            return frame.f_locals[name]
    return None


def call_when_worker_exits(function: Callable[[], object]) -> None:
    """If gunicorn is booting this worker, call a function after the `worker_exit` hook.

    Stopping a node takes threads, which Python 3.12.0 to 3.12.2 refuse to start once the
    interpreter is exiting. This hook runs before that.
    """
    worker = _local_of_arbiter("worker")
    if worker is None:
        return
    configured_hook = worker.cfg.worker_exit

    def worker_exit(arbiter: object, exiting: object) -> None:
        try:
            configured_hook(arbiter, exiting)
        finally:
            function()

    worker.cfg.set("worker_exit", worker_exit)


def _call_when_uvicorn_stops(function: Callable[[], object]) -> None:
    """If uvicorn is loaded, call a function in a thread once its server has shut down."""
    uvicorn = sys.modules.get("uvicorn.server")
    if uvicorn is None:
        return
    shut_down = uvicorn.Server.shutdown

    async def shut_down_and_call(*arguments: Any, **options: Any) -> None:
        await shut_down(*arguments, **options)
        await sys.modules["asyncio"].to_thread(function)

    # We change the class, because uvicorn may load the application before it has a server.
    uvicorn.Server.shutdown = shut_down_and_call


def call_before_termination(function: Callable[[], object]) -> None:
    """Call a function once this server has stopped, before the interpreter begins to exit.

    With other servers than gunicorn and uvicorn, this only keeps SIGTERM from skipping the exit
    hooks, so the caller must register the function there as well.
    """
    call_when_worker_exits(function)
    _call_when_uvicorn_stops(function)
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        with suppress(ValueError):  # Only the main thread can set a handler.
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))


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
    """Run the other exit hooks, which `os._exit` would skip, and exit with status 1."""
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
