"""Parses and formats the headers that propagate trace context between processes.

    traceparent: 00-<trace ID, 32 hex digits>-<parent span ID, 16 hex digits>-<flags>

`tracestate` and `baggage` belong to other systems and are propagated unchanged. If there is no
`traceparent` header, Zipkin's B3 headers are used instead. Invalid headers are ignored, in which
case the request starts a new trace.

Source: W3C Trace Context Level 2, W3C Baggage, openzipkin/b3-propagation.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import msgspec

from microos._base import limits

SAMPLED = 1
"""The trace flag that indicates that the caller sampled this trace."""

STATE_ENTRIES_MAX = 32

# Most applications never parse trace headers, so let `re` compile and cache these patterns on first
# use.
PARENT = r"(?s)([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
ENTRY = (
    r"([a-z0-9][a-z0-9_\-*/]{0,255}|[a-z0-9][a-z0-9_\-*/]{0,240}@[a-z][a-z0-9_\-*/]{0,13})"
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


def extract_parent(headers: Mapping[str, str]) -> RemoteParent | None:
    """Extract the parent span from request headers, or return None if it is missing or invalid.

    Args:
        headers: The request headers, with lowercase names and repeated headers joined by commas.
    """
    text = headers.get("traceparent")
    if text is None:
        return _b3_parent(headers)
    found = re.fullmatch(PARENT, text.strip())
    if found is None:
        return None
    version, trace, span, flags, rest = found.groups()
    if version == "ff" or (version == "00" and rest) or not int(trace, 16) or not int(span, 16):
        return None
    is_sampled = bool(int(flags, 16) & SAMPLED)
    return RemoteParent(
        bytes.fromhex(trace), int(span, 16), is_sampled, propagated_headers(headers)
    )


def propagated_headers(headers: Mapping[str, str]) -> Mapping[str, str]:
    """Return the `tracestate` and `baggage` headers to propagate downstream."""
    found = {
        "tracestate": _valid_state(headers.get("tracestate", "")),
        "baggage": headers.get("baggage", ""),
    }
    size = sum(len(text.encode("utf-8", "replace")) for text in found.values())
    if size > limits.TRACE_HEADERS_MAX:
        return EMPTY
    return {name: text for name, text in found.items() if text.isprintable() and text}


def _valid_state(text: str) -> str:
    """Normalize a `tracestate` header, or return an empty string if any entry is invalid."""
    entries = [entry for part in text.split(",") if (entry := part.strip(" \t"))]
    names = {entry.partition("=")[0] for entry in entries}
    is_valid = len(names) == len(entries) <= STATE_ENTRIES_MAX
    if not is_valid or not all(re.fullmatch(ENTRY, entry) for entry in entries):
        return ""
    return ",".join(entries)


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


def format_traceparent(trace: bytes, span: int, *, is_sampled: bool) -> str:
    """Format the `traceparent` header for an outgoing request."""
    return f"00-{trace.hex()}-{span:016x}-{'01' if is_sampled else '00'}"
