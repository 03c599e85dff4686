"""Tracing of web applications."""

import subprocess
import sys
from collections.abc import Iterator
from math import inf

import pytest
from fastapi import FastAPI, HTTPException, Request
from flask import Flask
from starlette.testclient import TestClient

from microos import RejectedError, http, trace
from microos._base.telemetry.durations import SpanDurations
from microos._base.telemetry.metric_registry import Registry
from microos._base.telemetry.open_span import internal_work
from microos._base.telemetry.span import TraceQuery
from microos._base.telemetry.span_recorder import SpanRecorder, recorders
from microos._node.internals import features_of
from microos.trace._search import TraceIndex, propose
from microos.trace._tree import span_tree
from microos.trace._web import AsgiTracingMiddleware, WsgiTracingMiddleware
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.spans import new_recorder

PARENT = {"traceparent": f"00-{'12' * 16}-{'34' * 8}-01"}


@pytest.fixture
def recorder() -> Iterator[SpanRecorder]:
    recorder = new_recorder()
    recorders.insert(0, recorder)  # Only the first gets spans, and another test may have a node.
    yield recorder
    recorders.remove(recorder)


def listed(recorder: SpanRecorder) -> list[str]:
    query = TraceQuery("", "", "", False, 0.0, 0.0, inf)
    return [id for id, _, _ in propose(query, recorder, TraceIndex())]


def recorded(recorder: SpanRecorder) -> list[tuple[str, str, dict[str, object]]]:
    spans = recorder.read(["12" * 16])
    assert {(span.kind, span.parent) for span in spans} == {("server", "34" * 8)}
    return [
        (span.name, span.error, {k: v for k, v in span.fields.items() if k != "path_digest"})
        for span in spans
    ]


def test_requests_to_fastapi_are_spans(recorder: SpanRecorder) -> None:
    app = FastAPI()
    app.add_middleware(AsgiTracingMiddleware)

    @app.get("/orders/{id}")
    def order(id: int) -> str:
        return trace.headers()["traceparent"][3:35] if id else str(1 / id)

    client = TestClient(app, headers=PARENT, raise_server_exceptions=False)

    assert client.get("/orders/7").json() == "12" * 16
    assert client.get("/orders/0").status_code == 500
    assert client.get("/", headers=[("traceparent", "00")]).status_code == 404  # Sent twice.
    assert "12" * 16 in listed(recorder)
    assert "in order\n" in recorder.read(["12" * 16])[1].traceback
    assert recorded(recorder) == [
        ("GET /orders/{id}", "", {"path": "/orders/*", "status": 200}),
        ("GET /orders/{id}", "ZeroDivisionError: division by zero", {"path": "/orders/*"}),
    ]


@pytest.mark.parametrize("token", ["hunter2-correct-horse", "482913", "tulip", "7"])
def test_a_trace_keeps_no_token_from_a_path(recorder: SpanRecorder, token: str) -> None:
    fastapi, flask = FastAPI(), Flask("shop")
    fastapi.add_middleware(AsgiTracingMiddleware)
    fastapi.get("/reset/{token}/confirm")(lambda token: "")
    flask.wsgi_app = WsgiTracingMiddleware(flask.wsgi_app)  # type: ignore[method-assign, assignment]
    flask.get("/<token>")(lambda token: "")

    TestClient(fastapi).get(f"/reset/{token}/confirm", headers=PARENT)
    TestClient(fastapi).get(f"/api/v2/missing/{token}", headers=PARENT)
    flask.test_client().get(f"/{token}", headers=PARENT)

    assert [(name, fields["path"]) for name, _, fields in recorded(recorder)] == [
        ("GET /reset/{token}/confirm", "/reset/*/confirm"),
        ("GET /api/v2/*/*", "/api/v2/*/*"),
        ("GET /<token>", "/*"),
    ]


@pytest.mark.parametrize(("second", "status"), [("o-1", "retried"), ("o-2", "failed")])
def test_only_a_request_for_the_same_hidden_id_is_a_retry(
    recorder: SpanRecorder, second: str, status: str
) -> None:
    recorder.path_key = bytes(32)
    failures = [HTTPException(500)]
    app = FastAPI()
    app.add_middleware(AsgiTracingMiddleware)

    @app.get("/orders/{id}")
    async def order(id: str) -> None:
        if failures:
            raise failures.pop()

    with trace.span("checkout", parent=PARENT):
        for id in ("o-1", second):
            TestClient(app).get(f"/orders/{id}", headers=trace.headers())

    assert [row.status for row in span_tree(recorder.read(["12" * 16]))] == ["ok", status, "ok"]


def test_a_node_without_a_secret_has_a_path_key_of_its_own() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        assert features_of(cluster[0]).kernel.keyring is None
        keys = {features_of(cluster[n]).kernel.telemetry.recorder.path_key for n in (0, 1)}
        assert [len(key) for key in keys] == [32, 32]

    run_cluster(scenario, 2)


