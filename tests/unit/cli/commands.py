"""Runs the `microos` command from a trio test."""

import os
import subprocess
import sys
from functools import partial
from typing import Any

import trio

from tests.support import terminal

MAIN = "from microos._cli import main; main()"

Ended = subprocess.CompletedProcess[bytes]


async def microos(*arguments: str, code: str = "", **variables: Any) -> Ended:
    """Run `microos` with these MICROOS_ variables and no others.

    Args:
        code: Run this in a new process. Commands that handle signals need one, too.
    """
    if not code and arguments[0] not in ("lock", "leader"):
        ended = await trio.to_thread.run_sync(partial(terminal.microos, *arguments, **variables))
        output, errors = ended.stdout.encode(), ended.stderr.encode()
        return subprocess.CompletedProcess(arguments, ended.returncode, output, errors)
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("MICROOS_")}
    return await trio.run_process(
        [sys.executable, "-c", code or MAIN, *arguments],
        env={**inherited, **variables},
        capture_stdout=True,
        capture_stderr=True,
        check=False,
    )
