"""The gossip core's effects, buffered until the driver takes them.

Messages sent to the same address in one step are coalesced into packets, and queued updates are
piggybacked in the remaining space. A packet never exceeds `datagram_size`, including its header and
trailer. Messages are never fragmented; larger payloads are sent over links.
"""

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Address, NodeId
from microos.gossip.broadcast import HEADER_SIZE, MESSAGES_MAX, BroadcastQueue, pack
from microos.gossip.diagnostics import GossipDiagnostic
from microos.gossip.members import MemberFile
from microos.gossip.messages import DatagramMessage, LinkMessage, LinkPacket, Route


class DialRequest(msgspec.Struct, frozen=True):
    """A request for a new connection. The driver responds with `DialCompleted`."""

    address: Address
    node_id: NodeId | None
    """The node expected at the address, if known."""
    timeout: float
    """The connect timeout, in seconds."""


class GossipEffects(msgspec.Struct, frozen=True):
    """The actions that the driver must perform, in field order."""

    persist: MemberFile | None
    """The new member file. It must be durable before any other effect is performed."""
    datagrams: tuple[tuple[Address, bytes], ...]
    """Destinations and payloads, without the packet header and trailer."""
    streams: tuple[tuple[NodeId, LinkMessage], ...]
    """Messages to send over links. The driver dials the destination if no link exists."""
    dials: tuple[DialRequest, ...]
    overdue: tuple[NodeId, ...]
    """Nodes whose links should be checked, because a NAT may have dropped them."""
    diagnostics: tuple[GossipDiagnostic, ...]


class EffectBuffer:
    """Buffers effects until the driver takes them."""

    def __init__(self, datagram_size: int) -> None:
        self.room = datagram_size - limits.DATAGRAM_HEADER - limits.DATAGRAM_TAG - HEADER_SIZE
        """Maximum total size of the messages in one packet, in bytes."""
        self._messages: dict[Route, list[bytes]] = {}
        self._packets: list[tuple[Route, bytes]] = []
        self._streams: list[tuple[NodeId, LinkMessage]] = []
        self._dials: list[DialRequest] = []
        self._diagnostics: list[GossipDiagnostic] = []
        self.persist: MemberFile | None = None
        self.overdue: list[NodeId] = []

    def send(self, to: Route, message: DatagramMessage) -> None:
        """Send a message in a packet, coalesced with others for the same destination."""
        if isinstance(to, Address) and not to.host:
            return  # There is no route to this member; see `state.NOWHERE`.
        self._messages.setdefault(to, []).append(encode(message))

    def packet(self, to: Route, payload: bytes) -> None:
        """Send a packet that is already encoded."""
        self._packets.append((to, payload))

    def stream(self, to: NodeId, message: LinkMessage) -> None:
        """Send a message over the link to a node."""
        self._streams.append((to, message))

    def dial(self, dial: DialRequest) -> None:
        """Request a connection."""
        self._dials.append(dial)

    def emit(self, diagnostic: GossipDiagnostic) -> None:
        """Emit a diagnostic event."""
        self._diagnostics.append(diagnostic)

    def take(self, queue: BroadcastQueue, limit: int) -> GossipEffects:
        """Return and clear all effects, filling free space in the packets from `queue`.

        Args:
            limit: How many times each queued update is transmitted before it leaves the queue.
        """
        datagrams = []
        link_packets: list[tuple[NodeId, LinkMessage]] = []
        for route, payload in self._assemble_packets(queue, limit):
            # A route is either a UDP address, or the ID of a node that is reached over its link.
            if isinstance(route, Address):
                datagrams.append((route, payload))
            else:
                # `Raw` makes msgspec embed the messages as they are, since they're already encoded.
                packet = LinkPacket(msgspec.Raw(payload))  # type: ignore[arg-type]
                link_packets.append((route, packet))

        effects = GossipEffects(
            persist=self.persist,
            datagrams=tuple(datagrams),
            streams=(*self._streams, *link_packets),
            dials=tuple(self._dials),
            overdue=tuple(self.overdue),
            diagnostics=tuple(self._diagnostics),
        )
        self._clear()
        return effects

    def _assemble_packets(self, queue: BroadcastQueue, limit: int) -> list[tuple[Route, bytes]]:
        """Pack the buffered messages, and return them followed by the ready-made packets."""
        packed: list[tuple[Route, bytes]] = []
        for route, parts in self._messages.items():
            packed += [(route, payload) for payload in self._pack(route, parts, queue, limit)]
        return packed + self._packets

    def _clear(self) -> None:
        self._messages.clear()
        self._packets.clear()
        self._streams.clear()
        self._dials.clear()
        self._diagnostics.clear()
        self.overdue.clear()
        self.persist = None

    def _pack(
        self, route: Route, parts: list[bytes], queue: BroadcastQueue, limit: int
    ) -> list[bytes]:
        """Coalesce encoded messages into payloads, and top up the last one from `queue`."""
        payloads = []
        packet: list[bytes] = []
        room = self.room
        for part in parts:
            is_full = len(part) > room or len(packet) == MESSAGES_MAX
            if packet and is_full:
                payloads.append(pack(packet))
                packet = []
                room = self.room
            packet.append(part)
            room -= len(part)
        if isinstance(route, Address):  # Links get each update exactly once (`GossipState._flood`).
            packet += queue.fill(room, count=MESSAGES_MAX - len(packet), limit=limit)
        payloads.append(pack(packet))
        return payloads
