"""Which functions can be endpoints, and how arguments and results are checked."""

import functools
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import permutations
from typing import Annotated, Any, Literal

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base.encoding.codec import encode
from microos._endpoints.endpoint import Endpoint, TypedContract
from microos.errors import RejectedError
from tests.unit.service.contract import Order, Receipt


@dataclass
class Tree:
    name: str
    children: list[Tree] = field(default_factory=list)


@dataclass(frozen=True)
class Express(Order):
    hours: int = 1


def endpoint(handler: Callable[..., Any]) -> Endpoint:
    return Endpoint("shop", handler)


async def place(order: Order, count: int = 1, note: str | None = None) -> Receipt:
    raise AssertionError


async def grow(tree: Tree) -> Tree:
    raise AssertionError


async def limited(count: Annotated[int, msgspec.Meta(ge=1)]) -> list[Receipt]:
    raise AssertionError


async def nothing() -> None:
    raise AssertionError


PLACE, GROW, LIMITED, NOTHING = (endpoint(f) for f in (place, grow, limited, nothing))
ORDER = Order("o1", "visa", 3)
MAP = {"id": "o1", "card": "visa", "total_cents": 3}


# Functions that can't be endpoints.


async def untyped(order, count: int) -> None: ...  # type: ignore[no-untyped-def]
async def untyped_result(count: int): ...  # type: ignore[no-untyped-def]
async def many(*orders: Order) -> None: ...
async def named(**orders: Order) -> None: ...
async def either(what: Order | Receipt) -> None: ...
async def textlike(what: str | Decimal) -> None: ...
async def alien(lock: threading.Thread) -> None: ...
async def gives_alien() -> list[threading.Thread]:
    raise AssertionError


async def sentinel(count: int = object()) -> None: ...  # type: ignore[assignment]
async def unknown(order: Missing) -> None: ...  # type: ignore[name-defined] # noqa: F821
async def takes_two_streams(a: AsyncIterator[Order], b: AsyncIterator[int]) -> None: ...


async def takes_any_stream(orders: AsyncIterator) -> None: ...  # type: ignore[type-arg]


async def gives_stream() -> AsyncIterator[Order]:
    raise AssertionError


async def gives_list() -> list[int]:  # type: ignore[misc]
    yield 1


class Shop:
    async def sell(self, order: Order) -> None: ...


def plain_with_async_stream(orders: AsyncIterator[Order]) -> None: ...


async def async_with_plain_stream(orders: Iterator[Order]) -> None: ...


@pytest.mark.parametrize(
    ("handler", "reason"),
    [
        (untyped, "`order` is missing a type annotation"),
        (untyped_result, "`return` is missing a type annotation"),
        (many, r"parameter `\*orders: .*` is variadic"),
        (named, r"parameter `\*\*orders: .*` is variadic"),
        (either, "may not contain more than one dataclass"),
        (textlike, "may not contain more than one str-like type"),
        (alien, "Thread objects cannot be encoded"),
        (gives_alien, "Thread objects cannot be encoded"),
        (sentinel, "the default value of `count` is not JSON serializable"),
        (unknown, "cannot be resolved: name 'Missing' is not defined; define the types at module"),
        (takes_two_streams, "cannot have more than one stream parameter"),
        (takes_any_stream, "`orders` does not specify an item type"),
        (gives_stream, "annotated as returning .*AsyncIterator.*, but is not a generator"),
        (
            gives_list,
            "is a generator, but its return annotation is list.int.; declare `-> AsyncIterator",
        ),
        (Shop().sell, "a method cannot be a handler; wrap it in a plain function"),
        (plain_with_async_stream, "but the handler is a `def` function; use Iterator.T."),
        (async_with_plain_stream, "but the handler is an `async def` function; use AsyncIterator"),
        (functools.partial(place, ORDER), "a handler must be a function"),
        (Order, "a handler must be a function"),
    ],
)
def test_an_invalid_handler_is_rejected_when_declared(
    handler: Callable[..., Any], reason: str
) -> None:
    with pytest.raises(TypeError, match=reason):
        endpoint(handler)


