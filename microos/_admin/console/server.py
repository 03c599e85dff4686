"""Serves the console on loopback from a node that has no HTTP server, once its owner asks for it.

The application may be a WSGI project without the `http` extra, so this uses only the standard
library. It is a thin transport: authentication (`web/guard.py`), the operations
(`web/endpoint.py`) and the files (`pages.py`) are those of the ASGI application. There are no
health endpoints, metrics or OAuth.

Any local user can connect. Until a connection has shown a token, it is therefore limited in size
and in time, and has to give way to newer ones.
"""

import re
import socket
import threading
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler
from io import BufferedReader
from math import inf
from socketserver import ThreadingTCPServer
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

import trio

from microos._admin.console.pages import Console
from microos._admin.web.endpoint import (
    BODIES_MAX,
    READ_TIMEOUT,
    ApiRequest,
    HttpBinding,
    OperationEndpoint,
    bindings,
)
from microos._admin.web.guard import authenticate, log_in_owner
from microos._admin.web.listener import BACKLOG
from microos._admin.web.responses import HEADERS, REQUEST_ERRORS, RawResponse, error_response
from microos._admin.web.shares import Shares
from microos._base.limits import KIB
from microos._base.process.forks import close_in_children
from microos._base.telemetry.open_span import internal_work
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._node.internals import features_of
from microos._node.node import Node
from microos.errors import MicroosError, RejectedError

API = "/api/v1"

CONNECTIONS_MAX = 128
"""The number of connections, and so of threads, beyond which new ones are closed."""

ANONYMOUS_MAX = 64
"""The number of connections without a token beyond which the oldest of them is closed."""

ANONYMOUS_TIMEOUT = 10.0
"""Seconds that a connection without a token may last, however steadily it sends or reads."""

HEAD_MAX = 64 * KIB
"""The size of a request's line and headers, which include the cookies of all local servers."""

SOCKET_TIMEOUT = 10.0
"""Seconds for which a client may stall."""


def start_console_server(node: Node) -> str:
    """Serve the console until the node stops, and return the address. Call it in the node's thread.

    Raises:
        OSError: If no port is free.
    """
    server = _ConsoleServer(node)
    features_of(node).kernel.tasks.spawn(server.accept_until_cancelled)
    return f"127.0.0.1:{server.server_address[1]}"


class _ApiRoute(NamedTuple):
    pattern: re.Pattern[str]
    binding: HttpBinding
    endpoint: OperationEndpoint


class _AnonymousConnections:
    """The connections that haven't shown a token, oldest first. This is thread-safe."""

    def __init__(self) -> None:
        self._deadlines: dict[socket.socket, float] = {}
        self._lock = threading.Lock()

    def add(self, connection: socket.socket, deadline: float) -> None:
        with self._lock:
            self._deadlines[connection] = deadline

    def discard(self, connection: socket.socket) -> None:
        with self._lock:
            self._deadlines.pop(connection, None)

    def evict(self, now: float) -> float:
        """Disconnect those that are overdue or too many, and return the next deadline."""
        with self._lock:
            for connection, deadline in list(self._deadlines.items()):
                if deadline > now and len(self._deadlines) <= ANONYMOUS_MAX:
                    return deadline
                del self._deadlines[connection]
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)  # Its thread wakes up, and closes it.
        return inf


