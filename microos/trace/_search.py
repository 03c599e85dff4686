"""Evaluates trace searches, whose filters may each match a span on a different node.

    1. Every node proposes candidates, from its buffered spans and its index of stored traces.
    2. Every node returns a digest of what it knows about the newest candidates.
    3. The searching node merges the digests of each trace, and applies the filters and the limit.

Only the last step can tell whether a trace failed, because the node on which a handler failed
doesn't know that the caller's retry succeeded.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice, zip_longest
from math import inf
from typing import Any, NamedTuple

from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.telemetry.recorded_span import RecordedSpan
from microos._base.telemetry.span import (
    EVENT_ID,
    NON_REQUEST_KINDS,
    SERVER,
    Span,
    SpanEvent,
    SpanStatus,
    TraceDigest,
    TraceQuery,
    TraceSummary,
)
from microos._base.telemetry.span_recorder import SpanRecorder
from microos.trace._tree import PATH_FIELDS, find_cause, span_tree

PREFIX_MIN = 4
"""Shorter search terms don't match trace IDs, because they would match too many by chance."""

SPAN_ID_LENGTH = 16

ERROR_LENGTH = 200
"""A digest truncates the errors of all but its root spans to this many characters."""

# The separators in `TraceDigest.terms`. A search can't match across them by accident.
END = "\0"
EQUALS = "\1"

_SpanFilter = Callable[[RecordedSpan], bool]


class TraceCandidate(NamedTuple):
    """A trace that a node proposes for a search. It is sent as a plain tuple."""

    id: str
    time: float
    is_complete: bool
    """Whether the trace passes all filters on that node alone."""


class IndexedTrace(NamedTuple):
    """An entry of a `TraceIndex`."""

    digest: TraceDigest
    summary: TraceSummary


# Digests.


def digest_of(spans: Sequence[Span], *, is_stored: bool = False) -> TraceDigest:
    """Reduce some spans of one trace to what a search needs."""
    services = []
    for span in spans:
        services += [span.service, _callee(span.kind, span.name)]
    # Failed spans come first, so that the limit drops the terms of the others.
    terms = []
    for span in sorted(spans, key=lambda span: not span.error):
        terms += _terms(span.name, span.service, span.error, span.fields, span.events)
    return TraceDigest(
        id=spans[0].trace,
        outline=_outline(spans),
        services=_distinct_names(services),
        durations=_longest_durations(spans),
        terms=_join(dict.fromkeys(terms))[: limits.TRACE_TERMS_LENGTH],
        span_ids=END.join(span.id for span in spans),
        stored=len(spans) if is_stored else 0,
    )


def _distinct_names(names: Iterable[str]) -> tuple[str, ...]:
    return tuple(name for name in dict.fromkeys(names) if name)


def _longest_durations(spans: Sequence[Span]) -> dict[str, float]:
    """Return the duration of the longest span for each `NODE`, and for each `SERVICE@NODE`."""
    durations: dict[str, float] = {}
    for span in spans:
        # An attempt is recorded by the caller, but it also measures the node that was called.
        target = str(span.fields.get("node")) if span.kind == "attempt" else span.node
        keys = [span.node, target, *(f"{service}@{target}" for service in _served(span))]
        for key in keys:
            durations[key] = max(span.duration, durations.get(key, 0.0))
    return durations


def _callee(kind: str, name: str) -> str:
    return name.rpartition(".")[0] if kind in ("call", "handler") else ""


def _served(span: Span) -> list[str]:
    """Return the service whose work a span measures. A call only waits for another service."""
    if span.kind in ("attempt", "handler") and not span.is_event_handler:
        return [span.name.rpartition(".")[0]]
    return [span.service] if span.service and span.kind != "call" else []


def _terms(
    name: str, service: str, error: str, fields: Mapping[str, Any], events: Sequence[SpanEvent]
) -> list[str]:
    terms = [name, service, error]
    if fields or events:
        terms += (f"{key}{EQUALS}{value}" for key, value in fields.items())
        terms += (event.text for event in events)
    return terms


