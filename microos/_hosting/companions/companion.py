"""Starts a companion: a process that serves a directory's workers, and outlives any one of them.

    worker ── `sys.path`, the version, the main function ──▶ companion     over a socket pair
           ◀── None once it has registered, or an exception ──

The worker locks a file and the companion inherits that lock, so however many workers find it
missing, only one starts it. It inherits no other open file but the server's output, and least of
all a listening socket. `_hosting/workers/lifetime.py` decides when it stops.
"""

import atexit
import fcntl
import gc
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import trio

from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._base.process.interpreter import python_command
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.tracebacks import print_traceback
from microos._base.version import microos_version
from microos._hosting.servers.app_server import SERVER_SIGNALS
from microos._hosting.workers.lifetime import CompanionLifetime
from microos._hosting.workers.siblings import UninheritedFile
from microos._kernel.kernel import Kernel
from microos._kernel.net.local import NAME, WORKERS_DIRECTORY, listener_pid
from microos._kernel.storage.files import FORMAT
from microos._kernel.workers.registry import ProcessRecord, WorkerRegistry
from microos.errors import MicroosError, SettingsError, UnavailableError

BOOTSTRAP = (
    "import gc, pickle, sys; gc.disable(); sys.path[:] = pickle.load(sys.stdin.buffer); "
    "from microos._hosting.companions.companion import main; main()"
)
"""The companion's program. Its arguments are its name, the application, and its lock.

A worker runs this with whichever release is installed by then. If this module moves, the older
workers get an import error instead of the advice in `receive_main`.
"""

START_TIMEOUT = 300
"""Seconds after which a companion that hangs while starting is killed, to free its lock."""

HUNG_CHECKS = 100
HUNG_CHECK_INTERVAL = 0.1
"""A companion hangs if it shows no sign of life in so many checks, so many seconds apart.

We count checks rather than seconds, because the whole machine may have been paused in between.
"""

CompanionMain = Callable[[Callable[[], object]], None]
"""Runs in the companion, and calls its argument once it has started. It must be picklable."""


class Lifeline:
    """Takes the latest companion down with this process, unless it exits or reloads in good order.

    That companion keeps its socket, and kills itself if the stream ends without a parting byte.
    """

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        atexit.register(self._release)

    def hold(self, channel: socket.socket) -> None:
        self._release()
        self._socket = channel.dup()
        channel.setblocking(True)  # `dup` has applied any default timeout to both.
        close_in_children(self._socket, socket.socket.close)

    def _release(self) -> None:
        if self._socket is not None:
            with suppress(OSError), self._socket:  # The companion has exited.
                self._socket.send(b"r")


