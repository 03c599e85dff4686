"""The outbox table in an application's own schema, and the relay's access to it.

Rows are ordered by an auto-incrementing column, so no clock is involved. The application inserts
them (`session.py`), and the relay (`relay.py`) uses connections of its own.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any

from microos._base import limits
from microos._base.concurrency.callbacks import in_context
from microos._base.encoding.hashing import xxh3
from microos._kernel.execution.portal.activity import activity_context
from microos.db._backends.errors import translate
from microos.db._backends.sql_connections import sa
from microos.db._backends.sql_identity import VerifiedConnections
from microos.db._backends.workers import DatabaseThreadPool, run_unattended
from microos.db._outbox import owner_view
from microos.db._outbox.owners import TIMEOUT, OutboxOwners, OutboxOwnership
from microos.db._outbox.relay import POLL_INTERVAL, OutboxRow, relay
from microos.db._outbox.session import topic_hash
from microos.db._outbox.tasks import ALL_TASKS, BAND_WIDTH, ID_PREFIX_LENGTH, TaskRelay, id_prefix
from microos.errors import MicroosError, RejectedError, UnavailableError
from microos.event._writer import EventWriter
from microos.kv._engines.primaries import Primaries, PrimaryCheck
from microos.sync._leader_task import LeaderTask
from microos.task._client.store import TaskStore
from microos.task._queue.table import RECORD_OVERHEAD

LOCAL_HOSTS = (None, "localhost", "127.0.0.1", "::1")

# A database only uses a partial index if the query repeats its condition without parameters.
IS_EVENT = "topic >= 0"
IS_TASK = "topic < 0"

UNCACHED = {"compiled_cache": None}
"""For large statements that never repeat, hundreds of which SQLAlchemy would otherwise keep."""

PREFIXES_PER_QUERY = 50
"""With many more ranges than this, a database gives up on the index."""


def outbox_table(metadata: sa.MetaData, name: str = "microos_event_outbox") -> sa.Table:
    """Add the outbox table to your SQLAlchemy metadata, and return it for `Databases.outbox`.

    microos never creates this table. Alembic's autogenerate and `metadata.create_all` pick it up
    like any of your own. The cluster that relays it records its ID in the view `NAME_owner`, or
    else in a row with the position -1.

    Args:
        metadata: Your application's metadata, such as `Base.metadata` or `SQLModel.metadata`.
        name: The name of the table, `microos_event_outbox` by default.

    Example:
        >>> import sqlalchemy
        >>> table = microos.db.outbox_table(sqlalchemy.MetaData())
        >>> table.columns.keys()
        ['position', 'id', 'topic', 'record']
    """
    if not isinstance(metadata, sa.MetaData):
        raise TypeError(f"metadata must be a MetaData, such as Base.metadata, got {metadata!r}")
    large = import_module("sqlalchemy.dialects.mysql").MEDIUMBLOB()  # A BLOB holds only 64 KiB.
    table = sa.Table(
        name,
        metadata,
        # SQLite only auto-increments a column whose type is exactly INTEGER.
        sa.Column("position", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
        sa.Column("id", sa.String(32), nullable=False),
        sa.Column("topic", sa.BigInteger, nullable=False, comment="A hash of the topic's name."),
        sa.Column(
            "record", sa.LargeBinary().with_variant(large, "mysql", "mariadb"), nullable=False
        ),
        # Neither kind of row has to be searched for among a backlog of the other.
        _partial_index(f"ix_{name}_events", IS_EVENT, "position", "topic"),
        _partial_index(f"ix_{name}_tasks", IS_TASK, "topic", "position"),
        # A handle finds its task's rows by how their IDs start. Older tables lack this index.
        _partial_index(f"ix_{name}_ids", IS_TASK, "id"),
    )
    sa.event.listen(table, "after_drop", owner_view.drop_view)
    return table


def _partial_index(name: str, condition: str, *columns: str) -> sa.Index:
    where = sa.text(condition)
    # `conv` lets SQLAlchemy shorten a name that is too long for the database.
    return sa.Index(sa.schema.conv(name), *columns, postgresql_where=where, sqlite_where=where)


def _range_around(prefix: str, sorts_digits_as_numbers: bool) -> str:
    """Return a condition that includes every task whose hexadecimal ID starts with `prefix`.

    The index follows the column's collation, in which several characters may sort as one: "aa"
    comes after "z" in Danish, "dd" and "ff" are letters in Welsh, and ICU can compare digits as
    numbers. So the range only goes by the part of the prefix that can't combine with what follows.
    """
    stem = prefix.rstrip("adf0123456789" if sorts_digits_as_numbers else "adf")
    if not stem:
        return IS_TASK
    successor = "b" if stem[-1] == "9" else chr(ord(stem[-1]) + 1)
    return f"({IS_TASK} AND id > '{stem}' AND id < '{stem[:-1]}{successor}')"


class ApplicationOutbox:
    """The `OutboxStore`, `TaskOutbox` and `OwnerRecord` for a table in the application's database.

    Args:
        sqlalchemy_engine: The application's `Engine`, or just its URL. Only the URL is used.
    """

    is_for_callers = False

    def __init__(self, owners: OutboxOwners, sqlalchemy_engine: Any, table: sa.Table) -> None:
        url = getattr(sqlalchemy_engine, "url", sqlalchemy_engine)
        if not isinstance(url, str | sa.URL):
            raise TypeError(
                f"sqlalchemy_engine must be an Engine or a URL, got {type(url).__name__}"
            )
        if not isinstance(table, sa.Table):
            raise TypeError(f"table must come from outbox_table, got {type(table).__name__}")

        self._kernel = owners.kernel
        self._clock = self._kernel.runtime.clock
        self._table = table
        self.table_name = table.fullname

        # One connection each for the relay, the handles' lookups and the engine monitor. The
        # database belongs to the application, so we don't change its journal mode.
        self._connections = VerifiedConnections(url, size=3, enables_wal=False)
        if self._connections.is_in_memory:
            raise ValueError(
                "the outbox can't use an in-memory SQLite database, because its relay needs a "
                "connection of its own; use a file, as in sqlite:///shop.db"
            )

        self._workers = DatabaseThreadPool(threads=1)
        self._readers = DatabaseThreadPool(threads=1)
        """Runs the handles' lookups, which mustn't wait while the relay waits for a lock."""
        self.url = self._connections.url.render_as_string()
        """The URL for display, with its password masked."""
        self.name = f"outbox-{xxh3(self._location().encode()):016x}"
        """Identifies the table in the cluster, so that a service elects one relay for each."""
        self.ownership = OutboxOwnership(
            owners, self, self.name, f"{self.table_name} in {self.url}"
        )
        self._sorts_digits_as_numbers: bool | None = None
        """A property of the collation of `id`, or None until the first lookup."""
        self._primary_check: PrimaryCheck | None = None

    def avoid_former_primaries(self, primaries: Primaries) -> None:
        """Check PostgreSQL's timeline. Call this in the node's thread, before the first query.

        A former primary has rows that were relayed or cancelled since, and lacks the new ones.
        """
        self._primary_check = primaries.check_for(self.name, f"microos db adopt {self.name}")
        self._connections.avoid_former_primaries(self._primary_check)

    def _location(self) -> str:
        # If two URLs lead to one table, two relays merely publish duplicates. Two tables must never
        # share an election, because only one of them would be relayed.
        url = self._connections.url
        machine = self._kernel.runtime.host_name if url.host in LOCAL_HOSTS else ""
        parts = (machine, url.username, url.host, url.port, url.database, self._table.fullname)
        return repr((*parts, sorted(url.query.items())))

    def leader_task(self, writer: EventWriter, tasks: TaskStore) -> LeaderTask:
        """Return the relay. A node that can't use the table leaves the election to the others."""

        def run() -> Awaitable[None]:
            relay_events = partial(relay, self, writer, self._clock)
            both = self.ownership.while_owner(TaskRelay(self, tasks).run, relay_events)
            # Don't inherit the identity or the trace of whoever opened the outbox.
            return in_context(activity_context(), both)

        service = self._kernel.local.service
        return LeaderTask(service, self.name, run, wait_until_able=self._wait_until_able)

    async def _wait_until_able(self) -> None:
        while True:
            try:
                await self._run(self._check_access)
                return await self.ownership.wait()
            except MicroosError:  # The engine monitor reports the problem.
                await self._clock.sleep(5 * POLL_INTERVAL)

    async def read_owner(self) -> str:
        """See `OwnerRecord`."""
        read = partial(owner_view.read_owner, self._connections, self._table)
        return await self._readers.run(partial(self._call, read, is_check=False))

    async def write_owner(self, cluster_id: str, *, replaces: bool) -> None:
        """See `OwnerRecord`. An adoption also accepts a server that looks like a former primary."""
        if replaces and self._primary_check is not None and self._primary_check.is_refusing:
            await self._primary_check.accept(TIMEOUT)
        write = partial(owner_view.write_owner, self._connections, self._table)
        await self._run(partial(write, cluster_id, replaces=replaces))

    async def verify(self) -> None:
        """Raise if the database responds, but the table's rows can't be read and deleted."""
        # The engine monitor reports an outage, and the relay waits for its end.
        with suppress(UnavailableError):
            await self._run(self._check_access, is_check=True)

    def _check_access(self) -> None:
        """Run a query and a deletion that match no rows."""
        self._select(skipped=(), limit=0)
        self._delete([OutboxRow(id="", topic="", record=b"")])

    def ping(self) -> None:
        """See `EngineMonitor.add`."""
        self._call(self._connections.require_primary, is_check=True)
        self._call(partial(self._select, skipped=(), limit=0), is_check=True)

    def topic_value(self, topic: str) -> str:
        """See `OutboxStore`."""
        return str(topic_hash(topic))

    async def oldest(self, skipped: Collection[str]) -> Sequence[OutboxRow]:
        """See `OutboxStore`."""
        rows = await self._run(partial(self._select, skipped, limits.DB_PAGE_MAX))
        if rows:
            await self.ownership.require()
        return rows

    async def remove(self, rows: Sequence[OutboxRow]) -> None:
        """See `OutboxStore`."""
        await self.ownership.require()
        await self._run(partial(self._delete, rows))

    async def bands(self) -> list[int]:
        """See `TaskOutbox`."""
        return await self._run(self._select_bands)

    async def tasks(self, topics: range, count: int, size: int) -> list[OutboxRow]:
        """See `TaskOutbox`."""
        return await self._run(partial(self._select_tasks, topics, count, size))

    async def rows_of(self, task_ids: Collection[str], count: int) -> list[OutboxRow]:
        """See `TaskOutbox`."""
        select = partial(self._select_by_task, task_ids, ALL_TASKS, count)
        return await self._readers.run(partial(self._call, select, is_check=False))

    async def places_of(self, task_ids: Collection[str], topics: range) -> list[OutboxRow]:
        """See `TaskOutbox`."""
        return await self._run(partial(self._select_by_task, task_ids, topics, None))

    async def move(self, topics: Mapping[OutboxRow, int]) -> None:
        """See `TaskOutbox`."""
        await self.ownership.require()
        await self._run(partial(self._update, topics))

    async def close(self) -> None:
        """Close the connections, once the query in progress has finished."""
        await self._workers.run(self._connections.close)

    def abandon(self) -> None:
        """Start closing the connections, without waiting for that."""
        run_unattended(self._connections.close)

    def _is_visible(self) -> list[sa.ColumnElement[bool]]:
        """Return the conditions that hide everyone else's rows from a test."""
        suffix = self.ownership.id_suffix
        if not suffix:
            return []
        # Unlike LIKE, this works in every collation.
        id = self._table.c.id
        return [sa.func.substr(id, sa.func.length(id) - (len(suffix) - 1)) == suffix]

    def _select(self, skipped: Collection[str], limit: int) -> list[OutboxRow]:
        columns = self._table.c
        query = sa.select(columns.id, columns.topic, columns.record, columns.position)
        query = query.where(sa.text(IS_EVENT), *self._is_visible())
        if skipped:
            query = query.where(columns.topic.not_in([int(topic) for topic in skipped]))
        query = query.order_by(columns.position)
        if self._connections.kind == "postgresql":
            # This changes no order, but selects the index even if the statistics predate a backlog.
            query = query.order_by(columns.topic)
        with self._connections.connect() as connection:
            rows = connection.execute(query.limit(limit)).all()
        return [OutboxRow(id, str(topic), record, position) for id, topic, record, position in rows]

    def _task_query(self, *selected: Any) -> Any:
        columns = self._table.c
        query = sa.select(*selected).where(sa.text(IS_TASK), *self._is_visible())
        return query.order_by(columns.topic, columns.position)

    def _select_bands(self) -> list[int]:
        """Return where each task function's range of topics (its band) starts, oldest first."""
        columns = self._table.c
        first = self._task_query(columns.topic, columns.position).limit(1)
        first = first.where(columns.topic < owner_view.OWNER_TOPIC)
        heads = []
        with self._connections.connect() as connection:
            # Leap from each band's first row to the next band's, whereas DISTINCT reads every row.
            query = first
            while (head := connection.execute(query).first()) is not None:
                band = head.topic - head.topic % BAND_WIDTH
                heads.append((head.position, band))
                query = first.where(columns.topic >= band + BAND_WIDTH)
        return [band for _, band in sorted(heads)]

    def _select_by_task(
        self, task_ids: Collection[str], topics: range, count: int | None
    ) -> list[OutboxRow]:
        """Return the tasks' oldest `count` rows, or else all of them without their records."""
        columns = self._table.c
        prefixes = sorted(set(map(id_prefix, task_ids)))
        rows: list[OutboxRow] = []
        with self._connections.connect() as connection:
            if self._sorts_digits_as_numbers is None:
                # The union gives the literal the collation of the column.
                no_ids = sa.select(columns.id).where(sa.false())
                ten = no_ids.union_all(sa.select(sa.literal_column("'10'"))).subquery()
                is_greater = connection.scalar(sa.select(ten.c.id > sa.literal_column("'9'")))
                self._sorts_digits_as_numbers = bool(is_greater)
            for start in range(0, len(prefixes), PREFIXES_PER_QUERY):
                # The ranges let the database use the index of IDs, and SQLite only does so if each
                # repeats its condition. The list is much faster if the table lacks that index. Our
                # prefixes are hexadecimal, so they need no escaping.
                chunk = prefixes[start : start + PREFIXES_PER_QUERY]
                ranges = [_range_around(each, self._sorts_digits_as_numbers) for each in chunk]
                listed = ", ".join(f"'{each}'" for each in chunk)
                condition = f"substr(id, 1, {ID_PREFIX_LENGTH}) IN ({listed})"
                condition += f" AND ({' OR '.join(ranges)})"
                # We sort and filter the few matches here, because the database might otherwise
                # prefer the index of topics or positions, and read a whole backlog.
                query = sa.select(columns.id, columns.topic, columns.position)
                query = query.where(sa.text(condition))
                for id, topic, position in connection.execute(query, execution_options=UNCACHED):
                    if topic in topics and id.endswith(self.ownership.id_suffix):
                        rows.append(OutboxRow(id, str(topic), b"", position))
            rows.sort(key=lambda row: row.position)
            if count is None or not rows:
                return rows

            oldest = {row.position: row.id for row in rows[:count]}
            whole = sa.select(columns.id, columns.topic, columns.record, columns.position)
            whole = whole.where(columns.position.in_(list(oldest))).order_by(columns.position)
            return [
                OutboxRow(id, str(topic), record, position)
                for id, topic, record, position in connection.execute(whole)
                if id == oldest[position]  # SQLite may have reused the position meanwhile.
            ]

    def _select_tasks(self, topics: range, count: int, size: int) -> list[OutboxRow]:
        """Return up to `count` task rows that fit into `size` bytes. The first always fits."""
        columns = self._table.c
        in_range = columns.topic.between(topics.start, topics.stop - 1)
        lengths = self._task_query(columns.position, sa.func.length(columns.record))
        query = sa.select(columns.id, columns.topic, columns.record, columns.position)
        with self._connections.connect() as connection:
            # Measure the rows before fetching them, because each may take a megabyte.
            positions: list[int] = []
            for position, length in connection.execute(lengths.where(in_range).limit(count)).all():
                size -= length + RECORD_OVERHEAD
                if positions and size < 0:
                    break
                positions.append(position)
            if not positions:
                return []
            query = query.where(columns.position.in_(positions)).order_by(columns.position)
            rows = connection.execute(query).all()
        return [
            OutboxRow(id, str(topic), record, position)
            for id, topic, record, position in rows
            if topic in topics  # SQLite may have reused the position meanwhile.
        ]

    def _update(self, topics: Mapping[OutboxRow, int]) -> None:
        # The IDs and the hint are there for the same reasons as in `_delete`.
        statement = self._table.update().where(
            self._table.c.position.in_([row.position for row in topics]),
            self._table.c.id.in_([row.id for row in topics]),
        )
        cases = " ".join(f"WHEN {row.position:d} THEN {topic:d}" for row, topic in topics.items())
        topic = sa.text(f"CASE position {cases} END")
        if self._connections.kind == "mysql":
            statement = statement.with_hint("FORCE INDEX (PRIMARY)")
        with self._connections.transaction() as connection:
            connection.execute(statement.values(topic=topic), execution_options=UNCACHED)

    def _delete(self, rows: Sequence[OutboxRow]) -> None:
        # SQLite reuses the positions of deleted rows, so a deposed relay must also match the IDs.
        positions = [row.position for row in rows]
        ids = [row.id for row in rows]
        with self._connections.transaction() as connection:
            name = connection.dialect.identifier_preparer.format_table(self._table)
            hint = ""
            if self._connections.kind == "mysql":
                # MySQL prefers to scan a small table, and would then wait for uncommitted rows.
                hint = f"USING {name} FORCE INDEX (PRIMARY)"
            statement = sa.text(
                f"DELETE FROM {name} {hint} WHERE position IN :positions AND id IN :ids"
            )
            connection.execute(
                statement.bindparams(
                    sa.bindparam("positions", positions, sa.BigInteger, expanding=True),
                    sa.bindparam("ids", ids, expanding=True),
                )
            )

    async def _run[T](self, function: Callable[[], T], *, is_check: bool = False) -> T:
        return await self._workers.run(partial(self._call, function, is_check=is_check))

    def _call[T](self, function: Callable[[], T], *, is_check: bool) -> T:
        """Call a blocking function, and translate the driver's exceptions."""
        try:
            return function()
        except Exception as error:
            kind = self._connections.classify_error(error)
            failure = translate(
                error,
                kind,
                where=f"cannot use the outbox table {self._table.fullname!r}",
                argument="the `sqlalchemy_engine` argument of db.outbox",
                secrets=[self._connections.url.password or ""],
                is_check=is_check,
            )
            if kind is RejectedError:
                remedy = "create the table with a migration, and allow SELECT, UPDATE and DELETE"
                failure = RejectedError(f"{failure}; {remedy}")
            raise failure from error
