"""Implements `node.trace`, which stores, searches and reads distributed traces.

    spans in memory ── retained trace IDs ─▶ first replica owner ── queries all nodes ─▶ KV store

Every node buffers its most recent spans in memory, so `read` can find any recent trace. Failed,
slow and sampled traces are also kept in the KV store for an hour. A trace's spans are collected by
a single node, the first replica owner of the trace's key, so that the trace isn't stored or
exported twice.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from math import inf
from typing import TYPE_CHECKING, Annotated, TypeVar

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.clock import next_second
from microos._base.codec import Decoder, encode
from microos._base.handle import Handle
from microos._base.types import NodeId
from microos._cluster.calls.broadcast import ClusterQuery, ask_member, call_all, relayed_timeout
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.calls.outgoing import Outcome
from microos._cluster.calls.peer import DeferredResponder
from microos._cluster.kernel import Kernel
from microos._cluster.statistics import QueueStatistics
from microos._security.access import ADMIN, on_behalf_of
from microos._telemetry.background_sender import BackgroundSender
from microos._telemetry.span import Span
from microos._telemetry.span_recorder import INTERNAL, OpenSpan
from microos.errors import MicroosError, UnavailableError
from microos.gossip.members import GossipMember, MemberState
from microos.ring.ring import seed_of, slot_of
from microos.settings import TraceSettings

if TYPE_CHECKING:
    from microos.kv._bucket import Bucket
    from microos.kv._kv import Kv

BUCKET = "microos.traces"

SPANS = "microos.spans"
"""The internal endpoint that returns a node's buffered spans for a list of trace IDs."""

KEEP = "microos.traces.keep"
"""The internal endpoint that asks a node to collect and store traces."""

LIST = "microos.traces.list"
"""The internal endpoint that adds a stored trace to a node's search index."""

SEARCH = "microos.traces.search"
"""The internal endpoint that returns the traces that match a `TraceQuery`."""

MATCH_ENDPOINT = "microos.traces.match"
"""The internal endpoint that returns a node's trace IDs that start with a prefix."""

FORGET = "microos.traces.forget"
"""The internal endpoint that deletes a trace from a node's memory."""

READ, DELETE = "microos.traces.read", "microos.traces.delete"
"""The internal endpoints on which a member reads or deletes a trace for an untrusted client."""

READ_SCOPE = "microos:trace:read"

BATCH_SIZE = 20
"""The number of traces whose spans are collected in a single request."""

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


class TraceSummary(msgspec.Struct, frozen=True, omit_defaults=True):
    """A trace search result, which describes a trace without including its spans.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("invoice"):
        ...     pass
        >>> summary = (await node.trace.search(text="invoice")).traces[0]
        >>> summary.name, summary.error, len(summary.id)
        ('invoice', '', 32)
    """

    id: str
    """The trace ID, to pass to `node.trace.read`."""
    name: str
    """The name of the root span."""
    service: str
    """The service of the root span."""
    node: str
    """The name of the node that recorded the root span."""
    time: float
    """The start time, as Unix time on the root node's clock."""
    duration: float
    """The duration of the root span, in seconds."""
    error: str = ""
    """The root span's error, if any. A request can succeed even though a child span failed."""
    services: tuple[str, ...] = ()
    """The services involved in the trace. At most two are listed unless the trace is stored."""
    spans: int = 0
    """The number of spans, or 0 if the trace isn't stored."""


class Trace(msgspec.Struct, frozen=True):
    """A trace with all of its spans, as returned by `node.trace.read`.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("order"), microos.span("reserve stock"):
        ...     pass
        >>> found = await node.trace.search(text="order")
        >>> trace = await node.trace.read(found.traces[0].id)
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
    """The result of `node.trace.search`.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("shipment"):
        ...     pass
        >>> found = await node.trace.search(text="shipment")
        >>> [trace.name for trace in found.traces], found.missing
        (['shipment'], ())
    """

    traces: list[TraceSummary]
    """The matching traces, newest first."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time."""


