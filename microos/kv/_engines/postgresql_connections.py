"""Runs the transactions of buckets on PostgreSQL, each as a pipeline that takes one round trip.

Nothing outlives a transaction: no setting, lock or prepared statement. A pooler such as PgBouncer
may therefore run each one in another session.

This module uses psycopg's binding of libpq instead of its cursors, which can't stop waiting for a
frozen server, and don't tell which statement of a pipeline has failed.

Source: the PostgreSQL manual, "Pipeline Mode".
"""

from __future__ import annotations

import select
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from threading import Lock
from typing import Any, NamedTuple

import psycopg
from psycopg.pq import ConnStatus, DiagnosticField, ExecStatus
from psycopg.pq.abc import PGresult

CONNECTION_MAX_AGE = 60.0
"""Seconds after which a connection is closed. This shrinks the pool after a burst, and leaves a
server that the host name no longer leads to.
"""

# At a stricter level, which may be the database's default, concurrent writes of a key would fail.
BEGIN = "BEGIN ISOLATION LEVEL READ COMMITTED"

CONFIGURE = """
SELECT current_setting('transaction_read_only'), set_config('lock_timeout', $1::text, true),
    CASE WHEN $2 AND current_setting('synchronous_commit') = 'off'
    THEN set_config('synchronous_commit', 'on', true) END,
    set_config('enable_sort', 'off', true), set_config('enable_seqscan', 'off', true)
"""
"""Follows `BEGIN`. $1 is the lock timeout in milliseconds, and $2 whether a write is durable.

All our statements have an index. But until a new bucket has been analyzed, the planner takes it
for small, and would read and sort all of its keys for each page of a scan.
"""

# The OIDs of the parameters' types, from `pg_type`.
BOOL, BYTEA, BIGINT, TEXT = 16, 17, 20, 25

_READ_ONLY = "25006"


class PipelineStatement(NamedTuple):
    text: str
    types: Sequence[int] = ()
    parameters: Sequence[bytes | None] = ()
    """In PostgreSQL's binary format."""


class PipelineError(Exception):
    """A transaction wasn't confirmed.

    Attributes:
        code: The server's SQLSTATE, if there is one.
        index: The position of the statement that failed, if it was one of the caller's.
    """

    def __init__(
        self, cause: object, code: str = "", index: int | None = None, *, is_uncertain: bool = False
    ) -> None:
        super().__init__(" ".join(str(cause).split()))  # libpq's messages have several lines.
        self.code = code
        self.index = index
        self.is_uncertain = is_uncertain


class _PostgreSQLConnection:
    """A connection in pipeline mode, which gives up after `timeout` seconds of silence."""

    def __init__(self, options: dict[str, Any], timeout: float) -> None:
        self._connection = psycopg.Connection.connect(**options)
        self._libpq = self._connection.pgconn
        self._libpq.enter_pipeline_mode()
        self._timeout = timeout
        self._opened_at = time.monotonic()

        # A pooler accepts connections even while its server is down. If writes were the first to
        # find out, all of them would be uncertain for as long as the outage lasts.
        try:
            reply, *_ = self.exchange([PipelineStatement("SELECT")])
            if reply.status == ExecStatus.FATAL_ERROR:
                raise ConnectionError(reply.error_message.decode(errors="replace"))
        except BaseException:
            self.close()
            raise

    @property
    def age(self) -> float:
        return time.monotonic() - self._opened_at

    def was_closed_by_server(self) -> bool:
        """Return whether an idle connection is dead, so that a write on it would be uncertain."""
        # A server only writes to an idle connection in order to close it.
        return self._is_ready(select.POLLIN, 0.0)

    def exchange(self, statements: list[PipelineStatement]) -> list[PGresult]:
        """Send a pipeline, and return a reply for each statement, at least up to an error."""
        replies: list[PGresult] = []
        try:
            self._send(statements)
            for reply in self._replies():
                replies.append(reply)  # noqa: PERF402 - an exception must not discard the replies
        except (psycopg.Error, OSError):
            # A server that ends the session first says at which statement it has stopped.
            if all(reply.status != ExecStatus.FATAL_ERROR for reply in replies):
                raise
        return replies

    def _send(self, statements: list[PipelineStatement]) -> None:
        libpq = self._libpq
        for text, types, parameters in statements:
            binary = [1] * len(types)
            libpq.send_query_params(text.encode(), parameters, types, binary, result_format=1)
        libpq.pipeline_sync()
        # Read while we write, because a server whose replies aren't read stops reading too.
        while libpq.flush():
            self._receive(select.POLLIN | select.POLLOUT)

    def _replies(self) -> Iterator[PGresult]:
        libpq = self._libpq
        while True:
            while libpq.is_busy():
                self._receive(select.POLLIN)
            reply = libpq.get_result()
            if reply is None:  # This follows each statement's reply.
                if libpq.status == ConnStatus.BAD:
                    raise ConnectionError("the server closed the connection")
            elif reply.status == ExecStatus.PIPELINE_SYNC:
                return
            else:
                yield reply

    def _receive(self, events: int) -> None:
        if not self._is_ready(events, self._timeout):
            # The server doesn't notice a closed connection while a commit waits for a synchronous
            # standby, so sessions would pile up. Before libpq 17, cancelling could hang as well.
            if psycopg.capabilities.has_cancel_safe():
                with suppress(psycopg.Error):
                    self._connection.cancel_safe(timeout=self._timeout / 4)
            raise TimeoutError(f"no response within {self._timeout:g} s")
        self._libpq.consume_input()

    def _is_ready(self, events: int, timeout: float) -> bool:
        poll = select.poll()
        poll.register(self._libpq.socket, events)
        return bool(poll.poll(timeout * 1000))

    def roll_back(self) -> bool:
        """End a failed transaction, and return whether the connection can be used again."""
        try:
            return self.exchange([PipelineStatement("ROLLBACK")])[0].status == ExecStatus.COMMAND_OK
        except (psycopg.Error, OSError):
            return False

    def close(self) -> None:
        self._connection.close()


