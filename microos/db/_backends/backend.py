"""The interface that database backends implement.

    table handle ─▶ call ─▶ `_serving/database.py` in a worker thread ─▶ backend ─▶ driver or client

A backend only stores and queries rows. `Database` validates values, evaluates write conditions and
TTLs, and assigns versions, so a backend can be implemented in about a hundred lines of code.

| URL scheme | backend |
|---|---|
| `sqlite`, `postgresql`, `mysql`, `mariadb` | `sql.py` |
| `cassandra` | `cassandra.py` |
| `opensearch` | `opensearch.py` |
| `elasticsearch` | `elasticsearch.py` |
| any other | the entry point with that name in the `microos.db` group |
"""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from importlib import import_module
from typing import Any, Literal, Protocol

import msgspec

from microos._base.encoding.text import check_location
from microos._base.python.arguments import require_str
from microos.errors import MicroosError

FieldKind = Literal["text", "integer", "float", "boolean", "time"]
"""The type of an indexed field: `str`, 64-bit `int`, `float`, `bool` or `datetime` in UTC."""

FieldKinds = Mapping[str, FieldKind]
"""The kinds of a table's indexed fields, keyed by field name.

Field names consist of letters, digits and underscores, and never start with an underscore.
"""

FieldValue = str | int | float | bool | datetime
"""The value of an indexed field. Strings are limited to 255 characters and can't contain NUL."""

NEVER = (1 << 63) - 1
"""The expiry time of a row that has no TTL."""

MUST_NOT_EXIST = 0
"""The `RowWrite.version` of a write that inserts a new row."""

VERSION_MASK = (1 << 31) - 1
"""The bits of a version that are added up to see whether a table has changed, without overflow."""

MARKER = "microos_marker"
"""A boolean field that never has a value. A table without it isn't ours (`_serving/catalog.py`)."""


def index_value(value: FieldValue | None) -> Any:
    """Convert a value to a portable form: datetimes become microseconds, and -0.0 becomes 0.0."""
    if isinstance(value, datetime):
        return (value - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)
    return value + 0.0 if isinstance(value, float) else value


class StoredRow(msgspec.Struct, frozen=True, array_like=True):
    """A record in the form that a backend stores. Times are in microseconds of Unix time.

    Example:
        >>> from microos.db import StoredRow
        >>> now = 1_767_225_600_000_000
        >>> row = StoredRow("o-1", now, created=now, expires=now + 60_000_000, data='{"cents":995}')
        >>> (row.expires - row.created) / 1e6
        60.0
    """

    id: str
    """The primary key: 1 to 255 characters, none of which is NUL."""
    version: int
    """The time of the last write. It is strictly increasing, so it serves as the row's version."""
    created: int
    """When the record was first written."""
    expires: int
    """When the row expires. Searches must omit expired rows that haven't been purged yet."""
    data: str
    """The record's value as JSON."""


class RowWrite(msgspec.Struct, frozen=True):
    """A compare-and-set operation that inserts or replaces one row.

    Example:
        >>> from microos.db import RowWrite, StoredRow
        >>> row = StoredRow("o-1", version=1, created=1, expires=2**63 - 1, data='{"cents":995}')
        >>> insert = RowWrite("orders", row, fields={"cents": 995}, version=0)
        >>> insert.table, insert.row.id
        ('orders', 'o-1')
    """

    table: str
    """The name of the table."""
    row: StoredRow
    """The new contents of the row."""
    fields: Mapping[str, FieldValue]
    """The values of the row's indexed fields. Omitted fields are set to null."""
    version: int
    """The version that the existing row must have, or 0 if the row must not exist."""


class FieldCondition(msgspec.Struct, frozen=True):
    """A predicate on one indexed field. Strings are compared by Unicode code point.

    Example:
        >>> from microos.db import FieldCondition
        >>> FieldCondition("cents", "gte", 1000)  # From search(cents__gte=1000).
        FieldCondition(field='cents', operator='gte', value=1000)
    """

    field: str
    """The name of the field."""
    operator: str
    """One of `eq`, `in`, `lt`, `lte`, `gt` and `gte`, or `ne` if the backend has transactions."""
    value: Any
    """The value to compare against, or a list of values for the `in` operator.

    With the `eq` operator, None matches the rows in which the field is null.
    """


