"""The OpenTelemetry integration for traces, which requires the `otel` extra.

Once you call `microos.trace.bridge_opentelemetry()`, spans created by this process's OpenTelemetry
instrumentation (for FastAPI or SQLAlchemy, for example) are recorded in the same traces as microos
spans, and appear in `microos trace`.

The setting `trace.instrument` (`_instrumentation.py`) asks for less, and needs no `TracerProvider`.
It only records calls to libraries, as children of the current microos span. Unlike the bridge, it
leaves OpenTelemetry's context alone. Otherwise, a provider that the application has set up would
adopt our sampling decision, and lose 99% of its spans.
"""

# A provider uses a thread pool after a fork, and deadlocks unless the pool's hook has run first.
import concurrent.futures.thread  # noqa: F401
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from http import HTTPMethod
from importlib.metadata import entry_points
from typing import Any
from weakref import WeakSet

from microos._base import limits
from microos._base.addresses.urls import redact_request_url
from microos._base.failures.exceptions import redact_pydantic_input
from microos._base.python.extras import missing_extra
from microos._base.telemetry import span_recorder
from microos._base.telemetry.durations import SERVER_ERROR
from microos._base.telemetry.log_record import safe_excerpt, safe_str
from microos._base.telemetry.recorded_span import (
    NO_PARENT,
    RecordedSpan,
    current_span,
    set_external_tracer,
    to_field_value,
)
from microos._base.telemetry.span import Span, SpanEvent, exception_attributes
from microos._base.telemetry.trace_context import (
    EMPTY,
    RANDOM,
    SAMPLED,
    RemoteParent,
    propagated_headers,
)
from microos._base.telemetry.trace_headers import replaced_traceparent
from microos.errors import RejectedError, UnavailableError

try:
    from opentelemetry import context, trace
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import Event as OtelEvent
    from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
    from opentelemetry.sdk.trace.sampling import ALWAYS_ON, Decision, ParentBased, StaticSampler
    from opentelemetry.trace import (
        SpanContext,
        SpanKind,
        Status,
        StatusCode,
        TraceFlags,
        TraceState,
    )

    # The exporter brings this. If it failed first, the error would name the `requests` extra.
    import requests  # isort: skip
except ImportError as error:
    raise ImportError(missing_extra("the OpenTelemetry bridge", "otel")) from error

KINDS = {
    "call": SpanKind.CLIENT,
    "attempt": SpanKind.CLIENT,
    "handler": SpanKind.SERVER,
    "publish": SpanKind.PRODUCER,
    **{kind.name.lower(): kind for kind in SpanKind},
}

URL_ATTRIBUTES = ("http.url", "http.target", "url.full", "url.path")

PARAMETER_ATTRIBUTES = ("db.statement.parameters", "db.query.parameter")
"""The prefixes of the attributes that hold a query's values, which may be secrets."""

_bridged: WeakSet[TracerProvider] = WeakSet()
"""The providers all of whose spans are recorded."""


def bridge_opentelemetry(provider: TracerProvider | None = None) -> None:
    """Combine OpenTelemetry spans and microos spans into the same traces.

    Call this function once, at startup. It requires the `otel` extra.

    Args:
        provider: The OpenTelemetry SDK's `TracerProvider`. Defaults to the global provider.

    Raises:
        TypeError: If no provider is given and the application hasn't configured a global provider.
    """
    chosen = provider or trace.get_tracer_provider()
    if not isinstance(chosen, TracerProvider):
        raise TypeError(
            "no OpenTelemetry TracerProvider is configured, so spans would be discarded; call "
            "opentelemetry.trace.set_tracer_provider first, or pass a provider"
        )
    chosen.add_span_processor(_OtelSpanProcessor())
    _bridged.add(chosen)
    set_external_tracer(_OtelTracer())


class _OtelTracer:
    """Keeps the current span in sync between microos and OpenTelemetry."""

    def parent(self) -> RemoteParent | None:
        current = trace.get_current_span().get_span_context()
        if not current.is_valid:
            return None
        propagated = EMPTY
        if current.trace_state:
            propagated = propagated_headers({"tracestate": current.trace_state.to_header()})
        return RemoteParent(
            current.trace_id.to_bytes(16, "big"),
            current.span_id,
            bool(current.trace_flags & SAMPLED),
            propagated,
            current.trace_flags & RANDOM,
        )

    def enter(self, span: RecordedSpan) -> context.Context:
        previous = context.get_current()
        context.attach(_as_parent(span))
        return previous

    def leave(self, token: context.Context) -> None:
        context.attach(token)  # `detach` only works in the task that has called `attach`.


