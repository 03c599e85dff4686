"""`microos top`: its output and terminal handling."""

import fcntl
import json
import os
import pty
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from microos._cli.top import format_tables
from tests.support.processes import CLUSTER, TIMEOUT, Process, Processes

SCRIPT = str(Path(sys.executable).with_name("microos"))

ENTER, LEAVE = "\x1b[?1049h", "\x1b[?1049l"
"""The escape sequences that switch to the alternate screen and back."""
SHOW_CURSOR = "\x1b[?25h"

CALLS = {"error_rate": 0.25, "p50_ms": 1.5, "p99_ms": 1500.0}
FOUND: dict[str, Any] = {
    "services": [{"name": f"service-{n}", "rate": float(n), **CALLS} for n in range(30)],
    "endpoints": [{"name": "evil\x1b[2J\nname" * 9, "rate": 1.0, **CALLS}],
    "nodes": [
        {"name": "a", "state": "alive", "cpu": 0.5, "memory_bytes": 2**26, "running": 3},
        {"name": "b", "state": "dead"},
    ],
    "missing": ["b"],
}


def test_tables_fit_every_terminal() -> None:
    for width in range(20, 130, 7):
        for height in range(13, 50, 3):
            lines = format_tables(FOUND, None, width, height)
            assert max(map(len, lines)) <= width
            assert len(lines) <= height
            assert "".join(lines).isprintable()
    text = "\n".join(format_tables(FOUND, None, 100))
    assert "service-9       9.0   25.0%  1.5 s  1.5 ms" in text
    assert text.index("service-29") < text.index("service-9 ") < text.index("service-0 ")
    assert text.index("dead") < text.index("alive")
    by_name = "\n".join(format_tables(FOUND, 0, 100))
    assert by_name.index("service-0 ") < by_name.index("service-29") < by_name.index("service-9 ")


class Terminal:
    """A pseudo terminal in which `microos top` runs."""

    def __init__(self, node: Process) -> None:
        self._main, self.end = pty.openpty()
        fcntl.ioctl(self.end, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        self.before = termios.tcgetattr(self.end)
        self.output = ""
        self.process = subprocess.Popen(
            [SCRIPT, "top", "--node", node.address, "--cluster", CLUSTER, "--timeout", "2"],
            stdin=self.end,
            stdout=self.end,
            stderr=self.end,
            env={**os.environ, "TERM": "xterm"},
        )

    def read_until(self, text: str) -> None:
        until = time.monotonic() + TIMEOUT
        while text not in self.output:
            assert time.monotonic() < until, self.output
            if select.select([self._main], [], [], 0.05)[0]:
                self.output += os.read(self._main, 65536).decode()

    def press(self, key: str) -> None:
        os.write(self._main, key.encode())

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._main)
        os.close(self.end)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Process]:
    with Processes(tmp_path) as nodes:
        yield nodes.form(1)[0]


@pytest.mark.proc
@pytest.mark.slow
def test_the_terminal_is_restored_on_every_exit(node: Process) -> None:
    def sent(number: signal.Signals) -> Callable[[Terminal], None]:
        return lambda terminal: terminal.process.send_signal(number)

    ends: tuple[tuple[int, Callable[[Terminal], None]], ...] = (
        (0, lambda terminal: terminal.press("q")),
        (130, sent(signal.SIGINT)),
        (143, sent(signal.SIGTERM)),
        (129, sent(signal.SIGHUP)),
        (3, lambda terminal: node.kill()),
    )
    for code, end in ends:
        with closing(Terminal(node)) as terminal:
            terminal.read_until("MEMORY")
            assert terminal.output.startswith(ENTER)
            assert termios.tcgetattr(terminal.end) != terminal.before
            terminal.output = ""
            terminal.press("\x1a")  # Ctrl+Z doesn't suspend it, so it draws the next screen.
            terminal.read_until("MEMORY")
            end(terminal)
            terminal.read_until(LEAVE)
            terminal.read_until(SHOW_CURSOR)
            assert terminal.process.wait(TIMEOUT) == code
            assert termios.tcgetattr(terminal.end) == terminal.before


@pytest.mark.proc
@pytest.mark.slow
def test_without_a_terminal_the_statistics_are_printed_once(node: Process) -> None:
    def run(*options: str) -> str:
        command = [SCRIPT, "top", "--node", node.address, "--cluster", CLUSTER, *options]
        ended = subprocess.run(command, capture_output=True, text=True, check=True, timeout=TIMEOUT)
        return ended.stdout

    text, found = run(), json.loads(run("--json"))

    assert (text.count("MEMORY"), "\x1b" in text) == (1, False)
    assert (found["nodes"][0]["name"], found["nodes"][0]["state"]) == ("a", "alive")
    assert found["missing"] == []
