"""Data connections, which carry one data path's calls to one peer without the node's thread.

    dialer's node                            acceptor's node
      Hello, UseData(endpoint) ────────────▶
                               ◀──────────── Hello, DataAccepted(endpoints)
      │ hands over the stream                  │ hands over the stream, if the endpoint is listed
      ▼                                        ▼
    event loop or thread ◀─── RPC frames ───▶ event loop, or else the node's thread

The nodes' threads dial, accept and authenticate a data connection exactly like a link, and then
hand it over. Calls only flow from the dialer to the acceptor. A data connection is never required,
because calls use the link whenever there is none.

Invariant: a data connection is only opened while its two processes have a link, and is closed with
that link. Failure detection and revocation therefore apply to data connections too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Protocol, cast

import msgspec
import trio

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.clock import Clock, next_second
from microos._base.codec import encode
from microos._base.scheduler import Scheduler, TrioScheduler
from microos._base.types import Address, BootId, NodeId
from microos._net import wire
from microos._net.handshake import (
    Bye,
    DataAccepted,
    HandshakeConnection,
    Hello,
    UseData,
    exchange_hellos,
    link_frame,
)
from microos._net.link import LINGER
from microos._net.network import Network
from microos._net.tls_stream import TlsSessionFactory
from microos._net.transports import Selector, SelectorTransport, StreamTransport, TrioTransport
from microos._net.wire import Channel
from microos.errors import RemoteProtocolError
from microos.rpc.messages import ClockRequest

DIAL_TIMEOUT = 5.0
"""Seconds allowed for a dial. No call waits for it."""

LOOP_ENDPOINTS_MAX = 200
"""How many endpoints are listed in `DataAccepted`, which must fit in one frame."""

CHECK_INTERVAL = 5.0
"""Seconds between checks for stalled, unresponsive and idle connections."""

FINAL_READS_MAX = 256
"""Enough reads to empty a socket's buffer, but not to follow a peer that keeps sending."""

PINGS_MAX = 2
"""The number of unanswered pings after which new calls avoid a connection.

A middlebox may be blackholing it. Its calls aren't failed, because the peer may just be busy.
"""

PING = wire.pack_frame(Channel.RPC, encode(ClockRequest(0)))
"""Any `RpcConnection` responds to this. Pings also keep NAT mappings and proxies alive."""

IDLE_AFTER = 180.0
"""Seconds after which an unused connection is closed."""


class DataConnectionUser(Protocol):
    """An RPC driver that sends or serves the calls of data connections."""

    scheduler: Scheduler

    @property
    def loop_endpoints(self) -> Collection[str]: ...

    def attach(self, connection: DataConnection) -> object:
        """Start using a connection. Called in the scheduler's thread."""


