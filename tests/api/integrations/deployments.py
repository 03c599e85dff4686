"""A site whose tasks run in a dedicated worker."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from microos._hosting.workers.siblings import live_processes
from tests.api.integrations.sites import Site
from tests.support.environments import environment_with
from tests.support.processes import eventually

DJANGO = "python -m django microos_worker"

RUN = "microos run mysite.tasks:shop"

SUPERVISED = f"{RUN} --workers 1"

SETTINGS = """
SECRET_KEY, ROOT_URLCONF = "x" * 50, "mysite.urls"
INSTALLED_APPS = ["microos.integrations.django", "mysite"]
"""

TASKS = """
import json, logging, os, pathlib, time
import microos

ROOT = pathlib.Path(os.environ["ROOT"])
RELEASE = os.environ.setdefault("RELEASE", "{release}")  # As from a `.env` file.
imported_in = os.getpid()
shop = microos.Service("shop")
logger = logging.getLogger("shop")
logger.addHandler(logging.FileHandler(ROOT / "shop.log"))

@shop.task(backoff=0)
def work(name: str) -> None:
    with open(ROOT / f"{{name}}.attempts", "a") as file:
        print(json.dumps(dict(release=RELEASE, imported_in=imported_in)), file=file)
    while (ROOT / f"{{name}}.hold").exists():
        time.sleep(0.05)
    logger.warning("finished %s", name)
    (ROOT / f"{{name}}.finished").touch()

@shop.task(executor="thread")
def in_thread(name: str) -> None:
    work(name)
"""

ENQUEUE = """
import sys, microos.blocking, mysite.tasks
with microos.blocking.open(client=True) as node:
    node.tasks.enqueue(getattr(mysite.tasks, sys.argv[1]), sys.argv[2], timeout=60)
"""


class Deployment(Site):
    """Releases behind the symlink `current`, which is the working directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        super().__init__(root, environment_with("microos[cli,django]", "gunicorn"))
        self.path = root / "current"
        self.variables |= {
            "ROOT": str(root),
            "PWD": str(self.path),
            "DJANGO_SETTINGS_MODULE": "mysite.settings",
            "MICROOS_DATA_DIR": str(root / "data"),
            "MICROOS_TASK__PROCESSES": "2",
        }
        self.deploy("one")

    def deploy(self, release: str, extra: str = "") -> None:
        (self.root / release).mkdir()
        self.path.unlink(missing_ok=True)
        self.path.symlink_to(release)
        files = {"__init__": "", "urls": "urlpatterns = []", "settings": SETTINGS}
        files["tasks"] = TASKS.format(release=release) + extra
        self.write({f"mysite/{name}.py": text for name, text in files.items()})
        self.write({"enqueue.py": ENQUEUE})

    def start_worker(self, command: str) -> subprocess.Popen[bytes]:
        worker = self.start(command)
        self.wait_for_log("task.runner_started" if command != DJANGO else "is ready")
        return worker

    def wait_for_log(self, text: str, count: int = 1) -> None:
        eventually(lambda: self.log.count(text) >= count, f"the log says {text!r}")

    def attempts(self, name: str) -> list[Any]:
        path = self.root / f"{name}.attempts"
        return [*map(json.loads, path.read_text().splitlines())] if path.exists() else []

    def begin(self, name: str, function: str = "work") -> Any:
        (self.root / f"{name}.hold").touch()
        self.run(f"python enqueue.py {function} {name}")
        return eventually(lambda: self.attempts(name), f"{name} has started")[0]

    def finish(self, name: str) -> None:
        (self.root / f"{name}.hold").unlink()
        eventually((self.root / f"{name}.finished").exists, f"{name} has finished")
        assert len(self.attempts(name)) == 1

    def processes(self, role: str) -> list[Any]:
        return [each for each in live_processes(self.root / "data") if each.role == role]

    def has_one_new_runner(self, old: str) -> bool:
        """Return whether a reload has ended, so that only its runner takes tasks."""
        names = [each.runner for each in self.processes("runner") if each.runner]
        return len(names) == 1 and names != [old]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Deployment]:
    with closing(Deployment(tmp_path)) as site:
        yield site
        for process in live_processes(tmp_path / "data"):  # Some have process groups of their own.
            os.kill(process.pid, signal.SIGKILL)
    print(site.log)
