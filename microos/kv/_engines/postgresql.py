"""The bucket backend for PostgreSQL, which requires the `postgresql` extra.

Every key is a row of one table, and expires by the server's clock. Statements ignore expired rows,
and the periodic ping deletes them.

The writes of a batch are one transaction, so they share a round trip and a sync of the log. They
run in the order of their names, which rules out deadlocks between batches. If one of them fails by
its own fault, the server rolls back all of them, and we send the others again.

Source: the PostgreSQL manual, "Read Committed Isolation Level".
"""

import logging
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from typing import Any
from urllib.parse import unquote

import msgspec
import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq.abc import PGresult

from microos._base.failures.engine_errors import connection_error, is_rejected_login
from microos.errors import MicroosError, RejectedError, SettingsError, UnavailableError
from microos.kv._engines.backend import (
    COUNTER_MAX,
    BackendOperation,
    BackendResult,
    BackendWrite,
    BucketMarker,
    OrderedBackend,
    VolatileName,
    missing_marker_error,
)
from microos.kv._engines.postgresql_connections import (
    BIGINT,
    BOOL,
    BYTEA,
    CONNECTION_MAX_AGE,
    DIVISION_BY_ZERO,
    TEXT,
    PipelineError,
    PipelineStatement,
    PostgreSQLPool,
    pack_bigint,
)
from microos.kv._engines.primaries import PrimaryCheck
from microos.ring.conditional_write import conflict
from microos.ring.entry import EXPIRY_MAX, NO_VERSION, pack_entry, version_to_int

_logger = logging.getLogger("microos.kv")

LOCK_TIMEOUT = 1.0
"""The most seconds that a write waits for a locked row, while the rest of its batch waits too."""

PURGE_ROWS = 500
PURGE_DURATION = 1.0
"""A ping deletes expired rows in transactions of `PURGE_ROWS`, for up to this many seconds."""

CREATE_TABLE = (
    "CREATE TABLE microos_keys (name bytea PRIMARY KEY, version bytea NOT NULL, value bytea, "
    "counter bigint, expires timestamptz)",
    "CREATE INDEX ON microos_keys (expires) WHERE expires IS NOT NULL",
)
"""The server can't decode MessagePack, so `counter` repeats a value that it may have to add to.
An increment then sets `value` to NULL.
"""

GRANT = "GRANT SELECT, INSERT, UPDATE, DELETE ON microos_keys TO"

INSPECT = """
SELECT quote_ident(current_user), current_setting('fsync'), relpersistence::text, (
    SELECT bool_and(has_table_privilege(pg_class.oid, privilege))
    FROM unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) privilege
)::text
FROM (VALUES (to_regclass('microos_keys'))) wanted (id) LEFT JOIN pg_class ON pg_class.oid = id
"""

_LIVE = "(k.expires IS NULL OR k.expires > now())"

READ = f"""
SELECT name, version, value, counter, ceil(extract(epoch FROM expires - now()) * 1000)::bigint
FROM microos_keys k WHERE name = ANY($1::bytea[]) AND {_LIVE}
"""

SCAN = f"""
SELECT name FROM microos_keys k WHERE name >= $1 AND name < $2 AND {_LIVE} ORDER BY name LIMIT $3
"""

# A bucket's names start with `BUCKET:`, so the next bucket is the first name from `BUCKET;` on. $3
# is the length of our prefix, which has colons of its own.
_FIRST_BUCKET = f"""
SELECT substring(name FOR $3::int + position(':' IN substring(name FROM $3::int + 1) || ':') - 1)
FROM microos_keys k WHERE name >= %s AND name < $2 AND {_LIVE} ORDER BY name LIMIT 1
"""
LIST_BUCKETS = f"""
WITH RECURSIVE buckets (head) AS (
    ({_FIRST_BUCKET % "$1"})
    UNION ALL SELECT ({_FIRST_BUCKET % "head || ';'::bytea"}) FROM buckets WHERE head IS NOT NULL
)
SELECT head FROM buckets WHERE head IS NOT NULL LIMIT $4
"""

# The advisory lock, whose number is "microos" in ASCII, lets one process purge at a time.
PURGE = """
DELETE FROM microos_keys WHERE name = ANY(ARRAY(
    SELECT name FROM microos_keys
    WHERE expires <= now() AND (SELECT pg_try_advisory_xact_lock(30796648304045939))
    ORDER BY expires LIMIT $1 FOR UPDATE SKIP LOCKED
))
"""

