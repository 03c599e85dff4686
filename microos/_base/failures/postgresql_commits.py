"""What a commit on PostgreSQL proves, for buckets, tables and outboxes alike.

With `synchronous_standby_names`, a commit first reaches the primary's disk, and then waits for the
standbys. Meanwhile the transaction keeps its locks and stays invisible. It can no longer be rolled
back, so whatever ends that wait early makes it visible, although a failover would lose it:

- A cancel request makes COMMIT succeed, with only a warning. We never send one, and we report a
  commit with that warning as uncertain.
- The end of the session, or a restart of the server, leaves no trace at all.

After any sign of these, and when we first meet a server, we therefore have the standbys confirm
everything so far, by committing `CONFIRM`. Until they have, the server counts as down.

A session that waits for a standby doesn't notice that its client has left, so clients that time
out and try again would use up `max_connections`. `CONFIRM` prevents that too. It holds a lock while
it waits, so only one session per database gets that far, and the others time out on the server.

Source: `SyncRepWaitForLSN` in PostgreSQL's `syncrep.c`, and `RecordTransactionCommit` in `xact.c`.
"""

from typing import Any

ISOLATION = "ISOLATION LEVEL READ COMMITTED"
"""At a stricter level, which may be the database's default, concurrent writes would fail."""

SERVER_STATE = """
current_setting('transaction_read_only'),
CASE WHEN current_setting('synchronous_standby_names') = '' THEN ''
ELSE extract(epoch FROM pg_postmaster_start_time())::text END
"""
"""Two columns: "on" if the server is read-only, and its start time if it has synchronous standbys.

Every transaction selects them, because a pooler may switch servers behind an open connection.
"""

READ_ONLY = "the server is read-only, as a standby or because of default_transaction_read_only"

WAIT_FOR_STANDBYS = """
set_config('synchronous_commit', CASE current_setting('synchronous_commit')
    WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, true)
"""
"""Makes the transaction's commit wait for the disks of the primary and its synchronous standbys."""

SHOW_WARNINGS = "set_config('client_min_messages', 'warning', true)"
"""Keeps the server's configuration from hiding what `CommitWaitMonitor` looks for."""

WRITE_TO_LOG = "pg_logical_emit_message(true, 'microos', '')"
"""A commit only waits if its transaction has written to the log. This does, without a table."""

# The lock's number is "microos" in ASCII, plus one.
CONFIRM = f"SELECT pg_advisory_xact_lock(30796648304045940), {WRITE_TO_LOG}"

UNCONFIRMED = "the server is waiting for a standby that synchronous_standby_names requires"
WAIT_CANCELLED = "the commit's wait for a synchronous standby was cancelled"

STATEMENT_POOLING = "transaction blocks not allowed"
"""PgBouncer's error if a reply leaves a transaction open in statement mode. It then ends the
session, which rolls the transaction back.
"""

LOCK_NOT_AVAILABLE = "55P03"


def is_rollback(sqlstate: str) -> bool:
    """Return whether an error in response to COMMIT proves that the transaction was rolled back."""
    # These classes are transaction_rollback and, for a deferred constraint, its violation. The
    # exception is statement_completion_unknown.
    return sqlstate.startswith(("40", "23")) and sqlstate != "40003"


class CommitWaitMonitor:
    """Watches a connection for the warning that a commit has stopped waiting for its standbys."""

    def __init__(self) -> None:
        self.was_cancelled = False

    def handle_notice(self, notice: Any) -> None:
        """The callback for psycopg's `add_notice_handler`."""
        # The warning has no SQLSTATE of its own, and its text is translated.
        if notice.source_function == "SyncRepWaitForLSN":
            self.was_cancelled = True


class StandbyConfirmation:
    """Remembers whether a server may show writes that its synchronous standbys lack.

    A server is identified by its start time from `SERVER_STATE`. Several threads may share this
    object, because a race between them at worst causes another confirmation.
    """

    def __init__(self) -> None:
        self.last_doubt = object()
        self._confirmed: tuple[str, object] | None = None

    def doubt(self) -> None:
        """Note that a commit may have stopped waiting, as when a connection was lost."""
        self.last_doubt = object()

    def is_needed(self, started_at: str) -> bool:
        return bool(started_at) and self._confirmed != (started_at, self.last_doubt)

    def record(self, started_at: str, last_doubt: object) -> None:
        """Note a commit of `CONFIRM`, which only settles the `last_doubt` from before it began."""
        self._confirmed = started_at, last_doubt
