"""Takes examples/django_site through releases, logrotate, a cron job and a restart, under load."""

import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import count, pairwise
from pathlib import Path

import httpx
import pytest

from tests.api.integrations.sites import Site, post
from tests.support.environments import ROOT, clean_environment
from tests.support.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.alone, pytest.mark.linux("/proc")]

README = "examples/django_site/README.md"

ADDITIONS = {
    "mysite/settings.py": """
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": STATE_DIR / "app.log"}},
    "root": {"handlers": ["file"]},
}
if "WITHOUT_MICROOS" in os.environ:
    INSTALLED_APPS.remove("microos.integrations.django")
    ROOT_URLCONF = "mysite.plain"
    del CACHES, SESSION_ENGINE, CHANNEL_LAYERS
""",
    "mysite/plain.py": """
from django.http import HttpResponse
from django.urls import path
urlpatterns = [path("note/<word>", lambda request, word: HttpResponse())]
""",
    "guestbook/tasks.py": """
import logging, time
from django.conf import settings

@guestbook.task
def note(word: str) -> None:
    while word == "slow" and not (settings.STATE_DIR / "go").exists():
        (settings.STATE_DIR / "waiting").touch()
        time.sleep(0.05)
    logging.warning("noted %s in RELEASE", word)
""",
    "mysite/urls.py": """
from django.contrib.auth.decorators import login_required
from django.http import HttpResponse
from guestbook.tasks import note
from microos.integrations.django import node

@login_required
def enqueue_note(request, word):
    return HttpResponse(node.tasks.enqueue(note, word).id)

urlpatterns.append(path("note/<word>", enqueue_note))
""",
    "cron.py": """
import time
from django.conf import settings
from django.core.cache import cache
while not (settings.STATE_DIR / "go").exists():
    cache.set("progress", 1)
    (settings.STATE_DIR / "cron").touch()
    time.sleep(0.2)
""",
}


class Deployment(Site):
    """Each release has its own code and virtual environment, and `current` leads to the latest."""

    def __init__(self, path: Path) -> None:
        self._environment = clean_environment(README, "With gunicorn")
        super().__init__(path, self._environment)
        self.state = path / "state"
        self.variables["STATE_DIRECTORY"] = str(self.state)
        self.variables.pop("PYTHONPATH", None)
        self.python = f"{path}/current/venv/bin/python"
        self.accepted: list[int] = []
        """The notes that the site has promised to log."""

    def release(self, name: str) -> None:
        folder = self.path / name
        shutil.copytree((ROOT / README).parent, folder)
        for file, code in ADDITIONS.items():
            with (folder / file).open("a") as output:
                output.write(code.replace("RELEASE", name))
        shutil.copytree(self._environment.path, folder / "venv", symlinks=True)
        [package] = folder.glob("venv/lib/*/site-packages/microos")
        package.unlink()
        shutil.copytree(ROOT / "microos", package)
        (self.path / "next").symlink_to(name)
        (self.path / "next").replace(self.path / "current")

    def serve(self, variables: str = "") -> subprocess.Popen[bytes]:
        options = f"--workers 2 --chdir {self.path}/current --bind {self.address}"
        return self.start(f"env {variables} {self.python} -m gunicorn mysite.wsgi {options}")

    def processes(self) -> dict[Path, str]:
        """Return the working directory of each process that the deployment has caused."""
        found = {}
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if bytes(self.state) in (process / "environ").read_bytes():
                    found[process] = (process / "cwd").readlink().name
        return found

    def notes(self, pattern: str = "app.log*") -> str:
        return "".join(file.read_text() for file in self.state.glob(pattern))

    def wait_for_responses(self) -> None:
        goal = len(self.accepted) + 10
        eventually(lambda: len(self.accepted) >= goal, "the site responds")

    @contextmanager
    def under_load(self, client: httpx.Client) -> Iterator[list[float]]:
        """Yield the times of the responses. Each must be a success, which takes a session."""
        times: list[float] = []
        is_over = threading.Event()
        self.accepted.clear()

        def visit() -> None:
            numbers = count()
            while not is_over.wait(0.03):
                number = next(numbers)
                with suppress(httpx.TransportError):
                    assert client.get(f"/note/{number}").status_code == 200
                    times.append(time.monotonic())
                    self.accepted.append(number)

        with ThreadPoolExecutor() as pool:
            visitor = pool.submit(visit)
            try:
                self.wait_for_responses()
                yield times
                self.wait_for_responses()
            finally:
                is_over.set()
                visitor.result()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Deployment]:
    with closing(Deployment(tmp_path)) as site:
        yield site
        print(site.log, *(line for line in site.notes().splitlines() if "noted" not in line))


def longest_gap(times: list[float]) -> float:
    return max(later - earlier for earlier, later in pairwise(times))


def outage_without_microos(site: Deployment) -> float:
    server = site.serve("WITHOUT_MICROOS=1")
    with site.client() as client, site.under_load(client) as times:
        site.stop(server)
        server = site.serve("WITHOUT_MICROOS=1")
    site.stop(server)
    return longest_gap(times)


def deploy(site: Deployment, server: subprocess.Popen[bytes], old: str, new: str) -> None:
    site.release(new)
    server.send_signal(signal.SIGHUP)
    eventually(lambda: f"in {new}" in site.notes(), "the tasks have the new code")
    eventually(lambda: old not in site.processes().values(), "nothing uses the old release")
    shutil.rmtree(site.path / old)
    site.wait_for_responses()


def test_housekeeping_loses_nothing_and_barely_delays_the_site(site: Deployment) -> None:
    site.release("first")
    manage = f"{site.python} current/manage.py"
    site.run(f"{manage} migrate")
    site.variables["DJANGO_SUPERUSER_PASSWORD"] = "secret"
    site.run(f"{manage} createsuperuser --no-input --username ann --email ann@example.com")
    usual_outage = outage_without_microos(site)
    server = site.serve()
    site.wait_ready()

    with site.client() as client:
        assert post(client, "/accounts/login/", username="ann", password="secret") == 302
        with site.under_load(client) as times:
            deploy(site, server, "first", "second")
            deploy(site, server, "second", "third")

            (site.state / "app.log").rename(site.state / "app.log.1")
            server.send_signal(signal.SIGHUP)
            eventually(lambda: "noted" in site.notes("app.log"), "the tasks log to the new file")

            # Like cron, `cat` waits until nothing holds the job's output open.
            job = f"nice {manage} shell <current/cron.py 2>&1 | cat"
            cron = site.start(f"bash -o pipefail -c '{job}'")
            client.get("/note/slow").raise_for_status()
            eventually((site.state / "cron").exists, "the cron job runs")
            eventually((site.state / "waiting").exists, "the slow task runs")
            stopped_at = time.monotonic()
            site.stop(server)
            restarted_at = time.monotonic()
            server = site.serve()
            site.wait_for_responses()
            (site.state / "go").touch()
            assert cron.wait(TIMEOUT) == 0

    def have_all_run() -> bool:
        notes = site.notes()
        return all(f"noted {word} " in notes for word in ["slow", *site.accepted])

    eventually(have_all_run, "every task has run")
    site.stop(server)
    eventually(lambda: not site.processes(), "no process is left")
    print(f"longest outage: {longest_gap(times):.1f} s, and {usual_outage:.1f} s without microos")
    print(f"the server stopped from 0 s to {restarted_at - stopped_at:.1f} s")
    for earlier, later in pairwise(times):
        if later - earlier > 0.5:
            print(f"no response from {earlier - stopped_at:.1f} s to {later - stopped_at:.1f} s")
    assert longest_gap(times) <= usual_outage + 5
