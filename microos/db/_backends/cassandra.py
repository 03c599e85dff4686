"""The backend for Cassandra 5.0.5 and later, built on cassandra-driver.

    cassandra://USER:PASSWORD@10.0.0.5,10.0.0.6:9042/shop    "shop" is an existing keyspace
    cassandra+tls://…

Writes are lightweight transactions, and reads by ID take part in their Paxos protocol. Each field
has a storage-attached index (SAI), which supports equality queries as well as range queries on
numbers and timestamps. All other filtering and sorting happens on the client side, which scans at
most `SCAN_ROWS_MAX` rows per page.

An index omits nulls, but a search for None or for a field's default must find them. Each row
therefore lists its null fields in the indexed column `_nulls`.

A write whose outcome is uncertain may have been accepted but not committed. The next Paxos round
for its row, such as a read by ID, then commits it to a quorum, but a search is no such round. So we
remember these rows, and read them before we search their table, or else at the next health check.

Unsorted searches return rows in token order, that is, ordered by the hash of the row ID.
"""

import heapq
import operator
import re
import ssl
import threading
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from itertools import islice
from typing import Any

from microos._base.failures.engine_errors import is_untrusted_certificate
from microos._base.python.extras import missing_extra
from microos.db._backends.address import parse_address
from microos.db._backends.backend import (
    MARKER,
    NEVER,
    FieldKind,
    FieldKinds,
    RowQuery,
    RowWrite,
    StoredRow,
    index_value,
)
from microos.db._backends.cassandra_query import (
    WhereClause,
    can_be_indexed,
    conditions_from_cursor,
    cursor_key,
    effective_value,
    satisfies,
    split_conditions,
)
from microos.errors import (
    MicroosError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)

try:
    import cassandra as driver
    from cassandra.auth import PlainTextAuthProvider
    from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile, NoHostAvailable
    from cassandra.concurrent import execute_concurrent_with_args
    from cassandra.connection import ConnectionException
    from cassandra.policies import DCAwareRoundRobinPolicy, FallthroughRetryPolicy, TokenAwarePolicy
    from cassandra.protocol import ErrorMessage, IsBootstrappingErrorMessage
    from cassandra.query import UNSET_VALUE, tuple_factory
except ImportError as error:
    raise ImportError(missing_extra("the Cassandra backend", "cassandra")) from error

VERSION_MIN = (5, 0, 5)
"""Indexes of earlier releases can return wrong results (CASSANDRA-20189 and CASSANDRA-20709)."""

SCAN_ROWS_MAX = 10_000
"""The maximum number of rows that one search may scan."""

FETCH_SIZE = 100
"""The number of rows to fetch per page. It is kept low because a row can be as large as 1 MiB."""

COUNT_FETCH_SIZE = 1000
"""The number of rows that the server reads at a time in order to count them.

An update leaves a tombstone in each null column, and by default a read fails if it meets 100,000.
"""

PURGE_BATCH_SIZE = 1000
"""The maximum number of rows that one call to `purge` deletes."""

UNSETTLED_MAX = 1000
"""How many rows may have a write of unknown outcome before we refuse to write."""

INDEX_TIMEOUT = 5.0
"""Seconds to wait for an index to become available after its creation or a server restart."""

INDEX_POLL_INTERVAL = 0.05
"""Seconds between attempts to use that index."""

STATEMENT_CACHE_SIZE = 1000
"""The number of prepared statements to cache."""

DISGUISED_OUTAGE = r"Unable to perform auth|disk usage exceeds"
"""Cassandra blames the request if it can't read its own roles, or a replica's disk is full."""

TYPES: Mapping[str, FieldKind] = {
    "text": "text",
    "bigint": "integer",
    "double": "float",
    "boolean": "boolean",
    "varint": "time",
}
"""Maps column types to field kinds.

Datetimes are stored as Unix timestamps in microseconds, because Cassandra's `timestamp` type only
offers millisecond precision.
"""

COLUMNS = ("_id", "_version", "_created", "_expires", "_data")
NULLS_COLUMN = '"_nulls" set<text>'


class _CassandraSession:
    """A driver session with its statement cache and a reference count."""

    def __init__(self, session: Any) -> None:
        self.session = session
        self.prepare = lru_cache(STATEMENT_CACHE_SIZE)(session.prepare)
        self.users = 0
        """The number of calls that are using the session."""


