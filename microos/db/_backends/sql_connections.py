"""Connections to SQLite, PostgreSQL, MySQL and MariaDB, through SQLAlchemy's `Engine`.

The driver in a URL is ignored, so that an application can pass the URL of its own `Engine`: we
always connect with `sqlite3`, psycopg or PyMySQL. Connections are in autocommit mode, and every
write runs in an explicit transaction, so only a commit can be in doubt.

Nothing that we do in PostgreSQL outlasts its transaction: no setting, and no prepared statement. A
pooler such as PgBouncer lends the same session to the application next, and can't be detected
reliably. MySQL has no settings for one transaction, so its proxies have to track a session's.

A read-only server counts as down, even for reads. It may be a demoted primary, whose stale rows
would fail conditional writes with a `ConflictError`, and whose outbox would be relayed over and
over. New connections to it are refused, and every transaction checks it in its first round trip.
The pool is dropped as soon as one finds its server read-only, so that the host name is resolved
again and leads to the new primary. On PostgreSQL, transactions also notice when a pooler has put
another server behind their connection, and follow the rules for synchronous standbys in
`_base/failures/postgresql_commits.py`.
"""

import os
import select
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from inspect import signature
from typing import Any

from microos._base.encoding.text import check_location
from microos._base.failures import postgresql_commits as commits
from microos._base.failures.engine_errors import is_rejected_login
from microos._base.python.extras import missing_extra
from microos.db._backends.errors import UnsupportedSettingError
from microos.errors import (
    MicroosError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)

try:
    import sqlalchemy as sa
except ImportError as error:
    raise ImportError(missing_extra("a SQL database", "sql")) from error

__all__ = ["SQLConnections", "sa"]

CONNECT_TIMEOUT = 5
"""Seconds to wait for a connection to a server."""

BUSY_TIMEOUT = 5.0
"""Seconds to wait while another process holds SQLite's write lock."""

STATEMENT_TIMEOUT = 30
"""Seconds after which the server aborts a statement. Schema changes are exempt."""

IDLE_TIMEOUT = 5
"""Seconds after which the server aborts an idle transaction.

Without this timeout, a suspended or partitioned node would keep its database locks and block other
writers.
"""

STANDBY_TIMEOUT = 2
"""Seconds to wait for PostgreSQL's synchronous standbys to confirm what others have committed."""

SILENCE_TIMEOUT = 40
"""Seconds without a response after which a connection is closed."""

CONNECTION_MAX_AGE = 200
"""Seconds after which a connection is recycled, since firewalls silently drop idle connections."""

DRIVERS = {"sqlite": "pysqlite", "postgresql": "psycopg", "mysql": "pymysql"}
ALIASES = {"postgres": "postgresql", "mariadb": "mysql"}

POSTMASTER = "extract(epoch FROM pg_postmaster_start_time())::text"
"""Identifies a run of a PostgreSQL server. A primary can't change its timeline within one."""

POSTGRESQL_BEGIN = (
    f"BEGIN {commits.ISOLATION}; SET LOCAL statement_timeout = '{STATEMENT_TIMEOUT}s'; "
    f"SET LOCAL idle_in_transaction_session_timeout = '{IDLE_TIMEOUT}s'; "
    f"SELECT {commits.SERVER_STATE}, {POSTMASTER}, "
    f"{commits.WAIT_FOR_STANDBYS}, {commits.SHOW_WARNINGS}"
)
POSTGRESQL_BEFORE_QUERY = (
    f"SET LOCAL TRANSACTION {commits.ISOLATION}; "
    f"SET LOCAL statement_timeout = '{STATEMENT_TIMEOUT}s'; "
    f"SELECT {commits.SERVER_STATE}, {POSTMASTER}"
)

