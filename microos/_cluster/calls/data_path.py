"""The RPC driver of a data path, which prefers its own connections to the node's links.

    post ─┬─▶ data connection, if there is one ──────────────────▶ peer
          └─▶ the node's thread ─▶ link ─────────────────────────▶ peer
                           └ on the first response, dial a data connection

Thanks to the second route, no call ever waits for a data connection or fails for lack of one. It
also covers requests to this node's own replicas and `def` handlers, which need the node's thread
anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import closing
from functools import partial
from math import inf
from typing import Any

import msgspec
import trio

from microos._base.alarm import TimerAlarm
from microos._base.callbacks import do_nothing
from microos._base.task_pool import TaskPool
from microos._base.types import NodeId
from microos._cluster.calls.driver import CallDriver
from microos._cluster.calls.outgoing import CallerStreams, Outcome
from microos._cluster.calls.peer import CallPeer
from microos._cluster.calls.store_channel import STORE
from microos._cluster.calls.store_connection import RequestCallback, RequestOutcome
from microos._cluster.calls.stream_bridge import StreamBridge
from microos._cluster.local_node import LocalNode
from microos._cluster.tasks import NodeTasks
from microos._execution.scheduler import Scheduler, TrioScheduler
from microos._net.data_connection import DataConnection
from microos._net.links import LinkManager
from microos.errors import MicroosError, NoQuorumError, UncertainError
from microos.ring.core import RingRequestFailed, SendRingRequest
from microos.rpc.messages import INTERNAL_PREFIX, ResponseFrame

DIAL_INTERVAL = 1.0
"""Minimum seconds between a successful dial and the next one to the same node."""

DIAL_BACKOFF = 10.0
"""Seconds for which calls to a node are made in the node's thread after a failed dial."""


class PeerConnections(msgspec.Struct):
    """A data path's connections to one node."""

    loop_endpoints: Collection[str]
    """The endpoints that the node serves in its application's event loop."""
    to_loop: CallPeer | None = None
    """The connection for `loop_endpoints`."""
    to_node: CallPeer | None = None
    """The connection to the node's own thread, which serves all other endpoints."""

    @property
    def is_any_open(self) -> bool:
        return any(peer is not None and peer.linked for peer in (self.to_loop, self.to_node))


class NodeThreadCall:
    """A call that the node's thread makes on behalf of a data path."""

    cancel: Callable[[], None] = staticmethod(do_nothing)
    """Cancels the call. Only the node's thread uses this attribute."""