# All writes take the same parameters: $1 name, $2 version, $3 value, $4 counter or amount, $5 TTL
# in milliseconds, $6 whether to keep the expiry, and $7 the required version.

_EXPIRES = "now() + $5 * interval '1 millisecond'"
_UPSERT = f"""
INSERT INTO microos_keys AS k (name, version, value, counter, expires)
VALUES ($1, $2, $3, $4, {_EXPIRES}) ON CONFLICT (name) DO UPDATE
"""

PUT = f"{_UPSERT} SET version = $2, value = $3, counter = $4, expires = excluded.expires"

# If the key exists, this rewrites it as it is, because only a written row can be returned.
PUT_IF_ABSENT = f"""{_UPSERT} SET
    version = CASE WHEN {_LIVE} THEN k.version ELSE $2 END,
    value = CASE WHEN {_LIVE} THEN k.value ELSE $3 END,
    counter = CASE WHEN {_LIVE} THEN k.counter ELSE $4 END,
    expires = CASE WHEN {_LIVE} THEN k.expires ELSE excluded.expires END
RETURNING nullif(version, $2)
"""

INCREMENT = f"""{_UPSERT} SET
    version = $2, value = NULL, counter = $4 + CASE WHEN {_LIVE} THEN k.counter ELSE 0 END,
    expires = CASE WHEN $6 AND k.expires > now() THEN k.expires ELSE excluded.expires END
WHERE NOT {_LIVE} OR abs(k.counter) <= {COUNTER_MAX}
RETURNING counter
"""

DELETE = "DELETE FROM microos_keys WHERE name = $1"

# Without the lock, `found` would be the version from before a write that we have waited for.
_IF_VERSION = f"""
WITH found AS (SELECT version FROM microos_keys k WHERE name = $1 AND {_LIVE} FOR UPDATE),
written AS (%s AND (SELECT version FROM found) = $7)
SELECT version FROM found
"""
DELETE_IF_VERSION = _IF_VERSION % DELETE
PUT_IF_VERSION = _IF_VERSION % (
    "UPDATE microos_keys SET version = $2, value = $3, counter = $4, "
    f"expires = CASE WHEN $6 THEN expires ELSE {_EXPIRES} END WHERE name = $1"
)

REQUIRE_MARKER = "SELECT 1 / count(*) FROM microos_keys WHERE name = $1 AND version = $2"
"""Follows the writes, so that it notices a move that began while they were waiting for a lock."""

_WRITE_TYPES = (BYTEA, BYTEA, BYTEA, BIGINT, BIGINT, BOOL, BYTEA)

# The following are SQLSTATEs, or their first two characters, which name a class.
_NO_TABLE = "42P01"
_NOT_ALLOWED = ("42501", "3F000")  # insufficient_privilege, invalid_schema_name
_LOCKED = ("55P03", "40P01")  # lock_not_available, deadlock_detected
_BAD_ROW = ("22", "23", "54")  # data_exception, integrity_constraint_violation, a program limit


