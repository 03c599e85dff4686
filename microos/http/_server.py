"""Serves the HTTP application of a node in a thread of its own."""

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
"""Longest wait for requests in progress when the server stops [s]."""

REQUEST_TIMEOUT = 20.0
"""From the beginning of a connection, or of a further request, to the end of the request [s]."""

DESCRIPTORS_PART = 4
"""HTTP connections use at most this part of the file descriptors of the process: a quarter."""


class HttpConnection(AutoHTTPProtocol):  # type: ignore[misc, valid-type]
    """An HTTP connection that cannot take file descriptors from the node.

    Uvicorn itself waits for a request forever, and accepts any number of connections.
    """

    _timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:
        super().connection_made(transport)
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if limit != resource.RLIM_INFINITY and len(self.connections) > limit // DESCRIPTORS_PART:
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
        """Let the timer run while the client has not sent a whole request."""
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
    """An HTTP server. It listens at once, and answers from `start` on.

    Args:
        address: Port 0 picks a free one.

    Raises:
        UnavailableError: The address cannot be used.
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
        """Begin to answer requests.

        Args:
            node: A node of `microos.blocking`.
        """
        app = create_app(node)
        config = uvicorn.Config(
            app,
            http=HttpConnection,
            access_log=False,
            log_config=None,
            proxy_headers=False,  # They would change the address of the client.
            timeout_graceful_shutdown=STOP_TIMEOUT,
        )
        self._server = app.state.server = uvicorn.Server(config)
        self._thread = threading.Thread(
            target=self._server.run, args=([self._socket],), name="microos-http", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Finish the requests in progress, for at most `STOP_TIMEOUT`."""
        self._server.should_exit = True
        self._thread.join()
