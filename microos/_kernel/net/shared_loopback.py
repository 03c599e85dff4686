"""Gives the containers that share a data directory one loopback network.

Each container has a loopback interface of its own. A process that binds a loopback port therefore
also binds its *alias*, a Unix socket in the directory, which the other containers use instead:

    DATA_DIR/ports/PROTOCOL_HOST:PORT_CONTAINER_RANDOM.sock

Nothing above this module can tell the difference, so gossip, calls and authentication work as they
do within a container, whose own processes keep using TCP and UDP.

A port is in use if another container has a live alias of it. A process publishes its alias before
it looks for others, so of two that race, at least one sees the other. Names are never reused, so
anyone may remove an alias whose process has died.
"""

import errno
import os
import selectors
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from hashlib import sha256
from pathlib import Path

import trio

from microos._base import limits
from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._base.security.user_credential import is_private
from microos._base.types import Address, is_loopback_host, parse_address
from microos._kernel.net.network import ByteStream, StreamListener, UdpSocket
from microos._kernel.net.system import (
    BACKLOG,
    DATAGRAMS_PER_WAKE,
    SystemListener,
    SystemNetwork,
    SystemStream,
    SystemUdp,
    close_socket,
)

PORTS_DIRECTORY = "ports"

GREETING = b"\0"
"""The datagram by which a new process tells those of other containers that they aren't alone."""


class SharedLoopback:
    """The real network, in which loopback addresses also lead to a directory's other containers.

    Args:
        on_unshared: Told why a port has no alias. It still works within this container.
    """

    def __init__(self, data_dir: Path, on_unshared: Callable[[OSError], None]) -> None:
        self._directory = data_dir.absolute() / PORTS_DIRECTORY
        self._on_unshared = on_unshared
        self._container = sha256(platform.network_id().encode()).hexdigest()[:12]
        self._is_shared = False
        """Whether this process has published an alias, and so knows the directory to be private."""
        self._system = SystemNetwork()
        self.has_spare_descriptors = self._system.has_spare_descriptors
        self.resolve = self._system.resolve

    async def listen(self, address: Address) -> StreamListener:
        listener = await self._system.listen(address)
        alias = self._claim("tcp", listener)
        return listener if alias is None else _AliasedListener(listener, alias)

    async def udp(self, address: Address) -> UdpSocket:
        udp = await self._system.udp(address)
        alias = self._claim("udp", udp)
        return udp if alias is None else _AliasedUdp(udp, alias, lambda: self._elsewhere("udp"))

    async def dial(self, to: Address) -> ByteStream:
        await trio.lowlevel.checkpoint()
        if self._is_shared and (path := self._elsewhere("tcp").get(str(to))):
            with suppress(ConnectionRefusedError, FileNotFoundError):  # Its process has exited.
                return SystemStream(_connect(path, socket.SOCK_STREAM), to)
        return await self._system.dial(to)

    def _claim(self, protocol: str, bound: StreamListener | UdpSocket) -> _PortAlias | None:
        """Publish the alias of a socket, or return None if it needs none or can't have one.

        Raises:
            OSError: With EADDRINUSE if another container has the port. `bound` is then closed.
        """
        address = bound.address
        if not is_loopback_host(address.host):
            return None
        name = f"{protocol}_{address}_{self._container}_{os.urandom(6).hex()}.sock"
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        try:
            self._prepare_directory()
            alias = _PortAlias(self._directory / name, kind)
        except OSError as error:
            self._on_unshared(error)
            return None
        self._is_shared = True

        if str(address) in self._elsewhere(protocol):
            alias.close()
            bound.close()
            raise OSError(errno.EADDRINUSE, f"another container is using {address}")
        return alias

    def _prepare_directory(self) -> None:
        """Create the directory for this user alone, and remove the aliases of dead processes."""
        directory = self._directory
        directory.mkdir(mode=0o700, exist_ok=True)
        if not is_private(directory):
            if directory.is_symlink() or directory.stat().st_uid != os.geteuid():
                raise PermissionError(f"{directory} isn't this user's own directory; remove it")
            directory.chmod(0o700)  # Kubernetes opens a volume's files to its `fsGroup`.
        for path in directory.glob("*_*_*_*.sock"):
            if platform.is_dead_socket(path):
                path.unlink(missing_ok=True)

    def _elsewhere(self, protocol: str) -> dict[str, Path]:
        """Return the aliases that other containers have published, by address."""
        aliases = {}
        with suppress(OSError):  # Without the directory, only this container can be reached.
            for name in os.listdir(self._directory):
                match name.split("_"):
                    case [its_protocol, address, container, _]:
                        if its_protocol == protocol and container != self._container:
                            aliases[address] = self._directory / name
        return aliases


