"""Data connections, which carry one data path's calls to one peer without the node's thread.

    dialer's node                            acceptor's node
      Hello, UseData(endpoint) ────────────▶
                               ◀──────────── Hello, DataAccepted(endpoints)
      │ hands over the stream                  │ hands over the stream, if the endpoint is listed
      ▼                                        ▼
    event loop or thread ◀─ RPC, the store ─▶ event loop, or else the node's thread

The nodes' threads dial, accept and authenticate a data connection exactly like a link, and then
hand it over. Calls only flow from the dialer to the acceptor. A data connection is never required,
because calls use the link whenever there is none. If it is silently dropped, it is resumed like a
link (`resumption.py`).

Invariant: a data connection is only opened while its two processes have a link, and is closed with
that link. Failure detection therefore applies to data connections too.

Threads: node only.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Protocol, cast

import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.timing.clock import next_second
from microos._base.types import Address, NodeId
from microos._kernel.execution.scheduler import Scheduler, TrioScheduler
from microos._kernel.net import wire
from microos._kernel.net.handshake import (
    Bye,
    DataAccepted,
    HandshakeConnection,
    Hello,
    LinkAck,
    LinkKeepalive,
    UseData,
    decode_link_message,
    link_frame,
)
from microos._kernel.net.link import LINGER
from microos._kernel.net.network import ByteStream
from microos._kernel.net.resumption import (
    CONNECTION_ERRORS,
    IDLE_BEFORE_KEEPALIVE,
    ConnectionWatchdog,
    ReplayBuffer,
    Watchdogs,
    dial_beside_link,
)
from microos._kernel.net.transports import Selector, SelectorTransport, TrioTransport
from microos._kernel.net.wire import Channel
from microos.errors import RemoteProtocolError

if TYPE_CHECKING:
    from microos._kernel.net.transports import StreamTransport

DIAL_TIMEOUT = 5.0
"""Seconds allowed for a dial. No call waits for it."""

LOOP_ENDPOINTS_MAX = 200
"""How many endpoints are listed in `DataAccepted`, which must fit in one frame."""

CHECK_INTERVAL = 5.0
"""Seconds between checks for unused connections, and between a dialer's keepalives on an idle one.

The keepalives also keep NAT mappings and proxies alive.
"""

FINAL_READS_MAX = 256
"""Enough reads to empty a socket's buffer, but not to follow a peer that keeps sending."""

CONTROL_FRAMES_MAX = 16
"""Maximum keepalives and acks behind a backlog. Bounds memory use if a peer never reads."""

IDLE_AFTER = 180.0
"""Seconds after which an unused connection is closed."""


class DataConnectionUser(Protocol):
    """An RPC driver that sends or serves the calls of data connections."""

    scheduler: Scheduler

    @property
    def loop_endpoints(self) -> Collection[str]: ...

    def attach(self, connection: DataConnection) -> object:
        """Start using a connection. Threads: one at a time, whichever runs the scheduler."""


