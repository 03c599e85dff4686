"""The backend for SQLite, PostgreSQL, MySQL and MariaDB, built on SQLAlchemy Core.

Each indexed field is stored in its own column, with a composite index on that column and the row
ID. The `_data` column holds the whole record as JSON, so any SQL client can query it:
`SELECT _data->>'$.customer' FROM orders`.
"""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from datetime import datetime
from functools import partial
from itertools import chain
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from microos._base import limits
from microos._base.encoding.hashing import xxh3
from microos.db._backends.backend import (
    MARKER,
    MUST_NOT_EXIST,
    NEVER,
    VERSION_MASK,
    FieldCondition,
    FieldKind,
    FieldKinds,
    RowQuery,
    RowWrite,
    StoredRow,
)
from microos.db._backends.errors import UnsupportedSettingError
from microos.db._backends.sql_connections import STATEMENT_TIMEOUT, sa
from microos.db._backends.sql_identity import ID_TABLE, VerifiedConnections
from microos.db._backends.sql_statements import (
    HAS_MARKER,
    HAS_OID,
    MARKER_COLUMN,
    ROW_COLUMNS,
    Fields,
    count_query,
    insert_statement,
    search_query,
    table_clause,
)
from microos.errors import RejectedError
from microos.kv._engines.primaries import NO_TIMELINE

PURGE_BATCH_SIZE = 900
"""The maximum number of rows per `purge` call. Old SQLite versions allow only 999 parameters."""

INDEX_NAME_LENGTH = 63
"""PostgreSQL's limit."""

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

# Older row formats can't index 255 characters.
# These collations don't ignore trailing spaces. Each server ignores the other's comment.
MYSQL_TABLE_OPTIONS = (
    "ENGINE InnoDB ROW_FORMAT DYNAMIC CHARACTER SET utf8mb4 "
    "COLLATE /*M! utf8mb4_nopad_bin */ /*!80017 utf8mb4_0900_bin */"
)

# Every health check lists the columns. SQLAlchemy's inspector would need a query per table, and
# would warn about the types in the application's own tables.
LIST_COLUMNS = {
    "sqlite": "SELECT t.name, c.name, c.type FROM sqlite_master t, pragma_table_info(t.name) c "
    "WHERE t.type = 'table' ORDER BY t.name, c.cid",
    # List what our statements will find, which is any schema on the search path.
    "postgresql": "SELECT relname, attname, format_type(atttypid, NULL) FROM pg_class t "
    "JOIN pg_attribute ON attrelid = t.oid WHERE relkind IN ('r', 'p', 'v', 'f') AND attnum > 0 "
    "AND NOT attisdropped AND t.oid IN (SELECT attrelid FROM pg_attribute WHERE attname = '_id') "
    "AND pg_table_is_visible(t.oid) ORDER BY relname, attnum",
    "mysql": "SELECT table_name, column_name, data_type FROM information_schema.columns "
    "WHERE table_schema = DATABASE() ORDER BY table_name, ordinal_position",
}

LIST_OIDS = (
    "SELECT relname, t.oid FROM pg_class t JOIN pg_attribute ON attrelid = t.oid "
    "WHERE attname = '_id' AND relkind IN ('r', 'p', 'v', 'f') AND pg_table_is_visible(t.oid)"
)

READ_ORIGIN = (
    f"SELECT concat(system_identifier, ' ', (SELECT xmin FROM {ID_TABLE} WHERE _id = 'id')) "
    "FROM pg_control_system()"
)
"""What a restore changes even if the catalog gets the same object ID, as it does on a new server.

Servers that come from one disk image share their identifier, so this also has the transaction that
stored the database's ID. We do that before we create any other table, and a restore afterward.
"""

