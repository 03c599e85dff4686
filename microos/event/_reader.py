"""Reads events on behalf of the application: pages for searches, and subscriptions."""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

from microos._base.security.actors import actor
from microos._base.telemetry.log_record import log_event
from microos._base.types import unpack_position
from microos._base.values import Codec
from microos._kernel.execution.handle import in_caller, in_node, in_node_now
from microos._kernel.execution.iterator import ClosableIterator, Release
from microos._kernel.kernel import Kernel
from microos.errors import RejectedError, UnavailableError, UncertainError
from microos.event._log.chunk import EventFilter
from microos.event._log.follower import RETRY_DELAY, next_page
from microos.event._log.provenance import epoch_of, event_position
from microos.event._record import (
    Event,
    StoredEvent,
    decode_event,
    decode_record,
)
from microos.event._store import (
    EVICTED,
    BrokerSubscription,
    EventBroker,
    EventPage,
    EventStore,
)
from microos.event._topic import (
    is_broker_topic,
    may_read,
    require_subscribable,
)

BARRIER_TIMEOUT = 5.0
"""Seconds to wait for a quorum to confirm where the log ends."""


class LogCursor(NamedTuple):
    """How far a subscription has read the event log."""

    position: int
    timeline: int
    """The `StoreReads.timeline` under which the position was obtained."""
    known_gap: int | None = None
    """The reader knows that events up to here may be gone. None means all that are gone now."""


