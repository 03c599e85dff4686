"""The interfaces of the backends that hold durable events.

| store | used by | keeps events in |
|---|---|---|
| `_log.EventLog` | members | the Raft log and this node's chunk files |
| `_remote.RemoteLog` | nodes without a log | the log of a member, reached by RPC |

Every node has one `EventStore`, whose consumer groups the cluster manages. If `event.backend` is
set, it also has an `EventBroker` (`_kafka/`), which takes over the application's topics.
"""

from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, Protocol

import msgspec

from microos.errors import UnavailableError
from microos.event._log.chunk import EventFilter
from microos.event._log.kept import Share
from microos.event._log.provenance import EventPeriod, Jump, Provenance
from microos.event._record import EventRecord, StoredEvent

if TYPE_CHECKING:
    from microos.event._groups.group import ConsumerGroup

READ = "microos.event.read"
"""The RPC endpoint that accepts a `ReadEventsRequest` and returns an `EventPage`."""

READ_WAIT = 30.0
"""The maximum number of seconds that one long poll waits for events."""

GAP = "events_unavailable"
"""The reason of the `UnavailableError` for retained events that no node can supply."""

GAP_ADVICE = (
    "start the nodes that stored them, repair the disk or restore the files; to accept the loss "
    "and let readers continue, run `microos forget events`"
)

EVICTED = "older events were skipped because they didn't fit in memory; set data_dir to keep more"


@contextmanager
def suppress_gap() -> Iterator[None]:
    """End the block at unavailable events. This is for status displays, which must keep working."""
    try:
        yield
    except UnavailableError as error:
        if error.reason != GAP:
            raise


class LogStatus(msgspec.Struct, frozen=True, array_like=True):
    """What the health rules need to know about the log."""

    shares: dict[str, Share] = {}
    """The groups' shares that are at least half full."""
    downtimes: tuple[tuple[float, float], ...] = ()
    """See `RetentionClock.wall_downtimes`. They are only measured once the log has an event, but
    by default every new leader publishes one."""


class EventPage(msgspec.Struct, frozen=True, array_like=True):
    """The events that one read or search returned."""

    events: tuple[StoredEvent, ...]
    position: int
    """Every matching event up to this position is in this page or an earlier one."""
    evicted: int = 0
    """The number of skipped chunks, which a cluster without data directories had no memory for."""
    expired: int = 0
    """The position of the newest expired event on any topic. Groups may keep some up to there."""
    provenance: Provenance = Provenance()
    """Only a search with a limit of 0 sets this field and the next, for peerings."""
    forgotten: int = 0
    """The position of the newest event whose loss an operator has accepted."""
    missed: int = 0
    """The newest event on the read's topics that followed its start but has been removed, or 0."""
    status: LogStatus | None = None
    """Only set for `ReadEventsRequest.asks_for_status`."""
    periods: tuple[EventPeriod, ...] = ()
    jumps: tuple[Jump, ...] = ()
    """Like `periods`, these are only set for a search with a limit of 0."""

    @property
    def has_news(self) -> bool:
        """Whether the reader must see the page, rather than keep waiting."""
        return bool(self.events or self.evicted or self.missed)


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
    asks_for_status: bool = False
    """Whether to run `EventStore.status` instead."""


class GroupLag(NamedTuple):
    """How far a group is behind, and the losses that its next consumer will record."""

    lag: int = 0
    oldest: float = 0.0
    """The Unix time of the oldest unhandled event, or 0."""
    expired: int = 0
    lost_topics: tuple[str, ...] = ()
    rejection: str = ""
    """Why the broker won't tell us about some of the group's events, which `lag` then omits."""


class EventStore(Protocol):
    """A totally ordered log of events. A read that reaches unavailable ones fails with `GAP`."""

    async def end(self) -> int:
        """Return the position of the newest event."""

    async def status(self) -> LogStatus:
        """Return what the health rules need to know."""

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


class BrokerSubscription(Protocol):
    """A reader's offset in each partition of some topics."""

    async def read(self) -> Sequence[StoredEvent]:
        """Wait for the next events, for as long as it takes. Cancelling this loses none."""

    def close(self) -> None:
        """Stop reading."""


class EventBroker(Protocol):
    """A partitioned log that manages its own consumer groups, and doesn't deduplicate.

    It holds the topics for which `is_broker_topic` is true. Unless noted otherwise, its methods
    raise `UnavailableError` if it is unreachable, and `RejectedError` if it denies the request.
    """

    name: str

    def check_topic(self, topic: str) -> None:
        """Raise `ValueError` if the broker doesn't allow a topic's name."""

    def publish(self, records: Sequence[EventRecord], timeout: float) -> Awaitable[list[int]]:
        """Append records that have IDs, and return their positions.

        This runs in the caller's thread (see `in_caller`).

        Raises:
            UncertainError: If any of the records may have been stored.
        """

    def consumer(self, log_consumer: Any, writer: Any) -> Any:
        """Return a `GroupConsumer` that feeds the broker's events to another one's handler."""

    async def search(
        self, event_filter: EventFilter, count: int, *, reverse: bool = False
    ) -> list[StoredEvent]:
        """Return up to `count` matching events, oldest first unless `reverse` is set."""

    async def fetch(self, locations: Sequence[tuple[str, int]]) -> dict[int, StoredEvent]:
        """Return the retained events among those with the given topics and positions."""

    async def subscribe(
        self, event_filter: EventFilter, hint: Any, *, at_end: bool
    ) -> BrokerSubscription:
        """Start reading values of type `hint`, at the end or else at the filter's `since`."""

    async def lag(self, name: str, group: ConsumerGroup, *, with_age: bool) -> GroupLag:
        """Return a group's lag and, with `with_age`, the Unix time of its oldest event."""

    async def delete_group(self, name: str) -> bool:
        """Delete a group's offsets, or return False if they are another cluster's.

        Raises:
            ConflictError: If the group still has consumers.
        """

    async def adopt_group(self, name: str) -> None:
        """Take a group over from another cluster, or raise `ConflictError` if it has consumers."""
