"""Connects to a leaf (`gossip/members.py`), which may not accept connections.

The dialer tries the leaf's address first. If that doesn't work promptly, it asks the leaf to open
the connection instead (*connection reversal*), through the nodes that the leaf keeps links to. If
the leaf can't reach the dialer either, one of those nodes, the *mediator*, carries the connection
as a *tunnel*:

    dialer ─── REVERSE ──▶ mediator ─── REVERSE ──▶ leaf
           ◀───────────────── TCP ─────────────────
           ◀─ DATA, ACK ─▶ mediator ◀─ DATA, ACK ─▶     only if TCP fails too

Either way the result is an ordinary link, with an end-to-end handshake and TLS session, so a
mediator needn't be trusted. It keeps no state either: a tunnel is reset if any of its frames is
lost.

Sources: RFC 5128, §3.1 for tunnels and §3.2 for connection reversal.
"""

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Annotated

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.types import Address, NodeId
from microos._kernel.local.local_node import LocalNode
from microos._kernel.local.tasks import NodeTasks
from microos._kernel.net.diagnostics import DialResult
from microos._kernel.net.links import DIAL_TIMEOUT, LinkManager
from microos._kernel.net.network import Buffer
from microos._kernel.net.wire import Channel

HEAD_START = 0.1
"""Seconds for which a direct dial runs alone, so that an open network needs no mediator."""

WINDOW = 64 * limits.KIB
"""The maximum number of bytes in a tunnel that its receiver hasn't read yet."""


class RendezvousKind(IntEnum):
    """What a `RendezvousFrame` means."""

    REVERSE = 0
    """Asks the leaf to connect to the sender."""
    OPEN = 1
    DATA = 2
    """Data at `offset`, or the end of the stream if there is none."""
    ACK = 3
    RESET = 4
    """The tunnel is closed, or the mediator has no link to the other node."""


class RendezvousFrame(msgspec.Struct, frozen=True, array_like=True):
    """A message to or from a node that is reached through a mediator."""

    kind: RendezvousKind
    peer: Annotated[NodeId, msgspec.Meta(min_length=1, max_length=64)]
    """The destination on the way to the mediator, and the source once it has been forwarded."""
    tunnel: int = 0
    offset: int = 0
    data: bytes = b""
    address: Address | None = None
    """Where the leaf should connect to, unless the dialer is a leaf itself."""
    is_forwarded: bool = False


decode_rendezvous_frame: Decoder[RendezvousFrame] = Decoder(RendezvousFrame)