class PostgreSQLPool:
    """Opens connections on demand. Its size is bounded by the number of threads that use it."""

    def __init__(self, options: dict[str, str], timeout: float) -> None:
        self._options = {
            "application_name": "microos",
            # If the URL has several hosts, this makes libpq search them for the primary.
            "target_session_attrs": "read-write",
            "connect_timeout": str(max(2, int(timeout / 2))),  # For each host.
            **options,
        }
        self._timeout = timeout
        self._lock = Lock()
        self._idle: list[_PostgreSQLConnection] = []
        self._is_closed = False

    def transaction(
        self, statements: list[PipelineStatement], lock_timeout: float, *, is_durable: bool = False
    ) -> list[PGresult]:
        """Run and commit statements on the primary, in one round trip, and return their replies."""
        parameters = pack_bigint(max(1, round(lock_timeout * 1000))), bytes([is_durable])
        opening = [
            PipelineStatement(BEGIN),
            PipelineStatement(CONFIGURE, (BIGINT, BOOL), parameters),
        ]
        pipeline = [*opening, *statements, PipelineStatement("COMMIT")]

        connection = self._acquire()
        try:
            replies = connection.exchange(pipeline)
        except (psycopg.Error, OSError) as error:
            self._abandon(connection)
            raise PipelineError(error, is_uncertain=True) from None

        statuses = [reply.status for reply in replies]
        if ExecStatus.FATAL_ERROR not in statuses:
            # A demoted primary would go on serving reads, with stale values.
            if replies[1].get_value(0, 0) == b"on":
                self._abandon(connection)
                raise PipelineError("the server is read-only", _READ_ONLY)
            self._release(connection)
            return replies[len(opening) : -1]

        position = statuses.index(ExecStatus.FATAL_ERROR)
        failure = replies[position]
        code = (failure.error_field(DiagnosticField.SQLSTATE) or b"").decode()
        message = failure.error_field(DiagnosticField.MESSAGE_PRIMARY) or failure.error_message
        # The server skips everything after an error, including COMMIT. But an error without a code
        # is libpq's, and one of class 08 may be a pooler's, and neither knows what the server did.
        is_uncertain = position >= len(pipeline) - 1 or code[:2] in ("", "08")
        if is_uncertain or code == _READ_ONLY or not connection.roll_back():
            self._abandon(connection)
        else:
            self._release(connection)
        index = None if is_uncertain or position < len(opening) else position - len(opening)
        text = message.decode(errors="replace")
        raise PipelineError(text, code, index, is_uncertain=is_uncertain)

    def _acquire(self) -> _PostgreSQLConnection:
        while True:
            with self._lock:
                if not self._idle:
                    break
                connection = self._idle.pop()
            if connection.age < CONNECTION_MAX_AGE and not connection.was_closed_by_server():
                return connection
            connection.close()
        try:
            return _PostgreSQLConnection(self._options, self._timeout)
        except (psycopg.Error, OSError) as error:
            raise PipelineError(error) from None

    def _release(self, connection: _PostgreSQLConnection) -> None:
        with self._lock:
            self._idle.append(connection)
        if self._is_closed:
            self.close_idle()

    def _abandon(self, connection: _PostgreSQLConnection) -> None:
        """Close a connection whose server has failed, and the others that lead there."""
        connection.close()
        self.close_idle()

    def close_idle(self, older_than: float = 0.0) -> None:
        with self._lock:
            for connection in [each for each in self._idle if each.age >= older_than]:
                self._idle.remove(connection)
                connection.close()

    def close(self) -> None:
        """Close the idle connections now, and the others when they are released."""
        self._is_closed = True
        self.close_idle()


def pack_bigint(number: int) -> bytes:
    return number.to_bytes(8, signed=True)
