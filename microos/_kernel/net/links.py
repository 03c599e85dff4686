"""Manages this node's links to its peers: dialing on demand, accepting, replacing and closing.

    send ─▶ send queue ─▶ writer ─▶ stream ─▶ reader ─▶ on_frame(channel, node_id, boot, body)
              │ bounded; urgent frames first
              └ dials if there is no link; drops while the send queue is full or the dial backs off

There is one link per pair of processes, and each process is identified by its node ID and boot ID.
`handshake.py` establishes connections, `peer.py` chooses between duplicate connections, and
`link.py` performs the I/O. `resumption.py` replaces connections that are silently dropped.

Invalid input, whether from a browser, a port scanner, another cluster or a peer with corrupted
memory, never reaches other components: the error is counted and the connection is closed. If a
`tls_factory` is given, every connection uses TLS except the CLI's Unix socket. If a
`user_credential` is given, the same connections must prove that they have it.

The number of concurrent inbound handshakes is limited. When the limit is reached, the source
address with the most pending handshakes has its oldest handshake dropped, so a connection flood
can't lock out other hosts.
"""

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.ordered_set import OrderedSet
from microos._base.security.keyring import DecryptionError
from microos._base.security.user_credential import UserCredential
from microos._base.timing.clock import Clock
from microos._base.timing.duration import DerivedTimeouts
from microos._base.types import Address, BootId, NodeId, RandomSource
from microos._kernel.net import wire
from microos._kernel.net.data_connection import DataConnections
from microos._kernel.net.diagnostics import (
    DialFailed,
    DialResult,
    DuplicateNodeId,
    LinkDiagnostic,
    LinkLost,
    LinkUp,
    RejectionReporter,
    TlsError,
)
from microos._kernel.net.handshake import (
    Bye,
    HandshakeConnection,
    Hello,
    ResumeRequest,
    UseData,
    UseLink,
    describe_foreign,
    exchange_hellos,
    is_valid_address,
    link_frame,
    unpack_first_bytes,
)
from microos._kernel.net.link import PeerLink
from microos._kernel.net.network import (
    LOCAL,
    ByteStream,
    Network,
    StreamListener,
    TlsSessionFactory,
)
from microos._kernel.net.peer import Peer
from microos._kernel.net.resumption import Watchdogs
from microos._kernel.net.send_queue import FrameQueue
from microos._kernel.net.wire import Channel, WrongClusterError
from microos.errors import RemoteProtocolError

HANDSHAKE_TIMEOUT = 2.0
"""Seconds allowed between accepting a connection and receiving its `UseLink`."""

STARVED_HANDSHAKE_TIMEOUT = 20.0
"""Replaces `HANDSHAKE_TIMEOUT` while the delay is this node's own, for lack of CPU time.

It would otherwise spend that time on handshakes that it then abandons, and shut `doctor` out.
"""

DIAL_TIMEOUT = 1.0
"""Seconds for a dial triggered by `send`. Like `HANDSHAKE_TIMEOUT`, it grows for distant nodes."""

STARVED_DIAL_FACTOR = 3.0
"""How much longer such a dial may take while this node is short of CPU time."""

MUTUAL_REJECTIONS = ("self", "other_cluster")
"""Rejection reasons for which the acceptor still responds with its own `Hello`.

The dialer detects the same problem from that `Hello`, so both nodes can report it.
"""

CLOSE_WAIT = 1.0
"""Seconds to wait for the peer to close a connection that was rejected or isn't needed."""

HTTP_TIMEOUT = 0.1
"""Seconds to wait before closing on an HTTP client, which expects the server to close first."""

ACCEPT_BACKOFF = 0.1
"""Seconds to wait after a failed accept."""


AfterHandshake = Callable[[], Awaitable[None]] | None
"""What remains to be done with an inbound connection, outside of the handshake's timeout."""


