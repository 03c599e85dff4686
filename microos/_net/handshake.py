"""The handshake of two nodes on a new connection, and its orderly end.

    dialler                                acceptor
      preface, Hello ─────────────────────▶
                     ◀───────────────────── preface, Hello    (or Bye with a reason to refuse)
      Use, frames … ──────────────────────▶                   (or Bye: it only probed the address)
                     ◀───────────────────── frames …

With a secret, a TLS handshake comes first and protects all of these messages (`tls_stream.py`).

The dialler decides whether the connection becomes a link, after it has read the Hello of the other
node. Dialling only to check an address therefore never disturbs a link in use.

`Bye` is the last frame of its sender, and the receiver then closes the connection. The sender keeps
reading until that happens, so that a reset destroys no data in flight.

`AdmissionRequest` replaces Hello on a connection of a machine that does not have the keys of the cluster
(`_cluster/admission/admission.py`).

Messages of channel `LINK`, MessagePack arrays `[kind, …]`:

| kind | message | fields |
|---|---|---|
| 0 | Hello | node, boot, name, address, label, cluster, version, service, age |
| 1 | Use | – |
| 2 | Admit | member, token |
| 3 | Admitted | secrets, number, traffic key, changes, members |
| 9 | Probe | number |
| 10 | Ack | number |
| 12 | Bye | reason |
"""

from collections import deque
from typing import Annotated

import msgspec
import trio

from microos._base import limits
from microos._base.clock import Clock
from microos._base.codec import Decoder, encode
from microos._base.types import Address, BootId, NodeId
from microos._net import wire
from microos._net.network import ByteStream
from microos._net.tls_stream import TlsSession, start_tls
from microos._net.wire import Channel, FrameReader
from microos.errors import RemoteProtocolError

CHUNK = 64 * limits.KIB
"""Largest single read [bytes]."""

MESSAGE_MAX = limits.FRAME_HEADER + wire.BODY_MAX[Channel.LINK]
NODE_TEXT = 64
HOST_TEXT = 255

_Key = Annotated[bytes, msgspec.Meta(min_length=limits.KEY_SIZE, max_length=limits.KEY_SIZE)]
_Reason = Annotated[str, msgspec.Meta(pattern="^[a-z_]{1,32}$")]


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """Introduces a node. The first frame in each direction."""

    node_id: Annotated[NodeId, msgspec.Meta(min_length=1, max_length=NODE_TEXT)]
    boot: Annotated[BootId, msgspec.Meta(ge=1)]
    name: Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)]
    address: Address
    """The address on which this node listens. The source address of its connection differs."""
    label: Annotated[str, msgspec.Meta(max_length=limits.LABEL_LENGTH)]
    """The full cluster label. The preface has only 32 bits of its hash."""
    cluster: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    """The cluster id; empty before bootstrap."""
    version: int = wire.VERSION
    """The newest protocol version that the node supports."""
    service: Annotated[str, msgspec.Meta(max_length=limits.SERVICE_NAME_LENGTH)] = ""
    """The first service of the process, for the rules of access."""
    age: float = 0.0
    """How long the process has run [s]. Of two processes with one id, the younger one ends."""


