"""Runs the transactions of buckets on PostgreSQL, each as a pipeline that takes one round trip.

Nothing outlives a transaction: no setting, lock or prepared statement. A pooler such as PgBouncer
may therefore run each one in another session.

This module uses psycopg's binding of libpq instead of its cursors, which can't stop waiting for a
frozen server, and don't tell which statement of a pipeline has failed.

We never cancel a statement. That would commit a write without its standby, as
`_base/failures/postgresql_commits.py` explains, and a cancel request that times out crashes
PgBouncer 1.18. The server's own timeouts end the statements that we have abandoned.

Source: the PostgreSQL manual, "Pipeline Mode".
"""

import select
import time
from collections.abc import Iterator, Sequence
from math import ceil
from threading import Lock
from typing import Any, NamedTuple

import psycopg
from psycopg.pq import ConnStatus, DiagnosticField, ExecStatus
from psycopg.pq.abc import PGresult

from microos._base.failures import postgresql_commits as commits
from microos.kv._engines.primaries import (
    NO_TIMELINE,
    TIMELINE,
    TIMELINE_NUMBER,
    FormerPrimaryError,
    PrimaryCheck,
    Timeline,
)

CONNECTION_MAX_AGE = 60.0
"""Seconds after which a connection is closed. This shrinks the pool after a burst, and leaves a
server that the host name no longer leads to.
"""

CONFIGURE = f"""
SELECT {commits.SERVER_STATE}, {commits.SHOW_WARNINGS},
    set_config('lock_timeout', $1::text, true), set_config('statement_timeout', $2::text, true),
    CASE WHEN $3 THEN {commits.WAIT_FOR_STANDBYS} END,
    set_config('enable_sort', 'off', true), set_config('enable_seqscan', 'off', true)
"""
"""Follows `BEGIN`. $1 and $2 are in milliseconds, and $3 is whether a write is durable.

All our statements have an index. But until a new bucket has been analyzed, the planner takes it
for small, and would read and sort all of its keys for each page of a scan.
"""

WAIT_EVEN_IF_UNCHANGED = f"SELECT {commits.WRITE_TO_LOG} WHERE txid_current_if_assigned() IS NULL"
"""Ends a durable write. A delete may find nothing to do because of an earlier attempt that the
standbys lack, and must not succeed before they have that one.
"""

CONFIGURE_ON_TIMELINE = f"{CONFIGURE}, 1 / ({TIMELINE_NUMBER} = $4)::int"
"""Also fails if a pooler has put another server behind the connection, which we haven't checked."""

# The OIDs of the parameters' types, from `pg_type`.
BOOL, BYTEA, BIGINT, TEXT = 16, 17, 20, 25

_READ_ONLY = "25006"
DIVISION_BY_ZERO = "22012"
"""How a condition aborts its transaction, since plain SQL has no statement for raising errors."""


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
        self.wait_monitor = commits.CommitWaitMonitor()
        self._connection.add_notice_handler(self.wait_monitor.handle_notice)

        # A pooler accepts connections even while its server is down. If writes were the first to
        # find out, all of them would be uncertain for as long as the outage lasts.
        try:
            self.timeline = self._read_timeline()
        except BaseException:
            self.close()
            raise

    def _read_timeline(self) -> Timeline | None:
        reply, *_ = self.exchange([PipelineStatement(f"SELECT {TIMELINE}")])
        if reply.status != ExecStatus.FATAL_ERROR:
            return Timeline.parse(bytes(reply.get_value(0, 0) or b"").decode())
        if (reply.error_field(DiagnosticField.SQLSTATE) or b"").decode() in NO_TIMELINE:
            return None
        raise ConnectionError(reply.error_message.decode(errors="replace"))

    @property
    def age(self) -> float:
        return time.monotonic() - self._opened_at

    def has_input(self) -> bool:
        """Return whether the server has sent something, or closed the connection."""
        return self._is_ready(select.POLLIN, 0.0)

    def exchange(self, statements: list[PipelineStatement]) -> list[PGresult]:
        """Send a pipeline, and return a reply for each statement, at least up to an error."""
        replies: list[PGresult] = []
        try:
            self._send(statements)
            for reply in self._replies():
                replies.append(reply)  # noqa: PERF402 - an exception must not discard the replies
        except psycopg.Error, OSError:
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
        except psycopg.Error, OSError:
            return False

    def close(self) -> None:
        self._connection.close()


