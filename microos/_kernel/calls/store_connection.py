"""The store's requests and responses between this process and one peer, in both directions.

    request ─┐   ┌─ small: many in one frame ──┐            ┌─▶ the server ─▶ response
             ├───┤                             ├─ frames ───┤
    response ┘   └─ large: one chunk at a time ┘            └─▶ the request's callback

The store needs far less than RPC provides: it has no handlers to cancel, no streams, no tokens and
no errors other than "no response". While the link keeps up, a request therefore costs one
dictionary entry, and nothing is queued on either side.

Invariants:

- Every request's callback is called exactly once. The request is reported as unsent only if its
  last byte never left `take`, or if that frame has been returned through `unsent`.
- At most one window of frames is handed to the link at a time, and no frame is much larger than a
  chunk, so that the store can't delay heartbeats. Small messages overtake large ones.
- Memory is bounded. Requests to a peer that doesn't respond fail once they add up to
  `KV_BACKLOG_BYTES`, and a peer's requests wait while its unread responses exceed `RPC_BACKLOG`.

Threads: one at a time, like the `CallDriver` that owns the connection.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from heapq import heappop, heappush, heapreplace
from math import inf
from typing import Protocol

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import NodeId
from microos.errors import RemoteProtocolError
from microos.ring.effects import RingRequestFailed, RingResponseReceived, SendRingRequest
from microos.ring.messages import (
    AnyRingResponse,
    EnvelopeChunk,
    RequestEnvelope,
    ResponseEnvelope,
    RingRequest,
    check_versions,
    decode_envelope,
    decode_store_frame,
)

RequestOutcome = RingResponseReceived | RingRequestFailed
RequestCallback = Callable[[RequestOutcome], None]

RingServer = Callable[
    [RingRequest, NodeId, Callable[[AnyRingResponse], object], float], AnyRingResponse | None
]
"""Receives a request, its sender, a callback and the sender's timeout in milliseconds.

It returns the response, or returns None and passes the response to the callback later.
"""

CHUNK = limits.FRAME_SMALL
"""The size in bytes of a full batch, and of each chunk of a larger message."""

OVERHEAD = CHUNK // limits.KV_BATCH_MAX
"""The bytes added to each message's size, so that every limit on size bounds their number too."""

REQUESTS_MAX = limits.KV_BACKLOG_BYTES // OVERHEAD
"""The number of requests to one peer that `KV_BACKLOG_BYTES` allows, if all of them are tiny."""

TICK = 0.01
"""Requests may expire up to this many seconds late, so that they share their wake-ups."""

TRANSFER_IDLE = 10.0
"""Seconds that a request waits for the next chunk of its response, even beyond its deadline.

The sender would only request the same data again, which could never succeed on a slow link.
"""

TIMEOUT_MAX_MS = 1 << 40
"""Longer timeouts, which may be infinite, are sent as this many milliseconds."""


class ConnectionOwner(Protocol):
    """The part of `StoreChannel` that its connections use."""

    server: RingServer | None
    due: dict[StoreConnection, None]
    on_error: Callable[[str, Exception], None]
    dropped_count: int


class PendingRequest(msgspec.Struct, gc=False):
    """A request whose callback hasn't been called yet."""

    done: RequestCallback
    token: int
    deadline: float
    size: int


class QueuedEnvelope(msgspec.Struct, gc=False):
    """An encoded request or response that is waiting for the link."""

    id: int
    is_request: bool
    deadline: float
    data: bytes
    """The encoded message, or b"" if it has been withdrawn."""
    offset: int = 0
    """How much of a large message has been sent."""


class WaitingRequest(msgspec.Struct, gc=False):
    """A request from the peer that won't be served until the peer has read earlier responses."""

    envelope: RequestEnvelope
    deadline: float
    size: int


