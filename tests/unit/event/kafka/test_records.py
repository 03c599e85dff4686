"""Kafka records from other producers are read safely. These tests need no broker."""

import json
from datetime import UTC, datetime
from typing import Any

import pytest
from confluent_kafka import TIMESTAMP_CREATE_TIME, Message

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.values.secrets import add_marker
from microos.event._kafka.records import RECORD_MAX, STRUCTURED, from_kafka, to_kafka
from microos.event._record import FAILED_GROUP, FAILED_ID, EventRecord, decode_record, packed_value

TOPIC = "order.placed"


def read(
    value: bytes,
    headers: list[tuple[str, Any]],
    key: bytes = b"",
    *,
    topic: str = TOPIC,
    timestamp: int = 2_000_000_000_000,
) -> EventRecord:
    """Return the event in a record, checked against our limits as a consumer would."""
    encoded = [(name, text.encode() if isinstance(text, str) else text) for name, text in headers]
    options: dict[str, Any] = {"key": key, "value": value, "headers": encoded}
    options["timestamp"] = TIMESTAMP_CREATE_TIME, timestamp
    message = Message(topic=topic, partition=0, offset=1, **options)
    return decode_record(from_kafka(message, topic, "shop").record)


def read_structured(**fields: Any) -> EventRecord:
    event = {"specversion": "1.0", "type": TOPIC, "source": "/till", "id": "1", **fields}
    return read(json.dumps(event).encode(), [("content-type", STRUCTURED)])


def test_distinct_events_of_other_producers_have_distinct_ids() -> None:
    long = "x" * limits.EVENT_STRING_LENGTH
    names = [
        ("/a", "1"),
        ("/b", "1"),
        ("/shop/a", "1"),
        ("/shop/b", "1"),
        ("a b", "c"),
        ("a", "b c"),
    ]
    names += [("/a", long + "1"), ("/a", long + "2"), (long + "1", "1"), (long + "2", "1")]

    events = [
        read(b"1", [("ce_type", TOPIC), ("ce_source", source), ("ce_id", id)])
        for source, id in names
    ]
    events += [read(b"1", []), read(b"1", [], topic="order.paid"), read(b"1", [], timestamp=1)]

    assert len({each.id for each in events}) == len(events)
    assert events[0].id == read_structured(source="/a").id == "/a 1"


def test_only_a_record_from_microos_can_be_a_retry_for_one_group() -> None:
    marks = {FAILED_GROUP: "mail", FAILED_ID: "1"}
    value, headers = to_kafka(EventRecord(TOPIC, "", "1", 1, "node", b"\x01", "", marks), "shop")

    assert read(value, headers).metadata == marks
    renamed = [(name, "/old/node" if name == "ce_source" else text) for name, text in headers]
    assert read(value, renamed).metadata == marks
    assert read(value, headers, topic="derived").metadata == {"type": TOPIC}
    assert read(value, [(f"ce_{FAILED_GROUP}", "mail")]).metadata == {}


@pytest.mark.parametrize(
    ("fields", "data", "content_type"),
    [
        ({"data": "abcd"}, b'"abcd"', "application/json"),
        ({"data": "abcd", "datacontenttype": "text/json"}, b'"abcd"', "application/json"),
        ({"data": "abcd", "datacontenttype": "text/plain"}, b"abcd", "text/plain"),
        ({"data": "é", "datacontenttype": "text/csv; charset=latin1"}, "é".encode(), "text/csv"),
        ({"data": "<a/>", "datacontenttype": "application/xml"}, b"<a/>", "application/xml"),
        ({"data_base64": ""}, b"", "application/octet-stream"),
    ],
)
def test_a_structured_event_has_the_value_of_its_binary_form(
    fields: dict[str, str], data: bytes, content_type: str
) -> None:
    event = read_structured(**fields)

    assert (event.data, event.content_type) == (data, content_type)


def test_attributes_keep_their_canonical_form_and_outrank_other_headers() -> None:
    others = [(str(number), "") for number in range(limits.EVENT_METADATA_PAIRS)]

    assert read_structured(urgent=True, rank=1).metadata == {"urgent": "true", "rank": "1"}
    assert read(b"1", [*others, ("ce_subject", "a"), ("subject", "b")]).metadata["subject"] == "a"


def test_text_is_decoded_with_its_charset() -> None:
    event = read("hi".encode("utf-16le"), [("content-type", 'text/plain; Charset="UTF-16LE"')])

    assert packed_value(event) == encode("hi")


def test_an_event_is_never_later_than_the_timestamp_by_which_searches_find_it() -> None:
    headers = [("ce_time", "1970-01-01t00:00:05.000007z")]

    times = [read(b"1", headers, timestamp=each).time for each in (4000, 5000, 6000)]

    assert times == [4_000_000, 5_000_007, 5_000_007]


def test_an_event_whose_json_is_too_large_still_fits_in_a_record() -> None:
    packed = b"\xdd" + (900_000).to_bytes(4) + b"\xc2" * 900_000  # An array of `False`.

    value, headers = to_kafka(EventRecord(TOPIC, "", "id", 1, "node", packed), "shop")

    assert len(value) + sum(len(text) for _, text in headers) < RECORD_MAX
    assert read(value, headers).data == packed


@pytest.mark.parametrize(("secret", "sent"), [("tulip", b'"tulip"'), (b"tulip", b"tulip")])
def test_a_secret_marker_survives_but_other_consumers_get_the_bare_value(secret, sent) -> None:
    marked = add_marker(encode(secret), [secret])

    value, headers = to_kafka(EventRecord(TOPIC, "", "id", 1, "node", marked), "shop")

    assert (value, read(value, headers).data) == (sent, marked)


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
