"""Sends calls to other nodes over the links, and serves the calls that they send.

    attempt ─▶ post ─▶ RpcConnection ─▶ links ─▶ ... ─▶ RpcConnection ─▶ handler
       ▲                    │ response or failure                         │ inline: immediately
       └────── done ◀───────┘                                             └ otherwise: worker task

There is one connection per remote process, regardless of which links carry its frames, and one for
each data connection (`data_path.py` runs this driver outside the node's thread). Local calls
also pass through a pair of connections, so they behave like remote calls: deadlines apply, calls
can be rejected, and bodies are copied. However, their frames never reach the network.

To minimize overhead, the caller creates no per-call task, cancel scope or channel, and a single
timer enforces all deadlines. Internal requests that never block are served inline by the task that
reads the link. Application handlers run in worker tasks (`handlers.py`).

The store's requests share these peers and this timer, but not the RPC core (`store_channel.py`).

The simulator's `cores` layer runs this class on its event heap
(`tests/support/simulator/calls.py`).

Threads: one at a time. The node's thread has one driver, and so does each data path.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import count
from math import inf

import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.concurrency.task_pool import TaskPool
from microos._base.ordered_set import OrderedSet
from microos._base.security.actors import actor
from microos._base.timing.alarm import Alarm
from microos._base.types import BootId, NodeId
from microos._kernel.calls import streams as items
from microos._kernel.calls.call_streams import CallStreams
from microos._kernel.calls.handlers import HandlerSupervisor
from microos._kernel.calls.incoming import Handler
from microos._kernel.calls.outgoing import CallerStreams, FailIfPeerDead, Outcome, OutcomeWaiter
from microos._kernel.calls.peer import (
    CallPeer,
    DeferredResponder,
    InlineHandler,
    PendingCall,
)
from microos._kernel.calls.store_channel import StoreChannel
from microos._kernel.calls.store_connection import RequestCallback
from microos._kernel.execution.handle import call_depth
from microos._kernel.execution.scheduler import Scheduler, TrioScheduler
from microos._kernel.net.data_connection import DataConnection
from microos._kernel.net.wire import Channel
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import (
    MicroosError,
    RejectedError,
    RemoteProtocolError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.ring.effects import SendRingRequest
from microos.rpc.core import RpcConnection
from microos.rpc.effects import NO_EFFECTS, CallArrived, CallCancelled, CallFailed, CallSent, Event
from microos.rpc.failure import attach_load
from microos.rpc.messages import (
    APPLICATION,
    DEPTH_SHIFT,
    ResponseFrame,
)
from microos.rpc.reassembly import ReassemblyTotal

Send = Callable[[NodeId, Channel, Sequence[bytes]], int]
"""Passes frames to the links, and returns how many were accepted."""


BATCH_THRESHOLD = 4
"""Calls are batched per event loop iteration only when more than this many are in flight."""

BATCH_SIZE_MAX = 16
"""A batch is flushed early at this size, so that the peer doesn't sit idle."""


_RPC = Channel.RPC  # Enum lookups are slow for the hot path.


