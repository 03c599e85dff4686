"""Carries the in-memory store's requests, on the same links and data connections as calls.

    send ─▶ StoreConnection ─▶ STORE frames ─▶ StoreConnection ─▶ server, in the reader's callback
      ▲                                                                      │
      └─────────────── done ◀───────────────── STORE frames ◀────────────────┘

Nothing here starts a task or waits. Whatever one read causes is written together afterward, with
one system call per peer. The `CallDriver` that owns this channel tells it about its peers, so a
request fails for the same reasons as a call: its deadline has passed, the link is lost, the dial
has failed, or gossip has declared the peer dead.

Threads: one at a time, like the `CallDriver` that owns the channel.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from microos._base.types import NodeId
from microos._kernel.calls.peer import CallPeer
from microos._kernel.calls.store_connection import RequestCallback, RingServer, StoreConnection
from microos._kernel.execution.scheduler import Scheduler
from microos._kernel.net.wire import Channel
from microos.ring.effects import RingRequestFailed, SendRingRequest

STORE = "microos.kv"
"""The name under which a data path looks up and dials its connections for the store."""

_CHANNEL = Channel.STORE  # Enum lookups are slow for the hot path.


class StorePeers(Protocol):
    """The part of `CallDriver` that the channel uses."""

    scheduler: Scheduler

    def peer_for(self, node_id: NodeId, endpoint: str) -> CallPeer | None: ...
    def send_store_request_in_node(self, send: SendRingRequest, done: RequestCallback) -> None: ...
    def is_backlogged(self, peer: CallPeer) -> bool: ...
    def wake_by(self, deadline: float) -> None: ...
    def release_if_idle(self, peer: CallPeer) -> None: ...


class StoreChannel:
    """Sends and serves the store's requests in one event loop or thread.

    Args:
        send: Passes frames to the links, and returns how many were accepted.
        on_error: Called when an internal error causes a message to be dropped.
    """

    def __init__(
        self,
        peers: StorePeers,
        ids: Iterator[int],
        send: Callable[[NodeId, Channel, Sequence[bytes]], int],
        on_error: Callable[[str, Exception], None],
    ) -> None:
        self._peers = peers
        self._now = peers.scheduler.now
        self._ids = ids
        self._send = send
        self.on_error = on_error

        self.server: RingServer | None = None
        """Serves the peers' requests, and calls `flush` after a deferred response."""
        self._peer_of: dict[StoreConnection, CallPeer] = {}
        """The connections whose links haven't been lost."""
        self.due: dict[StoreConnection, None] = {}
        """The connections that have something to send. This is a hot path, hence the dict."""
        self._is_busy = False
        """Whether a caller further up the stack is going to flush."""
        self.dropped_count = 0
        """The number of requests that a full backlog rejected, or that failed while queued."""

    @property
    def queued_count(self) -> int:
        """The length of the longest queue of requests that wait for a link. Threads: any."""
        return max((each.queued_count for each in list(self._peer_of)), default=0)

    def send(self, sends: Sequence[SendRingRequest], done: RequestCallback) -> None:
        """Send requests, and call `done` once for each of them, perhaps immediately."""
        now = self._now()
        for send in sends:
            peer = self._peers.peer_for(send.owner.node_id, STORE)
            if peer is None:
                self._peers.send_store_request_in_node(send, done)
                continue
            try:
                connection = peer.store or self._open(peer)
                connection.request(send, done, now)
            except Exception as error:
                self.on_error("kv", error)
                done(RingRequestFailed(send.token, sent=False))
        self.flush()

    def _open(self, peer: CallPeer) -> StoreConnection:
        connection = peer.store = StoreConnection(self, peer.node_id, self._ids)
        self._peer_of[connection] = peer
        return connection

    def receive(self, peer: CallPeer, frames: list[bytes], now: float) -> None:
        """Process frames, and send everything that they cause.

        Raises:
            RemoteProtocolError: If a frame violates the protocol.
        """
        connection = peer.store or self._open(peer)
        # Hold back all writes until the last frame, so that each peer gets a single one.
        was_busy = self._is_busy
        self._is_busy = True
        try:
            for frame in frames:
                connection.receive(frame, now)
        finally:
            self._is_busy = was_busy
            if self.due:
                self.flush()
        self._peers.release_if_idle(peer)

    # Events of a peer.

    def end(self, peer: CallPeer) -> None:
        """Fail the requests to a peer, and forget those from it, because its link is lost."""
        connection = peer.store
        if connection is not None:
            # Detach the connection first. Its late responses must not reach the next link, where a
            # restarted process could take them for the responses to its own requests.
            del self._peer_of[connection]
            peer.store = None
            peer.early_store_frames.clear()
            connection.fail_requests()

    def died(self, peer: CallPeer) -> None:
        """Fail the requests to a peer, but keep serving it, because it may just be overloaded."""
        if peer.store is not None:
            peer.store.fail_requests()

    def dial_failed(self, peer: CallPeer) -> None:
        """Fail the requests that were waiting for a link. None of them has been sent."""
        connection = peer.store
        frames = peer.early_store_frames
        peer.early_store_frames = []
        if connection is not None:
            for frame in frames:
                connection.unsent(frame)
            self.drained(peer)  # The link has discarded its backlog.

    def drained(self, peer: CallPeer) -> None:
        """Send the next window of frames, because the earlier ones have been written."""
        if peer.store is not None:
            peer.store.resume()
            self.flush()

    def wake(self, peer: CallPeer, now: float) -> None:
        """Fail the requests whose deadline has passed."""
        if peer.store is not None and peer.store.deadline <= now:
            peer.store.wake(now)
            self._peers.release_if_idle(peer)

    # Writing.

    def flush(self) -> None:
        """Write the frames of all connections."""
        # Writing can fail requests, or deliver them to this node, and so cause further ones. The
        # loop below picks those up, because recursing could overflow the stack.
        if self._is_busy:
            return
        self._is_busy = True
        try:
            while self.due:
                connections = list(self.due)
                self.due.clear()
                for connection in connections:
                    if connection in self._peer_of:
                        self._write(self._peer_of[connection], connection)
        finally:
            self._is_busy = False

    def _write(self, peer: CallPeer, connection: StoreConnection) -> None:
        """Send a connection's frames over its data connection, the loopback or the link."""
        self._peers.wake_by(connection.deadline)
        frames = connection.take(self._now)
        try:
            if not frames:
                pass
            elif peer.data is not None:
                peer.data.send(_CHANNEL, frames)
            elif peer.other is not None:
                self.receive(peer.other, frames, self._now())
            else:
                self._write_to_link(peer, connection, frames)
        except Exception as error:
            self.on_error("kv", error)
            connection.fail_requests()  # We can't tell which frames were sent.
        # Without a backlog, no call to `drained` will follow, so open the next window here.
        if connection.window <= 0 and not self._peers.is_backlogged(peer):
            connection.resume()

    def _write_to_link(
        self, peer: CallPeer, connection: StoreConnection, frames: list[bytes]
    ) -> None:
        taken = self._send(peer.node_id, _CHANNEL, frames)
        if not peer.linked:
            # The link is still being dialed, and `dial_failed` needs to know what was waiting.
            peer.early_store_frames += frames[:taken]
        for frame in frames[taken:]:
            connection.unsent(frame)
        if not peer.linked:
            self._peers.release_if_idle(peer)
