"""How `microos dev` serves web applications."""

import json
import os
import signal
from contextlib import ExitStack

import httpx
import pytest

from tests.support.environments import environment_with
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.system.proc.projects import Project, project  # noqa: F401

pytestmark = [pytest.mark.proc, pytest.mark.slow]

STREAMS = 45
"""More than the thread pool of any WSGI adapter."""

SITE = """\
import os, time
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path
import microos.blocking

def login(request):
    response = HttpResponse("ok")
    response.set_cookie("session", "1")
    response.set_cookie("token", "2")
    return response

def upload(request):
    return HttpResponse(str(len(request.read())))

class Events:
    def __iter__(self):
        while True:
            yield b"tick\\n"
            time.sleep(0.2)

    def close(self):
        os.write(1, b"stream closed\\n")

def events(request):
    return StreamingHttpResponse(Events(), headers={"Connection": "keep-alive"})

settings.configure(
    ROOT_URLCONF=__name__, SECRET_KEY="example", DEBUG=True,
    INSTALLED_APPS=["django.contrib.staticfiles"], STATIC_URL="/static/", STATICFILES_DIRS=["css"],
)
urlpatterns = [path("login", login), path("upload", upload), path("events", events)]
wsgi = get_wsgi_application()
asgi = get_asgi_application()

service = microos.Service("shop")

@service.lifespan
def database():
    time.sleep(0.5)
    if os.path.exists("broken"):
        raise OSError("no database")
    print("connected")
    yield

@service.cron("0 3 * * *")
def clean() -> None:
    pass

node = microos.blocking.lazy(service)
"""


def test_django_is_served_and_ready_without_a_request(project: Project) -> None:  # noqa: F811
    wsgi_port = free_port()
    asgi_port = free_port()
    site = project.path / "web.py"
    site.write_text(SITE)
    (project.path / "pyproject.toml").write_text(
        f'[tool.microos.dev]\napps = [{{ app = "web:wsgi", port = {wsgi_port} }}, '
        f'{{ app = "web:asgi", port = {asgi_port} }}]'
    )
    (project.path / "css").mkdir()
    (project.path / "css/site.css").write_text("p {}")
    # This leaves out httptools, which tolerates headers that uvicorn's other parser rejects.
    project.environment |= environment_with("microos[cli,cron,dev,django,http]").variables

    def expression() -> str:
        assert project.run("task schedules --json") == 0
        return str(json.loads(project.find(r'"expression": ?("[^"]*")')[-1]))

    dev = project.start("dev --console-port 0")
    project.wait_for("ready in")
    assert project.find("connected|ready in") == ["connected", "connected", "ready in"]
    assert expression() == "0 3 * * *"

    for port in (wsgi_port, asgi_port):
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=TIMEOUT) as client:
            assert dict(client.get("/login").cookies) == {"session": "1", "token": "2"}
            assert client.get("/static/site.css").text == "p {}"
            assert client.post("/upload", content=bytes(5_000_000)).text == "5000000"
            assert client.post("/upload", content=iter([bytes(100_000)] * 3)).text == "300000"

    url = f"http://127.0.0.1:{wsgi_port}/events"
    with httpx.Client(timeout=TIMEOUT) as client, ExitStack() as stack:
        streams = [
            stack.enter_context(client.stream("GET", url)).iter_lines() for _ in range(STREAMS)
        ]
        assert [next(each) for each in streams] == ["tick"] * STREAMS
    project.wait_for("stream closed", STREAMS)
    assert httpx.head(url, timeout=TIMEOUT).status_code == 200
    project.wait_for("stream closed", STREAMS + 1)

    site.write_text(SITE.replace("0 3", "0 4"))
    project.wait_for("ready in", 2)
    assert expression() == "0 4 * * *"

    (project.path / "broken").touch()
    site.write_text(SITE)
    eventually(lambda: len(project.find("failed to start")) == 2, "both apps have failed")
    assert project.find(r"\| OSError: no database")
    assert len(project.find("ready in")) == 2
    os.killpg(dev.pid, signal.SIGINT)
    assert dev.wait(TIMEOUT) == 0
