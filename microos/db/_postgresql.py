"""The PostgreSQL backend.

    postgresql://shop:PASSWORD@10.0.0.5/shop?sslmode=verify-full&sslrootcert=ca.pem

The URL is a libpq connection URI, so all libpq connection parameters are supported.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from microos._base.extras import missing_extra
from microos.db._backend import NEVER, FieldKind
from microos.db._sql import (
    CONNECT_TIMEOUT,
    IDLE_TIMEOUT,
    SILENCE_TIMEOUT,
    STATEMENT_TIMEOUT,
    SQLBackend,
    check_url,
)

try:
    import psycopg
    from psycopg.conninfo import conninfo_to_dict
except ImportError as error:
    raise ImportError(missing_extra("the PostgreSQL backend", "postgresql")) from error


class PostgreSQLBackend(SQLBackend):
    """A database on a PostgreSQL server."""

    _types: Mapping[FieldKind, tuple[str, str]] = {
        "text": ("text", 'COLLATE "C"'),
        "integer": ("bigint", ""),
        "float": ("double precision", ""),
        "boolean": ("boolean", ""),
        "time": ("timestamp with time zone", ""),
    }
    _list_columns = (
        "SELECT table_name, column_name, data_type FROM information_schema.columns "
        "WHERE table_schema = current_schema() ORDER BY table_name, ordinal_position"
    )
    _read_time = "SELECT extract(epoch FROM clock_timestamp())"

    def __init__(self, url: str, threads: int) -> None:
        super().__init__(psycopg, threads)
        options: dict[str, Any] = {"dbname": None}
        with suppress(psycopg.Error):  # The error message may contain part of the password.
            options = {"dbname": "", **conninfo_to_dict(f"postgresql://{url.partition('://')[2]}")}
        check_url("postgresql", options["dbname"])
        self._options: dict[str, Any] = {
            "connect_timeout": CONNECT_TIMEOUT,
            "tcp_user_timeout": SILENCE_TIMEOUT * 1000,
            # Only TCP keepalives can detect a dead server during a query, and by default Linux
            # waits two hours before sending one.
            "keepalives_idle": 10,
            "keepalives_interval": 10,
            **options,
        }

    def _connect(self) -> Any:
        connection = psycopg.connect(autocommit=True, prepare_threshold=None, **self._options)
        found = connection.execute(
            f"SELECT set_config('statement_timeout', '{STATEMENT_TIMEOUT}s', false), "
            f"set_config('idle_in_transaction_session_timeout', '{IDLE_TIMEOUT}s', false), "
            "pg_backend_pid()"
        ).fetchone()
        assert found is not None
        if found[-1] == connection.info.backend_pid:
            # A matching process ID rules out a connection pooler such as PgBouncer, which would
            # distribute our statements across server connections that don't share prepared
            # statements.
            connection.prepare_threshold = sys.maxsize  # Prepare statements only on request.
        return connection

    def _execute(
        self, cursor: Any, statement: str, values: Sequence[Any], *, prepare: bool = False
    ) -> None:
        cursor.execute(statement.replace("?", "%s"), values, prepare=prepare)

    def _socket(self, connection: Any) -> int | None:
        return None if connection.closed else connection.fileno()

    def _create_table(self, table: str) -> Iterator[str]:
        yield (
            f'CREATE TABLE "{table}" (_id text COLLATE "C" PRIMARY KEY, _version bigint NOT NULL, '
            "_created bigint NOT NULL, _expires bigint NOT NULL, _data text NOT NULL)"
        )
        # Use a partial index, which excludes rows without a TTL.
        yield f'CREATE INDEX ON "{table}" (_expires) WHERE _expires < {NEVER}'

    def _add_columns(self, table: str, types: Mapping[str, str]) -> Iterator[str]:
        yield "SET LOCAL statement_timeout = 0"
        added = ", ".join(f'ADD COLUMN "{name}" {type}' for name, type in types.items())
        yield f'ALTER TABLE "{table}" {added}'
        for name in types:
            yield f'CREATE INDEX ON "{table}" ("{name}", _id)'