def test_internal_requests_are_not_listed(recorder: SpanRecorder) -> None:
    app = FastAPI()
    app.add_middleware(AsgiTracingMiddleware)

    @app.get("/microos")
    def read() -> None:
        with internal_work(), trace.span("read"):
            pass

    TestClient(app).get("/microos")

    assert [span.name for span in recorder.spans] == ["read", "GET /microos"]
    assert listed(recorder) == []


def test_requests_to_flask_are_spans(recorder: SpanRecorder) -> None:
    app = Flask("shop")
    app.wsgi_app = WsgiTracingMiddleware(app.wsgi_app)  # type: ignore[method-assign, assignment]

    @app.get("/orders/<int:id>")
    def order(id: int) -> str:
        return trace.headers()["traceparent"][3:35] if id else str(1 / id)

    client = app.test_client()

    assert client.get("/orders/7", headers=PARENT).text == "12" * 16
    assert client.get("/orders/0", headers=PARENT).status_code == 500
    assert recorded(recorder) == [
        ("GET /orders/<int:id>", "", {"path": "/orders/*", "status": 200}),
        (
            "GET /orders/<int:id>",
            "ZeroDivisionError: division by zero",
            {"path": "/orders/*", "status": 500},
        ),
    ]
    assert "in order\n" in recorder.read(["12" * 16])[1].traceback


def test_exceptions_that_fastapi_handles_fail_a_span_only_with_a_5xx(
    recorder: SpanRecorder,
) -> None:
    app = FastAPI()
    app.add_middleware(AsgiTracingMiddleware)

    @app.get("/{status}")
    async def respond(status: int) -> None:
        with trace.span("respond"):
            raise HTTPException(status)

    client = TestClient(app, headers=PARENT)
    client.get("/404")
    client.get("/503")

    found = [(s.failed, "in respond\n" in s.traceback) for s in recorder.read(["12" * 16])]
    assert found == [(False, False)] * 2 + [(True, True)] * 2


def test_responses_are_counted_by_route_and_status(recorder: SpanRecorder) -> None:
    recorder.requests = SpanDurations(Registry(), "requests", "Requests.", "route")
    app = FastAPI()
    app.add_middleware(AsgiTracingMiddleware)
    app.mount("/microos", http.create_app())

    @app.get("/orders/{status}")
    async def respond(status: int) -> None:
        if status != 200:
            raise HTTPException(status) if status else RejectedError("out of stock")

    client = TestClient(app, raise_server_exceptions=False)
    for status in (200, 200, 409, 503):
        client.get(f"/orders/{status}")
    assert client.get("/orders/0", headers=PARENT).status_code == 500
    assert client.get("/microos/health/ready").status_code == 503
    client.request("INVENTED", "/unknown")

    assert {labels: found.count for labels, found in recorder.requests.take().items()} == {
        ("GET /orders/{status}", "ok", ""): 2,
        ("GET /orders/{status}", "rejected", "409"): 1,
        ("GET /orders/{status}", "failed", "503"): 1,
        ("GET /orders/{status}", "failed", "500"): 1,
        ("* *", "rejected", "404"): 1,
    }
    assert [span.failed for span in recorder.read(["12" * 16])] == [True]


DJANGO_PROJECT = """
from wsgiref.util import setup_testing_defaults
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path
from microos._base.telemetry.span_recorder import _without_node as recorder
from microos.trace import WsgiTracingMiddleware

settings.configure(ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"])
urlpatterns = [path("orders/<int:id>", lambda request, id: 1 / id)]
environment = {"PATH_INFO": "/orders/0"}
setup_testing_defaults(environment)
WsgiTracingMiddleware(get_wsgi_application())(environment, lambda *_: None)
[span] = recorder.read(recorder.trace_ids())
print(span.name, span.traceback)
"""


@pytest.mark.slow
def test_a_django_span_has_the_route_and_the_traceback() -> None:
    # Django's settings are global, so it gets its own process.
    output = subprocess.check_output([sys.executable, "-c", DJANGO_PROJECT], text=True)

    assert output.startswith("GET /orders/<int:id> Traceback")
    assert "ZeroDivisionError" in output


def test_repeated_headers_are_combined(recorder: SpanRecorder) -> None:
    app = FastAPI()
    app.add_middleware(AsgiTracingMiddleware)

    @app.get("/")
    async def states(request: Request) -> list[str]:
        with trace.span("again", parent=request.headers):
            inner = trace.headers()
        return [each["tracestate"] for each in (trace.headers(), inner)]

    sent = [*PARENT.items(), ("tracestate", "a=1"), ("tracestate", ""), ("TraceState", "b=2")]
    assert TestClient(app).get("/", headers=sent).json() == ["a=1,b=2"] * 2
