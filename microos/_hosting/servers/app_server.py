"""Talks to the application server, such as gunicorn or uvicorn, of which this process is a worker.

No server has an interface for applications, so we inspect the stack and the object that handles
SIGTERM, and send the signals that the servers document for operators. gunicorn has hooks, but only
its configuration file can set them, unless we first find its `Worker` on the stack.
"""

from __future__ import annotations

import atexit
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from traceback import walk_stack
from types import FrameType
from typing import Any

from microos._base import platform
from microos._base.internals import REMEDY, read_internal, run_exit_hooks, warn_of_change

SERVERS = ("daphne", "granian", "gunicorn", "hypercorn", "uvicorn", "waitress")
"""The web servers that are written in Python."""

OTHER_SERVER_LOOPS = (
    ("aiohttp.web", "run_app"),
    ("uvicorn.server", "run"),
    ("werkzeug.serving", "serve_forever"),
)
"""The modules and functions that serve a web application without managing its process."""

GUNICORN_SPAWN = ("gunicorn.arbiter", "spawn_worker")
"""The function that forks a worker, and therefore stays on that worker's stack."""

GUNICORN_BOOT = ("gunicorn.workers.base", "init_process")
"""The method that runs a worker. Custom workers extend it, so its name is unlikely to change."""

RECEIVER_ATTRIBUTES = {
    ("gunicorn", "Worker"): ("ppid", "sockets", "nr", "max_requests"),
    ("uvicorn", "Server"): ("config", "should_exit", "server_state"),
}
"""The undocumented attributes that we expect of the object that handles SIGTERM."""

SERVER_SIGNALS = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP),
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGTTIN),
)
"""The signals that control servers, and that terminals and process managers send to all at once."""

EXIT_DELAY = 2.0
"""Seconds within which a worker usually exits once its node has closed."""

REPLACEMENT_DELAY = 0.7
"""Seconds within which a server that isn't stopping replaces a worker that has exited."""


@dataclass(frozen=True)
class AppServer:
    """The server that runs this process."""

    pid: int
    """Its main process, which may be this one."""
    is_stopping: Callable[[Collection[int]], bool] = lambda registered: True
    """Tells its last worker whether the whole server is stopping, which may block for a moment.

    Its argument has the PIDs that have had a node, and are therefore no new workers.
    """
    generation: int | None = None
    """Changes when the server reloads, but not when it recycles a worker. None if unknown."""
    is_web: bool = True
    """Whether it serves a site, which is down from the moment that it is told to stop."""
    reloads_itself: bool = False
    """Whether it is a dedicated worker, which executes its command again to reload."""
    template: socket.socket | None = None
    """Leads to the copy of such a worker that forks its runners (`_hosting/companions/dedicated.py`)."""
    obstacle: str = ""
    """Why it wasn't safe to fork that copy."""

    @property
    def has_workers(self) -> bool:
        return self.pid != os.getpid()

    @property
    def replaces_workers(self) -> bool:
        """Whether another worker may follow this one."""
        return self.has_workers or self.reloads_itself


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
    if os.getpid() in _servers or is_uvicorn() or _detect_server() is not None:
        return True
    return any(
        _function_of(frame) in OTHER_SERVER_LOOPS
        for thread in threading.enumerate()
        for frame in _stack_of(thread)
    )


def _detect_server() -> AppServer | None:
    """Return the server whose code is on the main thread's stack, or else uWSGI, or None."""
    # An imported server is no evidence, because management commands import daphne too. We walk
    # outward: a worker's stack leads to the code that started it, `multiprocessing` or gunicorn.
    server_name = ""
    stack = _stack_of(threading.main_thread())
    for frame in stack:
        module = str(frame.f_globals.get("__name__"))
        if module == "multiprocessing.process":
            return _server_of_child(server_name)  # Any further frames are the parent's.
        if _function_of(frame) in (GUNICORN_SPAWN, GUNICORN_BOOT):
            return _server_of_gunicorn_worker(_worker_on(stack))
        if module.partition(".")[0] in SERVERS:
            server_name = module.partition(".")[0]
    if server_name:
        return AppServer(os.getpid())  # This is the server's main process.
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is not None and hasattr(uwsgi, "masterpid"):
        # uWSGI is written in C, so it has no frames. Without a master, its first worker stands in.
        pid = uwsgi.masterpid() or uwsgi.workers()[0]["pid"] or os.getpid()
        return AppServer(pid, _is_uwsgi_stopping, _uwsgi_generation(uwsgi))
    return None


