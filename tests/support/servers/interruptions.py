"""Interrupts a connection through a `TcpProxy` at a chosen message of its protocol."""

import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Lock

from tests.support.app import PATIENCE
from tests.support.servers.tcp_proxy import relay_unchanged

Framing = Callable[[bytes], int]
"""Returns the size of the first message. On loopback, small messages arrive in one piece."""


def _delimited(pattern: bytes) -> Framing:
    return lambda data: found.end() if (found := re.search(pattern, data)) else len(data)


def _postgresql_size(data: bytes) -> int:
    # Only the messages that open a connection have no type, and start with their length.
    return int.from_bytes(data[:4]) if data[0] == 0 else 1 + int.from_bytes(data[1:5])


FRAMINGS: dict[str, Framing] = {
    "postgresql": _postgresql_size,
    "mysql": lambda data: 4 + int.from_bytes(data[:3], "little"),
    "kafka": lambda data: 4 + int.from_bytes(data[:4]),
    # A command is an array of strings, and a reply to a write is one string or one line.
    "redis": _delimited(rb"(?s)\A\*.*?\r\n(?=\*\d)|\A\$\d+\r\n.*?\r\n|\A[^*].*?\r\n"),
    "memcached": _delimited(rb"\r\n"),
    "http": _delimited(rb"\r\n\r\n"),  # The head and the body.
    "cassandra": len,  # A write sends one request at a time.
}

Fault = Callable[[socket.socket, socket.socket], None]
"""Takes the proxy's sockets to the client and to the server."""


@dataclass
class Step:
    """A moment in an exchange: before the proxy passes on a message, or after it has.

    Between two messages that arrive together, there is only one moment, which counts as before.
    """

    is_request: bool
    is_after: bool
    number: int
    """How many moments of the same kind and direction come first."""
    was_reached: bool = False


class Interrupter:
    """A `TcpProxy.relay` that causes a fault at one step.

    Args:
        replacements: What to replace in responses, for a server that announces its own port.
    """

    def __init__(self, framing: Framing, replacements: dict[bytes, bytes] | None = None) -> None:
        self._framing = framing
        self._replacements = replacements or {}
        self._lock = Lock()
        """Holds back the other direction while a fault is under way."""
        self._plan: tuple[Step, Fault] | None = None
        self._count = 0
        self._is_down = False

    @contextmanager
    def at(self, step: Step, fault: Fault) -> Iterator[None]:
        """Count the messages of the `with` block, and cause the fault if it reaches the step."""
        with self._lock:
            self._plan, self._count = (step, fault), 0
        try:
            yield
        finally:
            with self._lock:
                self._plan, self._is_down = None, False

    def cut(self, client: socket.socket, server: socket.socket) -> None:
        """End the connection. Each side still receives what has been passed on to it."""
        for each in (server, client):
            with suppress(OSError):
                each.shutdown(socket.SHUT_WR)

    def cut_all(self, client: socket.socket, server: socket.socket) -> None:
        """End the connection, and until the `with` block ends, every other one that is used."""
        self._is_down = True
        self.cut(client, server)

    def __call__(
        self, data: bytes, client: socket.socket, server: socket.socket, is_request: bool
    ) -> None:
        if not is_request:
            for old, new in self._replacements.items():
                data = data.replace(old, new)
        with self._lock:
            if self._is_down:
                self.cut(client, server)
            while data:
                size = self._framing(data) if self._plan else len(data)
                message, data = data[:size], data[size:]
                self._pass_step(client, server, is_request, is_after=False)
                relay_unchanged(message, client, server, is_request)
            self._pass_step(client, server, is_request, is_after=True)

    def _pass_step(
        self, client: socket.socket, server: socket.socket, is_request: bool, is_after: bool
    ) -> None:
        if self._plan is None:
            return
        step, fault = self._plan
        if step == Step(is_request, is_after, self._count):
            self._plan = None
            step.was_reached = True
            fault(client, server)
        elif (is_request, is_after) == (step.is_request, step.is_after):
            self._count += 1


def soon(condition: Callable[[], object], what: str) -> None:
    """Like `eventually`, whose pauses would add up to minutes over thousands of steps."""
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.001)


def wait_until_read(connection: socket.socket) -> None:
    """Wait until the process at the other end has read everything that was sent to it."""
    ours, theirs = connection.getsockname()[1], connection.getpeername()[1]
    # Each row has a socket's two addresses, its state, and the sizes of its two queues.
    unread = re.compile(rf":{theirs:04X} \w+:{ours:04X} 01 \w+:(?!0{{8}})")
    sockets = Path("/proc/net/tcp")
    soon(lambda: not unread.search(sockets.read_text()), "the server has read its input")
