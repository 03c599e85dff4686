"""Copies the records of one database to another, for moving to a different backend.

The target's catalog marks the copy as unfinished before the first record arrives, and until the
copy has been verified. No node uses a database with that mark, so all records in it are ours, and
another attempt may discard them.

A copy's ID is that of its source, followed by a dot and a suffix. The cluster lets such a successor
take over its source's name, unless the source has taken a write since
(`db/_serving/copy_fence.py`), and from then on refuses the source (`db/_serving/service.py`). Until
then, the source can still be served, so a copy can also be a backup.
"""

import json
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from hashlib import sha256
from typing import Any

from microos.db._backends.backend import (
    VERSION_MASK,
    DatabaseBackend,
    FieldKinds,
    RowQuery,
    RowWrite,
    StoredRow,
    open_backend,
    url_text,
)
from microos.db._outbox.relay import OWNER_ROW
from microos.db._outbox.relay import SCHEMA as OUTBOX
from microos.db._records.fields import IndexedFields
from microos.db._serving.catalog import UNFINISHED_COPY, Catalog, batches, is_copy_of, pages
from microos.db._serving.copy_fence import UNANNOUNCED, announce_copy, closed_to_writers, id_of_copy
from microos.errors import ConflictError, RejectedError, UncertainError


def copy_database(source: Any, target: Any) -> dict[str, int]:
    """Copy all tables of a database into an empty one, and return the number of records in each.

    Records keep their versions, timestamps and TTLs, and unpublished events are copied too. The
    cluster accepts the copy under the source's name, unless the source has been written to since,
    or was read-only, so that the copy couldn't leave a note there. Once the cluster has served the
    copy, it refuses the source. `Databases.deregister` overrides all of that.

    This function blocks, needs no node, and raises the drivers' exceptions if a database fails.
    Stop every node that serves the source first. If the copy fails or is interrupted, the target
    can't be served until you have called this function again. The source takes no writes during
    the last check. Cassandra and the search engines learn that from a row that this function must
    be allowed to write, so if it is killed then, they take none until you have called it again.

    Args:
        source: The URL of the database to read, as for `Databases.serve` but without placeholders.
        target: The URL of a database that microos has never used.

    Raises:
        RejectedError: If the source has no tables, has lost one or is an unfinished copy, if a
            record doesn't match its table's schema, or if there are unpublished events and the
            target doesn't support the outbox.
        ConflictError: If microos has already used the target, or the source changed during the
            copy.
        ValueError: If a URL is invalid.

    Example:
        >>> microos.db.copy_database("sqlite:///shop.db", "postgresql://db/shop")  # doctest: +SKIP
        {'orders': 1200}
    """
    with (
        closing(open_backend(url_text(source), threads=2)) as old,
        closing(open_backend(url_text(target), threads=1)) as new,
    ):
        # The source may have been made read-only for the copy, and the SQL backends treat such a
        # server as down unless we tell them otherwise.
        if hasattr(old, "needs_primary"):
            old.needs_primary = False

        tables = _tables_to_copy(old, new)
        # `identify` returns the existing ID, and stores the proposed one only if there is none.
        source_id = old.identify(os.urandom(16).hex())
        old_catalog = Catalog("source", old, now=lambda: 0)
        if problem := old_catalog.incompleteness():
            raise RejectedError(f"the source database can't be copied, because {problem}")
        catalog = Catalog("target", new, now=lambda: 0)
        mark = _begin(new, catalog, source_id)

        copied = {}
        for name, kinds in tables.items():
            catalog.create(name, kinds)
            copied[name] = _Checksum()
            for rows in _all_rows(old, name):
                _insert(new, IndexedFields(name, kinds), rows)
                copied[name].add(rows)
        old_catalog.copy_row(OWNER_ROW, catalog)

        with _verified(old, old_catalog, new, tables, copied) as number:
            # Assign the ID last, so that the cluster never takes an incomplete copy.
            target_id = new.identify(id_of_copy(source_id, number))
            catalog.delete(mark)
        if not is_copy_of(target_id, source_id):
            raise ConflictError(
                "the records were copied, but the target database already had an ID of its own; "
                "run `microos db deregister NAME` before you serve it",
                reason="exists",
            )
        return {name: checksum.count for name, checksum in copied.items()}


@dataclass
class _Checksum:
    """Identifies a table's rows and their versions, in any order."""

    count: int = 0
    total: int = 0
    versions: int = 0
    """A weaker sum than `total`, which a SQL server can compute too."""

    def add(self, rows: Sequence[StoredRow]) -> None:
        self.count += len(rows)
        for row in rows:
            self.versions += row.version & VERSION_MASK
            self.total += int.from_bytes(sha256(f"{row.version} {row.id}".encode()).digest())


