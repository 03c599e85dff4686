"""What an update by an older release keeps of the fields that a newer one has stored."""

from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass, replace
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AliasChoices, AliasPath, BaseModel, Field, RootModel

from microos._base.values import codec_of
from microos._base.values.skeleton import exceeds
from microos._base.values.writer import Format
from microos.errors import RejectedError
from tests.unit.base.values.supported import SUPPORTED, Box, described

FORMATS: list[Format] = ["msgpack", "json", "document"]


def updated(
    new_type: Any,
    stored: Any,
    old_type: Any,
    change: Callable[[Any], Any],
    format: Format = "msgpack",
) -> Any:
    """Return what the new release reads after an update. With JSON, copy the value like a table."""
    new, old = codec_of(new_type, "new"), codec_of(old_type, "old")
    data = new.encode(stored, format=format)
    value = old.decode(data, format)
    unknown = old.unknown_fields(data, value, format)
    value = change(value)
    data = old.encode(value, format=format)
    if format == "json":
        value = old.decode(data, format)
    if unknown is not None:
        data = old.add_unknown_fields(unknown, value, data, format)
    return new.decode(data, format)


@dataclass(frozen=True)
class Line:
    sku: str
    count: int = 1


@dataclass(frozen=True)
class NewLine(Line):
    gift: str = ""


@attrs.define
class Attrs:
    sku: str
    count: int = 1


@attrs.define
class NewAttrs(Attrs):
    gift: str = ""


class Typed(TypedDict):
    sku: str
    count: int


class NewTyped(Typed):
    gift: str


class Model(BaseModel, populate_by_name=True):
    sku: str = Field(alias="SKU")
    count: int = 1


class NewModel(Model):
    gift: str = Field("", alias="giftFor")
    note: str = "none"


def structs(**options: Any) -> tuple[Any, Any]:
    fields: list[Any] = [("sku", str), ("count", int, 1)]
    return (
        msgspec.defstruct("Line", fields, **options),
        msgspec.defstruct("Line", [*fields, ("gift", str, "")], **options),
    )


KINDS = {
    "dataclass": (Line, NewLine),
    "attrs": (Attrs, NewAttrs),
    "TypedDict": (Typed, NewTyped),
    "model": (Model, NewModel),
    "Struct": structs(),
    "renamed": structs(rename="upper", omit_defaults=True),
    "tagged": structs(tag=True),
    "array": structs(array_like=True),
    "tagged array": structs(array_like=True, tag=True),
}

CONTAINERS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "alone": (lambda cls: cls, lambda item: item),
    "optional": (lambda cls: cls | None, lambda item: item),
    "list": (lambda cls: list[cls], lambda item: [item]),  # type: ignore[valid-type]
    "tuple": (lambda cls: tuple[int, cls], lambda item: (1, item)),  # type: ignore[valid-type]
    "tagged tuple": (lambda cls: tuple[cls, ...] | int, lambda item: (item,)),  # type: ignore[valid-type]
    "dict": (lambda cls: dict[int, list[cls]], lambda item: {1: [item]}),  # type: ignore[valid-type]
    "pairs": (lambda cls: dict[tuple[int, int], cls], lambda item: {(1, 2): item}),  # type: ignore[valid-type]
}


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_of_record_keeps_its_unknown_fields(kind: str) -> None:
    old, new = KINDS[kind]
    for format in FORMATS:
        for name, (hint, wrap) in CONTAINERS.items():
            stored, changed = wrap(new(sku="a", count=1, gift="ann")), wrap(old(sku="a", count=2))

            result = updated(hint(new), stored, hint(old), lambda _, it=changed: it, format)  # type: ignore[misc]

            assert result == wrap(new(sku="a", count=2, gift="ann")), (format, name)


@pytest.mark.parametrize("kind", KINDS)
def test_a_value_without_unknown_fields_passes_the_quick_test(kind: str) -> None:
    old, _ = KINDS[kind]
    for hint, wrap in CONTAINERS.values():
        codec = codec_of(hint(old), "old")
        plain = msgspec.msgpack.decode(codec.encode(wrap(old(sku="a", count=1))))
        assert not exceeds(plain, codec.skeleton)


