"""Every watch, subscription, scan and stream follows one protocol."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

import microos
from tests.support.app import App


async def sources(app: App) -> dict[str, Callable[[], Any]]:
    """Return a factory for each kind of iterator that has an item ready and then blocks."""
    shop = microos.Service("shop")

    @shop.rpc
    async def tail() -> AsyncIterator[int]:
        while True:
            yield 1
            await app.sleep(0.01)

    await app.open(shop)
    node = await app.open()
    bucket, topic = node.kv.bucket("carts", int), node.events.topic("order.placed", int)
    await node.config.set("shop.limit", 1)
    await bucket.put_many({"ann": 1, "bob": 2})
    await topic.publish(1)
    return {
        "config": lambda: node.config.watch("shop.limit"),
        "value": node.config.value("shop.limit", int).watch,
        "instances": lambda: node.discovery.watch("shop"),
        "changes": lambda: node.discovery.subscribe("shop"),
        "leader": lambda: node.sync.watch_leader("scheduler"),
        "key": lambda: bucket.watch("ann"),
        "events": lambda: topic.subscribe(since=0),
        "scan": bucket.scan,
        "stream": lambda: node.call(tail),
    }


@pytest.mark.slow
async def test_an_iterator_works_with_and_without_a_block(app: App) -> None:
    for kind, make in (await sources(app)).items():
        plain = make()
        async for _ in plain:
            break
        else:
            pytest.fail(f"{kind} has no first item")
        await plain.aclose()
        await plain.aclose()
        async with make() as entered:
            await anext(entered)
        unused = make()
        await unused.aclose()

        for closed in (plain, entered, unused):
            assert [item async for item in closed] == [], kind
            with pytest.raises(RuntimeError, match="create a new instance"):
                async with closed:
                    pass


@pytest.mark.slow
async def test_closing_an_iterator_ends_a_waiting_read(app: App) -> None:
    async def close_while_reading(iterator: Any) -> None:
        async def read() -> None:
            async for _ in iterator:
                pass

        async def close() -> None:
            await app.sleep(0.02)
            await iterator.aclose()

        both: list[Callable[[], Awaitable[None]]] = [read, close]
        await app.gather(*both)

    for make in (await sources(app)).values():
        await close_while_reading(make())
    await close_while_reading((await app.open()).subscribe("order.*"))


@pytest.mark.slow
async def test_a_subscription_without_a_block_lasts_until_it_is_dropped(app: App) -> None:
    publisher, node = await app.open(), await app.open()

    async def read() -> object:
        async for message in node.subscribe("price.*", type=int):
            return message.value
        raise AssertionError("the subscription has ended")

    async def publish() -> object:
        return await app.eventually(lambda: publisher.publish("price.book", 995))

    async def has_no_subscriber() -> bool:
        return not await publisher.publish("price.book", 0)

    assert await app.gather(read, publish) == [995, 1]
    await app.eventually(has_no_subscriber)
