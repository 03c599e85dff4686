"""The config state machine: versions, conflicts, limits and the audit chain."""

from typing import Any
from unittest.mock import MagicMock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Index, Revision, SessionId, Term, Version, pack_position
from microos.config._messages import (
    ConfigCommand,
    DeleteDocument,
    DocumentChanged,
    DocumentWritten,
    PatchDocument,
    PutDocument,
)
from microos.config._state_machine import ConfigStateMachine
from microos.errors import RemoteProtocolError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import CommandRejected


class Log:
    """Applies commands to one state machine, one log entry each."""

    def __init__(self) -> None:
        self.state_machine = ConfigStateMachine()
        self.index = 0
        self.events: list[object] = []

    def do(self, command: ConfigCommand) -> DocumentWritten | CommandRejected:
        return self.raw(encode(command))

    def raw(self, command: bytes) -> DocumentWritten | CommandRejected:
        self.index += 1
        stamp = CommandStamp(1, Index(self.index), Term(1), 0)
        outcome = self.state_machine.apply(SessionId(1), command, stamp)
        self.events += outcome.events
        return ConfigStateMachine.decode_result(outcome.result)

    def put(
        self, value: Any, if_version: int | None = None, name: str = "d"
    ) -> DocumentWritten | CommandRejected:
        return self.do(PutDocument("", name, encode(value), if_version, "ann", self.index))

    def patch(
        self, path: str, value: Any, if_version: int | None = None
    ) -> DocumentWritten | CommandRejected:
        return self.do(PatchDocument("", "d", tuple(path.split(".")), encode(value), if_version))

    def delete(
        self, path: str = "", if_version: int | None = None
    ) -> DocumentWritten | CommandRejected:
        return self.do(DeleteDocument("", "d", tuple(path.split(".")) if path else (), if_version))

    def value(self) -> Any:
        document = self.state_machine.get("", "d")
        return None if document is None else msgspec.msgpack.decode(document.document)


def written(log: Log, version: int) -> DocumentWritten:
    return DocumentWritten(Version(version), Revision(pack_position(1, log.index)))


def reason(response: DocumentWritten | CommandRejected) -> str:
    assert isinstance(response, CommandRejected)
    return response.reason


def test_versions_count_changes_and_continue_after_a_delete() -> None:
    log = Log()

    assert log.put(1) == written(log, 1)
    assert log.put(1) == written(log, 2)
    assert log.delete() == written(log, 3)
    assert log.state_machine.get("", "d") is None
    assert log.state_machine.version_of("", "d") == 3
    assert log.put(2) == written(log, 4)
    log.state_machine.check()


def test_a_conflict_names_the_required_and_the_current_version() -> None:
    log = Log()
    log.put({"a": 1})
    log.put({"a": 2})

    response = log.put({"a": 3}, if_version=1)

    assert isinstance(response, CommandRejected)
    assert (response.error, response.reason) == ("ConflictError", "version")
    assert "config document 'd' is at version 2, not 1; reload the document" in response.message
    assert log.value() == {"a": 2}
    assert log.put({"a": 3}, if_version=2) == written(log, 3)


def test_changes_of_different_fields_are_merged() -> None:
    log = Log()

    log.patch("limits.calls", 10)
    log.patch("limits.bytes", 20)
    log.patch("name", "x")

    assert log.value() == {"limits": {"calls": 10, "bytes": 20}, "name": "x"}


def test_if_version_zero_requires_that_the_document_does_not_exist() -> None:
    log = Log()

    assert log.put(1, if_version=0) == written(log, 1)
    assert reason(log.put(2, if_version=0)) == "version"
    log.delete()
    assert log.put(3, if_version=0) == written(log, 3)
    log.delete()
    assert log.put(4, if_version=4) == written(log, 5)


def test_deleting_a_field_or_a_document_emits_an_event() -> None:
    log = Log()
    log.put({"a": {"b": 1, "c": 2}})
    log.events.clear()

    log.delete("a.b")
    log.delete()

    left, deleted = log.events
    assert isinstance(left, DocumentChanged)
    assert isinstance(deleted, DocumentChanged)
    assert left.document == encode({"a": {"c": 2}})
    assert deleted == DocumentChanged("", "d", Version(3), Revision(pack_position(1, 3)), None)


