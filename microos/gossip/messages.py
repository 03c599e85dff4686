"""Gossip messages for datagrams and links, and the results that the driver reports to the core.

A message is a MessagePack array whose first element is its type. A datagram carries an array of
messages, while a frame on a link carries just one. Where UDP doesn't get through, a `LinkPacket`
carries a datagram's payload over the link.

    in datagrams                           on links
    1 Ping          7 DeadUpdate           32 PushPull        36 RecordPart
    2 PingAck       8 LeftUpdate           33 BucketDigests   37 OpenLink
    3 PingNack      9 UserState            34 BucketRecords   38 LinkPacket
    4 PingReq      10 DeadNotice           35 RecordPull      39 JoinRejection
    5 AliveUpdate  11 DigestMessage
    6 SuspectUpdate

The decoder enforces bounds on all lengths and numbers. For forward compatibility, it ignores extra
fields at the end of a message.
"""

from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._base.encoding.codec import BatchDecoder, Decoder
from microos._base.types import Address, BootId, Incarnation, NodeId

PAGE_BYTES = limits.FRAME_SMALL - 4 * limits.KIB
"""Maximum bytes of records per link message. Larger frames would delay Raft traffic."""

STATE_KINDS = 64
"""Maximum number of distinct user state kinds per member."""

PAGE_RECORDS = 8192
"""Maximum number of records per message. In practice, `PAGE_BYTES` is reached first."""

ACCUSERS_MAX = 16
"""Maximum number of accusers that a `DeadUpdate` lists."""

U8 = Annotated[int, Meta(ge=0, le=255)]
U16 = Annotated[int, Meta(ge=0, le=65_535)]
U32 = Annotated[int, Meta(ge=0, le=2**32 - 1)]
U64 = Annotated[int, Meta(ge=0)]
"""Needs no upper bound, because MessagePack integers are limited to 64 bits."""


Counter = Annotated[Incarnation, Meta(ge=0, le=2**62)]
"""The bound is far below 2^64, so that a refutation can always use a higher incarnation."""

Node = Annotated[NodeId, Meta(min_length=1, max_length=32)]
Boot = Annotated[BootId, Meta(ge=0)]
Name = Annotated[str, Meta(max_length=limits.NAME_LENGTH)]
Host = Annotated[str, Meta(max_length=255)]
LabelString = Annotated[str, Meta(max_length=255)]
Age = Annotated[float, Meta(ge=0.0, le=1e9)]
"""An age in seconds. The bounds also exclude NaN."""

Kind = Annotated[int, Meta(ge=0, lt=STATE_KINDS)]
Accusers = Annotated[tuple[Node, ...], Meta(max_length=ACCUSERS_MAX)]


class EvidenceKind(IntEnum):
    """The evidence behind an accusation."""

    SILENCE = 0
    REFUSED = 1


class NackReason(IntEnum):
    """Why a probe was not acknowledged."""

    SILENCE = 1
    """The helper received no ack in time."""
    NOT_ME = 2
    """The ping was meant for a different process."""


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A probe that checks whether the process with boot ID `target` is alive."""

    seq: U64
    target: Boot
    incarnation: Counter
    """The sender's incarnation."""
    score: U8
    """The sender's health score."""
    cluster: U32
    """The low 32 bits of the cluster ID's hash, or 0 if the sender has no cluster ID yet."""
    digest: U64
    count: U32


