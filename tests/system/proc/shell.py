"""Follows a page as its reader would: edits its files, and runs its commands in one shell."""

import os
import re
import select
import signal
import subprocess
import time
from doctest import ELLIPSIS, NORMALIZE_WHITESPACE, OutputChecker
from importlib.util import cache_from_source
from itertools import pairwise
from pathlib import Path

from tests.support.processes import TIMEOUT
from tests.system.proc.pages import BLOCK

COMMAND_TIMEOUT = 4 * TIMEOUT
"""The timeout for one command on a busy machine, in seconds."""

RETRY_DELAY = 0.5
"""The delay between attempts, in seconds."""

RESULT = re.compile(r"(.*\S)\s+# ([{\d].*)")
"""A command with its expected output in a trailing comment."""


class Shell:
    """A shell that runs one command at a time. Its child processes log to the file `log`."""

    def __init__(self, folder: Path, environment: dict[str, str]) -> None:
        self._folder = folder
        self._process = subprocess.Popen(
            ["bash"],
            cwd=folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        self._write("set -o pipefail")
        self._write('exec 3>&1 >log 2>&1; curl() { command curl -s --fail-with-body "$@"; }')

    def _write(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{line}\n".encode())
        self._process.stdin.flush()

    def run(self, line: str) -> tuple[int, str]:
        """Run a command, and return its exit status and output."""
        assert self._process.stdout is not None
        output = self._folder / "output"
        output.write_text("")
        target = output.with_name("log") if re.search(r" &( |$)", line) else output
        self._write(f"{{ {line}\n}} >> {target}; echo $? >&3")
        is_done, _, _ = select.select([self._process.stdout], [], [], COMMAND_TIMEOUT)
        assert is_done, f"{line}: still running after {COMMAND_TIMEOUT:g} s"
        return int(self._process.stdout.readline()), output.read_text()

    def repeat(self, line: str, expected: str) -> None:
        """Retry a command until it prints `expected` or, if that is empty, until it succeeds."""
        end, options = time.monotonic() + COMMAND_TIMEOUT, ELLIPSIS | NORMALIZE_WHITESPACE
        while True:
            status, output = self.run(line)
            same = OutputChecker().check_output(expected, f"{output}\n", options)
            if same if expected else status == 0:
                return
            assert time.monotonic() < end, (line, status, output, expected)
            time.sleep(RETRY_DELAY)

    def close(self) -> None:
        """Kill the shell and all its child processes."""
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate(timeout=TIMEOUT)


def assert_is_excerpt(code: str, file: Path) -> None:
    """Check that the file contains the code in order. `...` stands for omitted lines."""
    parts = (re.escape(part.strip()) for part in code.split("..."))
    assert re.search(".*".join(parts), file.read_text(), re.DOTALL), f"not in {file}:\n{code}"


def apply_diff(diff: str, project: Path) -> None:
    """Change the one place that a diff fits, in the file that its first line names."""
    name, *lines = diff.removeprefix("# ").splitlines(keepends=True)
    before = "".join(line[1:] for line in lines if line[0] != "+")
    after = "".join(line[1:] for line in lines if line[0] != "-")
    file = project / name.strip()
    assert file.read_text().count(before) == 1, diff
    file.write_text(file.read_text().replace(before, after))
    # Python would reuse the bytecode if the size and the time in seconds are unchanged.
    Path(cache_from_source(file)).unlink(missing_ok=True)


def follow(text: str, checkout: Path, project: Path, environment: dict[str, str]) -> None:
    """Follow a page whose commands start in `checkout`, and whose files are in `project`."""
    shell = Shell(checkout, environment)
    try:
        for (language, code), (following, output) in pairwise([*BLOCK.findall(text), ("", "")]):
            if language in ("python", "toml"):
                name, _, content = code.removeprefix("# ").partition("\n")
                if (project / name).exists():
                    assert_is_excerpt(content, project / name)
                else:
                    (project / name).write_text(content)
            if language == "diff":
                apply_diff(code, project)
            lines = code.splitlines() if language == "sh" else []
            for line in lines:
                result = RESULT.fullmatch(line)
                command, expected = result.groups() if result is not None else (line, "")
                if following == "text" and line == lines[-1]:
                    expected = output
                if command.startswith("kill"):
                    shell.run(command)  # Ignore the exit status of killed processes.
                elif not command.startswith("pip "):
                    shell.repeat(command, expected)
    finally:
        shell.close()