@dataclass(eq=False, repr=False, kw_only=True)
class LinkManager:
    """Manages all of a node's connections to its peers.

    Args:
        me: Returns this node's current `Hello`, whose node ID and boot ID never change.
        label: Hash of the cluster label.
        address_of: Returns a node's address, or None if it is unknown.
        dial_leaf: Connects to a node that may not accept connections. Returns None for others.
        on_frame: Called synchronously with (channel, node_id, boot, body) for each frame, in order.
            Raising `RemoteProtocolError` closes the link.
        on_batch: Like `on_frame`, but for the RPC and STORE channels, and with a list of the bodies
            of consecutive frames.
        on_diagnostic: Called with each diagnostic event, after the reported change has taken
            effect.
        on_error: Called with ("links", exception) after an unexpected exception. Only the affected
            connection is closed.
        admit: Called with a peer's `Hello`. Returns "" to accept the peer, or a rejection reason
            consisting of lowercase letters and underscores.
        tls_factory: Creates the TLS session for each connection. Pass None if the cluster has no
            secret.
        user_credential: Admits the processes of this node's user, if the cluster has no secret.
    """

    me: Callable[[], Hello] = field(kw_only=False)
    label: int
    clock: Clock
    random: RandomSource
    network: Network
    address_of: Callable[[NodeId], Address | None]
    dial_leaf: Callable[[Address, NodeId], Awaitable[DialResult | None]] | None = None
    on_frame: Callable[[Channel, NodeId, BootId, bytes], None]
    on_batch: Callable[[Channel, NodeId, BootId, list[bytes]], None]
    on_diagnostic: Callable[[LinkDiagnostic], None]
    on_error: Callable[[str, Exception], None]
    admit: Callable[[Hello], str]
    tls_factory: TlsSessionFactory | None = None
    user_credential: UserCredential | None = None
    timeouts: DerivedTimeouts = field(default_factory=DerivedTimeouts)

    def __post_init__(self) -> None:
        self._nursery: trio.Nursery | None = None
        self._peers: dict[NodeId, Peer] = {}
        self._open: OrderedSet[HandshakeConnection] = OrderedSet()
        self._handshakes: OrderedSet[HandshakeConnection] = OrderedSet()
        """Inbound connections that are still in their handshake, oldest first."""
        self._greeted: dict[HandshakeConnection, trio.Event] = {}
        """Those that have our `Hello`, with an event that is set when their request has arrived."""
        self._live: OrderedSet[PeerLink] = OrderedSet()
        self._dialing = 0
        self._leaving = False
        self._has_sent_bye = False
        self._on_control: Callable[[ByteStream], Awaitable[None]] | None = None
        self._on_reachability_test: Callable[[HandshakeConnection], Awaitable[None]] | None = None
        self.after_frames: Callable[[], None] = do_nothing
        """Called once the frames of a read have been delivered, to process them as a batch."""
        self.counters: Counter[str] = Counter()
        self.is_cpu_short = False
        """Whether this process is short of CPU time. The kernel keeps this up to date."""
        self.reports = RejectionReporter(self.clock, self.counters, self.on_diagnostic)
        self.watchdogs = Watchdogs(self, DIAL_TIMEOUT * self.timeouts.latency_factor)
        self.data = DataConnections(self.watchdogs)

    # Handlers for the connections that don't become links. Without one, they are rejected.

    def serve_control(self, handler: Callable[[ByteStream], Awaitable[None]]) -> None:
        """Pass the command line's connections to `handler`."""
        self._on_control = handler

    def serve_reachability_tests(
        self, handler: Callable[[HandshakeConnection], Awaitable[None]]
    ) -> None:
        """Pass the connections of reachability tests (`reachability.py`) to `handler`."""
        self._on_reachability_test = handler

    # Public operations.

    def send(self, node_id: NodeId, channel: Channel, body: bytes, *, urgent: bool = False) -> bool:
        """Queue a frame for a node without blocking, and dial the node if there is no link.

        Args:
            body: The payload, from 1 byte up to the channel's limit in `wire.BODY_MAX`.
            urgent: Send the frame ahead of all non-urgent frames.

        Returns:
            False if the frame was dropped because the send queue is full, the node's address is
            unknown, or a reconnect backoff is in effect. True doesn't guarantee delivery.

        Cost:
            One checksum and one copy of the body, plus a system call if the socket is idle.
        """
        assert 0 < len(body) <= wire.BODY_MAX[channel]
        return self.send_each(node_id, channel, (body,), urgent=urgent) == 1

    def send_each(
        self,
        node_id: NodeId,
        channel: Channel,
        bodies: Sequence[bytes],
        *,
        urgent: bool = False,
        bulk: bool = False,
    ) -> int:
        """Queue frames for a node in order until one is dropped, and return the number queued.

        This is equivalent to calling `send` repeatedly, but looks up the node only once. With
        `bulk`, the frames are sent after all others.
        """
        queued = 0
        peer = self._peers.get(node_id)
        try:
            # Without a link, the frames wait in the send queue while we dial. If the node can't be
            # dialed now, there is no `peer`, and all of them are dropped.
            if peer is None or peer.is_idle:
                peer = self._start_dial(node_id)
            if peer is not None:
                frames = wire.pack_frames(channel, bodies)
                queued = peer.send_queue.put(frames, urgent=urgent, bulk=bulk)
                if queued and peer.link is not None:
                    peer.link.wake(channel)
        except Exception as error:
            # Never let the exception propagate, because the caller may be the Raft driver or an
            # application task.
            self._report_error(error)
            if peer is not None and peer.link is not None:
                peer.link.abort()

        if queued < len(bodies):
            self.counters["links.drops"] += len(bodies) - queued
        return queued

    def is_backlogged(self, node_id: NodeId, on_drained: Callable[[], None]) -> bool:
        """Return whether bulk frames are queued for a node.

        Args:
            on_drained: If bulk frames are queued, this callback is invoked once they have been
                written. It replaces any earlier callback, and isn't invoked if the link is lost.
        """
        peer = self._peers.get(node_id)
        if peer is None or not peer.send_queue.bulk_bytes:
            return False
        peer.send_queue.on_drained = on_drained
        return True

    async def dial(
        self,
        address: Address,
        node_id: NodeId | None,
        timeout: float,
        stream: ByteStream | None = None,
    ) -> DialResult:
        """Open a new connection to find out which node, if any, is listening at an address.

        The new connection becomes the link to that process. If a link already exists, the existing
        link is kept instead and checked immediately. This method requires `run` to be active.

        Args:
            address: A numeric address.
            node_id: The expected node, or None to accept any node. If a different node responds,
                the outcome is `rejected:other`.
            timeout: Timeout for the whole operation, in seconds.
            stream: A tunnel to use instead of a TCP connection.
        """
        if not self._may_open_connection():
            return DialResult("failed")

        result = DialResult("timeout")  # This stands if the deadline interrupts `_connect`.
        self._dialing += 1  # A dial counts toward the limit even before it has a connection.
        try:
            with self.clock.timeout(timeout):
                result = await self._connect(address, node_id, stream)
        finally:
            self._dialing -= 1

        if result.outcome == "ok":
            self.counters["links.dialed"] += 1
        else:
            self.counters["links.dials_failed"] += 1
        return result

    def check_alive(self, node_id: NodeId) -> None:
        """Check whether the link to a node has been dropped, because a message is overdue."""
        peer = self._peers.get(node_id)
        if peer is not None and peer.link is not None:
            peer.link.watchdog.check_alive(urgent=True)

    def reset_backoff(self, node_id: NodeId) -> None:
        """Reset the reconnect backoff for a node that gossip reports as alive."""
        peer = self._peers.get(node_id)
        if peer is not None:
            peer.reset_backoff()

    async def stop_accepting(self, timeout: float) -> None:
        """Refuse new links, and wait for the frames that peers have already sent.

        If we closed a connection without reading them, the peer couldn't tell whether its calls had
        run. That includes a dialer, which sends its first frames as soon as it has our `Hello`.
        An HTTP/2 server waits for a round trip in the same way (RFC 9113, section 6.8).
        """
        self._leaving = True
        with self.clock.timeout(timeout):
            # First let the handshakes that have our `Hello` finish, which adds them to `_live`.
            for requested in list(self._greeted.values()):
                await requested.wait()
            async with trio.open_nursery() as nursery:
                for link in self._live:
                    nursery.start_soon(link.round_trip)

    async def bye(self, timeout: float) -> None:
        """Flush all links, send `Bye(leave)`, and wait for the peers to close them.

        After this call, no frames are sent and no connections are opened or accepted.

        Args:
            timeout: Seconds after which any links that are still open are reset.
        """
        self._leaving = True
        self._has_sent_bye = True
        for link in list(self._live):
            link.send_bye("leave")
        with self.clock.timeout(timeout):
            while self._live:
                await next(iter(self._live)).finished.wait()
            await self.data.wait_inbound_closed()
        for link in list(self._live):
            link.abort()

    def is_linked(self, node_id: NodeId, boot: BootId | None = None) -> bool:
        """Return whether there is a link to a node or, if `boot` is given, to that process."""
        peer = self._peers.get(node_id)
        return peer is not None and peer.link is not None and boot in (None, peer.link.boot)

    def send_queues(self) -> dict[NodeId, FrameQueue]:
        """Return the send queue of every connected peer, keyed by node ID."""
        peers = sorted(self._peers.items())
        return {node_id: peer.send_queue for node_id, peer in peers if peer.link is not None}

    # Inbound connections.

    async def run(self, *listeners: StreamListener) -> None:
        """Accept connections and serve all links until cancelled, then reset every link.

        Closing a listener doesn't affect existing links.
        """
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self.watchdogs.run)
                try:
                    for listener in listeners:
                        nursery.start_soon(self._accept, listener)
                    await trio.Event().wait()
                finally:
                    # Other tasks may still call `send` while the links shut down.
                    self._leaving = True
                    self._has_sent_bye = True
                    self._nursery = None
        finally:
            self._peers.clear()
            self.data.close_all()
            for connection in list(self._open):
                self._drop(connection)

    async def _accept(self, listener: StreamListener) -> None:
        while True:
            try:
                stream = await listener.accept()
            except trio.ClosedResourceError:
                return
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    self.reports.files_exhausted()
                    if self._handshakes:
                        self._drop_handshake()  # Free a file descriptor for the next connection.
                        continue
                else:
                    self._report_error(error)
                await self.clock.sleep(ACCEPT_BACKOFF)
                continue
            self.adopt(stream)

    def adopt(self, stream: ByteStream) -> None:
        """Serve an inbound connection, unless there are too many."""
        if not self._may_open_connection():
            self.counters["links.refused"] += 1
            stream.abort()
            return
        assert self._nursery is not None
        self.counters["links.accepted"] += 1
        if len(self._handshakes) >= limits.HANDSHAKES_MAX:
            self._drop_handshake()
        connection = HandshakeConnection(stream)
        self._open.add(connection)
        self._handshakes.add(connection)
        self._nursery.start_soon(self._handle_accepted, connection)

    def _drop_handshake(self) -> None:
        """Drop the oldest handshake from the host that has the most handshakes in progress."""
        sources = Counter(connection.stream.peer.host for connection in self._handshakes)
        [(busiest, _)] = sources.most_common(1)
        self.counters["links.crowded"] += 1
        oldest = next(each for each in self._handshakes if each.stream.peer.host == busiest)
        self._drop(oldest)

    async def _handle_accepted(self, connection: HandshakeConnection) -> None:
        """Serve an inbound connection, isolating its errors from all other connections."""
        try:
            await self._serve_accepted(connection)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # The peer disconnected during the handshake.
        except Exception as error:
            self._report_error(error)
        finally:
            self._drop(connection)

    async def _serve_accepted(self, connection: HandshakeConnection) -> None:
        """Perform the handshake, then serve the connection as whatever it has turned out to be."""
        timeout = HANDSHAKE_TIMEOUT * self.timeouts.latency_factor
        if self.is_cpu_short:
            timeout = max(timeout, STARVED_HANDSHAKE_TIMEOUT)
        with self.clock.timeout(timeout) as scope:
            after_handshake = await self._accept_handshake(connection)
        if scope.cancelled_caught:
            self.reports.foreign_connection(connection.stream.peer, "silent")
        elif after_handshake is not None:
            await after_handshake()

    async def _accept_handshake(self, connection: HandshakeConnection) -> AfterHandshake:
        """Perform the acceptor's side of the handshake, and report a peer that fails it.

        Returns:
            The step that serves the connection or closes it gracefully, or None if the caller
            should simply drop the connection.
        """
        source = connection.stream.peer
        head = await connection.first_bytes()
        if not head:
            # The peer sent no data: either it abandoned the connection attempt, or this is a load
            # balancer's TCP health check.
            self.counters["links.silent"] += 1
            return None

        try:
            if self.tls_factory is not None and head.startswith(wire.TLS):
                await connection.start_tls(self.tls_factory.accept(), self.clock, head)
                head = await connection.first_bytes()  # The preface follows inside of TLS.
            flags = unpack_first_bytes(head, self.label)
            return await self._respond_to_preface(connection, flags)
        except WrongClusterError:
            self.reports.foreign_connection(source, "wrong_cluster")
            return self._rejection_step(connection, "cluster")
        except DecryptionError as error:
            self.reports.foreign_connection(source, error.reason)
            if error.reason in ("plain", "other_user"):
                # The dialer speaks our protocol but hasn't authenticated, so it can read a `Bye`.
                return self._rejection_step(connection, error.reason)
            # The TLS handshake failed. Close gracefully, so that the peer can read our alert.
            return self._closing_step(connection, b"")
        except RemoteProtocolError:
            kind = describe_foreign(head)
            self.reports.foreign_connection(source, kind)
            if kind == "http":  # Someone has mistaken this for a web port, so tell them.
                return self._closing_step(connection, wire.HTTP_RESPONSE, HTTP_TIMEOUT)
            return None

    async def _respond_to_preface(
        self, connection: HandshakeConnection, flags: int
    ) -> AfterHandshake:
        """Continue the kind of handshake that the flags in the dialer's preface ask for."""
        if flags & wire.FLAG_USER and self.user_credential is not None:
            await connection.challenge_dialer(self.user_credential, self.label)
            # After the proofs, the stream starts over with the preface that says what it is for.
            flags = await connection.read_preface(self.label)

        self._require_authentication(connection, flags)
        if flags & wire.FLAG_CONTROL:
            # A command may run for a long time, so it must not be evicted as a pending handshake.
            self._handshakes.discard(connection)
            return partial(self._run_commands, connection.stream)
        if flags & wire.FLAG_REACHABILITY:
            if self._on_reachability_test is None:
                return None  # Nobody serves these tests, so the connection is dropped.
            return partial(self._on_reachability_test, connection)
        return await self._respond_to_hello(connection)

    def _require_authentication(self, connection: HandshakeConnection, flags: int) -> None:
        """Reject a peer that has proved nothing, except for commands on the Unix socket.

        Raises:
            DecryptionError: If the connection isn't allowed.
        """
        is_control = bool(flags & wire.FLAG_CONTROL)
        if is_control and connection.stream.peer == LOCAL:
            return
        if self.user_credential is not None and not connection.is_own_user:
            raise DecryptionError("expected a proof of the peer's user", reason="other_user")
        if self.tls_factory is None:
            return
        if connection.certified_node is None:
            raise DecryptionError("expected TLS, got a plaintext connection", reason="plain")

    async def _respond_to_hello(self, connection: HandshakeConnection) -> AfterHandshake:
        """Exchange `Hello` messages with a dialer, and let it say what the connection is for."""
        hello = await connection.message()
        if not isinstance(hello, Hello):
            raise RemoteProtocolError(f"expected Hello, got {type(hello).__name__}")

        hello_rejection = self.screen_hello(hello, connection)
        # After a mutual rejection, we go on to send our `Hello`, so that the dialer can detect
        # and report the same problem. Any other rejection ends the handshake here.
        if hello_rejection and hello_rejection not in MUTUAL_REJECTIONS:
            return self._rejection_step(connection, hello_rejection)

        # Look this up before sending our `Hello`. A link that is confirmed any later may be a
        # simultaneous dial rather than one that the dialer has lost (see `Peer.add_link`).
        peer = self._peers.get(hello.node_id)
        link_before_dial = None if peer is None else peer.confirmed_link
        if self._leaving and not self.is_linked(hello.node_id):
            return None  # Only a linked peer can have a connection to resume.

        self._greeted[connection] = trio.Event()
        try:
            await connection.stream.send_all(wire.pack_preface(self.label) + link_frame(self.me()))
            request = await connection.message()
        finally:
            # `stop_accepting` goes on at our next checkpoint, by when the new link is in `_live`.
            self._greeted.pop(connection).set()
        if isinstance(request, Bye):
            return None  # The dialer was only testing the address.
        # Ask `admit` again, because this node may have joined another cluster in the meantime.
        rejection = hello_rejection or self.admit(hello)
        if not isinstance(request, UseLink | UseData | ResumeRequest):
            raise RemoteProtocolError(f"expected UseLink or Bye, got {type(request).__name__}")
        if rejection:
            return self._closing_step(connection, link_frame(Bye(rejection)))
        return await self._respond_to_request(connection, hello, request, link_before_dial)

    async def _respond_to_request(
        self,
        connection: HandshakeConnection,
        hello: Hello,
        request: UseLink | UseData | ResumeRequest,
        link_before_dial: PeerLink | None,
    ) -> AfterHandshake:
        """Turn an admitted peer's connection into a replacement, a data connection or a link."""
        if isinstance(request, ResumeRequest):
            # A leaving node still accepts these, because its links have yet to be flushed.
            final_reply = await self.watchdogs.accept(connection, hello, request)
        elif self._has_sent_bye:
            final_reply = link_frame(Bye("leave"))
        elif isinstance(request, UseData):
            final_reply = await self.data.accept(connection, hello, request)
        else:
            link = self._add_link(connection, hello, request, link_before_dial)
            self._handshakes.discard(connection)
            return partial(self._serve, link)
        return None if final_reply is None else self._closing_step(connection, final_reply)

    def _rejection_step(self, connection: HandshakeConnection, reason: str) -> AfterHandshake:
        """Return the step that sends `Bye` to a dialer that is waiting for our `Hello`."""
        return self._closing_step(
            connection, wire.pack_preface(self.label) + link_frame(Bye(reason))
        )

    def _closing_step(
        self, connection: HandshakeConnection, reply: bytes, wait: float = CLOSE_WAIT
    ) -> AfterHandshake:
        """Return the step that sends a final reply, and closes the connection gracefully."""
        return partial(self._send_and_close, connection, reply, wait)

    async def _run_commands(self, stream: ByteStream) -> None:
        if self._on_control is None:
            self.counters["links.refused"] += 1
            return
        await self._on_control(stream)
        await stream.aclose()

    # Outbound connections.

    def _start_dial(self, node_id: NodeId) -> Peer | None:
        """Start dialing a node, or return None if it can't be dialed right now."""
        assert node_id != self.me().node_id, "a node must not connect to itself"
        address = self.address_of(node_id)
        if address is None or self._nursery is None or self._leaving:
            return None
        peer = self._peer(node_id)
        if not peer.may_dial(address, self.clock.now()):
            return None
        peer.is_dialing = True
        self._nursery.start_soon(self._dial_for, peer, address)
        return peer

    async def _dial_for(self, peer: Peer, address: Address) -> None:
        """Dial a node on behalf of `send`, and drop its queued frames if no link results."""
        result = None
        if self.dial_leaf is not None:
            result = await self.dial_leaf(address, peer.node_id)
        if result is None:
            patience = STARVED_DIAL_FACTOR if self.is_cpu_short else 1.0
            result = await self.dial(address, peer.node_id, patience * self.watchdogs.dial_timeout)
        peer.is_dialing = False
        if peer.link is not None:
            return  # Even if our dial failed, the peer may have dialed us in the meantime.
        if result.outcome == "ok":
            self._drop_send_queue(peer)
            return
        # Start the backoff first, or `_drop_send_queue` would forget the peer.
        peer.dial_failed(address, self.clock.now(), self.random)
        self._drop_send_queue(peer)
        self.on_diagnostic(DialFailed(peer.node_id, address, result.outcome))

    async def _connect(
        self, address: Address, node_id: NodeId | None, stream: ByteStream | None
    ) -> DialResult:
        """Connect and perform the handshake, keeping the connection as the link if needed."""
        try:
            connection = HandshakeConnection(stream or await self.network.dial(address))
        except ConnectionRefusedError:
            return DialResult("refused")
        except ConnectionResetError:
            return DialResult("reset")
        except OSError:
            return DialResult("failed")
        return await self._dial_handshake(connection, address, node_id)

    async def _dial_handshake(
        self, connection: HandshakeConnection, address: Address, node_id: NodeId | None
    ) -> DialResult:
        """Perform the dialer's side of the handshake, and turn every failure into a result."""
        self._open.add(connection)
        # We reset the connection on the way out, unless it gets a task that serves or closes it.
        has_own_task = False
        try:
            await connection.secure_outbound(self.tls_factory, self.clock)
            response = await exchange_hellos(
                connection, self.label, self.me(), self.user_credential
            )
            # There must be no trio checkpoint after this point. Otherwise, another task could add a
            # link between our check for an existing link and the call to `_add_link`.
            if isinstance(response, Bye):
                return DialResult(f"rejected:{response.reason}")
            rejection = self._screen_acceptor(connection, response, node_id)
            if self._nursery is not None:  # No task can start once `run` has exited.
                has_own_task = True
                self._link_or_close(self._nursery, connection, response, rejection)
            # The dial has reached its node even if we turn out not to need the connection.
            outcome = f"rejected:{rejection}" if rejection else "ok"
            return DialResult(outcome, response.node_id, response.boot)
        except TlsError:
            # In TLS 1.3, the dialer finishes its handshake first, and only learns from a later read
            # or write that the peer has rejected its certificate.
            self.reports.foreign_connection(address, "unauthenticated")
            return DialResult("rejected:unauthenticated")
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return DialResult("reset")
        except WrongClusterError:
            self.reports.foreign_connection(address, "wrong_cluster")
            return DialResult("rejected:cluster")
        except DecryptionError as error:
            self.reports.foreign_connection(address, error.reason)
            if self._nursery is not None:
                # Close gracefully, because a TCP reset could prevent the peer from reading the TLS
                # alert.
                has_own_task = True
                self._nursery.start_soon(self._close_outbound, connection, b"")
            return DialResult(f"rejected:{error.reason}")
        except RemoteProtocolError:
            self.reports.foreign_connection(address, "foreign")
            return DialResult("rejected:foreign")
        except Exception as error:
            self._report_error(error)
            return DialResult("failed")
        finally:
            if not has_own_task:
                self._drop(connection)

    def _screen_acceptor(
        self, connection: HandshakeConnection, hello: Hello, expected_id: NodeId | None
    ) -> str:
        """Like `screen_hello`, but also reject a node other than the one that we meant to reach."""
        rejection = self.screen_hello(hello, connection)
        if rejection:
            return rejection
        is_expected = expected_id is None or hello.node_id == expected_id
        return "" if is_expected else "other"

    def _link_or_close(
        self, nursery: trio.Nursery, connection: HandshakeConnection, hello: Hello, rejection: str
    ) -> None:
        """Start the task that serves an outbound connection as the link, or closes it."""
        if rejection:
            bye = Bye(rejection)
        elif self._leaving:
            bye = Bye("leave")
        elif self.is_linked(hello.node_id, hello.boot):
            # Whoever dials a linked node may have reason to doubt the link, so check it.
            self.check_alive(hello.node_id)
            bye = Bye("duplicate")
        else:
            link = self._add_link(connection, hello)
            nursery.start_soon(self._serve, link)
            return
        nursery.start_soon(self._close_outbound, connection, link_frame(bye))

    async def _close_outbound(self, connection: HandshakeConnection, reply: bytes) -> None:
        try:
            await self._send_and_close(connection, reply, CLOSE_WAIT)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass
        finally:
            self._drop(connection)

    # Helpers shared by inbound and outbound connections.

    def screen_hello(self, hello: Hello, connection: HandshakeConnection) -> str:
        """Return "" to accept a `Hello`, or record its rejection and return the reason."""
        me = self.me()
        # The preface only carried a hash of the label, which two clusters may share.
        if hello.label != me.label:
            self.reports.foreign_connection(connection.stream.peer, "wrong_cluster")
            rejection = "cluster"
        elif not self._matches_certificate(hello, connection):
            self.reports.foreign_connection(connection.stream.peer, "unauthenticated")
            rejection = "identity"
        elif hello.node_id == me.node_id:
            rejection = self._reject_own_id(hello, me)
        elif not is_valid_address(hello.address):
            rejection = "address"
        else:
            rejection = self.admit(hello)
        if rejection:
            self.counters["links.rejected"] += 1
        return rejection

    def _reject_own_id(self, hello: Hello, me: Hello) -> str:
        """Return the reason to reject a peer with our node ID, and report it if it isn't us."""
        # Of two processes with the same node ID, the newer one exits. Ask `admit` first, or a
        # node of another cluster could make this one exit.
        rejection = self.admit(hello) or "self"
        is_another_process = hello.boot != me.boot
        if rejection == "self" and is_another_process:
            # The peer's uptime was sampled before ours, so at most one of the two processes
            # considers the other to be older.
            self.on_diagnostic(DuplicateNodeId(hello.address, is_older=hello.age > me.age))
        return rejection

    def _matches_certificate(self, hello: Hello, connection: HandshakeConnection) -> bool:
        """Return whether a peer claims nothing that contradicts its certificate, if it has one."""
        if connection.certified_node is None:
            return True
        if connection.certified_node != hello.node_id:
            return False
        return hello.service in ("", connection.certified_service)

    async def _send_and_close(
        self, connection: HandshakeConnection, reply: bytes, wait: float
    ) -> None:
        """Send a final reply on a connection that won't become a link, and close it."""
        with self.clock.timeout(wait):
            await connection.send_and_close(reply)
        await connection.stream.aclose()

    def _add_link(
        self,
        connection: HandshakeConnection,
        hello: Hello,
        use: UseLink | None = None,
        link_before_dial: PeerLink | None = None,
    ) -> PeerLink:
        """Turn the connection into a link. The caller must then run `_serve`.

        Args:
            use: The dialer's request, or None if we are the dialer.
            link_before_dial: A link that the dialer must have lost; see `Peer.add_link`.
        """
        link = PeerLink(connection, hello, use, self.watchdogs)
        self._live.add(link)
        peer = self._peer(hello.node_id)
        had_link = peer.link is not None

        lost = peer.add_link(link, link_before_dial)
        if lost is not None:
            self.counters["links.lost"] += 1
            self.data.link_lost(lost.node_id, linger=False)
            self.on_diagnostic(LinkLost(lost.node_id, lost.boot, clean=False))

        # After simultaneous dials, the layers above already know of a link, and needn't hear about
        # the second connection.
        is_simultaneous_dial = had_link and lost is None
        if not is_simultaneous_dial:
            self.on_diagnostic(
                LinkUp(link.node_id, link.boot, link.address, link.inbound, hello.service)
            )
        return link

    async def _serve(self, link: PeerLink) -> None:
        """Run a link's reader and writer until it closes."""
        if self._nursery is not None:  # None if `run` was cancelled before this task started.
            self._nursery.start_soon(self._write, link)

        graceful = False
        try:
            graceful = await link.read(
                on_frame=partial(self._deliver_frame, link),
                on_batch=partial(self._deliver_batch, link),
                on_malformed=partial(self._handle_malformed, link),
            )
        except Exception as error:
            self._report_error(error)
        finally:
            # This also runs on cancellation, which leaves `graceful` false and resets the stream.
            link.finish()
            self._live.remove(link)
            self._open.discard(link.connection)
            if not graceful:
                link.stream.abort()

        # We don't get here if the node is stopping, because `run` then discards all of the peers.
        self._link_ended(link)
        if graceful:
            await link.stream.aclose()

    async def _write(self, link: PeerLink) -> None:
        """Run a link's writer until it closes."""
        try:
            await link.write()
        except Exception as error:
            self._report_error(error)
            link.abort()  # Otherwise, the reader would keep the unwritable link open.

    def _deliver_frame(self, link: PeerLink, channel: Channel, body: bytes) -> None:
        """Deliver one frame.

        Raises:
            RemoteProtocolError: If the frame violates the protocol.
        """
        if channel is Channel.CONTROL:
            raise RemoteProtocolError("the CONTROL channel isn't allowed on a link between nodes")
        peer = self._peers.get(link.node_id)
        if peer is not None and peer.accept_input(link):
            self.on_frame(channel, link.node_id, link.boot, body)

    def _deliver_batch(self, link: PeerLink, channel: Channel, bodies: list[bytes]) -> None:
        """Deliver consecutive frames of one channel.

        Raises:
            RemoteProtocolError: If a frame violates the protocol.
        """
        peer = self._peers.get(link.node_id)
        if peer is not None and peer.accept_input(link):
            self.on_batch(channel, link.node_id, link.boot, bodies)

    def _handle_malformed(self, link: PeerLink) -> None:
        self.reports.foreign_connection(link.stream.peer, "malformed")
        self._link_ended(link)

    def _link_ended(self, link: PeerLink) -> None:
        """Detach a closed link from its peer."""
        peer = self._peers.get(link.node_id)
        if peer is None or not peer.remove_link(link):
            return
        if link.frames_in == 0 and not link.inbound:
            # The peer closed the connection without sending any frames, so back off as if it had
            # refused the connection.
            peer.dial_failed(link.address, self.clock.now(), self.random)
        self.counters["links.lost"] += 0 if link.is_clean else 1
        self._drop_send_queue(peer)
        self.data.link_lost(link.node_id, linger=link.is_clean)
        self.on_diagnostic(LinkLost(link.node_id, link.boot, link.is_clean))

    def _peer(self, node_id: NodeId) -> Peer:
        """Return a node's entry in the table of peers, creating it if necessary."""
        peer = self._peers.get(node_id)
        if peer is None:
            self._prune_peers()
            peer = self._peers[node_id] = Peer(node_id)
        return peer

    def _prune_peers(self) -> None:
        """Forget expired backoffs or, if the table has grown too large, all backoffs."""
        now = self.clock.now()
        is_crowded = len(self._peers) >= 2 * limits.LINKS_MAX
        retained = {}
        for node_id, peer in self._peers.items():
            is_expendable = peer.is_idle if is_crowded else peer.is_obsolete(now)
            if not is_expendable:
                retained[node_id] = peer
        self._peers = retained

    def _drop_send_queue(self, peer: Peer) -> None:
        """Drop a disconnected peer's queued frames, and remove the peer unless it's in backoff."""
        if peer.is_dialing:
            return
        self.counters["links.drops"] += len(peer.send_queue)
        peer.send_queue.clear()
        if not peer.has_failed:
            self._peers.pop(peer.node_id, None)

    def _drop(self, connection: HandshakeConnection) -> None:
        """Stop tracking a connection, and reset it if it is still open. Idempotent."""
        self._open.discard(connection)
        self._handshakes.discard(connection)
        connection.abort()

    def _may_open_connection(self) -> bool:
        if self._nursery is None or self._leaving:
            return False
        return len(self._open) + self._dialing < limits.LINKS_MAX

    # Errors.

    def _report_error(self, error: Exception) -> None:
        self.counters["links.failures"] += 1
        self.on_error("links", error)

    def check(self) -> None:
        """Assert all invariants."""
        assert len(self._open) <= limits.LINKS_MAX
        assert len(self._peers) <= 3 * limits.LINKS_MAX
        self.reports.check()
        assert len(self._handshakes) <= limits.HANDSHAKES_MAX
        assert self._handshakes.keys() <= self._open.keys()
        for node_id, peer in self._peers.items():
            assert node_id == peer.node_id
            peer.check()
            assert peer.link is None or peer.link in self._live
            assert peer.spare is None or peer.spare in self._live
