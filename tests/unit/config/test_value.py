"""Typed config values: everything that `set` accepts round-trips."""

from datetime import UTC, datetime
from enum import Enum
from typing import Any, cast

import msgspec
import pytest
import trio

from microos.config._config import ConfigItem
from microos.errors import RejectedError
from tests.unit.config.one_node import OneNode


class Limits(msgspec.Struct):
    per_minute: int = 600


class Color(Enum):
    RED = "red"


@pytest.mark.parametrize(
    ("of", "value"),
    [
        (Limits, Limits(3)),
        (int | None, None),
        (Limits | None, None),
        (dict[int, str], {404: "gone"}),
        (datetime, datetime(2026, 1, 2, tzinfo=UTC)),
        (set[Color], {Color.RED}),
        (bytes, b"\x00"),
    ],
)
async def test_a_value_round_trips(nursery: trio.Nursery, of: Any, value: object) -> None:
    node = OneNode(nursery)
    handle = node.config.value("orders.limits", of)

    await handle.set(value)

    assert handle.current == value


@pytest.mark.parametrize(
    ("of", "value", "found"),
    [
        (Limits, None, "expected Limits, got None"),
        (Limits, Limits("3"), "invalid Limits: Expected `int`, got `str`"),  # type: ignore[arg-type]
        (int | None, "3", r"expected int \| None, got str"),
        (Any, object(), "cannot encode the value: object objects"),
        (Any, "\ud800", "cannot encode the value: a string contains a lone surrogate"),
    ],
)
async def test_a_value_of_the_wrong_type_is_rejected(
    nursery: trio.Nursery, of: Any, value: object, found: str
) -> None:
    node = OneNode(nursery)
    handle = node.config.value("orders.limits", of)

    with pytest.raises(TypeError, match=f"config 'orders.limits': {found}"):
        await handle.set(value)
    with pytest.raises(TypeError, match=f"config 'orders.limits': {found}"):
        await handle.update(lambda _: value)

    assert node.config.read("orders.limits") == ConfigItem(None, 0, 0)


async def test_the_defaults_of_the_type_are_read_if_no_value_is_set(
    nursery: trio.Nursery,
) -> None:
    config = OneNode(nursery).config

    assert config.value("orders", Limits).current == Limits()
    assert config.value("orders", cast(Any, Limits | None)).current is None
    with pytest.raises(
        RejectedError, match="config 'orders' is not set, and int cannot be constructed"
    ):
        assert config.value("orders", int).current


async def test_a_stored_value_of_another_type_is_reported(nursery: trio.Nursery) -> None:
    config = OneNode(nursery).config
    await config.set("orders", "many")

    with pytest.raises(RejectedError, match="config 'orders' is not a valid int: Expected `int`"):
        assert config.value("orders", int).current


async def test_a_mistyped_value_is_reported_once_and_the_last_valid_one_stays_in_use(
    nursery: trio.Nursery,
) -> None:
    node, diagnostics = OneNode(nursery), []
    node.runtime.observe = lambda source, diagnostic: diagnostics.append(
        (diagnostic.fields["path"], diagnostic.fields["reason"])
    )
    path, field = "orders.limits", "orders.limits.per_minute"

    assert node.config.value(path, Limits).current == Limits(600)
    for value, found in (
        (True, 600),
        (3, 3),
        ("many", 3),
        ("more", 3),
        ([], 3),
        ("4", 4),
        ("many", 4),
        (None, 4),
    ):
        await node.config.set(field, value)
        for _ in range(2):
            assert node.config.value(path, Limits).current == Limits(found)
    await node.config.delete(path)
    assert node.config.value(path, Limits).current == Limits()

    kinds = ["bool", "str", "array", "str", "null"]
    assert diagnostics == [(path, f"Expected `int`, got `{kind}` - at `{field}`") for kind in kinds]
