"""The payment service. Other teams only know its `contract.json`."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

import microos
from microos.config import ConfigValue
from microos.kv import Bucket

service = microos.Service("payment", version="1.0")


@dataclass
class PaymentConfig:
    limit_cents: int = 100_000


@dataclass
class Receipt:
    order_id: str
    cents: int


@dataclass
class Payment:
    receipt: Receipt | None = None
    is_refunded: bool = False


class CardDeclined(microos.RejectedError):
    """The amount is above the card's limit."""

    reason = "card_declined"
    http_status = 402
    limit_cents: int


service.publishes("payment.charged", Receipt)


@service.lifespan
async def config() -> AsyncIterator[ConfigValue[PaymentConfig]]:
    yield microos.current_node().config.value("payment", PaymentConfig)


def payments() -> Bucket[Payment]:
    return microos.current_node().kv.bucket("payments", Payment, durable=True)


@service.rpc(idempotent=True, raises=[CardDeclined])
async def charge(order_id: str, cents: int) -> Receipt:
    """Charge for an order. Repeating the call returns the first receipt."""
    limit = config.get().current.limit_cents

    def charged(payment: Payment) -> Payment:
        if payment.receipt or payment.is_refunded or cents > limit:
            return payment
        return Payment(Receipt(order_id, cents))

    payment = await payments().update(order_id, charged, initial=Payment())
    if payment.is_refunded:
        raise microos.ConflictError(f"the order {order_id!r} has been refunded")
    if payment.receipt is None:
        raise CardDeclined(f"cannot charge more than {limit} cents", limit_cents=limit)
    topic = microos.current_node().events.topic("payment.charged")
    await topic.publish(payment.receipt, id=order_id)
    return payment.receipt


@service.task(attempts=1000, max_crashes=100, max_interruptions=100)
async def refund(order_id: str) -> None:
    """Undo an order's charge, if there is one, and refuse any that is still on its way."""
    await payments().update(order_id, lambda old: replace(old, is_refunded=True), initial=Payment())
