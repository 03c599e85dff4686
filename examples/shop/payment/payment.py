"""The payment service. Other teams only know its `contract.json`."""

from dataclasses import dataclass

import microos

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


@service.rpc(idempotent=True, raises=[CardDeclined])
async def charge(order_id: str, cents: int) -> Receipt:
    """Charge for an order. Repeating the call returns the first receipt."""
    node = microos.current_node()
    limit = node.config.value("payment", PaymentConfig).current.limit_cents

    def charged(earlier: Receipt | None) -> Receipt:
        if earlier is None and cents > limit:
            raise CardDeclined(f"cannot charge more than {limit} cents", limit_cents=limit)
        return earlier or Receipt(order_id, cents)

    receipt = await node.kv.bucket("receipts", Receipt, durable=True).update(order_id, charged)
    await node.events.topic("payment.charged").publish(receipt, id=order_id)
    return receipt
