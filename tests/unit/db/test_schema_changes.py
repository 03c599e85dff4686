"""Searches through handles whose type has fields that some of the records lack."""

import itertools
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import Any

import attrs
import msgspec
import pydantic
import pytest

import microos
from microos._admin.operations import operations
from microos.db import Table
from microos.errors import RejectedError
from tests.support.admin_messages import invoke

pytestmark = pytest.mark.slow


class State(Enum):
    NEW = "new"
    PAID = "paid"


@dataclass
class OldOrder:
    cents: int


@dataclass
class DataclassOrder:
    cents: int
    state: State = State.NEW
    boxes: int | None = field(default_factory=lambda: 1)
    weight: float = math.inf


class StructOrder(msgspec.Struct, rename={"state": "status"}):
    cents: int
    state: State = State.NEW
    boxes: int | None = msgspec.field(default_factory=lambda: 1)
    weight: float = math.inf


@attrs.define
class AttrsOrder:
    cents: int
    state: State = State.NEW
    boxes: int | None = attrs.Factory(lambda: 1)
    weight: float = math.inf


class ModelOrder(pydantic.BaseModel):
    cents: int
    state: State = State.NEW
    boxes: int | None = pydantic.Field(default_factory=lambda: 1)
    weight: float = math.inf


@asynccontextmanager
async def with_older_orders(new_type: Any) -> AsyncIterator[Table[Any]]:
    """Yield a table in which an older release has written the records "a", "b" and "c"."""
    async with microos.open() as node:
        await node.wait_ready()
        await node.db.serve("shop", "sqlite://")
        for id in "abc":
            await node.db.table("orders", OldOrder, database="shop").put(id, OldOrder(5))
        yield node.db.table("orders", new_type, database="shop")


@pytest.mark.guarantee("databases", "Queries")
@pytest.mark.parametrize("order", [DataclassOrder, StructOrder, AttrsOrder, ModelOrder])
async def test_a_search_finds_what_a_read_returns(order: Any) -> None:
    async with with_older_orders(order) as orders:
        await orders.put("d", order(cents=5, state=State.PAID, boxes=None, weight=math.nan))
        await orders.put("e", order(cents=5, boxes=0, weight=2.0))

        for where, expected in (
            ({"state": State.NEW}, "abce"),
            ({"state__prefix": "p"}, "d"),
            ({"boxes__in": [1, 2], "state__lt": "o"}, "abc"),
            ({"boxes": None}, "d"),
            ({"weight__gt": 3.0}, "abc"),
            ({"weight": math.inf}, "abc"),
        ):
            assert "".join(record.id for record in await orders.search(**where)) == expected
            assert await orders.count(**where) == len(expected)
        assert [id async for id, _ in orders.scan(order_by="boxes")] == list("eabc")


@pytest.mark.parametrize("order", [DataclassOrder, StructOrder, AttrsOrder, ModelOrder])
async def test_an_operator_finds_what_the_application_does(order: Any) -> None:
    state = "status" if order is StructOrder else "state"
    async with microos.open() as node:
        await node.wait_ready()
        await node.db.serve("shop", "sqlite://")
        old = node.db.table("orders", OldOrder, database="shop")
        new = node.db.table("orders", order, database="shop")
        await old.put("a", OldOrder(5))
        await new.put("b", order(cents=5, state=State.PAID, weight=2.0))
        await old.put("c", OldOrder(5))

        async def ids(**arguments: Any) -> str:
            found = operations()["db.search"].function(
                node, "shop", "orders", timeout=5.0, **arguments
            )
            return "".join([record.id async for record in found])

        count = partial(invoke, node, "db.count", database="shop", table="orders")
        for where, expected in (({state: "new"}, "ac"), ({"weight__gt": 1}, "abc")):
            assert await ids(where=where) == expected
            assert (await count(where=where))["count"] == len(expected)
        assert await ids(order_by=state) == "acb"

        # Only the application can call a default factory.
        with pytest.raises(RejectedError, match="'a' lack the field"):
            await count(where={"boxes": 1})

        # A program's untyped handle reads no defaults, and so it searches without them.
        assert await node.db.table("orders", database="shop").count(weight=None) == 2


async def test_paging_ends_although_a_default_keeps_growing() -> None:
    @dataclass
    class Order:
        serial: int = field(default_factory=itertools.count().__next__)

    async with with_older_orders(Order) as orders:
        first = await orders.search(order_by="serial", limit=2)
        second = await orders.search(order_by="serial", limit=2, after=first.next)

    assert ([record.id for record in (*first, *second)], second.next) == (["a", "b", "c"], "")


async def test_a_default_that_depends_on_the_record_needs_a_rewrite() -> None:
    class Order(pydantic.BaseModel):
        cents: int
        total: int = pydantic.Field(default_factory=lambda data: data["cents"] * 2)

    async with with_older_orders(Order) as orders:
        with pytest.raises(RejectedError, match="'a' lack the field"):
            await orders.count(total=10)
        async for id, order in orders.scan():
            await orders.put(id, order)
        assert await orders.count(total=10) == 3


async def test_a_backend_that_ignores_defaults_rejects_the_search(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr("microos.db._backends.sql.SQLBackend.applies_defaults")
    async with with_older_orders(DataclassOrder) as orders:
        assert await orders.count(state=State.PAID) == 0
        with pytest.raises(RejectedError, match="can't apply its default"):
            await orders.count(state=State.NEW)
