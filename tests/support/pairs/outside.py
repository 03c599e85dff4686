"""What the shop depends on, and what its releases share."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict

import microos
from microos import metrics

CONNECTIONS = 2
"""How many requests the card provider serves at a time."""


class CardProvider:
    """A dependency with a limited capacity. A test may slow it down, or fail its status page."""

    def __init__(self) -> None:
        self.latency = 0.2
        self.is_healthy = True
        self._connections = asyncio.Semaphore(CONNECTIONS)

    async def request(self) -> None:
        async with self._connections:
            await asyncio.sleep(self.latency)


PROVIDERS: defaultdict[str, CardProvider] = defaultdict(CardProvider)
"""The provider of each cluster, by its label."""


def card_provider() -> CardProvider:
    return PROVIDERS[microos.current_node().cluster]


def database_url() -> str:
    """Return the URL in `SHOP_DATABASE`, or else that of this cluster's simulated database."""
    return os.environ.get("SHOP_DATABASE") or f"shared://{microos.current_node().cluster}"


# A process can declare a metric only once, and a simulation imports several releases.
orders_placed = metrics.Counter("pairs_orders", "Orders placed.")
