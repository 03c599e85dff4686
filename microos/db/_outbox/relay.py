"""The transactional outbox: events that are committed with a record and published shortly after.

    write ─▶ one transaction: the record, and an outbox row for each event
                                                    │
    leader task, on one node ─▶ publish the oldest rows ─▶ delete them

One relay serves two kinds of outbox: the table `microos_outbox` of a served database, which is
defined here, and a table in the application's own schema (`table.py`). The latter can
also hold tasks (`tasks.py`). Only the cluster that owns a table relays it
(`owners.py`).

The relay keeps no cursor. Each poll reads the oldest remaining rows in a single query, so a row
that commits late is simply found later, and a row is never seen without the rows that were
committed before it was written. If the relaying node fails after publishing events but before
deleting their rows, the next leader republishes them with the same IDs.

Events for a topic that is rejected, for example at its quota, remain in the outbox without blocking
the events for other topics. Whoever can write to the database can forge a row, so the relay
validates and authorizes each event again.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.encoding.hashing import u64
from microos._base.timing.clock import Clock
from microos.db._backends.backend import (
    MUST_NOT_EXIST,
    NEVER,
    FieldCondition,
    RowQuery,
    RowWrite,
    StoredRow,
)
from microos.db._outbox.owners import OutboxOwners, OutboxOwnership
from microos.db._records.messages import TableDefinition
from microos.errors import (
    MicroosError,
    RejectedError,
    RemoteProtocolError,
    UncertainError,
)
from microos.event._record import EventRecord, decode_record
from microos.event._writer import TIMEOUT, EventWriter, is_refusal

SCHEMA = TableDefinition("microos_outbox", {"topic": "text"})

OWNER_ROW = "outbox owner"
"""The row in a served database's catalog that names the cluster which owns the outbox."""

POLL_INTERVAL = 0.2
"""Seconds between polls for new events."""

SLOW_POLL_INTERVAL = 5.0
"""Seconds between attempts while a topic is rejected or the outbox table doesn't exist."""

REPORT_INTERVAL = 60.0
"""Seconds between reports that a topic is rejected."""


class OutboxRow(NamedTuple):
    """An event or a task that is waiting to be relayed."""

    id: str
    topic: str
    """The value that identifies the topic in the table."""
    record: bytes
    """The encoded `EventRecord` or `OutboxTask`."""
    position: int = 0
    """The primary key in an application's table. A served database uses `id`."""


class OutboxStore(Protocol):
    """The table that a relay drains."""

    is_for_callers: bool
    """Whether the events come from other services than the relay's own."""

    def topic_value(self, topic: str) -> str:
        """Return the value that identifies a topic in the table."""

    async def oldest(self, skipped: Collection[str]) -> Sequence[OutboxRow]:
        """Return the oldest rows, from one snapshot, except for those of the `skipped` topics."""

    async def remove(self, rows: Sequence[OutboxRow]) -> None:
        """Delete rows whose events have been published."""


class _RejectedTopics:
    """The topics that a relay skips for now, because one of their events was rejected."""

    def __init__(self, clock: Clock) -> None:
        self.errors: dict[str, MicroosError] = {}
        """The reason for each topic's rejection."""
        self._clock = clock
        self._retry_at = clock.now()
        self._report_at = clock.now() + REPORT_INTERVAL

    async def oldest_of_others(self, store: OutboxStore) -> Sequence[OutboxRow]:
        """Return the oldest rows whose topics haven't been rejected."""
        rows = await store.oldest(skipped=tuple(self.errors))
        if not self.errors:
            return rows
        # The query can't skip a forged row that is filed under another topic than its own.
        others = [row for row in rows if _true_topic(store, row) not in self.errors]
        if not others and len(rows) >= limits.DB_PAGE_MAX:
            # Such rows fill the page, and would hide all later ones forever. So from now on, also
            # skip the topic that they are filed under.
            self.errors[rows[0].topic] = self.errors[_true_topic(store, rows[0])]
        return others

    def retry_or_raise(self) -> None:
        """Give the topics another chance if it is time to, or raise an error that is due."""
        if self._clock.now() < self._retry_at:
            return
        # The node only logs a rejection if we raise it. It then starts a new relay, so a rejection
        # is logged at most once per `REPORT_INTERVAL`.
        if self.errors and self._clock.now() > self._report_at:
            first_error = next(iter(self.errors.values()))
            raise first_error
        self.errors.clear()
        self._retry_at = self._clock.now() + SLOW_POLL_INTERVAL


