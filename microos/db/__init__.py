"""Typed records in SQL and NoSQL databases, accessible from every node.

Source layout
=============

Each floor imports only from those below it, even for type checking. `make lint` enforces that.

    _orm_outbox.py   an outbox of `node.db`, for an ORM other than SQLAlchemy
    ──────────────────────────────────────────────────────────────────────────────────────────
    _databases.py    `node.db`, which opens tables and serves databases
    _copy.py         copies a database to another backend, without a node
    ──────────────────────────────────────────────────────────────────────────────────────────
    _table.py        the calling side: table handles, on any node
    _serving/        the serving side: endpoints, conditional writes and the catalog
    ──────────────────────────────────────────────────────────────────────────────────────────
    _outbox/         events and tasks that commit with a transaction, and their relay
    ──────────────────────────────────────────────────────────────────────────────────────────
    _records/        indexed fields, defaults, and the messages between the two sides
    ──────────────────────────────────────────────────────────────────────────────────────────
    _backends/       stores rows in SQL databases, Cassandra and search engines

A write goes from `_table.py`, as a call, to `_serving/service.py`, and from there through
`_serving/database.py` to a backend.
"""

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
