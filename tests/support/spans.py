"""Span recorders for tests that don't have a node."""

import time
from random import Random
from typing import Any

from microos._base.telemetry.open_span import OpenSpan
from microos._base.telemetry.recorded_span import RecordedSpan
from microos._base.telemetry.span_recorder import SpanRecorder
from microos.settings import TraceSettings


def new_recorder(**settings: Any) -> SpanRecorder:
    """Return a recorder with these settings."""
    trace = TraceSettings(**settings)
    return SpanRecorder(
        time.monotonic,
        time.time,
        Random(7),
        sample=trace.sample,
        slow=trace.slow,
        rate=trace.rate,
        ttl=trace.ttl,
    )


def trace_id_of(span: OpenSpan | RecordedSpan) -> str:
    recorded = span._span if isinstance(span, OpenSpan) else span
    return recorded.trace.id.hex()
