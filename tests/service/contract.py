"""Types and remotes that the services of the examples share."""

from __future__ import annotations

from dataclasses import dataclass

from microos.service._remote import remote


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
