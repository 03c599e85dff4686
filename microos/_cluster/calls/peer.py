"""The state that a node keeps for each process with which it exchanges calls."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

import msgspec
import trio

from microos._base.types import BootId, NodeId
from microos._cluster.calls.outgoing import FailIfPeerDead, Outcome
from microos._cluster.calls.streams import ItemReceiver, ItemSender
from microos.rpc.arrivals import ReassemblyTotal
from microos.rpc.core import RpcConnection
from microos.rpc.effects import CallArrived


class PendingCall(msgspec.Struct):
    """An outgoing call that waits for its outcome."""

    done: Callable[[Outcome], None]
    fail_if_peer_dead: FailIfPeerDead


class CallPeer:
    """One node, its connection, and the calls and handlers in flight."""

    def __init__(self, node_id: NodeId, ids: count[int], arriving: ReassemblyTotal) -> None:
        self.node_id = node_id
        self.boot: BootId | None = None
        """Its process; None until a link or a frame identifies it."""
        self.service = ""
        """Its first service."""
        self.connection = RpcConnection(ids, arriving)
        self.linked = False
        self.early: list[bytes] = []
        """Frames handed over before there was a link: if the dial fails, they were never sent."""
        self.waiting: dict[int, PendingCall] = {}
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
        self.other: CallPeer | None = None
        """The other end, if it is in this process."""
        self.pumping = False
        self.gathered = 0
        """Number of calls and answers that wait for the next pump."""


class DeferredResponder:
    """Answers a request that an inline handler could not answer at once."""

    __slots__ = ("_id", "_pump", "peer")

    def __init__(self, pump: Callable[[CallPeer], None], peer: CallPeer, id: int) -> None:
        self._pump = pump
        self.peer = peer
        self._id = id

    def __call__(self, body: bytes) -> None:
        self.peer.connection.respond(self._id, body, None)
        self._pump(self.peer)


InlineHandler = Callable[[bytes, NodeId, DeferredResponder], bytes | None]
"""Takes (body, caller, how to answer later); returns the answer, or None if it comes later."""
