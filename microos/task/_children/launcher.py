"""Creates a pool's processes: through a fork server where that is safe, or as new interpreters."""

import pickle
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import trio

from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._base.process.interpreter import python_command
from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos.task._children.messages import (
    ChildApplication,
    ChildFailed,
    ForkServerLoaded,
    frame,
    take_frame,
)

_PROLOGUE = "import gc, sys; sys.path[:] = sys.argv[3:]; fds = [*map(int, sys.argv[1].split())]; "

# Our modules live as long as the process does, and searching them for garbage would take a tenth of
# its startup time.
_IMPORT = "gc.disable(); import microos._hosting.task_process as t; gc.freeze(); gc.enable(); "

FORK_SERVER = f"{_PROLOGUE}{_IMPORT}t.run_fork_server(*fds)"

SPAWNED_CHILD = (
    f"{_PROLOGUE}import microos.task._children.keeper as k; "
    "k.fork_under_keeper(fds[1], sys.argv[2]); "
    f"{_IMPORT}t.run_child(fds)"
)

START_TIMEOUT = 300.0
"""Seconds for a child to import the application and run its lifespan hooks."""

START_RETRY_DELAY = 5.0
"""Seconds before a task is tried again whose child failed to start."""

EXIT_HOOKS_TIMEOUT = 2.0
"""Seconds for a fork server to run the application's exit hooks."""


class ChildLauncher:
    """Starts the fork server when the first child is needed, and again if it has died."""

    def __init__(self, kernel: Kernel, application: ChildApplication) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._application = application
        self._should_fork = True
        self._server: socket.socket | None = None
        self._loading: trio.Event | None = None
        """Exists while a fork server is loading the application, and is set afterward."""
        self._failure: ChildFailed | None = None
        """Why the latest fork server couldn't load the application."""

    def adopt(self, server: socket.socket) -> None:
        """Use a fork server that is running already."""
        server.setblocking(False)
        self._server = server

    def stop_forking(self, obstacle: str) -> None:
        self._should_fork = False
        log_event(self._kernel.runtime.observe, "warning", "task.children_spawned", reason=obstacle)

    async def launch(self, descriptors: Sequence[int]) -> ChildFailed | None:
        """Start a keeper and its child, or return why not. If this is cancelled, neither exists."""
        if self._try_fork(descriptors):
            return None
        if self._should_fork and not platform.can_fork_application():
            self.stop_forking("forking is only safe on Linux")
        if self._should_fork and self._loading is None:
            self._loading = trio.Event()
            self._kernel.tasks.spawn(partial(self._run_server, self._loading))
        if self._loading is not None:
            await self._loading.wait()
        # Loading may have shown that the application isn't safe to fork (`stop_forking`).
        if not self._should_fork:
            keeper = await _start_python(SPAWNED_CHILD, descriptors, self._application.name)
            self._kernel.tasks.spawn(partial(_collect, keeper))
        elif not self._try_fork(descriptors):
            return self._failure or ChildFailed("the fork server has exited", "")
        return None

    def _try_fork(self, descriptors: Sequence[int]) -> bool:
        """Ask the fork server for a child, and return whether there was a server to ask."""
        if self._server is None:
            return False
        try:
            socket.send_fds(self._server, [b"f"], descriptors)
        except ConnectionError:
            self._server = None
            observe = self._kernel.runtime.observe
            log_event(
                observe, "warning", "task.imported_again", reason="the fork server has exited"
            )
        return self._server is not None

    async def _run_server(self, loaded: trio.Event) -> None:
        """Keep a fork server until it exits or the node stops.

        `loaded` is also set if the server fails to load, because `launch` is waiting for it. That
        then finds a server, a `_failure`, or that `_load` has turned `_should_fork` off.
        """
        process = None
        try:
            server, server_end = socket.socketpair()
            close_in_children(server, socket.socket.close)
            with server, server_end:
                process = await _start_python(
                    FORK_SERVER, [server_end.fileno()], self._application.name
                )
                server_end.close()
                self._failure = await self._load(server, process)
                if self._failure is None and self._should_fork:
                    self.adopt(server)
                    self._loading = None
                    loaded.set()
                    try:
                        await process.wait()
                    finally:
                        if self._server is server:  # `launch` may have started the next one.
                            self._server = None
        except OSError as error:
            self._failure = ChildFailed(str(error), "")
        finally:
            if not loaded.is_set():
                self._loading = None
                loaded.set()
            if process is not None:
                await _end(process)

    async def _load(self, server: socket.socket, process: trio.Process) -> ChildFailed | None:
        """Have a new fork server load the application, and return its failure if it fails."""
        with self._clock.timeout(START_TIMEOUT):
            match await _ask(server, self._application):
                case ChildFailed() as failure:
                    return failure
                case ForkServerLoaded(obstacle):
                    if obstacle:
                        self.stop_forking(obstacle)
                    return None
            status = await process.wait()
            return ChildFailed(f"importing the application ended it with status {status}", "")
        return ChildFailed(f"it wasn't ready after {START_TIMEOUT:g} s", "")


async def _ask(server: socket.socket, message: object) -> object:
    """Return the response to a message, or None if the other process exits instead."""
    with trio.socket.from_stdlib_socket(server.dup()) as copy, suppress(trio.BrokenResourceError):
        stream = trio.SocketStream(copy)
        await stream.send_all(frame(message))
        buffer = bytearray()
        async for chunk in stream:
            buffer += chunk
            if (data := take_frame(buffer)) is not None:
                return pickle.loads(data)
    return None


async def _start_python(program: str, descriptors: Sequence[int], application: str) -> trio.Process:
    arguments = [" ".join(map(str, descriptors)), application, *map(str, sys.path)]
    return await trio.lowlevel.open_process(
        [*python_command(), "-c", program, *arguments],
        stdin=subprocess.DEVNULL,
        pass_fds=descriptors,
        process_group=0,  # Ctrl-C is for the worker, which then grants the grace period.
    )


async def _collect(process: trio.Process) -> None:
    try:
        await process.wait()
    finally:
        await _end(process)


async def _end(process: trio.Process) -> None:
    """Wait for a process that has been told to exit, even if cancelled, to leave no zombie."""
    with trio.CancelScope(shield=True):
        with trio.move_on_after(EXIT_HOOKS_TIMEOUT):
            await process.wait()
        process.kill()
        await process.wait()
