"""Buckets of the key-value store."""

import re
from functools import partial
from math import inf, nan
from typing import Any, cast
from unittest.mock import ANY

import pytest
from pydantic import BaseModel

from microos import ConflictError, LimitError, NoQuorumError, RejectedError
from microos.kv import Item
from tests.support.app import App

KV_BUCKET_LENGTH = 128
"""The longest bucket name, in bytes."""

KV_KEY_MAX = 1024
"""The longest key, in bytes."""

either_kind = pytest.mark.parametrize("durable", [False, True], ids=["in memory", "durable"])


class Cart(BaseModel):
    books: list[str] = []


async def test_a_reused_handle_has_the_options_that_it_was_opened_with(app: App) -> None:
    kv = (await app.open()).kv
    assert kv.bucket("n", int, ttl=1) is kv.bucket("n", int, ttl=1)

    await kv.bucket("n", int).put("k", 1)

    assert await kv.bucket("n", float).read("k") == Item(1.0, ANY, None)
    with pytest.raises(TypeError):
        kv.bucket("n", int, near_cache=cast(bool, 0))


@pytest.mark.slow
@either_kind
async def test_every_node_reads_a_value_until_it_is_deleted(app: App, durable: bool) -> None:
    writer, reader = await app.open(), await app.open()
    carts, cart = reader.kv.bucket("carts", Cart, durable=durable), Cart(books=["Dune"])

    version = await writer.kv.bucket("carts", Cart, durable=durable).put("ann", cart)
    await writer.kv.bucket("wishes", Cart, durable=durable).put("ann", Cart())

    assert await carts.get("ann") == await carts.get(b"ann") == cart
    assert await carts.read("ann") == Item(cart, version, None)
    assert await carts.exists("ann")
    assert await carts.get("bob") is None
    assert not await carts.exists("bob")
    assert await reader.kv.buckets() == ["carts", "wishes"]
    await writer.kv.bucket("carts", Cart, durable=durable).delete("ann")
    assert await carts.get("ann") is None
    assert await reader.kv.bucket("wishes", Cart, durable=durable).get("ann") == Cart()
    assert repr(reader.kv.bucket("carts", consistency="one")) == "<Bucket carts one>"


@either_kind
async def test_many_keys_are_written_read_and_scanned(app: App, durable: bool) -> None:
    carts = (await app.open()).kv.bucket("carts", Cart, durable=durable)
    values = {f"user:{number:03}": Cart(books=[str(number)]) for number in range(300)}

    assert (await carts.put_many({**values, "other": Cart()})).keys() == {*values, "other"}

    assert await carts.get_many([*values, "missing"]) == values
    assert await carts.get_many(cast(Any, iter(values))) == values
    assert [item async for item in carts.scan("user:", timeout=60.0)] == list(values.items())
    assert [key async for key, _ in carts.scan("user:", after="user:298")] == ["user:299"]


@either_kind
async def test_many_keys_are_listed_and_deleted(app: App, durable: bool) -> None:
    node = await app.open()
    pages = node.kv.bucket("pages", int, durable=durable)
    neighbor = node.kv.bucket("pages2", int, durable=durable)
    keys = [f"blog/{number:04}" for number in range(40)]
    await pages.put_many(dict.fromkeys([*keys, "home"], 1))
    await neighbor.put(keys[0], 2)

    assert await pages.list_keys("blog/") == keys
    deleted = await pages.delete_many([*keys, "missing"])

    assert deleted.keys() == {*keys, "missing"}
    assert await pages.list_keys(b"") == [b"home"]
    assert await neighbor.get(keys[0]) == 2
    with pytest.raises(TypeError, match="use delete"):
        await pages.delete_many("home")


@pytest.mark.slow
@either_kind
async def test_conditional_writes_apply_only_to_the_given_version(app: App, durable: bool) -> None:
    counts = (await app.open()).kv.bucket("counts", int, durable=durable)
    first = await counts.put("k", 1)
    second = await counts.put("k", 2, if_version=first)

    with pytest.raises(ConflictError) as exists:
        await counts.put("k", 3, if_absent=True)
    with pytest.raises(ConflictError) as stale:
        await counts.delete("k", if_version=first)
    await counts.delete("k", if_version=second)

    assert (exists.value.reason, exists.value.facts["version"]) == ("exists", second)
    assert (stale.value.reason, stale.value.facts["version"]) == ("version", second)
    assert await counts.get("k") is None


@pytest.mark.slow
@either_kind
async def test_concurrent_updates_and_increments_are_not_lost(app: App, durable: bool) -> None:
    nodes = [await app.open(), await app.open()]

    async def add(number: int) -> int:
        kv = nodes[number % 2].kv
        await kv.bucket("carts", Cart, durable=durable).update(
            "ann", lambda cart: Cart(books=[*cart.books, f"{number:02}"]), initial=Cart()
        )
        return await kv.bucket("counts", int, durable=durable).incr("ann")

    counts = await app.gather(*(partial(add, number) for number in range(20)))

    assert sorted(counts) == list(range(1, 21))
    cart = await nodes[0].kv.bucket("carts", Cart, durable=durable).get("ann")
    assert cart is not None
    assert sorted(cart.books) == [f"{number:02}" for number in range(20)]


@pytest.mark.slow
@either_kind
async def test_a_key_watch_follows_writes_and_expiry(app: App, durable: bool) -> None:
    carts = (await app.open()).kv.bucket("carts", Cart, durable=durable)
    states = carts.watch("ann")

    assert await anext(states) is None
    version = await carts.put("ann", Cart(books=["Dune"]))
    assert await anext(states) == Item(Cart(books=["Dune"]), version, None)
    assert await carts.expire("ann", 0.01)
    while await anext(states) is not None:
        pass
    assert not await carts.exists("ann")


