"""The MySQL and MariaDB backend.

    mysql://shop:PASSWORD@10.0.0.5/shop?ssl_ca=ca.pem

The URL's query parameters are passed to `pymysql.connect`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from inspect import signature
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from microos._base import limits
from microos._base.extras import missing_extra
from microos.db._backend import FieldKind
from microos.db._sql import (
    CONNECT_TIMEOUT,
    IDLE_TIMEOUT,
    SILENCE_TIMEOUT,
    STATEMENT_TIMEOUT,
    SQLBackend,
    check_url,
)

try:
    import pymysql
except ImportError as error:
    raise ImportError(missing_extra("the MySQL and MariaDB backend", "mysql")) from error

# MySQL ignores `/*M! … */` comments, and MariaDB ignores the `/*!800xx … */` comments used here.
SESSION = (
    # The default isolation level takes gap locks, which make concurrent writes fail.
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
    # ANSI_QUOTES makes double quotes delimit identifiers, as in the other databases.
    "SET SESSION sql_mode = CONCAT(@@sql_mode, ',ANSI_QUOTES')"
    f", innodb_lock_wait_timeout = {STATEMENT_TIMEOUT}"
    f"/*M! , max_statement_time = {STATEMENT_TIMEOUT}"
    f", idle_transaction_timeout = {IDLE_TIMEOUT} */"
    # MySQL has no idle transaction timeout, so limit the connection's idle time instead. The pool
    # replaces connections that the server has closed.
    f"/*!80000 , max_execution_time = {STATEMENT_TIMEOUT * 1000}"
    f", wait_timeout = {SILENCE_TIMEOUT} */",
)


class MySQLBackend(SQLBackend):
    """A database on a MySQL or MariaDB server."""

    _types: Mapping[FieldKind, tuple[str, str]] = {
        "text": ("varchar", f"({limits.DB_STRING_LENGTH})"),
        "integer": ("bigint", ""),
        "float": ("double", ""),
        "boolean": ("tinyint", ""),
        "time": ("datetime", "(6)"),
    }
    _list_columns = (
        "SELECT table_name, column_name, data_type FROM information_schema.columns "
        "WHERE table_schema = DATABASE() ORDER BY table_name, ordinal_position"
    )
    _read_time = "SELECT unix_timestamp(now(6))"

    def __init__(self, url: str, threads: int) -> None:
        super().__init__(pymysql, threads)
        parts = urlsplit(url)
        try:
            name, port = unquote(parts.path.strip("/")), parts.port or 3306
        except ValueError:  # Discard the error, whose message may contain part of the password.
            name, port = None, 0
        check_url("mysql", name)
        options = {name: _option(value) for name, value in parse_qsl(parts.query)}
        self._options: dict[str, Any] = {
            "host": parts.hostname,
            "port": port,
            "user": unquote(parts.username or ""),
            "password": unquote(parts.password or ""),
            "database": name,
            "connect_timeout": CONNECT_TIMEOUT,
            "read_timeout": SILENCE_TIMEOUT,
            "write_timeout": SILENCE_TIMEOUT,
            # By default, PyMySQL accepts any certificate.
            "ssl_verify_cert": "ssl_ca" in options,
            "ssl_verify_identity": "ssl_ca" in options,
            **options,
        }
        try:
            signature(pymysql.Connection).bind(**self._options)
        except TypeError as error:
            raise ValueError(
                f"the database URL contains an option that PyMySQL does not support: {error}"
            ) from None

    def _connect(self) -> Any:
        connection = pymysql.connect(autocommit=True, **self._options)
        with connection.cursor() as cursor:
            for statement in SESSION:
                cursor.execute(statement)
        return connection

    def _socket(self, connection: Any) -> int | None:
        return connection._sock.fileno() if connection.open else None

    def _create_table(self, table: str) -> Iterator[str]:
        yield (
            f'CREATE TABLE "{table}" (_id varchar({limits.DB_STRING_LENGTH}) PRIMARY KEY, '
            "_version bigint NOT NULL, _created bigint NOT NULL, _expires bigint NOT NULL, "
            "_data mediumtext NOT NULL, INDEX (_expires)) ENGINE InnoDB CHARACTER SET utf8mb4 "
            # These collations compare code points and don't ignore trailing spaces.
            "COLLATE /*M! utf8mb4_nopad_bin */ /*!80017 utf8mb4_0900_bin */"
        )

    def _add_columns(self, table: str, types: Mapping[str, str]) -> Iterator[str]:
        added = ", ".join(
            f'ADD COLUMN "{name}" {type}, ADD INDEX ("{name}", _id)' for name, type in types.items()
        )
        yield f'/*M! SET STATEMENT max_statement_time = 0 FOR */ ALTER TABLE "{table}" {added}'


def _option(text: str) -> str | int:
    """Convert a query parameter to an argument for `pymysql.connect`."""
    if text.isdecimal():
        return int(text)
    return {"true": True, "false": False}.get(text.lower(), text)