def _stack_of(thread: threading.Thread) -> list[FrameType]:
    """Return a thread's frames, innermost first."""
    while True:
        innermost = sys._current_frames().get(thread.ident or 0)
        # If that thread is running meanwhile, Python 3.11 can return junk for `f_back`.
        with suppress(AttributeError):
            return [] if innermost is None else [frame for frame, _ in walk_stack(innermost)]


def _own_stack() -> list[FrameType]:
    return [frame for frame, _ in walk_stack(sys._getframe())]


def _function_of(frame: FrameType) -> tuple[str, str]:
    """Return the module and the name of a frame's function."""
    return str(frame.f_globals.get("__name__")), frame.f_code.co_name


def _worker_on(stack: list[FrameType]) -> Any:
    """Return the `Worker` that gunicorn has forked on this stack, or None if it has forked none.

    Raises:
        RuntimeError: If gunicorn has moved that object. A worker would otherwise take itself for
            the main process, and wait forever for a fork before it opens its node.
    """
    for frame in stack:
        if _function_of(frame) == GUNICORN_SPAWN and "worker" in frame.f_locals:
            return frame.f_locals["worker"]
    if any(_function_of(frame) in (GUNICORN_SPAWN, GUNICORN_BOOT) for frame in stack):
        raise RuntimeError(
            "in this version of gunicorn, `Arbiter.spawn_worker` or its variable `worker` is "
            f"missing, so microos cannot start and stop with the worker; {REMEDY}"
        )
    return None


def _server_of_child(name: str) -> AppServer | None:
    """Return the server `name`, if any, which has started this process with `multiprocessing`."""
    if not name:
        return None
    pid = sys.modules["multiprocessing"].parent_process().pid
    if name == "uvicorn":
        return AppServer(pid, partial(_is_uvicorn_stopping, pid))
    return AppServer(pid, partial(_is_not_replacing_workers, pid))


def _server_of_gunicorn_worker(worker: Any) -> AppServer | None:
    """Return a worker's server, with a test of whether all of it is stopping or only the worker."""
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
            return _is_not_replacing_workers(worker.ppid, registered)
        return not listeners & master_files

    return AppServer(worker.ppid, is_stopping, _gunicorn_generation(worker.cfg))


def _gunicorn_generation(config: Any) -> int | None:
    if config.reload:
        return None  # With `--reload`, a worker simply exits when a file changes.
    # A reload creates a new object for each setting, and a fork preserves their addresses. A single
    # address wouldn't do, because the reload after next is likely to use it again.
    return hash(tuple(map(id, config.settings.values())))


def _uwsgi_generation(uwsgi: Any) -> int | None:
    if "lazy-apps" in uwsgi.opt or "lazy" in uwsgi.opt:
        return None  # Such workers can be reloaded one by one.
    return int(uwsgi.started_on)  # For a reload, the main process executes itself again.


def _is_uwsgi_stopping(registered: Collection[int]) -> bool:
    # uWSGI ends all workers for a reload too, but only a stop does so with SIGINT. A worker exits
    # from within that signal's handler, during which the signal is blocked.
    return platform.is_blocked_in_main_thread(signal.SIGINT)


def _is_uvicorn_stopping(pid: int, registered: Collection[int]) -> bool:
    """Return whether uvicorn as a whole is stopping, rather than replacing this worker."""
    with suppress(AttributeError):  # SIGTERM's handler may not belong to uvicorn's `Server`.
        server = _signal_receiver()
        if not server.should_exit:
            return False
        if server.config.should_reload:  # The reloader sends SIGTERM, so only Ctrl-C is a stop.
            effect = "Ctrl-C counts as a reload"
            seen = read_internal(server, "_captured_signals", (), project="uvicorn", effect=effect)
            return signal.SIGINT in seen
    return _is_not_replacing_workers(pid, registered)


