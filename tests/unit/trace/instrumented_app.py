"""An application that queries databases and sends requests, for `test_instrumentation.py`."""

import os
import sqlite3
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import django
import httpx
import msgspec
import requests
from django.conf import settings
from django.db import connections
from opentelemetry import trace
from opentelemetry.instrumentation.requests import RequestsInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, DEFAULT_ON

import microos
import microos.blocking
from microos.http import HttpxTransport, RequestsAdapter
from microos.testing import eventually

PATIENCE = 120.0

databases: dict[str, Any] = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
}
if "POSTGRESQL" in os.environ:
    parts = urlsplit(os.environ["POSTGRESQL"])
    databases["default"] = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts.path[1:],
        "USER": parts.username,
        "PASSWORD": parts.password,
        "HOST": parts.hostname,
        "PORT": parts.port,
    }
    databases["pooled"] = {**databases["default"], "OPTIONS": {"pool": True}}
settings.configure(DATABASES=databases)
django.setup()

service = microos.Service("shop")
node = microos.blocking.lazy(service)
early = sqlite3.connect(":memory:", check_same_thread=False)


def work(url: str) -> str:
    early.cursor().execute("SELECT ? AS early", ["secret"])
    for alias in databases:
        with connections[alias].cursor() as cursor:
            cursor.execute(f"SELECT %s AS django_{alias}", ["secret"])
        connections[alias].close()
    requests.get(f"{url}/200?token=secret", timeout=PATIENCE)
    httpx.get(f"{url}/404?token=secret", timeout=PATIENCE, verify=False)
    with suppress(requests.ConnectionError):
        requests.get("http://127.0.0.1:9/refused/secret?token=secret", timeout=PATIENCE)
    return microos.trace.headers()["traceparent"].split("-")[1]


@service.rpc
def in_call(url: str) -> str:
    return work(url)


@service.task(executor="thread")
def in_thread(url: str) -> str:
    return work(url)


@service.task
def in_child(url: str) -> str:
    return work(url)


received: list[str] = []


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        received.append(self.headers["traceparent"])
        self.send_response(int(self.path[1:4]))
        self.end_headers()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        received.append("export")
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def main() -> None:
    """Print the spans of each kind of work, and what the application's own provider has seen."""
    server = ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{server.server_port}"
    node.wait_ready()
    ids = {"call": node.call(in_call, url)}
    for task in (in_thread, in_child):
        ids[task.__name__] = node.tasks.enqueue(task, url).result(timeout=PATIENCE)

    def wsgi_app(environment: Any, start_response: Any) -> list[bytes]:
        start_response("200 OK", [])
        return [work(url).encode()]

    def request() -> str:
        app = microos.trace.WsgiTracingMiddleware(wsgi_app)
        return b"".join(app({"REQUEST_METHOD": "GET", "PATH_INFO": "/"}, print)).decode()

    ids["request"] = request()
    propagated = [each for each in received if each != "export"]

    node.discovery.announce("billing", labels={"url": url})
    session = requests.Session()
    session.mount("http://", RequestsAdapter(node))
    with microos.span("routed"):
        session.get("http://billing/200")
        httpx.Client(transport=HttpxTransport(node)).get("http://billing/200")
    parents = [each for each in received if each != "export"][-2:]
    routed = node.traces.read(parents[0].split("-")[1]).spans
    assert sorted(each.kind for each in routed) == ["attempt", "attempt", "call", "call", "span"]
    assert {f"00-{s.trace}-{s.id}-00" for s in routed if s.kind == "attempt"} == set(parents)

    provider = TracerProvider()
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    RequestsInstrumentor().instrument()
    assert provider.sampler is DEFAULT_ON
    with microos.span("unsampled"), provider.get_tracer("shop").start_as_current_span("own"):
        ids["own provider"] = work(url)
    with TracerProvider(ALWAYS_OFF).get_tracer("shop").start_as_current_span("dropped"):
        ids["own sampler"] = request()
    exports = received.count("export")
    with microos.span("export") as span:
        span.keep()
    eventually(lambda: received.count("export") > exports, "an export", timeout=PATIENCE)

    traces = {name: node.traces.read(id).spans for name, id in ids.items()}
    theirs = [(each.name, dict(each.attributes or {})) for each in exporter.get_finished_spans()]
    found = {"traces": traces, "propagated": propagated, "theirs": theirs}
    Path(sys.argv[1]).write_bytes(msgspec.json.encode(found))
    node.close()
