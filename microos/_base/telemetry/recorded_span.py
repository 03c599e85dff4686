"""A span while its node records it, and which span is the current one.

    one process                                  another process
    call shop.order
     └─ attempt ───────────── span ID ──────────▶ handler shop.order
                                                  └─ checkout

The current span is stored in a context variable, so a span that is started inside another span's
`with` block becomes a child of that span. This also applies in tasks and threads that inherit the
block's context.

Threads: any. A span belongs to one operation.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar, Token
from struct import Struct
from typing import Any, Protocol, Self

import msgspec

from microos._base import limits
from microos._base.concurrency.blocks import restore
from microos._base.failures.exceptions import is_load_symptom, unwrap_group
from microos._base.telemetry.durations import SERVER_ERROR, is_callers_fault
from microos._base.telemetry.log_record import describe_error, safe_str
from microos._base.telemetry.span import CANCELLED, NON_REQUEST_KINDS, SERVER, SpanEvent
from microos._base.telemetry.trace_context import RemoteParent, pack_headers, propagated_headers
from microos._base.telemetry.tracebacks import capture_traceback
from microos.errors import RemoteError

PRIMITIVE_TYPES = {int, float, bool, type(None)}
"""Field types that are stored without conversion."""

BUFFERED_HEADERS_MAX = 600
"""Longer propagated headers are released when a request ends, to bound the buffer's memory."""

WITHOUT_TRACEBACK = {"call", "publish", "store", "config", "lock", "step", *NON_REQUEST_KINDS}
"""Span kinds that end before their exception reaches the code that started the operation."""

BLOCK_SIZE = 50
"""Spans are buffered and evicted in blocks of this size, each indexed by trace ID."""

NO_PARENT = 0
"""The parent ID of the span with which a trace starts."""

CALL_CONTEXT = Struct(">16sQB")
"""The trace context that a call carries: trace ID, parent span ID and trace flags."""


class SpanSink(Protocol):
    """The part of the `SpanRecorder` that a span uses (`span_recorder.py`)."""

    now: Callable[[], float]
    slow: float
    open_block: list[RecordedSpan]

    def complete_block(self) -> None: ...

    def keep(self, span: RecordedSpan, *, is_sample: bool = False) -> None: ...


class LocalTrace(msgspec.Struct, eq=False, gc=False):
    """The state shared by all spans that one request creates in this process."""

    recorder: SpanSink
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
        return CALL_CONTEXT.pack(trace.id, self.id + attempt, trace.is_sampled | trace.random_flag)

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
        is_rejected = is_rejection(text, is_failure=is_failure)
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
            self._outer = None if _current.get() is None else current_span()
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

        if self._context_token is not None:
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


def is_rejection(error: str, *, is_failure: bool) -> bool:
    return not is_failure and error not in ("", CANCELLED)


def to_field_value(value: Any) -> Any:
    """Convert a field value to an immutable type that every export format supports."""
    exceeds_64_bits = type(value) is int and abs(value) >= 1 << 63
    if type(value) in PRIMITIVE_TYPES and not exceeds_64_bits:
        return value
    return safe_str(value)[: limits.SPAN_TEXT_MAX]


class ExternalTracer(Protocol):
    """The interface to another tracing library in this process (see `trace/_otel.py`)."""

    def parent(self) -> RemoteParent | None:
        """Return the external tracer's current span, if any."""

    def enter(self, span: RecordedSpan) -> object:
        """Activate `span` in the external tracer, and return a token to pass to `leave`."""

    def leave(self, token: Any) -> None: ...


_current: ContextVar[RecordedSpan | None] = ContextVar("microos_span", default=None)

external_tracer: ExternalTracer | None = None


def set_external_tracer(tracer: ExternalTracer) -> None:
    """Share the current span with another tracing library, throughout the process."""
    global external_tracer
    external_tracer = tracer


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