class RowQuery(msgspec.Struct, frozen=True):
    """A query that a backend runs against one table.

    Example:
        >>> from microos.db import FieldCondition, RowQuery
        >>> by_ann = FieldCondition("customer", "eq", "ann")
        >>> query = RowQuery(1_767_225_600_000_000, (by_ann,), order="cents", limit=10)
        >>> [condition.field for condition in query.conditions], query.order
        (['customer'], 'cents')
    """

    now: int
    """The current time in microseconds of Unix time. Rows with `expires <= now` are omitted."""
    conditions: tuple[FieldCondition, ...] = ()
    """The conditions, all of which must hold."""
    order: str = ""
    """The field to sort by, with ties broken by ID. Rows in which the field is null are omitted.

    If this is empty, rows are sorted by ID. A database that can't sort by ID may use any stable
    order instead.
    """
    reverse: bool = False
    """Whether to sort in descending order."""
    after: tuple[FieldValue | None, str] | None = None
    """A keyset cursor: resume after the row with this `order` value and this ID."""
    limit: int = 0
    """The maximum number of rows to return. `count` ignores the limit, sort order and cursor."""
    defaults: Mapping[str, FieldValue] = {}
    """By field, the value that a null counts as, in the conditions and in the sort order.

    Each of these values satisfies all conditions on its field. This is empty unless the backend has
    `applies_defaults`.
    """
    written_since: int = 0
    """Rows with a lower `version` may be omitted. A backend that ignores this is only slower."""


class DatabaseBackend(Protocol):
    """The interface that adapts a database to microos.

    To add a backend, register its class as an entry point in the `microos.db` group, using the URL
    scheme as the entry point's name. Backend methods may block, and must be thread-safe because
    several worker threads call them concurrently.

    The constructor receives the URL and the number of threads, and must not open any connections.
    It should raise `ValueError` if the URL is invalid. If the driver is missing, it should raise an
    `ImportError` that names the extra to install.

    A backend with transactions may also define `read_many(table, ids)`, which returns the existing
    rows in any order. Concurrent reads and writes are then combined into batches. A backend
    without transactions must then also define `write_each(writes)`, which applies each write
    independently and returns, for each, whether it was applied or else its exception.

    Set `applies_defaults = True` if `search` and `count` honor `RowQuery.defaults`. Otherwise, a
    search is rejected if its result depends on the default of a field that some record lacks.
    Every method that is given a table that doesn't exist must raise, except for `prepare`.

    Example:
        >>> from microos.db import DatabaseBackend, StoredRow
        >>> class DictBackend(DatabaseBackend):
        ...     blocks = False
        ...     has_transactions = False
        ...
        ...     def __init__(self, url: str, threads: int) -> None:
        ...         self.rows: dict[tuple[str, str], StoredRow] = {}
        ...
        ...     def read(self, table: str, id: str) -> StoredRow | None:
        ...         return self.rows.get((table, id))
        ...
        ...     # The other methods are omitted here.
        >>> print(DictBackend("dict://", 1).read("orders", "o-1"))
        None
    """

    blocks: bool
    """Whether the methods perform blocking I/O, and therefore must run in a worker thread."""
    has_transactions: bool
    """Whether `write` can apply several writes atomically."""

    def classify_error(self, error: Exception) -> type[MicroosError] | None:
        """Map a driver exception to the microos error that describes the outcome of a write.

        Args:
            error: An exception that one of the other methods raised.

        Returns:
            `RejectedError` only if the database refused this particular request and would refuse it
            again, so never for an outage or a failover. `UnauthorizedError` if the URL is at fault,
            as with a wrong password or an untrusted certificate, which fails startup and later
            counts as an outage. `UnavailableError` if it is certain that nothing was written.
            Otherwise `UncertainError`, or None for an unknown exception, which is treated alike.
        """

    def identify(self, proposed: str) -> str:
        """Return the database's unique ID, atomically assigning one on first use.

        Args:
            proposed: The ID to store if the database doesn't have one yet.
        """

    def time(self) -> float | None:
        """Return the server's current Unix time, or None if the database uses the local clock."""

    def tables(self) -> Mapping[str, FieldKinds]:
        """Return the tables that `prepare` has created, each with all of its indexed fields."""

    def prepare(self, table: str, fields: FieldKinds) -> None:
        """Create a table if it doesn't exist, and add an indexed column for each field.

        Several nodes may call this concurrently. New fields are null in existing rows.

        Args:
            table: The name of the table.
            fields: The kinds of the fields to add, by name.
        """

    def read(self, table: str, id: str) -> StoredRow | None:
        """Return a row, even if it has expired, or None if it doesn't exist.

        Args:
            table: The name of the table.
            id: The primary key of the row.
        """

    def write(self, writes: Sequence[RowWrite]) -> bool:
        """Apply all of the writes, or none of them if any row has the wrong version.

        Args:
            writes: The writes to apply, each to a different row. There is only one write unless
                `has_transactions` is true.

        Returns:
            Whether the writes were applied.
        """

    def delete(self, table: str, id: str, version: int) -> bool:
        """Delete a row if its version matches, and return whether it was deleted.

        Args:
            table: The name of the table.
            id: The primary key of the row.
            version: The expected version of the row.
        """

    def remove(self, table: str, ids: Sequence[str]) -> None:
        """Delete rows regardless of their versions. Only called if `has_transactions` is true.

        Args:
            table: The name of the table.
            ids: The primary keys of the rows.
        """

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        """Return the rows that match a query, using an index.

        Args:
            table: The name of the table.
            query: The conditions, sort order, cursor and limit.
        """

    def count(self, table: str, query: RowQuery) -> int:
        """Return the number of rows that match a query.

        Args:
            table: The name of the table.
            query: The query. Only its `now`, `conditions` and `defaults` fields are used.
        """

    def purge(self, table: str, now: int) -> bool:
        """Delete a batch of up to about a thousand expired rows.

        Args:
            table: The name of the table.
            now: The current time in microseconds of Unix time. Rows with `expires <= now` are
                deleted.

        Returns:
            Whether more expired rows may remain.
        """

    def close(self) -> None:
        """Close the idle connections. Calls that are in progress finish normally."""


