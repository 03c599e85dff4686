"""The core's effects, collected until the driver takes them.

Messages to one address within one step share packets. Free space in a packet carries
queued updates (piggybacking). A packet, including head and tail, never exceeds
`datagram_size`. Messages are never split; larger data travels over links.
"""

import msgspec

from microos._base import limits
from microos._base.codec import encode
from microos._base.types import Address, NodeId
from microos.gossip.broadcast import HEADER_SIZE, MESSAGES_MAX, BroadcastQueue, pack
from microos.gossip.diagnostics import Note
from microos.gossip.members import MemberFile
from microos.gossip.messages import DatagramMessage, LinkMessage


class DialRequest(msgspec.Struct, frozen=True):
    """A request for a new connection. The driver answers with a `Dialled` for the address."""

    address: Address
    node_id: NodeId | None
    """The node expected at the address, if known."""
    timeout: float
    """[s]"""


class GossipEffects(msgspec.Struct, frozen=True):
    """The actions that the driver performs, in this order."""

    persist: MemberFile | None
    """The new member file. It must be durable before any other effect is performed."""
    datagrams: tuple[tuple[Address, bytes], ...]
    """Payloads, without head and tail."""
    streams: tuple[tuple[NodeId, LinkMessage], ...]
    """Messages for the link to a node. The driver dials the node if there is no link."""
    dials: tuple[DialRequest, ...]
    notes: tuple[Note, ...]


class GossipOutbox:
    """Collects effects."""

    def __init__(self, datagram_size: int) -> None:
        self.room = datagram_size - limits.DATAGRAM_HEADER - limits.DATAGRAM_TAG - HEADER_SIZE
        """Maximum bytes of messages in one packet."""
        self._messages: dict[Address, list[bytes]] = {}
        self._packets: list[tuple[Address, bytes]] = []
        self._streams: list[tuple[NodeId, LinkMessage]] = []
        self._dials: list[DialRequest] = []
        self._notes: list[Note] = []
        self.persist: MemberFile | None = None

    def send(self, to: Address, message: DatagramMessage) -> None:
        """Send a message by datagram, together with others to the same address."""
        if to.host:
            self._messages.setdefault(to, []).append(encode(message))

    def packet(self, to: Address, payload: bytes) -> None:
        """Send a packet that is already encoded."""
        self._packets.append((to, payload))

    def stream(self, to: NodeId, message: LinkMessage) -> None:
        """Send a message over the link to a node."""
        self._streams.append((to, message))

    def dial(self, dial: DialRequest) -> None:
        """Request a connection."""
        self._dials.append(dial)

    def note(self, note: Note) -> None:
        """Report an observation."""
        self._notes.append(note)

    def take(self, queue: BroadcastQueue, limit: int) -> GossipEffects:
        """Return and clear all effects. Free space in packets is filled from `queue`."""
        datagrams: list[tuple[Address, bytes]] = []
        for address, parts in self._messages.items():
            self._pack(address, parts, queue, limit, datagrams)
        datagrams += self._packets
        effects = GossipEffects(
            persist=self.persist,
            datagrams=tuple(datagrams),
            streams=tuple(self._streams),
            dials=tuple(self._dials),
            notes=tuple(self._notes),
        )
        self._messages, self._packets, self._streams = {}, [], []
        self._dials, self._notes, self.persist = [], [], None
        return effects

    def _pack(
        self,
        address: Address,
        parts: list[bytes],
        queue: BroadcastQueue,
        limit: int,
        datagrams: list[tuple[Address, bytes]],
    ) -> None:
        packet: list[bytes] = []
        room = self.room
        for part in parts:
            if packet and (len(part) > room or len(packet) == MESSAGES_MAX):
                datagrams.append((address, pack(packet)))
                packet, room = [], self.room
            packet.append(part)
            room -= len(part)
        packet += queue.fill(room, count=MESSAGES_MAX - len(packet), limit=limit)
        datagrams.append((address, pack(packet)))
