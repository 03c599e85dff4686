"""Converts between our events and Kafka records in the binary content mode of CloudEvents.

A value travels as ordinary JSON, or as it is if it consists of bytes. JSON can't express everything
that MessagePack can, such as the type of an untyped timestamp. In that case the `microos_value`
header also carries the exact value, which we use only if the record's value is still the one that
we wrote, because stream processors tend to keep the headers of the records that they transform.

Records come from any producer, so reading one never fails: whatever exceeds our limits is
truncated, except that an ID ends in a hash of the whole, and that an oversized value is replaced by
one that no handler can decode.

Sources: CloudEvents 1.0.2 and its Kafka protocol binding; W3C Trace Context.
"""

import re
from base64 import b64decode, b64encode
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from hashlib import sha256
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
from microos._base.values.secrets import has_marker, without_marker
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
    is_json,
    key_hash,
    media_type,
)
from microos.event._topic import DEAD_LETTER_SUFFIX

JSON = "application/json"
BINARY = "application/octet-stream"
STRUCTURED = "application/cloudevents+json"

RECORD_MAX = 4 * limits.EVENT_MAX
"""The size limit of the topics that we create. JSON and headers make a record exceed its event."""

_VALUE_MAX = RECORD_MAX - 256 * limits.KIB
"""The room for a value and its exact copy, beside the key and the other headers."""

EXACT_VALUE = "microos_value"
"""The header that marks a value as encoded by microos: a checksum, then perhaps the exact value."""

ESCAPE = "microos_meta_"
"""Precedes the name of a metadata entry that could be mistaken for one of our headers."""

_LEADING_HEADERS = ["ce_specversion", "ce_id", "ce_source", "ce_type", "ce_time"]
"""Every release of microos begins a record with these headers, in this order."""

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

_find_charset = re.compile(
    r';\s*charset="?((?:utf-?(?:16|32)|iso|latin|windows|cp|shift|euc|gb|big5|koi8)[\w-]{0,12})',
    re.IGNORECASE,
).search
"""Finds a character set other than UTF-8. Python has further codecs, which aren't for text."""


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
        ("ce_id", record.id.encode()),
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
        plain = msgspec.msgpack.decode(without_marker(packed))
        if type(plain) is bytes:
            return plain, BINARY, not has_marker(packed)
        value = msgspec.json.encode(_without_tags(plain) if MARKER in packed else plain)
        is_lossless = _pack(value, JSON) == packed
        # JSON can be six times as large as MessagePack, and base64 adds a third to the exact copy.
        if len(value) + (0 if is_lossless else len(packed) * 4 // 3) <= _VALUE_MAX:
            return value, JSON, is_lossless
    except (*DECODE_ERRORS, *ENCODE_ERRORS):
        pass
    return without_marker(packed), "application/vnd.msgpack", False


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

    # The source alone doesn't show that we wrote a record: another producer's may begin with our
    # cluster's name, and a stream processor takes our headers along to another topic. Dead letters
    # stay ours under any name, because a cluster that has restored our backup reads them.
    own_prefix = _source(cluster, "")
    is_from_microos = _is_from_microos(headers, topic)
    is_ours = is_from_microos and (
        headers["ce_source"].startswith(own_prefix) or topic.endswith(DEAD_LETTER_SUFFIX)
    )
    if not is_from_microos:
        # Up to format 6, dead letters were retried through Kafka. On a record that was derived from
        # such a retry, these headers would make all other groups skip it.
        for name in _REDELIVERY:
            headers.pop(name, None)

    # An event in structured mode has its attributes in the value. If this cluster published the
    # record, however, such a value is just the application's payload.
    declared_type = headers.pop("content-type", "")
    is_plain_json = declared_type == JSON  # This saves parsing the usual content type.
    if not is_ours and not is_plain_json and media_type(declared_type) == STRUCTURED:
        structured = _parse_structured(value)
        value = structured.value
        declared_type = structured.content_type
        headers |= structured.headers

    if not is_ours and not is_plain_json and value and hint is not bytes:
        value, declared_type = _as_utf8(value, declared_type)

    data, content_type = _value(value, declared_type, headers.pop(EXACT_VALUE, ""), hint)
    if len(data) > limits.EVENT_MAX:
        # Reading must not fail, so substitute empty JSON, which no handler can decode. The header
        # that explains this goes first, so that it survives if the metadata is truncated.
        headers = {"microos.oversized": str(len(data)), **headers}
        data = b""
        content_type = JSON

    partition = message.partition()
    offset = message.offset()
    source = headers.pop("ce_source", "")
    id = headers.pop("ce_id", "")
    if not id:
        # The timestamp tells the record from one at the same offset in a recreated topic.
        id = f"{topic}/{partition}/{offset}/{message.timestamp()[1]}"
    elif source and not is_ours:
        # A CloudEvent's ID is only unique together with its source. The HTTP API does the same.
        id = f"{source.replace(' ', '%20')} {id}"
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
        id if len(id) <= _TEXT_MAX else _shorten(id),
        time,
        origin[:_TEXT_MAX],
        data,
        content_type[:_TEXT_MAX],
        metadata,
        span,
    )
    position = base_position(topic, partition) + offset
    return StoredEvent(position, key_hash(key, position), encode(record))


