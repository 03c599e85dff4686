"""A provider with every kind of type and declaration that a contract has to carry."""

import datetime as dt
import enum
import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    NotRequired,
    TypedDict,
)
from uuid import UUID, uuid4

import msgspec
import pydantic
from pydantic import BaseModel, Field

import microos

NOON = dt.datetime(2027, 1, 1, 12, tzinfo=dt.UTC)
MOST = Decimal("99999999999999.99")
TODAY = NOON.date()


class Color(enum.Enum):
    RED = "red"
    DARK_BLUE = "dark blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: float = 0.0


@dataclass
class Line:
    """One line of an order."""

    item: Annotated[str, msgspec.Meta(min_length=1, pattern="^(?!x)")]
    price: Decimal = Decimal("1.50")
    due: dt.datetime | None = None
    color: Color = Color.RED
    id: UUID = field(default_factory=uuid4)
    tags: list[str] = field(default_factory=list)


class Patch(TypedDict):
    name: str
    age: NotRequired[int]
    force: NotRequired[Literal[True]]


class Cash(msgspec.Struct, tag=True, rename="camel", forbid_unknown_fields=True):
    amount_cents: int
    note: str | msgspec.UnsetType | None = msgspec.UNSET


class Card(msgspec.Struct, tag=True):
    number: bytes


class Row(msgspec.Struct, array_like=True):
    id: int
    name: str = ""


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    lives: pydantic.PositiveInt = 9


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Owner(BaseModel):
    """Someone with "pets"."""

    id: str = Field(default_factory=lambda: uuid4().hex, description="Chosen by the provider.")
    full_name: str = Field(validation_alias="full-name", serialization_alias="fullName")
    pets: list[Annotated[Cat | Dog, Field(discriminator="kind")]] = []
    favorite: Cat = Cat(lives=3)
    friend: "Owner | None" = None
    password: pydantic.SecretStr = pydantic.SecretStr("hunter2")
    balance: Decimal = Field(Decimal(0), ge=0, decimal_places=2)
    roles: frozenset[str] = frozenset({"a", "b", "c", "d"})
    since: pydantic.AwareDatetime = NOON
    until: dt.date | str = TODAY
    ceiling: float | None = float("inf")

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def initial(self) -> str:
        return self.full_name[0]


class Awkward(msgspec.Struct):
    """Its fields are named like types, keywords and attributes of pydantic's models."""

    date: dt.date
    list: tuple[int, ...]
    Level: Color
    copy: int
    model_config: int
    _id: int
    class_: int = msgspec.field(name="class")
    later: dt.date | None = None


class Page[T](BaseModel, extra="allow"):
    items: list[T]


class Tree(msgspec.Struct):
    children: "list[Tree]"
    cat: Cat | None = None


class Empty(BaseModel):
    pass


type Nested = int | list[Nested]


class Other:
    @dataclass
    class Line:
        length: int

    @dataclass
    class Field:
        crop: str