class PostgreSQLPool:
    """Opens connections on demand. Its size is bounded by the number of threads that use it."""

    def __init__(
        self, options: dict[str, str], timeout: float, primary: PrimaryCheck | None
    ) -> None:
        self._primary = primary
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
        self._started_at = ""
        """The server's start time if it has synchronous standbys, as of the last transaction."""
        self._confirmation = commits.StandbyConfirmation()
        self._stalled: list[_PostgreSQLConnection] = []
        """The connections of writes that have timed out, perhaps while waiting for a standby.

        As long as such a connection stays silent, its write is invisible, and reads can go on.
        """

    def query(self, statement: PipelineStatement) -> tuple[str, PGresult]:
        """Run a statement that only reads, and return the server's start time and the reply."""
        started_at, (reply,) = self._run([statement], self._timeout / 2, is_write=False)
        return started_at, reply

    def require_replicated(self, started_at: str) -> None:
        """Raise unless the synchronous standbys have all that the last `query` has shown."""
        self._check_stalled()
        if self._confirmation.is_needed(started_at) and self._confirm() != started_at:
            raise PipelineError("the server has changed during the read")

    def transaction(
        self, statements: list[PipelineStatement], lock_timeout: float, *, is_durable: bool = False
    ) -> list[PGresult]:
        """Run and commit statements on the primary, in one round trip, and return their replies."""
        self._check_stalled()
        started_at = self._started_at
        # If a standby is missing, every further write would leave another session waiting for it.
        if self._stalled or self._confirmation.is_needed(started_at):
            started_at = self._confirm()
        closing = [PipelineStatement(WAIT_EVEN_IF_UNCHANGED)] if is_durable and started_at else []
        _, replies = self._run(statements, lock_timeout, closing, is_durable=is_durable)
        return replies

    def _confirm(self) -> str:
        """Wait until the standbys have all commits so far, and return the server's start time."""
        stalled, last_doubt = [*self._stalled], self._confirmation.last_doubt
        statements = [PipelineStatement(commits.CONFIRM)]
        try:
            started_at, _ = self._run(statements, self._timeout / 4, is_durable=True)
        except PipelineError as error:
            # Whatever became of this transaction, the caller's has changed nothing.
            if error.code == commits.LOCK_NOT_AVAILABLE or error.is_uncertain:
                raise PipelineError(f"{commits.UNCONFIRMED} ({error})") from None
            raise PipelineError(error, error.code) from None
        self._confirmation.record(started_at, last_doubt)
        with self._lock:
            self._close_stalled(stalled)
        return started_at

    def _check_stalled(self) -> None:
        """Notice the stalled writes that have ended, possibly without their standby."""
        with self._lock:
            if ended := [each for each in self._stalled if each.has_input()]:
                self._confirmation.doubt()
                self._close_stalled(ended)

    def _close_stalled(self, connections: list[_PostgreSQLConnection]) -> None:
        for connection in [each for each in self._stalled if each in connections]:
            self._stalled.remove(connection)
            connection.close()

    def _run(
        self,
        statements: list[PipelineStatement],
        lock_timeout: float,
        closing: Sequence[PipelineStatement] = (),
        *,
        is_write: bool = True,
        is_durable: bool = False,
    ) -> tuple[str, list[PGresult]]:
        """Run a transaction, and return the server's start time and the replies to `statements`."""
        timeouts = [pack_bigint(ceil(each * 1000)) for each in (lock_timeout, self._timeout)]
        text, types, values = CONFIGURE, [BIGINT, BIGINT, BOOL], [*timeouts, bytes([is_durable])]
        connection = self._acquire()
        if timeline := connection.timeline:
            text = CONFIGURE_ON_TIMELINE
            types.append(TEXT)
            values.append(b"%08X" % timeline.number)
        opening = [
            PipelineStatement(f"BEGIN {commits.ISOLATION}"),
            PipelineStatement(text, types, values),
        ]
        pipeline = [*opening, *statements, *closing, PipelineStatement("COMMIT")]
        start, end, commit = len(opening), len(opening) + len(statements), len(pipeline) - 1

        try:
            replies = connection.exchange(pipeline)
        except (psycopg.Error, OSError) as error:
            if isinstance(error, TimeoutError) and is_write and self._started_at:
                self._set_aside(connection)
            else:
                self._abandon(connection)
            raise PipelineError(error, is_uncertain=True) from None
        if connection.wait_monitor.was_cancelled:
            self._abandon(connection)
            raise PipelineError(commits.WAIT_CANCELLED, is_uncertain=True)

        failures = [i for i, each in enumerate(replies) if each.status == ExecStatus.FATAL_ERROR]
        if not failures or failures[0] > commit:
            # A demoted primary would go on serving reads, with stale values.
            if replies[1].get_value(0, 0) == b"on":
                self._abandon(connection)
                raise PipelineError(commits.READ_ONLY, _READ_ONLY)
            started_at = self._started_at = (replies[1].get_value(0, 1) or b"").decode()
            # A session that is told to end during a commit confirms it first, and then says so.
            if failures:
                self._abandon(connection)
            else:
                self._release(connection)
            return started_at, replies[start:end]

        position = failures[0]
        failure = replies[position]
        code = (failure.error_field(DiagnosticField.SQLSTATE) or b"").decode()
        message = failure.error_field(DiagnosticField.MESSAGE_PRIMARY) or failure.error_message
        if timeline and position == start - 1 and code in (DIVISION_BY_ZERO, *NO_TIMELINE):
            self._abandon(connection)
            raise PipelineError("the server is no longer the primary that we connected to")
        text = message.decode(errors="replace")
        if commits.STATEMENT_POOLING in text:  # PgBouncer has discarded the server's own error.
            self._abandon(connection)
            raise PipelineError("the transaction failed, and `pool_mode = statement` hid why", code)
        # The server skips everything after an error, including COMMIT. But neither libpq nor a
        # pooler knows what the server did. Their errors name no source file, or are of class 08.
        is_from_server = failure.error_field(DiagnosticField.SOURCE_FILE) and code[:2] != "08"
        is_uncertain = not is_from_server or (position == commit and not commits.is_rollback(code))
        if is_uncertain or code == _READ_ONLY or not connection.roll_back():
            self._abandon(connection)
        else:
            self._release(connection)
        index = position - start if start <= position < end and not is_uncertain else None
        raise PipelineError(text, code, index, is_uncertain=is_uncertain)

    def _acquire(self) -> _PostgreSQLConnection:
        while True:
            with self._lock:
                if not self._idle:
                    break
                connection = self._idle.pop()
            # A server only writes to an idle connection in order to close it. If we went on to use
            # that one, a write would be uncertain.
            if connection.has_input():
                self._confirmation.doubt()
            elif connection.age < CONNECTION_MAX_AGE and self._is_current(connection):
                return connection
            connection.close()
        try:
            if self._primary is None:
                return _PostgreSQLConnection(self._options, self._timeout)
            return self._primary.connect(self._options, self._connect)
        except (psycopg.Error, OSError) as error:
            raise PipelineError(error) from None

    def _connect(self, options: dict[str, Any]) -> tuple[_PostgreSQLConnection, Timeline | None]:
        connection = _PostgreSQLConnection(options, self._timeout)
        return connection, connection.timeline

    def _is_current(self, connection: _PostgreSQLConnection) -> bool:
        try:
            if self._primary is not None:
                self._primary.require_current(connection.timeline)
        except FormerPrimaryError:
            return False
        return True

    def survey(self) -> None:
        """Look for a newer primary among the URL's hosts."""
        if self._primary is not None:
            self._primary.survey(self._options, self._connect)

    def _release(self, connection: _PostgreSQLConnection) -> None:
        with self._lock:
            self._idle.append(connection)
        if self._is_closed:
            self.close()

    def _set_aside(self, connection: _PostgreSQLConnection) -> None:
        with self._lock:
            self._stalled.append(connection)
        self.close_idle()  # The server may be gone instead.
        if self._is_closed:
            self.close()

    def _abandon(self, connection: _PostgreSQLConnection) -> None:
        """Close a connection whose server has failed, and the others that lead there."""
        self._confirmation.doubt()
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
        with self._lock:
            self._close_stalled(self._stalled)


def pack_bigint(number: int) -> bytes:
    return number.to_bytes(8, signed=True)
