"""The interface between a node and its network: datagrams, streams and name resolution.

`_net/system.py` implements it with real sockets under trio, and `testing/_sim/memory_network.py` in
memory for the simulator. Both pass the same tests (`tests/net/test_network_contract.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from microos._base.types import Address

Buffer = bytes | bytearray | memoryview

LOCAL = Address("local", 0)
"""The peer of a connection through a Unix socket (`_net/local.py`)."""


class UdpSocket(Protocol):
    """A bound datagram socket."""

    address: Address

    def send(self, data: bytes, to: Address) -> None:
        """Send one datagram. Never blocks. Network errors count as packet loss."""

    async def receive(self) -> list[tuple[bytes, Address]]:
        """Wait for datagrams; return 1 to 64 of them in order.

        Raises:
            trio.ClosedResourceError: The socket was closed.
        """

    def close(self) -> None: ...


class ByteStream(Protocol):
    """A connection. At most one task reads it, and at most one task writes it."""

    peer: Address

    async def send_all(self, data: bytes) -> None:
        """Send all of `data`.

        Raises:
            trio.BrokenResourceError: The connection is broken.
            trio.ClosedResourceError: It was closed locally.
        """

    sends_at_once: bool
    """Whether `send_nowait` can send anything. If this is False afterwards, `send_all` must follow,
    even without data."""

    def send_nowait(self, data: bytes) -> int:
        """Send as much as is possible without waiting; return the number of bytes sent, possibly 0.

        Must not be called while `send_all` runs. Does not raise if the connection is broken.
        """

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return 1..max_bytes bytes, or b"" after the peer has closed the connection.

        Raises:
            trio.BrokenResourceError: The connection was reset.
            trio.ClosedResourceError: It was closed locally.
        """

    def is_stalled(self) -> bool:
        """Return whether the peer's host has stopped acknowledging what is sent to it.

        The kernel of a busy or stopped process still does, even when its buffers are full.
        """

    async def aclose(self) -> None:
        """Close the connection. The peer receives all sent data, then the end. Idempotent."""

    def abort(self) -> None:
        """Reset the connection and discard unsent data. Idempotent; never blocks."""


class StreamListener(Protocol):
    """A listening socket."""

    address: Address

    async def accept(self) -> ByteStream: ...
    def close(self) -> None: ...


class Network(Protocol):
    """Creates sockets."""

    async def udp(self, address: Address) -> UdpSocket:
        """Bind a datagram socket; port 0 selects a free port.

        Raises:
            OSError: The address cannot be bound, for example EADDRINUSE.
        """

    async def dial(self, to: Address) -> ByteStream:
        """Connect. This may wait forever, so the caller sets a timeout.

        Raises:
            ConnectionRefusedError: No process listens at the address.
            OSError: The connection failed for another reason.
        """

    async def listen(self, address: Address) -> StreamListener:
        """Listen; port 0 selects a free port.

        Raises:
            OSError: The address cannot be bound, for example EADDRINUSE.
        """

    async def resolve(self, host: str, port: int) -> Sequence[Address]:
        """Return the numeric addresses of a host name, the preferred one first.

        Raises:
            OSError: The name is unknown.
        """
