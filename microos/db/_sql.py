"""The shared base of the SQL backends: `db/_sqlite.py`, `db/_postgresql.py` and `db/_mysql.py`.

Each indexed field is stored in its own column, with a composite index on that column and the row
ID. The `_data` column holds the whole record as JSON.
"""

from __future__ import annotations

import math
import select
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from queue import LifoQueue
from time import monotonic
from typing import Any

from microos.db._backend import (
    NEVER,
    FieldCondition,
    FieldKind,
    FieldKinds,
    RowQuery,
    RowWrite,
    StoredRow,
)
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError

CONNECT_TIMEOUT = 5
"""Seconds to wait for a connection to a server."""

STATEMENT_TIMEOUT = 30
"""Seconds after which the server aborts a statement. Schema changes are exempt."""

IDLE_TIMEOUT = 5
"""Seconds after which the server aborts an idle transaction.

Without this timeout, a suspended or partitioned node would keep its database locks and block other
writers.
"""

SILENCE_TIMEOUT = 40
"""Seconds without a response after which a connection is closed."""

CONNECTION_MAX_AGE = 200.0
"""Seconds after which a connection is recycled, since firewalls silently drop idle connections."""

PURGE_BATCH_SIZE = 900
"""The maximum number of rows per `purge` call. Old SQLite versions allow only 999 parameters."""

ID_TABLE = "_database"
"""The table that stores the ID of the database."""

COLUMNS = "_id, _version, _created, _expires, _data"
OPERATORS = {"eq": "=", "lt": "<", "lte": "<=", "gt": ">", "gte": ">="}


class _VersionMismatchError(Exception):
    """A row doesn't have the required version."""


class _UncertainCommitError(Exception):
    """A transaction may or may not have been committed."""


