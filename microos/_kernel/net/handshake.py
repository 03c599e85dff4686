"""The handshake on a new connection between two nodes, and its graceful close.

    dialer                                 acceptor
      preface, Hello ─────────────────────▶
                     ◀───────────────────── preface, Hello    (or Bye, with a reason for rejection)
      UseLink, frames … ──────────────────▶                   (or Bye, if it was only a test)
                     ◀───────────────────── frames …

If the cluster has a secret, a TLS handshake comes first and protects all of these messages
(`tls_stream.py`). Otherwise, both ends first prove that they belong to the same user
(`_base/security/user_credential.py`), and the connection stays unencrypted:

      preface with FLAG_USER, nonce ──────▶
                     ◀───────────────────── preface with FLAG_USER, nonce, proof
      proof ──────────────────────────────▶                   (or zeros, if theirs was invalid)

Each proof covers its sender's role, both nonces and the connection's two addresses.

After reading the peer's `Hello`, the dialer decides whether to use the connection as a link, so
dialing just to test an address never disturbs an active link.

`Bye` is always the last frame that a node sends, and the receiver responds by closing the
connection. The sender keeps reading until the connection is closed, to avoid a TCP reset that could
discard in-flight data.

Messages on the `LINK` channel are MessagePack arrays `[kind, …]`:

| kind | message | fields |
|---|---|---|
| 0 | Hello | node ID, boot ID, name, address, label, cluster, version, service, age |
| 1 | UseLink | connection ID |
| 4 | UseData | endpoint, connection ID |
| 5 | DataAccepted | loop endpoints |
| 7 | PathRequest | dial back, padding |
| 8 | PathResponse | source, dial back, padding |
| 9 | LinkKeepalive | received |
| 10 | LinkAck | received |
| 12 | Bye | reason |
| 13 | ResumeRequest | connection ID, generation, start, sent, received, is receiving |
| 14 | ResumeResponse | verdict, received |

Threads: node only.
"""

from collections import deque
from typing import Annotated, Literal

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.security.keyring import DecryptionError
from microos._base.security.user_credential import NO_PROOF, NONCE_SIZE, PROOF_SIZE, UserCredential
from microos._base.timing.clock import Clock
from microos._base.types import Address, BootId, NodeId
from microos._kernel.net import wire
from microos._kernel.net.network import ByteStream, TlsSession, TlsSessionFactory
from microos._kernel.net.wire import Channel, FrameReader
from microos.errors import RemoteProtocolError

CHUNK = 64 * limits.KIB
"""Maximum bytes per read."""

MESSAGE_MAX = limits.FRAME_HEADER + wire.BODY_MAX[Channel.LINK]
NODE_ID_LENGTH = 64
HOST_LENGTH = 255

_Reason = Annotated[str, msgspec.Meta(pattern="^[a-z_]{1,32}$")]


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """Identifies a node to its peer. This is the first frame in each direction."""

    node_id: Annotated[NodeId, msgspec.Meta(min_length=1, max_length=NODE_ID_LENGTH)]
    boot: Annotated[BootId, msgspec.Meta(ge=1)]
    name: Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)]
    address: Address
    """The address that the node listens on, as opposed to its connection's source address."""
    label: Annotated[str, msgspec.Meta(max_length=limits.LABEL_LENGTH)]
    """The full cluster label. The preface carries only its 32-bit hash."""
    cluster: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    """The cluster ID, which is empty before bootstrap."""
    version: int = wire.VERSION
    """The highest protocol version that the node supports."""
    service: Annotated[str, msgspec.Meta(max_length=limits.SERVICE_NAME_LENGTH)] = ""
    """The name of the node's first service, which is its identity in authorization policies."""
    age: float = 0.0
    """The process's uptime in seconds. If two processes share a node ID, the newer one exits."""


