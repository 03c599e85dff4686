"""Every kind of host reacts to its node's fate, and its health endpoints describe the machine."""

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from microos._admin.control.client import ControlClient
from microos._hosting.workers.siblings import live_processes
from tests.support.processes import TIMEOUT, eventually, suspend
from tests.system.proc.machines import HEALTH_CHECK_TIMEOUT, Machine, is_running

pytestmark = [pytest.mark.proc, pytest.mark.slow]

# Files in the working directory inject the faults, because a request can't choose its worker.
# The agent imports none of the application, so its disk fails through `sitecustomize`.
FAULTS = """
import os
from microos._base.process import platform

sync_file = platform.sync_file


def take_file(name):
    try:
        os.remove(name)
    except FileNotFoundError:
        return False
    return True


def sync_or_fail(*arguments, **options):
    if take_file("fail-once") or os.path.exists("fail-always"):
        raise OSError(5, "Input/output error")
    sync_file(*arguments, **options)


platform.sync_file = sync_or_fail
"""

SHOP = """
import os, pathlib, time
import microos, microos.blocking
from sitecustomize import take_file
from microos._node.internals import features_of

stock = microos.Service("stock")


async def crash():
    raise ZeroDivisionError


@stock.lifespan
def announce():
    pathlib.Path(f"{os.getpid()}.worker").touch()
    if take_file("slow-start"):
        while not os.path.exists("go"):
            time.sleep(0.05)
    yield


@stock.task(executor="thread")
def export() -> None:
    pathlib.Path("exporting").write_text(str(os.getpid()))
    while not os.path.exists("go"):
        time.sleep(0.05)


@stock.rpc
def visit() -> int:
    node = microos.blocking.current_node()
    if take_file("crash"):
        tasks = features_of(node).kernel.tasks
        tasks.portal.marshal(tasks.spawn)(crash)
    if take_file("export"):
        node.tasks.enqueue(export)
    return node.kv.bucket("visits", int, durable=True).incr("total", timeout=5)
"""

FASTAPI = """
from fastapi import FastAPI
from starlette.middleware.trustedhost import TrustedHostMiddleware
from microos.integrations.fastapi import install

app = FastAPI()
install(app, stock)
app.post("/visits")(visit)
app.add_middleware(TrustedHostMiddleware, allowed_hosts=["shop"])
"""

FLASK = """
from flask import Flask
from microos.integrations.flask import Microos

app = Flask(__name__)
Microos(app, stock)
app.post("/visits")(lambda: str(visit()))
"""