def test_deleting_a_missing_document_or_field_changes_nothing() -> None:
    log = Log()
    assert log.delete() == DocumentWritten(Version(0), Revision(0))
    log.put({"a": 1})
    assert log.delete("b.c") == DocumentWritten(Version(1), Revision(pack_position(1, 2)))
    log.delete()
    before = log.state_machine.snapshot()

    assert log.delete() == DocumentWritten(Version(2), Revision(pack_position(1, 4)))

    assert log.state_machine.snapshot() == before
    assert len(log.events) == 2


def test_the_checksum_does_not_depend_on_the_encoding_that_was_put() -> None:
    one, other = Log(), Log()

    one.do(PutDocument("", "d", b"\x82\xa1a\x01\xa1b\x02"))
    other.do(PutDocument("", "d", b"\xde\x00\x02\xd9\x01a\xcd\x00\x01\xa1b\x02"))

    assert one.state_machine.get("", "d") == other.state_machine.get("", "d")
    assert one.state_machine.snapshot() == other.state_machine.snapshot()


@pytest.mark.parametrize(
    "data",
    [
        b"\xc1",
        b"\x01\x02",
        b"\x81\x01\x02",
        b"\x81\x81\x01\x02\x03",
        b"\xd6\xff\x00\x00\x00\x01",
        b"\xd4\x05x",
        b"\xa1\xff",
        b"\x91" * (limits.DOCUMENT_DEPTH_MAX + 1) + b"\xc0",
        b"\x91" * 100_000 + b"\xc0",
    ],
)
def test_invalid_values_are_all_rejected_with_the_same_result(data: bytes) -> None:
    log = Log()

    response = log.do(PutDocument("", "d", data))

    assert response == log.do(PatchDocument("", "d", ("a",), data))
    assert reason(response) == "bad_request"
    assert log.state_machine.names("") == ()


def test_a_value_nested_to_the_limit_is_stored() -> None:
    log = Log()
    data = b"\x91" * limits.DOCUMENT_DEPTH_MAX + b"\xc0"

    assert log.do(PutDocument("", "d", data)) == written(log, 1)
    assert reason(log.do(PatchDocument("", "e", ("a",), data))) == "bad_request"


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (5, "a number"),
        (0.5, "a number"),
        (True, "a boolean"),
        ("x", "a string"),
        (b"x", "a byte string"),
        ([1], "a list"),
    ],
)
def test_a_field_of_a_value_that_is_not_a_map_cannot_be_set(value: Any, kind: str) -> None:
    log = Log()
    log.put(value)

    whole = log.patch("a.b", 1)
    log.put({"a": value})
    field = log.patch("a.b", 1)

    assert isinstance(whole, CommandRejected)
    assert (
        whole.message == f"config 'd' is {kind}, so 'd.a.b' cannot be set; set 'd' to a map first"
    )
    assert isinstance(field, CommandRejected)
    assert field.message.startswith(f"config 'd.a' is {kind}, so 'd.a.b' cannot be set")


def test_invalid_commands_are_rejected() -> None:
    log = Log()
    log.put(5)

    assert reason(log.raw(b"\xc1")) == "bad_request"
    assert reason(log.put(1, name="")) == "bad_request"
    assert reason(log.do(PatchDocument("", "d", (), encode(1)))) == "bad_request"
    assert reason(log.patch("a..b", 1)) == "bad_request"
    assert reason(log.patch("a", 1)) == "bad_request"
    assert reason(log.put(1, name="x" * 257)) == "size"
    assert reason(log.do(PutDocument("n" * 129, "d", encode(1)))) == "size"
    assert log.value() == 5