class CassandraBackend:
    """A database that is stored in one Cassandra keyspace."""

    blocks = True
    has_transactions = False
    applies_defaults = True

    def __init__(self, url: str, threads: int) -> None:
        self._address = parse_address(url, 9042, "cassandra+tls")
        self._keyspace = self._address.name
        if not self._keyspace:
            raise ValueError(
                "invalid Cassandra URL: the path must specify the keyspace, as in /NAME"
            )
        self._client: _CassandraSession | None = None
        """The session for new calls to borrow, or None if the next call must connect."""
        self._is_closed = False
        self._client_lock = threading.Lock()
        """Guards changes to `_client`, `_is_closed` and the `users` of every session."""
        self._tables: Mapping[str, FieldKinds] = {}
        """The result of the latest call to `tables`."""
        # Paxos rounds for the same row abort each other and can time out, so ours take turns.
        self._row_locks = [threading.Lock() for _ in range(8 * threads)]
        self._unsettled: set[tuple[str, str]] = set()
        """The table and ID of each row whose last write may be accepted but not committed.

        A row is only added or removed by the holder of its lock.
        """

    def classify_error(self, error: Exception) -> type[MicroosError] | None:
        """See `DatabaseBackend`."""
        if isinstance(error, NoHostAvailable):
            # Writes are never retried, so this error means that the write was never sent.
            is_misconfigured = any(map(_is_misconfigured, _causes(error)))
            return UnauthorizedError if is_misconfigured else UnavailableError
        if isinstance(error, driver.AuthenticationFailed):
            return UnauthorizedError if _is_misconfigured(error) else UnavailableError
        if isinstance(error, driver.RequestValidationException):
            return UnavailableError if re.search(DISGUISED_OUTAGE, str(error)) else RejectedError
        if isinstance(error, driver.Unavailable):
            # A lightweight transaction counts the live replicas again in order to commit, by which
            # time its proposal has been accepted. Only the first count is at the serial level.
            is_serial = error.consistency == driver.ConsistencyLevel.SERIAL
            return UnavailableError if is_serial else UncertainError
        if isinstance(error, driver.UnresolvableContactPoints | IsBootstrappingErrorMessage):
            return UnavailableError
        if isinstance(error, driver.DriverException | ConnectionException | ErrorMessage):
            return UncertainError
        return None

    def identify(self, proposed: str) -> str:
        """See `DatabaseBackend`."""
        self._require_supported_server()
        self._create("_database", "key int PRIMARY KEY, id text")
        path = self._path("_database")
        read = f"SELECT id FROM {path} WHERE key = ?"
        rows = list(self._execute(read, [0]))
        if not rows:
            # Another node may win the race, so read the ID back.
            self._execute(f"INSERT INTO {path} (key, id) VALUES (0, ?) IF NOT EXISTS", [proposed])
            rows = list(self._execute(read, [0], is_serial=True))
        (id,) = rows[0]
        return str(id)

    def _require_supported_server(self) -> None:
        """Raise `RejectedError` if the servers could lose writes or return wrong results."""
        durability = "SELECT durable_writes FROM system_schema.keyspaces WHERE keyspace_name = ?"
        if self._execute(durability, [self._keyspace]).one() == (False,):
            raise RejectedError(
                f"the Cassandra keyspace {self._keyspace!r} has no commit log, so a crash would "
                f'lose acknowledged writes; run `ALTER KEYSPACE "{self._keyspace}" WITH '
                "durable_writes = true`"
            )

        with self._connected() as client:
            hosts = client.session.cluster.metadata.all_hosts()
        for host in hosts:
            version = tuple(map(int, re.findall(r"\d+", host.release_version or "")))
            if version and version < VERSION_MIN:
                raise RejectedError(
                    f"the server {host.address} runs Cassandra {host.release_version}, whose "
                    "searches can return wrong results; upgrade it to "
                    f"{'.'.join(map(str, VERSION_MIN))} or later"
                )

    def time(self) -> float:
        """See `DatabaseBackend`."""
        (row,) = self._execute("SELECT toUnixTimestamp(now()) FROM system.local")
        return float(row[0]) / 1000

    def _path(self, table: str) -> str:
        return f'"{self._keyspace}"."{table}"'

    def _create(self, table: str, columns: str) -> None:
        """Create a table if it doesn't exist."""
        # A deterministic table ID avoids a schema conflict if two nodes create the table
        # concurrently.
        id = uuid.uuid5(uuid.NAMESPACE_URL, f"microos/{self._keyspace}/{table}")
        self._execute(f"CREATE TABLE IF NOT EXISTS {self._path(table)} ({columns}) WITH id = {id}")

    def tables(self) -> Mapping[str, FieldKinds]:
        """See `DatabaseBackend`."""
        tables = {}
        for table, columns in self._columns().items():
            if not _is_ours(columns):
                continue
            if "_nulls" not in columns:  # The tables of format 6 and earlier lack it.
                self._execute(f"ALTER TABLE {self._path(table)} ADD IF NOT EXISTS {NULLS_COLUMN}")
            tables[table] = _fields_among(columns)
        self._tables = tables
        return tables

    def identities(self) -> dict[str, str]:
        """Return what tells each table from a copy of its definition. No statement can check it."""
        select = "SELECT table_name, id FROM system_schema.tables WHERE keyspace_name = ?"
        return {table: str(id) for table, id in self._execute(select, [self._keyspace])}

    def _columns(self) -> dict[str, dict[str, str]]:
        """Return the type of each column in the keyspace, by table and column name."""
        select = (
            "SELECT table_name, column_name, type FROM system_schema.columns "
            "WHERE keyspace_name = ?"
        )
        tables: dict[str, dict[str, str]] = {}
        for table, column, column_type in self._execute(select, [self._keyspace]):
            tables.setdefault(table, {})[column] = column_type
        return tables

    def prepare(self, table: str, fields: FieldKinds) -> None:
        """See `DatabaseBackend`."""
        existing = self._columns().get(table)
        if existing and not _is_ours(existing):
            raise RejectedError(
                f"table {table!r}: the keyspace {self._keyspace!r} already has a table of that "
                "name, which microos didn't create; choose another name or another keyspace"
            )

        # `_ends` mirrors `_expires` only for rows with a TTL, which keeps its index small.
        columns = '"_version" bigint, "_created" bigint, "_expires" bigint, "_ends" bigint'
        self._create(table, f'"_id" text PRIMARY KEY, {columns}, "_data" text, {NULLS_COLUMN}')
        types = {kind: name for name, kind in TYPES.items()}
        if fields:
            added = ", ".join(f'"{name}" {types[kind]}' for name, kind in fields.items())
            self._execute(f"ALTER TABLE {self._path(table)} ADD IF NOT EXISTS ({added})")
        self._create_indexes(table, ("_ends", "_nulls", *fields))
        self.tables()  # `write` must know the new columns.

    def _create_indexes(self, table: str, columns: Iterable[str]) -> None:
        for name in filter(can_be_indexed, columns):
            if name == MARKER:
                continue
            index = f'INDEX IF NOT EXISTS ON {self._path(table)} ("{name}")'
            self._execute(f"CREATE {index} USING 'sai'")

    def _metadata(self, table: str) -> Any:
        """Return the driver's copy of a table's schema, or None if it doesn't know the table."""
        with self._connected() as client:
            keyspace = client.session.cluster.metadata.keyspaces.get(self._keyspace)
        return keyspace and keyspace.tables.get(table)

    def _marker(self, table: str) -> tuple[str, ...]:
        """Return the marker if a table had it. Selecting it fails in a replaced table."""
        return (MARKER,) if MARKER in self._tables.get(table, ()) else ()

    def read(self, table: str, id: str) -> StoredRow | None:
        """See `DatabaseBackend`."""
        # If a coordinator fails after the replicas have accepted its write, the next Paxos round
        # for the row commits that write, however much later. A quorum read wouldn't see it, so a
        # record could appear after we had reported it absent. A serial read is such a round.
        columns = _quoted((*COLUMNS, *self._marker(table)))
        statement = f'SELECT {columns} FROM {self._path(table)} WHERE "_id" = ?'
        with self._row_lock(id):
            row = self._execute(statement, [id], is_serial=True).one()
            self._unsettled.discard((table, id))
        return None if row is None else StoredRow(*row[: len(COLUMNS)])

    def settle_next(self, table: str | None = None) -> bool:
        """Decide one uncertain write to a table, or to any, and return whether there was one."""
        # Other threads change the set, so iterate over a copy.
        key = next((key for key in self._unsettled.copy() if table in (None, key[0])), None)
        if key is None:
            return False
        try:
            self.read(*key)
        except driver.InvalidRequest:
            if key[0] in self._columns():
                raise
            self._unsettled.discard(key)  # The write is gone with its table.
        return True

    def _settle(self, table: str) -> None:
        while self.settle_next(table):
            pass

    def _row_lock(self, id: str) -> threading.Lock:
        return self._row_locks[hash(id) % len(self._row_locks)]

    def write(self, writes: Sequence[RowWrite]) -> bool:
        """See `DatabaseBackend`."""
        (write,) = writes
        id = write.row.id
        key = (write.table, id)
        path = self._path(write.table)
        values = self._column_values(write)
        if write.version:
            changes = ", ".join(f'"{name}" = ?' for name in values)
            update = f'UPDATE {path} SET {changes} WHERE "_id" = ? IF "_version" = ?'
            return self._execute_conditional(update, key, [*values.values(), id, write.version])

        placeholders = ", ".join("?" * len(values))
        insert = (
            f'INSERT INTO {path} ({_quoted(values)}, "_id") '
            f"VALUES ({placeholders}, ?) IF NOT EXISTS"
        )
        # Leave columns unset, because Cassandra would write a tombstone for each null.
        parameters = [UNSET_VALUE if value is None else value for value in values.values()]
        return self._execute_conditional(insert, key, [*parameters, id])

    def _column_values(self, write: RowWrite) -> dict[str, Any]:
        """Return the new value of each of a table's columns, except for the primary key."""
        row = write.row
        values: dict[str, Any] = {
            "_version": row.version,
            "_created": row.created,
            "_expires": row.expires,
            "_ends": None if row.expires == NEVER else row.expires,
            "_data": row.data,
            **{name: index_value(value) for name, value in write.fields.items()},
        }
        # An update leaves the columns that it doesn't mention alone, so searches would still find
        # the row by its old values. Set the remaining columns to null.
        # The driver learns of new columns first, unless it has missed the server's notification.
        known = dict(self._tables.get(write.table, {}))
        if metadata := self._metadata(write.table):
            known |= _fields_among(_column_types(metadata))
        nulls = [name for name in known if name not in write.fields]
        listed = [name for name in nulls if name != MARKER]
        return {**values, **dict.fromkeys(nulls), "_nulls": listed or None}

    def delete(self, table: str, id: str, version: int) -> bool:
        """See `DatabaseBackend`."""
        statement = f'DELETE FROM {self._path(table)} WHERE "_id" = ? IF "_version" = ?'
        return self._execute_conditional(statement, (table, id), [id, version])

    def _execute_conditional(
        self, statement: str, key: tuple[str, str], values: Sequence[Any]
    ) -> bool:
        """Execute a lightweight transaction on a table and ID, and return whether it applied."""
        if len(self._unsettled) >= UNSETTLED_MAX:
            raise UnavailableError(
                f"table {key[0]!r}: Cassandra has left the outcome of {UNSETTLED_MAX} writes open, "
                "so nothing more was written; check its servers, and try again",
                reason="storage",
            )
        with self._row_lock(key[1]):
            try:
                return bool(self._execute(statement, values, driver_may_retry=False).was_applied)
            except Exception as error:
                if self.classify_error(error) in (UncertainError, None):
                    self._unsettled.add(key)
                raise

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        """See `DatabaseBackend`."""
        self._settle(table)
        if query.order or query.reverse:
            return self._search_sorted(table, query)
        after_id = None
        if query.after is not None:
            _, after_id = query.after
        return [row for row, _ in islice(self._rows(table, query, after_id), query.limit)]

    def scan_nulls(
        self, table: str, field: str, after: str = ""
    ) -> Iterator[tuple[str, Sequence[StoredRow]]]:
        """Read a table, and yield each page's last ID and its rows in which a field is null.

        A row that is older than the field, or than `_nulls` itself, doesn't list the field there,
        so we add it. `Catalog.fill` calls this before any search relies on that index.

        Args:
            after: The ID of the row to resume after.
        """
        self._settle(table)
        select = f"SELECT {_quoted((*COLUMNS, field))} FROM {self._path(table)}"
        is_present = WhereClause('"_expires" > ?', [0])  # Skip what is left of deleted rows.
        results = self._scan(select, is_present, after or None, FETCH_SIZE)
        while page := list(islice(results, FETCH_SIZE)):
            rows = [StoredRow(*row) for *row, value in page if value is None]
            if rows:
                self._index_nulls(table, field, [row.id for row in rows])
            last_id, *_ = page[-1]
            yield last_id, rows

    def _index_nulls(self, table: str, field: str, ids: Sequence[str]) -> None:
        """Add a field to `_nulls` in those of these rows that should list it."""
        path = self._path(table)
        select = f'SELECT writetime("_version"), "_id", "{field}", "_nulls" FROM {path}'
        additions = [
            (timestamp, [field], id)
            for timestamp, id, value, nulls in self._execute(f'{select} WHERE "_id" IN ?', [ids])
            if value is None and field not in (nulls or ())
        ]
        # With the timestamp of the row that we have read, any later write or deletion overrides
        # this one, which therefore needs no lightweight transaction.
        update = f'UPDATE {path} USING TIMESTAMP ? SET "_nulls" = "_nulls" + ? WHERE "_id" = ?'
        self._execute_each(update, additions)

    def _search_sorted(self, table: str, query: RowQuery) -> list[StoredRow]:
        """Scan all matching rows, and keep the page that follows the cursor.

        Rows are compared by their sort value and then by their ID. Without a sort field, every row
        has the same sort value, the empty string.
        """
        cursor = cursor_key(query)
        scan = RowQuery(
            query.now, conditions_from_cursor(query), query.order, defaults=query.defaults
        )
        follows = operator.lt if query.reverse else operator.gt

        # This is a generator so that only one page of rows is in memory at a time.
        def keyed_rows() -> Iterator[tuple[tuple[Any, str], StoredRow]]:
            for row, value in self._rows(table, scan):
                sort_value = effective_value(query, query.order, value) if query.order else ""
                if sort_value is None:
                    continue  # A sorted search omits the rows whose sort field is null.
                key = (sort_value, row.id)
                if cursor is None or follows(key, cursor):
                    yield key, row

        # Cassandra can't sort across partitions, so we do, keeping only the first `limit` rows.
        take_page = heapq.nlargest if query.reverse else heapq.nsmallest
        return [row for _, row in take_page(query.limit, keyed_rows(), key=operator.itemgetter(0))]

    def count(self, table: str, query: RowQuery) -> int:
        """See `DatabaseBackend`."""
        self._settle(table)
        clauses, client_side = split_conditions(query)
        if client_side:
            return sum(1 for _ in self._rows(table, query))
        total = 0
        counts = ", ".join(f"COUNT({column})" for column in ("*", *self._marker(table)))
        for where in clauses:
            select = f"SELECT {counts} FROM {self._path(table)} WHERE {where.text} ALLOW FILTERING"
            total += sum(row[0] for row in self._fetch(select, where.values, COUNT_FETCH_SIZE))
        return total

    def _rows(
        self, table: str, query: RowQuery, after: str | None = None
    ) -> Iterator[tuple[StoredRow, Any]]:
        """Yield the matching rows in token order, each with its value of the `order` field.

        Args:
            after: The ID of the row to resume after.
        """
        clauses, client_side = split_conditions(query)
        filter_fields = [condition.field for condition in client_side]
        sort_field = query.order or "_id"  # Any column will do to give all results the same shape.
        columns = _quoted((*COLUMNS, *filter_fields, sort_field, *self._marker(table)))
        select = f'SELECT token("_id"), {columns} FROM {self._path(table)}'
        # If Cassandra evaluates all of the conditions, `limit` rows are enough to fill the page.
        fetch_size = query.limit if query.limit and not client_side else FETCH_SIZE

        results = [self._scan(select, clause, after, fetch_size) for clause in clauses]

        # Each clause's rows arrive in token order. Merging them preserves it, which is what allows
        # the next page to resume after a row.
        in_token_order = heapq.merge(*results, key=operator.itemgetter(0))
        for scanned, result in enumerate(in_token_order):
            if scanned == SCAN_ROWS_MAX:
                raise RejectedError(
                    f"table {table!r}: no Cassandra index supports this search, so it would scan "
                    f"more than {SCAN_ROWS_MAX} records; add an equality condition or omit "
                    "`order_by`"
                )
            _token, id, version, created, expires, data, *others = result
            *filter_values, sort_value = others[: len(filter_fields) + 1]
            if all(map(partial(satisfies, query), client_side, filter_values)):
                yield StoredRow(id, version, created, expires, data), sort_value

    def _scan(
        self, select: str, clause: WhereClause, after: str | None, fetch_size: int
    ) -> Iterator[Any]:
        """Start a query for the rows that match a clause and follow the row with the ID `after`."""
        where, values = clause
        if after is not None:
            where = f'token("_id") > token(?) AND {where}'
            values = [after, *values]
        return self._fetch(f"{select} WHERE {where} ALLOW FILTERING", values, fetch_size)

    def _fetch(self, statement: str, values: Sequence[Any], fetch_size: int) -> Iterator[Any]:
        """Yield the rows of a query, page by page."""
        # The driver could fetch the later pages itself, but it would apply no timeout to them.
        paging_state = None
        while True:
            page = self._execute(statement, values, fetch_size, paging_state)
            yield from page.current_rows
            paging_state = page.paging_state
            if paging_state is None:
                return

    def purge(self, table: str, now: int) -> bool:
        """See `DatabaseBackend`."""
        # Schema changes aren't atomic, so an interrupted `prepare` leaves columns without indexes.
        # The table looks complete, and nobody prepares it again, so we finish the job here.
        if metadata := self._metadata(table):
            indexed = {
                re.sub(r'^values\(|[")]', "", index.index_options.get("target", ""))
                for index in metadata.indexes.values()
            }
            columns = ("_ends", "_nulls", *_fields_among(_column_types(metadata)))
            self._create_indexes(table, [name for name in columns if name not in indexed])

        expired = (
            f'SELECT "_id", "_version" FROM {self._path(table)} '
            f'WHERE "_ends" <= ? LIMIT {PURGE_BATCH_SIZE}'
        )
        rows = list(self._execute(expired, [now]))
        delete = f'DELETE FROM {self._path(table)} WHERE "_id" = ? IF "_version" = ?'
        self._execute_each(delete, rows)
        return len(rows) == PURGE_BATCH_SIZE

    # Connections.

    def _execute(
        self,
        statement: str,
        values: Sequence[Any] = (),
        fetch_size: int | None = None,
        paging_state: bytes | None = None,
        *,
        is_serial: bool = False,
        driver_may_retry: bool = True,
    ) -> Any:
        """Execute a statement and return the driver's result set.

        This method tries again after two errors that have had no effect: if an old session finds no
        server, and if an index isn't available yet.

        Args:
            fetch_size: The number of rows per page, or None to disable paging.
            paging_state: Where the previous page ended.
            is_serial: Whether to read at the consistency level SERIAL rather than QUORUM.
            driver_may_retry: Whether the driver may resend the statement after an error.
        """
        index_deadline = time.monotonic() + INDEX_TIMEOUT
        # An existing session may have given up on servers that have since recovered, so it is worth
        # one attempt with a new session. `_connected` discards the old one.
        may_reconnect = self._client is not None
        while True:
            try:
                with self._connected() as client:
                    # A statement without parameters, such as a schema change, isn't worth
                    # preparing.
                    if not values:
                        return client.session.execute(statement)
                    bound = client.prepare(statement).bind(values)
                    bound.fetch_size = fetch_size
                    if is_serial:
                        bound.consistency_level = driver.ConsistencyLevel.SERIAL
                    if not driver_may_retry:
                        bound.retry_policy = FallthroughRetryPolicy()
                    return client.session.execute(bound, paging_state=paging_state)
            except NoHostAvailable:
                if not may_reconnect:
                    raise
                # This is safe, because reads are idempotent and a write can't have been sent yet.
                may_reconnect = False
            except driver.ReadFailure as error:
                # An index is briefly unavailable after its creation or a server restart.
                lacks_index = re.search("INDEX_NOT_AVAILABLE|INDEX_BUILD_IN_PROGRESS", str(error))
                if not lacks_index or time.monotonic() > index_deadline:
                    raise
                time.sleep(INDEX_POLL_INTERVAL)

    def _execute_each(self, statement: str, values: Sequence[Sequence[Any]]) -> None:
        """Execute an idempotent statement once for each list of values, concurrently."""
        with self._connected() as client:
            execute_concurrent_with_args(client.session, client.prepare(statement), values)

    @contextmanager
    def _connected(self) -> Iterator[_CassandraSession]:
        """Borrow the current session, connecting first if necessary.

        Other threads may still be using a session when it is discarded, so its last user shuts it
        down.
        """
        with self._client_lock:
            if self._client is None:
                self._client = self._connect()
            client = self._client
            client.users += 1

        try:
            yield client
        except NoHostAvailable:
            # Discard the session to reconnect immediately, bypassing the driver's backoff.
            with self._client_lock:
                if self._client is client:
                    self._client = None
            raise
        finally:
            with self._client_lock:
                client.users -= 1
                # An abandoned thread, such as a health check, may have connected after `close`.
                # Nothing else would ever shut that session down, so its last user discards it.
                is_last_user = self._client is client and not client.users
                if self._is_closed and is_last_user:
                    self._client = None
            self._close_if_unused(client)

    def _connect(self) -> _CassandraSession:
        """Open a new session. This blocks until a server has responded."""
        # Servers know each other by IP address, so that is what the driver expects to find in their
        # certificates, even if the URL has a host name. A certificate for that name is as good.
        names = list(dict.fromkeys(host for host, _ in self._address.servers))
        name = None
        while True:
            try:
                return self._connect_to(name)
            except NoHostAvailable as error:
                if not names or not any(map(is_untrusted_certificate, _causes(error))):
                    raise
                name = names.pop(0)

    def _connect_to(self, certified_name: str | None) -> _CassandraSession:
        """Open a session with the servers whose certificates have this name, or their address."""
        profile = ExecutionProfile(
            load_balancing_policy=TokenAwarePolicy(DCAwareRoundRobinPolicy()),
            # A quorum read overlaps with the quorum of every acknowledged write.
            consistency_level=driver.ConsistencyLevel.QUORUM,
            row_factory=tuple_factory,
        )
        credentials = self._address.credentials
        cluster = Cluster(
            self._address.servers,
            auth_provider=PlainTextAuthProvider(*credentials) if credentials else None,
            ssl_context=ssl.create_default_context() if self._address.is_encrypted else None,
            ssl_options={"server_hostname": certified_name} if certified_name else None,
            execution_profiles={EXEC_PROFILE_DEFAULT: profile},
            protocol_version=5,
            schema_event_refresh_window=0,  # `write` needs an up-to-date list of columns.
        )

        try:
            return _CassandraSession(cluster.connect())
        except BaseException:
            cluster.shutdown()  # Don't leak the driver's threads.
            raise

    def close(self) -> None:
        """See `DatabaseBackend`."""
        with self._client_lock:
            client = self._client
            self._client = None
            self._is_closed = True
        if client is not None:
            self._close_if_unused(client)

    def _close_if_unused(self, client: _CassandraSession) -> None:
        """Shut down a session that has been replaced and is no longer in use."""
        if client is not self._client and not client.users:
            client.session.cluster.shutdown()


