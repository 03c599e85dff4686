"""Applications may use what is new in Python 3.15."""

import sys
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

import pydantic_core
import pytest
from pydantic import BaseModel, PlainSerializer, SecretStr

import microos
from tests.support.app import App
from tests.support.current_node import forget_open_nodes

if sys.version_info < (3, 15):
    pytest.skip("needs Python 3.15", allow_module_level=True)

from builtins import frozendict, sentinel

MISSING = sentinel("MISSING")
OTHER = sentinel("OTHER")


@dataclass
class User:
    name: str


@dataclass
class StoredUser(User):
    password: str


class Vault(BaseModel, strict=True):
    limits: frozendict[int, int]
    keys: Annotated[frozendict[str, SecretStr], PlainSerializer(lambda keys: keys)]


async def test_a_frozendict_is_accepted_wherever_a_dict_is(app: App) -> None:
    shop = microos.Service("shop", labels=frozendict(tier="gold"))

    @shop.rpc
    async def double(prices: frozendict[str, int] = frozendict(a=1)) -> frozendict[str, int]:
        assert type(prices) is frozendict
        return frozendict({name: 2 * price for name, price in prices.items()})

    @shop.task
    async def total(prices: dict[str, int]) -> int:
        return sum(prices.values())

    node = await app.open(shop)
    value = frozendict(a=frozendict(b=(1, 2)), c=[frozendict()])
    vault = Vault(limits=frozendict({1: 2}), keys=frozendict(a=SecretStr("s")))
    await node.kv.bucket("any").put("k", value)
    await node.kv.bucket("vaults", Vault).put("k", vault)
    await node.config.set("fees", frozendict(card=frozendict(rate=2)))
    await node.events.topic("sold").publish(value, metadata=frozendict(origin="web"))
    task = await node.tasks.enqueue(total, frozendict(a=1, b=2))

    result = await node.call(double)
    assert (type(result), result) == (frozendict, {"a": 2})
    assert await node.call(microos.remote("shop.double", returns=Any), frozendict(b=2)) == {"b": 4}
    assert await node.kv.bucket("any").get("k") == value
    assert await node.kv.bucket("vaults", Vault).get("k") == vault
    assert (await node.config.read_latest("fees.card.rate")).value == 2
    assert await task.result() == 3


async def test_only_the_declared_fields_of_the_records_in_a_frozendict_are_sent(app: App) -> None:
    node = await app.open()
    user = StoredUser("ann", "secret")

    await node.kv.bucket("a", dict[str, User] | int).put("k", frozendict(ann=user))
    await node.kv.bucket("b", frozendict[str, User] | int).put("k", {"ann": user})

    assert await node.kv.bucket("a").get("k") == {"ann": {"name": "ann"}}
    assert await node.kv.bucket("b").get("k") == {"ann": {"name": "ann"}}


@dataclass(frozen=True)
class Tag:
    name: str


async def test_a_set_of_frozendicts_is_read_like_a_set_of_other_records(app: App) -> None:
    node = await app.open()

    for record, kind in [(Tag("a"), Tag), (frozendict(name="a"), frozendict[str, str])]:
        await node.kv.bucket("tags").put("k", {record})

        assert await node.kv.bucket("tags").get("k") == [{"name": "a"}]
        assert await node.kv.bucket("tags", set[kind]).get("k") == {record}


async def test_frozendicts_and_sentinels_make_cache_keys(app: App) -> None:
    forget_open_nodes()
    await app.open()
    calls = []

    @microos.cached(ttl=60)
    async def describe(value: Any = MISSING) -> str:
        calls.append(value)
        return repr(value)

    values = [frozendict(a=1), frozendict(a=True), {"a": 1}, MISSING, OTHER, "MISSING"]
    for value in values * 2:
        assert await describe(value) == repr(value)

    assert await describe() == "MISSING"
    assert calls == values
    with pytest.raises(TypeError, match="sentinel MISSING"):
        await describe(sentinel("MISSING"))


async def test_a_sentinel_marks_an_omitted_argument_but_is_never_sent(app: App) -> None:
    shop = microos.Service("shop")

    @shop.rpc
    async def rename(name: str | MISSING | None = MISSING) -> str:
        return repr(name)

    node = await app.open(shop)

    assert await node.call(rename) == "MISSING"
    assert await node.call(rename, name=MISSING) == "MISSING"
    assert await node.call(rename, None) == "None"
    with pytest.raises(TypeError, match="sentinel"):
        await node.call(rename, OTHER)
    with pytest.raises(TypeError, match="sentinel"):
        node.kv.bucket("names", str | MISSING)


class Patch(BaseModel):
    name: str | pydantic_core.MISSING | None = pydantic_core.MISSING


async def test_a_field_of_a_model_stays_missing(app: App) -> None:
    bucket = (await app.open()).kv.bucket("patches", list[Patch])
    patches = [Patch(), Patch(name=None), Patch(name="ann")] * 3

    await bucket.put("k", patches)

    assert await bucket.get("k") == patches


LAZY = """
import dataclasses, microos
lazy from lazy_models import Item, Tree

service = microos.Service("shop")

@dataclasses.dataclass
class Order:
    first: Item
    rest: "list[Item]"

class SoldOut(microos.errors.RejectedError):
    items: "list[Item]"

    def __init__(self, items):
        super().__init__("sold out")
        self.items = items

@service.rpc(raises=[SoldOut])
def buy(order: Order, gift: "Item | None", tree: "Tree") -> Item:
    raise SoldOut([order.first, *order.rest, gift])
"""

MODELS = """
import dataclasses

Tree = int | list["Tree"]

@dataclasses.dataclass
class Item:
    name: str
"""


async def test_annotations_may_use_lazily_imported_names(
    app: App, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, source in (("lazy_shop", LAZY), ("lazy_models", MODELS)):
        (tmp_path / f"{name}.py").write_text(source)
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    shop = import_module("lazy_shop")
    item = import_module("lazy_models").Item("book")
    node = await app.open(shop.service)

    with pytest.raises(shop.SoldOut) as raised:
        await node.call(shop.buy, shop.Order(item, [item]), item, [1, [2]])

    assert raised.value.items == [item] * 3
