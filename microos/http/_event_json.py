"""Writes durable events in the CloudEvents JSON format, as described in `_events.py`.

Unlike parsing, this doesn't need the CloudEvents SDK, so the console works without it.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

from microos._admin.output import to_jsonable
from microos._telemetry.trace_context import format_traceparent
from microos.event._record import Event

EVENT = "application/cloudevents+json"
BATCH = "application/cloudevents-batch+json"
JSON = "application/json"

NEVER_EMPTY = {
    "id",
    "source",
    "specversion",
    "type",
    "datacontenttype",
    "dataschema",
    "subject",
    "time",
}
"""The attributes that the specification defines, all of which must have a value."""

_other = re.compile("[^a-z0-9]")


def to_json(event: Event[Any], cluster: str) -> dict[str, Any]:
    """Return an event in the CloudEvents JSON format."""
    time = datetime.fromtimestamp(event.time, UTC).isoformat(timespec="milliseconds")
    found: dict[str, Any] = {
        "source": quote(f"/{cluster}/{event.origin}"),
        "time": time.replace("+00:00", "Z"),
    }
    if event.key:
        found |= {"subject": event.key, "partitionkey": event.key}
    if event.span:
        trace, id = bytes.fromhex(event.trace), int(event.span, 16)
        found["traceparent"] = format_traceparent(trace, id, event.trace_flags)
    if event.trace_state:
        found["tracestate"] = event.trace_state
    # CloudEvents has stricter rules for attribute names and values than event metadata does, so
    # entries such as dead-letter metadata must be normalized.
    for name, text in event.metadata.items():
        name = _other.sub("", name.lower())
        if name not in ("", "data") and (text or name not in NEVER_EMPTY):
            found[name] = text
    found |= {
        "specversion": "1.0",
        "id": event.id.removeprefix(f"{found['source']} ") or event.id,
        "type": event.topic,
        "sequence": str(event.position),
    }
    if event.content_type or event.value is not None:
        found["datacontenttype"] = event.content_type or JSON
    # Serialize the data ourselves, because the SDK's writer would emit NaN, and would use Python's
    # `repr` for content types such as `image/svg+json`.
    if isinstance(event.value, bytes):
        found["datacontenttype"] = event.content_type or "application/octet-stream"
        found["data_base64"] = event.value
    elif event.value is not None:
        found["data"] = to_jsonable(event.value)
    return found