def _tables_to_copy(old: DatabaseBackend, new: DatabaseBackend) -> dict[str, FieldKinds]:
    """Return the source's tables, after checking that the target can take all of their rows."""
    catalog = Catalog("source", old, now=lambda: 0)
    # Connecting to a mistyped SQLite path would create an empty file there.
    tables = {} if getattr(old, "is_missing", False) else dict(catalog.tables())
    if not tables:
        raise RejectedError("the source database has no microos tables; check its URL")
    if not new.has_transactions and OUTBOX.name in tables:
        if old.search(OUTBOX.name, RowQuery(now=0, limit=1)):
            raise RejectedError(
                "the source has unpublished events, and the target doesn't support the outbox; "
                f"serve the source until its table {OUTBOX.name!r} is empty"
            )
        del tables[OUTBOX.name]
    return tables


def _begin(new: DatabaseBackend, catalog: Catalog, source_id: str) -> StoredRow:
    """Mark the target as an unfinished copy, empty it if it was one, and return the mark."""
    existing = catalog.tables()
    data = json.dumps(source_id)
    mark = catalog.read(UNFINISHED_COPY)
    if existing and (mark is None or mark.data != data):
        raise ConflictError(
            f"the target database already has tables ({', '.join(existing)}); use an empty one",
            reason="exists",
        )
    catalog.write(UNFINISHED_COPY, data, mark)

    # The source may have changed since the last attempt, so start over.
    for table in existing:
        for rows in _all_rows(new, table):
            if new.has_transactions:
                new.remove(table, [row.id for row in rows])
            else:
                for row in rows:
                    new.delete(table, row.id, row.version)

    mark = catalog.read(UNFINISHED_COPY)
    if mark is None or mark.data != data:
        raise _target_in_use()
    return mark


def _all_rows(backend: DatabaseBackend, table: str) -> Iterator[Sequence[StoredRow]]:
    """Yield a table's rows page by page, including those that have expired."""
    return pages(backend, table, RowQuery(now=0))


def _insert(new: DatabaseBackend, table: IndexedFields, rows: Sequence[StoredRow]) -> None:
    inserts = [RowWrite(table.name, row, table.values(row.data), version=0) for row in rows]
    for batch in batches(new, inserts):
        if not new.write(batch):
            raise _target_in_use()


@contextmanager
def _verified(
    old: DatabaseBackend,
    old_catalog: Catalog,
    new: DatabaseBackend,
    tables: Mapping[str, FieldKinds],
    copied: Mapping[str, _Checksum],
) -> Iterator[int]:
    """Raise unless both databases have the rows that were copied, and yield the copy's number.

    Pages aren't read from one snapshot, so a writer's changes may be missing, or partly there.
    Versions never repeat, so if a second pass agrees, nothing changed between the two. A pass
    misses a write to a page that it has already read, so writers are kept out from the start of the
    last one until the block has ended.
    """

    def is_as_copied(backend: DatabaseBackend) -> bool:
        found = {name: _Checksum() for name in tables}
        for name, checksum in found.items():
            for rows in _all_rows(backend, name):
                checksum.add(rows)
        return found == copied

    if not is_as_copied(new):
        raise _target_in_use()

    now = old.time() or time.time()
    if not hasattr(old, "freeze"):
        with closed_to_writers(old_catalog, now) as (number, require_closed):
            if not is_as_copied(old) or _tables_to_copy(old, new) != tables:
                raise _source_changed()
            require_closed()
            yield number
        return

    # A SQL source makes writers wait. To keep that short, its last pass only adds up the rows.
    if not is_as_copied(old):
        raise _source_changed()
    announced = UNANNOUNCED
    try:
        announced = announce_copy(old_catalog, now)
    except Exception as error:
        # A source that we may only read can still be copied, but only an operator can tell that
        # it has taken no write since. If it is down, `freeze` says so.
        if old.classify_error(error) in (UncertainError, None):
            raise
    expected = {name: (each.count, each.versions) for name, each in copied.items()}
    with old.freeze(list(tables)) as totals:
        if totals != expected or _tables_to_copy(old, new) != tables:
            raise _source_changed()
        yield announced


def _source_changed() -> ConflictError:
    return ConflictError(
        "the source database changed during the copy, so the target is incomplete and can't be "
        "served; stop every node that serves the source, and run the copy again",
        reason="version",
    )


def _target_in_use() -> ConflictError:
    return ConflictError(
        "another process is writing to the target database, so the copy is incomplete; stop it, "
        "and run the copy again",
        reason="exists",
    )
