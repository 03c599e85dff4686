"""What the codec rejects, hides and reduces. `test_round_trips.py` shows what it preserves."""

import dataclasses
import json
import traceback
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NotRequired, TypedDict, Union

import msgpack  # type: ignore[import-untyped]
import msgspec
import pydantic
import pytest
import sqlmodel
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, SecretStr

import microos
from microos._base.values import UNTYPED, InvalidValueError, codec_of
from microos._endpoints.remote import contract_of
from tests.unit.base.values.supported import (
    SUPPORTED,
    Box,
    Card,
    Cash,
    Color,
    Patch,
    Score,
    described,
)

SECRET = "hunter2-secret"


def round_trip(hint: Any, value: Any, reader: Any = None) -> Any:
    return codec_of(reader or hint, "test").decode(codec_of(hint, "test").encode(value))


@pytest.mark.guarantee("values", "Round trips")
@given(
    st.data(), st.sampled_from(list(SUPPORTED)), st.sampled_from(["msgpack", "document", "json"])
)
def test_supported_types_can_be_nested(data: st.DataObject, name: str, format: Any) -> None:
    hint, values = SUPPORTED[name]
    codec = codec_of(dict[str, list[Box[hint]]], "test")  # type: ignore[valid-type]
    value = {"z": [Box(data.draw(values))], "a": []}

    assert described(codec.decode(codec.encode(value, format=format), format)) == described(value)


def test_typed_values_are_ordinary_messagepack() -> None:
    value = Box((Decimal("9.50"), datetime(2026, 1, 2, tzinfo=UTC), Color.RED))

    data = codec_of(Box[tuple[Decimal, datetime, Color]], "test").encode(value)

    assert msgpack.unpackb(data) == {"content": ["9.50", "2026-01-02T00:00:00+00:00", "red"]}


def test_subclasses_of_built_in_types_are_written_as_their_base() -> None:
    ranking = OrderedDict(a=Score(1.5), b=Score(2.0))
    ranking.move_to_end("a")

    assert described(round_trip(dict[str, float], ranking)) == described({"b": 2.0, "a": 1.5})


# Only declared fields.


class User(BaseModel):
    name: str


class StoredUser(User):
    password: str = SECRET


class OpenUser(BaseModel):
    model_config = ConfigDict(extra="allow")
    name: str


class StoredOpenUser(OpenUser):
    password: str = SECRET


@dataclasses.dataclass
class Account:
    name: str


@dataclasses.dataclass
class StoredAccount(Account):
    password: str = SECRET


class Profile(msgspec.Struct):
    name: str


class StoredProfile(Profile):
    password: str = SECRET


class Entry(TypedDict):
    name: str


class Team(BaseModel):
    lead: pydantic.SerializeAsAny[User]


WITH_PASSWORD = {"name": "ann", "password": SECRET}


@pytest.mark.guarantee("values", "Declared fields and validation errors")
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (User, StoredUser(name="ann")),
        (User | Card, StoredUser(name="ann")),
        (OpenUser, StoredOpenUser(name="ann")),
        (Team, Team(lead=StoredUser(name="ann"))),
        (Account, StoredAccount("ann")),
        (Profile | None, StoredProfile("ann")),
        *((hint, WITH_PASSWORD) for hint in (User, Account, Profile, Entry, User | Card)),
        *((hint, SimpleNamespace(**WITH_PASSWORD)) for hint in (User, Account, User | Card)),
    ],
)
def test_only_declared_fields_are_encoded(hint: Any, value: Any) -> None:
    codec, nested = codec_of(dict[str, list[hint]], "test"), {"k": [value]}

    for data in (codec.encode(nested), codec.encode_argument(nested, ""), codec.render(nested, "")):
        assert b"ann" in data
        assert SECRET.encode() not in data


def test_an_invalid_dict_is_rejected_before_its_undeclared_fields_are_sent() -> None:
    @microos.Service("users").rpc
    def greet(user: User) -> None: ...

    with pytest.raises(microos.RejectedError, match=r"`\$\[0\]\.name`"):
        contract_of(greet).encode(({"name": 1, "password": SECRET},))


def test_pydantic_validators_get_the_orm_object_itself() -> None:
    class Author(BaseModel):
        books: Annotated[list[str], pydantic.BeforeValidator(lambda b: getattr(b, "all", b))]

    query = (SimpleNamespace(books=SimpleNamespace(all=["Dune"])) for _ in range(1))

    assert round_trip(list[Author], query)[0].books == ["Dune"]


# Unset fields.


class Contact(BaseModel):
    email: str | None = None
    phone: str | None = None

    @pydantic.model_validator(mode="after")
    def has_exactly_one(self) -> Contact:
        assert len(self.model_fields_set) == 1
        return self


def test_validators_see_which_fields_were_set() -> None:
    assert round_trip(Contact, Contact(email=None)).model_fields_set == {"email"}