def test_growth_beyond_a_limit_is_rejected_but_deleting_is_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "DOCUMENT_MAX", 50)
    monkeypatch.setattr(limits, "DOCUMENTS_MAX", 2)
    monkeypatch.setattr(limits, "DOCUMENTS_BYTES_MAX", 60)
    log = Log()

    assert reason(log.put("x" * 60)) == "size"
    log.put("x" * 40)
    assert reason(log.put("x" * 40, name="e")) == "quota"
    log.put("x", name="e")
    assert reason(log.put(1, name="f")) == "count"
    log.state_machine.check()
    assert isinstance(log.delete(), DocumentWritten)
    assert isinstance(log.put(1, name="f"), DocumentWritten)


def test_the_number_of_tombstones_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DOCUMENTS_MAX", 2)
    log = Log()
    for name in ("a", "b", "c"):
        log.put(1, name=name)
        log.do(DeleteDocument("", name))

    assert [log.state_machine.version_of("", name) for name in "abc"] == [0, 2, 2]
    log.state_machine.check()


def test_names_are_listed_by_namespace() -> None:
    log = Log()
    for name in ("orders", "order", "users"):
        log.put(name, name=name)
    log.do(PutDocument("other", "orders", encode(1)))

    assert log.state_machine.names("") == ("order", "orders", "users")
    assert log.state_machine.names("other") == ("orders",)


def test_each_change_adds_a_version_and_an_audit_record() -> None:
    log = Log()

    for n in range(1000):
        assert log.put(n) == written(log, n + 1)

    audit = list(log.state_machine.audit)
    assert [record.version for record in audit] == list(range(1, 1001))
    assert audit[-1].node == "ann"
    log.state_machine.audit.check()


def test_an_altered_audit_record_is_detected_and_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AUDIT_RECORDS_MAX", 3)
    log = Log()
    for n in range(5):
        log.put(n)
    assert [record.revision for record in log.state_machine.audit] == [
        pack_position(1, n) for n in (3, 4, 5)
    ]

    state = msgspec.msgpack.decode(log.state_machine.snapshot())
    state[1][1][1][2] = "eve"

    with pytest.raises(RemoteProtocolError, match=f"{pack_position(1, 4):#x}"):
        ConfigStateMachine().restore(encode(state))


_values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from("abc"), inner),
    max_leaves=4,
)
_data = _values.map(encode) | st.binary(max_size=4)
_names = st.sampled_from(["d", "e"])
_paths = st.lists(st.sampled_from("abc"), max_size=3).map(tuple)
_ifs = st.none() | st.integers(0, 3)
_commands = st.one_of(
    st.builds(PutDocument, st.just(""), _names, _data, _ifs),
    st.builds(PatchDocument, st.just(""), _names, _paths, _data, _ifs),
    st.builds(DeleteDocument, st.just(""), _names, _paths, _ifs),
).map(encode)


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(st.lists(_commands | st.binary(max_size=8), max_size=25), st.integers(0, 24))
def test_a_state_machine_restored_from_a_snapshot_behaves_like_the_original(
    commands: list[bytes], cut: int
) -> None:
    log, restored = Log(), Log()
    for n, command in enumerate(commands):
        if n == cut:
            restored.state_machine.restore(log.state_machine.snapshot())
            restored.index = log.index
        response = log.raw(command)
        log.state_machine.check()
        if n >= cut:
            assert restored.raw(command) == response
    if cut < len(commands):
        assert restored.state_machine.snapshot() == log.state_machine.snapshot()
        restored.state_machine.check()
    for name in ("d", "e"):
        versions = [
            e.version for e in log.events if isinstance(e, DocumentChanged) and e.name == name
        ]
        assert versions == list(range(1, len(versions) + 1))


def test_a_delete_is_audited_too() -> None:
    config = ConfigStateMachine()
    commands: list[PutDocument | DeleteDocument]
    commands = [PutDocument("default", "orders", encode(1)), DeleteDocument("default", "orders")]

    for index, command in enumerate(commands, 1):
        config.execute(command, SessionId(1), MagicMock(epoch=1, index=index), [])

    assert [record.action for record in config.audit] == ["set config", "delete config"]
