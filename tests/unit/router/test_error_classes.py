"""Errors between code bases that share nothing but names."""

import json
import pickle
from dataclasses import dataclass
from datetime import date
from typing import Any, ClassVar

import pytest
from msgspec.structs import replace
from pydantic import BaseModel, SecretBytes, SecretStr

import microos
from microos import ConflictError, MicroosError, RejectedError, RemoteError
from microos._admin.web.responses import error_response
from microos._cli import commands
from microos.integrations._frameworks import public_response
from microos.router._calls.error_classes import capture, declared_fields, error_name, restore
from microos.rpc.failure import error_to_frame, frame_to_error

MASK = "**********"


class Parcel(BaseModel):
    due: date
    door_code: SecretStr


class Returned(ConflictError, name="ParcelReturned"):
    name: str
    parcel: Parcel
    tries: int = 3


class DueDate(BaseModel):
    due: date


class ParcelReturned(RejectedError):
    """A caller's copy, with another base and only a part of one field."""

    parcel: DueDate


PARCEL = Parcel(due=date(2027, 1, 2), door_code=SecretStr("hunter2"))
SHOWN = {"name": "ann", "parcel": {"due": "2027-01-02", "door_code": MASK}, "tries": 3}


def returned(**more: Any) -> Returned:
    error = Returned("nobody home", name="ann", parcel=PARCEL, **more)
    vars(error)["_courier"] = "bob"
    return error


def received(error: MicroosError, *names: str) -> MicroosError:
    """Send an error, as if its class and that class's bases had these names."""
    capture(error)
    frame = error_to_frame(1, error, None)
    if names:
        assert frame.subclass is not None
        frame = replace(frame, subclass=replace(frame.subclass, names=list(names)))
    return frame_to_error(frame)


def test_every_class_of_the_name_catches_an_error_unless_the_stub_chooses() -> None:
    combined = restore(received(returned()))
    chosen = restore(received(returned()), [ParcelReturned])

    for error in (combined, pickle.loads(pickle.dumps(combined))):
        assert {Returned, ParcelReturned} <= set(type(error).__mro__)
        assert error.error_fields == {"name": "ann", "parcel": PARCEL, "tries": 3}
    assert {ParcelReturned, ConflictError} <= set(type(chosen).__mro__)
    assert not isinstance(chosen, Returned)
    assert chosen.error_fields["parcel"] == DueDate(due=PARCEL.due)


def test_the_caller_of_an_imported_handler_gets_exactly_its_class() -> None:
    assert type(restore(received(returned()), is_stub=False)) is Returned


def test_visitors_see_no_fields_of_an_error_that_no_endpoint_declares() -> None:
    class BadForm(RejectedError):
        def __init__(self) -> None:
            self.password_hash = "$2b$"
            self.error_fields = {"age": "too low"}

    restored = restore(received(BadForm()))

    assert b"$2b$" not in public_response(restored, "GET", "/").body
    assert restored.error_fields == {"age": "too low"}


def test_visitors_see_neither_declared_fields_nor_a_message_that_is_made_from_them() -> None:
    @dataclass
    class Flagged(ConflictError):
        rule: str

    class Talkative(Returned):
        def __str__(self) -> str:
            return repr(self.error_fields)

    microos.remote("post.send", returns=None, raises=[Returned, Flagged])
    cases = [
        (returned(), "nobody home"),
        (Flagged("over 3 cards"), "Conflict"),
        (Talkative("nobody home", name="ann"), "Conflict"),
    ]

    for local, message in cases:
        known = restore(received(local))
        unknown = restore(received(local, "Mislaid"))
        for error in (local, known, unknown, restore(received(known)), restore(received(unknown))):
            failure = json.loads(public_response(error, "GET", "/").body)["error"]
            assert failure.keys() == {"kind", "message", "type", "reason"}
            assert failure["message"] == message


def test_visitors_see_a_field_named_reason_only_if_it_is_a_code() -> None:
    @dataclass
    class Refused(RejectedError):
        reason: str

    for reason, shown in {"card_expired": "card_expired", "fraud score 97": "bad_request"}.items():
        for error in (Refused(reason), restore(received(Refused(reason)))):
            assert json.loads(public_response(error, "GET", "/").body)["error"]["reason"] == shown


def test_a_service_that_knows_less_forwards_everything_along_with_its_changes() -> None:
    between = restore(received(returned()), [ParcelReturned])
    vars(between)["tries"] = 4

    arrived = restore(received(between), [Returned])

    assert type(arrived) is Returned
    assert (arrived.name, arrived.parcel, arrived.tries) == ("ann", PARCEL, 4)


def test_a_caller_without_the_class_sees_the_name_and_the_fields() -> None:
    error = restore(received(returned(), "Mislaid"))

    assert type(error) is ConflictError
    assert (error.error_name, error.error_fields) == ("Mislaid", SHOWN)
    assert "Mislaid {'name': 'ann'" in repr(error)
    assert "hunter2" not in f"{error!r} {error.facts}"


def test_a_copy_keeps_the_message_and_says_which_field_is_missing() -> None:
    @dataclass
    class Overweight(RejectedError):
        kilos: int

        def __str__(self) -> str:
            return f"{self.kilos} kg is too heavy"

    error = restore(received(Overweight(40), "ParcelReturned"), [ParcelReturned])

    assert str(error) == "40 kg is too heavy"
    assert error.__notes__ == ["the remote node's ParcelReturned has no field 'parcel'"]


def test_http_clients_see_the_public_fields_without_secrets() -> None:
    microos.remote("post.send", returns=None, raises=[Returned])
    local = returned(details={"first": PARCEL}, key=SecretBytes(b"hunter2"))
    responses = [
        error_response(restore(received(local), [ParcelReturned])),
        error_response(received(local)),
    ]

    for response in responses:
        failure = json.loads(response.body)["error"]
        assert (response.status, failure["type"]) == (409, "ParcelReturned")
        assert failure["fields"] == {**SHOWN, "details": {"first": SHOWN["parcel"]}}
        assert b"hunter2" not in response.body

    crash = RemoteError("the handler failed")
    crash.__cause__ = local
    assert b"ann" not in error_response(received(crash)).body
    assert b"ann" not in public_response(restore(received(crash)), "GET", "/").body


def test_a_command_prints_the_name_and_the_fields(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(*arguments: object, **options: object) -> None:
        raise received(returned())

    monkeypatch.setattr(commands.cli, "main", fail)

    assert commands.run(["call", "post.send", "--json"]) == 5
    out, err = capsys.readouterr()
    assert json.loads(out)["error"]["fields"] == SHOWN
    assert json.loads(err.removeprefix("microos: ParcelReturned: nobody home")) == SHOWN


def test_fields_are_inherited_but_the_name_is_not() -> None:
    class ReturnedTwice(Returned):
        limit: ClassVar[int] = 2

        def __init__(self, text: str, depot: str, day: date) -> None:
            super().__init__(text, depot=depot)
            self.day = day

    assert error_name(ReturnedTwice) == "ReturnedTwice"
    inherited = {"name": str, "parcel": Parcel, "tries": int}
    assert declared_fields(ReturnedTwice) == {**inherited, "depot": str, "day": date}


@pytest.mark.parametrize(
    "raises", [Returned, [KeyError], [RejectedError], [Returned, ParcelReturned]]
)
def test_raises_takes_a_list_of_distinct_application_errors(raises: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=r"post\.send: raises"):
        microos.remote("post.send", returns=None, raises=raises)
