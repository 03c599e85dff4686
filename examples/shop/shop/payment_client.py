# Written by `microos generate`. Don't edit this file; generate it again.

"""A client for the service payment."""

from typing import Any, Final, TypeAlias

import microos
from pydantic import BaseModel


class Receipt(BaseModel):
    cents: int
    order_id: str


class CardDeclined(microos.RejectedError):
    """The amount is above the card's limit."""

    reason = "card_declined"
    http_status = 402

    def __init__(self, message: str = "", *, limit_cents: int) -> None:
        microos.MicroosError.__init__(self, message)
        self.limit_cents = limit_cents


@microos.remote("payment.charge", task=False, raises=[CardDeclined])
async def charge(order_id: str, cents: int) -> Receipt:
    """Charge for an order. Repeating the call returns the first receipt."""
    raise NotImplementedError


@microos.remote("payment.refund", task=True)
async def refund(order_id: str) -> None:
    """Undo an order's charge, if there is one, and refuse any that is still on its way."""
    raise NotImplementedError


PAYMENT_CHARGED: Final = "payment.charged"
PaymentChargedEvent: TypeAlias = Receipt
__microos_contract__: dict[str, Any] = {
    "service": "payment",
    "endpoints": {"charge": {"idempotent": True}},
    "tasks": {"refund": {"attempts": 1000, "timeout": 600.0}},
    "events": {"payment.charged": PaymentChargedEvent},
}
