"""The interface that all durable event stores implement.

| store | used by | keeps events in |
|---|---|---|
| `_log.EventLog` | members | the Raft log and this node's chunk files |
| `_remote.RemoteLog` | nodes without a log | the log of a member, reached by RPC |
| `_redis.RedisLog` | all nodes, if `event.backend` is set | a Redis stream |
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
"""The RPC endpoint that accepts a `ReadEventsRequest` and returns an `EventPage`."""

READ_WAIT = 30.0
"""The maximum number of seconds that one long poll waits for events."""


class EventPage(msgspec.Struct, frozen=True, array_like=True):
    """The events that one read or search returned."""

    events: tuple[StoredEvent, ...]
    position: int
    """Every matching event up to this position is in this page or an earlier one."""
    missing: int = 0
    """The number of chunks that were skipped because no node could supply them."""


class ReadEventsRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to run `EventStore.read` or `search` for a node that has no local event log."""

    event_filter: EventFilter
    after: int | None = None
    """The position to read after, or None for a search."""
    wait: Annotated[float, msgspec.Meta(ge=0, le=READ_WAIT)] = 0.0
    """Seconds to wait if there are no matching events yet."""
    limit: Annotated[int, msgspec.Meta(ge=0)] = 0
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0
    reverse: bool = False


class EventStore(Protocol):
    """A totally ordered log of events."""

    async def publish(self, records: Sequence[bytes], *, timeout: float) -> PublishResult:
        """Atomically append encoded `EventRecord`s.

        Raises:
            LimitError: If a topic has reached its quota.
            MicroosError: Any error raised by `kernel.log.execute`.
        """

    async def set_retention(self, command: SetRetention, *, timeout: float) -> Retention:
        """Update the retention policy, and return the policy now in effect."""

    async def end(self) -> int:
        """Return the position of the newest event."""

    async def read(self, after: int, event_filter: EventFilter, *, until: float) -> EventPage:
        """Return the next matching events after a position.

        Args:
            until: If no matching events are available yet, wait until this time on the node's
                clock.
        """

    async def search(
        self, event_filter: EventFilter, *, limit: int, offset: int = 0, reverse: bool = False
    ) -> EventPage:
        """Return up to `limit` matching events in log order, or newest first with `reverse`.

        Args:
            offset: The number of matching events to skip.
        """


def in_batches(items: Iterable[T], records_of: Callable[[T], Sequence[bytes]]) -> Iterator[list[T]]:
    """Split `items` into batches whose records fit into one `EventStore.publish` call."""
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