async def relay(store: OutboxStore, writer: EventWriter, clock: Clock) -> None:
    """Move events from an outbox to the event log, until cancelled.

    Raises:
        MicroosError: If the database or the event log is unavailable, or a topic is rejected for
            too long. The node logs the error and restarts the relay.
    """
    rejected = _RejectedTopics(clock)
    while True:
        rejected.retry_or_raise()
        rows = await rejected.oldest_of_others(store)
        if not rows:
            await clock.sleep(POLL_INTERVAL)
            continue

        try:
            await _publish(store, writer, rows)
        except RejectedError, RemoteProtocolError, UncertainError:
            # A single row may be to blame. Publishing the others again is harmless, because they
            # keep their IDs.
            await _relay_one_by_one(store, writer, rows, rejected)
        else:
            # Delete the rows only now, so that a crash repeats their events instead of losing them.
            await store.remove(rows)
            if len(rows) < limits.DB_PAGE_MAX:
                # Let rows accumulate, because a page costs nearly the same however full it is.
                await clock.sleep(POLL_INTERVAL / 2)


async def _relay_one_by_one(
    store: OutboxStore,
    writer: EventWriter,
    rows: Sequence[OutboxRow],
    rejected: _RejectedTopics,
) -> None:
    """Find the topics that made a batch fail, add them to `rejected`, and relay the other rows."""
    for row in rows:
        topic = _true_topic(store, row)
        if topic in rejected.errors:
            continue  # This event must not overtake the one that was rejected.
        try:
            await _publish(store, writer, [row])
        except MicroosError as error:
            if not (is_refusal(error) or isinstance(error, RemoteProtocolError)):
                raise
            rejected.errors[topic] = RejectedError(
                f"the outbox row with the ID {row.id!r} is holding up its topic; "
                f"resolve this error, or delete the row: {error}"
            )
        else:
            await store.remove([row])


def _true_topic(store: OutboxStore, row: OutboxRow) -> str:
    """Return what a row's `topic` should be, so that a forged row holds up no innocent topic."""
    try:
        return store.topic_value(decode_record(row.record).topic)
    except RemoteProtocolError:
        return row.topic


async def _publish(store: OutboxStore, writer: EventWriter, rows: Sequence[OutboxRow]) -> None:
    # An event takes the ID of its row, so it has the same ID however often it is published.
    records = [replace(decode_record(row.record), id=row.id) for row in rows]
    for record in records:
        writer.authorize_relayed(record, is_for_callers=store.is_for_callers)
    await writer.append(records[0].topic, records, TIMEOUT, is_republished=True)


# The outbox of a served database.


class _StoredEvent(msgspec.Struct, frozen=True):
    topic: str
    record: bytes


class _Owner(msgspec.Struct, frozen=True):
    id: str


def writes(
    table: str, row: StoredRow, events: Sequence[EventRecord], test_run: str
) -> Iterator[RowWrite]:
    """Yield the outbox writes to commit together with a record."""
    suffix = test_run and f"-{test_run}"  # A test knows its own rows by this.
    record_hash = u64(f"{table}/{row.id}".encode())
    for number, event in enumerate(events):
        # Row IDs sort in version order and double as event IDs, so they must never be reused.
        id = f"{row.version:016x}-{record_hash:016x}-{number}{suffix}"
        topic = ServedOutbox.topic_value(event.topic)
        data = msgspec.json.encode(_StoredEvent(topic, encode(event))).decode()
        stored = StoredRow(id, row.version, row.version, NEVER, data)
        yield RowWrite(SCHEMA.name, stored, {"topic": topic}, version=MUST_NOT_EXIST)


