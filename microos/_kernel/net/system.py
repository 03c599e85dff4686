"""The real network: non-blocking sockets driven by trio's readiness functions.

This module uses plain sockets rather than trio's for speed. Reading datagrams in batches of up to
64 costs 2.7 µs per datagram, compared with 7.1 µs when they are read individually, and a plain
`sendto` takes a third of the time of trio's async version (measured on loopback with two shared
cores).

    kernel ──readable──▶ wait_readable, once ──▶ recvfrom until empty, ≤ 64 ──▶ one list

Only `resolve` performs DNS lookups. All other methods require numeric addresses, so that an address
received from a peer can never block the event loop on DNS.

Threads: node only.
"""

import errno
import os
import resource
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from microos._base import limits
from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._base.process.platform import ROOT
from microos._base.types import Address
from microos._kernel.net.network import LOCAL, Buffer, bind_channel
from microos._kernel.net.reading import read_some

DATAGRAMS_PER_WAKE = 64
"""Maximum datagrams read per wake-up, so that a burst doesn't starve other tasks."""

RECEIVE_BUFFER = 4 * limits.MIB
"""Size of the kernel's UDP receive buffer, which absorbs traffic while the event loop is busy."""

DISCARD_PORT = 9

BACKLOG = 128
EXHAUSTED_BACKOFF = 0.1
"""Seconds to wait before the next accept when the kernel is out of buffers."""

_EXHAUSTED = (errno.ENOBUFS, errno.ENOMEM)
_PROPAGATED_ERRNOS = (errno.EBADF, errno.EINVAL, errno.ENOTSOCK, errno.EMFILE, errno.ENFILE)
"""The errors that `accept` propagates: an invalid listener, or too many open files."""

ALL_LOOKUPS_MAX = 512
"""The most concurrent lookups of all names together, of which registrations can add thousands."""

SHARE_OF_FREE_LOOKUPS = 1 / 4
"""One party's lookups may take this part of what is left, so that the next party finds room."""

LOOKUPS_MAX = 4
"""Maximum threads per process that look up one name for a party, including closed nodes'."""

UNACKNOWLEDGED_MAX = 2
"""Consecutive TCP retransmissions or window probes after which a connection is stalled."""

_RESET_AT_CLOSE = struct.pack("ii", 1, 0)