class DataConnection:
    """An authenticated connection for RPC frames, used from the thread of one scheduler.

    Args:
        hello: The peer's `Hello`.
        on_closed: Called in the node's thread once the connection is closed.
    """

    def __init__(
        self,
        connection: HandshakeConnection,
        hello: Hello,
        scheduler: Scheduler,
        *,
        inbound: bool,
        on_closed: Callable[[DataConnection], object],
    ) -> None:
        self.node_id, self.boot, self.service = hello.node_id, hello.boot, hello.service
        self.stream = connection.stream
        self.scheduler = scheduler
        self.inbound = inbound
        self.is_retired = False
        """Whether new calls must avoid this connection. Its user closes it once it has no calls."""
        self.is_closed = False
        """Set from any thread to stop delivering frames, even before the socket is closed."""
        self.reads = 0
        self.is_used = False
        """Whether a frame has been sent since the node's thread last reset this flag."""
        self.transport: StreamTransport | None = None
        self.on_frames: Callable[[list[bytes]], None] = do_nothing
        """Raising `RemoteProtocolError` from this callback closes the connection."""
        self.has_calls: Callable[[], bool] = bool
        self.drained: Callable[[], None] = do_nothing
        self.on_lost: Callable[[], None] = do_nothing
        self._reader = connection.reader
        self._on_closed = on_closed

    def start(self) -> None:
        """Start reading."""
        if self.is_closed:
            self.close()
        elif isinstance(self.scheduler, TrioScheduler):
            self.transport = TrioTransport(self.stream, self, self.scheduler)
        else:
            self.transport = SelectorTransport(self.stream, self, cast(Selector, self.scheduler))

    @property
    def read_size(self) -> int:
        return self._reader.read_size

    def send(self, bodies: Sequence[bytes]) -> None:
        transport = self.transport
        if transport is not None:
            self.is_used = True
            transport.write(b"".join(wire.pack_frames(_RPC, bodies)))
            if transport.is_backlogged and transport.backlog > limits.LINK_BULK_BYTES:
                self.close()  # Only a peer that ignores flow control can cause such a backlog.

    def ping(self) -> None:
        if self.transport is not None and not self.transport.is_backlogged:
            self.transport.write(PING)

    def data_received(self, data: bytes) -> None:
        if self.is_closed:
            self.close()
            return
        self.reads += 1
        try:
            bodies = []
            for channel, body in self._reader.feed(data):
                if channel is not _RPC:
                    raise RemoteProtocolError("a data connection only carries the RPC channel")
                bodies.append(body)
            if bodies:
                self.on_frames(bodies)
        except RemoteProtocolError:
            self.close()

    def finish(self) -> None:
        """Deliver the responses that have already arrived, and close the connection."""
        for _ in range(FINAL_READS_MAX):
            if self.transport is None or not self.transport.poll():
                break
        self.close()

    def close(self) -> None:
        """Close the connection, failing its calls. Idempotent."""
        self.is_retired = self.is_closed = True
        transport, self.transport = self.transport, None
        on_lost, self.on_lost = self.on_lost, do_nothing
        (transport or self.stream).close()
        self.scheduler.call_in_node(partial(self._on_closed, self))
        on_lost()

    connection_lost = close


_RPC = Channel.RPC  # Looking up an enum member costs as much as the rest of the loop.


class ConnectionActivity(msgspec.Struct):
    """What the node's thread saw when it last checked a connection."""

    used_at: float
    reads: int = 0
    pings: int = 0
    """The number of pings since `reads` last changed."""


class LinkTable(Protocol):
    """The part of `LinkManager` that data connections share."""

    label: int
    clock: Clock
    network: Network
    tls_factory: TlsSessionFactory | None
    is_registered: Callable[[bytes], bool] | None
    counters: Counter[str]

    @property
    def me(self) -> Callable[[], Hello]: ...
    @property
    def address_of(self) -> Callable[[NodeId], Address | None]: ...
    def is_linked(self, node_id: NodeId, boot: BootId | None = None) -> bool: ...
    def rejection_reason(self, hello: Hello, connection: HandshakeConnection) -> str: ...