class CallDriver:
    """Manages all of a node's incoming and outgoing calls.

    Args:
        send: Passes frames to the links.
        is_backlogged: Returns whether earlier frames for a node are still waiting to be written. If
            so, it invokes the given callback once the backlog has been flushed.
        on_error: Called when an internal error causes a message to be dropped.
        name_of: Returns a node's display name.
    """

    def __init__(
        self,
        *,
        scheduler: Scheduler,
        send: Send,
        on_error: Callable[[str, Exception], None],
        name_of: Callable[[NodeId], str] = str,
        is_backlogged: Callable[[NodeId, Callable[[], None]], bool] = lambda node, resume: False,
    ) -> None:
        self.scheduler = scheduler
        self._send = send
        self._is_backlogged = is_backlogged
        self._on_error = on_error
        self.name_of = name_of

        self._ids = count(1)
        """The source of IDs for calls and store requests, which all peers share."""
        self._reassembly = ReassemblyTotal()
        """Accounts for the partly received messages of all peers together."""
        self._peers: dict[NodeId, CallPeer] = {}
        """The peers that are reached over the links, and this node itself."""
        self._attached: OrderedSet[CallPeer] = OrderedSet()
        """The peers of data connections."""

        self._handlers: dict[str, Handler] = {}
        """The handlers that run in worker tasks, by endpoint."""
        self._inline: dict[str, InlineHandler] = {}
        """The handlers that run in the task that reads the link, by endpoint."""
        self._application_endpoints: OrderedSet[str] = OrderedSet()
        """The only endpoints that `node.call`, `microos call` and `POST /calls` can reach."""

        self._streams = CallStreams(scheduler, self.post, self._pump)
        self._attempt_streaming: Callable[..., Awaitable[ResponseFrame]] = self._streams.attempt
        """Makes a streaming call. A data path replaces this, because it may lack a connection."""
        # A handler that runs outside any call still needs a peer, so it gets an unconnected one.
        nobody = CallPeer(NodeId(""), self._ids, self._reassembly)
        self.handlers = HandlerSupervisor(
            scheduler, self._streams, self._pump_soon, on_error, nobody
        )
        self.store = StoreChannel(self, self._ids, send, on_error)

        self._next_deadline = inf
        """When the next call or store request may expire."""
        self._alarm = Alarm(scheduler, lambda: self._next_deadline, self._wake)
        self._queue_timeouts = 0
        """The number of calls that failed while they were still queued, for the statistics."""

        # The consumers of streams pull their items from these endpoints.
        for endpoint in (items.ENDPOINT, items.INTERNAL_ENDPOINT):
            self.serve_inline(endpoint, self._streams.send_items)

    def open(self, me: NodeId, service: str = "") -> None:
        """Set this node's ID and primary service, and create the loopback connection."""
        here = CallPeer(me, self._ids, self._reassembly)
        there = CallPeer(me, self._ids, self._reassembly)
        here.other = there
        there.other = here
        for end in (here, there):
            end.connection = RpcConnection(self._ids, self._reassembly, same_clock=True)
            end.service = service
            end.linked = True
        self._peers[me] = here

    # Registering endpoints.

    def serve(
        self,
        endpoint: str,
        handler: Handler,
        *,
        while_draining: bool = False,
        is_application: bool = False,
    ) -> None:
        """Register a handler for `endpoint`, which may block without delaying other calls.

        A `MicroosError` from the handler reaches the caller unchanged, and any other exception
        becomes a `RemoteError`.

        Args:
            while_draining: Keep serving the endpoint until the links close. `drain` neither waits
                for its handlers nor cancels them.
            is_application: Whether this is a service's endpoint. Anyone can then call it, so
                `handler` must authorize each call.
        """
        assert endpoint not in self._handlers
        self._handlers[endpoint] = handler
        if is_application:
            self._application_endpoints.add(endpoint)
        if while_draining:
            self.handlers.undrained.add(endpoint)

    @property
    def loop_endpoints(self) -> Collection[str]:
        """The endpoints whose handlers run in this driver's event loop. Threads: any."""
        return self._handlers.keys()

    def serve_inline(self, endpoint: str, handler: InlineHandler) -> None:
        """Register an inline handler for an internal endpoint. It must be fast and never block."""
        assert endpoint not in self._inline
        self._inline[endpoint] = handler

    # Outgoing calls.

    def post(
        self,
        node_id: NodeId,
        endpoint: str,
        body: bytes,
        deadline: float,
        done: Callable[[Outcome], None],
        *,
        attempt: int = 1,
        metadata: Mapping[str, str] | None = None,
        flags: int = 0,
        span: bytes = b"",
        token: str = "",
        gather: bool = False,
        peer: CallPeer | None = None,
        on_start: Callable[[CallPeer, int], None] | None = None,
        fail_if_peer_dead: FailIfPeerDead = True,
    ) -> Callable[[], None]:
        """Start one attempt at a call, and return a function that cancels it.

        Sending the call and handling its response each take about 3 µs.

        Args:
            deadline: The deadline on this node's clock, in seconds.
            done: Called once with the response or the error, unless the attempt is cancelled. It
                may be called before `post` returns.
            attempt, metadata, flags, span, token: Passed on to the handler. See `IncomingCall`.
            gather: Under load, batch the call with others from the same event loop iteration.
            peer: The callee's `CallPeer`, if the caller has already looked it up.
            on_start: Called with the peer and the call ID before the call is sent.
        """
        if peer is None:
            peer = self.peer_for(node_id, endpoint)

        # Calls of each nesting depth have their own concurrency limit. With a shared one, a
        # handler's call could wait forever for the permit that the call to that handler holds.
        flags |= call_depth.get() << DEPTH_SHIFT

        if peer is None:
            # This is a data path that has no connection to the callee yet.
            return self._post_in_node(
                node_id,
                endpoint,
                body,
                deadline,
                done,
                attempt=attempt,
                metadata=metadata,
                flags=flags,
                span=span,
                token=token,
                gather=gather,
                fail_if_peer_dead=fail_if_peer_dead,
            )

        try:
            id = peer.connection.call(
                endpoint,
                body,
                deadline=deadline,
                now=self.scheduler.now(),
                attempt=attempt,
                metadata=metadata,
                flags=flags,
                span=span,
                token=token,
            )
        except MicroosError as error:
            attach_load(error, None)  # The call was never sent, so there is no load report.
            done(error)
            return do_nothing

        # Register the call before pumping, which can already deliver its outcome.
        peer.waiting[id] = PendingCall(done, fail_if_peer_dead)
        if on_start is not None:
            on_start(peer, id)
        if gather:
            self._pump_soon(peer)
        else:
            self._pump(peer)

        def cancel() -> None:
            if peer.waiting.pop(id, None) is not None:
                peer.connection.cancel(id)
                self._pump(peer)

        return cancel

    def peer_for(self, node_id: NodeId, endpoint: str) -> CallPeer | None:
        """Return the connection for a call, or None to pass the call to `_post_in_node`."""
        peer = self._peers.get(node_id)
        if peer is None:
            peer = self._peers[node_id] = CallPeer(node_id, self._ids, self._reassembly)
        return peer

    _post_in_node: Callable[..., Callable[[], None]]
    """Like `post`, but through another driver. Subclasses define it along with `peer_for`."""

    def send_store_request_in_node(self, send: SendRingRequest, done: RequestCallback) -> None:
        """Like `_post_in_node`, but for `StoreChannel.send`."""
        raise NotImplementedError

    def attempt(
        self,
        node_id: NodeId,
        endpoint: str,
        body: bytes,
        deadline: float,
        *,
        attempt: int = 1,
        metadata: Mapping[str, str] | None = None,
        flags: int = 0,
        span: bytes = b"",
        token: str = "",
        streams: CallerStreams | None = None,
        fail_if_peer_dead: FailIfPeerDead = True,
    ) -> Awaitable[ResponseFrame]:
        """Perform one attempt of a call to a node, and return an awaitable for the response.

        Args:
            streams: The streams to transfer while the call is in flight.

        Raises:
            MicroosError: If the handler raised this error or the attempt failed. The error includes
                the callee's load report.
        """
        if streams is not None:
            return self._attempt_streaming(
                streams,
                node_id,
                endpoint,
                body,
                deadline,
                attempt=attempt,
                metadata=metadata,
                flags=flags | streams.flags,
                span=span,
                token=token,
                gather=True,
                fail_if_peer_dead=fail_if_peer_dead,
            )

        # This method isn't a coroutine, so the call is already under way when it returns. If the
        # wait is cancelled, the waiter cancels the call.
        waiter: OutcomeWaiter = self.scheduler.waiter()
        cancel = self.post(
            node_id,
            endpoint,
            body,
            deadline,
            waiter.settle,
            attempt=attempt,
            metadata=metadata,
            flags=flags,
            span=span,
            token=token,
            gather=True,
            fail_if_peer_dead=fail_if_peer_dead,
        )
        return waiter.wait(cancel)

    # Link events.

    def receive(self, node_id: NodeId, boot: BootId, bodies: list[bytes]) -> None:
        """Process a batch of incoming frames, and send any inline responses as a single batch.

        Raises:
            RemoteProtocolError: If a frame violates the protocol.
        """
        self._receive(self._peer_of(node_id, boot), bodies, self.scheduler.now())

    def receive_store_frames(self, node_id: NodeId, boot: BootId, bodies: list[bytes]) -> None:
        """Like `receive`, but for the store's frames."""
        self.store.receive(self._peer_of(node_id, boot), bodies, self.scheduler.now())

    def _receive(self, peer: CallPeer, bodies: list[bytes], now: float) -> None:
        try:
            for body in bodies:
                peer.connection.receive(body, now)
        finally:
            self._pump(peer)

    def attach(self, data: DataConnection) -> CallPeer:
        """Start exchanging frames on a data connection, and return the peer that represents it."""
        peer = CallPeer(data.node_id, self._ids, self._reassembly)
        peer.boot = data.boot
        peer.service = data.service
        peer.data = data
        peer.linked = True  # The handshake is complete, so no frame has to wait for a dial.
        self._attached.add(peer)

        def on_lost() -> None:
            self._attached.remove(peer)
            self._end(peer)

        data.start(
            on_frames=partial(self._receive, peer),
            on_store_frames=partial(self.store.receive, peer),
            on_drained=partial(self._drained, peer),
            on_lost=on_lost,
            has_calls=peer.awaits_responses,
        )
        return peer

    def service_of(self, node_id: NodeId) -> str:
        """Return the primary service from a peer's link handshake, or an empty string."""
        peer = self._peers.get(node_id)
        return "" if peer is None else peer.service

    def link_up(self, node_id: NodeId, boot: BootId, service: str = "") -> None:
        peer = self._peer_of(node_id, boot)
        peer.linked = True
        peer.service = service
        peer.early.clear()
        peer.early_store_frames.clear()

    def link_lost(self, node_id: NodeId, boot: BootId) -> None:
        """Fail outgoing calls to the peer with `UncertainError`, and cancel its incoming calls."""
        peer = self._peers.get(node_id)
        if peer is not None and peer.boot == boot:
            self._end(peer)

    def _end(self, peer: CallPeer) -> None:
        peer.linked = False
        self._fail_all(peer)
        if self.handlers.draining:
            self.handlers.progressed.set()

    def _fail_all(self, peer: CallPeer) -> None:
        peer.connection.end()
        self.store.end(peer)
        self._pump(peer)

    def _drained(self, peer: CallPeer) -> None:
        """Give both calls and the store another window, so that neither starves the other."""
        self._pump(peer)
        self.store.drained(peer)
        if self.handlers.draining:
            self.handlers.progressed.set()

    def died(self, node_id: NodeId) -> None:
        """Fail the calls to a node that gossip has declared dead, subject to `FailIfPeerDead`.

        The node may just be overloaded, so its link is left open and local handlers continue to
        serve the calls that it sent.
        """
        for peer in [self._peers.get(node_id), *self._attached]:
            if peer is not None and peer.node_id == node_id and peer.linked:
                self._fail_calls_to_dead_peer(peer)
                self.store.died(peer)
                self._pump(peer)

    def _fail_calls_to_dead_peer(self, peer: CallPeer) -> None:
        # Iterate over a copy, because a callback may start or cancel other calls to this peer.
        for id, pending in list(peer.waiting.items()):
            condition = pending.fail_if_peer_dead
            should_fail = condition() if callable(condition) else condition
            if should_fail and id in peer.waiting:
                del peer.waiting[id]
                peer.connection.cancel(id)
                pending.done(_callee_died(self.name_of(peer.node_id)))

    def dial_failed(self, node_id: NodeId, reason: str) -> None:
        """Fail the calls that were queued while dialing. None of them has been sent."""
        peer = self._peers.get(node_id)
        if peer is None or peer.linked:
            return
        early = peer.early
        peer.early = []
        for frame in early:
            peer.connection.unsent(frame, _unreachable(self.name_of(node_id), reason))
        self.store.dial_failed(peer)
        self._pump(peer)

    def _peer_of(self, node_id: NodeId, boot: BootId) -> CallPeer:
        """Return the `CallPeer` for a process, failing any calls made before its node restarted."""
        peer = self._peers.get(node_id)
        if peer is not None and peer.boot is not None and peer.boot != boot:
            # Remove the stale peer first. Failure callbacks may issue new calls to the same node,
            # and a call queued on the stale peer would never complete or time out.
            del self._peers[node_id]
            self._fail_all(peer)
            peer = self._peers.get(node_id)
        if peer is None:
            peer = self._peers[node_id] = CallPeer(node_id, self._ids, self._reassembly)
        peer.boot = boot
        return peer

    # Connection I/O.

    def _pump(self, peer: CallPeer) -> None:
        """Execute a connection's pending effects until none remain.

        If one effect raises an exception, the others are still executed, because the tasks waiting
        on them would otherwise hang.
        """
        if peer.pumping:
            # This is a nested call from within the loop below, which will pick up the new effects.
            return
        peer.pumping = True
        connection = peer.connection
        try:
            while True:
                # Effects are frames to send and events to deliver, and either may cause more.
                while (effects := connection.take()) is not NO_EFFECTS:
                    try:
                        if effects.frames:
                            self._forward(peer, effects.frames)
                    except Exception as error:
                        self._on_error("calls", error)
                        connection.end()  # We can't tell which frames were sent.

                    for event in effects.events:
                        try:
                            self._deliver(peer, event)
                        except Exception as error:
                            self._on_error("calls", error)

                # Go around again only if work that backpressure had paused can now go on.
                has_paused_work = connection.is_blocked or peer.deferred
                if not has_paused_work or not self._resume(peer):
                    break
        finally:
            peer.pumping = False
            peer.gathered = 0

        # The effects may have added a call with an earlier deadline, or ended the last one.
        self.wake_by(connection.deadline)
        self.release_if_idle(peer)

    def wake_by(self, deadline: float) -> None:
        """Make sure that overdue calls and store requests are looked for by `deadline`."""
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            self._alarm.moved()

    def release_if_idle(self, peer: CallPeer) -> None:
        """Close a retired data connection, or forget a peer without a link, once it is idle."""
        if peer.data is not None:
            if peer.data.is_retired and peer.linked and peer.is_idle:
                peer.data.close()
        elif not peer.linked and peer.is_idle and self._peers.get(peer.node_id) is peer:
            del self._peers[peer.node_id]
            self.store.end(peer)

    def is_backlogged(self, peer: CallPeer) -> bool:
        """Return whether a peer's frames are waiting to be written. If so, `_drained` follows."""
        if peer.data is not None:
            return peer.data.transport is not None and peer.data.transport.is_backlogged
        is_loopback = peer.other is not None
        return not is_loopback and self._is_backlogged(peer.node_id, partial(self._drained, peer))

    def _resume(self, peer: CallPeer) -> bool:
        """Resume work that backpressure had paused, and return whether there was any."""
        connection = peer.connection
        if self.is_backlogged(peer):
            return False
        was_blocked = connection.is_blocked
        connection.resume(self.scheduler.now())
        if self.handlers.draining:
            self.handlers.progressed.set()
        deferred_before = len(peer.deferred)
        for id in list(peer.deferred):
            if not connection.is_congested(id):
                self._deliver(peer, peer.deferred.pop(id))
        return was_blocked or len(peer.deferred) < deferred_before

    def _deliver(self, peer: CallPeer, event: Event) -> None:
        """Dispatch a connection event to the corresponding caller or handler."""
        match event:
            case ResponseFrame():
                pending = peer.waiting.pop(event.id, None)
                if pending is not None:
                    pending.done(event)
            case CallArrived():
                if actor.get() is None:
                    self._arrived(peer, event)
                else:
                    # A local call is delivered in the caller's context. Clear the actor, or the
                    # handler would inherit the privileges of an admin operation in progress.
                    reset_token = actor.set(None)
                    try:
                        self._arrived(peer, event)
                    finally:
                        actor.reset(reset_token)
            case CallFailed():
                if event.was_queued:
                    self._queue_timeouts += 1
                pending = peer.waiting.pop(event.id, None)
                if pending is not None:
                    attach_load(event.error, event.load)
                    pending.done(event.error)
            case CallSent():
                # A streaming call has left the queue, so its results can now be pulled.
                start_pulling = peer.on_sent.pop(event.id, None)
                if start_pulling is not None:
                    start_pulling()
            case CallCancelled():
                self._cancel_incoming(peer, event.id)

    def _cancel_incoming(self, peer: CallPeer, id: int) -> None:
        """Stop serving a call, whether it is deferred, about to start or running."""
        peer.deferred.pop(id, None)
        # A handler that hasn't started yet gives up when it finds its entry missing.
        scope = peer.scopes.pop(id, None)
        if scope is not None:
            scope.cancel()
        reader = peer.readers.pop(id, None)
        if reader is not None:
            # Shielded handlers aren't cancelled, so fail the input stream explicitly.
            reader.end(_caller_disconnected(id))

    def _pump_soon(self, peer: CallPeer) -> None:
        """Pump the connection now or, under load, at the end of this event loop iteration."""
        peer.gathered += 1
        # Include `gathered`, because a call is removed from `scopes` when its handler returns but
        # remains in flight until the response is sent.
        in_flight = len(peer.waiting) + len(peer.scopes) + peer.gathered
        if in_flight <= BATCH_THRESHOLD or peer.gathered >= BATCH_SIZE_MAX:
            self._pump(peer)
        elif peer.gathered == 1:  # The first of a batch schedules the pump for all of it.
            self.scheduler.call_soon(partial(self._pump, peer))

    def _forward(self, peer: CallPeer, frames: Sequence[bytes]) -> None:
        """Send frames over the peer's data connection, the loopback connection or the link."""
        if peer.data is not None:
            peer.data.send(_RPC, frames)
            return
        other = peer.other
        if other is not None:
            now = self.scheduler.now()
            for frame in frames:
                other.connection.receive(frame, now)
            self._pump(other)
            return
        taken = self._send(peer.node_id, _RPC, frames)
        if not peer.linked:
            # The link is still being dialed. Keep the frames, so that `dial_failed` can tell their
            # callers that they were never sent.
            peer.early += frames[:taken]
        for frame in frames[taken:]:
            reason = "the peer's address is unknown, or a recent connection attempt failed"
            peer.connection.unsent(frame, _unreachable(self.name_of(peer.node_id), reason))

    def _wake(self) -> None:
        """Expire all calls whose deadline has passed."""
        now = self.scheduler.now()
        self._next_deadline = inf
        for peer in self._all_peers():
            if peer.connection.deadline <= now:
                peer.connection.wake(now)
                self._pump(peer)
            self.store.wake(peer, now)
        self._next_deadline = min((peer.deadline for peer in self._all_peers()), default=inf)

    # Handlers.

    def _arrived(self, peer: CallPeer, call: CallArrived) -> None:
        """Pass an incoming call to its handler, provided that the caller may reach it."""
        endpoint = call.endpoint
        connection = peer.connection
        if call.flags & APPLICATION and endpoint not in self._application_endpoints:
            # The caller's application chose this name, so it must not reach our own endpoints.
            connection.fail(call.id, self._denial(endpoint), None)
        elif endpoint not in self._inline:
            # An ordinary handler may block, so it runs in a worker task.
            if endpoint in self._handlers:
                self.handlers.accept(peer, call, self._handlers[endpoint])
            else:
                connection.fail(call.id, _unknown_endpoint(endpoint), None)
        elif connection.is_blocked and connection.is_congested(call.id):
            # An inline response would only add to the backlog. `_resume` delivers the call again.
            peer.deferred[call.id] = call
        else:
            # An inline handler runs right here, in the task that reads the link.
            handler = self._inline[endpoint]
            responder = DeferredResponder(self._pump, peer, call.id)
            try:
                body = handler(call.body, peer.node_id, responder)
            except Exception as error:
                connection.fail(call.id, self._inline_error(endpoint, error), None)
            else:
                if body is not None:  # Otherwise, the handler uses `responder` later.
                    connection.respond(call.id, body, None)

    def _denial(self, endpoint: str) -> MicroosError:
        """Return the error for an application's call to a name that no service has declared."""
        if endpoint in self._handlers or endpoint in self._inline:
            return UnauthorizedError(
                f"{endpoint} is internal to microos and cannot be called directly"
            )
        return _unknown_endpoint(endpoint)

    def _inline_error(self, endpoint: str, error: Exception) -> MicroosError:
        """Return the error that the caller receives for an inline handler's exception."""
        if isinstance(error, RemoteProtocolError):  # The request was malformed.
            return RejectedError(str(error))
        if isinstance(error, MicroosError):
            return error
        return self.handlers.remote_error(endpoint, error)

    # Lifecycle.

    async def run(self) -> None:
        """Enforce deadlines and run handlers, until cancelled."""
        assert isinstance(self.scheduler, TrioScheduler)
        async with trio.open_nursery() as nursery:
            self.handlers.run_in(TaskPool(nursery, partial(self._on_error, "calls")))
            nursery.start_soon(self.scheduler.run)
            try:
                await self._alarm.run()
            finally:
                self.handlers.workers = None
                for peer in self._all_peers():
                    self._fail_all(peer)  # Application tasks may still be waiting.

    async def drain(self, until: float) -> None:
        """Stop accepting calls, and wait for running handlers to finish and send their responses.

        RPC handlers that are still running at `until` are cancelled. Handlers that were started
        outside a call may run until the node exits.
        """
        self.handlers.draining = True
        with self.scheduler.timeout_at(until):
            while not self._has_drained():
                self.handlers.progressed.clear()
                await self.handlers.progressed.wait()
        self.cancel_handlers()

    def _has_drained(self) -> bool:
        if any(self.handlers.scopes.values()):
            return False
        return not any(peer.has_queued_responses for peer in self._all_peers())

    def cancel_handlers(self) -> None:
        """Cancel the handlers that `drain` waits for, and reject the calls that haven't started."""
        for peer in self._all_peers():
            for id, scope in list(peer.scopes.items()):
                if scope is None:  # The handler hasn't started yet.
                    del peer.scopes[id]
                    peer.connection.fail(id, self.handlers.rejection("the handler"), None)
                elif self.handlers.scopes.get(scope):  # Inline handlers are never drained.
                    scope.cancel()
            self._pump(peer)

    def reject_unstarted(self) -> None:
        """Reject the calls that would need more frames from a link that is about to close."""
        for peer in list(self._peers.values()):
            peer.connection.fail_unstarted(self.handlers.rejection("the handler"))
            self._pump(peer)

    def _all_peers(self) -> list[CallPeer]:
        """Threads: any."""
        peers = [*self._peers.values(), *self._attached]
        return peers + [peer.other for peer in peers if peer.other is not None]

    def queues(self, others: Iterable[CallDriver] = ()) -> tuple[QueueStatistics, ...]:
        """Return the combined statistics of this driver and those of the node's data paths."""
        drivers = [self, *others]
        peers = [peer for driver in drivers for peer in driver._all_peers()]
        pending = max((len(peer.waiting) for peer in peers), default=0)
        timeouts = sum(each._queue_timeouts for each in drivers)
        rejected = sum(each.handlers.rejected_count for each in drivers)
        bound = limits.RPC_CALLS_MAX
        return (
            QueueStatistics("calls.pending", pending, bound, "wait", timeouts),
            QueueStatistics("calls.running", self.handlers.running, bound, "reject", rejected),
        )

    def check(self) -> None:
        """Assert all invariants."""
        for peer in self._all_peers():
            peer.connection.check()
            if peer.store is not None:
                peer.store.check()
            assert not peer.pumping


def _unknown_endpoint(endpoint: str) -> RejectedError:
    return RejectedError(
        f"endpoint {endpoint!r} is not registered on this node", reason="unknown_endpoint"
    )


def _caller_disconnected(id: int) -> UncertainError:
    return UncertainError(
        f"the stream is closed because call {id} was cancelled", reason="connection_lost"
    )


def _callee_died(name: str) -> UncertainError:
    return UncertainError(
        f"{name} failed before responding; the call may have been executed, so retry only if it "
        "is idempotent",
        reason="connection_lost",
    )


def _unreachable(name: str, reason: str) -> UnavailableError:
    return UnavailableError(
        f"not connected to {name} ({reason}); the request was not sent, so it is safe to retry on "
        "this or another node",
        reason="connection_lost",
    )
