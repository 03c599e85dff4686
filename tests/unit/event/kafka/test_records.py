"""Kafka records from other producers are read safely. These tests need no broker."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from confluent_kafka import Message

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.event._kafka.records import from_kafka, to_kafka
from microos.event._record import EventRecord, decode_record

TOPIC = "order.placed"


def read(value: bytes, headers: list[tuple[str, Any]], key: bytes = b"") -> EventRecord:
    """Return the event in a record, checked against our limits as a consumer would."""
    encoded = [(name, text.encode() if isinstance(text, str) else text) for name, text in headers]
    options: dict[str, Any] = {"key": key, "value": value, "headers": encoded}
    message = Message(topic=TOPIC, partition=0, offset=1, **options)
    return decode_record(from_kafka(message, TOPIC, "shop").record)


def test_the_exact_value_is_ignored_once_a_stream_processor_has_changed_the_value() -> None:
    packed = encode(datetime(2020, 1, 1, tzinfo=UTC))  # JSON would turn this into a string.
    value, headers = to_kafka(EventRecord(TOPIC, "", "id", 1, "node", packed), "shop")

    assert read(value, headers).data == packed
    assert read(b'"changed"', headers).data == b'"changed"'


def test_a_record_that_exceeds_every_limit_is_still_readable() -> None:
    text = "x" * (limits.EVENT_STRING_LENGTH + 1)
    names = ["ce_id", "ce_source", "content-type", text]
    names += map(str, range(limits.EVENT_METADATA_PAIRS))

    event = read(bytes(limits.EVENT_MAX + 1), [(name, text) for name in names], text.encode())

    assert event.data == b""
    assert event.metadata["microos.oversized"] == str(limits.EVENT_MAX + 1)
    assert event.key == text[:-1]
