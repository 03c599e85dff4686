"""Ends a command along with the processes that it has started, even if its parent is killed.

A process group would be easier to signal, but only the terminal's foreground group may read from
it, and gets Ctrl-C and Ctrl-Z. The command therefore stays in our group, and we look its
descendants up instead. That misses those whose parent exits before we look, such as a daemon.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from microos._base.process import platform

TERMINATE_TIMEOUT = 5.0
"""Seconds to wait after sending SIGTERM before sending SIGKILL."""

POLL_INTERVAL = 0.05

# The guard normally gets killed while it waits, so it postpones the import.
_GUARD = f"""
import sys
latest = "[]"
for latest in sys.stdin:
    pass
import json
from {__name__} import ProcessTree
ProcessTree(dict(json.loads(latest))).terminate()
"""

StartTimes = dict[int, float]
"""Processes by PID. Their start times keep us from signaling another one that has reused a PID."""


class ProcessTree:
    """Some processes and their descendants, which it remembers after their parents have exited.

    Args:
        on_change: Called whenever processes have started or exited.
    """

    def __init__(
        self, started_at: StartTimes, on_change: Callable[[StartTimes], None] = lambda _: None
    ) -> None:
        self._started_at = started_at
        self._on_change = on_change

    def start(self, command: Sequence[str], env: Mapping[str, str]) -> subprocess.Popen[bytes]:
        """Start a command in this tree. This forks, so call it before starting any thread."""
        # The child reports itself to `on_change` before it runs the command. If only we did, we
        # could be killed first, and the guard would never hear of it.
        process = subprocess.Popen(command, env=env, preexec_fn=lambda: self._add(os.getpid()))
        self._add(process.pid)
        return process

    def _add(self, pid: int) -> None:
        if process := platform.process_info(pid):
            self._replace({**self._started_at, pid: process.started_at})

    def _replace(self, started_at: StartTimes) -> None:
        # The old dict must stay as it is, because another thread may be iterating over it.
        if started_at != self._started_at:
            self._started_at = started_at
            self._on_change(started_at)

    def refresh(self) -> list[int]:
        """Add the descendants that have started since the last call, and return all that run."""
        unvisited = []
        for pid, started_at in self._started_at.items():
            process = platform.process_info(pid)
            if process is not None and process.started_at == started_at:
                unvisited.append(process)

        running: StartTimes = {}
        while unvisited:
            process = unvisited.pop()
            if not process.is_zombie and process.pid not in running:
                running[process.pid] = process.started_at
                unvisited += platform.child_processes(process.pid)
        self._replace(running)
        return list(running)

    def terminate(self) -> None:
        """Send SIGTERM to all of the processes, and SIGKILL to those that don't exit in time."""
        self._send(signal.SIGTERM)
        deadline = time.monotonic() + TERMINATE_TIMEOUT
        while self.refresh() and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)
        self._send(signal.SIGKILL)

    def _send(self, number: int) -> None:
        for pid in self.refresh():
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)


@contextmanager
def guarded_tree(descriptor: int) -> Iterator[ProcessTree]:
    """Yield an empty tree, which another process terminates if we die before the block ends.

    That process, the guard, gets every version of the tree on its standard input, and learns of our
    death because the input ends.

    Args:
        descriptor: The connection that holds the command's lock. The guard keeps it open until the
            tree has been terminated, so that nobody else gets the lock before then.
    """
    with subprocess.Popen(
        [sys.executable, "-P", "-c", _GUARD],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        bufsize=0,
        pass_fds=[descriptor],
        start_new_session=True,  # The terminal's signals aren't meant for it.
    ) as guard:

        def tell_guard(started_at: StartTimes) -> None:
            assert guard.stdin is not None
            line = json.dumps(list(started_at.items())) + "\n"
            with suppress(BrokenPipeError):  # The command needn't end because the guard has.
                guard.stdin.write(line.encode())

        yield ProcessTree({}, tell_guard)
        guard.kill()  # After an exception, the guard instead terminates the tree.