# MySQL ignores `/*M! … */` comments, and MariaDB ignores the `/*!800xx … */` comments used here.
MYSQL_SESSION = (
    # The default isolation level takes gap locks, which make concurrent writes fail.
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
    f"SET SESSION innodb_lock_wait_timeout = {STATEMENT_TIMEOUT}"
    f"/*M! , max_statement_time = {STATEMENT_TIMEOUT}"
    f", idle_transaction_timeout = {IDLE_TIMEOUT} */"
    # MySQL has no idle transaction timeout, so limit the connection's idle time instead. The pool
    # replaces connections that the server has closed.
    f"/*!80000 , max_execution_time = {STATEMENT_TIMEOUT * 1000}"
    f", wait_timeout = {SILENCE_TIMEOUT} */",
)

READ_ONLY_FLAGS = {
    "mysql": "SELECT @@read_only, @@innodb_read_only",  # Aurora's replicas set only the second.
}

# These flags are from MySQL's client/server protocol.
CLIENT_MULTI_STATEMENTS = 1 << 16
SERVER_STATUS_IN_TRANS = 1

# The following codes are PostgreSQL's SQLSTATEs, MySQL's error numbers and SQLite's error names.

DEMOTED = {
    "25006",  # read_only_sql_transaction
    1047,  # ER_UNKNOWN_COM_ERROR, from a Galera node that has left its cluster
    1290,  # ER_OPTION_PREVENTS_STATEMENT
    1792,  # ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION
    1836,  # ER_READ_ONLY_MODE
}
"""The server still responds, but is no longer the primary."""

REJECTED = {
    "54000",  # program_limit_exceeded
    "54011",  # too_many_columns
    1054,  # ER_BAD_FIELD_ERROR
    1069,  # ER_TOO_MANY_KEYS
    1118,  # ER_TOO_BIG_ROWSIZE
    1142,  # ER_TABLEACCESS_DENIED_ERROR
    1143,  # ER_COLUMNACCESS_DENIED_ERROR
    1153,  # ER_NET_PACKET_TOO_LARGE
    "SQLITE_ERROR",
}
"""The statement is at fault, although the driver raises `OperationalError` as for an outage."""

MISCONFIGURED = {
    1044,  # ER_DBACCESS_DENIED_ERROR
    1045,  # ER_ACCESS_DENIED_ERROR
    1049,  # ER_BAD_DB_ERROR
    1130,  # ER_HOST_NOT_PRIVILEGED
    1698,  # ER_ACCESS_DENIED_NO_PASSWORD_ERROR
    3159,  # ER_SECURE_TRANSPORT_REQUIRED
    "SQLITE_NOTADB",
}
"""The URL is at fault."""

NOT_COMMITTED = {
    1213,  # ER_LOCK_DEADLOCK, which is how Galera reports a conflict with another node
    1290,  # ER_OPTION_PREVENTS_STATEMENT, from a server that has turned read-only meanwhile
    3101,  # ER_TRANSACTION_ROLLBACK_DURING_COMMIT, from Group Replication
    "SQLITE_BUSY",
    "SQLITE_FULL",
}
"""The failures of a commit that are definite, besides those of `commits.is_rollback`."""


class _ReadOnlyServerError(ConnectionError):
    """An open connection has turned out to lead to a server that isn't the primary."""


class _ServerChangedError(ConnectionError):
    """A pooler has put another server behind an open connection. Nothing was changed."""


class _UncertainCommitError(Exception):
    """A transaction may or may not have been committed."""


