"""Runs the worker processes of `microos run --workers` and `microos dev`, and restarts them.

    supervisor ── start, stop, abort ──▶ worker      over one pipe; the worker also stops when
               ◀── ready, left ─────────             the pipe closes, so it can't be orphaned

A worker is spawned, or forked by a server that has neither threads nor application code. Both are
safe on macOS, and give each restart a fresh copy of the application. Each worker has its own
session, so Ctrl-C reaches only the supervisor.

A process manager may still signal every process, and the supervisor's request to stop must not
then count as a second signal. A supervised worker therefore aborts only when it is told to.
"""

import faulthandler
import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf
from multiprocessing import resource_tracker, spawn, util
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any, Literal

from microos._base.python.internals import REMEDY
from microos._base.telemetry.log_record import LogRecord
from microos._base.timing.backoff import Backoff
from microos._cli.signals import STOP_SIGNALS, signal_handlers
from microos._hosting.servers.stop_requests import StopRequests
from microos.log._output import log_node_event

RESTART_BACKOFF = Backoff(0.5, 30.0)
"""The delay before a restart, which resets once a worker has run for as long as the maximum."""

SUPERVISOR_SIGNALS = (*STOP_SIGNALS, signal.SIGHUP)

EXIT_TIMEOUT = 5.0
"""Seconds that a process gets to exit after its node has stopped or its shutdown was aborted."""

LINE_MAX = 65_536
"""Captured output is passed on without waiting for a newline once it has this many bytes."""

IS_FROZEN = getattr(sys, "frozen", False)
"""A bundled application, as from PyInstaller, takes no `-P` and sets its own path."""

UNSAFE_PATH = (
    "in this version of Python, `multiprocessing` doesn't use `_args_from_interpreter_flags`, so "
    f"workers could import files that were planted in the working directory; {REMEDY}"
)


def exit_soon() -> None:
    """Exit with a dump of all threads if application code keeps the process alive for too long."""
    with suppress(OSError, ValueError, RuntimeError):  # There is no standard error.
        faulthandler.dump_traceback_later(EXIT_TIMEOUT, exit=True, file=2)


class WorkerLink:
    """A worker's end of the pipe to its supervisor."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.requests = StopRequests(lambda _: "dismiss")
        self.may_start = threading.Event()
        self.is_dismissed = False
        """Whether the supervisor has told this worker to stop, or is gone."""
        self.unready_workers = 0
        """How many of the supervisor's workers aren't ready, if it reports that."""
        self.on_orphaned: Callable[[], None] = lambda: None

    def report(self, event: str, detail: str = "") -> None:
        with suppress(OSError):  # `listen` handles the supervisor's exit.
            self._connection.send((event, detail))

    def listen(self) -> None:
        """Follow the supervisor's commands. This method runs in a thread of its own."""
        with suppress(EOFError, OSError):
            while True:
                match self._connection.recv():
                    case "start":
                        self.may_start.set()
                    case "stop":
                        self.is_dismissed = True
                        os.kill(os.getpid(), signal.SIGTERM)
                    case "abort":
                        self.requests.add("abort", signal.SIGTERM)
                    case int(count):
                        self.unready_workers = count
                    case LogRecord() as event:
                        log_node_event(event, emit=False)
        # The pipe has closed, so the supervisor is gone, and nobody else would stop this worker.
        self.is_dismissed = True
        os.kill(os.getpid(), signal.SIGTERM)
        self.on_orphaned()


def _run_worker(
    main: Callable[[WorkerLink], int], control: Connection, output: Connection | None
) -> None:
    """Set up a new worker process, and exit with the code that `main` returns."""
    # The supervisor can't check a fork server's command in advance.
    if not sys.flags.safe_path and not IS_FROZEN:
        raise RuntimeError(UNSAFE_PATH)
    os.setsid()  # Leave the terminal's process group, so that Ctrl-C reaches only the supervisor.
    os.set_inheritable(control.fileno(), False)  # Subprocesses must not keep the pipe open.
    if output is not None:
        with output:  # Send standard output and standard error to the supervisor.
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)

    for number in STOP_SIGNALS:  # Until it serves, a worker has nothing to clean up.
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGHUP, lambda *_: None)  # That is meant for the supervisor.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SUPERVISOR_SIGNALS)  # `_start` has blocked them.

    link = WorkerLink(control)
    threading.Thread(target=link.listen, name="microos-supervisor", daemon=True).start()
    try:
        sys.exit(main(link))
    finally:
        _prepare_to_exit()


