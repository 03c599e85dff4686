"""Reads and writes the headers that connect the spans of different processes.

    traceparent: 00-<id of the trace, 32 digits>-<id of the caller's span, 16 digits>-<flags>

`tracestate` and `baggage` belong to other programs and are passed on as they are. If there is no
`traceparent`, the headers of Zipkin (B3) are read. Invalid headers are ignored: the request then
begins a new trace.

Source: W3C Trace Context Level 2, W3C Baggage, openzipkin/b3-propagation.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import msgspec

from microos._base import limits

SAMPLED = 1
"""Flag: the caller keeps this trace."""

STATE_ENTRIES_MAX = 32

# Most programs never read such a header, so `re` compiles these at their first use, and keeps them.
PARENT = r"(?s)([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
ENTRY = (
    r"([a-z0-9][a-z0-9_\-*/]{0,255}|[a-z0-9][a-z0-9_\-*/]{0,240}@[a-z][a-z0-9_\-*/]{0,13})"
    r"=[\x20-\x2b\x2d-\x3c\x3e-\x7e]{0,255}[\x21-\x2b\x2d-\x3c\x3e-\x7e]"
)
B3_IDS = r"([0-9a-f]{16}|[0-9a-f]{32})-([0-9a-f]{16})"

NOTHING: Mapping[str, str] = {}


class RemoteParent(msgspec.Struct, frozen=True):
    """The span of another process that a request follows from."""

    trace: bytes
    """The id of its trace."""
    span: int
    is_sampled: bool
    passed_on: Mapping[str, str] = NOTHING
    """Headers that go to all further processes."""


def parent_of(headers: Mapping[str, str]) -> RemoteParent | None:
    """Return the parent in the headers of a request, or None.

    Args:
        headers: With names in lower case. Repeated headers are joined by commas.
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
    return RemoteParent(bytes.fromhex(trace), int(span, 16), is_sampled, passed_on(headers))


def passed_on(headers: Mapping[str, str]) -> Mapping[str, str]:
    """Return the headers of other programs that go to all further processes."""
    found = {
        "tracestate": _valid_state(headers.get("tracestate", "")),
        "baggage": headers.get("baggage", ""),
    }
    size = sum(len(text.encode("utf-8", "replace")) for text in found.values())
    if size > limits.TRACE_HEADERS_MAX:
        return NOTHING
    return {name: text for name, text in found.items() if text.isprintable() and text}


def _valid_state(text: str) -> str:
    """Return a `tracestate` without spaces between its entries. It is empty if one is invalid."""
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


def header_of(trace: bytes, span: int, *, is_sampled: bool) -> str:
    """Return the `traceparent` for a request that a span makes."""
    return f"00-{trace.hex()}-{span:016x}-{'01' if is_sampled else '00'}"