def _is_from_microos(headers: dict[str, str], topic: str) -> bool:
    return (
        headers.get("ce_type") == topic
        and list(headers)[: len(_LEADING_HEADERS)] == _LEADING_HEADERS
    )


def _shorten(id: str) -> str:
    digest = sha256(id.encode()).hexdigest()
    return id[: _TEXT_MAX - len(digest)] + digest


def _headers(message: Any) -> dict[str, str]:
    try:
        pairs = message.headers() or ()
        return {name: text.decode("utf-8", _INVALID_TEXT) if text else "" for name, text in pairs}
    except UnicodeDecodeError, SystemError:  # The client library can't decode a header's name.
        return {}


def _as_utf8(value: bytes, content_type: str) -> tuple[bytes, str]:
    """Return text in UTF-8, which is how handlers decode it. Anything else stays as it is."""
    kind = media_type(content_type)
    if kind.startswith("text/") and (match := _find_charset(content_type)):
        with suppress(LookupError, UnicodeError):
            return value.decode(match[1]).encode(), kind
    return value, content_type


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
    timestamp: int = message.timestamp()[1] * 1000
    try:
        time = (datetime.fromisoformat(text.upper()) - _EPOCH) // _MICROSECOND
    except ValueError, TypeError:
        time = timestamp
    # A search finds its start by Kafka's timestamps, so it would miss an event with a later time.
    if 0 < timestamp <= time - 1000:
        time = timestamp
    return time if 0 <= time <= _TIME_MAX else min(max(time, 0), _TIME_MAX)


def _metadata(headers: dict[str, str]) -> dict[str, str]:
    # A dead letter adds four entries, two of which its redelivery keeps.
    kept = {name: headers.pop(name)[:_TEXT_MAX] for name in _REDELIVERY if name in headers}
    # A CloudEvent's attributes come first, so that no other header displaces or overwrites them.
    entries: dict[str, str] = {}
    for name in sorted(headers, key=lambda name: not name.startswith("ce_")):
        key = name.removeprefix("ce_").removeprefix(ESCAPE)[:_TEXT_MAX]
        if key not in _REDELIVERY:
            entries.setdefault(key, headers[name][:_TEXT_MAX])
    return kept | dict(islice(entries.items(), limits.EVENT_METADATA_PAIRS - 4))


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
        declared_type = str(attributes.pop("datacontenttype", None) or "")
        kind = media_type(declared_type)
        content_type = declared_type if is_json(kind) else JSON
        if (encoded := attributes.pop("data_base64", None)) is not None:
            value = b64decode(encoded)
            content_type = declared_type or BINARY
        elif value and value.startswith(b'"') and kind and not kind.endswith(("/json", "+json")):
            # The string is the content itself (JSON event format, section 3.1.2). It has already
            # been decoded, so its original charset no longer applies.
            value = msgspec.json.decode(value).encode()
            content_type = kind if "charset" in declared_type.lower() else declared_type
    except (*DECODE_ERRORS, ValueError, TypeError):
        return _StructuredEvent(data, STRUCTURED, headers={})
    headers = {
        f"ce_{name}": each if type(each) is str else msgspec.json.encode(each).decode()
        for name, each in attributes.items()
        if each is not None
    }
    return _StructuredEvent(value, content_type, headers)
