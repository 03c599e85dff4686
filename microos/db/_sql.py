"""The backend for SQLite, PostgreSQL, MySQL and MariaDB, built on SQLAlchemy Core.

Each indexed field is stored in its own column, with a composite index on that column and the row
ID. The `_data` column holds the whole record as JSON, so any SQL client can query it:
`SELECT _data->>'$.customer' FROM orders`.
"""

from __future__ import annotations

import operator
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from itertools import chain
from types import NoneType
from typing import Any

import msgspec
from msgspec.structs import astuple

from microos._base import limits
from microos._base.encoding.hashing import xxh3
from microos.db._backend import (
    MUST_NOT_EXIST,
    NEVER,
    FieldKind,
    FieldKinds,
    RowQuery,
    RowWrite,
    StoredRow,
)
from microos.db._sql_connections import SQLConnections, sa
from microos.errors import RejectedError

PURGE_BATCH_SIZE = 900
"""The maximum number of rows per `purge` call. Old SQLite versions allow only 999 parameters."""

ID_TABLE = "_database"
"""The table that stores the ID of the database."""

INDEX_NAME_LENGTH = 63
"""PostgreSQL's limit."""

ROW_COLUMNS = {"_id": str, "_version": int, "_created": int, "_expires": int, "_data": str}

PARAMETER_TYPES: Mapping[type, sa.types.TypeEngine[Any]] = {
    str: sa.String(),
    int: sa.BigInteger(),
    float: sa.Double(),
    bool: sa.Boolean(),
    datetime: sa.DateTime(timezone=True),
}

# Strings must compare by code point. In MySQL, the table's collation takes care of that.
COLUMN_TYPES: Mapping[FieldKind, Mapping[str, str]] = {
    "text": {
        "sqlite": "text",
        "postgresql": 'text COLLATE "C"',
        "mysql": f"varchar({limits.DB_STRING_LENGTH})",
    },
    "integer": {"sqlite": "integer", "postgresql": "bigint", "mysql": "bigint"},
    "float": {"sqlite": "real", "postgresql": "double precision", "mysql": "double"},
    "boolean": {"sqlite": "boolean", "postgresql": "boolean", "mysql": "tinyint"},
    "time": {
        "sqlite": "timestamp",
        "postgresql": "timestamp with time zone",
        "mysql": "datetime(6)",
    },
}

# These collations don't ignore trailing spaces. Each server ignores the other's comment.
MYSQL_TABLE_OPTIONS = (
    "ENGINE InnoDB CHARACTER SET utf8mb4 "
    "COLLATE /*M! utf8mb4_nopad_bin */ /*!80017 utf8mb4_0900_bin */"
)

# Every health check lists the columns. SQLAlchemy's inspector would need a query per table, and
# would warn about the types in the application's own tables.
_INFORMATION_SCHEMA = (
    "SELECT table_name, column_name, data_type FROM information_schema.columns "
    "WHERE table_schema = {}() ORDER BY table_name, ordinal_position"
)
LIST_COLUMNS = {
    "sqlite": "SELECT t.name, c.name, c.type FROM sqlite_master t, pragma_table_info(t.name) c "
    "WHERE t.type = 'table' ORDER BY t.name, c.cid",
    "postgresql": _INFORMATION_SCHEMA.format("current_schema"),
    "mysql": _INFORMATION_SCHEMA.format("DATABASE"),
}

READ_TIME = {
    "postgresql": "SELECT extract(epoch FROM clock_timestamp())",
    "mysql": "SELECT unix_timestamp(now(6))",
}

OPERATORS: Mapping[str, Callable[[Any, Any], Any]] = {
    "eq": operator.eq,
    "ne": operator.ne,
    "lt": operator.lt,
    "lte": operator.le,
    "gt": operator.gt,
    "gte": operator.ge,
    "in": sa.ColumnClause.in_,
}


_Fields = tuple[tuple[str, type], ...]
"""The name and the type of each field that has a value."""

_Conditions = tuple[tuple[str, str, type], ...]
"""The field, the operator and the type of the value of each condition."""


