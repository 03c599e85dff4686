"""Tells whether this process is running tests, and what it had inherited before they started."""

from __future__ import annotations

import os
import sys
import time
from types import FrameType

INHERITED_ENVIRONMENT = {
    name: value for name, value in os.environ.items() if name.startswith("MICROOS_")
}
"""The variables that were set when microos was imported. pytest imports it before any conftest."""

IMPORTED_AT = time.time()

RUNNERS = (
    "_pytest.config",
    "_pytest.main",
    "django.test.runner",
    "unittest.main",
    "unittest.suite",
)
"""The modules that collect or run tests."""


def is_running_tests() -> bool:
    """Return whether any thread of this process is inside a test runner.

    An imported runner is no evidence, because production code may import one, and would then lose
    its data directory. Neither is a variable such as PYTEST_CURRENT_TEST, which the servers that a
    test starts inherit.
    """
    for innermost in sys._current_frames().values():
        frame: FrameType | None = innermost
        while frame is not None:
            if frame.f_globals.get("__name__") in RUNNERS:
                return True
            frame = frame.f_back
    return False
