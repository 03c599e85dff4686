"""Records spans: what a program does, how long it takes, and for which request.

    with microos.span("checkout", order=order.id) as span:
        span.event("paid")

    one process                                  another process
    call shop.order
     └─ attempt ────────── id of the span ──────▶ handler shop.order
                                                  └─ checkout

The current span is a context variable. So spans that begin in its block become its children, also
those of tasks and threads that the block starts.

A node keeps its newest spans in memory, and sends none. A trace is worth keeping if a span has
failed or was slow, if it was sampled, or if the program says so. `trace/_traces.py` stores those.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar, Token
from itertools import count
from random import Random as SystemRandom
from struct import Struct
from typing import Any, Protocol, Self

import msgspec

from microos._base import limits
from microos._base.exceptions import unwrap_group
from microos._base.types import RandomSource
from microos._telemetry.log_record import text_of
from microos._telemetry.span import Span, SpanEvent
from microos._telemetry.trace_context import (
    NOTHING,
    SAMPLED,
    RemoteParent,
    header_of,
    parent_of,
    passed_on,
)
from microos.errors import RejectedError
from microos.settings import TraceSettings

PLAIN = {int, float, bool, type(None)}
"""Types of fields that are kept as they are."""

SAMPLE_RANGE = 1 << 56
"""The last seven bytes of a trace's id decide whether it is sampled."""

CANCELLED = "cancelled"
"""The error of a span that has ended without a result."""

OWN = "own"
"""Kind of the spans of a node's own work, which is no request."""

NO_REQUEST = {OWN, "commit"}
"""A node also commits changes on its own. Spans of these kinds alone never store a trace."""

SERVER = "server"
"""Kind of the spans of HTTP requests (`trace/_web.py`)."""

BURST = 10
"""A node may keep this many traces at once, and `trace.rate` per second in the long run."""

BLOCK = 50
"""Spans that are kept and dropped together, with an index of their traces."""

ATTEMPTS = 256
"""Ids reserved for each span: its own, and those of the attempts of a call."""

_caller = Struct(">16sQB")
"""The caller in a call: the ids of its trace and of its span, and whether the trace is sampled."""


class LocalTrace(msgspec.Struct, eq=False, gc=False):
    """The spans of one trace that one request has caused in this process."""

    recorder: SpanRecorder
    id: bytes
    parent: int
    """The caller's span; 0 if the trace begins here."""
    is_sampled: bool
    passed_on: Mapping[str, str]
    """Headers of other programs (`trace_context.py`)."""
    ahead: float
    """How far the wall clock was ahead of `SpanRecorder.now` when it began [s]."""
    is_kept: bool = False
    """Whether a span has failed, or the program wants to keep the trace."""


class CallAttempt(msgspec.Struct, frozen=True, gc=False):
    """One attempt of a call. It is part of the call's span, and becomes a span when it is read."""

    id: int
    node: str
    began: float
    duration: float
    error: str


class DurationSink(Protocol):
    """Counts the durations of spans (`_telemetry/durations.py`)."""

    def add(self, name: str, error: str, duration: float) -> None: ...


