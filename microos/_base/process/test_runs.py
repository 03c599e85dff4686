"""Tells whether this process is running tests, and what it had inherited before they started.

Threads: any.
"""

import os
import sys
import time
from types import FrameType
from typing import NamedTuple


class RunOrigin(NamedTuple):
    """How a process started, as of importing microos. pytest does that before any conftest."""

    id: str
    """Eight random hexadecimal digits."""
    pid: int
    time: float
    directory: str
    """The working directory, or an empty string if it had been deleted."""
    environment: dict[str, str]
    imported_environment: dict[str, str]
    """The variables once the tests, and with them the application, have been imported."""


def _variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith("MICROOS_")}


def _working_directory() -> str:
    try:
        return os.getcwd()
    except OSError:
        return ""


_OWN_ORIGIN = RunOrigin(
    os.urandom(4).hex(), os.getpid(), time.time(), _working_directory(), _variables(), {}
)

_joined: list[RunOrigin] = []
"""Holds the parent's test run, in a task's child process."""

RUNNERS = (
    "_pytest.config",
    "_pytest.main",
    "django.test.runner",
    "unittest.main",
    "unittest.suite",
)
"""The modules that collect or run tests."""


def record_imported_environment() -> None:
    """Count the current variables as inherited too, since imports may have loaded a `.env` file."""
    _OWN_ORIGIN.imported_environment.update(_variables())


def join_test_run(run: RunOrigin) -> None:
    """Treat this process as part of its parent's test run."""
    _joined.append(run)


def current_test_run() -> RunOrigin | None:
    """Return the origin of the test run, or None unless some thread is inside a test runner.

    An imported runner is no evidence, because production code may import one, and would then lose
    its data directory. Neither is a variable such as PYTEST_CURRENT_TEST, which the servers that a
    test starts inherit.
    """
    if _joined:
        return _joined[0]
    if any(map(_is_inside_runner, sys._current_frames().values())):
        return _OWN_ORIGIN
    return None


def _is_inside_runner(innermost: FrameType) -> bool:
    frame: FrameType | None = innermost
    while frame is not None:
        if frame.f_globals.get("__name__") in RUNNERS:
            return True
        frame = frame.f_back
    return False