class _VersionMismatchError(Exception):
    """A row doesn't have the required version."""


class SQLBackend(SQLConnections):
    """A SQL database. See `DatabaseBackend` for the methods."""

    has_transactions = True

    def __init__(self, url: str, threads: int) -> None:
        super().__init__(url, threads)
        self.blocks = not self.is_in_memory
        self._quote = self.sqlalchemy_engine.dialect.identifier_preparer.quote_identifier
        self._marker = "?" if self.kind == "sqlite" else "%s"
        # Insert a batch with one statement, because a driver's `executemany` gives up the GIL for
        # each row.
        self.sqlalchemy_engine.dialect.use_insertmanyvalues_wo_returning = True
        self._file: tuple[int, int] | None = None
        """The device and inode numbers of the open SQLite file."""

    # Tables.

    def identify(self, proposed: str) -> str:
        """Return the database's ID, storing `proposed` if it has none."""
        # Every health check calls this, to learn which database the URL leads to now.
        # Look at the file first. If it were deleted while we read, we would otherwise remember that
        # it is missing, see no change from then on, and keep writing to the deleted file.
        file = self._file_identity()
        self._drop_outdated_connections()
        existing = self._ensure_id_table()
        row = existing if existing is not None else self._propose_id(proposed)
        self._file = file or self._file_identity()
        return row.data

    def _drop_outdated_connections(self) -> None:
        """Disconnect from a SQLite file that is gone, or from a server that has been demoted."""
        if self._file_identity() != self._file:
            # The file was deleted or replaced, but open connections still use the old one.
            self.sqlalchemy_engine.dispose()
        self.require_primary()

    def _ensure_id_table(self) -> StoredRow | None:
        """Create the table for the database's ID if necessary, and return its row, if any."""
        try:
            return self.read(ID_TABLE, "id")
        except self.driver.Error as error:
            if self.classify_error(error) is not RejectedError:
                raise
            # The query was rejected, so the table presumably doesn't exist yet.
            self.prepare(ID_TABLE, {})
            return None

    def _propose_id(self, proposed: str) -> StoredRow:
        """Try to store an ID, and return the stored row, which may be another node's proposal."""
        proposal = StoredRow("id", version=1, created=0, expires=NEVER, data=proposed)
        self.write([RowWrite(ID_TABLE, proposal, fields={}, version=MUST_NOT_EXIST)])
        row = self.read(ID_TABLE, "id")
        assert row is not None
        return row

    def _file_identity(self) -> tuple[int, int] | None:
        if self.kind == "sqlite" and self.url.database:
            with suppress(OSError):
                status = os.stat(self.url.database)
                return status.st_dev, status.st_ino
        return None

    def time(self) -> float | None:
        if self.kind not in READ_TIME:
            return None
        with self.connect() as connection:
            return float(connection.exec_driver_sql(READ_TIME[self.kind]).scalar_one())

    def tables(self) -> Mapping[str, FieldKinds]:
        return {name: fields for name, fields in self._tables().items() if name != ID_TABLE}

    def _tables(self) -> Mapping[str, FieldKinds]:
        # The catalog omits lengths and collations.
        kinds = {
            types[self.kind].partition("(")[0].partition(" COLLATE")[0]: kind
            for kind, types in COLUMN_TYPES.items()
        }
        tables: dict[str, dict[str, FieldKind]] = {}
        with self.connect() as connection:
            for table, column, type in connection.exec_driver_sql(LIST_COLUMNS[self.kind]):
                # The database may also hold the application's tables. Ours start with `_id`.
                if column == "_id":
                    tables[table] = {}
                elif table in tables and not column.startswith("_") and type.lower() in kinds:
                    tables[table][column] = kinds[type.lower()]
        return tables

    def prepare(self, table: str, fields: FieldKinds) -> None:
        while True:
            existing = self._tables().get(table)
            statements = []
            if existing is None:
                statements += self._create_table(table)
            missing = {name: kind for name, kind in fields.items() if name not in (existing or {})}
            if missing:
                statements += self._add_columns(table, missing)
            if not statements:
                return
            try:
                with self.transaction() as connection:
                    for statement in statements:
                        connection.exec_driver_sql(statement)
            except self.driver.Error:
                if self._tables().get(table) == existing:
                    raise
                # Another node changed the table concurrently, so start over.

    # MySQL has no transactional DDL, so each change must be a single statement there. SQLAlchemy
    # Core can express neither that nor `ADD COLUMN`.

    def _create_table(self, table: str) -> list[str]:
        text = COLUMN_TYPES["text"][self.kind]
        integer = COLUMN_TYPES["integer"][self.kind]
        start = (
            f"CREATE TABLE {self._quote(table)} (_id {text} PRIMARY KEY, _version {integer} NOT "
            f"NULL, _created {integer} NOT NULL, _expires {integer} NOT NULL"
        )
        if self.kind == "mysql":
            return [f"{start}, _data mediumtext NOT NULL, INDEX (_expires)) {MYSQL_TABLE_OPTIONS}"]
        # Use a partial index, which excludes rows without a TTL.
        index = f"{self._create_index(table, '_expires')} (_expires) WHERE _expires < {NEVER}"
        return [f"{start}, _data text NOT NULL)", index]

    def _add_columns(self, table: str, fields: FieldKinds) -> list[str]:
        """Return the statements that add indexed columns, exempt from the statement timeout."""
        quote = self._quote
        alter = f"ALTER TABLE {quote(table)}"
        added = {
            name: f"ADD COLUMN {quote(name)} {COLUMN_TYPES[kind][self.kind]}"
            for name, kind in fields.items()
        }
        if self.kind == "mysql":
            parts = ", ".join(f"{added[name]}, ADD INDEX ({quote(name)}, _id)" for name in fields)
            return [f"/*M! SET STATEMENT max_statement_time = 0 FOR */ {alter} {parts}"]
        statements = []
        if self.kind == "postgresql":
            statements.append("SET LOCAL statement_timeout = 0")
        statements += [f"{alter} {part}" for part in added.values()]
        statements += [f"{self._create_index(table, name)} ({quote(name)}, _id)" for name in fields]
        return statements

    def _create_index(self, table: str, column: str) -> str:
        name = f"{table}.{column}"
        if len(name) > INDEX_NAME_LENGTH:
            suffix = f".{xxh3(name.encode()):016x}"  # It keeps truncated names distinct.
            name = name[: INDEX_NAME_LENGTH - len(suffix)] + suffix
        return f"CREATE INDEX {self._quote(name)} ON {self._quote(table)}"

    # Rows.

    def read(self, table: str, id: str) -> StoredRow | None:
        return next(iter(self.read_many(table, [id])), None)

    def read_many(self, table: str, ids: Sequence[str]) -> list[StoredRow]:
        matches, values = self._id_in(ids)
        query = f"SELECT {', '.join(ROW_COLUMNS)} FROM {self._quote(table)} WHERE {matches}"
        return [StoredRow(*row) for row in self.fetch(query, values)]

    def _id_in(self, ids: Sequence[str]) -> tuple[str, Sequence[Any]]:
        """Return a condition that matches these IDs, and its parameters."""
        if self.kind == "postgresql" and len(ids) > 1:
            # psycopg parses a statement in Python, and only caches those with few parameters.
            return "_id = ANY(%s)", [list(ids)]
        return f"_id IN ({', '.join([self._marker] * len(ids))})", ids

    def write(self, writes: Sequence[RowWrite]) -> bool:
        """Apply the writes in one transaction, or return False if a row has the wrong version."""
        # A consistent order avoids deadlocks between batches.
        ordered = sorted(writes, key=lambda each: (each.table, each.row.id))

        # To replace a row, delete and reinsert it, which also clears any columns that other nodes
        # have added. Each table takes one DELETE, of rows given by ID and expected version.
        deletes: dict[str, list[tuple[str, int]]] = {}
        for write in ordered:
            if write.version != MUST_NOT_EXIST:
                deletes.setdefault(write.table, []).append((write.row.id, write.version))

        # Rows share an INSERT if they are in the same table and have values for the same fields.
        inserts: dict[tuple[str, _Fields], list[dict[str, Any]]] = {}
        for write in ordered:
            fields = tuple((name, type(value)) for name, value in write.fields.items())
            columns = dict(zip(ROW_COLUMNS, astuple(write.row), strict=True))
            columns.update(write.fields)
            inserts.setdefault((write.table, fields), []).append(columns)

        # Each delete matches only the expected version, which makes this a compare-and-set.
        try:
            with self.transaction() as connection:
                for table, versions in deletes.items():
                    if not self._delete(connection, table, versions):
                        raise _VersionMismatchError  # This rolls the transaction back.
                for (table, fields), rows in inserts.items():
                    self._insert(connection, table, fields, rows)
        except (_VersionMismatchError, self.driver.IntegrityError):
            # An `IntegrityError` means that a row which must not exist does.
            return False
        return True

    def _insert(
        self, connection: sa.Connection, table: str, fields: _Fields, rows: list[dict[str, Any]]
    ) -> None:
        if self.kind != "postgresql" or len(rows) == 1:
            connection.execute(_insert_statement(table, fields), rows)
            return
        # One JSON parameter costs a fraction of the CPU time of a parameter per value.
        name = self._quote(table)
        columns = ", ".join(map(self._quote, rows[0]))
        connection.exec_driver_sql(
            f"INSERT INTO {name} ({columns}) "
            f"SELECT {columns} FROM json_populate_recordset(NULL::{name}, %s)",
            (msgspec.json.encode(rows).decode(),),
        )

    def _delete(
        self, connection: sa.Connection, table: str, versions: Sequence[tuple[str, int]]
    ) -> bool:
        """Delete the rows whose versions match, and return whether all of them did."""
        name = self._quote(table)
        ids = [id for id, _ in versions]
        matches, values = self._id_in(ids)
        # MySQL prefers to scan a small table, and would then wait for unrelated rows.
        hint = f"USING {name} FORCE INDEX (PRIMARY)" if self.kind == "mysql" else ""
        # `expected` is an SQL expression that looks up a row's required version by its ID.
        if self.kind == "postgresql" and len(ids) > 1:
            expected = "(%s::bigint[])[array_position(%s, _id)]"
            values = [*values, [version for _, version in versions], ids]
        else:
            cases = f"WHEN {self._marker} THEN {self._marker} " * len(ids)
            expected = f"CASE _id {cases}END"
            values = [*values, *chain.from_iterable(versions)]
        statement = f"DELETE FROM {name} {hint} WHERE {matches} AND _version = {expected}"
        return connection.exec_driver_sql(statement, tuple(values)).rowcount == len(ids)

    def delete(self, table: str, id: str, version: int) -> bool:
        with self.transaction() as connection:
            return self._delete(connection, table, [(id, version)])

    def remove(self, table: str, ids: Sequence[str]) -> None:
        rows = _table(table)
        with self.transaction() as connection:
            connection.execute(rows.delete().where(rows.c._id.in_(ids)))

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        conditions, values = _split(query)
        cursor_type: Any = None
        if query.after is not None:
            values["value"], values["id"] = query.after
            cursor_type = type(values["value"])
        statement = _search_statement(table, conditions, query.order, query.reverse, cursor_type)
        with self.connect() as connection:
            rows = connection.execute(statement, {**values, "limit": query.limit}).all()
        return [StoredRow(*row) for row in rows]

    def count(self, table: str, query: RowQuery) -> int:
        conditions, values = _split(query)
        with self.connect() as connection:
            return int(connection.scalar(_count_statement(table, conditions), values))

    def purge(self, table: str, now: int) -> bool:
        rows = _table(table)
        # The literal lets SQLite and PostgreSQL use the partial index.
        expired = (rows.c._expires < sa.literal_column(str(NEVER)), rows.c._expires <= now)
        with self.transaction() as connection:
            batch = sa.select(rows.c._id).where(*expired).limit(PURGE_BATCH_SIZE)
            if ids := connection.scalars(batch).all():
                # Repeat the condition, in case a row has been rewritten since the query.
                connection.execute(rows.delete().where(*expired, rows.c._id.in_(ids)))
        return len(ids) == PURGE_BATCH_SIZE


