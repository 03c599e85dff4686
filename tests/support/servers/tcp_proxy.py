"""A TCP proxy in front of a real server, which stands in for a load balancer or a DNS name."""

import socket
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

from tests.support.processes import free_port

Relay = Callable[[bytes, socket.socket, socket.socket, bool], None]
"""Takes data, the sockets to the client and to the server, and whether the client has sent it."""


def relay_unchanged(
    data: bytes, client: socket.socket, server: socket.socket, is_request: bool
) -> None:
    (server if is_request else client).sendall(data)


class TcpProxy:
    """Forwards connections to a server on loopback."""

    def __init__(self, server: int) -> None:
        self.port = free_port()
        self.server = server
        """The port that new connections lead to. Open connections stay where they are."""
        self.sent = bytearray()
        """Everything that clients have sent."""
        self.response = b""
        """Unless this is empty, it replaces the server's responses and ends their connections."""
        self.relay: Relay = relay_unchanged
        """Passes data on. If it raises `OSError`, the connection ends."""
        self._sockets: list[socket.socket] = []
        self._threads: list[Thread] = []
        self.start()

    def start(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", self.port))
        self._acceptor = Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def stop(self) -> None:
        """Refuse new connections and drop the open ones."""
        _shut_down(self._listener)
        self._acceptor.join()  # From here on, no sockets are added.
        for each in self._sockets:
            _shut_down(each)
        for thread in self._threads:
            thread.join()
        for each in (self._listener, *self._sockets):
            each.close()
        self._sockets = []
        self._threads = []

    def _accept(self) -> None:
        with suppress(OSError):  # The proxy has been stopped.
            while True:
                client, _ = self._listener.accept()
                self._forward(client)

    def _forward(self, client: socket.socket) -> None:
        try:
            server = socket.create_connection(("127.0.0.1", self.server))
        except OSError:
            client.close()
            return
        self._sockets += [client, server]
        for source, target in ((client, server), (server, client)):
            thread = Thread(target=self._copy, args=(source, target, source is client), daemon=True)
            self._threads.append(thread)
            thread.start()

    def _copy(self, source: socket.socket, target: socket.socket, is_request: bool) -> None:
        client, server = (source, target) if is_request else (target, source)
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            while data := source.recv(1 << 16):
                if is_request:
                    self.sent += data
                elif response := self.response:
                    target.sendall(response)
                    break
                self.relay(data, client, server, is_request)
        _shut_down(target)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):  # The peer has closed the socket.
        connection.shutdown(socket.SHUT_RDWR)
