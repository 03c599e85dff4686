"""Exports stored traces to a Zipkin server or an OpenTelemetry collector.

Traces are sent from a background thread, so a slow or unreachable server doesn't block the node.
An export is retried for as long as the server is unavailable, but never if the server rejects it.
If the export queue is full, new traces are dropped, and their number is logged once the exporter
has caught up.

Source: the JSON format of Zipkin's API v2.
"""

from collections.abc import Callable, Sequence
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPRedirectHandler, build_opener

import msgspec

from microos._base.addresses.url_request import request_for
from microos._base.addresses.urls import redact_url
from microos._base.telemetry.background_sender import BackgroundSender, untraced
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.span import Span, exception_attributes
from microos.errors import SettingsError, UnavailableError
from microos.settings import TraceSettings
from microos.trace._traces import TraceExporter

TRACES_MAX = 1000
"""The capacity of the export queue, in traces."""

TIMEOUT = 10.0
"""The timeout for each export request, in seconds."""

STARTUP_TIMEOUT = 1.0
"""Seconds for which an unresponsive Zipkin server may delay the startup of a node."""

ZIPKIN_KINDS = {
    "call": "CLIENT",
    "attempt": "CLIENT",
    "handler": "SERVER",
    "publish": "PRODUCER",
    **{kind.lower(): kind for kind in ("CLIENT", "SERVER", "PRODUCER", "CONSUMER")},
}
"""Maps microos and OpenTelemetry span kinds to Zipkin's."""

BROKER = "microos-events"
"""The service that stands between publishers and consumers in Zipkin's dependency graph."""

Send = Callable[[Sequence[Span]], None]
"""Exports spans. It raises `UnavailableError` if a retry may succeed, or else another exception."""


def zipkin_json(spans: Sequence[Span]) -> bytes:
    """Encode spans as Zipkin JSON."""
    return msgspec.json.encode([_zipkin_span(span) for span in spans])


def _zipkin_span(span: Span) -> dict[str, Any]:
    """Convert a span to Zipkin's model, in which times are in microseconds."""
    # Without the prefix, an attempt would look just like its call in Zipkin.
    name = f"attempt {span.name}" if span.kind == "attempt" else span.name
    encoded: dict[str, Any] = {
        "traceId": span.trace,
        "id": span.id,
        "name": name,
        "timestamp": round(span.time * 1e6),
        "duration": max(1, round(span.duration * 1e6)),  # Zipkin's minimum is 1.
        "localEndpoint": {"serviceName": span.service or span.node},
        "tags": _zipkin_tags(span),
        "annotations": [
            {"timestamp": round(event.time * 1e6), "value": event.text} for event in span.events
        ],
    }
    if span.parent:
        encoded["parentId"] = span.parent
    if span.kind in ZIPKIN_KINDS:
        encoded["kind"] = "CONSUMER" if span.is_event_handler else ZIPKIN_KINDS[span.kind]

    # Zipkin draws its dependency graph from the two sides of each span. Name the other side, or the
    # graph would lack events, and the calls that never reached a handler.
    if span.kind in ("call", "attempt"):
        callee, _, _ = span.name.rpartition(".")
        encoded["remoteEndpoint"] = {"serviceName": callee}
    elif span.kind == "publish" or span.is_event_handler:
        encoded["remoteEndpoint"] = {"serviceName": BROKER}
    return encoded


def _zipkin_tags(span: Span) -> dict[str, Any]:
    tags: dict[str, Any] = {"node": span.node}
    for name, value in span.fields.items():
        if name == "error":
            # Zipkin marks every span with an `error` tag as failed, whatever the tag's value.
            name = "fields.error"
        elif name == "node" and span.kind == "attempt":
            name = "peer.node"  # This is the node that was called.
        tags[name] = str(value)
    if span.failed:
        tags["error"] = span.error
    elif span.error:
        tags["outcome"] = span.error
    if span.traceback:
        tags |= exception_attributes(span)
    return tags


