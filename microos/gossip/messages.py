"""Gossip messages: in datagrams, on links, and results that the driver reports to the core.

A message is a MessagePack array whose first element is its type. A datagram carries an
array of messages; a frame on a link carries one message. Types:

    1 Ping        4 PingReq   7 Dead        10 DeadNotice     32 PushPull        36 Record
    2 Ack         5 Alive     8 Left        11 Digest         33 Buckets         37 StreamPing
    3 Nack        6 Suspect   9 UserState                     34 BucketRecords   38 StreamAck
                                                              35 RecordPull      39 Refuse

The decoder enforces the bounds of all lengths and numbers. It ignores additional fields at
the end of a message, so that later versions can add some.
"""

from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._base.codec import BatchDecoder, Decoder
from microos._base.types import Address, BootId, Incarnation, NodeId

PAGE_BYTES = limits.FRAME_SMALL - 4 * limits.KIB
"""Maximum bytes of records in one message on a link. Larger frames would delay Raft."""

STATE_KINDS = 64
"""Number of kinds of user state per member."""

PAGE_RECORDS = 8192
"""Maximum number of records in one message. In practice PAGE_BYTES is reached first."""

U8 = Annotated[int, Meta(ge=0, le=255)]
U16 = Annotated[int, Meta(ge=0, le=65_535)]
U32 = Annotated[int, Meta(ge=0, le=2**32 - 1)]
U64 = Annotated[int, Meta(ge=0)]
"""MessagePack has no larger integers, so no upper bound is needed."""

Proof = Annotated[bytes, Meta(max_length=64)]
"""The signature of the member that an announcement is about (`state.Prover`)."""

Counter = Annotated[Incarnation, Meta(ge=0, le=2**62)]
"""Far below 2^64, so that a refutation can always use a higher incarnation."""

Node = Annotated[NodeId, Meta(min_length=1, max_length=32)]
Boot = Annotated[BootId, Meta(ge=0)]
Name = Annotated[str, Meta(max_length=limits.NAME_LENGTH)]
Host = Annotated[str, Meta(max_length=255)]
Text = Annotated[str, Meta(max_length=255)]
Age = Annotated[float, Meta(ge=0.0, le=1e9)]
"""How long ago [s]. The bounds exclude NaN."""

Kind = Annotated[int, Meta(ge=0, lt=STATE_KINDS)]
Accusers = Annotated[tuple[Node, ...], Meta(max_length=16)]


class EvidenceKind(IntEnum):
    """The evidence behind an accusation."""

    SILENCE = 0
    REFUSED = 1


class NackReason(IntEnum):
    """Why a probe was not acknowledged."""

    SILENCE = 1
    """A relay received no Ack in the allowed time."""
    NOT_ME = 2
    """The Ping was meant for another process."""


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Ask whether the process `target` is alive."""

    seq: U64
    target: Boot
    incarnation: Counter
    """The sender's incarnation."""
    score: U8
    """The sender's health score."""
    cluster: U32
    """Low bits of the hash of the cluster id; 0: the sender knows none."""
    digest: U64
    count: U32