class SQLConnections:
    """A connection pool, which raises the driver's exceptions rather than SQLAlchemy's wrappers.

    Args:
        size: The maximum number of connections.
        enables_wal: Whether to switch a SQLite file to WAL mode, which is permanent.

    Raises:
        ValueError: If the URL is invalid. The message omits the URL, which may contain a password.
        ImportError: If the driver isn't installed.
    """

    def __init__(self, url: str | sa.URL, size: int, *, enables_wal: bool = True) -> None:
        self.url = _parse_url(url)
        self.kind = self.url.get_backend_name()
        """Either `sqlite`, `postgresql` or `mysql`, which includes MariaDB."""
        self.is_in_memory = self.kind == "sqlite" and self.url.database in (None, ":memory:")
        self.needs_primary = self.kind != "sqlite"
        """Whether a read-only server counts as down."""
        self._enables_wal = enables_wal
        self._is_closed = False
        self._write_lock: AbstractContextManager[object]
        """Held during each transaction. A server does its own locking, so it needs none."""
        if self.kind == "sqlite":
            # SQLite's busy handler is unfair and can starve writers, so they queue here instead.
            self._write_lock = threading.Lock()
        else:
            self._write_lock = nullcontext()

        self._confirmation = commits.StandbyConfirmation()
        self._local_role = _local_role(self.url)
        driver_url, self._options = _connect_arguments(self.url)
        self.sqlalchemy_engine = self._create_sqlalchemy_engine(driver_url, size)
        self.driver: Any = self.sqlalchemy_engine.dialect.loaded_dbapi
        """The driver's module, such as `sqlite3`."""
        if self.kind == "mysql":
            self._check_mysql_options()

        # The pool calls these hooks to open a connection, after opening it, and before lending it.
        # A SQLite connection has no server that could have closed it.
        sa.event.listen(self.sqlalchemy_engine, "do_connect", self._open)
        sa.event.listen(self.sqlalchemy_engine, "connect", self._configure)
        if self.kind != "sqlite":
            sa.event.listen(self.sqlalchemy_engine, "checkout", self._require_open)
        if self.kind == "mysql":
            sa.event.listen(self.sqlalchemy_engine, "do_execute", self._execute_on_mysql)
        # A lost connection may have been waiting for a standby, or be the sign of a restart.
        doubt = self._confirmation.doubt
        sa.event.listen(self.sqlalchemy_engine, "invalidate", lambda *_: doubt())

    def _create_sqlalchemy_engine(self, url: sa.URL, size: int) -> sa.Engine:
        try:
            return sa.create_engine(
                url,
                connect_args=self._options,
                isolation_level="AUTOCOMMIT",
                poolclass=sa.QueuePool,
                # An in-memory database is private to its connection.
                pool_size=1 if self.is_in_memory else size,
                max_overflow=0,
                pool_timeout=None,
                pool_use_lifo=True,
                pool_reset_on_return=None,
                pool_recycle=-1 if self.kind == "sqlite" else CONNECTION_MAX_AGE,
            )
        except ImportError as error:
            raise ImportError(missing_extra(f"a {self.kind}:// URL", self.kind)) from error
        except sa.exc.ArgumentError:
            raise _invalid_url(self.kind, "bad format") from None

    def _check_mysql_options(self) -> None:
        """Reject an unknown option now, because it would look like an outage when connecting."""
        try:
            signature(self.driver.Connection).bind(**self._options)
        except TypeError as error:
            raise ValueError(
                f"the database URL contains an option that PyMySQL does not support: {error}"
            ) from None

    @property
    def is_missing(self) -> bool:
        """Whether the URL names a SQLite file that doesn't exist, which connecting would create."""
        path = self.url.database or ""
        return self.kind == "sqlite" and os.path.isabs(path) and not os.path.exists(path)

    def _open(self, dialect: Any, _: object, arguments: Any, options: dict[str, Any]) -> Any:
        """Open a driver's connection to a server that accepts writes."""
        if self.needs_primary and self.kind == "postgresql":
            # If the URL leads to several hosts, this also makes libpq search them for the primary.
            options = {"target_session_attrs": "read-write", **options}
        if self.kind == "mysql":  # See `_execute_on_mysql`.
            flags = options.get("client_flag", 0) | CLIENT_MULTI_STATEMENTS
            options = {**options, "client_flag": flags}
        try:
            connection = dialect.connect(*arguments, **options)
        except self.driver.OperationalError as error:
            if self.kind == "sqlite":  # Its message doesn't name the file.
                raise type(error)(f"cannot open {self.url.database!r}: {error}") from error
            raise
        if self.needs_primary and self.kind == "mysql" and self._is_read_only(connection):
            connection.close()
            raise self.driver.OperationalError("the server is read-only")
        return connection

    def _is_read_only(self, connection: Any) -> bool:
        with closing(connection.cursor()) as cursor:
            cursor.execute(READ_ONLY_FLAGS[self.kind])
            return _is_any_on(cursor.fetchone())

    def _execute_on_mysql(self, cursor: Any, statement: str, values: Any, _: object = None) -> bool:
        """Run a statement, and check the server in the same round trip if it starts a transaction.

        A server keeps its connections when it becomes a replica. It would go on answering reads,
        and an administrator's writes too. Returning True tells SQLAlchemy that the statement ran.
        """
        if not self.needs_primary or cursor.connection.server_status & SERVER_STATUS_IN_TRANS:
            cursor.execute(statement, values)
            return True
        cursor.execute(f"{READ_ONLY_FLAGS['mysql']}; {statement}", values)
        is_read_only = _is_any_on(cursor.fetchone())
        try:
            cursor.nextset()
        finally:
            if is_read_only:  # A replica's errors are as outdated as its rows.
                raise _ReadOnlyServerError("the server is read-only")
        return True

    def require_primary(self) -> None:
        """Leave a server that has been demoted, even if nobody is using it."""
        if not self.needs_primary:
            return
        if self.kind == "postgresql":
            with self.connect():  # Every transaction begins with that check.
                return
        with self.connect(is_raw=True) as connection:
            if self._is_read_only(connection):
                self.sqlalchemy_engine.dispose()
                raise self.driver.OperationalError("the server is read-only")

    def _configure(self, connection: Any, record: Any) -> None:
        """Set up the session of a driver's connection that has just been opened."""
        monitor = record.info["wait_monitor"] = commits.CommitWaitMonitor()
        if self.kind == "postgresql":
            connection.add_notice_handler(monitor.handle_notice)
        with closing(connection.cursor()) as cursor:
            if self.kind == "sqlite":
                if self._enables_wal:  # In WAL mode, writers never block readers.
                    cursor.execute("PRAGMA journal_mode = WAL")
                cursor.execute("PRAGMA fullfsync = ON")  # Commits need it to be durable on macOS.
            elif self.kind == "mysql":
                for statement in MYSQL_SESSION:
                    cursor.execute(statement)

    def _require_open(self, connection: Any, *_: object) -> None:
        """Make the pool replace a connection that the server has closed.

        Its socket is then readable. `pool_pre_ping` would cost as much as reading a record.
        """
        is_mysql = self.kind == "mysql"
        is_open = connection.open if is_mysql else not connection.closed
        if not is_open:
            raise sa.exc.DisconnectionError
        socket = connection._sock if is_mysql else connection
        poll = select.poll()
        poll.register(socket, select.POLLIN)
        if poll.poll(0):
            raise sa.exc.DisconnectionError

    @contextmanager
    def connect(self, *, is_raw: bool = False) -> Iterator[Any]:
        """Check out a SQLAlchemy `Connection`, or the driver's connection if `is_raw`.

        In PostgreSQL, the former is in a transaction with our timeouts, which ends with a rollback.
        """
        pool = self.sqlalchemy_engine.pool
        try:
            connection = pool.connect() if is_raw else self.sqlalchemy_engine.connect()
            with closing(connection):
                if self.kind == "postgresql" and isinstance(connection, sa.Connection):
                    try:
                        self._begin_on_postgresql(connection)
                    except _ServerChangedError:
                        connection.rollback()  # This lets it reconnect, with the pool's checks.
                        self._begin_on_postgresql(connection)
                yield connection
        except (sa.exc.DBAPIError, self.driver.Error, _ReadOnlyServerError) as error:
            cause = getattr(error, "orig", None) or error  # The wrapper quotes the parameters.
            if isinstance(cause, _ReadOnlyServerError) or _code_of(cause) in DEMOTED:
                self.sqlalchemy_engine.dispose()
            if self.kind == "postgresql" and commits.STATEMENT_POOLING in str(cause):
                cause = UnsupportedSettingError(
                    "PgBouncer allows no transactions with `pool_mode = statement`; set "
                    "`pool_mode = transaction` for this database or user"
                )
            raise cause from None
        finally:
            # Disposing of a pool closes only its idle connections. If that happened while ours was
            # checked out, it has just returned to a pool that nobody else will close.
            if self._is_closed or pool is not self.sqlalchemy_engine.pool:
                pool.dispose()

    def _begin_on_postgresql(self, connection: sa.Connection) -> None:
        """Begin a transaction on a primary whose standbys have all that it shows."""
        connection.begin()  # In autocommit mode, this only makes `close` roll back.
        raw: Any = connection.connection.dbapi_connection
        try:
            while True:
                last_doubt = self._confirmation.last_doubt
                with self.driver.ClientCursor(raw) as cursor:
                    cursor.execute(POSTGRESQL_BEGIN + self._local_role, ())
                    started_at = self._read_server_state(cursor, connection.info)
                if not self._confirmation.is_needed(started_at):
                    return
                _commit_confirmation(raw)
                if connection.info["wait_monitor"].was_cancelled:
                    raise ConnectionError(commits.UNCONFIRMED)
                self._confirmation.record(started_at, last_doubt)
        except self.driver.Error, OSError:
            connection.invalidate()
            raise

    def _read_server_state(self, cursor: Any, info: dict[str, Any]) -> str:
        """Check the first row of a cursor, which is `SERVER_STATE`, and return the start time."""
        while cursor.pgresult.ntuples == 0:
            cursor.nextset()
        is_read_only, started_at, postmaster, *_ = cursor.fetchone()
        if not self.needs_primary:
            return ""
        if is_read_only == "on":
            raise _ReadOnlyServerError(commits.READ_ONLY)
        if info.get("postmaster", postmaster) != postmaster:  # `sql_identity.py` records it.
            raise _ServerChangedError("the server has changed behind an open connection")
        return str(started_at)

    def fetch(self, query: str, values: Sequence[Any]) -> list[Any]:
        """Return a query's rows in one round trip, without the CPU time that SQLAlchemy takes."""
        if self.kind != "postgresql":
            with self.connect(is_raw=True) as connection, closing(connection.cursor()) as cursor:
                if self.kind == "mysql":
                    self._execute_on_mysql(cursor, query, values)
                else:
                    cursor.execute(query, values)
                return list(cursor.fetchall())

        # Statements that are sent together form a transaction. The server can't bind their
        # parameters, so psycopg does.
        statements = f"{POSTGRESQL_BEFORE_QUERY}{self._local_role}; {query}"
        while True:
            with (
                self.connect(is_raw=True) as connection,
                self.driver.ClientCursor(connection.dbapi_connection) as cursor,
            ):
                cursor.execute(statements, values)
                with suppress(_ServerChangedError):
                    started_at = self._read_server_state(cursor, connection.info)
                    if not self._confirmation.is_needed(started_at):
                        while cursor.nextset():
                            pass
                        return list(cursor.fetchall())
            self.require_primary()  # This reconnects, or has the standbys confirm.

    @contextmanager
    def transaction(self) -> Iterator[sa.Connection]:
        """Check out a connection, and run the block in a transaction."""
        with self._write_lock, self.connect() as connection:
            if self.kind == "sqlite":
                # SQLite can't upgrade a deferred transaction to a write transaction if another
                # connection has written since it began reading.
                connection.exec_driver_sql("BEGIN IMMEDIATE")
            elif self.kind == "mysql":
                connection.exec_driver_sql("BEGIN")
            yield connection
            try:
                connection.commit()
            except sa.exc.DBAPIError as error:
                connection.invalidate()  # The transaction may still be open.
                code = _code_of(error.orig)
                if code in NOT_COMMITTED or (isinstance(code, str) and commits.is_rollback(code)):
                    raise
                raise _UncertainCommitError(str(error.orig)) from error.orig
            if connection.info["wait_monitor"].was_cancelled:
                connection.invalidate()
                raise _UncertainCommitError(commits.WAIT_CANCELLED)

    def classify_error(self, error: Exception) -> type[MicroosError] | None:
        """See `DatabaseBackend`."""
        driver = self.driver
        if isinstance(error, _UncertainCommitError):
            return UncertainError
        if self._is_misconfigured(error):
            return UnauthorizedError
        code = _code_of(error)
        blames_statement = isinstance(
            error, driver.ProgrammingError | driver.DataError | driver.IntegrityError
        )
        if code in REJECTED or blames_statement:
            return RejectedError
        if isinstance(error, sa.exc.StatementError):  # A parameter couldn't be converted.
            return RejectedError
        # None of these came from a commit. The pool raises `InvalidRequestError` when it gives up
        # on a server that keeps closing new connections.
        if isinstance(error, (driver.Error, OSError, sa.exc.InvalidRequestError)):
            return UnavailableError
        return None

    def _is_misconfigured(self, error: Exception) -> bool:
        """Return whether the URL is at fault for an error."""
        if isinstance(error, UnsupportedSettingError) or _code_of(error) in MISCONFIGURED:
            return True
        if isinstance(error, FileNotFoundError):  # A file for TLS is missing.
            return True
        if not isinstance(error, self.driver.OperationalError):
            return False
        if "unable to open database file" in str(error):  # SQLite has no server that could return.
            return True
        return is_rejected_login(error)

    def close(self) -> None:
        """Close the idle connections now, and the others when they are returned.

        That includes connections that an abandoned thread, such as a ping, opens later.
        """
        self._is_closed = True
        self.sqlalchemy_engine.pool.dispose()