class _NoRedirects(HTTPRedirectHandler):
    """Fails on a redirect, which urllib would follow with a GET request that has no body.

    Zipkin redirects its root URL to its UI, so an export would seem to succeed.
    """

    def redirect_request(self, *arguments: Any) -> None:
        return None


def _zipkin_sender(url: str, timeout: float) -> Send:
    opener = build_opener(_NoRedirects)

    def send(spans: Sequence[Span]) -> None:
        request = request_for(url, {"Content-Type": "application/json"}, zipkin_json(spans))
        try:
            opener.open(request, timeout=timeout).close()
        except HTTPError as error:
            error.close()
            # Zipkin responds before it stores the spans, so a 500 is about the request rather than
            # an outage. To repeat it would hold up all later traces.
            if error.code in (408, 429, 502, 503, 504):
                raise UnavailableError(str(error)) from error
            raise
        except (OSError, HTTPException) as error:
            raise UnavailableError(str(error)) from error

    return send


def verify_zipkin(url: str) -> None:
    """Export an empty list of spans to check the URL. This blocks.

    A server that is down passes, because an outage of tracing must not prevent a deployment.

    Raises:
        SettingsError: If the URL is malformed, or the server rejects its path or credentials.
    """
    try:
        with untraced():
            _zipkin_sender(url, STARTUP_TIMEOUT)([])
    except UnavailableError:
        pass
    except ValueError as error:
        raise SettingsError([f"trace.zipkin: {error}"]) from None
    except HTTPError as error:
        if error.code in (401, 403):
            remedy = "check the user name and password"
        elif error.code < 400 or error.code in (404, 405):
            remedy = "expected a URL such as http://127.0.0.1:9411/api/v2/spans"
        else:
            return  # Other statuses don't show that the setting is wrong.
        problem = f"{redact_url(url)} responded with status {error.code}"
        raise SettingsError([f"trace.zipkin: {problem}; {remedy}"]) from None


def start_exporter(url: str, send: Send, observe: Callable[[str, object], None]) -> TraceExporter:
    """Start a background exporter for one server. `observe` is called from the exporter thread."""
    return _Export(url, send, observe).exporter


class _Export:
    """The export to one server. The exporter's thread calls these methods."""

    def __init__(self, url: str, send: Send, observe: Callable[[str, object], None]) -> None:
        self._url = url
        self._send = send
        self._observe = observe
        self._logged_drops = 0
        """How many of the traces that the exporter has dropped have been logged."""
        self.exporter: TraceExporter = BackgroundSender(
            "microos-trace",
            self._export,
            self._log_failure,
            capacity=TRACES_MAX,
            retries=True,
        )

    def _export(self, spans: Sequence[Span]) -> None:
        with untraced():  # An export must not produce spans, which would be exported in turn.
            self._send(spans)
        has_caught_up = not self.exporter.queued
        if has_caught_up:
            self._log_new_drops()

    def _log_new_drops(self) -> None:
        new_drops = self.exporter.dropped - self._logged_drops
        if new_drops > 0:
            self._logged_drops += new_drops
            url = redact_url(self._url)
            log_event(self._observe, "warning", "traces.exports_dropped", url=url, count=new_drops)

    def _log_failure(self, error: BaseException) -> None:
        reason = str(error)
        url = redact_url(self._url)
        log_event(self._observe, "warning", "traces.export_failed", url=url, reason=reason)


def exporters_of(
    settings: TraceSettings, observe: Callable[[str, object], None]
) -> list[TraceExporter]:
    """Return an exporter for each server in the settings."""
    exporters = []
    if settings.zipkin:
        send = _zipkin_sender(settings.zipkin, TIMEOUT)
        exporters.append(start_exporter(settings.zipkin, send, observe))
    if settings.otlp:
        from microos.trace._otel import to_otlp  # Deferred because it needs the `otel` extra.

        exporters.append(start_exporter(settings.otlp, to_otlp(settings.otlp, TIMEOUT), observe))
    return exporters
