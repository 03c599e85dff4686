"""The tables of a served database: creating them, adding fields, and noticing that one is lost.

Tables are created on first use, so a table that was dropped would come back empty, and its records
would seem never to have existed. The database therefore has a catalog, with a row for each table
that it has had. A table that is in the catalog but doesn't exist is unavailable until an operator
restores or deregisters it. The catalog travels with the data, so a dump or an old backup is
consistent with it. A table that isn't listed, as in format 6 and earlier, is added when we find it.

Something else may create a dropped table again, so each table also gets a marker that travels with
it. A table that has lost its marker, or that a node has found missing, only counts as restored if
it has a record from before that. The marker is a column, because other applications read the
tables, and would take an extra row for a record. Only the search engines have it as a document.

A copy of a table's definition has that column too. So if the server gives each table an identity,
we note it, and a table that has changed its identity needs a record as well. That doesn't apply if
the catalog's own identity has changed, because then the whole database has been restored.

What we know about the tables is cached, and forgotten after any error, because the URL may lead to
another server once we have reconnected. Learning it again starts with the database's ID.
"""

import threading
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos.db._backends.backend import (
    MARKER,
    MUST_NOT_EXIST,
    NEVER,
    DatabaseBackend,
    FieldCondition,
    FieldKind,
    FieldKinds,
    RowQuery,
    RowWrite,
    StoredRow,
)
from microos.db._records.fields import IndexedFields
from microos.db._records.messages import FieldDefault, TableDefinition
from microos.errors import LimitError, OverloadedError, RejectedError, UnavailableError

CATALOG_TABLE = "microos_tables"
"""The table that holds the catalog, unless the backend names another in `catalog_table`."""

UNFINISHED_COPY = "unfinished copy"
"""The ID of the catalog's row that exists while `copy_database` writes to this database."""

SETTLE_TIME = 15_000_000
"""Microseconds after which every serving node knows of a new field: three health checks."""

MARK_RETRY = 600_000_000
"""Microseconds for which a table stays without a marker if the database has refused to add one."""

MARK_PAUSE = 3_000_000
"""Microseconds for which the other tables then wait for theirs: until the next health check."""

SAMPLE_SIZE = 100
"""The number of rows among which we look for one that shows a table to have been restored."""

FILL_WAIT = 4.0
"""Seconds that a search waits for another thread to fill its column.

This is less than the default `rpc.timeout`, so that the caller learns why its search has failed.
"""

CHECKPOINT_INTERVAL = 1_000_000
"""Microseconds after which a pass over a column notes in the catalog how far it has come."""

DECLARATIONS_MAX = 1000
"""How many sets of defaults a node remembers having written to the catalog."""


class _Pass(msgspec.Struct, frozen=True):
    """A pass over the rows in which a column is null. Times are in Unix microseconds."""

    started: int
    since: int
    """Rows that were last written before this time need no filling."""
    after: str = ""
    """The ID of the last row that is done."""


class _Identity(msgspec.Struct, frozen=True):
    """What the server calls a table and its catalog. A dump carries neither along."""

    table: str
    catalog: str


class _Listing(dict[str, FieldKinds]):
    """The tables that exist, with their fields, which include the marker."""

    identities: Mapping[str, _Identity]


class _Entry(msgspec.Struct, frozen=True):
    """The data of a table's row in the catalog."""

    filled: tuple[str, ...] = ()
    """The fields whose column has been filled from the records that are older than it."""
    added: dict[str, int] = {}
    """When each column that a node may have left null since was added, in Unix microseconds."""
    passes: dict[str, _Pass] = {}
    """By field, the pass that is under way or was interrupted. Any node can resume it."""
    defaults: dict[str, FieldDefault | None] = {}
    """The defaults that applications have last declared, for the searches of operators."""
    marked: int | None = None
    """When the table first had the marker, in Unix microseconds."""
    missed: int | None = None
    """When a node found the table missing, unless it has been restored since."""
    identity: _Identity | None = None
    """The identity that the table had when it was last found intact."""

    def is_complete(self, field: str) -> bool:
        """Return whether a field's column needs no more filling."""
        return field in self.filled and field not in self.added