LIST_MYSQL_SPELLINGS = (
    "SELECT table_comment FROM information_schema.tables "
    "WHERE table_schema = DATABASE() AND @@lower_case_table_names = 1 "
    "AND CAST(lower(table_comment) AS BINARY) = CAST(table_name AS BINARY)"
)
"""A server that stores table names in lowercase leaves their spelling in our comments."""

READ_TIME = {
    "postgresql": "SELECT extract(epoch FROM clock_timestamp())",
    # `unix_timestamp` goes through local time, which is ambiguous when daylight saving time ends.
    "mysql": "SELECT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)) * 1e-6",
}

RESERVED_COLUMNS = {
    "sqlite": "(?i)rowid|oid",
    "postgresql": "tableoid|xmin|cmin|xmax|cmax|ctid",
    "mysql": "(?i)db_row_id|db_trx_id|db_roll_ptr|fts_doc_id",
}
"""Names that a column can't have even in quotes. Their fields' columns start with an underscore."""

KINDS_OF_TYPES: Mapping[type, FieldKind] = {
    str: "text",
    int: "integer",
    float: "float",
    bool: "boolean",
    datetime: "time",
}

MYSQL_SESSION = (
    # The server's own modes could turn empty strings into nulls, for example, and its limits could
    # cut a result short or sort by a prefix.
    "SET SESSION sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION', sql_select_limit = "
    f"{2**64 - 1}, sql_big_selects = ON, sql_safe_updates = OFF, sql_auto_is_null = OFF, "
    "max_sort_length = 4096, unique_checks = ON, completion_type = 'NO_CHAIN'"
)


class _VersionMismatchError(Exception):
    """A row doesn't have the required version."""