def _join(terms: Iterable[str]) -> str:
    return f"{END}{END.join(terms)}{END}".lower()


def _outline(spans: Sequence[Span]) -> list[Span]:
    """Return the spans that determine a trace's summary, without their details.

    Each span comes with its ancestors, so that `span_tree` arranges it as in the full trace.
    """
    by_id = {span.id: span for span in spans}
    outline: dict[str, Span] = {}
    for span in _decisive_spans(spans):
        ancestor: Span | None = span
        while ancestor is not None and ancestor.id not in outline:
            outline[ancestor.id] = _without_details(ancestor, is_top=ancestor.parent not in by_id)
            ancestor = by_id.get(ancestor.parent)
    return list(outline.values())


def _decisive_spans(spans: Sequence[Span]) -> list[Span]:
    """Return the root span, followed by those that determine the trace's status and time."""
    ids = {span.id for span in spans}
    tops = [span for span in spans if span.parent not in ids]
    decisive = [min(tops or spans, key=_root_order)]
    if any(span.error for span in spans):
        # Successful HTTP requests are needed too, because they show that a failure was retried.
        decisive += [span for span in spans if span.error or span.kind == SERVER]
    deliveries = [span for span in spans if span.is_event_handler]
    if deliveries:
        deliveries.sort(key=lambda span: span.time)
        decisive.append(deliveries[-1])
    return decisive


def _without_details(span: Span, *, is_top: bool) -> Span:
    return replace(
        span,
        error=span.error if is_top else span.error[:ERROR_LENGTH],
        fields={key: span.fields[key] for key in (EVENT_ID, *PATH_FIELDS) if key in span.fields},
        events=[],
        traceback=_innermost_frame(span.traceback),
    )


def _root_order(span: Span) -> tuple[bool, float]:
    """Rank a true root before a span whose parent is merely missing, and then by start time."""
    return bool(span.parent), span.time


def _innermost_frame(traceback: str) -> str:
    return traceback.rpartition('  File "')[2].partition("\n")[0][-ERROR_LENGTH:]


def merge_digests(digests: Sequence[TraceDigest]) -> TraceDigest:
    """Combine what several nodes know about one trace."""
    # Where digests differ, the one with the most stored spans takes precedence.
    ranked = sorted(digests, key=lambda digest: digest.stored, reverse=True)
    outline = _merge_outlines(ranked)

    services: list[str] = []
    durations: dict[str, float] = {}
    for digest in ranked:
        services += digest.services
        for node, duration in digest.durations.items():
            durations[node] = max(duration, durations.get(node, 0.0))

    return replace(
        ranked[0],
        outline=outline,
        services=tuple(dict.fromkeys(services)),
        durations=durations,
        terms=END.join(digest.terms for digest in ranked),
    )


def _merge_outlines(ranked: Sequence[TraceDigest]) -> list[Span]:
    """Return the spans of all outlines, each from the first digest that has it."""
    spans: dict[tuple[str, str], Span] = {}
    for digest in ranked:
        for span in digest.outline:
            spans.setdefault((span.node, span.id), span)
    return list(spans.values())


def summarize(digest: TraceDigest) -> TraceSummary | None:
    """Return a trace's summary, or None if the trace is internal or malformed."""
    rows = span_tree(digest.outline)
    if not rows:
        return None

    # If some spans are missing, the tree has several roots, and the likeliest one stands for it.
    roots = [row for row in rows if row.depth == 0]
    root_row = min(roots, key=lambda row: _root_order(row.span))
    root = root_row.span
    cause = find_cause(rows)  # The span in which a failure originated, if there was one.
    if cause is None and root.kind in NON_REQUEST_KINDS:
        return None  # microos's own work is only of interest if it has failed.

    status: SpanStatus
    if cause is not None and root_row.status != "failed":
        # A span failed without failing the root, as an event handler does.
        status = "failed"
        error = cause.error
    else:
        status = root_row.status
        error = root.error

    # A trace counts as recent for as long as its events are being handled.
    delivery_times = [span.time for span in digest.outline if span.is_event_handler]
    return TraceSummary(
        id=digest.id,
        name=root.name,
        service=root.service,
        node=root.node,
        time=max([root.time, *delivery_times]),
        duration=root.duration,
        status=status,
        error=error,
        services=_distinct_names([root.service, *digest.services]),
        spans=digest.stored,
    )


