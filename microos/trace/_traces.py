"""Implements `node.traces`, which stores, searches and reads distributed traces.

    spans in memory ── retained trace IDs ─▶ first replica owner ── queries all nodes ─▶ KV store

Every node buffers its most recent spans in memory, so `read` can find any recent trace. Failed,
slow and sampled traces are also kept in the KV store for an hour. A trace's spans are collected by
a single node, the first replica owner of the trace's key, so that the trace isn't stored or
exported twice.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain

import msgspec

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.codec import Decoder, encode
from microos._base.failures.excerpts import quoted
from microos._base.security.scopes import ADMIN
from microos._base.telemetry.background_sender import BackgroundSender
from microos._base.telemetry.span import (
    INTERNAL,
    Span,
    TraceDigest,
    TraceId,
    TraceQuery,
    TraceSummary,
)
from microos._base.timing.clock import next_second
from microos._base.types import NodeId
from microos._kernel.calls.broadcast import (
    ClusterQuery,
)
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.calls.outgoing import Outcome
from microos._kernel.calls.peer import DeferredResponder
from microos._kernel.execution.handle import Handle
from microos._kernel.kernel import Kernel
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import MicroosError, UnavailableError
from microos.gossip.members import MemberState
from microos.kv._buckets import Buckets
from microos.ring.ring import seed_of, slot_of
from microos.trace._search import TraceIndex, describe, digest_of, match, propose, rank_candidates

BUCKET = "microos.traces"

SPANS = "microos.spans"
"""The internal endpoint that returns a node's buffered spans for a list of trace IDs."""

KEEP = "microos.traces.keep"
"""The internal endpoint that asks a node to collect and store traces."""

LIST = "microos.traces.list"
"""The internal endpoint that adds a stored trace to a node's search index."""

SEARCH = "microos.traces.search"
"""The internal endpoint that returns a node's candidates for a `TraceQuery`."""

DESCRIBE = "microos.traces.describe"
"""The internal endpoint that returns a node's digests of some candidates, or else of its index."""

MATCH_ENDPOINT = "microos.traces.match"
"""The internal endpoint that returns a node's trace IDs that start with a prefix."""

FORGET = "microos.traces.forget"
"""The internal endpoint that deletes a trace from a node's memory."""

READ_SCOPE = "microos:trace:read"

BATCH_SIZE = 20
"""The number of traces whose spans are collected in a single request."""

CANDIDATES_EXTRA = 20
"""The number of candidates beyond its limit that a search examines in its first round."""

SETTLE_DELAY = 1.0
"""Seconds to wait for a trace's remaining spans to finish before storing it."""

RETRY_DELAY = 10.0
"""Seconds between attempts to store a trace."""

RETRY_WINDOW = 120.0
"""A trace that still can't be stored after this many seconds is dropped."""

TIMEOUT = 2.0
"""The timeout for these internal requests, in seconds."""


TraceExporter = BackgroundSender[Sequence[Span]]
"""Sends traces to another system (`trace/_export.py`)."""


class Trace(msgspec.Struct, frozen=True):
    """A trace with all of its spans, as returned by `node.traces.read`.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("order"), microos.span("reserve stock"):
        ...     pass
        >>> found = await node.traces.search(text="order")
        >>> trace = await node.traces.read(found.traces[0].id)
        >>> sorted(span.name for span in trace.spans), trace.missing
        (['order', 'reserve stock'], ())
    """

    id: str
    """The trace ID."""
    spans: list[Span]
    """The spans, sorted by start time."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time, and may hold more spans."""


class TraceSearchResult(msgspec.Struct, frozen=True):
    """The result of `node.traces.search`.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("shipment"):
        ...     pass
        >>> found = await node.traces.search(text="shipment")
        >>> [trace.name for trace in found.traces], found.missing
        (['shipment'], ())
    """

    traces: list[TraceSummary]
    """The matching traces, newest first."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time."""


Candidates = list[tuple[TraceId, float, bool]]
"""The result of `propose` in `_search.py`."""

_decode_id: Decoder[str] = Decoder(TraceId)
_decode_prefix: Decoder[str] = Decoder(str)
_decode_ids: Decoder[list[str]] = Decoder(list[TraceId])
_decode_keep: Decoder[dict[str, list[Span]]] = Decoder(dict[TraceId, list[Span]])
_decode_digest: Decoder[TraceDigest] = Decoder(TraceDigest)
_decode_query: Decoder[TraceQuery] = Decoder(TraceQuery)
_decode_describe: Decoder[tuple[TraceQuery, list[str]] | None] = Decoder(
    tuple[TraceQuery, list[TraceId]] | None
)


