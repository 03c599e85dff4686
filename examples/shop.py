"""A small shop: three services that call each other and keep their data in the KV store.

    orders.place ──┬─▶ stock.take ──────▶ bucket "stock"       update: no item is sold twice
                   ├─▶ payments.charge ─▶ bucket "payments"    if_absent: no card is charged twice
                   └───────────────────▶ bucket "orders"

    python examples/shop.py                               all services, a new cluster
    python examples/shop.py --service orders --service stock --join 127.0.0.1:7946

To follow an order through the services, place one that fails and inspect it from any node:

    microos call orders.place '{"id": "o-1", "item": "book", "count": 1, "card": "broken"}'
    microos traces --failed
    microos trace ID
    microos logs --trace ID

Every service can run in any number of processes, and each process may fail at any time. All
endpoints are idempotent, so a caller that gets no response can safely retry.

The node reads its other settings from the environment (MICROOS_BIND, MICROOS_NAME, ...). On
SIGTERM or Ctrl-C it leaves the cluster and exits.
"""

from __future__ import annotations

import argparse
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field

import trio

import microos
from microos import log


@dataclass(frozen=True)
class Order:
    id: str
    item: str
    count: int
    card: str = "4711"


@dataclass(frozen=True)
class Receipt:
    order_id: str
    charged_cents: int


@dataclass(frozen=True)
class Shelf:
    """The stock of one item. `taken` maps order IDs to quantities."""

    left: int = 0
    price_cents: int = 0
    taken: dict[str, int] = field(default_factory=dict)


logger = log.get("shop")

orders = microos.Service("orders", version="1.0")
payments = microos.Service("payments", version="1.0")
stock = microos.Service("stock", version="1.0")
SERVICES = {service.name: service for service in (orders, payments, stock)}


@orders.rpc(idempotent=True)
async def place(order: Order) -> Receipt:
    """Take the items from stock, charge the card and store the order."""
    node = microos.current_node()
    cost_cents = await node.call(take, order.item, order.id, order.count, key=order.item)
    receipt = await node.call(charge, order.id, order.card, cost_cents)
    await node.kv.bucket("orders", Order).put(order.id, order)
    logger.info("order placed", order=order.id)
    return receipt


@orders.rpc(idempotent=True)
async def find(order_id: str) -> Order | None:
    return await microos.current_node().kv.bucket("orders", Order).get(order_id)


@orders.rpc(idempotent=True)
async def archive(order_id: str) -> None:
    """Make an order searchable by copying it to the database `shop`, which a node must serve."""
    order = await find(order_id)
    if order is None:
        raise microos.RejectedError(f"there is no order {order_id!r}")
    await microos.current_node().db.table("orders", Order, database="shop").put(order_id, order)


@payments.rpc(idempotent=True)
async def charge(order_id: str, card: str, amount_cents: int) -> Receipt:
    """Charge a card for an order. Repeated calls return the first receipt."""
    logger.info("charging a card", order=order_id, cents=amount_cents)
    if card == "broken":
        raise OSError("the bank is not responding")
    receipts = microos.current_node().kv.bucket("payments", Receipt)
    receipt = Receipt(order_id, amount_cents)
    try:
        await receipts.put(order_id, receipt, if_absent=True)
    except microos.ConflictError:
        receipt = await receipts.get(order_id) or receipt  # Already charged.
    return receipt


@stock.rpc(idempotent=True)
async def fill(item: str, count: int, price_cents: int) -> int:
    """Stock an item unless it is already listed, and return the quantity in stock."""
    shelves = microos.current_node().kv.bucket("stock", Shelf)
    shelf = await shelves.update(item, lambda old: old, initial=Shelf(count, price_cents))
    return shelf.left


@stock.rpc(idempotent=True)
async def take(item: str, order_id: str, count: int) -> int:
    """Take `count` items for an order and return their price. Repeated calls take no more."""

    def taken(shelf: Shelf) -> Shelf:
        if order_id in shelf.taken:
            return shelf
        if shelf.left < count:
            raise microos.RejectedError(f"cannot take {count} of {item!r}: {shelf.left} left")
        return Shelf(shelf.left - count, shelf.price_cents, {**shelf.taken, order_id: count})

    shelves = microos.current_node().kv.bucket("stock", Shelf)
    shelf = await shelves.update(item, taken, initial=Shelf())
    logger.info("items taken", order=order_id, item=item, left=shelf.left)
    return count * shelf.price_cents


@stock.rpc(idempotent=True)
async def left(item: str) -> int:
    shelf = await microos.current_node().kv.bucket("stock", Shelf).get(item)
    return 0 if shelf is None else shelf.left


async def serve(names: Sequence[str], seeds: Sequence[str]) -> None:
    """Run a node with these services until SIGTERM or Ctrl-C."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with microos.open(*(SERVICES[name] for name in names), seeds=seeds) as node:
            print(f"{', '.join(names)} at {node.address}", flush=True)
            await anext(aiter(signals))


def main() -> None:
    parser = argparse.ArgumentParser(description="Serve the shop, or some of its services.")
    parser.add_argument("--service", action="append", choices=tuple(SERVICES), help="default: all")
    parser.add_argument(
        "--join", default="", metavar="HOST:PORT[,...]", help="seed nodes to join through"
    )
    options = parser.parse_args()
    log.setup(console=False)  # Read the logs with `microos logs`.
    seeds = [seed for seed in options.join.split(",") if seed]
    trio.run(serve, options.service or list(SERVICES), seeds)


if __name__ == "__main__":
    main()
