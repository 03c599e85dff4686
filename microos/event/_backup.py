"""Collects the events for a backup.

A backup takes all retained events, because a group that has yet to be deployed may want any of
them. If that is too much, it gives up in this order:

1. The events that no group needs.
2. The backlogs of whole groups, beginning with those whose hold has ended, and then the largest.

A chunk that no node can supply only costs the events in it.
"""

from collections import Counter
from collections.abc import Collection
from contextlib import suppress

import msgspec
import trio

from microos._base import limits
from microos.errors import UnavailableError
from microos.event._groups.holds import Hold
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventChunk
from microos.event._log.closed import ClosedChunk, describe_part
from microos.event._log.local import EventLog
from microos.event._log.state_machine import EventStateMachine

EVENT_OVERHEAD = 32
"""An upper bound for the bytes that an event takes in a file, besides its record."""


class CopiedEvents(msgspec.Struct):
    """The part of the event log that goes into a backup."""

    files: dict[str, bytes] = {}
    """The chunk files that the state machine refers to, by name."""
    lacks: list[str] = []
    """Describes what should be included but isn't."""
    missing: dict[str, int] = {}
    """For each group that needs some of that, how many events. Each of the `gaps` counts as 1."""
    gaps: list[ClosedChunk] = []
    """The chunks that should be included, but that no node could supply."""


async def copy_events(
    log: EventLog,
    events: EventStateMachine,
    groups: GroupStateMachine,
    *,
    everything: bool,
    room: int,
) -> CopiedEvents:
    """Reduce a copy of the event log to what goes into a backup.

    Args:
        log: This node's log, which must have been pinned since before the copy was made.
        events, groups: Copies of these state machines at the same log index.
        everything: Whether the backup is incomplete without the events that no group needs.
        room: The bytes that the events may have, including those of the open chunk.
    """
    # The log no longer waits for a group whose hold has ended, but that group still gets whatever
    # hasn't expired, so a backup makes no difference between the states.
    holds = {
        name: Hold(name, msgspec.structs.replace(group, hold="loose"), groups.failures[name])
        for name, group in groups.groups.items()
    }
    too_large = f"they exceed the backup size limit of {limits.SNAPSHOT_MAX // limits.MIB} MiB"
    lacks: list[str] = []

    scan = await _Scan(holds, room, keeps_all=True).run(log, events)
    counts, sizes, unreadable = scan.counts, scan.sizes, scan.unreadable
    if scan.room < 0:
        if everything:
            lacks.append(f"the events that no group needs ({too_large})")
        scan = await _Scan(holds, room).run(log, events, unreadable)

    missing: Counter[str] = Counter()
    if scan.room < 0:
        # Groups may share events, so adding up their sizes errs on the safe side.
        left = room
        for name in sorted(sizes, key=lambda n: (groups.groups[n].hold == "ended", sizes[n])):
            if sizes[name] <= left:
                left -= sizes[name]
            else:
                missing[name] = counts[name]
        lacks.append(
            f"the events and dead letters of the groups {', '.join(sorted(missing))} ({too_large}; "
            "let those groups catch up, or delete them with `microos event delete-group`)"
        )
        fitting = {name: hold for name, hold in holds.items() if name not in missing}
        scan = await _Scan(fitting, room).run(log, events, unreadable)

    gaps = [
        closed
        for closed in scan.unreadable
        if everything or any(_may_need(hold, closed) for hold in holds.values())
    ]
    if gaps:
        missing.update(name for gap in gaps for name in holds if _may_need(holds[name], gap))
        lacks.append(
            f"the events in {len(gaps)} of the log's files, such as {gaps[0].file} (no node can "
            "supply them; bring back a node that has them, or run `microos forget events`)"
        )
    if scan.removed:
        events.thin_copy(scan.closed, scan.open, scan.removed)
    return CopiedEvents(scan.files, lacks, dict(missing), gaps)


def _may_need(hold: Hold, closed: ClosedChunk) -> bool:
    return hold.may_need(closed.first, closed.last, closed.topics)


class _Scan:
    """One pass over the log, which keeps either all events or those that some groups need.

    It goes on counting after it has run out of room, but collects no more files.
    """

    def __init__(self, holds: dict[str, Hold], room: int, *, keeps_all: bool = False) -> None:
        self._holds = holds
        self._keeps_all = keeps_all
        self.room = room
        self.closed: list[ClosedChunk] = []
        self.open = EventChunk()
        self.files: dict[str, bytes] = {}
        self.removed: dict[str, int] = {}
        """The position of each topic's newest event that wasn't kept."""
        self.unreadable: list[ClosedChunk] = []
        self.counts: Counter[str] = Counter()
        self.sizes: Counter[str] = Counter()
        """The number and the bytes of the events that each group needs."""

    async def run(
        self, log: EventLog, events: EventStateMachine, unreadable: Collection[ClosedChunk] = ()
    ) -> _Scan:
        for closed in events.closed:
            await trio.lowlevel.checkpoint()
            holds = {name: hold for name, hold in self._holds.items() if _may_need(hold, closed)}
            chunk = None
            if holds or (self._keeps_all and self.room >= 0):
                is_readable = False
                if closed not in unreadable:
                    with suppress(UnavailableError):
                        chunk = await log.load_or_raise(closed)
                        is_readable = True
                if not is_readable:
                    self.unreadable.append(closed)
            if chunk is None:
                self.removed |= dict.fromkeys(closed.topics, closed.last)
                continue
            rest = await self._kept_part(chunk, holds)
            if len(rest) and self.room >= 0:
                data = rest.encode()
                part = closed
                if len(rest) < len(chunk):
                    part = describe_part([closed], rest, data, generation=0)
                self.closed.append(part)
                self.files[part.file] = data
        self.open = await self._kept_part(events.open, self._holds)
        return self

    async def _kept_part(self, chunk: EventChunk, holds: dict[str, Hold]) -> EventChunk:
        needed: set[int] = set()
        for name, hold in holds.items():
            await trio.lowlevel.checkpoint()
            topics = set(filter(hold.concerns, chunk.topics))
            for topic, stored in chunk.with_topics() if topics else ():
                if topic in topics and hold.claim(topic, stored):
                    needed.add(stored.position)
                    self.counts[name] += 1
                    self.sizes[name] += len(stored.record) + EVENT_OVERHEAD

        rest = EventChunk()
        for topic, stored in chunk.with_topics():
            if self._keeps_all or stored.position in needed:
                rest.add(topic, stored)
                self.room -= len(stored.record) + EVENT_OVERHEAD
            else:
                self.removed[topic] = stored.position
        return rest
