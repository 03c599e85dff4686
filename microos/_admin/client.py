"""A client for control connections. It uses a blocking socket and does not need trio.

    with Client("127.0.0.1:7946", cluster="local", timeout=5.0) as client:
        members = client.call("members")
        with client.stream("config.watch", path="orders") as states:
            for state in states: ...

A client sends one request at a time. Every wait has a deadline. While a stream runs, the node
sends heartbeats, and the client gives up if none arrives. An error that the node raises
is raised here as well. With a secret the connection uses TLS, and the node must prove that it
knows the secret.
"""

from __future__ import annotations

import socket
import time
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from importlib import import_module
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from microos._admin.frames import (
    CONNECTION_ID,
    HEARTBEAT_TIMEOUT,
    ControlMessage,
    MessageAssembler,
    decode_value,
    encode_body,
    pack_message,
)
from microos._admin.registry import operations
from microos._base import limits
from microos._base.hashing import label_hash
from microos._base.types import DEFAULT_NODE, parse_address
from microos._net import wire
from microos._net.local import NAME, sockets
from microos._net.wire import Channel, FrameReader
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
    from microos._admin.tls_socket import TlsSocket

TIMEOUT_GRACE = 1.0
"""Extra time that the client waits, so that the more precise error of the node arrives [s]."""


