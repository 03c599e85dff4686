"""A project in which tests start `microos run` and `microos dev`."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.environments import environment_with
from tests.support.processes import TIMEOUT, eventually

SERVICE = """\
import os, pathlib, time
import {library}
import microos

service = microos.Service("shop")

@service.lifespan
{a}def pool():
    if os.path.exists("broken"):
        raise OSError("no database")
    # Unlike `print`, one write is never interleaved with the log.
    os.write(1, b"opened %d\\n" % os.getpid())
    {w}{library}.sleep(1e6 * os.path.exists("stuck"))
    yield "pool"
    os.write(1, b"closed %d\\n" % os.getpid())

@service.rpc
{a}def work() -> str:
    print("working", flush=True)
    while not os.path.exists("done"):
        {w}{library}.sleep(0.01)
    return pool.get()
"""


class Project:
    """A directory in which commands run, with one log for all of them."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.started: list[subprocess.Popen[bytes]] = []
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("MICROOS_")}
        self.environment = {**inherited, "MICROOS_CLUSTER": f"run-{os.urandom(4).hex()}"}
        self.environment |= environment_with("microos[cli]").variables

    def write_service(self, library: str = "asyncio") -> None:
        a, w = ("", "") if library == "time" else ("async ", "await ")
        (self.path / "shop.py").write_text(SERVICE.format(library=library, a=a, w=w))

    def start(self, line: str, directory: str = "") -> subprocess.Popen[bytes]:
        with (self.path / "log").open("ab") as log:
            process = subprocess.Popen(
                ["microos", *line.split()],
                cwd=self.path / directory,
                env=self.environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.started.append(process)
        return process

    def run(self, line: str, directory: str = "") -> int:
        return self.start(line, directory).wait(TIMEOUT)

    def find(self, pattern: str) -> list[Any]:
        return re.findall(pattern, (self.path / "log").read_text())

    def wait_for(self, pattern: str, count: int = 1) -> list[Any]:
        eventually(lambda: len(self.find(pattern)) >= count, f"{count} of {pattern!r}")
        return self.find(pattern)


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    project = Project(tmp_path)
    yield project
    (tmp_path / "done").touch()
    for process in project.started:
        process.kill()
        process.wait(TIMEOUT)
    print((tmp_path / "log").read_text())
