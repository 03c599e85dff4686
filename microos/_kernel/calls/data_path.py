"""The RPC driver of a data path, which prefers its own connections to the node's links.

    post ─┬─▶ data connection, if there is one ──────────────────▶ peer
          └─▶ the node's thread ─▶ link ─────────────────────────▶ peer
                           └ on the first response, dial a data connection

Thanks to the second route, no call ever waits for a data connection or fails for lack of one. It
also covers requests to this node's own replicas and `def` handlers, which need the node's thread
anyway.

Threads: one at a time, whichever runs the path's scheduler.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import msgspec
import trio

from microos._base.concurrency.callbacks import do_nothing
from microos._base.concurrency.task_pool import TaskPool
from microos._base.timing.alarm import TimerAlarm
from microos._base.types import NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.outgoing import CallerStreams, Outcome
from microos._kernel.calls.peer import CallPeer
from microos._kernel.calls.store_channel import STORE
from microos._kernel.calls.store_connection import RequestCallback, RequestOutcome
from microos._kernel.calls.stream_bridge import StreamBridge
from microos._kernel.execution.scheduler import Scheduler, TrioScheduler
from microos._kernel.local.local_node import LocalNode
from microos._kernel.local.tasks import NodeTasks
from microos._kernel.net.data_connection import DataConnection
from microos._kernel.net.links import LinkManager
from microos._kernel.net.wire import Channel
from microos.errors import MicroosError, NoQuorumError, UncertainError
from microos.ring.effects import RingRequestFailed, SendRingRequest
from microos.rpc.messages import INTERNAL_PREFIX, ResponseFrame

DIAL_INTERVAL = 1.0
"""Minimum seconds between a successful dial and the next one to the same node."""

DIAL_BACKOFF = 10.0
"""Seconds for which calls to a node are made in the node's thread after a failed dial."""