# Filters.


def _needles(query: TraceQuery) -> list[str]:
    """Split the search text if it consists of `key=value` pairs. Other text is a single phrase."""
    words = query.text.lower().split()
    return words if all("=" in word for word in words) else [query.text.lower().strip()]


def _contains(terms: str, needle: str) -> bool:
    if needle in terms:
        return True
    return "=" in needle and f"{END}{needle.replace('=', EQUALS, 1)}{END}" in terms


def _has_text(digest: TraceDigest, needle: str) -> bool:
    if _contains(digest.terms, needle):
        return True
    if len(needle) >= PREFIX_MIN and digest.id.startswith(needle):
        return True
    return len(needle) == SPAN_ID_LENGTH and needle in digest.span_ids


def _check(query: TraceQuery, digest: TraceDigest, summary: TraceSummary) -> list[bool]:
    """Return whether a trace passes each of the query's filters, the most selective one first."""
    results = [_has_text(digest, needle) for needle in _needles(query)]
    if query.failed:
        results.append(summary.status == "failed")
    if query.node:
        key = f"{query.service}@{query.node}" if query.service and query.slower else query.node
        # Without `slower`, which is then 0, this checks only that the node took part.
        results.append(digest.durations.get(key, -1.0) >= query.slower)
    elif query.slower:
        results.append(any(took >= query.slower for took in digest.durations.values()))
    if query.service:
        results.append(query.service in digest.services)
    return results


def _span_filters(query: TraceQuery, recorder: SpanRecorder) -> list[_SpanFilter]:
    """Return the counterparts of `_check` for buffered spans, which are too many to convert."""
    filters = [_text_filter(needle, recorder.service) for needle in _needles(query)]
    if query.failed:
        filters.append(lambda span: span.is_failure)
    if query.node or query.slower:
        filters.append(partial(_is_slow_on_node, query, recorder.node))
    if query.service:
        filters.append(partial(_involves_service, query.service, recorder.service))
    return filters


def _text_filter(needle: str, own_service: str) -> _SpanFilter:
    """Return the counterpart of `_has_text` for buffered spans."""
    may_be_id = len(needle) >= PREFIX_MIN and not needle.strip("0123456789abcdef")
    span_id = int(needle, 16) if may_be_id and len(needle) == SPAN_ID_LENGTH else None

    def has_text(span: RecordedSpan) -> bool:
        terms = _terms(span.name, own_service, span.error, span.fields, span.events)
        if _contains(_join(terms), needle):
            return True
        if may_be_id and span.trace.id.hex().startswith(needle):
            return True
        # A call's attempts aren't buffered separately, and have the IDs that follow the call's.
        return span_id is not None and span.id <= span_id <= span.id + len(span.attempts) + 1

    return has_text


def _is_slow_on_node(query: TraceQuery, own_node: str, span: RecordedSpan) -> bool:
    if span.duration < query.slower:
        return False
    if query.node in ("", own_node, span.node):
        return True
    return any(attempt.node == query.node for attempt in span.attempts)


def _involves_service(service: str, own_service: str, span: RecordedSpan) -> bool:
    return service in (own_service, _callee(span.kind, span.name))


def match(query: TraceQuery, digests: Sequence[TraceDigest]) -> TraceSummary | None:
    """Return the summary of the trace that these digests describe, if it passes all filters."""
    digest = merge_digests(digests)
    summary = summarize(digest)
    if summary is None or not query.since <= summary.time <= query.until:
        return None
    return summary if all(_check(query, digest, summary)) else None


