"""Records spans: the operations that make up a request, and how long each one takes.

    with microos.span("checkout", order=order.id) as span:
        span.event("paid")

    one process                                  another process
    call shop.order
     └─ attempt ───────────── span ID ──────────▶ handler shop.order
                                                  └─ checkout

The current span is stored in a context variable, so a span that is started inside another span's
`with` block becomes a child of that span. This also applies in tasks and threads that inherit the
block's context.

A node buffers its most recent spans in memory and doesn't export them by default. A trace is
retained if it contains a failed or slow span, if it is selected by sampling, or if the application
calls `OpenSpan.keep`. `trace/_traces.py` stores the retained traces. Retention is rate-limited, but
a kind of error that hasn't been retained recently may overdraw the limit, so that a noisy error
can't crowd out a rare one. Overload makes every request slow or late, and storing a trace costs
more than most requests, so only a few such traces are retained as examples.

Threads: any. A span belongs to one operation, and finished ones are appended to a list without a
lock.
"""

import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar, Token
from itertools import count
from math import inf
from random import Random as SystemRandom
from struct import Struct
from typing import Any, Protocol, Self

import msgspec

from microos._base import limits
from microos._base.concurrency.blocks import restore
from microos._base.failures.exceptions import is_load_symptom, unwrap_group
from microos._base.telemetry.durations import SERVER_ERROR, SpanDurations, is_callers_fault
from microos._base.telemetry.log_record import describe_error, safe_str
from microos._base.telemetry.span import CANCELLED, Span, SpanEvent
from microos._base.telemetry.trace_context import (
    EMPTY,
    RANDOM,
    SAMPLED,
    RemoteParent,
    extract_parent,
    format_traceparent,
    pack_headers,
    propagated_headers,
    replace_split_entry,
    select_trace_headers,
    split_entry_of,
    unpack_headers,
)
from microos._base.telemetry.tracebacks import capture_traceback, stacks_of
from microos._base.types import RandomSource
from microos.errors import RemoteError

PRIMITIVE_TYPES = {int, float, bool, type(None)}
"""Field types that are stored without conversion."""

SAMPLE_MASK = (1 << 56) - 1
"""The sampling decision is based on the last seven bytes of the trace ID."""

INTERNAL = "own"
"""The span kind for a node's internal work, which isn't part of any request."""

NON_REQUEST_KINDS = {INTERNAL, "commit"}
"""Span kinds that never cause a trace to be stored.

`commit` is included because nodes also commit internal changes that aren't part of any request.
"""

SERVER = "server"
"""The span kind for incoming HTTP requests (`trace/_web.py`)."""

BURST = 10
"""The burst size of the token bucket that limits retained traces to `trace.rate` per second."""

OVERDRAFT = 30
"""The number of tokens that traces of a new kind may borrow from that bucket."""

RECENT_FOR = 60.0
"""Seconds for which a kind of trace counts as recent after one has been retained."""

EXAMPLES_MAX = 3
"""The number of slow, shed or timed-out traces per span name to retain within `RECENT_FOR`."""

BUFFERED_HEADERS_MAX = 600
"""Longer propagated headers are released when a request ends, to bound the buffer's memory."""

WITHOUT_TRACEBACK = {"call", "publish", "store", "config", "lock", "step", *NON_REQUEST_KINDS}
"""Span kinds that end before their exception reaches the code that started the operation."""

BLOCK_SIZE = 50
"""Spans are buffered and evicted in blocks of this size, each indexed by trace ID."""

IDS_PER_SPAN = 256
"""The number of IDs reserved per span: one for itself, and the rest for a call's attempts."""

NO_PARENT = 0
"""The parent ID of the span with which a trace starts."""

_CONTEXT = Struct(">16sQB")
"""The trace context that a call carries: trace ID, parent span ID and trace flags."""


class LocalTrace(msgspec.Struct, eq=False, gc=False):
    """The state shared by all spans that one request creates in this process."""

    recorder: SpanRecorder
    id: bytes
    parent: int
    """The ID of the caller's span, or `NO_PARENT` if the trace starts here."""
    is_sampled: bool
    propagated: Mapping[str, str]
    """The `tracestate` and `baggage` headers to propagate (`trace_context.py`)."""
    clock_offset: float
    """The wall clock's offset from `SpanRecorder.now` when the trace started, in seconds."""
    random_flag: int = 0
    """See `RemoteParent.random_flag`."""
    is_retained: bool = False
    """Whether a span has failed or the application asked to retain the trace."""
    is_internal: bool = False
    """Whether the root span is of a kind in `NON_REQUEST_KINDS`."""
    is_notable: bool = False
    """Whether the trace is retained for something that overload doesn't explain."""

    def retain(self, *, is_symptom: bool = False) -> None:
        """Ask for the trace to be stored. `EXAMPLES_MAX` applies to mere symptoms of overload."""
        self.is_retained = True
        self.is_notable |= not is_symptom

    def release_long_headers(self) -> None:
        """Shorten `propagated` when the request ends. Tasks that outlive it still need the rest."""
        if sum(map(len, self.propagated.values())) > BUFFERED_HEADERS_MAX:
            self.propagated = propagated_headers(self.propagated, BUFFERED_HEADERS_MAX)