class UseLink(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The dialler uses this connection as the link."""


class RegisteredMember(msgspec.Struct, frozen=True, array_like=True):
    """A member, as the cluster has registered it."""

    node_id: Annotated[NodeId, msgspec.Meta(min_length=1, max_length=32)]
    name: Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)]
    key: Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]
    """Its `MemberKey.public`."""
    address: Address
    """Its address when it joined."""
    services: tuple[str, ...] = ()
    """The services that it may announce. Empty: all."""
    token: bytes = b""
    """SHA-256 of the secret of its join token."""
    since: int = 0
    """When it has joined [s since 1970]."""
    revoked: int = 0
    """When it was excluded [s since 1970]; 0: it is a member."""


class AdmissionRequest(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Asks for the keys of the cluster: for a new member, or for one that was away."""

    member: RegisteredMember
    token: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    """The secret of a join token. Empty: it is a member."""


class AdmissionResponse(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The keys and the members of the cluster."""

    secrets: Annotated[tuple[_Key, ...], msgspec.Meta(min_length=1, max_length=limits.KEYS_MAX)]
    """The first one seals stored values. The others open what they have sealed earlier."""
    number: int
    traffic: _Key
    """It seals all traffic. `number` increases when it is replaced."""
    changes: int
    """How often the members had changed."""
    members: tuple[RegisteredMember, ...]


class LinkProbe(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Asks for a sign of life. Any frame answers it, and an `LinkAck` does so at the latest."""

    number: int


class LinkAck(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Answers a `LinkProbe`."""

    number: int


class Bye(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """The last frame of its sender.

    The reason is `leave`, `duplicate`, `protocol`, or why a Hello was refused.
    """

    reason: _Reason


LinkMessage = Hello | UseLink | AdmissionRequest | AdmissionResponse | LinkProbe | LinkAck | Bye

decode_link_message: Decoder[LinkMessage] = Decoder(LinkMessage)


def link_frame(message: LinkMessage) -> bytes:
    """Return a link message as an encoded frame."""
    return wire.pack_frame(Channel.LINK, encode(message))


def is_valid_hello(address: Address) -> bool:
    """Return whether a received address is valid."""
    return 0 < len(address.host) <= HOST_TEXT and 0 < address.port <= 65535


class HandshakeConnection:
    """A new stream, read message by message until the handshake is done."""

    def __init__(self, stream: ByteStream) -> None:
        self.stream = stream
        self.certified_node: str | None = None
        """The node id in the peer's certificate, "" for the command line, None on a plain
        stream."""
        self.certified_service = ""
        """The service, or else the name of the node, in the same certificate."""
        self.certified_key = b""
        """The public key in the same certificate."""
        self.reader = FrameReader()
        self._frames: deque[tuple[Channel, bytes]] = deque()

    async def first_bytes(self) -> bytes:
        """Return the 8 bytes of the preface, or fewer if they cannot be a preface.

        Never reads beyond the preface, because a TLS session may have to read the bytes that
        follow.
        """
        head = b""
        while len(head) < wire.PREFACE_SIZE and not (len(head) >= 4 and head[:2] != wire.MAGIC):
            data = await self.stream.receive_some(wire.PREFACE_SIZE - len(head))
            if not data:
                break
            head += data
        return head

    async def seal(self, session: TlsSession, clock: Clock, received: bytes = b"") -> None:
        """Start TLS on the stream. `received` holds the bytes already read from it.

        Raises:
            DecryptionError: The peer does not use TLS, or does not belong to this cluster.
            trio.BrokenResourceError: The connection ended first.
        """
        sealed = await start_tls(self.stream, session, clock, received)
        self.stream = sealed
        self.certified_node, self.certified_service = sealed.node_id, sealed.service
        self.certified_key = sealed.key

    async def message(self) -> LinkMessage:
        """Return the next link message.

        Raises:
            RemoteProtocolError: The peer sent something else.
            trio.BrokenResourceError: The connection ended first.
        """
        size = 0
        while not self._frames:
            data = await self.stream.receive_some(CHUNK)
            if not data:
                raise trio.BrokenResourceError("the connection ended during the handshake")
            self._frames.extend(self.reader.feed(data))
            size += len(data)
            if not self._frames and size > MESSAGE_MAX:  # Unknown peers get no large buffer.
                raise RemoteProtocolError(
                    f"expected a link message, found {size} bytes of another frame"
                )
        channel, body = self._frames.popleft()
        if channel is not Channel.LINK:
            raise RemoteProtocolError(
                f"expected a frame on channel LINK, found one on {channel.name}"
            )
        return decode_link_message(body)

    def take_frames(self) -> list[tuple[Channel, bytes]]:
        """Return the frames that arrived together with the last message, and forget them."""
        frames = list(self._frames)
        self._frames.clear()
        return frames

    async def send_and_close(self, data: bytes) -> None:
        """Send the last data, wait until the peer closes, then close. The caller sets a timeout.

        Closing with unread input would reset the connection, and the reset could overtake the data.
        """
        await self.stream.send_all(data)
        while await self.stream.receive_some(CHUNK):
            pass
        await self.stream.aclose()


async def introduce(connection: HandshakeConnection, label: int, me: Hello) -> Hello | Bye:
    """Exchange Hellos on a connection that we dialled; return the peer's Hello, or its Bye.

    Raises:
        WrongClusterError: The peer belongs to another cluster.
        RemoteProtocolError: The peer is not a microos node.
        trio.BrokenResourceError: The peer closed the connection.
    """
    await connection.stream.send_all(wire.pack_preface(label) + link_frame(me))
    head = await connection.first_bytes()
    if not head:
        raise trio.BrokenResourceError("the peer closed the connection without an answer")
    unpack_first_bytes(head, label)
    answer = await connection.message()
    if not isinstance(answer, Hello | Bye):
        raise RemoteProtocolError(f"expected Hello or Bye, found {type(answer).__name__}")
    return answer


def unpack_first_bytes(head: bytes, label: int) -> int:
    """Return the flags of the preface.

    Raises:
        WrongClusterError: The peer belongs to a cluster with another label.
        RemoteProtocolError: The bytes are not a microos preface.
    """
    if len(head) < wire.PREFACE_SIZE:
        raise RemoteProtocolError(f"expected the preface of microos, found {head!r}")
    return wire.unpack_preface(head, label)
