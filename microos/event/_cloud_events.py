"""Writes durable events in the CloudEvents JSON format, as described in `_admin/web/events.py`.

Unlike parsing, this doesn't need the CloudEvents SDK, so the console and webhooks work without it.
"""

import re
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

from microos._base.encoding.jsonable import to_jsonable
from microos._base.telemetry.trace_context import format_traceparent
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

_NOT_ALLOWED_IN_NAMES = re.compile("[^a-z0-9]")


def to_json(event: Event[Any], cluster: str) -> dict[str, Any]:
    """Return an event in the CloudEvents JSON format."""
    # Metadata overrides the defaults, but neither the event's identity nor its data.
    description = _default_attributes(event, cluster) | _metadata_attributes(event)
    if event.cluster:
        # Both the origin and the metadata are the other cluster's claims. We confine them to one
        # segment below the peering's name, or it could pass its events off as ours.
        claimed = _metadata_attributes(event).get("source", event.origin)
        description["source"] = f"/{event.cluster}/{quote(claimed, safe='')}"
    identity = {
        "specversion": "1.0",
        "id": _original_id(event, description["source"]),
        "type": event.topic,
        "sequence": str(event.position),
    }
    return description | identity | _data_attributes(event)


def _original_id(event: Event[Any], source: str) -> str:
    """Return an event's ID, without the source that we prepend when we receive a CloudEvent."""
    return event.id.removeprefix(f"{source} ") or event.id  # The ID must not become empty.


def _data_attributes(event: Event[Any]) -> dict[str, Any]:
    # Serialize the data ourselves, because the SDK's writer would emit NaN, and would use Python's
    # `repr` for content types such as `image/svg+json`. A value that was published from Python has
    # no content type, and so gets a default.
    if isinstance(event.value, bytes):
        return {
            "datacontenttype": event.content_type or "application/octet-stream",
            "data_base64": event.value,  # The JSON encoder writes bytes as base64.
        }
    if event.value is not None:
        return {"datacontenttype": event.content_type or JSON, "data": to_jsonable(event.value)}
    if event.content_type:
        return {"datacontenttype": event.content_type}
    return {}


def _default_attributes(event: Event[Any], cluster: str) -> dict[str, Any]:
    time = datetime.fromtimestamp(event.time, UTC).isoformat(timespec="milliseconds")
    attributes = {
        "source": quote(f"/{cluster}/{event.origin}"),
        "time": time.replace("+00:00", "Z"),
    }
    if event.key:
        attributes |= {"subject": event.key, "partitionkey": event.key}
    if event.span:
        trace_id = bytes.fromhex(event.trace)
        span_id = int(event.span, 16)
        attributes["traceparent"] = format_traceparent(trace_id, span_id, event.trace_flags)
    if event.trace_state:
        attributes["tracestate"] = event.trace_state
    return attributes


def _metadata_attributes(event: Event[Any]) -> dict[str, Any]:
    # CloudEvents has stricter rules for attribute names and values than event metadata does, so
    # entries such as dead-letter metadata must be normalized.
    attributes = {}
    for key, text in event.metadata.items():
        name = _NOT_ALLOWED_IN_NAMES.sub("", key.lower())
        if name in ("", "data"):
            continue
        if text or name not in NEVER_EMPTY:
            attributes[name] = text
    return attributes
