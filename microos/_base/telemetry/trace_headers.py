"""The headers with which an outgoing HTTP request continues the current trace.

`trace_context.py` has their formats.

Threads: any.
"""

from collections.abc import Mapping
from contextvars import ContextVar

from microos._base.telemetry.recorded_span import current_span
from microos._base.telemetry.trace_context import (
    format_traceparent,
    replace_split_entry,
    split_entry_of,
)

replaced_traceparent: ContextVar[str] = ContextVar("microos_replaced_traceparent", default="")
"""The header that the last routed HTTP request came with. The call stands in for that span."""


def headers() -> dict[str, str]:
    """Return the W3C Trace Context headers that propagate the current trace over HTTP.

    Pass them with an outgoing request, as in `httpx.post(url, headers=microos.trace.headers())`.
    Outside of a span, the result is empty.

    Example:
        >>> with microos.span("checkout"):
        ...     microos.trace.headers()
        {'traceparent': '00-...'}
    """
    current = current_span()
    if current is None:
        return {}
    trace = current.trace
    text = format_traceparent(trace.id, current.id, trace.is_sampled | trace.random_flag)
    return {"traceparent": text, **trace.propagated}


def request_headers(own: Mapping[str, str]) -> dict[str, str]:
    """Return the trace headers for a routed HTTP request that already has the headers `own`.

    If our baggage is only the routing entry `microos.split`, the request keeps its own baggage too.
    """
    # `trace/_otel.py` skips the span that this header names, because our call records the request.
    replaced_traceparent.set(own.get("traceparent", ""))
    sent = headers()
    entry = split_entry_of(sent.get("baggage", ""))
    if entry == sent.get("baggage"):
        sent["baggage"] = replace_split_entry(own.get("baggage", ""), entry)
    return sent