class PathCallDriver(CallDriver):
    """Sends and serves calls in an application's event loop or thread.

    Args:
        node: The node's own driver.
        spawn: Starts a task in the node's thread.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        node: CallDriver,
        links: LinkManager,
        spawn: Callable[[Any], object],
        on_error: Callable[[str, Exception], None],
    ) -> None:
        super().__init__(
            scheduler=scheduler,
            send=lambda *_: 0,  # A path has no links, so none of the frames would be accepted.
            on_error=on_error,
            name_of=node.name_of,
            request_token=node.request_token,
        )

        # Replace the parts of the base class that assume the node's own thread.
        self._alarm: TimerAlarm = TimerAlarm(
            scheduler, lambda: self._next_deadline, self._wake, scheduler.catch_up_max
        )
        self._attempt_streaming = self._stream_here_or_in_node
        self._arriving = node._arriving  # The limit applies to the whole node.

        self._node = node
        self._links = links
        self._spawn = spawn
        self._connections: dict[NodeId, PeerConnections] = {}
        self._calls_in_node: dict[NodeThreadCall, Callable[[Outcome], None]] = {}
        """The calls that the node's thread is making for this path, with their callbacks."""
        self._store_requests_in_node = 0
        self._dial_at: dict[tuple[NodeId, bool], float] = {}
        """When a node may next be dialed for internal (True) or application endpoints.

        Only the node's thread uses this attribute.
        """
        self._is_closed = False

    def open(self, me: NodeId, service: str = "") -> None:
        super().open(me, service)
        self._connections[me] = PeerConnections(self.loop_endpoints, self._peers[me])

    def peer_for(self, node_id: NodeId, endpoint: str) -> CallPeer | None:
        connections = self._connections.get(node_id)
        if connections is None:
            return None
        peer = (
            connections.to_loop if endpoint in connections.loop_endpoints else connections.to_node
        )
        if peer is None or (peer.data is not None and peer.data.is_retired):
            return None
        return peer

    def _post_in_node(
        self,
        node_id: NodeId,
        endpoint: str,
        body: bytes,
        deadline: float,
        done: Callable[[Outcome], None],
        **options: Any,
    ) -> Callable[[], None]:
        """Like `post`, but have the node's thread send the call over the link."""
        if self._is_closed:
            done(_not_sent_error())
            return do_nothing

        scheduler = self.scheduler
        # Whoever removes this entry ends the call: `deliver`, `cancel` or `close`. All three run
        # in the path's thread, so `done` is called at most once.
        call = NodeThreadCall()
        self._calls_in_node[call] = done

        # These two functions run in the node's thread, and the two after them in the path's.
        def start_in_node() -> None:
            call.cancel = self._node.post(
                node_id, endpoint, body, deadline, ended_in_node, **options
            )

        def ended_in_node(outcome: Outcome) -> None:
            scheduler.call_threadsafe(partial(deliver, outcome))
            self._dial_soon(node_id, endpoint)

        def deliver(outcome: Outcome) -> None:
            if self._calls_in_node.pop(call, None) is not None:
                done(outcome)

        def cancel() -> None:
            if self._calls_in_node.pop(call, None) is not None:
                scheduler.call_in_node(partial(_cancel, call))

        scheduler.call_in_node(start_in_node)
        return cancel

    def send_store_request_in_node(self, send: SendRingRequest, done: RequestCallback) -> None:
        if self._is_closed:
            done(RingRequestFailed(send.token, sent=False))
            return
        self._store_requests_in_node += 1
        self.scheduler.call_in_node(partial(self._send_in_node, send, done))

    def _send_in_node(self, send: SendRingRequest, done: RequestCallback) -> None:
        def ended(outcome: RequestOutcome) -> None:
            self.scheduler.call_threadsafe(partial(self._store_request_ended, done, outcome))
            self._dial_soon(send.owner.node_id, STORE)

        self._node.store.send([send], ended)

    def _store_request_ended(self, done: RequestCallback, outcome: RequestOutcome) -> None:
        self._store_requests_in_node -= 1
        if not self._is_closed:  # Otherwise, the path's operations have already failed.
            done(outcome)

    async def _stream_here_or_in_node(
        self, streams: CallerStreams, node_id: NodeId, endpoint: str, *call: Any, **options: Any
    ) -> ResponseFrame:
        """Make a streaming call on a data connection, or else through the node's thread."""
        peer = self.peer_for(node_id, endpoint)
        if peer is not None:
            return await self._streams.attempt(
                streams, node_id, endpoint, *call, peer=peer, **options
            )
        if self._is_closed:
            raise _not_sent_error()

        # The streams belong to this thread, so a bridge connects them to the node's thread.
        bridge = StreamBridge(self.scheduler, streams)
        if options["metadata"]:
            options["metadata"] = dict(options["metadata"])  # Another thread will read it.

        async def attempt() -> ResponseFrame:
            self._dial_soon(node_id, endpoint)  # Don't make later calls wait for this one to end.
            try:
                return await self._node._attempt_streaming(
                    bridge.streams, node_id, endpoint, *call, **options
                )
            finally:
                # The first dial is skipped if there is no link yet, but now there may be one.
                self._dial_soon(node_id, endpoint)

        with closing(bridge):
            return await self.scheduler.in_node(attempt())

    def _dial_soon(self, node_id: NodeId, endpoint: str) -> None:
        """Start dialing a node, unless that is pointless for now. Called in the node's thread."""
        now = self.scheduler.now()
        key = (node_id, endpoint.startswith(INTERNAL_PREFIX))
        is_too_early = now < self._dial_at.get(key, now)
        # Data connections are only dialed to nodes with which this node already has a link.
        if is_too_early or not self._links.is_linked(node_id):
            return
        if self._is_closed or self.peer_for(node_id, endpoint) is not None:
            return

        # Drop the delays that are over, or the table would keep every node that was ever dialed.
        self._dial_at = {each: until for each, until in self._dial_at.items() if now < until}
        self._dial_at[key] = inf  # No other dial starts until this one has ended.

        async def dial() -> None:
            dialed = await self._links.data.dial(node_id, endpoint, self.scheduler)
            delay = DIAL_BACKOFF if dialed is None else DIAL_INTERVAL
            self._dial_at[key] = self.scheduler.now() + delay
            if dialed is not None:
                self.scheduler.call_threadsafe(partial(self._use, endpoint, *dialed))

        self._spawn(dial)

    def _use(self, endpoint: str, data: DataConnection, loop_endpoints: Collection[str]) -> None:
        """Send future calls to a node over a connection that was dialed for `endpoint`."""
        if self._is_closed or self.peer_for(data.node_id, endpoint) is not None:
            data.close()
            return
        # Take this opportunity to forget the nodes whose connections have all been lost.
        self._connections = {
            node_id: each for node_id, each in self._connections.items() if each.is_any_open
        }
        connections = self._connections.setdefault(data.node_id, PeerConnections(()))
        connections.loop_endpoints = frozenset(loop_endpoints)
        if endpoint in connections.loop_endpoints:
            connections.to_loop = self.attach(data)
        else:
            connections.to_node = self.attach(data)

    @property
    def has_outgoing_calls(self) -> bool:
        """Whether any call is in flight. Thread-safe."""
        if self._calls_in_node or self._store_requests_in_node:
            return True
        return any(peer.awaits_responses() for peer in self._all_peers())

    @property
    def is_serving(self) -> bool:
        """Whether any accepted call hasn't been fully responded to yet. Thread-safe."""
        # Check the stages in the order in which a call passes through them, so that none is missed.
        peers = self._all_peers()
        if any(peer.scopes for peer in peers) or self.handlers.scopes:
            return True
        return any(peer.gathered or peer.pumping or peer.has_queued_responses for peer in peers)

    def close_sockets(self) -> None:
        """Close the sockets from any thread, provided that no event loop has registered them."""
        for peer in list(self._attached):
            assert peer.data is not None
            peer.data.stream.close()

    def close(self) -> None:
        """Fail all outgoing calls, cancel all handlers, and close all connections."""
        self._is_closed = True
        self._connections = {}
        self._alarm.stop()
        self.handlers.workers = None
        for peer in self._all_peers():
            if peer.data is not None:
                peer.data.close()
            self._fail_all(peer)
        while self._calls_in_node:
            call, done = self._calls_in_node.popitem()
            self.scheduler.call_in_node(partial(_cancel, call))
            done(node_stopped_error())


