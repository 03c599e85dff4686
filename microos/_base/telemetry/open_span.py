"""`microos.span`, with which an application measures the operations that make up a request.

    with microos.span("checkout", order=order.id) as span:
        span.event("paid")

Threads: any. A span belongs to one operation.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Self

import msgspec

from microos._base import limits
from microos._base.telemetry.log_record import safe_str
from microos._base.telemetry.recorded_span import RecordedSpan, current_span, to_field_value
from microos._base.telemetry.span import INTERNAL, SERVER
from microos._base.telemetry.span_recorder import current_recorder
from microos._base.telemetry.trace_context import EMPTY, extract_parent, select_trace_headers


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