class CallAttempt(msgspec.Struct, frozen=True, gc=False):
    """One attempt of an RPC call. It is converted to a child span when the trace is read."""

    id: int
    node: str
    started: float
    duration: float
    error: str
    is_rejected: bool = False


class DurationSink(Protocol):
    """Receives the durations of finished spans (`_base/telemetry/durations.py`)."""

    def add(self, name: str, error: BaseException | None, duration: float) -> None: ...


class RecordedSpan(msgspec.Struct, eq=False, gc=False):
    """A span as its node records it, both while it is open and after it has ended.

    Applications only see it through an `OpenSpan`, which microos's own spans do without.
    """

    trace: LocalTrace
    parent: int
    kind: str
    name: str
    fields: Mapping[str, Any]
    durations: DurationSink | None
    id: int
    started: float
    duration: float = 0.0
    error: str = ""
    events: tuple[SpanEvent, ...] = ()
    node: str = ""
    """The node that responded. Only set if the call succeeded on its first attempt."""
    attempts: tuple[CallAttempt, ...] = ()
    """Every attempt of the call. Only set if the first attempt failed or was hedged."""
    _context_token: Token[RecordedSpan | None] | None = None
    """Restores the span that was current before this one. Only set inside the `with` block."""
    _outer: RecordedSpan | None = None
    """The span that was current when this one was entered."""
    _is_abandoned: bool = False
    """Whether it has ended out of turn (see `restore`), and so no longer counts as current."""
    _external_token: Any = None
    """Restores the current span of the `ExternalTracer`, if there is one."""
    is_failure: bool = False
    """Whether `error` is a failure, as opposed to a rejection or a cancellation."""
    traceback: tuple[str, ...] = ()
    """The result of `capture_traceback`."""

    def __repr__(self) -> str:
        return f"<RecordedSpan {self.name}>"

    def __setitem__(self, name: str, value: Any) -> None:
        self.fields = {**self.fields, safe_str(name): to_field_value(value)}

    def event(self, text: str) -> None:
        if len(self.events) < limits.SPAN_EVENTS_MAX:
            now = self.trace.recorder.now() + self.trace.clock_offset
            self.events = (*self.events, SpanEvent(now, safe_str(text)[: limits.SPAN_TEXT_MAX]))

    def keep(self) -> None:
        self.trace.retain()

    def branch(self, propagated: Mapping[str, str]) -> None:
        """Make this new span and its descendants propagate other headers than its siblings do."""
        # The span becomes the root of the copy, so that its end retains the trace if necessary.
        self.trace = msgspec.structs.replace(self.trace, parent=self.parent, propagated=propagated)

    def encode_context(self, attempt: int) -> bytes:
        """Return the encoded trace context for a request to another node."""
        trace = self.trace
        return _CONTEXT.pack(trace.id, self.id + attempt, trace.is_sampled | trace.random_flag)

    def encode_event_context(self) -> bytes:
        """Like `encode_context`, but append the headers that a call would send as metadata."""
        packed = self.encode_context(0)
        headers = self.trace.propagated
        if headers:
            packed += pack_headers(headers, limits.EVENT_TRACE_CONTEXT_MAX - len(packed))
        return packed

    def record_attempt(
        self, number: int, node: str, took: float, error: BaseException | str
    ) -> None:
        """Record a finished call attempt.

        If a call succeeds on its first attempt, setting `node` is sufficient.

        Args:
            number: The attempt number, starting at 1.
            node: The name of the node that was called.
            took: The duration in seconds.
            error: The exception, `CANCELLED`, or an empty string on success.
        """
        attempt_id = self.id + number
        if any(attempt.id == attempt_id for attempt in self.attempts):
            return  # It failed while a hedge was in flight.
        now = self.trace.recorder.now()
        took = min(took, now - self.started)
        if isinstance(error, str):
            text = error
            is_failure = False
        else:
            text, is_failure = _describe(error)
            if is_failure:
                self.trace.retain(is_symptom=is_load_symptom(error))
        is_rejected = _is_rejection(text, is_failure=is_failure)
        self.attempts += (CallAttempt(attempt_id, node, now - took, took, text, is_rejected),)

    def end(self, error: BaseException | None = None) -> None:
        """End the span. Don't call this directly if the span is used as a context manager."""
        self.__exit__(None, error, None)

    def set_error(self, error: BaseException) -> None:
        """Record the span's exception. If it is a failure, retain the trace and the traceback."""
        text, is_failure = _describe(error)
        # Even a rejection becomes a 500 response if the web application doesn't handle it.
        if self.kind == SERVER and text != CANCELLED:
            is_failure = True
        if not is_failure:
            if (
                not self.is_failure
            ):  # A rejection or a cancellation doesn't hide an earlier failure.
                self.error = text
            return

        self.fail(text, is_symptom=is_load_symptom(error))
        if self.kind in WITHOUT_TRACEBACK:
            return
        if self.kind == "handler" and isinstance(error, RemoteError):
            error = error.__context__ or error  # This is what the handler itself raised.
        with suppress(RecursionError):  # The span may end just below the recursion limit.
            self.traceback = capture_traceback(error)

    def fail(self, error: str, *, is_symptom: bool = False) -> None:
        """Mark the span as failed, which retains its trace. See also `is_load_symptom`."""
        self.error = error
        self.is_failure = True
        self.trace.retain(is_symptom=is_symptom)

    def __enter__(self) -> Self:
        if self._context_token is None and not self._is_abandoned:  # Or `_outer` could form a loop.
            self._outer = current_span()
        self._context_token = _current.set(self)
        if external_tracer is not None:
            self._external_token = external_tracer.enter(self)
        return self

    def _leave(self, kind: object) -> None:
        """Make the outer span current again, unless that would take another request's away."""
        token, self._context_token = self._context_token, None  # It keeps the outer span alive.
        if token is None:
            return  # The span was never entered.
        outer = self._outer
        if restore(_current, token, self, kind):
            self._outer = None
            if external_tracer is not None:
                external_tracer.leave(self._external_token)
            if outer is None or not outer._is_abandoned:
                return
        else:
            self._is_abandoned = True
            if outer is not None and outer._is_abandoned:  # A loop would build an endless chain.
                self._outer, self._external_token = outer._outer, outer._external_token
        current_span()  # This takes abandoned spans from the external tracer too.

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """End the span, buffer it, and decide whether its trace is worth storing."""
        # Every operation passes through here, so the common case calls as little as it can.

        self._leave(kind)

        trace = self.trace
        recorder = trace.recorder
        duration = recorder.now() - self.started
        self.duration = duration
        if error is not None:
            self.set_error(error)

        recorder.open_block.append(self)
        if len(recorder.open_block) >= BLOCK_SIZE:
            recorder.complete_block()

        # The end of this process's root span decides whether the trace is stored. That is the span
        # whose parent is the remote caller's span, or `NO_PARENT` if there is no caller.
        is_root = self.parent == trace.parent
        if is_root:
            # The buffered spans outlive the request, and would keep its long headers in memory.
            if trace.propagated:
                trace.release_long_headers()
            if trace.is_retained or duration >= recorder.slow:
                recorder.keep(self)
            elif trace.is_sampled:
                recorder.keep(self, is_sample=True)
        elif self.is_failure:
            # A failure can't wait for the root span, which may have ended or may run for days.
            recorder.keep(self)

        if self.durations is not None:
            self.durations.add(self.name, error, duration)

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Make this the current span for a block, without ending it when the block exits."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    @contextmanager
    def attempt_as_current(self, number: int) -> Iterator[None]:
        """Make one of this call's attempts the parent of a block's spans and `headers`."""
        # An attempt's span ID is always its call's plus its number. The stand-in only carries that
        # ID, and never ends, because `record_attempt` is what records an attempt.
        stand_in = msgspec.structs.replace(
            self, kind="attempt", id=self.id + number, _context_token=None, _is_abandoned=False
        )
        stand_in.__enter__()
        try:
            yield
        finally:
            stand_in._leave(sys.exc_info()[0])