# One node's part of a search.


class TraceIndex:
    """The digests of the stored traces that a node replicates.

    When the index is full, the most common kind of trace loses its oldest entry, so that a noisy
    error can't evict a rare one.
    """

    def __init__(self) -> None:
        self.entries: dict[str, IndexedTrace] = {}
        self._kinds: dict[tuple[str, ...], dict[str, int]] = {}
        """The IDs and encoded sizes of the traces that failed in the same way, oldest first."""
        self._size = 0

    def add(self, digest: TraceDigest, oldest: float) -> None:
        """Add or replace a trace, and drop those that started before the Unix time `oldest`."""
        self.remove(digest.id)
        if summary := summarize(digest):
            size = len(encode(digest))
            self.entries[digest.id] = IndexedTrace(digest, summary)
            self._kinds.setdefault(_kind_of(digest), {})[digest.id] = size
            self._size += size
        self.expire(oldest)
        while len(self.entries) > limits.TRACE_INDEX_SIZE or self._size > limits.TRACE_INDEX_BYTES:
            most_common = max(self._kinds.values(), key=len)
            self.remove(next(iter(most_common)))

    def expire(self, oldest: float) -> None:
        """Drop the traces that started before the Unix time `oldest`."""
        while self.entries:
            first = next(iter(self.entries.values())).summary
            if first.time >= oldest:
                break
            self.remove(first.id)

    def remove(self, id: str) -> None:
        if id in self.entries:
            kind = _kind_of(self.entries.pop(id).digest)
            self._size -= self._kinds[kind].pop(id)
            if not self._kinds[kind]:
                del self._kinds[kind]

    def backfill(self) -> Iterator[TraceDigest]:
        """Yield the digests to send to a new node: the newest of each kind in turn."""
        newest_first = [reversed(sizes.items()) for sizes in self._kinds.values()]
        # `zip_longest` pads the kinds that have run out with None.
        interleaved = filter(None, chain.from_iterable(zip_longest(*newest_first)))
        room = limits.FRAME_MAX
        for id, size in islice(interleaved, limits.TRACE_INDEX_BACKFILL):
            if size <= room:
                room -= size
                yield self.entries[id].digest


def _kind_of(digest: TraceDigest) -> tuple[str, ...]:
    """Return a key that is equal for the traces that failed in the same way, or didn't fail."""
    cause = find_cause(span_tree(digest.outline))
    if cause is None:
        return ()
    # The name of an HTTP request's span may contain IDs.
    name = cause.service if cause.kind == SERVER else cause.name
    return name, cause.error.partition(":")[0], cause.traceback


def propose(query: TraceQuery, recorder: SpanRecorder, index: TraceIndex) -> list[TraceCandidate]:
    """Return a node's candidates, which pass at least the most selective filter.

    A trace that passes only that filter may pass the others on other nodes. Each group of
    candidates has a limit of its own, so that doubtful ones can't crowd out certain ones.
    """
    stored = _stored_candidates(query, index)
    buffered = _buffered_candidates(query, recorder)
    in_time = [candidate for candidate in buffered if candidate.time <= query.until]
    # A trace may have started before `until` even though the matching span didn't.
    late = [candidate for candidate in buffered if candidate.time > query.until]

    proposals = []
    for candidates in (stored, in_time):
        candidates.sort(key=lambda candidate: candidate.time, reverse=True)
        complete = [candidate for candidate in candidates if candidate.is_complete]
        incomplete = [candidate for candidate in candidates if not candidate.is_complete]
        proposals += complete[: limits.TRACE_RESULTS_MAX]
        proposals += incomplete[: limits.TRACE_RESULTS_MAX]
    late.sort(key=lambda candidate: candidate.time)
    return proposals + late[: limits.TRACE_RESULTS_MAX]


