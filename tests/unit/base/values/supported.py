"""The supported types in docs/packages/values.md, each with a strategy for its values."""

import dataclasses
import enum
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from typing import (
    Annotated,
    Any,
    Literal,
    NamedTuple,
    NewType,
    TypedDict,
)
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, SecretStr


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


class Score(float):
    pass


UserId = NewType("UserId", int)
type Tree = int | list[Tree] | dict[str, Tree]


@dataclasses.dataclass
class Box[T]:
    content: T


class Point(NamedTuple):
    x: float
    at: datetime


class Row(TypedDict, total=False):
    total: Decimal
    ratio: float


@attrs.define
class Parcel:
    weight: float
    label: bytes


class Cat(msgspec.Struct, tag=True, rename="camel"):
    born_at: datetime


class Dog(msgspec.Struct, tag=True, rename="camel"):
    tricks: frozenset[Color] = frozenset()


class Patch(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    name: str = None  # type: ignore[assignment]
    city: str | None = "Oslo"
    tags: list[str] = []
    ratio: float = 1.0


class Strict(BaseModel):
    model_config = ConfigDict(strict=True)
    id: UUID
    at: datetime
    color: Color
    sizes: tuple[int, ...]
    photo: bytes


class Aliased(BaseModel):
    price: Decimal = Field(alias="cost")
    item_name: str = Field(default="", serialization_alias="itemName")
    city: str = Field(default="", validation_alias=pydantic.AliasPath("address", "city"))


class Login(BaseModel):
    password: SecretStr
    home: PurePosixPath
    host: IPv4Address
    seen: pydantic.AwareDatetime


class Card(BaseModel):
    kind: Literal["card"] = "card"
    patch: Patch | None = None


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class Tag(BaseModel, frozen=True):
    name: str
    weight: int = 1


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    either: Decimal | str
    facts: dict[str, Any] = {}


class Page[T](BaseModel):
    items: list[T]
    next: "Page[T] | None" = None


class Patches(pydantic.RootModel[dict[int, Patch]]):
    pass


class Envelope(msgspec.Struct):
    patch: Patch


@pydantic.dataclasses.dataclass
class Transfer:
    cents: Annotated[int, Field(ge=0)]
    at: time


# "(secret)" stands for a masked secret in config, and databases cannot index a zero character.
strings = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=5)
keys = strings | st.sampled_from(["$microos.set", "$microos.unset", "z", "a"])
integers = st.integers(-(1 << 63), (1 << 63) - 1)
floats = st.floats()
decimals = st.decimals(allow_nan=False, allow_infinity=False)
hourly_offsets = st.integers(-23, 23).map(lambda hours: timezone(timedelta(hours=hours)))
offsets = hourly_offsets | st.integers(-80_000, 80_000).map(lambda s: timezone(timedelta(0, s)))
aware = st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=offsets)
datetimes = aware | st.datetimes()
times = st.times(timezones=st.none() | offsets)
scalars = st.one_of(
    *(st.none(), st.booleans(), integers, floats, strings, st.binary(max_size=5), st.decimals()),
    *(datetimes, st.dates(), times, st.timedeltas(), st.uuids()),
).filter(lambda value: not (isinstance(value, Decimal) and value.is_snan()))
untyped = st.recursive(
    scalars | st.sets(integers) | st.frozensets(strings),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.tuples(inner, inner)
        | st.dictionaries(keys | integers | st.tuples(integers), inner, max_size=3)
    ),
    max_leaves=6,
)
patches = st.fixed_dictionaries(
    {}, optional={"name": strings, "city": st.none() | st.just("Oslo"), "ratio": floats}
).map(Patch.model_validate)
payments = st.just(Cash()) | st.just(Card()) | st.builds(Card, patch=patches)

