"""Runs the application in `celery_shop.py`."""

import os
import subprocess
from pathlib import Path

from tests.support.environments import environment_with
from tests.support.processes import TIMEOUT, eventually

SOURCE = Path(__file__).with_name("celery_shop.py").read_text()


class Site:
    """A folder with the application, in which workers and scripts run."""

    def __init__(self, path: Path, *requirements: str) -> None:
        self.path = path
        (path / "shop").mkdir()
        (path / "shop/__init__.py").touch()
        (path / "shop/tasks.py").write_text(SOURCE)
        (path / "shop/journal").touch()
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith("MICROOS_")}
        self.environment |= environment_with("microos[cli,celery]", *requirements).variables
        self.environment |= {"MICROOS_DATA_DIR": str(path / "data"), "PYTHONPATH": str(path)}
        self._started: list[subprocess.Popen[bytes]] = []

    def start(self, command: str, **variables: str) -> subprocess.Popen[bytes]:
        with (self.path / "log").open("ab") as log:
            process = subprocess.Popen(
                command.split(),
                cwd=self.path,
                env=self.environment | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def worker(self, options: str = "", **variables: str) -> subprocess.Popen[bytes]:
        before = self.log.count("service.ready")
        process = self.start(f"microos run shop.tasks:app {options}", **variables)
        eventually(lambda: self.log.count("service.ready") > before, "the worker is ready")
        return process

    def run(self, *command: str, **variables: str) -> tuple[int, str]:
        done = subprocess.run(
            command,
            cwd=self.path,
            env=self.environment | variables,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=2 * TIMEOUT,
            check=False,
        )
        return done.returncode, done.stdout

    def script(self, code: str, **variables: str) -> str:
        """Run code in a process that never imports microos itself, and return its last line."""
        status, output = self.run("python", "-c", f"from shop.tasks import *\n{code}", **variables)
        assert status == 0, output
        return output.strip().rpartition("\n")[2]

    @property
    def log(self) -> str:
        path = self.path / "log"
        return path.read_text() if path.exists() else ""

    def journal(self, word: str) -> list[str]:
        lines = (self.path / "shop/journal").read_text().splitlines()
        return [line.replace(word, "ID") for line in lines if word in line]

    def wait_started(self, id: str, times: int = 1) -> None:
        eventually(lambda: self.journal(id).count("started ID") == times, "the task has started")

    def open_gate(self, name: str) -> None:
        (self.path / "shop" / name).touch()

    def close(self) -> None:
        for process in self._started:
            process.terminate()
        for process in self._started:
            try:
                process.wait(TIMEOUT)
            finally:
                process.kill()
        print(self.log[-20_000:])