class _OtelSpanProcessor(SpanProcessor):
    """Copies OpenTelemetry spans into the node's recorder."""

    def on_end(self, span: ReadableSpan) -> None:
        """Record a finished span."""
        if not span_recorder.recorders:
            return  # No node is open in this process.
        span_context = span.get_span_context()
        if span_context is None or not span.start_time or not span.end_time:
            return  # Without its IDs and its times, a span has no place in a trace.

        # Start a copy in the same trace and under the same parent.
        parent = RemoteParent(
            trace=span_context.trace_id.to_bytes(16, "big"),
            span=span.parent.span_id if span.parent else NO_PARENT,
            is_sampled=bool(span_context.trace_flags & SAMPLED),
        )
        fields = _redacted_fields(span)
        node_recorder = span_recorder.recorders[0]  # The span doesn't say which node it belongs to.
        ours = node_recorder.received(span.kind.name.lower(), _redacted_name(span), parent, fields)
        ours.id = span_context.span_id  # Its children refer to it by this ID.

        # OpenTelemetry counts nanoseconds.
        start_time = span.start_time / 1e9
        duration = (span.end_time - span.start_time) / 1e9
        # Our copy has only just started and is about to end, so backdate it by the duration.
        ours.started -= duration
        # That is on the monotonic clock. The recorder adds the trace's offset to get Unix time, so
        # choose the offset that yields the original's start time.
        ours.trace.clock_offset = start_time - ours.started

        ours.events = tuple(SpanEvent(event.timestamp / 1e9, event.name) for event in span.events)
        if span.status.status_code is StatusCode.ERROR:
            _copy_failure(span, ours)
        ours.end()


def _copy_failure(span: ReadableSpan, ours: RecordedSpan) -> None:
    """Give our copy of a failed span its error, and the traceback of its last exception."""
    ours.fail(safe_excerpt(span.status.description or "error", limits.SPAN_TEXT_MAX))
    for event in span.events:
        attributes = event.attributes or {}
        if stack := attributes.get("exception.stacktrace"):
            redacted = redact_pydantic_input(safe_str(stack))
            ours.traceback = (redacted[-limits.TRACEBACK_LENGTH :],)


class _LibraryTracing(trace.TracerProvider):
    """The provider that `trace.instrument` gives to instrumentors.

    An instrumentor accepts only one provider, and only once. This one therefore offers each span to
    the application's provider first, which may be set up later, and would otherwise get nothing.
    """

    def __init__(self) -> None:
        self.scopes: set[str] = set()
        """The modules of the instrumentors, which name their tracers."""
        self._watched: WeakSet[TracerProvider] = WeakSet()
        # An unsampled trace is still stored if it turns out to be slow, so it needs its spans.
        record_only = StaticSampler(Decision.RECORD_ONLY)
        sampler = ParentBased(
            ALWAYS_ON, remote_parent_not_sampled=record_only, local_parent_not_sampled=record_only
        )
        self._own = TracerProvider(sampler, Resource.get_empty(), shutdown_on_exit=False)
        self.watch(self._own)

    def watch(self, provider: trace.TracerProvider) -> None:
        """Record the library spans of a provider, unless it is only a placeholder."""
        if isinstance(provider, TracerProvider) and provider not in self._watched:
            # The lock keeps two threads from adding a processor each.
            with _watching:
                if provider not in self._watched:
                    provider.add_span_processor(_LibrarySpanProcessor(provider, self.scopes))
                    self._watched.add(provider)

    def get_tracer(self, *arguments: Any, **options: Any) -> trace.Tracer:
        # Until the application sets a provider, its tracer is a proxy that records nothing.
        theirs = trace.get_tracer_provider().get_tracer(*arguments, **options)
        return _LibraryTracer(self, theirs, self._own.get_tracer(*arguments, **options))


