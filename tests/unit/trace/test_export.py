"""Traces in third-party formats, exported by a real node to an HTTP server."""

import gzip
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import pytest
from msgspec import Meta
from msgspec.structs import replace
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.common.v1.common_pb2 import KeyValue
from opentelemetry.proto.trace.v1.trace_pb2 import Span as OtlpSpan
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import get_current_span, use_span
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

import microos
from microos import blocking
from microos._base.telemetry import recorded_span
from microos._base.telemetry import span_recorder as recorder
from microos._base.telemetry.span import Span, SpanEvent
from microos.errors import SettingsError
from microos.settings import TraceSettings
from microos.trace import _otel as otel
from microos.trace._export import exporters_of, start_exporter
from tests.support.log_events import is_logged
from tests.support.processes import Processes, eventually
from tests.support.servers.unauthorized import unauthorized_server
from tests.support.spans import new_recorder, trace_id_of

shop = microos.Service("shop")


@shop.rpc
def order(item: str) -> int:
    if item == "lamp":
        raise LookupError("there is no lamp")
    return 1


class Server:
    """Records the requests that it accepts."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, str, bytes]] = []
        self.failures: list[int | None] = []
        """The statuses of the next responses. None closes the connection instead."""
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                if self.headers["Content-Encoding"] == "gzip":
                    body = gzip.decompress(body)
                status = outer.failures.pop(0) if outer.failures else 202
                if status == 202:
                    outer.requests.append((self.path, self.headers["Content-Type"], body))
                if status is not None:
                    self.send_response(status)
                    self.end_headers()

            def log_message(self, format: str, *args: object) -> None:
                pass

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"http://127.0.0.1:{self._http.server_port}"
        threading.Thread(target=self._http.serve_forever, daemon=True).start()

    def close(self) -> None:
        self._http.shutdown()
        self._http.server_close()


@pytest.fixture
def server() -> Iterator[Server]:
    server = Server()
    yield server
    server.close()


Id = Annotated[str, Meta(pattern="^[0-9a-f]{16}$")]


class ZipkinEndpoint(msgspec.Struct, forbid_unknown_fields=True):
    serviceName: str


class ZipkinAnnotation(msgspec.Struct, forbid_unknown_fields=True):
    timestamp: int
    value: str


class ZipkinSpan(msgspec.Struct, forbid_unknown_fields=True):
    """A span as defined by the Zipkin v2 API."""

    traceId: Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
    id: Id
    name: str
    timestamp: int
    duration: Annotated[int, Meta(ge=1)]
    localEndpoint: ZipkinEndpoint
    tags: dict[str, str]
    annotations: list[ZipkinAnnotation]
    remoteEndpoint: ZipkinEndpoint | None = None
    parentId: Id | None = None
    kind: Literal["CLIENT", "SERVER", "PRODUCER", "CONSUMER"] | None = None


BEGIN = 1_800_000_000.0
SPANS = [
    Span(
        *("ab" * 16, "01" * 8, "server", "POST /orders", "web-1", "web", BEGIN, 0.5),
        fields={"user": "ann", "count": 7},
        events=[SpanEvent(BEGIN + 0.25, "begun")],
    ),
    Span(
        *("ab" * 16, "02" * 8, "client", "stock.take", "web-1", "web", BEGIN + 0.25, 0.25),
        parent="01" * 8,
        error="LookupError: there is no book",
    ),
    Span("cd" * 16, "03" * 8, "consumer", "mail", "mail-1", "mail", BEGIN + 1.0, 0.125),
]


def of_zipkin(body: bytes) -> list[Span]:
    """Return the spans that a Zipkin server has received."""
    return [
        Span(
            trace=span.traceId,
            id=span.id,
            kind=(span.kind or "internal").lower(),
            name=span.name,
            node=span.tags.pop("node"),
            service=span.localEndpoint.serviceName,
            time=span.timestamp / 1e6,
            duration=span.duration / 1e6,
            parent=span.parentId or "",
            error=span.tags.pop("error", ""),
            fields=span.tags,
            events=[
                SpanEvent(diagnostic.timestamp / 1e6, diagnostic.value)
                for diagnostic in span.annotations
            ],
        )
        for span in msgspec.json.decode(body, type=list[ZipkinSpan])
    ]


def of_otlp(body: bytes) -> list[Span]:
    """Return the spans that a collector has received."""
    return [
        Span(
            trace=span.trace_id.hex(),
            id=span.span_id.hex(),
            kind=OtlpSpan.SpanKind.Name(span.kind).removeprefix("SPAN_KIND_").lower(),
            name=span.name,
            node=resource["service.instance.id"],
            service=resource["service.name"],
            time=_seconds(span.start_time_unix_nano),
            duration=_seconds(span.end_time_unix_nano - span.start_time_unix_nano),
            parent=span.parent_span_id.hex(),
            error=span.status.message,
            fields=_texts(span.attributes),
            events=[SpanEvent(_seconds(event.time_unix_nano), event.name) for event in span.events],
        )
        for each in ExportTraceServiceRequest.FromString(body).resource_spans
        for resource in [_texts(each.resource.attributes)]
        for scope in each.scope_spans
        for span in scope.spans
    ]


def _seconds(nanoseconds: int) -> float:
    """Return a time rounded to the precision of a float."""
    return round(nanoseconds / 1e9, 6)


def _texts(attributes: Iterable[KeyValue]) -> dict[str, str]:
    return {a.key: a.value.string_value or str(a.value.int_value) for a in attributes}


@pytest.mark.parametrize(
    ("settings_for", "read"),
    [
        (lambda url: TraceSettings(zipkin=url), of_zipkin),
        (lambda url: TraceSettings(otlp=url), of_otlp),
    ],
    ids=["zipkin", "otlp"],
)
@pytest.mark.parametrize(
    ("failures", "is_retried"),
    [
        *(pytest.param([status], False, id=str(status)) for status in (302, 400, 413, 500)),
        pytest.param([429, 502, 503, 504, None] * 4, True, id="outage"),
    ],
)
@pytest.mark.slow
def test_every_exporter_outlasts_an_outage_but_never_repeats_a_rejected_trace(
    failures: list[int | None],
    is_retried: bool,
    settings_for: Callable[[str], TraceSettings],
    read: Callable[[bytes], list[Span]],
    server: Server,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # OpenTelemetry's own retries would take seconds, but it makes none that exceed the timeout.
    monkeypatch.setattr("microos.trace._export.TIMEOUT", 0.75)
    server.failures += failures
    diagnostics: list[object] = []
    (exporter,) = exporters_of(
        settings_for(server.address), lambda _, diagnostic: diagnostics.append(diagnostic)
    )
    monkeypatch.setattr(exporter._stopping, "wait", lambda pause: False)
    exporter.put(SPANS[:2])
    exporter.put(SPANS[2:])
    exporter.stop()
    exporter._thread.join()

    expected = [
        replace(span, fields={name: str(value) for name, value in span.fields.items()})
        for span in SPANS
    ]
    accepted = [read(body) for _, _, body in server.requests]
    assert accepted == ([expected[:2], expected[2:]] if is_retried else [expected[2:]])
    assert exporter.dropped == (0 if is_retried else 1)
    assert is_logged(diagnostics[0], "traces.export_failed")


def failed_order(**urls: str) -> None:
    """Open a node that exports its traces, and let a call fail."""
    settings = microos.Settings.local(trace={"sample": 0.0, **urls})
    with blocking.open(shop, settings=settings) as node:
        node.wait_ready()
        with microos.span("checkout", number=7) as span, pytest.raises(microos.RemoteError):
            span.event("begun")
            node.call(order, "lamp")
        eventually(lambda: node.traces.search(text="checkout").traces[0].spans, "it is stored")


@pytest.mark.proc
def test_zipkin_receives_a_failed_trace_once(server: Server) -> None:
    failed_order(zipkin=f"{server.address}/api/v2/spans")

    eventually(lambda: server.requests[1:], "the trace follows the check at startup")
    _, (path, content_type, body) = server.requests
    assert (path, content_type) == ("/api/v2/spans", "application/json")
    spans = msgspec.json.decode(body, type=list[ZipkinSpan])
    assert [(span.name, span.kind) for span in spans] == [
        ("checkout", None),
        ("shop.order", "CLIENT"),
        ("attempt shop.order", "CLIENT"),
        ("shop.order", "SERVER"),
    ]
    assert [span.parentId for span in spans] == [None, *(span.id for span in spans[:-1])]
    assert len({span.traceId for span in spans}) == 1
    assert spans[0].tags["number"] == "7"
    assert [diagnostic.value for diagnostic in spans[0].annotations] == ["begun"]
    assert "there is no lamp" in spans[3].tags["error"]
    assert "in order\n" in spans[3].tags["exception.stacktrace"]


@pytest.mark.proc
def test_an_opentelemetry_collector_receives_a_failed_trace(server: Server) -> None:
    failed_order(otlp=f"{server.address}/v1/traces")

    eventually(lambda: server.requests, "the trace is sent")
    ((path, _, body),) = server.requests
    request = ExportTraceServiceRequest.FromString(body)
    found = [
        (span, {field.key: field.value.string_value for field in each.resource.attributes})
        for each in request.resource_spans
        for scope in each.scope_spans
        for span in scope.spans
    ]
    assert path == "/v1/traces"
    assert {resource["service.name"] for _, resource in found} == {"shop"}
    kinds = {(span.name, span.kind) for span, _ in found}
    assert kinds == {
        ("checkout", OtlpSpan.SPAN_KIND_INTERNAL),
        ("shop.order", OtlpSpan.SPAN_KIND_CLIENT),
        ("shop.order", OtlpSpan.SPAN_KIND_SERVER),
    }
    (failed,) = (span for span, _ in found if span.kind == OtlpSpan.SPAN_KIND_SERVER)
    assert "there is no lamp" in failed.status.message
    (event,) = failed.events
    exception = _texts(event.attributes)
    assert event.name == "exception"
    assert "in order\n" in exception.pop("exception.stacktrace")
    assert exception == {"exception.type": "LookupError", "exception.message": "there is no lamp"}
    assert failed.end_time_unix_nano > failed.start_time_unix_nano
    assert failed.parent_span_id in {span.span_id for span, _ in found}


@pytest.mark.proc
def test_opentelemetry_spans_join_the_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorded_span, "external_tracer", None)
    provider = TracerProvider()
    otel.bridge_opentelemetry(provider)
    tracer = provider.get_tracer("tests")

    with blocking.open(shop, settings=microos.Settings.local()) as node:
        node.wait_ready()
        with tracer.start_as_current_span("GET /order", attributes={"user": "ann"}) as outer:
            with microos.span("checkout") as span, tracer.start_as_current_span("SELECT"):
                node.call(order, "book")
            assert get_current_span() is outer
        trace = node.traces.read(trace_id_of(span))

    names = {span.id: span.name for span in trace.spans}
    assert [(span.kind, span.name, names.get(span.parent)) for span in trace.spans] == [
        ("internal", "GET /*", None),
        ("span", "checkout", "GET /*"),
        ("internal", "SELECT", "checkout"),
        ("call", "shop.order", "SELECT"),
        ("attempt", "shop.order", "shop.order"),
        ("handler", "shop.order", "shop.order"),
    ]
    assert trace.spans[0].fields == {"user": "ann"}


def test_the_bridge_passes_on_state_flags_and_tracebacks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorded_span, "external_tracer", None)
    monkeypatch.setattr(recorder, "recorders", [new_recorder()])
    provider, propagator = TracerProvider(), TraceContextTextMapPropagator()
    otel.bridge_opentelemetry(provider)
    sent = {"traceparent": f"00-{'12' * 16}-{'34' * 8}-03", "tracestate": "a=1,b=2"}
    theirs: dict[str, str] = {}

    with use_span(get_current_span(propagator.extract(sent))), microos.span("inner"):
        ours = microos.trace.headers()
    with microos.span("outer", parent=sent):
        propagator.inject(theirs)
        with pytest.raises(KeyError), provider.get_tracer("tests").start_as_current_span("query"):
            raise KeyError("book")

    for headers in (ours, theirs):
        assert (headers["traceparent"][-2:], headers["tracestate"]) == ("03", "a=1,b=2")
    (failed,) = (span for span in recorder.recorders[0].read(["12" * 16]) if span.failed)
    assert 'raise KeyError("book")' in failed.traceback


def test_the_bridge_keeps_no_token_from_a_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorded_span, "external_tracer", None)
    monkeypatch.setattr(recorder, "recorders", [new_recorder()])
    provider = TracerProvider()
    otel.bridge_opentelemetry(provider)
    attributes = {"url.full": "https://x.io/reset/tulip?a=tulip", "url.query": "a=tulip"}

    with microos.span("outer", parent={"traceparent": f"00-{'12' * 16}-{'34' * 8}-01"}):
        provider.get_tracer("tests").start_span("GET /reset/tulip", attributes=attributes).end()

    (span,) = (each for each in recorder.recorders[0].read(["12" * 16]) if each.name != "outer")
    assert (span.name, span.fields) == ("GET /*/*", {"url.full": "https://x.io/*/*"})


def test_a_missing_server_delays_nothing_and_is_reported() -> None:
    diagnostics: list[tuple[str, object]] = []
    settings = TraceSettings(zipkin="http://127.0.0.1:9/api/v2/spans")
    (exporter,) = exporters_of(settings, lambda *diagnostic: diagnostics.append(diagnostic))
    for _ in range(5000):
        exporter.put([Span("t", "a", "span", "work", "n", "", 0.0, 1.0)])

    exporter.stop()
    exporter._thread.join()

    ((source, diagnostic),) = diagnostics
    assert source == "traces"
    assert is_logged(diagnostic, "traces.export_failed")


def test_a_trace_that_the_server_rejects_does_not_stop_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sent: list[str] = []

    def send(spans: Sequence[Span]) -> None:
        sent.append(spans[0].trace)
        if sent[-1] == "bad":
            raise ValueError("the server refuses it")

    exporter = start_exporter("http://127.0.0.1", send, lambda *diagnostic: None)
    monkeypatch.setattr(exporter._stopping, "wait", lambda pause: False)
    for trace in ("a", "bad", "b"):
        exporter.put([Span(trace, "a", "span", "work", "n", "", 0.0, 1.0)])
    exporter.stop()
    exporter._thread.join()

    assert sent == ["a", "bad", "b"]


@pytest.mark.proc
def test_the_spans_of_a_short_script_are_stored(tmp_path: Path) -> None:
    with Processes(tmp_path) as nodes:
        nodes.form(1)
        settings = microos.Settings.local(cluster=nodes.cluster, trace={"sample": 1.0})
        with blocking.open(settings=settings, seeds=nodes.seeds, client=True) as node:
            with microos.span("job") as span:
                node.kv.bucket("carts").put("ann", 1)
        id = trace_id_of(span)

        found = eventually(lambda: nodes.all[0].ask("trace", id=id)["spans"], "it is stored")

    assert [row["span"]["name"] for row in found] == ["job", "put carts"]


def test_wrong_zipkin_credentials_fail_at_startup() -> None:
    with unauthorized_server() as address:
        settings = microos.Settings.local(trace={"zipkin": f"http://ann:secret@{address}/spans"})
        with (
            pytest.raises(SettingsError, match=r"trace\.zipkin: .* 401; check the user") as raised,
            blocking.open(settings=settings),
        ):
            pass
    assert "secret" not in str(raised.value)
