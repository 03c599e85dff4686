"""Runs `microos` in the test process, because starting a new one takes ten times as long."""

import os
import subprocess
import sys
from io import BytesIO, TextIOWrapper
from typing import Any

import pytest

from microos._cli.commands import run

Ended = subprocess.CompletedProcess[str]


class Output(BytesIO):
    """A standard output that raises `KeyboardInterrupt` after some lines, simulating Ctrl-C."""

    def __init__(self, lines: int | None) -> None:
        super().__init__()
        self._lines = lines

    def flush(self) -> None:
        if self._lines is not None and self.getvalue().count(b"\n") >= self._lines:
            raise KeyboardInterrupt


def microos(
    *arguments: str, input: str | bytes = "", lines: int | None = None, **variables: Any
) -> Ended:
    """Run one command and return its exit code and output.

    Args:
        input: Its standard input, which is not a terminal.
        lines: Interrupt the command once it has printed this many lines.
        variables: The only `MICROOS_` variables in its environment.
    """
    output, errors = (
        TextIOWrapper(stream, "utf-8", write_through=True) for stream in (Output(lines), BytesIO())
    )
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("MICROOS_")]:
            patch.delenv(name)
        for name, value in variables.items():
            patch.setenv(name, value)
        data = input.encode() if isinstance(input, str) else input
        patch.setattr(sys, "stdin", TextIOWrapper(BytesIO(data)))
        patch.setattr(sys, "stdout", output)
        patch.setattr(sys, "stderr", errors)
        code = run(arguments)
    strings = (stream.buffer.getvalue().decode() for stream in (output, errors))
    return subprocess.CompletedProcess(arguments, code, *strings)
