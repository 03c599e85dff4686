"""An application that stores data on an engine with one release, and uses it with the next.

    python engine_data_app.py write|check buckets|cache|tables|outbox|events URL

It prints the path of the package that it has used.
"""

import asyncio
import sys
from dataclasses import dataclass

import sqlalchemy as sa

import microos.aio

step, kind, url = sys.argv[1:]

PATIENCE = 60.0

shop = microos.Service("shop")
handled: asyncio.Queue[str] = asyncio.Queue()


async def expect(*expected: str) -> None:
    async with asyncio.timeout(PATIENCE):
        found = [await handled.get() for _ in expected]
    assert sorted(found) == sorted(expected), found


class Buckets:
    def __init__(self, node: microos.Node) -> None:
        self.stock = node.kv.bucket("stock", int, durable=kind == "buckets", evict=kind == "cache")
        self.sessions = node.kv.bucket("sessions", str, evict=kind == "cache")

    async def write(self) -> None:
        await self.stock.put_many({"book": 100, "lamp": 1, "pen": 5})
        await self.stock.incr("book", -60)
        await self.stock.delete("lamp")
        await self.sessions.put("ann", "cart", ttl=3600)

    async def check(self) -> None:
        assert {key: value async for key, value in self.stock.scan()} == {"book": 40, "pen": 5}
        assert await self.stock.incr("book", -1) == 39
        assert await self.stock.update("pen", lambda left: left - 1, initial=0) == 4
        assert await self.sessions.get("ann") == "cart"


@dataclass
class Order:
    customer: str
    cents: int
    note: str | None = None


class Tables:
    def __init__(self, node: microos.Node) -> None:
        self.node = node
        self.orders = node.db.table("orders", Order, database="shop")

    async def write(self) -> None:
        await self.node.db.serve("shop", url)
        await self.orders.create("o-1", Order("ann", 995, "gift"))
        await self.orders.create("o-2", Order("bob", 5), ttl=3600)

    async def check(self) -> None:
        await self.node.db.serve("shop", url)
        (first,) = await self.orders.search(customer="ann", cents__gte=900)
        assert first.value == Order("ann", 995, "gift")
        await self.orders.update("o-1", Order("ann", 1200), if_version=first.version)
        await self.orders.create("o-3", Order("eve", 700))
        found = await self.orders.search(order_by="cents")
        assert [each.id for each in found] == ["o-2", "o-3", "o-1"]


@shop.task
async def remind(user: str) -> None:
    handled.put_nowait(user)


class Outbox:
    """A script has committed rows, and the table keeps the schema that the old release gave it."""

    def __init__(self, node: microos.Node) -> None:
        self.node = node
        self.table = microos.db.outbox_table(sa.MetaData())
        drivers = {"postgresql": "postgresql+psycopg", "mysql": "mysql+pymysql"}
        scheme, _, address = url.partition(":")
        self.engine = sa.create_engine(f"{drivers.get(scheme, scheme)}:{address}")

    async def write(self) -> None:
        self.table.create(self.engine)
        outbox = await self.node.db.outbox(self.engine, self.table)
        with self.engine.begin() as transaction:
            outbox.enqueue(transaction, remind, "ann")
            outbox.publish(transaction, self.node.events.topic("order.placed", str), "bob")

    async def check(self) -> None:
        async with self.node.events.topic("order.placed", str).subscribe() as events:
            await self.node.db.outbox(self.engine, self.table)
            async with asyncio.timeout(PATIENCE):
                handled.put_nowait((await anext(events)).value)
        await expect("ann", "bob")


class Events:
    """The group has handled one event and given up on another, and a third one is waiting."""

    def __init__(self, node: microos.Node) -> None:
        self.events = node.events
        self.topic = node.events.topic("order.placed", str)

    async def write(self) -> None:
        await self.topic.publish("first", key="ann")
        await self.topic.publish("poison", key="ann")
        await expect("first")
        async with asyncio.timeout(PATIENCE):
            while not await self.events.dead_letters("mail"):  # noqa: ASYNC110
                await asyncio.sleep(0.2)

    async def write_without_consumers(self) -> None:
        await self.topic.publish("waiting", key="ann")

    async def check(self) -> None:
        await expect("waiting")
        (letter,) = await self.events.dead_letters("mail")
        await self.events.retry_one("mail", letter.id)
        await expect("poison")


if kind == "events":

    @shop.on("order.placed", group="mail", durable=True, attempts=1)
    async def confirm(order: str) -> None:
        if order == "poison" and step == "write":
            raise ValueError("the old release can't handle this")
        handled.put_nowait(order)


async def run(part: type, method: str, *services: microos.Service, **settings: object) -> None:
    chosen = microos.Settings.local(bind="127.0.0.1:0").replace(**settings)
    async with microos.aio.open(*services, settings=chosen) as node:
        await node.wait_ready(PATIENCE)
        await getattr(part(node), method)()


async def main() -> None:
    if kind in ("buckets", "cache"):
        await run(Buckets, step, shop, data_dir="data", kv={"backend": url})
    elif kind == "tables":
        # On a busy machine, Cassandra takes a while to create a table.
        await run(Tables, step, shop, data_dir="data", rpc={"timeout": PATIENCE})
    elif kind == "outbox" and step == "write":
        await run(Outbox, step)  # A script on its own relays nothing.
    elif kind == "outbox":
        await run(Outbox, step, shop, data_dir="data")
    else:
        await run(Events, step, shop, data_dir="data", event={"backend": url})
        if step == "write":
            await run(Events, "write_without_consumers", data_dir="data", event={"backend": url})
    print(microos.__path__[0])


asyncio.run(main())