class OpenSpan(msgspec.Struct, eq=False, gc=False):
    """A span in progress, as returned by `microos.span`.

    Use it as a context manager. It becomes the current span when the block is entered, and ends
    when the block exits. Use `span[name] = value` to set a field.

    Example:
        >>> with microos.span("checkout", order="o-1") as span:
        ...     span["cents"] = 995
        ...     span.event("paid")
        >>> span.name, span.error
        ('checkout', '')
    """

    _span: RecordedSpan

    @property
    def name(self) -> str:
        """The name of the operation. You can change the name while the span is open."""
        return self._span.name

    @name.setter
    def name(self, name: str) -> None:
        self._span.name = name

    @property
    def duration(self) -> float:
        """The duration in seconds, or 0 while the span is open."""
        return self._span.duration

    @property
    def error(self) -> str:
        """The type and message of the exception that ended the span, or an empty string."""
        return self._span.error

    def __repr__(self) -> str:
        return f"<OpenSpan {self.name}>"

    def __setitem__(self, name: str, value: Any) -> None:
        """Set a field. Values other than numbers, booleans and None are converted to strings."""
        self._span[name] = value

    def event(self, text: str) -> None:
        """Add an event to the span, timestamped with the current time.

        A span holds at most 64 events; subsequent events are discarded.

        Args:
            text: A description of the event, truncated to 1,000 characters.
        """
        self._span.event(text)

    def keep(self) -> None:
        """Retain this trace even if it isn't slow, didn't fail and wasn't sampled.

        The `trace.rate` limit still applies.
        """
        self._span.keep()

    def __enter__(self) -> Self:
        self._span.__enter__()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._span.__exit__(kind, error, traceback)


