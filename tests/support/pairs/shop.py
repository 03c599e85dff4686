"""A shop that uses every package, as the guides say and with the default options.

    a visit ──▶ cart.add, cart.note            a durable and an in-memory bucket, for each user
            ──▶ pricing.quote                  a cached function, and the card provider
            ──▶ orders.advertise               config
            ──▶ orders.place ──▶ outbox ──▶ order.placed ──▶ checkout ──▶ order.shipped ──▶ mail

It follows `examples/shop`, but each request has an ID, which every effect of that request stores.
The judge can therefore tell what is missing, what is there twice, and whose it is. `writing` and
`saw` only keep the judge's journal.

If a circumstance can only be survived with a workaround in here, that is a defect of microos.
"""

import os
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import datetime

from pydantic import SecretStr

import microos
from microos import log
from microos.db import Table
from microos.kv import Bucket
from tests.support.pairs.journal import saw, writing
from tests.support.pairs.outside import card_provider, database_url, mail_server, orders_placed

RELEASE = int(os.environ.get("SHOP_RELEASE", "1"))
"""The second release adds a field to the orders and a step to the checkout, and the third adds a
topic to a handler.
"""

cart = microos.Service("cart", version=f"{RELEASE}.0")
orders = microos.Service("orders", version=f"{RELEASE}.0")
payment = microos.Service("payment", version=f"{RELEASE}.0")
pricing = microos.Service("pricing", version=f"{RELEASE}.0")
mail = microos.Service("mail", version=f"{RELEASE}.0")
SERVICES = (orders, cart, payment, pricing, mail)

logger = log.get("shop")

REMINDER_DELAY = 10.0

FORBIDDEN_BUCKET = "vault"
"""If a site enforces a policy, it lets nobody write to this."""


def durable(name: str) -> Bucket[str]:
    return microos.current_node().kv.bucket(name, str, durable=True)


async def file_under(record: str, order_id: str) -> None:
    with writing(record, order_id):
        await durable(record).put(order_id, "done")


def current_user() -> str:
    identity = microos.current_call().identity
    if identity is None:
        raise microos.UnauthorizedError("log in first")
    return identity.name


# The cart. Like all endpoints for visitors, these return the IDs that the visitor gets to see.


@cart.rpc
async def add(item: str) -> list[str]:
    carts = microos.current_node().kv.bucket("carts", list[str], durable=True)
    with writing("carts", item):
        return await carts.update(current_user(), lambda items: [*items, item], initial=[])


@cart.rpc(idempotent=True)
async def note(item: str) -> list[str]:
    with writing("notes", item):
        await microos.current_node().kv.bucket("notes", str).put(item, current_user())
    return []


# The prices. This is the only service without state, so its calls may fail over to another site.


@microos.cached(ttl=60.0)
async def fee_cents() -> int:
    return 30


@pricing.rpc(idempotent=True)
async def quote(item: str) -> list[str]:
    """Ask the provider for its terms, which needs no account and stores nothing."""
    await card_provider().request()
    await fee_cents()
    return []


# The payments.


class RefundedError(microos.RejectedError):
    """The charge has come too late, as when a restore revives a checkout that has been undone."""


@payment.rpc(idempotent=True, raises=[RefundedError])
async def charge(order_id: str) -> None:
    await card_provider().request()
    with writing("payments", order_id):
        state = await durable("payments").update(order_id, lambda old: old or "done", initial="")
    if state == "undone":
        raise RefundedError(f"the order {order_id!r} has been refunded")


@payment.task
async def refund(order_id: str) -> None:
    with writing("refunds", order_id):
        await durable("payments").update(order_id, lambda _: "undone", initial="")


async def provider_status() -> None:
    if not card_provider().is_healthy:
        raise ConnectionError("the card provider reports an incident")


for service in SERVICES:
    service.check(every=2.0)(provider_status)


# The orders.


@dataclass
class Order:
    id: str
    customer: str


if RELEASE > 1:

    @dataclass
    class Order:  # type: ignore[no-redef]
        id: str
        customer: str
        is_insured: bool = False


@dataclass
class Points:
    """The orders that have earned a customer points, and the fencing token of the last writer."""

    orders: list[str] = field(default_factory=list)
    token: int = 0


class UndeliverableError(microos.RejectedError):
    reason = "undeliverable"