class Tunnel:
    """One end of a connection through a mediator, with the interface of a `ByteStream`."""

    can_send_nowait = True

    def __init__(
        self,
        peer: Address,
        send: Callable[[RendezvousKind, int, bytes], bool],
        forget: Callable[[], object],
    ) -> None:
        self.peer = peer
        self._send = send
        self._forget = forget
        # These three are offsets in the stream, in bytes.
        self._sent = 0
        self._acknowledged = 0
        self._read = 0
        self._buffer = bytearray()
        self._has_ended = False
        """Whether the other end has closed the tunnel."""
        self._is_broken = False
        self._is_closed = False
        self._changed = trio.lowlevel.ParkingLot()

    def receive(self, frame: RendezvousFrame) -> None:
        """Handle a frame from the other end."""
        is_in_order = frame.offset == self._read + len(self._buffer)
        fits_window = len(self._buffer) + len(frame.data) <= WINDOW
        if frame.kind is RendezvousKind.ACK:
            # An acknowledgment of data that was never sent must not widen the window.
            self._acknowledged = max(self._acknowledged, min(frame.offset, self._sent))
        elif frame.kind is RendezvousKind.DATA and is_in_order and fits_window:
            self._buffer += frame.data
            self._has_ended = not frame.data
        else:
            self.reset()  # Nothing is retransmitted, so a gap is as final as a `RESET`.
        self._changed.unpark_all()

    def reset(self) -> None:
        """Fail all further operations, because data has been lost."""
        self._is_broken = True
        self._changed.unpark_all()

    def send_nowait(self, data: Buffer) -> int:
        room = WINDOW - (self._sent - self._acknowledged)
        part = bytes(data[:room])
        if self._is_closed or self._is_broken or not part:
            return 0
        if not self._send(RendezvousKind.DATA, self._sent, part):
            self.reset()
        self._sent += len(part)
        return len(part)

    async def send_all(self, data: Buffer) -> None:
        await trio.lowlevel.checkpoint()
        rest = memoryview(data)
        while True:
            sent = self.send_nowait(rest)
            rest = rest[sent:]
            self._require_open()
            if not rest:
                return
            await self._changed.park()

    async def receive_some(self, max_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        while not (self._buffer or self._has_ended):
            self._require_open()
            await self._changed.park()
        data = bytes(self._buffer[:max_bytes])
        del self._buffer[:max_bytes]
        self._read += len(data)
        if data and not self._has_ended:
            self._send(RendezvousKind.ACK, self._read, b"")
        return data

    def channel_binding(self) -> str:
        return "tunnel"  # It runs inside links, which only admitted nodes can use.

    def is_stalled(self) -> bool:
        return self._acknowledged < self._sent

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        self._end(RendezvousKind.DATA)

    def abort(self) -> None:
        self._end(RendezvousKind.RESET)

    def _end(self, kind: RendezvousKind) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._send(RendezvousKind.RESET if self._is_broken else kind, self._sent, b"")
            self._forget()
            self._changed.unpark_all()

    def _require_open(self) -> None:
        if self._is_closed:
            raise trio.ClosedResourceError("the tunnel was closed")
        if self._is_broken:
            raise trio.BrokenResourceError("the tunnel was reset")


class Rendezvous:
    """Plays all three parts: the dialer, the mediator and the leaf."""

    def __init__(self, local: LocalNode, tasks: NodeTasks, links: LinkManager) -> None:
        self._local = local
        self._clock = local.runtime.clock
        self._random = local.runtime.random("tunnels")
        self._tasks = tasks
        self._links = links
        self._timeout = DIAL_TIMEOUT * links.timeouts.latency_factor
        self._tunnels: dict[tuple[NodeId, NodeId, int], Tunnel] = {}
        """The open tunnels by mediator, peer and number. They count toward `limits.LINKS_MAX`."""
        self._candidates: dict[NodeId, set[NodeId]] = {}
        """For each leaf that is being dialed, the mediators that may have a link to it."""
        self._reversing: set[NodeId] = set()
        self._changed = trio.lowlevel.ParkingLot()

    async def dial(
        self,
        address: Address,
        leaf_id: NodeId,
        mediators: Sequence[NodeId],
        own_address: Address | None,
    ) -> DialResult:
        """Try to get a link to a leaf, and return the result of the direct dial.

        A link that the leaf opens doesn't show in the result, so check `is_linked` afterward.

        Args:
            own_address: This node's address, or None if it is a leaf too.
        """
        result = DialResult("timeout")  # This stands if the direct dial is cancelled.
        direct_dial_ended = trio.Event()

        async def dial_directly() -> None:
            nonlocal result
            result = await self._links.dial(address, leaf_id, self._timeout)
            direct_dial_ended.set()

        async with trio.open_nursery() as nursery:
            # Give the direct dial a head start. It keeps running during the reversal.
            nursery.start_soon(dial_directly)
            with self._clock.timeout(HEAD_START):
                await direct_dial_ended.wait()
            if self._links.is_linked(leaf_id):
                return result

            await self._request_reversal(leaf_id, mediators, own_address)
            # Without a link, the nursery waits for the direct dial, which is the last hope.
            if self._links.is_linked(leaf_id):
                nursery.cancel_scope.cancel()
        return result

    async def _request_reversal(
        self, leaf_id: NodeId, mediators: Sequence[NodeId], own_address: Address | None
    ) -> None:
        """Ask a leaf to connect to us, and wait for the link while any mediator may reach it."""
        request = RendezvousFrame(RendezvousKind.REVERSE, leaf_id, address=own_address)
        candidates = set()
        for mediator_id in mediators:
            if self._send(mediator_id, request):
                candidates.add(mediator_id)
        # While we wait, `receive` and `link_changed` remove each mediator from this set that turns
        # out to be of no use.
        self._candidates[leaf_id] = candidates

        # Allow time for two dials, because the leaf may need one to find out that it must use a
        # tunnel.
        with self._clock.timeout(2 * self._timeout):
            while candidates and not self._links.is_linked(leaf_id):
                await self._changed.park()
        self._candidates.pop(leaf_id, None)

    def link_changed(self, node_id: NodeId) -> None:
        """Handle a link that came up, was lost, or couldn't be established."""
        if not self._links.is_linked(node_id):
            for (mediator_id, _, _), tunnel in self._tunnels.items():
                if mediator_id == node_id:
                    tunnel.reset()
            for candidates in self._candidates.values():
                candidates.discard(node_id)
        self._changed.unpark_all()

    def receive(self, body: bytes, sender: NodeId) -> None:
        """Handle a frame from another node.

        Raises:
            RemoteProtocolError: If the frame is malformed.
        """
        frame = decode_rendezvous_frame(body)
        key = sender, frame.peer, frame.tunnel
        if not frame.is_forwarded:
            self._forward(frame, sender)
        elif key in self._tunnels:
            self._tunnels[key].receive(frame)
        elif frame.kind is RendezvousKind.REVERSE:
            self._start_reversing(frame, sender)
        elif frame.kind is RendezvousKind.OPEN:
            self._links.adopt(self._create_tunnel(sender, frame.peer, frame.tunnel))
        elif frame.kind is RendezvousKind.RESET and not frame.tunnel:
            # This is the response to our `REVERSE`: the mediator has no link to the leaf.
            self._candidates.get(frame.peer, set()).discard(sender)
            self._changed.unpark_all()
        elif frame.data:
            # The peer is still writing to a tunnel that we have closed.
            self._send(sender, RendezvousFrame(RendezvousKind.RESET, frame.peer, frame.tunnel))

    def _start_reversing(self, request: RendezvousFrame, mediator_id: NodeId) -> None:
        dialer_id = request.peer
        # The dialer sends its request through every mediator, and one connection is enough.
        if dialer_id in self._reversing or dialer_id == self._local.node_id:
            return
        if len(self._reversing) < limits.HANDSHAKES_MAX:
            self._reversing.add(dialer_id)
            self._tasks.spawn(lambda: self._reverse(dialer_id, request.address, mediator_id))

    def _forward(self, frame: RendezvousFrame, sender: NodeId) -> None:
        """Pass a frame on as the mediator, or tell its sender that this is impossible."""
        forwarded = msgspec.structs.replace(frame, peer=sender, is_forwarded=True)
        if self._links.is_linked(frame.peer) and self._send(frame.peer, forwarded):
            self._local.runtime.counters["links.tunneled_bytes"] += len(frame.data)
        elif frame.kind is not RendezvousKind.RESET:
            reset = RendezvousFrame(
                RendezvousKind.RESET, frame.peer, frame.tunnel, is_forwarded=True
            )
            self._send(sender, reset)

    async def _reverse(self, node_id: NodeId, address: Address | None, mediator_id: NodeId) -> None:
        """Connect to a dialer as the leaf: directly if possible, or else through a tunnel."""
        links = self._links
        try:
            if address is not None:
                result = await links.dial(address, node_id, self._timeout)
                if result.outcome == "ok":
                    return
            number = self._random.randrange(1 << 62) + 1  # 0 means no tunnel.
            tunnel = self._create_tunnel(mediator_id, node_id, number)
            self._send(mediator_id, RendezvousFrame(RendezvousKind.OPEN, node_id, number))
            result = await links.dial(tunnel.peer, node_id, self._timeout, stream=tunnel)
            if result.outcome != "ok":
                tunnel.abort()
        finally:
            self._reversing.remove(node_id)

    def _create_tunnel(self, mediator_id: NodeId, peer_id: NodeId, number: int) -> Tunnel:
        def send(kind: RendezvousKind, offset: int, data: bytes) -> bool:
            frame = RendezvousFrame(kind, peer_id, number, offset, data)
            return self._links.is_linked(mediator_id) and self._send(mediator_id, frame)

        key = mediator_id, peer_id, number
        address = self._links.address_of(mediator_id) or Address("", 0)
        tunnel = Tunnel(address, send, forget=lambda: self._tunnels.pop(key))
        self._tunnels[key] = tunnel
        return tunnel

    def _send(self, node_id: NodeId, frame: RendezvousFrame) -> bool:
        body = encode(frame)
        # Forwarding changes the node ID, which can take a hostile frame over the limit.
        return len(body) <= 2 * WINDOW and self._links.send(node_id, Channel.RENDEZVOUS, body)