class StoreReads:
    """Reads from a node's backends, enforcing the authorization policy."""

    def __init__(self, kernel: Kernel, store: EventStore, broker: EventBroker | None) -> None:
        self._kernel = kernel
        self._access = kernel.access
        self._clock = kernel.runtime.clock
        self.store = store
        self._broker = broker

    @property
    def timeline(self) -> int:
        """Increases whenever the log is replaced by one that reuses its positions."""
        return self._kernel.state_machines.timeline

    def broker_for(self, event_filter: EventFilter, after: int | None = None) -> EventBroker | None:
        """Return the broker if it holds a filter's one pattern, and reject `after` if it does."""
        if self._broker is None or not is_broker_topic(event_filter.patterns[0]):
            return None
        if after:
            raise RejectedError(
                f"event.backend: {self._broker.name} has no order across partitions, so reading "
                "after a position is not supported; pass `since`, or use a consumer group"
            )
        return self._broker

    async def read_broker(
        self, subscription: BrokerSubscription, event_filter: EventFilter
    ) -> Sequence[StoredEvent]:
        """Like `read_after`, for a subscription to the broker."""
        while True:
            require_subscribable(self._access, event_filter.patterns)
            with self._kernel.access_control.until_rules_change():
                if events := self.readable(await subscription.read()):
                    return events

    async def read(self, after: int, event_filter: EventFilter) -> EventPage:
        """Return the next page of events after a position, without waiting for new ones."""
        page = await self.store.read(after, event_filter, until=self._clock.now())
        self.report_evicted(page, event_filter)
        return page

    async def resume_search(self, after: int, event_filter: EventFilter) -> Sequence[StoredEvent]:
        """Like `read`, for an application that has kept a position, or passes 0 to start.

        Raises:
            RejectedError: If the next events may have expired, or the position is another log's.
        """
        if (shared := await self._last_shared(after)) is not None:
            raise _foreign_position_error(after, shared)
        page = await self.read(after, event_filter)
        if after and page.missed:
            # A search can only get past a gap by jumping to its end, so return the events that
            # groups keep within it first.
            if kept := [each for each in page.events if each.position <= page.missed]:
                return kept
            raise _gap_error(event_filter, after, page.missed)
        return page.events

    async def resume_subscription(self, after: int) -> int | None:
        """Return where to go on if a position is another log's. This outlasts any outage."""
        return await self._outlasting_outages(partial(self._last_shared, after))

    async def _outlasting_outages[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await operation()
            except UnavailableError, UncertainError:
                await self._clock.sleep(RETRY_DELAY)

    async def _describe_log(self) -> EventPage:
        return await self.store.search(EventFilter(), limit=0)

    async def _last_shared(self, position: int) -> int | None:
        """Return where to go on if a rebuild or a restore has replaced a position's log, or None.

        A reader that went on from there would skip our events before it, and wouldn't know that the
        other log had more (`event/_log/provenance.py`).
        """
        if not epoch_of(position):
            return None  # This precedes the events of every log.
        log = await self._describe_log()
        if position > log.position:
            await self._kernel.log.barrier(timeout=BARRIER_TIMEOUT)  # This node may merely lag.
            log = await self._describe_log()

        # Find the last event before the position, if the log was cut off there.
        if position <= log.position:
            last = next(
                (jump.last for jump in log.jumps if jump.last < position < jump.start), None
            )
            if last is None:
                return None
        else:
            group = await self._kernel.log.wait_joined(self._clock.now() + BARRIER_TIMEOUT)
            last = log.position if epoch_of(log.position) < group.state_machines.epoch else 0
        # If a restore has undone the rest of its epoch, the reader has seen all that comes before.
        return last if epoch_of(last) == epoch_of(position) else 0

    def readable(self, events: Sequence[StoredEvent]) -> Sequence[StoredEvent]:
        """Filter out the events that the caller isn't allowed to read."""
        if not self._access.guards_data and actor.get() is None:
            return events
        return [each for each in events if may_read(self._access, decode_record(each.record).topic)]

    async def read_after(
        self, cursor: LogCursor, event_filter: EventFilter
    ) -> tuple[Sequence[StoredEvent] | None, LogCursor]:
        """Wait for a subscription's next events, and return them with the cursor that follows them.

        The events are None if some have been removed before the reader got to them.

        Raises:
            UnauthorizedError: If the caller isn't, or is no longer, allowed to read the topic.
        """
        state_machines = self._kernel.state_machines
        while True:
            # Check in every round, because the caller may have lost its permission while waiting.
            require_subscribable(self._access, event_filter.patterns)
            if cursor.timeline != self.timeline:
                cursor = await self._rewound_to_fork(cursor)
                continue  # The timeline may have changed again.

            page = None
            with (
                self._kernel.access_control.until_rules_change(),
                state_machines.until_timeline_replaced(),
            ):
                page = await next_page(self.store, self._clock, cursor.position, event_filter)
            if page is None:  # A change of the policy or of the timeline has cancelled the wait.
                continue

            if cursor.known_gap is None:
                cursor = cursor._replace(known_gap=max(page.expired, page.missed))
            elif page.missed > cursor.known_gap:
                return None, cursor._replace(known_gap=page.missed)

            # Move past the page even if the caller may read none of it.
            self.report_evicted(page, event_filter)
            cursor = cursor._replace(position=page.position)
            events = self.readable(page.events)
            if events:
                return events, cursor

    async def _rewound_to_fork(self, cursor: LogCursor) -> LogCursor:
        """Return where a cursor from an earlier timeline continues in the current one."""
        # The new timeline reuses the positions from the fork on, so a cursor that stayed beyond the
        # fork would skip events.
        timeline = self.timeline
        fork = self._kernel.state_machines.forked_at
        log = await self._outlasting_outages(self._describe_log)
        # A client may have read from the new timeline before it heard of it. If that one has jumped
        # since the fork, the position tells, and we needn't repeat those events.
        starts = [jump.start for jump in log.jumps if jump.entry >= fork]
        if starts and starts[-1] <= cursor.position <= log.position:
            return cursor._replace(timeline=timeline)
        if epoch_of(fork):
            fork = event_position(log.jumps, *unpack_position(fork))
        position = min(cursor.position, fork - 1)
        return LogCursor(position, timeline, cursor.known_gap and min(cursor.known_gap, position))

    def report_evicted(self, page: EventPage, event_filter: EventFilter) -> None:
        if page.evicted:
            self.report_failure(event_filter.patterns[0], EVICTED)

    def report_failure(self, topic: str, reason: str) -> None:
        """Log an event that a subscription has to skip."""
        log_event(
            self._kernel.runtime.observe,
            "warning",
            "messages.message_failed",
            subscriber="node.events",
            topic=topic,
            error=reason,
        )


class EventReader[T](ClosableIterator[Event[T]]):
    """An async iterator over the events on a topic, as returned by `Topic.subscribe`.

    The iterator waits for new events indefinitely, and keeps retrying while the event store is
    unreachable. Iterating raises `UnauthorizedError` if the caller isn't, or is no longer, allowed
    to read the topic. Cancelling a task that is waiting for an event leaves the subscription open.

    A subscription doesn't keep events from expiring. If some may have been removed before it has
    read them, iterating raises `RejectedError` with the reason `expired`, whose `facts["position"]`
    is the newest that may be missing. To accept the gap, catch that inside the `async with` block,
    and iterate again. An `after` from a log that a rebuild or a restore has replaced raises the
    same error, and the subscription goes on after the error's position, which may be 0.

    Don't instantiate this class yourself.

    Example:
        >>> placed = node.events.topic("order.placed", int)
        >>> ids = await placed.publish_many([500, 995])
        >>> async with placed.subscribe(since=0) as events:
        ...     print((await anext(events)).value, (await anext(events)).value)
        500 995
    """

    def __init__(
        self, reads: StoreReads, event_filter: EventFilter, codec: Codec[T], after: int | None
    ) -> None:
        self._reads = reads
        self._filter = event_filter
        self._codec = codec
        self._starts_at_end = after is None
        self._cursor = self._cursor_at(after or 0)
        self._pending: deque[StoredEvent] = deque()
        self._subscription: BrokerSubscription | None = None
        self._start_error: RejectedError | None = None
        """What the first read raises. Raising it any earlier would end the subscription."""
        self._before_decoding: Callable[[], Awaitable[None]] | None = None
        """What an HTTP stream awaits, so that it can't take more than its share of the thread."""

    def _cursor_at(self, after: int) -> LogCursor:
        # Only a reader that names neither a position nor a time asks for whatever is retained.
        known_gap = after if after or self._filter.since else None
        return LogCursor(after, self._reads.timeline, known_gap)

    async def _acquire(self) -> Release | None:
        if broker := self._reads.broker_for(self._filter, self._cursor.position):
            at_end = self._starts_at_end
            self._subscription = await broker.subscribe(
                self._filter, self._codec.hint, at_end=at_end
            )
            return self._subscription.close
        if self._starts_at_end:
            end = await self._reads.store.end()
            self._cursor = LogCursor(end, self._cursor.timeline, known_gap=end)
        elif (shared := await self._reads.resume_subscription(self._cursor.position)) is not None:
            self._start_error = _foreign_position_error(self._cursor.position, shared)
            self._cursor = self._cursor_at(shared)
        return None

    @in_caller
    async def __anext__(self) -> Event[T]:
        """Return the next event. Events of the wrong type are logged and skipped."""
        while True:
            found = await in_node(self._next())
            if self._before_decoding is not None:
                await self._before_decoding()
            try:
                return decode_event(found, self._codec)
            except RejectedError as error:
                in_node_now(
                    partial(self._reads.report_failure, self._filter.patterns[0], str(error))
                )

    async def _receive(self) -> StoredEvent:
        if error := self._start_error:
            self._start_error = None
            raise error
        while not self._pending:
            if self._subscription is None:
                read = self._reads.read_after(self._cursor, self._filter)
                found, self._cursor = await self._unless_closed(read)
                if found is None:
                    position, _, newest = self._cursor
                    raise _gap_error(self._filter, position, newest or 0)
            else:
                receive = self._reads.read_broker(self._subscription, self._filter)
                found = await self._unless_closed(receive)
            self._pending.extend(found)
        return self._pending.popleft()


def pace_decoding[T](reader: EventReader[T], wait: Callable[[], Awaitable[None]] | None) -> None:
    """Have a reader await `wait()` before it decodes each event."""
    reader._before_decoding = wait


def _gap_error(event_filter: EventFilter, after: int, newest: int) -> RejectedError:
    # The log remembers only so much of what it has removed, so it errs on the side of reporting.
    since = event_filter.since
    start = f"since the Unix time {since:.0f}" if since and not after else f"after position {after}"
    return RejectedError(
        f"events on {event_filter.patterns[0]!r} {start} may have expired, up to position "
        f"{newest}; to go on without them, read again with after={newest}; to miss none, use a "
        "handler with durable=True",
        reason="expired",
        position=newest,
    )


def _foreign_position_error(after: int, shared: int) -> RejectedError:
    advice = "to read all retained events, read again with after=0"
    if shared:
        advice = f"to go on with the events since the restore, read again with after={shared}"
    return RejectedError(
        f"position {after} is not in this event log, so it comes from another cluster or from "
        f"before a rebuild or a restore, and the events that followed it may be lost; {advice}",
        reason="expired",
        position=shared,
    )


class PageIterator:
    """Pages through the matching events that existed when iteration began."""

    def __init__(self, reads: StoreReads, event_filter: EventFilter, after: int = 0) -> None:
        self._reads = reads
        self._filter = event_filter
        self.position = after
        self._end: int | None = None

    def __aiter__(self) -> PageIterator:
        return self

    async def __anext__(self) -> tuple[StoredEvent, ...]:
        if self._end is None:
            self._end = await self._reads.store.end()
        if self.position >= self._end:
            raise StopAsyncIteration
        page = await self._reads.read(self.position, self._filter)
        self.position = page.position
        return page.events