DialTarget = tuple[NodeId, bool]
"""A node, and whether it is dialed for its internal endpoints rather than its application's."""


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
        node_driver: The driver that runs in the node's thread.
        spawn: Starts a task in the node's thread.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        node_driver: CallDriver,
        links: LinkManager,
        spawn: Callable[[Any], object],
        on_error: Callable[[str, Exception], None],
    ) -> None:
        super().__init__(
            scheduler=scheduler,
            send=_accept_no_frames,
            on_error=on_error,
            name_of=node_driver.name_of,
        )

        # Replace the parts of the base class that assume the node's own thread.
        self._alarm: TimerAlarm = TimerAlarm(
            scheduler, lambda: self._next_deadline, self._wake, scheduler.catch_up_max
        )
        self._attempt_streaming = self._stream_here_or_in_node
        self._reassembly = node_driver._reassembly  # The limit applies to the whole node.

        self._node_driver = node_driver
        self._links = links
        self._spawn = spawn
        self._connections: dict[NodeId, PeerConnections] = {}
        self._calls_in_node: dict[NodeThreadCall, Callable[[Outcome], None]] = {}
        """The calls that the node's thread is making for this path, with their callbacks."""
        self._store_requests_in_node = 0
        self._is_closed = False

        # Only the node's thread uses these two attributes.
        self._dialing: set[DialTarget] = set()
        self._dial_at: dict[DialTarget, float] = {}
        """The earliest time for the next dial, for the targets that were dialed recently."""

    def open(self, me: NodeId, service: str = "") -> None:
        """Threads: node only, before the path has started."""
        super().open(me, service)
        self._connections[me] = PeerConnections(self.loop_endpoints, self._peers[me])

    def peer_for(self, node_id: NodeId, endpoint: str) -> CallPeer | None:
        """Threads: any."""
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

        if options["metadata"]:
            # The node's thread reads it later, by which time the caller may have changed it.
            options["metadata"] = dict(options["metadata"])

        # Whoever removes this entry ends the call: `_deliver_from_node`, `_cancel_in_node` or
        # `close`. All three run in the path's thread, so `done` is called at most once.
        call = NodeThreadCall()
        self._calls_in_node[call] = done
        self.scheduler.call_in_node(
            partial(self._start_in_node, call, node_id, endpoint, body, deadline, options)
        )
        return partial(self._cancel_in_node, call)

    def _start_in_node(
        self,
        call: NodeThreadCall,
        node_id: NodeId,
        endpoint: str,
        body: bytes,
        deadline: float,
        options: dict[str, Any],
    ) -> None:
        """Send a call over the link. Threads: node only."""

        def ended(outcome: Outcome) -> None:
            self.scheduler.call_threadsafe(partial(self._deliver_from_node, call, outcome))
            self._dial_soon(node_id, endpoint)

        call.cancel = self._node_driver.post(node_id, endpoint, body, deadline, ended, **options)

    def _deliver_from_node(self, call: NodeThreadCall, outcome: Outcome) -> None:
        done = self._calls_in_node.pop(call, None)
        if done is not None:
            done(outcome)

    def _cancel_in_node(self, call: NodeThreadCall) -> None:
        """Have the node's thread cancel a call, unless it has already ended."""
        if self._calls_in_node.pop(call, None) is not None:
            self.scheduler.call_in_node(partial(_cancel, call))

    def send_store_request_in_node(self, send: SendRingRequest, done: RequestCallback) -> None:
        if self._is_closed:
            done(RingRequestFailed(send.token, sent=False))
            return
        self._store_requests_in_node += 1
        self.scheduler.call_in_node(partial(self._send_in_node, send, done))

    def _send_in_node(self, send: SendRingRequest, done: RequestCallback) -> None:
        """Threads: node only."""

        def ended(outcome: RequestOutcome) -> None:
            self.scheduler.call_threadsafe(partial(self._store_request_ended, done, outcome))
            self._dial_soon(send.owner.node_id, STORE)

        self._node_driver.store.send([send], ended)

    def _store_request_ended(self, done: RequestCallback, outcome: RequestOutcome) -> None:
        self._store_requests_in_node -= 1
        if not self._is_closed:  # Otherwise, the path's operations have already failed.
            done(outcome)

    async def _stream_here_or_in_node(
        self,
        streams: CallerStreams,
        node_id: NodeId,
        endpoint: str,
        body: bytes,
        deadline: float,
        **options: Any,
    ) -> ResponseFrame:
        """Make a streaming call on a data connection, or else through the node's thread."""
        peer = self.peer_for(node_id, endpoint)
        if peer is not None:
            return await self._streams.attempt(
                streams, node_id, endpoint, body, deadline, peer=peer, **options
            )
        if self._is_closed:
            raise _not_sent_error()

        # The streams belong to this thread, so a bridge connects them to the node's thread.
        bridge = StreamBridge(self.scheduler, streams)
        if options["metadata"]:
            options["metadata"] = dict(options["metadata"])  # Another thread will read it.
        with closing(bridge):
            return await self.scheduler.in_node(
                self._stream_over_link(bridge, node_id, endpoint, body, deadline, options)
            )

    async def _stream_over_link(
        self,
        bridge: StreamBridge,
        node_id: NodeId,
        endpoint: str,
        body: bytes,
        deadline: float,
        options: dict[str, Any],
    ) -> ResponseFrame:
        """Make a streaming call with the node's own driver. Threads: node only."""
        self._dial_soon(node_id, endpoint)  # Don't make later calls wait for this one to end.
        try:
            return await self._node_driver._attempt_streaming(
                bridge.streams, node_id, endpoint, body, deadline, **options
            )
        finally:
            # The first dial is skipped if there is no link yet, but now there may be one.
            self._dial_soon(node_id, endpoint)

    def _dial_soon(self, node_id: NodeId, endpoint: str) -> None:
        """Start dialing a node, unless that is pointless for now. Threads: node only."""
        now = self.scheduler.now()
        is_internal = endpoint.startswith(INTERNAL_PREFIX)
        target = (node_id, is_internal)
        if target in self._dialing:
            return
        if target in self._dial_at and now < self._dial_at[target]:
            return
        if not self._links.is_linked(node_id):
            return  # Data connections are only dialed to nodes with which there is a link.
        if self._is_closed or self.peer_for(node_id, endpoint) is not None:
            return

        # Drop the delays that are over, or the table would keep every node that was ever dialed.
        self._dial_at = {each: until for each, until in self._dial_at.items() if now < until}
        self._dialing.add(target)
        self._spawn(partial(self._dial, target, endpoint))

    async def _dial(self, target: DialTarget, endpoint: str) -> None:
        """Dial a data connection, and hand it to the path's thread. Threads: node only."""
        node_id, _ = target
        dialed = await self._links.data.dial(node_id, endpoint, self.scheduler)
        self._dialing.remove(target)
        if dialed is None:
            self._dial_at[target] = self.scheduler.now() + DIAL_BACKOFF
        else:
            self._dial_at[target] = self.scheduler.now() + DIAL_INTERVAL
            data, loop_endpoints = dialed
            self.scheduler.call_threadsafe(partial(self._use, endpoint, data, loop_endpoints))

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
        """Whether any call is in flight. Threads: any."""
        if self._calls_in_node or self._store_requests_in_node:
            return True
        return any(peer.awaits_responses() for peer in self._all_peers())

    @property
    def is_serving(self) -> bool:
        """Whether any accepted call hasn't been fully responded to yet. Threads: any."""
        # Check the stages in the order in which a call passes through them, so that none is missed.
        peers = self._all_peers()
        if any(peer.scopes for peer in peers) or self.handlers.scopes:
            return True
        return any(peer.gathered or peer.pumping or peer.has_queued_responses for peer in peers)

    def close_sockets(self) -> None:
        """Close the sockets, provided that no event loop has registered them. Threads: any."""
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
        """Threads: any."""
        return self.calls.has_outgoing_calls

    def close_sockets(self) -> None:
        """Threads: any."""
        self.calls.close_sockets()

    def close(self) -> None:
        """Fail all running operations, and close all connections."""
        self.is_closed = True
        for callback in self.on_close:
            callback()
        self.calls.close()


class DataPathFactory:
    """Creates the paths that `DataPaths` asks for, beside the node's own driver and links.

    Threads: any.
    """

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
        """Threads: node only."""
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


def _accept_no_frames(node_id: NodeId, channel: Channel, frames: Sequence[bytes]) -> int:
    """Stand in for the links, which only the node's thread can use."""
    return 0


def _cancel(call: NodeThreadCall) -> None:
    """Cancel a call. Threads: node only, since `call.cancel` might not be set any earlier."""
    call.cancel()


def _not_sent_error() -> MicroosError:
    return NoQuorumError("the node has stopped; open a new node", reason="stopped")


def node_stopped_error() -> MicroosError:
    return UncertainError(
        "the node stopped before the operation finished; it may have taken effect",
        reason="connection_lost",
    )
