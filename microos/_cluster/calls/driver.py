"""Send calls to other nodes over the links, and serve the calls of other nodes.

    attempt ─▶ post ─▶ Connection (rpc/core) ─▶ links ─▶ ... ─▶ Connection ─▶ handler
       ▲                    │ Answer, Failed                         │ inline: at once
       └────── done ◀───────┘                                        └ else: a worker task

There is one connection per process at the other end, whichever links carry it. A call to
this node itself passes through a pair of connections, too. So it has the same deadlines and
refusals, and its body is copied, but no frame is sent to the network.

For speed, a call has no task, cancel scope or channel at the caller, and one alarm serves all
deadlines. The task that reads a link answers the requests of microos itself, which never wait.
The handlers of users run in worker tasks (`_cluster/calls/task_pool.py`).

The simulator's fast layer runs this class on its event heap (`tests/sim/calls.py`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import count
from math import inf
from types import MappingProxyType
from typing import Any

import msgspec
import trio

from microos._base import limits
from microos._base.alarm import Alarm
from microos._base.clock import Clock
from microos._base.codec import encode
from microos._base.handle import call_depth
from microos._base.types import BootId, NodeId
from microos._cluster.calls import streams as items
from microos._cluster.calls.streams import ItemReceiver, ItemSender, ItemsWanted
from microos._cluster.calls.task_pool import Workers
from microos._cluster.statistics import QueueStatistics
from microos._security.access import actor
from microos.errors import (
    MicroosError,
    RejectedError,
    RemoteError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.arrivals import ArrivingTotal
from microos.rpc.core import Connection
from microos.rpc.effects import NOTHING, CallArrived, CallSent, Cancelled, Event, Failed
from microos.rpc.messages import (
    COMMAND,
    DEPTH_SHIFT,
    INTERNAL,
    RETURNS_ITEMS,
    STREAMS,
    TAKES_ITEMS,
    Answer,
    Load,
    Reply,
)

DRAINING = 1
"""Flag of a `Load`: this node accepts no more calls of services."""

NO_METADATA: Mapping[str, str] = MappingProxyType({})

Send = Callable[[NodeId, Sequence[bytes]], int]
"""Hands frames to the links; returns how many of them were accepted."""

Outcome = Answer | MicroosError


class Incoming(msgspec.Struct, frozen=True):
    """A call, as its handler receives it."""

    endpoint: str
    body: bytes
    caller: NodeId
    deadline: float
    """On this node's clock [s]."""
    attempt: int
    metadata: Mapping[str, str]
    flags: int = 0
    """`rpc/messages.py` lists them."""
    span: bytes = b""
    """Of the caller (`rpc/messages.py`)."""
    streams: HandlerStreams | None = None
    """None for a call without streams."""
    source: str = ""
    """The first service of the calling process, known from its link; empty if it has none, or if
    the call is made for a command."""
    token: str = ""
    """Of the account for which the call is made; not verified yet."""
    is_own: bool = False
    """Whether this node itself runs the handler, for a message or an event."""
    on_start: Callable[[], object] | None = None
    """Called in the application's thread when it starts working on the call."""


class HandlerStreams(msgspec.Struct, frozen=True):
    """The streams of a call at its handler."""

    results: ItemSender
    connect: Callable[[ItemReceiver[Any]], None]
    """Lets a receiver read what the caller sends."""


class CallerStreams(msgspec.Struct, frozen=True):
    """The streams of a call at its caller."""

    arguments: ItemSender | None
    results: ItemReceiver[Any] | None

    @property
    def flags(self) -> int:
        return (self.results is not None and RETURNS_ITEMS) | (
            self.arguments is not None and TAKES_ITEMS
        )

    @property
    def have_begun(self) -> bool:
        """Whether an item was sent in either direction. The call cannot be repeated then."""
        return any(end is not None and end.has_begun for end in (self.arguments, self.results))


Handler = Callable[[Incoming], Awaitable[bytes | Reply]]


class Later:
    """Answers a request that an inline handler could not answer at once."""

    __slots__ = ("_calls", "_id", "peer")

    def __init__(self, calls: Calls, peer: _Peer, id: int) -> None:
        self._calls = calls
        self.peer = peer
        self._id = id

    def __call__(self, body: bytes) -> None:
        self.peer.connection.answer(self._id, body, None)
        self._calls._pump(self.peer)


