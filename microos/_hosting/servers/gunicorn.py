"""What happens under gunicorn, and every use of its internals.

    master ─┬─ worker ─┐      clients, which serve requests and calls
            └─ worker ─┼───── task runner     runs their `def` tasks
                     agent    the member, with the data and the vote

1. The master forks each worker. With `--preload`, it has imported the application first, but it
   never opens a node: `call_in_each_worker` puts that off until a worker has loaded.
2. A worker opens its node in its ASGI lifespan, once it has loaded (`call_after_worker_init`), or
   on first use. `server_of_worker` tells `_hosting/open.py` that this process may be replaced.
3. The node therefore becomes a client, and the first worker to miss the agent or the task runner
   starts it (`_hosting/companions/`). Recycling or killing a worker affects neither.
4. On SIGHUP, the new workers have another `generation`, so they start a task runner with the new
   code. The old one finishes the tasks that it has. SIGUSR2 does the same with a new master.
5. A worker closes its node with its lifespan, or after the `worker_exit` hook. If the only worker
   takes long, `replacement_running` has the master start the next one meanwhile.
6. The last worker asks whether the whole server is stopping, which the master shows by closing its
   listeners. If so, it waits for the companions to exit (`_hosting/workers/lifetime.py`).

If a node fails, it is reopened or its worker is replaced (`_hosting/supervision.py`). A worker of
uvicorn's class also does what `uvicorn.py` describes.

gunicorn has hooks, but only its configuration file can set them, unless we first find its `Worker`
on the stack. Beyond that, we send the signals that it documents for operators.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Any

from microos._base.process import platform
from microos._base.python.internals import REMEDY
from microos._hosting.servers import uvicorn
from microos._hosting.servers.app_server import AppServer
from microos._hosting.servers.inspection import (
    function_of,
    is_not_replacing_workers,
    own_stack,
    signal_receiver,
    socket_of_request_task,
)

NAME = "gunicorn"

SPAWN = ("gunicorn.arbiter", "spawn_worker")
"""The function that forks a worker, and therefore stays on that worker's stack."""

BOOT = ("gunicorn.workers.base", "init_process")
"""The method that runs a worker. Custom workers extend it, so its name is unlikely to change."""

FACTORY_CALLER = "gunicorn.util"
"""The module that calls an application's factory, with the variables `args` and `kwargs`."""

WORKER_ATTRIBUTES = ("ppid", "sockets", "nr", "max_requests")
"""The undocumented attributes that we expect of a `Worker`."""

# Recognizing gunicorn


def is_loaded() -> bool:
    return NAME in sys.modules


def has_loaded_master() -> bool:
    """Return whether this process may be gunicorn's master, or have been forked from it."""
    return "gunicorn.arbiter" in sys.modules


def is_master() -> bool:
    # A worker inherits the arbiter's stack, but there it ends in `spawn_worker`.
    stack = own_stack()
    is_in_arbiter = any(frame.f_globals.get("__name__") == "gunicorn.arbiter" for frame in stack)
    return _worker_on(stack) is None and is_in_arbiter


def runs_worker(frame: FrameType) -> bool:
    return function_of(frame) in (SPAWN, BOOT)


def _worker_on(stack: list[FrameType]) -> Any:
    """Return the `Worker` that gunicorn has forked on this stack, or None if it has forked none.

    Raises:
        RuntimeError: If gunicorn has moved that object. A worker would otherwise take itself for
            the main process, and wait forever for a fork before it opens its node.
    """
    for frame in stack:
        if function_of(frame) == SPAWN and "worker" in frame.f_locals:
            return frame.f_locals["worker"]
    if any(map(runs_worker, stack)):
        raise RuntimeError(
            "in this version of gunicorn, `Arbiter.spawn_worker` or its variable `worker` is "
            f"missing, so microos cannot start and stop with the worker; {REMEDY}"
        )
    return None