class ControlClient(AbstractContextManager["ControlClient"]):
    """One connection to one node. A context manager."""

    def __init__(
        self,
        address: str,
        *,
        cluster: str,
        timeout: float,
        secret: str | None = None,
        token: str = "",
    ) -> None:
        """Connect.

        Args:
            address: HOST:PORT of any node, or the path of its Unix socket or data directory.
                Empty: a node of this user on this machine, else the one at `DEFAULT_NODE`.
            cluster: Label of the cluster.
            timeout: Longest wait for the connection and for each answer [s].
            secret: The cluster secret. None: do not encrypt. Then a node that has a secret serves
                only its own user, through its Unix socket.
            token: Of the account for which the requests are made.

        Raises:
            RejectedError: The address has another form.
            SettingsError: The secret is not valid.
            UnauthorizedError: The node has another secret.
            UnavailableError: No node answers at the address.
        """
        self.address = address or DEFAULT_NODE
        self.timeout = timeout
        self._token = token
        self._last_id = 0
        self._replies: deque[ControlMessage] = deque()
        self._reader = FrameReader()
        self._assembler = MessageAssembler()
        self._head: bytes | None = b""
        plain = _connect(address, cluster, timeout, has_secret=secret is not None)
        self._socket: socket.socket | TlsSocket = plain
        if secret is not None and plain.family != socket.AF_UNIX:
            try:
                self._socket = _start_tls(plain, address, cluster, secret)
            except MicroosError:
                plain.close()
                raise
        self._send(wire.pack_preface(label_hash(cluster), wire.FLAG_CONTROL))

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. The node releases the locks held through it."""
        self._socket.close()

    def call(self, operation: str, /, **arguments: Any) -> Any:
        """Return the result of an admin operation, or the first item of a stream.

        Raises:
            UnavailableError, UncertainError: If the node doesn't respond within the timeout.
            MicroosError: The error that the node raised.
        """
        request = self._start(operation, arguments)
        deadline = time.monotonic() + self.timeout + TIMEOUT_GRACE
        while (response := self._response(operation, request, deadline)).metadata:
            if response.body:
                break
        return decode_value(response.body)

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
            # The node may have sent a reason before it closed the connection.
            raise self._pending_error() or self._closed(error) from error

    def _response(self, operation: str, request: int, deadline: float) -> ResponseFrame:
        """Return the next response to a request, or raise the error that the node has sent.

        Raises:
            UnavailableError: If none arrives before the deadline, or the connection is closed.
            UncertainError: In place of that, if the operation may have changed something.
        """
        while True:
            try:
                reply = self._next_reply(deadline)
            except UnavailableError as error:
                if operation in operations() and operations()[operation].is_mutation:
                    raise UncertainError(
                        f"{error}; the change may have happened, so check before repeating it",
                        reason=error.reason,
                    ) from error
                raise
            if isinstance(reply, FailureFrame) and reply.id in (CONNECTION_ID, request):
                raise frame_to_error(reply)
            if isinstance(reply, ResponseFrame) and reply.id == request:
                return reply

    def _next_reply(self, deadline: float) -> ControlMessage:
        while not self._replies:
            left = deadline - time.monotonic()
            if left <= 0:
                raise UnavailableError(
                    f"the node at {self.address} did not answer within {self.timeout:g} s; "
                    "try another with --node or wait longer with --timeout"
                )
            # The operating system refuses very long timeouts.
            self._socket.settimeout(min(left, 3600.0))
            try:
                data = self._socket.recv(64 * limits.KIB)
            except TimeoutError:
                continue
            except OSError as error:
                raise self._closed(error) from error
            if not data:
                raise self._closed(None)
            self._take(data)
        return self._replies.popleft()

    def _take(self, data: bytes) -> None:
        """Decode frames. A node that refuses the connection sends a preface first."""
        if self._head is not None:
            self._head += data
            if len(self._head) < wire.PREFACE_SIZE:
                return
            data, self._head = self._head, None
            if data[:2] == wire.MAGIC:
                data = data[wire.PREFACE_SIZE :]
        for channel, body in self._reader.feed(data):
            if channel is Channel.LINK:
                raise _rejection_error(self.address, body)
            if channel is Channel.CONTROL:
                self._replies.extend(self._assembler.feed(body))

    def _pending_error(self) -> MicroosError | None:
        try:
            reply = self._next_reply(time.monotonic() + TIMEOUT_GRACE)
        except MicroosError as error:
            return error
        return frame_to_error(reply) if isinstance(reply, FailureFrame) else None

    def _closed(self, error: OSError | None) -> UnavailableError:
        why = f": {error.strerror or error}" if error else ""
        return UnavailableError(
            f"the node at {self.address} closed the connection{why}; try again or another node"
        )


class ControlStream(AbstractContextManager["ControlStream"], Iterator[Any]):
    """The values of a running request: a context manager and an iterator."""

    def __init__(self, client: ControlClient, operation: str, request: int) -> None:
        self._client = client
        self._operation = operation
        self._request = request
        self._over = False
        self.silence_max = HEARTBEAT_TIMEOUT
        """Time without any message after which the node is given up [s]."""

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        try:
            self.close()
        except MicroosError:
            if error is None:
                raise

    def __next__(self) -> Any:
        """Return the next value.

        Raises:
            UnavailableError: The connection was closed, or nothing arrived for `silence_max`.
            MicroosError: The error that ended the stream, such as `LeaseLostError`.
        """
        while not self._over:
            deadline = time.monotonic() + self.silence_max
            try:
                response = self._client._response(self._operation, self._request, deadline)
            except MicroosError:
                self._over = True
                raise
            self._over = not response.metadata
            if response.body:
                return decode_value(response.body)
        raise StopIteration

    def cancel(self) -> None:
        """Ask the node to end the stream. Iteration then stops. Callable from any thread."""
        if not self._over:
            self._client._send(pack_message(CancelFrame(self._request, CancelReason.CALLER)))

    def close(self) -> None:
        """End the stream and wait until the node has released its locks.

        Raises:
            MicroosError: The error that ended the stream.
        """
        self.cancel()
        for _ in self:
            pass


def _connect(address: str, cluster: str, timeout: float, *, has_secret: bool) -> socket.socket:
    """Return a socket connected to the node, through its Unix socket if possible.

    With a secret, HOST:PORT always uses TCP, so that the secret is checked.
    """
    if "/" in address:
        path = Path(address)
        return _connect_locally(path / NAME if path.is_dir() else path, timeout)
    if not (address and has_secret):
        for path in sockets(cluster, address):
            with suppress(UnavailableError):
                return _connect_locally(path, timeout)
    address = address or DEFAULT_NODE
    try:
        parsed = parse_address(address)
    except ValueError as error:
        raise RejectedError(f"--node: {error}") from error
    if has_secret:
        # Before the connection, because the node waits only briefly for the handshake.
        import_module("microos._admin.tls_socket")
    try:
        return socket.create_connection((parsed.host, parsed.port), timeout)
    except OSError as error:
        raise UnavailableError(
            f"no node answers at {address}: {error.strerror or error}; "
            "start one with microos-node, or pass the address of another with --node HOST:PORT"
        ) from error


def _connect_locally(path: Path, timeout: float) -> socket.socket:
    connected = socket.socket(socket.AF_UNIX)
    try:
        connected.settimeout(timeout)
        connected.connect(str(path))
        return connected
    except OSError as error:
        connected.close()
        raise UnavailableError(
            f"no node answers at {path}: {error.strerror or error}; only the user who runs the "
            "node can use its socket, and others need --node HOST:PORT"
        ) from error


def _start_tls(plain: socket.socket, address: str, cluster: str, secret: str) -> TlsSocket:
    """Return the socket with TLS, after verifying that the node knows the secret."""
    # Imported here because OpenSSL takes long to import and only a secret needs it.
    from microos._admin.tls_socket import TlsSocket
    from microos._security.keyring import DecryptionError

    try:
        return TlsSocket(plain, cluster=cluster, secret=secret)
    except DecryptionError as error:
        raise UnauthorizedError(
            f"the node at {address} does not belong to cluster {cluster!r} or has another secret; "
            "pass its label with --cluster LABEL, or its secret with --secret-file FILE",
            reason="unauthenticated",
        ) from error
    except OSError as error:
        raise UnavailableError(
            f"the node at {address} closed the connection during the TLS handshake "
            f"({error.strerror or error}); try again, and if it has no secret, pass none here"
        ) from error
    except ValueError as error:
        raise SettingsError([f"secret: {error}"]) from error


def _rejection_error(address: str, body: bytes) -> MicroosError:
    """Return the error for a refused connection: `[kind, reason]` on the link channel."""
    try:
        _, reason = msgspec.msgpack.decode(body, type=tuple[int, str])
    except msgspec.MsgspecError:
        reason = "unreadable"
    if reason == "cluster":
        return RejectedError(
            f"the node at {address} belongs to a cluster with another label; "
            "pass its label with --cluster LABEL",
            reason="cluster",
        )
    if reason == "plain":
        return UnauthorizedError(
            f"the node at {address} requires the cluster secret; "
            "pass --secret-file FILE or set MICROOS_SECRET, or run the command without --node as "
            "the user who runs the node",
            reason="unauthenticated",
        )
    return UnavailableError(
        f"the node at {address} refused the connection ({reason}); try again or another node"
    )