class SystemUdp:
    """A bound datagram socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._family = sock.family
        self._buffer = bytearray(limits.DATAGRAM_MAX)
        self.address = _address(sock.getsockname())

    def send(self, data: bytes, to: Address) -> None:
        if self._sock.fileno() >= 0 and _is_usable(to, self._family):
            try:
                self._sock.sendto(data, (to.host, to.port))
            except OSError:
                # Treat a full buffer, a missing route or an oversized packet as packet loss, which
                # gossip tolerates.
                pass

    async def receive(self) -> list[tuple[bytes, Address]]:
        await trio.lowlevel.checkpoint()
        while True:
            if self._sock.fileno() < 0:
                raise trio.ClosedResourceError("the socket was closed")
            datagrams = self.drain()
            if datagrams:
                return datagrams
            await trio.lowlevel.wait_readable(self._sock)

    def fileno(self) -> int:
        return self._sock.fileno()

    def drain(self) -> list[tuple[bytes, Address]]:
        """Read the pending datagrams, copying each one because the buffer is reused."""
        datagrams: list[tuple[bytes, Address]] = []
        for _ in range(DATAGRAMS_PER_WAKE):
            try:
                size, source = self._sock.recvfrom_into(self._buffer)
            except BlockingIOError:
                break
            except OSError:
                continue  # An ICMP error for an earlier datagram; this read has cleared it.
            datagrams.append((bytes(self._buffer[:size]), _address(source)))
        return datagrams

    def close(self) -> None:
        close_socket(self._sock)


class SystemStream:
    """A TCP or Unix connection. Threads: one at a time."""

    can_send_nowait = True

    def __init__(self, sock: socket.socket, peer: Address) -> None:
        sock.setblocking(False)
        if sock.family != socket.AF_UNIX:
            # `PeerLink` already coalesces frames, so Nagle's algorithm would only add latency.
            platform.try_socket_option(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sock = sock
        self.peer = peer

    def channel_binding(self) -> str:
        if self._sock.family == socket.AF_UNIX:
            # Only our own user can listen on or dial these sockets, so nobody else can forward one.
            return str(LOCAL)
        try:
            return bind_channel(self._sock.getsockname(), self._sock.getpeername())
        except OSError as error:
            raise trio.BrokenResourceError(f"the connection is closed: {error}") from error

    async def send_all(self, data: Buffer) -> None:
        # Send before yielding, to save one event loop iteration of latency.
        await trio.lowlevel.checkpoint_if_cancelled()
        waited = False
        with memoryview(data) as view:
            sent = 0
            while sent < len(view):
                self._require_open()
                try:
                    sent += self._sock.send(view[sent:])
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(self._sock)
                    waited = True
                except OSError as error:
                    raise trio.BrokenResourceError(f"send failed: {error}") from error
        if not waited:
            await trio.lowlevel.cancel_shielded_checkpoint()

    def send_nowait(self, data: Buffer) -> int:
        try:
            return self._sock.send(data)
        except OSError as error:  # The socket is full, closed or broken; the reader reports errors.
            if error.errno is None:
                raise  # A signal handler raised this, for example as a `TimeoutError`.
            return 0

    def receive_nowait(self, max_bytes: int) -> bytes | None:
        try:
            return read_some(self._sock.recv_into, max_bytes)
        except BlockingIOError:
            return None
        except OSError as error:
            if error.errno is None:
                raise  # As in `send_nowait`, this comes from a signal handler.
            return b""

    def fileno(self) -> int:
        return self._sock.fileno()

    async def receive_some(self, max_bytes: int) -> bytes:
        assert max_bytes > 0
        while True:
            self._require_open()
            # Wait for readability first, because the previous read has usually drained the socket.
            await trio.lowlevel.wait_readable(self._sock)
            try:
                return read_some(self._sock.recv_into, max_bytes)
            except BlockingIOError:
                continue
            except OSError as error:
                raise trio.BrokenResourceError(f"receive failed: {error}") from error

    def is_stalled(self) -> bool:
        """Threads: any."""
        # TCP_USER_TIMEOUT wouldn't work here, because it also aborts a connection whose peer is
        # alive but not reading.
        return platform.unacknowledged_attempts(self._sock) >= UNACKNOWLEDGED_MAX

    async def aclose(self) -> None:
        close_socket(self._sock)
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        close_socket(self._sock)

    def abort(self) -> None:
        if self._sock.fileno() >= 0:
            platform.try_socket_option(
                self._sock, socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE
            )
            close_socket(self._sock)

    def _require_open(self) -> None:
        if self._sock.fileno() < 0:
            raise trio.ClosedResourceError("the stream was closed")


class SystemListener:
    """A listening TCP or Unix socket.

    On a Unix socket, connections are accepted only from root and the user that the node runs as.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self.address = _address(sock.getsockname())

    async def accept(self) -> SystemStream:
        """Return the next connection, skipping any that failed while in the backlog.

        Raises:
            trio.ClosedResourceError: If the listener was closed.
            OSError: With EMFILE, if the connection was rejected because too few file descriptors
                are left.
        """
        await trio.lowlevel.checkpoint()
        while True:
            if self._sock.fileno() < 0:
                raise trio.ClosedResourceError("the listener was closed")
            try:
                sock, source = self._sock.accept()
            except BlockingIOError:
                await trio.lowlevel.wait_readable(self._sock)
            except OSError as error:
                if error.errno in _PROPAGATED_ERRNOS:
                    raise
                if error.errno in _EXHAUSTED:
                    # The kernel is short of memory, which takes a moment to pass.
                    await trio.sleep(EXHAUSTED_BACKOFF)
                else:
                    # Linux reports a pending error of the new connection here; see accept(2).
                    await trio.lowlevel.checkpoint()
            else:
                if self._admit_or_close(sock, source):
                    close_in_children(sock, socket.socket.close)
                    return SystemStream(sock, _address(source))

    @staticmethod
    def _admit_or_close(sock: socket.socket, source: object) -> bool:
        """Return whether to serve an accepted socket. If not, or if this raises, it is closed."""
        if sock.family == socket.AF_UNIX:
            # If the user is unknown, the permissions of the socket and its directory suffice.
            if platform.peer_user_id(sock) not in (None, ROOT, os.geteuid()):
                sock.close()
                return False
        elif source is None:  # macOS omits the address if the peer has already disconnected.
            sock.close()
            return False
        elif _exceeds_descriptor_budget(sock.fileno()):
            sock.close()
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return True

    def close(self) -> None:
        close_socket(self._sock)