SUPPORTED: dict[str, tuple[Any, st.SearchStrategy[Any]]] = {
    "int": (int | None, st.none() | integers),
    "float": (float, floats),
    "str": (str, keys),
    "bytes": (bytes, st.binary()),
    "decimal": (Decimal, st.decimals()),
    "datetime": (datetime, datetimes),
    "date": (date, st.dates()),
    "time": (time, times),
    "timedelta": (timedelta, st.timedeltas()),
    "uuid": (UUID, st.uuids()),
    "enum": (Color, st.sampled_from(Color)),
    "flag": (Rights, st.integers(0, 3).map(Rights)),
    "float_subclass": (Score, floats.map(Score)),
    "literal": (Literal["a", 1], st.sampled_from(["a", 1])),
    "new_type": (UserId, integers),
    "dict": (dict[str, int], st.dictionaries(keys, integers)),
    "int_keys": (dict[int, bytes], st.dictionaries(integers, st.binary())),
    "other_keys": (
        dict[tuple[UUID, Color], bool],
        st.dictionaries(st.tuples(st.uuids(), st.sampled_from(Color)), st.booleans()),
    ),
    "tuple": (tuple[float, set[date]], st.tuples(floats, st.sets(st.dates()))),
    "named_tuple": (Point, st.builds(Point, floats, datetimes)),
    "typed_dict": (Row, st.fixed_dictionaries({}, optional={"total": decimals, "ratio": floats})),
    "dataclass": (Box[list[Decimal]], st.builds(Box, st.lists(decimals))),
    "attrs": (Parcel, st.builds(Parcel, floats, st.binary())),
    "structs": (Cat | Dog, st.builds(Cat, datetimes) | st.builds(Dog, st.just(frozenset(Color)))),
    "recursive_alias": (
        Tree,
        st.recursive(integers, lambda inner: st.lists(inner) | st.dictionaries(keys, inner)),
    ),
    "json_value": (
        pydantic.JsonValue,
        st.recursive(st.none() | floats, lambda v: st.lists(v) | st.dictionaries(keys, v)),
    ),
    "any": (Any, untyped),
    "constrained": (Annotated[str, Field(max_length=5)], strings),
    "secret": (SecretStr, strings.map(SecretStr)),
    "unset_fields": (Patch, patches),
    "strict": (
        Strict,
        st.builds(
            Strict,
            at=st.datetimes(timezones=hourly_offsets),
            sizes=st.tuples(integers),
            photo=st.binary(max_size=2),
        ),
    ),
    "aliases": (
        Aliased,
        st.builds(Aliased, cost=decimals, address=st.fixed_dictionaries({"city": strings})),
    ),
    "pydantic_types": (
        Login,
        st.builds(
            Login, password=strings, home=st.just("/a"), host=st.ip_addresses(v=4), seen=aware
        ),
    ),
    "discriminated_union": (Annotated[Card | Cash, Field(discriminator="kind")], payments),
    "smart_union": (list[Card | Cash], st.lists(payments)),
    "extra_fields": (
        Open,
        st.builds(
            Open,
            either=decimals | st.just("1.5"),
            facts=st.dictionaries(keys, untyped, max_size=2),
            more=scalars,
        ),
    ),
    "generic_model": (
        Page[Patch],
        st.builds(Page[Patch], items=st.lists(patches), next=st.just(Page[Patch](items=[]))),
    ),
    "set_of_models": (set[Tag], st.sets(st.builds(Tag, name=strings))),
    "root_model": (Patches, st.dictionaries(integers, patches).map(Patches)),
    "model_in_struct": (Envelope, st.builds(Envelope, patches)),
    "pydantic_dataclass": (Transfer, st.builds(Transfer, st.integers(0, 9), times)),
}


def described(value: Any) -> Any:
    """Return everything that an application can observe about a value, in a comparable form."""
    parts: Any
    if isinstance(value, BaseModel):
        parts = described(dict(value)), sorted(value.model_fields_set)
    elif isinstance(value, msgspec.Struct):
        parts = described(msgspec.structs.asdict(value))
    elif dataclasses.is_dataclass(value):
        parts = described(vars(value))
    elif isinstance(value, dict):
        parts = [(described(key), described(item)) for key, item in value.items()]
    elif isinstance(value, list | tuple):
        parts = [described(item) for item in value]
    elif isinstance(value, set | frozenset):
        parts = sorted(repr(described(item)) for item in value)
    elif isinstance(value, SecretStr):
        parts = value.get_secret_value()
    else:
        parts = value.isoformat() if isinstance(value, datetime | time) else repr(value)
    return type(value), parts
