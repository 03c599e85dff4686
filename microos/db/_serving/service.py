"""The serving side of a database: connections, RPC endpoints and health checks.

    call ─▶ handler ─▶ worker thread ─▶ `Database` ─▶ backend

A health check runs every five seconds. While the check is failing, the service is marked critical
and callers fail over to another node. The health check also reconnects when a secret in the URL has
changed. The check uses a dedicated thread and connection so that it never queues behind slow
requests.

All nodes use the database server's clock, so a node whose own clock runs fast doesn't expire
records early.

Every node that serves a given database name must connect to the same database. The database's ID is
recorded in the cluster configuration, and a node that connects to a database with a different ID is
rejected. The exception is a copy (`db/_copy.py`), which takes over its source's name if the source
has taken no write since. The same record decides between the two, so only one of them can happen.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote, unquote

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.security.actors import actor
from microos._base.security.scopes import ADMIN_READ
from microos._kernel.kernel import Kernel
from microos._kernel.observability.statistics import QueueStatistics
from microos.config._config import Config
from microos.config._value import ConfigValue, update_unchecked
from microos.db._backends.backend import FieldKind, StoredRow, open_backend
from microos.db._backends.errors import translate
from microos.db._backends.workers import DatabaseThreadPool, run_unattended
from microos.db._outbox.owners import OutboxOwners
from microos.db._outbox.relay import POLL_INTERVAL as OUTBOX_INTERVAL
from microos.db._outbox.relay import ServedOutbox
from microos.db._records.messages import (
    HAS_UNKNOWN_FIELDS,
    Data,
    FieldDefault,
    Id,
    Name,
    SearchRequest,
    SearchResponse,
    TableDefinition,
    WriteMode,
)
from microos.db._serving.catalog import is_copy_of
from microos.db._serving.copy_fence import has_been_copied, is_outdated, number_at
from microos.db._serving.database import Database, UnknownFieldsError, WriteRequest
from microos.discovery._discovery import Discovery
from microos.errors import (
    ConflictError,
    MicroosError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.event._record import EventRecord
from microos.event._topic import check_publishable, require_write
from microos.event._writer import EventWriter
from microos.kv._engines.primaries import LOG_WAIT, PrimaryCheck
from microos.service._service import Service

CHECK_INTERVAL = 5.0
CHECK_TIMEOUT = 5.0
"""The timeout for one health check, in seconds."""

CLAIM_TIMEOUT = 5.0
"""Seconds to wait for a read or write of the cluster config."""

REPLACED_REASON = "version"
"""The `ConflictError.reason` if a name belongs to this node's last database, a copy or a source."""

PLACEHOLDER = r"\{([^{}]+)\}"


class DatabaseAssignment(msgspec.Struct, frozen=True):
    """The record of which database a name refers to in this cluster."""

    id: str
    node: str
    """The name of the first node that served the database."""
    outdated_copies: int = 0
    """The number of the latest copy that may lack an acknowledged write (`copy_fence.py`)."""


Assignments = dict[str, DatabaseAssignment]


def assignments(config: Config) -> ConfigValue[Assignments]:
    """Return the config document that maps database names to their assignments."""
    return config.value("databases", Assignments, namespace="microos")