class Traces(Handle):
    """Cluster-wide access to traces, available as `node.traces`.

    Cancelling `read` or `search` has no side effects.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("refund", order="o-1"):
        ...     pass
        >>> found = await node.traces.search(text="refund")
        >>> trace = await node.traces.read(found.traces[0].id)
        >>> [span.name for span in trace.spans]
        ['refund']
    """

    def __init__(
        self, kernel: Kernel, buckets: Buckets, service: str, exporters: Sequence[TraceExporter]
    ) -> None:
        """Don't instantiate this class; use `node.traces`."""
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._recorder = kernel.telemetry.recorder
        self._recorder.node = kernel.name
        self._recorder.service = service

        self._ttl = kernel.settings.trace.ttl
        # An hour of errors in eight workers leaves more tracebacks than the store can hold. If they
        # stayed, the incident would go on to reject the application's own writes, such as logins.
        self._bucket = buckets.internal(BUCKET, list[Span], self._ttl, evict=True)
        """The stored traces."""
        self._index = TraceIndex()
        self._seed = seed_of(BUCKET)
        """The seed with which the ring hashes the bucket's keys, to find a trace's owners."""
        self._due: dict[str, float] = {}
        """Maps the IDs of traces that this node must store to the time at which to store them."""
        self._received: dict[str, list[Span]] = {}
        """Spans received from other nodes, keyed by trace ID."""
        self._span_sender = _SpanSender(kernel, self._owners_of)
        self._is_leaving = False
        """Whether this node is shutting down, and therefore accepts no more traces to store."""
        self._exporters = exporters
        """Exporters that receive every trace that this node stores."""

        # The questions that this node can ask of all nodes, and answers when they ask.
        self._spans_query = ClusterQuery[list[Span]](
            kernel.broadcaster,
            SPANS,
            self._handle_spans,
            response_type=list[Span],
            operation="trace",
            scope=READ_SCOPE,
        )
        self._search_query = ClusterQuery[Candidates](
            kernel.broadcaster,
            SEARCH,
            self._handle_search,
            response_type=Candidates,
            operation="traces",
            scope=READ_SCOPE,
        )
        self._describe_query = ClusterQuery[list[TraceDigest]](
            kernel.broadcaster,
            DESCRIBE,
            self._handle_describe,
            response_type=list[TraceDigest],
            operation="traces",
            scope=READ_SCOPE,
        )
        self._match_query = ClusterQuery[list[str]](
            kernel.broadcaster,
            MATCH_ENDPOINT,
            self._handle_match,
            response_type=list[TraceId],
            operation="trace",
            scope=READ_SCOPE,
        )

        kernel.calls.serve(FORGET, self._handle_forget)
        kernel.calls.serve_inline(KEEP, self._handle_keep)
        kernel.calls.serve_inline(LIST, self._handle_list)
        kernel.tasks.on_start(self._run)
        kernel.shutdown.on_leave(self._leave)
        kernel.telemetry.add_queues(self._queues)

    def _queues(self) -> tuple[QueueStatistics, ...]:
        return tuple(
            QueueStatistics("trace.export", each.queued, each.capacity, "drop_newest", each.dropped)
            for each in self._exporters
        )

    # Reading.

    async def read(self, id: str, *, timeout: float = 1.0) -> Trace:
        """Return all spans of a trace, from the nodes' memory and from the KV store.

        If the ID is unknown or the trace has expired, the returned trace has no spans.

        Args:
            id: The trace ID, 32 lowercase hex digits, as found in log lines and search results.
            timeout: The timeout in seconds, applied separately to querying the nodes and to reading
                the KV store. Nodes that time out are listed in `missing`. Defaults to 1.

        Raises:
            ValueError: If `id` is malformed.
            NoQuorumError, UncertainError: If the stored spans can't be read.
        """
        _check_id(id)
        self._spans_query.authorize()
        with self._recorder.span(INTERNAL, "read"):
            spans, missing = await self._collect([id], timeout)
            stored = await self._bucket.get(id, timeout=timeout) or []
        return Trace(id, _merge_spans(stored, _spans_of(id, spans)), missing)

    async def search(
        self,
        *,
        service: str = "",
        node: str = "",
        text: str = "",
        failed: bool = False,
        slower: float = 0.0,
        since: float = 0.0,
        until: float = float("inf"),
        limit: int = 10,
        timeout: float = 1.0,
    ) -> TraceSearchResult:
        """Return the most recent matching traces, whether they are stored or only in memory.

        A trace must match all of the given filters, but each filter may match a different span.

        Args:
            service: Only return traces that involve this service.
            node: Only return traces in which the node with this name recorded a span or was called.
            text: Only return traces in which a span's name, service, error, fields or events
                contain this string, ignoring case. `key=value` matches a field exactly, and you can
                give several such pairs. A trace ID or its prefix, a span ID and an event ID also
                match.
            failed: If true, only return traces with a failed span. Rejections don't count, and
                neither do the failed attempts of a call that eventually succeeded.
            slower: Only return traces with a span that took at least this many seconds. If `node`
                is given, it must be one of that node's spans, and if `service` is given as well,
                a span in which that node served the service.
            since: Only return traces that started at or after this Unix time.
            until: Only return traces that started at or before this Unix time. To page through
                older results, pass the `time` of the last trace on the current page.
            limit: The maximum number of traces, from 1 to 200. Defaults to 10.
            timeout: Seconds to wait for each round of responses. Nodes that time out are listed in
                `missing`. Defaults to 1.

        Raises:
            ValueError: If `limit` is out of range.
        """
        if not 1 <= limit <= limits.TRACE_RESULTS_MAX:
            raise ValueError(f"limit must be between 1 and {limits.TRACE_RESULTS_MAX}, got {limit}")
        since = max(since, self._clock.wall() - self._ttl)  # Older traces have expired.
        query = TraceQuery(
            service=service,
            node=node,
            text=text,
            failed=failed,
            slower=slower,
            since=since,
            until=until,
        )

        # First, every node proposes traces that may match, judging by the spans that it has.
        proposals, unresponsive = await self._search_query.ask(encode(query), timeout)
        candidates = rank_candidates(proposals.values())

        # Then we examine those, newest first and in growing batches, until enough of them match.
        # The first batch is larger than `limit`, because the order is only approximate: a node
        # reports the time of the span that matched, rather than that of the whole trace.
        matches: list[TraceSummary] = []
        for batch in _doubling_batches(candidates, first_size=limit + CANDIDATES_EXTRA):
            summaries, timed_out = await self._examine(query, batch, unresponsive, timeout)
            matches += summaries
            unresponsive = tuple(sorted({*unresponsive, *timed_out}))
            if len(matches) >= limit:
                break

        matches.sort(key=lambda trace: trace.time, reverse=True)
        return TraceSearchResult(matches[:limit], missing=unresponsive)

    async def _examine(
        self, query: TraceQuery, ids: list[str], missing: Collection[str], timeout: float
    ) -> tuple[list[TraceSummary], tuple[str, ...]]:
        """Return the candidates that match a query, and the nodes that didn't respond.

        Args:
            missing: The nodes that have timed out before, and aren't worth waiting for again.
        """
        members = self._kernel.members.all()
        nodes = {member.node_id for member in members if member.name not in missing}
        body = encode((query, ids))
        responses, silent = await self._describe_query.ask(body, timeout, nodes=nodes)
        digests_by_id: dict[str, list[TraceDigest]] = {id: [] for id in ids}
        for name in sorted(responses):
            for digest in responses[name]:
                if digest.id in digests_by_id:
                    digests_by_id[digest.id].append(digest)
        summaries = [match(query, digests) for digests in digests_by_id.values() if digests]
        return [summary for summary in summaries if summary is not None], silent

    async def delete(self, id: str, *, timeout: float = 5.0) -> None:
        """Delete a trace from the KV store and from the memory of every node.

        If the call is cancelled, the trace may be only partially deleted. The call is safe to
        retry.

        Args:
            id: The trace ID, 32 lowercase hex digits.
            timeout: The timeout in seconds, applied separately to contacting the nodes and to
                deleting from the KV store. Defaults to 5.

        Raises:
            ValueError: If `id` is malformed.
            NoQuorumError: If too few replicas are available to delete the stored trace.
            UncertainError: If it is unknown whether the stored trace was deleted.
        """
        _check_id(id)
        self._kernel.access.require_scope("trace.delete", ADMIN)
        await self._kernel.broadcaster.call_all(FORGET, encode(id), None, timeout)
        with self._recorder.span(INTERNAL, "delete"):
            await self._bucket.delete(id, timeout=timeout)

    async def _handle_forget(self, call: IncomingCall) -> bytes:
        id = _decode_id(call.body)
        self._index.remove(id)
        self._recorder.forget(id)
        return encode(None)

    async def _handle_match(self, call: IncomingCall) -> bytes:
        prefix = _decode_prefix(call.body)
        ids = sorted({*self._index.entries, *self._recorder.trace_ids()})
        return encode([id for id in ids if id.startswith(prefix)][: limits.TRACE_RESULTS_MAX])

    async def _collect(self, ids: list[str], timeout: float) -> tuple[list[Span], tuple[str, ...]]:
        responses, missing = await self._spans_query.collect(encode(ids), timeout)
        return [span for spans in responses.values() for span in spans], missing

    async def _handle_spans(self, call: IncomingCall) -> bytes:
        ids = dict.fromkeys(_decode_ids(call.body))
        return encode(self._recorder.read(ids))

    async def _handle_search(self, call: IncomingCall) -> bytes:
        return encode(propose(_decode_query(call.body), self._recorder, self._index))

    async def _handle_describe(self, call: IncomingCall) -> bytes:
        request = _decode_describe(call.body)
        if request is None:
            return encode(list(self._index.backfill()))
        return encode(describe(*request, self._recorder, self._index))

    # Storing.

    async def _run(self) -> None:
        # Run this task inside a long-lived internal span. Otherwise, a failure to store a trace
        # would itself be traced, creating a feedback loop.
        with self._recorder.span(INTERNAL, BUCKET).as_current():
            await self._store_retained()

    async def _store_retained(self) -> None:
        """Once a second, forward retained traces to their replica owners and store due traces."""
        # A client holds no replicas, so it indexes no traces.
        needs_backfill = not self._kernel.settings.client
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()))
            self._recorder.synchronize()
            self._recorder.expire()
            self._index.expire(self._clock.wall() - self._ttl)
            self._recorder.is_cpu_short = self._kernel.starvation.is_short
            self._kernel.runtime.counters["traces.dropped"] = self._recorder.dropped
            try:
                if needs_backfill and self._is_in_ring():
                    await self._backfill_index()
                    needs_backfill = False
                self._span_sender.send()
                now = self._clock.now()
                due = [id for id, at in self._due.items() if at <= now]
                if self._kernel.starvation.is_short and len(due) < limits.TRACES_WAITING // 2:
                    del due[1:]  # The rest can wait, unlike the requests that this node serves.
                for begin in range(0, len(due), BATCH_SIZE):
                    await self._store(due[begin : begin + BATCH_SIZE])
            except Exception as error:
                self._kernel.telemetry.internal_error("traces", error)

    def _is_in_ring(self) -> bool:
        ring, _ = self._kernel.ring.current()
        return any(member.node_id == self._kernel.node_id for member in ring.members)

    def _owners_of(self, trace: str) -> list[NodeId]:
        """Return a trace's live replica owners, the first of which stores the trace."""
        ring, _ = self._kernel.ring.current()
        owners = ring.current(slot_of(self._seed, trace.encode()))
        members = self._kernel.members.all()
        alive = {member.node_id for member in members if member.state is MemberState.ALIVE}
        return [owner.node_id for owner in owners if owner.node_id in alive]

    async def _leave(self) -> None:
        """Hand all traces that aren't stored yet to other replica owners before the node leaves."""
        self._is_leaving = True
        await self._span_sender.hand_over(self._received)

    def _handle_keep(self, body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        for id, spans in _decode_keep(body).items():
            self._schedule(id, spans)
        return b""

    def _schedule(self, id: str, spans: list[Span]) -> None:
        if self._is_leaving:
            raise UnavailableError("this node is shutting down; send the trace to another owner")
        if id in self._due or len(self._due) < limits.TRACES_WAITING:
            self._due.setdefault(id, self._clock.now() + SETTLE_DELAY)
            received = self._received.setdefault(id, [])
            room = max(0, limits.TRACE_SPANS_MAX - len(received))
            received.extend(spans[:room])
        else:
            self._kernel.runtime.counters["traces.lost"] += 1

    async def _backfill_index(self) -> None:
        """Rebuild the in-memory search index after a restart by querying the other nodes."""
        members = {member.node_id for member in self._kernel.members.all() if not member.is_client}
        responses, _ = await self._describe_query.collect(encode(None), TIMEOUT, nodes=members)
        stored = []
        for digests in responses.values():
            stored += [digest for digest in digests if digest.stored and digest.outline]
        # The index expires traces in the order in which they were added.
        for digest in sorted(stored, key=lambda digest: digest.outline[0].time):
            indexed = self._index.entries.get(digest.id)
            if indexed is None or indexed.digest.stored < digest.stored:
                self._index.add(digest, self._clock.wall() - self._ttl)

    async def _store(self, ids: list[str]) -> None:
        """Collect the spans of these traces from all nodes and store them."""
        # Do this before the first checkpoint, so that spans which arrive from now on make their
        # trace due again.
        for id in ids:
            del self._due[id]
        collected, _ = await self._collect(ids, TIMEOUT)
        for id in ids:
            await self._store_trace(id, _merge_spans(self._received[id], _spans_of(id, collected)))

    async def _store_trace(self, id: str, spans: list[Span]) -> None:
        """Add spans to whatever is already stored of their trace, and index and export them."""
        try:
            stored = await self._bucket.get(id) or []
            merged = _trim_spans(_merge_spans(stored, spans))
            if merged:
                await self._bucket.put(id, merged)
        except MicroosError:
            self._schedule_retry(id, spans)
            return

        # The spans had to stay in `_received` until now, so that `_leave` could hand them over. If
        # more have arrived in the meantime, the trace is due again, and the entry is still needed.
        if id not in self._due:
            del self._received[id]
        if merged:  # Otherwise, no node had any spans of this trace.
            self._announce(digest_of(merged, is_stored=True))
            self._export_new_spans(merged, stored)

    def _export_new_spans(self, spans: list[Span], stored_earlier: list[Span]) -> None:
        """Export spans, except for those that were exported when they were first stored."""
        exported = {(span.node, span.id) for span in stored_earlier}
        for exporter in self._exporters:
            exporter.put([span for span in spans if (span.node, span.id) not in exported])

    def _schedule_retry(self, id: str, spans: list[Span]) -> None:
        """Schedule another attempt to store a trace, or drop it if `RETRY_WINDOW` has elapsed."""
        newest = max((span.time for span in spans), default=0.0)
        if self._clock.wall() > newest + RETRY_WINDOW:
            self._kernel.runtime.counters["traces.lost"] += 1
            if id not in self._due:
                del self._received[id]
        else:
            self._due[id] = self._clock.now() + RETRY_DELAY
            self._received[id] = _merge_spans(self._received[id], spans)

    def _announce(self, trace: TraceDigest) -> None:
        """Add a stored trace to the search index of each of its replica owners."""
        deadline = self._clock.now() + TIMEOUT
        for node_id in self._owners_of(trace.id):
            self._kernel.calls.post(node_id, LIST, encode(trace), deadline, do_nothing)

    def _handle_list(self, body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        self._index.add(_decode_digest(body), self._clock.wall() - self._ttl)
        return b""


class _SpanSender:
    """Holds a node's retained spans until the node that will store them has acknowledged them.

    Args:
        owners_of: Returns the live replica owners of a trace.
    """

    def __init__(self, kernel: Kernel, owners_of: Callable[[str], list[NodeId]]) -> None:
        self._kernel = kernel
        self._owners_of = owners_of
        self._unacknowledged: dict[str, list[Span]] = {}
        self._awaited: set[NodeId] = set()
        """The owners that have yet to respond. Repeating a batch would slow them down further."""

    def _take_retained(self) -> None:
        """Move the recorder's retained traces to `_unacknowledged`, as far as there is room."""
        waiting = self._unacknowledged
        for id in list(self._kernel.telemetry.recorder.retained):
            if id in waiting or len(waiting) < limits.TRACES_WAITING:
                spans = self._kernel.telemetry.recorder.take_retained(id)
                waiting[id] = _trim_spans(_merge_spans(waiting.get(id, ()), spans))

    def _batches(
        self, traces: dict[str, list[Span]], excluded: Collection[NodeId] = ()
    ) -> Iterator[tuple[NodeId, dict[str, list[Span]]]]:
        """Group traces by the node that will store them, in batches that fit into one call."""
        by_owner: dict[NodeId, list[str]] = {}
        for id in traces:
            if owners := [owner for owner in self._owners_of(id) if owner not in excluded]:
                by_owner.setdefault(owners[0], []).append(id)
        # A trace is at most as large as a KV value. Leave room for one more, for the overhead.
        size = limits.RPC_BODY_MAX // limits.KV_VALUE_MAX - 1
        for node_id, ids in by_owner.items():
            for begin in range(0, len(ids), size):
                yield node_id, {id: traces[id] for id in ids[begin : begin + size]}

    def send(self) -> None:
        """Send each retained trace to its first replica owner, which will store it."""
        self._take_retained()
        deadline = self._kernel.runtime.clock.now() + TIMEOUT
        busy = set(self._awaited)
        for node_id, traces in list(self._batches(self._unacknowledged)):
            if node_id in busy:
                continue
            self._awaited.add(node_id)
            done = partial(self._on_sent, node_id, traces)
            self._kernel.calls.post(node_id, KEEP, encode(traces), deadline, done)

    def _on_sent(self, owner: NodeId, traces: dict[str, list[Span]], outcome: Outcome) -> None:
        self._awaited.discard(owner)
        if not isinstance(outcome, MicroosError):
            for id, spans in traces.items():
                # If the list has been replaced, it has new spans, and must be sent again.
                if self._unacknowledged.get(id) is spans:
                    del self._unacknowledged[id]

    async def hand_over(self, received: dict[str, list[Span]]) -> None:
        """Send everything, along with the spans that this node received, to other owners."""
        self._take_retained()
        traces = {}
        for id in self._unacknowledged | received:
            spans = _merge_spans(self._unacknowledged.get(id, ()), received.get(id, ()))
            traces[id] = _trim_spans(spans)
        excluded = {self._kernel.node_id}
        with self._kernel.quorum_check.until_cluster_gone():
            # Regroup after each call, because a failure moves its traces on to their next owner.
            while batch := next(self._batches(traces, excluded), None):
                node_id, sent = batch
                try:
                    deadline = self._kernel.runtime.clock.now() + TIMEOUT
                    await self._kernel.calls.attempt(node_id, KEEP, encode(sent), deadline)
                except MicroosError:
                    excluded.add(node_id)  # It may be leaving too.
                else:
                    traces = {id: spans for id, spans in traces.items() if id not in sent}


def _spans_of(trace_id: str, spans: Iterable[Span]) -> list[Span]:
    return [span for span in spans if span.trace == trace_id]


def _merge_spans(existing: Iterable[Span], added: Iterable[Span]) -> list[Span]:
    """Return the spans sorted by start time. Of two duplicates, the existing one is kept."""
    # Include the node in the key, so that one node can't replace another's span by reusing its ID.
    spans = {(span.node, span.id): span for span in (*added, *existing)}
    return sorted(spans.values(), key=lambda span: span.time)


def _doubling_batches(ids: list[str], first_size: int) -> Iterator[list[str]]:
    """Split IDs into batches, each of which is twice as large as the one before."""
    begin = 0
    size = first_size
    while begin < len(ids):
        yield ids[begin : begin + size]
        begin += size
        size *= 2


def _trim_spans(spans: list[Span]) -> list[Span]:
    """Trim a trace to the storage limits, preferring failed spans and then earlier ones.

    The node that takes up the most space loses spans first, so that it can't displace the others.
    """
    while len(spans) > limits.TRACE_SPANS_MAX or len(encode(spans)) > limits.KV_VALUE_MAX:
        by_node: dict[str, list[Span]] = {}
        for span in spans:
            by_node.setdefault(span.node, []).append(span)
        largest = max(by_node.values(), key=lambda node_spans: len(encode(node_spans)))
        # Halve that node's spans in place. Errors are the last to go, and roots come next.
        largest.sort(key=lambda span: (not span.error, bool(span.parent), span.time))
        keep = min(limits.TRACE_SPANS_MAX, len(largest) // 2)
        del largest[keep:]
        spans = sorted(chain.from_iterable(by_node.values()), key=lambda span: span.time)
    return spans


def _check_id(id: str) -> None:
    if not re.fullmatch("[0-9a-f]{32}", id):
        raise ValueError(f"expected a trace ID of 32 hex digits (0-9, a-f), got {quoted(id)}")


async def ids_with_prefix(traces: Traces, prefix: str, timeout: float) -> list[str]:
    """Return the IDs of the traces, stored or still in memory, that start with `prefix`."""
    responses, _ = await traces._match_query.ask(encode(prefix), timeout)
    return sorted({id for ids in responses.values() for id in ids})