class _LibraryTracer(trace.Tracer):
    """Starts a span with the application's tracer or, if that doesn't record it, with ours."""

    def __init__(self, tracing: _LibraryTracing, theirs: trace.Tracer, ours: trace.Tracer) -> None:
        self._tracing = tracing
        self._theirs = theirs
        self._ours = ours

    def start_span(self, name: str, context: Any = None, *arguments: Any, **options: Any) -> Any:
        self._tracing.watch(trace.get_tracer_provider())
        theirs = self._theirs.start_span(name, context, *arguments, **options)
        current = current_span()
        if current is None or theirs.is_recording():
            return theirs
        is_request = any(name in URL_ATTRIBUTES for name in options.get("attributes") or ())
        if is_request and current.kind == "attempt":
            # The router records this request, so its headers must go on naming the attempt.
            return trace.get_current_span(_as_parent(current))
        # The parent only decides which trace an outgoing request's headers continue.
        if theirs.get_span_context().is_valid:
            parent = trace.set_span_in_context(theirs)
        else:
            parent = _as_parent(current)
        return self._ours.start_span(name, parent, *arguments, **options)

    @contextmanager
    def start_as_current_span(  # type: ignore[override]
        self, name: str, *arguments: Any, end_on_exit: bool = True, **options: Any
    ) -> Iterator[trace.Span]:
        span = self.start_span(name, *arguments, **options)
        with trace.use_span(
            span,
            end_on_exit,
            options.get("record_exception", True),
            options.get("set_status_on_exception", True),
        ):
            yield span


class _LibrarySpanProcessor(SpanProcessor):
    """Records queries and outgoing requests as children of the current microos span."""

    def __init__(self, provider: TracerProvider, scopes: set[str]) -> None:
        self._provider = provider
        self._scopes = scopes

    def on_end(self, span: ReadableSpan) -> None:
        """Record a finished span. This runs in the context of the code that made the call."""
        outer = current_span()
        scope = span.instrumentation_scope
        if outer is None:
            return
        if self._provider in _bridged:
            return  # The bridge records this span already.
        if scope is None or scope.name not in self._scopes:
            return  # It doesn't come from one of our instrumentors.
        assert span.context and span.start_time and span.end_time
        if f"-{span.context.span_id:016x}-" in replaced_traceparent.get():
            return  # It encloses one of our adapters, which has recorded the request as a call.
        fields = {
            name: value
            for name, value in _redacted_fields(span).items()
            if value != "" and not name.startswith(PARAMETER_ATTRIBUTES)
        }
        name = _redacted_name(span)[: limits.SPAN_NAME_LENGTH]
        ours = span_recorder.recorder_of(outer).span("client", name, fields)
        ours.id = span.context.span_id  # The server's span names this one as its parent.
        ours.started -= (span.end_time - span.start_time) / 1e9
        if span.status.status_code is StatusCode.ERROR:
            _record_library_error(span, ours, fields)
        ours.end()


def _record_library_error(span: ReadableSpan, ours: RecordedSpan, fields: dict[str, Any]) -> None:
    status = fields.get("http.response.status_code") or fields.get("http.status_code")
    if isinstance(status, int) and status < SERVER_ERROR:
        ours.error = f"status {status}"  # This is a rejection.
    elif status:
        ours.fail(f"status {status}")
    else:
        # Keep only the exception's type, because its message may quote the parameters.
        exception_type, _, _ = (span.status.description or "error").partition(":")
        ours.fail(exception_type)


def _redacted_fields(span: ReadableSpan) -> dict[str, Any]:
    """Return a span's attributes, without the query and the tokens of its URL."""
    attributes = span.attributes or {}
    route = str(attributes.get("http.route", "")) or None
    fields = {}
    for name, value in attributes.items():
        if name in URL_ATTRIBUTES:
            fields[name] = to_field_value(redact_request_url(str(value), route))
        elif name != "url.query":
            fields[name] = to_field_value(value)
    return fields


def _redacted_name(span: ReadableSpan) -> str:
    """Return a span's name. That of a request without a known route may end with its path."""
    attributes = span.attributes or {}
    method, slash, path = span.name.partition(" /")
    if slash and "http.route" not in attributes and method in HTTPMethod.__members__:
        return f"{method} {redact_request_url(f'/{path}')}"
    return span.name


_watching = threading.Lock()
_library_tracing = cache(_LibraryTracing)


def enable_instrumentors(instrumentors: Sequence[Any]) -> None:
    """Record the spans of these instrumentors, and enable those that the application hasn't."""
    tracing = _library_tracing()
    tracing.watch(trace.get_tracer_provider())
    for each in instrumentors:
        tracing.scopes.add(type(each).__module__)
        if not each.is_instrumented_by_opentelemetry:
            each.instrument(tracer_provider=tracing, skip_dep_check=True)