class Waiter:
    """Lets one task wait for one outcome. Pass `settle` to `post` as `done`.

    Hot path: the task is parked and rescheduled, without an event or a channel.
    """

    __slots__ = ("_outcome", "_task")

    def __init__(self) -> None:
        self._outcome: Outcome | None = None
        self._task: trio.lowlevel.Task | None = None

    @property
    def is_settled(self) -> bool:
        """Whether there is an outcome; the task may not have resumed yet."""
        return self._outcome is not None

    def settle(self, outcome: Outcome) -> None:
        """Resume the task with this outcome. Call it once."""
        self._outcome = outcome
        if self._task is not None:
            trio.lowlevel.reschedule(self._task)

    async def wait(self, cancel: Callable[[], object]) -> Answer:
        """Return the answer, or raise the error. `cancel` is called if the task is cancelled."""
        if self._outcome is not None:
            await trio.lowlevel.checkpoint()
        else:

            def abort(_: object) -> trio.lowlevel.Abort:
                cancel()
                return trio.lowlevel.Abort.SUCCEEDED

            self._task = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(abort)
        outcome = self._outcome
        assert outcome is not None
        if isinstance(outcome, MicroosError):
            raise outcome
        return outcome


FailIfPeerDead = bool | Callable[[], bool]
"""Whether a call fails when gossip declares its callee dead, or a function that decides it then.

Application calls usually stay in flight: a process that holds the GIL or is stopped looks dead, but
it will still respond. The cluster's own requests fail, because they can be repeated elsewhere.
"""


class _PendingCall(msgspec.Struct):
    """An outgoing call that waits for its outcome."""

    done: Callable[[Outcome], None]
    fail_if_peer_dead: FailIfPeerDead


TOGETHER_FROM = 4
"""With fewer calls in flight than this, none waits for the end of the loop's turn."""

TOGETHER_MAX = 16
"""This many gathered calls are sent at once, so that the other end is not idle."""

Inline = Callable[[bytes, NodeId, Later], bytes | None]
"""Takes (body, caller, how to answer later); returns the answer, or None if it comes later."""


class _Peer:
    """One node, its connection, and the calls and handlers in flight."""

    def __init__(self, node: NodeId, ids: count[int], arriving: ArrivingTotal) -> None:
        self.node = node
        self.boot: BootId | None = None
        """Its process; None until a link or a frame identifies it."""
        self.service = ""
        """Its first service."""
        self.connection = Connection(ids, arriving)
        self.linked = False
        self.early: list[bytes] = []
        """Frames handed over before there was a link: if the dial fails, they were never sent."""
        self.waiting: dict[int, _PendingCall] = {}
        self.scopes: dict[int, trio.CancelScope | None] = {}
        """By call: cancels its handler. None: the handler has not started."""
        self.streams: dict[tuple[bool, int], ItemSender] = {}
        """The sending ends of streams, by (whether this node is the caller, id of the call)."""
        self.readers: dict[int, ItemReceiver[Any]] = {}
        """The streams that handlers of this node read, by the id of the call."""
        self.on_sent: dict[int, Callable[[], None]] = {}
        """By queued streaming call: starts reading its results."""
        self.deferred: dict[int, CallArrived] = {}
        """Incoming calls that start once the caller has read enough earlier responses."""
        self.other: _Peer | None = None
        """The other end, if it is in this process."""
        self.pumping = False
        self.gathered = 0
        """Number of calls and answers that wait for the next pump."""