class SQLBackend(VerifiedConnections):
    """A SQL database. See `DatabaseBackend` for the methods."""

    has_transactions = True
    applies_defaults = True
    catalog_table = ID_TABLE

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
        self._reserved = re.compile(RESERVED_COLUMNS[self.kind])
        self._columns: Mapping[str, Mapping[str, str]] = {}
        """The type of each column, by table, when we last looked."""
        self._marked: set[str] = set()
        """The tables that should have the marker. Their statements name it, and so fail if
        something else has replaced the table, without costing a round trip.
        """
        self._oid_guards: dict[str, str] = {}
        """By table, a condition that also fails if the replacement has the marker."""
        if self.kind == "mysql":
            # This must precede SQLAlchemy's own hook, which chooses its quotes by the SQL mode.
            sa.event.listen(self.sqlalchemy_engine, "connect", _configure_mysql, insert=True)
        elif self.kind == "postgresql":
            sa.event.listen(self.sqlalchemy_engine, "connect", self._require_unicode)

    def _require_unicode(self, connection: Any, _: object) -> None:
        encoding = connection.info.parameter_status("server_encoding")
        # SQL_ASCII stores UTF-8 as it is. The source of a copy needs no primary, and takes no text.
        if encoding not in (None, "UTF8", "SQL_ASCII") and self.needs_primary:
            connection.close()
            raise UnsupportedSettingError(
                f"its server_encoding is {encoding}, which can't store all text; create a "
                "database with ENCODING UTF8, and move any tables with `copy_database`"
            )

    # The database's ID.

    def identify(self, proposed: str) -> str:
        """Return the database's ID, storing `proposed` if it has none."""
        # Every health check calls this, to learn which database the URL leads to now.
        # Look at the file first. If it were deleted while we read, we would otherwise remember that
        # it is missing, see no change from then on, and keep writing to the deleted file.
        file = self._file_identity()
        with self.any_database():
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
        # The health check asks before the cluster has accepted a new ID, such as that of a copy.
        with self.any_database(), self.connect() as connection:
            return float(connection.exec_driver_sql(READ_TIME[self.kind]).scalar_one())

    # Tables.

    def tables(self) -> Mapping[str, FieldKinds]:
        return {name: fields for name, fields in self._tables().items() if name != ID_TABLE}

    def _tables(self) -> Mapping[str, FieldKinds]:
        # The catalog omits lengths and collations.
        kinds = {
            types[self.kind].partition("(")[0].partition(" COLLATE")[0]: kind
            for kind, types in COLUMN_TYPES.items()
        }
        columns: dict[str, dict[str, str]] = {}
        spellings = {}
        with self.connect() as connection:
            for table, column, type in connection.exec_driver_sql(LIST_COLUMNS[self.kind]):
                # PostgreSQL quotes some types if it has `quote_all_identifiers`.
                columns.setdefault(table, {})[column] = type.lower().strip('"')
                if column == MARKER_COLUMN:  # It never has a value, so any type will do.
                    columns[table][column] = COLUMN_TYPES["boolean"][self.kind]
            if self.kind == "mysql":
                comments = connection.exec_driver_sql(LIST_MYSQL_SPELLINGS).scalars()
                spellings = {comment.lower(): comment for comment in comments}

        self._columns = columns
        tables = {}
        for table, types in columns.items():
            # The database may also hold the application's own tables.
            if ROW_COLUMNS.keys() <= types.keys():
                tables[spellings.get(table, table)] = {
                    column.lstrip("_"): kinds[type]
                    for column, type in types.items()
                    if type in kinds and self._column(table, column.lstrip("_")) == column
                }
        self._marked.update(name for name, fields in tables.items() if MARKER in fields)
        return tables

    def identities(self) -> dict[str, str]:
        """Return what tells each table from a copy of it. Only PostgreSQL has such a thing."""
        if self.kind != "postgresql":
            return {}
        try:
            with self.connect() as connection:
                origin = connection.exec_driver_sql(READ_ORIGIN).scalar_one()
                rows = connection.exec_driver_sql(LIST_OIDS).all()
        except self.driver.Error as error:
            if getattr(error, "sqlstate", None) not in NO_TIMELINE:
                raise
            return {}  # The server hides its identifier, so a restore could look like a loss.
        return {name: f"{oid} {origin}" if name == ID_TABLE else str(oid) for name, oid in rows}

    def expect_identity(self, table: str, identity: str | None) -> None:
        """Make a table's statements fail unless it has this result of `identities`, if any."""
        if identity is None:
            self._oid_guards.pop(table, None)
        else:
            self._oid_guards[table] = HAS_OID.format(table=self._quote(table), oid=int(identity))

    def _guard(self, table: str) -> str:
        """Return a condition that is true, or else fails because the table has been replaced."""
        return self._oid_guards.get(table) or (HAS_MARKER if table in self._marked else "")

    def _column(self, table: str, field: str) -> str:
        """Return the name of a field's column."""
        if field == MARKER:
            return MARKER_COLUMN
        # Older versions of SQLite accepted the names that it now reserves.
        if self._reserved.fullmatch(field) and field not in self._columns.get(table, ()):
            return f"_{field}"
        return field

    def prepare(self, table: str, fields: FieldKinds) -> None:
        while True:
            existing = self._tables().get(table)
            statements = []
            if existing is None:
                statements += self._create_table(table)
            missing = {
                self._column(table, name): kind
                for name, kind in fields.items()
                if name not in (existing or {})
            }
            needs_marker = missing.pop(MARKER_COLUMN, None) is not None
            if missing:
                statements += self._add_columns(table, missing)
            if not statements and not needs_marker:
                return
            try:
                with self.transaction() as connection:
                    for statement in statements:
                        connection.exec_driver_sql(statement)
                    if needs_marker:
                        self._add_marker(connection, table)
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
            options = f"{MYSQL_TABLE_OPTIONS} COMMENT '{table}'"
            return [f"{start}, _data mediumtext NOT NULL, INDEX (_expires)) {options}"]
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
        if self.kind == "postgresql":
            # Without statistics, the planner takes nulls for rare, and sorts all of them again for
            # each page of `Catalog.fill`. Adding a column doesn't make autovacuum gather any.
            statements.append(f"ANALYZE {quote(table)} ({', '.join(map(quote, fields))})")
        return statements

    def _add_marker(self, connection: sa.Connection, table: str) -> None:
        """Add the marker's column, which has no index, and so needs no pass over the rows."""
        # All requests queue behind an `ALTER TABLE` that waits for a dump, so give up soon.
        execute = connection.exec_driver_sql
        if self.kind == "postgresql":
            execute("SET LOCAL lock_timeout = '1s'")
        elif self.kind == "mysql":
            execute("SET SESSION lock_wait_timeout = 1")
        try:
            column = f"{MARKER_COLUMN} {COLUMN_TYPES['boolean'][self.kind]}"
            execute(f"ALTER TABLE {self._quote(table)} ADD COLUMN {column}")
        finally:
            if self.kind == "mysql" and not connection.invalidated:
                execute("SET SESSION lock_wait_timeout = DEFAULT")

    def forget_marker(self, table: str) -> None:
        """Let a table's statements work without the marker, until it has one again."""
        self._marked.discard(table)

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
        if guard := self._guard(table):
            matches += f" AND {guard}"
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
        inserts: dict[tuple[str, Fields], list[dict[str, Any]]] = {}
        for write in ordered:
            values = {
                self._column(write.table, name): value for name, value in write.fields.items()
            }
            fields = tuple((name, type(value)) for name, value in values.items())
            columns = dict(zip(ROW_COLUMNS, astuple(write.row), strict=True))
            columns.update(values)
            if write.table in self._marked:
                fields += ((MARKER_COLUMN, bool),)
                columns[MARKER_COLUMN] = None
            inserts.setdefault((write.table, fields), []).append(columns)

        # Each delete matches only the expected version, which makes this a compare-and-set.
        try:
            with self.transaction() as connection:
                for table, versions in deletes.items():
                    if not self._delete(connection, table, versions):
                        raise _VersionMismatchError  # This rolls the transaction back.
                for (table, fields), rows in inserts.items():
                    self._insert(connection, table, fields, rows)
        except _VersionMismatchError, self.driver.IntegrityError:
            # An `IntegrityError` means that a row which must not exist does.
            return False
        return True

    def _insert(
        self, connection: sa.Connection, table: str, fields: Fields, rows: list[dict[str, Any]]
    ) -> None:
        guard = self._oid_guards.get(table, "")
        if self.kind != "postgresql" or len(rows) == 1:
            connection.execute(insert_statement(table, fields, guard), rows).close()
            return
        # One JSON parameter costs a fraction of the CPU time of a parameter per value.
        # Spell out the types, because the name of a table's own row type, such as `line`, may
        # resolve to a built-in one.
        types = {
            self._quote(name): COLUMN_TYPES[KINDS_OF_TYPES[value_type]][self.kind]
            for name, value_type in (*ROW_COLUMNS.items(), *fields)
        }
        definitions = ", ".join(f"{column} {type}" for column, type in types.items())
        connection.exec_driver_sql(
            f"INSERT INTO {self._quote(table)} ({', '.join(types)}) "
            f"SELECT * FROM json_to_recordset(%s) AS given({definitions}) WHERE {guard or 'true'}",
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
        rows = table_clause(table)
        with self.transaction() as connection:
            connection.execute(rows.delete().where(rows.c._id.in_(ids)))

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        return self._search(table, query, self._guard(table))

    def search_unmarked(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        """Like `search`, but also in a table that has lost its marker."""
        return self._search(table, query, guard="")

    def _search(self, table: str, query: RowQuery, guard: str) -> Sequence[StoredRow]:
        statement = search_query(table, self._for_columns(table, query), guard=guard)
        with self.connect() as connection:
            rows = connection.execute(*statement).all()
        return [StoredRow(*row) for row in rows]

    def count(self, table: str, query: RowQuery) -> int:
        query = self._for_columns(table, query)
        statement = count_query(table, query, guard=self._guard(table))
        with self.connect() as connection:
            return int(connection.scalar(*statement))

    def _for_columns(self, table: str, query: RowQuery) -> RowQuery:
        """Replace the names of a query's fields with those of their columns."""
        column = partial(self._column, table)
        conditions = [replace(each, field=column(each.field)) for each in query.conditions]
        if query.written_since:
            conditions.append(FieldCondition("_version", "gte", query.written_since))
        return replace(
            query,
            conditions=tuple(conditions),
            order=column(query.order),
            defaults={column(field): value for field, value in query.defaults.items()},
        )

    def purge(self, table: str, now: int) -> bool:
        rows = table_clause(table)
        # The literal lets SQLite and PostgreSQL use the partial index.
        expired = (rows.c._expires < sa.literal_column(str(NEVER)), rows.c._expires <= now)
        with self.transaction() as connection:
            batch = sa.select(rows.c._id).where(*expired).limit(PURGE_BATCH_SIZE)
            if ids := connection.scalars(batch).all():
                # Repeat the condition, in case a row has been rewritten since the query.
                connection.execute(rows.delete().where(*expired, rows.c._id.in_(ids)))
        return len(ids) == PURGE_BATCH_SIZE

    # The source of a copy.

    @contextmanager
    def freeze(self, tables: Sequence[str]) -> Iterator[dict[str, tuple[int, int]]]:
        """Make writers wait, and yield each table's number of rows and the sum of their versions.

        Only the bits in `VERSION_MASK` are added up.
        """
        with self.connect() as connection:
            execute = connection.exec_driver_sql
            if self.kind == "mysql":
                # At this level, a locking read also keeps out new rows.
                execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
                execute("BEGIN")
            elif self.kind == "postgresql":
                execute("SET LOCAL statement_timeout = 0")
                execute(f"SET LOCAL lock_timeout = '{STATEMENT_TIMEOUT}s'")
                execute("SAVEPOINT unlocked")
            try:
                if self.kind == "sqlite":
                    execute("BEGIN IMMEDIATE")
                elif self.kind == "postgresql" and tables:
                    execute(f"LOCK TABLE {', '.join(map(self._quote, tables))} IN SHARE MODE")
            except sa.exc.DBAPIError as error:
                # Whoever may only read, as from a standby, can't lock either.
                code = getattr(error.orig, "sqlstate", getattr(error.orig, "sqlite_errorname", ""))
                if not re.match("25006|42501|55000|SQLITE_READONLY", code or ""):
                    raise
                if self.kind == "postgresql":
                    execute("ROLLBACK TO unlocked")

            totals = {}
            for table in tables:
                versions = f"sum(_version & {VERSION_MASK})"
                query = f"SELECT count(*), {versions} FROM {self._quote(table)}"
                if self.kind == "mysql":
                    unlimited = "/*M! SET STATEMENT max_statement_time = 0 FOR */"
                    query = f"{unlimited} {query} LOCK IN SHARE MODE"
                count, total = execute(query).one()
                totals[table] = (count, int(total or 0))
            yield totals


def _configure_mysql(connection: Any, _: object) -> None:
    """Make a new session independent of the server's configuration, or raise if it can't be."""
    connection.set_character_set("utf8mb4")  # The URL may name one that lacks some characters.
    with closing(connection.cursor()) as cursor:
        cursor.execute(MYSQL_SESSION)
        cursor.execute("SHOW VARIABLES WHERE Variable_name IN ('log_bin', 'binlog_format')")
        if dict(cursor.fetchall()) == {"log_bin": "ON", "binlog_format": "STATEMENT"}:
            raise UnsupportedSettingError(
                "the server has `binlog_format = STATEMENT`, which rejects all writes at the "
                "isolation level READ COMMITTED; set it to ROW or MIXED"
            )