_decode_entry = msgspec.json.Decoder(_Entry).decode


class Catalog:
    """The tables of one database. All methods block, except for `expect` and `invalidate`.

    Args:
        now: Returns the database's Unix time in microseconds.
    """

    def __init__(self, name: str, backend: DatabaseBackend, now: Callable[[], int]) -> None:
        self._name = name
        self._backend = backend
        self._now = now
        self._catalog_table: str = getattr(backend, "catalog_table", CATALOG_TABLE)
        self._id = ""
        self._spare_id = ""
        self._cached: dict[str, IndexedFields] = {}
        self._listed: dict[str, _Entry] = {}
        """The entries of the tables that we have found in the catalog."""
        self._complete: dict[tuple[str, str], int] = {}
        """By table and field, when we last began a check that found the field in every record."""
        self._declared: set[tuple[str, str]] = set()
        """The name and the defaults of each table definition that we have noted in the catalog."""
        self._has_catalog = False
        self.lost: tuple[str, ...] = ()
        """The tables that the last `refresh` found dropped or replaced."""
        self._mark_after: dict[str, int] = {}
        """By table, when to try again to add the marker."""
        self._mark_any_after = 0
        self._preparing = threading.Lock()
        self._filling: dict[tuple[str, str], threading.Lock] = {}

    # The database.

    def expect(self, id: str, spare_id: str) -> None:
        """From now on, use only the database with this ID.

        Args:
            spare_id: A random ID, which another database gets if it has none.
        """
        self._spare_id = spare_id
        if id != self._id:
            self._id = id
            self.invalidate()
            if hasattr(type(self._backend), "expect"):
                self._backend.expect(id)  # type: ignore[attr-defined]

    def invalidate(self) -> None:
        """Forget what is known about the tables."""
        # Replace the dictionaries, so that a thread that is still at work updates the old ones.
        self._cached = {}
        self._listed = {}
        self._complete = {}
        self._declared = set()
        self._has_catalog = False

    def _require_same_database(self) -> None:
        if self._id and self._backend.identify(self._spare_id) != self._id:
            raise UnavailableError(
                f"database {self._name!r}: the URL now points to a different database than before, "
                "so nothing was read or written; point it to the original one",
                reason="connection_lost",
            )

    def refresh(self) -> list[str]:
        """Catch up with other nodes' tables and fields, and return the tables in use here."""
        with self._preparing:
            cached = self._cached
            rows = self._table_rows()
            listing = self._listing()
            lost = [name for name, row in rows.items() if self._notice_loss(name, row, listing)]
            actual = _without(_unmarked(listing), lost)
            for name, fields in list(cached.items()):
                if actual.get(name) != fields.kinds:
                    del cached[name]
            for name in actual:
                # Another node may have added a column again, which we still take for filled.
                is_settled = name in self._listed and name in rows and MARKER in listing[name]
                if name in cached or name in self.lost or not is_settled:
                    self._confirm(name, listing)
            self.lost = tuple(lost)
            return list(cached)

    # Tables.

    def tables(self) -> Mapping[str, FieldKinds]:
        """Return the tables that exist, with their indexed fields."""
        return _unmarked(_without(self._backend.tables(), [self._catalog_table]))

    def _listing(self) -> _Listing:
        listing = _Listing(_without(self._backend.tables(), [self._catalog_table]))
        listing.identities = self._identities()
        return listing

    def _identities(self) -> dict[str, _Identity]:
        if not hasattr(type(self._backend), "identities"):
            return {}
        found: dict[str, str] = self._backend.identities()  # type: ignore[attr-defined]
        catalog = found.get(self._catalog_table, "")
        return {name: _Identity(table, catalog) for name, table in found.items()}

    def _expect(self, name: str, identity: _Identity | None) -> None:
        """Make each request for a table fail if something has replaced it since."""
        if hasattr(type(self._backend), "expect_identity"):
            self._backend.expect_identity(name, identity and identity.table)  # type: ignore[attr-defined]

    def has_table(self, name: str) -> bool:
        """Return whether a table exists, or raise `UnavailableError` if it has been lost."""
        if name in self._cached:
            return True
        self._require_same_database()
        with self._preparing:
            return name in self._tables_unless_lost(name)

    def table(self, schema: TableDefinition) -> IndexedFields:
        """Return a table's indexed fields, creating the table and any new fields on first use."""
        cached = self._cached
        table = cached.get(schema.name)
        declared = schema.fields or {}
        if table is None or not declared.items() <= table.kinds.items():
            # Ask before taking the lock, or in an outage, threads would time out one after another.
            self._require_same_database()
            with self._preparing:
                table = self._prepare_table(schema)
                cached[schema.name] = table
        if schema.defaults and (schema.name, schema.defaults) not in self._declared:
            self._declare_defaults(schema)
        return table

    def table_for(self, schema: TableDefinition, data: str) -> IndexedFields:
        """Like `table`, but with the column of every field in a record, even an undeclared one."""
        table = self.table(schema)
        try:
            keys = frozenset(msgspec.json.decode(data, type=dict[str, msgspec.Raw]))
        except msgspec.DecodeError:
            return table  # It has no fields.
        if keys <= table.kinds.keys() | table.unindexed:
            return table

        # A newer release may have added the column through another node since our last `refresh`,
        # and a row that we wrote without it would be missing from searches. The column precedes the
        # first record that has the field, so we only need to look once for each key.
        cached = self._cached
        seen = table.unindexed if len(table.unindexed) < DECLARATIONS_MAX else frozenset()
        self._require_same_database()
        with self._preparing:
            table = cached[schema.name] = self._prepare_table(schema)
            table.unindexed = seen | keys.difference(table.kinds)
        return table

    def _declare_defaults(self, schema: TableDefinition) -> None:
        declared = self._declared
        try:
            decoded = msgspec.json.decode(schema.defaults, type=dict[str, FieldDefault | None])
        except msgspec.DecodeError as error:
            raise RejectedError(f"table {schema.name!r}: invalid defaults: {error}") from error
        defaults = {field: decoded[field] for field in schema.fields or () if field in decoded}

        def note_defaults(entry: _Entry | None) -> _Entry:
            entry = entry or _Entry()
            return replace(entry, defaults=entry.defaults | defaults)

        self._update(schema.name, note_defaults)
        if len(declared) >= DECLARATIONS_MAX:
            declared.clear()
        declared.add((schema.name, schema.defaults))

    def defaults(self, table: str) -> dict[str, FieldDefault]:
        """Return the defaults that applications have last declared for a table, on any node."""
        entry = self._update(table, lambda entry: entry or _Entry())
        return {field: default for field, default in entry.defaults.items() if default is not None}

    def _tables_unless_lost(self, name: str) -> Mapping[str, FieldKinds]:
        """Return all tables, or raise if the one with this name lacks records that it once had."""
        if self.read(UNFINISHED_COPY) is not None:
            raise UnavailableError(
                f"database {self._name!r} is the target of a `copy_database` that hasn't finished, "
                "so it may lack records; run the copy again",
                reason="storage",
            )
        # A table is listed after its creation. Reading in the opposite order keeps us from taking
        # one that another node is just creating for lost.
        row = self.read(_row_id(name))
        listing = self._listing()
        if row is not None and self._notice_loss(name, row, listing):
            raise UnavailableError(
                f"table {name!r} {_describe_loss(name, listing)} the database {self._name!r}, so "
                "nothing was read or written; restore it, or if its records are no longer needed, "
                f"run `microos db deregister {self._name} --table {name}`",
                reason="misplaced",
            )
        if name in listing:
            self._confirm(name, listing)
        return _unmarked(listing)

    def _is_lost(self, name: str, row: StoredRow, listing: _Listing) -> bool:
        """Return whether a table has been dropped or replaced. This writes nothing.

        Args:
            row: The table's row in the catalog, which was read before the listing.
        """
        if name not in listing:
            return True
        entry = _decode_entry(row.data)
        has_lost_marker = entry.marked is not None and MARKER not in listing[name]
        intact_until = entry.marked if has_lost_marker else entry.missed
        if intact_until is None:
            old, new = entry.identity, listing.identities.get(name)
            if not (old and new and old.catalog == new.catalog and old.table != new.table):
                return False
            intact_until = NEVER  # Any record will do, because we don't know when it was replaced.
        # A dump without the marker is older than it, and so are its records. Whatever a process of
        # format 6 has written to a table that it created again is newer.
        search = getattr(self._backend, "search_unmarked", self._backend.search)
        sample = search(name, RowQuery(now=0, limit=SAMPLE_SIZE))
        return not any(each.created < intact_until for each in sample)

    def _notice_loss(self, name: str, row: StoredRow, listing: _Listing) -> bool:
        """Like `_is_lost`, but remember a missing table, whose definition includes the marker."""
        entry = _decode_entry(row.data)
        if name not in listing and entry.missed is None:
            # If the row has changed, an operator may have deregistered the table, so don't insist.
            missed = msgspec.json.encode(replace(entry, missed=self._now())).decode()
            self.write(row.id, missed, previous=row)
        return self._is_lost(name, row, listing)

    def _confirm(self, name: str, listing: _Listing) -> None:
        """Note that a table is intact, after giving it the marker if it has none."""
        is_marked = MARKER in listing[name] or self._add_marker(name)
        if not is_marked and hasattr(type(self._backend), "forget_marker"):
            # An old dump may have replaced a marked table, whose statements would keep failing.
            self._backend.forget_marker(name)  # type: ignore[attr-defined]

        identity = listing.identities.get(name)

        def note_marker(entry: _Entry | None) -> _Entry:
            entry = replace(entry or _Entry(), missed=None, identity=identity)
            if not is_marked:
                return replace(entry, marked=None)
            if entry.marked is None:
                return replace(entry, marked=self._now())
            return entry

        self._update(name, note_marker)
        self._expect(name, identity)

    def _add_marker(self, name: str) -> bool:
        if self._now() < max(self._mark_after.get(name, 0), self._mark_any_after):
            return False
        try:
            self._backend.prepare(name, {MARKER: "boolean"})
        except Exception:
            # A dump may have locked the table, or our user may not own it. It must keep working,
            # and if the database is down, the next statement says so.
            self._mark_after[name] = self._now() + MARK_RETRY
            # A dump locks all tables. Waiting for each in turn would fail the health check, and
            # the requests that need `_preparing` meanwhile.
            self._mark_any_after = self._now() + MARK_PAUSE
            return False
        return True

    def _prepare_table(self, schema: TableDefinition) -> IndexedFields:
        """Create whatever the database lacks of a table, and return all of the table's fields."""
        tables = self._tables_unless_lost(schema.name)
        exists = schema.name in tables
        stored = tables.get(schema.name, {})
        if schema.fields is None and not exists:  # An untyped handle never changes the schema.
            raise RejectedError(
                f"table {schema.name!r} does not exist in database {self._name!r}; `microos db "
                f"list {self._name}` lists the tables"
            )

        # Fields are only ever added. Other versions of the application may use the rest.
        added = _new_fields(schema.name, schema.fields or {}, stored)
        if not exists:
            _check_case("table", [schema.name], tables)
        _check_case(f"table {schema.name!r}: the field", added, stored)
        if len(stored) + len(added) > limits.DB_FIELDS:
            raise LimitError(
                f"table {schema.name!r}: at most {limits.DB_FIELDS} fields can be indexed; move "
                "some fields into a nested object"
            )

        if not exists:
            self.create(schema.name, added)
        elif added:
            self._add_columns(schema.name, added)
        return IndexedFields(schema.name, {**stored, **added})

    def _add_columns(self, table: str, fields: FieldKinds) -> None:
        def note_addition(entry: _Entry | None) -> _Entry:
            entry = entry or _Entry()
            filled = tuple(field for field in entry.filled if field not in fields)
            added = entry.added | dict.fromkeys(fields, self._now())
            return replace(entry, filled=filled, added=added, passes=_without(entry.passes, fields))

        # If the table was restored from an older dump, the catalog says that these columns are
        # filled. Correct that first, in case we crash. Indexing can take long, and other nodes
        # only learn of the columns afterward, so then note the time again.
        self._update(table, note_addition)
        self._backend.prepare(table, fields)
        self._update(table, note_addition)

    def create(self, table: str, fields: FieldKinds) -> None:
        """Create a table with the marker, and add it to the catalog unless it is listed."""
        self._backend.prepare(table, {**fields, MARKER: "boolean"})
        identity = self._identities().get(table)
        new = _Entry(tuple(fields), marked=self._now(), identity=identity)
        self._update(table, lambda entry: entry or new)
        self._expect(table, identity)

    def deregister(self, table: str) -> None:
        """Remove a lost table from the catalog, so that its next use creates or accepts it."""
        self._require_same_database()
        with self._preparing:
            row = self.read(_row_id(table))
            listing = self._listing()
            if table in listing and (row is None or not self._is_lost(table, row, listing)):
                raise RejectedError(
                    f"table {table!r} still exists in the database {self._name!r}; only a table "
                    "that has been dropped can be deregistered"
                )
            if row is None:
                raise RejectedError(
                    f"table {table!r} is not registered in the database {self._name!r}; check its "
                    "name"
                )
            self.delete(row)
            self.lost = tuple(name for name in self.lost if name != table)
            self.invalidate()

    # Fields.

    def fill(self, table: IndexedFields, fields: Sequence[str]) -> None:
        """Make sure that the columns of these fields are null only in records without a value.

        A new column starts out null, although records may have had the field all along, as when a
        `dict` becomes a dataclass, so the first search makes a pass over all null rows. Other nodes
        leave the column null until they learn of it, so later searches look at the recent writes,
        up to the first one that starts `SETTLE_TIME` after the column was added.
        """
        for field in fields:
            entry = self._listed.get(table.name, _Entry())
            if entry.is_complete(field):
                continue
            # A pass can take hours. If searches kept waiting for it, they would occupy all threads.
            progress = entry.passes.get(field)
            age = (self._now() - progress.started) / 1e6 if progress else 0.0
            lock = self._filling.setdefault((table.name, field), threading.Lock())
            if not lock.acquire(timeout=max(0.0, FILL_WAIT - age)):
                raise _still_indexing(table.name, field)
            try:
                self._fill_column(table, field)
            finally:
                lock.release()

    def _fill_column(self, table: IndexedFields, field: str) -> None:
        entry = self._update(table.name, lambda entry: entry or _Entry())
        if unfinished := entry.passes.get(field):
            entry = self._make_pass(table, field, unfinished)
        # A pass that began before this search may have missed the latest writes.
        if not entry.is_complete(field):
            since = entry.added[field] - SETTLE_TIME if field in entry.filled else 0
            self._make_pass(table, field, _Pass(self._now(), since))

    def _make_pass(self, table: IndexedFields, field: str, progress: _Pass) -> _Entry:
        """Make the rest of a pass, and return the table's new entry."""

        def note_end(entry: _Entry | None) -> _Entry:
            entry = entry or _Entry()
            filled, added = entry.filled, entry.added
            if not progress.since and field not in filled:
                filled = (*filled, field)
            if field in added and progress.started >= added[field] + SETTLE_TIME:
                added = _without(added, [field])
            return replace(
                entry, filled=filled, added=added, passes=_without(entry.passes, [field])
            )

        # Rewrite all columns, including any that another node has added since our last check.
        table = IndexedFields(table.name, self.tables().get(table.name, table.kinds))
        noted_at = self._now()
        for last_id, rows in self._null_rows(table.name, field, progress):
            self._rewrite(table, field, rows)
            if self._now() >= noted_at + CHECKPOINT_INTERVAL:
                progress = self._checkpoint(table.name, field, progress, last_id)
                noted_at = self._now()
        return self._update(table.name, note_end)

    def _null_rows(
        self, table: str, field: str, progress: _Pass
    ) -> Iterator[tuple[str, Sequence[StoredRow]]]:
        """Yield the remaining pages of a pass, each with the ID after which the next one starts."""
        # Cassandra's index of nulls lacks the rows whose writer didn't know of the column.
        if hasattr(type(self._backend), "scan_nulls"):
            yield from self._backend.scan_nulls(table, field, progress.after)  # type: ignore[attr-defined]
            return
        query = is_null(field, progress.started, progress.since)
        if progress.after:
            query = replace(query, after=(None, progress.after))
        for rows in pages(self._backend, table, query):
            yield rows[-1].id, rows

    def _rewrite(self, table: IndexedFields, field: str, rows: Sequence[StoredRow]) -> None:
        """Fill the columns of those rows whose record has a value for the field."""
        writes = []
        for row in rows:
            with suppress(RejectedError):  # A value of the wrong type can't be indexed.
                values = table.values(row.data)
                if field in values:
                    writes.append(RowWrite(table.name, row, values, row.version))
        # A row with another version has been rewritten, and so needs no filling. It does roll
        # back the rest of a batch.
        for batch in batches(self._backend, writes):
            if not self._backend.write(batch) and len(batch) > 1:
                for write in batch:
                    self._backend.write([write])

    def _checkpoint(self, table: str, field: str, progress: _Pass, last_id: str) -> _Pass:
        """Note that a pass has reached a row, or raise if another node is making one as well.

        Without this, a pass over a large table might never get from one failure to the end. Of two
        nodes, the first to note its progress goes on, so that the table is only read once.
        """
        expected = progress if progress.after else None
        advanced = replace(progress, after=last_id)

        def note_progress(entry: _Entry | None) -> _Entry:
            entry = entry or _Entry()
            if entry.is_complete(field):
                return entry
            if entry.passes.get(field) != expected:
                raise _still_indexing(table, field)
            return replace(entry, passes=entry.passes | {field: advanced})

        self._update(table, note_progress)
        return advanced

    def find_lacking(
        self, table: str, field: str, lacks: Callable[[StoredRow], bool]
    ) -> StoredRow | None:
        """Return a row whose column is null because its record lacks the field, if there is one."""
        # An older release can write such a record at any time, but we needn't read the same nulls
        # again. A write gets its time before it commits, so the checks overlap.
        complete = self._complete
        started = self._now()
        since = max(0, complete.get((table, field), 0) - SETTLE_TIME)
        for rows in pages(self._backend, table, is_null(field, started, since)):
            if row := next(filter(lacks, rows), None):
                return row
        complete[table, field] = started
        return None

    # The catalog's own rows.

    def incompleteness(self) -> str:
        """Return why the database lacks records, or an empty string. This writes nothing."""
        if self._exists() and self._backend.read(self._catalog_table, UNFINISHED_COPY):
            return "it is the target of a copy that hasn't finished; run that copy again"
        rows = self._table_rows()
        listing = self._listing()
        for name, row in rows.items():
            if self._is_lost(name, row, listing):
                return (
                    f"its table {name!r} {_describe_loss(name, listing)} it; restore the table, or "
                    f"run `microos db deregister NAME --table {name}`, where NAME is the name "
                    "under which you serve the database"
                )
        return ""

    def _table_rows(self) -> dict[str, StoredRow]:
        """Return the row of each table that is in the catalog, by name. This writes nothing."""
        if not self._has_catalog and not self._exists():
            return {}
        prefix = _row_id("")
        return {
            row.id.removeprefix(prefix): row
            for rows in pages(self._backend, self._catalog_table, RowQuery(now=0))
            for row in rows
            if row.id.startswith(prefix)
        }

    def _exists(self) -> bool:
        # The catalog of a database from format 6 or earlier may not exist yet.
        return self._catalog_table != CATALOG_TABLE or CATALOG_TABLE in self._backend.tables()

    def copy_row(self, id: str, target: Catalog) -> None:
        """Copy a row to another catalog, if we have it. This writes nothing to our database."""
        if self._exists() and (row := self._backend.read(self._catalog_table, id)):
            target.write(id, row.data, previous=target.read(id))

    def read(self, id: str) -> StoredRow | None:
        """Return a row of the catalog, creating the catalog first if necessary."""
        if not self._has_catalog:
            if self._catalog_table not in self._backend.tables():
                self._backend.prepare(self._catalog_table, {})
            self._has_catalog = True
        return self._backend.read(self._catalog_table, id)

    def write(self, id: str, data: str, previous: StoredRow | None) -> bool:
        """Replace the result of `read`, and return False if it has changed since."""
        version = MUST_NOT_EXIST if previous is None else previous.version
        row = StoredRow(id, version + 1, created=0, expires=NEVER, data=data)
        return self._backend.write([RowWrite(self._catalog_table, row, {}, version)])

    def delete(self, row: StoredRow) -> None:
        """Delete the result of `read`."""
        self._backend.delete(self._catalog_table, row.id, row.version)

    def _update(self, table: str, change: Callable[[_Entry | None], _Entry]) -> _Entry:
        """Change a table's entry, and return the new one. Nothing is written if it is the same."""
        listed = self._listed
        while True:
            row = self.read(_row_id(table))
            old = None if row is None else _decode_entry(row.data)
            new = change(old)
            try:
                data = msgspec.json.encode(new).decode()
                if new != old and not self.write(_row_id(table), data, row):
                    continue
            except Exception as error:
                # Reading a table leads here too, and must work for a user who may only read. Each
                # change then stays in our memory, until a node that may write makes it as well.
                if self._backend.classify_error(error) is not RejectedError:
                    raise
            listed[table] = new
            return new


