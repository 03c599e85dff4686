"""A durable event, as programs read it and as the log keeps it."""

from typing import Annotated, Any, Generic, TypeVar

import msgspec

from microos._base import limits
from microos._base.codec import DECODE_ERRORS, Decoder, encode, encode_in_order, type_name
from microos._base.hashing import xxh3
from microos._values import Codec
from microos.errors import RejectedError
from microos.event._topic import DEAD_LETTER_SUFFIX

T = TypeVar("T")

PARTITIONS = 64
"""Shares in which a group handles its events. It never changes for an existing cluster."""

# Metadata of dead letters, and of events that were published again.
FAILED_GROUP = "microos.group"
"""The group that has failed to handle the event. No other group gets it again."""

FAILED_REASON = "microos.reason"
FAILED_ATTEMPTS = "microos.attempts"
FAILED_ID = "microos.id"
"""The id of the event that the group has failed to handle."""

_Text = Annotated[str, msgspec.Meta(max_length=limits.EVENT_STRING_LENGTH)]


class Event(msgspec.Struct, Generic[T], frozen=True):
    """A durable event."""

    topic: str
    value: T
    key: str
    """Events with the same key are handled in order."""
    id: str
    """Unique in its topic, but a dead letter that is published again has the id of its event. Use
    it to recognize an event that is handled again."""
    time: float
    """When it was published, on the clock of its publisher [s since 1970]."""
    origin: str
    """The service or node that published it."""
    position: int
    """Its place in the log. Later events have higher ones."""
    metadata: dict[str, str] = {}
    content_type: str = ""
    """Empty for values that microos has encoded."""
    trace: str = ""
    """The id of the trace in which it was published."""
    span: str = ""
    """The id of its span in that trace."""
    attempt: int = 1
    """How often a group has begun to handle it."""


class EventRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event in the log. Its position is kept beside it."""

    topic: Annotated[str, msgspec.Meta(min_length=1, max_length=limits.EVENT_STRING_LENGTH)]
    key: _Text
    id: _Text
    """Empty if the publisher gave none. The position then serves as the id."""
    time: Annotated[int, msgspec.Meta(ge=0, lt=1 << 57)]
    """[µs since 1970]. The limit is before the year 10000, so it can be shown as a date."""
    origin: _Text
    data: Annotated[bytes, msgspec.Meta(max_length=limits.EVENT_MAX)]
    """The value in MessagePack, or the publisher's own bytes if there is a content type."""
    content_type: _Text = ""
    metadata: Annotated[
        dict[_Text, _Text], msgspec.Meta(max_length=limits.EVENT_METADATA_PAIRS)
    ] = {}
    span: Annotated[bytes, msgspec.Meta(max_length=limits.KIB)] = b""
    """Of the publisher (`rpc/messages.py`)."""


class StoredEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record and its place in the log."""

    position: int
    key: int
    """`key_hash` of the record."""
    record: bytes


decode_record: Decoder[EventRecord] = Decoder(EventRecord)


def key_hash(key: str, position: int) -> int:
    """Return 32 bits that decide order and partition. Events without a key are all different."""
    return (xxh3(key.encode()) if key else position) & 0xFFFF_FFFF


def id_of(record: EventRecord, position: int) -> str:
    """Return the id of an event, as programs see it."""
    return original_id(record) or record.id or f"{position:x}"


def original_id(record: EventRecord) -> str:
    """Return the id of the event that this one repeats after its dead letter, or an empty text."""
    return "" if record.topic.endswith(DEAD_LETTER_SUFFIX) else record.metadata.get(FAILED_ID, "")


def media_type(content_type: str) -> str:
    """Return a content type without its parameters."""
    return content_type.partition(";")[0].strip().lower()


def is_json(kind: str) -> bool:
    """Return whether values of a media type are JSON."""
    return kind == "application/json" or kind.endswith("+json")


def packed_value(record: EventRecord, of: Any = Any) -> bytes:
    """Return the value in MessagePack, as handlers get it.

    Args:
        of: The type of the value. `bytes` keeps text from being decoded.

    Raises:
        ValueError: It is not what its content type says, or MessagePack cannot carry it.
    """
    if not record.content_type:
        return record.data
    kind = media_type(record.content_type)
    try:
        if is_json(kind):
            return encode_in_order(msgspec.json.decode(record.data))
        is_text = kind.startswith("text/") and of is not bytes
        return encode(record.data.decode() if is_text else record.data)
    except (*DECODE_ERRORS, OverflowError) as error:  # JSON may have integers of any size.
        raise ValueError(f"cannot read it as {kind}: {error}") from error


def has_json(record: EventRecord) -> bool:
    """Return whether the publisher has encoded the value of a record as JSON."""
    return is_json(media_type(record.content_type))


def decode_event(found: StoredEvent, codec: Codec[T]) -> Event[T]:
    """Return an event. If any type is allowed, a value that is damaged is returned as bytes.

    Raises:
        RejectedError: If the value is not of the codec's type.
    """
    record = decode_record(found.record)
    try:
        if has_json(record):
            value = codec.decode(record.data, "json", is_foreign=True)
        else:
            value = codec.decode(packed_value(record, codec.hint))
    except ValueError as error:
        if codec.hint is Any:
            return event_of(record, found.position, record.data)
        raise RejectedError(
            f"event {id_of(record, found.position)} of {record.topic!r} is not of type "
            f"{type_name(codec.hint)}: {error}; declare the type that is published"
        ) from error
    return event_of(record, found.position, value)


def event_of(record: EventRecord, position: int, value: Any, attempt: int = 1) -> Event[Any]:
    """Return the event of a record, with this value."""
    return Event(
        record.topic,
        value,
        record.key,
        id_of(record, position),
        record.time / 1e6,
        record.origin,
        position,
        record.metadata,
        record.content_type,
        record.span[:16].hex(),
        record.span[16:24].hex(),
        attempt,
    )
