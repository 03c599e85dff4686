"""Endpoint schemas: announced in a node's record and read on other nodes."""

from typing import Any

import msgspec
import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.discovery._record import ServiceRecord, decode_record
from microos.errors import LimitError, RemoteProtocolError
from microos.gossip.members import MemberState
from tests.unit.discovery.fake import Members

SCHEMA: dict[str, Any] = {"arguments": {"type": "array"}, "returns": {"type": "null"}, "$defs": {}}


def record(*, schema: bytes) -> bytes:
    return encode((ServiceRecord("shop", endpoints=("place",), schemas={"place": schema}),))


def test_announced_schema_can_be_read() -> None:
    members = Members()

    schemas = {"place": msgspec.json.encode(SCHEMA)}
    members.discovery.announce("shop", endpoints=("place", "other"), schemas=schemas)

    assert members.discovery.schema("shop", "place") == SCHEMA
    assert members.discovery.schema("shop", "other") is None
    assert members.discovery.schema("other", "place") is None


def test_each_reader_gets_its_own_copy_of_a_schema() -> None:
    members = Members()
    members.set_record("b", record(schema=msgspec.json.encode(SCHEMA)))
    first = members.discovery.schema("shop", "place")
    assert first is not None

    first["arguments"]["type"] = "spoilt"

    assert members.discovery.schema("shop", "place") == SCHEMA


def test_schema_comes_from_the_first_alive_instance() -> None:
    members = Members()
    members.set_record("b", record(schema=b'{"of":"b"}'), MemberState.SUSPECT)
    members.set_record("d", record(schema=b'{"of":"d"}'))
    members.set_record("c", record(schema=b'{"of":"c"}'))

    assert members.discovery.schema("shop", "place") == {"of": "c"}
    members.set_record("c", b"", MemberState.DEAD)
    assert members.discovery.schema("shop", "place") == {"of": "d"}


@pytest.mark.parametrize("schema", [b"", b"[1]", b"{", b"\xff", b"[" * 60_000])
def test_malformed_schema_is_skipped_and_the_next_instance_is_used(schema: bytes) -> None:
    members = Members()
    members.set_record("b", record(schema=schema))

    assert members.discovery.schema("shop", "place") is None
    members.set_record("c", record(schema=b"{}"))
    assert members.discovery.schema("shop", "place") == {}


def test_malformed_record_is_counted_once_and_hides_only_its_own_node() -> None:
    members = Members()

    members.set_record("b", b"\xc1")
    members.set_record("c", record(schema=b"{}"))

    assert [each.name for each in members.discovery.instances("shop")] == ["c"]
    assert members.runtime.counters == {"discovery.malformed_record": 1}


def test_oversized_schema_and_too_many_endpoints_are_rejected() -> None:
    members = Members()

    with pytest.raises(LimitError, match=r"schema for shop\.place .*exceeds"):
        members.discovery.announce("shop", schemas={"place": bytes(limits.SCHEMA_MAX + 1)})
    for endpoints, schemas in ((1025, 0), (0, 1025)):
        with pytest.raises(LimitError, match=r"'shop' defines too many endpoints .*maximum 1024"):
            members.discovery.announce(
                "shop",
                endpoints=tuple(map(str, range(endpoints))),
                schemas={str(number): b"{}" for number in range(schemas)},
            )
    assert members.discovery.services() == ()
    with pytest.raises(RemoteProtocolError):
        decode_record(record(schema=bytes(limits.SCHEMA_MAX + 1)))


@pytest.mark.parametrize("wrong", [{"version": 2}, {"labels": {"tier": 1}}, {"port": "http"}])
def test_record_that_other_nodes_could_not_read_is_rejected(wrong: dict[str, Any]) -> None:
    members = Members()
    members.discovery.announce("shop")

    with pytest.raises(TypeError, match="service 'bank': version must be a string"):
        members.discovery.announce("bank", **wrong)

    assert members.discovery.services() == ("shop",)


def test_records_with_fewer_or_more_fields_are_readable() -> None:
    old = encode([["shop", "1", 0, {}, ["place"]]])
    new = encode([["shop", "1", 0, {}, ["place"], {"place": b"{}"}, [], "more"]])

    assert decode_record(old) == (ServiceRecord("shop", "1", endpoints=("place",)),)
    assert decode_record(new)[0].schemas == {"place": b"{}"}