def _stored_candidates(query: TraceQuery, index: TraceIndex) -> list[TraceCandidate]:
    candidates = []
    for id, (digest, summary) in index.entries.items():
        if not query.since <= summary.time <= query.until:
            continue
        passes = _check(query, digest, summary)
        if not passes or passes[0]:
            candidates.append(TraceCandidate(id, summary.time, is_complete=all(passes)))
    return candidates


def _buffered_candidates(query: TraceQuery, recorder: SpanRecorder) -> list[TraceCandidate]:
    """Return the buffered traces, each with the time of its newest span that matches."""
    spans = recorder.spans
    # A trace is a candidate if it passes the first filter, which is the most selective one.
    filters = _span_filters(query, recorder)
    if not filters:
        filters = [_starts_request]  # Every request is a candidate.
    first_filter, *other_filters = filters

    # If nothing can rule a candidate out later, the newest ones suffice, so the usual search can
    # stop long before the end of the buffer.
    has_upper_bound = query.until != inf
    can_stop_early = not other_filters and not has_upper_bound
    traces_max = 2 * limits.TRACE_RESULTS_MAX if can_stop_early else None
    match_times = _newest_matches(reversed(spans), first_filter, traces_max)

    # A candidate is complete if it passes the other filters too, each perhaps in another span.
    complete = set(match_times)
    for accept in other_filters:
        complete = {span.trace.id for span in spans if span.trace.id in complete and accept(span)}
    return [
        TraceCandidate(id.hex(), time, is_complete=id in complete)
        for id, time in match_times.items()
        if time >= query.since
    ]


def _newest_matches(
    newest_first: Iterable[RecordedSpan], accept: _SpanFilter, traces_max: int | None
) -> dict[bytes, float]:
    """Return the Unix time of each trace's newest accepted span, for up to `traces_max` traces."""
    times: dict[bytes, float] = {}
    for span in newest_first:
        trace = span.trace
        if not trace.is_internal and accept(span) and trace.id not in times:
            times[trace.id] = span.started + trace.clock_offset
            if len(times) == traces_max:
                break
    return times


def _starts_request(span: RecordedSpan) -> bool:
    """Return whether a span is the first one of its request, as far as this cluster can know."""
    if span.parent != span.trace.parent:
        return False  # Its parent is another span of this process.
    # The parent of a call's handler is the caller's span, which is also in this cluster.
    is_called = span.kind == "handler" and EVENT_ID not in span.fields
    return not span.parent or not is_called


def rank_candidates(proposals: Iterable[Iterable[tuple[str, float, bool]]]) -> list[str]:
    """Return the IDs of the candidates that are worth examining, newest first."""

    def rank(candidate: TraceCandidate) -> tuple[bool, float]:
        return candidate.is_complete, candidate.time

    best: dict[str, TraceCandidate] = {}
    for candidates in proposals:
        for candidate in map(TraceCandidate._make, islice(candidates, limits.TRACE_CANDIDATES_MAX)):
            best[candidate.id] = max(candidate, best.get(candidate.id, candidate), key=rank)
    chosen = sorted(best.values(), key=rank, reverse=True)[: limits.TRACE_CANDIDATES_MAX]
    chosen.sort(key=lambda candidate: candidate.time, reverse=True)
    return [candidate.id for candidate in chosen]


def describe(
    query: TraceQuery, ids: Sequence[str], recorder: SpanRecorder, index: TraceIndex
) -> list[TraceDigest]:
    """Return a node's digests of these traces, with only the search terms that they match."""
    buffered: dict[str, list[Span]] = {}
    for span in recorder.read(ids, limits.SPANS_MAX):
        buffered.setdefault(span.trace, []).append(span)
    digests = [index.entries[id].digest for id in ids if id in index.entries]
    digests += map(digest_of, buffered.values())

    needles = _needles(query)
    described = []
    for digest in digests:
        matched = [needle for needle in needles if _has_text(digest, needle)]
        described.append(replace(digest, terms=END.join(matched), span_ids=""))
    return described