ENTRY_POINT_GROUP = "microos.db"
"""The entry point group in which other distributions register their backends."""

BUILTIN_BACKENDS = {
    **dict.fromkeys(
        ("sqlite", "postgresql", "postgres", "mysql", "mariadb"),
        "microos.db._backends.sql:SQLBackend",
    ),
    "cassandra": "microos.db._backends.cassandra:CassandraBackend",
    "opensearch": "microos.db._backends.opensearch:OpenSearchBackend",
    "elasticsearch": "microos.db._backends.elasticsearch:ElasticsearchBackend",
}
"""The backends that ship with microos, by URL scheme."""


def url_text(url: Any) -> str:
    """Return a database URL, which may be a `sqlalchemy.URL`, as a string with its password."""
    text = url.render_as_string(hide_password=False) if hasattr(url, "render_as_string") else url
    require_str("url", text)
    return str(text)


def open_backend(url: str, threads: int) -> DatabaseBackend:
    """Create the backend for a database URL, without connecting yet.

    Args:
        url: A URL whose scheme selects the backend, such as `sqlite:///shop.db`. The scheme may
            include a driver, as in `postgresql+psycopg://…`.

    Raises:
        ValueError: If the URL is invalid, or no backend supports its scheme.
        ImportError: If the backend's driver isn't installed.
    """
    check_location(url, "the database URL")
    scheme_with_driver, separator, _ = url.partition("://")
    # Without a separator, all we have is the URL itself, which mustn't appear in an error message.
    scheme = scheme_with_driver.partition("+")[0] if separator else ""
    backend_class = _import_backend(scheme)
    backend: DatabaseBackend = backend_class(url, threads)
    return backend


def _import_backend(scheme: str) -> Any:
    """Import the backend class for a URL scheme. Its driver is an optional dependency."""
    # This module takes more than 1 MB, and only nodes that serve a database need it.
    from importlib.metadata import entry_points

    if scheme in BUILTIN_BACKENDS:
        module, _, class_name = BUILTIN_BACKENDS[scheme].partition(":")
        return getattr(import_module(module), class_name)

    plugins = {entry.name: entry for entry in entry_points(group=ENTRY_POINT_GROUP)}
    if scheme in plugins:
        return plugins[scheme].load()

    # Omit the URL from the error message, because it may contain a password.
    supported = ", ".join(sorted({*BUILTIN_BACKENDS, *plugins}))
    raise ValueError(
        f"unsupported database URL scheme {scheme or 'none'!r} (supported schemes: "
        f"{supported}); expected a URL such as sqlite:///shop.db"
    )