@pytest.mark.guarantee("values", "Round trips")
def test_an_unset_field_keeps_its_value_if_the_default_differs() -> None:
    class Newer(BaseModel):
        city: str = "Bergen"
        tags: list[str] = []

    patch = Patch()
    patch.tags.append("changed in place")

    read = round_trip(Patch, patch, Newer)

    assert (read.city, read.tags, read.model_fields_set) == ("Oslo", ["changed in place"], set())


def test_readers_of_other_types_get_unset_fields_as_ordinary_ones() -> None:
    class Required(BaseModel):
        model_config = ConfigDict(extra="forbid")
        email: str | None
        phone: str | None

    fields = {"email": "a@b", "phone": None}
    for reader in (Any, dict[str, str | None], Required):
        assert dict(round_trip(Contact, Contact(email="a@b"), reader)) == fields


def test_a_sender_cannot_bypass_validation_by_calling_a_field_unset() -> None:
    data = msgspec.msgpack.encode({"ratio": "x", "$microos.unset": {"ratio": True}})

    with pytest.raises(InvalidValueError, match=r"\$\.ratio"):
        codec_of(Patch, "test").decode(data)


def test_outside_input_cannot_pass_a_field_off_as_unset() -> None:
    forged = {"name": "ann", "$microos.unset": {"name": False}}
    codec = codec_of(OpenUser, "test")

    assert "name" in round_trip(Any, forged, OpenUser).model_fields_set
    assert (
        "name"
        in codec.decode(json.dumps(forged).encode(), "json", is_foreign=True).model_fields_set
    )
    with pytest.raises(TypeError, match="extra field names must not start"):
        codec.encode(OpenUser.model_validate(forged))


# Serializers and validators.


class Legacy(BaseModel, strict=True):
    at: datetime
    count: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def upgrade(cls, data: Any) -> Any:
        return data


@dataclasses.dataclass
class Cart:
    owner: User
    is_paid: bool = dataclasses.field(init=False, default=False)


class Hero(sqlmodel.SQLModel, table=True):
    id: pydantic.PositiveInt = sqlmodel.Field(primary_key=True)
    born: datetime | None = None


def test_types_that_pydantic_alone_would_read_back_wrongly() -> None:
    now, cart = datetime.now(UTC), Cart(User(name="ann"))
    cart.is_paid = True

    assert round_trip(Legacy, Legacy(at=now, count=1)).at == now
    assert round_trip(Cart, cart).is_paid
    assert round_trip(list[Hero], [Hero(id=1, born=now)])[0].born == now


class Order(BaseModel):
    facts: pydantic.Json[dict[str, int]]
    photo: pydantic.Base64Bytes
    tags: list[str]
    queue: deque[Cash]
    url: pydantic.HttpUrl

    @pydantic.field_validator("tags", mode="before")
    @classmethod
    def split(cls, tags: str) -> list[str]:
        return tags.split(",")

    @pydantic.field_serializer("tags")
    def join(self, tags: list[str]) -> str:
        return ",".join(tags)

    @pydantic.computed_field
    def size(self) -> int:
        return len(self.photo)


def test_serializers_that_match_their_validators_are_used() -> None:
    given = {"facts": '{"a": 1}', "photo": b"/9g=", "tags": "a,b", "queue": [{}]}
    order = Order.model_validate({**given, "url": "https://example.com/a"})

    assert described(round_trip(Order, order)) == described(order)


class Doubled(BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda cents: 2 * cents)]


class Masked(BaseModel):
    card: Annotated[str, pydantic.PlainSerializer(lambda card: "****")]


@dataclasses.dataclass
class Prefixed:
    name: str

    def __post_init__(self) -> None:
        self.name = "x" + self.name


class Lookalike(BaseModel):
    name: str


@pytest.mark.guarantee("values", "Round trips")
@pytest.mark.parametrize(
    ("hint", "value", "path"),
    [
        (Doubled, Doubled(cents=1), "$.cents"),
        (list[Masked], [Masked(card=SECRET)], "$[0].card"),
        (Any, {"a": Masked(card=SECRET)}, "$.card"),
        (Prefixed, Prefixed(SECRET), "$.name"),
        (Any, Prefixed(SECRET), "$.name"),
        (list[User | Lookalike], [Lookalike(name=SECRET)], "$[0]"),
    ],
)
def test_a_value_that_would_change_is_an_error(hint: Any, value: Any, path: str) -> None:
    codec = codec_of(hint, "test")
    for encode in (codec.encode, codec.encode_argument):
        with pytest.raises(
            TypeError, match="does not survive a serialization round trip"
        ) as caught:
            encode(value, "test")
        assert f"`{path}`" in str(caught.value)
        assert SECRET not in str(caught.value)


def test_an_argument_is_validated_exactly_once() -> None:
    codec = codec_of(Annotated[int, pydantic.AfterValidator(lambda cents: 2 * cents)], "test")

    assert codec.decode(codec.encode_argument(1, "test")) == 2