class PostgreSQLBackend(OrderedBackend):
    """A client for the primary among the hosts of a URL.

    Raises:
        ValueError: If the URL is invalid.
    """

    syntax = (
        "postgresql://USER:PASSWORD@HOST:PORT/DATABASE, with special characters percent-encoded "
        "and no options other than prefix, durable and libpq's"
    )
    evicts = accepts_eviction = False
    checks_markers = True
    batches_max = 2  # Every process of a site takes its connections from `max_connections`.

    def __init__(
        self, url: str, timeout: float, default_prefix: str, primary: PrimaryCheck | None
    ) -> None:
        options = _parse_url(url)
        self._prefix = options.pop("prefix", default_prefix).encode()
        self._is_declared_durable = options.pop("durable", "false") == "true"
        self._timeout = timeout
        self._lock_timeout = min(LOCK_TIMEOUT, timeout / 4)
        self._pool = PostgreSQLPool(options, timeout, primary)
        self.volatility: str | None = None

    # Keys.

    def execute(self, operations: Sequence[BackendOperation]) -> list[BackendResult]:
        reads = {index: each for index, each in enumerate(operations) if isinstance(each, bytes)}
        writes = {i: each for i, each in enumerate(operations) if isinstance(each, BackendWrite)}
        # Reads have their own transaction, so that they succeed even if the writes are rolled back.
        results = self._read(reads) | self._write(writes)
        return [results[index] for index in range(len(operations))]

    def _read(self, names: dict[int, bytes]) -> dict[int, BackendResult]:
        if not names:
            return {}
        array = ",".join([rf"\\x{(self._prefix + name).hex()}" for name in names.values()])
        try:
            started_at, reply = self._pool.query(
                PipelineStatement(READ, [TEXT], [f"{{{array}}}".encode()])
            )
        except PipelineError as error:
            return {index: _translate(error, is_write=False) for index in names}

        entries = {}
        for name, version, value, counter, ttl_ms in _rows_of(reply):
            expiry = min(int.from_bytes(ttl_ms or b""), EXPIRY_MAX)
            encoded = _encode_counter(counter) if value is None else value
            entries[name] = pack_entry(version, expiry=expiry, flags=0, value=encoded)
        results: dict[int, BackendResult] = {
            index: entries.get(self._prefix + name) for index, name in names.items()
        }

        # A missing standby only fails the reads of durable keys, whatever shares their batch.
        if durable := [i for i, name in names.items() if not isinstance(name, VolatileName)]:
            try:
                self._pool.require_replicated(started_at)
            except PipelineError as error:
                results |= {index: _translate(error, is_write=False) for index in durable}
        return results

    def _write(self, writes: dict[int, BackendWrite]) -> dict[int, BackendResult]:
        results: dict[int, BackendResult] = {}
        pending = sorted(writes, key=lambda index: writes[index].name)
        is_durable = any(write.is_durable for write in writes.values())
        lock_timeout = self._lock_timeout
        deadline = time.monotonic() + self._timeout
        while pending:
            statements = [self._statement_of(writes[index]) for index in pending]
            markers = [*dict.fromkeys(filter(None, (writes[index].marker for index in pending)))]
            statements += map(self._statement_requiring, markers)
            try:
                replies = self._pool.transaction(statements, lock_timeout, is_durable=is_durable)
            except PipelineError as error:
                # If one key is to blame, only its writes fail. The others have been rolled back,
                # so sending them again can't apply them twice.
                failed = pending
                blames_key = error.code.startswith(_LOCKED + _BAD_ROW)
                failure = _translate(error, is_write=True)
                if error.index is not None and error.index >= len(pending):
                    if error.code == DIVISION_BY_ZERO:
                        marker = markers[error.index - len(pending)]
                        failed = [index for index in pending if writes[index].marker == marker]
                        failure = missing_marker_error(marker.bucket)
                elif error.index is not None and blames_key:
                    culprit = pending[error.index]
                    if error.code.startswith(_BAD_ROW):
                        failed = [culprit]
                    elif time.monotonic() < deadline:
                        failed = [i for i in pending if writes[i].name == writes[culprit].name]
                        # Whoever holds that lock may hold many, and has had time to finish.
                        lock_timeout = self._lock_timeout / 10
                results |= {index: copy(failure) for index in failed}
                pending = [index for index in pending if index not in results]
            else:
                for index, reply in zip(pending, replies, strict=False):
                    results[index] = _result_of(writes[index], reply)
                break
        return results

    def _statement_requiring(self, marker: BucketMarker) -> PipelineStatement:
        parameters = self._prefix + marker.name, marker.version
        return PipelineStatement(REQUIRE_MARKER, (BYTEA, BYTEA), parameters)

    def _statement_of(self, write: BackendWrite) -> PipelineStatement:
        counter = write.amount
        if write.amount is not None:
            text = INCREMENT
        elif write.value is None:
            text = DELETE if write.condition is None else DELETE_IF_VERSION
        else:
            counter = _decode_counter(write.value)
            if write.condition is None:
                text = PUT
            else:
                text = PUT_IF_ABSENT if write.condition == NO_VERSION else PUT_IF_VERSION
        parameters = (
            self._prefix + write.name,
            write.version,
            write.value,
            None if counter is None else pack_bigint(counter),
            pack_bigint(write.ttl_ms) if write.ttl_ms else None,
            bytes([write.ttl_ms is None or write.keeps_expiry]),
            write.condition,
        )
        return PipelineStatement(text, _WRITE_TYPES, parameters)

    def list_names(self, prefix: bytes, after: bytes, limit: int) -> list[bytes]:
        start = self._prefix + max(prefix, after + b"\0")
        parameters = start, _end_of(self._prefix + prefix), pack_bigint(limit)
        statement = PipelineStatement(SCAN, (BYTEA, BYTEA, BIGINT), parameters)
        return self._list(statement, is_durable=not isinstance(prefix, VolatileName))

    def list_buckets(self, limit: int) -> list[bytes]:
        prefix = self._prefix
        parameters = prefix, _end_of(prefix), pack_bigint(len(prefix)), pack_bigint(limit)
        statement = PipelineStatement(LIST_BUCKETS, (BYTEA, BYTEA, BIGINT, BIGINT), parameters)
        return self._list(statement, is_durable=False)

    def _list(self, statement: PipelineStatement, *, is_durable: bool) -> list[bytes]:
        try:
            started_at, reply = self._pool.query(statement)
            if is_durable:
                self._pool.require_replicated(started_at)
            return [name.removeprefix(self._prefix) for (name,) in _rows_of(reply)]
        except PipelineError as error:
            raise _translate(error, is_write=False) from None

    # Health.

    def ping(self) -> None:
        """Check the server and the table, update `volatility`, and delete expired rows."""
        is_first = self.volatility is None  # No ping has succeeded yet.
        self._pool.close_idle(older_than=CONNECTION_MAX_AGE)
        self._pool.survey()
        try:
            self._inspect(is_first)
            if not is_first:  # A backlog must not delay the node's start.
                self._purge()
        except PipelineError as error:
            if not error.code and is_rejected_login(error):
                remedy = "check the URL's user name, password, database and options"
                raise SettingsError([f"cannot log in ({error}); {remedy}"]) from None
            raise UnavailableError(str(error)) from None
        finally:
            if is_first:  # If the node fails to start, nothing will call `close`.
                self._pool.close_idle()

    def _inspect(self, is_first: bool) -> None:
        ((user, fsync, persistence, has_privileges),) = self._describe_table()
        grant = f"{GRANT} {user.decode()};"
        if persistence is None:
            # If we replaced a table that has vanished, durable buckets would silently be empty.
            if not is_first:
                raise SettingsError([_missing_table()])
            self._create_table(grant)
        elif has_privileges != b"true":
            raise SettingsError([f"the user may not use the table microos_keys; run: {grant}"])

        if self._is_declared_durable:
            self.volatility = ""
            return
        # Other threads read this at any time, so assign it only once.
        unlogged = "a crash empties its table; run `ALTER TABLE microos_keys SET LOGGED`"
        self.volatility = unlogged if persistence == b"u" else ""
        if fsync == b"off" and is_first:  # Test servers run like this, so it isn't an error.
            _logger.warning(
                "the PostgreSQL server for buckets runs with fsync=off, so a power loss can "
                "destroy even durable keys; turn it on, or add `?durable=true` to the URL"
            )

    def _describe_table(self) -> list[list[Any]]:
        _, reply = self._pool.query(PipelineStatement(INSPECT))
        return _rows_of(reply)

    def _create_table(self, grant: str) -> None:
        try:
            self._pool.transaction(
                [*map(PipelineStatement, CREATE_TABLE)], self._timeout, is_durable=True
            )
        except PipelineError as error:
            # Of several processes that start together, all but one fail, with various errors. That
            # is so even with IF NOT EXISTS.
            ((_, _, persistence, _),) = self._describe_table()
            if persistence is not None:
                return
            if error.code not in _NOT_ALLOWED:
                raise
            problem = (
                f"cannot create the table microos_keys ({error}); ask the database's owner to "
                f"run: {'; '.join(CREATE_TABLE)}; {grant}"
            )
            raise SettingsError([problem]) from None

    def _purge(self) -> None:
        statement = PipelineStatement(PURGE, [BIGINT], [pack_bigint(PURGE_ROWS)])
        deadline = time.monotonic() + PURGE_DURATION
        while time.monotonic() < deadline:
            (reply,) = self._pool.transaction([statement], self._lock_timeout)
            if reply.command_tuples != PURGE_ROWS:
                break

    def close(self) -> None:
        self._pool.close()


