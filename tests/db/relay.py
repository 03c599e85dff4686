"""A TCP relay in front of a real server, so that tests can simulate outages quickly."""

from __future__ import annotations

import socket
from contextlib import suppress
from threading import Thread

from tests.proc.processes import free_port


class Relay:
    """Forwards connections to a server on loopback."""

    def __init__(self, server: int) -> None:
        self.port = free_port()
        self.sent = b""
        """Everything that clients have sent."""
        self._server = server
        self._sockets: list[socket.socket] = []
        self._threads: list[Thread] = []
        self.start()

    def start(self) -> None:
        listener = socket.create_server(("127.0.0.1", self.port))
        self._sockets.append(listener)
        self._run(self._accept, listener)

    def stop(self) -> None:
        """Refuse new connections and drop the open ones."""
        for each in self._sockets:
            with suppress(OSError):  # The peer has closed the socket.
                each.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for each in self._sockets:
            each.close()
        self._sockets, self._threads = [], []

    def _run(self, function: object, *arguments: socket.socket) -> None:
        thread = Thread(target=function, args=arguments, daemon=True)  # type: ignore[arg-type]
        self._threads.append(thread)
        thread.start()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):  # The relay has been stopped.
            while True:
                client, _ = listener.accept()
                server = socket.create_connection(("127.0.0.1", self._server))
                self._sockets += [client, server]
                self._run(self._copy, client, server)
                self._run(self._copy, server, client)

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if target.getpeername()[1] == self._server:
                    self.sent += data
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
