"""Keeps the connections of a served SQL database or an outbox on the right server.

A pool replaces a closed connection without any request failing, and by then the host name may lead
to another database, or to a former primary of PostgreSQL (`kv/_engines/primaries.py`). Waiting for
the next health check would let requests read and write there for seconds. So each connection is
checked before its first use, and replaced if a transaction finds another server behind it.
"""

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from microos.db._backends.sql_connections import POSTMASTER, SQLConnections, sa
from microos.db._backends.workers import run_unattended
from microos.kv._engines.primaries import (
    NO_TIMELINE,
    TIMELINE,
    FormerPrimaryError,
    PrimaryCheck,
    Timeline,
)

ID_TABLE = "_database"
"""The table that stores the ID of the database, and its catalog (`db/_serving/catalog.py`)."""


class VerifiedConnections(SQLConnections):
    """A connection pool that only lends connections to the expected database."""

    def __init__(self, url: str | sa.URL, size: int, *, enables_wal: bool = True) -> None:
        super().__init__(url, size, enables_wal=enables_wal)
        self._expected_id = ""
        self._thread = threading.local()
        """Has the attribute `accepts_any_id` during `any_database`."""
        self._primary_check: PrimaryCheck | None = None
        self._libpq_options: dict[str, Any] = {}
        sa.event.listen(self.sqlalchemy_engine, "checkout", self._require_current_primary)
        sa.event.listen(self.sqlalchemy_engine, "checkout", self._require_expected_id)

    # The database's ID.

    def expect(self, id: str) -> None:
        """Refuse connections to a database with another ID from now on."""
        self._expected_id = id

    @contextmanager
    def any_database(self) -> Iterator[None]:
        """Let this thread use whichever database the URL leads to, in order to learn its ID."""
        self._thread.accepts_any_id = True
        try:
            yield
        finally:
            del self._thread.accepts_any_id

    def _require_expected_id(self, connection: Any, record: Any, _: object) -> None:
        expected = self._expected_id
        if record.info.get("id", "") == expected or hasattr(self._thread, "accepts_any_id"):
            return
        query = f"SELECT _data FROM {ID_TABLE} WHERE _id = 'id'"
        if self._first_value(connection, query) != expected:
            raise ConnectionError("the URL now points to a different database than before")
        record.info["id"] = expected

    def _first_value(self, connection: Any, query: str) -> Any:
        """Run a query on a driver's connection that the pool hasn't lent yet."""
        with closing(connection.cursor()) as cursor:
            if self.kind == "postgresql":
                cursor.execute(f"SELECT 1{self._local_role}; {query}".replace("%%", "%"))
                while cursor.nextset():
                    pass
            else:
                cursor.execute(query)
            return next((value for (value,) in cursor.fetchall()), None)

    # Former primaries.

    def avoid_former_primaries(self, check: PrimaryCheck) -> None:
        """Check PostgreSQL's timeline on all connections. Call this before the first one opens."""
        if self.kind == "postgresql":
            self._primary_check = check

    def _open(self, dialect: Any, record: Any, arguments: Any, options: dict[str, Any]) -> Any:
        if self._primary_check is None:
            return super()._open(dialect, record, arguments, options)
        self._libpq_options = options
        return self._primary_check.connect(options, partial(self._open_with_timeline, record.info))

    def _open_with_timeline(
        self, info: dict[str, Any], options: dict[str, Any]
    ) -> tuple[Any, Timeline | None]:
        connection = super()._open(self.sqlalchemy_engine.dialect, None, (), options)
        try:
            connection.autocommit = True
            # This comes first, so that a change of servers during the checks is noticed too.
            info["postmaster"] = self._first_value(connection, f"SELECT {POSTMASTER}")
            info["timeline"] = self._timeline(connection)
        except BaseException:
            connection.close()
            raise
        return connection, info["timeline"]

    def _timeline(self, connection: Any) -> Timeline | None:
        try:
            return Timeline.parse(self._first_value(connection, f"SELECT {TIMELINE}"))
        except self.driver.Error as error:
            if error.sqlstate not in NO_TIMELINE:
                raise
            return None

    def _require_current_primary(self, connection: Any, record: Any, _: object) -> None:
        """Make the pool replace a connection if any node has found a newer primary since."""
        if self._primary_check is not None:
            try:
                self._primary_check.require_current(record.info["timeline"])
            except FormerPrimaryError:
                raise sa.exc.DisconnectionError from None

    def require_primary(self) -> None:
        """Also look for a newer primary, and leave a former one."""
        super().require_primary()
        check = self._primary_check
        if check is None:
            return
        # A host that is down takes longer to time out than a health check may.
        connector = partial(self._open_with_timeline, {})
        run_unattended(partial(check.survey, self._libpq_options, connector))

        # The URL may allow connections to a standby, which has no timeline until it is promoted.
        with self.connect(is_raw=True) as connection:
            timeline = self._timeline(connection.dbapi_connection)
            has_changed = timeline != connection.info["timeline"]
        if has_changed:
            self.sqlalchemy_engine.dispose()
        check.require_current(timeline)