def pages(backend: DatabaseBackend, table: str, query: RowQuery) -> Iterator[Sequence[StoredRow]]:
    """Yield all rows that match a query without a sort field, a page at a time."""
    query = replace(query, limit=limits.DB_PAGE_MAX)
    while rows := backend.search(table, query):
        yield rows
        if len(rows) < query.limit:
            return
        query = replace(query, after=(None, rows[-1].id))


def batches(backend: DatabaseBackend, writes: Iterable[RowWrite]) -> Iterator[list[RowWrite]]:
    """Divide writes into lists that a backend accepts. MySQL limits the size of a statement."""
    batch: list[RowWrite] = []
    total = 0
    for write in writes:
        size = len(write.row.data.encode())
        if batch and (total + size > limits.DB_PAGE_BYTES or not backend.has_transactions):
            yield batch
            batch, total = [], 0
        batch.append(write)
        total += size
    if batch:
        yield batch


def is_null(field: str, now: int, since: int = 0) -> RowQuery:
    """Return the query for the rows in which a field's column is null."""
    return RowQuery(now, (FieldCondition(field, "eq", None),), written_since=since)


def _still_indexing(table: str, field: str) -> OverloadedError:
    # Any other `UnavailableError` would open the callers' circuit breakers for all of the tables.
    return OverloadedError(
        f"table {table!r}: the field {field!r} is still being indexed; try again later",
        reason="contention",
    )


