"""Converts between our events and Kafka records in the binary content mode of CloudEvents.

A value travels as ordinary JSON, or as it is if it consists of bytes. JSON can't express everything
that MessagePack can, such as the type of an untyped timestamp. In that case the `microos_value`
header also carries the exact value, which we use only if the record's value is still the one that
we wrote, because stream processors tend to keep the headers of the records that they transform.

Records come from any producer, so reading one never fails: whatever exceeds our limits is
truncated, except that an oversized value is replaced by one that no handler can decode.

Sources: CloudEvents 1.0.2 and its Kafka protocol binding; W3C Trace Context.
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import islice
from typing import Any, NamedTuple
from urllib.parse import quote, unquote
from zlib import crc32

import msgspec

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS, ENCODE_ERRORS, encode, encode_in_order
from microos._base.encoding.hashing import xxh3
from microos._base.telemetry.trace_context import (
    extract_parent,
    format_traceparent,
    pack_headers,
    unpack_headers,
)
from microos._base.values.tags import MARKER, UNSET, is_tag
from microos.event._record import (
    BROKER_POSITIONS,
    FAILED_GROUP,
    FAILED_ID,
    SPAN_FLAGS_AT,
    SPAN_HEADERS_AT,
    SPAN_ID,
    SPAN_TRACE_ID,
    EventRecord,
    StoredEvent,
    key_hash,
    media_type,
    original_id,
)

JSON = "application/json"
BINARY = "application/octet-stream"
STRUCTURED = "application/cloudevents+json"

EXACT_VALUE = "microos_value"
"""The header that marks a value as encoded by microos: a checksum, then perhaps the exact value."""

ESCAPE = "microos_meta_"
"""Precedes the name of a metadata entry that could be mistaken for one of our headers."""

_TRACE_HEADERS = ("traceparent", "tracestate", "baggage")
_RESERVED_PREFIXES = ("ce_", "microos_", "content-type", *_TRACE_HEADERS)
_REDELIVERY = (FAILED_GROUP, FAILED_ID)
_EPOCH = datetime.fromtimestamp(0, UTC)
_MICROSECOND = timedelta(microseconds=1)
_TIME_MAX = (1 << 57) - 1
_TEXT_MAX = limits.EVENT_STRING_LENGTH
_INVALID_TEXT = "backslashreplace"

_is_plain_traceparent = re.compile(
    r"00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-0[0-3]"
).fullmatch
"""Matches a valid header whose digits are already those of an `EventRecord.span`."""


@lru_cache(limits.TOPIC_CACHE_SIZE)
def base_position(topic: str, partition: int) -> int:
    """Return the position of a partition's offset 0.

    Kafka has no order across partitions, so each one gets a pseudorandom range of positions. They
    are the same on all nodes, increase within a partition, and practically never collide.
    """
    return BROKER_POSITIONS + (xxh3(f"{topic}/{partition}".encode()) >> 3) + 1


@lru_cache(limits.TOPIC_CACHE_SIZE)
def _source(cluster: str, origin: str) -> str:
    return quote(f"/{cluster}/{origin}")


def to_kafka(record: EventRecord, cluster: str) -> tuple[bytes, list[tuple[str, Any]]]:
    """Return the value and the headers of an event's Kafka record."""
    timestamp = _EPOCH + record.time * _MICROSECOND
    # The client library cuts a string at a NUL, so arbitrary text is passed as bytes.
    headers: list[tuple[str, Any]] = [
        ("ce_specversion", "1.0"),
        ("ce_id", (original_id(record) or record.id).encode()),
        ("ce_source", _source(cluster, record.origin)),
        ("ce_type", record.topic),
        ("ce_time", msgspec.json.encode(timestamp)[1:-1]),  # RFC 3339, without the quotes.
    ]

    if record.content_type:  # The publisher has encoded the value itself.
        value = record.data
        headers.append(("content-type", record.content_type))
    else:
        # The value is our own MessagePack, so translate it for other consumers. The checksum lets
        # `from_kafka` tell whether anybody has changed it since.
        value, content_type, is_lossless = _render(record.data)
        checksum = b"%08x" % crc32(value)
        original = b"" if is_lossless else b64encode(record.data)
        headers.append((EXACT_VALUE, checksum + original))
        headers.append(("content-type", content_type))

    if span := record.span:
        flags = span[SPAN_FLAGS_AT] if len(span) > SPAN_FLAGS_AT else 0
        parent = format_traceparent(span[SPAN_TRACE_ID], int.from_bytes(span[SPAN_ID]), flags)
        headers.append(("traceparent", parent))
        if len(span) > SPAN_HEADERS_AT:
            headers += unpack_headers(span[SPAN_HEADERS_AT:]).items()

    for name, text in record.metadata.items():
        escaped = ESCAPE + name if name.startswith(_RESERVED_PREFIXES) else name
        headers.append((escaped, text.encode()))
    return value, headers