class ServedDatabase:
    """The connection and health state of a database that this node serves.

    Args:
        node: The name of this node.
        url: A template in which config paths in braces are replaced by their values.
        threads: The maximum number of concurrent requests.
    """

    def __init__(
        self,
        kernel: Kernel,
        discovery: Discovery,
        config: Config,
        primary_check: PrimaryCheck,
        *,
        name: str,
        node: str,
        url: str,
        threads: int,
    ) -> None:
        self.name = name
        self.service = f"db.{name}"
        """The name of the RPC service."""
        self.access = kernel.access
        self._kernel = kernel
        self._discovery = discovery
        self._config = config
        self._primary_check = primary_check
        self._assignments = assignments(config)
        self._node_name = node
        self._url_template = url
        self._threads = threads

        self._request_pool = DatabaseThreadPool(threads)
        self._maintenance_pool = DatabaseThreadPool(threads=1)
        """Connects, runs health checks and closes, so that these never queue behind requests."""

        self._url = ""
        """The URL in use, with its secrets filled in."""
        self._config_values: list[str] = []
        """The config values that were substituted into the URL, to be redacted from errors."""
        self._database: Database | None = None
        """The open database, or None until all placeholders in the URL can be resolved."""
        self._timer_origin: float | None = None
        """The database server's Unix time minus the reading of this node's monotonic timer.

        This is None if the database uses the local clock.
        """

        # A database is verified once the cluster has accepted its ID for this name.
        self._id = ""
        """The ID that was last verified, or an empty string if there is none yet."""
        self._blocked_by: MicroosError | None = UnavailableError(
            "the database has not responded yet"
        )
        """Why requests are turned away, or None if the database is verified.

        An outage doesn't undo the verification. Only a different ID does.
        """
        self._has_used_outbox = False
        """Whether this node has written an event to the outbox, and has announced that."""
        self._may_have_missed_copy = True
        """Whether the database has taken no write from us since it was last out of our sight."""

    async def use[R](
        self, function: Callable[[Database], R], *, writes: bool = False, item: object = None
    ) -> R:
        """Call `function` with the database, in a worker thread if the backend blocks.

        Args:
            writes: Whether `item` is for `write_batch` rather than `read_batch`.
            item: Lets `Database.read_batch` or `write_batch` do the work instead of `function`.

        Raises:
            UnavailableError: If the database is unreachable or unverified. Nothing was written.
            UncertainError: If a write may have been applied.
            RejectedError: If the database rejected the request.
        """
        if self._blocked_by is not None:
            raise UnavailableError(
                f"node {self._node_name!r} cannot use the database {self.name!r} yet: "
                f"{self._blocked_by}",
                reason="connection_lost",
            )
        database = self._database
        assert database is not None
        is_retry = False
        while True:
            try:
                if not database.backend.blocks:
                    # An in-memory database never waits, so a thread would only add latency.
                    return function(database)
                if item is not None and database.has_batches:
                    # The pool calls `batch` instead of `function` if similar requests are waiting.
                    batch = database.write_batch if writes else database.read_batch
                    return await self._request_pool.run(partial(function, database), batch, item)
                return await self._request_pool.run(partial(function, database))
            except MicroosError:
                raise
            except Exception as error:
                # The database also rejects a request for a table that has been dropped. That had no
                # effect, so try once more, and let the catalog find out what has happened.
                database.catalog.invalidate()
                if is_retry or database.backend.classify_error(error) is not RejectedError:
                    raise self._translate(error, database, is_check=False) from error
                is_retry = True

    async def read[R](self, function: Callable[[Database], R], item: object = None) -> R:
        """Like `use`, for a read, which only succeeds if no copy has taken over."""
        database, id = self._database, self._id
        result = await self.use(function, item=item)
        assert database is not None
        await self._require_no_takeover(database, id)
        return result

    async def _require_no_takeover(self, database: Database, id: str) -> None:
        """Raise if a copy has replaced a database that we have just read from."""
        # A node that the cluster takes for dead hears of a takeover late. So we ask the cluster,
        # but only while there is a copy that can take over, which the next write ends.
        fence = database.fence
        is_being_copied = False
        if database.backend.blocks and not fence.is_known_open:
            is_being_copied = await self.use(lambda _: fence.is_closed())
        assigned = self._assignments.current.get(self.name)
        if is_being_copied or fence.copies > (assigned.outdated_copies if assigned else 0):
            await self._require_current_config()
            assigned = self._assignments.current.get(self.name)
        if assigned is not None and is_copy_of(assigned.id, id):
            raise UnavailableError(str(self._replaced_by_copy()), reason="connection_lost")

    async def write(self, request: WriteRequest) -> int:
        """Write a record, possibly in a batch with others, and return its new version."""

        def write_alone(database: Database) -> int:
            return database.write(*request)

        version = await self.change(write_alone, item=request)
        if request.events:
            self.announce_outbox()
        return version

    async def change[R](self, function: Callable[[Database], R], item: object = None) -> R:
        """Like `use`, for a write, which only succeeds if no copy that lacks it can take over."""
        database, id = self._database, self._id
        if database is None or self._blocked_by is not None:
            return await self.use(function)  # It says why.
        try:
            await self._outdate_copies(database.fence.copies, id)
        except MicroosError as error:
            raise UnavailableError(
                f"database {self.name!r} has been copied, so nothing was written: {error}",
                reason="storage",
            ) from error

        database, id = self._database or database, self._id  # We may have reconnected meanwhile.
        earlier_copies = number_at(self._time()) - 1
        try:
            result = await self.use(function, writes=True, item=item)
        except ConflictError:
            await self._require_no_takeover(database, id)  # The error tells of a record's state.
            raise
        if self._may_have_missed_copy and database.backend.blocks:
            self._may_have_missed_copy = False
            self._kernel.tasks.spawn(partial(self._outdate_forgotten_copies, earlier_copies, id))
        try:
            await self._outdate_copies(database.fence.copies, id)  # It may have found a new one.
        except MicroosError as error:
            raise UncertainError(
                f"database {self.name!r} has taken the write, but a copy that lacks it may replace "
                f"that database: {error}",
                reason="interrupted",
            ) from error
        return result

    async def _outdate_forgotten_copies(self, copies: int, id: str) -> None:
        """Outdate the copies that a database may have forgotten by being restored from a dump."""
        # The write doesn't wait for this, because tables work without a quorum.
        while True:
            try:
                await self._outdate_copies(copies, id)
            except ConflictError:
                return  # The name belongs to another database by now.
            except MicroosError:
                await self._kernel.runtime.clock.sleep(CHECK_INTERVAL)
            else:
                return

    async def _outdate_copies(self, copies: int, id: str) -> None:
        """Keep the copies up to this number from taking over, or raise if one has."""
        if not copies:
            return

        def outdate(current: Assignments) -> Assignments:
            existing = current.get(self.name) or DatabaseAssignment(id, self._node_name)
            if existing.id != id:
                raise self._replaced_by_copy()
            outdated = max(copies, existing.outdated_copies)
            return {**current, self.name: replace(existing, outdated_copies=outdated)}

        cached = self._assignments.current.get(self.name)
        if cached is None or cached.id != id or cached.outdated_copies < copies:
            await update_unchecked(self._assignments, outdate, CLAIM_TIMEOUT)

    async def _maintain[R](self, database: Database, function: Callable[[Database], R]) -> R:
        """Like `use`, but in the maintenance thread, and the database needn't be verified."""
        try:
            if not database.backend.blocks:
                return function(database)
            return await self._maintenance_pool.run(partial(function, database))
        except MicroosError:
            raise
        except Exception as error:
            database.catalog.invalidate()
            raise self._translate(error, database, is_check=True) from error

    def _translate(self, error: Exception, database: Database, *, is_check: bool) -> MicroosError:
        """Return the error to raise in place of a driver's exception."""
        # The driver's message may quote the password, with or without percent-encoding.
        password = self._url.partition("://")[2].rpartition("@")[0].partition(":")[2]
        return translate(
            error,
            database.backend.classify_error(error),
            where=f"database {self.name!r}",
            argument="the `url` argument of db.serve, or in --db",
            secrets=(*self._config_values, unquote(password), password),
            is_check=is_check,
        )

    # Health checks.

    async def check(self) -> None:
        """Run the health check, which reconnects if necessary and purges expired records.

        Raises:
            MicroosError: If the database is currently unusable.
        """
        previous_id = self._id
        database = await self.connect()
        if self._id != previous_id:
            self.announce()
        # An idle node has to learn of a copy too, before a restore can erase the news.
        await self._maintain(database, lambda each: each.fence.is_closed())
        await self._maintain(database, Database.purge)

    async def start(self) -> None:
        """Connect for the first time. Problems that may resolve themselves are left to `check`.

        Raises:
            RejectedError, ValueError, ImportError: See `Databases.serve`.
        """
        try:
            await self.connect()
        except ConflictError as error:
            # Keep running if it was replaced, so that the operator can run `microos db deregister`.
            if error.reason != REPLACED_REASON:
                raise
        except RejectedError:
            raise  # The URL is at fault, so waiting would not help.
        except MicroosError:
            pass  # The health check reports the outage, and keeps trying.

    async def connect(self) -> Database:
        """Connect to the database, and verify that its ID matches the one registered for this name.

        Raises:
            ConflictError: If the name belongs to a different database.
            MicroosError: If the database is currently unusable.
        """
        try:
            database = await self._open()
            proposed = self._kernel.runtime.entropy(16).hex()
            id = await self._maintain(database, partial(self._identify, proposed))
            if self._blocked_by is not None and database.backend.blocks:
                await self._catch_up(database)
            await self._claim(id, is_persistent=database.backend.blocks)
        except MicroosError as error:
            self._may_have_missed_copy = True
            # Once the database has been verified, only a different ID blocks access to it. After an
            # outage, requests then succeed again without waiting for the next health check.
            is_verified = self._blocked_by is None
            if not is_verified or isinstance(error, ConflictError):
                self._blocked_by = error
            raise
        self._id = id
        self._expect_id(database)
        self._blocked_by = None
        return database

    def _expect_id(self, database: Database) -> None:
        """Keep requests from reaching another database before the next health check notices it."""
        database.catalog.expect(self._id, spare_id=self._kernel.runtime.entropy(16).hex())

    def _identify(self, proposed: str, database: Database) -> str:
        """Return the database's ID, and synchronize with its clock."""
        id = database.backend.identify(proposed)
        server_time = database.backend.time()
        if server_time is None:
            self._timer_origin = None
        else:
            self._timer_origin = server_time - self._kernel.runtime.clock.timer()
        return id

    def _time(self) -> float:
        """Return the current Unix time according to the database's clock."""
        clock = self._kernel.runtime.clock
        return clock.wall() if self._timer_origin is None else self._timer_origin + clock.timer()

    def announce(self) -> None:
        """Announce the database to all members."""
        labels = {"kind": re.split("[+:]", self._url_template)[0], "id": _label(self._id)}
        if self._has_used_outbox:
            labels["outbox"] = "yes"
        self._discovery.announce(self.service, labels=labels)

    def announce_outbox(self) -> None:
        """Announce that the outbox table exists, so that the relaying node starts polling it."""
        if not self._has_used_outbox:
            self._has_used_outbox = True
            self.announce()

    def is_outbox_announced(self) -> bool:
        """Return whether any node has called `announce_outbox`. This does no I/O."""
        return any("outbox" in each.labels for each in self._discovery.instances(self.service))

    async def run_outbox(self, writer: EventWriter, owners: OutboxOwners) -> None:
        """Relay the outbox. During a database outage, resign only if another node can take over.

        A failed leader task backs off for up to a minute, which would delay event publishing after
        the database recovers. The outage is already reported by the health check.
        """
        clock = self._kernel.runtime.clock
        outbox = ServedOutbox(self.use, owners, self.name)
        owners.offer(self.name, outbox)
        while True:
            try:
                await outbox.wait_until_created(self.is_outbox_announced, clock)
                is_in_memory = self._database is not None and not self._database.backend.blocks
                await outbox.run(writer, clock, is_in_memory=is_in_memory)
            except UnavailableError as error:
                if error.reason != "connection_lost" or self._is_healthy_elsewhere():
                    raise
            await clock.sleep(OUTBOX_INTERVAL)

    def _is_healthy_elsewhere(self) -> bool:
        return any(
            instance.node != self._kernel.node_id and instance.health != "critical"
            for instance in self._discovery.instances(self.service)
        )

    async def _open(self) -> Database:
        """Return the database, reopening it if a secret in its URL has changed."""
        url, config_values = await self._resolve_url()
        previous = self._database
        if previous is not None and url == self._url:
            return previous

        # Importing a driver can take seconds, so keep it off the event loop. The additional
        # connection is for the health check.
        backend = await self._kernel.runtime.work(partial(open_backend, url, self._threads + 1))
        if hasattr(type(backend), "avoid_former_primaries"):
            backend.avoid_former_primaries(self._primary_check)
        self._url = url
        self._config_values = config_values
        self._database = Database(self.name, backend, self._time, self._kernel.runtime.test_run)
        self._expect_id(self._database)
        if previous is not None:
            await self._maintain(previous, _close_backend)
        return self._database

    async def _resolve_url(self) -> tuple[str, list[str]]:
        """Return the URL with its placeholders filled in, and the config values that fill them."""
        paths = re.findall(PLACEHOLDER, self._url_template)
        for path in paths:
            # This node's copy of the configuration may be missing or stale.
            if not self._kernel.readiness.has_state.is_set() or self._config.get(path) is None:
                await self._config.read_latest(path, timeout=CLAIM_TIMEOUT)
        values = [self._config.get(path) for path in paths]
        if None in values:
            path = paths[values.index(None)]
            namespace = self._kernel.settings.config.namespace
            option = "" if namespace == "default" else f" --namespace {namespace}"
            raise UnavailableError(
                f"database {self.name!r}: the URL references the config value {path!r}, which is "
                f"not set; pipe it into `microos config set{option} {path} - --text --secret`",
                reason="storage",
            )
        url = self._url_template
        for path, value in zip(paths, values, strict=True):
            url = url.replace(f"{{{path}}}", quote(str(value), safe=""))
        return url, [str(value) for value in values]

    async def _catch_up(self, database: Database) -> None:
        """Raise if a copy may have taken over the name without this node knowing."""
        # A node that has just restarted has an outdated config, and would take writes that the
        # copy never gets. Tables should work without a quorum, though, so we only insist on one if
        # the database says that it has a copy.
        try:
            await self._require_current_config()
        except UnavailableError:
            if await self._maintain(database, lambda each: has_been_copied(each.catalog)):
                raise

    async def _require_current_config(self) -> None:
        try:
            await self._kernel.log.barrier(timeout=LOG_WAIT)
        except UnavailableError as error:
            raise UnavailableError(
                f"database {self.name!r} has been copied, and isn't served until the cluster "
                f"confirms that the copy hasn't replaced it: {error}",
                reason=error.reason,
            ) from error

    async def _claim(self, id: str, *, is_persistent: bool) -> None:
        """Register this database ID under the name, unless another database already uses the name.

        Args:
            is_persistent: Whether the database outlives this process. If so, a different ID after a
                restart means that the database file was lost or the server was replaced.
        """
        cached = self._assignments.current.get(self.name)
        if cached is not None and cached.id == id:
            return  # This is the usual case, and needs no quorum.

        def assign(current: Assignments) -> Assignments:
            existing = current.get(self.name)
            if existing is not None:
                if existing.id == id:
                    return current  # Another node has already made the same assignment.
                self._require_replaceable(existing, id, is_persistent=is_persistent)
            return {**current, self.name: DatabaseAssignment(id, self._node_name)}

        await update_unchecked(self._assignments, assign, CLAIM_TIMEOUT)

    def _require_replaceable(
        self, existing: DatabaseAssignment, id: str, *, is_persistent: bool
    ) -> None:
        """Raise `ConflictError` unless this node may take the name over from another database.

        It may replace a database with a copy of it, and its own in-memory database, which gets a
        new ID with every restart.
        """
        rejection = f"node {self._node_name!r} cannot serve the database {self.name!r}"
        serving = [
            instance
            for instance in self._discovery.instances(self.service)
            if instance.labels.get("id") == _label(existing.id) and instance.name != self._node_name
        ]
        if is_copy_of(id, existing.id):
            # Writes would be split between the two, and the copy may be a mere backup.
            if healthy := [each.name for each in serving if each.health != "critical"]:
                raise ConflictError(
                    f"{rejection}: the URL points to a copy, but node {healthy[0]!r} still serves "
                    "the original; use the original's URL, or stop that node, and copy the "
                    "database again if it has been written to",
                    reason=REPLACED_REASON,
                )
            if is_outdated(id, existing.id, existing.outdated_copies):
                raise ConflictError(
                    f"{rejection}: the URL points to a copy, but the original has been written to "
                    "since, or was read-only to the copy, so that a write would go unnoticed; "
                    "stop the nodes that serve it, and copy it again into an empty database. To go "
                    "on without any later writes, as when you restore a backup, run "
                    f"`microos db deregister {self.name}`",
                    reason=REPLACED_REASON,
                )
            return
        if is_copy_of(existing.id, id):
            raise self._replaced_by_copy()

        owner = serving[0].name if serving else existing.node
        is_own = owner == self._node_name
        if is_own and not is_persistent:
            return
        other = "before" if is_own else f"the one on node {owner!r}"
        raise ConflictError(
            f"{rejection}: the URL points to a different database than {other}; use that "
            "database's URL or another name. If the other database is permanently lost, run "
            f"`microos db deregister {self.name}`",
            reason=REPLACED_REASON if is_own else "exists",
        )

    async def watch_for_copy(self) -> None:
        """Stop using the database as soon as the cluster has accepted a copy of it."""
        # A node that the cluster took for dead would otherwise serve outdated records until its
        # next health check.
        async with self._assignments.watch() as changes:
            async for current in changes:
                assigned = current.get(self.name)
                if assigned is not None and is_copy_of(assigned.id, self._id):
                    self._blocked_by = self._replaced_by_copy()

    def _replaced_by_copy(self) -> ConflictError:
        return ConflictError(
            f"node {self._node_name!r} cannot serve the database {self.name!r}: the URL points to "
            "a database that a copy has replaced, so it lacks all later writes; use the copy's "
            "URL. To go back without those writes, stop the nodes that serve the copy, and run "
            f"`microos db deregister {self.name}`",
            reason=REPLACED_REASON,
        )

    def lost_tables(self) -> tuple[str, ...]:
        """Return the tables that the last health check found lost. This does no I/O."""
        return () if self._database is None else self._database.catalog.lost

    def queues(self) -> tuple[QueueStatistics, ...]:
        """Return the request queue's statistics for `node.statistics()`."""
        return (self._request_pool.statistics(self.service),)

    async def close(self) -> None:
        """Close the database connections."""
        if self._database is not None:
            await self._maintain(self._database, _close_backend)

    def abandon(self) -> None:
        """Start closing the connections, without waiting for that."""
        if self._database is None:
            return
        backend = self._database.backend
        if backend.blocks:
            run_unattended(backend.close)
        else:
            backend.close()

    async def discard(self) -> None:
        """Close the connections of a database that was never served, ignoring driver errors."""
        with suppress(MicroosError):
            await self.close()


