"""Collects the events for a backup."""

from __future__ import annotations

from math import inf

import trio

from microos._base import limits
from microos.errors import LimitError
from microos.event._groups.holds import Hold
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventChunk
from microos.event._log.local import EventLog
from microos.event._log.state_machine import ClosedChunk, EventStateMachine, describe_part
from microos.event._retention.shares import ChunkSieve


async def copy_events(
    log: EventLog,
    events: EventStateMachine,
    groups: GroupStateMachine,
    *,
    everything: bool,
    room: int,
) -> dict[str, bytes]:
    """Return the chunk files that a copy of the event log refers to, by name.

    Args:
        log: This node's log, which must have been pinned since before the copy was made.
        events, groups: Copies of these state machines at the same log index.
        everything: If false, `events` is first reduced to what some group still needs.
        room: The bytes that the files may have.

    Raises:
        LimitError: If the files exceed `room`.
        UnavailableError: If no node can supply one of them.
    """
    holds = groups.holds()
    files: dict[str, bytes] = {}
    remaining: list[ClosedChunk] = []
    removed: dict[str, int] = {}
    for closed in events.closed:
        await trio.lowlevel.checkpoint()
        wanted = {
            name: hold
            for name, hold in holds.items()
            if not everything and hold.may_need(closed.first, closed.last, closed.topics)
        }
        chunk = await log.load_or_raise(closed) if everything or wanted else None
        if chunk is None:
            removed |= dict.fromkeys(closed.topics, closed.last)
            continue
        rest = chunk if everything else await _needed_part(chunk, wanted, removed)
        if len(rest):
            data = rest.encode()
            part = closed if rest is chunk else describe_part([closed], rest, data, generation=0)
            remaining.append(part)
            files[part.file] = data
            room -= len(data) + len(part.file) + 16  # Each file is stored with its name.
        if room < 0:
            raise LimitError(
                f"the events exceed the backup size limit of {limits.SNAPSHOT_MAX // limits.MIB} "
                "MiB; let the consumer groups catch up, or reduce the retention with "
                "`microos event retention`"
            )
    if not everything:
        events.thin_copy(remaining, await _needed_part(events.open, holds, removed), removed)
    return files


async def _needed_part(
    chunk: EventChunk, holds: dict[str, Hold], removed: dict[str, int]
) -> EventChunk:
    """Return the events that some group needs, and note the others in `removed`."""
    sieve = ChunkSieve(chunk)
    for name, hold in holds.items():
        await trio.lowlevel.checkpoint()
        sieve.add(name, hold, loose_max=inf)
    rest, _, others = sieve.split()
    removed |= others
    return rest