def _render(packed: bytes) -> tuple[bytes, str, bool]:
    """Return a value for other consumers, its media type, and whether `_pack` can restore it."""
    try:
        plain = msgspec.msgpack.decode(packed)
        if type(plain) is bytes:
            return plain, BINARY, True
        value = msgspec.json.encode(_without_tags(plain) if MARKER in packed else plain)
        return value, JSON, _pack(value, JSON) == packed
    except (*DECODE_ERRORS, *ENCODE_ERRORS):
        return packed, "application/vnd.msgpack", False


def _pack(value: bytes, content_type: str) -> bytes:
    return encode_in_order(msgspec.json.decode(value) if content_type == JSON else value)


def _without_tags(plain: Any) -> Any:
    if is_tag(plain):
        return _without_tags(*plain.values())
    if type(plain) is dict:
        return {key: _without_tags(item) for key, item in plain.items() if key != UNSET}
    return [_without_tags(item) for item in plain] if type(plain) is list else plain


def from_kafka(message: Any, topic: str, cluster: str, hint: Any = Any) -> StoredEvent:
    """Return the event in a Kafka record.

    Args:
        hint: The type that the reader expects, which decides how to read a value of unknown type.
    """
    # Each step pops the headers that it has used, so that only the metadata remains.
    headers = _headers(message)
    value = message.value()
    declared_type = headers.pop("content-type", "")

    # An event in structured mode has its attributes in the value. If this cluster published the
    # record, however, such a value is just the application's payload.
    own_prefix = _source(cluster, "")
    is_foreign = not headers.get("ce_source", "").startswith(own_prefix)
    is_plain_json = declared_type == JSON  # This saves parsing the usual content type.
    if is_foreign and not is_plain_json and media_type(declared_type) == STRUCTURED:
        structured = _parse_structured(value)
        value = structured.value
        declared_type = structured.content_type
        headers |= structured.headers

    data, content_type = _value(value, declared_type, headers.pop(EXACT_VALUE, ""), hint)
    if len(data) > limits.EVENT_MAX:
        # Reading must not fail, so substitute empty JSON, which no handler can decode. The header
        # that explains this goes first, so that it survives if the metadata is truncated.
        headers = {"microos.oversized": str(len(data)), **headers}
        data = b""
        content_type = JSON

    partition = message.partition()
    offset = message.offset()
    id = headers.pop("ce_id", "") or f"{partition}-{offset}"
    source = headers.pop("ce_source", "")
    origin = unquote(source.removeprefix(own_prefix)) if source.startswith(own_prefix) else source
    time = _time(headers.pop("ce_time", ""), message)
    headers.pop("ce_specversion", None)
    # A type that differs from the topic is information, so it stays in the metadata.
    if headers.get("ce_type") == topic:
        del headers["ce_type"]
    span = _pop_span(headers)
    metadata = _metadata(headers) if headers else headers

    key = (message.key() or b"").decode("utf-8", _INVALID_TEXT)
    record = EventRecord(
        topic,
        key[:_TEXT_MAX],
        id[:_TEXT_MAX],
        time,
        origin[:_TEXT_MAX],
        data,
        content_type[:_TEXT_MAX],
        metadata,
        span,
    )
    position = base_position(topic, partition) + offset
    return StoredEvent(position, key_hash(key, position), encode(record))