class SQLBackend:
    """A backend for any SQL database. Subclasses supply the dialect.

    Args:
        driver: A DB-API 2.0 (PEP 249) module.
        connections: The size of the connection pool.
    """

    blocks = True
    has_transactions = True

    _types: Mapping[FieldKind, tuple[str, str]]
    """Maps each field kind to its column type, as named in the catalog, and its type modifiers."""
    _list_columns: str
    """A query that returns the table, name and type of every column, in column order."""
    _read_time: str
    """A query that returns the current Unix time."""
    _begin = "BEGIN"
    _max_age = CONNECTION_MAX_AGE

    def __init__(self, driver: Any, connections: int) -> None:
        self._driver: Any = driver
        self._missing_table_error: type[Exception] = driver.ProgrammingError
        """The exception that the driver raises for a missing table."""
        self._connections = connections
        self._idle = self._new_pool()

    # Connections.

    def _connect(self) -> Any:
        """Open a new driver connection in autocommit mode."""
        raise NotImplementedError

    def _socket(self, connection: Any) -> int | None:
        """Return the file descriptor of a connection's socket, or None if it is closed."""
        raise NotImplementedError

    def _is_open(self, connection: Any) -> bool:
        """Return whether an idle connection is still usable.

        A socket becomes readable when the server closes the connection. Polling the socket is
        cheaper than sending a ping, which would cost as much as reading a record.
        """
        socket = self._socket(connection)
        if socket is None:
            return False
        poll = select.poll()
        poll.register(socket, select.POLLIN)
        return not poll.poll(0)

    def _new_pool(self) -> LifoQueue[tuple[Any, float]]:
        """Return an empty pool, in which each slot holds a connection and its expiry time."""
        pool = LifoQueue[tuple[Any, float]]()
        for _ in range(self._connections):
            pool.put((None, math.inf))
        return pool

    @contextmanager
    def _cursor(self) -> Iterator[Any]:
        """Check out a connection for this thread, and yield a cursor on it."""
        pool = self._idle
        connection, end = pool.get()
        try:
            if connection is not None and (monotonic() > end or not self._is_open(connection)):
                connection.close()
                connection = None
            if connection is None:
                connection, end = self._connect(), monotonic() + self._max_age
            with closing(connection.cursor()) as cursor:
                yield cursor
        finally:
            if connection is not None and pool is not self._idle:  # `close` has retired this pool.
                connection.close()
                connection = None
            pool.put((connection, end))

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        with self._cursor() as cursor:
            cursor.execute(self._begin)
            try:
                yield cursor
                try:
                    cursor.execute("COMMIT")
                except self._driver.Error as error:
                    raise _UncertainCommitError(str(error)) from error
            except BaseException:
                with suppress(self._driver.Error):  # The connection may have been lost.
                    cursor.execute("ROLLBACK")
                raise

    def _execute(
        self, cursor: Any, statement: str, values: Sequence[Any], *, prepare: bool = False
    ) -> None:
        """Execute a statement that uses `?` placeholders.

        Args:
            prepare: Whether the server may cache the query plan and reuse it for all parameter
                values.
        """
        cursor.execute(statement.replace("?", "%s"), values)

    def classify_error(self, error: Exception) -> type[MicroosError] | None:
        """See `DatabaseBackend`. Writes are transactional, so only commits can be in doubt."""
        if isinstance(error, _UncertainCommitError):
            return UncertainError
        driver = self._driver
        temporary = (driver.OperationalError, driver.InterfaceError, driver.InternalError)
        if isinstance(error, (*temporary, OSError)):  # A missing TLS certificate raises OSError.
            return UnavailableError
        return RejectedError if isinstance(error, driver.Error) else None

    def close(self) -> None:
        """See `DatabaseBackend`."""
        pool, self._idle = self._idle, self._new_pool()
        for connection, _ in [pool.get() for _ in range(pool.qsize())]:
            if connection is not None:
                connection.close()
            pool.put((None, math.inf))  # Another thread may be about to use this pool.

    # Tables.

    def identify(self, proposed: str) -> str:
        """See `DatabaseBackend`."""
        try:
            row = self.read(ID_TABLE, "id")
        except self._missing_table_error:
            self.prepare(ID_TABLE, {})
            row = None
        if row is None:
            # Another node may win the race, so read the ID back.
            self.write([RowWrite(ID_TABLE, StoredRow("id", 1, 0, NEVER, proposed), {}, 0)])
            row = self.read(ID_TABLE, "id")
            assert row is not None
        return row.data

    def time(self) -> float | None:
        """See `DatabaseBackend`."""
        with self._cursor() as cursor:
            cursor.execute(self._read_time)
            (time,) = cursor.fetchone()
        return float(time)

    def tables(self) -> Mapping[str, FieldKinds]:
        """See `DatabaseBackend`."""
        found = self._tables()
        found.pop(ID_TABLE, None)
        return found

    def _tables(self) -> dict[str, FieldKinds]:
        kinds = {type: kind for kind, (type, _) in self._types.items()}
        found: dict[str, dict[str, FieldKind]] = {}
        with self._cursor() as cursor:
            cursor.execute(self._list_columns)
            for table, column, type in cursor:
                if column == "_id":
                    found[table] = {}
                elif table in found and not column.startswith("_") and type in kinds:
                    found[table][column] = kinds[type]
        return dict(found)

    def prepare(self, table: str, fields: FieldKinds) -> None:
        """See `DatabaseBackend`."""
        while True:
            known = self._tables().get(table)
            new = {name: kind for name, kind in fields.items() if name not in (known or {})}
            if known is not None and not new:
                return
            types = {name: " ".join(self._types[kind]) for name, kind in new.items()}
            try:
                with self._transaction() as cursor:
                    if known is None:
                        for statement in self._create_table(table):
                            cursor.execute(statement)
                    if new:
                        for statement in self._add_columns(table, types):
                            cursor.execute(statement)
            except self._driver.Error:
                if self._tables().get(table) == known:
                    raise
                # Another node changed the table concurrently, so start over.

    def _create_table(self, table: str) -> Iterator[str]:
        """Yield the statements that create a table with no indexed fields."""
        raise NotImplementedError

    def _add_columns(self, table: str, types: Mapping[str, str]) -> Iterator[str]:
        """Yield the statements that add indexed columns, given their SQL types by name."""
        raise NotImplementedError

    # Rows.

    def read(self, table: str, id: str) -> StoredRow | None:
        """See `DatabaseBackend`."""
        with self._cursor() as cursor:
            statement = f'SELECT {COLUMNS} FROM "{table}" WHERE _id = ?'
            self._execute(cursor, statement, (id,), prepare=True)
            row = cursor.fetchone()
        return None if row is None else StoredRow(*row)

    def write(self, writes: Sequence[RowWrite]) -> bool:
        """See `DatabaseBackend`."""
        try:
            with self._transaction() as cursor:
                for write in writes:
                    self._write(cursor, write)
        except (_VersionMismatchError, self._driver.IntegrityError):
            return False
        return True

    def _write(self, cursor: Any, write: RowWrite) -> None:
        row = write.row
        # Delete and reinsert the row, which also clears any columns added by other nodes.
        if write.version and not self._delete(cursor, write.table, row.id, write.version):
            raise _VersionMismatchError
        names = "".join(f', "{name}"' for name in write.fields)
        values = (row.id, row.version, row.created, row.expires, row.data, *write.fields.values())
        statement = (
            f'INSERT INTO "{write.table}" ({COLUMNS}{names}) VALUES ({_placeholders(values)})'
        )
        self._execute(cursor, statement, values)

    def delete(self, table: str, id: str, version: int) -> bool:
        """See `DatabaseBackend`."""
        with self._transaction() as cursor:
            return self._delete(cursor, table, id, version)

    def _delete(self, cursor: Any, table: str, id: str, version: int) -> bool:
        self._execute(
            cursor, f'DELETE FROM "{table}" WHERE _id = ? AND _version = ?', (id, version)
        )
        return bool(cursor.rowcount)

    def remove(self, table: str, ids: Sequence[str]) -> None:
        """See `DatabaseBackend`."""
        with self._transaction() as cursor:
            self._execute(cursor, f'DELETE FROM "{table}" WHERE _id IN ({_placeholders(ids)})', ids)

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        """See `DatabaseBackend`."""
        where, values = _where(query.conditions, query.now)
        direction, sign = ("DESC", "<") if query.reverse else ("ASC", ">")
        order, field = f"_id {direction}", f'"{query.order}"'
        if query.order:
            order = f"{field} {direction}, {order}"
            where += f" AND {field} IS NOT NULL"
        if query.after is not None:
            value, id = query.after
            if query.order:
                # The two conditions are redundant, but MySQL can only use the index with the first
                # form, and PostgreSQL only with the second.
                where += f" AND {field} {sign}= ? AND ({field}, _id) {sign} (?, ?)"
                values += [value, value, id]
            else:
                where += f" AND _id {sign} ?"
                values.append(id)
        statement = f'SELECT {COLUMNS} FROM "{table}" WHERE {where} ORDER BY {order} LIMIT ?'
        with self._cursor() as cursor:
            self._execute(cursor, statement, (*values, query.limit))
            return [StoredRow(*row) for row in cursor]

    def count(self, table: str, query: RowQuery) -> int:
        """See `DatabaseBackend`."""
        where, values = _where(query.conditions, query.now)
        with self._cursor() as cursor:
            self._execute(cursor, f'SELECT COUNT(*) FROM "{table}" WHERE {where}', values)
            (count,) = cursor.fetchone()
        return int(count)

    def purge(self, table: str, now: int) -> bool:
        """See `DatabaseBackend`."""
        # The first condition lets SQLite and PostgreSQL use the partial index.
        expired = f'FROM "{table}" WHERE _expires < {NEVER} AND _expires <= ?'
        with self._transaction() as cursor:
            self._execute(cursor, f"SELECT _id {expired} LIMIT {PURGE_BATCH_SIZE}", (now,))
            ids = [id for (id,) in cursor]
            if ids:
                self._execute(
                    cursor, f"DELETE {expired} AND _id IN ({_placeholders(ids)})", (now, *ids)
                )
        return len(ids) == PURGE_BATCH_SIZE


