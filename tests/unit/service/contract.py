"""Types and remotes shared by the example services."""

from dataclasses import dataclass

from microos._endpoints.remote import remote


@dataclass(frozen=True)
class Order:
    id: str
    card: str
    total_cents: int


@dataclass(frozen=True)
class Receipt:
    order_id: str
    charged_cents: int


charge = remote("payments.charge", returns=Receipt, idempotent=True)
