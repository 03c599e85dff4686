"""Serves a node's HTTP application from a dedicated thread."""

from __future__ import annotations

import asyncio
import resource
import socket
import threading
from typing import Any

import uvicorn
from uvicorn.protocols.http.auto import AutoHTTPProtocol

from microos._base.types import Address
from microos.errors import UnavailableError
from microos.http._application import create_app

STOP_TIMEOUT = 2
"""Seconds to wait for in-flight requests when the server stops."""

REQUEST_TIMEOUT = 20.0
"""Seconds within which a client must finish sending a request, measured from when it connects or
starts sending.
"""

DESCRIPTOR_DIVISOR = 4
"""HTTP connections may use at most a quarter of the process's file descriptors."""


class HttpConnection(AutoHTTPProtocol):  # type: ignore[misc, valid-type]
    """An HTTP connection that prevents clients from exhausting the node's file descriptors.

    By default, uvicorn accepts an unlimited number of connections and waits indefinitely for a
    request to arrive.
    """

    _timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:
        super().connection_made(transport)
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if limit != resource.RLIM_INFINITY and len(self.connections) > limit // DESCRIPTOR_DIVISOR:
            transport.abort()
        else:
            self._limit_wait()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._limit_wait()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._stop_timer()

    def _limit_wait(self) -> None:
        """Run the request timer for as long as the client's request is incomplete."""
        cycle = self.cycle
        if cycle is not None and not cycle.response_complete and not cycle.more_body:
            self._stop_timer()
        elif self._timer is None:
            self._timer = self.loop.call_later(REQUEST_TIMEOUT, self.transport.abort)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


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
            http=HttpConnection,
            access_log=False,
            log_config=None,
            proxy_headers=False,  # Proxy headers would let a client spoof its address.
            timeout_graceful_shutdown=STOP_TIMEOUT,
        )
        self._server = app.state.server = uvicorn.Server(config)
        self._thread = threading.Thread(
            target=self._server.run, args=([self._socket],), name="microos-http", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Stop the server, waiting up to `STOP_TIMEOUT` for in-flight requests."""
        self._server.should_exit = True
        self._thread.join()