class StoreConnection:
    """The state of the store's requests between two processes, until their link is lost.

    Whenever it has something to send, it adds itself to `owner.due`, and the owner calls `take`.

    Args:
        ids: Increasing request IDs. They must not be reused after a reconnect, because a response
            to an earlier connection's request may still arrive.
    """

    def __init__(self, owner: ConnectionOwner, node_id: NodeId, ids: Iterator[int]) -> None:
        self._owner = owner
        self._node_id = node_id
        self._ids = ids

        # Requests to the peer.
        self.pending: dict[int, PendingRequest] = {}
        """The requests without an outcome, by ID. Read-only."""
        self._pending_bytes = 0
        self._queued_requests: dict[int, QueuedEnvelope] = {}
        """The pending requests that are still in `_small` or `_large`, by ID."""
        self.deadline = inf
        """When to call `wake` next. Read-only."""
        self._deadlines: list[tuple[float, int]] = []
        """A heap of the deadlines and IDs of the requests that an earlier `wake` has seen."""
        self._last_id_in_heap = -1
        """Requests with greater IDs haven't been added to `_deadlines` yet."""
        self._withdrawn_count = 0
        """The number of queued requests that have failed since the queues were last swept."""

        # Requests from the peer.
        self._waiting: deque[WaitingRequest] = deque()
        self._waiting_bytes = 0
        self.unanswered = 0
        """The number of responses that the server has deferred. Read-only."""
        self.response_bytes = 0
        """The size of the queued responses. Read-only."""

        # Frames.
        self._small: deque[QueuedEnvelope] = deque()
        """The messages that fit into one frame, and are waiting for the window to open."""
        self._large: deque[QueuedEnvelope] = deque()
        """The messages that must be sent in chunks."""
        self._batch: list[msgspec.Raw] = []
        """The messages in the frame that is being filled."""
        self._room = CHUNK
        """The bytes that still fit into that frame."""
        self._frames: list[bytes] = []
        """The complete frames that the next `take` returns."""
        self.window = limits.RPC_WINDOW
        """The bytes that may still be sent. Unless it is positive, the owner must `resume`."""
        self._chunks: list[EnvelopeChunk] = []
        """The part of the peer's current large message that has arrived."""

    # Requests to the peer.

    def request(self, send: SendRingRequest, done: RequestCallback, now: float) -> None:
        """Start a request. If this raises an exception, `done` won't be called."""
        deadline = send.deadline
        timeout_ms = (deadline - now) * 1000.0

        # Fail right away if the peer has too much outstanding, so that memory stays bounded.
        if self._pending_bytes >= limits.KV_BACKLOG_BYTES:
            self._owner.dropped_count += 1
            self._report(done, RingRequestFailed(send.token, sent=False))
            return
        if timeout_ms < 1.0:  # The peer would receive a timeout of 0.
            self._report(done, RingRequestFailed(send.token, sent=False))
            return
        if timeout_ms > TIMEOUT_MAX_MS:
            timeout_ms = TIMEOUT_MAX_MS

        id = next(self._ids)
        data = encode(RequestEnvelope(id, int(timeout_ms), send.request))  # type: ignore[arg-type]
        size = len(data) + OVERHEAD
        self.pending[id] = PendingRequest(done, send.token, deadline, size)
        self._pending_bytes += size
        if deadline < self.deadline:
            self.deadline = deadline
        self._send(id, deadline, data, is_request=True)

    def _finish(self, envelope: ResponseEnvelope) -> None:
        pending = self.pending.get(envelope.id)
        if pending is None:
            return  # The request has already failed.
        response = envelope.response
        try:
            check_versions(response)
        except RemoteProtocolError:
            response = None
        # A response to a request that is still queued can't be genuine.
        if response is None or envelope.id in self._queued_requests:
            self._fail(envelope.id)
            return
        del self.pending[envelope.id]
        self._pending_bytes -= pending.size
        self._report(pending.done, RingResponseReceived(pending.token, response))

    def _fail(self, id: int, *, was_dropped: bool = False) -> None:
        """Fail a request, unless it already has an outcome.

        Args:
            was_dropped: Whether the request has left the queue, but certainly not this process.
        """
        pending = self.pending.pop(id, None)
        if pending is None:
            return
        self._pending_bytes -= pending.size
        queued = self._queued_requests.pop(id, None)
        if queued is not None:
            queued.data = b""  # It is about to be reported as unsent, so it must stay unsent.
            self._withdrawn_count += 1
            self._owner.dropped_count += 1
        was_sent = queued is None and not was_dropped
        self._report(pending.done, RingRequestFailed(pending.token, was_sent))

    def _report(self, done: RequestCallback, outcome: RequestOutcome) -> None:
        try:
            done(outcome)
        except Exception as error:  # The remaining requests would otherwise never finish.
            self._owner.on_error("kv", error)

    @property
    def queued_count(self) -> int:
        """The number of requests that are waiting for the link. Threads: any."""
        return len(self._queued_requests)

    def fail_requests(self) -> None:
        """Fail all requests to the peer."""
        self._fail_each(list(self.pending))

    def _fail_each(self, ids: list[int]) -> None:
        for id in ids:
            self._fail(id)
        # If the link never drains, nothing else would remove them from the queues.
        if 2 * self._withdrawn_count > len(self._small) + len(self._large):
            self._small = deque(each for each in self._small if each.data)
            self._large = deque(each for each in self._large if each.data)
            self._withdrawn_count = 0

    def wake(self, now: float) -> None:
        """Fail the overdue requests.

        This is normally rare. But writes continue without a replica that hangs, so that thousands
        of requests to it pile up, and some expire on every tick. Hence the heap, instead of a scan.
        """
        self._add_new_deadlines()

        # Pop entries until the earliest one is a pending request that still has time.
        heap = self._deadlines
        overdue = []
        next_deadline = inf
        while heap:
            recorded_deadline, id = heap[0]
            pending = self.pending.get(id)
            if pending is None:  # It has finished since it entered the heap.
                heappop(heap)
            elif recorded_deadline > now:
                next_deadline = recorded_deadline
                break
            elif pending.deadline > now:  # It got more time, because its response is arriving.
                heapreplace(heap, (pending.deadline, id))
            else:
                heappop(heap)
                overdue.append(id)

        # Set the next wake-up before failing anything, because the callbacks may start requests
        # with earlier deadlines, which we would otherwise overwrite.
        self.deadline = max(next_deadline, now + TICK)
        self._fail_each(overdue)

    def _add_new_deadlines(self) -> None:
        """Bring the heap up to date. Most requests finish between two calls, and never enter it."""
        if len(self._deadlines) > 2 * len(self.pending):  # It mostly holds finished requests.
            self._deadlines.clear()
            self._last_id_in_heap = -1
        # IDs increase, so the requests that the heap lacks are at the end.
        for id, pending in reversed(self.pending.items()):
            if id <= self._last_id_in_heap:
                break
            heappush(self._deadlines, (pending.deadline, id))
        self._last_id_in_heap = max(self._last_id_in_heap, next(reversed(self.pending), -1))

    def unsent(self, frame: bytes) -> None:
        """Fail the requests in a frame from `take` that certainly never left this process."""
        for item in decode_store_frame(frame):
            is_request_chunk = isinstance(item, EnvelopeChunk) and item.is_request
            if is_request_chunk or isinstance(item, RequestEnvelope):
                self._fail(item.id, was_dropped=True)

    # Requests from the peer.

    def _accept(self, envelope: RequestEnvelope, length: int, now: float) -> None:
        """Serve a request of about `length` bytes, or make it wait if responses are piling up."""
        deadline = now + envelope.timeout_ms / 1000.0
        if not self._waiting and self.response_bytes < limits.RPC_BACKLOG:
            self._serve(envelope, deadline)
            return
        # The peer stops counting a request at its deadline, which is earlier than this side does.
        if self._waiting_bytes >= 2 * limits.KV_BACKLOG_BYTES:
            raise RemoteProtocolError("the peer sends store requests without reading the responses")
        size = length + OVERHEAD
        self._waiting.append(WaitingRequest(envelope, deadline, size))
        self._waiting_bytes += size

    def _serve_waiting(self, now: float) -> None:
        while self._waiting and self.response_bytes < limits.RPC_BACKLOG:
            request = self._waiting.popleft()
            self._waiting_bytes -= request.size
            if now < request.deadline:
                self._serve(request.envelope, request.deadline)

    def _serve(self, envelope: RequestEnvelope, deadline: float) -> None:
        """Pass a request to the server. If that fails, tell the peer by responding with None."""
        server = self._owner.server
        respond = partial(self._respond, envelope.id, deadline)
        self.unanswered += 1
        if server is None:
            respond(None)
            return
        try:
            check_versions(envelope.request)
            response = server(envelope.request, self._node_id, respond, envelope.timeout_ms)
            if response is not None:
                respond(response)
        except RemoteProtocolError:  # For example, the sender's clock is too far ahead.
            respond(None)
        except Exception as error:
            respond(None)
            self._owner.on_error("kv", error)

    def _respond(self, id: int, deadline: float, response: AnyRingResponse | None) -> None:
        data = encode(ResponseEnvelope(id, response))
        self.unanswered -= 1
        self._send(id, deadline, data, is_request=False)

    # Incoming frames.

    def receive(self, frame: bytes, now: float) -> None:
        """Serve the requests in a frame, and call the callbacks of its responses.

        Raises:
            RemoteProtocolError: If the frame violates the protocol. The link must then be closed.
        """
        items = decode_store_frame(frame)
        for item in items:
            if isinstance(item, ResponseEnvelope):
                self._finish(item)
            elif isinstance(item, RequestEnvelope):
                # Decoding loses each message's length, so charge it an equal share of the frame.
                self._accept(item, len(frame) // len(items), now)
            else:
                self._receive_chunk(item, now)

    def _receive_chunk(self, chunk: EnvelopeChunk, now: float) -> None:
        """Collect a large message. The peer sends one at a time, so a single buffer suffices."""
        if chunk.offset == 0:
            # A new message begins, so the sender has withdrawn any unfinished one.
            self._chunks = []
        elif not (self._chunks and chunk.follows(self._chunks[-1])):
            # A chunk was lost while the link was replaced. Drop the message, and let its request
            # time out.
            self._chunks = []
            return

        # A request doesn't time out while its response keeps arriving.
        if not chunk.is_request and chunk.id in self.pending:
            pending = self.pending[chunk.id]
            pending.deadline = max(pending.deadline, now + TRANSFER_IDLE)

        self._chunks.append(chunk)
        if not chunk.is_last:
            return

        # The message is complete, so handle it like one that arrived in a single frame.
        data = b"".join([each.data for each in self._chunks])
        self._chunks = []
        envelope = decode_envelope(data)
        if isinstance(envelope, ResponseEnvelope):
            self._finish(envelope)
        else:
            self._accept(envelope, len(data), now)

    # Outgoing frames.

    def _send(self, id: int, deadline: float, data: bytes, is_request: bool) -> None:
        """Add a message to the current frame if it can leave right away, or else queue it."""
        self._owner.due[self] = None
        size = len(data) + OVERHEAD
        if size <= CHUNK and self.window > 0 and not self._small:
            self._add_to_batch(data, size)
            return
        queued = QueuedEnvelope(id, is_request, deadline, data)
        queue = self._small if size <= CHUNK else self._large
        queue.append(queued)
        if is_request:
            self._queued_requests[id] = queued
        else:
            self.response_bytes += size

    def _add_to_batch(self, data: bytes, size: int) -> None:
        if size > self._room:
            self._close_batch()
        self._batch.append(msgspec.Raw(data))
        self._room -= size
        self.window -= size

    def _close_batch(self) -> None:
        self._frames.append(encode(self._batch))
        self._batch = []
        self._room = CHUNK

    def take(self, now: Callable[[], float]) -> list[bytes]:
        """Return the frames that fit into the window.

        Args:
            now: Returns the current time, which is only needed if messages have been queued.
        """
        while (self._small or self._large) and self.window > 0:
            # Each queue gets a turn, so that neither can starve the other.
            self._dequeue_small(now())
            self._dequeue_chunk(now())
            # Fewer responses are queued now, which may leave room for the waiting requests.
            self._serve_waiting(now())
        if self._batch:
            self._close_batch()
        frames = self._frames
        self._frames = []
        return frames

    def resume(self) -> None:
        """Allow the next window of frames. Call this when the link has drained."""
        self.window = limits.RPC_WINDOW
        self._owner.due[self] = None

    def _dequeue_small(self, now: float) -> None:
        """Move about one frame's worth of small messages from their queue into frames."""
        until = self.window - CHUNK
        while self._small and self.window > until:
            queued = self._small.popleft()
            self._forget(queued)
            if _is_wanted(queued, now):
                self._add_to_batch(queued.data, len(queued.data) + OVERHEAD)

    def _dequeue_chunk(self, now: float) -> None:
        """Put the next chunk of the oldest large message into a frame, unless it is unwanted."""
        if not self._large:
            return
        queued = self._large[0]
        if not _is_wanted(queued, now):
            self._forget(self._large.popleft())
            return
        start = queued.offset
        queued.offset += CHUNK
        data = queued.data[start : queued.offset]
        is_last = queued.offset >= len(queued.data)
        if is_last:
            self._forget(self._large.popleft())
        chunk = EnvelopeChunk(queued.id, queued.is_request, start, is_last, data)
        self._frames.append(encode([chunk]))
        self.window -= len(data)

    def _forget(self, queued: QueuedEnvelope) -> None:
        if queued.is_request:
            self._queued_requests.pop(queued.id, None)
        else:
            self.response_bytes -= len(queued.data) + OVERHEAD

    def check(self) -> None:
        """Assert all invariants."""
        queued = [each for each in (*self._small, *self._large) if each.data]
        responses = [each for each in queued if not each.is_request]
        assert self._queued_requests.keys() == {each.id for each in queued if each.is_request}
        assert self._queued_requests.keys() <= self.pending.keys()
        assert self._pending_bytes == sum(each.size for each in self.pending.values())
        assert self.response_bytes == sum(len(each.data) + OVERHEAD for each in responses)
        assert self._waiting_bytes == sum(each.size for each in self._waiting)
        assert all(self.deadline <= each.deadline + TICK for each in self.pending.values())
        assert responses or not self._waiting
        assert self.unanswered >= 0


def _is_wanted(queued: QueuedEnvelope, now: float) -> bool:
    """Return whether anyone is still waiting for a queued message."""
    if queued.is_request:
        return bool(queued.data)
    # The peer keeps waiting for a response that has started to arrive.
    return now < queued.deadline or queued.offset > 0
