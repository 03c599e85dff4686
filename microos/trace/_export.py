"""Sends the spans of stored traces to a Zipkin server or an OpenTelemetry collector.

Another thread sends them, so that a slow or missing server delays nothing. It repeats a transfer
while the server cannot be reached, and drops the spans that do not fit into its queue.

Source: the JSON of Zipkin's API v2.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from urllib.request import Request, urlopen

import msgspec

from microos._telemetry.background_sender import BackgroundSender
from microos._telemetry.span import Span
from microos.settings import TraceSettings
from microos.trace._traces import TraceExporter

TRACES_MAX = 1000
"""Traces that wait for the server."""

TIMEOUT = 10.0
"""Longest wait for the server [s]."""

ATTEMPTS_MAX = 5
"""Attempts per trace. They are limited because a server may reject a trace permanently."""

ZIPKIN_KINDS = {
    "call": "CLIENT",
    "attempt": "CLIENT",
    "handler": "SERVER",
    "publish": "PRODUCER",
    **{kind.lower(): kind for kind in ("CLIENT", "SERVER", "PRODUCER", "CONSUMER")},
}
"""By kind of our spans, and of those of OpenTelemetry."""

Send = Callable[[Sequence[Span]], None]
"""Sends spans, or raises an exception."""


def zipkin_json(spans: Sequence[Span]) -> bytes:
    """Return spans in the format of Zipkin."""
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
        found["tags"]["error"] = span.error
    return found


def _post_to_zipkin(url: str, spans: Sequence[Span]) -> None:
    headers = {"Content-Type": "application/json"}
    urlopen(Request(url, zipkin_json(spans), headers), timeout=TIMEOUT).close()


class ExportFailed(msgspec.Struct, frozen=True):
    """A server does not accept traces. They are sent again, and dropped after some attempts."""

    _logged_as = ("warning", "export_failed")

    url: str
    why: str


def start_exporter(url: str, send: Send, observe: Callable[[str, object], None]) -> TraceExporter:
    """Start a sender for one server. It reports `ExportFailed` from its own thread."""
    return BackgroundSender(
        "microos-trace",
        send,
        lambda error: observe("traces", ExportFailed(url, str(error))),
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
        from microos.trace._otel import to_otlp  # Imported here because it needs an extra.

        found.append(start_exporter(settings.otlp, to_otlp(settings.otlp, TIMEOUT), observe))
    return found
