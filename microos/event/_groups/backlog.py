"""Logs the events that a group takes on when it is created, or skips when its topics change.

Threads: node only.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError
from microos.event._groups.group import ConsumerGroup
from microos.event._groups.offsets import TopicOffsets, entries_of, lowest_offset, uncovered
from microos.event._log.chunk import EventFilter
from microos.event._log.follower import next_page
from microos.event._record import StoredEvent, decode_record
from microos.event._store import EventStore
from microos.event._topic import matches_any


async def log_new_group(
    kernel: Kernel, store: EventStore, name: str, event_filter: EventFilter, after: int, end: int
) -> None:
    """Log that a group was created, with its number of events between two positions."""
    backlog = await _count(kernel, store, event_filter, after, end, lambda _: True)
    log_event(kernel.runtime.observe, "info", "event.group_created", group=name, backlog=backlog)


async def log_left_behind(
    kernel: Kernel, store: EventStore, name: str, group: ConsumerGroup, removed: tuple[str, ...]
) -> None:
    """Warn if the patterns that a release or a rollback has removed still had unhandled events."""
    is_done = group.saved_test()
    remaining = group.patterns

    def is_left(stored: StoredEvent) -> bool:
        return not (is_done(stored) or matches_any(remaining, decode_record(stored.record).topic))

    event_filter = EventFilter(removed, platform_after=group.platform_after)
    try:
        end = await store.end()
    except MicroosError:
        return
    if count := await _count(kernel, store, event_filter, group.lowest_saved(), end, is_left):
        log_event(
            kernel.runtime.observe,
            "warning",
            "event.backlog_skipped",
            group=name,
            topics=", ".join(removed),
            count=count,
            advice="the handler no longer has these topics; add them again to get the events",
        )


async def log_skipped_start(
    kernel: Kernel, store: EventStore, name: str, group: ConsumerGroup, added: tuple[str, ...]
) -> None:
    """Warn if the patterns that a release has added had events that the group will never get.

    Those from before the group was created don't count, as for the topics that it began with.
    """
    observe = kernel.runtime.observe
    entries = entries_of(group.saved, added)
    for pattern in added:
        event_filter = EventFilter((pattern,), platform_after=group.platform_after)
        # A topic that the group had before resumes at the newest offsets that were saved for it.
        former = [e for e in entries if not e.is_start and not uncovered([pattern], by=e.patterns)]
        offsets = [min(map(lowest_offset, each.progress)) for each in former]
        after = max([group.created_after, *offsets])

        count = 0
        for start in (each for each in entries_of(entries, [pattern]) if each.is_start):
            end = start.progress[0].position
            count += await _count(kernel, store, event_filter, after, end, partial(_is_on, start))
        if count:
            advice = "they precede the start of this added topic; `microos event tail` shows them"
            log_event(
                observe,
                "warning",
                "event.backlog_skipped",
                group=name,
                topics=pattern,
                count=count,
                advice=advice,
            )

        with suppress(MicroosError):
            page = await next_page(store, kernel.runtime.clock, after, event_filter, wait=0.0)
            if page.missed:
                advice = "events may have expired while the handler lacked this topic"
                log_event(
                    observe,
                    "warning",
                    "event.events_expired",
                    group=name,
                    topics=pattern,
                    advice=advice,
                )


def _is_on(entry: TopicOffsets, stored: StoredEvent) -> bool:
    return entry.covers(decode_record(stored.record).topic)


async def _count(
    kernel: Kernel,
    store: EventStore,
    event_filter: EventFilter,
    after: int,
    end: int,
    test: Callable[[StoredEvent], bool],
) -> int:
    """Count the events between two positions that pass a test, as far as they can be read."""
    count = 0
    while after < end:
        try:
            page = await next_page(store, kernel.runtime.clock, after, event_filter, wait=0.0)
        except MicroosError:
            break
        count += sum(stored.position <= end and test(stored) for stored in page.events)
        if page.position <= after:
            break
        after = page.position
    return count
