"""The state machine for RPC in both directions between this process and one peer.

    caller                                      callee
    call ──▶ pending ── CallFrame ───────────▶ running ──▶ CallArrived ──▶ (handler)
                │  ▲                              │  ▲                         │
    response or │  └─ ResponseFrame, FailureFrame ┘  └──── respond, fail ──────┘
    CallFailed ◀┘
    cancel, deadline ── CancelFrame ─────────▶ CallCancelled

A call is *pending* at the caller and *running* at the callee. Each side enforces the deadline
independently: the caller fails the call and sends a `CancelFrame`, while the callee stops the
handler and sends nothing. No acknowledgments are therefore needed, even if frames are lost, arrive
late or cross in transit, and frames for unknown calls are simply dropped. A call that may have been
delayed in transit is *held* until the callee has determined how much time remains until the
deadline (`peer_clock.py`).

The error that a failed call raises depends on whether `take` has already handed the call's last
frame to the driver. If it hasn't, the handler can't have run, so the call raises
`UnavailableError`. Otherwise, the handler may have run, and the call raises `UncertainError`.

Flow control uses backpressure rather than dropping or rejecting calls. A call waits for a permit in
its lane (`lanes.py`), and at most one window of frames is handed to the link at a time. The
remaining frames stay queued here until the driver calls `resume` to report that the link has
drained. A call holds its permit until the response arrives, which bounds the number of responses
queued at the callee.

This is a hot path, so each call uses just a few dictionary entries, and doesn't create a timer or
write to the log. Since most calls finish long before their deadlines, we don't keep them sorted by
deadline; `wake` scans them all instead, but rarely needs to run.

The constants in `limits` bound the number of calls in flight in each direction, the size of each
body, and the bytes buffered for partial bodies. As long as the driver calls `take` after every
event, these limits also bound the effects that accumulate between calls to `take`.

Access tokens are sent once per connection, and later calls refer to a token by the ID of the call
that first carried it. Both sides evict the oldest tokens in the same order. If frames were lost or
reordered and the callee can't resolve a reference, the call fails before it starts and the next
call carries the full token again.

Threads: one at a time, like the `CallDriver` that owns the connection.
"""

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.errors import (
    LimitError,
    MicroosError,
    OverloadedError,
    RejectedError,
    RemoteError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.rpc import call_errors
from microos.rpc.effects import (
    NO_EFFECTS,
    CallArrived,
    CallCancelled,
    CallFailed,
    CallSent,
    Event,
    RpcEffects,
)
from microos.rpc.failure import error_to_frame, frame_to_error
from microos.rpc.lanes import CallLane, CallLanes, OutgoingMessage, SendQueue
from microos.rpc.messages import (
    FOREVER_MS,
    ITEMS_PREFIX,
    METADATA_KEY_CHARS,
    STREAMS,
    CallFrame,
    CancelFrame,
    CancelReason,
    ChunkFrame,
    ClockRequest,
    ClockResponse,
    FailureFrame,
    Frame,
    LoadReport,
    ResponseFrame,
    decode_frame,
)
from microos.rpc.peer_clock import PeerClock
from microos.rpc.reassembly import BodyReassembler, ReassemblyStatus, ReassemblyTotal

FOREVER = FOREVER_MS / 1000.0
"""The longest timeout, in seconds, that can be sent. Longer timeouts are treated as infinite."""

TICK = 0.01
"""Deadline granularity in seconds. To reduce wake-ups, calls may expire up to one tick late."""

CHUNK = limits.RPC_CHUNK
"""The maximum number of body bytes in one frame."""

NOT_CHUNKED = 0
"""The `size` field of a frame that carries its whole body."""

SEND_RESERVE_MAX = 1.0
"""A queued call of several frames needs a quarter of its timeout left, but at most these seconds.

In a burst, the oldest call is always about to expire. Without a reserve, the link would carry only
calls that time out on their way, and each of them would be uncertain.
"""

TRANSFER_IDLE = 10.0
"""Seconds that a request for a stream's items waits for the next part of its response.

It doesn't time out while the response is arriving. Its caller would only request the same items
again, which could never succeed on a slow link.
"""

NO_CLOCK_RESPONSE = -1
"""Precedes the timestamp of every `ClockRequest`, and therefore confirms none of them."""


class HeldCall(NamedTuple):
    """An incoming call that has fully arrived, but whose handler may not start yet."""

    frame: CallFrame
    event: CallArrived
    requested_ms: int | None
    """The timestamp of the `ClockRequest` that the call is waiting on, or None if the call is
    merely queued behind other held calls.
    """


class RpcConnection:
    """The state of all calls between two processes.

    Args:
        ids: An iterator of call IDs, strictly increasing from 1. All connections in a process share
            the iterator, so an ID is never reused, even after a reconnect.
        arriving: The node-wide count of bytes buffered for partially received calls.
        same_clock: Whether both ends share a clock, in which case the first call needs no clock
            synchronization.
    """

    def __init__(
        self,
        ids: Iterator[int],
        arriving: ReassemblyTotal | None = None,
        *,
        same_clock: bool = False,
    ) -> None:
        if arriving is None:
            arriving = ReassemblyTotal()
        self._ids = ids
        self._lanes = CallLanes()
        """The permits that limit how many calls are in flight, in both directions."""

        # Outgoing calls.
        self._pending: dict[int, float] = {}
        """The deadline of each outgoing call, keyed by ID."""
        self._pending_lanes: dict[int, CallLane] = {}
        """The lane of each call in `_pending`."""
        self._queued_calls: dict[int, OutgoingMessage] = {}
        """Outgoing calls that are waiting for a free permit in their lane, or for the link to
        drain.
        """
        self._untaken: dict[int, None] = {}
        """Calls whose last frame is still in `_frames`, and so can't have reached the peer yet.
        Every call passes through here, hence the plain dict.
        """
        # Partially received responses don't count toward the node-wide buffer limit, because load
        # shedding never drops responses to outgoing calls.
        self._partial_responses: BodyReassembler[ResponseFrame] = BodyReassembler(ReassemblyTotal())
        """Partially received responses. Each one belongs to a call in `_pending`."""
        self._sent_tokens: dict[str, str] = {}
        """Maps each access token cached by the peer to the ID of the call that first sent it."""

        # Incoming calls.
        self._running: dict[int, float] = {}
        """The deadline of each incoming call, keyed by ID."""
        self._running_lanes: dict[int, CallLane] = {}
        """The lane of each call in `_running`."""
        self._queued_responses: dict[int, OutgoingMessage] = {}
        """Responses to finished calls that are waiting for the link, keyed by call ID."""
        self._partial_calls: BodyReassembler[CallFrame] = BodyReassembler(arriving)
        """Partially received calls. Each one is in `_running`, but its handler hasn't started."""
        self._received_tokens: dict[str, str] = {}
        """Access tokens received from the peer, keyed by the ID of the call that first sent
        them.
        """
        self._peer_clock = PeerClock(same_clock)
        """Estimates the peer's clock, to detect calls that were delayed in transit."""
        self._held: OrderedDict[int, HeldCall] = OrderedDict()
        """Incoming calls that are on hold pending deadline verification, in arrival order."""
        self._requested_ms = 0
        """The timestamp of the latest `ClockRequest`."""

        # Timers, flow control, and the effects that `take` will return.
        self.deadline = inf
        """The time at which the driver must next call `wake`, or `inf` if no wake-up is needed.

        This is at most `TICK` after the earliest call deadline. Read-only.
        """
        self.is_blocked = False
        """Whether the driver must call `resume` once the link has drained. Read-only."""
        self._window = limits.RPC_WINDOW
        """The remaining send window: the bytes that may be sent before the link must drain."""
        self._send_queue = SendQueue()
        """The queued calls that have a permit and the queued responses, which `resume` sends."""
        self._frames: list[bytes] = []
        """The encoded frames for the driver to send."""
        self._events: list[Event] = []
        """The arrivals, outcomes and cancellations of calls, for the driver to act on."""

    # Outgoing calls.

    def call(
        self,
        endpoint: str,
        body: bytes,
        *,
        deadline: float,
        now: float,
        attempt: int = 1,
        metadata: Mapping[str, str] | None = None,
        flags: int = 0,
        span: bytes = b"",
        token: str = "",
    ) -> int:
        """Start a call to the peer and return its ID, which identifies the outcome event.

        If the lane or the link is full, the call is queued. It fails with `OverloadedError` if it
        is still queued at its deadline.

        Args:
            endpoint: The endpoint name, up to `limits.ENDPOINT_LENGTH` characters.
            body: The encoded arguments, up to `limits.RPC_BODY_MAX` bytes.
            deadline: When to stop waiting, or `inf` for never.
            attempt: The attempt number within the logical call, starting at 1.
            metadata: Up to `limits.RPC_METADATA_PAIRS` pairs and `limits.RPC_METADATA_MAX` bytes.
            flags: Call flags, as defined in `messages.py`.
            span: The caller's packed span context.
            token: The access token of the account on whose behalf the call is made.

        Raises:
            UnavailableError: If less than a millisecond remains until the deadline.
            LimitError: If the body, the endpoint name or the metadata is too large.
        """
        # The two clocks are unrelated, so the deadline travels as the time that is left.
        remaining = deadline - now
        budget_ms = int(remaining * 1000.0) if remaining < FOREVER else FOREVER_MS
        if budget_ms <= 0:
            raise UnavailableError(
                f"cannot call {endpoint}: only {remaining:.4f} s remain until the deadline, and "
                "the minimum is 0.001 s; the request was not sent, so retry with a longer timeout",
                reason="deadline",
            )
        if len(endpoint) > limits.ENDPOINT_LENGTH:
            raise LimitError(
                f"the endpoint name {endpoint[:40]!r}… is too long ({len(endpoint)} characters; "
                f"the limit is {limits.ENDPOINT_LENGTH})"
            )
        if len(body) > limits.RPC_BODY_MAX:
            raise call_errors.too_large(f"arguments of {endpoint}", len(body))
        valid_metadata = _validate_metadata(metadata) if metadata else None

        id = next(self._ids)
        lane = self._lanes.select(endpoint, flags)
        self._pending[id] = deadline
        self._pending_lanes[id] = lane

        # Most calls fit in one frame and find a free permit, so they can bypass the queue.
        can_send_now = lane.used < lane.permits and len(body) <= CHUNK and not self.is_blocked
        if can_send_now:
            lane.used += 1
            sent_token = self._abbreviate(token, id) if token else ""
            sent_ms = int(now * 1000.0)
            frame = CallFrame(
                id,
                endpoint,
                budget_ms,
                attempt,
                valid_metadata,
                NOT_CHUNKED,
                body,
                flags,
                span,
                sent_token,
                sent_ms,
            )
            self._untaken[id] = None
            self._emit(frame)
        else:
            # `_first_call_frame` updates the time budget, fills in the size and the body, and
            # abbreviates the token, when the call leaves the queue.
            header = CallFrame(
                id,
                endpoint,
                budget_ms=budget_ms,
                attempt=attempt,
                metadata=valid_metadata,
                size=0,
                body=b"",
                flags=flags,
                span=span,
                token=token,
            )
            message = OutgoingMessage(header, body, lane)
            lane.waiting[id] = message
            self._queued_calls[id] = message
            self._admit(lane)

        # Make sure that the driver wakes us in time to expire the call.
        if deadline < self.deadline:
            self.deadline = deadline
        return id

    def cancel(self, id: int, reason: CancelReason = CancelReason.CALLER) -> None:
        """Stop waiting for a call and cancel its remote handler.

        This does nothing if the call has already finished, in which case its outcome may still
        appear in the next batch of events.
        """
        queued = self._queued_calls.get(id)
        has_sent_frames = queued is None or queued.offset > 0
        if self._remove_pending(id) and has_sent_frames:
            # Cancellations bypass the send queue, because they must reach the callee before the
            # next call that reuses this call's permit.
            self._emit(CancelFrame(id, reason))

    def is_queued(self, id: int) -> bool:
        """Return whether an outgoing call is still queued locally by flow control."""
        return id in self._queued_calls

    def received_at(self, endpoint: str) -> float:
        """Return when a part of a large response from a `microos.*` endpoint last arrived."""
        return self._lanes.select(endpoint, 0).received_at

    def unsent(self, frame: bytes, error: MicroosError) -> None:
        """Fail the call that a frame belongs to, because the driver had no link to send it on.

        A handler doesn't start until all of the call's frames have arrived, so `error` may safely
        state that the call was never executed.
        """
        lost = decode_frame(frame)
        if isinstance(lost, CallFrame):
            self._sent_tokens.clear()  # The lost frame may have carried an access token.
            if self._remove_pending(lost.id):
                self._events.append(CallFailed(lost.id, error))
        elif isinstance(lost, ChunkFrame) and lost.of_call and self._remove_pending(lost.id):
            self._events.append(CallFailed(lost.id, error))
            # The callee may be buffering the chunks that were sent earlier.
            self._emit(CancelFrame(lost.id, CancelReason.CALLER))

    # Incoming calls.

    def is_congested(self, id: int) -> bool:
        """Return whether to delay an incoming call because too many responses are queued."""
        lane = self._running_lanes.get(id)
        return lane is not None and lane.backlog >= limits.RPC_BACKLOG

    @property
    def has_queued_responses(self) -> bool:
        """Threads: any."""
        return bool(self._queued_responses)

    def respond(
        self,
        id: int,
        body: bytes,
        load: LoadReport | None,
        metadata: Mapping[str, str] | None = None,
    ) -> None:
        """Send the response to an incoming call.

        This does nothing if the call is unknown, was cancelled or has expired. If the body is too
        large or the metadata is invalid, the call fails with `RemoteError`.
        """
        try:
            valid_metadata = _validate_metadata(metadata) if metadata else None
        except RejectedError as error:
            # Passing on a rejection would wrongly tell the caller that the handler never ran.
            self.fail(id, RemoteError(f"the handler was executed, but {error}"), load)
            return
        if len(body) > limits.RPC_BODY_MAX:
            self.fail(id, call_errors.result_too_large(len(body)), load)
            return

        lane = self._remove_running(id)
        if lane is None:
            return  # Nobody is waiting for this response anymore.

        can_send_now = len(body) <= CHUNK and not self.is_blocked
        if can_send_now:
            self._emit(ResponseFrame(id, load, NOT_CHUNKED, body, valid_metadata))
        else:
            # `_send_response_frame` fills in the size and the body when the response's turn comes.
            header = ResponseFrame(id, load, size=0, body=b"", metadata=valid_metadata)
            self._queue_response(OutgoingMessage(header, body, lane))

    def fail(self, id: int, error: MicroosError, load: LoadReport | None) -> None:
        """Fail an incoming call, unless it is unknown, was cancelled or has expired."""
        lane = self._remove_running(id)
        if lane is not None:
            self._send_failure(error_to_frame(id, error, load), lane)

    def fail_unstarted(self, error: MicroosError) -> None:
        """Fail the held and partially received calls, which the driver hasn't heard of."""
        for id in [*self._held, *self._partial_calls.bodies]:
            self._partial_calls.pop(id)
            self.fail(id, error, load=None)

    # Flow control.

    def resume(self, now: float) -> None:
        """Send the next window of queued frames. Call this when the link has drained."""

        def send_next_frame(message: OutgoingMessage) -> int:
            header = message.header
            if isinstance(header, CallFrame):
                return self._send_call_frame(message, header, now)
            return self._send_response_frame(message, header)

        self._window = limits.RPC_WINDOW
        queue = self._send_queue
        while queue.queues and self._window > 0:
            queue.take_turn(send_next_frame)
        self.is_blocked = self._window <= 0

    def _emit(self, frame: Frame) -> int:
        """Hand a frame to the link and return its size."""
        data = encode(frame)
        self._frames.append(data)
        size = len(data)
        self._window -= size
        if self._window <= 0:
            self.is_blocked = True
        return size

    def _admit(self, lane: CallLane) -> None:
        """Give one of the lane's permits, if any is free, to the longest-waiting call."""
        if lane.waiting and lane.used < lane.permits:
            lane.used += 1
            _, message = lane.waiting.popitem(last=False)
            self._send_queue.add(message)
            # Only `resume` sends queued messages, and this prompts the driver to call it.
            self.is_blocked = True

    def _send_failure(self, failure: FailureFrame, lane: CallLane) -> None:
        if self.is_blocked:
            self._queue_response(OutgoingMessage(failure, b"", lane))
        else:
            self._emit(failure)

    def _queue_response(self, response: OutgoingMessage) -> None:
        self._queued_responses[response.header.id] = response
        response.lane.responses += 1
        response.lane.backlog += len(response.body)
        self._send_queue.add(response)
        self.is_blocked = True

    def _unqueue_response(self, id: int) -> None:
        response = self._queued_responses.pop(id)
        response.lane.responses -= 1
        response.lane.backlog -= len(response.body)
        self._send_queue.remove(response)

    def _send_response_frame(
        self, message: OutgoingMessage, header: ResponseFrame | FailureFrame
    ) -> int:
        """Send the next frame of a queued response, and return the number of bytes sent."""
        offset = message.offset
        chunk = message.body[offset : offset + CHUNK]
        frame: Frame
        if isinstance(header, FailureFrame):
            frame = header  # A failure has no body.
        elif offset == 0:
            frame = replace(header, size=message.announced_size, body=chunk)
        else:
            frame = ChunkFrame(header.id, of_call=False, offset=offset, data=chunk)

        message.offset += len(chunk)
        is_last_frame = message.offset >= len(message.body)
        if is_last_frame:
            self._unqueue_response(header.id)
        return self._emit(frame)

    def _send_call_frame(self, message: OutgoingMessage, header: CallFrame, now: float) -> int:
        """Send the next frame of a queued call, and return the number of bytes sent.

        A call that has spent all of its time in the queue fails instead.
        """
        offset = message.offset
        chunk = message.body[offset : offset + CHUNK]
        frame: CallFrame | ChunkFrame | None
        if offset == 0:
            frame = self._first_call_frame(header, message.announced_size, chunk, now)
        else:
            frame = ChunkFrame(header.id, of_call=True, offset=offset, data=chunk)

        if frame is None:  # There is no time left to send the first frame.
            error = call_errors.overloaded(message)
            self._events.append(CallFailed(header.id, error, was_queued=True))
            self._remove_pending(header.id)
            return 0

        message.offset += len(chunk)
        is_last_frame = message.offset >= len(message.body)
        if is_last_frame:
            self._unqueue_sent_call(header)
        return self._emit(frame)

    def _first_call_frame(
        self, header: CallFrame, size: int, chunk: bytes, now: float
    ) -> CallFrame | None:
        """Complete the header of a queued call, or return None if the call has run out of time."""
        remaining = self._pending[header.id] - now
        budget_ms = int(remaining * 1000.0) if remaining < FOREVER else FOREVER_MS
        if budget_ms <= 0:
            return None
        timeout = header.budget_ms / 1000.0
        if size != NOT_CHUNKED and remaining < min(timeout / 4, SEND_RESERVE_MAX):
            return None
        token = header.token
        # The callee neither caches nor resolves the token of a chunked call (see `_on_call`).
        if token and size == NOT_CHUNKED:
            token = self._abbreviate(token, header.id)
        sent_ms = int(now * 1000.0)
        return replace(
            header, budget_ms=budget_ms, sent_ms=sent_ms, size=size, body=chunk, token=token
        )

    def _unqueue_sent_call(self, call: CallFrame) -> None:
        """Record that the last frame of a queued call is about to be handed to the driver."""
        self._send_queue.remove(self._queued_calls.pop(call.id))
        self._untaken[call.id] = None
        if call.flags & STREAMS:
            self._events.append(CallSent(call.id))

    # Connection loss.

    def end(self) -> None:
        """Fail all outgoing calls and cancel all incoming ones, because the link is lost."""
        self._frames.clear()
        self._sent_tokens.clear()  # We can't tell which access tokens have reached the peer.

        # A handler can only have run if the driver has taken the call's last frame.
        for id in self._pending:
            was_sent = id not in self._untaken and id not in self._queued_calls
            self._events.append(CallFailed(id, call_errors.connection_lost(was_sent=was_sent)))
        for id in self._running:
            # The driver hasn't heard of partial or held calls, so it has no handler to cancel.
            if id not in self._partial_calls.bodies and id not in self._held:
                self._events.append(CallCancelled(id, CancelReason.CONNECTION_LOST))

        # Forget the outgoing calls, the incoming calls, and the flow control that they shared.
        self._pending = {}
        self._pending_lanes = {}
        self._queued_calls = {}
        self._untaken = {}
        self._partial_responses.clear()

        self._running = {}
        self._running_lanes = {}
        self._queued_responses = {}
        self._partial_calls.clear()
        self._held.clear()

        self._lanes = CallLanes()
        self._send_queue = SendQueue()
        self._window = limits.RPC_WINDOW
        self.is_blocked = False
        self.deadline = inf

    # The interface shared by all sans-I/O cores.

    def receive(self, body: bytes, now: float) -> None:
        """Process one frame from the peer.

        Raises:
            RemoteProtocolError: If the frame violates the protocol. The state is unchanged, and the
                driver must close the link.

        Cost:
            1–2 µs for a single-frame body.
        """
        frame = decode_frame(body)
        # The most frequent frames are tested first, and `isinstance` is faster than `match`.
        if isinstance(frame, ResponseFrame):
            self._on_response(frame, now)
        elif isinstance(frame, CallFrame):
            self._on_call(frame, now)
        elif isinstance(frame, FailureFrame):
            self._on_failure(frame)
        elif isinstance(frame, CancelFrame):
            self._on_cancel(frame)
            # The cancelled call may have been holding up the calls behind it.
            self._release_held(NO_CLOCK_RESPONSE, now)
        elif isinstance(frame, ClockRequest):
            self._emit(ClockResponse(frame.requested_ms, int(now * 1000.0)))
        elif isinstance(frame, ClockResponse):
            self._peer_clock.synchronize(frame, now)
            self._release_held(frame.requested_ms, now)
        elif frame.of_call:  # Only `ChunkFrame` is left, which continues a call or a response.
            self._on_call_chunk(frame, now)
        else:
            self._on_response_chunk(frame, now)

    def wake(self, now: float) -> None:
        """Fail outgoing calls and cancel incoming calls whose deadlines have passed."""
        self._expire_outgoing_calls(now)
        for id in _overdue_ids(self._running, now):
            self._stop(id, CancelReason.DEADLINE)
        self._release_held(NO_CLOCK_RESPONSE, now)
        earliest = min((*self._pending.values(), *self._running.values()), default=inf)
        self.deadline = max(earliest, now + TICK)

    def _expire_outgoing_calls(self, now: float) -> None:
        """Fail each overdue call with an error that tells whether it may have been executed."""
        overdue = _overdue_ids(self._pending, now)

        # If the driver hasn't taken a call's last frame yet, we report that the call wasn't sent.
        # Discard that frame, or the call could still be executed afterward.
        withdrawn = {id for id in overdue if id in self._untaken}
        if withdrawn:
            self._withdraw(withdrawn)

        for id in overdue:
            if id in self._queued_calls:
                self._expire_queued_call(id)
            elif id in withdrawn:
                self._expire_withdrawn_call(id)
            else:
                self._expire_sent_call(id)

    def _expire_queued_call(self, id: int) -> None:
        """Fail a call that never left the queue in full, and so can't have run."""
        message = self._queued_calls[id]
        self.cancel(id, CancelReason.DEADLINE)  # The callee may be buffering its first chunks.
        self._events.append(CallFailed(id, call_errors.overloaded(message), was_queued=True))

    def _expire_withdrawn_call(self, id: int) -> None:
        """Fail a call whose last frame has been discarded, and which so can't have run."""
        # Its first chunks may have been sent. The callee would then go on counting it as running,
        # and reject the call that reuses its permit.
        self.cancel(id, CancelReason.DEADLINE)
        error = UnavailableError(
            "the deadline expired before the call was sent; retry with a longer timeout",
            reason="deadline",
        )
        self._events.append(CallFailed(id, error, was_queued=False))

    def _expire_sent_call(self, id: int) -> None:
        """Fail a call whose handler may have run, and tell the callee to stop it."""
        self.cancel(id, CancelReason.DEADLINE)
        # The router adds the endpoint, node ID and timeout to the error message, since they aren't
        # available at this layer.
        error = UncertainError(
            "no response arrived before the deadline; the call may have been executed, "
            "so retry it only if it is idempotent",
            reason="deadline",
        )
        self._events.append(CallFailed(id, error, was_queued=False))

    def take(self) -> RpcEffects:
        """Return the effects that have accumulated since the last `take`."""
        if not (self._frames or self._events):
            return NO_EFFECTS
        effects = RpcEffects(self._frames, self._events)
        self._frames = []
        self._events = []
        self._untaken.clear()
        return effects

    # Frames for outgoing calls.

    def _on_response(self, frame: ResponseFrame, now: float) -> None:
        id = frame.id
        if id not in self._pending:
            return  # The call has already timed out or been cancelled.
        if id in self._partial_responses.bodies:
            raise RemoteProtocolError(f"duplicate response to call {id}")
        if frame.size:
            self._note_progress(id, now)
            self._on_chunked_response(frame)
            return
        self._remove_pending(id)
        self._events.append(frame)

    def _on_chunked_response(self, frame: ResponseFrame) -> None:
        if frame.size <= limits.RPC_BODY_MAX:
            self._partial_responses.begin(frame)
        else:
            self._remove_pending(frame.id)
            self._events.append(
                CallFailed(frame.id, call_errors.result_too_large(frame.size), frame.load)
            )

    def _note_progress(self, id: int, now: float) -> None:
        """Record that a part of a call's response has arrived, which keeps a transfer alive."""
        lane = self._pending_lanes[id]
        lane.received_at = now
        if lane.endpoint.startswith(ITEMS_PREFIX):
            self._pending[id] = max(self._pending[id], now + TRANSFER_IDLE)

    def _on_response_chunk(self, chunk: ChunkFrame, now: float) -> None:
        """Add a chunk to a response, and end the call once the body is complete or lost."""
        if chunk.id not in self._partial_responses.bodies:
            return  # The call has ended, or the response's first frame was lost.
        self._note_progress(chunk.id, now)
        progress = self._partial_responses.add(chunk)
        if progress is ReassemblyStatus.MORE:
            return

        first, body = self._partial_responses.finish(chunk.id)
        self._remove_pending(first.id)
        if progress is ReassemblyStatus.COMPLETE:
            # The driver gets the first frame, as if the whole body had arrived in it.
            self._events.append(replace(first, size=NOT_CHUNKED, body=body))
        else:
            error = UncertainError(
                f"the call was executed, but its {first.size}-byte response was lost: "
                f"{call_errors.describe_loss(progress)}; retry it only if it is idempotent",
                reason="connection_lost",
            )
            self._events.append(CallFailed(first.id, error, first.load))

    def _on_failure(self, frame: FailureFrame) -> None:
        if frame.id in self._partial_responses.bodies:
            raise RemoteProtocolError(f"duplicate response to call {frame.id}")
        if frame.reason == call_errors.UNKNOWN_TOKEN:
            self._sent_tokens.clear()
        if self._remove_pending(frame.id):
            self._events.append(CallFailed(frame.id, frame_to_error(frame), frame.load))

    # Frames for incoming calls.

    def _on_call(self, frame: CallFrame, now: float) -> None:
        """Accept or reject a call, given its first frame."""
        id = frame.id
        if id in self._running or id in self._queued_responses:
            raise RemoteProtocolError(f"duplicate call ID {id}: the call is already in progress")

        lane = self._lanes.select(frame.endpoint, frame.flags)
        # A caller may only have `permits` calls in flight, and a call stays in flight until its
        # response arrives. If twice as many responses are queued, it is ignoring that limit.
        if lane.responses >= 2 * lane.permits:
            raise RemoteProtocolError(
                f"the caller exceeded the limit of {lane.permits} in-flight calls "
                f"({lane.responses} unread responses)"
            )

        # A caller sends an access token in full only once, and later refers to it by the ID of that
        # first call. It does so even if we reject that call, so cache the token before we might.
        token = frame.token
        is_chunked = frame.size != NOT_CHUNKED
        if token and not is_chunked:  # A chunked call always carries its token in full.
            is_reference = token.isdecimal()
            if not is_reference:
                _cache_token(self._received_tokens, str(id), token)
            elif token in self._received_tokens:
                token = self._received_tokens[token]
            else:
                self._reject(id, lane, call_errors.unknown_token(frame.endpoint))
                return

        if frame.budget_ms == 0:
            self._reject(id, lane, call_errors.expired(frame))
            return
        if lane.running >= lane.permits:
            self._reject(id, lane, _too_many_calls(frame, lane))
            return
        if frame.size > limits.RPC_BODY_MAX:
            error = call_errors.too_large(f"arguments of {frame.endpoint}", frame.size)
            self._reject(id, lane, error)
            return

        # The local deadline is later than the caller's by roughly the one-way network latency.
        deadline = now + frame.budget_ms / 1000.0 if frame.budget_ms < FOREVER_MS else inf
        if is_chunked:
            self._begin_chunked_call(frame, deadline, now)
        else:
            self._start_or_hold(frame, frame.body, token, deadline, now)
        # Count the call last, so that it isn't counted if a malformed first chunk raises above.
        self._running_lanes[id] = lane
        lane.running += 1

    def _begin_chunked_call(self, first: CallFrame, caller_deadline: float, now: float) -> None:
        """Start buffering a call's body, or raise `RemoteProtocolError` if it is malformed."""
        self._partial_calls.begin(first)
        self._partial_calls.deadlines[first.id] = caller_deadline
        # Until the body is complete, a shorter deadline frees the buffer if the chunks stop.
        stalls_at = now + limits.RPC_REASSEMBLY_TIMEOUT
        self._set_running(first.id, min(caller_deadline, stalls_at))

    def _start_or_hold(
        self, call: CallFrame, body: bytes, token: str, deadline: float, now: float
    ) -> None:
        """Deliver a fully received call to the driver, or hold it to verify its deadline."""
        self._set_running(call.id, deadline)
        arrived = CallArrived(
            call.id,
            call.endpoint,
            body,
            deadline,
            call.attempt,
            call.metadata,
            call.flags,
            call.span,
            token,
        )

        if not self._peer_clock.is_prompt(call, deadline):
            # The call may have been delayed for so long that its caller has given up. Ask for the
            # caller's clock, and hold the call until the response tells us how much time is left.
            requested_ms = self._request_peer_clock(now)
            self._held[call.id] = HeldCall(call, arrived, requested_ms)
        elif self._held:
            # Preserve arrival order, because a request for stream items must not overtake the call
            # that opens the stream.
            self._held[call.id] = HeldCall(call, arrived, requested_ms=None)
        else:
            self._events.append(arrived)

    def _request_peer_clock(self, now: float) -> int:
        """Make sure that a `ClockRequest` is under way, and return its timestamp."""
        now_ms = int(now * 1000.0)
        # Calls that arrive in the same millisecond share a request. If no call is held anymore,
        # however, its response may have arrived already, and wouldn't release this one.
        can_share_request = bool(self._held) and now_ms == self._requested_ms
        if not can_share_request:
            self._requested_ms = now_ms
            self._emit(ClockRequest(now_ms))
        return now_ms

    def _release_held(self, confirmed_ms: int, now: float) -> None:
        """Start or reject held calls in order, until one still needs a `ClockResponse`.

        Args:
            confirmed_ms: The timestamp of the `ClockRequest` whose response has just arrived.
        """
        while self._held:
            id, held = next(iter(self._held.items()))
            deadline = held.event.deadline
            if held.requested_ms is not None:
                if held.requested_ms > confirmed_ms:
                    return
                deadline = min(deadline, self._peer_clock.deadline_of(held.frame))
            if deadline <= now:
                # This also removes the call from `_held`.
                self.fail(id, call_errors.expired(held.frame), load=None)
            else:
                del self._held[id]
                self._set_running(id, deadline)
                waited = max(0.0, held.frame.budget_ms / 1000.0 - (deadline - now))
                self._events.append(replace(held.event, deadline=deadline, waited=waited))

    def _on_call_chunk(self, chunk: ChunkFrame, now: float) -> None:
        """Add a chunk to a call's body, and start or fail the call once it is complete or lost."""
        if chunk.id not in self._partial_calls.bodies:
            return  # The call has ended, or its first frame was lost.

        # A partial call has two deadlines. The one in `_running` is the caller's, or the time at
        # which the transfer counts as stalled if that comes first.
        caller_deadline = self._partial_calls.deadlines[chunk.id]
        transfer_deadline = self._running[chunk.id]

        progress = self._partial_calls.add(chunk)
        if progress is ReassemblyStatus.MORE:
            # The transfer is making progress, so postpone the point at which it counts as stalled.
            # There is no need to do that for every chunk, so wait until half of the time is gone.
            if transfer_deadline - now < limits.RPC_REASSEMBLY_TIMEOUT / 2:
                stalls_at = now + limits.RPC_REASSEMBLY_TIMEOUT
                self._set_running(chunk.id, min(caller_deadline, stalls_at))
            return

        first, body = self._partial_calls.finish(chunk.id)
        if progress is not ReassemblyStatus.COMPLETE:
            self.fail(first.id, call_errors.request_lost(first, progress), load=None)
        elif now >= transfer_deadline:  # The last chunk was too late, but `wake` hasn't run yet.
            self.fail(first.id, call_errors.incomplete(first), load=None)
        else:
            self._start_or_hold(first, body, first.token, caller_deadline, now)

    def _set_running(self, id: int, deadline: float) -> None:
        """Register an incoming call, or update its deadline."""
        self._running[id] = deadline
        if deadline < self.deadline:
            self.deadline = deadline

    def _on_cancel(self, frame: CancelFrame) -> None:
        if frame.id in self._running:
            self._stop(frame.id, frame.reason)
        elif frame.id in self._queued_responses:
            self._unqueue_response(frame.id)

    def _reject(self, id: int, lane: CallLane, error: MicroosError) -> None:
        """Fail a call whose handler has not started."""
        self._send_failure(error_to_frame(id, error, None), lane)

    def _stop(self, id: int, reason: CancelReason) -> None:
        """Cancel an incoming call.

        No response is sent unless the call's deadline expired before its body was fully received.
        """
        partial = self._partial_calls.pop(id)
        if partial is None:
            if id not in self._held:  # The driver hasn't heard of a held call.
                self._events.append(CallCancelled(id, reason))
        elif reason is CancelReason.DEADLINE:
            first, _ = partial
            self.fail(id, call_errors.incomplete(first), None)
        self._remove_running(id)

    # Helpers.

    def _remove_pending(self, id: int) -> bool:
        """Remove an outgoing call and release its permit. Return whether it was pending."""
        if self._pending.pop(id, None) is None:
            return False
        lane = self._pending_lanes.pop(id)
        if id in self._queued_calls:
            queued = self._queued_calls.pop(id)
            if lane.waiting.pop(id, None) is not None:
                return True  # The call never got a permit, so there is none to release.
            self._send_queue.remove(queued)
        lane.used -= 1
        if lane.waiting:
            self._admit(lane)
        if self._partial_responses.bodies:
            self._partial_responses.pop(id)
        return True

    def _remove_running(self, id: int) -> CallLane | None:
        """Remove an incoming call and return its lane, or None if it wasn't running."""
        lane = self._running_lanes.pop(id, None)
        if lane is not None:
            del self._running[id]
            self._held.pop(id, None)
            lane.running -= 1
        return lane

    def _abbreviate(self, token: str, id: int) -> str:
        """Return the full access token on first use, and a short reference to it afterward."""
        name = self._sent_tokens.get(token)
        if name is None:
            _cache_token(self._sent_tokens, token, str(id))
            return token
        return name

    def _withdraw(self, ids: set[int]) -> None:
        """Discard the frames of these calls that `take` hasn't returned yet.

        This is slow, because it decodes every buffered frame.
        """
        kept = []
        for packed in self._frames:
            frame = decode_frame(packed)
            if isinstance(frame, ChunkFrame) and frame.of_call and frame.id in ids:
                continue
            if not (isinstance(frame, CallFrame) and frame.id in ids):
                kept.append(packed)
            elif frame.token and frame.size == NOT_CHUNKED:
                # Later frames may refer to this one's access token, and their calls would fail
                # without it. Given no time, the callee caches the token but rejects the call. A
                # chunked call's token is never cached, and its body would never be completed.
                kept.append(encode(replace(frame, budget_ms=0, body=b"")))
        self._frames = kept

    def check(self) -> None:
        """Assert all invariants."""
        # The driver will wake us in time for every deadline.
        for calls in (self._pending, self._running):
            assert self.deadline <= min(calls.values(), default=inf) + TICK
        self._partial_responses.check()
        self._partial_calls.check()

        # The tables agree on which calls exist.
        assert self._partial_responses.bodies.keys() <= self._pending.keys()
        assert self._partial_calls.bodies.keys() <= self._running.keys()
        assert self._held.keys() <= self._running.keys()
        assert self._queued_calls.keys() <= self._pending.keys()
        assert self._pending.keys() == self._pending_lanes.keys()
        assert self._running.keys() == self._running_lanes.keys()

        # The lanes count exactly those calls, and no call waits while a permit is free.
        lanes = self._lanes.values()
        assert sum(lane.used + len(lane.waiting) for lane in lanes) == len(self._pending)
        assert sum(lane.running for lane in lanes) == len(self._running)
        assert sum(lane.responses for lane in lanes) == len(self._queued_responses)
        for lane in lanes:
            assert max(lane.used, lane.running) <= lane.permits
            assert lane.used == lane.permits or not lane.waiting

        # Every queued message is in one queue, and the driver knows that it has to resume.
        queues = self._send_queue.queues
        awaiting_link = sum(map(len, queues.values()))
        awaiting_permit = sum(len(lane.waiting) for lane in lanes)
        queued = len(self._queued_calls) + len(self._queued_responses)
        assert awaiting_link + awaiting_permit == queued
        assert self.is_blocked or not queues

        assert max(len(self._sent_tokens), len(self._received_tokens)) <= limits.RPC_TOKENS


def _overdue_ids(calls: Mapping[int, float], now: float) -> list[int]:
    """Return the IDs of the calls whose deadlines have passed, oldest first."""
    return [id for id, deadline in calls.items() if deadline <= now]


def _too_many_calls(call: CallFrame, lane: CallLane) -> OverloadedError:
    return OverloadedError(
        f"cannot start {call.endpoint}: the caller has reached its limit of {lane.running} "
        "concurrent calls; reduce concurrency",
        reason="queue_full",
    )


def _cache_token(table: dict[str, str], key: str, value: str) -> None:
    """Add an entry to a token cache, evicting the oldest if the cache is full."""
    if len(table) >= limits.RPC_TOKENS:
        del table[next(iter(table))]
    table[key] = value


def _validate_metadata(metadata: Mapping[str, str]) -> dict[str, str]:
    """Validate call metadata and return a copy of it.

    Raises:
        RejectedError: If the metadata has too many entries, is too large or contains non-strings.
    """
    try:
        size = sum(len(text.encode()) for pair in metadata.items() for text in pair)
    except (AttributeError, UnicodeEncodeError) as error:
        raise RejectedError(
            f"call metadata keys and values must be UTF-8-encodable strings, got {metadata!r:.300}",
            reason="bad_request",
        ) from error
    if len(metadata) > limits.RPC_METADATA_PAIRS or size > limits.RPC_METADATA_MAX:
        raise LimitError(
            f"the call metadata is too large ({len(metadata)} entries, {size} bytes); the limit is "
            f"{limits.RPC_METADATA_PAIRS} entries and {limits.RPC_METADATA_MAX} bytes"
        )
    if any(len(key) > METADATA_KEY_CHARS for key in metadata):
        raise LimitError(f"call metadata keys must not exceed {METADATA_KEY_CHARS} characters")
    return dict(metadata)
