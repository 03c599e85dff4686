"""Parses and formats the headers that propagate trace context between processes.

    traceparent: 00-<trace ID, 32 hex digits>-<parent span ID, 16 hex digits>-<flags>

`tracestate` and `baggage` belong to other systems, and are propagated unchanged if they fit. So are
the sampled and random flags, whereas unknown flags must be cleared. If there is no `traceparent`
header, Zipkin's B3 headers are used instead. Invalid headers are ignored, in which case the request
starts a new trace.

One entry of the baggage is ours: the *split entry*, by which calls are routed
(`router/_splits/tags.py`).

Source: W3C Trace Context Level 2, W3C Baggage, openzipkin/b3-propagation.

Threads: any.
"""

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

SPLIT_PREFIX = "microos.split="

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
        return _b3_parent(headers)  # The client may be using Zipkin's headers instead.

    match = re.fullmatch(PARENT, text.strip(" \t"))
    if match is None:
        return None
    version, trace_id, span_id, flags, extra_fields = match.groups()
    # Version ff is forbidden, and only future versions may have additional fields.
    if version == "ff" or (version == "00" and extra_fields):
        return None
    if _is_zero(trace_id) or _is_zero(span_id):
        return None

    bits = int(flags, 16)
    return RemoteParent(
        trace=bytes.fromhex(trace_id),
        span=int(span_id, 16),
        is_sampled=bool(bits & SAMPLED),
        propagated=propagated_headers(headers),
        random_flag=bits & RANDOM,
    )


def _is_zero(hex_id: str) -> bool:
    """Return whether an ID consists of zeros, which makes it invalid."""
    return int(hex_id, 16) == 0


def propagated_headers(
    headers: Mapping[str, str], room: int = limits.TRACE_HEADERS_MAX
) -> Mapping[str, str]:
    """Return the valid `tracestate` and `baggage` headers, in at most `room` bytes."""
    baggage = _valid_baggage(headers.get("baggage", ""))
    # The split entry gets its room first, or a client could evade a split by sending long headers.
    entry = split_entry_of(baggage)
    if len(entry) > room:
        entry = ""

    propagated = {}
    state = headers.get("tracestate", "")
    if state:
        state = _valid_state(state, room - len(entry))
    if state:
        propagated["tracestate"] = state
    # The other baggage gets the room that is left, and is dropped rather than truncated.
    if len(state) + len(baggage) > room:
        baggage = entry
    if baggage:
        propagated["baggage"] = baggage
    return propagated or EMPTY


def split_entry_of(baggage: str) -> str:
    """Return the split entry of a `baggage` header, or an empty string."""
    if SPLIT_PREFIX not in baggage:
        return ""
    return next((each for each in _entries(baggage) if each.startswith(SPLIT_PREFIX)), "")


def replace_split_entry(baggage: str, entry: str) -> str:
    """Return a `baggage` header with another split entry, or without one if `entry` is empty."""
    if not entry and SPLIT_PREFIX not in baggage:
        return baggage
    others = [each for each in _entries(baggage) if not each.startswith(SPLIT_PREFIX)]
    return ",".join([entry, *others] if entry else others)


def with_split_entry(headers: Mapping[str, str], entry: str) -> Mapping[str, str]:
    """Like `propagated_headers`, but replace the split entry first."""
    baggage = replace_split_entry(headers.get("baggage", ""), entry)
    return propagated_headers({**headers, "baggage": baggage})


def _entries(header: str) -> list[str]:
    stripped = [part.strip(" \t") for part in header.split(",")]
    return [entry for entry in stripped if entry]


def _valid_baggage(text: str) -> str:
    """Drop whatever would make an HTTP client or server reject a `baggage` header."""
    if text.isascii() and text.isprintable():
        return text.strip()
    # The other entries stay, or one bad byte would rid a request of its split entry.
    return ",".join([each for each in _entries(text) if each.isascii() and each.isprintable()])


def _valid_state(text: str, room: int) -> str:
    """Normalize and truncate a `tracestate` header. It is dropped if any entry is invalid."""
    entries = _entries(text)
    if len(entries) > STATE_ENTRIES_MAX or not all(re.fullmatch(ENTRY, each) for each in entries):
        return ""
    while len(",".join(entries)) > room:
        long_indexes = [index for index, each in enumerate(entries) if len(each) > STATE_ENTRY_LONG]
        if long_indexes:
            del entries[long_indexes[-1]]
        else:
            del entries[-1]
    return ",".join(entries)


def pack_headers(headers: Mapping[str, str], room: int) -> bytes:
    """Encode `tracestate` and `baggage` in at most `room` bytes, for an event or a message."""
    fitted = propagated_headers(headers, room - 1)  # The newline takes one byte.
    return f"{fitted.get('tracestate', '')}\n{fitted.get('baggage', '')}".encode()


def unpack_headers(packed: bytes) -> Mapping[str, str]:
    """Decode and validate the result of `pack_headers`."""
    state, _, baggage = packed.decode(errors="replace").partition("\n")
    return propagated_headers({"tracestate": state, "baggage": baggage})


def _b3_parent(headers: Mapping[str, str]) -> RemoteParent | None:
    """Parse the header `b3: TRACE-SPAN[-SAMPLED[-PARENT]]`, or else the separate B3 headers."""
    trace_id, _, rest = headers.get("b3", "").partition("-")
    span_id, _, rest = rest.partition("-")
    sampled, _, _ = rest.partition("-")
    if not span_id:
        trace_id = headers.get("x-b3-traceid", "")
        span_id = headers.get("x-b3-spanid", "")
        sampled = headers.get("x-b3-flags") or headers.get("x-b3-sampled", "")
    if not re.fullmatch(B3_IDS, f"{trace_id}-{span_id}") or _is_zero(trace_id) or _is_zero(span_id):
        return None
    return RemoteParent(
        trace=bytes.fromhex(trace_id.zfill(32)),  # B3 also allows 64-bit trace IDs.
        span=int(span_id, 16),
        is_sampled=sampled in ("1", "d", "true"),  # "d" stands for debug, which implies sampling.
    )


def format_traceparent(trace: bytes, span: int, flags: int) -> str:
    """Format the `traceparent` header for an outgoing request."""
    return f"00-{trace.hex()}-{span:016x}-{flags & (SAMPLED | RANDOM):02x}"
