"""A Django site whose server, task worker and commands share nothing but a volume."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from microos._base.process import platform
from microos._hosting.workers.siblings import live_processes
from tests.support.processes import TIMEOUT, eventually
from tests.support.servers.programs import program
from tests.system.chaos.isolation import isolated, reason_to_skip

pytestmark = pytest.mark.system

FILES = {
    "__init__.py": "",
    "settings.py": """
SECRET_KEY = "-"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["microos.integrations.django", "shop"]
MICROOS = {"SERVE": False, "RPC": {"TIMEOUT": 60}}
CACHES = {"default": {"BACKEND": "microos.integrations.django.MicroosCache"}}
""",
    "tasks.py": """
import os, microos
from django.core.cache import cache

jobs = microos.Service("jobs")

@jobs.rpc
def where() -> str:
    return os.environ["CONTAINER"]

@jobs.task
def remember() -> None:
    cache.set("container", where(), None)
""",
    "urls.py": """
from django.core.cache import cache
from django.http import HttpResponse
from django.urls import path
from microos.integrations.django import node
from shop import tasks

def work(request):
    cache.delete("container")
    node.tasks.enqueue(tasks.remember).result(timeout=120)
    return HttpResponse(f"{cache.get('container')} {node.call(tasks.where)}")

urlpatterns = [path("work", work)]
""",
}

ENTRYPOINT = """
ip link set lo up && mkdir -p "$TMPDIR" "$MICROOS_DATA_DIR" &&
mount --bind volume "$MICROOS_DATA_DIR" && exec "$@"
"""

SERVER = ("gunicorn", "django.core.wsgi:get_wsgi_application()", "-b", "unix:http", "-t", "0")


class Containers(ExitStack):
    """Runs each command as the first process of new network, PID and mount namespaces."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        transport = httpx.HTTPTransport(uds=str(path / "http"))
        client = httpx.Client(transport=transport, base_url="http://shop", timeout=4 * TIMEOUT)
        self.http = self.enter_context(client)

    def start(self, name: str, command: str, *arguments: str) -> subprocess.Popen[bytes]:
        variables = {
            "CONTAINER": name,
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "MICROOS_DATA_DIR": f"/run/{name * 20}",  # Most of these are too long for a socket.
            "PYTHONPATH": os.pathsep.join([str(self._path), os.environ.get("PYTHONPATH", "")]),
            **dict.fromkeys(("HOME", "TMPDIR", "XDG_RUNTIME_DIR"), "/run/tmp"),
        }
        executable = str(Path(sys.executable).with_name(command))
        with (self._path / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                isolated("sh", "-c", ENTRYPOINT, "sh", executable, *arguments),
                cwd=self._path,
                env=os.environ | variables,
                stdout=log,
                stderr=log,
            )
        self.callback(lambda: print(f"--- {name}\n{self.log(name)}"))
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def start_worker(self, name: str) -> subprocess.Popen[bytes]:
        worker = self.start(name, "django-admin", "microos_worker")
        eventually(lambda: "is ready" in self.log(name), f"{name} is ready", timeout=4 * TIMEOUT)
        return worker

    def run(self, *command: str) -> str:
        assert self.start("command", *command).wait(4 * TIMEOUT) == 0
        return self.log("command")

    def stop(self, container: subprocess.Popen[bytes]) -> None:
        (first,) = platform.child_processes(container.pid)
        os.kill(first.pid, signal.SIGTERM)
        assert container.wait(4 * TIMEOUT) == 0

    def log(self, name: str) -> str:
        return (self._path / f"{name}.log").read_text()

    def wait_healthy(self) -> None:
        eventually(lambda: "Listening at" in self.log("web"), "it listens", timeout=4 * TIMEOUT)
        eventually(
            lambda: self.http.get("/microos/health/ready").is_success,
            "the site is healthy",
            timeout=4 * TIMEOUT,
        )

    def has_agent(self) -> bool:
        return any(each.role == "agent" for each in live_processes(self._path / "volume"))


@pytest.fixture
def containers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Containers]:
    program("nft")
    if reason := reason_to_skip("ip link set lo up"):
        pytest.skip(reason)
    path = tmp_path_factory.mktemp("site")
    (path / "volume").mkdir()
    (path / "shop").mkdir()
    for name, text in FILES.items():
        (path / "shop" / name).write_text(text)
    with Containers(path) as containers:
        yield containers


def test_containers_cooperate_through_a_volume_whichever_runs_the_member(
    containers: Containers,
) -> None:
    read_cache = "from django.core.cache import cache; print('cached:', cache.get('container'))"

    # The worker comes first, so it is the member.
    first = containers.start_worker("worker")
    server = containers.start("web", *SERVER)
    containers.wait_healthy()
    assert containers.http.get("/work").text == "worker worker"

    # Its crash leaves dead sockets behind, and makes the server start an agent.
    first.kill()
    eventually(containers.has_agent, "the agent has started", timeout=4 * TIMEOUT)
    containers.start_worker("successor")
    containers.wait_healthy()
    assert containers.http.get("/work").text == "successor successor"
    containers.wait_healthy()

    # The agent stops with the server's container, and the worker starts the next one.
    containers.stop(server)
    assert "cached: successor" in containers.run("django-admin", "shell", "-c", read_cache)
    assert "jobs" in containers.run("microos", "services")
