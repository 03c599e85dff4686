"""The interface between microos and a kind of database.

    table handle ─▶ call ─▶ `db/_database.py` in a worker thread ─▶ backend ─▶ driver or client

A backend stores rows and finds them. `Database` does everything else: it checks values, decides
about conditions and lifetimes, and chooses versions. So a backend needs about a hundred lines.

| scheme of the URL | backend |
|---|---|
| `sqlite` | `db/_sqlite.py` |
| `postgresql` | `db/_postgresql.py` |
| `mysql`, `mariadb` | `db/_mysql.py` |
| `cassandra` | `db/_cassandra.py` |
| `opensearch`, `elasticsearch` | `db/_opensearch.py` |
| others | the entry point of this name in the group `microos.db` |
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, Protocol

import msgspec

from microos.errors import MicroosError

FieldKind = Literal["text", "integer", "float", "boolean", "time"]
"""Of the values of a field: `str`, `int` of 64 bits, `float`, `bool`, or `datetime` in UTC."""

FieldKinds = Mapping[str, FieldKind]
"""The fields of a table by which its records are found. A name consists of letters, digits and
underscores, and does not begin with an underscore."""

FieldValue = str | int | float | bool | datetime
"""A text has at most `limits.DB_STRING_LENGTH` characters, and no zero character."""

NEVER = (1 << 63) - 1
"""The expiry of a row without a lifetime."""


def index_value(value: FieldValue | None) -> Any:
    """Convert a value for a database without microsecond timestamps and with a distinct -0.0."""
    if isinstance(value, datetime):
        return (value - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)
    return value + 0.0 if isinstance(value, float) else value


class StoredRow(msgspec.Struct, frozen=True, array_like=True):
    """A record, as a backend stores it. All times are in µs since 1970."""

    id: str
    """1 to `limits.DB_STRING_LENGTH` characters, and no zero character."""
    version: int
    """Increases with each write. It is also the time of the last write."""
    created: int
    expires: int
    """Searches leave the row out from this time on. Others replace or remove it."""
    data: str
    """JSON."""


class RowWrite(msgspec.Struct, frozen=True):
    """Replaces the row of an id if it has a version."""

    table: str
    row: StoredRow
    fields: Mapping[str, FieldValue]
    """The values by which the row is found. It has no value in any other field."""
    version: int
    """0: only if there is no row of this id."""


class FieldCondition(msgspec.Struct, frozen=True):
    """A condition on one field. Texts compare by the code points of their characters."""

    field: str
    operator: str
    """`eq`, `in`, `lt`, `lte`, `gt` or `gte`."""
    value: Any
    """A value of the kind of the field. For `in`: a list of them. For `eq` also None: the field has
    no value."""


class RowQuery(msgspec.Struct, frozen=True):
    """Selects rows of a table."""

    now: int
    """Rows that expire at this time or earlier are left out."""
    conditions: tuple[FieldCondition, ...] = ()
    """All must be true."""
    order: str = ""
    """Sort by this field, then by id. Rows without a value in it are left out. Empty: by id, or if
    the database cannot do so, in another order that never changes."""
    reverse: bool = False
    """Sort both in descending order."""
    after: tuple[FieldValue | None, str] | None = None
    """Begin after the row with this value in the field `order`, and this id."""
    limit: int = 0
    """Most rows to return. `count` ignores it, and the three fields above."""


class DatabaseBackend(Protocol):
    """One database. Its methods block, and are called in several threads at the same time.

    The constructor takes the URL and the number of these threads, and does not connect. It raises
    an `ImportError` that names the extra if a driver is missing, and a `ValueError` if the URL is
    wrong.
    """

    blocks: bool
    """Whether its methods wait for a disk or a server. If not, the node calls them directly."""
    has_transactions: bool
    """Whether it can make several writes, all or none."""

    def meaning_of(self, error: Exception) -> type[MicroosError] | None:
        """Return what an exception means for a write; None if the driver did not raise it.

        `UnavailableError`: Nothing was written, and it may work later. `UncertainError`: The
        connection was lost, so it may have been written. `RejectedError`: The database refuses it.
        """

    def identify(self, proposed: str) -> str:
        """Return the id of the database. If it has none yet, store the proposed one atomically."""

    def time(self) -> float | None:
        """Return the present time by the clock of the server, since 1970 [s].

        None: The database uses the clock of this machine.
        """

    def tables(self) -> Mapping[str, FieldKinds]:
        """Return the tables that `prepare` has created, with all their fields."""

    def prepare(self, table: str, fields: FieldKinds) -> None:
        """Create a table unless it exists, and add these fields to it, with an index for each.

        Several nodes may do this at the same time. Rows that exist have no value in a new field.
        """

    def read(self, table: str, id: str) -> StoredRow | None:
        """Return a row, even if it has expired."""

    def write(self, writes: Sequence[RowWrite]) -> bool:
        """Make all writes, or none if a row does not have the required version.

        Args:
            writes: One, or several of different rows if `has_transactions`.

        Returns:
            Whether they were made.
        """

    def delete(self, table: str, id: str, version: int) -> bool:
        """Delete a row if it has a version; return whether it had that."""

    def remove(self, table: str, ids: Sequence[str]) -> None:
        """Delete rows, whatever their versions are. Only called if `has_transactions`."""

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        """Return the selected rows. Use an index."""

    def count(self, table: str, query: RowQuery) -> int:
        """Return the number of selected rows."""

    def purge(self, table: str, now: int) -> bool:
        """Delete rows that expire at this time or earlier, at most about a thousand.

        Returns:
            Whether there may be more of them.
        """

    def close(self) -> None:
        """Close the connections that are not in use. Calls in progress end normally."""


ENTRY_POINT_GROUP = "microos.db"
"""The group of entry points in which other distributions register their backends."""

BUILTIN_BACKENDS = {
    "sqlite": "microos.db._sqlite:SQLiteBackend",
    "postgresql": "microos.db._postgresql:PostgreSQLBackend",
    "mysql": "microos.db._mysql:MySQLBackend",
    "mariadb": "microos.db._mysql:MySQLBackend",
    "cassandra": "microos.db._cassandra:CassandraBackend",
    "opensearch": "microos.db._opensearch:OpenSearchBackend",
    "elasticsearch": "microos.db._opensearch:OpenSearchBackend",
}
"""The backends of microos, by scheme."""


def open_backend(url: str, threads: int) -> DatabaseBackend:
    """Return the backend of a database, without connecting to it.

    Args:
        url: Its scheme selects the backend: `sqlite:///shop.db`. A driver may follow the scheme, as
            in `postgresql+psycopg://…`.

    Raises:
        ValueError: The URL is wrong, or there is no backend for it.
        ImportError: Its driver is missing.
    """
    from importlib import import_module  # Only nodes that serve a database need them.
    from importlib.metadata import entry_points

    scheme, colon, _ = url.partition("://")
    name = scheme.partition("+")[0] if colon else ""
    make: Any
    if name in BUILTIN_BACKENDS:
        module, _, attribute = BUILTIN_BACKENDS[name].partition(":")
        make = getattr(import_module(module), attribute)
    else:
        found = {each.name: each for each in entry_points(group=ENTRY_POINT_GROUP)}
        if name not in found:
            # The URL may contain a password, so it is not shown.
            raise ValueError(
                "the URL of a database begins with its kind, such as sqlite:///shop.db; found "
                f"{name or 'none'!r}, and the known kinds are {', '.join(sorted({*BUILTIN_BACKENDS, *found}))}"
            )
        make = found[name].load()
    backend: DatabaseBackend = make(url, threads)
    return backend
