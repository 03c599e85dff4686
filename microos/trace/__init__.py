"""Records what happens for one request, on all nodes that take part in it.

with microos.span("checkout", order=order.id) as span:
    span.event("paid")
"""

from microos._telemetry.span_recorder import OpenSpan, headers, span

__all__ = ["OpenSpan", "headers", "span"]