@pytest.mark.slow
@given(st.data(), st.sampled_from(list(SUPPORTED)), st.sampled_from(FORMATS))
def test_a_field_of_any_type_can_be_known_or_unknown(
    data: st.DataObject, name: str, format: Format
) -> None:
    hint, values = SUPPORTED[name]
    box: Any = Box[hint]  # type: ignore[valid-type]
    new: Any = make_dataclass("New", [("known", box), ("unknown", box)])
    old: Any = make_dataclass("Old", [("known", box)])
    stored = [new(Box(data.draw(values)), Box(data.draw(values))) for _ in range(2)]

    result = updated(list[new], stored, list[old], lambda it: it, format)

    codec = codec_of(list[new], "new")
    assert described(result) == described(codec.decode(codec.encode(stored, "", format), format))


A, B, C = NewLine("a", 1, "ann"), NewLine("b", 1, "bob"), NewLine("c", 1, "cat")
DUPLICATE = NewLine("a", 1, "tom")

LIST_CHANGES: dict[str, tuple[list[NewLine], Callable[[list[Line]], list[Line]], list[NewLine]]] = {
    "append": ([A], lambda it: [*it, Line("z")], [A, NewLine("z")]),
    "prepend": ([A], lambda it: [Line("z"), *it], [NewLine("z"), A]),
    "remove": ([A, B, C], lambda it: it[1:], [B, C]),
    "reverse": ([A, B, C], lambda it: it[::-1], [C, B, A]),
    "edit": ([A, B], lambda it: [it[0], replace(it[1], count=2)], [A, replace(B, count=2)]),
    "edit and remove": ([A, B], lambda it: [replace(it[1], count=2)], [replace(B, count=2)]),
    "duplicates stay": ([A, DUPLICATE], lambda it: [*it, Line("a")], [A, DUPLICATE, NewLine("a")]),
    "duplicate removed": ([A, B, DUPLICATE], lambda it: it[1:], [B, DUPLICATE]),
}


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("name", LIST_CHANGES)
def test_unknown_fields_stay_with_their_item(name: str, format: Format) -> None:
    stored, change, expected = LIST_CHANGES[name]
    assert updated(list[NewLine], stored, list[Line], change, format) == expected


def test_a_list_can_be_trimmed_at_one_end_and_extended_at_the_other():
    appended = updated(list[NewLine], [A, B], list[Line], lambda it: [*it[1:], Line("z")])
    prepended = updated(list[NewLine], [A, B], list[Line], lambda it: [Line("z"), *it[:1]])
    assert (appended, prepended) == ([B, NewLine("z")], [NewLine("z"), A])


def test_only_identity_tells_which_of_two_equal_items_remains() -> None:
    assert updated(list[NewLine], [A, DUPLICATE], list[Line], lambda it: it[1:]) == [DUPLICATE]
    with pytest.raises(RejectedError):
        updated(list[NewLine], [A, DUPLICATE], list[Line], lambda it: it[1:], "json")


@dataclass(frozen=True)
class Parcel:
    line: Line


STORED = {"sku": "a", "count": 1, "gift": "ann"}
OTHER = {"sku": "b", "count": 1}

UNCLEAR_CHANGES: dict[str, tuple[Any, Any, Callable[[Any], Any]]] = {
    "renamed copy": (list[Line], [STORED, OTHER], lambda it: [replace(it[0], sku="z"), it[1]]),
    "reordered copy": (list[Line], [STORED, OTHER], lambda it: [it[1], Line("a", 5)]),
    "renamed copy in a reordered list": (
        list[Line],
        [STORED, OTHER, {"sku": "c", "count": 1}],
        lambda it: [it[2], it[1], replace(it[0], sku="z")],
    ),
    "shifted copies": (list[Line], [STORED, OTHER], lambda _: [Line("b"), Line("c")]),
    "two candidates": (list[Line], [STORED], lambda _: [Line("a", 2), Line("a", 3)]),
    "in a set": (set[Line], [STORED], lambda _: {Line("z")}),
    "in an item": (list[Parcel], [{"line": STORED}], lambda _: [Parcel(Line("z"))]),
    "in a pair": (list[tuple[int, Line]], [[1, STORED]], lambda _: [(1, Line("z"))]),
    "other key": (dict[str, Line], {"x": STORED}, lambda _: {"y": Line("a", 2)}),
    "other list": (
        dict[str, list[Line]],
        {"cart": [STORED], "saved": []},
        lambda _: {"cart": [], "saved": [Line("a")]},
    ),
    "merged by a set": (set[Line], [STORED, STORED | {"gift": "tom"}], lambda it: it),
}


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("name", UNCLEAR_CHANGES)
def test_an_update_that_may_lose_unknown_fields_is_rejected(name: str, format: Format) -> None:
    hint, stored, change = UNCLEAR_CHANGES[name]
    with pytest.raises(RejectedError, match="nothing was updated"):
        updated(Any, stored, hint, change, format)