class Companion:
    """One of a directory's companions, as a worker sees it.

    Args:
        name: Distinguishes it from the directory's other companions.
        application: Its name in `ps`.
        server_pid: The main process of this worker's server, if it has one.
        fork: Has it forked with these descriptors, or returns false if it must be spawned.
        lifeline: Makes it die if this process is killed.
    """

    def __init__(
        self,
        directory: Path,
        name: str,
        application: str,
        main: CompanionMain,
        environment: Mapping[str, str],
        server_pid: int | None,
        fork: Callable[[list[int]], bool] | None = None,
        lifeline: Lifeline | None = None,
    ) -> None:
        self._lock_path = lock_path(directory, name)
        self._name = name
        self._application = application
        self._main = main
        self._environment = environment
        self._server_pid = server_pid
        self._fork = fork
        self._lifeline = lifeline

    async def start(self) -> None:
        """Start the companion and wait for it, unless it is running or another worker is faster.

        If this is cancelled, the companion goes on starting.

        Raises:
            MicroosError: Whatever has kept it from starting.
        """
        try:
            await trio.to_thread.run_sync(self._start, abandon_on_cancel=True)
        except (OSError, EOFError) as error:
            raise UnavailableError(
                f"the microos {self._name} failed to start ({error!r}); if the server's output "
                "doesn't say why, check whether the machine has run out of memory or processes"
            ) from error

    def _start(self) -> None:
        with closing(UninheritedFile(self._lock_path, os.O_RDWR | os.O_CREAT)) as lock:
            try:
                fcntl.flock(lock.number, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return
            channel = self._launch(lock.number)

        with channel, channel.makefile("rb") as responses:
            # A symlink such as `current` may lead to another release by the time of a late import.
            paths = [os.path.realpath(each) if os.path.exists(each) else each for each in sys.path]
            messages = (paths, _release(), self._lifeline is not None, self._main)
            with suppress(BrokenPipeError):  # It has given up early, and its response says why.
                channel.sendall(b"".join(map(pickle.dumps, messages)))
            if self._lifeline is not None:
                self._lifeline.hold(channel)
            error = pickle.load(responses)
        if error is not None:
            raise error

    def _launch(self, lock: int) -> socket.socket:
        ours, theirs = socket.socketpair()
        for end in (ours, theirs):
            end.setblocking(True)  # The application may have set a default timeout.
            close_in_children(end, socket.socket.close)
        try:
            with theirs:
                if self._fork is None or not self._fork([theirs.fileno(), lock]):
                    self._spawn(theirs.fileno(), lock)
        except BaseException:
            ours.close()
            raise
        return ours

    def _spawn(self, channel: int, lock: int) -> None:
        arguments = [f"microos-{self._name}", self._application, str(lock)]
        command = [*python_command(), "-c", BOOTSTRAP, *arguments]
        # The companion inherits this thread's mask, so no signal kills it before it has handlers.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, SERVER_SIGNALS)
        try:
            process = subprocess.Popen(
                command,
                stdin=channel,
                pass_fds=[lock],
                env=self._environment,
                process_group=None if self._shares_group_with_server() else 0,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        threading.Thread(target=process.wait, name="microos-reaper", daemon=True).start()

    def _shares_group_with_server(self) -> bool:
        """Killing the server's process group should include the companion, but not a worker's."""
        with suppress(OSError):
            return self._server_pid is not None and os.getpgid(self._server_pid) == os.getpgrp()
        return False


def lock_path(directory: Path, name: str) -> Path:
    return directory / WORKERS_DIRECTORY / f"{name}.lock"


async def kill_if_hung(
    companion: ProcessRecord, registry: WorkerRegistry, observe: Callable[[str, object], None]
) -> None:
    """Kill a companion that an earlier server has left behind, unless it shows a sign of life.

    Silence would prove nothing, because a companion that is starved or is restoring its data is
    silent too. Such a process uses CPU time, however, or at least waits for a CPU or a disk.
    """
    own = registry.own
    if companion.server == own.server or companion.pid_namespace != own.pid_namespace:
        return
    # This yields None for a process that is running, is waiting to, or can't be seen.
    read_cpu_time = partial(trio.to_thread.run_sync, platform.cpu_time_if_asleep, companion.pid)
    cpu_time = await read_cpu_time()
    for _ in range(HUNG_CHECKS):
        if companion.is_member:
            # A connection wakes an idle agent, so that the server needn't wait for its next timer.
            await trio.to_thread.run_sync(listener_pid, registry.directory / NAME)
        if cpu_time is None or await read_cpu_time() != cpu_time:
            return
        await trio.sleep(HUNG_CHECK_INTERVAL)

    with suppress(OSError):  # Another worker has been faster.
        os.kill(companion.pid, signal.SIGKILL)
        log_event(
            observe, "warning", "node.hung_process_killed", role=companion.role, pid=companion.pid
        )
    await trio.sleep(HUNG_CHECK_INTERVAL)  # Its locks are released as it dies.


def _release() -> str:
    """Name this code. A checkout has the previous release's version, but not its format."""
    return f"{microos_version()} (format {FORMAT})"


class _Starter:
    """The companion's end of the socket to the worker that has started it."""

    def __init__(self) -> None:
        self._socket = socket.socket(fileno=os.dup(0))
        close_in_children(self._socket, socket.socket.close)
        self._has_lifeline = False

    def receive_main(self) -> CompanionMain:
        """Read the function that this companion should run, and then detach standard input."""
        version = pickle.load(sys.stdin.buffer)
        if version != _release():
            raise SettingsError(
                [
                    f"this server has loaded microos {version}, but {_release()} has been "
                    "installed since; stop the server and start it again"
                ]
            )
        self._has_lifeline = pickle.load(sys.stdin.buffer)
        run: CompanionMain = pickle.load(sys.stdin.buffer)
        with open(os.devnull) as nothing:
            os.dup2(nothing.fileno(), 0)
        return run

    def respond(self, error: MicroosError | None = None) -> bool:
        """Send the outcome of the startup, and return whether the worker was still waiting."""
        signal.alarm(0)
        with self._socket, suppress(OSError):
            if self._has_lifeline and error is None:
                watch = partial(_die_unless_released, self._socket.dup())
                threading.Thread(target=watch, name="microos-lifeline", daemon=True).start()
            self._socket.sendall(pickle.dumps(error))
            return True
        return False


def _die_unless_released(lifeline: socket.socket) -> None:
    lifeline.setblocking(True)  # The application may have set a default timeout.
    with lifeline, suppress(OSError):
        if lifeline.recv(1):
            return
    os._exit(0)  # The keepers then kill the tasks.


async def wait_for_end(
    kernel: Kernel, lifetime: CompanionLifetime, *others: Callable[[], Awaitable[str]]
) -> str:
    """Wait until this companion is no longer wanted, has failed, or has left the cluster.

    Returns:
        The reason that `lifetime` or one of the `others` has returned, if any.
    """
    token = trio.lowlevel.current_trio_token()
    reasons: list[str] = []

    def on_sigterm(*_: object) -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(lifetime.terminate)

    async def end_after(wait: Callable[[], Awaitable[str | None]]) -> None:
        reasons.append(await wait() or "")
        nursery.cancel_scope.cancel()

    signal.signal(signal.SIGTERM, on_sigterm)
    async with trio.open_nursery() as nursery:
        for wait in (lifetime.wait_until_over, *others):
            nursery.start_soon(end_after, wait)
        nursery.start_soon(end_after, kernel.readiness.failed.wait)
        nursery.start_soon(end_after, kernel.shutdown.leave_confirmed.wait)
    if kernel.readiness.failure:
        log_event(kernel.telemetry.emit, "error", "node.failed", reason=kernel.readiness.failure)
    return reasons[0]


def main() -> None:
    name, application, descriptor = sys.argv[1:]
    run_companion(name.split("-")[1], application, int(descriptor))


def run_companion(role: str, application: str, lock_descriptor: int) -> None:
    """Run the companion that the worker describes on standard input, and exit."""
    platform.set_process_title(role, application)
    lock = UninheritedFile.adopt(lock_descriptor)  # noqa: F841 - it is held until the exit
    # Unlike `SIG_IGN`, a handler isn't inherited by the programs that this process runs.
    for number in SERVER_SIGNALS:
        signal.signal(number, lambda *_: None)
    # With SIGTTOU blocked, a terminal lets even a background process write to it.
    signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGTTOU])

    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(START_TIMEOUT)
    starter = _Starter()
    try:
        run = starter.receive_main()
        # Our modules stay forever, and searching them for garbage would only delay the start.
        gc.freeze()
        gc.enable()
        run(starter.respond)
    except Exception as error:
        if not (isinstance(error, MicroosError) and starter.respond(error)):
            print_traceback(error)
    finally:
        # If gunicorn is a container's first process, it adopts this one. It would mistake another
        # status for that of a worker that has failed to boot, and shut down.
        os._exit(0)
