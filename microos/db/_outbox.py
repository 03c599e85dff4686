"""The transactional outbox: events that are committed with a record and published shortly after.

    write ─▶ one transaction: the record, and a row in `microos_outbox` for each event
                                                    │
    leader task, on one node ─▶ publish the oldest rows ─▶ delete them

If the relaying node fails after publishing events but before deleting their rows, the next leader
republishes those events with the same IDs, and the event log discards the duplicates. Each record's
events are published in version order.

The outbox table is created by the first write that includes events. Listing tables is too expensive
for frequent polling, so the node that creates the outbox table notifies the other nodes.

Events for a topic that has reached its quota remain in the outbox, without blocking the events for
other topics.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.clock import Clock
from microos._base.codec import encode
from microos._base.hashing import u64
from microos.db._backend import NEVER, RowWrite, StoredRow
from microos.db._messages import SearchRequest, TableDefinition
from microos.errors import LimitError, UncertainError
from microos.event._events import TIMEOUT, Events
from microos.event._record import EventRecord, decode_record

SCHEMA = TableDefinition("microos_outbox", {})

POLL_INTERVAL = 0.2
"""Seconds between polls for new events."""

SLOW_POLL_INTERVAL = 5.0
"""Seconds between polls while a topic is at its quota or the outbox table doesn't exist."""

REPORT_INTERVAL = 60.0
"""Seconds between reports that a topic is at its quota."""

COMMIT_DELAY_MAX = 60.0
"""An upper bound in seconds on how long a write can take to commit."""

_decode = msgspec.json.Decoder(bytes).decode


def writes(table: str, row: StoredRow, events: Sequence[EventRecord]) -> Iterator[RowWrite]:
    """Yield the outbox writes to commit together with a record."""
    writer = u64(f"{table}/{row.id}".encode())
    for number, event in enumerate(events):
        # Row IDs sort chronologically and double as event IDs, so they must never be reused.
        id = f"{row.version:016x}-{writer:016x}-{number}"
        data = msgspec.json.encode(encode(event)).decode()
        yield RowWrite(SCHEMA.name, StoredRow(id, row.version, row.version, NEVER, data), {}, 0)


async def publish_events(
    use: Callable[[Callable[[Any], Any]], Awaitable[Any]],
    is_announced: Callable[[], bool],
    events: Events,
    clock: Clock,
) -> None:
    """Relay events from a database's outbox to the event log, until cancelled.

    Args:
        use: Calls a function with the `Database`.
        is_announced: Returns whether a node has announced that the outbox exists.

    Raises:
        LimitError: If a topic remains at its quota for too long. The node logs the error and
            restarts the relay.
    """

    async def publish(records: Sequence[EventRecord]) -> None:
        if records:
            await events._append(records[0].topic, records, TIMEOUT)
            # Delete in bulk, so that the relay only has to wait behind queued application requests
            # once.
            ids = [record.id for record in records]
            await use(lambda database: database.backend.remove(SCHEMA.name, ids))

    # Also poll for the outbox table, in case the node that created it stopped before announcing it.
    list_tables_at = clock.now()
    while not is_announced():
        if clock.now() >= list_tables_at:
            if SCHEMA.name in await use(lambda database: database.tables()):
                break
            list_tables_at = clock.now() + SLOW_POLL_INTERVAL
        await clock.sleep_until(clock.now() + POLL_INTERVAL)

    after, full = "", dict[str, LimitError]()
    report = clock.now() + REPORT_INTERVAL
    while True:
        search = SearchRequest(after=after, limit=limits.DB_PAGE_MAX)
        found, now = await use(lambda d: (d.search(SCHEMA, search), d.now()))  # noqa: B023
        records = [replace(decode_record(_decode(row.data)), id=row.id) for row in found.rows]
        records = [record for record in records if record.topic not in full]
        try:
            await publish(records)
        except (LimitError, UncertainError):
            for record in records:
                if record.topic not in full:
                    try:
                        await publish([record])
                    except LimitError as error:
                        full[record.topic] = error
        if found.next and records:
            continue
        # Only advance the cursor past pages older than the maximum commit delay, because an
        # uncommitted write may still appear in a more recent page.
        if found.next and found.rows[-1].version < now - COMMIT_DELAY_MAX * 1e6:
            after = found.next
            continue
        if full and clock.now() > report:
            raise next(iter(full.values()))
        await clock.sleep_until(clock.now() + (SLOW_POLL_INTERVAL if full else POLL_INTERVAL))
        after, full = "", {}