def _describe(error: BaseException) -> tuple[str, bool]:
    """Return the `error` of a span that ends with this exception, and whether it is a failure."""
    error = unwrap_group(error)
    if not isinstance(error, Exception):
        return CANCELLED, False  # This includes KeyboardInterrupt and SystemExit.
    return describe_error(error, limits.SPAN_TEXT_MAX), not _is_client_error(error)


def _is_client_error(error: BaseException) -> bool:
    """Return whether an exception rejects a request, as an `HTTPException` with a 4xx does."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_client_error, error.exceptions))
    if type(error).__module__.startswith(("fastapi.", "starlette.", "werkzeug.")):
        status = getattr(error, "status_code", None) or getattr(error, "code", None)
        return isinstance(status, int) and status < SERVER_ERROR
    return is_callers_fault(error)


def _attempts_of(span: RecordedSpan) -> tuple[CallAttempt, ...]:
    """Return all attempts of a call, including a first one that wasn't recorded as such."""
    if not span.node:
        return span.attempts
    # To save time, a call whose first attempt succeeds only records the node that responded.
    # Reconstruct that attempt, which has the same timing as the call.
    first = CallAttempt(
        id=span.id + 1, node=span.node, started=span.started, duration=span.duration, error=""
    )
    return (first, *span.attempts)


def _kind_of_trace(span: RecordedSpan) -> tuple[str, ...]:
    """Return what similar traces have in common: the span's name, error class and stacks."""
    # The name of an HTTP request's span may contain IDs, and so may the message of an error.
    name = "" if span.kind == SERVER else span.name
    error_class, _, _ = span.error.partition(":")
    return (name, error_class, *stacks_of(span.traceback))


def _is_rejection(error: str, *, is_failure: bool) -> bool:
    return not is_failure and error not in ("", CANCELLED)


class _RetentionBucket:
    """The token bucket that limits how many traces are retained per second."""

    def __init__(self, rate: float, now: float) -> None:
        self._rate = rate
        self._tokens = float(BURST if rate else 0)
        """The tokens in the bucket as of `_refilled_at`, which is negative during an overdraft."""
        self._refilled_at = now
        self._retained_at: dict[tuple[str, ...], float] = {}
        """When a trace of each kind was last retained. See `_kind_of_trace`."""
        self._examples: Counter[str] = Counter()
        """How many traces count toward `EXAMPLES_MAX`, by span name, since `_examples_since`."""
        self._examples_since = now

    def refill(self, now: float) -> None:
        earned = (now - self._refilled_at) * self._rate
        self._tokens = min(BURST, self._tokens + earned)
        self._refilled_at = now
        if now > self._examples_since + RECENT_FOR:
            self._examples = Counter()
            self._examples_since = now

    def take(
        self, span: RecordedSpan, kind: tuple[str, ...], now: float, *, is_sample: bool
    ) -> bool:
        """Take a token for the trace of `span`, or return False if too few are left."""
        is_example = not (span.trace.is_sampled or span.trace.is_notable)
        if is_example and self._examples[span.name] >= EXAMPLES_MAX and self.is_recent(kind, now):
            return False

        if is_sample:
            needed = 1.0 + BURST / 2
        elif self.is_recent(kind, now) or not self._rate:
            needed = 1.0
        elif span.is_failure:
            needed = 1.0 - OVERDRAFT
        else:  # Only failures may use up the overdraft.
            needed = 1.0 - OVERDRAFT / 3

        if self._tokens < needed:
            return False
        self._tokens -= 1.0
        if is_example:
            self._examples[span.name] += 1
        return True

    def is_recent(self, kind: tuple[str, ...], now: float) -> bool:
        return now - self._retained_at.get(kind, -inf) <= RECENT_FOR

    def mark_recent(self, kind: tuple[str, ...], now: float) -> None:
        """Keep traces of this kind from overdrawing the bucket for `RECENT_FOR` seconds."""
        if len(self._retained_at) >= limits.TRACES_WAITING:
            self._retained_at = {}  # Bound the memory, at the price of some more overdrafts.
        self._retained_at[kind] = now


