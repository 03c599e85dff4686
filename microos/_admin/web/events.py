"""Converts between durable events and CloudEvents 1.0.

| event | CloudEvent |
|---|---|
| topic | `type` |
| ID | `id`; a received event gets `SOURCE ID`, because only the pair is unique |
| origin | `source`, as `/CLUSTER/ORIGIN`, or always `/PEERING/...` for an imported event |
| key | `partitionkey`, falling back to `subject` |
| time, position | `time`, `sequence` |
| trace | `traceparent`, `tracestate` |
| value, content type | `data` or `data_base64`, `datacontenttype` |
| metadata | all other attributes; for a received event, they override the ones above |

JSON data is stored with the same encoding as values published from Python, so handlers see no
difference between the two.

The CloudEvents SDK parses and validates events. The SDK doesn't support the batch format and is too
lenient for server-side use, so this module adds batch support and stricter validation.

Sources: CloudEvents 1.0.2, its JSON event format and its HTTP protocol binding.
"""

from base64 import b64decode
from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import Any
from urllib.parse import unquote

import msgspec
from cloudevents.core.base import BaseCloudEvent
from cloudevents.core.bindings.http import HTTPMessage, from_binary
from cloudevents.core.exceptions import CloudEventValidationError
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import REQUIRED_ATTRIBUTES, CloudEvent

from microos._admin.operations.event import NewEvent
from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.failures.excerpts import quoted
from microos._base.values import EncodedValue
from microos.event._cloud_events import BATCH, EVENT, JSON
from microos.event._record import media_type
from microos.event._topic import check_publishable


def parse(headers: Mapping[str, str], body: bytes) -> list[NewEvent]:
    """Return the events of a request in binary, structured or batched mode.

    Raises:
        ValueError: If an event is invalid. The error message starts with the name of the invalid
            attribute.
    """
    return [_to_new_event(event) for event in _parse(headers, body)]


class _StrictFormat(JSONFormat):
    def read_data(self, body: bytes, datacontenttype: str | None) -> bytes | None:
        """Return the raw body, leaving `_value` to parse it.

        The SDK's own implementation would accept malformed JSON and treat it as a string.
        """
        return body or None


_FORMAT = _StrictFormat()


def _parse(headers: Mapping[str, str], body: bytes) -> list[BaseCloudEvent]:
    kind = media_type(headers.get("content-type", ""))
    if kind in (EVENT, BATCH):
        decoded = _from_json("the body", body)
        events = decoded if kind == BATCH else [decoded]
        if not isinstance(events, list) or not all(isinstance(each, dict) for each in events):
            raise ValueError(f"the request body is not valid {kind}")
        return [_parse_structured(fields) for fields in events]
    if kind.startswith("application/cloudevents"):
        raise ValueError(f"unsupported content type {kind}; send {EVENT} or {BATCH}")
    # This is binary mode. The time bypasses the SDK, for the reason that `_validated` gives.
    others = {name: value for name, value in headers.items() if name != "ce-time"}
    time = unquote(headers["ce-time"]) if "ce-time" in headers else None
    return [from_binary(HTTPMessage(others, body), _FORMAT, partial(_validated, time=time))]


def _parse_structured(fields: dict[str, Any]) -> BaseCloudEvent:
    if fields.get("data_base64") is not None:
        try:
            b64decode(fields["data_base64"], validate=True)  # The SDK skips invalid characters.
        except (TypeError, ValueError) as error:
            raise ValueError(f"data_base64: expected base64: {error}") from error
    withheld = {name: fields.pop(name, None) for name in ("time", "specversion")}
    try:
        return _FORMAT.read(partial(_validated, **withheld), msgspec.json.encode(fields))
    except RecursionError as error:
        raise ValueError("data: the value is nested too deeply") from error


