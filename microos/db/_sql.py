"""Records in databases with SQL. `db/_sqlite.py`, `db/_postgresql.py` and `db/_mysql.py` use this.

A table has a column for each field, and an index on it and the id. `_data` contains the record as
JSON.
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
"""Of servers [s]."""

STATEMENT_TIMEOUT = 30
"""A server ends statements that take longer, except changes of tables [s]."""

IDLE_TIMEOUT = 5
"""A server ends a transaction if its node sends nothing for this time [s].

Otherwise, a node that is suspended or cut off would keep its locks, and others would wait."""

SILENCE_TIMEOUT = 40
"""A connection is closed if the server does not answer for this time [s]."""

CONNECTION_MAX_AGE = 200.0
"""A connection to a server is replaced after this time, because firewalls forget idle ones [s]."""

PURGE_BATCH_SIZE = 900
"""Rows that `purge` deletes together. Old versions of SQLite accept 999 values."""

DATABASE = "_database"
"""The table that contains the id of the database."""

COLUMNS = "_id, _version, _created, _expires, _data"
OPERATORS = {"eq": "=", "lt": "<", "lte": "<=", "gt": ">", "gte": ">="}


class _VersionMismatchError(Exception):
    """A row does not have the required version."""


class _UncertainCommitError(Exception):
    """It is unknown whether a transaction was committed."""


class SQLBackend:
    """A database with SQL. Subclasses contain what differs.

    Args:
        driver: A module with the interface of PEP 249.
        connections: Most connections at once.
    """

    blocks = True
    has_transactions = True

    _types: Mapping[FieldKind, tuple[str, str]]
    """For each kind, the type as the database lists it, and the rest of the declaration."""
    _list_columns: str
    """A statement that returns table, name and type of all columns, in their order."""
    _read_time: str
    """A statement that returns the time since 1970 [s]."""
    _begin = "BEGIN"
    _lifetime = CONNECTION_MAX_AGE

    def __init__(self, driver: Any, connections: int) -> None:
        self._driver: Any = driver
        self._no_table: type[Exception] = driver.ProgrammingError
        """Raised if a table does not exist."""
        self._connections = connections
        self._idle = self._new_pool()

    # Connections.

    def _connect(self) -> Any:
        """Return a new connection of the driver, which commits each statement by itself."""
        raise NotImplementedError

    def _socket(self, connection: Any) -> int | None:
        """Return the file descriptor of a connection to a server, or None if it is closed."""
        raise NotImplementedError

    def _is_open(self, connection: Any) -> bool:
        """Return whether an idle connection can be used.

        If the server has closed it, its socket has data to read. A ping would take as long as
        reading a record.
        """
        socket = self._socket(connection)
        if socket is None:
            return False
        poll = select.poll()
        poll.register(socket, select.POLLIN)
        return not poll.poll(0)

    def _new_pool(self) -> LifoQueue[tuple[Any, float]]:
        """Return a pool of connections, with the time when each must be replaced."""
        pool = LifoQueue[tuple[Any, float]]()
        for _ in range(self._connections):
            pool.put((None, math.inf))
        return pool

    @contextmanager
    def _cursor(self) -> Iterator[Any]:
        """Use a connection in this thread alone."""
        pool = self._idle
        connection, end = pool.get()
        try:
            if connection is not None and (monotonic() > end or not self._is_open(connection)):
                connection.close()
                connection = None
            if connection is None:
                connection, end = self._connect(), monotonic() + self._lifetime
            with closing(connection.cursor()) as cursor:
                yield cursor
        finally:
            if connection is not None and pool is not self._idle:  # `close` was called meanwhile.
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
                with suppress(self._driver.Error):  # The connection may be lost.
                    cursor.execute("ROLLBACK")
                raise

    def _execute(
        self, cursor: Any, statement: str, values: Sequence[Any], *, prepare: bool = False
    ) -> None:
        """Execute a statement that has a `?` for each value.

        Args:
            prepare: The same plan suits all values, so the server may keep it.
        """
        cursor.execute(statement.replace("?", "%s"), values)

    def meaning_of(self, error: Exception) -> type[MicroosError] | None:
        """See `DatabaseBackend`. Writes are transactions, so only a commit is uncertain."""
        if isinstance(error, _UncertainCommitError):
            return UncertainError
        driver = self._driver
        temporary = (driver.OperationalError, driver.InterfaceError, driver.InternalError)
        if isinstance(error, (*temporary, OSError)):  # A certificate may be missing.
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
            row = self.read(DATABASE, "id")
        except self._no_table:
            self.prepare(DATABASE, {})
            row = None
        if row is None:
            # Another node may be faster.
            self.write([RowWrite(DATABASE, StoredRow("id", 1, 0, NEVER, proposed), {}, 0)])
            row = self.read(DATABASE, "id")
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
        found.pop(DATABASE, None)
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
                        for statement in self._creation(table):
                            cursor.execute(statement)
                    if new:
                        for statement in self._addition(table, types):
                            cursor.execute(statement)
            except self._driver.Error:
                if self._tables().get(table) == known:
                    raise
                # Another node has changed the table at the same time.

    def _creation(self, table: str) -> Iterator[str]:
        """Yield the statements that create a table without fields."""
        raise NotImplementedError

    def _addition(self, table: str, types: Mapping[str, str]) -> Iterator[str]:
        """Yield the statements that add columns, given with their types, and their indexes."""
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
        # The new row has no value in columns that other nodes have added meanwhile.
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
                # MySQL uses an index for the first condition, and PostgreSQL for the second one.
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
        # The first condition selects the partial index of SQLite and PostgreSQL.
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
    """Return the marks of parameters for these values."""
    return ", ".join("?" * len(values))


def _where(conditions: Sequence[FieldCondition], now: int) -> tuple[str, list[Any]]:
    """Return the conditions as SQL, and the values of its parameters."""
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
    """Check the URL of a server.

    Args:
        name: The database in the URL. None: the URL cannot be parsed.

    Raises:
        ValueError: The URL is wrong. The message does not contain it, because of its password.
    """
    # A password with a slash ends the host too early.
    if not name or "@" in name:
        fault = "no database" if name == "" else "another form or an unknown option"
        raise ValueError(
            f"expected {kind}://USER:PASSWORD@HOST:PORT/DATABASE, and the URL has {fault}; write "
            "special characters of the password as %XX"
        )
