"""Flow control for one connection: separate call budgets, and a fair share of the link for each.

    call ─▶ lane.waiting ─▶ (a permit is free) ─▶ SendQueue ─▶ (the link has drained) ─▶ frames
                                     response ───────┘

Every call belongs to a *lane*, which limits how many calls are in flight. Lanes share no permits,
so traffic in one lane can't starve another lane:

| calls | lane | permits |
|---|---|---|
| to an internal endpoint (`microos.*`) | one per endpoint | `limits.RPC_CALLS_MAX` |
| to an application endpoint | one per nesting depth | `limits.RPC_CALLS_MAX` |
| streams and long polls | as above, separate from unary calls | `limits.STREAMS_MAX` |
| requests for stream items | one per endpoint | one for every possible stream |

A call made by a handler is one level deeper than the call being handled. If the two levels shared a
lane, the outer calls could take every permit and then deadlock, waiting for nested calls that can't
acquire a permit.

Source: Dally, "Virtual-Channel Flow Control" (1992), for lanes; Gopal, "Prevention of
Store-and-Forward Deadlock in Computer Networks" (1985), for one buffer class per hop.

Threads: one at a time, like the `RpcConnection` that owns it.
"""

from collections import OrderedDict
from collections.abc import Callable
from math import inf

from microos._base import limits
from microos.rpc.messages import (
    DEPTH_BITS,
    DEPTH_SHIFT,
    INTERNAL_PREFIX,
    ITEMS_PREFIX,
    LONG_POLL,
    STREAMS,
    CallFrame,
    FailureFrame,
    ResponseFrame,
)

LANES_MAX = 256
"""The maximum number of lanes, since a peer could otherwise create one per made-up endpoint."""


ORDERED = "microos.messages"
"""The endpoint at which calls arrive in order, because a small one never overtakes a large one."""


class CallLane:
    """The flow-control state for one class of calls on a connection, in both directions."""

    __slots__ = (
        "backlog",
        "endpoint",
        "permits",
        "received_at",
        "responses",
        "running",
        "used",
        "waiting",
    )

    def __init__(self, endpoint: str, permits: int) -> None:
        self.endpoint = endpoint
        """The internal endpoint that this lane serves, or an empty string for application calls."""
        self.permits = permits
        self.used = 0
        """The number of outgoing calls that currently hold one of this lane's permits."""
        self.waiting: OrderedDict[int, OutgoingMessage] = OrderedDict()
        """Outgoing calls waiting for a permit, oldest first. Empty while any permit is free."""
        self.running = 0
        """The number of incoming calls that haven't been responded to yet."""
        self.responses = 0
        """The number of responses in the send queue."""
        self.backlog = 0
        """The total size of the responses in the send queue, in bytes."""
        self.received_at = -inf
        """When a part of a large response last arrived."""


class CallLanes(dict[tuple[str, int, int], CallLane]):
    """A connection's lanes, keyed by endpoint, depth and permits, and created on first use."""

    def select(self, endpoint: str, flags: int) -> CallLane:
        """Return the lane for a call. Both ends derive the same lane from the `CallFrame`."""
        permits = limits.STREAMS_MAX if flags & (STREAMS | LONG_POLL) else limits.RPC_CALLS_MAX
        if not endpoint.startswith(INTERNAL_PREFIX):
            depth = (flags & DEPTH_BITS) >> DEPTH_SHIFT
            if depth >= limits.RPC_DEPTHS:
                depth = limits.RPC_DEPTHS - 1
            return self["", depth, permits]
        if endpoint.startswith(ITEMS_PREFIX):
            # There are streams at every depth, and in both directions.
            permits = 2 * limits.STREAMS_MAX * limits.RPC_DEPTHS
        return self[endpoint, 0, permits]

    def __missing__(self, key: tuple[str, int, int]) -> CallLane:
        endpoint, _, permits = key
        if endpoint and len(self) >= LANES_MAX:
            return self["", 0, limits.RPC_CALLS_MAX]
        lane = self[key] = CallLane(endpoint, permits)
        return lane


class OutgoingMessage:
    """A call or response that hasn't been fully sent."""

    __slots__ = ("body", "header", "lane", "offset", "queue")

    def __init__(
        self, header: CallFrame | ResponseFrame | FailureFrame, body: bytes, lane: CallLane
    ) -> None:
        self.header = header
        """The first frame, without the body."""
        self.body = body
        self.lane = lane
        self.offset = 0
        """The number of body bytes sent so far."""
        # Large bodies use a separate queue to avoid head-of-line blocking. All application lanes
        # share that queue, which limits the number of partially received bodies that the peer must
        # buffer.
        is_large = len(body) > limits.RPC_CHUNK
        is_ordered = lane.endpoint == ORDERED and isinstance(header, CallFrame)
        self.queue: CallLane | str = lane.endpoint if is_large or is_ordered else lane

    @property
    def announced_size(self) -> int:
        """The `size` field of the first frame, which is 0 unless the body is chunked."""
        return len(self.body) if len(self.body) > limits.RPC_CHUNK else 0


class SendQueue:
    """Messages waiting for the link: FIFO within a lane, and round-robin across lanes."""

    def __init__(self) -> None:
        self.queues: OrderedDict[CallLane | str, OrderedDict[OutgoingMessage, None]] = OrderedDict()
        """The non-empty queues, in round-robin order. Read-only."""

    def add(self, message: OutgoingMessage) -> None:
        self.queues.setdefault(message.queue, OrderedDict())[message] = None

    def remove(self, message: OutgoingMessage) -> None:
        queue = self.queues[message.queue]
        del queue[message]
        if not queue:
            del self.queues[message.queue]

    def take_turn(self, send_frame: Callable[[OutgoingMessage], int]) -> None:
        """Send about one chunk's worth of frames from the next queue in round-robin order.

        Args:
            send_frame: Sends the next frame of a message and returns the frame's size. The callback
                must remove the message from the queue after sending the last frame.
        """
        key, queue = next(iter(self.queues.items()))
        self.queues.move_to_end(key)
        size = 0
        while queue and size < limits.RPC_CHUNK:
            size += send_frame(next(iter(queue)))
