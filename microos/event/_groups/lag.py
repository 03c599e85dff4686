"""Measures how far consumer groups are behind."""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from microos._base.telemetry.metric_registry import MetricFamily, Sample
from microos.event._groups.failures import FailuresSnapshot, GroupFailures
from microos.event._groups.group import ConsumerGroup
from microos.event._groups.holds import Hold
from microos.event._groups.offsets import TopicOffsets
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventFilter
from microos.event._reader import PageIterator, StoreReads
from microos.event._record import StoredEvent, decode_record
from microos.event._store import EventBroker, GroupLag, suppress_gap

LAG_MAX = 10_000
"""The cap on a group's reported lag, because counting it requires scanning the event log."""


class _CleanScan(NamedTuple):
    """A position up to which a scan found no unhandled events for a group."""

    group: ConsumerGroup
    saved: list[TopicOffsets]
    """The group replaces this list whenever its topics change, even if they change back."""
    position: int


class _Unhandled(NamedTuple):
    """The unhandled events that a scan has found."""

    total: int
    oldest: StoredEvent | None


class LagMeter:
    """Counts the events that a group has yet to handle, in the store and in the broker."""

    def __init__(
        self, state_machine: GroupStateMachine, reads: StoreReads, broker: EventBroker | None
    ) -> None:
        self._state_machine = state_machine
        self._reads = reads
        self._broker = broker
        self._handled_until: dict[str, _CleanScan] = {}
        """Where the next scan can start, by group name."""

    async def collect(self, timeout: float) -> list[MetricFamily]:
        samples = []
        for name in sorted(self._state_machine.groups):
            lag = (await self.measure(name, with_age=False)).lag
            samples.append(Sample((name,), float(lag)))
        help = f"Events that a consumer group has yet to handle, capped at {LAG_MAX}."
        return [MetricFamily("microos_consumer_lag", "gauge", help, ("group",), samples)]

    async def measure(self, name: str, *, with_age: bool = True) -> GroupLag:
        """Return a group's lag, and the Unix time of its oldest unhandled event or else 0."""
        group = self._state_machine.groups.get(name)
        if group is None:
            return GroupLag()
        lag, oldest = LAG_MAX, 0.0  # Unavailable events can't be counted, and hold the group up.
        with suppress_gap():
            lag, oldest = await self._in_store(name, group)
        in_broker = GroupLag()
        if self._broker is not None:
            in_broker = await self._broker.lag(name, group, with_age=with_age)
        times = [time for time in (oldest, in_broker.oldest) if time]  # 0 stands for no event.
        lag = min(lag + in_broker.lag, LAG_MAX)
        return in_broker._replace(lag=lag, oldest=min(times, default=0.0))

    async def _in_store(self, name: str, group: ConsumerGroup) -> tuple[int, float]:
        """Return the lag and the oldest event's time, for the events in the store.

        The lag consists of the events that the commits list as pending, and of the unhandled ones
        that a scan finds after the group's lowest offset.
        """
        self._forget_deleted_groups()

        # The scan won't see the pending events up to its start, so count those separately.
        after = self._scan_start(name, group)
        pending = _pending_positions(group, until=after)
        oldest_pending = await self._first_event_from(group, min(pending)) if pending else None
        if not group.consumers:
            # Nobody has the expired ones in memory, or is there to take them off the list.
            first = inf if oldest_pending is None else oldest_pending.position
            pending = [position for position in pending if position >= first]
        scanned = await self._scan(name, group, after, limit=LAG_MAX - len(pending))

        oldest = scanned.oldest if oldest_pending is None else oldest_pending
        oldest_time = 0.0 if oldest is None else decode_record(oldest.record).time / 1e6
        return len(pending) + scanned.total, oldest_time

    async def _first_event_from(self, group: ConsumerGroup, position: int) -> StoredEvent | None:
        """Return a group's event at a position or, if that has expired, the next one, if any."""
        pages = PageIterator(self._reads, group.event_filter(), after=position - 1)
        first_page: Sequence[StoredEvent] = await anext(pages, ())
        return first_page[0] if first_page else None

    async def _scan(self, name: str, group: ConsumerGroup, after: int, limit: int) -> _Unhandled:
        """Count a group's unhandled events after a position, and note where to start next time.

        The scan stops after the page with which the count reaches `limit`.
        """
        is_handled = group.progress()
        hold = Hold(name, group, GroupFailures(FailuresSnapshot()))  # Dead letters aren't lag.
        saved = group.saved  # The topics may change during the scan.

        def is_unhandled(stored: StoredEvent) -> bool:
            if not saved:  # The offsets apply to all of its topics, so we needn't decode the event.
                return not is_handled(stored.position, stored.key)
            return hold.is_unhandled(decode_record(stored.record).topic, stored)

        event_filter = EventFilter(group.wanted_patterns(), platform_after=group.platform_after)
        pages = PageIterator(self._reads, event_filter, after)
        total = 0
        oldest: StoredEvent | None = None
        async for page in pages:
            unhandled = list(filter(is_unhandled, page))
            total += len(unhandled)
            if oldest is None and unhandled:
                oldest = unhandled[0]
            # While everything so far is handled, the next scan can start here.
            if total == 0:
                self._handled_until[name] = _CleanScan(group, saved, pages.position)
            if total >= limit:
                break
        return _Unhandled(total, oldest)

    def _scan_start(self, name: str, group: ConsumerGroup) -> int:
        """Return a position up to which only a group's pending events are unhandled."""
        offsets = []
        for partition in group.partitions:
            offsets.append(partition.progress.position)
            offsets += [position for _, position in partition.progress.lagging]
        if group.standbys:
            offsets.append(group.lowest_saved())
        # The offsets of idle partitions are rarely committed, so resume where the last scan ended,
        # unless the group has since been recreated or has changed its topics.
        scan = self._handled_until.get(name)
        if scan is not None and scan.group is group and scan.saved is group.saved:
            return max(min(offsets), scan.position)
        return min(offsets)

    def _forget_deleted_groups(self) -> None:
        groups = self._state_machine.groups
        if len(self._handled_until) > len(groups):
            self._handled_until = {
                name: scan for name, scan in self._handled_until.items() if name in groups
            }


def _pending_positions(group: ConsumerGroup, until: int) -> list[int]:
    """Return the positions up to `until` that a group's commits list as pending."""
    return [
        event.position
        for partition in group.partitions
        for event in partition.progress.pending
        if event.position <= until
    ]
