"""Reloads a command on SIGHUP, by executing it again in the same process.

The PID stays, so a process manager notices nothing. The data and the running `def` tasks stay too,
because they belong to the agent and the task runner, which wait for the next worker as under any
server.

Only a worker with an open node can tell those two to stop, and wait for them. If it exited without
that, a container would end with it, and kill them. So once the old node has closed for a reload, a
request to stop waits until the next execution has opened its own.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from microos._base.process import platform
from microos._base.python.internals import run_exit_hooks

VARIABLE = "_MICROOS_RELOAD"
"""Carries the directory and the IDs of all descendants from one execution to the next."""

HELD_SIGNALS = (signal.SIGHUP, signal.SIGTERM)
"""These wait while the next execution imports the application, because it has no handlers yet."""


class Invocation:
    """How this process was started. Create it early, before the next release can arrive."""

    def __init__(self) -> None:
        inherited = os.environ.pop(VARIABLE, "")
        directory, children = json.loads(inherited) if inherited else (_directory(), [])
        self._directory: str = directory
        self._children: list[list[int]] = children
        self._terminals = [descriptor for descriptor in (0, 1, 2) if os.isatty(descriptor)]
        self.is_repeated = bool(inherited)
        self.must_repeat = False
        """Whether the node has closed for a reload, which a request to stop can no longer undo."""

    def decide(self, *, stops: bool) -> bool:
        """Note whether the closing node stops the agent and the runner, and return that."""
        self.must_repeat = not stops
        return stops

    def has_lost_terminal(self) -> bool:
        """Return whether SIGHUP has its original meaning, and so should stop the command."""
        return not all(map(os.isatty, self._terminals))

    def enter_directory(self) -> None:
        """Follow a symlink such as `current` to the release that it leads to now."""
        with suppress(OSError):  # If the code is gone too, importing it fails with its path.
            os.chdir(self._directory)

    def collect_children(self) -> None:
        """Keep the previous execution's children from becoming zombies. This starts threads."""

        def collect(family: list[int]) -> None:
            # A container's first process inherits their orphans, which come later in the list.
            for pid in family:
                with suppress(ChildProcessError):
                    os.waitpid(pid, 0)

        for ids in self._children:
            threading.Thread(target=collect, args=[ids], name="microos-reaper", daemon=True).start()

    def repeat(self, should_stop: Callable[[], bool]) -> NoReturn:
        """Run the exit hooks, and replace this program with a new run of the same command."""
        run_exit_hooks()
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):  # It is closed or missing.
                stream.flush()
        children = [
            [each.pid, *platform.descendants(each.pid)]
            for each in platform.child_processes(os.getpid())
        ]
        # What the application has since loaded from a `.env` file would override the new file.
        environment = platform.initial_environment()
        environment[VARIABLE] = json.dumps([self._directory, children])
        self.enter_directory()
        signal.pthread_sigmask(signal.SIG_BLOCK, HELD_SIGNALS)
        if should_stop():
            signal.raise_signal(signal.SIGTERM)  # It remains pending for the next execution.
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def _directory() -> str:
    """Return the working directory, with its symlinks unresolved if the shell has named it."""
    named = os.environ.get("PWD", "")
    with suppress(OSError):
        if os.path.isabs(named) and os.path.samefile(named, os.curdir):
            return named
    return platform.working_directory()