def _label(id: str) -> str:
    return id[-limits.LABEL_LENGTH :]  # An ID grows with each copy.


def _close_backend(database: Database) -> None:
    database.backend.close()


class DatabaseService(Service):
    """The RPC service that exposes a database. Handlers run in the node's thread."""

    _is_reserved = True
    _is_protocol = True
    _passes_errors_through = True


def _is_internal(table: str) -> bool:
    # Some databases ignore the case of table names.
    return table.lower().startswith("microos_")


class _TableGuard:
    """Authorizes the current caller's requests to the tables of a database."""

    def __init__(self, served: ServedDatabase) -> None:
        self._served = served
        self._access = served.access

    async def query[R](
        self,
        operation: str,
        schema: TableDefinition,
        read: Callable[[Database, TableDefinition], R],
        *,
        empty: R,
        item: object = None,
    ) -> R:
        """Read from a table. Only a caller with write access may create it or add fields to it.

        Args:
            read: Performs the operation, after creating any declared fields that are missing.
            empty: The result if the table doesn't exist, and the caller may not create it.
            item: As for `ServedDatabase.use`.
        """
        self.require("read", operation, schema)

        resource = f"{self._served.name}.{schema.name}"
        is_writer = not _is_internal(schema.name) and self._access.may_see("db.write", resource)
        declares_fields = schema.fields is not None
        if declares_fields and not is_writer:
            return await self._read_without_creating(schema.name, read, empty)

        def read_as_declared(database: Database) -> R:
            return read(database, schema)

        return await self._served.read(read_as_declared, item=item)

    async def _read_without_creating[R](
        self, table: str, read: Callable[[Database, TableDefinition], R], empty: R
    ) -> R:
        """Read from a table without declaring any fields, so that its schema stays as it is."""

        def read_if_present(database: Database) -> R:
            if not database.catalog.has_table(table):
                return empty
            return read(database, TableDefinition(table))

        return await self._served.read(read_if_present)

    def require(self, permission: str, operation: str, schema: TableDefinition) -> None:
        """Raise `UnauthorizedError` unless the caller may read or write a table."""
        caller = actor.get()
        if caller is not None and caller.is_command:
            self._access.require_scope(f"db.{operation}", f"microos:db:{permission}")
        if not _is_internal(schema.name):
            self._access.require(f"db.{permission}", f"{self._served.name}.{schema.name}")
        elif permission == "write":
            raise RejectedError(
                f"table {schema.name!r} is internal to microos and cannot be written to directly; "
                "to use the event outbox, pass the `publish` argument when writing a record"
            )
        else:
            # The outbox holds the events of every topic.
            self._access.require_scope("db.outbox", ADMIN_READ)

    def authorize_events(self, events: list[EventRecord], writer: EventWriter) -> None:
        """Check that both the caller and the relay may publish the events of a write.

        This must happen now, because the relay won't know who the caller was, and couldn't tell it
        of a denial.
        """
        for event in events:
            check_publishable(event.topic)
            require_write(self._access, event.topic)
            writer.authorize_relayed(event, is_for_callers=True)