class LocalListener(SystemListener):
    """A listener on the node's Unix socket; see `LocalSocket`."""

    def __init__(self, cluster: str, address: str, data_dir: str | Path | None) -> None:
        from microos._kernel.net.local import LocalSocket  # Clients have no such socket.

        self._local = LocalSocket(cluster, address, data_dir)
        super().__init__(self._local.socket)

    def close(self) -> None:
        self._local.close()
        super().close()


class SystemNetwork:
    """Creates real sockets."""

    def has_spare_descriptors(self) -> bool:
        """Threads: any."""
        try:
            with socket.socket() as sock:
                # Leave half of the budget to links and to the application.
                return not _exceeds_descriptor_budget(2 * sock.fileno())
        except OSError as error:
            if error.errno is None:
                raise
            return False

    async def udp(self, address: Address) -> SystemUdp:
        await trio.lowlevel.checkpoint()
        with _new_socket(address, socket.SOCK_DGRAM) as sock:
            platform.grow_receive_buffer(sock, RECEIVE_BUFFER)
            sock.bind((address.host, address.port))
            return SystemUdp(sock)

    async def dial(self, to: Address) -> SystemStream:
        with _new_socket(to, socket.SOCK_STREAM) as sock:
            await _connect(sock, to)
            return SystemStream(sock, to)

    async def listen(self, address: Address) -> SystemListener:
        await trio.lowlevel.checkpoint()
        with _new_socket(address, socket.SOCK_STREAM) as sock:
            # SO_REUSEADDR allows rebinding immediately after a restart, but not while
            # another socket is listening on the address.
            platform.try_socket_option(sock, socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((address.host, address.port))
            sock.listen(BACKLOG)
            return SystemListener(sock)

    async def resolve(self, host: str, port: int, *, party: str = "") -> Sequence[Address]:
        await trio.lowlevel.checkpoint()
        # Poll, because the threads may belong to other event loops, which may have ended.
        while not _may_look_up(host, party):  # noqa: ASYNC110
            await trio.sleep(EXHAUSTED_BACKOFF)
        # Start the thread without yielding, or a whole burst would pass the check above.
        lookup = _DnsLookup(host, port, party)
        lookup.start()
        await lookup.has_ended.wait()
        try:
            return lookup.addresses.result()
        except UnicodeError as error:
            raise OSError(errno.EINVAL, f"expected a host name, got {host!r}") from error


def source_address(destination: str) -> str:
    """Return the local IP address that routes to another one, or "" if there is no route."""
    # Connecting a UDP socket consults the routing table without sending a packet.
    family = socket.AF_INET6 if ":" in destination else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.connect((destination.encode(), DISCARD_PORT))
        return str(sock.getsockname()[0])
    return ""


class _DnsLookup(threading.Thread):
    """A lookup can't be interrupted, so cancellation abandons its daemon thread."""

    def __init__(self, host: str, port: int, party: str) -> None:
        super().__init__(name=f"microos-dns {host}", daemon=True)
        self.host = host
        self.party = party
        self.addresses: Future[Sequence[Address]] = Future()
        self.has_ended = trio.Event()
        self._port = port
        self._loop = trio.lowlevel.current_trio_token()

    def run(self) -> None:
        # Passing a string would load the IDNA codec, even for an IP address.
        name = self.host.encode() if self.host.isascii() else self.host
        try:
            results = socket.getaddrinfo(name, self._port, type=socket.SOCK_STREAM)
            addresses = dict.fromkeys(_address(sockaddr) for *_, sockaddr in results)
            self.addresses.set_result(tuple(addresses))
        except Exception as error:
            self.addresses.set_exception(error)
        with suppress(trio.RunFinishedError):
            self._loop.run_sync_soon(self.has_ended.set)


def _may_look_up(host: str, party: str) -> bool:
    running = [each for each in threading.enumerate() if isinstance(each, _DnsLookup)]
    own_hosts = [each.host for each in running if each.party == party]
    share = SHARE_OF_FREE_LOOKUPS * (ALL_LOOKUPS_MAX - len(running))
    return len(own_hosts) < share and own_hosts.count(host) < LOOKUPS_MAX


async def _connect(sock: socket.socket, to: Address) -> None:
    """Connect without blocking the event loop.

    Raises:
        ConnectionRefusedError: If nothing is listening at the address.
        OSError: If the connection fails for any other reason.
    """
    await trio.lowlevel.checkpoint()
    try:
        sock.connect((to.host, to.port))
    except BlockingIOError:
        await trio.lowlevel.wait_writable(sock)
        code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code != 0:
            raise OSError(code, f"cannot connect to {to}: {os.strerror(code)}") from None
    try:
        is_self_connection = sock.getsockname() == sock.getpeername()
    except OSError as error:
        raise ConnectionResetError(errno.ECONNRESET, f"{to} reset the connection") from error
    if is_self_connection:
        # TCP simultaneous open: the kernel picked the destination port as our local port.
        raise ConnectionRefusedError(errno.ECONNREFUSED, f"connection to {to} refused")


@contextmanager
def _new_socket(address: Address, kind: socket.SocketKind) -> Iterator[socket.socket]:
    """Yield a non-blocking socket for a numeric address, and close it if the block fails."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    if not _is_usable(address, family):
        raise OSError(
            errno.EADDRNOTAVAIL, f"expected a numeric address, got {address}; resolve it first"
        )
    sock = socket.socket(family, kind)
    close_in_children(sock, socket.socket.close)
    sock.setblocking(False)
    if family == socket.AF_INET6:
        platform.try_socket_option(sock, socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    try:
        yield sock
    except BaseException:
        close_socket(sock)
        raise


def _is_usable(address: Address, family: int) -> bool:
    """Return whether an address is numeric, of this family, and has a valid port."""
    if not 0 <= address.port <= 65535:
        return False
    host, percent, zone = address.host.partition("%")
    if percent and not (family == socket.AF_INET6 and zone.isascii() and zone.isalnum()):
        return False
    try:
        socket.inet_pton(family, host)
    except OSError, ValueError:  # ValueError: the string contains NUL or a lone surrogate.
        return False
    return True


def _exceeds_descriptor_budget(descriptor: int) -> bool:
    """Return whether the process is close to its file descriptor limit. Threads: any.

    The kernel always allocates the lowest free descriptor, so all lower numbers must be in use.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return limit != resource.RLIM_INFINITY and descriptor >= limit - limits.DESCRIPTORS_RESERVED


def _address(
    sockaddr: str | tuple[str, int] | tuple[str, int, int, int] | tuple[int, bytes],
) -> Address:
    if isinstance(sockaddr, str):
        return LOCAL
    return Address(str(sockaddr[0]), int(sockaddr[1]))


def close_socket(sock: socket.socket) -> None:
    """Close the socket, raising `ClosedResourceError` in any waiting tasks. Idempotent.

    Threads: any.
    """
    if sock.fileno() >= 0:
        if trio.lowlevel.in_trio_run():
            trio.lowlevel.notify_closing(sock)
        sock.close()
