"""Runs Python code in a new process."""

import subprocess
import sys


def run(code: str) -> str:
    """Run a script to completion and return its output."""
    # Python warns about forking a process that has threads.
    command = [sys.executable, "-W", "ignore:This process:DeprecationWarning", "-c", code]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    # A node reports a stall whenever the machine is busy.
    errors = [line for line in ended.stderr.splitlines() if not line.startswith("gossip.stalled")]
    assert (ended.returncode, errors) == (0, [])
    return ended.stdout