def build_database_service(
    served: ServedDatabase, writer: EventWriter, owners: OutboxOwners
) -> Service:
    """Build the RPC service that table handles send their requests to.

    Args:
        writer: Publishes the events that the service's leader task relays from the outbox
            (`db/_outbox/relay.py`).
    """
    service = DatabaseService(served.service)
    guard = _TableGuard(served)

    # The endpoints are marked `internal` because their schemas would bloat the node's member
    # record, and `public` because access is authorized per table rather than per endpoint.

    @service.rpc(idempotent=True, internal=True, public=True)
    async def read(schema: TableDefinition, id: Id) -> StoredRow | None:
        read_row = partial(Database.read, id=id)
        return await guard.query("read", schema, read_row, empty=None, item=(schema, id))

    @service.rpc(idempotent=True, internal=True, public=True)
    async def search(schema: TableDefinition, search: SearchRequest) -> SearchResponse:
        read_page = partial(Database.search, search=search)
        empty_page = SearchResponse(rows=(), next="")
        return await guard.query("search", schema, read_page, empty=empty_page)

    @service.rpc(idempotent=True, internal=True, public=True)
    async def count(
        schema: TableDefinition, where: dict[str, Any], defaults: dict[str, FieldDefault] | None
    ) -> int:
        count_rows = partial(Database.count, where=where, defaults=defaults)
        return await guard.query("count", schema, count_rows, empty=0)

    @service.rpc(idempotent=True, internal=True, public=True)
    async def tables() -> dict[str, dict[str, FieldKind]]:
        all_tables = await served.read(Database.tables)
        return {
            name: dict(fields)
            for name, fields in all_tables.items()
            if served.access.may_see("db.read", f"{served.name}.{name}")
        }

    # Writes aren't marked as idempotent, because a retry could overwrite a later write.

    @service.rpc(internal=True, public=True)
    async def write(
        schema: TableDefinition,
        id: Id,
        data: Data,
        mode: WriteMode,
        if_version: int | None,
        ttl: float | None,
        events: list[EventRecord],
        skeleton: Data = "",
    ) -> int:
        guard.require("write", "put", schema)
        guard.authorize_events(events, writer)
        request = WriteRequest(schema, id, data, mode, if_version, ttl, events, skeleton)
        try:
            return await served.write(request)
        except UnknownFieldsError:
            return HAS_UNKNOWN_FIELDS  # This is routine during a deployment, and not a failure.

    @service.rpc(internal=True, public=True)
    async def delete(schema: TableDefinition, id: Id, if_version: int | None) -> None:
        guard.require("write", "delete", schema)
        await served.change(lambda database: database.delete(schema, id, if_version))

    @service.rpc(internal=True, public=True)
    async def deregister(table: Name) -> None:
        served.access.require_scope("db.deregister", "microos:db:write")
        await served.use(lambda database: database.catalog.deregister(table))

    @service.check(every=CHECK_INTERVAL, timeout=CHECK_TIMEOUT)
    async def connection() -> None:
        await served.check()

    @service.leader_task
    async def outbox() -> None:
        await served.run_outbox(writer, owners)

    return service
