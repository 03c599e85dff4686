"""Evaluates trace searches, whose filters may each match a span on a different node.

    1. Every node proposes candidates, from its buffered spans and its index of stored traces.
    2. Every node returns a digest of what it knows about the newest candidates.
    3. The searching node merges the digests of each trace, and applies the filters and the limit.

Only the last step can tell whether a trace failed, because the node on which a handler failed
doesn't know that the caller's retry succeeded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice, zip_longest
from math import inf
from typing import Any

from msgspec.structs import replace

from microos._base import limits
from microos._base.codec import encode
from microos._telemetry.span import EVENT_ID, Span, SpanEvent, TraceDigest, TraceQuery, TraceSummary
from microos._telemetry.span_recorder import (
    NON_REQUEST_KINDS,
    SERVER,
    RecordedSpan,
    SpanRecorder,
)
from microos.trace._tree import find_cause, span_tree

PREFIX_MIN = 4
"""Shorter search terms don't match trace IDs, because they would match too many by chance."""

SPAN_ID_LENGTH = 16

ERROR_LENGTH = 200
"""A digest truncates the errors of all but its root spans to this many characters."""

END, EQUALS = "\0", "\1"
"""The separators in `TraceDigest.terms`. A search can't match across them by accident."""


# Digests.


def digest_of(spans: Sequence[Span], *, is_stored: bool = False) -> TraceDigest:
    """Reduce some spans of one trace to what a search needs."""
    durations: dict[str, float] = {}
    for span in spans:
        target = str(span.fields.get("node")) if span.kind == "attempt" else span.node
        for key in (span.node, target, *(f"{name}@{target}" for name in _served(span))):
            durations[key] = max(span.duration, durations.get(key, 0.0))
    services = [name for s in spans for name in (s.service, _callee(s.kind, s.name)) if name]
    # Failed spans come first, so that the limit drops the terms of the others.
    terms = dict.fromkeys(
        term
        for span in sorted(spans, key=lambda span: not span.error)
        for term in _terms(span.name, span.service, span.error, span.fields, span.events)
    )
    return TraceDigest(
        id=spans[0].trace,
        outline=_outline(spans),
        services=tuple(dict.fromkeys(services)),
        durations=durations,
        terms=_join(terms)[: limits.TRACE_TERMS_LENGTH],
        span_ids=END.join(span.id for span in spans),
        stored=len(spans) if is_stored else 0,
    )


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
    """Return the spans that determine a trace's summary, without their details."""
    by_id = {span.id: span for span in spans}
    deliveries = [span for span in spans if span.is_event_handler]
    has_errors = any(span.error for span in spans)
    tops = [span for span in spans if span.parent not in by_id]
    needed = [span for span in spans if span.error or span.kind == SERVER] if has_errors else []
    needed += sorted(deliveries, key=lambda span: span.time)[-1:]
    chosen: dict[str, Span] = {}
    each: Span | None
    for each in (min(tops or spans, key=_root_order), *needed):
        while each is not None and each.id not in chosen:
            chosen[each.id] = replace(
                each,
                error=each.error[:ERROR_LENGTH] if each.parent in by_id else each.error,
                fields={key: each.fields[key] for key in (EVENT_ID, "path") if key in each.fields},
                events=[],
                traceback=_innermost_frame(each.traceback),
            )
            each = by_id.get(each.parent)
    return list(chosen.values())


def _root_order(span: Span) -> tuple[bool, float]:
    return bool(span.parent), span.time


def _innermost_frame(traceback: str) -> str:
    return traceback.rpartition('  File "')[2].partition("\n")[0][-ERROR_LENGTH:]


def merge_digests(digests: Sequence[TraceDigest]) -> TraceDigest:
    """Combine what several nodes know about one trace."""
    digests = sorted(digests, key=lambda digest: digest.stored, reverse=True)
    outline: dict[tuple[str, str], Span] = {}
    durations: dict[str, float] = {}
    for digest in digests:
        # An untrusted client must not be able to replace the root span of a stored trace.
        has_root = bool(digests[0].stored) and any(not span.parent for span in outline.values())
        for span in digest.outline:
            if span.parent or not has_root:
                outline.setdefault((span.node, span.id), span)
        for node, duration in digest.durations.items():
            durations[node] = max(duration, durations.get(node, 0.0))
    return replace(
        digests[0],
        outline=list(outline.values()),
        services=tuple(dict.fromkeys(name for digest in digests for name in digest.services)),
        durations=durations,
        terms=END.join(digest.terms for digest in digests),
    )


