"""The links between this node and all others: dialled on demand, accepted, replaced and closed.

    send ─▶ outbox ─▶ writer ─▶ stream ─▶ reader ─▶ on_frame(channel, node, boot, body)
              │ bounded; urgent first
              └ no link: dial; refused while the outbox is full or the dial backs off

There is one link per pair of processes, identified by node id and boot id. `peer.py` chooses it if
there are two connections, `link.py` reads and writes it, and `handshake.py` establishes it.

Invalid input is counted, ends its connection and reaches no other component. It may come from a
browser, a port scanner, a node of another cluster, or a peer with corrupted memory. With a
`sealer`, all connections use TLS. The only exception is the Unix socket of the command line.

The number of accepted connections in their handshake is limited. For a further one, the source with
the most of them loses its oldest one. A flood of connections thus cannot lock out other sources.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass

import trio

from microos._base import limits
from microos._base.clock import Clock
from microos._base.types import Address, BootId, NodeId, RandomSource
from microos._net import wire
from microos._net.diagnostics import (
    DialFailed,
    DialResult,
    DuplicateNodeId,
    FilesExhausted,
    ForeignTraffic,
    LinkLost,
    LinkNote,
    LinkUp,
)
from microos._net.handshake import (
    Bye,
    HandshakeConnection,
    Hello,
    LinkMessage,
    UseLink,
    introduce,
    is_valid_hello,
    link_frame,
    unpack_first_bytes,
)
from microos._net.link import PeerLink
from microos._net.network import LOCAL, ByteStream, Network, StreamListener
from microos._net.outbox import FrameQueue
from microos._net.peer import Peer
from microos._net.tls_stream import TlsError, TlsSessionFactory
from microos._net.wire import Channel, WrongClusterError
from microos._security.keyring import DecryptionError
from microos.errors import RemoteProtocolError

HANDSHAKE_TIMEOUT = 2.0
"""From accepting a connection to its `UseLink` [s]."""

DIAL_TIMEOUT = 1.0
"""For a dial started by `send` [s]."""

MUTUAL = ("self", "other_cluster")
"""Objections that the dialler makes as well, once it has the Hello of the acceptor. So both nodes
can report the other one."""

PART_TIMEOUT = 1.0
"""Longest wait for the peer to close a connection that did not become a link [s]."""

HTTP_TIMEOUT = 0.1
"""The same for an HTTP client, which waits for this side to close [s]."""

ACCEPT_BACKOFF = 0.1
"""Pause after a failed accept [s]."""

FOREIGN_INTERVAL = 60.0
"""Foreign data from one source is reported at most once in this time [s], but always counted."""

SOURCES_MAX = 16
"""Maximum number of sources that are reported in this time. The addresses of datagrams can be
forged. So without a limit, a flood of them would fill the log."""


@dataclass(eq=False, repr=False)
class LinkManager:
    """All links of one node.

    Args:
        me: Returns the current Hello of this node. Its node id and boot id never change.
        label: Hash of the cluster label.
        address_of: Returns the address of a node, or None if it is unknown.
        on_frame: Called immediately with (channel, node, boot, body) for each frame, in order. A
            `RemoteProtocolError` from it ends the link.
        on_calls: The same for consecutive frames of calls: (node, boot, bodies).
        on_note: Called with each note, after the change that it reports.
        on_error: Called with ("links", exception) for an unexpected exception. Only the connection
            concerned has ended.
        on_control: Serves one connection of the command line. None refuses them.
        admit: Returns "" to accept a Hello, or the reason to refuse it (a–z and _). Called with the
            Hello and the public key in the certificate of its sender.
        on_admission: Returns the answer to a machine that lacks the keys of the cluster. None: the
            cluster has no join tokens.
        sealer: Wraps every connection in TLS. None if the cluster has no secret.
    """

    me: Callable[[], Hello]
    _: KW_ONLY
    label: int
    clock: Clock
    random: RandomSource
    network: Network
    address_of: Callable[[NodeId], Address | None]
    on_frame: Callable[[Channel, NodeId, BootId, bytes], None]
    on_calls: Callable[[NodeId, BootId, list[bytes]], None]
    on_note: Callable[[LinkNote], None]
    on_error: Callable[[str, Exception], None]
    on_control: Callable[[ByteStream], Awaitable[None]] | None = None
    admit: Callable[[Hello, bytes], str]
    on_admission: Callable[[HandshakeConnection], Awaitable[LinkMessage]] | None = None
    sealer: TlsSessionFactory | None = None

    def __post_init__(self) -> None:

        self._nursery: trio.Nursery | None = None
        self._peers: dict[NodeId, Peer] = {}
        self._open: dict[HandshakeConnection, None] = {}
        self._handshakes: dict[HandshakeConnection, None] = {}
        """The accepted connections whose handshake is not done, the oldest first."""
        self._live: dict[PeerLink, None] = {}
        self._dialling = 0
        self._leaving = False
        self._ended = trio.Event()
        self._sources: dict[str, float] = {}
        self._exhausted_until = 0.0
        """Until then, missing file descriptors are not reported again [s]."""
        self.counters: Counter[str] = Counter()

    # Public operations.

    def send(
        self,
        node_id: NodeId,
        channel: Channel,
        body: bytes,
        *,
        urgent: bool = False,
        bulk: bool = False,
    ) -> bool:
        """Queue one frame for a node. Never blocks. Dials the node if there is no link.

        Args:
            body: 1 byte up to the channel's limit in `wire.BODY_MAX`.
            urgent: Send it before all frames that are not urgent.
            bulk: Send it after all frames that are not bulk.

        Returns:
            False if the frame was dropped: the outbox is full, the address is unknown, or dialling
            is in backoff. True means only that delivery is attempted.

        Cost:
            One CRC and one copy of the body, and a system call if the socket is free.
        """
        assert 0 < len(body) <= wire.BODY_MAX[channel]
        return self.send_each(node_id, channel, (body,), urgent=urgent, bulk=bulk) == 1

    def send_each(
        self,
        node_id: NodeId,
        channel: Channel,
        bodies: Sequence[bytes],
        *,
        urgent: bool = False,
        bulk: bool = False,
    ) -> int:
        """Queue frames for a node, in order; return how many were accepted, counted from the first.

        Like repeated calls of `send`, but the node is looked up only once.
        """
        taken = 0
        peer = self._peers.get(node_id)
        try:
            if peer is None or peer.is_idle:
                peer = self._start_dial(node_id)
            if peer is not None:
                frames = wire.pack_frames(channel, bodies)
                taken = peer.outbox.put(frames, urgent=urgent, bulk=bulk)
                if taken and peer.link is not None:
                    peer.link.wake()
        except Exception as error:
            # Handled here for all channels, because the caller may be the Raft driver or a user's
            # task.
            self._fault(error)
            if peer is not None and peer.link is not None:
                peer.link.cut()
        if taken < len(bodies):
            self.counters["links.drops"] += len(bodies) - taken
        return taken

    def is_backlogged(self, node_id: NodeId, on_drained: Callable[[], None]) -> bool:
        """Return whether bulk frames are queued for a node.

        Args:
            on_drained: If so, it is called once they have been written. It replaces an earlier
                callback, and isn't called if the link is lost.
        """
        peer = self._peers.get(node_id)
        if peer is None or not peer.outbox.bulk_bytes:
            return False
        peer.outbox.on_drained = on_drained
        return True

    async def dial(self, address: Address, node_id: NodeId | None, timeout: float) -> DialResult:
        """Open a new connection to find out whether a node, and which one, has this address.

        The connection becomes the link if there is no link to that process. An existing link stays
        and is probed at once. `run` must be running.

        Args:
            address: A numeric address.
            node: The expected node; another node results in `rejected:other`. None accepts any
                node.
            timeout: For the whole operation [s].
        """
        result = DialResult("timeout")
        if self._nursery is None or self._leaving or self._is_full():
            return DialResult("failed")
        self._dialling += 1
        try:
            with self.clock.timeout_at(self.clock.now() + timeout):
                result = await self._connect(address, node_id)
        finally:
            self._dialling -= 1
        self.counters["links.dialled" if result.outcome == "ok" else "links.dials_failed"] += 1
        return result

    def close(self, node_id: NodeId, reason: str) -> None:
        """End the link to a node with `Bye(reason)` and drop its queued frames.

        Args:
            reason: A short identifier, a–z and _.
        """
        peer = self._peers.get(node_id)
        if peer is None or peer.link is None:
            return
        boot = peer.link.boot
        peer.close(reason)
        self._drop_outbox(peer)
        self.on_note(LinkLost(node_id, boot, clean=True))

    def reset_backoff(self, node_id: NodeId) -> None:
        """End the dial backoff of a node, because gossip found it alive."""
        peer = self._peers.get(node_id)
        if peer is not None:
            peer.reset_backoff()

    async def bye(self, timeout: float) -> None:
        """Send the queued frames and `Bye(leave)` on all links; wait until the peers close them.

        From now on, nothing is sent, dialled or accepted.

        Args:
            timeout: Links that are still open after this time are reset [s].
        """
        self._leaving = True
        for link in list(self._live):
            link.send_bye("leave")
        with self.clock.timeout_at(self.clock.now() + timeout):
            while self._live:
                self._ended = trio.Event()
                await self._ended.wait()
        for link in list(self._live):
            link.cut()

    def is_linked(self, node_id: NodeId) -> bool:
        """Return whether there is a link to a node."""
        peer = self._peers.get(node_id)
        return peer is not None and peer.link is not None

    def outboxes(self) -> dict[NodeId, FrameQueue]:
        """Return the outbox of each node that has a link, by node id."""
        peers = sorted(self._peers.items())
        return {node_id: peer.outbox for node_id, peer in peers if peer.link is not None}

    # Accepting.

    async def run(self, *listeners: StreamListener) -> None:
        """Accept connections and serve all links until cancelled; then reset every link.

        If a listener is closed, existing links continue.
        """
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                try:
                    for listener in listeners:
                        nursery.start_soon(self._accept, listener, nursery)
                    await trio.Event().wait()
                finally:
                    # Other tasks can still send while the links end.
                    self._leaving = True
                    self._nursery = None
        finally:
            self._peers.clear()
            for connection in list(self._open):
                self._drop(connection)

    async def _accept(self, listener: StreamListener, nursery: trio.Nursery) -> None:
        while True:
            try:
                stream = await listener.accept()
            except trio.ClosedResourceError:
                return
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    self._note_exhausted()
                    if self._handshakes:
                        self._drop_handshake()  # The next connection can use its descriptor.
                        continue
                else:
                    self._fault(error)
                await self.clock.sleep_until(self.clock.now() + ACCEPT_BACKOFF)
                continue
            if self._leaving or self._is_full():
                self.counters["links.refused"] += 1
                stream.abort()
                continue
            self.counters["links.accepted"] += 1
            if len(self._handshakes) >= limits.HANDSHAKES_MAX:
                self._drop_handshake()
            connection = HandshakeConnection(stream)
            self._open[connection] = self._handshakes[connection] = None
            nursery.start_soon(self._handle_accepted, connection)

    def _drop_handshake(self) -> None:
        """End the oldest handshake of the source that has the most."""
        sources = Counter(connection.stream.peer.host for connection in self._handshakes)
        [(crowd, _)] = sources.most_common(1)
        self.counters["links.crowded"] += 1
        self._drop(next(c for c in self._handshakes if c.stream.peer.host == crowd))

    async def _handle_accepted(self, connection: HandshakeConnection) -> None:
        """Serve one accepted connection. An exception ends only this connection."""
        try:
            await self._serve_accepted(connection)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # The peer closed it during the handshake.
        except Exception as error:
            self._fault(error)
        finally:
            self._drop(connection)

    async def _serve_accepted(self, connection: HandshakeConnection) -> None:
        """Do the handshake, then serve the connection as a link or a control connection."""
        flags, link, refused = 0, None, False
        reply, wait = b"", PART_TIMEOUT
        source = connection.stream.peer
        with self.clock.timeout_at(self.clock.now() + HANDSHAKE_TIMEOUT) as scope:
            head = await connection.first_bytes()
            if not head:
                # An abandoned dial, or a load balancer's port check.
                self.counters["links.silent"] += 1
                return
            try:
                if self.sealer is not None and head.startswith(wire.TLS):
                    await connection.seal(self.sealer.accept(), self.clock, head)
                    head = await connection.first_bytes()
                flags = unpack_first_bytes(head, self.label)
                if flags & wire.FLAG_ADMISSION and self.on_admission is not None:
                    reply = link_frame(await self.on_admission(connection))
                else:
                    self._require_seal(connection, flags)
                if not (reply or flags & wire.FLAG_CONTROL):
                    link, reply = await self._answer_hello(connection)
            except WrongClusterError:
                self._foreign(source, "wrong_cluster")
                reply = wire.pack_preface(self.label) + link_frame(Bye("cluster"))
            except DecryptionError as error:
                self._foreign(source, error.reason)
                refused = True  # In a TLS connection, TLS has sent an alert.
                if error.reason == "plain":
                    reply = wire.pack_preface(self.label) + link_frame(Bye("plain"))
            except RemoteProtocolError:
                what = _describe(head)
                self._foreign(source, what)
                if what == "http":
                    reply, wait = wire.HTTP_RESPONSE, HTTP_TIMEOUT
        if scope.cancelled_caught:
            self._foreign(source, "silent")
        elif link is not None:
            self._handshakes.pop(connection, None)
            await self._serve(link)
        elif reply or refused:
            await self._send_and_close(connection, reply, wait)
        elif flags & wire.FLAG_CONTROL:
            self._handshakes.pop(connection, None)
            await self._control(connection.stream)

    def _require_seal(self, connection: HandshakeConnection, flags: int) -> None:
        """Refuse plain connections if there is a secret, except commands of the node's own user.

        Raises:
            DecryptionError: The connection must use TLS.
        """
        is_control = bool(flags & wire.FLAG_CONTROL)
        if self.sealer is None or (is_control and connection.stream.peer == LOCAL):
            return
        if connection.certified_node is None:
            raise DecryptionError("expected TLS, found a plain connection", reason="plain")
        if is_control and self.on_admission is not None:
            # Any member can make the certificate of a command line, and would act for this node.
            raise DecryptionError("expected commands only on the Unix socket", reason="plain")

    async def _answer_hello(self, connection: HandshakeConnection) -> tuple[PeerLink | None, bytes]:
        """Answer a dialler's Hello.

        Returns:
            (link, b""), or (None, last data to send) if the connection does not become a link.
        """
        preface = wire.pack_preface(self.label)
        hello = await connection.message()
        if not isinstance(hello, Hello):
            raise RemoteProtocolError(f"expected Hello, found {type(hello).__name__}")
        objection = self._objection(hello, connection)
        if objection and objection not in MUTUAL:
            return None, preface + link_frame(Bye(objection))
        await connection.stream.send_all(preface + link_frame(self.me()))
        answer = await connection.message()
        if isinstance(answer, Bye):
            return None, b""  # The dialler only probed the address.
        if not isinstance(answer, UseLink):
            raise RemoteProtocolError(f"expected Use or Bye, found {type(answer).__name__}")
        if objection or self._leaving:
            return None, link_frame(Bye(objection or "leave"))
        return self._link(connection, hello, inbound=True), b""

    async def _control(self, stream: ByteStream) -> None:
        if self.on_control is None:
            self.counters["links.refused"] += 1
            return
        await self.on_control(stream)
        await stream.aclose()

    # Dialling.

    def _start_dial(self, node_id: NodeId) -> Peer | None:
        """Start to dial a node; return None if it cannot be dialled now."""
        assert node_id != self.me().node_id, "a node does not link to itself"
        address = self.address_of(node_id)
        if address is None or self._nursery is None or self._leaving:
            return None
        peer = self._peer(node_id)
        if not peer.may_dial(address, self.clock.now()):
            return None
        peer.is_dialling = True
        self._nursery.start_soon(self._dial_for, peer, address)
        return peer

    async def _dial_for(self, peer: Peer, address: Address) -> None:
        result = await self.dial(address, peer.node_id, DIAL_TIMEOUT)
        peer.is_dialling = False
        if peer.link is not None:
            return
        if result.outcome != "ok":
            peer.dial_failed(address, self.clock.now(), self.random)
        self._drop_outbox(peer)
        if result.outcome != "ok":
            self.on_note(DialFailed(peer.node_id, address, result.outcome))

    async def _connect(self, address: Address, node_id: NodeId | None) -> DialResult:
        """Dial and do the handshake. The connection becomes the link if there is none."""
        try:
            connection = HandshakeConnection(await self.network.dial(address))
        except ConnectionRefusedError:
            return DialResult("refused")
        except ConnectionResetError:
            return DialResult("reset")
        except OSError:
            return DialResult("failed")
        self._open[connection] = None
        is_kept = False
        try:
            if self.sealer is not None:
                await connection.seal(self.sealer.dial(), self.clock)
            answer = await introduce(connection, self.label, self.me())
            # No checkpoint may follow: another task could add a link between the decision and
            # `_link`.
            if isinstance(answer, Bye):
                return DialResult(f"rejected:{answer.reason}")
            is_kept = self._nursery is not None
            return self._decide(connection, answer, node_id)
        except TlsError:
            self._foreign(address, "unauthenticated")
            return DialResult("rejected:unauthenticated")
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return DialResult("reset")
        except WrongClusterError:
            self._foreign(address, "wrong_cluster")
            return DialResult("rejected:cluster")
        except DecryptionError as error:
            self._foreign(address, error.reason)
            if self._nursery is not None:
                # TLS sends an alert, which a reset could overtake.
                is_kept = True
                self._nursery.start_soon(self._close_dialled, connection, b"")
            return DialResult(f"rejected:{error.reason}")
        except RemoteProtocolError:
            self._foreign(address, "foreign")
            return DialResult("rejected:foreign")
        except Exception as error:
            self._fault(error)
            return DialResult("failed")
        finally:
            if not is_kept:
                self._drop(connection)

    def _decide(
        self, connection: HandshakeConnection, hello: Hello, node_id: NodeId | None
    ) -> DialResult:
        """Turn a connection that we dialled into the link, or close it with Bye."""
        outcome, bye_reason = "ok", ""
        objection = self._objection(hello, connection)
        if not objection and node_id is not None and hello.node_id != node_id:
            objection = "other"
        peer = self._peers.get(hello.node_id)
        if objection:
            outcome, bye_reason = f"rejected:{objection}", objection
        elif self._leaving or self._nursery is None:
            bye_reason = "leave"
        elif peer is not None and peer.link is not None and peer.link.boot == hello.boot:
            peer.link.probe_now()
            bye_reason = "duplicate"
        if self._nursery is None:
            pass  # `run` has ended; the caller drops the connection.
        elif bye_reason:
            reply = link_frame(Bye(bye_reason))
            self._nursery.start_soon(self._close_dialled, connection, reply)
        else:
            link = self._link(connection, hello, inbound=False)
            link.send_control(link_frame(UseLink()))
            self._nursery.start_soon(self._serve, link)
        return DialResult(outcome, hello.node_id, hello.boot)

    async def _close_dialled(self, connection: HandshakeConnection, reply: bytes) -> None:
        try:
            await self._send_and_close(connection, reply, PART_TIMEOUT)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        finally:
            self._drop(connection)

    # Inbound and outbound connections.

    def _objection(self, hello: Hello, connection: HandshakeConnection) -> str:
        """Return the reason to refuse a Hello, or "" to accept it."""
        me = self.me()
        if hello.label != me.label:
            self._foreign(connection.stream.peer, "wrong_cluster")
            objection = "cluster"
        elif connection.certified_node is not None and (
            connection.certified_node != hello.node_id
            or hello.service not in ("", connection.certified_service)
        ):
            self._foreign(connection.stream.peer, "unauthenticated")
            objection = "identity"
        elif hello.node_id == me.node_id:
            objection = "self"
            if hello.boot != me.boot:
                # The other process measured its age earlier. So at most one finds the other older.
                self.on_note(DuplicateNodeId(hello.address, is_older=hello.age > me.age))
        elif not is_valid_hello(hello.address):
            objection = "address"
        else:
            objection = self.admit(hello, connection.certified_key)
        if objection:
            self.counters["links.rejected"] += 1
        return objection

    async def _send_and_close(
        self, connection: HandshakeConnection, reply: bytes, wait: float
    ) -> None:
        """Send the last data on a connection that is not a link, and close it."""
        with self.clock.timeout_at(self.clock.now() + wait):
            await connection.send_and_close(reply)
        await connection.stream.aclose()

    def _link(self, connection: HandshakeConnection, hello: Hello, *, inbound: bool) -> PeerLink:
        """Make the connection a link. The caller must then run `_serve`."""
        our_boot = self.me().boot
        link = PeerLink(
            connection,
            hello,
            inbound=inbound,
            our_boot=our_boot,
            clock=self.clock,
            on_silent=self._cross_check,
        )
        self._live[link] = None
        peer = self._peer(hello.node_id)
        is_first = peer.link is None
        ended = peer.add_link(link)
        if ended is not None:
            self.counters["links.lost"] += 1
            self.on_note(LinkLost(ended.node_id, ended.boot, clean=False))
        if is_first or ended is not None:
            self.on_note(LinkUp(link.node_id, link.boot, link.address, inbound, hello.service))
        return link

    def _cross_check(self, link: PeerLink) -> None:
        """Dial the peer of a silent link, to tell a broken connection from a busy process."""
        if self._nursery is not None:
            address = self.address_of(link.node_id) or link.address
            self._nursery.start_soon(self.dial, address, link.node_id, DIAL_TIMEOUT)

    async def _serve(self, link: PeerLink) -> None:
        """Read and write a link until it ends."""
        if self._nursery is not None:  # None if `run` was cancelled before this task began.
            self._nursery.start_soon(self._write, link)
        in_order = False
        try:
            in_order = await link.read(
                lambda channel, body: self._frame(link, channel, body),
                lambda bodies: self._calls(link, bodies),
                lambda: self._malformed(link),
            )
        except Exception as error:
            self._fault(error)
        finally:
            link.finish()
            del self._live[link]
            self._open.pop(link.connection, None)
            self._ended.set()
            if not in_order:
                link.stream.abort()
        self._link_ended(link)
        if in_order:
            await link.stream.aclose()

    async def _write(self, link: PeerLink) -> None:
        """Write a link until it ends."""
        try:
            await link.write()
        except Exception as error:
            self._fault(error)
            link.cut()  # Otherwise the reader would keep alive a link that sends nothing.

    def _frame(self, link: PeerLink, channel: Channel, body: bytes) -> None:
        """Deliver one frame.

        Raises:
            RemoteProtocolError: The frame violates the protocol.
        """
        if channel is Channel.CONTROL:
            raise RemoteProtocolError("expected no frame on channel CONTROL on a link, found one")
        peer = self._peers.get(link.node_id)
        if peer is not None:
            peer.reset_backoff()
        self.on_frame(channel, link.node_id, link.boot, body)

    def _calls(self, link: PeerLink, bodies: list[bytes]) -> None:
        """Deliver frames of calls.

        Raises:
            RemoteProtocolError: A frame violates the protocol.
        """
        peer = self._peers.get(link.node_id)
        if peer is not None:
            peer.reset_backoff()
        self.on_calls(link.node_id, link.boot, bodies)

    def _malformed(self, link: PeerLink) -> None:
        self._foreign(link.stream.peer, "malformed")
        self._link_ended(link)

    def _link_ended(self, link: PeerLink) -> None:
        """Remove an ended link from its peer."""
        peer = self._peers.get(link.node_id)
        if peer is None or not peer.remove_link(link):
            return
        if link.frames_in == 0 and not link.inbound:
            # The peer accepts and then closes. Back off as if it had refused.
            peer.dial_failed(link.address, self.clock.now(), self.random)
        self.counters["links.lost"] += not link.is_clean
        self._drop_outbox(peer)
        self.on_note(LinkLost(link.node_id, link.boot, link.is_clean))

    def _peer(self, node_id: NodeId) -> Peer:
        peer = self._peers.get(node_id)
        if peer is None:
            now, is_full = self.clock.now(), len(self._peers) >= 2 * limits.LINKS_MAX
            self._peers = {
                n: p
                for n, p in self._peers.items()
                if not (p.is_idle if is_full else p.is_obsolete(now))
            }
            peer = self._peers[node_id] = Peer(node_id)
        return peer

    def _drop_outbox(self, peer: Peer) -> None:
        """Drop the frames queued for a node without a link; forget it if it has no backoff."""
        if peer.is_dialling:
            return
        self.counters["links.drops"] += len(peer.outbox)
        peer.outbox.clear()
        if not peer.has_failed:
            self._peers.pop(peer.node_id, None)

    def _drop(self, connection: HandshakeConnection) -> None:
        """Remove a connection; reset it unless it was closed. Idempotent."""
        self._open.pop(connection, None)
        self._handshakes.pop(connection, None)
        connection.stream.abort()

    def _is_full(self) -> bool:
        return len(self._open) + self._dialling >= limits.LINKS_MAX

    # Errors.

    def _foreign(self, source: Address, what: str) -> None:
        """Count foreign data; report it at most once per source and minute."""
        self.counters[f"links.{what}"] += 1
        self.note_foreign(source, what)

    def note_foreign(self, source: Address, what: str) -> None:
        """Report foreign data, including datagrams, of a few sources once per minute."""
        now = self.clock.now()
        self._sources = {host: end for host, end in self._sources.items() if now < end}
        if source.host in self._sources or len(self._sources) >= SOURCES_MAX:
            return
        self._sources[source.host] = now + FOREIGN_INTERVAL
        self.on_note(ForeignTraffic(source, what))

    def _note_exhausted(self) -> None:
        """Count a connection that was refused because files would lack descriptors."""
        self.counters["links.refused"] += 1
        now = self.clock.now()
        if now >= self._exhausted_until:
            self._exhausted_until = now + FOREIGN_INTERVAL
            self.on_note(FilesExhausted())

    def _fault(self, error: Exception) -> None:
        self.counters["links.failures"] += 1
        self.on_error("links", error)

    def check(self) -> None:
        """Assert all invariants."""
        assert len(self._open) <= limits.LINKS_MAX
        assert len(self._peers) <= 3 * limits.LINKS_MAX
        assert len(self._sources) <= SOURCES_MAX
        assert len(self._handshakes) <= limits.HANDSHAKES_MAX
        assert self._handshakes.keys() <= self._open.keys()
        for node_id, peer in self._peers.items():
            assert node_id == peer.node_id
            peer.check()
            assert peer.link is None or peer.link in self._live
            assert peer.spare is None or peer.spare in self._live


def _describe(head: bytes) -> str:
    """Return what kind of invalid connection begins with these bytes."""
    if head[:4] in wire.HTTP_METHODS:
        return "http"
    if head.startswith(wire.TLS):
        return "sealed"
    return "malformed" if head[:2] == wire.MAGIC else "foreign"
