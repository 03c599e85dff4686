"""The OpenTelemetry integration for traces, which requires the `otel` extra.

Once you call `microos.trace.bridge_opentelemetry()`, spans created by this process's OpenTelemetry
instrumentation (for FastAPI or SQLAlchemy, for example) are recorded in the same traces as microos
spans, and appear in `microos trace`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import Token
from typing import Any

from microos._base import limits
from microos._base.exceptions import redact_pydantic_input
from microos._base.extras import missing_extra
from microos._telemetry import span_recorder as recorder
from microos._telemetry.log_record import safe_excerpt, safe_str
from microos._telemetry.span import Span, SpanEvent, exception_attributes
from microos._telemetry.span_recorder import RecordedSpan
from microos._telemetry.trace_context import (
    EMPTY,
    RANDOM,
    SAMPLED,
    RemoteParent,
    propagated_headers,
)

try:
    from opentelemetry import context, trace
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import Event as OtelEvent
    from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
    from opentelemetry.sdk.trace.export import SpanExportResult
    from opentelemetry.trace import (
        SpanContext,
        SpanKind,
        Status,
        StatusCode,
        TraceFlags,
        TraceState,
    )
except ImportError as error:
    raise ImportError(missing_extra("the OpenTelemetry bridge", "otel")) from error

KINDS = {
    "call": SpanKind.CLIENT,
    "attempt": SpanKind.CLIENT,
    "handler": SpanKind.SERVER,
    "publish": SpanKind.PRODUCER,
    **{kind.name.lower(): kind for kind in SpanKind},
}


def bridge_opentelemetry(provider: TracerProvider | None = None) -> None:
    """Combine OpenTelemetry spans and microos spans into the same traces.

    Call this function once, at startup. It requires the `otel` extra.

    Args:
        provider: The OpenTelemetry SDK's `TracerProvider`. Defaults to the global provider.

    Raises:
        TypeError: If no provider is given and the application hasn't configured a global provider.
    """
    chosen = provider or trace.get_tracer_provider()
    if not isinstance(chosen, TracerProvider):
        raise TypeError(
            "no OpenTelemetry TracerProvider is configured, so spans would be discarded; call "
            "opentelemetry.trace.set_tracer_provider first, or pass a provider"
        )
    chosen.add_span_processor(_OtelSpanProcessor())
    recorder.set_external_tracer(_OtelTracer())


class _OtelTracer:
    """Keeps the current span in sync between microos and OpenTelemetry."""

    def parent(self) -> RemoteParent | None:
        found = trace.get_current_span().get_span_context()
        if not found.is_valid:
            return None
        state, flags = found.trace_state, found.trace_flags
        return RemoteParent(
            found.trace_id.to_bytes(16, "big"),
            found.span_id,
            bool(flags & SAMPLED),
            propagated_headers({"tracestate": state.to_header()}) if state else EMPTY,
            flags & RANDOM,
        )

    def enter(self, span: RecordedSpan) -> Token[context.Context]:
        ours = span.trace
        flags, state = ours.is_sampled | ours.random_flag, ours.propagated.get("tracestate", "")
        found = _context_of(ours.id.hex(), f"{span.id:016x}", flags, state)
        return context.attach(trace.set_span_in_context(trace.NonRecordingSpan(found)))

    def leave(self, token: Token[context.Context]) -> None:
        context.detach(token)


class _OtelSpanProcessor(SpanProcessor):
    """Copies OpenTelemetry spans into the node's recorder."""

    def on_end(self, span: ReadableSpan) -> None:
        """Record a finished span."""
        found = span.get_span_context()
        if not recorder.recorders or found is None or not span.start_time or not span.end_time:
            return
        parent = RemoteParent(
            found.trace_id.to_bytes(16, "big"),
            span.parent.span_id if span.parent else 0,
            bool(found.trace_flags & SAMPLED),
        )
        fields = {
            name: recorder.to_field_value(value) for name, value in (span.attributes or {}).items()
        }
        ours = recorder.recorders[0].received(span.kind.name.lower(), span.name, parent, fields)
        ours.id = found.span_id
        ours.started -= (span.end_time - span.start_time) / 1e9
        ours.trace.clock_offset = span.start_time / 1e9 - ours.started
        ours.events = tuple(SpanEvent(event.timestamp / 1e9, event.name) for event in span.events)
        if span.status.status_code is StatusCode.ERROR:
            ours.fail(safe_excerpt(span.status.description or "error", limits.SPAN_TEXT_MAX))
            for event in span.events:
                if stack := (event.attributes or {}).get("exception.stacktrace"):
                    redacted = redact_pydantic_input(safe_str(stack))
                    ours.traceback = (redacted[-limits.TRACEBACK_LENGTH :],)
        ours.end()


def _context_of(trace_id: str, span_id: str, flags: int = SAMPLED, state: str = "") -> SpanContext:
    return SpanContext(
        int(trace_id, 16),
        int(span_id, 16),
        False,
        TraceFlags(flags),
        _parse_state(state) if state else None,
    )


def _parse_state(header: str) -> TraceState:
    """Parse a `tracestate` header. OpenTelemetry would drop all of it because of a repeated key."""
    entries: dict[str, str] = {}
    for entry in header.split(","):
        key, _, value = entry.partition("=")
        entries.setdefault(key, value)
    return TraceState(list(entries.items()))


def to_otlp(url: str, timeout: float) -> Callable[[Sequence[Span]], None]:
    """Return a function that exports spans to an OTLP collector."""
    exporter = OTLPSpanExporter(url, timeout=timeout)

    def send(spans: Sequence[Span]) -> None:
        if (
            exporter.export([_to_readable_span(span) for span in spans])
            is not SpanExportResult.SUCCESS
        ):
            raise ConnectionError("failed to export spans to the collector")

    return send


def _to_readable_span(span: Span) -> ReadableSpan:
    """Convert a span to the type that OpenTelemetry exporters expect."""
    resource = {"service.name": span.service or span.node, "service.instance.id": span.node}
    fields: dict[str, Any] = {k: v for k, v in span.fields.items() if v is not None}
    if span.error and not span.failed:
        fields["outcome"] = span.error
    end = round((span.time + span.duration) * 1e9)
    events = [OtelEvent(event.text, timestamp=round(event.time * 1e9)) for event in span.events]
    if span.traceback:
        events.append(OtelEvent("exception", exception_attributes(span), end))
    return ReadableSpan(
        name=span.name,
        context=_context_of(span.trace, span.id),
        parent=_context_of(span.trace, span.parent) if span.parent else None,
        resource=Resource(resource),
        attributes=fields,
        events=events,
        kind=KINDS.get(span.kind, SpanKind.INTERNAL),
        status=Status(StatusCode.ERROR, span.error) if span.failed else Status(StatusCode.UNSET),
        start_time=round(span.time * 1e9),
        end_time=end,
    )
