"""Measures how far consumer groups are behind."""

from __future__ import annotations

from collections.abc import Sequence

from microos._telemetry.metric_registry import MetricFamily, Sample
from microos.event._group_state_machine import ConsumerGroup, GroupStateMachine
from microos.event._reader import PageIterator, StoreReads
from microos.event._record import StoredEvent, decode_record
from microos.event._store import EventBroker

LAG_MAX = 10_000
"""The cap on a group's reported lag, because counting it requires scanning the event log."""


class LagMeter:
    """Counts the events that a group has yet to handle, in the store and in the broker."""

    def __init__(
        self, state_machine: GroupStateMachine, reads: StoreReads, broker: EventBroker | None
    ) -> None:
        self._state_machine = state_machine
        self._reads = reads
        self._broker = broker
        self._handled_until: dict[str, tuple[ConsumerGroup, tuple[str, ...], int]] = {}
        """For each group and its patterns, a position up to which it has no lag."""

    async def collect(self, timeout: float) -> list[MetricFamily]:
        names = sorted(self._state_machine.groups)
        samples = [
            Sample((name,), float((await self.measure(name, with_age=False))[0])) for name in names
        ]
        help = f"Events that a consumer group has yet to handle, capped at {LAG_MAX}."
        return [MetricFamily("microos_consumer_lag", "gauge", help, ("group",), samples)]

    async def measure(self, name: str, *, with_age: bool = True) -> tuple[int, float]:
        """Return a group's lag, and the Unix time of its oldest unhandled event or else 0."""
        group = self._state_machine.groups.get(name)
        if group is None:
            return 0, 0.0
        lag, oldest = await self._in_store(name, group)
        if self._broker is not None:
            more, time = await self._broker.lag(name, group, with_age=with_age)
            lag, oldest = lag + more, min(oldest or time, time or oldest)
        return min(lag, LAG_MAX), oldest

    async def _in_store(self, name: str, group: ConsumerGroup) -> tuple[int, float]:
        known = self._state_machine.groups
        if len(self._handled_until) > len(known):
            self._handled_until = {n: each for n, each in self._handled_until.items() if n in known}
        progress = [partition.progress for partition in group.partitions]
        after = min(until for each in progress for _, until in ((0, each.position), *each.lagging))
        # The offsets of idle partitions are rarely committed, so resume where the last scan ended.
        scanned, patterns, until = self._handled_until.get(name, (None, (), 0))
        if scanned is group and patterns == group.patterns:
            after = max(after, until)
        pending = [e.position for each in progress for e in each.pending if e.position <= after]
        lag = len(pending)
        first: Sequence[StoredEvent] = ()
        if pending:
            first = await anext(
                PageIterator(self._reads, group.event_filter(), min(pending) - 1), ()
            )
        is_handled, patterns, unread = group.progress(), group.patterns, 0
        pages = PageIterator(self._reads, group.event_filter(), after)
        async for page in pages:
            unhandled = [found for found in page if not is_handled(found.position, found.key)]
            unread, first = unread + len(unhandled), first or unhandled
            if not (unread or pages.missing):
                self._handled_until[name] = group, patterns, pages.position
            if lag + unread >= LAG_MAX:
                break
        oldest = decode_record(first[0].record).time / 1e6 if first else 0.0
        return lag + unread, oldest
