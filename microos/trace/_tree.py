"""Arranges the spans of a trace as a tree."""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from microos._base.telemetry.span import SERVER, Span, SpanStatus

PATH_FIELDS = ("path", "path_digest")
"""The fields that identify what an HTTP request was for."""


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


class _PendingRow(NamedTuple):
    """A span that `span_tree` has yet to visit, with what it inherits from its ancestors."""

    span: Span
    depth: int = 0
    clock_offset: float = 0.0
    """Seconds by which the clock of the span's node is ahead of that of the root span's node."""
    is_superseded: bool = False
    """Whether a retry or a hedge has made the span's outcome irrelevant."""

    @property
    def time(self) -> float:
        """When the span started, on the clock of the root span's node."""
        return self.span.time - self.clock_offset


def span_tree(spans: Sequence[Span]) -> list[SpanRow]:
    """Return the spans of a trace in depth-first order, each followed by its children.

    No span starts before its parent, even if the nodes' clocks disagree. If a span doesn't fit
    into a parent that has waited for it, it is centered there. A task or an event handler may run
    long after it was published, so it is only moved if it seems to start too early. A span's
    children move with it.

    Args:
        spans: The spans of one trace, in any order, such as `Trace.spans`.
    """
    # Siblings are listed newest first, so that they come off the stack oldest first.
    roots, children_by_parent = _group_by_parent(spans)
    trace_start = min((root.time for root in roots), default=0.0)

    rows: list[SpanRow] = []
    stack = [_PendingRow(root) for root in roots]
    while stack:
        pending = stack.pop()
        span = pending.span
        start = pending.time - trace_start
        rows.append(SpanRow(span, pending.depth, start, _status(span, pending.is_superseded)))
        # Removing the entry ensures that the loop ends even if span IDs are repeated.
        children = children_by_parent.pop(span.id, [])
        if children:
            stack += _pending_children(pending, children)
    return rows


def _group_by_parent(spans: Sequence[Span]) -> tuple[list[Span], dict[str, list[Span]]]:
    """Return the roots, and the other spans by their parent's ID. Each list is newest first."""
    ids = {span.id for span in spans}
    roots: list[Span] = []
    children: dict[str, list[Span]] = {}
    for span in sorted(spans, key=lambda span: span.time, reverse=True):
        if span.parent and span.parent in ids:
            children.setdefault(span.parent, []).append(span)
        else:  # It has no parent, or its parent is missing.
            roots.append(span)
    return roots, children


def _pending_children(parent: _PendingRow, newest_first: Sequence[Span]) -> list[_PendingRow]:
    """Return a span's children, newest first, each with what it inherits."""
    retried_ids = _superseded(parent.span, newest_first)
    # All that a superseded span has caused is superseded too. Events are the exception, since they
    # are handled whatever becomes of the attempt that published them.
    supersedes_all = parent.is_superseded and parent.span.kind != "publish"
    first_starts = {child.node: child.time for child in newest_first}
    children = [
        _PendingRow(
            span=child,
            depth=parent.depth + 1,
            clock_offset=_clock_offset(child, parent, first_starts[child.node]),
            is_superseded=supersedes_all or child.id in retried_ids,
        )
        for child in newest_first
    ]
    return sorted(children, key=lambda child: child.time, reverse=True)


def _superseded(parent: Span, newest_first: Sequence[Span]) -> set[str]:
    """Return the IDs of the children whose outcome a retry or a hedge has made irrelevant."""
    has_response = not parent.error or parent.rejected
    superseded = set()
    served = set()  # The HTTP requests that succeeded after the current child.
    for child in newest_first:
        if child.kind == "attempt" and child.error and has_response:
            superseded.add(child.id)
        elif child.kind == SERVER:  # HTTP clients retry without recording a span for each attempt.
            request = child.name, *(str(child.fields.get(key)) for key in PATH_FIELDS)
            if not child.error:
                served.add(request)
            elif request in served:
                superseded.add(child.id)
    return superseded


def _status(span: Span, is_superseded: bool) -> SpanStatus:
    if span.failed:
        return "retried" if is_superseded else "failed"
    if span.rejected:
        return "rejected"
    return "cancelled" if span.error else "ok"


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
    cause = max(chain.values(), key=lambda row: (bool(row.span.traceback), row.depth, row.start))
    return cause.span


def _clock_offset(span: Span, parent: _PendingRow, first_start: float) -> float:
    """Estimate the clock offset of a span's node from the root span's node, in seconds.

    Args:
        first_start: When the parent's first child on the span's node started, on that node's clock.
    """
    is_local = span.node == parent.span.node
    if is_local or _may_outlive(span, parent.span):
        offset = parent.clock_offset if is_local else 0.0
        # All we know is that no child started before its parent. The children on one node move
        # together, or a task's attempts would be drawn on top of each other.
        return min(offset, first_start - parent.time)

    slack = parent.span.duration - span.duration
    if parent.time <= span.time <= parent.time + slack:
        return 0.0  # The span fits into its parent, so there is no sign of skew.
    # Center the span within its parent.
    return span.time - parent.time - slack / 2


def _may_outlive(span: Span, parent: Span) -> bool:
    """Return whether the parent doesn't wait for a span, or has given up on it."""
    is_delivery = span.is_event_handler or parent.kind in ("publish", "producer")
    return is_delivery or span.duration > parent.duration
