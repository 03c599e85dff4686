"""Typed records in SQL and NoSQL databases, accessible from every node."""

from typing import TYPE_CHECKING

from microos._base.exports import export_lazily

if TYPE_CHECKING:
    from microos.db._backend import (
        DatabaseBackend,
        FieldCondition,
        FieldKind,
        FieldKinds,
        FieldValue,
        RowQuery,
        RowWrite,
        StoredRow,
    )
    from microos.db._databases import Databases, ServedBy
    from microos.db._table import Page, Record, Table
    from microos.kv._iterators import Scan

__all__ = [
    "DatabaseBackend",
    "Databases",
    "FieldCondition",
    "FieldKind",
    "FieldKinds",
    "FieldValue",
    "Page",
    "Record",
    "RowQuery",
    "RowWrite",
    "Scan",
    "ServedBy",
    "StoredRow",
    "Table",
]

export_lazily(globals())