def test_an_overlong_name_is_rejected() -> None:
    with pytest.raises(ValueError, match="at most 128 characters"):
        Endpoint("s" * 124, place)


# At the caller.


def ship(order: int, /, count: int, note: str = "", *, to: str, gift: bool = False) -> list[Any]:
    return [order, count, note, to, gift]


SHIP = endpoint(ship)


@given(
    st.integers(0, 4),
    st.dictionaries(st.sampled_from(["order", "count", "note", "to", "gift", "gfit"]), st.none()),
)
def test_arguments_are_bound_as_python_binds_them(count: int, names: dict[str, None]) -> None:
    values = {"order": 7, "count": 8, "note": "b", "to": "Oslo", "gift": True, "gfit": True}
    arguments: Any = (1, 2, "a", 4)[:count]
    keywords: Any = {name: values[name] for name in sorted(names)}
    untyped = TypedContract("shop.ship", Any, idempotent=False, timeout=None)

    try:
        expected: object = ship(*arguments, **keywords)
    except TypeError as error:
        expected = error

    if isinstance(expected, TypeError):
        with pytest.raises(TypeError) as at_caller:
            SHIP.encode_call(arguments, keywords)
        assert str(at_caller.value) == f"shop.{expected}"
        if "order" not in keywords:  # The callee accepts positional-only arguments by name.
            with pytest.raises(RejectedError) as at_callee:
                SHIP.arguments(untyped.encode_call(arguments, keywords))
            assert str(at_callee.value) == f"shop.{expected}"
    else:
        for contract in (SHIP, untyped):
            body = contract.encode_call(arguments, keywords)
            assert SHIP.invoke(*SHIP.arguments(body)) == expected


def v1(a: str, b: str = "", *, x: str = "", y: str = "") -> dict[str, str]:
    return locals()


def appended(a: str, b: str = "", c: str = "", *, y: str = "", x: str = "") -> dict[str, str]:
    return locals()


def inserted(a: str, c: str = "", b: str = "", *, y: str = "") -> dict[str, str]:
    return locals()


def starred(a: str, c: str = "", *, x: str = "", b: str = "") -> dict[str, str]:
    return locals()


def swapped(b: str, a: str = "") -> dict[str, str]:
    return locals()


@pytest.mark.parametrize(
    ("theirs", "ours"), list(permutations([v1, appended, inserted, starred, swapped], 2))
)
def test_another_version_never_binds_a_value_to_the_wrong_parameter(
    theirs: Callable[..., Any], ours: Callable[..., Any]
) -> None:
    caller, callee = endpoint(theirs), endpoint(ours)
    names = [each.name for each in caller.parameters]
    known = {each.name for each in callee.parameters}

    # Each value is the name of the parameter that it is meant for.
    for count in range(1, len(names) - len(caller.keyword_only) + 1):
        for keywords in ({}, *({name: name} for name in names[count:])):
            given = {*names[:count], *keywords}
            body = caller.encode_call((*names[:count],), keywords)
            if given <= known and callee.parameters[0].name in given:
                received = callee.invoke(*callee.arguments(body))
                assert received == {name: name * (name in given) for name in known}
            else:
                with pytest.raises(RejectedError):
                    callee.arguments(body)


def test_a_renamed_parameter_is_still_bound_by_position() -> None:
    def renamed(first: str, second: str) -> None: ...

    assert endpoint(v1).arguments(endpoint(renamed).encode(("a", "b"))) == ("a", "b", "", "")


# Arguments.


@pytest.mark.parametrize("given", [(ORDER,), (ORDER, 2), (ORDER, 2, "gift"), (ORDER, 2, None)])
def test_arguments_left_at_their_defaults_are_omitted(
    given: tuple[Any, ...],
) -> None:
    assert PLACE.arguments(PLACE.encode(given)) == given


@pytest.mark.parametrize("count", [1, 15, 16])
def test_arguments_are_encoded_as_an_array(count: int) -> None:
    contract = TypedContract("shop.add", int, idempotent=False, timeout=None)

    assert contract.encode(tuple(range(count))) == encode(list(range(count)))


def test_no_arguments_are_an_empty_array() -> None:
    assert NOTHING.arguments(NOTHING.encode(())) == ()


