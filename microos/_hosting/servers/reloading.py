"""Reloads a command on SIGHUP, by executing it again in the same process.

The PID stays, so a process manager notices nothing. The data and the running `def` tasks stay too,
because they belong to the agent and the task runner, which wait for the next worker as under any
server.

Only a worker with an open node can tell those two to stop, and wait for them. If it exited without
that, a container would end with it, and kill them. So once the old node has closed for a reload, a
request to stop waits until the next execution has opened its own.
"""

import json
import os
import signal
import sys
import threading
import time
from collections.abc import MutableMapping
from contextlib import suppress
from multiprocessing import spawn

from microos._base.process import platform
from microos._base.python.internals import run_exit_hooks
from microos._hosting.servers.releases import (
    ReleaseChange,
    ReleaseLink,
    find_links,
    symlinks_in_pwd,
)
from microos._hosting.servers.stop_requests import StopRequests, meaning_of
from microos.errors import MicroosError

VARIABLE = "_MICROOS_RELOAD"
"""Carries the state of the `Invocation`, and the IDs of all descendants, to the next execution."""

SEARCH_PATHS = ("PATH", "PYTHONPATH", "VIRTUAL_ENV", "PWD")
"""The variables that move on to the next release. Any other may say where the data is."""

HELD_SIGNALS = (signal.SIGHUP, signal.SIGTERM)
"""These wait while the next execution imports the application, because it has no handlers yet."""


class Invocation:
    """How this process was started. Create it early, before the next release can arrive."""

    def __init__(self) -> None:
        inherited = os.environ.pop(VARIABLE, "")
        if inherited:
            directory, children, (loaded_at, stayed_since), *links = json.loads(inherited)
        else:
            directory, children = platform.working_directory(), []
            loaded_at, stayed_since = time.time(), None
            links = find_links(directory)
        self._directory: str = directory
        self._links = [ReleaseLink(*each) for each in links]
        self._children: list[list[int]] = children
        self._loaded_at: float = loaded_at
        self.stayed_since: float | None = stayed_since
        """When the code was loaded before, if the latest reload may have missed a symlink."""
        self._terminals = [descriptor for descriptor in (0, 1, 2) if os.isatty(descriptor)]
        self.is_repeated = bool(inherited)
        self.requests = StopRequests(lambda number: meaning_of(number, self.has_lost_terminal))
        self._must_repeat = False
        """Whether the node has closed for a reload, which a request to stop can no longer undo."""

    def decide(self) -> bool:
        """Note whether the closing node stops the agent and the runner, and return that."""
        self._must_repeat = self.requests.is_reload
        return not self._must_repeat

    def has_lost_terminal(self) -> bool:
        """Return whether SIGHUP has its original meaning, and so should stop the command."""
        return not all(map(os.isatty, self._terminals))

    def enter_release(self) -> ReleaseChange:
        """Move this process, and the Python processes that it will start, to the newest release.

        Raises:
            MicroosError: If the release lacks the directory or the interpreter. Nothing has moved.
        """
        change = ReleaseChange(self._links)
        directory, executable = change.follow(self._directory), change.follow(sys.executable)
        try:
            os.stat(executable)
            # A command may be started in a directory that it can't enter, as by `sudo -u`.
            tolerated = [PermissionError] if directory == self._directory else []
            with suppress(*tolerated):
                os.chdir(directory or os.curdir)
        except OSError as error:
            problem = f"cannot reload: {error.filename}: {error.strerror}"
            raise MicroosError(f"{problem}; check that the release is complete") from error
        is_certain = change.affects(self._directory) or symlinks_in_pwd()
        self.stayed_since = None if is_certain else self._loaded_at
        self._directory, self._links, self._loaded_at = directory, change.links, time.time()

        # The release may have a virtual environment of its own. `multiprocessing` starts a worker
        # with our interpreter, our search path and our script, all of which name the old one.
        sys.executable = executable
        spawn.set_executable(executable)
        sys.path[:] = map(change.follow, sys.path)
        main = sys.modules["__main__"]
        if script := getattr(main, "__file__", None):
            main.__file__ = change.follow(script)
        _follow_variables(change, os.environ)
        return change

    def collect_children(self) -> None:
        """Keep the previous execution's children from becoming zombies. This starts threads."""

        def collect(family: list[int]) -> None:
            # A container's first process inherits their orphans, which come later in the list.
            for pid in family:
                with suppress(ChildProcessError):
                    os.waitpid(pid, 0)

        for ids in self._children:
            threading.Thread(target=collect, args=[ids], name="microos-reaper", daemon=True).start()

    def repeat_if_reloading(self) -> None:
        """If the node closed for a reload, run the exit hooks, and execute the command again.

        If there is no release to run, this exits with status 1, as it would if that were broken.
        """
        if self.requests.is_aborted or not (self.requests.is_reload or self._must_repeat):
            return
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
        try:
            change = self.enter_release()
        except MicroosError as error:
            sys.exit(str(error))
        _follow_variables(change, environment)
        times = (self._loaded_at, self.stayed_since)
        environment[VARIABLE] = json.dumps([self._directory, children, times, *self._links])
        arguments = [
            change.follow(each) if each == sys.argv[0] else each for each in sys.orig_argv[1:]
        ]
        signal.pthread_sigmask(signal.SIG_BLOCK, HELD_SIGNALS)
        if not self.requests.is_reload:
            signal.raise_signal(signal.SIGTERM)  # It remains pending for the next execution.
        os.execve(sys.executable, [sys.executable, *arguments], environment)


def _follow_variables(change: ReleaseChange, environment: MutableMapping[str, str]) -> None:
    for name in SEARCH_PATHS:
        if name in environment:
            paths = environment[name].split(os.pathsep)
            environment[name] = os.pathsep.join(map(change.follow, paths))