class UseLink(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Tells the acceptor that the dialer will use this connection as the link."""

    id: int = 0
    """A random number by which a `ResumeRequest` refers to this connection."""


class UseData(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Replaces `UseLink` to open a data connection (`data_connection.py`)."""

    endpoint: Annotated[str, msgspec.Meta(max_length=limits.ENDPOINT_LENGTH)]
    """The endpoint that the dialer wants to call, which decides who serves the connection."""
    id: int = 0


class DataAccepted(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Accepts a data connection."""

    loop_endpoints: tuple[str, ...]
    """The endpoints that the application's event loop serves. The node's thread serves the rest."""


class PathRequest(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Replaces `UseLink` on a connection that only tests the network (`reachability.py`)."""

    dial_back: bool = False
    """Whether the acceptor should test the address in the dialer's `Hello`."""
    padding: Annotated[bytes, msgspec.Meta(max_length=16 * limits.KIB)] = b""


class PathResponse(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Responds to a `PathRequest`, and echoes its padding."""

    source: Annotated[str, msgspec.Meta(max_length=HOST_LENGTH)]
    """The host that the connection came from."""
    dial_back: Annotated[str, msgspec.Meta(max_length=32)]
    """A `TcpOutcome`, or empty if no dial was made."""
    padding: bytes


class LinkKeepalive(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Acknowledges input like `LinkAck`, and asks the peer to do the same."""

    received: int


class LinkAck(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Reports how many bytes have arrived since the handshake."""

    received: int


class ResumeRequest(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Replaces `UseLink` to offer a replacement for a silent connection (`resumption.py`)."""

    id: int
    generation: int
    """How many times the connection has been replaced before."""
    start: int
    """The offset of the oldest byte that the dialer can replay."""
    sent: int
    received: int
    is_receiving: bool
    """Whether data has just arrived on the old connection."""


ResumeVerdict = Literal["resume", "wait", "unknown", "stalled"]


class ResumeResponse(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Accepts a replacement, keeps the old connection (`wait`), or declares it lost."""

    verdict: ResumeVerdict
    received: int = 0


class Bye(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Closes a connection gracefully. This is always the sender's last frame.

    `reason` is `leave`, `duplicate`, `protocol`, or the reason for rejecting a `Hello`.
    """

    reason: _Reason


LinkMessage = (
    Hello
    | UseLink
    | UseData
    | DataAccepted
    | PathRequest
    | PathResponse
    | LinkKeepalive
    | LinkAck
    | ResumeRequest
    | ResumeResponse
    | Bye
)

decode_link_message: Decoder[LinkMessage] = Decoder(LinkMessage)


def link_frame(message: LinkMessage) -> bytes:
    """Encode a link message as a frame. Threads: any."""
    return wire.pack_frame(Channel.LINK, encode(message))


def is_valid_address(address: Address) -> bool:
    """Return whether an address received from a peer has a valid host length and port."""
    return 0 < len(address.host) <= HOST_LENGTH and 0 < address.port <= 65535


class HandshakeConnection:
    """A new connection, which is read one message at a time until the handshake completes."""

    def __init__(self, stream: ByteStream) -> None:
        self.stream = stream
        self.certified_node: str | None = None
        """The node ID in the peer's certificate: "" for the CLI, or None without TLS."""
        self.certified_service = ""
        """The service name in the peer's certificate, or its node name if it has no service."""
        self.is_own_user = False
        """Whether the dialer has proved that it has the user credential."""
        self.is_handed_over = False
        """Whether the stream now belongs to a data connection, or replaces another stream."""
        self.reader = FrameReader()
        self.bytes_past_handshake = 0
        """The number of bytes that were received after the last handshake message.

        They belong to whatever the connection becomes, which counts them as its first input.
        """
        self._frames: deque[tuple[Channel, bytes]] = deque()

    async def first_bytes(self) -> bytes:
        """Read the 8-byte preface, stopping early at EOF or if the magic number is wrong.

        This never reads past the preface, because a TLS session may need the bytes that follow.
        """
        head = b""
        while len(head) < wire.PREFACE_SIZE:
            # Four bytes are enough for `describe_foreign`, and another protocol may send no more.
            if len(head) >= 4 and not head.startswith(wire.MAGIC):
                break
            data = await self.stream.receive_some(wire.PREFACE_SIZE - len(head))
            if not data:
                break
            head += data
        return head

    async def start_tls(self, session: TlsSession, clock: Clock, received: bytes = b"") -> None:
        """Upgrade the stream to TLS. `received` holds any bytes that were already read.

        Raises:
            DecryptionError: If the peer doesn't speak TLS or doesn't belong to this cluster.
            trio.BrokenResourceError: If the connection closes during the handshake.
        """
        from microos._kernel.net.tls_stream import start_tls

        tls_stream = await start_tls(self.stream, session, clock, received)
        self.stream = tls_stream
        self.certified_node = tls_stream.node_id
        self.certified_service = tls_stream.service

    async def secure_outbound(self, factory: TlsSessionFactory | None, clock: Clock) -> None:
        """Start TLS as the dialer if the cluster has a secret, or raise like `start_tls`."""
        if factory is not None:
            await self.start_tls(factory.dial(), clock)

    async def challenge_acceptor(self, credential: UserCredential, label: int) -> Bye | None:
        """Exchange proofs as the dialer, and return the reason if that fails.

        The exceptions are those of `exchange_hellos`.
        """
        credential.refresh()
        nonce = credential.nonce()
        await self.stream.send_all(wire.pack_preface(label, wire.FLAG_USER) + nonce)
        flags = await self.read_preface(label)
        if not flags & wire.FLAG_USER:
            # A node with a secret responds like this. We can't tell it from an impostor, which
            # must not get to choose the reason.
            return Bye("plain")
        their_nonce = await self._receive_exactly(NONCE_SIZE)
        proof = await self._receive_exactly(PROOF_SIZE)
        session = (nonce, their_nonce, self.stream.channel_binding())
        if not credential.verify(proof, "acceptor", *session):
            await self.stream.send_all(NO_PROOF)
            await self.first_bytes()  # Don't reset the connection before the peer has noticed.
            return Bye("other_user")
        await self.stream.send_all(credential.prove("dialer", *session))
        return None

    async def challenge_dialer(self, credential: UserCredential, label: int) -> None:
        """Exchange proofs as the acceptor, after reading a preface with `FLAG_USER`.

        Raises:
            DecryptionError: If the dialer doesn't have the credential.
            trio.BrokenResourceError: If the connection closes first.
        """
        their_nonce = await self._receive_exactly(NONCE_SIZE)
        credential.refresh()
        nonce = credential.nonce()
        session = (their_nonce, nonce, self.stream.channel_binding())
        preface = wire.pack_preface(label, wire.FLAG_USER)
        await self.stream.send_all(preface + nonce + credential.prove("acceptor", *session))
        proof = await self._receive_exactly(PROOF_SIZE)
        # The roles differ, or a stranger could send our own proof back to us.
        if not credential.verify(proof, "dialer", *session):
            raise DecryptionError("the peer belongs to another user", reason="other_user")
        self.is_own_user = True

    async def read_preface(self, label: int) -> int:
        """Return the flags of the peer's next preface, or raise like `exchange_hellos`."""
        head = await self.first_bytes()
        if not head:
            raise trio.BrokenResourceError("the peer closed the connection without responding")
        return unpack_first_bytes(head, label)

    async def _receive_exactly(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            part = await self.stream.receive_some(size - len(data))
            if not part:
                raise trio.BrokenResourceError("the connection closed during the handshake")
            data += part
        return data

    async def message(self) -> LinkMessage:
        """Return the next link message.

        Raises:
            RemoteProtocolError: If the peer sends anything else.
            trio.BrokenResourceError: If the connection closes first.
        """
        if not self._frames:  # An earlier read may have brought several frames.
            await self._receive_frames()
        channel, body = self._frames.popleft()
        self.bytes_past_handshake -= limits.FRAME_HEADER + len(body)
        if channel is not Channel.LINK:
            raise RemoteProtocolError(
                f"expected a frame on channel LINK, got channel {channel.name}"
            )
        return decode_link_message(body)

    async def _receive_frames(self) -> None:
        """Read until at least one frame is complete, or raise like `message`."""
        size = 0
        while not self._frames:
            if size > MESSAGE_MAX:  # Limit buffering for unknown peers.
                raise RemoteProtocolError(
                    f"expected a link message, got an oversized frame ({size} bytes so far)"
                )
            data = await self.stream.receive_some(CHUNK)
            if not data:
                raise trio.BrokenResourceError("the connection closed during the handshake")
            self._frames.extend(self.reader.feed(data))
            size += len(data)
            self.bytes_past_handshake += len(data)  # `message` deducts the frames that it takes.

    def take_frames(self) -> list[tuple[Channel, bytes]]:
        """Remove and return the frames that were buffered after the last handshake message."""
        frames = list(self._frames)
        self._frames.clear()
        return frames

    def abort(self) -> None:
        """Reset the connection, unless it has been handed over."""
        if not self.is_handed_over:
            self.stream.abort()

    async def send_and_close(self, data: bytes) -> None:
        """Send `data`, wait for the peer to close the connection, and then close our end.

        Closing with unread input would send a TCP reset, which could make the peer discard `data`.
        The caller is responsible for applying a timeout.
        """
        await self.stream.send_all(data)
        while await self.stream.receive_some(CHUNK):
            pass
        await self.stream.aclose()


async def exchange_hellos(
    connection: HandshakeConnection,
    label: int,
    me: Hello,
    credential: UserCredential | None = None,
    flags: int = 0,
) -> Hello | Bye:
    """Send our `Hello` on an outbound connection, and return the peer's `Hello` or `Bye`.

    Args:
        credential: What both ends must prove to have first, if the cluster has no secret.

    Raises:
        WrongClusterError: If the peer belongs to another cluster.
        RemoteProtocolError: If the peer isn't a microos node.
        trio.BrokenResourceError: If the peer closes the connection.
    """
    if credential is not None:
        rejection = await connection.challenge_acceptor(credential, label)
        if rejection is not None:
            return rejection
    await connection.stream.send_all(wire.pack_preface(label, flags) + link_frame(me))
    await connection.read_preface(label)
    response = await connection.message()
    if not isinstance(response, Hello | Bye):
        raise RemoteProtocolError(f"expected Hello or Bye, got {type(response).__name__}")
    return response


def unpack_first_bytes(head: bytes, label: int) -> int:
    """Validate the preface and return its flags.

    Raises:
        WrongClusterError: If the peer's cluster has a different label.
        RemoteProtocolError: If the bytes aren't a microos preface.
    """
    if len(head) < wire.PREFACE_SIZE:
        raise RemoteProtocolError(f"expected a microos preface, got {head!r}")
    return wire.unpack_preface(head, label)


def describe_foreign(head: bytes) -> str:
    """Classify an invalid connection by its first bytes."""
    if head[:4] in wire.HTTP_METHODS:
        return "http"
    if head.startswith(wire.TLS):
        return "encrypted"
    if wire.has_other_version(head):
        return "wrong_version"
    return "malformed" if head[:2] == wire.MAGIC else "foreign"
