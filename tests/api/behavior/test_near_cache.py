"""The near cache of buckets and of `microos.cached`: hits, invalidation and authorization."""

from collections.abc import Awaitable, Callable
from typing import Any, cast

import pydantic
import pytest

import microos
from tests.support.app import App
from tests.support.current_node import forget_open_nodes


class Cart(pydantic.BaseModel):
    items: list[str]


def hits_of(node: microos.Node) -> float:
    [hits] = [each for each in node.metrics.collect() if each.name == "microos_kv_near_cache_hits"]
    return sum(cast(float, sample.value) for sample in hits.samples)


async def hit(app: App, node: microos.Node, read: Callable[[], Awaitable[Any]]) -> Any:
    """Repeat a read until the near cache serves it, and return that result."""

    async def attempt() -> list[Any]:
        before = hits_of(node)
        result = await read()
        return [result] if hits_of(node) > before else []

    return (await app.eventually(attempt))[0]


@pytest.mark.guarantee("near-cache", "Staleness and hits")
async def test_hits_are_copies_and_another_nodes_writes_replace_them(app: App) -> None:
    node, other = await app.open(), await app.open()
    carts, theirs = node.kv.bucket("carts", Cart, near_cache=True), other.kv.bucket("carts", Cart)

    async def is_filled() -> bool:
        return await carts.exists("ann")

    assert await hit(app, node, lambda: carts.get("ann")) is None
    await theirs.put_many({"ann": Cart(items=["book"]), "bob": Cart(items=[])})
    await app.eventually(is_filled)
    (await hit(app, node, lambda: carts.get("ann"))).items.append("pen")

    assert await hit(app, node, lambda: carts.get("ann")) == Cart(items=["book"])
    found = await hit(app, node, lambda: carts.get_many(["bob", "cid", "ann"]))
    assert list(found.items()) == [("bob", Cart(items=[])), ("ann", Cart(items=["book"]))]


@pytest.mark.guarantee("near-cache", "Staleness and hits")
async def test_a_process_reads_its_own_writes_through_any_handle(app: App) -> None:
    node = await app.open()
    plain = node.kv.bucket("counts", int)
    counts = node.kv.bucket("counts", int, near_cache=True)
    writes: list[tuple[Callable[[], Awaitable[Any]], int | None]] = [
        (lambda: plain.put("a", 1, if_absent=True), 1),
        (lambda: plain.incr("a"), 2),
        (lambda: counts.update("a", lambda n: n * 2, initial=0), 4),
        (lambda: counts.put_many({"a": 5}), 5),
        (lambda: plain.delete_many(["a"]), None),
        (lambda: plain.put("a", 6), 6),
        (lambda: plain.delete("a"), None),
    ]

    for write, value in writes:
        await hit(app, node, lambda: counts.get("a"))
        await write()
        assert await counts.get("a") == value


@pytest.mark.guarantee("near-cache", "Staleness and hits")
async def test_hits_are_authorized(app: App) -> None:
    node = await app.open(microos.Service("billing"))
    carts = node.kv.bucket("carts", int, near_cache=True)
    await hit(app, node, lambda: carts.get("ann"))

    await node.auth.policy.allow("kv.*/carts", scope="", source="orders")
    await node.auth.accounts.create("admin", scopes=["microos:admin"])
    await node.auth.policy.set_mode("enforce")
    await app.eventually(lambda: node.auth.policy.mode == "enforce")

    with pytest.raises(microos.UnauthorizedError):
        await carts.get("ann")


async def test_a_cached_function_is_served_locally_until_it_is_invalidated(app: App) -> None:
    loads: list[Any] = []

    @microos.cached(ttl=600.0, near_cache=True)
    async def load(argument: Any) -> list[int]:
        loads.append(argument)
        return [len(loads)]

    forget_open_nodes()
    node = await app.open()

    assert [await load(1), await load(True), await load(1.0)] == [[1], [2], [3]]
    (await hit(app, node, lambda: load(1))).clear()
    assert await hit(app, node, lambda: load(argument=1)) == [1]
    await load.invalidate(1)
    assert await hit(app, node, lambda: load(1)) == [4]
    await load.clear()
    assert await load(1) == [5]


async def test_unsupported_combinations_are_rejected(app: App) -> None:
    kv = (await app.open()).kv

    with pytest.raises(ValueError, match="cannot be combined with durable=True"):
        kv.bucket("stock", near_cache=True, durable=True)
    with pytest.raises(ValueError, match="cannot be combined with consistency='one'"):
        kv.bucket("stock", near_cache=True, consistency="one")