def is_deliverable(order_id: str) -> bool:
    return int(order_id.rpartition("-")[2]) % 4 != 0


ORDER_TOPICS = ("order.placed", "order.insured") if RELEASE > 2 else ("order.placed",)


@dataclass
class Gateway:
    name: str
    api_key: SecretStr


@orders.lifespan
async def table() -> AsyncIterator[Table[Order]]:
    microos.current_node().kv.bucket("gateways", Gateway)
    db = microos.current_node().db
    await db.serve("shop", database_url())
    yield db.table("orders", Order, database="shop")


@orders.rpc(idempotent=True, scope="customer")
async def place(order_id: str) -> list[str]:
    order = Order(order_id, current_user())
    if RELEASE > 2:
        order.is_insured = True  # type: ignore[attr-defined]
    try:
        with writing("orders", order_id):
            await table.get().create(order_id, order, publish=dict.fromkeys(ORDER_TOPICS, order))
    except microos.ConflictError:
        pass  # This is a retry.
    else:
        orders_placed.inc()
        logger.info("order placed", order=order_id)
    return [record.id for record in await table.get().search(customer=order.customer)]


@orders.rpc(idempotent=True, scope="customer")
async def advertise(item: str) -> list[str]:
    with writing("adverts", item):
        await microos.current_node().config.set(f"adverts.{item}", current_user())
    return []


@orders.on(*ORDER_TOPICS, group="checkout", durable=True)
async def start_checkout(order: Order, topic: str) -> None:
    saw("orders", order.id)
    if topic == "order.insured":
        await file_under("insurances", order.id)
        return
    with writing("checkouts", order.id):
        await microos.current_node().tasks.enqueue(checkout, order, id=f"checkout-{order.id}")


@orders.task(raises=[UndeliverableError, RefundedError])
async def checkout(order: Order) -> None:
    saw("checkouts", order.id)
    task = microos.current_task()
    await task.on_failure("refund", refund, order.id)
    await task.step("charge", charge, order.id)
    if RELEASE > 1:
        await task.step("insure", fee_cents)
    await task.step("ship", ship, order.id)
    await task.step("reward", reward, order)
    shipped = microos.current_node().events.topic("order.shipped", str)
    with writing("shipments", order.id):
        await shipped.publish(order.id, key=order.id, id=order.id)


async def ship(order_id: str) -> None:
    if not is_deliverable(order_id):
        raise UndeliverableError("we don't deliver there")
    with microos.span("ship"):
        await file_under("parcels", order_id)


async def reward(order: Order) -> None:
    """Read and then write, so that only the lock keeps two orders from losing each other."""
    node = microos.current_node()
    accounts = node.kv.bucket("points", Points, durable=True)
    async with node.sync.lock(f"points-{order.customer}") as lease:
        earlier = await accounts.get(order.customer) or Points()
        new = Points(sorted({*earlier.orders, order.id}), lease.token)

        def fenced(stored: Points) -> Points:
            if stored.token > new.token:
                raise microos.LeaseLostError(f"the token {new.token} is out of date")
            return new

        with writing("points", order.id):
            await accounts.update(order.customer, fenced, initial=Points())


@orders.task
async def reprice(item: str) -> None:
    await microos.current_node().call(quote, item)


@orders.cron("*/10 * * * * *")
async def take_stock(tick: datetime) -> None:
    await microos.current_node().events.topic("stock.taken", str).publish(tick.isoformat())


# The mails.


@mail.task
async def send(order_id: str, kind: str) -> None:
    saw(f"queued {kind}", order_id)
    mail_server().connect()
    await file_under(kind, order_id)


@mail.on("order.shipped", group="mail", durable=True)
async def confirm(order_id: str, event: microos.Event[str]) -> None:
    if event.cluster:  # Its own cluster sends the mails.
        await file_under("copies", order_id)
        return
    saw("shipments", order_id)
    mail_server().connect()  # It checks the address.
    tasks = microos.current_node().tasks
    with writing("queued mails", order_id):
        await tasks.enqueue(send, order_id, "mails", id=f"mail-{order_id}")
    with writing("queued reminders", order_id):
        reminder_id = f"remind-{order_id}"
        await tasks.enqueue(send, order_id, "reminders", id=reminder_id, delay=REMINDER_DELAY)