def _validated(attributes: dict[str, Any], data: Any, **withheld: object) -> CloudEvent:
    """Validate a received event, and return it with all attributes converted to strings.

    The SDK's parser calls this function with the attributes and the data that it has read.

    Args:
        withheld: Attributes that we have kept from that parser, which would truncate the
            nanoseconds in `time` and accept CloudEvents 0.3.
    """
    received = attributes | withheld
    strings = {name: _string(name, value) for name, value in received.items() if value is not None}
    _check_attributes(strings)

    # The SDK checks the rest. Report its first complaint in the same form as ours.
    try:
        return _create(strings, data)
    except CloudEventValidationError as error:
        name, problems = next(iter(error.errors.items()))
        raise ValueError(f"{name}: {problems[0]}") from error


def _check_attributes(attributes: dict[str, str]) -> None:
    """Raise `ValueError` for the problems that the SDK would overlook."""
    # If the ID were missing, the SDK would generate one, which would defeat deduplication.
    for name in REQUIRED_ATTRIBUTES:
        if not attributes.get(name):
            raise ValueError(f"{name}: missing required CloudEvents attribute")

    source = attributes["source"]
    if " " in source:  # A space separates the source from the ID in the event's ID.
        raise ValueError(f"source: expected a URI reference, got {quoted(source)}")

    time = attributes.get("time")
    if time is not None:
        try:
            datetime.fromisoformat(time)
        except ValueError as error:
            raise ValueError(f"time: expected 2026-12-31T18:00:00Z, got {quoted(time)}") from error


def _create(attributes: dict[str, str], data: Any) -> CloudEvent:
    """Return an event that has exactly these attributes, once the SDK has validated them."""
    event = CloudEvent({name: attributes[name] for name in attributes if name != "time"}, data)
    del event.get_attributes()["time"]  # The SDK defaults to the current time.
    event.get_attributes().update(attributes)
    return event


def _to_new_event(event: BaseCloudEvent) -> NewEvent:
    """Convert a CloudEvent to the form in which it is published."""
    # Take out the attributes that become fields of the event. What remains is its metadata.
    metadata = dict(event.get_attributes())
    del metadata["specversion"]
    event_id = metadata.pop("id")
    topic = metadata.pop("type")
    key = metadata.pop("partitionkey", metadata.get("subject", ""))
    content_type = metadata.pop("datacontenttype", "")

    try:
        check_publishable(topic)
    except ValueError as error:
        raise ValueError(f"type: {error}") from error

    kind = media_type(content_type)
    return NewEvent(
        topic=topic,
        # JSON is stored like a value that was published from Python, which has no content type.
        content_type="" if kind == JSON else content_type,
        traceparent=metadata.get("traceparent", ""),
        value=_value(event.get_data(), kind),
        key=key,
        # A CloudEvent's ID is only unique together with its source.
        id=f"{metadata['source']} {event_id}",
        metadata=metadata,
    )


def _string(name: str, value: object) -> str:
    """Return the canonical string encoding of an attribute."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if not isinstance(value, str | int):
        raise ValueError(f"{name}: expected a string, an integer or a boolean")
    return str(value)


def _value(data: Any, kind: str) -> Any:
    """Return the value to publish: an `EncodedValue` for JSON, and otherwise bytes or a string."""
    if kind.endswith("+json"):
        return data if isinstance(data, bytes) else msgspec.json.encode(data)
    if kind in ("", JSON):
        value = _from_json("data", data) if kind and isinstance(data, bytes) else data
        encoded = EncodedValue(value, "msgpack")
        if isinstance(encoded.outcome, str):  # Refuse a batch before any of it is published.
            raise ValueError(f"data: cannot encode the value: {encoded.outcome}")
        return encoded
    if data is not None and not isinstance(data, str | bytes):
        raise ValueError(f"data: expected a string, because datacontenttype is {kind}")
    return data or ""


def _from_json(name: str, data: bytes) -> Any:
    try:
        return msgspec.json.decode(data)
    except DECODE_ERRORS as error:
        raise ValueError(f"{name}: expected JSON: {error}") from error
