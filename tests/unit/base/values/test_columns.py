"""Large collections are cheap, and are treated exactly like their items one by one."""

import dataclasses
import sys
from copy import copy
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, SecretStr, create_model, field_serializer, field_validator

from microos._base.values import codec_of
from microos._base.values.writer import COLUMN_MIN
from tests.unit.base.values.supported import SUPPORTED, Box, Color, Page, described, untyped

NOON = datetime(2027, 3, 1, 12, tzinfo=timezone(timedelta(hours=1)))


class Line(BaseModel):
    id: UUID = Field(default_factory=lambda: UUID(int=1))
    price: Decimal
    at: datetime
    color: Color = Color.RED
    note: str | None = None


class Account(BaseModel):
    name: str = Field(default="", alias='the "name"')
    password: SecretStr | None = None
    session: str = Field(default="", exclude=True)
    count: int = 0
    lines: dict[str, Line] = {}

    @field_serializer("count")
    def as_text(self, count: int) -> str:
        return str(count)

    @field_validator("name")
    @classmethod
    def strip(cls, name: str) -> str:
        return name.strip()


class StoredAccount(Account):
    salt: str = "private"


class Pair(msgspec.Struct, tag=True, array_like=True):
    left: Decimal
    right: datetime


@dataclasses.dataclass
class LabeledBox(Box[int]):
    label: str = "private"


LINE = Line(price=Decimal("9.90"), at=NOON)
ACCOUNT = Account(password=SecretStr("hunter2"), count=3, lines={"a": LINE})
ACCOUNTS = [ACCOUNT, Account(session="private"), StoredAccount(), Account.model_construct(name=" ")]

TYPES: dict[str, tuple[Any, st.SearchStrategy[Any]]] = {
    **SUPPORTED,
    "hooks": (Account, st.sampled_from(ACCOUNTS)),
    "optional": (Line | None, st.sampled_from([LINE, None])),
    "array_like": (Pair, st.just(Pair(Decimal(1), NOON.astimezone(UTC)))),
    "subclass": (Box[int], st.sampled_from([Box(1), LabeledBox(2)])),
}


@st.composite
def perhaps_mutated(draw: st.DrawFn, values: st.SearchStrategy[Any]) -> Any:
    value = copy(draw(values))
    if isinstance(value, BaseModel | Box) and draw(st.integers(0, 3)) == 3:
        vars(value)[draw(st.sampled_from(sorted(vars(value))))] = draw(untyped)
    return value


def outcome(hint: Any, value: Any, format: Any) -> Any:
    codec = codec_of(hint, "test")
    try:
        data = codec.encode(value, format=format)
    except TypeError:
        return "rejected"
    return data, described(codec.decode(data, format))


@pytest.mark.parametrize("name", TYPES)
@settings(max_examples=settings().max_examples // 12, suppress_health_check=list(HealthCheck))
@given(data=st.data(), format=st.sampled_from(["msgpack", "document", "json"]))
def test_columns_give_the_same_bytes_and_values(
    name: str, data: st.DataObject, format: str
) -> None:
    hint, values = TYPES[name]
    drawn = data.draw(st.lists(perhaps_mutated(values), min_size=1, max_size=3))
    items = [copy(item) for item in drawn * COLUMN_MIN]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("microos._base.values.codec._COMPARE_BY_COLUMN_BYTES", 0)
        by_column = outcome(list[hint], items, format)  # type: ignore[valid-type]
        patch.setattr("microos._base.values.codec._COMPARE_BY_COLUMN_BYTES", 1 << 30)
        patch.setattr("microos._base.values.writer.COLUMN_MIN", 1 << 30)
        one_by_one = outcome(list[hint], items, format)  # type: ignore[valid-type]

    assert by_column == one_by_one


def test_the_encoding_matches_the_values_that_are_already_stored() -> None:
    stored_account = (
        b'\x85\xaathe "name"\xa0\xa8password\xa7hunter2\xa5count\xa13\xa5lines\x81\xa1a\x86\xa2id'
        b"\xd9$00000000-0000-0000-0000-000000000001\xa5price\xa49.90\xa2at"
        b"\xb92027-03-01T12:00:00+01:00\xa5color\xa3red\xa4note\xc0\xae$microos.unset\x83\xa2id"
        b'\xc2\xa5color\xc3\xa4note\xc3\xae$microos.unset\x81\xaathe "name"\xc3'
    )
    stored = b"\x98" + stored_account * 8
    codec = codec_of(list[Account], "test")

    assert codec.encode([ACCOUNT] * 8) == stored
    assert described(codec.decode(stored)) == described([ACCOUNT] * 8)


def test_one_lossy_item_among_many_is_reported() -> None:
    accounts = [*[ACCOUNT] * 20, Account.model_construct(name=" ann")]

    with pytest.raises(TypeError, match=r"does not survive .* at `\$\[20\]\.name`"):
        codec_of(list[Account], "test").encode(accounts)


@pytest.mark.parametrize(("old", "new"), [(0.5, Decimal("0.50")), (1, True)])
def test_an_equal_default_of_another_type_does_not_replace_a_value(old: Any, new: Any) -> None:
    kind: Any = type(old) | type(new)
    sender, reader = (create_model("Fee", rate=(kind, each)) for each in (old, new))

    decoded = codec_of(reader, "test").decode(codec_of(sender, "test").encode(sender()))

    assert repr(decoded.rate) == repr(old)


def test_a_wide_cycle_is_rejected() -> None:
    items: list[Any] = []
    items += [items] * 10
    page = Page[int](items=[])
    page.next = page

    for hint, value in [(Any, items), (list[Page[int]], [page] * 10)]:
        with pytest.raises(TypeError, match="circular reference"):
            codec_of(hint, "test").encode_argument(value, "test")


@pytest.mark.parametrize(
    ("item", "budget"), [(LINE, 12), (Pair(Decimal(1), NOON), 1)], ids=["model", "struct"]
)
def test_a_round_trip_takes_few_python_calls_per_item(item: Any, budget: int) -> None:
    codec = codec_of(list[type(item)], "test")  # type: ignore[misc]
    items = [item] * 500
    events: list[str] = []

    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        codec.decode(codec.encode(items))
    finally:
        sys.setprofile(None)

    assert events.count("call") < budget * len(items)