def _is_not_replacing_workers(pid: int, registered: Collection[int]) -> bool:
    """Guess that a server is stopping if it starts no worker besides the `registered` PIDs.

    A wrong yes has the effect of a graceful restart.
    """
    if _has_reached_request_limit():
        return False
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


def _has_reached_request_limit() -> bool:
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
    if not (is_told_to_stop or _has_reached_request_limit()):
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
        _call_after_uwsgi_forks(function)
    elif _is_gunicorn_master():
        os.register_at_fork(after_in_child=partial(_call_when_loaded, function))
    else:
        function()


def call_when_worker_has_loaded(function: Callable[[], object]) -> None:
    """If gunicorn or uWSGI is importing the application, call a function in each worker afterward.

    Other servers offer no such moment, so the caller must also act on the first request.
    """
    worker = _worker_on(_own_stack())
    if worker is not None:
        configured_hook = worker.cfg.post_worker_init

        def post_worker_init(loaded: object) -> None:
            configured_hook(loaded)
            function()

        worker.cfg.set("post_worker_init", post_worker_init)
    elif _is_gunicorn_master() or _is_uwsgi_master():
        call_in_worker(function)


def _call_after_uwsgi_forks(function: Callable[[], object]) -> None:
    try:
        decorators = import_module("uwsgidecorators")
    except Exception:  # It isn't installed everywhere, and refuses to load without `--master`.
        vars(sys.modules["uwsgi"]).setdefault("post_fork_hook", function)
    else:
        decorators.postfork(function)


def _is_uwsgi_master() -> bool:
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi is not None and hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0


def _is_gunicorn_master() -> bool:
    # A worker inherits the arbiter's stack, but there it ends in `spawn_worker`.
    stack = _own_stack()
    is_in_arbiter = any(frame.f_globals.get("__name__") == "gunicorn.arbiter" for frame in stack)
    return _worker_on(stack) is None and is_in_arbiter


def _call_when_loaded(function: Callable[[], object]) -> None:
    # The new worker still has to drop its privileges, so this is too early to create files.
    worker = _worker_on(_own_stack())
    if worker is None or worker.booted:
        return  # This is some other fork, for example by the application.
    load = worker.load_wsgi

    def load_and_call() -> None:
        load()
        function()

    worker.load_wsgi = load_and_call


def call_when_worker_exits(function: Callable[[], object]) -> None:
    """If gunicorn is booting this worker, call a function after the `worker_exit` hook.

    Stopping a node takes threads, which Python 3.12.0 to 3.12.2 refuse to start once the
    interpreter is exiting. This hook runs before that.
    """
    worker = _worker_on(_own_stack())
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
    server = current_server()
    if server is not None and server.has_workers:
        # SIGTERM would make uWSGI reload.
        os.kill(server.pid, signal.SIGINT if "uwsgi" in sys.modules else signal.SIGTERM)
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


def _signal_receiver() -> Any:
    """Return gunicorn's `Worker`, uvicorn's `Server`, or whatever else handles SIGTERM."""
    receiver = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    # Our callers tell servers apart by their attributes, so they wouldn't notice a renamed one.
    for base in type(receiver).__mro__:
        project = base.__module__.partition(".")[0]
        for name in RECEIVER_ATTRIBUTES.get((project, base.__name__), ()):
            if not hasattr(receiver, name):
                warn_of_change(project, f"`{name}` is missing", "a shutdown may not be graceful")
    return receiver


def _gunicorn_worker() -> Any:
    """Return gunicorn's `Worker` for this process, or None."""
    worker = _signal_receiver()
    with suppress(AttributeError):
        worker = worker.config.callback_notify.__self__  # It runs uvicorn.
    return worker if getattr(worker, "ppid", None) == os.getppid() else None
