"""The orders service, which owns the database."""

import os
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta

import microos
from microos import log
from microos.db import Table
from shop import payment_client, stock
from shop.models import Cart, Order

service = microos.Service("orders", version="1.0")
logger = log.get(__name__)


@service.lifespan
async def table() -> AsyncIterator[Table[Order]]:
    db = microos.current_node().db
    await db.serve("shop", os.environ.get("SHOP_DATABASE", "sqlite:///shop.db"))
    yield db.table("orders", Order, database="shop")


@service.rpc(idempotent=True)
async def place(cart: Cart, customer: str) -> Order:
    """Take the items from stock and store the order. A retry returns the same order."""
    order = await find(cart.id)
    if order is None:
        total = await microos.current_node().call(stock.take, cart)
        order = Order(
            **cart.model_dump(), customer=customer, total_cents=total, placed=datetime.now(UTC)
        )
        try:
            # One transaction commits the order and its event, so a crash can't separate them.
            await table.get().create(order.id, order, publish={"order.placed": order})
            logger.info("order placed", order=order.id)
        except microos.ConflictError:  # A concurrent retry was faster.
            order = await find(cart.id) or order
    if (order.customer, order.item, order.count) != (customer, cart.item, cart.count):
        raise microos.ConflictError(f"the order ID {cart.id!r} is taken; choose another")
    return order


@service.task(raises=[payment_client.CardDeclined, stock.SoldOutError])
async def checkout(order: Order) -> payment_client.Receipt:
    """Charge for an order and ship it. If this fails or is cancelled, both are undone."""
    task = microos.current_task()
    # Each compensation comes first, because a step can take effect without returning.
    await task.on_failure("refund", payment_client.refund, order.id)
    receipt = await task.step("charge", payment_client.charge, order.id, order.total_cents)
    await task.on_failure("recall", stock.recall, order.id)
    await task.step("ship", stock.ship, order.id)
    return receipt


@service.rpc(idempotent=True)
async def start_checkout(order_id: str) -> None:
    """Start an order's checkout, unless it already has one."""
    order = await find(order_id)
    # A task's ID is only remembered for a day, so an old order could get a second checkout.
    if order is None or order.placed < datetime.now(UTC) - timedelta(hours=12):
        raise microos.RejectedError(f"there is no recent order {order_id!r}; place a new one")
    await microos.current_node().tasks.enqueue(checkout, order, id=f"checkout-{order.id}")


@service.rpc(idempotent=True)
async def find(order_id: str) -> Order | None:
    record = await table.get().read(order_id)
    return record.value if record else None


@service.rpc(idempotent=True)
async def history(customer: str) -> list[Order]:
    """Return a customer's latest orders."""
    found = await table.get().search(customer=customer, order_by="placed", reverse=True, limit=50)
    return [record.value for record in found]


@service.cron("0 3 * * *", timezone="Europe/Berlin")
async def reconcile(tick: datetime) -> None:
    """Return the items of orders that failed halfway, and were never retried, to the stock."""
    node = microos.current_node()
    for each in await node.call(stock.reservations, before=tick - timedelta(hours=1)):
        order = await find(each.id)
        await node.call(stock.settle, each, sold=order is not None and order.item == each.item)
