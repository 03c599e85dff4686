"""A node with services, data and constant load, for the console tests.

    MICROOS_SECRET=... python tests/system/console/shop.py NAME FOLDER SEED...

Some of its data attempts HTML injection or contains control characters.
"""

import os
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import trio

import microos
from microos import log, metrics

HOSTILE = (
    "<script>document.title = 'changed'</script><img src=x onerror=alert(1)>\x1b[31m\x00\u202e"
)

logger = log.get("shop")

orders = microos.Service("orders", version="1.0")
payments = microos.Service("payments", version="2.1")
stock = microos.Service("stock", version="1.3")


@orders.rpc
async def place(item: str, count: int = 1) -> str:
    """Take an item from stock and charge the card."""
    node = microos.current_node()
    cents = await node.call(take, item, count)
    await node.call(charge, cents)
    metrics.Counter("items_sold", "Items sold.", ["item"]).labels(item).inc(count)
    metrics.Histogram("order_cents", f"Value of an order {HOSTILE}").observe(cents)
    return f"{count} of {item}"


@payments.rpc
async def charge(cents: int) -> int:
    if cents % 20 == 0:
        raise OSError(f"the bank does not answer {HOSTILE}")
    return cents


@stock.rpc(idempotent=True)
async def take(item: str, count: int) -> int:
    return len(item) * count


@orders.on("order.placed", group="mailer", durable=True)
async def mail(order: Any) -> None:
    """Do nothing; the handler exists so that its group appears in the console."""


@orders.task(attempts=1)
async def send_receipt(order: int, note: str) -> int:
    if order == 1:
        raise OSError(f"the mail server does not respond {note}")
    return order


@orders.cron("0 3 * * *", timezone="Europe/Berlin")
async def close_books() -> None:
    """Do nothing; the task exists so that its schedule appears in the console."""


async def fill(node: microos.Node, directory: Path) -> None:
    """Store something in each package."""
    config, carts, sessions = node.config, node.kv.bucket("carts"), node.kv.bucket("sessions")
    customers = node.db.table("customers", dict[str, Any], database="shop")
    values = {f"customer-{number}": {"items": ["book"], "note": HOSTILE} for number in range(60)}
    await node.db.serve("shop", f"sqlite:///{directory}/shop.db")
    await persistently(
        lambda: config.set("orders", {"per_minute": 600, "note": HOSTILE}, reason="first version"),
        lambda: config.set("orders.per_minute", 900, reason=HOSTILE),
        lambda: config.set("payments", {"provider": "bank-a"}),
        lambda: carts.put_many({**values, HOSTILE.replace("\0", ""): HOSTILE}),
        lambda: sessions.put("ann", {"seen": 1}, ttl=3600.0),
        *(
            partial(node.tasks.enqueue, send_receipt, n, HOSTILE, id=f"receipt/{n}", delay=delay)
            for n, delay in enumerate((0, 0, 3 * 86400))
        ),
        lambda: node.tasks.enqueue(microos.remote("invoices.print", returns=None), id="invoice"),
        *(
            partial(customers.put, name, {"name": name, "note": HOSTILE})
            for name in ("ann", "bob", "eve")
        ),
    )


async def persistently(*steps: Callable[[], Awaitable[object]]) -> None:
    """Retry each step until it succeeds, since a new cluster may time out on a slow machine."""
    for step in steps:
        while True:
            try:
                await step()
                break
            except microos.MicroosError as error:
                logger.warning("trying again", error=str(error))
                await trio.sleep(0.1)


async def load(node: microos.Node) -> None:
    """Call the services, publish events and log lines, until the node stops."""
    topic = node.events.topic("order.placed")
    for number in count():
        try:
            await node.call(place, "book" if number % 9 else "notebooks!", number % 7 + 1)
        except microos.MicroosError as error:
            logger.warning("order refused", error=str(error), note=HOSTILE)
        if number % 10 == 0:
            event = {"id": number, "note": HOSTILE}
            await persistently(partial(topic.publish, event, key=f"o-{number // 10 % 5}"))
            logger.info("order placed", order=number)
        await trio.sleep(0.1)


async def main(name: str, directory: Path, *seeds: str) -> None:
    log.setup(console=False)
    secret = os.environ["MICROOS_SECRET"]
    settings = microos.Settings.local(
        cluster="proc", name=name, data_dir=directory / name, secret=secret
    )
    async with microos.open(orders, payments, stock, settings=settings, seeds=seeds) as node:
        await node.wait_ready()
        await fill(node, directory)
        async with node.sync.lock("ledger", ttl=60.0), node.sync.leader("scheduler", ttl=60.0):
            print("ready", flush=True)
            await load(node)


if __name__ == "__main__":
    trio.run(main, sys.argv[1], Path(sys.argv[2]), *sys.argv[3:])