class TraceQuery(msgspec.Struct, frozen=True, array_like=True):
    """The filters of `Traces.search`, as sent to each node."""

    service: str
    text: str
    failed: bool
    slower: float
    since: float
    until: float
    limit: int

    def matches(self, trace: TraceSummary) -> bool:
        """Return whether a stored trace matches the query."""
        is_of_service = not self.service or self.service in trace.services
        return is_of_service and self._matches(trace, trace.time)

    def accepts(self, span: OpenSpan, own_service: str) -> bool:
        """Return whether the buffered trace with this root span matches the query."""
        services = (own_service, span.name.rpartition(".")[0])
        is_of_service = not self.service or self.service in services
        return is_of_service and self._matches(span, span._started + span._trace.clock_offset)

    def _matches(self, found: TraceSummary | OpenSpan, time: float) -> bool:
        return (
            self.since <= time <= self.until
            and found.duration >= self.slower
            and (not self.failed or bool(found.error))
            and self.text in found.name
        )


Reported = TypeVar("Reported", Span, TraceSummary)

_Id = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
_decode_id: Decoder[str] = Decoder(_Id)
_decode_prefix: Decoder[str] = Decoder(str)
_decode_ids: Decoder[list[str]] = Decoder(list[_Id])
_decode_keep: Decoder[dict[str, list[Span]]] = Decoder(dict[_Id, list[Span]])
_decode_summary: Decoder[TraceSummary] = Decoder(TraceSummary)
_decode_trace: Decoder[Trace] = Decoder(Trace)
_decode_query: Decoder[TraceQuery] = Decoder(TraceQuery)