def _as_parent(span: RecordedSpan) -> context.Context:
    """Return OpenTelemetry's current context, with `span` as its current span."""
    ours = span.trace
    flags = ours.random_flag
    if ours.is_sampled:
        flags |= SAMPLED
    state = ours.propagated.get("tracestate", "")
    span_context = _context_of(ours.id.hex(), f"{span.id:016x}", flags, state)
    return trace.set_span_in_context(trace.NonRecordingSpan(span_context))


def _context_of(trace_id: str, span_id: str, flags: int = SAMPLED, state: str = "") -> SpanContext:
    return SpanContext(
        int(trace_id, 16),
        int(span_id, 16),
        is_remote=False,
        trace_flags=TraceFlags(flags),
        trace_state=_parse_state(state) if state else None,
    )


def _parse_state(header: str) -> TraceState:
    """Parse a `tracestate` header. OpenTelemetry would drop all of it because of a repeated key."""
    entries: dict[str, str] = {}
    for entry in header.split(","):
        key, _, value = entry.partition("=")
        entries.setdefault(key, value)
    return TraceState(list(entries.items()))


def to_otlp(url: str, timeout: float) -> Callable[[Sequence[Span]], None]:
    """Return a function that exports spans to an OTLP collector.

    Source: https://opentelemetry.io/docs/specs/otlp/#retryable-response-codes
    """
    # OpenTelemetry's exporter only says whether it has failed, and takes a redirect for a success.
    # To tell an outage from a rejection, we watch the requests that it makes.
    session = _otlp_session()
    send_request = session.send
    problem = ""
    is_outage = False

    def send_watched(request: Any, **options: Any) -> Any:
        nonlocal problem, is_outage
        try:
            response = send_request(request, **options)
        except OSError as error:
            problem, is_outage = f"the collector is unreachable ({type(error).__name__})", True
            raise
        status = response.status_code
        problem = "" if status < 300 else f"the collector responded with status {status}"
        is_outage = status in (429, 502, 503, 504)
        return response

    session.send = send_watched
    exporter = OTLPSpanExporter(url, timeout=timeout, session=session)

    def send(spans: Sequence[Span]) -> None:
        nonlocal problem, is_outage
        problem, is_outage = "the spans can't be sent; see OpenTelemetry's log", False
        with suppress(OSError):  # Older exporters raise if the connection fails.
            exporter.export([_to_readable_span(span) for span in spans])
        if problem:
            raise UnavailableError(problem) if is_outage else RejectedError(problem)

    return send


def _otlp_session() -> Any:
    """Return the HTTP session that OpenTelemetry's exporter would use if it weren't given one."""
    for signal in ("", "TRACES_"):
        if name := os.environ.get(f"OTEL_PYTHON_EXPORTER_OTLP_HTTP_{signal}CREDENTIAL_PROVIDER"):
            return entry_points(group="opentelemetry_otlp_credential_provider")[name].load()()
    return requests.Session()


def _to_readable_span(span: Span) -> ReadableSpan:
    """Convert a span to the type that OpenTelemetry exporters expect."""
    resource = {"service.name": span.service or span.node, "service.instance.id": span.node}
    fields: dict[str, Any] = {
        name: value for name, value in span.fields.items() if value is not None
    }
    # A rejection or a cancellation isn't an error to OpenTelemetry, so it becomes an attribute.
    if span.error and not span.failed:
        fields["outcome"] = span.error

    # OpenTelemetry counts nanoseconds, and expects a traceback in an `exception` event.
    end = round((span.time + span.duration) * 1e9)
    events = [OtelEvent(event.text, timestamp=round(event.time * 1e9)) for event in span.events]
    if span.traceback:
        events.append(OtelEvent("exception", exception_attributes(span), end))

    parent = _context_of(span.trace, span.parent) if span.parent else None
    status = Status(StatusCode.ERROR, span.error) if span.failed else Status(StatusCode.UNSET)
    return ReadableSpan(
        name=span.name,
        context=_context_of(span.trace, span.id),
        parent=parent,
        resource=Resource(resource),
        attributes=fields,
        events=events,
        kind=KINDS.get(span.kind, SpanKind.INTERNAL),
        status=status,
        start_time=round(span.time * 1e9),
        end_time=end,
    )
