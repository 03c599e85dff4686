"""Stores the owner of an application's outbox table (`owners.py`) in its database.

The schema belongs to the application's migrations, so we can add no column, and Alembic would offer
to drop a table of ours. Migration tools ignore views, whereas dumps and replicas include them. So
the owner is a constant view beside the table, which doesn't depend on it:

    CREATE VIEW microos_event_outbox_owner AS SELECT '5f0c…' AS cluster_id

A database user who is denied that stores a row in the table itself, at `OWNER_POSITION`. This is
the last resort, because whoever waits for the table to be empty sees it too. It takes precedence,
since its writer may have been unable to replace the view.

Every user must be able to read the owner, or one would claim a table that is taken. MySQL doesn't
even tell a user with grants for single tables whether a view exists, so there we only use the row.

So the view can't replace the row. Nor can the row replace the view, without breaking every program
on PostgreSQL or SQLite that counts the waiting rows.
"""

import re
from typing import Any

from microos._base.encoding.hashing import xxh3
from microos.db._backends.sql_connections import SQLConnections, _code_of, sa

OWNER_POSITION = -1
OWNER_TOPIC = -1
"""To any relay, this is a task that has been postponed until the year 2106."""

NAME_BYTES_MAX = 63
"""PostgreSQL truncates longer names."""

DENIED = "42501"
"""PostgreSQL's SQLSTATE for a missing privilege."""

WITH_VIEW = ("postgresql", "sqlite")
"""The dialects whose catalog shows a view's definition to every user."""

# The catalog needs no grant from the view's creator. The schema is the table's, because an earlier
# one on the search path may differ between users.
POSTGRESQL_VIEW = """
    SELECT CAST(CAST(t.relnamespace AS regnamespace) AS text), pg_get_viewdef(v.oid)
    FROM pg_class t LEFT JOIN pg_class v ON v.relnamespace = t.relnamespace AND v.relname = :view
    WHERE t.oid = CAST(:table AS regclass)
"""


def drop_view(table: sa.Table, connection: sa.Connection, **_: Any) -> None:
    """Forget the owner when SQLAlchemy drops the table, as a test's `drop_all` does."""
    if connection.dialect.name in WITH_VIEW:
        connection.execute(sa.DDL(f"DROP VIEW IF EXISTS {_full_name(table, connection)}"))  # type: ignore[no-untyped-call]


def read_owner(connections: SQLConnections, table: sa.Table) -> str:
    """See `OwnerRecord`. This blocks, and raises the driver's exceptions."""
    with connections.connect() as connection:
        owner = _read_row(table, connection)
        if owner or connection.dialect.name not in WITH_VIEW:
            return owner
        return _read_view(table, connection)[1]


def write_owner(
    connections: SQLConnections, table: sa.Table, cluster_id: str, *, replaces: bool
) -> None:
    """See `OwnerRecord`. This blocks, and raises the driver's exceptions."""
    try:
        try:
            with connections.transaction() as connection:
                _write(table, connection, cluster_id, replaces=replaces)
        except connections.driver.Error as error:
            if _code_of(error) != DENIED:
                raise
            with connections.transaction() as connection:
                _insert_row(table, connection, cluster_id)
    except connections.driver.Error:
        # Each database has its own errors for losing a race to create the view or the row.
        owner = read_owner(connections, table)
        is_settled = owner == cluster_id if replaces else bool(owner)
        if not is_settled:
            raise


def _write(table: sa.Table, connection: sa.Connection, cluster_id: str, *, replaces: bool) -> None:
    if _read_row(table, connection):
        if replaces:
            update = table.update().where(table.c.position == OWNER_POSITION)
            connection.execute(update.values(id=cluster_id))
        return
    if connection.dialect.name not in WITH_VIEW:
        _insert_row(table, connection, cluster_id)
        return

    view, owner = _read_view(table, connection)
    create = "CREATE"
    if owner and not replaces:
        return
    if owner and connection.dialect.name == "sqlite":
        connection.exec_driver_sql(f"DROP VIEW {view}")
    elif owner:
        create = "CREATE OR REPLACE"
    connection.exec_driver_sql(f"{create} VIEW {view} AS SELECT '{cluster_id}' AS cluster_id")


def _insert_row(table: sa.Table, connection: sa.Connection, cluster_id: str) -> None:
    row = {"position": OWNER_POSITION, "id": cluster_id, "topic": OWNER_TOPIC, "record": b""}
    connection.execute(table.insert().inline(), row)


def _read_row(table: sa.Table, connection: sa.Connection) -> str:
    is_owner = (table.c.position == OWNER_POSITION) & (table.c.topic == OWNER_TOPIC)
    return connection.scalar(sa.select(table.c.id).where(is_owner)) or ""


def _read_view(table: sa.Table, connection: sa.Connection) -> tuple[str, str]:
    """Return the view's quoted name, and the ID in it, which is empty if there is no view."""
    preparer = connection.dialect.identifier_preparer
    name = _view_name(table)
    view = _full_name(table, connection)
    if connection.dialect.name == "postgresql":
        names = {"table": preparer.format_table(table), "view": name}
        schema, text = connection.execute(sa.text(POSTGRESQL_VIEW), names).one()
        view = f"{schema}.{preparer.quote(name)}"
    else:
        query = "SELECT sql FROM sqlite_master WHERE type = 'view' AND name = ? COLLATE NOCASE"
        text = connection.exec_driver_sql(query, (name,)).scalar()
    match = re.search("'([0-9a-f]+)'", text or "")
    return view, match[1] if match else ""


def _view_name(table: sa.Table) -> str:
    name = f"{table.name}_owner"
    if len(name.encode()) <= NAME_BYTES_MAX:
        return name
    return f"microos_{xxh3(table.name.encode()):016x}_owner"


def _full_name(table: sa.Table, connection: sa.Connection) -> str:
    return connection.dialect.identifier_preparer.format_table(table, name=_view_name(table))