def _commit_confirmation(connection: Any) -> None:
    """End a psycopg connection's transaction with `CONFIRM`. Its cursors can't time out."""
    libpq = connection.pgconn
    statements = f"SET LOCAL lock_timeout = '{STANDBY_TIMEOUT / 2}s'; {commits.CONFIRM}; COMMIT"
    libpq.send_query(statements.encode())
    poll = select.poll()
    poll.register(libpq.socket, select.POLLIN)
    while True:
        while libpq.is_busy():
            if not poll.poll(STANDBY_TIMEOUT * 1000):
                raise TimeoutError(commits.UNCONFIRMED)
            libpq.consume_input()
        if (reply := libpq.get_result()) is None:
            return
        if problem := reply.error_message.decode(errors="replace"):
            raise ConnectionError(f"{commits.UNCONFIRMED} ({problem.splitlines()[0]})")


def _is_any_on(flags: Sequence[object]) -> bool:
    return any(str(flag).lower() not in ("0", "off") for flag in flags)


def _code_of(error: BaseException | None) -> str | int | None:
    """Return the server's code for a driver's exception, if it has one."""
    arguments = getattr(error, "args", ())
    if arguments and isinstance(arguments[0], int):
        return arguments[0]
    return getattr(error, "sqlstate", None) or getattr(error, "sqlite_errorname", None)