class DataConnections:
    """Opens and supervises data connections in the node's thread, whichever thread uses them."""

    def __init__(self, links: LinkTable) -> None:
        self._links = links
        self._clock = links.clock
        self.server: DataConnectionUser | None = None
        """Serves inbound connections in the node's thread. If None, they are rejected."""
        self.loop_server: DataConnectionUser | None = None
        """Serves the inbound connections that are opened for one of its `loop_endpoints`."""
        self._open: dict[DataConnection, ConnectionActivity] = {}
        self._removed = trio.lowlevel.ParkingLot()
        self._is_check_scheduled = False

    def __len__(self) -> int:
        return len(self._open)

    def node_ids(self) -> set[NodeId]:
        return {connection.node_id for connection in self._open}

    async def dial(
        self, node_id: NodeId, endpoint: str, scheduler: Scheduler
    ) -> tuple[DataConnection, Collection[str]] | None:
        """Open a connection for calls to an endpoint, or return None if that isn't possible.

        Returns:
            The connection, and the endpoints that the peer serves in its event loop.
        """
        links = self._links
        address, connection = links.address_of(node_id), None
        if address is None or not self._has_room(node_id):
            return None
        try:
            with self._clock.timeout_at(self._clock.now() + DIAL_TIMEOUT):
                connection = HandshakeConnection(await links.network.dial(address))
                await connection.secure_outbound(
                    links.tls_factory, self._clock, links.is_registered
                )
                hello = await exchange_hellos(connection, links.label, links.me())
                if (
                    isinstance(hello, Hello)
                    and hello.node_id == node_id
                    and not links.rejection_reason(hello, connection)
                ):
                    await connection.stream.send_all(link_frame(UseData(endpoint)))
                    response = await connection.message()
                    if isinstance(response, DataAccepted) and self._may_add(hello):
                        data = self._add(connection, hello, scheduler, inbound=False)
                        return data, response.loop_endpoints
        except (OSError, RemoteProtocolError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # If the problem affects the link too, it is reported there.
        finally:
            if connection is not None and not connection.is_handed_over:
                connection.stream.abort()
        links.counters["links.data_dials_failed"] += 1
        return None

    async def accept(self, connection: HandshakeConnection, hello: Hello, endpoint: str) -> bytes:
        """Hand an authenticated connection to its server, or return the frame that rejects it."""
        server = self.server
        loop_endpoints: tuple[str, ...] = ()
        if self.loop_server is not None and not self.loop_server.scheduler.is_closed:
            loop_endpoints = tuple(self.loop_server.loop_endpoints)[:LOOP_ENDPOINTS_MAX]
            server = self.loop_server if endpoint in loop_endpoints else server
        if server is None or not self._may_add(hello):
            self._links.counters["links.data_refused"] += 1
            return link_frame(Bye("busy"))
        await connection.stream.send_all(link_frame(DataAccepted(loop_endpoints)))
        if self._links.is_linked(hello.node_id, hello.boot):  # It may have been revoked meanwhile.
            data = self._add(connection, hello, server.scheduler, inbound=True)
            server.scheduler.call_threadsafe(partial(server.attach, data))
        return b""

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
        self, handshake: HandshakeConnection, hello: Hello, scheduler: Scheduler, *, inbound: bool
    ) -> DataConnection:
        handshake.is_handed_over = True
        connection = DataConnection(
            handshake, hello, scheduler, inbound=inbound, on_closed=self._remove
        )
        self._open[connection] = ConnectionActivity(self._clock.now())
        self._links.counters["links.data_accepted" if inbound else "links.data_dialed"] += 1
        self._schedule_check()
        return connection

    def _remove(self, connection: DataConnection) -> None:
        self._open.pop(connection, None)
        self._removed.unpark_all()

    def link_lost(self, node_id: NodeId, *, linger: bool) -> None:
        """Close the connections to a node.

        Args:
            linger: Let the dialer close them once it has its last responses, which the `Bye` on the
                link may have overtaken. If the acceptor closed first, a TCP reset could discard
                them.
        """
        for connection in [each for each in self._open if each.node_id == node_id]:
            if not linger:
                self._close(connection)
                continue
            if not connection.inbound:
                self._retire(connection)
            self._clock.call_at(self._clock.now() + LINGER, partial(self._close, connection))

    async def wait_inbound_closed(self) -> None:
        while any(connection.inbound for connection in self._open):
            await self._removed.park()

    def close_all(self) -> None:
        for connection in list(self._open):
            self._close(connection)
            if isinstance(connection.scheduler, TrioScheduler) or connection.scheduler.is_closed:
                connection.stream.close()  # No callback will ever run.
        self._open.clear()

    def _retire(self, connection: DataConnection) -> None:
        connection.is_retired = True
        connection.scheduler.call_threadsafe(lambda: connection.drained())

    def _close(self, connection: DataConnection) -> None:
        connection.is_retired = True
        if connection.inbound:
            connection.is_closed = True
        connection.scheduler.call_threadsafe(connection.finish)

    def _schedule_check(self) -> None:
        if self._open and not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._clock.call_at(next_second(self._clock.now()) + CHECK_INTERVAL, self._check)

    def _check(self) -> None:
        now = self._clock.now()
        for connection, activity in list(self._open.items()):
            if connection.is_used or connection.has_calls():
                connection.is_used, activity.used_at = False, now
            if connection.scheduler.is_closed:  # The application closed its loop, but not the node.
                connection.stream.close()
                self._remove(connection)
            elif connection.reads != activity.reads:
                activity.reads, activity.pings = connection.reads, 0
            elif connection.stream.is_stalled():
                self._close(connection)
            elif not connection.inbound:  # Only the dialer can retire it without failing a call.
                if activity.pings >= PINGS_MAX or now >= activity.used_at + IDLE_AFTER:
                    self._retire(connection)
                activity.pings += 1
                connection.scheduler.call_threadsafe(connection.ping)
        self._is_check_scheduled = False
        self._schedule_check()
