"""Annotations may name types that aren't defined yet, or that exist only for type checkers.

An application's annotations are deferred, or they are strings if it imports from `__future__`.
"""

import sys
from collections.abc import Callable
from types import ModuleType

import pytest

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
