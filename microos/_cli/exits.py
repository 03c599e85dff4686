"""Exit codes and error reporting for the command line.

| code | meaning |
|---|---|
| 0 | success |
| 1 | not found, or any other error |
| 2 | invalid usage or settings |
| 3 | `UnavailableError`: nothing was changed, so it is safe to retry |
| 4 | `UncertainError`: the change may have been applied |
| 5 | `RejectedError`: retrying won't help |
"""

import json
import os
import sys
from typing import TextIO

from microos._base.addresses.urls import redact_urls
from microos._base.telemetry.log_record import escape_for_terminal
from microos.errors import (
    MicroosError,
    RejectedError,
    SettingsError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.failure import shown_fields

USAGE = 2
UNAVAILABLE = 3
INTERRUPTED = 130
"""The conventional shell exit code for an interrupted process, 128 + SIGINT."""

CODES: tuple[tuple[type[MicroosError], int], ...] = (
    (SettingsError, USAGE),
    (UnavailableError, UNAVAILABLE),
    (UncertainError, 4),
    (RejectedError, 5),
)


def report_error(program: str, error: MicroosError) -> int:
    """Print an error on one line, or one line per invalid setting, and return the exit code."""
    lines = error.errors if isinstance(error, SettingsError) else [" ".join(str(error).split())]
    fields = shown_fields(error)
    if fields is not None:
        suffix = f" {json.dumps(fields, ensure_ascii=False)}" if fields else ""
        lines = [f"{error.error_name}: {lines[0]}{suffix}"]
    for line in lines:
        _print_error(f"{program}: {escape_for_terminal(redact_urls(line))}\n")
    return next((code for kind, code in CODES if isinstance(error, kind)), 1)


def report_write_error(program: str, error: OSError) -> int:
    """Return the exit code for a failed write to standard output. A broken pipe is not an error."""
    _redirect_to_null(sys.stdout)
    if isinstance(error, BrokenPipeError):
        return 0
    _print_error(f"{program}: cannot write to standard output: {error.strerror}\n")
    return 1


def _print_error(line: str) -> None:
    """Write to standard error, ignoring failures because the exit code still reports the error."""
    if sys.stderr is None:
        return
    try:
        sys.stderr.write(line)
        sys.stderr.flush()
    except OSError:
        _redirect_to_null(sys.stderr)


def _redirect_to_null(stream: TextIO) -> None:
    """Redirect a broken stream to the null device, so that flushing it at exit doesn't fail too."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