def _column(name: str, value_type: type = object) -> sa.ColumnClause[Any]:
    # Always quote, because SQLAlchemy doesn't know every server version's reserved words.
    return sa.column(sa.quoted_name(name, True), PARAMETER_TYPES.get(value_type))


def _parameter(name: str, value_type: type) -> sa.BindParameter[Any]:
    return sa.bindparam(name, type_=PARAMETER_TYPES.get(value_type))


@lru_cache(1024)
def _table(name: str, fields: _Fields = ()) -> sa.TableClause:
    columns = (_column(*each) for each in (*ROW_COLUMNS.items(), *fields))
    return sa.table(sa.quoted_name(name, True), *columns)


# Building a statement and its cache key costs more than running it, so statements are reused.


@lru_cache(1024)
def _insert_statement(table: str, fields: _Fields) -> sa.Insert:
    return _table(table, fields).insert()


def _split(query: RowQuery) -> tuple[_Conditions, dict[str, Any]]:
    """Separate the shape of a query's conditions from their values."""
    shape = []
    values: dict[str, Any] = {"now": query.now}
    for number, condition in enumerate(query.conditions):
        values[f"value_{number}"] = condition.value
        example = condition.value[0] if condition.operator == "in" else condition.value
        shape.append((condition.field, condition.operator, type(example)))
    return tuple(shape), values