def _prepare_to_exit() -> None:
    """Limit the wait for the application's threads and `atexit` handlers to `EXIT_TIMEOUT`."""
    exit_soon()
    gc.freeze()  # Skip the garbage collection at exit, which is slower than stopping the node.


@dataclass(eq=False)
class Worker:
    """A process that the supervisor keeps running.

    Args:
        main: Runs in the process and returns its exit code. It must be picklable.
        method: The start method of `multiprocessing`.
    """

    name: str
    main: Callable[[WorkerLink], int]
    method: Literal["spawn", "forkserver"] = "spawn"
    process: BaseProcess | None = None
    control: Connection | None = None
    output: Connection | None = None
    partial_line: bytes = b""
    is_ready: bool = False
    is_stopping: bool = False
    restarts: int = 0
    started_at: float = 0.0
    start_at: float | None = 0.0
    """When to start the process, on the monotonic clock, or None if no start is scheduled."""
    kill_at: float = inf

    @property
    def is_due_to_start(self) -> bool:
        if self.process is not None or self.start_at is None:
            return False
        return self.start_at <= time.monotonic()

    def send(self, command: str | int | LogRecord) -> None:
        if self.control is not None:
            with suppress(OSError):  # The worker has just exited.
                self.control.send(command)

    def stop(self, *, timeout: float = inf, command: str = "stop") -> None:
        """Stop the process without restarting it, and kill it after `timeout` seconds."""
        self.start_at = None
        self.is_stopping = True
        if self.process is not None:
            self.kill_at = min(self.kill_at, time.monotonic() + timeout)
            self.send(command)

    def restart(self) -> float:
        """Schedule a restart with exponential backoff, and return the delay."""
        if time.monotonic() - self.started_at >= RESTART_BACKOFF.maximum:
            self.restarts = 0
        delay = RESTART_BACKOFF.delay(self.restarts)
        self.restarts += 1
        self.start_at = time.monotonic() + delay
        return delay

    def kill(self) -> None:
        """Kill the process together with any processes that it has started."""
        self.kill_at = inf
        if self.process is not None and self.process.pid is not None:
            with suppress(OSError):  # It may not have created its session yet.
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.kill()


def _start_children_with_safe_path() -> None:
    """Keep `multiprocessing`'s `python -c` from importing files in the working directory.

    Another user may have planted a `signal` module there. There is no public way to pass `-P`, and
    `PYTHONSAFEPATH` would also reach the scripts that the application runs, and break them.
    """
    with suppress(AttributeError):  # The check below explains this.
        flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
        util._args_from_interpreter_flags = lambda: [*flags, "-P"]  # type: ignore[attr-defined]
    if "-P" not in spawn.get_command_line() and not IS_FROZEN:
        raise RuntimeError(UNSAFE_PATH)


def describe_exit(code: int) -> str:
    return f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"