class _ConsoleServer(ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = BACKLOG

    def __init__(self, node: Node) -> None:
        super().__init__(("127.0.0.1", 0), _RequestHandler)
        self.socket.setblocking(False)
        close_in_children(self.socket, socket.socket.close)
        self.node = front_ends_of(node).node_for_threads
        self.console = Console()
        self.routes = [
            _ApiRoute(_pattern(each.path), each, OperationEndpoint(each, lambda: node))
            for each in bindings()
        ]
        self.is_closed = False
        self.anonymous = _AnonymousConnections()
        self.authenticated = Shares("connections", CONNECTIONS_MAX - ANONYMOUS_MAX)
        self.bodies = Shares("bytes of request bodies", BODIES_MAX)
        self._connections: set[socket.socket] = set()
        self._clock = features_of(node).kernel.runtime.clock

    async def accept_until_cancelled(self) -> None:
        try:
            while True:
                next_deadline = self.anonymous.evict(self._clock.now())
                with self._clock.timeout_at(next_deadline):
                    await trio.lowlevel.wait_readable(self.socket)
                    try:
                        self.process_request(*self.get_request())
                    except OSError, RuntimeError:  # The process is out of descriptors or threads.
                        await trio.sleep(0.5)
        finally:
            self.is_closed = True
            self.socket.close()
            self.anonymous.evict(inf)

    def process_request(self, request: Any, client_address: Any) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            self.shutdown_request(request)
            return
        self._connections.add(request)
        self.anonymous.add(request, self._clock.now() + ANONYMOUS_TIMEOUT)
        try:
            super().process_request(request, client_address)
        except RuntimeError:
            self.shutdown_request(request)
            raise

    def shutdown_request(self, request: Any) -> None:
        # Forget the socket before closing it, or `evict` could hit one that reuses its descriptor.
        self.anonymous.discard(request)
        self._connections.discard(request)
        super().shutdown_request(request)


def _pattern(path: str) -> re.Pattern[str]:
    """Translate a route such as `/store/{bucket}/{key:path}`."""
    path = re.sub(r"{(\w+):path}", r"(?P<\1>.*)", path.replace(".", r"\."))
    return re.compile(API + re.sub(r"{(\w+)}", r"(?P<\1>[^/]+)", path))


class _RequestReader(BufferedReader):
    """Limits a request's head, which is what is read by line. `http.server` would accept 6 MB."""

    _room = HEAD_MAX

    def readline(self, size: int | None = -1, /) -> bytes:
        line = super().readline(self._room)
        self._room -= len(line)
        if not line.endswith(b"\n"):
            raise HTTPException(f"the headers are incomplete, or exceed {HEAD_MAX} bytes")
        return line


class _RequestHandler(BaseHTTPRequestHandler):
    """Handles one request. HTTP/1.0 closes the connection after it, which also ends a stream."""

    server: _ConsoleServer
    timeout = SOCKET_TIMEOUT

    def setup(self) -> None:
        super().setup()
        self.rfile = _RequestReader(self.rfile.detach())

    def handle(self) -> None:
        with suppress(OSError, HTTPException), internal_work():  # The browser may have gone.
            super().handle()

    def log_message(self, format: str, *arguments: Any) -> None:
        """Log nothing, because any local user can send requests."""

    def _handle(self) -> None:
        try:
            response = self._route()
        except REQUEST_ERRORS as error:
            response = error_response(error)
        if response is not None:
            self._begin(response.status, response.headers)
            self.wfile.write(response.body)

    do_GET = do_POST = do_PUT = do_DELETE = _handle

    def _route(self) -> RawResponse | None:
        """Return the response, or None if it was a stream, which has already been sent."""
        path, _, query = self.path.partition("?")
        server = self.server

        # The login and the console's own files need no token.
        if self.command == "POST" and path == "/console/login":
            return log_in_owner(self._scope(), lambda: server.node)
        if self.command == "GET" and path == "/":
            return server.console.page()
        file_match = re.fullmatch("/console/(?P<digest>[^/]+)/(?P<name>.+)", path)
        if self.command == "GET" and file_match:
            return server.console.file(file_match["digest"], file_match["name"])

        # Everything else is an API request.
        route, path_parameters = self._find_api_route(path)
        credential = authenticate(self._scope(), lambda: server.node)
        request = ApiRequest(
            method=self.command,
            path=path.removeprefix(API),
            token=credential.token,
            headers={name.lower(): value for name, value in self.headers.items()},
            names=path_parameters,
            query=parse_qsl(query, keep_blank_values=True),
            caller=credential.caller,
        )
        route.endpoint.admit(request, credential)

        caller = credential.caller
        size = route.binding.body_size({"content-length": "0", **request.headers})
        with server.authenticated.holding(caller), server.bodies.holding(caller, size):
            server.anonymous.discard(self.connection)
            if route.binding.is_event_stream:
                self._stream(route.endpoint, request)
                return None
            return route.endpoint.respond(request._replace(body=self.rfile.read(size)))

    def _find_api_route(self, path: str) -> tuple[_ApiRoute, dict[str, str]]:
        """Return the request's route and the parameters in its path, or raise `RejectedError`."""
        for route in self.server.routes:
            if route.binding.method == self.command and (match := route.pattern.fullmatch(path)):
                return route, match.groupdict()
        raise RejectedError(f"{self.command} {path}: no such endpoint", reason="unknown_endpoint")

    def _scope(self) -> dict[str, Any]:
        """Return the parts of an ASGI scope that the guard looks at."""
        encode = partial(str.encode, encoding="latin-1")
        return {
            "method": self.command,
            "scheme": "http",
            "client": self.client_address,
            "server": self.server.server_address,
            "headers": [
                (encode(name.lower()), encode(text)) for name, text in self.headers.items()
            ],
        }

    def _stream(self, endpoint: OperationEndpoint, request: ApiRequest) -> None:
        reader = endpoint.subscribe(request)
        try:
            chunk = reader.read(READ_TIMEOUT)  # An early error can still set the status.
            self._begin(200, {**HEADERS, "Content-Type": "text/event-stream"})
            with suppress(*REQUEST_ERRORS):  # The client sees the error when it reconnects.
                while chunk and not self.server.is_closed:
                    self.wfile.write(chunk)
                    chunk = reader.read(READ_TIMEOUT)
        finally:
            with suppress(MicroosError):  # The node may have stopped.
                reader.cancel()

    def _begin(self, status: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