def _causes(error: NoHostAvailable) -> Iterable[Exception]:
    """Return the error of each server that the driver has tried."""
    return error.errors.values() if isinstance(error.errors, dict) else ()


def _is_misconfigured(error: Exception) -> bool:
    """Return whether a connection failed because of the credentials or the server's certificate."""
    if not isinstance(error, driver.AuthenticationFailed):
        return is_untrusted_certificate(error)
    # The driver raises this for any error during the login, such as an overloaded server.
    is_denied = re.search("Bad credentials|requires authentication", str(error))
    return bool(is_denied) and not re.search(DISGUISED_OUTAGE, str(error))


def _is_ours(columns: Mapping[str, str]) -> bool:
    """Return whether `prepare` has created the table with these columns."""
    return all(name in columns for name in COLUMNS)


def _column_types(metadata: Any) -> dict[str, str]:
    return {name: column.cql_type for name, column in metadata.columns.items()}


def _fields_among(columns: Mapping[str, str]) -> dict[str, FieldKind]:
    """Return the kinds of the columns that hold fields, given the types of all columns."""
    return {
        name: TYPES[column_type]
        for name, column_type in columns.items()
        if column_type in TYPES and not name.startswith("_")
    }


def _quoted(columns: Iterable[str]) -> str:
    return ", ".join(f'"{name}"' for name in columns)