@pytest.mark.parametrize("format", FORMATS)
def test_an_item_without_unknown_fields_can_be_replaced(format: Format) -> None:
    result = updated(Any, [STORED, OTHER], list[Line], lambda it: [it[0], Line("z")], format)
    assert result == [STORED, {"sku": "z", "count": 1}]


@pytest.mark.parametrize("format", FORMATS)
def test_the_members_of_a_set_keep_their_fields(format: Format) -> None:
    stored = {NewLine(str(i), 1, f"for {i}") for i in range(20)}
    result = updated(set[NewLine], stored, set[Line], lambda it: it - {Line("3")}, format)
    assert result == stored - {NewLine("3", 1, "for 3")}


def test_a_copy_is_recognized_although_its_set_is_in_another_order() -> None:
    @dataclass
    class Shelf:
        sizes: set[int]

    stored = [{"sizes": [0, 8], "color": "red"}]  # These collide, so the first one in comes first.
    sizes = [8, 0]
    (shelf,) = updated(Any, stored, list[Shelf], lambda _: [Shelf(set(sizes))])
    assert shelf == {"sizes": [8, 0], "color": "red"}


@pytest.mark.parametrize("format", FORMATS)
def test_a_removed_key_stays_removed_and_a_new_one_inherits_nothing(format: Format) -> None:
    def change(lines: dict[str, Line]) -> dict[str, Line]:
        return {"z": Line("z"), "c": Line("c", 2), "b": lines["b"]}

    stored = {"a": A, "b": B, "c": C}
    result = updated(dict[str, NewLine], stored, dict[str, Line], change, format)
    assert list(result.items()) == [("z", NewLine("z")), ("c", replace(C, count=2)), ("b", B)]


def test_an_object_takes_its_fields_wherever_it_moves() -> None:
    def change(lines: dict[str, Attrs]) -> dict[str, Attrs]:
        lines["x"].sku = "renamed"
        return {"x": Attrs("z"), "y": lines["x"], "z": lines["y"]}

    stored = {"x": NewAttrs("a", 1, "ann"), "y": NewAttrs("b", 1, "bob")}
    assert updated(dict[str, NewAttrs], stored, dict[str, Attrs], change) == {
        "x": NewAttrs("z"),
        "y": NewAttrs("renamed", 1, "ann"),
        "z": NewAttrs("b", 1, "bob"),
    }


@dataclass
class User:
    id: int
    name: str


@dataclass
class NewUser(User):
    joined: str = ""


@pytest.mark.parametrize("format", FORMATS)
def test_an_id_decides_which_record_is_which(format: Format) -> None:
    ann, bob = NewUser(1, "ann", "May"), NewUser(2, "bob", "June")
    changed = [User(2, "rob"), User(3, "ann")]
    result = updated(list[NewUser], [ann, bob], list[User], lambda _: changed, format)
    assert result == [NewUser(2, "rob", "June"), NewUser(3, "ann")]

    owner = {"owner": User(2, "ann")}
    result = updated(dict[str, NewUser], {"owner": ann}, dict[str, User], lambda _: owner, format)
    assert result == {"owner": NewUser(2, "ann")}


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    age: int = 0


class NewCat(Cat):
    tricks: int = 0


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    tricks: int = 0


class Bird(BaseModel):
    kind: Literal["bird"] = "bird"


class NewBird(Bird):
    tricks: int = 0


@pytest.mark.parametrize("format", FORMATS)
def test_fields_stay_with_their_member_of_a_union(format: Format) -> None:
    new, old, stored = NewCat | Dog | NewBird, Cat | Dog | Bird, NewCat(tricks=3)
    assert updated(new, stored, old, lambda _: Cat(age=1), format) == NewCat(age=1, tricks=3)
    assert updated(new, stored, old, lambda _: Bird(), format) == NewBird()
    assert not exceeds({"kind": "dog", "tricks": 1}, codec_of(old, "old").skeleton)


