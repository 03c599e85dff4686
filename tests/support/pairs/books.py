"""The customers, their books, and the losses that excuse a difference from the shop's records.

Like the soak test's bookkeeper, the customers write down each request and its outcome, and trust
nothing else. A request's ID, such as `eu-ann-17`, names the site and the user that it belongs to.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import count
from math import inf
from random import Random

import microos
from microos.monitor import Finding
from tests.support.pairs.journal import Outcome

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


class Loss(Enum):
    """Everything that a circumstance may declare.

    These are what any user would assume: that memory doesn't survive a power cut, or that a backup
    doesn't hold the future. A sentence in the docs is no reason to add one.
    """

    REQUESTS = auto()
    """Visitors get errors. What they were told must still be true."""
    IN_MEMORY_KEYS = auto()
    """The memory that held all replicas of a key is gone, and no disk could have saved them."""
    CACHED_KEYS = auto()
    """An external cache has restarted, and has no disk."""
    WHOLE_CLUSTER = auto()
    """All machines and disks are gone, with the in-memory keys and the `doctor` that knew them."""
    CHANGES_SINCE_BACKUP = auto()
    """A restore has undone what happened after its backup was taken."""
    UNREAD_IMPORTS = auto()
    """A provider no longer has events that this site had yet to import, because importers hold
    nothing.
    """
    ABANDONED_GROUPS = auto()
    """Groups of earlier releases have had no consumer for a week, and no longer hold events. That
    excuses none of the shop's records.
    """
    RUNNING_TASKS = auto()
    """A worker has died or lost its lease, so the Celery tasks that it had started have failed."""
    TASK_IDS = auto()
    """The IDs of finished tasks have had their hour, and must make room."""


FINDINGS = {
    Loss.IN_MEMORY_KEYS: "data_loss",
    Loss.CACHED_KEYS: "engine_down",
    Loss.WHOLE_CLUSTER: "history_replaced",
    Loss.CHANGES_SINCE_BACKUP: "history_replaced",
    Loss.UNREAD_IMPORTS: "peering",
    Loss.ABANDONED_GROUPS: "events_lost",
    Loss.TASK_IDS: "task_ids_forgotten",
}
"""The check with which `microos doctor` may report each loss."""

MUST_BE_REPORTED = (Loss.IN_MEMORY_KEYS, Loss.CACHED_KEYS, Loss.UNREAD_IMPORTS)
"""The losses of keys and events, which only count as an excuse if `doctor` has shown them."""


@dataclass
class DeclaredLoss:
    """A loss that affects the requests to some endpoints which overlap a period."""

    loss: Loss
    since: float
    until: float = inf
    endpoints: Sequence[str] = ENDPOINTS
    unsaved: Collection[tuple[str, str]] = ()
    """The records and IDs of the work that a backup lacks although it had begun before `since`,
    such as an order whose event was still in the database's outbox.
    """
    imported_ticks: Collection[str] = ()
    """The events without a consumer group that the site had imported by the end of a backup."""


@dataclass
class Request:
    id: str
    endpoint: str
    started: float
    ended: float = inf
    outcome: Outcome = "uncertain"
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
    reported_at: dict[str, float] = field(default_factory=dict)
    """When `microos doctor` last showed each check to the operator or the judge."""

    def declare(
        self, loss: Loss, since: float, until: float = inf, endpoints: Sequence[str] = ENDPOINTS
    ) -> DeclaredLoss:
        declared = DeclaredLoss(loss, since, until, endpoints)
        self.losses.append(declared)
        return declared

    def has_declared(self, loss: Loss) -> bool:
        return any(each.loss is loss for each in self.losses)

    def overlaps(self, loss: Loss, since: float, until: float) -> bool:
        """Return whether a loss of this kind has been declared for any part of a period."""
        return any(
            each.loss is loss and each.since <= until and since <= each.until
            for each in self.losses
        )

    async def read_doctor(self, node: microos.Node) -> list[Finding]:
        """Return the findings that ask for attention, and note that somebody has seen them."""
        findings = [each for each in await node.monitor.findings() if each.level != "info"]
        self.reported_at.update({each.check: now() for each in findings})
        return findings

    def is_unreported(self, declared: DeclaredLoss) -> bool:
        """Return whether `doctor` has to show a loss, and hasn't done so since it happened."""
        if declared.loss not in MUST_BE_REPORTED:
            return False
        return self.reported_at.get(FINDINGS[declared.loss], -inf) < declared.until

    def excuses(self, request: Request, *losses: Loss, record: str = "") -> list[DeclaredLoss]:
        """Return the declared losses of some kinds that affect a request, or one of its records."""

        def affects(each: DeclaredLoss) -> bool:
            # A request that its visitor has given up on can still take effect later.
            is_open = request.outcome == "uncertain" and each.loss is not Loss.REQUESTS
            overlaps = (is_open or each.since <= request.ended) and request.started <= each.until
            return overlaps or (record, request.id) in each.unsaved

        return [
            each
            for each in self.losses
            if each.loss in losses and request.endpoint in each.endpoints and affects(each)
        ]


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
