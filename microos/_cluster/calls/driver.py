"""Send calls to other nodes over the links, and serve the calls of other nodes.

    attempt ─▶ post ─▶ Connection (rpc/core) ─▶ links ─▶ ... ─▶ Connection ─▶ handler
       ▲                    │ Answer, Failed                         │ inline: at once
       └────── done ◀───────┘                                        └ else: a worker task

There is one connection per process at the other end, whichever links carry it. A call to
this node itself passes through a pair of connections, too. So it has the same deadlines and
refusals, and its body is copied, but no frame is sent to the network.

For speed, a call has no task, cancel scope or channel at the caller, and one alarm serves all
deadlines. The task that reads a link answers the requests of microos itself, which never wait.
The handlers of users run in worker tasks (`handlers.py`).

The simulator's fast layer runs this class on its event heap (`tests/sim/calls.py`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import count
from math import inf

import trio

from microos._base import limits
from microos._base.alarm import Alarm
from microos._base.callbacks import do_nothing
from microos._base.clock import Clock
from microos._base.handle import call_depth
from microos._base.types import BootId, NodeId
from microos._cluster.calls import streams as items
from microos._cluster.calls.call_streams import CallStreams
from microos._cluster.calls.handlers import HandlerRunner
from microos._cluster.calls.incoming import Handler
from microos._cluster.calls.outgoing import CallerStreams, FailIfPeerDead, Outcome, OutcomeWaiter
from microos._cluster.calls.peer import CallPeer, DeferredResponder, InlineHandler, PendingCall
from microos._cluster.calls.task_pool import TaskPool
from microos._cluster.statistics import QueueStatistics
from microos._security.access import actor
from microos.errors import (
    MicroosError,
    RejectedError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.arrivals import ReassemblyTotal
from microos.rpc.core import RpcConnection
from microos.rpc.effects import NOTHING, CallArrived, CallCancelled, CallFailed, CallSent, Event
from microos.rpc.messages import (
    DEPTH_SHIFT,
    ResponseFrame,
)

Send = Callable[[NodeId, Sequence[bytes]], int]
"""Hands frames to the links; returns how many of them were accepted."""


BATCH_THRESHOLD = 4
"""With fewer calls in flight than this, none waits for the end of the loop's turn."""

BATCH_SIZE_MAX = 16
"""This many gathered calls are sent at once, so that the other end is not idle."""


