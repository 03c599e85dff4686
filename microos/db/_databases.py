"""The public API for opening tables and serving databases: `node.db`.

    await node.db.serve("shop", "sqlite:///shop.db")                 on one node, or on several
    orders = node.db.table("orders", Order, database="shop")         on any node

A served database is an ordinary service, here named `db.shop`, so database requests use the same
data path, routing, load shedding, retries and tracing as any other RPC.
"""

import re
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Protocol, overload

import msgspec
import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_count, require_str
from microos._base.security.actors import acting_as, actor
from microos._kernel.execution.handle import Handle, any_thread, in_caller, in_node
from microos._kernel.kernel import Kernel
from microos.config._config import Config
from microos.db._backends.backend import FieldKind, url_text
from microos.db._outbox.owners import OutboxOwners
from microos.db._outbox.session import Outbox
from microos.db._outbox.tasks import WaitingTasks
from microos.db._table import Table
from microos.discovery._discovery import Discovery
from microos.errors import (
    MicroosError,
    NoMemberError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.event._events import Events
from microos.event._writer import EventWriter
from microos.kv._engines.primaries import Primaries, PrimaryCheck
from microos.router._routing import Routing
from microos.service._service import Service
from microos.sync._leader_task import LeaderTask, LeaderTasks
from microos.task._client.store import TaskStore

if TYPE_CHECKING:
    from microos.db._serving.service import Assignments, ServedDatabase


DISCOVERY_TIMEOUT = 1.0
"""Seconds to wait for gossip about a database that another node has just started serving."""

THREADS = 8
"""The default number of concurrent requests from one node to one database."""

IDEMPOTENT = ("read", "search", "count", "tables")

_none: Decoder[None] = Decoder(None)
_tables: Decoder[dict[str, dict[str, FieldKind]]] = Decoder(dict[str, dict[str, FieldKind]])


class _Connections(Protocol):
    """A served database or an outbox table. Importing the latter would require SQLAlchemy."""

    async def close(self) -> None: ...

    def abandon(self) -> None: ...


class _DatabaseEndpoint(msgspec.Struct, frozen=True):
    """Describes a database endpoint to the router."""

    name: str
    idempotent: bool
    decode: Decoder[Any]
    timeout: float | None = None
    flags: int = 0

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        return encode(arguments)


class ServedBy(msgspec.Struct, frozen=True):
    """A database and one of the nodes that serve it, as returned by `Databases.all`.

    Example:
        >>> await node.db.serve("shop", "sqlite://")
        >>> (served,) = node.db.all()
        >>> served.database, served.kind, served.node == node.name
        ('shop', 'sqlite', True)
    """

    database: str
    """The name that was passed to `Databases.serve`."""
    kind: str
    """The scheme of the database's URL, such as `postgresql`."""
    node: str
    """The name of the serving node."""
    health: str
    """The health status of the database's service on that node."""


class ServedDatabases:
    """The databases that this node serves, for its health reports."""

    def __init__(self) -> None:
        self._databases: list[ServedDatabase] = []

    def add(self, database: ServedDatabase) -> None:
        """Include a database, which the node serves until it stops."""
        self._databases.append(database)

    def lost_tables(self) -> list[tuple[str, str]]:
        """Return the database and the name of each lost table. This does no I/O."""
        return [(each.name, table) for each in self._databases for table in each.lost_tables()]


class Databases(Handle):
    """Access to the cluster's databases, available as `node.db`.

    Don't instantiate this class yourself. Cancelling `tables` has no side effects. If you cancel
    `deregister`, it may still take effect. If you cancel `serve`, this node doesn't serve the
    database, although the cluster may already have registered the database's name (see
    `deregister`).

    Example:
        >>> await node.db.serve("shop", "sqlite://")
        >>> stock = node.db.table("stock", int, database="shop")
        >>> version = await stock.put("book", 3)
        >>> (await stock.read("book")).value
        3
    """

    def __init__(
        self,
        kernel: Kernel,
        discovery: Discovery,
        routing: Routing,
        config: Config,
        events: Events,
        writer: EventWriter,
        tasks: TaskStore,
        leader_tasks: LeaderTasks,
        owners: OutboxOwners,
        primaries: Primaries,
        served: ServedDatabases,
        *,
        offer: Callable[[Service], None],
    ) -> None:
        """`offer` is a callback that starts serving a service."""
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._discovery = discovery
        self._routing = routing
        self._config = config
        self._events = events
        self._event_writer = writer
        self._node_name = kernel.name
        self._offer_service = offer
        self._tasks = tasks
        self._primaries = primaries
        self._leader_tasks = leader_tasks
        self._owners = owners
        self._served = served

        self._reserved_names: set[str] = set()
        """The names of the databases that this node serves, or is about to."""
        self._outboxes: dict[str, Outbox] = {}
        """The outboxes whose relay has been started, by `ApplicationOutbox.name`."""

    @overload
    def table[T](self, name: str, type: type[T], *, database: str) -> Table[T]: ...
    @overload
    def table(self, name: str, type: Any = Any, *, database: str) -> Table[Any]: ...
    @any_thread
    def table(self, name: str, type: Any = Any, *, database: str) -> Table[Any]:
        """Return a handle to a table. This does no I/O; the table is created on first use.

        Args:
            name: The name of the table in the database: up to 60 letters, digits and underscores,
                starting with a letter.
            type: The type of the records, such as a dataclass or a pydantic model. If you omit it,
                the records are untyped and the table must already exist.
            database: The name that was passed to `serve`.

        Raises:
            ValueError: If `name` is invalid.
        """
        require_str("database", database)
        table: Table[Any] = Table(name, type, partial(self._call, database), self._events)
        self._kernel.declare_type("table", f"{database}/{name}".lower(), table._codec)
        return table

    @in_caller
    async def _call[T](
        self,
        database: str,
        function: str,
        decode: Decoder[T],
        arguments: tuple[Any, ...],
        timeout: float | None,
    ) -> T:
        """Send a request to a node that serves a database, and describe failures in its terms."""
        endpoint = _DatabaseEndpoint(f"db.{database}.{function}", function in IDEMPOTENT, decode)
        # Application code accesses the database under its own service identity, even while handling
        # a user's request. Admin operations retain their caller's identity.
        is_admin_operation = actor.get() is not None
        identity = nullcontext() if is_admin_operation else acting_as(None)
        discovery_deadline = self._clock.now() + DISCOVERY_TIMEOUT

        try:
            with identity:
                while True:
                    try:
                        result: T = await self._routing.call_from_caller(
                            endpoint, arguments, timeout
                        )
                        return result
                    except NoMemberError as error:
                        # Gossip about a database that has just been served may be on its way.
                        is_unknown = error.reason == "unknown_service"
                        is_worth_waiting = is_unknown and self._clock.now() < discovery_deadline
                        if not is_worth_waiting:
                            raise
                    await in_node(self._pause())
        except NoMemberError as error:
            raise self._not_served(database, error) from error
        except UncertainError as error:
            if endpoint.idempotent:  # A read has no effect, so its outcome is never in doubt.
                raise _no_response(database, function, error) from error
            raise

    def _not_served(self, database: str, cause: NoMemberError) -> NoMemberError:
        names = ", ".join(sorted({served.database for served in self.all()})) or "none"
        return NoMemberError(
            f"no node serves the database {database!r} (known databases: {names}); call "
            f"node.db.serve({database!r}, URL), or start a node with `microos-node --db "
            f"{database}=URL`",
            reason=cause.reason,
        )

    async def _pause(self) -> None:
        await self._clock.sleep(DISCOVERY_TIMEOUT / 20)

    async def serve(self, name: str, url: Any, *, threads: int = THREADS) -> None:
        """Make a database available to the whole cluster for as long as this node is running.

        Once the cluster has used the database, this method succeeds even during an outage, and so
        it does on a member that is restarting, or if a config value in the URL isn't set yet. The
        node then retries every five seconds, and table operations raise an `UnavailableError` that
        describes the problem.

        Args:
            name: The name by which `table` refers to the database: up to 60 letters, digits,
                hyphens and underscores. Several nodes can serve the same database under the same
                name.
            url: The connection URL, such as `sqlite:///shop.db`. SQLAlchemy's URLs and `URL`
                objects are accepted, whichever driver they name. A config path in braces is
                replaced by its value, which keeps secrets out of your code:
                `postgresql://shop:{db.shop.password}@10.0.0.5/shop`. The node reconnects when that
                value changes.
            threads: The maximum number of concurrent requests from this node, 8 by default.
                Additional requests are queued. On a SQL database, reads and writes that are queued
                together run as one request. Health checks use one additional connection.

        Raises:
            ConflictError: If another node serves a different database under this name.
            RejectedError: If the database rejects the credentials or the database name, its
                certificate isn't trusted, or its file has an invalid format.
            ValueError: If an argument is invalid, or this node already serves `name`.
            ImportError: If the driver isn't installed. The message names the extra to install.
        """
        require_str("name", name)
        url = url_text(url)
        require_count("threads", threads)
        if threads == 0:
            raise ValueError(f"database {name!r}: threads must be at least 1, got 0")
        _check_name(name)
        if name in self._reserved_names:
            raise ValueError(
                f"this node already serves the database {name!r}; use a different name"
            )

        # Reserve the name before the first checkpoint, so that a concurrent call is rejected.
        self._reserved_names.add(name)
        from microos.db._serving.service import ServedDatabase, build_database_service

        database = ServedDatabase(
            self._kernel,
            self._discovery,
            self._config,
            self._primary_check(name),
            name=name,
            node=self._node_name,
            url=url,
            threads=threads,
        )
        service = build_database_service(database, self._event_writer, self._owners)

        try:
            await database.start()
        except MicroosError, ValueError, ImportError:
            # The attempt to connect has ended, so we can close the connections right here.
            self._reserved_names.remove(name)
            await database.close()
            raise
        except BaseException:
            self._reserved_names.remove(name)
            # A thread may still be connecting, and a cancelled caller shouldn't wait for it.
            self._kernel.tasks.spawn(database.discard)
            raise

        # Announce the database last, so that no request arrives before its endpoints exist.
        self._close_with_node(database)
        self._kernel.telemetry.add_queues(database.queues)
        self._offer_service(service)
        self._served.add(database)
        self._kernel.tasks.spawn(database.watch_for_copy)
        database.announce()

    def _primary_check(self, name: str) -> PrimaryCheck:
        return self._primaries.check_for(f"database {name}", f"microos db deregister {name}")

    def _close_with_node(self, connections: _Connections) -> None:
        """Close connections when the node stops, even if it is cancelled or aborts its shutdown."""
        is_closed = False

        async def close_gracefully() -> None:
            nonlocal is_closed
            await connections.close()
            is_closed = True

        async def abandon_when_cancelled() -> None:
            try:
                await trio.Event().wait()  # Nothing sets it.
            finally:
                if not is_closed:
                    connections.abandon()

        self._kernel.shutdown.on_leave(close_gracefully)
        self._kernel.tasks.spawn(abandon_when_cancelled)

    async def outbox(self, sqlalchemy_engine: Any, table: Any) -> Outbox:
        """Return an outbox for your own SQLAlchemy transactions, and start relaying its rows.

        Call this once in each process. The instances of a service elect one relay for the table,
        which runs until its node closes. Unlike `serve`, this doesn't expose the database to the
        cluster, and it never alters your tables. Cancelling it has no side effects.

        Any process can add rows, but only the cluster that owns the table relays them. The first
        application that has or waives data directories becomes the owner, and `microos db adopt`
        changes that. A test only relays its own rows, from a table that has no owner.

        Args:
            sqlalchemy_engine: Your `Engine` or `AsyncEngine`, or its URL. microos opens three
                connections of its own with the URL, so it doesn't see your `connect_args`.
            table: The result of `outbox_table`. Your migrations must already have created it.

        Raises:
            RejectedError: If the table doesn't exist, the database rejects the credentials, or its
                certificate isn't trusted.
            UnauthorizedError: If the policy denies this node `lock.write/SERVICE.outbox-*`.
            ValueError: If the URL is invalid, or names an in-memory database.
            ImportError: If the driver isn't installed. The message names the extra to install.
        """
        kernel = self._kernel
        store = await self._create_outbox_store(sqlalchemy_engine, table)

        # The relay is elected with a lock, under this node's own identity. Check now that the node
        # may take it, so that the caller learns of a denial.
        relay = store.leader_task(self._event_writer, self._tasks)
        with acting_as(None):
            kernel.access.require("lock.write", relay.election)
        try:
            await store.verify()
        except BaseException:
            # Close in the background, because a cancelled caller can't wait for a running query.
            kernel.tasks.spawn(store.close)
            raise
        return self._add_outbox(store, table, relay)

    async def _unverified_outbox(self, url: Any, table: Any, *, relays: bool) -> Outbox:
        """Like `outbox`, but without a query, which might wait for the caller's own transaction."""
        store = await self._create_outbox_store(url, table)
        relay = store.leader_task(self._event_writer, self._tasks)
        return self._add_outbox(store, table, relay if relays else None)

    def _add_outbox(self, store: Any, table: Any, relay: LeaderTask | None) -> Outbox:
        kernel = self._kernel
        if store.name in self._outboxes:
            # An earlier call has started this table's relay, with connections of its own.
            kernel.tasks.spawn(store.close)
            return self._outboxes[store.name]

        outbox = Outbox(self._events, self._tasks, table, store.ownership.test_run)
        self._outboxes[store.name] = outbox
        self._tasks.outboxes.add(WaitingTasks(store, self._tasks))
        self._close_with_node(store)
        if relay is None:
            return outbox

        self._owners.offer(store.name, store)
        # Monitor the database server like any other external engine.
        kernel.engines.add(f"outbox {table.fullname}", store.url, store.ping)
        # The relay runs once this node is elected. A service's leader task would be paired with a
        # wrapper that runs it in the application's thread, but the relay is our own code.
        self._leader_tasks.add([(relay, relay.function)])
        return outbox

    async def _create_outbox_store(self, sqlalchemy_engine: Any, table: Any) -> Any:
        """Return the `ApplicationOutbox` through which the relay reads an application's table."""
        # Importing SQLAlchemy and a driver takes a while, so keep it off the event loop.
        in_thread = self._kernel.runtime.work
        module = await in_thread(partial(import_module, "microos.db._outbox.table"))
        store = await in_thread(
            partial(module.ApplicationOutbox, self._owners, sqlalchemy_engine, table)
        )
        store.avoid_former_primaries(self._primaries)
        await store.ownership.join_test_run()  # The store has no connections to close yet.
        return store

    @any_thread
    def all(self) -> tuple[ServedBy, ...]:
        """Return the served databases, with one entry per serving node. This does no I/O."""
        served = []
        for service in self._discovery.services():
            if not service.startswith("db."):
                continue
            database = service.removeprefix("db.")
            for instance in self._discovery.instances(service):
                kind = instance.labels.get("kind", "")
                served.append(ServedBy(database, kind, instance.name, instance.health))
        return tuple(served)

    async def tables(
        self, database: str, *, timeout: float | None = None
    ) -> dict[str, dict[str, FieldKind]]:
        """Return a mapping from a database's table names to the kinds of their indexed fields.

        Tables that the caller isn't authorized to read are omitted.

        Args:
            database: The name that was passed to `serve`.
            timeout: Seconds to wait for the response. Defaults to the `rpc.timeout` setting.

        Raises:
            NoMemberError: If no node serves the database.
            UnavailableError: If the database is unreachable.
        """
        return await self._call(database, "tables", _tables, (), timeout)

    async def deregister(self, name: str, *, table: str = "", timeout: float = 5.0) -> None:
        """Release the name of a lost database or table, so that a replacement can take it.

        The cluster records which database each name refers to, and rejects any node that tries to
        serve a different database under that name. This method removes the association without
        deleting any data. It also accepts a PostgreSQL server that has been restored, and so looks
        like a former primary, and the source of a copy that the cluster has served.

        Args:
            name: The name that was passed to `serve`.
            table: The name of a table that has been dropped, to release instead of the database. It
                is unavailable until then. Afterward it starts out empty or, if something else has
                created it again, with what it has. The database must be served.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            RejectedError: If a healthy node still serves the database or the table still exists, or
                if the name is unknown.
        """
        self._kernel.access.require_scope("db.deregister", "microos:db:write")
        if table:
            await self._call(name, "deregister", _none, (table,), timeout)
            return

        instances = self._discovery.instances(f"db.{name}")
        nodes = [instance.name for instance in instances if instance.health != "critical"]
        if nodes:
            raise RejectedError(
                f"database {name!r} is still served by node {nodes[0]!r}; stop that node first"
            )

        def unassign(current: Assignments) -> Assignments:
            if name not in current:
                names = ", ".join(current) or "none"
                raise RejectedError(
                    f"database {name!r} is not registered (known databases: {names})"
                )
            return {other: assignment for other, assignment in current.items() if other != name}

        from microos.db._serving.service import assignments

        await self._primary_check(name).accept(timeout)
        await assignments(self._config).update(unassign, timeout=timeout)


def _no_response(database: str, function: str, cause: UncertainError) -> UnavailableError:
    return UnavailableError(
        f"database {database!r}: the {function} request got no response; check the "
        "database and the nodes that serve it, or allow more time",
        reason="deadline" if cause.reason == "deadline" else "connection_lost",
    )


def _check_name(name: str) -> None:
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,60}", name):
        raise ValueError(
            f"invalid database name {quoted(name)}: must be 1 to 60 characters long and contain "
            "only letters, digits, hyphens and underscores"
        )
    if name == "microos":
        raise ValueError("the database name 'microos' is reserved; choose another name")
