"""Durable events as CloudEvents 1.0.

| event | CloudEvent |
|---|---|
| topic | `type` |
| id | `id`; that of a received event is `SOURCE ID`, because only both together are unique |
| origin | `source`, as `/CLUSTER/ORIGIN` |
| key | `partitionkey`, else `subject` |
| time, position | `time`, `sequence` |
| trace | `traceparent` |
| value, content type | `data` or `data_base64`, `datacontenttype` |
| metadata | all other attributes; those of a received event override the ones above |

JSON is stored like the values that programs publish, so handlers need not know the difference.

Sources: CloudEvents 1.0.2, its JSON event format and its HTTP protocol binding.
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Mapping
from datetime import UTC, datetime
from itertools import groupby
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

import msgspec

from microos._admin.http_view import Source
from microos._admin.verbs import plain
from microos._base import limits
from microos._base.codec import DECODE_ERRORS, ENCODE_ERRORS, encode_in_order
from microos._telemetry.trace_context import header_of
from microos.errors import UnavailableError, UncertainError
from microos.event._record import Event, media_type
from microos.event._topic import check_own_topic
from microos.trace import span

EVENT = "application/cloudevents+json"
BATCH = "application/cloudevents-batch+json"
JSON = "application/json"

BODY_MAX = 2 * limits.MIB
"""Of a request. An event of 1 MiB in base64 fits."""

LIMIT = 100
"""Most events in an answer, by default."""

_attribute = re.compile("[a-z0-9]+")
_other = re.compile("[^a-z0-9]")


class Received(NamedTuple):
    """An event of a request, as it is published."""

    topic: str
    content_type: str
    trace: str
    value: Any
    key: str
    id: str
    metadata: dict[str, str]


def publish(node: Any, headers: Mapping[str, str], body: bytes) -> None:
    """Publish the events of a request, in binary, structured or batched mode.

    Args:
        node: Of `microos.blocking`.
        headers: With names in lower case.

    Raises:
        ValueError: An event is invalid. None was published.
        MicroosError: As `Topic.publish_many`. Some may have been published. It is safe to repeat
            the request, because the events have ids.
    """
    received = [_received(event) for event in _events(headers, body)]
    # Events of one kind that follow each other are stored together.
    published = 0
    for (topic, content_type, trace), group in groupby(received, lambda event: event[:3]):
        events = list(group)
        try:
            with span("cloudevents", parent={"traceparent": trace} if trace else headers):
                node.event.topic(topic).publish_many(
                    [event.value for event in events],
                    keys=[event.key for event in events],
                    ids=[event.id for event in events],
                    metadata=[event.metadata for event in events],
                    content_type=content_type,
                )
        except UnavailableError as error:
            if not published:
                raise
            raise UncertainError(
                f"only the first {published} of {len(received)} events were published: {error}; "
                "repeat the request",
                reason="interrupted",
            ) from error
        published += len(events)


def _events(headers: Mapping[str, str], body: bytes) -> list[dict[str, Any]]:
    """Return the attributes of all events, and their `data`: bytes, or a value of JSON."""
    content_type = headers.get("content-type", "")
    kind = media_type(content_type)
    if kind in (EVENT, BATCH):
        found = _from_json("the body", body)
        events = found if kind == BATCH else [found]
        if not isinstance(events, list) or not all(isinstance(each, dict) for each in events):
            raise ValueError(f"the body is not {kind}")
        for event in events:
            encoded = event.pop("data_base64", None)
            if encoded is not None:
                event["data"] = _from_base64(encoded)
        return events
    if kind.startswith("application/cloudevents"):
        raise ValueError(f"the body is {kind}, which is not supported; send {EVENT} or {BATCH}")
    event = {
        name.removeprefix("ce-"): unquote(value)
        for name, value in headers.items()
        if name.startswith("ce-")
    }
    return [{**event, "datacontenttype": content_type, "data": body or None}]


def _received(event: dict[str, Any]) -> Received:
    """Check an event.

    Raises:
        ValueError: An attribute is missing or invalid. The message names it.
    """
    data = event.pop("data", None)
    texts = {name: _text(name, value) for name, value in event.items() if value is not None}
    for name in ("specversion", "id", "source", "type"):
        if not texts.get(name):
            raise ValueError(f"{name}: the attribute is missing; every CloudEvent has it")
    version, id, topic = (texts.pop(name) for name in ("specversion", "id", "type"))
    content_type = texts.pop("datacontenttype", "")
    if version != "1.0":
        raise ValueError(f"specversion: expected 1.0, found {version!r}")
    if " " in texts["source"]:
        raise ValueError(f"source: expected a URI reference, found {texts['source']!r}")
    if "time" in texts:
        _seconds("time", texts["time"])
    try:
        check_own_topic(topic)
    except ValueError as error:
        raise ValueError(f"type: {error}") from error
    return Received(
        topic,
        "" if media_type(content_type) == JSON else content_type,
        texts.get("traceparent", ""),
        _value(data, media_type(content_type)),
        texts.pop("partitionkey", texts.get("subject", "")),
        f"{texts['source']} {id}",
        texts,
    )


def _text(name: str, value: Any) -> str:
    """Return an attribute as text."""
    if not _attribute.fullmatch(name):
        raise ValueError(f"{name}: names of attributes have only the characters a-z and 0-9")
    if isinstance(value, bool):
        return "true" if value else "false"
    if not isinstance(value, str | int):
        raise ValueError(f"{name}: expected a text, a whole number or a boolean")
    return str(value)


def _value(data: Any, kind: str) -> Any:
    """Return the value to publish: for JSON the decoded value, else bytes or text."""
    if kind.endswith("+json"):
        return data if isinstance(data, bytes) else msgspec.json.encode(data)
    if kind in ("", JSON):
        value = _from_json("data", data) if kind and isinstance(data, bytes) else data
        try:
            encode_in_order(value)
        except ENCODE_ERRORS as error:
            raise ValueError(f"data: MessagePack cannot carry it: {error}") from error
        return value
    if data is not None and not isinstance(data, str | bytes):
        raise ValueError(f"data: expected a text, because datacontenttype is {kind}")
    return data or ""


def _from_json(name: str, data: bytes) -> Any:
    try:
        return msgspec.json.decode(data)
    except DECODE_ERRORS as error:
        raise ValueError(f"{name}: expected JSON: {error}") from error


def _from_base64(text: Any) -> bytes:
    try:
        return b64decode(text, validate=True)
    except (TypeError, ValueError) as error:
        raise ValueError(f"data_base64: expected base64: {error}") from error


def _seconds(name: str, text: str) -> float:
    """Return a time as seconds since 1970."""
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError as error:
        raise ValueError(f"{name}: expected 2026-12-31T18:00:00Z, found {text!r}") from error


class EventTail:
    """The events from now on, or after a position. `read` returns those since its last call.

    Args:
        query: `topic`, `key`, and `after` as in `sequence`.
    """

    INTERVAL = 0.5
    """Time between two calls of `read` [s]."""

    def __init__(self, source: Source, query: Mapping[str, str]) -> None:
        self._find = source.find
        self._query = dict(query)
        if "after" not in query:
            self._query["after"] = str(_newest(source.find(), query.get("topic", "**")))

    def read(self) -> list[dict[str, Any]]:
        node = self._find()
        newest = _newest(node)
        events = _found(node, self._query)
        if events or newest > int(self._query["after"]):  # Do not search the same events again.
            self._query["after"] = str(events[-1].position if events else newest)
        return [_cloud_event(event, node.cluster) for event in events]


def _newest(node: Any, topic: str = "**") -> int:
    """Return the position of the newest event; 0 if there is none."""
    return next((e.position for e in node.event.search(topic, limit=1, reverse=True)), 0)


def read(node: Any, query: Mapping[str, str]) -> bytes:
    """Return events as a batch.

    Args:
        node: Of `microos.blocking`.
        query: `topic`, `key`, `since` as in `time`, `after` as in `sequence`, `limit`.

    Raises:
        ValueError: The query is invalid.
    """
    return msgspec.json.encode([_cloud_event(each, node.cluster) for each in _found(node, query)])


def _found(node: Any, query: Mapping[str, str]) -> list[Event[Any]]:
    """Return the events that a query selects.

    Raises:
        ValueError: The query is invalid.
    """
    numbers = {"after": 0, "limit": LIMIT}
    for name, text in query.items():
        if name in numbers:
            if not text.isdecimal():
                raise ValueError(f"{name}: expected a number, found {text!r}")
            numbers[name] = int(text)
        elif name not in ("topic", "key", "since"):
            raise ValueError(f"{name}: expected topic, key, since, after or limit")
    found: list[Event[Any]] = node.event.search(
        query.get("topic", "**"),
        key=query.get("key", ""),
        since=_seconds("since", query["since"]) if "since" in query else 0.0,
        **numbers,
    )
    return found


def _cloud_event(event: Event[Any], cluster: str) -> dict[str, Any]:
    """Return an event in the JSON format."""
    time = datetime.fromtimestamp(event.time, UTC).isoformat(timespec="milliseconds")
    found: dict[str, Any] = {
        "source": quote(f"/{cluster}/{event.origin}"),
        "time": time.replace("+00:00", "Z"),
    }
    if event.key:
        found |= {"subject": event.key, "partitionkey": event.key}
    if event.span:
        trace, id = bytes.fromhex(event.trace), int(event.span, 16)
        found["traceparent"] = header_of(trace, id, is_sampled=False)
    # CloudEvents has stricter names than metadata, such as that of dead letters.
    found |= {_other.sub("", name.lower()): text for name, text in event.metadata.items()}
    found |= {
        "specversion": "1.0",
        "id": event.id.removeprefix(f"{found['source']} "),
        "type": event.topic,
        "sequence": str(event.position),
    }
    if event.content_type or event.value is not None:
        found["datacontenttype"] = event.content_type or JSON
    if isinstance(event.value, bytes):
        # Bytes without a content type are no JSON. msgspec encodes them as base64.
        found["datacontenttype"] = event.content_type or "application/octet-stream"
        found["data_base64"] = event.value
    elif event.value is not None:
        found["data"] = plain(event.value)
    return found