class CallDriver:
    """All calls of one node, both ways.

    Args:
        send: Hands frames to the links.
        is_backlogged: Returns whether earlier frames for a node are still unwritten. If so, it
            calls its second argument once they have been written.
        on_error: Receives exceptions of the node's own code; each has cost one message.
        name_of: Returns the readable name of a node.
    """

    def __init__(
        self,
        *,
        clock: Clock,
        send: Send,
        on_error: Callable[[str, Exception], None],
        name_of: Callable[[NodeId], str] = str,
        is_backlogged: Callable[[NodeId, Callable[[], None]], bool] = lambda node, resume: False,
    ) -> None:
        self._clock = clock
        self._send = send
        self._is_backlogged = is_backlogged
        self._on_error = on_error
        self._name_of = name_of
        self._ids = count(1)
        self._arriving = ReassemblyTotal()
        self._peers: dict[NodeId, CallPeer] = {}
        self._handlers: dict[str, Handler] = {}
        self._inline: dict[str, InlineHandler] = {}
        self._streams = CallStreams(clock, self.post, self._pump)
        nobody = CallPeer(NodeId(""), self._ids, self._arriving)
        self.handlers = HandlerRunner(clock, self._streams, self._pump_soon, on_error, nobody)
        self._gathered: dict[CallPeer, None] = {}
        """Peers to pump at the end of this turn of the loop."""
        self._has_gathered = trio.Event()
        self._next = inf
        self._alarm = Alarm(clock, lambda: self._next, self._wake)
        self._queue_timeouts = 0
        self.serve_inline(items.ENDPOINT, self._streams.send_items)
        self.serve_inline(items.INTERNAL_ENDPOINT, self._streams.send_items)

    def open(self, me: NodeId, service: str = "") -> None:
        """Set the id and the first service of this node: calls to it need no link."""
        here, there = (CallPeer(me, self._ids, self._arriving) for _ in range(2))
        for end in (here, there):
            end.connection = RpcConnection(self._ids, self._arriving, same_clock=True)
        here.service = there.service = service
        here.other, there.other = there, here
        here.linked = there.linked = True
        self._peers[me] = here

    # Serving.

    def serve(self, endpoint: str, handler: Handler, *, while_draining: bool = False) -> None:
        """Let `handler` answer calls of `endpoint`. A call that waits delays no other.

        A MicroosError that it raises reaches the caller unchanged, any other as RemoteError.

        Args:
            while_draining: Keep serving the endpoint until the links close. `drain` neither waits
                for its handlers nor cancels them.
        """
        assert endpoint not in self._handlers
        self._handlers[endpoint] = handler
        if while_draining:
            self.handlers.undrained[endpoint] = None

    def serve_inline(self, endpoint: str, handler: InlineHandler) -> None:
        """Let `handler` answer requests of microos itself at once: it must be fast and not wait."""
        assert endpoint not in self._inline
        self._inline[endpoint] = handler

    # Calling.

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
        begun: Callable[[CallPeer, int], None] | None = None,
        fail_if_peer_dead: FailIfPeerDead = True,
    ) -> Callable[[], None]:
        """Make one attempt without waiting for it; return the function that cancels it.

        Args:
            deadline: On this node's clock [s].
            done: Called once with the answer or the error, unless cancelled; perhaps before
                this returns.
            gather: Under load, send it together with others at the end of the loop's turn.
            peer: The other end, if the caller knows it.
            begun: Called with the other end and the id of the call before it is sent.

        Cost:
            About 3 µs, and 3 µs for the answer.
        """
        if peer is None:
            peer = self._peers.get(node_id)
            if peer is None:
                peer = self._peers[node_id] = CallPeer(node_id, self._ids, self._arriving)
        try:
            id = peer.connection.call(
                endpoint,
                body,
                deadline=deadline,
                now=self._clock.now(),
                attempt=attempt,
                metadata=metadata,
                flags=flags | call_depth.get() << DEPTH_SHIFT,
                span=span,
                token=token,
            )
        except MicroosError as error:
            error._load = None
            done(error)
            return do_nothing
        peer.waiting[id] = PendingCall(done, fail_if_peer_dead)
        if begun is not None:
            begun(peer, id)
        if gather:
            self._pump_soon(peer)
        else:
            self._pump(peer)

        def cancel() -> None:
            if peer.waiting.pop(id, None) is not None:
                peer.connection.cancel(id)
                self._pump(peer)

        return cancel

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
        """Make one attempt at one node; `await` it for the answer.

        Args:
            streams: Items that travel while the call lasts.

        Raises:
            MicroosError: Raised by the callee, or the reason why the attempt failed. Its `load`
                is the load that the callee reported.
        """
        if streams is not None:
            post = partial(
                self.post,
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
            return self._streams.attempt(endpoint, streams, post)
        waiter = OutcomeWaiter()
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

    # Links.

    def receive(self, node_id: NodeId, boot: BootId, bodies: list[bytes]) -> None:
        """Handle frames that arrived together; send the immediate answers together, too.

        Raises:
            RemoteProtocolError: One of them breaks the protocol.
        """
        peer = self._peer_of(node_id, boot)
        receive, now = peer.connection.receive, self._clock.now()
        try:
            for body in bodies:
                receive(body, now)
        finally:
            self._pump(peer)

    def service_of(self, node_id: NodeId) -> str:
        """Return the first service of a process, known from its link; empty if it has none."""
        peer = self._peers.get(node_id)
        return "" if peer is None else peer.service

    def link_up(self, node_id: NodeId, boot: BootId, service: str = "") -> None:
        peer = self._peer_of(node_id, boot)
        peer.linked = True
        peer.service = service
        peer.early.clear()

    def link_lost(self, node_id: NodeId, boot: BootId) -> None:
        """Fail calls to that process as uncertain, and cancel the handlers that run for it."""
        peer = self._peers.get(node_id)
        if peer is None or peer.boot != boot:
            return
        peer.linked = False
        peer.connection.end()
        self._pump(peer)
        if self.handlers.draining:
            self.handlers.progressed.set()

    def died(self, node_id: NodeId) -> None:
        """Fail the calls to a node that gossip has declared dead, as `FailIfPeerDead` says.

        The node may only be busy, so its link stays open and the handlers that run for it continue.
        """
        peer = self._peers.get(node_id)
        if peer is None or not peer.linked:
            return
        for id, pending in list(peer.waiting.items()):
            fails = pending.fail_if_peer_dead
            if not (fails() if callable(fails) else fails):
                continue
            if peer.waiting.pop(id, None) is not None:
                peer.connection.cancel(id)
                pending.done(
                    UncertainError(
                        f"{self._name_of(node_id)} died before it answered; the call may have been "
                        "executed, so repeat it only if it is idempotent",
                        reason="connection_lost",
                    )
                )
        self._pump(peer)

    def dial_failed(self, node_id: NodeId, why: str) -> None:
        """Fail the calls that waited for a link: they were never sent."""
        peer = self._peers.get(node_id)
        if peer is None or peer.linked:
            return
        early, peer.early = peer.early, []
        for frame in early:
            peer.connection.unsent(frame, self._unreachable(node_id, why))
        self._pump(peer)

    def _unreachable(self, node_id: NodeId, why: str) -> UnavailableError:
        return UnavailableError(
            f"no link to {self._name_of(node_id)} ({why}); nothing was sent, so call again or another "
            "node",
            reason="connection_lost",
        )

    def _peer_of(self, node_id: NodeId, boot: BootId) -> CallPeer:
        """Return the peer for that process; fail the calls to an earlier process of the node."""
        peer = self._peers.get(node_id)
        if peer is not None and peer.boot is not None and peer.boot != boot:
            # Forget it first: the callbacks of failed calls may call the node again, and nothing
            # would ever complete or expire a call on a peer that has been replaced.
            del self._peers[node_id]
            peer.connection.end()
            self._pump(peer)
            peer = self._peers.get(node_id)
        if peer is None:
            peer = self._peers[node_id] = CallPeer(node_id, self._ids, self._arriving)
        peer.boot = boot
        return peer

    # Turns of connections.

    def _pump(self, peer: CallPeer) -> None:
        """Carry out a connection's effects until there are none.

        An exception costs only the message that caused it: tasks wait for the other effects, and
        nothing else would wake them.
        """
        if peer.pumping:
            return
        peer.pumping = True
        connection = peer.connection
        try:
            while True:
                effects = connection.take()
                if effects is NOTHING:
                    if (connection.is_blocked or peer.deferred) and self._resume(peer):
                        continue
                    break
                try:
                    if effects.frames:
                        self._forward(peer, effects.frames)
                except Exception as error:
                    self._on_error("calls", error)
                    connection.end()  # It is unknown which frames were sent.
                for event in effects.events:
                    try:
                        self._tell(peer, event)
                    except Exception as error:
                        self._on_error("calls", error)
        finally:
            peer.pumping, peer.gathered = False, 0
        if connection.deadline < self._next:
            self._next = connection.deadline
            self._alarm.moved()
        if (
            not (peer.linked or peer.waiting or peer.scopes)
            and self._peers.get(peer.node_id) is peer
        ):
            del self._peers[peer.node_id]

    def _resume(self, peer: CallPeer) -> bool:
        """Continue with what waits for the link to drain; return whether anything did."""
        connection = peer.connection
        if peer.other is None and self._is_backlogged(peer.node_id, partial(self._pump, peer)):
            return False
        was_blocked = connection.is_blocked
        connection.resume(self._clock.now())
        if self.handlers.draining:
            self.handlers.progressed.set()
        count = len(peer.deferred)
        for id in list(peer.deferred):
            if not connection.is_congested(id):
                self._tell(peer, peer.deferred.pop(id))
        return was_blocked or len(peer.deferred) < count

    def _tell(self, peer: CallPeer, event: Event) -> None:
        """Hand one event to the task that waits for it."""
        match event:
            case ResponseFrame():
                pending = peer.waiting.pop(event.id, None)
                if pending is not None:
                    pending.done(event)
            case CallArrived():
                # A call of this node itself arrives in the context of its caller. The handler must
                # not have the rights of the account that runs a command there.
                before = None if actor.get() is None else actor.set(None)
                try:
                    self._arrived(peer, event)
                finally:
                    if before is not None:
                        actor.reset(before)
            case CallFailed():
                self._queue_timeouts += event.was_queued
                pending = peer.waiting.pop(event.id, None)
                if pending is not None:
                    event.error._load = event.load
                    pending.done(event.error)
            case CallSent():
                peer.on_sent.pop(event.id, do_nothing)()
            case CallCancelled():
                peer.deferred.pop(event.id, None)
                scope = peer.scopes.pop(event.id, None)
                if scope is not None:
                    scope.cancel()
                reader = peer.readers.pop(event.id, None)
                if reader is not None:
                    reader.end(_caller_disconnected(event.id))  # The handler may be shielded.

    def _pump_soon(self, peer: CallPeer) -> None:
        """Pump at once, or under load once at the end of this turn of the loop."""
        peer.gathered += 1
        # A call that is answered here is no longer in `scopes`, but counts until the answer leaves.
        in_flight = len(peer.waiting) + len(peer.scopes) + peer.gathered
        if in_flight <= BATCH_THRESHOLD or peer.gathered >= BATCH_SIZE_MAX:
            self._pump(peer)
        elif peer.gathered == 1:
            self._gathered[peer] = None
            self._has_gathered.set()

    async def _pump_gathered(self) -> None:
        while True:
            await self._has_gathered.wait()
            self._has_gathered = trio.Event()
            gathered, self._gathered = self._gathered, {}
            for peer in gathered:
                self._pump(peer)

    def _forward(self, peer: CallPeer, frames: Sequence[bytes]) -> None:
        other = peer.other
        if other is not None:
            now = self._clock.now()
            for frame in frames:
                other.connection.receive(frame, now)
            self._pump(other)
            return
        taken = self._send(peer.node_id, frames)
        if not peer.linked:
            peer.early += frames[:taken]
        for frame in frames[taken:]:
            why = "its address is unknown, or a dial has just failed"
            peer.connection.unsent(frame, self._unreachable(peer.node_id, why))

    def _wake(self) -> None:
        """End all calls whose deadline has passed."""
        now = self._clock.now()
        self._next = inf
        for peer in self._ends():
            if peer.connection.deadline <= now:
                peer.connection.wake(now)
                self._pump(peer)
        self._next = min((peer.connection.deadline for peer in self._ends()), default=inf)

    # Handlers.

    def _arrived(self, peer: CallPeer, call: CallArrived) -> None:
        inline = self._inline.get(call.endpoint)
        if inline is not None:
            if peer.connection.is_blocked and peer.connection.is_congested(call.id):
                peer.deferred[call.id] = call
                return
            try:
                body = inline(call.body, peer.node_id, DeferredResponder(self._pump, peer, call.id))
            except RemoteProtocolError as error:
                peer.connection.fail(call.id, RejectedError(str(error)), None)
            except MicroosError as error:
                peer.connection.fail(call.id, error, None)
            except Exception as error:
                peer.connection.fail(
                    call.id, self.handlers.remote_error(call.endpoint, error), None
                )
            else:
                if body is not None:
                    peer.connection.respond(call.id, body, None)
            return
        handler = self._handlers.get(call.endpoint)
        if handler is None:
            unknown = RejectedError(
                f"this node has no endpoint {call.endpoint!r}", reason="unknown_endpoint"
            )
            peer.connection.fail(call.id, unknown, None)
        else:
            self.handlers.accept(peer, call, handler)

    # Life.

    async def run(self) -> None:
        """Enforce deadlines and run handlers, until cancelled."""
        async with trio.open_nursery() as nursery:
            self.handlers.workers = TaskPool(nursery, partial(self._on_error, "calls"))
            nursery.start_soon(self._pump_gathered)
            try:
                await self._alarm.run()
            finally:
                self.handlers.workers = None
                for peer in self._ends():
                    peer.connection.end()  # Tasks of the user may still wait.
                    self._pump(peer)

    async def drain(self, until: float) -> None:
        """Start no more handlers; wait for the running ones and for their responses to be sent.

        Handlers of calls are cancelled at `until`. The others may continue until the node ends.
        """
        self.handlers.draining = True
        with self._clock.timeout_at(until):
            while self.handlers.running > len(self.handlers.undrained_scopes) or any(
                peer.connection.has_queued_responses for peer in self._ends()
            ):
                self.handlers.progressed = trio.Event()
                await self.handlers.progressed.wait()
        for peer in self._ends():
            for id, scope in list(peer.scopes.items()):
                if scope is None:  # It arrived a moment before.
                    del peer.scopes[id]
                    peer.connection.fail(id, self.handlers.rejection("the handler"), None)
                elif scope not in self.handlers.undrained_scopes:
                    scope.cancel()
            self._pump(peer)

    def _ends(self) -> list[CallPeer]:
        peers = list(self._peers.values())
        return peers + [peer.other for peer in peers if peer.other is not None]

    def queues(self) -> tuple[QueueStatistics, ...]:
        pending = max((len(peer.waiting) for peer in self._peers.values()), default=0)
        bound = limits.RPC_CALLS_MAX
        return (
            QueueStatistics("calls.pending", pending, bound, "wait", self._queue_timeouts),
            QueueStatistics(
                "calls.running", self.handlers.running, bound, "refuse", self.handlers.refused
            ),
        )

    def check(self) -> None:
        """Assert all invariants."""
        for peer in self._ends():
            peer.connection.check()
            assert not peer.pumping


def _caller_disconnected(id: int) -> UncertainError:
    return UncertainError(
        f"call {id} was cancelled, so its stream has ended", reason="connection_lost"
    )