class DataConnection:
    """An authenticated connection for calls and the store.

    Threads: one at a time. The node's thread creates it, and hands it to its scheduler's.

    Args:
        hello: The peer's `Hello`.
        id: The connection ID from `UseData`.
        on_closed: Called in the node's thread once the connection is closed.
    """

    def __init__(
        self,
        connection: HandshakeConnection,
        hello: Hello,
        scheduler: Scheduler,
        watchdogs: Watchdogs,
        *,
        id: int,
        inbound: bool,
        on_closed: Callable[[DataConnection], object],
    ) -> None:
        self.node_id = hello.node_id
        self.boot = hello.boot
        self.service = hello.service
        self.address = hello.address
        self.stream = connection.stream
        self.scheduler = scheduler
        self.inbound = inbound

        self.is_retired = False
        """Whether new calls must avoid this connection. Its user closes it once it has no calls."""
        self.is_closed = False
        """Set from any thread to stop delivering frames, even before the socket is closed."""
        self.reads = 0
        """The number of reads that have delivered data."""
        self.is_used = False
        """Whether a frame has been sent since the node's thread last reset this flag."""

        # What it takes to notice that the connection has been dropped, and to resume it.
        self.replay = ReplayBuffer(
            id,
            received=connection.bytes_past_handshake,
            now=watchdogs.links.clock.now(),
        )
        # The dialer may be a thread, which only reads while it makes a call or sends a keepalive.
        # It therefore gets the shorter interval, so that the acceptor normally never has to ask.
        idle_after = IDLE_BEFORE_KEEPALIVE if inbound else CHECK_INTERVAL
        self.watchdog = ConnectionWatchdog(watchdogs, self, idle_after)

        # `start` provides the transport and the callbacks, and describes them.
        self.transport: StreamTransport | None = None
        self._on_rpc_frames: Callable[[list[bytes], float], None] = do_nothing
        self._on_store_frames: Callable[[list[bytes], float], None] = do_nothing
        self.has_calls: Callable[[], bool] = lambda: False
        self.drained: Callable[[], None] = do_nothing
        self._on_lost: Callable[[], None] = do_nothing

        self._reader = connection.reader
        self._on_closed = on_closed
        self._queued_controls = 0
        """The number of keepalives and acks that have been due since the backlog began."""
        self._backlog_max = limits.LINK_BULK_BYTES
        """The number of unwritten bytes above which the connection is closed."""

    def start(
        self,
        *,
        on_frames: Callable[[list[bytes], float], None],
        on_store_frames: Callable[[list[bytes], float], None],
        on_drained: Callable[[], None],
        on_lost: Callable[[], None],
        has_calls: Callable[[], bool],
    ) -> None:
        """Start reading, on behalf of the driver that the connection has been handed to.

        Args:
            on_frames: Receives RPC frames and their arrival time. A `RemoteProtocolError` closes
                the connection.
            on_store_frames: The same for the store's frames.
            on_drained: Called when the queued frames have been written.
            on_lost: Called once, when the connection closes.
            has_calls: Returns whether calls are in flight. It is called in the node's thread.
        """
        self._on_rpc_frames = on_frames
        self._on_store_frames = on_store_frames
        self.drained = on_drained
        self._on_lost = on_lost
        self.has_calls = has_calls
        self._open_transport()

    def _open_transport(self) -> None:
        if self.is_closed:
            self.close()
        elif isinstance(self.scheduler, TrioScheduler):
            self.transport = TrioTransport(self.stream, self, self.scheduler)
        else:
            self.transport = SelectorTransport(self.stream, self, cast(Selector, self.scheduler))

    @property
    def read_size(self) -> int:
        return self._reader.read_size

    def send(self, channel: Channel, bodies: Sequence[bytes]) -> None:
        transport = self.transport
        if transport is not None:
            self.is_used = True
            self.watchdog.has_written = not self.inbound
            if len(bodies) == 1:
                data = wire.pack_frame(channel, bodies[0])
            else:
                data = b"".join(wire.pack_frames(channel, bodies))
            self.replay.record(data)
            transport.write(data)
            if transport.is_backlogged and transport.backlog > self._backlog_max:
                self.close()  # Only a peer that ignores flow control can cause such a backlog.

    def _send_control(self, kind: type[LinkKeepalive | LinkAck]) -> None:
        if self.transport is None:
            return
        if self.transport.is_backlogged:
            self._queued_controls += 1
        else:
            self._queued_controls = 0
        if self._queued_controls <= CONTROL_FRAMES_MAX:
            data = link_frame(kind(self.replay.report()))
            self.replay.record(data)
            self.transport.write(data)

    def data_received(self, data: bytes) -> None:
        """Parse received bytes, and deliver the frames of each channel as one batch."""
        if self.is_closed:
            # The node's thread has only set the flag, because it can't close our transport.
            self.close()
            return

        self.reads += 1
        replay = self.replay
        now = self.scheduler.now()
        replay.received_at = now
        try:
            # A replacement stream may start by repeating bytes that we already have.
            if replay.is_switching:
                data = replay.skip_replayed(data)
            replay.received += len(data)

            rpc_bodies = []
            store_bodies = []
            for channel, body in self._reader.feed(data):
                if channel is _RPC:
                    rpc_bodies.append(body)
                elif channel is _STORE:
                    store_bodies.append(body)
                else:
                    self._receive_control(channel, body)

            # The peer keeps what it has sent until we acknowledge it.
            if replay.received >= replay.ack_due:
                self._send_control(LinkAck)
            if store_bodies:
                self._on_store_frames(store_bodies, now)
            if rpc_bodies:
                self._on_rpc_frames(rpc_bodies, now)
        except RemoteProtocolError:
            self.close()

    def _receive_control(self, channel: Channel, body: bytes) -> None:
        message = decode_link_message(body) if channel is Channel.LINK else None
        if not isinstance(message, LinkKeepalive | LinkAck):
            raise RemoteProtocolError("a data connection only carries the RPC and STORE channels")
        self.replay.acknowledge(message.received)
        if isinstance(message, LinkKeepalive):
            self._send_control(LinkAck)

    def _switch(self, stream: ByteStream, peer_received: int) -> None:
        if self.transport is None or self.is_closed:
            stream.abort()
            return
        self.transport.detach()
        data = self.replay.switch(self.stream, peer_received)
        self.stream = stream
        # The replay is written all at once, which must not be mistaken for a lack of flow control.
        self._backlog_max = limits.LINK_BULK_BYTES + len(data)
        self._open_transport()
        transport = self.transport
        if transport is not None:
            transport.write(data)
            transport.poll()  # The handshake may have left input in the TLS session.
            self.drained()

    def finish(self) -> None:
        """Deliver the responses that have already arrived, and close the connection."""
        for _ in range(FINAL_READS_MAX):
            if self.transport is None or not self.transport.poll():
                break
        self.close()

    def close(self) -> None:
        """Close the connection, failing its calls. Idempotent."""
        self.is_retired = self.is_closed = True
        # Clear both before using them, so that a second or reentrant call doesn't repeat them.
        transport = self.transport
        self.transport = None
        on_lost = self._on_lost
        self._on_lost = do_nothing
        (transport or self.stream).close()
        self.replay.close()
        self.scheduler.call_in_node(partial(self._on_closed, self))
        on_lost()

    connection_lost = close

    # The `ResumableConnection` interface.

    def send_keepalive(self) -> None:
        """Threads: node only."""
        self.scheduler.call_threadsafe(partial(self._send_control, LinkKeepalive))

    def switch(self, stream: ByteStream, peer_received: int) -> None:
        """Threads: node only."""
        self.scheduler.call_threadsafe(partial(self._switch, stream, peer_received))

    async def catch_up(self) -> None:
        """Threads: node only."""
        done = trio.Event()
        self.scheduler.call_threadsafe(partial(self.scheduler.call_in_node, done.set))
        await done.wait()

    def avoid(self) -> None:
        """Threads: node only."""
        if not self.inbound:  # Only the dialer can retire it without failing a call.
            self.is_retired = True
            self.scheduler.call_threadsafe(lambda: self.drained())

    def abort(self) -> None:
        """Threads: node only."""
        self.is_retired = True
        if self.inbound:
            # Stop serving requests immediately, because their responses could no longer be sent. A
            # dialer still delivers the responses that have already arrived.
            self.is_closed = True
        self.watchdog.stop()
        self.scheduler.call_threadsafe(self.finish)