class SpanRecorder:
    """A buffer of one node's most recent spans.

    Args:
        now: The monotonic clock that measures durations, in seconds.
        wall: The wall clock, as Unix time.
        sample, slow, rate, ttl: The values of the `trace` settings with these names.
    """

    def __init__(
        self,
        now: Callable[[], float],
        wall: Callable[[], float],
        random: RandomSource,
        *,
        sample: float,
        slow: float,
        rate: int,
        ttl: float,
    ) -> None:
        self.now = now
        self._wall = wall
        self.clock_offset = wall() - now()
        """The wall clock's offset from `now`, in seconds, as of the last `synchronize`."""

        self._random = random
        first_id = random.getrandbits(54) * IDS_PER_SPAN
        self._ids = count(first_id, step=IDS_PER_SPAN)
        """The span ID generator. A counter suffices, as IDs need only be unique per trace."""
        self._sampled_below = int(sample * (SAMPLE_MASK + 1))
        """A new trace is sampled if the last seven bytes of its ID are less than this."""
        self.slow = slow
        """The duration of a root span, in seconds, from which its trace is retained."""
        self._ttl = ttl
        self.node = ""
        """The node's name."""
        self.service = ""
        """The node's first service, to which all spans except handler spans are attributed."""
        self.path_key = b""
        """The key for the digests of request paths, or empty if the cluster has no secret."""
        self.requests: SpanDurations | None = None
        """The node's histogram of incoming HTTP requests (`trace/_web.py`)."""

        self.open_block: list[RecordedSpan] = []
        """The block that finished spans are currently appended to."""
        self._blocks: deque[Block] = deque(maxlen=limits.SPANS_MAX // BLOCK_SIZE - 1)
        """The completed blocks, oldest first."""
        self.retained: dict[str, list[RecordedSpan]] = {}
        """The spans of retained traces, by trace ID, until `trace/_traces.py` picks them up."""
        self.dropped = 0
        """The number of traces that were dropped because of the rate limit or a full queue."""
        self.is_cpu_short = False
        """Whether to drop slow and failed traces of a recent kind. Storing one costs more than
        most requests, and without enough CPU time, every request is slow.
        """
        self._bucket = _RetentionBucket(rate, now())

    def synchronize(self) -> None:
        """Recompute the wall clock offset. Call this every second to track clock adjustments."""
        self.clock_offset = self._wall() - self.now()

    def span(
        self,
        kind: str,
        name: str,
        fields: Mapping[str, Any] = EMPTY,
        durations: DurationSink | None = None,
    ) -> RecordedSpan:
        """Start a child of the current span, or a new trace if there is no current span."""
        outer = current_span()
        external = None if external_tracer is None else external_tracer.parent()
        if outer is None:
            root = self.received(kind, name, external, fields, durations)
            root.trace.is_internal = kind in NON_REQUEST_KINDS
            return root
        trace = outer.trace
        parent_id = outer.id
        if external is not None and external.trace == trace.id:
            parent_id = external.span  # The other tracer may have opened a span inside of ours.
        if trace.recorder is not self:
            # The outer span belongs to another node in this process. As part of its `LocalTrace`,
            # our span would start on our clock and end on that node's.
            parent = RemoteParent(
                trace.id, parent_id, trace.is_sampled, trace.propagated, trace.random_flag
            )
            root = self.received(kind, name, parent, fields, durations)
            root.trace.is_internal = trace.is_internal
            return root
        span_id = next(self._ids)
        return RecordedSpan(trace, parent_id, kind, name, fields, durations, span_id, self.now())

    def received(
        self,
        kind: str,
        name: str,
        parent: RemoteParent | None,
        fields: Mapping[str, Any] = EMPTY,
        durations: DurationSink | None = None,
    ) -> RecordedSpan:
        """Start a span for an incoming request, in a new trace if it has no parent."""
        if parent is None:
            # The trace starts here, so we choose its ID, and with it whether it is sampled.
            random_bits = self._random.getrandbits(128)
            trace_id = random_bits.to_bytes(16)
            is_sampled = (random_bits & SAMPLE_MASK) < self._sampled_below
            trace = LocalTrace(self, trace_id, NO_PARENT, is_sampled, EMPTY, self.clock_offset)
        else:
            trace = LocalTrace(
                self,
                parent.trace,
                parent.span,
                parent.is_sampled,
                parent.propagated,
                self.clock_offset,
                parent.random_flag,
            )

        span_id = next(self._ids)
        # Having `trace.parent` as its parent is what marks this span as the root in this process.
        return RecordedSpan(trace, trace.parent, kind, name, fields, durations, span_id, self.now())

    def handler(
        self, name: str, caller: bytes, metadata: Mapping[str, str], durations: DurationSink | None
    ) -> RecordedSpan:
        """Start the span for an RPC handler.

        Args:
            caller: The caller's trace context, from `RecordedSpan.encode_context` or
                `encode_event_context`.
            metadata: The call's metadata, which may contain headers to propagate.
        """
        if len(caller) == _CONTEXT.size:  # A call, whose headers are in its metadata.
            propagated = propagated_headers(metadata) if metadata else EMPTY
        elif len(caller) > _CONTEXT.size:  # An event, whose headers follow its context.
            propagated = unpack_headers(caller[_CONTEXT.size :])
        else:  # There is no trace to continue.
            return self.received("handler", name, parent=None, durations=durations)

        # This repeats `received`, to spare each call the creation of a `RemoteParent`.
        trace_id, parent_id, flags = _CONTEXT.unpack_from(caller)
        now = self.now()
        is_sampled = (flags & SAMPLED) != 0
        random_flag = flags & RANDOM
        trace = LocalTrace(
            self, trace_id, parent_id, is_sampled, propagated, self.clock_offset, random_flag
        )
        span_id = next(self._ids)
        return RecordedSpan(trace, parent_id, "handler", name, EMPTY, durations, span_id, now)

    def complete_block(self) -> None:
        """Start a new block of spans, evicting the oldest block if the buffer is full."""
        spans = self.open_block
        self.open_block = []
        self._blocks.append(_block(spans))

    def expire(self) -> None:
        """Evict the blocks whose spans all ended more than `trace.ttl` ago.

        A quiet process, such as a task child, would otherwise keep growing for hours.
        """
        cutoff = self.now() - self._ttl
        while self._blocks:
            _, spans = self._blocks[0]
            if any(span.started + span.duration > cutoff for span in spans):
                return
            self._blocks.popleft()

    @property
    def spans(self) -> list[RecordedSpan]:
        """All buffered spans, oldest first."""
        return [span for _, spans in self._all_blocks() for span in spans]

    def hand_over(self) -> list[PortableSpan]:
        """Remove the buffered spans, and return them for `adopt` in another process."""
        self.complete_block()
        spans: list[PortableSpan] = []
        while self._blocks:
            spans += map(_portable, self._blocks.popleft()[1])
        return spans

    def adopt(self, spans: list[PortableSpan]) -> None:
        """Record spans from another process on this machine, which has the same monotonic clock."""
        for trace, values in spans:
            span = RecordedSpan(LocalTrace(self, *trace), *values)
            timing = span.started, span.duration
            # Ending the span decides whether its trace is retained, but also measures it again.
            span.started = self.now() - span.duration
            span.end()
            span.started, span.duration = timing

    def _all_blocks(self) -> list[Block]:
        return [*self._blocks, _block(self.open_block)]

    def keep(self, span: RecordedSpan, *, is_sample: bool = False) -> None:
        """Queue the trace of a span that has just ended for storage, subject to the rate limit.

        Args:
            is_sample: Whether sampling is the only reason to retain the trace. If so, the trace is
                dropped unless the token bucket is more than half full, which reserves capacity for
                failed and slow traces.
        """
        if span.trace.is_internal:
            return
        now = self.now()
        trace_id = span.trace.id.hex()
        kind = _kind_of_trace(span)

        queued = self.retained.get(trace_id)
        if queued is not None:
            # The trace has already been admitted, so this span simply joins it.
            if len(queued) < limits.TRACE_SPANS_MAX:
                queued.append(span)
        elif self._admit_trace(span, kind, now, is_sample=is_sample):
            # Hold on to the spans, because a busy node may evict them soon.
            self.retained[trace_id] = self._find([trace_id])[-limits.TRACE_SPANS_MAX :]
        else:
            # Several spans of a dropped trace may get here, but it must count only once.
            is_root = span.parent == span.trace.parent
            if is_root:
                self.dropped += 1
            return

        if not is_sample:
            self._bucket.mark_recent(kind, now)

    def _admit_trace(
        self, span: RecordedSpan, kind: tuple[str, ...], now: float, *, is_sample: bool
    ) -> bool:
        """Take a token for a new trace, or return False if the bucket or the queue forbids it."""
        self._bucket.refill(now)
        if len(self.retained) >= limits.TRACES_WAITING:
            return False
        if self.is_cpu_short and not is_sample and self._bucket.is_recent(kind, now):
            return False
        return self._bucket.take(span, kind, now, is_sample=is_sample)

    def take_retained(self, trace: str) -> list[Span]:
        """Remove a trace from `retained` and return its spans, including any that ended since."""
        spans = {span.id: span for span in (*self.retained.pop(trace), *self._find([trace]))}
        return self._convert(list(spans.values()), limits.TRACE_SPANS_MAX)

    def read(self, traces: Collection[str], limit: int = limits.TRACE_SPANS_MAX) -> list[Span]:
        """Return the spans that belong to `traces`.

        If there are more than `limit`, failed spans and root spans take priority.
        """
        return self._convert(self._find(traces), limit)

    def _find(self, traces: Collection[str]) -> list[RecordedSpan]:
        wanted_ids = {bytes.fromhex(trace) for trace in traces}
        matches = []
        for trace_ids, spans in self._all_blocks():
            if not trace_ids.isdisjoint(wanted_ids):
                matches += [span for span in spans if span.trace.id in wanted_ids]
        return matches

    def _convert(self, spans: list[RecordedSpan], limit: int) -> list[Span]:
        if len(spans) > limit:
            # False sorts first, so this puts spans with errors ahead, and then root spans.
            spans.sort(key=lambda span: (not span.error, span.parent != span.trace.parent))
        return [ended for span in spans[:limit] for ended in self._finished_spans(span)]

    def close(self) -> None:
        """Discard all spans once the node has stopped.

        This breaks the reference cycle between the spans and the recorder. The garbage collector
        can't collect that cycle, because spans are untracked (`gc=False`) to avoid slowing down
        calls.
        """
        self.open_block = []
        self._blocks.clear()
        self.retained.clear()

    def forget(self, trace: str) -> None:
        """Delete the spans of a trace."""
        id = bytes.fromhex(trace)
        for _, spans in self._all_blocks():
            for span in [span for span in spans if span.trace.id == id]:
                spans.remove(span)

    def trace_ids(self) -> set[str]:
        """Return the IDs of the traces that have spans in memory."""
        return {id.hex() for ids, _ in self._all_blocks() for id in ids}

    def last_child_of(self, outer: RecordedSpan) -> RecordedSpan | None:
        """Return the direct child of `outer` that finished most recently."""
        blocks = reversed(self._all_blocks())
        spans = (span for _, spans in blocks for span in reversed(spans))
        return next((span for span in spans if span.parent == outer.id), None)

    def _finished_spans(self, span: RecordedSpan) -> Iterator[Span]:
        """Convert a span to a `Span`, and yield it followed by one span per call attempt."""
        trace = span.trace
        service = self.service
        if span.kind == "handler":  # A node may run several services. The name is SERVICE.ENDPOINT.
            service = span.name.rpartition(".")[0]
        span_id = f"{span.id:016x}"
        yield Span(
            trace=trace.id.hex(),
            id=span_id,
            kind=span.kind,
            name=span.name,
            node=self.node,
            service=service,
            time=span.started + trace.clock_offset,
            duration=span.duration,
            parent=f"{span.parent:016x}" if span.parent else "",
            error=span.error,
            fields=dict(span.fields),
            events=list(span.events),
            traceback="".join(span.traceback),
            rejected=_is_rejection(span.error, is_failure=span.is_failure),
        )

        for attempt in _attempts_of(span):
            yield Span(
                trace=trace.id.hex(),
                id=f"{attempt.id:016x}",
                kind="attempt",
                name=span.name,
                node=self.node,
                service=service,
                time=attempt.started + trace.clock_offset,
                duration=attempt.duration,
                parent=span_id,
                error=attempt.error,
                fields={"node": attempt.node},
                rejected=attempt.is_rejected,
            )


Block = tuple[set[bytes], list[RecordedSpan]]
"""A batch of spans and the set of their trace IDs, which lets lookups skip most blocks."""


def _block(spans: list[RecordedSpan]) -> Block:
    return {span.trace.id for span in spans}, spans


PortableSpan = tuple[tuple[Any, ...], tuple[Any, ...]]
"""The fields of a `LocalTrace` and of a `RecordedSpan`, each without the first."""


def _portable(span: RecordedSpan) -> PortableSpan:
    """Return a span without anything that another process might fail to unpickle."""
    trace = msgspec.structs.replace(span.trace, propagated={})
    fields = {name: to_field_value(value) for name, value in span.fields.items()}
    span = msgspec.structs.replace(
        span,
        name=safe_str(span.name),
        fields=fields,
        durations=None,
        _context_token=None,
        _outer=None,
        _external_token=None,
    )
    # Omit each one's first field, `trace.recorder` and `span.trace`, which stay in this process.
    return msgspec.structs.astuple(trace)[1:], msgspec.structs.astuple(span)[1:]


class ExternalTracer(Protocol):
    """The interface to another tracing library in this process (see `trace/_otel.py`)."""

    def parent(self) -> RemoteParent | None:
        """Return the external tracer's current span, if any."""

    def enter(self, span: RecordedSpan) -> object:
        """Activate `span` in the external tracer, and return a token to pass to `leave`."""

    def leave(self, token: Any) -> None: ...


_current: ContextVar[RecordedSpan | None] = ContextVar("microos_span", default=None)

replaced_traceparent: ContextVar[str] = ContextVar("microos_replaced_traceparent", default="")
"""The header that the last routed HTTP request came with. The call stands in for that span."""

external_tracer: ExternalTracer | None = None

recorders: list[SpanRecorder] = []
"""The recorders of all open nodes.

Spans that aren't associated with a particular node are recorded by the first recorder.
"""

_without_node = SpanRecorder(
    time.monotonic, time.time, SystemRandom(), sample=0.01, slow=1.0, rate=2, ttl=3600.0
)
"""Without a node there are no settings, so this recorder has their default values."""


def set_external_tracer(tracer: ExternalTracer) -> None:
    """Share the current span with another tracing library, throughout the process."""
    global external_tracer
    external_tracer = tracer


def current_recorder() -> SpanRecorder:
    """Return the recorder for a span that isn't associated with a particular node."""
    outer = current_span()
    if outer is not None:
        return outer.trace.recorder
    return recorders[0] if recorders else _without_node


def span(name: str, /, *, parent: Mapping[str, str] | None = None, **fields: Any) -> OpenSpan:
    """Return a span that measures the duration of a `with` block.

    The span is a child of the current span, or starts a new trace if there is none. If no node is
    open when the span is created, the span can't be queried later.

    Args:
        name: The name of the operation, such as `checkout`. Use a low-cardinality name, and put
            request-specific details in `fields`.
        parent: The headers of an incoming HTTP request. If given, the span continues the client's
            trace instead of the current trace. Defaults to None.
        fields: Attributes of this particular request, such as an order ID. Values other than
            numbers, booleans and None are converted to strings.

    Example:
        >>> with microos.span("checkout", order="o-1") as span:
        ...     span.event("paid")
    """
    values: Mapping[str, Any] = EMPTY
    if fields:
        values = {safe_str(key): to_field_value(value) for key, value in fields.items()}
    name = safe_str(name)[: limits.SPAN_NAME_LENGTH]
    recorder = current_recorder()
    if parent is not None:
        remote_parent = extract_parent(select_trace_headers(parent.items()))
        return OpenSpan(recorder.received("span", name, remote_parent, values))
    return OpenSpan(recorder.span("span", name, values))


def server_span(name: str, parent: Mapping[str, str] | None, **fields: Any) -> RecordedSpan:
    """Like `span`, but for an incoming HTTP request."""
    recorded = span(name, parent=parent, **fields)._span
    recorded.kind = SERVER
    return recorded


@contextmanager
def internal_work() -> Iterator[None]:
    """Hide the spans created in a block from trace searches.

    The web console polls continuously, and its requests would otherwise crowd out the application's
    traces.
    """
    outer = current_span()
    if outer is not None:  # The tracing middleware has already started a request span.
        outer.kind = INTERNAL
        outer.trace.is_internal = True
        yield
        return
    with current_recorder().span(INTERNAL, "read"):
        yield


def is_in_trace() -> bool:
    """Return whether a span is active or an external tracer could supply a parent span."""
    return _current.get() is not None or external_tracer is not None


def current_span() -> RecordedSpan | None:
    """Return the current span, or None outside of any span."""
    current = _current.get()
    # A span that has ended in another context couldn't take itself out of this one.
    while current is not None and current._is_abandoned:
        if external_tracer is not None:
            external = external_tracer.parent()
            if external is not None and external.span == current.id:
                external_tracer.leave(current._external_token)
        current = current._outer
        _current.set(current)
    return current


def headers() -> dict[str, str]:
    """Return the W3C Trace Context headers that propagate the current trace over HTTP.

    Pass them with an outgoing request, as in `httpx.post(url, headers=microos.trace.headers())`.
    Outside of a span, the result is empty.

    Example:
        >>> with microos.span("checkout"):
        ...     microos.trace.headers()
        {'traceparent': '00-...'}
    """
    current = current_span()
    if current is None:
        return {}
    trace = current.trace
    text = format_traceparent(trace.id, current.id, trace.is_sampled | trace.random_flag)
    return {"traceparent": text, **trace.propagated}


def request_headers(own: Mapping[str, str]) -> dict[str, str]:
    """Return the trace headers for a routed HTTP request that already has the headers `own`.

    If our baggage is only the routing entry `microos.split`, the request keeps its own baggage too.
    """
    # `trace/_otel.py` skips the span that this header names, because our call records the request.
    replaced_traceparent.set(own.get("traceparent", ""))
    sent = headers()
    entry = split_entry_of(sent.get("baggage", ""))
    if entry == sent.get("baggage"):
        sent["baggage"] = replace_split_entry(own.get("baggage", ""), entry)
    return sent


def to_field_value(value: Any) -> Any:
    """Convert a field value to an immutable type that every export format supports."""
    exceeds_64_bits = type(value) is int and abs(value) >= 1 << 63
    if type(value) in PRIMITIVE_TYPES and not exceeds_64_bits:
        return value
    return safe_str(value)[: limits.SPAN_TEXT_MAX]