def _rows_of(reply: PGresult) -> list[list[Any]]:
    columns = range(reply.nfields)
    return [[reply.get_value(row, each) for each in columns] for row in range(reply.ntuples)]


def _result_of(write: BackendWrite, reply: PGresult) -> BackendResult:
    returned = reply.get_value(0, 0) if reply.ntuples else None
    if write.amount is not None:
        return None if returned is None else _encode_counter(returned)
    # A conditional write returns the version that it found, whether or not it wrote.
    found = returned or NO_VERSION
    if write.condition is not None and found != write.condition:
        return conflict(version_to_int(write.condition), version_to_int(found))
    return write.version


def _translate(error: PipelineError, *, is_write: bool) -> MicroosError:
    if not error.code or error.is_uncertain:
        return connection_error("PostgreSQL", error, is_write and error.is_uncertain)
    if error.code.startswith(_NOT_ALLOWED + _BAD_ROW):
        return RejectedError(
            f"PostgreSQL: {error}; check the table microos_keys and the user's privileges"
        )
    if error.code == _NO_TABLE:
        return UnavailableError(f"PostgreSQL: {_missing_table()}", reason="misplaced")
    is_locked = error.code in _LOCKED
    cause = "another transaction has locked the key or its table" if is_locked else error
    return UnavailableError(f"PostgreSQL: {cause}; nothing was changed, so it is safe to retry")