def summarize(digest: TraceDigest) -> TraceSummary | None:
    """Return a trace's summary, or None if the trace is internal or malformed."""
    rows = span_tree(digest.outline)
    if not rows:
        return None
    top = min((row for row in rows if not row.depth), key=lambda row: _root_order(row.span))
    root, cause = top.span, find_cause(rows)
    if cause is None and root.kind in NON_REQUEST_KINDS:
        return None
    return TraceSummary(
        id=digest.id,
        name=root.name,
        service=root.service,
        node=root.node,
        time=max([root.time, *(span.time for span in digest.outline if span.is_event_handler)]),
        duration=root.duration,
        status=top.status if cause is None else "failed",
        error=root.error if cause is None or top.status == "failed" else cause.error,
        services=tuple(name for name in dict.fromkeys([root.service, *digest.services]) if name),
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
    return (
        _contains(digest.terms, needle)
        or (len(needle) >= PREFIX_MIN and digest.id.startswith(needle))
        or (len(needle) == SPAN_ID_LENGTH and needle in digest.span_ids)
    )


def _check(query: TraceQuery, digest: TraceDigest, summary: TraceSummary) -> list[bool]:
    """Return whether a trace passes each of the query's filters, the most selective one first."""
    results = [_has_text(digest, needle) for needle in _needles(query)]
    if query.failed:
        results.append(summary.status == "failed")
    if query.node:
        key = f"{query.service}@{query.node}" if query.service and query.slower else query.node
        results.append(digest.durations.get(key, -1.0) >= query.slower)
    elif query.slower:
        results.append(any(took >= query.slower for took in digest.durations.values()))
    if query.service:
        results.append(query.service in digest.services)
    return results


def _span_filters(
    query: TraceQuery, recorder: SpanRecorder
) -> list[Callable[[RecordedSpan], bool]]:
    """Return the counterparts of `_check` for buffered spans, which are too many to convert."""

    def has_text(needle: str) -> Callable[[RecordedSpan], bool]:
        is_id = len(needle) >= PREFIX_MIN and not needle.strip("0123456789abcdef")
        span_id = int(needle, 16) if is_id and len(needle) == SPAN_ID_LENGTH else -1

        def accept(span: RecordedSpan) -> bool:
            terms = _terms(span.name, recorder.service, span.error, span.fields, span.events)
            return _contains(_join(terms), needle) or (
                is_id
                and (
                    span.trace.id.hex().startswith(needle)
                    or 0 <= span_id - span.id <= len(span.attempts) + 1
                )
            )

        return accept

    def is_slow_on_node(span: RecordedSpan) -> bool:
        return span.duration >= query.slower and (
            query.node in ("", recorder.node, span.node)
            or any(attempt.node == query.node for attempt in span.attempts)
        )

    filters = [has_text(needle) for needle in _needles(query)]
    if query.failed:
        filters.append(lambda span: span.is_failure)
    if query.node or query.slower:
        filters.append(is_slow_on_node)
    if query.service:
        filters.append(lambda s: query.service in (recorder.service, _callee(s.kind, s.name)))
    return filters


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
        self.entries: dict[str, tuple[TraceDigest, TraceSummary]] = {}
        self._kinds: dict[tuple[str, ...], dict[str, int]] = {}
        """The IDs and encoded sizes of the traces that failed in the same way, oldest first."""
        self._size = 0

    def add(self, digest: TraceDigest, oldest: float) -> None:
        """Add or replace a trace, and drop those that started before the Unix time `oldest`."""
        self.remove(digest.id)
        if summary := summarize(digest):
            self.entries[digest.id] = digest, summary
            size = self._kinds.setdefault(_kind_of(digest), {})[digest.id] = len(encode(digest))
            self._size += size
        while self.entries and (first := next(iter(self.entries.values()))[1]).time < oldest:
            self.remove(first.id)
        while len(self.entries) > limits.TRACE_INDEX_SIZE or self._size > limits.TRACE_INDEX_BYTES:
            most_common = max(self._kinds.values(), key=len)
            self.remove(next(iter(most_common)))

    def remove(self, id: str) -> None:
        if id in self.entries:
            kind = _kind_of(self.entries.pop(id)[0])
            self._size -= self._kinds[kind].pop(id)
            if not self._kinds[kind]:
                del self._kinds[kind]

    def backfill(self) -> Iterator[TraceDigest]:
        """Yield the digests to send to a new node: the newest of each kind in turn."""
        turns = zip_longest(*(reversed(ids.items()) for ids in self._kinds.values()))
        room = limits.FRAME_MAX
        for id, size in islice(
            (entry for turn in turns for entry in turn if entry), limits.TRACE_INDEX_BACKFILL
        ):
            if size <= room:
                room -= size
                yield self.entries[id][0]


def _kind_of(digest: TraceDigest) -> tuple[str, ...]:
    cause = find_cause(span_tree(digest.outline))
    if cause is None:
        return ()
    # The name of an HTTP request's span may contain IDs.
    name = cause.service if cause.kind == SERVER else cause.name
    return name, cause.error.partition(":")[0], cause.traceback


def propose(
    query: TraceQuery, recorder: SpanRecorder, index: TraceIndex
) -> list[tuple[str, float, bool]]:
    """Return a node's candidates: each one's ID, time, and whether it passes all filters locally.

    A trace that passes only the most selective filter may pass the others on other nodes.
    """
    filters = _span_filters(query, recorder)
    stored = [
        (id, summary.time, all(results))
        for id, (digest, summary) in index.entries.items()
        if query.since <= summary.time <= query.until
        and all((results := _check(query, digest, summary))[:1])
    ]
    spans = recorder.spans
    first, *others = filters or [_starts_request]
    # The usual search can stop long before the end of the buffer.
    count = 2 * limits.TRACE_RESULTS_MAX if not others and query.until == inf else inf
    matching = _of_first_traces(
        (s for s in reversed(spans) if not s.trace.is_internal and first(s)), count
    )
    times = {span.trace.id: span.started + span.trace.clock_offset for span in matching}
    complete = set(times)
    for accept in others:
        complete = {s.trace.id for s in spans if s.trace.id in complete and accept(s)}
    buffered = [(id.hex(), at, id in complete) for id, at in times.items() if at >= query.since]
    groups = (
        *([each for each in stored if each[2] is w] for w in (True, False)),
        *([c for c in buffered if c[2] is w and c[1] <= query.until] for w in (True, False)),
    )
    newest = [sorted(group, key=lambda each: -each[1]) for group in groups]
    # A trace may have started before `until` even though the matching span didn't.
    late = sorted((each for each in buffered if each[1] > query.until), key=lambda each: each[1])
    return [each for group in (*newest, late) for each in group[: limits.TRACE_RESULTS_MAX]]


def _of_first_traces(spans: Iterable[RecordedSpan], count: float) -> Iterator[RecordedSpan]:
    """Yield the first span of each of the first `count` traces."""
    seen: set[bytes] = set()
    for span in spans:
        if span.trace.id not in seen:
            seen.add(span.trace.id)
            yield span
            if len(seen) == count:
                return


def _starts_request(span: RecordedSpan) -> bool:
    """Return whether a span is the first one of its request, as far as this cluster can know."""
    return span.parent == span.trace.parent and (
        not span.parent or span.kind != "handler" or EVENT_ID in span.fields
    )


def rank_candidates(proposals: Iterable[Iterable[tuple[str, float, bool]]]) -> list[str]:
    """Return the IDs of the candidates that are worth examining, newest first."""
    best: dict[str, tuple[bool, float]] = {}
    for candidates in proposals:
        for id, time, is_complete in islice(candidates, limits.TRACE_CANDIDATES_MAX):
            best[id] = max((is_complete, time), best.get(id, (is_complete, time)))
    chosen = sorted(best, key=best.__getitem__, reverse=True)[: limits.TRACE_CANDIDATES_MAX]
    return sorted(chosen, key=lambda each: best[each][1], reverse=True)


def describe(
    query: TraceQuery, ids: Sequence[str], recorder: SpanRecorder, index: TraceIndex
) -> list[TraceDigest]:
    """Return a node's digests of these traces, with only the search terms that they match."""
    buffered: dict[str, list[Span]] = {}
    for span in recorder.read(ids, limits.SPANS_MAX):
        buffered.setdefault(span.trace, []).append(span)
    stored = [index.entries[id][0] for id in ids if id in index.entries]
    needles = _needles(query)
    return [
        replace(each, terms=END.join(n for n in needles if _has_text(each, n)), span_ids="")
        for each in (*stored, *map(digest_of, buffered.values()))
    ]
