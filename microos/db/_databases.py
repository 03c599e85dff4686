"""`node.db`: tables in databases, and the databases that this node serves.

    await node.db.serve("shop", "sqlite:///shop.db")                 on one node, or on several
    orders = node.db.table("orders", Order, database="shop")         on any node

A served database is a service named `db.shop`. So its calls are routed, limited, retried and traced
like any others.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, TypeVar, overload

import msgspec

from microos._base.arguments import require_count, require_str
from microos._base.codec import Decoder, encode
from microos._base.handle import Handle, any_thread
from microos._cluster.kernel import Kernel
from microos._security.access import acting_as, actor
from microos.config._config import Config
from microos.db._backend import FieldKind
from microos.db._table import Table
from microos.discovery._discovery import Discovery
from microos.errors import ConflictError, MicroosError, NoMemberError, RejectedError
from microos.event._events import Events
from microos.router._router import Router
from microos.service._service import Service

T = TypeVar("T")

DISCOVERY_TIMEOUT = 1.0
"""Longest wait until this node knows a database that another one has just begun to serve [s]."""

THREADS = 8
"""Requests that a node sends to one database at once, by default."""

IDEMPOTENT = ("read", "search", "count", "tables")

_tables: Decoder[dict[str, dict[str, FieldKind]]] = Decoder(dict[str, dict[str, FieldKind]])


class _DatabaseEndpoint(msgspec.Struct, frozen=True):
    """An endpoint of a database, as the router needs it."""

    name: str
    idempotent: bool
    decode: Decoder[Any]
    timeout: float | None = None
    flags: int = 0

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        return encode(arguments)


class ServedBy(msgspec.Struct, frozen=True):
    """A node that serves a database."""

    database: str
    kind: str
    """The scheme of its URL."""
    node: str
    """The name of the node."""
    health: str


class Databases(Handle):
    """`node.db`."""

    def __init__(
        self,
        kernel: Kernel,
        discovery: Discovery,
        router: Router,
        config: Config,
        events: Events,
        name: str,
        offer: Callable[[Service], None],
    ) -> None:
        """Called by microos only.

        Args:
            name: Of the node.
            offer: Begins to answer the calls of a service.
        """
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._discovery = discovery
        self._router = router
        self._config = config
        self._events = events
        self._name = name
        self._offer = offer
        self._served: dict[str, None] = {}

    @overload
    def table(self, name: str, type: type[T], *, database: str) -> Table[T]: ...
    @overload
    def table(self, name: str, type: Any = Any, *, database: str) -> Table[Any]: ...
    @any_thread
    def table(self, name: str, type: Any = Any, *, database: str) -> Table[Any]:
        """Return a handle to a table. No I/O. The first use creates the table if necessary.

        Args:
            name: Letters, digits and underscores, at most 60. It is also the name in the database.
            type: Of the records, such as a dataclass or a pydantic model. Default:
                any. The table must exist then.
            database: The name under which nodes serve it (`serve`).
        """
        require_str("database", database)
        return Table(name, type, partial(self._call, database), self._events)

    async def _call(
        self,
        database: str,
        function: str,
        decode: Decoder[T],
        arguments: tuple[Any, ...],
        timeout: float | None,
    ) -> T:
        endpoint = _DatabaseEndpoint(f"db.{database}.{function}", function in IDEMPOTENT, decode)
        # A program uses data as its service, also within the call of a user. A command does not.
        acting = acting_as(None) if actor.get() is None else nullcontext()
        known_by = self._clock.now() + DISCOVERY_TIMEOUT
        try:
            with acting:
                while True:
                    try:
                        result: T = await self._router._call(endpoint, arguments, timeout=timeout)
                        break
                    except NoMemberError as error:
                        if error.reason != "unknown_service" or self._clock.now() >= known_by:
                            raise
                    await self._clock.sleep_until(self._clock.now() + DISCOVERY_TIMEOUT / 20)
        except NoMemberError as error:
            known = ", ".join(sorted({each.database for each in self.all()})) or "none"
            raise NoMemberError(
                f"no node serves the database {database!r}, and the known ones are: {known}; call "
                f"node.db.serve({database!r}, URL), or start a node with `microos-node --db "
                f"{database}=URL`",
                reason=error.reason,
            ) from error
        return result

    async def serve(self, name: str, url: str, *, threads: int = THREADS) -> None:
        """Let all nodes use a database through this one, until this node stops.

            await node.db.serve("shop", "postgresql://shop:{db.shop.password}@10.0.0.5/shop")

        If the database does not answer, this method returns nevertheless. The node tries again
        every five seconds. Until then, callers get an `UnavailableError` with the reason. The same
        happens if PostgreSQL or MySQL refuse the password, or do not know the database.

        Args:
            name: Under which tables name the database: letters, digits, hyphens and underscores, at
                most 60. Several nodes can serve the same one.
            url: `sqlite:///FILE`, or another kind (`db/_backend.py`). A path in braces is replaced
                by its value in the config, such as a secret. If it changes, the node connects
                again.
            threads: Requests that this node sends to the database at once. Others wait. The checks
                use one more connection.

        Raises:
            ConflictError: Another node serves another database under this name.
            RejectedError: The database refuses requests, for example because its file has another
                format.
            ValueError: The URL is wrong, or this node already serves the name.
            ImportError: The driver is missing. The message names the extra.
        """
        from microos.db._service import ServedDatabase, service_of  # Few nodes need it.

        require_str("name", name)
        require_str("url", url)
        require_count("threads", threads)
        if not threads:
            raise ValueError(f"database {name!r}: threads must be 1 or more, found 0")
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,60}", name):
            raise ValueError(
                "the name of a database has 1 to 60 letters, digits, hyphens and underscores; "
                f"found {name!r}"
            )
        if name in self._served:
            raise ValueError(f"this node already serves the database {name!r}; use another name")
        self._served[name] = None
        served = ServedDatabase(
            self._kernel,
            self._discovery,
            self._config,
            name=name,
            node=self._name,
            url=url,
            threads=threads,
        )
        service = service_of(served, self._events)
        try:
            await served.connect()
        except (RejectedError, ValueError, ImportError) as error:
            # If this node has lost its own database, it must run for `microos db deregister`.
            if not (isinstance(error, ConflictError) and error.reason == "version"):
                del self._served[name]
                await served.close()
                raise
        except MicroosError:
            pass  # The check of the service reports the error, and connects again.
        self._kernel.shutdown.on_leave(served.close)
        self._kernel.telemetry.add_queues(served.queues)
        self._offer(service)
        served.announce()

    @any_thread
    def all(self) -> tuple[ServedBy, ...]:
        """Return the known databases, with the nodes that serve them. No I/O."""
        return tuple(
            ServedBy(service.removeprefix("db."), i.labels.get("kind", ""), i.name, i.health)
            for service in self._discovery.services()
            if service.startswith("db.")
            for i in self._discovery.instances(service)
        )

    async def tables(
        self, database: str, *, timeout: float | None = None
    ) -> dict[str, dict[str, FieldKind]]:
        """Return the tables of a database, with the kinds of their indexed fields."""
        return await self._call(database, "tables", _tables, (), timeout)

    async def forget(self, name: str, *, timeout: float = 5.0) -> None:
        """Let nodes serve another database under this name, because the present one is gone.

        Raises:
            RejectedError: A node serves it and its check passes, or no node has ever served it.
        """
        from microos.db._service import Assignments, assignments

        instances = self._discovery.instances(f"db.{name}")
        nodes = [instance.name for instance in instances if instance.health != "critical"]
        if nodes:
            raise RejectedError(
                f"the database {name!r} is not gone: node {nodes[0]!r} serves it; stop that first"
            )

        def change(known: Assignments) -> Assignments:
            if name not in known:
                names = ", ".join(known) or "none"
                raise RejectedError(
                    f"no node has ever served the database {name!r}; the known ones are: {names}"
                )
            return {other: found for other, found in known.items() if other != name}

        await assignments(self._config).update(change, timeout=timeout)
