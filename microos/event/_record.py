"""The application-facing and stored representations of a durable event.

Threads: any.
"""

from functools import lru_cache
from typing import Annotated, Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS, Decoder, encode, encode_in_order, type_name
from microos._base.encoding.hashing import xxh3
from microos._base.telemetry.trace_context import unpack_headers
from microos._base.values import Codec
from microos._base.values.secrets import without_marker
from microos.errors import RejectedError
from microos.event._topic import DEAD_LETTER_SUFFIX

PARTITIONS = 64
"""The number of partitions in a consumer group. It must never change for an existing cluster."""

BROKER_POSITIONS = 1 << 62
"""With an `EventBroker`, its events have the positions from this one on."""

# Metadata keys of dead letters, and of the events that `Events.retry` republishes.
FAILED_GROUP = "microos.group"
"""The group that failed to handle the event. A retry is delivered only to this group."""

FAILED_REASON = "microos.reason"
FAILED_ATTEMPTS = "microos.attempts"
FAILED_ID = "microos.id"
"""The ID of the original event."""

# The parts of an `EventRecord.span`, which may end early or be empty.
SPAN_TRACE_ID = slice(0, 16)
SPAN_ID = slice(16, 24)
SPAN_FLAGS_AT = 24
SPAN_HEADERS_AT = 25
"""The propagated headers, such as `tracestate`, take up the rest."""

_Text = Annotated[str, msgspec.Meta(max_length=limits.EVENT_STRING_LENGTH)]


class Event[T](msgspec.Struct, frozen=True):
    """A durable event, consisting of a value and the attributes stored with it.

    Searches and subscriptions return `Event` objects. A durable handler can also receive the event
    by declaring a second parameter of this type.

    Example:
        >>> await node.events.topic("order.placed", int).publish(995, key="o-1", id="o-1")
        'o-1'
        >>> (event,) = await node.events.search("order.placed")
        >>> event.topic, event.key, event.value
        ('order.placed', 'o-1', 995)
    """

    topic: str
    """The topic that the event was published to."""
    value: T
    """The decoded payload."""
    key: str
    """The partition key, or an empty string. Events with the same key are handled in order."""
    id: str
    """The ID that the publisher supplied, or else an ID derived from `position`.

    Use this ID to detect redeliveries. It is unique within the topic, except that a retried dead
    letter keeps the ID of the original event.
    """
    time: float
    """When the event was published, in Unix time according to the publisher's clock."""
    origin: str
    """The name of the service or node that published the event."""
    position: int
    """The event's offset in the log. Positions increase monotonically, but may have gaps.

    In Kafka, they increase only within a partition.
    """
    metadata: dict[str, str] = {}
    """The headers that the publisher attached."""
    content_type: str = ""
    """The media type of a pre-encoded value, or an empty string if microos encoded it."""
    trace: str = ""
    """The hexadecimal ID of the trace in which the event was published."""
    span: str = ""
    """The hexadecimal ID of the publishing span in that trace."""
    attempt: int = 1
    """The number of this delivery attempt within the consumer group, starting at 1."""
    trace_flags: int = 0
    """The W3C trace flags of the publishing span."""
    trace_state: str = ""
    """The W3C `tracestate` header of the publishing span, or an empty string."""
    cluster: str = ""
    """The name of the peering through which the event was copied, or an empty string.

    The `id` of a copy starts with this name and a slash. Its `origin` is the other cluster's claim.
    """


class FailedEvent(msgspec.Struct, frozen=True):
    """A failing event or a dead letter, as returned by `Events.failing` and `Events.dead_letters`.

    Example:
        >>> refunds = microos.Service("refunds")
        >>> @refunds.on("refund.requested", group="refunds", durable=True, attempts=1)
        ... async def refund(order: dict) -> None:
        ...     order["iban"]
        >>> await node.events.topic("refund.requested").publish({"total": 995}, id="r-1")
        'r-1'
        >>> while not (letters := await node.events.dead_letters("refunds")):
        ...     await asyncio.sleep(0.1)
        >>> letters[0].event_id, letters[0].value, letters[0].attempts
        ('r-1', {'total': 995}, 1)
    """

    id: str
    """Identifies this failure to `Events.retry_one` and `Events.skip`.

    An event gets a new ID each time it is dead-lettered, so a repeated request never affects a
    later failure.
    """
    topic: str
    """The topic that the event was published to, without the `.dlq` suffix."""
    attempts: int
    """The number of failed delivery attempts."""
    error: str
    """The error of the last attempt."""
    time: float
    """The Unix time of the last failure, or 0 if it wasn't recorded."""
    event_id: str = ""
    """The `Event.id` that the handler saw."""
    key: str = ""
    """The partition key, or an empty string."""
    value: Any = None
    """The decoded payload."""
    origin: str = ""
    """The name of the service or node that published the event."""
    trace: str = ""
    """The hexadecimal ID of the trace that contains the failed attempts."""
    is_available: bool = False
    """False if the event has expired or can't be read, which leaves the five fields above empty."""


class EventRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event as it is encoded in the log. Its position is stored separately."""

    topic: Annotated[str, msgspec.Meta(min_length=1, max_length=limits.EVENT_STRING_LENGTH)]
    key: _Text
    id: _Text
    """Empty if the publisher didn't supply one, in which case the position serves as the ID."""
    time: Annotated[int, msgspec.Meta(ge=0, lt=1 << 57)]
    """Unix time in microseconds, capped below the year 10000 so that it is always a valid date."""
    origin: _Text
    data: Annotated[bytes, msgspec.Meta(max_length=limits.EVENT_MAX)]
    """The value encoded as MessagePack, or the publisher's raw bytes if `content_type` is set."""
    content_type: _Text = ""
    metadata: Annotated[
        dict[_Text, _Text], msgspec.Meta(max_length=limits.EVENT_METADATA_PAIRS)
    ] = {}
    span: Annotated[bytes, msgspec.Meta(max_length=limits.EVENT_TRACE_CONTEXT_MAX)] = b""
    """The publisher's span context (see `RecordedSpan.encode_event_context`)."""
    cluster: _Text = ""


class StoredEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An encoded `EventRecord` and its position in the log."""

    position: int
    key: int
    """The `key_hash` of the record."""
    record: bytes


decode_record: Decoder[EventRecord] = Decoder(EventRecord)


def key_hash(key: str, position: int) -> int:
    """Return the 32-bit hash used for ordering and partitioning.

    Events without a key are hashed by position, so they aren't ordered relative to each other.
    """
    return (xxh3(key.encode()) if key else position) & 0xFFFF_FFFF


def effective_id(record: EventRecord, position: int) -> str:
    """Return the ID of an event as the application sees it."""
    if record.metadata and (original := original_id(record)):
        return original
    return record.id or f"{position:x}"


def original_id(record: EventRecord) -> str:
    """Return the original event's ID if this is a retried dead letter, or else an empty string."""
    return "" if record.topic.endswith(DEAD_LETTER_SUFFIX) else record.metadata.get(FAILED_ID, "")


def is_redelivery(record: EventRecord) -> bool:
    """Return whether a record repeats an earlier event, for the group that had failed on it."""
    return FAILED_GROUP in record.metadata or FAILED_ID in record.metadata


def media_type(content_type: str) -> str:
    """Normalize a content type by lowercasing it and stripping its parameters."""
    return content_type.partition(";")[0].strip().lower()


def is_json(kind: str) -> bool:
    """Return whether a media type denotes JSON."""
    return kind == "application/json" or kind.endswith("+json")


def packed_value(record: EventRecord, of: Any = Any) -> bytes:
    """Return a record's value as MessagePack, which may have a secret marker.

    Args:
        of: The type that the handler expects. If this is `bytes`, text payloads are left undecoded.

    Raises:
        ValueError: If the data doesn't match its content type, or can't be represented in
            MessagePack.
    """
    if not record.content_type:
        return record.data
    kind = media_type(record.content_type)
    try:
        if is_json(kind):
            return encode_in_order(msgspec.json.decode(record.data))
        is_text = kind.startswith("text/") and of is not bytes
        return encode(record.data.decode() if is_text else record.data)
    except (*DECODE_ERRORS, OverflowError) as error:  # JSON integers can be arbitrarily large.
        raise ValueError(f"cannot decode the value as {kind}: {error}") from error


def without_secret_marker(record: EventRecord) -> EventRecord:
    if record.content_type:
        return record  # The bytes are the publisher's own.
    return msgspec.structs.replace(record, data=without_marker(record.data))


def has_json(record: EventRecord) -> bool:
    """Return whether the publisher supplied the value as JSON."""
    return _is_json_content_type(record.content_type)


@lru_cache(maxsize=64)  # det: a pure function
def _is_json_content_type(content_type: str) -> bool:
    return is_json(media_type(content_type))


def decode_event[T](stored: StoredEvent, codec: Codec[T]) -> Event[T]:
    """Decode a stored event. If the codec is untyped, a malformed value is returned as bytes.

    Raises:
        RejectedError: If the value is not of the codec's type.
    """
    record = decode_record(stored.record)
    try:
        if has_json(record):
            value = codec.decode(record.data, "json", is_foreign=True)
        else:
            value = codec.decode_marked(packed_value(record, codec.hint))
    except ValueError as error:
        if codec.hint is Any:
            return build_event(record, stored.position, record.data)
        raise RejectedError(
            f"event {effective_id(record, stored.position)} in topic {record.topic!r} is not of "
            f"type {type_name(codec.hint)}: {error}; make sure that the consumer and publisher "
            "use compatible types"
        ) from error
    return build_event(record, stored.position, value)


def build_event(record: EventRecord, position: int, value: Any, attempt: int = 1) -> Event[Any]:
    """Build an `Event` from a record and its decoded value."""
    span = record.span
    trace_id = span[SPAN_TRACE_ID].hex()
    span_id = span[SPAN_ID].hex()
    trace_flags = span[SPAN_FLAGS_AT] if len(span) > SPAN_FLAGS_AT else 0
    trace_state = ""
    if len(span) > SPAN_HEADERS_AT:
        trace_state = unpack_headers(span[SPAN_HEADERS_AT:]).get("tracestate", "")

    # This runs for every event, so the arguments are positional, in the order of the fields.
    return Event(
        record.topic,
        value,
        record.key,
        effective_id(record, position),
        record.time / 1e6,
        record.origin,
        position,
        record.metadata,
        record.content_type,
        trace_id,
        span_id,
        attempt,
        trace_flags,
        trace_state,
        record.cluster,
    )