class OpenSpan(msgspec.Struct, eq=False, gc=False):
    """A span that has not ended. `microos.span` returns it."""

    _trace: LocalTrace
    _parent: int
    _kind: str
    name: str
    _fields: Mapping[str, Any]
    _durations: DurationSink | None
    _id: int
    _began: float
    duration: float = 0.0
    """Seconds from start to end; 0 while the span is open."""
    error: str = ""
    """The type and message of the exception that ended the span, or empty."""
    _events: tuple[SpanEvent, ...] = ()
    _node: str = ""
    """The node that answered, if the first attempt succeeded. It lasted as long as the call."""
    _attempts: tuple[CallAttempt, ...] = ()
    """All attempts, if the first one failed or was hedged."""
    _token: Token[OpenSpan | None] | None = None
    _other_token: Any = None

    def __repr__(self) -> str:
        return f"<OpenSpan {self.name}>"

    def __setitem__(self, name: str, value: Any) -> None:
        """Set a field. Values that are no text, number or boolean are converted to text."""
        self._fields = {**self._fields, text_of(name): plain(value)}

    def event(self, text: str) -> None:
        """Note that something has happened now."""
        if len(self._events) < limits.SPAN_EVENTS_MAX:
            now = self._trace.recorder.now() + self._trace.ahead
            self._events = (*self._events, SpanEvent(now, text_of(text)[: limits.SPAN_TEXT_MAX]))

    def keep(self) -> None:
        """Keep this trace, whether or not it is slow or fails."""
        self._trace.is_kept = True

    def _packed(self, attempt: int) -> bytes:
        """Return what a request to another node says about its caller."""
        trace = self._trace
        return _caller.pack(trace.id, self._id + attempt, trace.is_sampled)

    def _attempted(self, number: int, node: str, took: float, error: str) -> None:
        """Add an attempt that has ended. If the first one succeeds, setting `node` is enough.

        Args:
            number: From 1.
            node: The name of the node that was called.
            took: Its duration [s].
            error: From `describe`, or empty.
        """
        began = max(self._began, self._trace.recorder.now() - took)
        self._attempts += (CallAttempt(self._id + number, node, began, took, error),)

    def _end(self, error: BaseException | None = None) -> None:
        """End the span, unless its block does."""
        trace = self._trace
        recorder = trace.recorder
        took = self.duration = recorder.now() - self._began
        if error is not None:
            self.error = self._describe(error)
        recorder.new.append(self)
        if len(recorder.new) >= BLOCK:
            recorder.complete_block()
        if self._parent == trace.parent:
            trace.passed_on = NOTHING  # It would stay in memory as long as the span.
            is_worth_it = trace.is_kept or took >= recorder.slow
            if (is_worth_it or trace.is_sampled) and self._kind not in NO_REQUEST:
                recorder.keep(trace.id, is_sample=not is_worth_it)
        if self._durations is not None:
            self._durations.add(self.name, self.error, took)

    def _describe(self, error: BaseException) -> str:
        """Return the type and the text of an error. Keep the trace because of it."""
        error = unwrap_group(error)
        if not isinstance(error, Exception):
            return CANCELLED  # Also by KeyboardInterrupt and SystemExit.
        if not isinstance(error, RejectedError):  # That is the fault of its caller.
            self._trace.is_kept = True
        return f"{type(error).__name__}: {text_of(error)}"[: limits.SPAN_TEXT_MAX]

    def __enter__(self) -> Self:
        self._token = _current.set(self)
        if joined is not None:
            self._other_token = joined.enter(self)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if joined is not None:
            joined.leave(self._other_token)
        assert self._token is not None
        try:
            _current.reset(self._token)
        except ValueError:  # The block ends in another context, as in FastAPI's threads.
            pass
        self._token = None  # It refers to the outer span.
        self._end(error)

    @contextmanager
    def _as_current(self) -> Iterator[None]:
        """Make it the current span of a block. It does not end with the block."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)


class SpanRecorder:
    """The newest spans of one node. Safe in every thread.

    Args:
        now: Returns the time that measures durations [s].
        wall: Returns the wall-clock time [s].
    """

    def __init__(
        self,
        now: Callable[[], float],
        wall: Callable[[], float],
        random: RandomSource,
        settings: TraceSettings,
    ) -> None:
        self.now = now
        self._wall = wall
        self.synchronize()
        self._random = random
        self._ids = count(random.getrandbits(54) * ATTEMPTS, ATTEMPTS)
        """Of the next spans. They differ within a trace, so they need not be random."""
        self._sampled_below = int(settings.sample * SAMPLE_RANGE)
        self.slow = settings.slow
        self.node = ""
        """The name of the node."""
        self.service = ""
        """The first service of the node. Spans that are no calls belong to it."""
        self.new: list[OpenSpan] = []
        """The last spans that have ended."""
        self._blocks: deque[Block] = deque(maxlen=limits.SPANS_MAX // BLOCK - 1)
        """The earlier ones."""
        self.kept: dict[str, list[Span]] = {}
        """Traces to store, with their spans so far. `trace/_traces.py` removes them."""
        self.dropped = 0
        """Number of traces that were worth keeping, but are too many."""
        self._rate = settings.rate
        self._allowed = float(BURST if settings.rate else 0)
        self._counted_at = now()

    def synchronize(self) -> None:
        """Read the wall clock. Call it every second, because the clock may be corrected."""
        self.ahead = self._wall() - self.now()
        """How far the wall clock is ahead of `now` [s]."""

    def span(
        self,
        kind: str,
        name: str,
        fields: Mapping[str, Any] = NOTHING,
        durations: DurationSink | None = None,
    ) -> OpenSpan:
        """Begin a span within the current one, or a new trace."""
        outer, id, now = _current.get(), next(self._ids), self.now()
        other = None if joined is None else joined.parent()
        if outer is None:
            trace = self._trace(other)
            return OpenSpan(trace, trace.parent, kind, name, fields, durations, id, now)
        parent = outer._id
        if other is not None and other.trace == outer._trace.id:
            parent = other.span
        return OpenSpan(outer._trace, parent, kind, name, fields, durations, id, now)

    def received(
        self,
        kind: str,
        name: str,
        parent: RemoteParent | None,
        fields: Mapping[str, Any] = NOTHING,
        durations: DurationSink | None = None,
    ) -> OpenSpan:
        """Begin a span for a request of another process, or a new trace if it has no parent."""
        id, now = next(self._ids), self.now()
        trace = self._trace(parent)
        return OpenSpan(trace, trace.parent, kind, name, fields, durations, id, now)

    def _trace(self, parent: RemoteParent | None) -> LocalTrace:
        """Continue the trace of a parent, or begin a new one."""
        if parent is None:
            number = self._random.getrandbits(128)
            is_sampled = number % SAMPLE_RANGE < self._sampled_below
            id = number.to_bytes(16, "big")
            return LocalTrace(self, id, 0, is_sampled, NOTHING, self.ahead)
        id, is_sampled = parent.trace, parent.is_sampled
        return LocalTrace(self, id, parent.span, is_sampled, parent.passed_on, self.ahead)

    def handler(
        self, name: str, caller: bytes, metadata: Mapping[str, str], durations: DurationSink
    ) -> OpenSpan:
        """Begin the span of a handler.

        Args:
            caller: `OpenSpan._packed` of the caller.
            metadata: Of the call.
        """
        if len(caller) != _caller.size:
            return self.received("handler", name, None, durations=durations)
        id, parent, flags = _caller.unpack(caller)
        now = self.now()
        others = passed_on(metadata) if metadata else NOTHING
        trace = LocalTrace(self, id, parent, bool(flags & SAMPLED), others, self.ahead)
        number = next(self._ids)
        return OpenSpan(trace, parent, "handler", name, NOTHING, durations, number, now)

    def complete_block(self) -> None:
        """Begin a new block of spans. Drop the oldest block if there are too many."""
        new, self.new = self.new, []
        self._blocks.append(_block(new))

    @property
    def spans(self) -> list[OpenSpan]:
        """Those that have ended, the oldest first."""
        return [span for _, spans in self._all_blocks() for span in spans]

    def _all_blocks(self) -> list[Block]:
        return [*self._blocks, _block(self.new)]

    def keep(self, trace: bytes, *, is_sample: bool = False) -> None:
        """Let a trace be stored, unless there are too many.

        Args:
            is_sample: It has neither failed nor was it slow. Such traces never use the second half
                of the allowance.
        """
        now, id = self.now(), trace.hex()
        self._allowed = min(BURST, self._allowed + (now - self._counted_at) * self._rate)
        self._counted_at = now
        needed = 1.0 + (BURST / 2 if is_sample else 0.0)
        if id in self.kept or self._allowed < needed or len(self.kept) >= limits.TRACES_WAITING:
            self.dropped += id not in self.kept
            return
        self._allowed -= 1.0
        # A busy node may soon replace them by newer ones.
        self.kept[id] = self.read([id])

    def read(self, traces: Collection[str]) -> list[Span]:
        """Return the spans of some traces. If there are too many, return the most important."""
        ids = {bytes.fromhex(trace): None for trace in traces}
        found = [
            span
            for known, spans in self._all_blocks()
            if not known.isdisjoint(ids)
            for span in spans
            if span._trace.id in ids
        ]
        if len(found) > limits.TRACE_SPANS_MAX:
            found.sort(key=lambda span: (not span.error, span._parent != span._trace.parent))
        return [ended for span in found[: limits.TRACE_SPANS_MAX] for ended in self._ended(span)]

    def close(self) -> None:
        """Delete all spans, when the node has ended.

        They refer to this recorder. The garbage collector ignores them (`gc=False`), because its
        work for thousands of spans would slow down every call.
        """
        self.new = []
        self._blocks.clear()

    def forget(self, trace: str) -> None:
        """Delete the spans of a trace."""
        id = bytes.fromhex(trace)
        for _, spans in self._all_blocks():
            for span in [span for span in spans if span._trace.id == id]:
                spans.remove(span)

    def first_spans(self, accept: Callable[[OpenSpan], bool], limit: int) -> list[Span]:
        """Return the newest spans with which a request has begun, the newest first.

        An HTTP request may belong to the trace of a program that records it elsewhere.
        """
        found: list[Span] = []
        for span in reversed(self.spans):
            is_first = not span._parent or (
                span._kind == SERVER and span._parent == span._trace.parent
            )
            if is_first and span._kind not in NO_REQUEST and accept(span):
                found.append(next(self._ended(span)))
                if len(found) == limit:
                    break
        return found

    def last_within(self, outer: OpenSpan) -> OpenSpan | None:
        """Return the span that has ended last of those that began directly within another one."""
        blocks = reversed(self._all_blocks())
        spans = (span for _, spans in blocks for span in reversed(spans))
        return next((span for span in spans if span._parent == outer._id), None)

    def _ended(self, span: OpenSpan) -> Iterator[Span]:
        """Yield a span, and its attempts."""
        trace = span._trace
        service = self.service
        if span._kind == "handler":
            service = span.name.rpartition(".")[0]

        def span_of(
            id: int, parent: int, kind: str, began: float, duration: float, error: str, **more: Any
        ) -> Span:
            return Span(
                trace=trace.id.hex(),
                id=f"{id:016x}",
                kind=kind,
                name=span.name,
                node=self.node,
                service=service,
                time=began + trace.ahead,
                duration=duration,
                parent=f"{parent:016x}" if parent else "",
                error=error,
                **more,
            )

        yield span_of(
            span._id,
            span._parent,
            span._kind,
            span._began,
            span.duration,
            span.error,
            fields=dict(span._fields),
            events=list(span._events),
        )
        only = CallAttempt(span._id + 1, span._node, span._began, span.duration, "")
        for each in (*([only] if span._node else []), *span._attempts):
            fields = {"node": each.node}
            yield span_of(
                each.id, span._id, "attempt", each.began, each.duration, each.error, fields=fields
            )


Block = tuple[set[bytes], list[OpenSpan]]
"""The ids of some traces, and their spans. Without the ids, a search would read every span."""


def _block(spans: list[OpenSpan]) -> Block:
    return {span._trace.id for span in spans}, spans


class ExternalTracer(Protocol):
    """Another recorder of spans in this process (`trace/_otel.py`)."""

    def parent(self) -> RemoteParent | None:
        """Return its current span."""

    def enter(self, span: OpenSpan) -> object:
        """Make our span its current one. The result is passed to `leave`."""

    def leave(self, token: Any) -> None: ...


_current: ContextVar[OpenSpan | None] = ContextVar("microos_span", default=None)

joined: ExternalTracer | None = None

recorders: list[SpanRecorder] = []
"""Those of the open nodes of this process. The first one records what belongs to no node."""

_without_node = SpanRecorder(time.monotonic, time.time, SystemRandom(), TraceSettings())


def span(name: str, /, *, parent: Mapping[str, str] | None = None, **fields: Any) -> OpenSpan:
    """Return a span of this program. It lasts as long as its block.

        with microos.span("checkout", order=order.id) as span: ...

    Without an open node, nothing is recorded.

    Args:
        name: The same for all requests of a kind, such as `checkout`.
        parent: Headers of an HTTP request. The span belongs to the trace of its caller.
        fields: What distinguishes this request, such as its order.
    """
    found = {text_of(key): plain(value) for key, value in fields.items()} if fields else NOTHING
    name = text_of(name)[: limits.SPAN_NAME_LENGTH]
    outer = _current.get()
    if outer is not None:
        recorder = outer._trace.recorder
    else:
        recorder = recorders[0] if recorders else _without_node
    if parent is not None:
        lowered = {key.lower(): value for key, value in parent.items()}
        return recorder.received("span", name, parent_of(lowered), found)
    return recorder.span("span", name, found)


@contextmanager
def own_work() -> Iterator[None]:
    """Keep the spans of a block out of the list of traces.

    The web console reads all the time. Its requests would displace those of the program.
    """
    outer = _current.get()
    if outer is not None:  # The program records its HTTP requests.
        outer._kind = OWN
        yield
        return
    recorder = recorders[0] if recorders else _without_node
    with recorder.span(OWN, "read"):
        yield


def is_in_trace() -> bool:
    """Return whether the next span may belong to a trace that has begun."""
    return _current.get() is not None or joined is not None


def current_span() -> OpenSpan | None:
    """Return the span whose block runs here."""
    return _current.get()


def headers() -> dict[str, str]:
    """Return the headers that continue this trace in another program, for an HTTP request.

    httpx.post(url, headers=microos.trace.headers())
    """
    current = _current.get()
    if current is None:
        return {}
    trace = current._trace
    text = header_of(trace.id, current._id, is_sampled=trace.is_sampled)
    return {"traceparent": text, **trace.passed_on}


def plain(value: Any) -> Any:
    """Return a value that does not change and that every format can carry."""
    if type(value) in PLAIN and not (type(value) is int and abs(value) >= 1 << 63):
        return value
    return text_of(value)[: limits.SPAN_TEXT_MAX]
