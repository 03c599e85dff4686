"""A TypedDict keeps its `extra_items` (PEP 728)."""

from decimal import Decimal
from typing import Any, Never

import pytest
from typing_extensions import TypedDict

from microos._base.values import UNTYPED, codec_of
from microos.errors import LimitError


class Prices(TypedDict, extra_items=Decimal):
    currency: str


class DatedPrices(Prices):
    year: int


class Line(TypedDict):
    count: int


class Basket[T](TypedDict, extra_items=T):
    owner: str


class Closed(TypedDict, closed=True):
    name: str


class NoExtras(TypedDict, extra_items=Never):
    name: str


@pytest.mark.parametrize("format", ["msgpack", "json"])
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Prices, {"currency": "EUR", "book": Decimal("9.90")}),
        (Prices, {"currency": "EUR", "$microos.unset": Decimal(1)}),
        (DatedPrices, {"currency": "EUR", "year": 2027, "book": Decimal(1)}),
        (list[Prices], [{"currency": "EUR", "book": Decimal(each)} for each in range(20)]),
        (Basket[Line], {"owner": "ann", "book": {"count": 2}}),
    ],
)
def test_extra_items_survive(hint: Any, value: Any, format: Any) -> None:
    codec = codec_of(hint, "test")

    assert codec.decode(codec.encode(value, format=format), format) == value


def test_extra_items_are_validated_and_measured() -> None:
    codec = codec_of(Basket[str], "test")

    with pytest.raises(TypeError, match="string"):
        codec.encode({"owner": "ann", "book": 1})
    with pytest.raises(LimitError):
        codec.encode({"owner": "ann"} | dict.fromkeys("abcdefgh", "x" * 200_000), limit=10)


@pytest.mark.parametrize("hint", [Closed, NoExtras])
def test_a_closed_typed_dict_sends_only_its_fields(hint: Any) -> None:
    data = codec_of(hint, "test").encode({"name": "ann", "password": "secret"})

    assert UNTYPED.decode(data) == {"name": "ann"}


def test_an_update_keeps_unknown_fields_within_extra_items_but_may_delete_an_item() -> None:
    codec = codec_of(Basket[Line], "test")
    stored = UNTYPED.encode({"owner": "ann", "book": {"count": 1, "new": 2}, "pen": {"count": 1}})
    value = codec.decode(stored)
    unknown = codec.unknown_fields(stored, value)
    assert unknown is not None

    del value["pen"]
    updated = codec.add_unknown_fields(unknown, value, codec.encode(value))

    assert UNTYPED.decode(updated) == {"owner": "ann", "book": {"count": 1, "new": 2}}
