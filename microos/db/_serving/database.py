"""The backend-independent logic of a database: validation, conditional writes and TTLs.

    write ─▶ read the row ─▶ does the condition hold? ─▶ write it if its version is still the same
                 ▲                                            │ no
                 └────────────────────────────────────────────┘

A record's version is the timestamp of its last write, increased if necessary to exceed the previous
version. Version numbers therefore aren't reused when a record is deleted and recreated.

All methods are blocking, and run in worker threads.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, NamedTuple

import msgspec

from microos._base.telemetry.log_record import safe_str
from microos._base.values.secrets import inherit_marker, without_marker
from microos._base.values.skeleton import Skeleton, exceeds
from microos.db._backends.backend import (
    NEVER,
    DatabaseBackend,
    FieldKinds,
    FieldValue,
    RowQuery,
    RowWrite,
    StoredRow,
)
from microos.db._backends.errors import UncertainWriteError
from microos.db._outbox import relay as outbox
from microos.db._records.messages import (
    FieldDefault,
    SearchRequest,
    SearchResponse,
    TableDefinition,
    WriteMode,
)
from microos.db._serving.catalog import Catalog
from microos.db._serving.copy_fence import CopyFence
from microos.db._serving.search import Search
from microos.errors import (
    ConflictError,
    MicroosError,
    OverloadedError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.event._record import EventRecord

ATTEMPTS = 100
"""The maximum number of attempts for a write that keeps conflicting with concurrent writes."""

ABSENT = 0
"""The version that a write requires if the record must not exist."""

PURGE_BUDGET = 1_000_000
"""The time budget of one `purge` call, in microseconds. The next call purges the remainder."""


class WriteRequest(NamedTuple):
    """The arguments of `Database.write`."""

    schema: TableDefinition
    id: str
    data: str
    mode: WriteMode
    version: int | None
    ttl: float | None
    events: Sequence[EventRecord]
    skeleton: str = ""


class UnknownFieldsError(ConflictError):
    """Nothing was written, because the stored record may have fields that the writer lacks."""


class _PlannedWrite(NamedTuple):
    """A request of a batch whose condition holds."""

    position: int
    """The request's position in the batch."""
    writes: list[RowWrite]
    """The record's row, followed by its outbox rows."""

    @property
    def version(self) -> int:
        return self.writes[0].row.version


