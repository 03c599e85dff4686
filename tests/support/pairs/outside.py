"""What the shop depends on, and what its releases share."""

import asyncio
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

import microos
from microos import metrics

CONNECTIONS = 2
"""How many requests the card provider serves at a time."""


class CardProvider:
    """A dependency with a limited capacity. A test may slow it down, or fail its status page."""

    def __init__(self) -> None:
        self.latency = float(os.environ.get("SHOP_PROVIDER_LATENCY", "0.2"))
        self.is_healthy = True
        self._connections = asyncio.Semaphore(CONNECTIONS)

    async def request(self) -> None:
        async with self._connections:
            await asyncio.sleep(self.latency)


PROVIDERS: defaultdict[str, CardProvider] = defaultdict(CardProvider)
"""The provider of each cluster, by its label."""


def card_provider() -> CardProvider:
    return PROVIDERS[microos.current_node().cluster]


class AccountLockedError(microos.RejectedError):
    """Trying again won't help until somebody has talked to the mail server's owner."""


class MailServer:
    """A dependency that no visitor waits for. A test may make it fail, briefly or permanently."""

    def __init__(self) -> None:
        self._faults: list[Literal["down", "locked"]] = []

    @contextmanager
    def failing(self, fault: Literal["down", "locked"]) -> Iterator[None]:
        self._faults.append(fault)
        yield
        self._faults.remove(fault)

    def connect(self) -> None:
        if "down" in self._faults:
            raise ConnectionError("the mail server doesn't respond")
        if "locked" in self._faults:
            raise AccountLockedError("the mail server has locked our account")


MAIL_SERVERS: defaultdict[str, MailServer] = defaultdict(MailServer)
"""The mail server of each cluster, by its label."""


def mail_server() -> MailServer:
    return MAIL_SERVERS[microos.current_node().cluster]


def database_url() -> str:
    """Return the URL in `SHOP_DATABASE`, or else that of this cluster's simulated database."""
    return os.environ.get("SHOP_DATABASE") or f"shared://{microos.current_node().cluster}"


# A process can declare a metric only once, and a simulation imports several releases.
orders_placed = metrics.Counter("pairs_orders", "Orders placed.")
