"""Finished spans, in the form in which nodes exchange and store them."""

from __future__ import annotations

from typing import Any

import msgspec


class SpanEvent(msgspec.Struct, frozen=True, array_like=True):
    """A timestamped annotation on a span, added with `OpenSpan.event`.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("payment") as span:
        ...     span.event("card charged")
        >>> found = await node.trace.search(text="payment")
        >>> trace = await node.trace.read(found.traces[0].id)
        >>> [event.text for event in trace.spans[0].events]
        ['card charged']
    """

    time: float
    """When the event occurred, as Unix time."""
    text: str
    """The description of the event."""


class Span(msgspec.Struct, frozen=True, omit_defaults=True):
    """A finished span: one timed operation within a trace.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("checkout", order="o-1"):
        ...     pass
        >>> found = await node.trace.search(text="checkout")
        >>> (span,) = (await node.trace.read(found.traces[0].id)).spans
        >>> span.kind, span.name, span.fields
        ('span', 'checkout', {'order': 'o-1'})
    """

    trace: str
    """The trace ID, 32 hex digits that all spans of a request share."""
    id: str
    """The span ID, 16 hex digits."""
    kind: str
    """The span kind.

    This is one of `call`, `attempt`, `handler`, `publish`, `store`, `config`, `lock`, `commit`,
    `span` and `server` (an HTTP request). Spans created by OpenTelemetry instrumentation use the
    lowercase name of their `SpanKind`.
    """
    name: str
    """The name of the operation. For a call, this is `service.function`."""
    node: str
    """The name of the node that recorded the span."""
    service: str
    """The service that the span is attributed to, or an empty string if the node hosts none."""
    time: float
    """The start time, as Unix time on the recording node's clock."""
    duration: float
    """The duration in seconds."""
    parent: str = ""
    """The ID of the parent span, or an empty string for a root span."""
    error: str = ""
    """The type and message of the exception that ended the span, or an empty string."""
    fields: dict[str, Any] = {}
    """The span's attributes, such as the keyword arguments of `microos.span`."""
    events: list[SpanEvent] = []
    """The events that were added to the span, oldest first."""
