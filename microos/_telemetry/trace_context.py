"""Parses and formats the headers that propagate trace context between processes.

    traceparent: 00-<trace ID, 32 hex digits>-<parent span ID, 16 hex digits>-<flags>

`tracestate` and `baggage` belong to other systems, and are propagated unchanged if they fit. So are
the sampled and random flags, whereas unknown flags must be cleared. If there is no `traceparent`
header, Zipkin's B3 headers are used instead. Invalid headers are ignored, in which case the request
starts a new trace.

Source: W3C Trace Context Level 2, W3C Baggage, openzipkin/b3-propagation.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

import msgspec

from microos._base import limits

SAMPLED = 1
"""The trace flag that indicates that the caller sampled this trace."""

RANDOM = 2
"""The trace flag that indicates that the last seven bytes of the trace ID are random."""

TRACE_HEADERS = (
    *("traceparent", "tracestate", "baggage", "b3"),
    *("x-b3-traceid", "x-b3-spanid", "x-b3-sampled", "x-b3-flags"),
)
"""The names of the headers that carry trace context."""

STATE_ENTRIES_MAX = 32

STATE_ENTRY_LONG = 128
"""Longer entries are the first to be dropped from a `tracestate` header that doesn't fit."""

# Most applications never parse trace headers, so let `re` compile and cache these patterns on first
# use.
PARENT = r"(?s)([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
ENTRY = (
    r"[a-z0-9][a-z0-9_\-*/@]{0,255}"
    r"=[\x20-\x2b\x2d-\x3c\x3e-\x7e]{0,255}[\x21-\x2b\x2d-\x3c\x3e-\x7e]"
)
B3_IDS = r"([0-9a-f]{16}|[0-9a-f]{32})-([0-9a-f]{16})"

EMPTY: Mapping[str, str] = {}


class RemoteParent(msgspec.Struct, frozen=True):
    """The parent span of an incoming request, which was recorded in another process."""

    trace: bytes
    """The trace ID."""
    span: int
    is_sampled: bool
    propagated: Mapping[str, str] = EMPTY
    """Headers to propagate downstream."""
    random_flag: int = 0
    """Either `RANDOM` or 0."""


def select_trace_headers(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Pick the trace headers out of a request's headers, in the form that `extract_parent` takes.

    Anyone can send these, so a header that exceeds `TRACE_HEADER_LENGTH` is left out unread.
    """
    values: dict[str, list[str]] = {}
    for name, value in headers:
        if name.lower() in TRACE_HEADERS:
            values.setdefault(name.lower(), []).append(value)
    joined = {name: ",".join(repeated) for name, repeated in values.items()}
    return {name: text for name, text in joined.items() if len(text) <= limits.TRACE_HEADER_LENGTH}


def extract_parent(headers: Mapping[str, str]) -> RemoteParent | None:
    """Extract the parent span from request headers, or return None if it is missing or invalid.

    Args:
        headers: The request headers, with lowercase names and repeated headers joined by commas.
    """
    text = headers.get("traceparent")
    if text is None:
        return _b3_parent(headers)
    found = re.fullmatch(PARENT, text.strip(" \t"))
    if found is None:
        return None
    version, trace, span, flags, rest = found.groups()
    if version == "ff" or (version == "00" and rest) or not int(trace, 16) or not int(span, 16):
        return None
    bits, propagated = int(flags, 16), propagated_headers(headers)
    return RemoteParent(
        bytes.fromhex(trace), int(span, 16), bool(bits & SAMPLED), propagated, bits & RANDOM
    )


def propagated_headers(
    headers: Mapping[str, str], room: int = limits.TRACE_HEADERS_MAX
) -> Mapping[str, str]:
    """Return the valid `tracestate` and `baggage` headers, in at most `room` bytes."""
    state, baggage = headers.get("tracestate", ""), headers.get("baggage", "")
    found = {}
    if state and (state := _valid_state(state, room)):
        found["tracestate"] = state
    if baggage and baggage.isprintable() and len(state) + len(baggage.encode()) <= room:
        found["baggage"] = baggage
    return found or EMPTY


def _valid_state(text: str, room: int) -> str:
    """Normalize and truncate a `tracestate` header. It is dropped if any entry is invalid."""
    entries = [entry for part in text.split(",") if (entry := part.strip(" \t"))]
    if len(entries) > STATE_ENTRIES_MAX or not all(re.fullmatch(ENTRY, each) for each in entries):
        return ""
    while len(text := ",".join(entries)) > room:
        long = [index for index, entry in enumerate(entries) if len(entry) > STATE_ENTRY_LONG]
        del entries[long[-1] if long else -1]
    return text


def pack_headers(headers: Mapping[str, str], room: int) -> bytes:
    """Encode `tracestate` and `baggage` in at most `room` bytes, for an event or a message."""
    fitted = propagated_headers(headers, room - 1)
    return f"{fitted.get('tracestate', '')}\n{fitted.get('baggage', '')}".encode()


def unpack_headers(packed: bytes) -> Mapping[str, str]:
    """Decode and validate the result of `pack_headers`."""
    state, _, baggage = packed.decode(errors="replace").partition("\n")
    return propagated_headers({"tracestate": state, "baggage": baggage})


def _b3_parent(headers: Mapping[str, str]) -> RemoteParent | None:
    trace, span, sampled, *_ = (*headers.get("b3", "").split("-"), "", "", "")
    if not span:
        trace, span = headers.get("x-b3-traceid", ""), headers.get("x-b3-spanid", "")
        sampled = headers.get("x-b3-flags") or headers.get("x-b3-sampled", "")
    if not re.fullmatch(B3_IDS, f"{trace}-{span}") or not int(trace, 16) or not int(span, 16):
        return None
    return RemoteParent(
        bytes.fromhex(trace.zfill(32)), int(span, 16), sampled in ("1", "d", "true")
    )


def format_traceparent(trace: bytes, span: int, flags: int) -> str:
    """Format the `traceparent` header for an outgoing request."""
    return f"00-{trace.hex()}-{span:016x}-{flags & (SAMPLED | RANDOM):02x}"