def _parse_url(original: str | sa.URL) -> sa.URL:
    """Validate a URL, and replace its driver with ours."""
    if isinstance(original, str):  # An outbox's URL doesn't pass through `open_backend`.
        check_location(original, "the database URL")
    scheme = original.drivername if isinstance(original, sa.URL) else original.partition("://")[0]
    kind = scheme.partition("+")[0]
    kind = ALIASES.get(kind, kind)
    if kind not in DRIVERS:
        raise ValueError(
            "unsupported database URL; expected sqlite://, postgresql://, mysql:// or mariadb://"
        )
    try:
        url = sa.make_url(original).set(drivername=f"{kind}+{DRIVERS[kind]}")
    except ValueError, sa.exc.ArgumentError:  # The message may contain part of the password.
        raise _invalid_url(kind, "bad format") from None
    if kind == "sqlite":
        return _check_sqlite_url(url)
    if not (url.database or "service" in url.query):  # libpq's service file may name it.
        raise _invalid_url(kind, "missing database name")
    if "@" in f"{url.host}{url.database}":  # The rest of a password that wasn't escaped.
        raise _invalid_url(kind, "bad format")
    return url


def _check_sqlite_url(url: sa.URL) -> sa.URL:
    """Validate a SQLite URL, and make its path independent of the working directory."""
    if url.host or url.username or url.database == "":
        raise _invalid_url("sqlite", "bad format")
    if url.database is None or url.database == ":memory:" or "uri" in url.query:
        return url
    return url.set(database=os.path.abspath(url.database))


