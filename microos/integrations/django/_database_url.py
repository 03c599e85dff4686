"""Translates an entry of `DATABASES` into the URL with which the outbox's relay connects."""

from os import PathLike
from typing import Any
from urllib.parse import parse_qsl

from microos.db._backends.sql_connections import sa


def database_url(connection: Any) -> sa.URL:
    """Return a URL that leads to the same tables as one of Django's connections. This does no I/O.

    Raises:
        ValueError: If the relay doesn't support this kind of database.
    """
    # Backends such as PostGIS inherit their vendor, and may compute their parameters.
    translate = {"postgresql": _postgresql, "sqlite": _sqlite, "mysql": _mysql}
    if connection.vendor not in translate:
        raise ValueError(
            "the outbox needs PostgreSQL, SQLite, MySQL or MariaDB, but the database's ENGINE is "
            f"{connection.settings_dict['ENGINE']!r}"
        )
    return translate[connection.vendor](connection)


def _plain_values(parameters: dict[str, Any]) -> dict[str, str]:
    """Leave out the objects, such as cursor classes, with which Django adapts its own driver."""
    return {
        name: str(value)
        for name, value in parameters.items()
        if isinstance(value, str | int | float | PathLike)
    }


def _postgresql(connection: Any) -> sa.URL:
    query = _plain_values(connection.get_connection_params())
    query.pop("prepare_threshold", None)  # It is psycopg's, and the others are libpq's.
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        query["assume_role"] = role  # PgBouncer would reject it among libpq's `options`.

    # A socket's directory stays in the query, and so do hosts that each have their own port.
    has_several_ports = "," in query.get("port", "")
    is_socket = query.get("host", "").startswith(("/", "@"))
    host = None if is_socket or has_several_ports else query.pop("host", None)
    port = None if has_several_ports else query.pop("port", None)
    return sa.URL.create(
        "postgresql",
        username=query.pop("user", None),
        password=query.pop("password", None),
        host=host,
        port=int(port) if port else None,
        database=query.pop("dbname", None),
        query=query,
    )


def _sqlite(connection: Any) -> sa.URL:
    if connection.is_in_memory_db():
        raise ValueError("the outbox's relay can't reach an in-memory database; use a file")
    name = str(connection.settings_dict["NAME"])
    if not name.startswith("file:"):
        return sa.URL.create("sqlite", database=name)
    path, _, query = name.partition("?")
    return sa.URL.create("sqlite", database=path, query={**dict(parse_qsl(query)), "uri": "true"})


def _mysql(connection: Any) -> sa.URL:
    parameters = connection.get_connection_params()
    # mysqlclient takes the files for TLS in a dictionary.
    files = {f"ssl_{name}": value for name, value in (parameters.pop("ssl", None) or {}).items()}
    query = _plain_values(parameters | files)
    query.pop("client_flag", None)
    port = query.pop("port", None)
    return sa.URL.create(
        "mysql",
        username=query.pop("user", None),
        password=query.pop("password", None),
        host=query.pop("host", None),
        port=int(port) if port else None,
        database=query.pop("database", None),
        query=query,
    )
