"""Arranges the spans of a trace as a tree."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from microos._telemetry.span import Span, SpanStatus
from microos._telemetry.span_recorder import SERVER


class SpanRow(msgspec.Struct, frozen=True):
    """A span and its position in the trace's tree, as returned by `span_tree`.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("report"), microos.span("query"):
        ...     pass
        >>> found = await node.traces.search(text="report")
        >>> trace = await node.traces.read(found.traces[0].id)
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
    status: SpanStatus = "ok"
    """The outcome: `ok`, `failed`, `rejected`, `cancelled`, or `retried` for a failure that didn't
    affect the request, because another attempt of the same call succeeded.
    """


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
    # A stack of (span, depth, clock offset from the root span's node in seconds, is superseded).
    todo = [(span, 0, 0.0, False) for span in children.pop("", ())]
    while todo:
        span, depth, offset, is_superseded = todo.pop()
        assert first is not None
        rows.append(
            SpanRow(span, depth, span.time - offset - first.time, _status(span, is_superseded))
        )
        below = children.pop(span.id, [])
        retried = _superseded(span, below)
        for child in below:
            # An event is handled regardless of what becomes of the attempt that published it.
            inherits = is_superseded and span.kind != "publish"
            child_offset = _clock_offset(child, span, offset)
            todo.append((child, depth + 1, child_offset, inherits or child.id in retried))
    return rows


def _superseded(parent: Span, newest_first: Sequence[Span]) -> set[str]:
    """Return the IDs of the children whose outcome a retry or a hedge has made irrelevant."""
    has_response = not parent.error or parent.rejected
    found, served = set(), set()
    for child in newest_first:
        if child.kind == "attempt" and child.error and has_response:
            found.add(child.id)
        elif child.kind == SERVER:  # HTTP clients retry without recording a span for each attempt.
            request = child.name, str(child.fields.get("path"))
            if not child.error:
                served.add(request)
            elif request in served:
                found.add(child.id)
    return found


def _status(span: Span, is_superseded: bool) -> SpanStatus:
    if span.failed:
        return "retried" if is_superseded else "failed"
    return "rejected" if span.rejected else "cancelled" if span.error else "ok"


def find_cause(rows: Sequence[SpanRow]) -> Span | None:
    """Return the span in which a trace's failure originated, or None if the trace didn't fail."""
    failed = [row for row in rows if row.status == "failed"]
    if not failed:
        return None
    # Follow the failure downwards from the outermost failed span. Within that span, a traceback
    # explains more than the failed operation that raised it.
    top = min(failed, key=lambda row: (row.depth, -row.start))
    chain = {top.span.id: top}
    for row in failed:
        if row.span.parent in chain:
            chain[row.span.id] = row
    return max(chain.values(), key=lambda r: (bool(r.span.traceback), r.depth, r.start)).span


def _clock_offset(span: Span, parent: Span, parent_offset: float) -> float:
    """Estimate the clock offset of a span's node from the root span's node, in seconds."""
    if span.node == parent.node:
        return parent_offset
    begin = parent.time - parent_offset
    if begin <= span.time and span.time + span.duration <= begin + parent.duration:
        return 0.0
    return span.time - begin - (parent.duration - span.duration) / 2