def _invalid_url(kind: str, problem: str) -> ValueError:
    if kind == "sqlite":
        return ValueError(
            "invalid SQLite URL: expected sqlite:///FILE (three slashes), or sqlite:// for an "
            "in-memory database"
        )
    return ValueError(
        f"invalid database URL ({problem}): expected {kind}://USER:PASSWORD@HOST:PORT/DATABASE; "
        "percent-encode any special characters in the password"
    )


def _local_role(url: sa.URL) -> str:
    """Return what to append to a transaction's first statement for Django's `assume_role`."""
    role = url.query.get("assume_role")
    if not role:
        return ""
    escaped = str(role).replace('"', '""').replace("%", "%%")
    return f'; SET LOCAL ROLE "{escaped}"'


def _connect_arguments(url: sa.URL) -> tuple[sa.URL, dict[str, Any]]:
    """Return the URL and the `connect_args` of an `Engine`. The URL's options take precedence."""
    kind = url.get_backend_name()
    if kind == "sqlite":
        return _sqlite_arguments(url)
    if kind == "postgresql":
        return _postgresql_arguments(url)
    return _mysql_arguments(url)


def _sqlite_arguments(url: sa.URL) -> tuple[sa.URL, dict[str, Any]]:
    query: dict[str, Any] = {"timeout": str(BUSY_TIMEOUT), **url.query}
    # The pool lends each connection to one thread after another.
    return url.set(query=query), {"check_same_thread": False}