def _where(rows: sa.TableClause, conditions: _Conditions) -> list[sa.ColumnElement[bool]]:
    where = [rows.c._expires > _parameter("now", int)]
    for number, (name, operator_name, value_type) in enumerate(conditions):
        field = _column(name, value_type)
        if value_type is NoneType:
            where.append(field.is_(None))
        else:
            compare = OPERATORS[operator_name]
            where.append(compare(field, _parameter(f"value_{number}", value_type)))
    return where


@lru_cache(1024)
def _count_statement(table: str, conditions: _Conditions) -> sa.Executable:
    rows = _table(table)
    return sa.select(sa.func.count()).select_from(rows).where(*_where(rows, conditions))


@lru_cache(1024)
def _search_statement(
    table: str, conditions: _Conditions, order: str, reverse: bool, cursor_type: type | None
) -> sa.Executable:
    """Return a search whose parameters are those of `_where`, `limit`, and the cursor's.

    Args:
        order: The field to sort by before the ID, or an empty string.
        cursor_type: The type of the cursor's sort value, or None on the first page. The cursor's
            parameters are `value` and `id`.
    """
    rows = _table(table)
    where = _where(rows, conditions)
    if order:
        sort_column = _column(order)
        sort_keys = [sort_column, rows.c._id]
        where.append(sort_column.is_not(None))
    else:
        sort_keys = [rows.c._id]
    if cursor_type is not None:
        where += _after_cursor(sort_keys, cursor_type, reverse=reverse)

    ordering = [key.desc() if reverse else key for key in sort_keys]
    limit = sa.bindparam("limit", type_=sa.Integer)
    return rows.select().where(*where).order_by(*ordering).limit(limit)


def _after_cursor(
    sort_keys: Sequence[sa.ColumnElement[Any]], cursor_type: type, *, reverse: bool
) -> list[sa.ColumnElement[bool]]:
    """Return the conditions that resume after the previous page's last row (keyset pagination).

    Args:
        sort_keys: Either the ID, or a field and the ID.
    """
    follows = operator.lt if reverse else operator.gt
    last_id = _parameter("id", str)
    if len(sort_keys) == 1:
        return [follows(sort_keys[0], last_id)]

    # The second condition implies the first, but MySQL can only use the index with the first form,
    # and PostgreSQL only with the second.
    follows_or_equals = operator.le if reverse else operator.ge
    last_value = _parameter("value", cursor_type)
    return [
        follows_or_equals(sort_keys[0], last_value),
        follows(sa.tuple_(*sort_keys), sa.tuple_(last_value, last_id)),
    ]
