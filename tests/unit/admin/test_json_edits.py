"""Editing a config document as JSON changes only what was edited."""

import math
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel

from microos._admin.json_edits import _displayed_json, _merge, _stored_form
from microos.config._secrets import FIELD
from microos.errors import RejectedError


class Server(BaseModel):
    host: str
    port: int = 80
    weight: float = 1.0


DAY, LATER = date(2026, 1, 1), date(2026, 2, 2)
EXOTIC = {
    "z": [2**63 + 1, 1.0, -0.0, math.nan, None, math.inf, b"\xff", "/w==", DAY, "2026-01-01"],
    "10": {2: Decimal("0.10"), 1: (UUID(int=1), datetime(2026, 1, 1, tzinfo=UTC))},
    "2": {"$microos.date": "not a tag", "set": {1}, "keys": {None: 1, DAY: 2, b"k": 3}},
    "model": Server(host="a"),
}


def edited(stored: Any, old: str, new: str) -> bytes:
    shown = _displayed_json(stored)
    assert shown.count(old) == 1, shown
    return msgspec.msgpack.encode(_merge(stored, msgspec.json.decode(shown.replace(old, new))))


@pytest.mark.guarantee("values", "Unmodified values")
def test_unedited_fields_and_secrets_are_stored_byte_for_byte() -> None:
    stored = _stored_form({"n": 1, **EXOTIC}) | {"password": {FIELD: b"ciphertext"}}

    assert edited(stored, '"n":1', '"n":2') == msgspec.msgpack.encode(stored | {"n": 2})
    assert "ciphertext" not in _displayed_json(stored) and FIELD not in _displayed_json(stored)


@pytest.mark.parametrize(
    ("before", "old", "new", "after"),
    [
        (DAY, "01-01", "02-02", LATER),
        (DAY, "2026-01-01", "never", "never"),
        (Decimal("0.10"), "0.10", "0.20", Decimal("0.20")),
        (b"\xff", "/w", "/g", b"\xfe"),
        (1, "1", "1.0", 1.0),
        ({1: b"a"}, "}", ',"2":0}', {1: b"a", 2: 0}),
        ({DAY: 1}, "01-01", "02-02", {LATER: 1}),
        ({"a": 1}, '"a"', '"$microos.set"', {"$microos.set": 1}),
        ({"a": math.inf, "n": 1}, '"a"', '"b"', {"b": math.inf, "n": 1}),
        ({"a": {"d": DAY, "n": 1}}, '"a":{', '"b":{"m":2,', {"b": {"m": 2, "d": DAY, "n": 1}}),
        ({1: [b"a", math.inf]}, '"1"', '"2"', {2: [b"a", math.inf]}),
        ({"a": math.inf, "n": 1}, '"a":null,"n":1', '"n":1,"b":null', {"n": 1, "b": None}),
        ({"a": b"a"}, '"a":"YQ=="', '"b":"text"', {"b": "text"}),
        ([b"a", DAY], '"YQ==","2026-01-01"', '"2026-01-01","YQ=="', [DAY, b"a"]),
        ([math.nan, None], "]", ",1]", [math.nan, None, 1]),
        (
            [{"id": 1, "n": 0}, {"id": 2, "n": 0, "key": b"a"}],
            '{"id":1,"n":0},{"id":2,"n":0',
            '{"id":2,"n":5',
            [{"id": 2, "n": 5, "key": b"a"}],
        ),
        (Server(host="a"), "80", "81", Server(host="a", port=81)),
    ],
)
def test_an_edit_keeps_the_types_around_it(before: Any, old: str, new: str, after: Any) -> None:
    assert edited(_stored_form(before), old, new) == msgspec.msgpack.encode(_stored_form(after))


def test_a_secret_does_not_follow_a_renamed_key() -> None:
    assert b"ciphertext" not in edited({"db": {"key": {FIELD: b"ciphertext"}}}, '"db"', '"public"')


def test_a_map_with_indistinguishable_keys_cannot_be_edited() -> None:
    with pytest.raises(RejectedError, match="look alike"):
        edited(_stored_form({1: "a", "1": "b", 2: "c"}), "c", "d")
