"""Finds the code and the commands in a guide, and runs them in a folder of their own."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.environments import clean_environment, environment_with
from tests.support.processes import TIMEOUT, free_port

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
GUIDES = DOCS / "guides"
BIN = Path(sys.executable).parent


def blocks(guide: str, language: str) -> dict[str, str]:
    """Return a guide's code blocks, keyed by the file name in their first line (`# shop.py`)."""
    text = (GUIDES / guide).read_text(encoding="utf-8")
    found = re.findall(rf"```{language}\n(?:# ([\w.]+)\n)?(.*?)```", text, re.DOTALL)
    return {name or f"unnamed {number}": code for number, (name, code) in enumerate(found)}


def commands(guide: str, program: str) -> list[str]:
    """Return the shell commands in a guide that invoke `program`."""
    lines = "\n".join(blocks(guide, "sh").values()).splitlines()
    return [line for line in lines if line.startswith(program)]


def runbook_steps(page: str, heading: str) -> list[list[str]]:
    """Return the commands of each shell block in a section of a runbook."""
    text = (DOCS / "runbooks" / page).read_text(encoding="utf-8")
    [section] = [each for each in text.split("\n## ") if each.startswith(f"{heading}\n")]
    steps = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    return [[line.strip() for line in step.strip().splitlines()] for step in steps]


class Folder:
    """A working directory that contains a guide's files and runs its commands.

    The commands find only microos itself, until `install` adds what a guide names.

    Args:
        node: The seed address for client nodes.
    """

    def __init__(self, path: Path, node: str) -> None:
        self._path = path
        self.port = str(free_port())
        self.environment = {
            **os.environ,
            **environment_with().variables,
            "HOME": str(path),
            "MICROOS_NODE": node,
            "PYTHONPATH": str(path),
            "UVICORN_TIMEOUT_WORKER_HEALTHCHECK": "60",  # It would kill a worker that is slow.
        }
        self._started: list[subprocess.Popen[bytes]] = []

    def install(self, page: str, *sections: str) -> None:
        """Follow a page's `pip install` commands, as `clean_environment` does."""
        self.environment |= clean_environment(page, *sections).variables

    def write(self, files: dict[str, str]) -> None:
        for name, code in files.items():
            (self._path / name).write_text(code.replace("port=8000", f"port={self.port}"))

    def start(self, command: str) -> subprocess.Popen[bytes]:
        """Start a command in the background."""
        with (self._path / "log").open("ab") as log:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self._path,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def serve(self, command: str) -> subprocess.Popen[bytes]:
        """Start one of the guide's web servers on a free port."""
        option = "--bind 127.0.0.1:" if command.startswith("gunicorn") else "--port "
        return self.start(
            command if command.startswith("python") else f"{command} {option}{self.port}"
        )

    def run(self, command: str, timeout: float = TIMEOUT) -> str:
        """Run a command and return its output."""
        result = subprocess.run(
            ["bash", "-c", command.replace(":8000", f":{self.port}")],
            cwd=self._path,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        return result.stdout if result.returncode == 0 else ""

    @property
    def log(self) -> str:
        return (self._path / "log").read_text()

    def close(self) -> None:
        for process in self._started:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait(TIMEOUT)


TOP_TO_BOTTOM = [
    "docs/README.md",
    "docs/libraries/*.md",
    "docs/packages/*.md",
    "docs/coming-from/consul.md",
    "docs/coming-from/grpc.md",
    "docs/coming-from/redis.md",
]
"""The pages that `tests/system/proc/pages.py` runs."""