class Traces(Handle):
    """Cluster-wide access to traces, available as `node.trace`.

    Cancelling `read` or `search` has no side effects.

    Example:
        >>> await node.wait_ready()
        >>> with microos.span("refund", order="o-1"):
        ...     pass
        >>> found = await node.trace.search(text="refund")
        >>> trace = await node.trace.read(found.traces[0].id)
        >>> [span.name for span in trace.spans]
        ['refund']
    """

    def __init__(
        self, kernel: Kernel, kv: Callable[[], Kv], settings: TraceSettings, name: str, service: str
    ) -> None:
        """Don't instantiate this class; use `node.trace`."""
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._recorder = kernel.telemetry.recorder
        self._kv = kv
        self._ttl = settings.ttl
        self._seed = seed_of(BUCKET)
        self._recorder.node, self._recorder.service = name, service
        self._due: dict[str, float] = {}
        """Maps the IDs of traces that this node must store to the time at which to store them."""
        self._sent: dict[str, list[Span]] = {}
        """Spans received from other nodes, keyed by trace ID."""
        self._index: dict[str, TraceSummary] = {}
        """The search index of stored traces, oldest first."""
        self._exporters: Sequence[TraceExporter] = ()
        """Exporters that receive every trace that this node stores."""
        self._spans_query = ClusterQuery[list[Span]](
            kernel,
            SPANS,
            self._handle_spans,
            list[Span],
            "trace",
            READ_SCOPE,
            attribute=self._attribute,
        )
        self._search_query = ClusterQuery[list[TraceSummary]](
            kernel,
            SEARCH,
            self._handle_search,
            list[TraceSummary],
            "traces",
            READ_SCOPE,
            attribute=self._attribute_summaries,
        )
        self._match_query = ClusterQuery[list[str]](
            kernel, MATCH_ENDPOINT, self._serve_match, list[_Id], "trace", READ_SCOPE
        )
        if not kernel.settings.client:
            kernel.gateway.serve(KEEP, self._store_for_client)
            kernel.gateway.serve(READ, self._read_for_client)
            kernel.gateway.serve(DELETE, self._delete_for_client)
        kernel.calls.serve(FORGET, self._handle_delete)
        kernel.calls.serve_inline(KEEP, self._handle_store)
        kernel.calls.serve_inline(LIST, self._handle_index)
        kernel.tasks.on_start(self._run)
        kernel.shutdown.on_leave(self._leave)
        kernel.telemetry.add_queues(self._queues)

    @cached_property
    def _bucket(self) -> Bucket[list[Span]]:
        """The stored traces. A client doesn't load the store until it needs this bucket."""
        return self._kv()._internal_bucket(BUCKET, list[Span], self._ttl)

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
        if self._kernel.local.is_untrusted:
            return _decode_trace(await ask_member(self._kernel, READ, encode(id), 2 * timeout))
        with self._recorder.span(INTERNAL, "read"):
            spans, missing = await self._collect([id], timeout)
            with on_behalf_of(None):
                stored = await self._bucket.get(id, timeout=timeout) or []
        return Trace(id, _merge_spans(stored, (s for s in spans if s.trace == id)), missing)

    async def search(
        self,
        *,
        service: str = "",
        text: str = "",
        failed: bool = False,
        slower: float = 0.0,
        since: float = 0.0,
        until: float = float("inf"),
        limit: int = 10,
        timeout: float = 1.0,
    ) -> TraceSearchResult:
        """Return the most recent matching traces, whether they are stored or only in memory.

        A trace must match all of the given filters.

        Args:
            service: Only return traces that involve this service.
            text: Only return traces whose root span name contains this substring.
            failed: If true, only return traces whose root span has an error.
            slower: Only return traces that took at least this many seconds.
            since: Only return traces that started at or after this Unix time.
            until: Only return traces that started at or before this Unix time. To page through
                older results, pass the `time` of the last trace on the current page.
            limit: The maximum number of traces, from 1 to 200. Defaults to 10.
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1.

        Raises:
            ValueError: If `limit` is out of range.
        """
        if not 1 <= limit <= limits.TRACE_RESULTS_MAX:
            raise ValueError(f"limit must be between 1 and {limits.TRACE_RESULTS_MAX}, got {limit}")
        query = TraceQuery(service, text, failed, slower, since, until, limit)
        responses, missing = await self._search_query.ask(encode(query), timeout)
        found: dict[str, TraceSummary] = {}
        for trace in (trace for traces in responses.values() for trace in traces):
            known = found.get(trace.id, trace)
            if (trace.spans, -trace.time) >= (known.spans, -known.time):
                found[trace.id] = trace
        newest = sorted(found.values(), key=lambda trace: trace.time, reverse=True)
        return TraceSearchResult(newest[:limit], missing)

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
        if self._kernel.local.is_untrusted:
            await ask_member(self._kernel, DELETE, encode(id), 2 * timeout)
            return
        await call_all(self._kernel, FORGET, encode(id), None, timeout)
        with self._recorder.span(INTERNAL, "delete"), on_behalf_of(None):
            await self._bucket.delete(id, timeout=timeout)

    async def _handle_delete(self, call: IncomingCall) -> bytes:
        id = _decode_id(call.body)
        self._index.pop(id, None)
        self._recorder.forget(id)
        return encode(None)

    async def _ids_with_prefix(self, prefix: str, timeout: float) -> list[str]:
        """Return the IDs of the traces, stored or still in memory, that start with `prefix`."""
        responses, _ = await self._match_query.ask(encode(prefix), timeout)
        return sorted({id for ids in responses.values() for id in ids})

    async def _serve_match(self, call: IncomingCall) -> bytes:
        prefix = _decode_prefix(call.body)
        known = sorted({*self._index, *self._recorder.trace_ids()})
        return encode([id for id in known if id.startswith(prefix)][: limits.TRACE_RESULTS_MAX])

    async def _collect(self, ids: list[str], timeout: float) -> tuple[list[Span], tuple[str, ...]]:
        responses, missing = await self._spans_query.collect(encode(ids), timeout)
        return [span for spans in responses.values() for span in spans], missing

    async def _handle_spans(self, call: IncomingCall) -> bytes:
        ids = dict.fromkeys(_decode_ids(call.body))
        return encode(self._recorder.read(ids))

    async def _handle_search(self, call: IncomingCall) -> bytes:
        query = _decode_query(call.body)
        oldest = self._clock.wall() - self._ttl
        stored = [trace for trace in self._index.values() if trace.time >= oldest]
        found = {trace.id: trace for trace in stored if query.matches(trace)}
        service = self._recorder.service
        for span in self._recorder.root_spans(lambda s: query.accepts(s, service), query.limit):
            found.setdefault(span.trace, _summary(span))
        newest = sorted(found.values(), key=lambda trace: trace.time, reverse=True)
        return encode(newest[: query.limit])

    # Untrusted clients.

    async def _read_for_client(self, call: IncomingCall) -> bytes:
        timeout = relayed_timeout(self._kernel, call) / 2
        return encode(await self.read(_decode_id(call.body), timeout=timeout))

    async def _delete_for_client(self, call: IncomingCall) -> bytes:
        await self.delete(_decode_id(call.body), timeout=relayed_timeout(self._kernel, call) / 2)
        return b""

    async def _store_for_client(self, call: IncomingCall) -> bytes:
        """Accept a client's own spans, which needs no scope."""
        for client in self._kernel.members.all():
            if client.node_id == call.caller:
                for id, spans in _decode_keep(call.body).items():
                    self._schedule(id, self._attribute([s for s in spans if s.trace == id], client))
                return b""
        raise UnavailableError("this member doesn't know the client yet; retry shortly")

    def _attribute(self, found: list[Reported], client: GossipMember) -> list[Reported]:
        """Label spans or summaries with the client's real name, and a service that it may run."""
        may_run = partial(self._kernel.members.may_announce, client.node_id)
        return [
            replace(each, node=client.name, service=each.service if may_run(each.service) else "")
            for each in found
        ]

    def _attribute_summaries(
        self, found: list[TraceSummary], client: GossipMember
    ) -> list[TraceSummary]:
        # A span count would mark the summary as that of a stored trace, which takes precedence.
        return [replace(each, spans=0) for each in self._attribute(found, client)]

    # Storing.

    async def _run(self) -> None:
        # Run this task inside a long-lived internal span. Otherwise, a failure to store a trace
        # would itself be traced, creating a feedback loop.
        with self._recorder.span(INTERNAL, BUCKET)._as_current():
            await self._store_retained()

    async def _store_retained(self) -> None:
        """Once a second, forward retained traces to their replica owners and store due traces."""
        has_index = self._kernel.local.is_untrusted  # It may not read traces, so it indexes none.
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()))
            self._recorder.synchronize()
            self._kernel.runtime.counters["traces.dropped"] = self._recorder.dropped
            try:
                if not has_index and self._kernel.ring.current()[0].number:
                    await self._backfill_index()
                    has_index = True
                self._send_to_owners()
                now = self._clock.now()
                due = [id for id, at in self._due.items() if at <= now]
                for begin in range(0, len(due), BATCH_SIZE):
                    await self._store(due[begin : begin + BATCH_SIZE])
            except Exception as error:
                self._kernel.telemetry.internal_error("traces", error)

    def _owners_of(self, trace: str) -> list[NodeId]:
        """Return a trace's live replica owners, the first of which stores the trace."""
        row = self._kernel.ring.current()[0].current(slot_of(self._seed, trace.encode()))
        alive = {m.node_id for m in self._kernel.members.all() if m.state is MemberState.ALIVE}
        return [owner.node_id for owner in row if owner.node_id in alive]

    def _take_retained(self) -> list[tuple[NodeId, dict[str, list[Span]]]]:
        """Take the retained traces from the recorder, grouped by the node that will store them."""
        retained = self._recorder.retained
        by_owner: dict[NodeId, dict[str, list[Span]]] = {}
        for id in list(retained):
            if owners := self._owners_of(id):
                by_owner.setdefault(owners[0], {})[id] = retained.pop(id)
        return list(by_owner.items())

    def _send_to_owners(self) -> None:
        """Send each retained trace to its first replica owner, which will store it."""
        deadline = self._clock.now() + TIMEOUT
        for node_id, traces in self._take_retained():
            done = partial(self._on_sent, traces)
            self._kernel.calls.post(node_id, KEEP, encode(traces), deadline, done)

    def _on_sent(self, traces: dict[str, list[Span]], outcome: Outcome) -> None:
        # On failure, requeue the traces so that they are resent to the first live replica owner.
        if isinstance(outcome, MicroosError):
            self._recorder.retained.update(traces)

    async def _leave(self) -> None:
        """Forward any remaining retained traces to their replica owners before the node leaves."""
        with self._kernel.quorum_probe.until_cluster_gone():
            for node_id, traces in self._take_retained():
                with suppress(MicroosError):
                    deadline = self._clock.now() + TIMEOUT
                    await self._kernel.calls.attempt(node_id, KEEP, encode(traces), deadline)

    def _handle_store(self, body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        for id, spans in _decode_keep(body).items():
            self._schedule(id, spans)
        return b""

    def _schedule(self, id: str, spans: list[Span]) -> None:
        if id in self._due or len(self._due) < limits.TRACES_WAITING:
            self._due.setdefault(id, self._clock.now() + SETTLE_DELAY)
            sent = self._sent.setdefault(id, [])
            sent.extend(spans[: max(0, limits.TRACE_SPANS_MAX - len(sent))])

    async def _backfill_index(self) -> None:
        """Rebuild the in-memory search index after a restart by querying the other nodes."""
        query = encode(TraceQuery("", "", False, 0.0, 0.0, inf, limits.TRACE_INDEX_BACKFILL))
        responses, _ = await self._search_query.collect(query, TIMEOUT)
        for trace in sorted(
            (trace for traces in responses.values() for trace in traces if trace.spans),
            key=lambda trace: trace.time,
        ):
            self._index.setdefault(trace.id, trace)

    async def _store(self, ids: list[str]) -> None:
        """Collect the spans of these traces from all nodes and store them."""
        for id in ids:
            del self._due[id]
        found, _ = await self._collect(ids, TIMEOUT)
        for id in ids:
            spans = _merge_spans(
                self._sent.pop(id, []), (span for span in found if span.trace == id)
            )
            try:
                stored = await self._bucket.get(id) or []
                merged = _trim_spans(_merge_spans(stored, spans))
                if merged:
                    await self._bucket.put(id, merged)
            except MicroosError:
                self._schedule_retry(id, spans)
                continue
            if merged:
                first = next((span for span in merged if not span.parent), merged[0])
                self._announce(_summary(first, merged))
                known = {(span.node, span.id) for span in stored}
                for exporter in self._exporters:
                    exporter.put([span for span in merged if (span.node, span.id) not in known])

    def _schedule_retry(self, id: str, spans: list[Span]) -> None:
        """Schedule another attempt to store a trace, or drop it if `RETRY_WINDOW` has elapsed."""
        newest = max((span.time for span in spans), default=0.0)
        if self._clock.wall() > newest + RETRY_WINDOW:
            self._kernel.runtime.counters["traces.lost"] += 1
        else:
            self._due[id], self._sent[id] = self._clock.now() + RETRY_DELAY, spans

    def _announce(self, trace: TraceSummary) -> None:
        """Add a stored trace to the search index of each of its replica owners."""
        deadline = self._clock.now() + TIMEOUT
        for node_id in self._owners_of(trace.id):
            self._kernel.calls.post(node_id, LIST, encode(trace), deadline, do_nothing)

    def _handle_index(self, body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        trace = _decode_summary(body)
        oldest = self._clock.wall() - self._ttl
        self._index[trace.id] = trace
        first = next(iter(self._index.values()))
        if len(self._index) > limits.TRACE_INDEX_SIZE or first.time < oldest:
            del self._index[first.id]
        return b""


def _merge_spans(stored: Iterable[Span], found: Iterable[Span]) -> list[Span]:
    """Return the spans deduplicated and sorted by start time."""
    # Include the node in the key, so that one node can't replace another's span by reusing its ID.
    spans = {(span.node, span.id): span for span in (*found, *stored)}
    return sorted(spans.values(), key=lambda span: span.time)


def _trim_spans(spans: list[Span]) -> list[Span]:
    """Trim a trace to the storage limits, preferring failed spans and then earlier ones.

    The node that takes up the most space loses spans first, so that it can't displace the others.
    """
    while len(spans) > limits.TRACE_SPANS_MAX or len(encode(spans)) > limits.KV_VALUE_MAX:
        by_node: dict[str, list[Span]] = {}
        for span in spans:
            by_node.setdefault(span.node, []).append(span)
        largest = max(by_node.values(), key=lambda own: len(encode(own)))
        largest.sort(key=lambda span: (not span.error, bool(span.parent), span.time))
        del largest[min(limits.TRACE_SPANS_MAX, len(largest) // 2) :]
        spans = sorted((s for own in by_node.values() for s in own), key=lambda span: span.time)
    return spans


def _check_id(id: str) -> None:
    if not re.fullmatch("[0-9a-f]{32}", id):
        raise ValueError(f"expected a trace ID of 32 hex digits (0-9, a-f), got {id!r}")


def _summary(first: Span, stored: Sequence[Span] = ()) -> TraceSummary:
    """Summarize a trace.

    Args:
        first: The root span.
        stored: All of the trace's spans if it has been stored; otherwise empty.
    """
    called = first.name.rpartition(".")[0] if first.kind == "call" else ""
    services = [first.service, called, *(span.service for span in stored)]
    return TraceSummary(
        id=first.trace,
        name=first.name,
        service=first.service,
        node=first.node,
        time=first.time,
        duration=first.duration,
        error=first.error,
        services=tuple(dict.fromkeys(service for service in services if service)),
        spans=len(stored),
    )
