"""All calls between this process and one process of another node, in both directions.

    caller                                callee
    call ──▶ pending ── Call ──────────▶ running ──▶ CallArrived ──▶ (handler)
                │  ▲                        │  ▲                         │
       Answer,  │  └── Answer, Failure ─────┘  └──── answer, fail ───────┘
       Failed ◀─┘
    cancel, deadline ── Cancel ────────▶ Cancelled

A call is *pending* at its caller and *running* at its callee. Each side has its own deadline
for it and enforces it alone: the caller fails the call and sends Cancel, and the callee stops
the handler and sends nothing. So lost, late and crossing frames need no reply. A frame about
an unknown call is dropped.

The error of a failed call depends on whether `take` has returned its frame. Before that,
nothing can have happened (`UnavailableError`). Afterwards the call may have been executed
(`UncertainError`).

This is a hot path. Therefore a call costs one dictionary entry, without a timer or an object, and
nothing is logged. Most calls end long before their deadlines. So no table is sorted by deadline:
`wake` compares the deadlines of all calls, and is rarely due.
`limits` bounds the calls in flight in each direction, the size of each body, and the bytes
of incomplete bodies. These also bound the effects that gather between two `take`s, if the
driver takes them after every event.

A token travels once. Later calls only name the call that has carried it. Both sides forget the
oldest tokens in the same order. If the callee does not know a name, because frames were lost or
have overtaken others, the call fails before it starts, and the next one carries the token again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import inf

from microos import limits
from microos.codec import encode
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
from microos.rpc.arrivals import Arrivals, ArrivingTotal, Progress
from microos.rpc.effects import (
    NOTHING,
    CallArrived,
    Cancelled,
    Effects,
    Event,
    Failed,
)
from microos.rpc.failure import error_of, failure_of
from microos.rpc.messages import (
    FOREVER_MS,
    METADATA_KEY_TEXT,
    Answer,
    Call,
    Cancel,
    CancelReason,
    Chunk,
    Failure,
    Load,
    decode_frame,
)

FOREVER = FOREVER_MS / 1000.0
"""A call with more time than this is sent without a deadline [s]."""

TICK = 0.01
"""Calls may end up to this time after their deadlines, so that `wake` is due less often [s]."""

CHUNK = limits.RPC_CHUNK
"""Maximum part of a body in one frame [bytes]."""

UNKNOWN_TOKEN = "unknown_token"
"""The reason of a failure after which the caller sends all tokens again."""


class Connection:
    """The state of all calls between two processes.

    Args:
        ids: Strictly increasing, from 1. All connections of this process share them, so an id
            never means two calls, even after a reconnect.
        arriving: Counts the incomplete bodies of all connections.
    """

    def __init__(self, ids: Iterator[int], arriving: ArrivingTotal | None = None) -> None:
        self._ids = ids
        arriving = arriving or ArrivingTotal()

        # Outgoing calls.
        self._pending: dict[int, float] = {}
        """Deadlines by id [s]."""
        self._partial_answers: Arrivals[Answer] = Arrivals(arriving)
        """Invariant: the call of each is pending."""
        self._newest_id = 0
        """The id of the newest call."""
        self._newest_sent_id = 0
        """The newest id that `take` has returned. Later calls are not sent yet."""
        self._token_names: dict[str, str] = {}
        """By token that the peer knows: the id of the call that has carried it."""

        # Incoming calls.
        self._running: dict[int, float] = {}
        """Deadlines by id [s]."""
        self._partial_calls: Arrivals[Call] = Arrivals(arriving)
        """Invariant: each is running, and its handler has not started."""
        self._tokens: dict[str, str] = {}
        """Tokens of the peer's calls, by the id of the call that has carried them."""

        self.deadline = inf
        """When `wake` is next due [s]; `inf`: never. At most `TICK` after the first deadline of a
        call. Read-only.
        """
        self._frames: list[bytes] = []
        self._chunks: list[bytes] = []
        self._events: list[Event] = []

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
        """Call an endpoint of the peer; return the id of the call, which its outcome will name.

        Args:
            endpoint: Up to `limits.ENDPOINT_TEXT` characters.
            body: Up to `limits.RPC_BODY_MAX` bytes.
            deadline: When to stop waiting [s]; `inf`: never.
            attempt: Which attempt of the logical call this is, from 1.
            metadata: Up to `limits.RPC_METADATA_PAIRS` pairs and `limits.RPC_METADATA_MAX` bytes.
            flags: For the handler (`messages.py`).
            span: The caller's span (`messages.py`).
            token: Of the account for which the call is made.

        Raises:
            UnavailableError: Less than a millisecond is left.
            OverloadedError: Too many calls are pending.
            LimitError: The body, the name or the metadata is too long.

        Effects:
            One frame, and one chunk for each further 64 KiB. None if it raises.
        """
        pending = self._pending
        if len(pending) >= limits.RPC_CALLS_MAX:
            raise OverloadedError(
                f"cannot call {endpoint}: {len(pending)} calls to the node are pending, which is "
                "the limit; make fewer calls at once",
                reason="pending",
            )
        left = deadline - now
        budget_ms = int(left * 1000.0) if left < FOREVER else FOREVER_MS
        if budget_ms <= 0:
            raise UnavailableError(
                f"cannot call {endpoint}: {left:.4f} s are left until the deadline, and a call "
                "needs 0.001 s; nothing was sent, so call again with a longer timeout",
                reason="deadline",
            )
        if len(endpoint) > limits.ENDPOINT_TEXT:
            raise LimitError(
                f"the name of endpoint {endpoint[:40]!r}… has {len(endpoint)} characters; use at "
                f"most {limits.ENDPOINT_TEXT}"
            )
        if len(body) > limits.RPC_BODY_MAX:
            raise _too_large(f"arguments of {endpoint}", len(body))
        pairs = _checked(metadata) if metadata else None
        id = next(self._ids)
        if len(body) <= CHUNK:
            if token:
                name = self._token_names.get(token)
                if name is None:
                    _remember(self._token_names, token, str(id))
                else:
                    token = name
            self._frames.append(
                encode(Call(id, endpoint, budget_ms, attempt, pairs, 0, body, flags, span, token))
            )
        else:
            start = body[:CHUNK]
            first = Call(
                id, endpoint, budget_ms, attempt, pairs, len(body), start, flags, span, token
            )
            self._frames.append(encode(first))
            self._queue_chunks(id, True, body)
        self._newest_id = id
        pending[id] = deadline
        if deadline < self.deadline:
            self.deadline = deadline
        return id

    def cancel(self, id: int, reason: CancelReason = CancelReason.CALLER) -> None:
        """Stop waiting for a call, and stop its handler.

        Harmless if the call is over. Its outcome may then still be among the next events.
        """
        if self._remove_pending(id):
            self._frames.append(encode(Cancel(id, reason)))

    def unsent(self, frame: bytes, error: MicroosError) -> None:
        """Fail the call of a frame or chunk that the driver could not send.

        The link may be full or missing. A handler starts only when all frames of its call have
        arrived, so `error` may state that nothing happened. If the frame belongs to an answer,
        its caller waits until the deadline.
        """
        lost = decode_frame(frame)
        if isinstance(lost, Call):
            self._token_names.clear()  # It may have carried one.
            if self._remove_pending(lost.id):
                self._events.append(Failed(lost.id, error))
        elif isinstance(lost, Chunk) and lost.of_call and self._remove_pending(lost.id):
            self._events.append(Failed(lost.id, error))
            self._frames.append(encode(Cancel(lost.id, CancelReason.CALLER)))

    # Incoming calls.

    def is_arriving(self, id: int) -> bool:
        """Return whether the beginning of an incoming call has arrived, but not all its chunks."""
        return id in self._partial_calls.bodies

    def answer(
        self,
        id: int,
        body: bytes,
        load: Load | None,
        metadata: Mapping[str, str] | None = None,
        *,
        bulk: bool = False,
    ) -> None:
        """Answer an incoming call. Harmless if it was cancelled, has expired or is unknown.

        If the body is too long or the metadata is invalid, the call fails with a `RemoteError`.

        Args:
            bulk: Let frames of other calls overtake the answer.
        """
        if metadata or bulk or len(body) > CHUNK:
            self._answer_long(id, body, load, metadata, bulk)
            return
        if self._running.pop(id, None) is not None:
            self._frames.append(encode(Answer(id, load, 0, body)))

    def _answer_long(
        self,
        id: int,
        body: bytes,
        load: Load | None,
        metadata: Mapping[str, str] | None,
        bulk: bool,
    ) -> None:
        try:
            pairs = _checked(metadata) if metadata else None
            if len(body) > limits.RPC_BODY_MAX:
                raise _result_too_large(len(body))
        except RejectedError as error:
            self.fail(id, RemoteError(f"the handler was executed, but {error}"), load)
            return
        except RemoteError as error:
            self.fail(id, error, load)
            return
        if self._running.pop(id, None) is not None:
            size = len(body) if len(body) > CHUNK else 0
            frames = self._chunks if bulk else self._frames
            frames.append(encode(Answer(id, load, size, body[:CHUNK], pairs)))
            self._queue_chunks(id, False, body)

    def fail(self, id: int, error: MicroosError, load: Load | None) -> None:
        """Fail an incoming call. Harmless if it was cancelled, has expired or is unknown."""
        if self._running.pop(id, None) is not None:
            self._frames.append(encode(failure_of(id, error, load)))

    # Losing the link.

    def end(self) -> None:
        """Fail all outgoing calls and cancel all incoming ones, because the link is lost."""
        self._frames.clear()
        self._chunks.clear()
        self._token_names.clear()
        for id in self._pending:
            if id > self._newest_sent_id:
                error: MicroosError = UnavailableError(
                    "the connection was lost before the call was sent; call again",
                    reason="connection_lost",
                )
            else:
                error = UncertainError(
                    "the connection was lost before the answer arrived; the call may have been "
                    "executed, so repeat it only if it is idempotent",
                    reason="connection_lost",
                )
            self._events.append(Failed(id, error))
        for id in self._running:
            if id not in self._partial_calls.bodies:
                self._events.append(Cancelled(id, CancelReason.CONNECTION_LOST))
        self._pending = {}
        self._partial_answers.clear()
        self._running = {}
        self._partial_calls.clear()
        self.deadline = inf

    # The interface that all cores have.

    def receive(self, body: bytes, now: float) -> None:
        """Process one frame of the peer.

        Raises:
            RemoteProtocolError: The frame breaks the protocol. It has changed nothing, and the
                driver must close the link.

        Cost:
            1–2 µs for a body in one frame.
        """
        frame = decode_frame(body)
        if isinstance(frame, Answer):
            self._on_answer(frame)
        elif isinstance(frame, Call):
            self._on_call(frame, now)
        elif isinstance(frame, Failure):
            self._on_failure(frame)
        elif isinstance(frame, Cancel):
            self._on_cancel(frame)
        elif frame.of_call:
            self._on_call_chunk(frame, now)
        else:
            self._on_answer_chunk(frame)

    def wake(self, now: float) -> None:
        """Fail the outgoing calls and stop the handlers whose deadline has passed."""
        overdue = _due(self._pending, now)
        not_sent = {id for id in overdue if id > self._newest_sent_id}
        if not_sent:
            self._withdraw(not_sent)
        for id in overdue:
            self._remove_pending(id)
            if id in not_sent:
                error: MicroosError = UnavailableError(
                    "the deadline passed before the call was sent; call again with a longer "
                    "timeout",
                    reason="deadline",
                )
            else:
                self._frames.append(encode(Cancel(id, CancelReason.DEADLINE)))
                # The router adds the endpoint, the node and the timeout, which are unknown here.
                error = UncertainError(
                    "no answer arrived before the deadline; the call may have been executed, so "
                    "repeat it only if it is idempotent",
                    reason="deadline",
                )
            self._events.append(Failed(id, error))
        for id in _due(self._running, now):
            self._stop(id, CancelReason.DEADLINE)
        earliest = min((*self._pending.values(), *self._running.values()), default=inf)
        self.deadline = max(earliest, now + TICK)

    def take(self) -> Effects:
        """Return everything to do since the last call."""
        frames, events = self._frames, self._events
        chunks = self._chunks
        if not (frames or events or chunks):
            return NOTHING
        self._frames, self._chunks, self._events = [], [], []
        self._newest_sent_id = self._newest_id
        return Effects(frames, chunks, events)

    # Frames about outgoing calls.

    def _on_answer(self, frame: Answer) -> None:
        id = frame.id
        if id not in self._pending:
            return  # It is late.
        if id in self._partial_answers.bodies:
            raise RemoteProtocolError(f"expected one answer to call {id}, found a second")
        if frame.size:
            self._on_long_answer(frame)
            return
        del self._pending[id]
        self._events.append(frame)

    def _on_long_answer(self, frame: Answer) -> None:
        if frame.size <= limits.RPC_BODY_MAX:
            self._partial_answers.begin(frame)
        else:
            self._remove_pending(frame.id)
            self._events.append(Failed(frame.id, _result_too_large(frame.size), frame.load))

    def _on_answer_chunk(self, chunk: Chunk) -> None:
        if chunk.id not in self._partial_answers.bodies:
            return
        progress = self._partial_answers.add(chunk)
        if progress is Progress.MORE:
            return
        found = self._partial_answers.pop(chunk.id)
        assert found is not None
        first, body = found
        self._remove_pending(first.id)
        if progress is Progress.WHOLE:
            self._events.append(Answer(first.id, first.load, 0, body, first.metadata))
        else:
            error = UncertainError(
                f"the call was executed, but its answer of {first.size} bytes was lost: "
                f"{_cause(progress)}; repeat it only if it is idempotent",
                reason="connection_lost",
            )
            self._events.append(Failed(first.id, error, first.load))

    def _on_failure(self, frame: Failure) -> None:
        if frame.id in self._partial_answers.bodies:
            raise RemoteProtocolError(f"expected one answer to call {frame.id}, found a second")
        if frame.reason == UNKNOWN_TOKEN:
            self._token_names.clear()
        if self._remove_pending(frame.id):
            self._events.append(Failed(frame.id, error_of(frame), frame.load))

    # Frames about incoming calls.

    def _on_call(self, frame: Call, now: float) -> None:
        id = frame.id
        running = self._running
        if id in running:
            raise RemoteProtocolError(f"expected a new call, found call {id}, which is running")
        token = frame.token
        if token and not frame.size:
            if not token.isdecimal():
                _remember(self._tokens, str(id), token)
            elif token in self._tokens:
                token = self._tokens[token]
            else:
                self._refuse(id, _unknown_token(frame.endpoint))
                return
        if frame.budget_ms == 0 or len(running) >= limits.RPC_CALLS_MAX:
            self._refuse(id, self._refusal(frame))
            return
        if frame.size:
            if frame.size > limits.RPC_BODY_MAX:
                self._refuse(id, _too_large(f"arguments of {frame.endpoint}", frame.size))
                return
            self._partial_calls.begin(frame)
        # Later than the caller's deadline by the network latency, minus the rounding.
        deadline = now + frame.budget_ms / 1000.0 if frame.budget_ms < FOREVER_MS else inf
        if frame.size:
            self._partial_calls.deadlines[id] = deadline
            deadline = min(deadline, now + limits.RPC_ARRIVING_SECONDS)
        self._set_running(id, deadline)
        if not frame.size:
            # Hot path: `_arrived` without the function call.
            self._events.append(
                CallArrived(
                    id,
                    frame.endpoint,
                    frame.body,
                    deadline,
                    frame.attempt,
                    frame.metadata,
                    frame.flags,
                    frame.span,
                    token,
                )
            )

    def _refusal(self, frame: Call) -> MicroosError:
        if frame.budget_ms == 0:
            return UnavailableError(
                f"cannot start {frame.endpoint}: its deadline has passed; call again with a "
                "longer timeout",
                reason="deadline",
            )
        return OverloadedError(
            f"cannot start {frame.endpoint}: {len(self._running)} calls of the caller are "
            "running, which is the limit; make fewer calls at once",
            reason="queue_full",
        )

    def _on_call_chunk(self, chunk: Chunk, now: float) -> None:
        if chunk.id not in self._partial_calls.bodies:
            return
        callers = self._partial_calls.deadlines[chunk.id]
        progress = self._partial_calls.add(chunk)
        deadline = self._running[chunk.id]
        if progress is Progress.MORE:
            if deadline - now < limits.RPC_ARRIVING_SECONDS / 2:
                self._set_running(chunk.id, min(callers, now + limits.RPC_ARRIVING_SECONDS))
            return
        found = self._partial_calls.pop(chunk.id)
        assert found is not None
        first, body = found
        if progress is Progress.WHOLE and now < deadline:
            # Until now the deadline was that of the arrival.
            self._set_running(chunk.id, callers)
            deadline = callers
            self._events.append(_arrived(first, body, deadline))
            return
        del self._running[first.id]
        if progress is Progress.WHOLE:
            error: MicroosError = _incomplete(first)
        else:
            kind = OverloadedError if progress is Progress.FULL else UnavailableError
            error = kind(
                f"cannot start {first.endpoint}: its {first.size} bytes did not arrive: "
                f"{_cause(progress)}; call again",
                reason="queue_full" if progress is Progress.FULL else "connection_lost",
            )
        self._refuse(first.id, error)

    def _set_running(self, id: int, deadline: float) -> None:
        """Add an incoming call, or change its deadline."""
        self._running[id] = deadline
        if deadline < self.deadline:
            self.deadline = deadline

    def _on_cancel(self, frame: Cancel) -> None:
        if frame.id in self._running:
            self._stop(frame.id, frame.reason)

    def _refuse(self, id: int, error: MicroosError) -> None:
        """Fail a call whose handler has not started."""
        self._frames.append(encode(failure_of(id, error, None)))

    def _stop(self, id: int, reason: CancelReason) -> None:
        """End a running call without an answer."""
        del self._running[id]
        partial = self._partial_calls.pop(id)
        if partial is None:
            self._events.append(Cancelled(id, reason))
        elif reason is CancelReason.DEADLINE:
            self._refuse(id, _incomplete(partial[0]))

    # Helpers.

    def _remove_pending(self, id: int) -> bool:
        """Remove an outgoing call; return whether it was pending."""
        if self._pending.pop(id, None) is None:
            return False
        self._partial_answers.pop(id)
        return True

    def _queue_chunks(self, id: int, of_call: bool, body: bytes) -> None:
        """Queue the part of a body that does not fit into its first frame."""
        for offset in range(CHUNK, len(body), CHUNK):
            self._chunks.append(encode(Chunk(id, of_call, offset, body[offset : offset + CHUNK])))

    def _withdraw(self, ids: set[int]) -> None:
        """Remove the queued frames of these outgoing calls. Slow, because it decodes them all."""

        def stays(packed: bytes) -> bool:
            frame = decode_frame(packed)
            if isinstance(frame, Call) or (isinstance(frame, Chunk) and frame.of_call):
                return frame.id not in ids
            return True

        self._token_names.clear()  # One of the calls may have carried a token.
        self._frames = list(filter(stays, self._frames))
        self._chunks = list(filter(stays, self._chunks))

    def check(self) -> None:
        """Assert all invariants."""
        for calls in (self._pending, self._running):
            assert len(calls) <= limits.RPC_CALLS_MAX
            assert self.deadline <= min(calls.values(), default=inf) + TICK
        self._partial_answers.check()
        self._partial_calls.check()
        assert self._partial_answers.bodies.keys() <= self._pending.keys()
        assert self._partial_calls.bodies.keys() <= self._running.keys()
        assert self._newest_sent_id <= self._newest_id
        assert max(len(self._token_names), len(self._tokens)) <= limits.RPC_TOKENS