def test_an_unknown_field_that_was_unset_stays_unset() -> None:
    result = updated(NewModel, NewModel(SKU="a", giftFor="ann"), Model, lambda it: it)
    assert result.model_fields_set == {"sku", "gift"}


def test_a_known_field_that_the_update_removes_stays_removed() -> None:
    class Optional(TypedDict, total=False):
        sku: str
        count: int

    class Open(BaseModel, extra="allow"):
        sku: str

    stored = {"sku": "a", "count": 1, "gift": "ann"}
    assert updated(Any, stored, Optional, lambda _: {"sku": "a"}) == {"sku": "a", "gift": "ann"}
    assert updated(Any, stored, Open, lambda _: Open(sku="a")) == {"sku": "a"}


def test_a_key_that_the_type_reads_under_another_name_is_not_kept() -> None:
    class Renamed(BaseModel):
        title: str
        count: int = Field(validation_alias=AliasChoices("count", "amount"))

        @pydantic.model_validator(mode="before")
        @classmethod
        def migrate(cls, data: Any) -> Any:
            return data | {"title": data["name"]} if "name" in data else data

    stored = {"name": "old", "amount": 1, "gift": "ann"}
    result = updated(Any, stored, Renamed, lambda _: Renamed(title="new", count=2))
    assert result == {"title": "new", "count": 2, "gift": "ann"}


@pytest.mark.parametrize("format", FORMATS)
def test_a_cleared_field_does_not_survive_under_its_former_name(format: Format) -> None:
    class Migrated(BaseModel):
        token: str | None

        @pydantic.model_validator(mode="before")
        @classmethod
        def migrate(cls, data: Any) -> Any:
            return {"token": data.get("password")} | data

    class Flattened(BaseModel):
        token: str | None = Field(validation_alias=AliasChoices(AliasPath("auth", 0), "token"))

    for cls, stored in (Migrated, {"password": "secret"}), (Flattened, {"auth": ["secret"]}):
        cleared = cls(token=None)
        result = updated(Any, stored | {"gift": "ann"}, cls, lambda _, it=cleared: it, format)  # type: ignore[misc]
        assert result == {"token": None, "gift": "ann"}


def test_a_random_default_does_not_make_unknown_fields_look_known() -> None:
    class Traced(BaseModel):
        trace: UUID = Field(default_factory=uuid4, alias="traceId")

    assert updated(Any, {"gift": "ann"}, Traced, lambda it: it)["gift"] == "ann"


def test_a_serializer_that_sorts_a_set_does_not_mix_up_its_items() -> None:
    class Cart(BaseModel):
        lines: set[Line]

        @pydantic.field_serializer("lines")
        def by_sku(self, lines: set[Line]) -> list[Line]:
            return sorted(lines, key=lambda line: line.sku)

    def add_line(cart: Cart) -> Cart:
        cart.lines.add(Line("a"))
        return cart

    lines = [{"sku": sku, "count": 1, "gift": sku} for sku in "bcdefghijklmnopqrstuvwxyz"]
    result = updated(Any, {"lines": lines}, Cart, add_line)
    assert result == {"lines": [{"sku": "a", "count": 1}, *lines]}


def test_a_validator_that_sorts_a_list_does_not_mix_up_its_items() -> None:
    by_sku = pydantic.AfterValidator(lambda lines: sorted(lines, key=lambda line: line.sku))
    old = Annotated[list[Line], by_sku]
    result = updated(list[NewLine], [C, B], old, lambda it: [*it, Line("a")])
    assert result == [NewLine("a"), B, C]


def test_records_are_found_in_named_tuples_root_models_and_recursive_types() -> None:
    class Pair(NamedTuple):
        line: Line
        total: int

    @dataclass
    class Tree:
        children: "list[Tree]" = field(default_factory=list)

    line = {"sku": "a", "count": 1, "gift": "ann"}
    assert updated(Any, [line, 1], Pair, lambda it: it._replace(total=2)) == [line, 2]
    assert updated(Any, [line], RootModel[list[Line]], lambda it: it) == [line]
    Tree.__annotations__["children"] = list[Tree]
    tree = {"children": [{"children": [], "depth": 1}], "depth": 0}
    assert updated(Any, tree, Tree, lambda it: it) == tree