def _without[T](by_field: Mapping[str, T], fields: Container[str]) -> dict[str, T]:
    return {field: value for field, value in by_field.items() if field not in fields}


def is_copy_of(id: str, source_id: str) -> bool:
    """Return whether a database was made from another by `copy_database`, given their IDs."""
    return id.startswith(f"{source_id}.")


def _unmarked(listing: Mapping[str, FieldKinds]) -> dict[str, FieldKinds]:
    return {name: _without(fields, [MARKER]) for name, fields in listing.items()}


def _describe_loss(table: str, listing: Mapping[str, FieldKinds]) -> str:
    if table in listing:
        return "has been created again, without its records, in"
    return "has disappeared from"


def _row_id(table: str) -> str:
    return f"table {table}"


def _new_fields(table: str, declared: FieldKinds, stored: FieldKinds) -> dict[str, FieldKind]:
    """Return the declared fields that a table lacks, or raise if it has one of another kind."""
    added: dict[str, FieldKind] = {}
    for name, kind in declared.items():
        if name.lower() == MARKER:
            raise RejectedError(f"table {table!r}: the name {name!r} is reserved; rename the field")
        if name not in stored:
            added[name] = kind
        elif stored[name] != kind:
            raise RejectedError(
                f"table {table!r}: the field {name!r} is stored as {stored[name]}, but "
                f"the application declares it as {kind}; rename the field"
            )
    return added


def _check_case(what: str, new: Iterable[str], existing: Iterable[str]) -> None:
    """Reject names that differ only in case, because some databases are case-insensitive."""
    names = {name.lower(): name for name in existing}
    for name in new:
        other = names.setdefault(name.lower(), name)
        if other != name:
            raise RejectedError(
                f"{what} {name!r} conflicts with {other!r}: names must differ by more than case"
            )