def _due(calls: Mapping[int, float], now: float) -> list[int]:
    """Return the calls whose deadline has passed, the oldest first."""
    return [id for id, deadline in calls.items() if deadline <= now]


def _remember(table: dict[str, str], key: str, value: str) -> None:
    """Add an entry to a table of tokens. If it is full, remove the oldest one."""
    if len(table) >= limits.RPC_TOKENS:
        del table[next(iter(table))]
    table[key] = value


def _unknown_token(endpoint: str) -> UnavailableError:
    return UnavailableError(
        f"cannot start {endpoint}: the call names a token that was lost with an earlier call; call "
        "again",
        reason=UNKNOWN_TOKEN,
    )


def _arrived(call: Call, body: bytes, deadline: float) -> CallArrived:
    return CallArrived(
        call.id,
        call.endpoint,
        body,
        deadline,
        call.attempt,
        call.metadata,
        call.flags,
        call.span,
        call.token,
    )


def _checked(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the metadata.

    Raises:
        RejectedError: There are too many pairs, or they are too long, or no texts.
    """
    try:
        size = sum(len(text.encode()) for pair in metadata.items() for text in pair)
    except (AttributeError, UnicodeEncodeError) as error:
        raise RejectedError(
            f"the metadata of a call must be texts that UTF-8 can encode; found {metadata!r}",
            reason="bad_request",
        ) from error
    if len(metadata) > limits.RPC_METADATA_PAIRS or size > limits.RPC_METADATA_MAX:
        raise LimitError(
            f"the metadata of a call has {len(metadata)} pairs and {size} bytes; use at most "
            f"{limits.RPC_METADATA_PAIRS} pairs and {limits.RPC_METADATA_MAX} bytes"
        )
    if any(len(key) > METADATA_KEY_TEXT for key in metadata):
        raise LimitError(
            f"a metadata key of a call is too long; use keys of at most {METADATA_KEY_TEXT} "
            "characters"
        )
    return dict(metadata)


def _incomplete(call: Call) -> UnavailableError:
    return UnavailableError(
        f"cannot start {call.endpoint}: its deadline passed before all of its {call.size} bytes "
        f"arrived, or nothing arrived for {limits.RPC_ARRIVING_SECONDS:g} s; call again with a "
        "longer timeout",
        reason="deadline",
    )


def _too_large(part: str, size: int) -> LimitError:
    return LimitError(
        f"the {part} would take {size} bytes, and the limit is {limits.RPC_BODY_MAX}; "
        "send it as a stream, in several items"
    )


def _result_too_large(size: int) -> RemoteError:
    return RemoteError(
        f"the handler was executed, but its result would take {size} bytes, and the limit is "
        f"{limits.RPC_BODY_MAX}; let it yield several items"
    )


def _cause(progress: Progress) -> str:
    if progress is Progress.FULL:
        return f"incomplete bodies already take {limits.RPC_ARRIVING_MAX} bytes"
    return "a chunk was lost"
