"""The customers, their books, and the losses that excuse a difference from the shop's records.

Like the soak test's bookkeeper, the customers write down each request and its outcome, and trust
nothing else. A request's ID, such as `eu-ann-17`, names the site and the user that it belongs to.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import count
from math import inf
from random import Random
from typing import Literal, NamedTuple

import microos

USERS = ("ann", "bob", "eve")
PASSWORD = "correct horse battery"

GUEST = "guest"
"""Stands for a visitor who hasn't logged in."""

ENDPOINTS = ("orders.place", "cart.add", "pricing.quote", "cart.note", "orders.advertise")
"""What visitors call. Each takes the request's ID, and returns the IDs that its page shows."""

VISITOR_PATIENCE = 10.0
"""Seconds after which a visitor gives up."""

Send = Callable[[str, str, str], Awaitable[list[str]]]
"""Makes a request, given the user, the endpoint and the ID. It raises `UnavailableError` or
`RejectedError` if the request had no effect, and another microos error if it may have had one.
"""


def now() -> float:
    return asyncio.get_running_loop().time()


class _Allowance(NamedTuple):
    sources: tuple[str, ...]
    """The words of `docs/guarantees.md` that allow the loss, and say when."""
    findings: tuple[str, ...] = ()
    """The checks with which `microos doctor` reports it."""


class Loss(_Allowance, Enum):
    """Everything that a circumstance may declare."""

    REQUESTS = _Allowance(("The operation had no effect.", "may or may not have taken effect"))
    """Visitors get errors."""
    IN_MEMORY_KEYS = _Allowance(
        (
            "The machine loses power | Kept | **Lost**",
            "All three stop gracefully, in any order | Kept, but unavailable until two are back | "
            "**Lost**",
            "if a second owner dies before the first one's replica has been rebuilt",
            "rebuilds it once there is space. A restart before then may lose the keys.",
        ),
        ("data_loss",),
    )
    CHANGES_SINCE_BACKUP = _Allowance(("**Lost** since your last backup",), ("history_replaced",))
    TASK_IDS = _Allowance(("only once within what the queue remembers",), ("task_ids_forgotten",))
    """The IDs of finished tasks are forgotten early."""
    EXPIRED_EVENTS = _Allowance(("unless retention deletes it first",), ("peering",))
    """Events that were waiting for a handler or an importer are removed after a long downtime."""


@dataclass
class DeclaredLoss:
    """A loss that affects the requests to some endpoints which overlap a period."""

    loss: Loss
    since: float
    until: float = inf
    endpoints: Sequence[str] = ENDPOINTS
    unfinished: Collection[str] = ()
    """The IDs of earlier requests whose work was still going on at the start of the period."""


@dataclass
class Request:
    id: str
    endpoint: str
    started: float
    ended: float = inf
    outcome: Literal["done", "refused", "uncertain"] = "uncertain"
    error: str = ""
    seen: Sequence[str] = ()
    """The IDs on the page that the visitor got."""


def owner_of(request_id: str) -> str:
    """Return the site and the user that an ID belongs to, as in `eu-ann`."""
    return request_id.rpartition("-")[0]


@dataclass
class Books:
    """What the customers of one site have asked for, and which losses they have to accept."""

    requests: list[Request] = field(default_factory=list)
    losses: list[DeclaredLoss] = field(default_factory=list)

    def declare(
        self, loss: Loss, since: float, until: float = inf, endpoints: Sequence[str] = ENDPOINTS
    ) -> DeclaredLoss:
        declared = DeclaredLoss(loss, since, until, endpoints)
        self.losses.append(declared)
        return declared

    def excuses(self, request: Request, loss: Loss) -> bool:
        # A request that its visitor has given up on can still take effect later.
        ended = (
            inf if request.outcome == "uncertain" and loss is not Loss.REQUESTS else request.ended
        )
        return any(
            request.id in each.unfinished or (each.since <= ended and request.started <= each.until)
            for each in self.losses
            if each.loss is loss and request.endpoint in each.endpoints
        )


class Customers:
    """The visitors of one site."""

    def __init__(self, site: str, books: Books, send: Send, random: Random) -> None:
        self._site = site
        self._books = books
        self._send = send
        self._random = random
        self._numbers = count(1)

    async def visit(self, endpoint: str) -> None:
        """Make one request as any user, and write down its outcome."""
        user = GUEST if endpoint == "pricing.quote" else self._random.choice(USERS)
        request = Request(f"{self._site}-{user}-{next(self._numbers)}", endpoint, now())
        self._books.requests.append(request)
        try:
            async with asyncio.timeout(VISITOR_PATIENCE):
                request.seen = await self._send(user, endpoint, request.id)
            request.outcome = "done"
        except (microos.UnavailableError, microos.RejectedError) as error:
            request.outcome = "refused"
            request.error = f"{type(error).__name__}: {error}"
        except (microos.MicroosError, TimeoutError) as error:
            request.error = f"{type(error).__name__}: {error}"
        finally:
            request.ended = now()

    async def arrive(self, rate: float, visits: int, endpoints: Sequence[str] = ENDPOINTS) -> None:
        """Let visitors arrive at a rate per second, whether or not earlier ones were served."""
        async with asyncio.TaskGroup() as visitors:
            for number in range(visits):
                visitors.create_task(self.visit(endpoints[number % len(endpoints)]))
                await asyncio.sleep(self._random.uniform(0.5, 1.5) / rate)
