"""The SQLite backend, built on the standard library's `sqlite3` module.

    sqlite:///shop.db          a file, relative to the working directory
    sqlite:////var/lib/shop.db
    sqlite://                  an in-memory database, for tests

Any SQLite client can query the records: `SELECT _data->>'$.customer' FROM orders`.
"""

from __future__ import annotations

import math
import os
import sqlite3
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any

from microos._base.urls import redact_url
from microos.db._backend import NEVER, FieldKind
from microos.db._sql import SQLBackend
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError

BUSY_TIMEOUT = 5.0
"""Seconds to wait while another process holds the write lock."""


class SQLiteBackend(SQLBackend):
    """A SQLite database in a file or in memory."""

    # SQLite stores timestamps as strings.
    _types: Mapping[FieldKind, tuple[str, str]] = {
        "text": ("TEXT", ""),
        "integer": ("INTEGER", ""),
        "float": ("REAL", ""),
        "boolean": ("BOOLEAN", ""),
        "time": ("TIMESTAMP", ""),
    }
    _list_columns = (
        "SELECT t.name, c.name, c.type FROM sqlite_master t, pragma_table_info(t.name) c "
        "WHERE t.type = 'table' ORDER BY t.name, c.cid"
    )
    # Acquire the write lock up front, because a deferred transaction can't be upgraded to a write
    # transaction if another connection has modified the database since the transaction began
    # reading.
    _begin = "BEGIN IMMEDIATE"
    _max_age = math.inf

    def __init__(self, url: str, threads: int) -> None:
        path = url.removeprefix("sqlite://")
        if path and (not path.startswith("/") or path == "/"):
            raise ValueError(
                f"invalid SQLite URL {redact_url(url)!r}: "
                "expected sqlite:///FILE (three slashes), or "
                "sqlite:// for an in-memory database"
            )
        self._path = path.removeprefix("/") or ":memory:"
        self.blocks = self._path != ":memory:"
        # An in-memory database is private to its connection, so use a single connection.
        super().__init__(sqlite3, threads if self.blocks else 1)
        self._missing_table_error = sqlite3.OperationalError
        self._writing = threading.Lock()
        self._file: tuple[int, int] | None = None
        """The device and inode numbers of the open database file."""

    def _connect(self) -> sqlite3.Connection:
        try:
            connection = sqlite3.connect(
                self._path, BUSY_TIMEOUT, isolation_level=None, check_same_thread=False
            )
            # In WAL mode, writers never block readers.
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA fullfsync = ON")  # Commits need it to be durable on macOS.
        except sqlite3.Error as error:
            raise type(error)(f"cannot open {os.path.abspath(self._path)!r}: {error}") from error
        return connection

    def identify(self, proposed: str) -> str:
        """See `DatabaseBackend`. This also detects a file that was deleted or replaced."""
        if self._file_identity() != self._file:
            self.close()  # Open connections would keep using the old file.
        id = super().identify(proposed)
        self._file = self._file_identity()
        return id

    def time(self) -> None:
        """See `DatabaseBackend`."""

    def _file_identity(self) -> tuple[int, int] | None:
        try:
            found = os.stat(self._path)
        except OSError:  # The file doesn't exist, or the database is in memory.
            return None
        return found.st_dev, found.st_ino

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Cursor]:
        # Serialize writes in-process, because SQLite's busy handler is unfair and can starve
        # writers.
        with self._writing, super()._transaction() as cursor:
            yield cursor

    def _is_open(self, connection: sqlite3.Connection) -> bool:
        return True

    def _execute(
        self,
        cursor: sqlite3.Cursor,
        statement: str,
        values: Sequence[Any],
        *,
        prepare: bool = False,
    ) -> None:
        cursor.execute(statement, [_to_sqlite(value) for value in values])

    def classify_error(self, error: Exception) -> type[MicroosError] | None:
        """See `DatabaseBackend`. A failed transaction is always rolled back."""
        # Check the error code, since invalid SQL and a full disk both raise `OperationalError`.
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_ERROR:
            return RejectedError
        kind = super().classify_error(error)
        return UnavailableError if kind is UncertainError else kind

    def _create_table(self, table: str) -> Iterator[str]:
        yield (
            f'CREATE TABLE "{table}" (_id TEXT PRIMARY KEY, _version INTEGER, _created INTEGER, '
            "_expires INTEGER, _data TEXT)"
        )
        # Use a partial index, which excludes rows without a TTL.
        yield f'CREATE INDEX "{table}._expires" ON "{table}" (_expires) WHERE _expires < {NEVER}'

    def _add_columns(self, table: str, types: Mapping[str, str]) -> Iterator[str]:
        for name, type in types.items():
            yield f'ALTER TABLE "{table}" ADD COLUMN "{name}" {type}'
            yield f'CREATE INDEX "{table}.{name}" ON "{table}" ("{name}", _id)'


def _to_sqlite(value: Any) -> Any:
    """Convert a value for SQLite. Timestamps become strings that sort chronologically."""
    if isinstance(value, datetime):
        return value.replace(tzinfo=None).isoformat(" ", "microseconds")
    return value