class Database:
    """A database that this node serves.

    Args:
        wall: Returns the current Unix time.
        test_run: `Runtime.test_run`, which marks the outbox's rows.
    """

    def __init__(
        self, name: str, backend: DatabaseBackend, wall: Callable[[], float], test_run: str = ""
    ) -> None:
        self.name = name
        self.backend = backend
        self._wall = wall
        self._test_run = test_run
        self._read_many: Any = getattr(backend, "read_many", None)
        self.has_batches = self._read_many is not None and (
            backend.has_transactions or hasattr(backend, "write_each")
        )
        """Whether `read_batch` and `write_batch` are available."""
        self._reads_before_creating = hasattr(type(backend), "reads_before_creating")
        self.catalog = Catalog(name, backend, self.now)
        self.fence = CopyFence(self.catalog)

    # Reading.

    def read(self, schema: TableDefinition, id: str) -> StoredRow | None:
        """Return a record, or None if it doesn't exist or has expired."""
        self.catalog.table(schema)
        return _unless_expired(self.backend.read(schema.name, id), self.now())

    def read_batch(
        self, keys: Sequence[tuple[TableDefinition, str]]
    ) -> list[StoredRow | Exception | None]:
        """Like `read` for each table and ID, but return its exception rather than raising it."""
        try:
            rows = self._read_rows(keys)
        except Exception as error:
            if self._is_outage(error):
                raise
            # Only some of the tables may be at fault.
            return [_outcome(partial(self.read, schema, id)) for schema, id in keys]
        now = self.now()
        return [_unless_expired(rows.get((schema.name, id)), now) for schema, id in keys]

    def _read_rows(
        self, keys: Sequence[tuple[TableDefinition, str]]
    ) -> dict[tuple[str, str], StoredRow]:
        """Return the rows that exist by table name and ID, using one query per table."""
        ids_by_table: dict[str, list[str]] = {}
        for schema, id in keys:
            self.catalog.table(schema)
            ids_by_table.setdefault(schema.name, []).append(id)
        rows = {}
        for table, ids in ids_by_table.items():
            for row in self._read_many(table, ids):
                rows[table, row.id] = row
        return rows

    def search(self, schema: TableDefinition, search: SearchRequest) -> SearchResponse:
        """Return one page of matching records.

        Raises:
            RejectedError: If a field isn't indexed, or a value has the wrong type for its field.
        """
        return self._search(schema).page(search)

    def select(self, schema: TableDefinition, query: RowQuery) -> Sequence[StoredRow]:
        """Return the rows that match a query of our own, which needs no validation."""
        self.catalog.table(schema)
        return self.backend.search(schema.name, query)

    def count(
        self,
        schema: TableDefinition,
        where: Mapping[str, Any],
        defaults: Mapping[str, FieldDefault] | None = {},
    ) -> int:
        """Return the number of records that match. `defaults` is as in `SearchRequest`."""
        return self._search(schema).count(where, defaults)

    def _search(self, schema: TableDefinition) -> Search:
        return Search(self.backend, self.catalog, self.catalog.table(schema), self.now())

    # Writing.

    def write(
        self,
        schema: TableDefinition,
        id: str,
        data: str,
        mode: WriteMode,
        version: int | None,
        ttl: float | None,
        events: Sequence[EventRecord] = (),
        skeleton: str = "",
    ) -> int:
        """Write a record and return its new version.

        Args:
            data: The value as JSON.
            mode: `create` if the record must be new, `update` if it must exist, or else `put`.
            version: The required version, `ABSENT` if the record must not exist, or None for any.
            ttl: Seconds until the record expires.
            events: Events to publish if and only if the record is written (`db/_outbox/relay.py`).
            skeleton: The JSON of the writer's `Skeleton`, if the write must not erase other fields.

        Raises:
            UnknownFieldsError: If the stored record exceeds `skeleton`.
            ConflictError: With the reason `exists`, `absent` or `version`.
            RejectedError: If a value has the wrong type for its field.
        """
        request = WriteRequest(schema, id, data, mode, version, ttl, events, skeleton)
        indexed_values = self._prepare_write(request)

        stored = self.backend.read(schema.name, id) if self._starts_with_read(request) else None
        for _ in range(ATTEMPTS):
            writes = self._check_and_plan(request, indexed_values, stored)
            was_applied = self._commit(partial(self.backend.write, writes))
            if was_applied:
                record_write = writes[0]  # The others are for the outbox.
                return record_write.row.version
            # The row isn't as we assumed, so check the condition again with its current state.
            stored = self.backend.read(schema.name, id)
        raise self._overloaded(schema, id)

    def _starts_with_read(self, request: WriteRequest) -> bool:
        # In `create` mode the record is unlikely to exist, so skip the read, unless that is the
        # backend's only way to notice a replaced table.
        return request.mode != "create" or self._reads_before_creating

    def write_batch(self, requests: Sequence[WriteRequest]) -> list[int | Exception]:
        """Commit independent writes together, and return each one's version or exception.

        The writes that can't be part of the transaction are then made one by one, so that no write
        fails because of another.
        """
        results = self._write_together(requests)
        outage: Exception | None = None
        for position, request in enumerate(requests):
            if position in results:
                continue
            if outage is not None:
                # Don't wait for the same timeout again and again.
                results[position] = outage
                continue
            try:
                results[position] = self.write(*request)
            except Exception as error:
                results[position] = error
                if self._is_outage(error):
                    outage = error
        return [results[position] for position in range(len(requests))]

    def _write_together(self, requests: Sequence[WriteRequest]) -> dict[int, int | Exception]:
        """Make one attempt at a batch, and return the results that are final, by position.

        The requests that have no result had no effect, so it is safe to try them again.
        """
        planned: list[_PlannedWrite] = []
        try:
            planned = self._plan_batch(requests)
            if self.backend.has_transactions:
                return self._commit_all(planned)
            return self._commit_each(planned)
        except UncertainWriteError as error:
            # These writes must not be repeated. If they were applied, they would conflict with
            # themselves, or publish their events twice.
            return {plan.position: error for plan in planned}
        except Exception:
            return {}  # Nothing was written, and each write is about to get an attempt of its own.

    def _plan_batch(self, requests: Sequence[WriteRequest]) -> list[_PlannedWrite]:
        """Plan the first valid write to each record. Any later one depends on its outcome."""
        stored = self._read_rows(
            [(each.schema, each.id) for each in requests if self._starts_with_read(each)]
        )
        planned: dict[tuple[str, str], _PlannedWrite] = {}
        for position, request in enumerate(requests):
            key = (request.schema.name, request.id)
            if key in planned:
                continue
            with suppress(MicroosError):  # `write` will raise it again.
                values = self._prepare_write(request)
                writes = self._check_and_plan(request, values, stored.get(key))
                planned[key] = _PlannedWrite(position, writes)
        return list(planned.values())

    def _commit_all(self, planned: Sequence[_PlannedWrite]) -> dict[int, int | Exception]:
        """Apply the writes in one transaction, which a single conflict rolls back."""
        writes = [write for plan in planned for write in plan.writes]
        if not writes:
            return {}
        was_applied = self._commit(partial(self.backend.write, writes))
        if not was_applied:
            return {}
        return {plan.position: plan.version for plan in planned}

    def _commit_each(self, planned: Sequence[_PlannedWrite]) -> dict[int, int | Exception]:
        """Apply the writes independently, and omit those that had a conflict from the result."""
        # Without transactions there are no outbox rows, so each plan consists of one write.
        writes = [plan.writes[0] for plan in planned]
        outcomes = self._commit(partial(self.backend.write_each, writes))  # type: ignore[attr-defined]
        results: dict[int, int | Exception] = {}
        for plan, outcome in zip(planned, outcomes, strict=True):
            if isinstance(outcome, Exception):
                results[plan.position] = self._write_failure(outcome)
            elif outcome:
                results[plan.position] = plan.version
        return results

    def _commit[R](self, write: Callable[[], R]) -> R:
        """Call a backend method that changes records. Only these can have an uncertain outcome."""
        if self.fence.is_closed():
            # Any other `UnavailableError` would open the callers' circuit breakers for reads too.
            raise OverloadedError(
                f"database {self.name!r} is the source of a `copy_database` that hasn't finished, "
                "so nothing was written; let it finish, or run it again if it was interrupted",
                reason="contention",
            )
        try:
            result = write()
        except Exception as error:
            raise self._write_failure(error)  # noqa: B904 - it is the same error, or has it as cause
        try:
            may_be_missed = self.fence.is_closed()
        except Exception as error:
            raise UncertainWriteError(safe_str(error) or type(error).__name__) from error
        if may_be_missed:
            raise UncertainWriteError("a `copy_database` that is under way may miss the write")
        return result

    def _write_failure(self, error: Exception) -> Exception:
        """Return `error` if the write is known to have had no effect, and otherwise wrap it."""
        if isinstance(error, MicroosError | UncertainWriteError):
            return error
        if self.backend.classify_error(error) not in (UncertainError, None):
            return error
        failure = UncertainWriteError(safe_str(error) or type(error).__name__)
        failure.__cause__ = error
        return failure

    def _is_outage(self, error: Exception) -> bool:
        """Return whether an error had no effect, and would recur for the rest of a batch."""
        if isinstance(error, MicroosError | UncertainWriteError):
            return False
        kind = self.backend.classify_error(error)
        return kind in (UnavailableError, UncertainError, UnauthorizedError)

    def _prepare_write(self, request: WriteRequest) -> Mapping[str, FieldValue]:
        """Validate a write, create the tables that it needs, and return its indexed values."""
        table = self.catalog.table(request.schema)
        if request.mode == "update" and not request.skeleton:
            # It may carry a newer release's fields, whose columns it doesn't declare.
            table = self.catalog.table_for(request.schema, request.data)
        values = table.values(request.data)
        if request.events:
            self.catalog.table(outbox.SCHEMA)
            if not self.backend.has_transactions:
                raise RejectedError(
                    f"database {self.name!r} does not support transactions, which are required to "
                    "publish events atomically with a write; write the record first and publish "
                    "the events separately"
                )
        return values

    def _check_and_plan(
        self, request: WriteRequest, values: Mapping[str, FieldValue], stored: StoredRow | None
    ) -> list[RowWrite]:
        """Check a write's condition, and return its row followed by its outbox rows.

        Args:
            values: The values of the record's indexed fields.
            stored: The row that the backend is assumed to have, even if it has expired.
        """
        now = self.now()
        live = _unless_expired(stored, now)
        self._require_state(request.schema, request.id, live, request.mode, request.version)
        if request.skeleton and live is not None and _exceeds(live.data, request.skeleton):
            raise UnknownFieldsError("the record has fields that the writer doesn't know")

        # An expired row is absent as far as the caller is concerned, but until it has been purged,
        # the backend must replace it rather than insert a new one.
        stored_version = ABSENT if stored is None else stored.version
        # A version is the time of the write, except that it must increase even if the clock hasn't.
        new_version = max(now, stored_version + 1)
        created = new_version if live is None else live.created
        expires = NEVER if request.ttl is None else int(min(now + request.ttl * 1e6, NEVER))

        # Whoever writes back a record may have read its secrets as ordinary strings.
        data = request.data
        if live is not None and (request.mode == "update" or request.version):
            data = inherit_marker(data.encode(), live.data.encode(), "json").decode()

        table = request.schema.name
        row = StoredRow(request.id, new_version, created, expires, data)
        return [
            RowWrite(table, row, values, version=stored_version),
            *outbox.writes(table, row, request.events, self._test_run),
        ]

    def delete(self, schema: TableDefinition, id: str, version: int | None) -> None:
        """Delete a record if it exists.

        Raises:
            ConflictError: If the record's version doesn't match `version`.
        """
        self.catalog.table(schema)
        for _ in range(ATTEMPTS):
            stored = self.backend.read(schema.name, id)
            if version is not None:
                live = _unless_expired(stored, self.now())
                self._require_state(schema, id, live, "put", version)
            if stored is None:
                return self._commit(lambda: None)  # A copy that has taken over may have the record.
            if self._commit(partial(self.backend.delete, schema.name, id, stored.version)):
                return
        raise self._overloaded(schema, id)

    def purge(self) -> None:
        """Delete expired records from the tables in use, stopping after about a second."""
        end = self.now() + PURGE_BUDGET
        if hasattr(type(self.backend), "settle_next"):
            # Other nodes don't know which of our writes their searches would miss.
            while self.backend.settle_next() and self.now() < end:  # type: ignore[attr-defined]
                pass
        for name in self.catalog.refresh():
            while self.backend.purge(name, self.now()) and self.now() < end:
                pass

    def _require_state(
        self,
        schema: TableDefinition,
        id: str,
        current: StoredRow | None,
        mode: WriteMode,
        version: int | None,
    ) -> None:
        """Raise `ConflictError` unless a record is in the state that a write requires.

        Args:
            current: The record, or None if it doesn't exist or has expired.
            version: The required version, `ABSENT` if the record must not exist, or None for any.
        """
        where = f"table {schema.name!r}, record {id!r}"
        if current is None:
            expects_a_version = version is not None and version != ABSENT
            if mode == "update" or expects_a_version:
                raise ConflictError(f"{where}: record not found", reason="absent")
            return

        if mode == "create":
            raise ConflictError(
                f"{where}: the record already exists; use `put` to replace it",
                reason="exists",
                version=current.version,
            )
        if version is not None and version != current.version:
            raise ConflictError(
                f"{where}: the record has changed (expected version {version}, got "
                f"{current.version}); reload the record and retry",
                reason="version",
                version=current.version,
            )

    def _overloaded(self, schema: TableDefinition, id: str) -> OverloadedError:
        return OverloadedError(
            f"table {schema.name!r}, record {id!r}: the write was aborted after repeated "
            "conflicts with concurrent writes; reduce contention on this record",
            reason="contention",
        )

    def now(self) -> int:
        """Return the current Unix time in microseconds."""
        return int(self._wall() * 1e6)

    def tables(self) -> Mapping[str, FieldKinds]:
        """Return all tables with their indexed fields."""
        return self.catalog.tables()


def _exceeds(data: str, skeleton: str) -> bool:
    try:
        plain = msgspec.json.decode(without_marker(data.encode()))
    except msgspec.DecodeError, RecursionError:
        return False  # No release can read it, so it has no fields to keep.
    return exceeds(plain, _parse_skeleton(skeleton))


@lru_cache(64)
def _parse_skeleton(text: str) -> Skeleton:
    try:
        skeleton: Skeleton = msgspec.json.decode(text, type=Skeleton)
    except msgspec.DecodeError as error:
        raise RejectedError(f"invalid skeleton of a record type: {error}") from error
    indexes = (index for forms in skeleton for form in forms for _, index in form.parts)
    if not all(0 <= index < len(skeleton) for index in indexes):
        raise RejectedError("invalid skeleton of a record type: it refers to a missing part")
    return skeleton


def _unless_expired(row: StoredRow | None, now: int) -> StoredRow | None:
    return None if row is None or row.expires <= now else row


def _outcome(read: Callable[[], StoredRow | None]) -> StoredRow | Exception | None:
    try:
        return read()
    except Exception as error:
        return error
