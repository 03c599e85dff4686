"""Record types: which fields are indexed, and which values are rejected."""

import enum
import uuid
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Literal, TypedDict, cast

import msgspec
import pydantic
import pytest

from microos._base.values import codec_of
from microos.db._table import Table, indexable_fields
from microos.errors import LimitError


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


@dataclass
class Parcel:
    name: str
    count: int
    weight: float | None
    is_fragile: bool
    sent: datetime
    day: date
    size: Size
    state: Literal["new", "sent"] | None
    code: uuid.UUID
    price: Decimal
    """Encoded as a JSON string, which doesn't sort numerically."""
    notes: tuple[str, ...]
    either: int | str
    raw: bytes
    _hidden: int = 0


class Renamed(msgspec.Struct, rename="camel"):
    order_id: str


class Short(msgspec.Struct, omit_defaults=True):
    city: str
    country: str = "de"


class Plain(TypedDict):
    city: str


class Model(pydantic.BaseModel):
    street: str
    number: int | None = pydantic.Field(alias="no")
    since: datetime
    parts: list[str] = []


@pytest.mark.parametrize(
    ("of", "fields"),
    [
        (
            Parcel,
            "name:text count:integer weight:float is_fragile:boolean sent:time day:text size:text "
            "state:text code:text",
        ),
        (Renamed, "orderId:text"),
        (Short, "city:text country:text"),
        (Plain, "city:text"),
        (Model, "street:text no:integer since:time"),
        (dict[str, int], ""),
    ],
)
def test_scalar_fields_are_indexed(of: Any, fields: str) -> None:
    assert (
        " ".join(f"{name}:{kind}" for name, kind in indexable_fields(codec_of(of, "table")).items())
        == fields
    )


async def test_invalid_ids_and_values_are_rejected_before_the_call() -> None:
    table = Table[Any]("cities", Plain, lambda *call: pytest.fail("it was called"), cast(Any, None))

    with pytest.raises(TypeError, match="table 'cities', record 'a': expected Plain, got dict"):
        await table.put("a", {"city": 1})
    with pytest.raises(LimitError, match="the limit of 1048576"):
        await table.put("a", {"city": "x" * (1 << 20)})
    for id in ("", "x" * 256, "a\0"):
        with pytest.raises(ValueError, match="1 to 255 characters"):
            await table.read(id)
    with pytest.raises(ValueError, match="ttl must be positive"):
        await table.put("a", {"city": "x"}, ttl=0.0)
    with pytest.raises(ValueError, match="is reserved for internal use"):
        await table.put("a", {"city": "x"}, publish={"microos.started": 1})
    with pytest.raises(ValueError, match="letters, digits and underscores"):
        Table[Any]('cities"; DROP', Plain, lambda *call: None, cast(Any, None))
