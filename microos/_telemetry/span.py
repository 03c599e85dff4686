"""A span that has ended, as nodes send and store it."""

from __future__ import annotations

from typing import Any

import msgspec


class SpanEvent(msgspec.Struct, frozen=True, array_like=True):
    """Something that happened during a span."""

    time: float
    """Wall-clock time [s]."""
    text: str


class Span(msgspec.Struct, frozen=True, omit_defaults=True):
    """One step of a request."""

    trace: str
    """32 hex digits, the same for all spans of a request."""
    id: str
    """16 hex digits."""
    kind: str
    """`call attempt handler publish store config lock commit span`, `server` for an HTTP request,
    or that of OpenTelemetry."""
    name: str
    """`service.function` of a call."""
    node: str
    """Name of the node that has recorded it."""
    service: str
    time: float
    """When it began, by the wall clock of its node [s]."""
    duration: float
    """[s]"""
    parent: str = ""
    """Id of the span that it is a part of. Empty: it is the first of its trace."""
    error: str = ""
    """Type and text of the exception that ended it."""
    fields: dict[str, Any] = {}
    events: list[SpanEvent] = []