class Supervisor:
    """An event loop over worker processes. Subclasses decide what to do about each event."""

    captures_output = False
    reloads = False
    """Whether SIGHUP is wanted even under `nohup`, because it isn't a request to stop."""

    def __init__(self, workers: Sequence[Worker]) -> None:
        self.workers = list(workers)
        self.is_stopping = False
        self.exit_code = 0
        self._signals: list[int] = []
        self._wakeup, self._waker = os.pipe()
        os.set_blocking(self._waker, False)

    def on_signal(self, number: int) -> None:
        """Handle a request to stop, or SIGHUP."""

    def on_report(self, worker: Worker, event: str, detail: str) -> None:
        """Handle a message from a worker."""

    def on_exit(self, worker: Worker, code: int) -> None:
        """Handle a worker's exit. It stays down unless this method restarts it."""

    def on_line(self, worker: Worker, line: bytes) -> None:
        """Handle a line of captured output."""

    def on_turn(self) -> None:
        """Run after each batch of events."""

    def wake(self) -> None:
        """Make `on_turn` run soon. This method is thread-safe."""
        with suppress(BlockingIOError):
            os.write(self._waker, b"\0")

    def run(self) -> int:
        """Supervise the workers until all of them have stopped, and return the exit code."""
        _start_children_with_safe_path()
        # Starting the tracker unblocks the signals, so it must not be left to the first worker.
        # It inherits our mask, and so survives a SIGHUP to the process group.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
        resource_tracker.ensure_running()
        with self._receiving_signals():
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])
            while not self.is_stopping or any(each.process for each in self.workers):
                self._turn()
        return self.exit_code

    @contextmanager
    def _receiving_signals(self) -> Iterator[None]:
        # SIGCHLD only has to wake the loop, but the wakeup descriptor requires a handler for that.
        handlers: dict[int, Any] = {signal.SIGCHLD: lambda *_: None}
        stop_signals = list(STOP_SIGNALS)
        if self.reloads or signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
            stop_signals.append(signal.SIGHUP)
        for number in stop_signals:
            handlers[number] = lambda number, _: self._signals.append(number)
        previous = signal.set_wakeup_fd(self._waker, warn_on_full_buffer=False)
        try:
            with signal_handlers(handlers):
                yield
        finally:
            signal.set_wakeup_fd(previous)

    def _turn(self) -> None:
        for worker in self.workers:
            if worker.is_due_to_start:
                self._start(worker)
            elif worker.kill_at <= time.monotonic():
                worker.kill()
        self._wait_for_event()
        while self._signals:
            self.on_signal(self._signals.pop(0))
        for worker in list(self.workers):
            self._poll(worker)
        self.on_turn()

    def _wait_for_event(self) -> None:
        """Block until there is a signal, a message, output or an exit, or a worker is due."""
        sources: list[Any] = [self._wakeup]
        due = inf
        for worker in self.workers:
            sources += [pipe for pipe in (worker.control, worker.output) if pipe]
            if worker.process is None:
                if worker.start_at is not None:
                    due = min(due, worker.start_at)
                continue
            due = min(due, worker.kill_at)
            if worker.method == "forkserver":  # The fork server's children don't send us SIGCHLD.
                sources.append(worker.process.sentinel)
        timeout = None if due == inf else max(0.0, due - time.monotonic())
        if self._wakeup in wait(sources, timeout):
            os.read(self._wakeup, 4096)

    def _poll(self, worker: Worker) -> None:
        # Check for an exit before reading. The other way around, whatever the worker sent between
        # the two steps would be lost.
        code = worker.process.exitcode if worker.process else None
        self._read_output(worker, is_last=code is not None)
        self._read_reports(worker, is_last=code is not None)
        if code is not None:
            worker.kill()  # Don't leave the subprocesses of a crashed worker behind.
            worker.process = None
            self.on_exit(worker, code)
            worker.is_ready = False  # Only now, so that `on_exit` can tell how far the worker got.

    def _start(self, worker: Worker) -> None:
        """Start a worker's process, with a control pipe and, optionally, an output pipe."""
        context: Any = multiprocessing.get_context(worker.method)
        worker.control, child_control = context.Pipe()
        if self.captures_output:
            worker.output, child_output = context.Pipe(duplex=False)
        else:
            worker.output = None
            child_output = None
        process = context.Process(
            target=_run_worker, args=(worker.main, child_control, child_output)
        )

        # The worker inherits the mask, so an early Ctrl-C can't interrupt its imports.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, SUPERVISOR_SIGNALS)
        try:
            process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
            # While we hold the child's ends too, the pipes can't reach EOF.
            child_control.close()
            if child_output is not None:
                child_output.close()

        worker.process = process
        worker.is_stopping = False
        worker.started_at = time.monotonic()
        worker.start_at = None

    def _read_reports(self, worker: Worker, *, is_last: bool) -> None:
        control = worker.control
        if control is None:
            return
        while control.poll():
            try:
                event, detail = control.recv()
            except EOFError, OSError:
                is_last = True
                break
            if event == "ready":
                worker.is_ready = True
            self.on_report(worker, event, detail)
        if is_last:
            control.close()
            worker.control = None

    def _read_output(self, worker: Worker, *, is_last: bool) -> None:
        output = worker.output
        if output is None:
            return
        data = worker.partial_line
        if output.poll():
            chunk = os.read(output.fileno(), LINE_MAX)  # This is the capacity of a pipe.
            data += chunk
            if not chunk:
                is_last = True
        *lines, worker.partial_line = data.split(b"\n")
        if worker.partial_line and (is_last or len(worker.partial_line) >= LINE_MAX):
            lines.append(worker.partial_line)
            worker.partial_line = b""
        for line in lines:
            self.on_line(worker, line)
        if is_last:
            output.close()
            worker.output = None
