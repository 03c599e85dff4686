"""Under real servers, requests that have queued are refused once visitors give up, and not before.

The site has one worker, which `/block` keeps busy while the test fills the listen queue. The sleeps
only let requests grow old enough, so a slow machine changes nothing.
"""

import re
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import microos
from tests.support.processes import TIMEOUT, eventually
from tests.support.servers.programs import program, uwsgi
from tests.system.proc.hosts import NGINX
from tests.system.proc.machines import Machine

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.linux("TCP_INFO")]

ROOT = Path(__file__).parents[3]

COMMON = """
import os, time
from microos.http import shedding_exempt

def work(name):
    print(name, file=open("served", "a"), flush=True)
    while name == "block" and os.path.exists("blocked"):
        time.sleep(0.02)
    return "ok"
"""

FLASK = """
from flask import Flask
from microos.integrations.flask import Microos

app = Flask("shop")
Microos(app)
app.get("/<name>")(work)
app.get("/webhook")(shedding_exempt(lambda: work("webhook")))
"""

FASTAPI = """
from fastapi import FastAPI
from microos.integrations.fastapi import install

site = FastAPI()
install(site)

@site.get("/webhook")
@shedding_exempt
async def webhook(): return work("webhook")

@site.get("/{name}")
async def page(name: str): return work(name)

async def app(scope, receive, send):  # Middleware such as Sentry's hides the server's callables.
    await site(dict(scope), lambda: receive(), lambda message: send(message))
"""

DJANGO = """
from importlib import import_module
from django.conf import settings
from django.http import HttpResponse
from django.urls import path
from django.views import View

settings.configure(
    SECRET_KEY="x" * 50, ALLOWED_HOSTS=["*"], ROOT_URLCONF="shop",
    INSTALLED_APPS=["microos.integrations.django"],
)

class Webhook(View):
    @shedding_exempt
    def get(self, request): return HttpResponse(work("webhook"))

async def page(request, name): return HttpResponse(work(name))

urlpatterns = [path("webhook", Webhook.as_view()), path("<name>", page)]
app = import_module("django.core.KIND").get_KIND_application()
"""

GUNICORN = "gunicorn shop:app --timeout 300 --bind 127.0.0.1:$PORT"
UVICORN = "uvicorn shop:app --port $PORT"
UWSGI = (
    "--module shop:app --http-socket 127.0.0.1:$PORT --master --enable-threads --need-app "
    f"--die-on-term --pythonpath {Path(microos.__file__).parents[1]}"
)

SITES = {
    "Flask under gunicorn": (FLASK, GUNICORN),
    "Flask under gunicorn with threads": (FLASK, f"{GUNICORN} --worker-class gthread"),
    "Django under gunicorn": (DJANGO.replace("KIND", "wsgi"), GUNICORN),
    "Django under uWSGI": (DJANGO.replace("KIND", "wsgi"), UWSGI),
    "Django under uvicorn": (DJANGO.replace("KIND", "asgi"), UVICORN),
    "FastAPI under gunicorn": (FASTAPI, f"{GUNICORN} --worker-class asgi"),
    "FastAPI under uvicorn": (FASTAPI, UVICORN),
    "FastAPI under uvicorn without uvloop": (FASTAPI, f"{UVICORN} --loop asyncio"),
}


