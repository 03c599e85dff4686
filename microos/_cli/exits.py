"""Exit codes and error lines of the command line.

| code | |
|---|---|
| 0 | done |
| 1 | any other error |
| 2 | wrong usage or settings |
| 3 | `UnavailableError`: nothing happened, it is safe to try again |
| 4 | `UncertainError`: the change may have happened |
| 5 | `RejectedError`: trying again will not help |
"""

from __future__ import annotations

import os
import sys
from typing import TextIO

from microos._telemetry.log_record import escape_for_terminal
from microos.errors import (
    MicroosError,
    RejectedError,
    SettingsError,
    UnavailableError,
    UncertainError,
)

USAGE = 2
UNAVAILABLE = 3
INTERRUPTED = 130
"""128 + SIGINT, as shells report it."""

CODES: tuple[tuple[type[MicroosError], int], ...] = (
    (SettingsError, USAGE),
    (UnavailableError, UNAVAILABLE),
    (UncertainError, 4),
    (RejectedError, 5),
)


def report_error(program: str, error: MicroosError) -> int:
    """Print an error on one line, or one line per wrong setting; return the exit code."""
    lines = error.errors if isinstance(error, SettingsError) else [" ".join(str(error).split())]
    for line in lines:
        _print_error(f"{program}: {escape_for_terminal(line)}\n")
    return next((code for kind, code in CODES if isinstance(error, kind)), 1)


def report_write_error(program: str, error: OSError) -> int:
    """Return the exit code after a failed write to standard output; a closed pipe is no error."""
    _redirect_to_null(sys.stdout)
    if isinstance(error, BrokenPipeError):
        return 0
    _print_error(f"{program}: cannot write to standard output: {error.strerror}\n")
    return 1


def _print_error(line: str) -> None:
    """Write to standard error. A failure is ignored: the exit code still reports the error."""
    if sys.stderr is None:
        return
    try:
        sys.stderr.write(line)
        sys.stderr.flush()
    except OSError:
        _redirect_to_null(sys.stderr)


def _redirect_to_null(stream: TextIO) -> None:
    """Redirect a stream whose write failed. Python flushes it at exit, which would fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