class PingAck(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Answer a Ping. A relay forwards the target's Ack as its own."""

    seq: U64
    incarnation: Counter
    score: U8
    cluster: U32
    digest: U64
    count: U32


class PingNack(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Report that a relayed probe got no answer, or that a Ping reached the wrong process."""

    seq: U64
    reason: NackReason


class PingReq(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Ask a relay to probe `target`."""

    seq: U64
    target: Boot
    host: Host
    port: U16
    allowed: U32
    """How long the sender still waits for the result [ms]."""


class AliveUpdate(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """A member's announcement about itself."""

    node_id: Node
    boot: Annotated[BootId, Meta(ge=1)]
    incarnation: Counter
    name: Name
    host: Host
    port: U16
    labels: Annotated[dict[Text, Text], Meta(max_length=64)]
    record_hash: U64
    """0: it has no record."""
    record_size: Annotated[int, Meta(ge=0, le=limits.RECORD_MAX)]
    brief: Annotated[bytes, Meta(max_length=limits.BRIEF_MAX)]
    """The record itself if it is small, otherwise empty."""
    proof: Proof = b""

    @property
    def address(self) -> Address:
        return Address(self.host, self.port)


class SuspectUpdate(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Report that `accuser` cannot reach a member."""

    node_id: Node
    incarnation: Counter
    accuser: Node
    evidence: EvidenceKind


class DeadUpdate(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Declare a suspect dead."""

    node_id: Node
    incarnation: Counter
    accusers: Accusers
    evidence: EvidenceKind
    age: Age
    name: Name = ""
    """Name and address are set in exchanges, so that nodes that never met it can ping it too."""
    host: Host = ""
    port: U16 = 0
    is_client: bool = False


class LeftUpdate(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Announce that a member has left, or that `by` asks to forget a dead member."""

    node_id: Node
    incarnation: Counter
    age: Age
    by: Node | None = None
    name: Name = ""
    host: Host = ""
    port: U16 = 0
    is_client: bool = False


class UserState(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """A small value that a higher layer attaches to a member.

    The latest version wins. Versions start anew with each process.
    """

    boot: Boot
    kind: Kind
    version: U64
    body: Annotated[bytes, Meta(max_length=limits.USER_STATE_MAX)]
    proof: Proof = b""


class DeadNotice(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Inform a member that it is listed as dead or left, so that it can refute."""

    incarnation: Counter
    state: Annotated[int, Meta(ge=2, le=3)]


class DigestMessage(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """The digest of the sender's table, sent while the table changes."""

    digest: U64
    count: U32


Record = AliveUpdate | SuspectUpdate | DeadUpdate | LeftUpdate | UserState
"""One record of an exchanged member table."""

Records = Annotated[list[Record], Meta(max_length=PAGE_RECORDS)]


class PushPull(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """The sender's whole table, or a page of it. Each page begins with the sender's Alive."""

    cluster: U32
    join: bool
    """Whether the sender is not yet a member and asks to join."""
    wants: bool
    """Whether the receiver should answer with its own table."""
    records: Records


class BucketDigests(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """The digests of the sender's sixteen buckets."""

    cluster: U32
    hashes: Annotated[tuple[U64, ...], Meta(min_length=16, max_length=16)]


class BucketRecords(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """The sender's records of the buckets in `mask`, or a page of them."""

    cluster: U32
    mask: U16
    wants: bool
    """Whether the receiver should answer with its records of these buckets."""
    records: Records


class RecordPull(msgspec.Struct, frozen=True, array_like=True, tag=35, gc=False):
    """Request the record of `node` with this hash, from `offset` on."""

    node_id: Node
    hash: U64
    offset: Annotated[int, Meta(ge=0, le=limits.RECORD_MAX)]


class RecordPart(msgspec.Struct, frozen=True, array_like=True, tag=36, gc=False):
    """Part of a record. Size 0: the sender does not have it."""

    node_id: Node
    hash: U64
    offset: Annotated[int, Meta(ge=0, le=limits.RECORD_MAX)]
    size: Annotated[int, Meta(ge=0, le=limits.RECORD_MAX)]
    body: Annotated[bytes, Meta(max_length=limits.FRAME_SMALL)]


class StreamPing(msgspec.Struct, frozen=True, array_like=True, tag=37, gc=False):
    """A probe over the link.

    With seq 0 it only opens a link to a monitored member. The loss of that link reveals a
    crash at once.
    """

    seq: U64


class StreamAck(msgspec.Struct, frozen=True, array_like=True, tag=38, gc=False):
    """Answer a StreamPing."""

    seq: U64


class JoinRejection(msgspec.Struct, frozen=True, array_like=True, tag=39, gc=False):
    """Refuse a join."""

    reason: Annotated[str, Meta(max_length=32)]
    """`name`: another member uses it. `other_cluster`: the clusters were created separately."""
    host: Host = ""
    """With `port`: the address of the member that uses the name."""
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
LinkMessage = (
    PushPull
    | BucketDigests
    | BucketRecords
    | RecordPull
    | RecordPart
    | StreamPing
    | StreamAck
    | JoinRejection
)

decode_datagram: BatchDecoder[DatagramMessage] = BatchDecoder(
    DatagramMessage, limit=limits.DATAGRAM_MESSAGES
)
decode_link: Decoder[LinkMessage] = Decoder(LinkMessage)


# The driver passes the following results to `receive`, like messages.


class DialCompleted(msgspec.Struct, frozen=True):
    """The result of a dial, including dials that the core did not request."""

    address: Address
    node_id: NodeId | None
    """The node that answered; None if none did."""
    boot: BootId | None
    outcome: str
    """`ok`, `refused`, `reset`, `timeout`, `failed`, or `rejected:` and a reason."""


class LinkClosed(msgspec.Struct, frozen=True, gc=False):
    """The last link to a process has ended."""

    node_id: NodeId
    boot: BootId
    clean: bool
    """Whether the other side closed it with a goodbye."""


Result = DialCompleted | LinkClosed
Message = DatagramMessage | LinkMessage | Result


class GossipSender(msgspec.Struct, frozen=True):
    """The sender of a message, as stated by its packet or link."""

    boot: BootId
    address: Address
    node_id: NodeId | None = None
    """Set only for messages on a link, because the link's handshake identifies the node."""
