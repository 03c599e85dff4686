"""Tracing of web applications."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from fastapi import FastAPI
from flask import Flask
from starlette.testclient import TestClient

from microos import trace
from microos._telemetry.span_recorder import SpanRecorder, internal_work, recorders
from microos.trace._web import AsgiTracingMiddleware, WsgiTracingMiddleware
from tests.spans import new_recorder

PARENT = {"traceparent": f"00-{'12' * 16}-{'34' * 8}-01"}


@pytest.fixture
def recorder() -> Iterator[SpanRecorder]:
    recorder = new_recorder()
    recorders.append(recorder)
    yield recorder
    recorders.remove(recorder)


def recorded(recorder: SpanRecorder) -> list[tuple[str, str, dict[str, object]]]:
    spans = recorder.read(["12" * 16])
    assert {(span.kind, span.parent) for span in spans} == {("server", "34" * 8)}
    return [(span.name, span.error, span.fields) for span in spans]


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
    requests = recorder.root_spans(lambda span: span.name != "GET /", 1)
    assert [span.name for span in requests] == ["GET /orders/{id}"]
    assert recorded(recorder) == [
        ("GET /orders/{id}", "", {"path": "/orders/7", "status": 200}),
        ("GET /orders/{id}", "ZeroDivisionError: division by zero", {"path": "/orders/0"}),
    ]


def test_internal_requests_are_not_listed(recorder: SpanRecorder) -> None:
    app = FastAPI()
    app.add_middleware(AsgiTracingMiddleware)

    @app.get("/microos")
    def read() -> None:
        with internal_work(), trace.span("read"):
            pass

    TestClient(app).get("/microos")

    assert [span.name for span in recorder.spans] == ["read", "GET /microos"]
    assert recorder.root_spans(lambda span: True, 10) == []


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
        ("GET /orders/7", "", {"path": "/orders/7", "status": 200}),
        ("GET /orders/0", "status 500", {"path": "/orders/0", "status": 500}),
    ]
