"""The payment service. Other teams only know its `contract.json`."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import microos
from microos.config import ConfigValue

service = microos.Service("payment", version="1.0")


@dataclass
class PaymentConfig:
    limit_cents: int = 100_000


@dataclass
class Receipt:
    order_id: str
    cents: int


class CardDeclined(microos.RejectedError):
    """The amount is above the card's limit."""

    reason = "card_declined"
    http_status = 402
    limit_cents: int


service.publishes("payment.charged", Receipt)


@service.lifespan
async def config() -> AsyncIterator[ConfigValue[PaymentConfig]]:
    yield microos.current_node().config.value("payment", PaymentConfig)


@service.rpc(idempotent=True, raises=[CardDeclined])
async def charge(order_id: str, cents: int) -> Receipt:
    """Charge for an order. Repeating the call returns the first receipt."""
    node = microos.current_node()
    limit = config.get().current.limit_cents
    receipts = node.kv.bucket("receipts", Receipt, durable=True)
    if cents > limit and await receipts.get(order_id) is None:
        raise CardDeclined(f"cannot charge more than {limit} cents", limit_cents=limit)
    receipt = await receipts.update(order_id, lambda first: first, initial=Receipt(order_id, cents))
    await node.events.topic("payment.charged").publish(receipt, id=order_id)
    return receipt