@pytest.mark.slow
async def test_watches_and_scans_end_with_their_block(app: App) -> None:
    carts = (await app.open()).kv.bucket("carts", int)
    await carts.put("ann", 1)
    async with carts.watch("ann") as states, carts.scan() as items:
        assert await anext(states) == await carts.read("ann")
        assert await anext(items) == ("ann", 1)
    assert [state async for state in states] == []


@either_kind
async def test_a_stopped_node_rejects_operations(app: App, durable: bool) -> None:
    async with app.running() as node:
        counts = node.kv.bucket("counts", int, durable=durable)
        await counts.put("book", 1)
        assert await node.config.set("limits", 5) == 1

    with pytest.raises(NoQuorumError, match="the node has stopped") as store:
        await counts.put("book", 2)
    with pytest.raises(NoQuorumError, match="the node has stopped") as config:
        await node.config.set("limits", 6)
    assert store.value.reason == config.value.reason == "stopped"
    assert node.config.get("limits") == 5


async def test_invalid_names_and_keys_are_rejected(app: App) -> None:
    kv = (await app.open()).kv
    things = kv.bucket("things", int)
    operations: list[Any] = [things.get, things.read, things.exists, things.delete]
    operations += [lambda key: things.put(key, 1), lambda key: things.update(key, int, initial=0)]

    for name in ("", "a\0b", "x" * (KV_BUCKET_LENGTH + 1), "ü" * 65):
        with pytest.raises(ValueError, match="bucket name"):
            kv.bucket(name)
    for operation in operations:
        for key in ("", b"", "x" * (KV_KEY_MAX + 1), "ü" * 513):
            with pytest.raises(LimitError, match="key must be 1 to 1024 bytes long, got"):
                await operation(key)
        for other in (5, None, ("a", 1)):
            message = f"key must be str or bytes, got {type(other).__name__} {other!r}; convert"
            with pytest.raises(TypeError, match=re.escape(message)):
                await operation(other)
        with pytest.raises(ValueError, match="cannot be encoded as UTF-8; pass bytes instead"):
            await operation("\ud800")


async def test_invalid_options_are_rejected(app: App) -> None:
    kv = (await app.open()).kv
    things, wrong = kv.bucket("things", int), cast(Any, "9")

    with pytest.raises(TypeError, match="ttl must be a number of seconds, got str '9'"):
        await things.put("k", 1, ttl=wrong)
    with pytest.raises(TypeError, match="ttl must be a number of seconds"):
        kv.bucket("things", ttl=wrong)
    with pytest.raises(TypeError, match="timeout must be a number of seconds, got str '9'"):
        await things.get("k", timeout=wrong)
    with pytest.raises(TypeError, match="timeout must be a number of seconds, got str '9'"):
        await kv.force_remove("n3", timeout=wrong)
    with pytest.raises(TypeError, match="version must be an int, got str '9'"):
        await things.put("k", 1, if_version=wrong)
    with pytest.raises(
        TypeError, match="expected a list of keys, got '9'; use get\\(\\) for a single key"
    ):
        await things.get_many(wrong)
    with pytest.raises(TypeError, match="bucket name must be a str, got int 5"):
        kv.bucket(cast(Any, 5))
    with pytest.raises(ValueError, match="one of one, quorum, got '9'"):
        kv.bucket("things", consistency=wrong)
    with pytest.raises(ValueError, match="one of one, quorum"):
        await things.get("k", consistency=wrong)
    for ttl in (0.0, -1.0, nan):
        with pytest.raises(ValueError, match="ttl must be positive"):
            await things.put("k", 1, ttl=ttl)
        with pytest.raises(ValueError, match="ttl must be positive"):
            kv.bucket("things", ttl=ttl)
    for timeout in (0.0, -1.0, nan, inf):
        with pytest.raises(ValueError, match="timeout must be positive"):
            await things.get("k", timeout=timeout)
    for version in (-1, 1 << 127, 1 << 200):
        with pytest.raises(ValueError, match="is not a valid version"):
            await things.put("k", 1, if_version=version)
        with pytest.raises(ValueError, match="is not a valid version"):
            await things.put("k", 1, version=version)
        with pytest.raises(ValueError, match="is not a valid version"):
            await things.delete("k", if_version=version)
    with pytest.raises(ValueError, match="is not a valid version"):
        await things.put("k", 1, version=0)


@pytest.mark.guarantee("durable-buckets", "Names")
async def test_a_name_is_either_durable_or_in_memory(app: App) -> None:
    first, second = (await app.open()).kv, (await app.open()).kv
    await first.bucket("stock", int, durable=True).put("book", 10)
    await first.bucket("carts", int).put("ann", 1)
    await app.eventually(lambda: second.is_durable("stock"))

    for name, durable, message in (
        ("stock", False, "bucket 'stock' is durable; open it with durable=True"),
        ("carts", True, "bucket 'carts' already contains in-memory keys"),
    ):
        other = second.bucket(name, int, durable=durable)
        for use in (other.get, other.incr, other.delete):
            with pytest.raises(RejectedError, match=message):
                await use("k")
    assert await second.buckets() == ["carts", "stock"]
    assert await second.existing_bucket("stock").get("book") == 10
    with pytest.raises(ValueError, match="cannot be combined with evict=True"):
        first.bucket("stock", durable=True, evict=True)

    await first.bucket("carts", int).delete("ann")
    assert await second.bucket("carts", int, durable=True).incr("ann") == 1