VALUES: dict[str, tuple[Any, Any]] = {
    "nothing": (None, None),
    "anything": (Any, {1: (Decimal(1), b"\xff")}),
    "blob": (bytes, b"\xff\x00"),
    "naive": (dt.datetime, NOON.replace(tzinfo=None)),
    "aware": (dt.datetime, NOON),
    "times": (tuple[dt.date, dt.time, dt.timedelta], (TODAY, NOON.time(), dt.timedelta(1.5))),
    "money": (Decimal, Decimal("0.10000000000000000001")),
    "keys": (dict[int, dict[UUID, dict[Color, bool]]], {1: {UUID(int=1): {Color.RED: True}}}),
    "cells": (dict[tuple[int, int], str], {(1, 2): "a"}),
    "bare": (dict, {1: "a"}),
    "unique": (set[tuple[int, str]], {(1, "a")}),
    "mixed": (list[int | str | None], [1, "1", None]),
    "choice": (Literal["a b", 1], "a b"),
    "positive": (list[Annotated[int, msgspec.Meta(gt=0)] | None], [1]),
    "level": (Level, Level.HIGH),
    "rights": (Rights, Rights.READ | Rights.WRITE),
    "point": (Point, Point(1, 2.5)),
    "lines": (tuple[list[Line], Other.Line], ([Line("a", due=NOON)] * 7, Other.Line(1))),
    "meadow": (Other.Field, Other.Field("rye")),
    "patches": (list[Patch], [{"name": "a"}, {"name": "b", "age": 1}] * 4),
    "means": (list[Cash | Card], [Cash(1), Cash(2, None), Card(b"\xff")]),
    "row": (Row, Row(1)),
    "owner": (Owner, Owner.model_validate({"full-name": "Ann", "pets": [Cat(), Dog()]})),
    "awkward": (Awkward, Awkward(TODAY, (1,), Color.RED, 1, 2, 3, 4)),
    "page": (Page[Cat], Page[Cat].model_validate({"items": [Cat()], "next": 2})),
    "tree": (Tree, Tree([Tree([], Cat())])),
    "paths": (dict[tuple[int, ...], int], {(1, 2): 3}),
    "word": (Annotated[str, Field(pattern=re.compile("^a$", re.IGNORECASE))], "A"),
    "most": (Annotated[Decimal, Field(le=MOST)], MOST),
    "stamp": (
        Annotated[dt.datetime, pydantic.PlainSerializer(lambda t: t.timestamp(), float)],
        NOON,
    ),
    "empty": (Empty, Empty()),
    "nested": (Nested, [1, [2]]),
    "json": (pydantic.JsonValue, {"a": [1, None]}),
    "places": (
        tuple[pydantic.HttpUrl, IPv4Address, Path],
        (pydantic.HttpUrl("http://a.test/"), IPv4Address("10.0.0.1"), Path("a/b")),
    ),
    "secrets": (
        tuple[pydantic.SecretStr, pydantic.SecretBytes],
        (pydantic.SecretStr("a"), pydantic.SecretBytes(b"\xff")),
    ),
}
"""The type and the value for which there are endpoints `get_NAME()` and `is_NAME(value)`."""

service = microos.Service("zoo")
service.publishes("zoo.line-added", Line)


def declare_pair(name: str, hint: Any, expected: Any) -> None:
    async def get() -> Any:
        return expected

    async def compare(value: Any) -> bool:
        return bool(value == expected)

    get.__name__ = f"get_{name}"
    get.__annotations__ = {"return": hint}
    compare.__name__ = f"is_{name}"
    compare.__annotations__ = {"value": hint, "return": bool}
    service.rpc(get)
    service.rpc(compare)


for name, (hint, expected) in VALUES.items():
    declare_pair(name, hint, expected)


class ZooError(microos.ConflictError):
    """Any of our errors."""


class Closed(ZooError, name="ZooClosed"):
    reason = "closed"
    http_status = 423
    gate: int = 1

    def __init__(self, until: dt.date, line: Line) -> None:
        super().__init__(f"closed until {until}")
        self.until = until
        self.line = line


@service.rpc(idempotent=True, timeout=7, raises=[Closed])
async def add(line: Line, count: pydantic.PositiveInt = 2, *, day: dt.date = TODAY) -> Line:
    """Add a line.

    It may say \"\"\" or \\.
    """
    if day != TODAY:
        raise Closed(day, line)
    line.price *= count
    await microos.current_node().events.topic("zoo.line-added").publish(line)
    return line


@service.rpc
async def register(owner: Owner) -> Owner:
    return owner


@service.rpc
async def scale(factor: int, numbers: AsyncIterator[int], offset: int = 0) -> AsyncIterator[int]:
    async for number in numbers:
        yield factor * number + offset


@service.rpc(rate=100, scope="zoo")
def date(list: int) -> Iterator[dt.date]:
    yield TODAY


@service.rpc(internal=True)
async def hidden() -> None: ...


@service.task(name="feed-all", at_most_once=True)
async def feed(cat: Cat) -> int:
    return cat.lives


@service.task
async def adopt(owner: Owner) -> Owner:
    return owner


@service.on("keeper.*", group="zoo", durable=True)
async def greet(keeper: Patch) -> None: ...