FIRST, MALFORMED = "argument 'order' is not a valid Order", "malformed arguments"


@pytest.mark.parametrize(
    ("value", "declared", "path", "problem"),
    [
        (({**MAP, "id": 3},), FIRST, "$[0].id", "Expected `str`, got `int`"),
        (({"id": "o", "card": "v"},), FIRST, "$[0]", "Object missing required field `total_cents`"),
        ((ORDER, "2"), "argument 'count' is not a valid int", "$[1]", "Expected `int`, got `str`"),
        ({"k": {"order": {**MAP, "id": 3}}}, FIRST, "$.order.id", "Expected `str`, got `int`"),
        ({"order": ORDER}, MALFORMED, "$", "Object contains unknown field `order`"),
        (None, MALFORMED, "$", "Expected `object | array`, got `None`"),
    ],
)
def test_a_wrong_argument_is_a_bad_request_that_names_the_argument_and_its_type(
    value: object, declared: str, path: str, problem: str
) -> None:
    with pytest.raises(RejectedError) as caught:
        PLACE.arguments(encode(value))

    place = "" if path == "$" else f" - at `{path}`"
    assert str(caught.value) == f"shop.place: {declared}: {problem}{place}"
    assert caught.value.reason == "bad_request"
    assert caught.value.facts == {"endpoint": "shop.place", "path": path, "problem": problem}


def test_an_argument_that_looks_like_a_path_does_not_confuse_the_error() -> None:
    async def paint(color: Literal["red"]) -> None: ...

    with pytest.raises(RejectedError, match=r"argument 'color' is not a valid ") as caught:
        endpoint(paint).arguments(encode((" - at `$[9]`",)))

    assert caught.value.facts["path"] == "$[0]"


def test_a_range_in_the_type_is_checked() -> None:
    with pytest.raises(RejectedError, match="Expected `int` >= 1"):
        LIMITED.arguments(LIMITED.encode((0,)))


def test_a_recursive_argument_is_decoded_and_one_too_deep_is_rejected() -> None:
    small = Tree("a", [Tree("b"), Tree("c", [Tree("d")])])
    deep = b"\x91" + b"\x82\xa4name\xa1x\xa8children\x91" * 100_000 + b"\xc0"

    assert GROW.arguments(GROW.encode((small,))) == (small,)
    with pytest.raises(RejectedError):
        GROW.arguments(deep)


@given(st.binary(max_size=64))
def test_arbitrary_bytes_are_decoded_or_a_bad_request(body: bytes) -> None:
    for declared in (PLACE, GROW, NOTHING):
        with suppress(RejectedError):
            assert isinstance(declared.arguments(body), tuple)


# Results.


@pytest.mark.parametrize(
    ("declared", "value"),
    [(PLACE, Receipt("o1", 3)), (LIMITED, [Receipt("o1", 3)]), (NOTHING, None)],
)
def test_a_result_is_encoded_and_decoded(declared: Endpoint, value: object) -> None:
    assert declared.decode(declared.result(value)) == value


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (PLACE, None),
        (PLACE, "o1"),
        (PLACE, {"order_id": 3}),
        (PLACE, Receipt("o1", "3")),  # type: ignore[arg-type]
        (LIMITED, [3]),
        (LIMITED, [Receipt("o1", "3")]),  # type: ignore[arg-type]
        (NOTHING, 1),
    ],
)
def test_a_result_of_another_type_is_rejected(declared: Endpoint, value: object) -> None:
    with pytest.raises(TypeError, match=r"return value does not match its declared type .+:"):
        declared.result(value)


def test_a_result_that_cannot_be_encoded_is_rejected() -> None:
    with pytest.raises(TypeError, match="out of the 64-bit range"):
        PLACE.result(Receipt("o1", 2**70))


def test_a_result_of_a_subclass_is_reduced_to_the_declared_type() -> None:
    async def cheapest() -> Order:
        raise AssertionError

    body = endpoint(cheapest).result(Express("o1", "visa", 3, hours=2))

    assert msgspec.msgpack.decode(body) == {"id": "o1", "card": "visa", "total_cents": 3}