class Calls:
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
        self._arriving = ArrivingTotal()
        self._peers: dict[NodeId, _Peer] = {}
        self._nobody = _Peer(NodeId(""), self._ids, self._arriving)
        """In place of a caller, for handlers without one."""
        self._handlers: dict[str, Handler] = {}
        self._inline: dict[str, Inline] = {}
        self._undrained: dict[str, None] = {}
        """The endpoints that a stopping node keeps serving."""
        self._undrained_scopes: set[trio.CancelScope] = set()
        """The scopes of their running handlers."""
        self._running: dict[str, int] = {}
        """By service: number of running handlers."""
        self._workers: Workers | None = None
        """Run the handlers."""
        self._idle = trio.Event()
        self._gathered: dict[_Peer, None] = {}
        """Peers to pump at the end of this turn of the loop."""
        self._has_gathered = trio.Event()
        self._next = inf
        self._alarm = Alarm(clock, lambda: self._next, self._wake)
        self._queue_timeouts = 0
        self.draining = False
        self.refused = 0
        self.serve_inline(items.ENDPOINT, self._send_items)
        self.serve_inline(items.INTERNAL_ENDPOINT, self._send_items)

    def open(self, me: NodeId, service: str = "") -> None:
        """Set the id and the first service of this node: calls to it need no link."""
        here, there = _Peer(me, self._ids, self._arriving), _Peer(me, self._ids, self._arriving)
        for end in (here, there):
            end.connection = Connection(self._ids, self._arriving, same_clock=True)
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
            self._undrained[endpoint] = None

    def serve_inline(self, endpoint: str, handler: Inline) -> None:
        """Let `handler` answer requests of microos itself at once: it must be fast and not wait."""
        assert endpoint not in self._inline
        self._inline[endpoint] = handler

    # Calling.

    def post(
        self,
        node: NodeId,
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
        peer: _Peer | None = None,
        begun: Callable[[_Peer, int], None] | None = None,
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
            peer = self._peers.get(node)
            if peer is None:
                peer = self._peers[node] = _Peer(node, self._ids, self._arriving)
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
            error.load = None
            done(error)
            return _nothing
        peer.waiting[id] = _PendingCall(done, fail_if_peer_dead)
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
        node: NodeId,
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
    ) -> Awaitable[Answer]:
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
                node,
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
            return self._attempt_with_streams(endpoint, streams, post)
        waiter = Waiter()
        cancel = self.post(
            node,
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

    # Streams (`_cluster/calls/streams.py`).

    async def _attempt_with_streams(
        self,
        endpoint: str,
        streams: CallerStreams,
        post: Callable[..., Callable[[], None]],
    ) -> Answer:
        """Make one attempt while its items travel.

        Args:
            post: `Calls.post` with its arguments, except `done` and `begun`.
        """
        waiter = Waiter()
        disconnect: Callable[[], None] = _nothing
        cancel: Callable[[], None] = _nothing

        def begun(peer: _Peer, id: int) -> None:
            nonlocal disconnect

            def end() -> None:
                nonlocal disconnect
                disconnect = _nothing
                peer.on_sent.pop(id, None)
                peer.streams.pop((True, id), None)
                if streams.results is not None:
                    streams.results.disconnect()

            disconnect = end
            if streams.arguments is not None:
                peer.streams[True, id] = streams.arguments
            if streams.results is not None:
                source = (
                    items.INTERNAL_ENDPOINT if endpoint.startswith(INTERNAL) else items.ENDPOINT
                )
                ask = partial(self._ask_items, source, peer, id, False)
                peer.on_sent[id] = partial(streams.results.connect, ask, end_call)
                if not peer.connection.is_queued(id):
                    peer.on_sent.pop(id)()

        def end_call(error: MicroosError) -> None:
            if not waiter.is_settled:
                cancel()
                waiter.settle(error)

        def done(outcome: Outcome) -> None:
            # In this turn, before the stream notices that the callee no longer knows the call.
            disconnect()
            if not waiter.is_settled:
                waiter.settle(outcome)

        try:
            cancel = post(done=done, begun=begun)
            return await waiter.wait(cancel)
        finally:
            disconnect()

    def _ask_items(
        self,
        endpoint: str,
        peer: _Peer,
        call: int,
        from_caller: bool,
        position: int,
        timeout: float,
        done: Callable[[Outcome], None],
    ) -> Callable[[], None]:
        """Ask the other end of a call for the next items of a stream."""
        body = encode(ItemsWanted(call, from_caller, position))
        deadline = self._clock.now() + timeout
        return self.post(peer.node, endpoint, body, deadline, done, peer=peer)

    def _send_items(self, body: bytes, node: NodeId, later: Later) -> bytes | None:
        """Answer a request for the next items of a stream that this node sends."""
        wanted = items.decode_wanted(body)
        sender = later.peer.streams.get((wanted.from_caller, wanted.call))
        if sender is None:
            raise RejectedError(f"call {wanted.call} has ended, or is no stream", reason="ended")
        return sender.ask(wanted.position, later)

    # Links.

    def receive(self, node: NodeId, boot: BootId, bodies: list[bytes]) -> None:
        """Handle frames that arrived together; send the immediate answers together, too.

        Raises:
            RemoteProtocolError: One of them breaks the protocol.
        """
        peer = self._peer_of(node, boot)
        receive, now = peer.connection.receive, self._clock.now()
        try:
            for body in bodies:
                receive(body, now)
        finally:
            self._pump(peer)

    def service_of(self, node: NodeId) -> str:
        """Return the first service of a process, known from its link; empty if it has none."""
        peer = self._peers.get(node)
        return "" if peer is None else peer.service

    def link_up(self, node: NodeId, boot: BootId, service: str = "") -> None:
        peer = self._peer_of(node, boot)
        peer.linked = True
        peer.service = service
        peer.early.clear()

    def link_lost(self, node: NodeId, boot: BootId) -> None:
        """Fail calls to that process as uncertain, and cancel the handlers that run for it."""
        peer = self._peers.get(node)
        if peer is None or peer.boot != boot:
            return
        peer.linked = False
        peer.connection.end()
        self._pump(peer)
        if self.draining:
            self._idle.set()

    def died(self, node: NodeId) -> None:
        """Fail the calls to a node that gossip has declared dead, as `FailIfPeerDead` says.

        The node may only be busy, so its link stays open and the handlers that run for it continue.
        """
        peer = self._peers.get(node)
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
                        f"{self._name_of(node)} died before it answered; the call may have been "
                        "executed, so repeat it only if it is idempotent",
                        reason="connection_lost",
                    )
                )
        self._pump(peer)

    def dial_failed(self, node: NodeId, why: str) -> None:
        """Fail the calls that waited for a link: they were never sent."""
        peer = self._peers.get(node)
        if peer is None or peer.linked:
            return
        early, peer.early = peer.early, []
        for frame in early:
            peer.connection.unsent(frame, self._unreachable(node, why))
        self._pump(peer)

    def _unreachable(self, node: NodeId, why: str) -> UnavailableError:
        return UnavailableError(
            f"no link to {self._name_of(node)} ({why}); nothing was sent, so call again or another "
            "node",
            reason="connection_lost",
        )

    def _peer_of(self, node: NodeId, boot: BootId) -> _Peer:
        """Return the peer for that process; fail the calls to an earlier process of the node."""
        peer = self._peers.get(node)
        if peer is not None and peer.boot is not None and peer.boot != boot:
            # Forget it first: the callbacks of failed calls may call the node again, and nothing
            # would ever complete or expire a call on a peer that has been replaced.
            del self._peers[node]
            peer.connection.end()
            self._pump(peer)
            peer = self._peers.get(node)
        if peer is None:
            peer = self._peers[node] = _Peer(node, self._ids, self._arriving)
        peer.boot = boot
        return peer

    # Turns of connections.

    def _pump(self, peer: _Peer) -> None:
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
        if not (peer.linked or peer.waiting or peer.scopes) and self._peers.get(peer.node) is peer:
            del self._peers[peer.node]

    def _resume(self, peer: _Peer) -> bool:
        """Continue with what waits for the link to drain; return whether anything did."""
        connection = peer.connection
        if peer.other is None and self._is_backlogged(peer.node, partial(self._pump, peer)):
            return False
        was_blocked = connection.is_blocked
        connection.resume(self._clock.now())
        if self.draining:
            self._idle.set()
        count = len(peer.deferred)
        for id in list(peer.deferred):
            if not connection.is_congested(id):
                self._tell(peer, peer.deferred.pop(id))
        return was_blocked or len(peer.deferred) < count

    def _tell(self, peer: _Peer, event: Event) -> None:
        """Hand one event to the task that waits for it."""
        match event:
            case Answer():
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
            case Failed():
                self._queue_timeouts += event.was_queued
                pending = peer.waiting.pop(event.id, None)
                if pending is not None:
                    event.error.load = event.load
                    pending.done(event.error)
            case CallSent():
                peer.on_sent.pop(event.id, _nothing)()
            case Cancelled():
                peer.deferred.pop(event.id, None)
                scope = peer.scopes.pop(event.id, None)
                if scope is not None:
                    scope.cancel()
                reader = peer.readers.pop(event.id, None)
                if reader is not None:
                    reader.end(_caller_gone(event.id))  # The handler may be shielded.

    def _pump_soon(self, peer: _Peer) -> None:
        """Pump at once, or under load once at the end of this turn of the loop."""
        peer.gathered += 1
        # A call that is answered here is no longer in `scopes`, but counts until the answer leaves.
        in_flight = len(peer.waiting) + len(peer.scopes) + peer.gathered
        if in_flight <= TOGETHER_FROM or peer.gathered >= TOGETHER_MAX:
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

    def _forward(self, peer: _Peer, frames: Sequence[bytes]) -> None:
        other = peer.other
        if other is not None:
            now = self._clock.now()
            for frame in frames:
                other.connection.receive(frame, now)
            self._pump(other)
            return
        taken = self._send(peer.node, frames)
        if not peer.linked:
            peer.early += frames[:taken]
        for frame in frames[taken:]:
            why = "its address is unknown, or a dial has just failed"
            peer.connection.unsent(frame, self._unreachable(peer.node, why))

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

    def _arrived(self, peer: _Peer, call: CallArrived) -> None:
        inline = self._inline.get(call.endpoint)
        if inline is not None:
            if peer.connection.is_blocked and peer.connection.is_congested(call.id):
                peer.deferred[call.id] = call
                return
            try:
                body = inline(call.body, peer.node, Later(self, peer, call.id))
            except RemoteProtocolError as error:
                peer.connection.fail(call.id, RejectedError(str(error)), None)
            except MicroosError as error:
                peer.connection.fail(call.id, error, None)
            except Exception as error:
                peer.connection.fail(call.id, self._raised(call.endpoint, error), None)
            else:
                if body is not None:
                    peer.connection.answer(call.id, body, None)
            return
        handler = self._handlers.get(call.endpoint)
        if handler is None:
            unknown = RejectedError(
                f"this node has no endpoint {call.endpoint!r}", reason="unknown_endpoint"
            )
            peer.connection.fail(call.id, unknown, None)
        elif (self.draining and call.endpoint not in self._undrained) or self._workers is None:
            load = Load(self.running, 0, 1, DRAINING)
            peer.connection.fail(call.id, self._draining(call.endpoint), load)
        else:
            peer.scopes[call.id] = None
            if call.flags & STREAMS:
                # Before the handler starts, because the caller's first request follows at once.
                peer.streams[False, call.id] = ItemSender(call.endpoint)
            self._workers.start(self._handle, peer, call, handler)

    async def _handle(
        self, scope: trio.CancelScope, peer: _Peer, call: CallArrived, handler: Handler
    ) -> None:
        """Run one handler; send its result or its exception to the caller."""
        begun = self._clock.now()
        # After a stall of this process, this task can run before the alarm that expires the call.
        if call.id in peer.scopes and begun < call.deadline:
            if peer.connection.is_congested(call.id) and not call.flags & STREAMS:
                del peer.scopes[call.id]
                peer.deferred[call.id] = call
                return
            peer.scopes[call.id] = scope
            call_depth.set(min((call.flags >> DEPTH_SHIFT) + 1, limits.RPC_DEPTHS - 1))
        elif call.id:
            peer.streams.pop((False, call.id), None)
            return  # Cancelled or expired before it started.
        service = call.endpoint.rpartition(".")[0]
        self._running[service] = self._running.get(service, 0) + 1
        if call.endpoint in self._undrained:
            self._undrained_scopes.add(scope)
        result: bytes | Reply | None = None
        failure: MicroosError | None = None
        try:
            result = await handler(
                Incoming(
                    call.endpoint,
                    call.body,
                    peer.node,
                    call.deadline,
                    call.attempt,
                    call.metadata or NO_METADATA,
                    call.flags & (1 << DEPTH_SHIFT) - 1,
                    call.span,
                    self._handler_streams(peer, call.id) if call.flags & STREAMS else None,
                    "" if call.flags & COMMAND else peer.service,
                    call.token,
                )
            )
        except MicroosError as error:
            failure = error
        except Exception as error:
            failure = self._raised(call.endpoint, error)
        finally:
            left = self._running[service] - 1
            if left:
                self._running[service] = left
            else:
                del self._running[service]
            self._undrained_scopes.discard(scope)
            if self.draining:
                self._idle.set()
            if call.flags:
                peer.streams.pop((False, call.id), None)
                peer.readers.pop(call.id, None)
            is_awaited = peer.scopes.pop(call.id, None) is not None
        if not is_awaited:
            return  # Cancelled or expired.
        took = int((self._clock.now() - begun) * 1e6)
        load = Load(left, took, 1, DRAINING if self.draining else 0)
        if failure is not None:
            peer.connection.fail(call.id, failure, load)
        elif type(result) is bytes:
            peer.connection.answer(call.id, result, load)
        elif isinstance(result, Reply):
            peer.connection.answer(call.id, result.body, load, result.metadata)
        self._pump_soon(peer)

    def start(self, endpoint: str, handler: Handler) -> None:
        """Run a handler that belongs to no call. Its result is dropped.

        Raises:
            UnavailableError: The node is leaving.
        """
        if self.draining or self._workers is None:
            raise self._draining(endpoint)
        call = CallArrived(0, endpoint, b"", inf, 1, None)  # No call has the id 0.
        self._workers.start(self._handle, self._nobody, call, handler)

    def _draining(self, endpoint: str) -> UnavailableError:
        self.refused += 1
        return UnavailableError(
            f"{endpoint} was not started: the node is leaving; call another instance",
            reason="draining",
        )

    def _handler_streams(self, peer: _Peer, id: int) -> HandlerStreams | None:
        """Return the streams of an incoming call, if it has any."""
        results = peer.streams.get((False, id))
        if results is None:
            return None

        def end_call(error: MicroosError) -> None:
            scope = peer.scopes.pop(id, None)
            if scope is not None:
                scope.cancel()
                peer.connection.fail(id, error, None)
                self._pump(peer)

        def connect(receiver: ItemReceiver[Any]) -> None:
            peer.readers[id] = receiver
            receiver.connect(partial(self._ask_items, items.ENDPOINT, peer, id, True), end_call)

        return HandlerStreams(results, connect)

    def _raised(self, endpoint: str, error: Exception) -> MicroosError:
        """Report an unexpected exception of a handler; return the error for its caller."""
        self._on_error("calls", error)
        return RemoteError(f"{endpoint}: the handler raised {type(error).__name__}")

    # Life.

    async def run(self) -> None:
        """Enforce deadlines and run handlers, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._workers = Workers(nursery, partial(self._on_error, "calls"))
            nursery.start_soon(self._pump_gathered)
            try:
                await self._alarm.run()
            finally:
                self._workers = None
                for peer in self._ends():
                    peer.connection.end()  # Tasks of the user may still wait.
                    self._pump(peer)

    async def drain(self, until: float) -> None:
        """Start no more handlers; wait for the running ones and for their responses to be sent.

        Handlers of calls are cancelled at `until`. The others may continue until the node ends.
        """
        self.draining = True
        with self._clock.timeout_at(until):
            while self.running > len(self._undrained_scopes) or any(
                peer.connection.has_queued_responses for peer in self._ends()
            ):
                self._idle = trio.Event()
                await self._idle.wait()
        for peer in self._ends():
            for id, scope in list(peer.scopes.items()):
                if scope is None:  # It arrived a moment before.
                    del peer.scopes[id]
                    peer.connection.fail(id, self._draining("the handler"), None)
                elif scope not in self._undrained_scopes:
                    scope.cancel()
            self._pump(peer)

    def _ends(self) -> list[_Peer]:
        peers = list(self._peers.values())
        return peers + [peer.other for peer in peers if peer.other is not None]

    def running_by_service(self) -> dict[str, int]:
        """Return the number of running handlers of each service that has some."""
        return dict(self._running)

    @property
    def running(self) -> int:
        """Number of running handlers."""
        return sum(self._running.values())

    def queues(self) -> tuple[QueueStatistics, ...]:
        pending = max((len(peer.waiting) for peer in self._peers.values()), default=0)
        bound = limits.RPC_CALLS_MAX
        return (
            QueueStatistics("calls.pending", pending, bound, "wait", self._queue_timeouts),
            QueueStatistics("calls.running", self.running, bound, "refuse", self.refused),
        )

    def check(self) -> None:
        """Assert all invariants."""
        for peer in self._ends():
            peer.connection.check()
            assert not peer.pumping


def _caller_gone(id: int) -> UncertainError:
    return UncertainError(
        f"call {id} was cancelled, so its stream has ended", reason="connection_lost"
    )


def _nothing() -> None:
    pass