class ServedOutbox:
    """The `OutboxStore` and `OwnerRecord` of a served database, created by its first event.

    Args:
        use: Calls a function with the `Database`.
        name: The name of the database.
    """

    is_for_callers = True

    def __init__(
        self, use: Callable[[Callable[[Any], Any]], Awaitable[Any]], owners: OutboxOwners, name: str
    ) -> None:
        self._use = use
        self._ownership = OutboxOwnership(owners, self, name, f"{name}.{SCHEMA.name}")

    async def run(self, writer: EventWriter, clock: Clock, *, is_in_memory: bool) -> None:
        """Wait until this cluster may relay the table, and then do so. This raises like `relay`."""
        self._ownership.is_in_memory = is_in_memory
        await self._ownership.wait()
        await self._ownership.while_owner(partial(relay, self, writer, clock))

    async def read_owner(self) -> str:
        """See `OwnerRecord`."""
        row = await self._use(lambda database: database.catalog.read(OWNER_ROW))
        return "" if row is None else msgspec.json.decode(row.data, type=_Owner).id

    async def write_owner(self, cluster_id: str, *, replaces: bool) -> None:
        """See `OwnerRecord`."""
        data = msgspec.json.encode(_Owner(cluster_id)).decode()

        def write(database: Any) -> None:
            while (row := database.catalog.read(OWNER_ROW)) is None or replaces:
                if database.catalog.write(OWNER_ROW, data, previous=row):
                    return

        await self._use(write)

    @staticmethod
    def topic_value(topic: str) -> str:
        """See `OutboxStore`."""
        return topic[: limits.DB_STRING_LENGTH]

    async def wait_until_created(self, is_announced: Callable[[], bool], clock: Clock) -> None:
        """Wait for the table. Listing tables is expensive, so its creator announces it."""
        # Also poll, in case the node that created the table stopped before announcing it.
        list_tables_at = clock.now()
        while not is_announced():
            if clock.now() >= list_tables_at:
                if SCHEMA.name in await self._use(lambda database: database.tables()):
                    return
                list_tables_at = clock.now() + SLOW_POLL_INTERVAL
            await clock.sleep(POLL_INTERVAL)

    async def oldest(self, skipped: Collection[str]) -> Sequence[OutboxRow]:
        """See `OutboxStore`."""
        conditions = tuple(FieldCondition("topic", "ne", topic) for topic in skipped)
        query = RowQuery(now=0, conditions=conditions, limit=limits.DB_PAGE_MAX)
        rows = await self._use(partial(self._select, query))
        if rows:
            await self._ownership.require()
        oldest = []
        for row in rows:
            try:
                event = msgspec.json.decode(row.data, type=_StoredEvent)
            except msgspec.DecodeError:
                event = _StoredEvent(topic="", record=b"")  # The relay reports it as malformed.
            oldest.append(OutboxRow(row.id, event.topic, event.record))
        return oldest

    def _select(self, query: RowQuery, database: Any) -> list[StoredRow]:
        """Return the first page with rows that we may see. Only a test ever skips any."""
        while True:
            page = database.select(SCHEMA, query)
            rows = [row for row in page if row.id.endswith(self._ownership.id_suffix)]
            if rows or len(page) < query.limit:
                return rows
            query = replace(query, after=(None, page[-1].id))

    async def remove(self, rows: Sequence[OutboxRow]) -> None:
        """See `OutboxStore`."""
        await self._ownership.require()
        ids = [row.id for row in rows]
        await self._use(lambda database: database.backend.remove(SCHEMA.name, ids))