DJANGO = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["shop"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["microos.integrations.django"],
    MIDDLEWARE=["django.middleware.common.CommonMiddleware"],
)
urlpatterns = [path("visits", lambda request: HttpResponse(visit()))]
app = get_wsgi_application()
"""

GUNICORN = "gunicorn shop:app --config python:microos.integrations.gunicorn --bind 127.0.0.1:{}"

UVICORN = f"uvicorn shop:app --timeout-worker-healthcheck {HEALTH_CHECK_TIMEOUT} --port {{}}"

REPLACEMENT_TIMEOUT = HEALTH_CHECK_TIMEOUT + TIMEOUT
"""If uvicorn pings a worker that is just exiting, it waits out its health check."""

HOSTS = {
    "FastAPI": (FASTAPI, UVICORN),
    "Flask": (FLASK, GUNICORN),
    "Django": (DJANGO, "gunicorn shop:app --bind 127.0.0.1:{}"),
    "microos run": ("", "microos run shop:stock --http 127.0.0.1:{}"),
}


class Site(Machine):
    """One machine with an application that keeps its data in `data`."""

    def open(self, host: str, options: str, **settings: object) -> subprocess.Popen[str]:
        code, command = HOSTS[host]
        self._prefix = "/microos" if code else ""
        (self.path / "shop.py").write_text(SHOP + code)
        (self.path / "sitecustomize.py").write_text(FAULTS)
        command = f"PYTHONPATH=$PWD:$PYTHONPATH exec {command.format(self.port)} {options} >&2"
        return self.start(command, data_dir="data", **settings)

    def touch(self, name: str) -> None:
        (self.path / name).touch()

    def pids(self) -> set[int]:
        return set(filter(is_running, (int(path.stem) for path in self.path.glob("*.worker"))))

    @contextmanager
    def holding_back_a_start(self) -> Iterator[None]:
        """Keep the next node in its lifespan hook, so that a request can't miss its start."""
        (self.path / "go").unlink(missing_ok=True)
        self.touch("slow-start")
        yield
        eventually(
            lambda: not (self.path / "slow-start").exists(), "a start", timeout=REPLACEMENT_TIMEOUT
        )
        self.touch("go")

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep the agent from creating files in a directory that is being deleted."""
        pids = {*self.pids(), self.holder()}
        for pid in pids:
            suspend(pid)
        yield
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

    def health(self, name: str, timeout: float = TIMEOUT) -> tuple[int, str]:
        response = self._send("GET", f"{self._prefix}/health/{name}", {}, timeout)
        return (0, "") if response is None else (response.status_code, response.json()["reason"])

    def visit(self) -> int:
        """Return the number of visits, or 0 if the request failed."""
        response = self._send("POST", "/visits", {"Host": "shop"})
        return int(response.text) if response and response.is_success else 0

    def wait_ready(self, workers: int) -> None:
        def is_ready() -> bool:
            # The endpoint knows nothing of a worker whose node hasn't registered yet.
            pids = self.pids()
            registered = {each.pid for each in live_processes(self.path / "data")}
            return len(pids) == workers and pids <= registered and self.health("ready") == (200, "")

        eventually(is_ready, f"{workers} workers are ready", timeout=3 * TIMEOUT)

    def call(self, operation: str) -> Any:
        with ControlClient(str(self.path / "data"), cluster="local", timeout=TIMEOUT) as client:
            return client.call(operation)

    def _send(
        self, method: str, path: str, headers: dict[str, str], timeout: float = TIMEOUT
    ) -> httpx.Response | None:
        url = f"http://127.0.0.1:{self.port}{path}"
        try:
            return httpx.request(method, url, headers=headers, timeout=timeout, verify=False)
        except httpx.TransportError:
            return None


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.close()


@pytest.mark.parametrize("host", ["FastAPI", "Django"])
def test_a_site_recovers_from_disk_errors_and_from_the_end_of_its_node(
    site: Site, host: str
) -> None:
    site.open(host, "--workers 2")
    site.wait_ready(2)
    workers = site.pids()

    site.touch("fail-once")
    assert [site.visit() for _ in range(4)] == [1, 2, 3, 4]
    assert not (site.path / "fail-once").exists()

    site.touch("fail-always")
    assert not site.visit()
    for endpoint in ("ready", "serving") * 4:  # Whichever worker responds, it knows.
        eventually(lambda: site.health(endpoint) == (503, "the node's disk is failing"), endpoint)  # noqa: B023
    assert site.health("live") == (200, "")
    assert "disk_failed" in json.dumps(site.call("doctor"))
    (site.path / "fail-always").unlink()
    site.wait_ready(2)
    assert site.pids() == workers

    with site.holding_back_a_start():
        site.touch("crash")
        site.visit()
        eventually(lambda: "node.failed" in site.log, "the crash is reported")
        # A WSGI worker doesn't respond while it is opening its node, so try the other one.
        eventually(
            lambda: site.health("ready", timeout=2.0)[0] == 503,
            "the machine isn't ready",
            timeout=REPLACEMENT_TIMEOUT,
        )
    site.wait_ready(2)
    assert eventually(site.visit, "the site works again") > 4


def test_a_worker_that_is_replaced_on_a_failing_disk_does_not_stop_the_server(site: Site) -> None:
    site.open("Flask", "--workers 2")
    site.wait_ready(2)
    assert site.visit() == 1

    site.touch("fail-always")
    old = site.pids()
    os.kill(site.holder(), signal.SIGKILL)
    os.kill(min(old), signal.SIGKILL)
    # Without an agent, the new worker has no config, so the hook that would announce it waits.
    eventually(lambda: "waiting for the agent of the" in site.log, "a new worker opens its node")
    workers = set(map(int, re.findall(r"Booting worker with pid: (\d+)", site.log))) - {min(old)}
    assert site.health("ready")[0] == 503
    eventually(lambda: "agent.failed_to_start" in site.log, "the new agent fails")

    (site.path / "fail-always").unlink()
    site.wait_ready(2)
    assert eventually(site.visit, "the site works again") > 1
    assert site.pids() == workers


def test_a_server_without_workers_exits_with_an_error_once_its_log_is_gone(site: Site) -> None:
    server = site.open("FastAPI", "")
    site.wait_ready(1)

    with site.paused():
        shutil.rmtree(site.path / "data")
    site.visit()

    assert server.wait(2 * TIMEOUT) == 1
    assert "was deleted" in site.log


@pytest.mark.parametrize("lose", [shutil.rmtree, lambda path: path.rename(f"{path}.old")])
def test_all_workers_start_over_together_once_their_directory_is_gone(
    site: Site, lose: Callable[[Path], object]
) -> None:
    """A worker that carried on would form one cluster, and the workers that start later another."""
    site.open("Flask", "--workers 2", shutdown__stall_timeout=300)
    site.wait_ready(2)
    assert [site.visit() for _ in range(3)] == [1, 2, 3]

    with site.paused():
        lose(site.path / "data")

    eventually(lambda: site.log.count("node.failed") == 3, "both workers and the agent notice")
    site.wait_ready(2)
    assert [site.visit() for _ in range(3)] == [1, 2, 3]


@pytest.mark.parametrize(("host", "is_replaced"), [("FastAPI", False), ("Flask", True)])
def test_leave_stops_the_whole_server(site: Site, host: str, is_replaced: bool) -> None:
    daemon = site.start("exec microos-node --bind 127.0.0.1:0 --data-dir other >&2")

    def status_of_daemon() -> Any:
        with ControlClient(str(site.path / "other"), cluster="local", timeout=TIMEOUT) as client:
            return client.call("status")

    seed = eventually(status_of_daemon, "the daemon runs")["address"]
    server = site.open(host, "--workers 2", seeds=seed, bootstrap="join")
    site.wait_ready(2)
    if is_replaced:
        holder = site.holder()
        os.kill(holder, signal.SIGKILL)
        eventually(lambda: not is_running(holder), "the first agent exits")
        site.wait_ready(2)

    leave = "microos leave --yes --node ./data >&2"
    eventually(lambda: site.start(leave).wait(TIMEOUT) == 0, "it may leave", timeout=2 * TIMEOUT)

    assert server.wait(2 * TIMEOUT) == 0
    status = status_of_daemon()
    assert (status["voters"], status["learners"]) == ([status["name"]], [])
    assert daemon.poll() is None


@pytest.mark.parametrize("cause", ["reload", "recycling"])
def test_the_only_worker_is_replaced_while_it_finishes_a_task(site: Site, cause: str) -> None:
    options = "--timeout 300 --graceful-timeout 300"
    server = site.open("Flask", options, shutdown__grace_period=300)
    site.wait_ready(1)
    (old,) = site.pids()
    site.touch("export")
    assert site.visit() == 1
    eventually((site.path / "exporting").exists, "the task runs")

    os.kill(*((server.pid, signal.SIGHUP) if cause == "reload" else (old, signal.SIGTERM)))

    eventually(lambda: len(site.pids()) == 2, "a new worker starts")
    visits = [eventually(site.visit, "the site works") for _ in range(3)]
    assert visits == sorted(set(visits))
    assert site.health("serving") == (200, "")
    assert is_running(old)
    site.touch("go")
    eventually(lambda: not is_running(old), "the old worker exits")
    site.wait_ready(1)


def test_the_http_port_of_microos_run_speaks_for_all_workers(site: Site) -> None:
    with site.holding_back_a_start():
        site.open("microos run", "--workers 2")

        eventually(lambda: site.health("serving") == (200, ""), "one worker serves")
        assert site.health("ready")[0] == 503
    site.wait_ready(2)

    for pid in site.pids():
        with site.holding_back_a_start():
            os.kill(pid, signal.SIGKILL)
            eventually(lambda: site.health("ready")[0] == 503, "the others report it")
        site.wait_ready(2)

    # The owner's login must work too, although any worker could accept it on the shared port.
    for _ in range(20):
        access = site.call("console")
        response = httpx.post(
            f"http://{access['address']}/console/login",
            headers={"authorization": f"Bearer {access['code']}"},
            timeout=TIMEOUT,
            trust_env=False,
            verify=False,  # There is no TLS, and loading the certificates is slow.
        )
        assert response.status_code == 200
