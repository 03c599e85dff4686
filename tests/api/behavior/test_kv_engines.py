"""Buckets on an external engine behave the same for every front end and role."""

import pytest
from pydantic import BaseModel

import microos
from tests.support.app import App
from tests.support.current_node import forget_open_nodes
from tests.support.servers.caches import private


class Cart(BaseModel):
    items: list[str]


@pytest.fixture(params=["redis_url", "postgresql"])
def url(request: pytest.FixtureRequest) -> str:
    return private(request.getfixturevalue(request.param))


@pytest.mark.srv
@pytest.mark.gate
async def test_application_code_runs_on_an_engine(app: App, url: str) -> None:
    kv = {"backend": url, "backends": {"local-*": "cluster"}}
    app.seeds = []
    member = await app.open(kv=kv, client=False)
    app.seeds = [member.address]
    forget_open_nodes()
    node = await app.open(kv=kv)
    carts = node.kv.bucket("carts", Cart, ttl=3600.0, durable=True)
    hits = node.kv.bucket("hits", int)

    async def count(node: microos.Node) -> None:
        for _ in range(10):
            await node.kv.bucket("hits", int).incr("home")
            await node.kv.bucket("hits", int).update("home", lambda n: n + 1, initial=0)

    await app.gather(lambda: count(node), lambda: count(node), lambda: count(member))
    assert await hits.get("home") == 60

    version = await carts.put("ann", Cart(items=["book"]))
    newer = await carts.put("ann", Cart(items=["pen"]), if_version=version)
    with pytest.raises(microos.ConflictError) as conflict:
        await carts.delete("ann", if_version=version)
    assert conflict.value.facts["version"] == newer
    item = await member.kv.bucket("carts", Cart).read("ann")
    assert item is not None
    assert (item.value.items, 0.0 < (item.expires or 0.0) <= 3600.0) == (["pen"], True)

    # These exceed the size of one request to a member, and of one response.
    blobs = node.kv.bucket("blobs", bytes)
    values = {f"{n:04}": bytes(1_000_000 if n < 18 else 1) for n in range(300)}
    await blobs.put_many(values)
    assert await blobs.get_many([*values, "absent"]) == values
    assert [key async for key, _ in blobs.scan("02")] == [*values][200:]
    await node.kv.bucket("local-1", int).put("a", 1)
    assert await node.kv.buckets() == ["blobs", "carts", "hits", "local-1"]

    async with hits.watch("home") as states:
        await anext(states)
        await member.kv.bucket("hits", int).delete("home")
        assert await anext(states) is None

    loads: list[str] = []

    @microos.cached(ttl=60.0, near_cache=True)
    async def load(city: str) -> int:
        loads.append(city)
        await app.sleep(0.02)
        return len(loads)

    assert await app.gather(*[lambda: load("Oslo")] * 3) == [1, 1, 1]
    await load.invalidate("Oslo")
    assert [await load("Oslo"), await load("Oslo")] == [2, 2]
    await load.clear()
    assert await load("Oslo") == 3