# Invalid values.


class Checked(BaseModel):
    token: str

    @pydantic.field_validator("token")
    @classmethod
    def check(cls, token: str) -> str:
        raise ValueError(f"{[token.strip()]} is not a token")


@dataclasses.dataclass
class Crashing:
    token: str

    def __post_init__(self) -> None:
        raise KeyError(self.token)


@dataclasses.dataclass
class Picky:
    token: str

    def __post_init__(self) -> None:
        raise ValueError(f"bad token {self.token}")


@dataclasses.dataclass
class Limited:
    count: int = Field(gt=0)


@pytest.mark.guarantee("values", "Declared fields and validation errors")
@pytest.mark.parametrize(
    ("hint", "data"),
    [
        (Color, SECRET),
        (Literal["a"], SECRET),
        (dict[str, pydantic.PositiveInt], {SECRET: 0}),
        (dict[int, int], {SECRET: 0}),
        (Annotated[SecretStr, Field(max_length=3)], SECRET),
        (Annotated[str, Field(pattern="^a$")], SECRET),
        (Annotated[Card | Cash, Field(discriminator="kind")], {"kind": SECRET}),
        (Checked, {"token": f" {SECRET}"}),
        (Picky, {"token": SECRET}),
        (Legacy, {"at": "2026-01-02T00:00:00", "count": "5"}),
        (Hero | None, {"id": -1}),
        (Crashing, {"token": SECRET}),
        (Box[Limited], {"content": {"count": 0}}),
        (pydantic.StrictInt, "5"),
        (Decimal, {"$microos.decimal": SECRET}),
    ],
)
def test_invalid_data_is_rejected_without_being_quoted(hint: Any, data: Any) -> None:
    with pytest.raises(InvalidValueError) as caught:
        codec_of(hint, "test").decode(msgspec.msgpack.encode(data))

    assert SECRET not in "".join(traceback.format_exception(caught.value))


# Declarations.


class Arbitrary(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)
    namespace: list[SimpleNamespace]


class WithCallback(BaseModel):
    callback: Callable[[], None] | None = None


class NeedsHidden(BaseModel):
    password: str = Field(exclude=True)


@dataclasses.dataclass
class HiddenByAnnotation:
    password: Annotated[str, Field(exclude=True)] = ""


@dataclasses.dataclass
class HiddenByDefault:
    password: str = Field("", exclude=True)


class HiddenKey(TypedDict):
    password: NotRequired[Annotated[str, Field(exclude=True)]]


class Unfinished(BaseModel):
    later: "Missing"  # type: ignore[name-defined]  # noqa: F821


class Mixed(msgspec.Struct):
    count: pydantic.PositiveInt


@pytest.mark.guarantee("values", "Round trips")
@pytest.mark.parametrize(
    "hint",
    [
        *(Arbitrary, WithCallback, NeedsHidden, Unfinished, Mixed, Account | Prefixed),
        *(list[complex], dict[str, deque[int]], list[Iterator[int]], list["Missing"]),  # type: ignore[name-defined]  # noqa: F821
        *(HiddenByAnnotation, HiddenByDefault, HiddenKey, Box[HiddenByDefault]),
        *(Box[NeedsHidden], tuple[Profile, NeedsHidden], tuple[User, type[int]]),
    ],
    ids=str,
)
def test_a_type_that_cannot_work_is_rejected_when_it_is_declared(hint: Any) -> None:
    with pytest.raises(TypeError, match=r"^bucket 'b': the type .* is not supported"):
        codec_of(hint, "bucket 'b'")


Nested = Union[int, list["Nested"]]  # noqa: UP007


def test_a_handler_can_use_an_implicit_recursive_alias() -> None:
    @microos.Service("trees").rpc
    def flatten(tree: Nested) -> Nested:
        return tree

    endpoint: Any = contract_of(flatten)

    assert endpoint.arguments(endpoint.encode(([1, [[[2]]]],))) == ([1, [[[2]]]],)
    with pytest.raises(microos.RejectedError):
        endpoint.arguments(endpoint.encode(([1, [[["x"]]]],)))


def test_http_clients_get_json_as_pydantic_presents_it() -> None:
    class Session(BaseModel):
        user_name: str = Field(serialization_alias="userName")
        token: SecretStr
        age: int = 0

    session = Session(user_name="ann", token=SecretStr(SECRET))
    expected = {"userName": "ann", "token": "**********", "age": 0}

    assert msgspec.json.decode(codec_of(Session, "test").render(session, "")) == expected
    assert UNTYPED.render((Decimal("1.0"), b"\xff"), "") == b'["1.0","/w=="]'


def test_models_in_a_default_that_has_changed_keep_their_unset_fields() -> None:
    class Old(BaseModel):
        patches: list[Patch] = [Patch()]

    class New(BaseModel):
        patches: list[Patch] = []

    assert described(round_trip(Old, Old(), New).patches) == described(Old().patches)