def _placeholders(values: Sequence[Any]) -> str:
    return ", ".join("?" * len(values))


def _where(conditions: Sequence[FieldCondition], now: int) -> tuple[str, list[Any]]:
    """Return a WHERE clause for the conditions, along with its parameters."""
    parts, values = ["_expires > ?"], [now]
    for condition in conditions:
        field, value = f'"{condition.field}"', condition.value
        if value is None:
            parts.append(f"{field} IS NULL")
        elif condition.operator == "in":
            parts.append(f"{field} IN ({_placeholders(value)})")
            values += value
        else:
            parts.append(f"{field} {OPERATORS[condition.operator]} ?")
            values.append(value)
    return " AND ".join(parts), values


def check_url(kind: str, name: str | None) -> None:
    """Validate the database name that was parsed from a server URL.

    Args:
        name: The database name, or None if the URL couldn't be parsed.

    Raises:
        ValueError: If the URL is invalid. The message omits the URL, which may contain a password.
    """
    # An unescaped slash in the password terminates the URL's authority component early, leaving "@"
    # in the database name.
    if not name or "@" in name:
        problem = "missing database name" if name == "" else "bad format or unknown option"
        raise ValueError(
            f"invalid database URL ({problem}): expected "
            f"{kind}://USER:PASSWORD@HOST:PORT/DATABASE; percent-encode any special characters in "
            "the password"
        )