def _headers(message: Any) -> dict[str, str]:
    try:
        pairs = message.headers() or ()
        return {name: text.decode("utf-8", _INVALID_TEXT) if text else "" for name, text in pairs}
    except (UnicodeDecodeError, SystemError):  # The client library can't decode a header's name.
        return {}


def _value(data: bytes | None, content_type: str, exact: str, hint: Any) -> tuple[bytes, str]:
    """Return a record's `data` and `content_type`, given its `EXACT_VALUE` header."""
    if data is None:
        return b"null", JSON
    checksum = exact[:8]
    exact_value = exact[8:]
    if not exact or checksum != f"{crc32(data):08x}":  # Another producer wrote this value.
        return data, content_type or _guess_type(data, hint)
    try:
        packed = b64decode(exact_value) if exact_value else _pack(data, content_type)
        return packed, ""
    except (*DECODE_ERRORS, *ENCODE_ERRORS):
        return data, content_type


def _time(text: str, message: Any) -> int:
    """Return an event's time in microseconds, from its header or else from Kafka's timestamp."""
    try:
        time = (datetime.fromisoformat(text) - _EPOCH) // _MICROSECOND
    except (ValueError, TypeError):
        time = message.timestamp()[1] * 1000
    return time if 0 <= time <= _TIME_MAX else min(max(time, 0), _TIME_MAX)


def _metadata(headers: dict[str, str]) -> dict[str, str]:
    # A dead letter adds four entries, two of which its redelivery keeps.
    kept = {name: headers.pop(name)[:_TEXT_MAX] for name in _REDELIVERY if name in headers}
    return kept | {
        name.removeprefix("ce_").removeprefix(ESCAPE)[:_TEXT_MAX]: text[:_TEXT_MAX]
        for name, text in islice(headers.items(), limits.EVENT_METADATA_PAIRS - 4)
    }


def _pop_span(headers: dict[str, str]) -> bytes:
    """Remove the trace context from the headers, and return it as an `EventRecord.span`."""
    if not headers:
        return b""
    # This is the usual case, and it needs no parsing beyond dropping the version and the dashes.
    if len(headers) == 1 and _is_plain_traceparent(headers.get("traceparent", "")):
        return bytes.fromhex(headers.pop("traceparent")[3:].replace("-", ""))
    context = {}
    for name in _TRACE_HEADERS:
        text = headers.pop(name, "") or headers.pop(f"ce_{name}", "")
        if text:
            context[name] = text
    parent = extract_parent(context) if context else None
    if parent is None:
        return b""
    span = parent.trace + parent.span.to_bytes(8) + bytes([parent.is_sampled | parent.random_flag])
    if parent.propagated:
        span += pack_headers(parent.propagated, limits.EVENT_TRACE_CONTEXT_MAX - len(span))
    return span


def _guess_type(data: bytes, hint: Any) -> str:
    if hint is not bytes:
        with suppress(*DECODE_ERRORS):
            if type(msgspec.json.decode(data)) is str or hint is not str:
                return JSON
    return "text/plain" if hint is str else BINARY


class _StructuredEvent(NamedTuple):
    """The contents of a CloudEvent in structured mode, as binary mode would carry them."""

    value: bytes | None
    content_type: str
    headers: dict[str, str]


def _parse_structured(data: bytes | None) -> _StructuredEvent:
    """Take a structured CloudEvent apart. If it is malformed, all of it becomes the value."""
    try:
        fields = msgspec.json.decode(data or b"", type=dict[str, msgspec.Raw])
        value = bytes(fields.pop("data")) if "data" in fields else None
        attributes = {name: msgspec.json.decode(each) for name, each in fields.items()}
        content_type = JSON
        if encoded := attributes.pop("data_base64", None):
            value = b64decode(encoded)
            content_type = str(attributes.get("datacontenttype", BINARY))
    except (*DECODE_ERRORS, ValueError, TypeError):
        return _StructuredEvent(data, STRUCTURED, headers={})
    attributes.pop("datacontenttype", None)
    headers = {f"ce_{name}": str(each) for name, each in attributes.items() if each is not None}
    return _StructuredEvent(value, content_type, headers)
