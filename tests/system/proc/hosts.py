"""A Django site, and the command that serves it under each host."""

import subprocess
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

import microos
from microos import blocking
from microos._hosting.workers.siblings import live_processes
from tests.support.processes import TIMEOUT, eventually
from tests.system.proc.machines import HEALTH_CHECK_TIMEOUT, Machine

SETTINGS = """
SECRET_KEY = "x" * 50
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["microos.integrations.django", "shop"]
"""

TASKS = """
import os, time
import microos
from microos.integrations.django import node

exports = microos.Service("exports")


def count():
    return node.kv.bucket("visits", int).incr("total", timeout=60)


@exports.task(timeout=600)
def export() -> None:
    print("started", file=open("exports", "a"), flush=True)
    while not os.path.exists("go"):
        time.sleep(0.05)
    print("finished", count(), file=open("exports", "a"), flush=True)
"""

URLS = """
from django.http import HttpResponse
from django.urls import path
from shop.tasks import count, export, node

urlpatterns = [
    path("visit", lambda request: HttpResponse(count())),
    path("total", lambda _: HttpResponse(node.kv.bucket("visits", int).get("total", timeout=60))),
    path("export", lambda request: HttpResponse(node.tasks.enqueue(export).id)),
]
"""

HANDLER = "from django.core.{0} import get_{0}_application\napplication = get_{0}_application()"

GUNICORN = "gunicorn shop.wsgi --bind 127.0.0.1:$PORT --timeout 300 --graceful-timeout 300"

NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server {{ listen 127.0.0.1:{port}; {location} }}
}}
"""

UVICORN_WORKER = "uvicorn.workers.UvicornWorker"

HOSTS = {
    "gunicorn": f"{GUNICORN} --workers 2",
    "gunicorn with threads and preloading": f"{GUNICORN} --workers 2 --threads 2 --preload",
    "gunicorn with uvicorn": f"{GUNICORN.replace('wsgi', 'asgi')} -w 2 -k {UVICORN_WORKER}",
    "uvicorn": (
        "uvicorn shop.asgi:application --port $PORT --workers 2 "
        f"--timeout-worker-healthcheck {HEALTH_CHECK_TIMEOUT}"
    ),
    "granian": (
        "granian shop.wsgi:application --interface wsgi --port $PORT --workers 2 "
        "--blocking-threads 2 --respawn-failed-workers"
    ),
    "uWSGI": (
        "--module shop.wsgi --http-socket 127.0.0.1:$PORT --master --processes 2 --enable-threads "
        f"--need-app --die-on-term --pythonpath {Path(microos.__file__).parents[1]}"
    ),
    "daphne": "daphne shop.asgi:application --port $PORT",
}


class Shop(Machine):
    """A Django site that counts its visits in memory, and has a long `def` task."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        modules = {"__init__": "", "settings": SETTINGS, "tasks": TASKS, "urls": URLS}
        modules |= {name: HANDLER.format(name) for name in ("wsgi", "asgi")}
        (path / "shop").mkdir()
        for name, code in modules.items():
            (path / "shop" / f"{name}.py").write_text(code)
        (path / "exports").touch()

    def open(self, command: str, **settings: object) -> subprocess.Popen[str]:
        variables = f"export PORT={self.port} DJANGO_SETTINGS_MODULE=shop.settings"
        command = f"{variables}; exec {command} >&2"
        return self.start(command, data_dir="data", shutdown__grace_period=300, **settings)

    def get(self, path: str) -> str:
        url = f"http://127.0.0.1:{self.port}/{path}"
        return httpx.get(url, timeout=2 * TIMEOUT, verify=False).raise_for_status().text

    def pids(self, role: str = "worker") -> set[int]:
        processes = live_processes(self.path / "data")
        return {each.pid for each in processes if each.role == role and each.node_id}

    def wait_ready(self, count: int, *, without: set[int] | None = None) -> set[int]:
        """Wait until the site has exactly `count` workers, and return them."""

        def ready_workers() -> set[int]:
            if self._started[-1].poll() is not None:
                pytest.fail("the server has exited")
            workers = self.pids()
            if len(workers) == count and workers.isdisjoint(without or ()):
                with suppress(httpx.HTTPError):
                    self.get("microos/health/ready")
                    return workers
            return set()

        timeout = HEALTH_CHECK_TIMEOUT + 2 * TIMEOUT
        return eventually(ready_workers, f"{count} workers are ready", timeout=timeout)

    def exports(self) -> list[str]:
        return (self.path / "exports").read_text().splitlines()

    def start_export(self) -> None:
        self.get("export")
        eventually(self.exports, "the task starts", timeout=2 * TIMEOUT)

    def finish_export_once_workers_have_closed(self) -> None:
        def have_closed() -> bool:
            processes = live_processes(self.path / "data")
            workers = [each for each in processes if each.role == "worker"]
            # A server without worker processes has no runner, so its node stays for the task.
            return not any(w.has_node if w.runner else w.phase == "open" for w in workers)

        eventually(have_closed, "the workers stop")
        (self.path / "go").touch()

    def saved_visits(self) -> int | None:
        """Return what a later start finds, which requires that all processes have exited."""
        assert live_processes(self.path / "data") == []
        with blocking.open(settings=microos.Settings.local(data_dir=self.path / "data")) as node:
            node.wait_ready(TIMEOUT)
            return node.kv.bucket("visits", int).get("total")
