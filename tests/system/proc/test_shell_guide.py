"""Runs the commands of the shell guide and checks their results."""

import json
import os
import re
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.environments import ROOT, clean_environment
from tests.support.processes import TIMEOUT, eventually, free_port

pytestmark = [pytest.mark.proc, pytest.mark.slow]

GUIDE = "docs/guides/shell.md"
PORTS = ("7946", "7947")


class Shell:
    """Runs the guide's commands, substituting free ports for the documented ones."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._ports = {port: str(free_port()) for port in PORTS}
        (folder / "examples").symlink_to(ROOT / "examples")
        self._environment = {
            **os.environ,
            **clean_environment(GUIDE).variables,
            "MICROOS_NODE": f"127.0.0.1:{self._ports[PORTS[0]]}",
            "MICROOS_RAFT__QUIET": "0.5",
        }

    def _line(self, line: str) -> list[str]:
        for port, ours in self._ports.items():
            line = line.replace(f":{port}", f":{ours}")
        return ["bash", "-c", line]

    def begin(self, line: str) -> None:
        """Run a line that ends in `&` in the background."""
        process = subprocess.Popen(
            self._line(f"{line} wait"),
            cwd=self._folder,
            env=self._environment,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

        def end() -> None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait(TIMEOUT)

        self._stack.callback(end)

    def run(self, line: str) -> str:
        """Run a line and return its output."""
        result = subprocess.run(
            self._line(line),
            cwd=self._folder,
            env=self._environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=2 * TIMEOUT,
        )
        assert result.returncode == 0, (line, result.returncode, result.stdout, result.stderr)
        return result.stdout

    def is_formed(self) -> bool:
        """Return whether the three nodes have formed a cluster and discovered the shop."""
        try:
            outputs = [self.run(f"microos {what} --json") for what in ("members", "services")]
            self.run("microos config list")
        except AssertionError:
            return False
        return outputs[0].count("alive") == 3 and "orders" in outputs[1]


def test_the_commands_of_the_shell_guide_work(tmp_path: Path) -> None:
    text = (ROOT / GUIDE).read_text(encoding="utf-8")
    [block] = [b for b in re.findall(r"```sh\n(.*?)```", text, re.DOTALL) if "microos-node" in b]
    lines = [line for line in block.splitlines() if not line.startswith("#")]
    outputs: dict[str, str] = {}
    with ExitStack() as stack:
        shell = Shell(tmp_path, stack)
        for line in lines:
            if line.endswith("&"):
                shell.begin(line)
        eventually(shell.is_formed, "the guide's nodes have formed a cluster")
        for line in lines:
            if not line.endswith("&"):
                outputs[line] = shell.run(line)

    def output_of(command: str) -> str:
        [found] = [output for line, output in outputs.items() if command in line]
        return found

    assert "3 nodes, 4 services" in output_of("what to do next")
    assert output_of("microos members").count("alive") == 3
    assert "stock" in output_of("microos services")
    assert "o-1" in output_of("orders.place")
    assert json.loads(output_of("kv get carts ann")) == ["book"]
    assert json.loads(output_of("config get")) == {"per_minute": 600}
    assert re.fullmatch(r"alone, under \d+\n", output_of("microos lock ledger"))
    assert "nightly" in output_of("microos locks")
    assert {*re.findall(r"^\w+", output_of("ring show"), re.MULTILINE)} >= {"epoch", "a", "b"}
    assert json.loads(output_of("status --json"))["ready"] is True
    secret = tmp_path / "secret"
    assert secret.stat().st_mode & 0o777 == 0o600
    assert secret.read_text(encoding="utf-8").strip()