class DataPath:
    """A scheduler, its RPC driver, and the features' state for it."""

    def __init__(self, calls: PathCallDriver, on_error: Callable[[str, Exception], None]) -> None:
        self.calls = calls
        self.scheduler = calls.scheduler
        self.on_error = on_error
        self.parts: dict[object, Any] = {}
        """Each feature's state for this path, which the feature creates on first use."""
        self.on_close: list[Callable[[], None]] = []
        self.is_closed = False

    @property
    def has_outgoing_calls(self) -> bool:
        return self.calls.has_outgoing_calls

    def close_sockets(self) -> None:
        self.calls.close_sockets()

    def close(self) -> None:
        """Fail all running operations, and close all connections."""
        self.is_closed = True
        for callback in self.on_close:
            callback()
        self.calls.close()


class DataPathFactory:
    """Creates the paths that `DataPaths` asks for, beside the node's own driver and links."""

    def __init__(
        self, local: LocalNode, tasks: NodeTasks, calls: CallDriver, links: LinkManager
    ) -> None:
        self._local = local
        self._tasks = tasks
        self._calls = calls
        self._links = links

    def create(self, scheduler: Scheduler, on_error: Callable[[str, Exception], None]) -> DataPath:
        calls = PathCallDriver(scheduler, self._calls, self._links, self._tasks.spawn, on_error)
        return DataPath(calls, on_error)

    def serve_on(self, path: DataPath) -> None:
        path.calls.open(self._local.node_id, self._local.service)
        path.calls.handlers.pair_with(self._calls.handlers)
        self._links.data.serve_in_loop(path.calls)

    def has_spare_descriptors(self) -> bool:
        return self._local.runtime.network.has_spare_descriptors()


async def run_simulated_path(path: DataPath, scheduler: TrioScheduler) -> None:
    """Run a path's timers and handlers, as the event loop of an asyncio application would."""
    async with trio.open_nursery() as nursery:
        path.calls.handlers.run_in(TaskPool(nursery, partial(path.on_error, "calls")))
        try:
            await scheduler.run()
        finally:
            path.close()


def _cancel(call: NodeThreadCall) -> None:
    """Cancel a call in the node's thread. Any earlier, `call.cancel` might not be set yet."""
    call.cancel()


def _not_sent_error() -> MicroosError:
    return NoQuorumError("the node has stopped; open a new node", reason="stopped")


def node_stopped_error() -> MicroosError:
    return UncertainError(
        "the node stopped before the operation finished; it may have taken effect",
        reason="connection_lost",
    )
