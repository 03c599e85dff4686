"""Serves a node's HTTP application from a dedicated thread, and shares its connections fairly.

By default, uvicorn accepts any number of connections and waits indefinitely for its clients. Here,
a connection that exceeds the limit displaces one from the client that has the most, as on the
cluster port, so nobody can keep health probes out by holding connections open.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
import threading
from functools import partial
from typing import Any

import msgspec
import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from microos._base.networks import client_of
from microos._base.types import Address
from microos.errors import UnavailableError
from microos.http._application import create_app
from microos.http._clients import log_sparingly

STOP_TIMEOUT = 2
"""Seconds to wait for in-flight requests when the server stops."""

REQUEST_TIMEOUT = 20.0
"""Seconds that a client has to send a complete request, or to read more of a pending response."""

DESCRIPTOR_DIVISOR = 4
"""HTTP connections may use at most a quarter of the process's file descriptors."""

CONNECTIONS_MAX = 1024
"""The connection limit if file descriptors are plentiful, which bounds the memory for buffers."""

ACCEPT_BATCH = 16
"""The number of connections that are accepted before the limit is enforced again."""

BACKLOG = 2048

# uvicorn logs a warning for every malformed request, which would let anyone flood the log.
_logger = logging.getLogger("uvicorn.error.connection")
_logger.setLevel(logging.ERROR)


class ConnectionsCrowded(msgspec.Struct, frozen=True):
    """The server closed a connection of its busiest client to make room for a new one."""

    _logged_as = ("warning", "crowded")

    client: str
    limit: int


class ConnectionTable:
    """A server's open connections, grouped by client and ordered by age.

    A closed connection counts until its request has finished. Otherwise, a client could queue any
    amount of work by hanging up after each request.
    """

    def __init__(self) -> None:
        self._clients: dict[str, list[HttpConnection]] = {}
        self._count = 0

    def add(self, connection: HttpConnection) -> None:
        """Add a connection, and abort one of the busiest client's if that exceeds the limit."""
        self._clients.setdefault(connection.source, []).append(connection)
        self._count += 1
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit = CONNECTIONS_MAX
        if descriptors != resource.RLIM_INFINITY:
            limit = min(limit, descriptors // DESCRIPTOR_DIVISOR)
        if self._count <= limit:
            return
        busiest = max(self._clients.values(), key=len)
        live = [each for each in busiest if each.is_open]
        # A new connection is waiting too, so it only displaces another client's running request.
        victim = next((each for each in live if each.is_waiting), live[0] if live else None)
        if self._count > 2 * limit:  # Many clients have abandoned their requests.
            victim = connection
        if victim is not None:
            victim.abort()
            log_sparingly(ConnectionsCrowded(victim.source, limit))

    def discard(self, connection: HttpConnection) -> None:
        siblings = self._clients.get(connection.source, [])
        if connection in siblings:
            siblings.remove(connection)
            self._count -= 1
            if not siblings:
                del self._clients[connection.source]


class HttpConnection(H11Protocol):
    """An HTTP connection that counts toward the limit, and closes if its client stalls.

    It always uses h11, because uvicorn's httptools protocol doesn't limit the size of headers.
    """

    source = ""
    is_open = True
    _requests = 0
    _timer: asyncio.TimerHandle | None = None

    def __init__(self, table: ConnectionTable, **options: Any) -> None:
        super().__init__(**options)
        self._table = table
        self.logger = _logger
        self.app = partial(self._run_request, self.app)

    async def _run_request(self, app: Any, *arguments: Any) -> None:
        self._requests += 1
        try:
            await app(*arguments)
        finally:
            self._requests -= 1
            self._release()

    def abort(self) -> None:
        self.transport.abort()
        self.is_open = False
        self._release()

    def _release(self) -> None:
        if not (self.is_open or self._requests):
            self._table.discard(self)

    @property
    def is_waiting(self) -> bool:
        """Whether the server is waiting for the client to send a request or read a response."""
        cycle = self.cycle
        return not cycle or cycle.response_complete or cycle.more_body or self.flow.write_paused

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        # uvicorn doesn't know the address of a client that has already reset the connection.
        self.client = transport.get_extra_info("peername")[:2]
        self.source = client_of(self.client[0])
        self._update_timer()
        self._table.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_open = False
        self._release()
        self._stop_timer()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._update_timer()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        self._update_timer()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._update_timer()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._update_timer()

    def _update_timer(self) -> None:
        if not self.is_waiting:
            self._stop_timer()
        elif self._timer is None:
            unsent = self.transport.get_write_buffer_size()
            self._timer = self.loop.call_later(REQUEST_TIMEOUT, self._time_out, unsent)

    def _time_out(self, unsent: int) -> None:
        self._timer = None
        if self.transport.get_write_buffer_size() < unsent:  # The client is still reading.
            self._update_timer()
        else:
            self.abort()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _BatchingServer(uvicorn.Server):
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Restore the kernel's backlog, since asyncio uses one value for it and `ACCEPT_BATCH`."""
        await super().startup(sockets)
        for listener in sockets or ():
            listener.listen(BACKLOG)


class HttpServer:
    """An HTTP server that binds its socket immediately and serves requests after `start`.

    Args:
        address: The address to listen on. Port 0 picks a free port.

    Raises:
        UnavailableError: If the address can't be bound.
    """

    def __init__(self, address: Address) -> None:
        family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        try:
            self._socket = socket.create_server((address.host, address.port), family=family)
        except OSError as error:
            raise UnavailableError(
                f"cannot listen on {address} for HTTP: {error.strerror}; choose another address",
                reason="bind",
            ) from error
        host, port, *_ = self._socket.getsockname()
        self.address = Address(host, port)

    def start(self, node: Any) -> None:
        """Start serving requests.

        Args:
            node: The `microos.blocking` node to expose.
        """
        app = create_app(node)
        config = uvicorn.Config(
            app,
            http=partial(HttpConnection, ConnectionTable()),  # type: ignore[arg-type]
            ws="none",  # An upgraded connection would escape the limits.
            loop="asyncio",
            backlog=ACCEPT_BATCH,
            access_log=False,
            log_config=None,
            proxy_headers=False,  # The application applies `http.trusted_proxies` itself.
            timeout_graceful_shutdown=STOP_TIMEOUT,
        )
        self._server = app.state.server = _BatchingServer(config)
        self._thread = threading.Thread(
            target=self._server.run, args=([self._socket],), name="microos-http", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Stop the server, waiting up to `STOP_TIMEOUT` for in-flight requests."""
        self._server.should_exit = True
        self._thread.join()
