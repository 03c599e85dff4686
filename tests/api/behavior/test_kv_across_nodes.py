"""Every operation of the store works on a node that has joined another."""

import pytest
from pydantic import BaseModel

import microos
from tests.support.app import App


class Cart(BaseModel):
    items: list[str]


@pytest.mark.slow
async def test_every_operation_works_on_a_second_node(app: App) -> None:
    app.seeds = []
    member = await app.open(client=False)
    app.seeds = [member.address]
    node = await app.open()
    carts, hits = node.kv.bucket("carts", Cart, ttl=3600.0), node.kv.bucket("hits", int)

    async def count() -> None:
        for _ in range(10):
            await hits.incr("home")
            await hits.update("home", lambda n: n + 1, initial=0)

    await app.gather(count, count, count)
    assert await hits.get("home") == 60

    version = await carts.put("ann", Cart(items=["book"]))
    await carts.put("ann", Cart(items=["pen"]), if_version=version)
    with pytest.raises(microos.ConflictError):
        await carts.delete("ann", if_version=version)
    item = await carts.read("ann")
    assert item is not None
    assert (item.value.items, 0.0 < (item.expires or 0.0) <= 3600.0) == (["pen"], True)

    # These exceed both a page of names and the size of one response.
    blobs = node.kv.bucket("blobs", bytes)
    values = {f"{n:04}": bytes(1_000_000 if n < 18 else 1) for n in range(300)}
    await blobs.put_many(values)
    assert await blobs.get_many([*values, "absent"]) == values
    assert [key async for key, _ in blobs.scan("02")] == [*values][200:]
    await node.kv.bucket("stock", int, durable=True).incr("book")
    assert await node.kv.buckets() == ["blobs", "carts", "hits", "stock"]

    near = node.kv.bucket("hits", int, near_cache=True)
    async with hits.watch("home") as states:
        await anext(states)
        assert await near.get("home") == 60
        await member.kv.bucket("hits", int).delete("home")
        assert await anext(states) is None

    async def is_invalidated() -> bool:
        return await near.get("home") is None

    await app.eventually(is_invalidated)
