"""Per-peer state for the RPC driver.

Threads: one at a time, like the `CallDriver` that owns the peer.
"""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from microos._base.types import BootId, NodeId
from microos._kernel.calls.outgoing import FailIfPeerDead, Outcome
from microos._kernel.calls.store_connection import StoreConnection
from microos._kernel.calls.streams import ItemReceiver, ItemSender
from microos._kernel.execution.scheduler import Cancellable
from microos._kernel.net.data_connection import DataConnection
from microos.errors import MicroosError
from microos.rpc.core import RpcConnection
from microos.rpc.effects import CallArrived
from microos.rpc.reassembly import ReassemblyTotal

FROM_CALLER = True
FROM_HANDLER = False
"""The directions of a call's two streams, as in `PullRequest.from_caller`."""


class PendingCall(msgspec.Struct):
    """An outgoing call that is awaiting its outcome."""

    done: Callable[[Outcome], None]
    fail_if_peer_dead: FailIfPeerDead


class CallPeer:
    """The connection to one process, with its in-flight calls, handlers and store requests."""

    def __init__(self, node_id: NodeId, ids: Iterator[int], reassembly: ReassemblyTotal) -> None:
        self.node_id = node_id
        self.boot: BootId | None = None
        """The peer's boot ID, or None until it is learned from a link or a frame."""
        self.service = ""
        """The peer's primary service."""

        self.connection = RpcConnection(ids, reassembly)
        self.linked = False
        """Whether the link or data connection to the peer is established."""
        self.early: list[bytes] = []
        """Frames queued before the link was established. They are never sent if the dial fails."""
        self.store: StoreConnection | None = None
        """The store's requests, or None if there have been none since the link was last lost."""
        self.early_store_frames: list[bytes] = []
        """Like `early`, for the store."""

        self.waiting: dict[int, PendingCall] = {}
        """The outgoing calls that have no outcome yet, keyed by call ID."""
        self.scopes: dict[int, Cancellable | None] = {}
        """Each handler's cancel scope by call ID, or None if the handler hasn't started."""
        self.streams: dict[tuple[bool, int], ItemSender] = {}
        """The sending ends of streams, keyed by direction and call ID."""
        self.readers: dict[int, ItemReceiver[Any]] = {}
        """The streams that local handlers are reading, keyed by call ID."""
        self.on_sent: dict[int, Callable[[], None]] = {}
        """For each queued streaming call, the callback that starts pulling its results."""
        self.deferred: dict[int, CallArrived] = {}
        """Incoming calls that are deferred until the caller has read enough earlier responses."""

        self.other: CallPeer | None = None
        """The opposite end of a loopback connection."""
        self.data: DataConnection | None = None
        """The data connection that carries the frames, or None if they use the link."""
        self.pumping = False
        """Whether `CallDriver._pump` is running for this peer, and so must not be entered again."""
        self.gathered = 0
        """The number of calls and responses waiting for the next pump."""

    @property
    def has_queued_responses(self) -> bool:
        """Whether a response is waiting for the link or the data connection to drain.

        Threads: any.
        """
        # Other threads read this, so an attribute that may become None is only read once.
        transport = None if self.data is None else self.data.transport
        store = self.store
        if self.connection.has_queued_responses:
            return True
        if store is not None and store.response_bytes > 0:
            return True
        return transport is not None and transport.is_backlogged

    @property
    def deadline(self) -> float:
        """When the next call or store request may expire."""
        if self.store is None:
            return self.connection.deadline
        return min(self.connection.deadline, self.store.deadline)

    @property
    def is_idle(self) -> bool:
        """Whether nothing is in flight in either direction."""
        is_serving = self.scopes or (self.store is not None and self.store.unanswered)
        return not (is_serving or self.awaits_responses())

    def awaits_responses(self) -> bool:
        """Return whether any outgoing call or store request is in flight. Threads: any."""
        store = self.store
        return bool(self.waiting or (store is not None and store.pending))


class _OnCancel(msgspec.Struct, eq=False):
    """A `Cancellable` that calls a function."""

    cancel: Callable[[], None]


class DeferredResponder:
    """Sends the response to a request that an inline handler couldn't complete immediately."""

    __slots__ = ("_id", "_pump", "peer")

    def __init__(self, pump: Callable[[CallPeer], None], peer: CallPeer, id: int) -> None:
        self._pump = pump
        self.peer = peer
        self._id = id

    def on_cancel(self, cancel: Callable[[], None]) -> None:
        """Call `cancel` if the caller cancels, times out or disconnects before the response."""
        # `cancel` usually refers to this object, so keeping it here would form a reference cycle.
        self.peer.scopes[self._id] = _OnCancel(cancel)

    def __call__(self, body: bytes) -> None:
        self.peer.scopes.pop(self._id, None)
        self.peer.connection.respond(self._id, body, None)
        self._pump(self.peer)

    def fail(self, error: MicroosError) -> None:
        self.peer.scopes.pop(self._id, None)
        self.peer.connection.fail(self._id, error, None)
        self._pump(self.peer)


InlineHandler = Callable[[bytes, NodeId, DeferredResponder], bytes | None]
"""Receives the body, caller ID and responder. Returns the response, or None to respond later."""
