"""Arranges the spans of a trace as a tree."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from microos._telemetry.span import Span


class SpanRow(msgspec.Struct, frozen=True):
    """A span and its position in the trace's tree, as returned by `span_tree`.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("report"), microos.span("query"):
        ...     pass
        >>> found = await node.trace.search(text="report")
        >>> trace = await node.trace.read(found.traces[0].id)
        >>> for row in microos.trace.span_tree(trace.spans):
        ...     print("  " * row.depth + row.span.name)
        report
          query
    """

    span: Span
    """The span itself."""
    depth: int
    """The nesting depth, which is 0 for a root span."""
    start: float
    """Seconds since the start of the trace. Because of clock skew, this may be an estimate."""


def span_tree(spans: Sequence[Span]) -> list[SpanRow]:
    """Return the spans of a trace in depth-first order, each followed by its children.

    Clock skew between nodes can make a span appear to start before its parent or end after it. In
    that case, the span is centered within its parent, and the span's children are shifted by the
    same amount.

    Args:
        spans: The spans of one trace, in any order, such as `Trace.spans`.
    """
    known = {span.id: None for span in spans}
    children: dict[str, list[Span]] = {}
    for span in sorted(spans, key=lambda span: span.time, reverse=True):
        children.setdefault(span.parent if span.parent in known else "", []).append(span)
    first = min(children.get("", spans), key=lambda span: span.time, default=None)
    rows: list[SpanRow] = []
    # A stack of (span, depth, clock offset from the root span's node in seconds).
    todo = [(span, 0, 0.0) for span in children.pop("", ())]
    while todo:
        span, depth, clock_offset = todo.pop()
        assert first is not None
        rows.append(SpanRow(span, depth, span.time - clock_offset - first.time))
        below = children.pop(span.id, ())
        todo += [(child, depth + 1, _clock_offset(child, span, clock_offset)) for child in below]
    return rows


def _clock_offset(span: Span, parent: Span, parent_offset: float) -> float:
    """Estimate the clock offset of a span's node from the root span's node, in seconds."""
    if span.node == parent.node:
        return parent_offset
    begin = parent.time - parent_offset
    if begin <= span.time and span.time + span.duration <= begin + parent.duration:
        return 0.0
    return span.time - begin - (parent.duration - span.duration) / 2
