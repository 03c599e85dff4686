"""Arranges the spans of a trace as a tree."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from microos._telemetry.span import Span


class SpanRow(msgspec.Struct, frozen=True):
    """A span at its place in the tree."""

    span: Span
    depth: int
    """0 for the first span."""
    start: float
    """Time since the first span began [s]. Clocks of nodes differ, so this may be an estimate."""


def span_tree(spans: Sequence[Span]) -> list[SpanRow]:
    """Return the spans of one trace, each followed by its children.

    If the clocks of two nodes differ, a span may seem to begin before its caller or to end after
    it. It is then shown in the middle of its caller, together with its own children.
    """
    known = {span.id: None for span in spans}
    children: dict[str, list[Span]] = {}
    for span in sorted(spans, key=lambda span: span.time, reverse=True):
        children.setdefault(span.parent if span.parent in known else "", []).append(span)
    first = min(children.get("", spans), key=lambda span: span.time, default=None)
    rows: list[SpanRow] = []
    # The next one is the last: (span, depth, how far its clock is ahead of that of the first [s]).
    todo = [(span, 0, 0.0) for span in children.pop("", ())]
    while todo:
        span, depth, ahead = todo.pop()
        assert first is not None
        rows.append(SpanRow(span, depth, span.time - ahead - first.time))
        below = children.pop(span.id, ())
        todo += [(child, depth + 1, _ahead(child, span, ahead)) for child in below]
    return rows


def _ahead(span: Span, parent: Span, parent_ahead: float) -> float:
    """Return how far the clock of a span's node is ahead, at least [s]."""
    if span.node == parent.node:
        return parent_ahead
    begin = parent.time - parent_ahead
    if begin <= span.time and span.time + span.duration <= begin + parent.duration:
        return 0.0
    return span.time - begin - (parent.duration - span.duration) / 2
