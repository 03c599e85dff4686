"""The interface of the stores of durable events: the log of the cluster, or Redis.

| store | used by | events are in |
|---|---|---|
| `log.EventLog` | members | the Raft log, and files of this node |
| `remote.RemoteLog` | nodes without a log | the log of a member, which answers for it |
| `redis.RedisLog` | all nodes, if `event.backend` is set | a Redis stream |
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Annotated, Protocol, TypeVar

import msgspec

from microos._base import limits
from microos.event._chunk import EventFilter
from microos.event._machine import PublishResult, Retention, SetRetention
from microos.event._record import StoredEvent

T = TypeVar("T")

READ = "microos.event.read"
"""Endpoint of members: answers `ReadEventsRequest` with a `EventPage`."""

READ_WAIT = 30.0
"""Longest wait for events in one request [s]."""


class EventPage(msgspec.Struct, frozen=True, array_like=True):
    """Events that were read together."""

    events: tuple[StoredEvent, ...]
    position: int
    """All selected events up to here are in this page or an earlier one."""
    missing: int = 0
    """Chunks that no node could send. Their events are left out."""


class ReadEventsRequest(msgspec.Struct, frozen=True, array_like=True):
    """`EventStore.read` or `EventStore.search` of a node without a log."""

    selection: EventFilter
    after: int | None = None
    """None: it is a search."""
    wait: Annotated[float, msgspec.Meta(ge=0, le=READ_WAIT)] = 0.0
    """[s]"""
    limit: Annotated[int, msgspec.Meta(ge=0)] = 0
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0
    reverse: bool = False


class EventStore(Protocol):
    """Keeps events in one order."""

    async def publish(self, records: Sequence[bytes], *, timeout: float) -> PublishResult:
        """Append encoded `Record`s, all or none.

        Raises:
            MicroosError: As `kernel.log.execute`; `LimitError`: a topic has reached its quota.
        """

    async def keep(self, command: SetRetention, *, timeout: float) -> Retention:
        """Change how long and how many events are kept; return the values that apply now."""

    async def end(self) -> int:
        """Return the position of the newest event."""

    async def read(self, after: int, selection: EventFilter, *, until: float) -> EventPage:
        """Return the next selected events after a position.

        Args:
            until: If there is none, wait for one until then, on the node's clock [s].
        """

    async def search(
        self, selection: EventFilter, *, limit: int, offset: int = 0, reverse: bool = False
    ) -> EventPage:
        """Return events in the order of the log, or in the reverse order.

        Args:
            offset: Number of selected events to leave out.
        """


def in_batches(items: Iterable[T], records_of: Callable[[T], Sequence[bytes]]) -> Iterator[list[T]]:
    """Yield the items in groups whose records fit into one call of `EventStore.publish`."""
    part: list[T] = []
    count = size = 0
    for item in items:
        records = records_of(item)
        added = sum(map(len, records))
        count, size = count + len(records), size + added
        if part and (count > limits.EVENT_BATCH_SIZE or size > limits.EVENT_BATCH_BYTES):
            yield part
            part, count, size = [], len(records), added
        part.append(item)
    if part:
        yield part