def _missing_table() -> str:
    return (
        "the table microos_keys is missing; restore it from a backup, or create an empty one by "
        f"restarting this process or running: {'; '.join(CREATE_TABLE)};"
    )


def _encode_counter(bigint: bytes) -> bytes:
    return msgspec.msgpack.encode(int.from_bytes(bigint, signed=True))


def _decode_counter(value: bytes) -> int | None:
    """Return the integer that a value encodes, if it is one that the server may add to."""
    # Only decode what starts like a MessagePack integer. 0xC0 is nil.
    tag = value[0] if value else 0xC0
    if tag < 0x80 or tag >= 0xE0 or 0xCC <= tag <= 0xD3:
        with suppress(msgspec.DecodeError):
            number = msgspec.msgpack.decode(value, type=int)
            return number if abs(number) <= COUNTER_MAX else None
    return None


def _end_of(prefix: bytes) -> bytes:
    """Return an upper bound for the names that start with `prefix`, and for no later ones."""
    head = prefix.rstrip(b"\xff")
    # An empty prefix precedes a bucket's name, and UTF-8 has no byte 0xFF.
    return head[:-1] + bytes([head[-1] + 1]) if head else b"\xff"


def _parse_url(url: str) -> dict[str, str]:
    """Return libpq's options for a URL, along with our own `prefix` and `durable`."""
    address, _, query = url.partition("://")[2].partition("?")
    pairs = [item.split("=", 1) for item in query.split("&") if item]
    given = [(unquote(name), unquote(value)) for name, value in pairs]
    extra = dict(given)
    own = {name: extra.pop(name) for name in ("prefix", "durable") if name in extra}

    # The URL may have been written for SQLAlchemy, which repeats `host=HOST:PORT`, or for asyncpg.
    hosts = [value for name, value in given if name == "host"]
    if hosts:
        matches = [re.fullmatch(r"\[?([^:]*|.*(?=\]))\]?:(\d+)", host) for host in hosts]
        extra["host"] = ",".join(m[1] if m else h for m, h in zip(matches, hosts, strict=True))
        if any(matches):
            extra["port"] = ",".join(match[2] if match else "" for match in matches)
    extra.pop("prepared_statement_cache_size", None)
    if "ssl" in extra:
        extra["sslmode"] = extra.pop("ssl")

    try:
        parsed = conninfo_to_dict(make_conninfo(f"postgresql://{address}", **extra))
    except psycopg.Error:
        raise ValueError from None
    options = {name: str(value) for name, value in parsed.items()}
    # With a special character in it, part of the password ends up in these, which errors quote.
    is_truncated = "@" in options.get("host", "") + options.get("dbname", "")
    has_invalid_port = not re.fullmatch(r"[\d,]*", options.get("port", ""))
    if is_truncated or has_invalid_port or own.get("durable", "true") not in ("true", "false"):
        raise ValueError
    return options | own
