"""A blocking client for the control socket, which doesn't depend on trio.

    with ControlClient("127.0.0.1:7946", cluster="local", timeout=5.0) as client:
        members = client.call("members")
        with client.stream("config.watch", path="orders") as states:
            for state in states: ...

The client sends one request at a time, and every blocking operation has a timeout. While a stream
is open, the node sends heartbeats, and the client times out if the heartbeats stop. Errors raised
on the node are re-raised in the client.

Requests carry tokens and passwords, so the constructor authenticates the node before there can be
any: by the owner of a Unix socket, by TLS if a cluster secret is provided, and otherwise by the
user credential (`_base/security/user_credential.py`).
"""

import os
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from importlib import import_module
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from microos._admin.control.frames import (
    CONNECTION_ID,
    HEARTBEAT_TIMEOUT,
    ControlMessage,
    MessageAssembler,
    decode_value,
    encode_body,
    pack_message,
)
from microos._admin.operations import operations
from microos._base import limits
from microos._base.encoding.hashing import label_hash
from microos._base.process.platform import ROOT, peer_user_id, socket_path
from microos._base.security.paths import why_untrusted
from microos._base.security.user_credential import (
    ADMISSION_ADVICE,
    NO_PROOF,
    NONCE_SIZE,
    PROOF_SIZE,
    UserCredential,
)
from microos._base.types import Address, parse_address
from microos._kernel.net import wire
from microos._kernel.net.local import NAME, has_workers, socket_in, sockets
from microos._kernel.net.network import bind_channel
from microos._kernel.net.wire import Channel, FrameReader, WrongClusterError
from microos.errors import (
    MicroosError,
    RejectedError,
    SettingsError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.failure import frame_to_error
from microos.rpc.messages import (
    FOREVER_MS,
    CallFrame,
    CancelFrame,
    CancelReason,
    FailureFrame,
    ResponseFrame,
)

if TYPE_CHECKING:
    from microos._admin.control.tls_socket import TlsSocket

TIMEOUT_GRACE = 1.0
"""Seconds to wait beyond the timeout, so that the node's more specific error can still arrive."""

AGENT_POLL_INTERVAL = 0.05
"""Seconds between attempts to connect to a data directory whose member is restarting."""

_SILENT_NODE_ADVICE = (
    "try another node with --node, or increase --timeout; it may be starved of CPU time, so check "
    "the load and the CPU limit on its host"
)


class ControlClient(AbstractContextManager["ControlClient"]):
    """A control connection to one node, usable as a context manager."""

    def __init__(
        self,
        address: str,
        *,
        cluster: str,
        timeout: float,
        secret: str | None = None,
        token: str = "",
    ) -> None:
        """Connect to a node.

        Args:
            address: The HOST:PORT of any node, or the path of its Unix socket or data directory.
            cluster: The cluster label.
            timeout: Seconds to wait for the connection and for each response.
            secret: The cluster secret. Without it, only the nodes of the current user can be
                reached, and those that have a secret only through their Unix socket.
            token: The access token that authenticates the requests.

        Raises:
            RejectedError: If the address is malformed.
            SettingsError: If the secret is malformed.
            UnauthorizedError: If the node has a different secret, or belongs to another user.
            RemoteProtocolError: If the peer isn't a microos node.
            UnavailableError: If no node is reachable at the address.
        """
        self.address = address
        self.timeout = timeout
        self._token = token
        self._last_id = 0
        self._replies: deque[ControlMessage] = deque()
        """The messages that have been received, but not read yet."""
        self._reader = FrameReader()
        self._assembler = MessageAssembler()
        self._head = b""
        """The first bytes received, collected until there are enough to look for a preface."""
        self._is_past_preface = False

        # Authenticate the node before anything is sent that could contain a credential.
        plain = _connect(address, cluster, timeout, has_secret=secret is not None)
        self._plain = plain
        self._socket: socket.socket | TlsSocket = plain
        try:
            if plain.family == socket.AF_UNIX:
                pass  # `_connect` has already checked who owns the socket.
            elif secret is None:
                self._challenge_node(plain, label_hash(cluster))
            else:
                self._socket = _start_tls(plain, self.address, cluster, secret)
        except MicroosError:
            plain.close()
            raise

        # The preface tells the node that this is a control connection, not another node's link.
        self._send(wire.pack_preface(label_hash(cluster), wire.FLAG_CONTROL))

    def _challenge_node(self, plain: socket.socket, cluster_hash: int) -> None:
        """Verify that the node belongs to our user, and then prove that we do too.

        This is the handshake of `_kernel/net/handshake.py`: we are the dialer, and the node the
        acceptor.
        """
        deadline = time.monotonic() + self.timeout
        credential = UserCredential.of_this_process()
        our_nonce = credential.nonce()
        try:
            # The proofs cover both addresses, so they are worthless on any other connection.
            binding = bind_channel(plain.getsockname(), plain.getpeername())

            # Send our challenge. `FLAG_USER` asks to authenticate with the user credential.
            plain.sendall(wire.pack_preface(cluster_hash, wire.FLAG_USER) + our_nonce)
            preface = self._receive_exactly(wire.PREFACE_SIZE, deadline)
            if not wire.unpack_preface(preface, cluster_hash) & wire.FLAG_USER:
                raise _secret_required_error(self.address)

            # This may create the credential's file, so wait until we know that the node uses it.
            credential.refresh()

            # The node proves itself first, so an impostor gets neither our proof nor a request.
            node_nonce = self._receive_exactly(NONCE_SIZE, deadline)
            node_proof = self._receive_exactly(PROOF_SIZE, deadline)
            if not credential.verify(node_proof, "acceptor", our_nonce, node_nonce, binding):
                plain.sendall(NO_PROOF)
                raise _other_user_error(self.address)
            plain.sendall(credential.prove("dialer", our_nonce, node_nonce, binding))
        except WrongClusterError as error:
            raise _other_cluster_error(self.address) from error
        except OSError as error:
            raise self._closed_error(error) from error

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection, which releases any locks held through it."""
        self._socket.close()

    def fileno(self) -> int:
        """Return the connection's file descriptor."""
        return self._plain.fileno()

    def call(self, operation: str, /, **arguments: Any) -> Any:
        """Return the result of an admin operation, or the first item of a stream.

        Raises:
            UnavailableError, UncertainError: If the node doesn't respond within the timeout.
            MicroosError: The error that the node raised.
        """
        request = self._start(operation, arguments)
        deadline = time.monotonic() + self.timeout + TIMEOUT_GRACE
        while True:
            response = self._response(operation, request, deadline)
            is_heartbeat = bool(response.metadata) and not response.body
            if not is_heartbeat:
                return decode_value(response.body)
            if operation in operations() and operations()[operation].is_batched:
                deadline = time.monotonic() + self.timeout + HEARTBEAT_TIMEOUT

    def upload(self, operation: str, data: bytes, **options: Any) -> Any:
        """Call an operation with one piece of `data` after another, and return its last result."""
        # Even empty data is sent, so that the node rejects it.
        for start in range(0, max(len(data), 1), limits.MIB):
            end = start + limits.MIB
            result = self.call(operation, data=data[start:end], is_last=end >= len(data), **options)
        return result

    def stream(self, operation: str, /, **arguments: Any) -> ControlStream:
        """Start an admin operation that streams its results."""
        return ControlStream(self, operation, self._start(operation, arguments))

    def _start(self, operation: str, arguments: dict[str, Any]) -> int:
        self._last_id += 1
        budget_ms = ceil(min(1000 * self.timeout, FOREVER_MS))
        body = encode_body(arguments, "request")
        call = CallFrame(self._last_id, operation, budget_ms, 1, None, 0, body, token=self._token)
        self._send(pack_message(call))
        return call.id

    def _send(self, data: bytes) -> None:
        try:
            self._socket.settimeout(self.timeout)
            self._socket.sendall(data)
        except OSError as error:
            # The node may have sent an error before it closed the connection.
            raise self._pending_error() or self._closed_error(error) from error

    def _response(self, operation: str, request: int, deadline: float) -> ResponseFrame:
        """Return the next response to a request, or raise the error that the node sent.

        Raises:
            UnavailableError: If nothing arrives before the deadline, or the connection is closed.
            UncertainError: Raised instead of `UnavailableError` if the operation modifies state.
        """
        while True:
            try:
                reply = self._next_reply(deadline)
            except UnavailableError as error:
                if operation in operations() and operations()[operation].is_mutation:
                    raise UncertainError(
                        f"{error}; the change may have been applied, so verify the current state "
                        "before retrying",
                        reason=error.reason,
                    ) from error
                raise
            # Any other reply is left over from an earlier request, and is skipped.
            if isinstance(reply, FailureFrame) and reply.id in (CONNECTION_ID, request):
                raise frame_to_error(reply)
            if isinstance(reply, ResponseFrame) and reply.id == request:
                return reply

    def _next_reply(self, deadline: float) -> ControlMessage:
        while not self._replies:
            self._feed(self._receive(64 * limits.KIB, deadline))
        return self._replies.popleft()

    def _receive_exactly(self, size: int, deadline: float) -> bytes:
        data = b""
        while len(data) < size:
            data += self._receive(size - len(data), deadline)
        return data

    def _receive(self, size_max: int, deadline: float) -> bytes:
        """Return at least one byte, or raise `UnavailableError`."""
        while True:
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                raise UnavailableError(
                    f"the node at {self.address} did not respond within {self.timeout:g} s; "
                    f"{_SILENT_NODE_ADVICE}"
                )
            # Cap the timeout, because the operating system rejects very large values.
            self._socket.settimeout(min(remaining, 3600.0))
            try:
                data = self._socket.recv(size_max)
            except TimeoutError:
                continue
            except OSError as error:
                raise self._closed_error(error) from error
            if not data:
                raise self._closed_error(None)
            return data

    def _feed(self, data: bytes) -> None:
        """Decode incoming bytes, skipping the preface that precedes a connection rejection."""
        if not self._is_past_preface:
            self._head += data
            if len(self._head) < wire.PREFACE_SIZE:
                return
            data = self._head
            self._is_past_preface = True
            if data[:2] == wire.MAGIC:
                data = data[wire.PREFACE_SIZE :]
        for channel, body in self._reader.feed(data):
            if channel is Channel.LINK:
                raise _rejection_error(self.address, _reason_of(body))
            if channel is Channel.CONTROL:
                self._replies.extend(self._assembler.feed(body))

    def _pending_error(self) -> MicroosError | None:
        try:
            reply = self._next_reply(time.monotonic() + TIMEOUT_GRACE)
        except MicroosError as error:
            return error
        return frame_to_error(reply) if isinstance(reply, FailureFrame) else None

    def _closed_error(self, error: OSError | None) -> UnavailableError:
        detail = f": {error.strerror or error}" if error else ""
        advice = "retry, or try another node"
        if not (self._head or self._is_past_preface):
            advice += ", and check that it runs the same release of microos"
        return UnavailableError(
            f"the node at {self.address} closed the connection{detail}; {advice}"
        )


class ControlStream(AbstractContextManager["ControlStream"], Iterator[Any]):
    """An iterator over the items of a streaming operation, usable as a context manager."""

    def __init__(self, client: ControlClient, operation: str, request: int) -> None:
        self._client = client
        self._operation = operation
        self._request = request
        self._finished = False
        self.heartbeat_timeout = HEARTBEAT_TIMEOUT
        """Seconds without any message after which the node is considered unreachable."""

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        try:
            self.close()
        except MicroosError:
            if error is None:
                raise

    def __next__(self) -> Any:
        """Return the next item.

        Raises:
            UnavailableError: If the connection is closed or the heartbeats stop.
            MicroosError: The error that ended the stream, such as `LeaseLostError`.
        """
        while not self._finished:
            deadline = time.monotonic() + self.heartbeat_timeout
            try:
                response = self._client._response(self._operation, self._request, deadline)
            except MicroosError:
                self._finished = True
                raise
            self._finished = not response.metadata  # Only the final frame lacks `MORE`.
            if response.body:
                return decode_value(response.body)
        raise StopIteration

    def cancel(self) -> None:
        """Ask the node to end the stream, which stops the iteration. This method is thread-safe."""
        if not self._finished:
            self._client._send(pack_message(CancelFrame(self._request, CancelReason.CALLER)))

    def close(self) -> None:
        """Cancel the stream and wait until the node has released any locks that the stream holds.

        Raises:
            MicroosError: The error that ended the stream.
        """
        self.cancel()
        for _ in self:
            pass


def _connect(address: str, cluster: str, timeout: float, *, has_secret: bool) -> socket.socket:
    """Return a socket connected to the node, preferring its Unix socket.

    If both HOST:PORT and a secret are given, TCP is always used, so that the TLS handshake verifies
    the secret.
    """
    if "/" in address:
        path = Path(address)
        if os.path.exists(path) and not os.path.isdir(path):
            return _connect_locally(path, timeout)
        return _connect_to_directory(path, timeout)

    if not has_secret:
        for path in sockets(cluster, address):
            try:
                return _connect_locally(path, timeout)
            except UnavailableError:
                continue  # The socket may be left over from a node that has exited.
    return _connect_over_tcp(address, timeout, needs_tls=has_secret)


def _connect_over_tcp(address: str, timeout: float, *, needs_tls: bool) -> socket.socket:
    """Connect to HOST:PORT. The caller performs the TLS handshake, if there is to be one."""
    try:
        parsed = parse_address(address)
    except ValueError as error:
        raise RejectedError(f"--node: {error}") from error
    if needs_tls:
        # Perform this slow import before connecting, so that it doesn't count against the node's
        # short handshake timeout.
        import_module("microos._admin.control.tls_socket")
    try:
        return _connect_remotely(parsed, timeout)
    except OSError as error:
        raise UnavailableError(
            f"cannot connect to a node at {address}: {error.strerror or error}; start a node with "
            "microos-node, or specify a different address with --node HOST:PORT"
        ) from error


def _connect_to_directory(directory: Path, timeout: float) -> socket.socket:
    """Connect to the node in a data directory, waiting while its workers start an agent."""
    deadline = time.monotonic() + timeout
    while True:
        # `socket_in` follows a symlink, after which nobody could tell who has made that.
        if problem := why_untrusted(directory / NAME):
            raise UnauthorizedError(
                f"nothing was sent to the node in {directory}: {problem}", reason="unauthenticated"
            )
        try:
            return _connect_locally(socket_in(directory), timeout)
        except UnavailableError as error:
            if isinstance(error.__cause__, PermissionError):
                raise  # Waiting won't help, and the error already explains the remedy.
            if time.monotonic() > deadline or not has_workers(directory):
                problem = "none is running there" if directory.exists() else "no such directory"
                raise UnavailableError(
                    f"cannot connect to a node in {directory.absolute()}: {problem}; start the "
                    "application that uses this data directory, or correct MICROOS_DATA_DIR or "
                    "MICROOS_NODE, in which a relative path starts at the working directory"
                ) from error
        time.sleep(AGENT_POLL_INTERVAL)


def _connect_remotely(address: Address, timeout: float) -> socket.socket:
    """Like `socket.create_connection`, except that the timeout also applies to the DNS lookup."""
    hosts: list[str] = []

    def resolve() -> None:
        with suppress(OSError, UnicodeError):
            results = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
            hosts.extend(str(sockaddr[0]) for *_, sockaddr in results)

    # A lookup can't be interrupted, so it runs in a daemon thread that we can abandon.
    lookup = threading.Thread(target=resolve, name="microos-dns", daemon=True)
    lookup.start()
    lookup.join(min(timeout, threading.TIMEOUT_MAX))
    if not hosts:
        raise OSError(f"cannot resolve {address.host!r}")
    # Try each address in turn, and report the error of the last one.
    for host in hosts[:-1]:
        with suppress(OSError):
            return socket.create_connection((host, address.port), timeout)
    return socket.create_connection((hosts[-1], address.port), timeout)


def _connect_locally(path: Path, timeout: float) -> socket.socket:
    """Connect to a Unix socket, and verify that a user whom we trust is listening on it."""
    connected = socket.socket(socket.AF_UNIX)
    try:
        connected.settimeout(timeout)
        with socket_path(path) as reachable:
            connected.connect(reachable)
        owner = peer_user_id(connected)
        if owner is None:  # This platform doesn't report the peer's user.
            owner = path.stat().st_uid
        is_trusted = _is_trusted_owner(owner, path)
    except OSError as error:
        connected.close()
        raise UnavailableError(
            f"cannot connect to a node at {path}: {error.strerror or error}; the socket is "
            "accessible only to the user running the node, so other users need --node "
            "HOST:PORT and the cluster secret"
        ) from error

    if not is_trusted:
        connected.close()
        raise UnauthorizedError(
            f"the socket {path} belongs to another user (UID {owner}), so nothing was sent to it; "
            "if that is the node that you meant, run the command as that user",
            reason="unauthenticated",
        )
    return connected


def _is_trusted_owner(owner: int, path: Path) -> bool:
    """Return whether the user who listens on a Unix socket may receive our credentials."""
    if owner in (os.geteuid(), ROOT):
        return True
    if os.geteuid() != ROOT:
        return False
    # Root administers other users' nodes, and identifies them by their path. That means nothing if
    # the path leads through a place such as /tmp, where anyone could have claimed the name.
    return not why_untrusted(path)


def _start_tls(plain: socket.socket, address: str, cluster: str, secret: str) -> TlsSocket:
    """Wrap a socket in TLS, verifying that the node has the cluster secret."""
    # Import lazily, because OpenSSL is slow to load and is only needed when a cluster secret is
    # configured.
    from microos._admin.control.tls_socket import TlsSocket
    from microos._base.security.keyring import DecryptionError

    try:
        return TlsSocket(plain, cluster=cluster, secret=secret)
    except DecryptionError as error:
        raise UnauthorizedError(
            f"the node at {address} does not belong to cluster {cluster!r} or uses a different "
            "secret; specify the cluster label with --cluster LABEL or the cluster secret with "
            "--secret-file FILE",
            reason="unauthenticated",
        ) from error
    except TimeoutError as error:
        raise UnavailableError(
            f"the node at {address} accepted the connection but did not respond; "
            f"{_SILENT_NODE_ADVICE}"
        ) from error
    except OSError as error:
        raise UnavailableError(
            f"the node at {address} closed the connection during the TLS handshake "
            f"({error.strerror or error}); retry, or omit the secret if the node is not "
            "configured with one"
        ) from error
    except ValueError as error:  # The secret is malformed.
        raise SettingsError([f"secret: {error}"]) from error


def _reason_of(body: bytes) -> str:
    """Return the reason in the `[kind, reason]` frame with which a node rejects a connection."""
    try:
        _, reason = msgspec.msgpack.decode(body, type=tuple[int, str])
    except msgspec.MsgspecError:
        return "unreadable"
    return reason


def _rejection_error(address: str, reason: str) -> MicroosError:
    """Translate the reason for which a node rejected our connection into an error with a remedy."""
    if reason == "other_user":
        return _other_user_error(address)
    if reason == "cluster":
        return _other_cluster_error(address)
    if reason == "plain":  # We connected without TLS.
        return _secret_required_error(address)
    return UnavailableError(
        f"the node at {address} rejected the connection ({reason}); retry, or try another node"
    )


def _other_user_error(address: str) -> UnauthorizedError:
    return UnauthorizedError(
        f"the node at {address} seems to belong to another user, so nothing was sent to it: "
        f"{ADMISSION_ADVICE}; if the node is yours, or you are root, pass its data directory "
        "to --node",
        reason="unauthenticated",
    )


def _other_cluster_error(address: str) -> RejectedError:
    return RejectedError(
        f"the node at {address} belongs to a cluster with a different label; specify the "
        "correct label with --cluster LABEL",
        reason="cluster",
    )


def _secret_required_error(address: str) -> UnauthorizedError:
    return UnauthorizedError(
        f"the node at {address} requires the cluster secret; pass --secret-file FILE or set "
        "MICROOS_SECRET, or run the command without --node as the user running the node",
        reason="unauthenticated",
    )
