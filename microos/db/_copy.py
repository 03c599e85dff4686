"""Copies the records of one database to another, for moving to a different backend."""

from __future__ import annotations

import os
from contextlib import closing
from typing import Any

from microos._base import limits
from microos.db._backend import (
    DatabaseBackend,
    FieldKinds,
    RowQuery,
    RowWrite,
    open_backend,
    url_text,
)
from microos.db._fields import IndexedFields
from microos.db._outbox import SCHEMA as OUTBOX
from microos.errors import ConflictError, RejectedError


def copy_database(source: Any, target: Any) -> dict[str, int]:
    """Copy all tables of a database into an empty one, and return the number of records in each.

    Records keep their versions, timestamps and TTLs, and unpublished events are copied too. The
    copy also takes over the database's ID, so the cluster accepts it under the same name.

    This function blocks, needs no node, and raises the drivers' exceptions if a database fails.
    Stop every node that serves the source first, because later writes wouldn't be copied. If the
    copy fails, drop the target's tables and start over.

    Args:
        source: The URL of the database to read, as for `Databases.serve` but without placeholders.
        target: The URL of a database that microos has never used.

    Raises:
        RejectedError: If the source has no tables, a record doesn't match its table's schema, or
            there are unpublished events and the target doesn't support the outbox.
        ConflictError: If microos has already used the target.
        ValueError: If a URL is invalid.

    Example:
        >>> microos.db.copy_database("sqlite:///shop.db", "postgresql://db/shop")  # doctest: +SKIP
        {'orders': 1200}
    """
    with (
        closing(open_backend(url_text(source), threads=1)) as old,
        closing(open_backend(url_text(target), threads=1)) as new,
    ):
        # The source may have been made read-only for the copy, and the SQL backends treat such a
        # server as down unless we tell them otherwise.
        if hasattr(old, "needs_primary"):
            old.needs_primary = False

        counts = {}
        for name, kinds in _tables_to_copy(old, new).items():
            new.prepare(name, kinds)
            counts[name] = _copy_rows(old, new, name, IndexedFields(name, kinds))

        # Assign the ID last, so that the cluster rejects an incomplete copy.
        _copy_id(old, new)
        return counts


def _copy_id(old: DatabaseBackend, new: DatabaseBackend) -> None:
    """Give the target the source's ID. A source that has never been served gets a random one."""
    # `identify` returns the existing ID, and stores the proposed one only if there is none.
    source_id = old.identify(os.urandom(16).hex())
    target_id = new.identify(source_id)
    if target_id != source_id:
        raise ConflictError(
            "the records were copied, but the target database already had an ID of its own; "
            "run `microos db deregister NAME` before you serve it",
            reason="exists",
        )


def _tables_to_copy(old: DatabaseBackend, new: DatabaseBackend) -> dict[str, FieldKinds]:
    """Return the source's tables, after checking that the target can take all of their rows."""
    # Connecting to a mistyped SQLite path would create an empty file there.
    is_missing = getattr(old, "is_missing", False)
    tables = {} if is_missing else dict(old.tables())
    if not tables:
        raise RejectedError("the source database has no microos tables; check its URL")
    if existing := new.tables():
        raise ConflictError(
            f"the target database already has tables ({', '.join(existing)}); use an empty one",
            reason="exists",
        )
    if not new.has_transactions and OUTBOX.name in tables:
        if old.search(OUTBOX.name, RowQuery(now=0, limit=1)):
            raise RejectedError(
                "the source has unpublished events, and the target doesn't support the outbox; "
                f"serve the source until its table {OUTBOX.name!r} is empty"
            )
        del tables[OUTBOX.name]
    return tables


def _copy_rows(
    old: DatabaseBackend, new: DatabaseBackend, table: str, fields: IndexedFields
) -> int:
    """Copy a table page by page, including its expired rows, and return the number of rows."""
    count = 0
    cursor = None
    while rows := old.search(table, RowQuery(now=0, after=cursor, limit=limits.DB_PAGE_MAX)):
        inserts = [RowWrite(table, row, fields.values(row.data), version=0) for row in rows]
        # A backend without transactions accepts only one write at a time.
        batches = [inserts] if new.has_transactions else [[insert] for insert in inserts]
        for batch in batches:
            if not new.write(batch):
                raise ConflictError(
                    f"another process is writing to the target's table {table!r}; stop it",
                    reason="exists",
                )
        count += len(rows)
        cursor = (None, rows[-1].id)
    return count
