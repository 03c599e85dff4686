# pyright: strict, reportUnnecessaryTypeIgnoreComment=true
"""Calls as a type checker sees them. `make lint` checks this file with mypy and with pyright.

Both fail if an `assert_type` is wrong, or if an ignored error does not occur.
"""

from collections.abc import AsyncIterator, Iterator
from typing import assert_type

import microos
from microos import blocking
from microos._endpoints.stream import Stream

shop = microos.Service("shop")


@shop.rpc
async def left(item: str, count: int) -> int:
    return len(item) - count


@shop.rpc(idempotent=True)
async def export(month: str) -> AsyncIterator[bytes]:
    yield month.encode()


@shop.rpc
async def load(name: str, parts: AsyncIterator[bytes]) -> int:
    return len(name) + len([part async for part in parts])


@shop.rpc
async def convert(parts: AsyncIterator[bytes]) -> AsyncIterator[str]:
    async for part in parts:
        yield part.decode()


@shop.on("order.*", group="shop", durable=False)
async def placed(order: int, topic: str) -> None: ...


@shop.rpc
def price(item: str, count: int) -> int | None:
    return None if not item else count


@shop.rpc
def prices(items: Iterator[str]) -> Iterator[int]:
    yield from map(len, items)


@shop.rpc(rate=1, rate_key="key")
async def search(key: int, limit: int = 10, skip: int = 0, *, exact: bool = False) -> list[str]:
    return [str(key)] * exact * (limit - skip)


@shop.task
async def archive(id: int, *, force: bool = False) -> int:
    return id + force


@microos.remote("shop.find", idempotent=True)
async def find(item: str) -> int | None: ...


async def parts() -> AsyncIterator[bytes]:
    yield b""


async def right(node: microos.Node) -> None:
    assert_type(await node.call(left, "book", 1, timeout=1.0, node="a"), int)
    assert_type(node.call(export, "2026-12"), Stream[bytes])
    async for line in node.call(export, "2026-12"):
        assert_type(line, bytes)
    async with node.call(convert, parts()) as strings:
        assert_type(await anext(strings), str)
    assert_type(await node.call(load, "a", parts()), int)
    assert_type(await node.call(microos.remote("shop.left", returns=int), "a", 1), int)
    assert_type(node.call(microos.remote("shop.export", yields=bytes), "a"), Stream[bytes])
    assert_type(await node.call(price, "a", 1), int | None)
    assert_type(await node.call(find, "a"), int | None)
    assert_type(await find("a"), int | None)
    assert_type(await node.publish("order.placed", 5), int)
    async with node.subscribe("order.*", type=int) as messages:
        async for message in messages:
            assert_type(message.value, int)
    async with node.events.topic("order.*", int).subscribe() as events:
        assert_type((await anext(events)).value, int)


async def right_with_keywords(node: microos.Node) -> None:
    assert_type(await node.call(left, count=1, item="book"), int)
    assert_type(await node.call(search, key=1, skip=5, exact=True), list[str])
    assert_type(await node.call(search, 1, timeout=1.0), list[str])
    assert_type(await node.call(price, "a", count=1), int | None)
    assert_type(await node.call(microos.remote("shop.left", returns=int), item="a"), int)
    assert_type(await microos.remote("shop.left", returns=int)(item="a"), int)
    assert_type(node.call(export, month="2026-12"), Stream[bytes])
    later = node.tasks.with_options(id="a", delay=1.0)
    assert_type(await (await later.enqueue(archive, id=1, force=True)).result(), int)
    assert_type(await (await node.tasks.enqueue(archive, 1, delay=1.0)).result(), int)
    caller = node.with_options(timeout=1.0, key="a")
    assert_type(await caller.call(search, key=1, exact=True), list[str])
    assert_type(await caller.call(price, "a", count=1), int | None)
    assert_type(caller.call(convert, parts=parts()), Stream[str])


async def wrong_with_keywords(node: microos.Node) -> None:
    await node.call(search, 1, exact="yes")  # type: ignore[arg-type]
    await node.call(search, 1, exakt=True)  # type: ignore[call-arg]
    await node.call(search, key="a")  # type: ignore[arg-type, call-arg]
    await node.call(search, 1, 2, 3, True)  # type: ignore[arg-type, call-arg]
    await node.tasks.with_options().enqueue(archive, id="a")  # type: ignore[call-overload]
    await node.with_options(timeout="1").call(search, 1)  # type: ignore[arg-type]
    await node.with_options().call(search, 1, timeout=1.0)  # type: ignore[call-arg]


async def wrong(node: microos.Node) -> None:
    await node.call(left, "book")  # type: ignore[arg-type]
    await node.call(left, "book", "1")  # type: ignore[arg-type, call-arg]
    await node.call(load, "a", [b""])  # type: ignore[arg-type, call-arg]
    await node.call(export, "a")  # type: ignore[misc]
    await node.call(find, 1)  # type: ignore[arg-type]
    await node.call(price, "a", "b")  # type: ignore[arg-type, call-arg]
    await node.events.topic("order.placed", int).publish("five")  # type: ignore[arg-type]
    found: str = await node.call(left, "book", 1)  # type: ignore[arg-type, call-arg]
    del found


def right_in_threads(node: blocking.Node) -> None:
    assert_type(node.call(left, "book", 1), int)
    assert_type(node.call(price, "a", 1), int | None)
    assert_type(node.call(find, "a"), int | None)
    with node.call(export, "2026-12") as lines:
        assert_type(next(lines), bytes)
    assert_type(node.call(search, key=1, exact=True), list[str])
    assert_type(node.with_options(timeout=1.0).call(search, 1, skip=2), list[str])
    bucket = node.kv.bucket("carts", int)
    assert_type(bucket.get("ann"), int | None)
    assert_type(bucket.update("ann", lambda count: count + 1, initial=0), int)
    with node.sync.lock("ledger") as lease:
        lease.check()


def wrong_in_threads(node: blocking.Node) -> None:
    node.call(left, "book")  # type: ignore[arg-type]
    node.call(find, 1)  # type: ignore[arg-type]
    node.call(search, 1, exact="yes")  # type: ignore[arg-type]
    node.with_options().call(search, 1, exakt=True)  # type: ignore[call-arg]
    node.events.topic("order.placed", int).publish("five")  # type: ignore[arg-type]
    node.kv.bucket("carts", int).put("ann", "x")  # type: ignore[arg-type]
