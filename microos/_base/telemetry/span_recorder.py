"""Starts a node's spans, and buffers the finished ones (`recorded_span.py`).

A node buffers its most recent spans in memory and doesn't export them by default. A trace is
retained if it contains a failed or slow span, if it is selected by sampling, or if the application
calls `OpenSpan.keep`, within the limits of `trace_retention.py`. `trace/_traces.py` stores the
retained traces.

Threads: any. Finished spans are appended to a list without a lock.
"""

import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import count
from random import Random as SystemRandom
from typing import Any, cast

import msgspec

from microos._base import limits
from microos._base.telemetry import recorded_span
from microos._base.telemetry.durations import SpanDurations
from microos._base.telemetry.log_record import safe_str
from microos._base.telemetry.recorded_span import (
    CALL_CONTEXT,
    NO_PARENT,
    CallAttempt,
    DurationSink,
    LocalTrace,
    RecordedSpan,
    current_span,
    is_rejection,
    to_field_value,
)
from microos._base.telemetry.span import NON_REQUEST_KINDS, Span
from microos._base.telemetry.trace_context import (
    EMPTY,
    RANDOM,
    SAMPLED,
    RemoteParent,
    propagated_headers,
    unpack_headers,
)
from microos._base.telemetry.trace_retention import RetentionBucket, kind_of_trace
from microos._base.types import RandomSource

SAMPLE_MASK = (1 << 56) - 1
"""The sampling decision is based on the last seven bytes of the trace ID."""

IDS_PER_SPAN = 256
"""The number of IDs reserved per span: one for itself, and the rest for a call's attempts."""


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
        """The key for the digests of request paths, or empty if there is no node."""
        self.requests: SpanDurations | None = None
        """The node's histogram of incoming HTTP requests (`trace/_web.py`)."""

        self.open_block: list[RecordedSpan] = []
        """The block that finished spans are currently appended to."""
        self._blocks: deque[Block] = deque(maxlen=limits.SPANS_MAX // recorded_span.BLOCK_SIZE - 1)
        """The completed blocks, oldest first."""
        self.retained: dict[str, list[RecordedSpan]] = {}
        """The spans of retained traces, by trace ID, until `trace/_traces.py` picks them up."""
        self.dropped = 0
        """The number of traces that were dropped because of the rate limit or a full queue."""
        self.is_cpu_short = False
        """Whether to drop slow and failed traces of a recent kind. Storing one costs more than
        most requests, and without enough CPU time, every request is slow.
        """
        self._bucket = RetentionBucket(rate, now())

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
        tracer = recorded_span.external_tracer
        external = None if tracer is None else tracer.parent()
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
        if len(caller) == CALL_CONTEXT.size:  # A call, whose headers are in its metadata.
            propagated = propagated_headers(metadata) if metadata else EMPTY
        elif len(caller) > CALL_CONTEXT.size:  # An event, whose headers follow its context.
            propagated = unpack_headers(caller[CALL_CONTEXT.size :])
        else:  # There is no trace to continue.
            return self.received("handler", name, parent=None, durations=durations)

        # This repeats `received`, to spare each call the creation of a `RemoteParent`.
        trace_id, parent_id, flags = CALL_CONTEXT.unpack_from(caller)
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
        kind = kind_of_trace(span)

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
            rejected=is_rejection(span.error, is_failure=span.is_failure),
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


recorders: list[SpanRecorder] = []
"""The recorders of all open nodes.

Spans that aren't associated with a particular node are recorded by the first recorder.
"""

_without_node = SpanRecorder(
    time.monotonic, time.time, SystemRandom(), sample=0.01, slow=1.0, rate=2, ttl=3600.0
)
"""Without a node there are no settings, so this recorder has their default values."""


def recorder_of(span: RecordedSpan) -> SpanRecorder:
    """Return the recorder that has started a span."""
    return cast(SpanRecorder, span.trace.recorder)


def current_recorder() -> SpanRecorder:
    """Return the recorder for a span that isn't associated with a particular node."""
    outer = current_span()
    if outer is not None:
        return outer.trace.recorder  # type: ignore[return-value]  # `recorder_of`, without a call
    return recorders[0] if recorders else _without_node