class _PortAlias:
    """A bound Unix socket and its file."""

    def __init__(self, path: Path, kind: socket.SocketKind) -> None:
        self._path = path
        self.socket = _new_socket(kind)
        # Under its final name, it could be taken for dead before it is ready.
        draft = path.with_name(os.urandom(6).hex())
        try:
            with platform.socket_path(draft) as reachable:
                self.socket.bind(reachable)
            if kind == socket.SOCK_STREAM:
                self.socket.listen(BACKLOG)
            draft.rename(path)
        except BaseException:
            self.socket.close()
            raise

    def close(self) -> None:
        if self.socket.fileno() >= 0:  # In a fork it is closed already, and the file isn't ours.
            with suppress(OSError):
                self._path.unlink()
            close_socket(self.socket)


class _AliasedListener:
    """Accepts the connections of a TCP port and of its alias."""

    def __init__(self, listener: StreamListener, alias: _PortAlias) -> None:
        self.address = listener.address
        self._listener = listener
        self._alias = alias
        self._alias_listener = SystemListener(alias.socket)
        self._accepted: list[ByteStream] = []

    async def accept(self) -> ByteStream:
        await _wait_for_any(self._accepted, self._listener.accept, self._accept_from_alias)
        return self._accepted.pop(0)

    async def _accept_from_alias(self) -> ByteStream:
        stream = await self._alias_listener.accept()
        stream.peer = Address(self.address.host, 0)  # `LOCAL` would spare it the authentication.
        return stream

    def close(self) -> None:
        self._alias.close()
        self._listener.close()
        while self._accepted:
            self._accepted.pop().abort()


class _AliasedUdp:
    """A UDP socket and its alias, whose datagrams start with their source address and a NUL."""

    def __init__(
        self, udp: SystemUdp, alias: _PortAlias, elsewhere: Callable[[], dict[str, Path]]
    ) -> None:
        self.address = udp.address
        self._udp = udp
        self._alias = alias
        self._elsewhere = elsewhere
        self._either = selectors.DefaultSelector()
        """Readable when either socket is. A task for each would cost as much as gossip itself."""
        close_in_children(self._either, selectors.DefaultSelector.close)
        self._either.register(udp, selectors.EVENT_READ)
        self._either.register(alias.socket, selectors.EVENT_READ)
        others = elsewhere()
        self._is_alone = not others
        """Whether no other container is known, so that sending needn't read the directory."""
        for path in others.values():
            _send(path, GREETING)

    def send(self, data: bytes, to: Address) -> None:
        if not self._is_alone and self._alias.socket.fileno() >= 0:
            others = self._elsewhere()
            self._is_alone = not others
            path = others.get(str(to))
            if path is not None and _send(path, f"{self.address}\0".encode() + data):
                return
        self._udp.send(data, to)

    async def receive(self) -> list[tuple[bytes, Address]]:
        while self._udp.fileno() >= 0:
            await trio.lowlevel.wait_readable(self._either)
            if datagrams := self._udp.drain() + self._drain_alias():
                return datagrams
        raise trio.ClosedResourceError("the socket was closed")

    def _drain_alias(self) -> list[tuple[bytes, Address]]:
        datagrams = []
        for _attempt in range(DATAGRAMS_PER_WAKE):
            try:
                datagram = self._alias.socket.recv(limits.DATAGRAM_MAX + limits.KIB)
            except OSError:
                break  # The socket is empty or closed.
            self._is_alone = False  # So `send` must look for other containers' aliases.
            source, _, data = datagram.partition(b"\0")
            with suppress(ValueError):  # Without an address, it only announces its sender.
                datagrams.append((data, parse_address(source.decode())))
        return datagrams

    def close(self) -> None:
        if self._udp.fileno() >= 0 and trio.lowlevel.in_trio_run():
            trio.lowlevel.notify_closing(self._either)
        self._either.close()
        self._alias.close()
        self._udp.close()


async def _wait_for_any[T](results: list[T], *sources: Callable[[], Awaitable[T]]) -> None:
    """Wait until `results` isn't empty. Sources that finish together all add theirs."""
    if results:
        await trio.lowlevel.checkpoint()
        return
    errors: list[Exception] = []

    async def collect(source: Callable[[], Awaitable[T]]) -> None:
        try:
            results.append(await source())
        except (OSError, trio.ClosedResourceError) as error:
            errors.append(error)  # The nursery would wrap it in a group.
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for source in sources:
            nursery.start_soon(collect, source)
    if errors:
        raise errors[0]


def _new_socket(kind: socket.SocketKind) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, kind)
    close_in_children(sock, socket.socket.close)
    sock.setblocking(False)
    return sock


def _connect(path: Path, kind: socket.SocketKind) -> socket.socket:
    """Connect to an alias. Unlike with TCP, this succeeds or fails immediately."""
    with ExitStack() as on_failure, platform.socket_path(path) as reachable:
        sock = on_failure.enter_context(_new_socket(kind))
        sock.connect(reachable)
        on_failure.pop_all()
    return sock


def _send(path: Path, datagram: bytes) -> bool:
    """Send a datagram to an alias, and return whether it was delivered."""
    # Unread datagrams count against the sender's buffer, so on a shared socket, one paused process
    # could block those for all others.
    with suppress(OSError), _connect(path, socket.SOCK_DGRAM) as sock:
        sock.send(datagram)
        return True
    return False