def server_of_worker(stack: list[FrameType]) -> AppServer | None:
    """Return a worker's server, with a test of whether all of it is stopping or only the worker."""
    worker = _worker_on(stack)
    if worker.pid != os.getpid():
        return None  # This is a fork of the worker, which has inherited its stack.
    listeners: set[str] = set()
    with suppress(OSError, AttributeError):  # A worker that is exiting has closed them.
        listeners = {platform.socket_name(each.fileno()) for each in worker.sockets}
    # gunicorn closes its listeners before it tells the workers to stop, unless each has its own.
    shares_listeners = bool(listeners) and not worker.cfg.reuse_port

    timed_out = threading.Event()
    configured_hook = worker.cfg.worker_abort

    def worker_abort(aborted: object) -> None:
        timed_out.set()
        configured_hook(aborted)

    worker.cfg.set("worker_abort", worker_abort)

    def is_stopping(registered: Collection[int]) -> bool:
        if timed_out.is_set():
            return False  # gunicorn replaces a worker that it has aborted for hanging.
        master_files = platform.open_files(worker.ppid) if shares_listeners else None
        if master_files is None:  # The listeners can't tell us, so guess.
            if _has_reached_request_limit():
                return False
            return is_not_replacing_workers(worker.ppid, registered)
        return not listeners & master_files

    former_pid = int(os.environ.get("GUNICORN_PID", 0)) or None  # Set until that master has exited.
    return AppServer(worker.ppid, is_stopping, _generation(worker.cfg), former_pid)


def _generation(config: Any) -> int | None:
    if config.reload:
        return None  # With `--reload`, a worker simply exits when a file changes.
    # A reload creates a new object for each setting, and a fork preserves their addresses. A single
    # address wouldn't do, because the reload after next is likely to use it again.
    return hash(tuple(map(id, config.settings.values())))


# Hooks


def call_in_each_worker(function: Callable[[], object]) -> None:
    """From the master, have each worker call a function once it has loaded the application."""
    os.register_at_fork(after_in_child=partial(_call_when_loaded, function))


def _call_when_loaded(function: Callable[[], object]) -> None:
    # The new worker still has to drop its privileges, so this is too early to create files.
    worker = _worker_on(own_stack())
    if worker is None or worker.booted:
        return  # This is some other fork, for example by the application.
    load = worker.load_wsgi

    def load_and_call() -> None:
        load()
        function()

    worker.load_wsgi = load_and_call


def call_after_worker_init(function: Callable[[], object]) -> bool:
    """Call a function after the `post_worker_init` hook, or return False outside of a worker."""
    worker = _worker_on(own_stack())
    if worker is None:
        return False
    configured_hook = worker.cfg.post_worker_init

    def post_worker_init(loaded: object) -> None:
        configured_hook(loaded)
        function()

    worker.cfg.set("post_worker_init", post_worker_init)
    return True


def call_when_worker_exits(function: Callable[[], object]) -> None:
    """If gunicorn is booting this worker, call a function after the `worker_exit` hook.

    Unlike an exit hook, this frees the port first, and the application's thread pools still work.
    """
    worker = _worker_on(own_stack())
    if worker is None:
        return
    configured_hook = worker.cfg.worker_exit

    def worker_exit(arbiter: object, exiting: object) -> None:
        try:
            configured_hook(arbiter, exiting)
        finally:
            # The node may now wait for tasks. A sync worker would hold the port meanwhile, so that
            # visitors would hang, and the next server couldn't start.
            for listener in worker.sockets:
                listener.close()
            function()

    worker.cfg.set("worker_exit", worker_exit)


# Requests


def wsgi_socket(environ: Mapping[str, Any]) -> Any:
    """Return a request's socket if gunicorn is serving it."""
    return environ.get("gunicorn.socket")


def asgi_socket(frame: FrameType, scope: Mapping[str, Any]) -> Any:
    """Return a request's socket if gunicorn has started the task with this outermost frame."""
    return socket_of_request_task(frame, scope, "gunicorn.asgi.protocol")


# Replacing a worker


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
    worker = _own_worker()
    # With more workers, a reload in the meantime would leave the server one short.
    if worker is None or worker.cfg.workers != 1:
        return False
    is_told_to_stop = not worker.alive or uvicorn.is_told_to_stop()
    if not (is_told_to_stop or _has_reached_request_limit()):
        return False
    # A newer worker would be our replacement, which is then running already.
    workers = platform.child_processes(worker.ppid)
    newest = max(workers, key=lambda each: (each.started_at, each.pid), default=None)
    return newest is not None and newest.pid == os.getpid()


def _has_reached_request_limit() -> bool:
    """Return whether the master is recycling this worker, and will therefore start another."""
    worker = _signal_receiver()
    with suppress(AttributeError, TypeError):
        return bool(worker.nr >= worker.max_requests)
    return uvicorn.has_reached_request_limit()


def _own_worker() -> Any:
    """Return gunicorn's `Worker` for this process, or None."""
    worker = uvicorn.supervising_worker() or _signal_receiver()
    return worker if getattr(worker, "ppid", None) == os.getppid() else None


def _signal_receiver() -> Any:
    """Return gunicorn's `Worker`, or whatever else handles SIGTERM."""
    return signal_receiver(NAME, "Worker", WORKER_ATTRIBUTES)