# Looking up an enum member costs as much as the rest of the loop.
_RPC = Channel.RPC
_STORE = Channel.STORE


class DataConnections:
    """Opens and supervises data connections, whichever thread uses them."""

    def __init__(self, watchdogs: Watchdogs) -> None:
        self._watchdogs = watchdogs
        self._links = watchdogs.links
        self._clock = watchdogs.links.clock
        self._server: DataConnectionUser | None = None
        self._loop_server: DataConnectionUser | None = None
        self._open: dict[DataConnection, float] = {}
        """When each connection was last seen in use."""
        self._removed = trio.lowlevel.ParkingLot()
        self._is_check_scheduled = False

    def __len__(self) -> int:
        return len(self._open)

    def serve_in_node(self, server: DataConnectionUser) -> None:
        """Hand inbound connections to `server`. Until this is called, they are rejected."""
        self._server = server

    def serve_in_loop(self, server: DataConnectionUser) -> None:
        """Prefer `server` for the connections that are opened for one of its `loop_endpoints`."""
        self._loop_server = server

    async def dial(
        self, node_id: NodeId, endpoint: str, scheduler: Scheduler
    ) -> tuple[DataConnection, Collection[str]] | None:
        """Open a connection for calls to an endpoint, or return None if that isn't possible.

        Returns:
            The connection, and the endpoints that the peer serves in its event loop.
        """
        links = self._links
        address = links.address_of(node_id)
        if address is None or not self._has_room(node_id):
            return None

        use = UseData(endpoint, id=links.random.getrandbits(62))
        deadline = self._clock.now() + DIAL_TIMEOUT * links.timeouts.latency_factor
        dialed = None
        with suppress(*CONNECTION_ERRORS), self._clock.timeout_at(deadline):
            dialed = await self._connect(node_id, address, use, scheduler)
        if dialed is None:
            # Calls can use the link instead, so an error, a timeout or a rejection is merely
            # counted. If the problem affects the link too, it is reported there.
            links.counters["links.data_dials_failed"] += 1
        return dialed

    async def _connect(
        self, node_id: NodeId, address: Address, use: UseData, scheduler: Scheduler
    ) -> tuple[DataConnection, Collection[str]] | None:
        """Perform the handshake for `dial`, and reset the connection unless that succeeds."""
        with ExitStack() as cleanup:
            handshake, hello = await dial_beside_link(self._links, node_id, address, cleanup)
            await handshake.stream.send_all(link_frame(use))
            response = await handshake.message()
            if not isinstance(response, DataAccepted):
                return None
            if not self._may_add(hello):
                # We have run out of room meanwhile, or the link has closed, in which case nothing
                # would close this connection with it.
                return None
            connection = self._add(handshake, hello, scheduler, use, inbound=False)
        return connection, response.loop_endpoints

    async def accept(
        self, connection: HandshakeConnection, hello: Hello, use: UseData
    ) -> bytes | None:
        """Hand an authenticated connection to its server, or return the frame that rejects it."""
        server = self._server
        loop_endpoints: tuple[str, ...] = ()
        if self._loop_server is not None and not self._loop_server.scheduler.is_closed:
            loop_endpoints = tuple(self._loop_server.loop_endpoints)[:LOOP_ENDPOINTS_MAX]
            if use.endpoint in loop_endpoints:
                server = self._loop_server
        if server is None or not self._may_add(hello):
            self._links.counters["links.data_refused"] += 1
            return link_frame(Bye("busy"))
        await connection.stream.send_all(link_frame(DataAccepted(loop_endpoints)))
        if self._links.is_linked(hello.node_id, hello.boot):  # The link may be gone by now.
            data = self._add(connection, hello, server.scheduler, use, inbound=True)
            server.scheduler.call_threadsafe(partial(server.attach, data))
        return None

    def _has_room(self, node_id: NodeId) -> bool:
        with_node = sum(connection.node_id == node_id for connection in self._open)
        return (
            len(self._open) < limits.DATA_CONNECTIONS_MAX
            and with_node < limits.DATA_CONNECTIONS_PER_PEER
            and self._links.network.has_spare_descriptors()
        )

    def _may_add(self, hello: Hello) -> bool:
        return self._links.is_linked(hello.node_id, hello.boot) and self._has_room(hello.node_id)

    def _add(
        self,
        handshake: HandshakeConnection,
        hello: Hello,
        scheduler: Scheduler,
        use: UseData,
        *,
        inbound: bool,
    ) -> DataConnection:
        """Take over an authenticated connection's stream, and start supervising it."""
        handshake.is_handed_over = True  # Otherwise, the handshake's cleanup would reset it.
        connection = DataConnection(
            handshake,
            hello,
            scheduler,
            self._watchdogs,
            id=use.id,
            inbound=inbound,
            on_closed=self._remove,
        )
        self._open[connection] = self._clock.now()
        counter = "links.data_accepted" if inbound else "links.data_dialed"
        self._links.counters[counter] += 1
        self._schedule_check()
        return connection

    def _remove(self, connection: DataConnection) -> None:
        self._open.pop(connection, None)
        connection.watchdog.stop()
        self._removed.unpark_all()

    def link_lost(self, node_id: NodeId, *, linger: bool) -> None:
        """Close the connections to a node.

        Args:
            linger: Let the dialer close them once it has its last responses, which the `Bye` on the
                link may have overtaken. If the acceptor closed first, a TCP reset could discard
                them.
        """
        for connection in [each for each in self._open if each.node_id == node_id]:
            if linger:
                connection.avoid()
                self._clock.call_at(self._clock.now() + LINGER, connection.abort)
            else:
                connection.abort()

    async def wait_inbound_closed(self) -> None:
        while any(connection.inbound for connection in self._open):
            await self._removed.park()

    def close_all(self) -> None:
        for connection in list(self._open):
            connection.abort()
            if isinstance(connection.scheduler, TrioScheduler) or connection.scheduler.is_closed:
                connection.stream.close()  # No callback will ever run.
        self._open.clear()

    def _schedule_check(self) -> None:
        if self._open and not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._clock.call_at(next_second(self._clock.now()) + CHECK_INTERVAL, self._check)

    def _check(self) -> None:
        now = self._clock.now()
        for connection, used_at in list(self._open.items()):
            if connection.scheduler.is_closed:  # The application closed its loop, but not the node.
                connection.stream.close()
                connection.replay.close()
                self._remove(connection)
            elif connection.is_used or connection.has_calls():
                connection.is_used = False
                self._open[connection] = now
            elif now >= used_at + IDLE_AFTER:
                connection.avoid()
        self._is_check_scheduled = False
        self._schedule_check()
