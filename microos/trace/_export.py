"""Sends the spans of stored traces to a Zipkin server or an OpenTelemetry collector.

Another thread sends them, so that a slow or missing server delays nothing. It repeats a transfer
while the server cannot be reached, and drops the spans that do not fit into its queue.

Source: the JSON of Zipkin's API v2.
"""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import Full, Queue
from typing import Any
from urllib.request import Request, urlopen

import msgspec

from microos._base.backoff import Backoff
from microos._telemetry.span import Span
from microos.settings import TraceSettings

TRACES_MAX = 1000
"""Traces that wait for the server."""

TIMEOUT = 10.0
"""Longest wait for the server [s]."""

ATTEMPTS_MAX = 5
RETRY_BACKOFF = Backoff(1.0, 60.0)

STOP_TIMEOUT = 2.0
"""Longest wait for the remaining traces when the process ends [s]."""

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


def _to_zipkin(url: str) -> Send:
    def send(spans: Sequence[Span]) -> None:
        headers = {"Content-Type": "application/json"}
        with urlopen(Request(url, zipkin_json(spans), headers), timeout=TIMEOUT):
            pass

    return send


class ExportFailed(msgspec.Struct, frozen=True):
    """A server does not accept traces. They are sent again, and dropped after some attempts."""

    url: str
    why: str


class Exporter:
    """Sends traces to one server.

    Args:
        url: For messages.
        observe: Called with ("traces", `ExportFailed`), from another thread.
    """

    def __init__(self, url: str, send: Send, observe: Callable[[str, object], None]) -> None:
        self._url = url
        self._observe = observe
        self._send = send
        self._queue: Queue[Sequence[Span]] = Queue(TRACES_MAX)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="microos-trace", daemon=True)
        self._thread.start()

    def put(self, spans: Sequence[Span]) -> None:
        """Send the spans of one trace soon. They are dropped if too many traces wait."""
        with suppress(Full):
            self._queue.put_nowait(spans)

    def stop(self) -> None:
        """Send the remaining traces. The process waits a moment for that when it ends."""
        self.put(())
        self._stop.set()
        atexit.register(self._thread.join, STOP_TIMEOUT)

    def _run(self) -> None:
        failures, is_last = 0, False
        while spans := self._queue.get():
            for _ in range(ATTEMPTS_MAX):  # The server may refuse this trace for good.
                try:
                    self._send(spans)
                except Exception as error:  # Whatever it is, the thread continues.
                    if not failures:
                        self._observe("traces", ExportFailed(self._url, str(error)))
                    if is_last:
                        return
                    is_last = self._stop.wait(RETRY_BACKOFF.delay(failures))
                    failures += 1
                else:
                    failures = 0
                    break


def exporters_of(settings: TraceSettings, observe: Callable[[str, object], None]) -> list[Exporter]:
    """Return an exporter for each server in the settings."""
    found = []
    if settings.zipkin:
        found.append(Exporter(settings.zipkin, _to_zipkin(settings.zipkin), observe))
    if settings.otlp:
        from microos.trace._otel import to_otlp  # Imported here because it needs an extra.

        found.append(Exporter(settings.otlp, to_otlp(settings.otlp, TIMEOUT), observe))
    return found
