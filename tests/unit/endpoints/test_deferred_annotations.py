"""Annotations may name types that aren't defined yet, or that exist only for type checkers.

An application's annotations are deferred, or they are strings if it imports from `__future__`.
"""

import inspect
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from types import ModuleType
from typing import get_type_hints
from unittest.mock import create_autospec

import pytest

import microos
from microos._base.python.exports import INTEGRATIONS, LIBRARIES
from tests.support.public_api import MODULES

HEADER = """
import microos
import microos.testing

shop = microos.Service("shop")
"""

DECLARATIONS = {
    "cached": "@microos.cached(ttl=1.0)\ndef load(session: Unknown) -> int: ...",
    "health check": "@shop.check\ndef check() -> Unknown: ...",
    "lifespan": "@shop.lifespan\ndef connect() -> Unknown: yield",
    "leader task": "@shop.leader_task\ndef lead(lease: Unknown) -> None: ...",
    "rate key": (
        "def user_of(user: Unknown) -> str: ...\n"
        "@shop.rpc(rate=1.0, rate_key=user_of)\n"
        "def buy(user: str) -> None: ..."
    ),
    "simulated test": "@microos.testing.cluster(1)\nasync def test(cluster: Unknown) -> None: ...",
}

DEFINED_LATER = """
from dataclasses import dataclass

@microos.cached(ttl=60.0)
async def load(number: int) -> list[Order] | None:
    return [Order(number)]

@dataclass
class Order:
    number: int

@shop.rpc
async def is_loaded() -> bool:
    return await load(7) == [Order(7)]

@microos.testing.cluster(1, shop)
async def load_twice(cluster):
    assert await cluster[0].call(is_loaded)
    assert await cluster[0].call(is_loaded)
"""


APPLICATION = """
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import date
from typing import Annotated, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

DAY = date(2030, 1, 2)

@dataclass
class Box[T]:
    item: T
    next: Box[T] | None = None

class Struct(msgspec.Struct):
    day: date

class Model(pydantic.BaseModel):
    day: date

class Pair(NamedTuple):
    day: date

class Fields(TypedDict):
    day: date

class Closed(microos.errors.ConflictError):
    until: date

    def __init__(self, until: date, shop: Unknown = None) -> None:
        super().__init__("closed")
        self.until = until

VALUE = Box(DAY, Box(DAY)), Struct(DAY), Model(day=DAY), Pair(DAY), Fields(day=DAY)
Value = tuple[Box[date], Struct, Model, Pair, Fields]

@shop.rpc
async def echo(value: Value) -> Value:
    return value

@shop.rpc
async def repeat(value: Value) -> AsyncIterator[Value]:
    yield value

@shop.rpc(raises=[Closed])
async def enter(people: Annotated[int, msgspec.Meta(gt=0)]) -> None:
    raise Closed(DAY)

async def today(clock: Unknown = None) -> Struct:
    return Struct(DAY)

@shop.task
async def plan(value: Value) -> tuple[Value, Struct]:
    return value, await microos.current_task().step("today", today)

@microos.testing.cluster(1, shop)
async def use(cluster):
    node = cluster[0]
    assert await node.call(echo, VALUE) == VALUE
    async with node.call(repeat, VALUE) as values:
        assert [each async for each in values] == [VALUE]
    with pytest.raises(Closed) as raised:
        await node.call(enter, 1)
    assert raised.value.until == DAY
    with pytest.raises(microos.errors.RejectedError):
        await node.call(microos.remote("shop.enter", returns=None), people=0)
    task = await node.tasks.enqueue(plan, VALUE)
    assert await task.result() == (VALUE, Struct(DAY))
"""

Load = Callable[[str], ModuleType]


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "strings"])
def load(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Load:
    def run(source: str) -> ModuleType:
        module = ModuleType("deferred")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(request.param + HEADER + source, vars(module))
        return module

    return run


@pytest.mark.parametrize("kind", DECLARATIONS)
def test_unused_annotations_are_not_evaluated(kind: str, load: Load) -> None:
    load(DECLARATIONS[kind])


def test_a_cached_function_can_return_a_later_class(load: Load) -> None:
    load(DEFINED_LATER).load_twice()


def test_a_handler_with_an_unknown_type_is_rejected(load: Load) -> None:
    with pytest.raises(TypeError, match=r"shop\.buy: the type hints cannot be resolved"):
        load("@shop.rpc\ndef buy(order: Unknown) -> None: ...")


def test_values_arrive_as_their_declared_types(load: Load) -> None:
    load(APPLICATION).use()


def public_members(kind: type) -> Iterator[object]:
    """Yield a class's constructor, methods and property getters, including inherited ones."""
    for base in kind.__mro__:
        for name, member in vars(base).items():
            is_public = name.endswith("__") or not name.startswith("_")
            if is_public and base.__module__.startswith("microos."):
                yield getattr(member, "fget", None) or getattr(member, "__func__", member)


@pytest.mark.parametrize("name", [*MODULES, *INTEGRATIONS, *LIBRARIES])
def test_tools_can_read_the_annotations_of_the_public_api(name: str) -> None:
    module = import_module(name)
    for exported in (getattr(module, each) for each in module.__all__):
        members = public_members(exported) if isinstance(exported, type) else ()
        for each in (exported, *members):
            if isinstance(each, type) or inspect.isfunction(each):
                get_type_hints(each)  # A name under `TYPE_CHECKING` raises `NameError`.


def test_a_mock_of_a_node_checks_its_arguments() -> None:
    node = create_autospec(microos.Node, instance=True)

    with pytest.raises(TypeError, match="unexpected keyword"):
        node.wait_ready(patience=1.0)
