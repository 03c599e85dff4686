"""Typed records in SQL and NoSQL databases, accessible from every node."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos.db._backends.backend import (
        DatabaseBackend,
        FieldCondition,
        FieldKind,
        FieldKinds,
        FieldValue,
        RowQuery,
        RowWrite,
        StoredRow,
    )
    from microos.db._copy import copy_database
    from microos.db._databases import Databases, ServedBy
    from microos.db._outbox.session import Outbox
    from microos.db._outbox.table import outbox_table
    from microos.db._table import Page, Record, Table
    from microos.kv._iterators import Scan

__all__ = [
    "DatabaseBackend",
    "Databases",
    "FieldCondition",
    "FieldKind",
    "FieldKinds",
    "FieldValue",
    "Outbox",
    "Page",
    "Record",
    "RowQuery",
    "RowWrite",
    "Scan",
    "ServedBy",
    "StoredRow",
    "Table",
    "copy_database",
    "outbox_table",
]

export_lazily(globals())
