"""The backend for SQLite, PostgreSQL, MySQL and MariaDB, built on SQLAlchemy Core.

Each indexed field is stored in its own column, with a composite index on that column and the row
ID. The `_data` column holds the whole record as JSON, so any SQL client can query it:
`SELECT _data->>'$.customer' FROM orders`.
"""

from __future__ import annotations

import operator
import os
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from datetime import datetime
from functools import lru_cache
from itertools import chain
from types import NoneType
from typing import Any

import msgspec
from msgspec.structs import astuple

from microos._base import limits
from microos._base.hashing import xxh3
from microos.db._backend import NEVER, FieldKind, FieldKinds, RowQuery, RowWrite, StoredRow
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

OPERATORS = {
    **{name: getattr(operator, name) for name in ("eq", "ne", "lt", "gt")},
    "lte": operator.le,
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
        if self._file_identity() != self._file:
            # The file was deleted or replaced, and open connections would keep it.
            self.sqlalchemy_engine.dispose()
        self.require_primary()
        try:
            row = self.read(ID_TABLE, "id")
        except self.driver.Error as error:
            if self.classify_error(error) is not RejectedError:
                raise
            self.prepare(ID_TABLE, {})
            row = None
        if row is None:
            # Another node may win the race, so read the ID back.
            self.write([RowWrite(ID_TABLE, StoredRow("id", 1, 0, NEVER, proposed), {}, 0)])
            row = self.read(ID_TABLE, "id")
            assert row is not None
        self._file = self._file_identity()
        return row.data

    def _file_identity(self) -> tuple[int, int] | None:
        if self.kind == "sqlite" and self.url.database:
            with suppress(OSError):
                found = os.stat(self.url.database)
                return found.st_dev, found.st_ino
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
        found: dict[str, dict[str, FieldKind]] = {}
        with self.connect() as connection:
            for table, column, type in connection.exec_driver_sql(LIST_COLUMNS[self.kind]):
                if column == "_id":
                    found[table] = {}
                elif table in found and not column.startswith("_") and type.lower() in kinds:
                    found[table][column] = kinds[type.lower()]
        return found

    def prepare(self, table: str, fields: FieldKinds) -> None:
        while True:
            known = self._tables().get(table)
            new = {name: kind for name, kind in fields.items() if name not in (known or {})}
            statements = self._create_table(table) if known is None else []
            statements += self._add_columns(table, new) if new else []
            if not statements:
                return
            try:
                with self.transaction() as connection:
                    for statement in statements:
                        connection.exec_driver_sql(statement)
            except self.driver.Error:
                if self._tables().get(table) == known:
                    raise
                # Another node changed the table concurrently, so start over.

    # MySQL has no transactional DDL, so each change must be a single statement there. SQLAlchemy
    # Core can express neither that nor `ADD COLUMN`.

    def _create_table(self, table: str) -> list[str]:
        text, integer = COLUMN_TYPES["text"][self.kind], COLUMN_TYPES["integer"][self.kind]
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
        alter, quote = f"ALTER TABLE {self._quote(table)}", self._quote
        added = {
            name: f"ADD COLUMN {quote(name)} {COLUMN_TYPES[kind][self.kind]}"
            for name, kind in fields.items()
        }
        if self.kind == "mysql":
            parts = ", ".join(f"{added[name]}, ADD INDEX ({quote(name)}, _id)" for name in fields)
            return [f"/*M! SET STATEMENT max_statement_time = 0 FOR */ {alter} {parts}"]
        return [
            *(["SET LOCAL statement_timeout = 0"] if self.kind == "postgresql" else []),
            *(f"{alter} {part}" for part in added.values()),
            *(f"{self._create_index(table, name)} ({quote(name)}, _id)" for name in fields),
        ]

    def _create_index(self, table: str, column: str) -> str:
        name = f"{table}.{column}"
        if len(name) > INDEX_NAME_LENGTH:
            name = f"{name[: INDEX_NAME_LENGTH - 17]}.{xxh3(name.encode()):016x}"
        return f"CREATE INDEX {self._quote(name)} ON {self._quote(table)}"

    # Rows.

    def read(self, table: str, id: str) -> StoredRow | None:
        return next(iter(self.read_many(table, [id])), None)

    def read_many(self, table: str, ids: Sequence[str]) -> list[StoredRow]:
        # Most writes begin with a read too. Using the driver's cursor saves CPU time, and is the
        # only way to ask psycopg for a prepared statement.
        matches, values = self._id_in(ids)
        query = f"SELECT {', '.join(ROW_COLUMNS)} FROM {self._quote(table)} WHERE {matches}"
        options = {"prepare": len(ids) == 1} if self.kind == "postgresql" else {}
        with self.connect(is_raw=True) as connection, closing(connection.cursor()) as cursor:
            cursor.execute(query, values, **options)
            return [StoredRow(*row) for row in cursor.fetchall()]

    def _id_in(self, ids: Sequence[str]) -> tuple[str, Sequence[Any]]:
        """Return a condition that matches these IDs, and its parameters."""
        if self.kind == "postgresql" and len(ids) > 1:
            # psycopg parses a statement in Python, and only caches those with few parameters.
            return "_id = ANY(%s)", [list(ids)]
        return f"_id IN ({', '.join([self._marker] * len(ids))})", ids

    def write(self, writes: Sequence[RowWrite]) -> bool:
        replaced: dict[str, list[tuple[str, int]]] = {}
        inserted: dict[tuple[str, _Fields], list[dict[str, Any]]] = {}
        # A consistent order avoids deadlocks between batches.
        for write in sorted(writes, key=lambda each: (each.table, each.row.id)):
            # Delete and reinsert the row, which also clears any columns added by other nodes.
            if write.version:
                replaced.setdefault(write.table, []).append((write.row.id, write.version))
            fields = tuple((name, type(value)) for name, value in write.fields.items())
            values = dict(zip(ROW_COLUMNS, astuple(write.row), strict=True), **write.fields)
            inserted.setdefault((write.table, fields), []).append(values)
        try:
            with self.transaction() as connection:
                for table, versions in replaced.items():
                    if not self._delete(connection, table, versions):
                        raise _VersionMismatchError
                for (table, fields), rows in inserted.items():
                    self._insert(connection, table, fields, rows)
        except (_VersionMismatchError, self.driver.IntegrityError):
            return False
        return True

    def _insert(
        self, connection: sa.Connection, table: str, fields: _Fields, rows: list[dict[str, Any]]
    ) -> None:
        if self.kind != "postgresql" or len(rows) == 1:
            connection.execute(_insert_statement(table, fields), rows)
            return
        # One JSON parameter costs a fraction of the CPU time of a parameter per value.
        name, columns = self._quote(table), ", ".join(map(self._quote, rows[0]))
        connection.exec_driver_sql(
            f"INSERT INTO {name} ({columns}) "
            f"SELECT {columns} FROM json_populate_recordset(NULL::{name}, %s)",
            (msgspec.json.encode(rows).decode(),),
        )

    def _delete(
        self, connection: sa.Connection, table: str, versions: Sequence[tuple[str, int]]
    ) -> bool:
        """Delete the rows whose versions match, and return whether all of them did."""
        name, ids = self._quote(table), [id for id, _ in versions]
        matches, values = self._id_in(ids)
        # MySQL prefers to scan a small table, and would then wait for unrelated rows.
        hint = f"USING {name} FORCE INDEX (PRIMARY)" if self.kind == "mysql" else ""
        if self.kind == "postgresql" and len(ids) > 1:
            expected = "(%s::bigint[])[array_position(%s, _id)]"
            values = [*values, [version for _, version in versions], ids]
        else:
            expected = f"CASE _id {f'WHEN {self._marker} THEN {self._marker} ' * len(ids)}END"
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
        after: Any = None
        if query.after is not None:
            values["value"], values["id"] = query.after
            after = type(values["value"])
        statement = _search_statement(table, conditions, query.order, query.reverse, after)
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
            found = sa.select(rows.c._id).where(*expired).limit(PURGE_BATCH_SIZE)
            if ids := connection.scalars(found).all():
                connection.execute(rows.delete().where(*expired, rows.c._id.in_(ids)))
        return len(ids) == PURGE_BATCH_SIZE


def _column(name: str, of: type = object) -> sa.ColumnClause[Any]:
    # Always quote, because SQLAlchemy doesn't know every server version's reserved words.
    return sa.column(sa.quoted_name(name, True), PARAMETER_TYPES.get(of))


def _parameter(name: str, of: type) -> sa.BindParameter[Any]:
    return sa.bindparam(name, type_=PARAMETER_TYPES.get(of))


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
    shape, values = [], dict[str, Any](now=query.now)
    for number, each in enumerate(query.conditions):
        values[f"value_{number}"] = each.value
        example = each.value[0] if each.operator == "in" else each.value
        shape.append((each.field, each.operator, type(example)))
    return tuple(shape), values


def _where(rows: sa.TableClause, conditions: _Conditions) -> list[sa.ColumnElement[bool]]:
    found = [rows.c._expires > _parameter("now", int)]
    for number, (name, operator_name, of) in enumerate(conditions):
        field, value = _column(name, of), _parameter(f"value_{number}", of)
        found.append(field.is_(None) if of is NoneType else OPERATORS[operator_name](field, value))
    return found


@lru_cache(1024)
def _count_statement(table: str, conditions: _Conditions) -> sa.Executable:
    rows = _table(table)
    return sa.select(sa.func.count()).select_from(rows).where(*_where(rows, conditions))


@lru_cache(1024)
def _search_statement(
    table: str, conditions: _Conditions, order: str, reverse: bool, after: type | None
) -> sa.Executable:
    """Return a search. `after` is the type of the cursor's sort value, if there is a cursor."""
    rows = _table(table)
    keys = [_column(order), rows.c._id] if order else [rows.c._id]
    where = _where(rows, conditions)
    if order:
        where.append(keys[0].is_not(None))
    if after is not None:
        value, id = _parameter("value", after), _parameter("id", str)
        follows = operator.lt if reverse else operator.gt
        if order:
            # The two conditions are redundant, but MySQL can only use the index with the first
            # form, and PostgreSQL only with the second.
            where.append(keys[0] <= value if reverse else keys[0] >= value)
            where.append(follows(sa.tuple_(*keys), sa.tuple_(value, id)))
        else:
            where.append(follows(rows.c._id, id))
    found = rows.select().where(*where).order_by(*(key.desc() if reverse else key for key in keys))
    return found.limit(sa.bindparam("limit", type_=sa.Integer))
