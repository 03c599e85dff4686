"""Exports stored traces to a Zipkin server or an OpenTelemetry collector.

Traces are sent from a background thread, so a slow or unreachable server doesn't block the node.
Failed exports are retried. If the export queue is full, new spans are dropped.

Source: the JSON format of Zipkin's API v2.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from urllib.request import urlopen

import msgspec

from microos._base.urls import redact_url, request_for
from microos._telemetry.background_sender import BackgroundSender
from microos._telemetry.span import Span
from microos.settings import TraceSettings
from microos.trace._traces import TraceExporter

TRACES_MAX = 1000
"""The capacity of the export queue, in traces."""

TIMEOUT = 10.0
"""The timeout for each export request, in seconds."""

ATTEMPTS_MAX = 5
"""The maximum number of export attempts per trace, since a server may reject one permanently."""

ZIPKIN_KINDS = {
    "call": "CLIENT",
    "attempt": "CLIENT",
    "handler": "SERVER",
    "publish": "PRODUCER",
    **{kind.lower(): kind for kind in ("CLIENT", "SERVER", "PRODUCER", "CONSUMER")},
}
"""Maps microos and OpenTelemetry span kinds to Zipkin's."""

Send = Callable[[Sequence[Span]], None]
"""A function that exports spans, and raises an exception on failure."""


def zipkin_json(spans: Sequence[Span]) -> bytes:
    """Encode spans as Zipkin JSON."""
    return msgspec.json.encode([_zipkin_span(span) for span in spans])


def _zipkin_span(span: Span) -> dict[str, Any]:
    found: dict[str, Any] = {
        "traceId": span.trace,
        "id": span.id,
        "name": f"{span.kind} {span.name}" if span.kind == "attempt" else span.name,
        "timestamp": round(span.time * 1e6),
        "duration": max(1, round(span.duration * 1e6)),
        "localEndpoint": {"serviceName": span.service or span.node},
        "tags": {"node": span.node, **{name: str(value) for name, value in span.fields.items()}},
        "annotations": [
            {"timestamp": round(event.time * 1e6), "value": event.text} for event in span.events
        ],
    }
    if span.parent:
        found["parentId"] = span.parent
    if span.kind in ZIPKIN_KINDS:
        found["kind"] = ZIPKIN_KINDS[span.kind]
    if span.error:
        found["tags"]["error" if span.failed else "outcome"] = span.error
    if span.traceback:
        found["tags"] |= span._exception_attributes()
    return found


def _post_to_zipkin(url: str, spans: Sequence[Span]) -> None:
    headers = {"Content-Type": "application/json"}
    urlopen(request_for(url, headers, zipkin_json(spans)), timeout=TIMEOUT).close()


class ExportFailed(msgspec.Struct, frozen=True):
    """A trace export failed. The spans are dropped after `ATTEMPTS_MAX` attempts."""

    _logged_as = ("warning", "export_failed")

    url: str
    reason: str


def start_exporter(url: str, send: Send, observe: Callable[[str, object], None]) -> TraceExporter:
    """Start a background exporter for one server. `observe` is called from the exporter thread."""
    return BackgroundSender(
        "microos-trace",
        send,
        lambda error: observe("traces", ExportFailed(redact_url(url), str(error))),
        capacity=TRACES_MAX,
        attempts=ATTEMPTS_MAX,
    )


def exporters_of(
    settings: TraceSettings, observe: Callable[[str, object], None]
) -> list[TraceExporter]:
    """Return an exporter for each server in the settings."""
    found = []
    if settings.zipkin:
        send = partial(_post_to_zipkin, settings.zipkin)
        found.append(start_exporter(settings.zipkin, send, observe))
    if settings.otlp:
        from microos.trace._otel import to_otlp  # Deferred because it needs the `otel` extra.

        found.append(start_exporter(settings.otlp, to_otlp(settings.otlp, TIMEOUT), observe))
    return found