def _postgresql_arguments(url: sa.URL) -> tuple[sa.URL, dict[str, Any]]:
    query: dict[str, Any] = {
        "connect_timeout": str(CONNECT_TIMEOUT),
        "tcp_user_timeout": str(SILENCE_TIMEOUT * 1000),
        # Only TCP keepalives can detect a dead server during a query, and by default Linux waits
        # two hours before sending one.
        "keepalives_idle": "10",
        "keepalives_interval": "10",
        **url.query,
        "client_encoding": "UTF8",
    }
    query.pop("assume_role", None)  # See `_local_role`.
    # The URL may have been written for asyncpg, which has two options that psycopg doesn't know.
    query.pop("prepared_statement_cache_size", None)
    if "ssl" in query:
        query["sslmode"] = query.pop("ssl")
    # By default, psycopg prepares frequent statements, which would stay in the session.
    return url.set(query=query), {"prepare_threshold": None}


def _mysql_arguments(url: sa.URL) -> tuple[sa.URL, dict[str, Any]]:
    options: dict[str, Any] = {
        "connect_timeout": CONNECT_TIMEOUT,
        "read_timeout": SILENCE_TIMEOUT,
        "write_timeout": SILENCE_TIMEOUT,
        # By default, PyMySQL accepts any certificate.
        "ssl_verify_cert": "ssl_ca" in url.query,
        "ssl_verify_identity": "ssl_ca" in url.query,
    }
    # Take the options out of the URL, because SQLAlchemy can convert only some of PyMySQL's.
    for name, value in url.query.items():
        options[name] = _mysql_option(str(value))
    return url.set(query={}), options


def _mysql_option(text: str) -> str | int:
    if text.isdecimal():
        return int(text)
    return {"true": True, "false": False}.get(text.lower(), text)