class PingAck(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Acknowledges a `Ping`. In an indirect probe, the helper acks on behalf of the target."""

    seq: U64
    incarnation: Counter
    score: U8
    cluster: U32
    digest: U64
    count: U32


class PingNack(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Reports that an indirect probe timed out, or that a `Ping` reached the wrong process."""

    seq: U64
    reason: NackReason


class PingReq(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Asks a helper to probe `target` on the sender's behalf."""

    seq: U64
    target: Boot
    host: Host
    port: U16
    allowed: U32
    """How much longer the sender will wait for the result, in milliseconds."""


class AliveUpdate(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Announces that a member is alive, along with its address and metadata."""

    node_id: Node
    boot: Annotated[BootId, Meta(ge=1)]
    incarnation: Counter
    name: Name
    host: Host
    port: U16
    labels: Annotated[dict[LabelString, LabelString], Meta(max_length=64)]
    record_hash: U64
    """Hash of the member's record, or 0 if it has none."""
    record_size: Annotated[int, Meta(ge=0, le=limits.RECORD_MAX)]
    inline_record: Annotated[bytes, Meta(max_length=limits.BRIEF_MAX)]
    """The member record if it is small enough to inline, and empty otherwise."""

    @property
    def address(self) -> Address:
        return Address(self.host, self.port)


class SuspectUpdate(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Reports that `accuser` can't reach a member."""

    node_id: Node
    incarnation: Counter
    accuser: Node
    evidence: EvidenceKind


class DeadUpdate(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Declares that a suspected member is dead."""

    node_id: Node
    incarnation: Counter
    accusers: Accusers
    evidence: EvidenceKind
    age: Age
    name: Name = ""
    """Table exchanges include the name and address, so that any node can try to reconnect."""
    host: Host = ""
    port: U16 = 0
    is_client: bool = False


class LeftUpdate(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Announces that a member has left, or that node `by` has removed a dead member."""

    node_id: Node
    incarnation: Counter
    age: Age
    by: Node | None = None
    name: Name = ""
    host: Host = ""
    port: U16 = 0
    is_client: bool = False


class UserState(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """A small piece of metadata that a higher layer attaches to a member.

    The highest version wins. Version numbers are reset when the member restarts.
    """

    boot: Boot
    kind: Kind
    version: U64
    body: Annotated[bytes, Meta(max_length=limits.USER_STATE_MAX)]
    is_direct: bool = False
    """Whether its origin has sent it to every member, so that they needn't gossip it."""


class DeadNotice(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Notifies a member that it is listed as dead or left, giving it a chance to refute."""

    incarnation: Counter
    state: Annotated[int, Meta(ge=2, le=3)]


class DigestMessage(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """The digest of the sender's member table, piggybacked on gossip shortly after a change."""

    digest: U64
    count: U32


Record = AliveUpdate | SuspectUpdate | DeadUpdate | LeftUpdate | UserState
"""One record of an exchanged member table."""

Records = Annotated[list[Record], Meta(max_length=PAGE_RECORDS)]


class PushPull(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """One page of the sender's member table. Every page starts with the sender's `AliveUpdate`."""

    cluster: U32
    join: bool
    """Whether the sender isn't a member yet and is asking to join."""
    needs_reply: bool
    """Whether the receiver should respond with its own table."""
    records: Records
    is_last: bool = True
    """Whether this page completes the table."""


class BucketDigests(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """The digests of the sender's sixteen buckets."""

    cluster: U32
    hashes: Annotated[tuple[U64, ...], Meta(min_length=16, max_length=16)]


class BucketRecords(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """A page of the sender's records for the buckets in `mask`."""

    cluster: U32
    mask: U16
    needs_reply: bool
    """Whether the receiver should respond with its own records for these buckets."""
    records: Records


class RecordPull(msgspec.Struct, frozen=True, array_like=True, tag=35, gc=False):
    """Requests the member record with this hash, starting at `offset`."""

    node_id: Node
    hash: U64
    offset: Annotated[int, Meta(ge=0, le=limits.RECORD_MAX)]


class RecordPart(msgspec.Struct, frozen=True, array_like=True, tag=36, gc=False):
    """One chunk of a member record. A `size` of 0 means that the sender lacks the record."""

    node_id: Node
    hash: U64
    offset: Annotated[int, Meta(ge=0, le=limits.RECORD_MAX)]
    size: Annotated[int, Meta(ge=0, le=limits.RECORD_MAX)]
    body: Annotated[bytes, Meta(max_length=limits.FRAME_SMALL)]


class OpenLink(msgspec.Struct, frozen=True, array_like=True, tag=37, gc=False):
    """Opens a link to a monitored member, so that a crash is detected as soon as it breaks."""


class JoinRejection(msgspec.Struct, frozen=True, array_like=True, tag=39, gc=False):
    """Rejects a request to join."""

    reason: Annotated[str, Meta(max_length=32)]
    """`name` if the name is taken, or `other_cluster` if the nodes belong to different clusters."""
    host: Host = ""
    """Together with `port`, the address of the member that holds the name."""
    port: U16 = 0


DatagramMessage = (
    Ping
    | PingAck
    | PingNack
    | PingReq
    | AliveUpdate
    | SuspectUpdate
    | DeadUpdate
    | LeftUpdate
    | UserState
    | DeadNotice
    | DigestMessage
)


class LinkPacket(msgspec.Struct, frozen=True, array_like=True, tag=38):
    """The messages of a datagram, sent over TCP. Responses return the same way."""

    messages: Annotated[list[DatagramMessage], Meta(max_length=limits.DATAGRAM_MESSAGES)]


LinkMessage = (
    PushPull
    | BucketDigests
    | BucketRecords
    | RecordPull
    | RecordPart
    | OpenLink
    | LinkPacket
    | JoinRejection
)

decode_datagram: BatchDecoder[DatagramMessage] = BatchDecoder(
    DatagramMessage, limit=limits.DATAGRAM_MESSAGES
)
decode_link: Decoder[LinkMessage] = Decoder(LinkMessage)


# I/O results, which the driver passes to `receive` like network messages.


class DialCompleted(msgspec.Struct, frozen=True):
    """The result of a dial, whether or not the core requested it."""

    address: Address
    node_id: NodeId | None
    """The node that accepted the connection, if any."""
    boot: BootId | None
    outcome: str
    """`ok`, `refused`, `reset`, `timeout`, `failed`, or `rejected:` followed by a reason."""


class LinkClosed(msgspec.Struct, frozen=True, gc=False):
    """The last connection to a peer process has closed."""

    node_id: NodeId
    boot: BootId
    clean: bool
    """Whether the peer closed the connection gracefully."""


Result = DialCompleted | LinkClosed
Message = DatagramMessage | LinkMessage | Result


Route = Address | NodeId
"""Where to send a packet: to an address by UDP, or to a node over its link."""


class GossipSender(msgspec.Struct, frozen=True):
    """The sender of a message, according to its packet header or link."""

    boot: BootId
    address: Address
    node_id: NodeId | None = None
    """Set only for link messages, where the handshake has identified the node."""

    @property
    def is_link(self) -> bool:
        """Whether the message came over a TCP link, rather than in a UDP datagram."""
        return self.node_id is not None

    @property
    def route(self) -> Route:
        """The way back to the sender."""
        return self.node_id or self.address