class Site(Machine):
    def open(self, code: str, command: str, **settings: object) -> None:
        (self.path / "shop.py").write_text(COMMON + code)
        (self.path / "served").touch()
        self.start(f"PORT={self.port}; exec {command} >&2", data_dir="data", **settings)
        eventually(lambda: self.serves("microos/health/ready"), "it is up", timeout=3 * TIMEOUT)

    def send(self, path: str, header: str = "") -> socket.socket:
        visitor = socket.create_connection(("127.0.0.1", self.port), timeout=2 * TIMEOUT)
        visitor.sendall(f"GET /{path} HTTP/1.1\r\nHost: shop\r\n{header}\r\n".encode())
        return visitor

    def serves(self, path: str) -> bool:
        with suppress(OSError):
            return status_of(self.send(path)) == 200
        return False

    def served(self, name: str) -> int:
        return (self.path / "served").read_text().split().count(name)

    @contextmanager
    def blocked(self) -> Iterator[None]:
        before = self.served("block")
        (self.path / "blocked").touch()
        visitor = self.send("block")
        eventually(lambda: self.served("block") > before, "the worker is busy")
        yield
        (self.path / "blocked").unlink()
        assert status_of(visitor) == 200


def status_of(visitor: socket.socket) -> int:
    with visitor, visitor.makefile("rb") as response:
        return int(response.readline()[9:12] or 0)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.close()


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=[pytest.mark.srv] * ("uWSGI" in n)) for n in SITES]
)
def test_requests_that_have_queued_are_refused_once_several_visitors_give_up(
    site: Site, name: str
) -> None:
    code, command = SITES[name]
    site.open(
        code, f"{uwsgi()} {command}" if "uWSGI" in name else command, http__latency_budget=300
    )
    forged = f"X-Request-Start: t={time.time() - 3600:.3f}\r\n"

    def queue(impatient: int, *paths: str, header: str = "") -> list[int]:
        with site.blocked():
            leaving = [site.send("abandoned", header) for _ in range(impatient)]
            staying = [site.send(path, forged) for path in paths]
            time.sleep(1.0)
            for each in leaving:
                each.close()
        return [status_of(each) for each in staying]

    assert queue(1, *["page"] * 5) == [200] * 5
    assert queue(3, "other", header="X-Forwarded-For: 203.0.113.7\r\n") == [200]  # One browser.
    assert queue(3, "page", "webhook", "microos/health/live", "page") == [503, 200, 200, 503]
    assert queue(3, "no/such/route") == [503]
    assert (site.served("abandoned"), site.served("page")) == (0, 5)
    eventually(lambda: site.serves("page"), "a request that doesn't queue is served")
    assert "Traceback" not in site.log


@pytest.mark.srv
@pytest.mark.parametrize("is_trusted", [True, False])
def test_nginx_reveals_the_queue_of_a_unix_socket_if_we_trust_it(
    site: Site, is_trusted: bool
) -> None:
    guide = (ROOT / "docs/reference/hosts.md").read_text(encoding="utf-8")
    (location,) = re.findall(r"```nginx\n(.*?)```", guide, re.DOTALL)
    location = location.replace("/run/shop/web.sock", "web.sock")
    (site.path / "nginx.conf").write_text(NGINX.format(port=site.port, location=location))
    site.start(f"exec {program('nginx')} -p . -e stderr -c nginx.conf")
    command = "gunicorn shop:app --timeout 300 --bind unix:web.sock"
    site.open(FLASK, command, http__latency_budget=3, http__trust_request_start=is_trusted)

    with site.blocked():
        visitors = [site.send("page") for _ in range(6)]
        time.sleep(3.5)

    statuses = sorted(status_of(each) for each in visitors)
    assert statuses == ([200] * 2 + [503] * 4 if is_trusted else [200] * 6)
    assert ("http.listen_queue_hidden" in site.log) != is_trusted


def test_a_visitor_is_one_visitor_behind_any_proxy_and_on_any_of_its_addresses(site: Site) -> None:
    site.open(FLASK, GUNICORN, http__trusted_proxies="192.0.2.1")

    with site.blocked():
        leaving = [site.send("page", f"X-Forwarded-For: 2001:db8::{n}\r\n") for n in range(1, 5)]
        staying = [site.send("page", f"X-Forwarded-For: 2001:db8:{n}::9\r\n") for n in (1, 0)]
        time.sleep(1.0)
        for each in leaving:
            each.close()

    assert [status_of(each) for each in staying] == [200, 503]
