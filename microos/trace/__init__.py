"""Distributed tracing: follow a request across all the nodes that handle it.

    with microos.span("checkout", order=order.id) as span:
        span.event("paid")

Use `node.traces` to search and read traces.
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._base.telemetry.open_span import OpenSpan, span
    from microos._base.telemetry.span import Span, SpanEvent, TraceSummary
    from microos._base.telemetry.trace_headers import headers
    from microos.trace._otel import bridge_opentelemetry
    from microos.trace._traces import Trace, Traces, TraceSearchResult
    from microos.trace._tree import SpanRow, span_tree
    from microos.trace._web import AsgiTracingMiddleware, WsgiTracingMiddleware

__all__ = [
    "AsgiTracingMiddleware",
    "OpenSpan",
    "Span",
    "SpanEvent",
    "SpanRow",
    "Trace",
    "TraceSearchResult",
    "TraceSummary",
    "Traces",
    "WsgiTracingMiddleware",
    "bridge_opentelemetry",
    "headers",
    "span",
    "span_tree",
]

export_lazily(globals())
