"""The interface between a node and its network: datagrams, streams and name resolution.

`_kernel/net/system.py` implements the interface with real sockets under trio, and
`testing/_sim/memory_network.py` provides an in-memory implementation for the simulator. Both pass
the same contract tests (`tests/unit/kernel/net/test_network_contract.py`).
"""

from collections.abc import Sequence
from typing import Protocol

from microos._base.types import Address

Buffer = bytes | bytearray | memoryview

LOCAL = Address("local", 0)
"""The peer address of a Unix socket connection (`_kernel/net/local.py`)."""


def bind_channel(*socket_addresses: tuple[str, int]) -> str:
    """Return the channel binding of a TCP connection, given both of its ends in any order."""
    return " ".join(sorted(str(Address(*each[:2])) for each in socket_addresses))


class UdpSocket(Protocol):
    """A bound datagram socket."""

    address: Address

    def send(self, data: bytes, to: Address) -> None:
        """Send a datagram without blocking. Network errors are treated as packet loss."""

    async def receive(self) -> list[tuple[bytes, Address]]:
        """Wait for datagrams, and return between 1 and 64 of them in order of arrival.

        Raises:
            trio.ClosedResourceError: If the socket was closed.
        """

    def close(self) -> None: ...


class ByteStream(Protocol):
    """A bidirectional connection, for at most one reading and one writing task at a time."""

    peer: Address

    def channel_binding(self) -> str:
        """Return a name on which both ends agree, and which no other open connection has.

        Whoever forwards a connection has two of them, so its ends then disagree.

        Raises:
            trio.BrokenResourceError: If the connection is broken.
        """

    async def send_all(self, data: Buffer) -> None:
        """Send all of `data`.

        Raises:
            trio.BrokenResourceError: If the connection is broken.
            trio.ClosedResourceError: If it was closed locally.
        """

    can_send_nowait: bool
    """Whether the stream has passed everything that `send_nowait` accepted on to the socket.

    If not, the caller must flush it with `send_all` or `send_nowait`, even without more data.
    """

    def send_nowait(self, data: Buffer) -> int:
        """Send as much as possible without blocking, and return the number of bytes sent.

        This must not be called concurrently with `send_all`. No exception is raised if the
        connection is broken.
        """

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return between 1 and `max_bytes` bytes, or b"" once the peer has closed the connection.

        Raises:
            trio.BrokenResourceError: If the connection was reset.
            trio.ClosedResourceError: If it was closed locally.
        """

    def is_stalled(self) -> bool:
        """Return whether the peer's host has stopped acknowledging our TCP segments.

        A busy or suspended peer doesn't count as stalled, because its kernel continues to send ACKs
        even when the receive buffer is full.
        """

    async def aclose(self) -> None:
        """Close the connection gracefully, so that all sent data is delivered. Idempotent."""

    def close(self) -> None:
        """Like `aclose`, but without a TLS close_notify alert, so that it never blocks."""

    def abort(self) -> None:
        """Reset the connection, discarding unsent data. This is idempotent and never blocks."""


class PollableStream(ByteStream, Protocol):
    """A stream on a real socket, which any event loop can watch."""

    def fileno(self) -> int: ...

    def receive_nowait(self, max_bytes: int) -> bytes | None:
        """Return the data that has arrived, None if there is none, or b"" if the connection ended.

        This reads at most `max_bytes` from the socket, and leaves nothing in any other buffer.
        """


class TlsSession(Protocol):
    """One side of a sans-I/O TLS connection; see `tls.OpenSslSession`."""

    peer: str
    service: str

    def feed(self, data: bytes) -> None: ...
    def data_to_send(self) -> bytes: ...
    def do_handshake(self) -> bool: ...
    def read(self, size_max: int) -> bytes | None: ...
    def write(self, data: Buffer) -> None: ...
    def end(self) -> None: ...


class TlsSessionFactory(Protocol):
    """Creates TLS sessions; see `tls.TlsContext`."""

    def dial(self) -> TlsSession: ...
    def accept(self) -> TlsSession: ...


class StreamListener(Protocol):
    """A listening socket."""

    address: Address

    async def accept(self) -> ByteStream: ...
    def close(self) -> None: ...


class Network(Protocol):
    """A factory for sockets."""

    def has_spare_descriptors(self) -> bool:
        """Return whether there are enough file descriptors for optional sockets. Threads: any."""

    async def udp(self, address: Address) -> UdpSocket:
        """Bind a datagram socket. Port 0 selects a free port.

        Raises:
            OSError: If the address can't be bound, for example with EADDRINUSE.
        """

    async def dial(self, to: Address) -> ByteStream:
        """Open a connection. This can block forever, so the caller must set a timeout.

        Raises:
            ConnectionRefusedError: If nothing is listening at the address.
            OSError: If the connection fails for any other reason.
        """

    async def listen(self, address: Address) -> StreamListener:
        """Open a listening socket. Port 0 selects a free port.

        Raises:
            OSError: If the address can't be bound, for example with EADDRINUSE.
        """

    async def resolve(self, host: str, port: int, *, party: str = "") -> Sequence[Address]:
        """Resolve a host name to numeric addresses, in order of preference.

        Args:
            party: Who chose the name, unless it is one of the node's own settings. Each party gets
                a share of the concurrent lookups, so that its slow names delay only itself.

        Raises:
            OSError: If the name can't be resolved.
        """
