"""Finished spans and their summaries, in the form in which nodes exchange and store them."""

from typing import Annotated, Any, Literal

import msgspec

CANCELLED = "cancelled"
"""The `error` of a span that was cancelled."""

INTERNAL = "own"
"""The span kind for a node's internal work, which isn't part of any request."""

NON_REQUEST_KINDS = {INTERNAL, "commit"}
"""Span kinds that never cause a trace to be stored.

`commit` is included because nodes also commit internal changes that aren't part of any request.
"""

SERVER = "server"
"""The span kind for incoming HTTP requests (`trace/_web.py`)."""

TASK_ID = "task"
"""The field that marks a handler span as an attempt of a background task."""

EVENT_ID = "event_id"
"""The field that identifies the event which a span published or handled."""

HANDLER_RAISED = " the handler raised "
"""What precedes the original exception in the error of a failed handler."""

TraceId = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]

SpanStatus = Literal["ok", "failed", "retried", "rejected", "cancelled"]


class SpanEvent(msgspec.Struct, frozen=True, array_like=True):
    """A timestamped annotation on a span, added with `OpenSpan.event`.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("payment") as span:
        ...     span.event("card charged")
        >>> found = await node.traces.search(text="payment")
        >>> trace = await node.traces.read(found.traces[0].id)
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
        >>> found = await node.traces.search(text="checkout")
        >>> (span,) = (await node.traces.read(found.traces[0].id)).spans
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
    `step` (of a saga), `span` and `server` (an HTTP request). Spans created by OpenTelemetry
    instrumentation use the lowercase name of their `SpanKind`.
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
    traceback: str = ""
    """The traceback of a failed span, including chained exceptions, or an empty string.

    Outer frames are omitted to keep it within 8,192 characters. A failed call has no traceback,
    because that is on the handler's span.
    """
    rejected: bool = False
    """Whether `error` is a rejection, such as a `RejectedError`, rather than a failure."""

    @property
    def failed(self) -> bool:
        """Whether the span ended with an error other than a rejection or a cancellation."""
        return self.error not in ("", CANCELLED) and not self.rejected

    @property
    def is_event_handler(self) -> bool:
        """Whether the span is one delivery of a durable event or a task to a handler."""
        return self.kind == "handler" and (EVENT_ID in self.fields or TASK_ID in self.fields)


def exception_attributes(span: Span) -> dict[str, str]:
    """Describe a span's traceback according to OpenTelemetry's semantic conventions."""
    _, is_wrapped, original = span.error.partition(HANDLER_RAISED)
    error = original if is_wrapped and span.kind == "handler" else span.error
    kind, _, message = error.partition(": ")
    return {
        "exception.type": kind,
        "exception.message": message,
        "exception.stacktrace": span.traceback,
    }


class TraceSummary(msgspec.Struct, frozen=True, omit_defaults=True):
    """A trace search result, which describes a trace without including its spans.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("invoice"):
        ...     pass
        >>> summary = (await node.traces.search(text="invoice")).traces[0]
        >>> summary.name, summary.error, len(summary.id)
        ('invoice', '', 32)
    """

    id: str
    """The trace ID, to pass to `node.traces.read`."""
    name: str
    """The name of the root span."""
    service: str
    """The service of the root span."""
    node: str
    """The name of the node that recorded the root span."""
    time: float
    """When the root span started or, if later, the trace's last event handler, as Unix time."""
    duration: float
    """The duration of the root span, in seconds."""
    status: SpanStatus
    """`failed` if any span failed, not counting the attempts of calls that eventually succeeded.
    Otherwise, the outcome of the root span: `ok`, `rejected` or `cancelled`.
    """
    error: str = ""
    """The error of the root span or of the span that failed the trace, or an empty string."""
    services: tuple[str, ...] = ()
    """The services involved in the trace."""
    spans: int = 0
    """The number of spans, or 0 if the trace isn't stored."""


class TraceQuery(msgspec.Struct, frozen=True, array_like=True):
    """The filters of `Traces.search`, as sent to each node."""

    service: str
    node: str
    text: str
    failed: bool
    slower: float
    since: float
    until: float


class TraceDigest(msgspec.Struct, frozen=True, array_like=True):
    """What a search needs to know about some or all spans of a trace (`trace/_search.py`)."""

    id: TraceId
    outline: list[Span]
    """The root span, the spans with errors, the last event handler, and their ancestors."""
    services: tuple[str, ...]
    durations: dict[str, float]
    """The duration of the longest span that each node recorded or was called in, by node name,
    and of the longest that each service spent on a node, by `SERVICE@NODE`.
    """
    terms: str
    """The lowercase names, errors and fields of the spans."""
    span_ids: str
    stored: int
    """The number of spans if they are those of a stored trace, or else 0."""
