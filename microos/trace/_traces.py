"""`node.trace`: what happened for one request, on all nodes that took part in it.

    found = await node.trace.search(service="shop", failed=True)
    trace = await node.trace.read(found.traces[0].id)

    spans in memory ── ids of the traces to keep ─▶ first owner of the id ── asks all nodes ─▶ store

Every node has its newest spans in memory, so `read` finds each trace for a while. Failed, slow and
sampled traces are stored for an hour. The first owner of the trace's key in the ring collects them,
so that each is stored and exported once.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.clock import next_second
from microos._base.codec import Decoder, encode
from microos._base.handle import Handle
from microos._base.types import NodeId
from microos._cluster.calls.broadcast import call_all
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.calls.outgoing import Outcome
from microos._cluster.calls.peer import DeferredResponder
from microos._cluster.kernel import Kernel
from microos._cluster.statistics import QueueStatistics
from microos._telemetry.background_sender import BackgroundSender
from microos._telemetry.span import Span
from microos._telemetry.span_recorder import OWN, OpenSpan
from microos.errors import MicroosError
from microos.gossip.members import MemberState
from microos.kv._kv import Kv
from microos.ring.ring import seed_of, slot_of
from microos.settings import TraceSettings

BUCKET = "microos.traces"

SPANS = "microos.spans"
"""Endpoint of every node: returns the spans in its memory of some traces."""

KEEP = "microos.traces.keep"
"""Endpoint of every node: stores some traces."""

LIST = "microos.traces.list"
"""Endpoint of every node: remembers that a trace is stored."""

SEARCH = "microos.traces.search"
"""Endpoint of every node: returns the traces that match a `TraceQuery`."""

FORGET = "microos.traces.forget"
"""Endpoint of every node: deletes a trace from its memory."""

TOGETHER = 20
"""Traces for which the nodes are asked at once."""

SETTLE = 1.0
"""Time for the last spans of a trace to end, before it is stored [s]."""

RETRY = 10.0
"""Pause between two attempts to store a trace [s]."""

RETRY_FOR = 120.0
"""Traces that could not be stored for so long are lost [s]."""

TIMEOUT = 2.0
"""For each of these requests [s]."""


TraceExporter = BackgroundSender[Sequence[Span]]
"""Sends traces to another system (`trace/_export.py`)."""


class TraceSummary(msgspec.Struct, frozen=True, omit_defaults=True):
    """A trace without its spans."""

    id: str
    name: str
    """Of its first span."""
    service: str
    node: str
    time: float
    """When it began, by the node's wall clock [s]."""
    duration: float
    """[s]"""
    error: str = ""
    """Of its first span. A request may succeed although a part of it has failed."""
    services: tuple[str, ...] = ()
    """Those that took part. If it is not stored, only the first two."""
    spans: int = 0
    """Their number, if it is stored."""


class Trace(msgspec.Struct, frozen=True):
    """The answer to `node.trace.read`."""

    id: str
    spans: list[Span]
    """Sorted by time."""
    missing: tuple[str, ...]
    """Names of the nodes that did not answer. They may have further spans."""


class FoundTraces(msgspec.Struct, frozen=True):
    """The answer to `node.trace.search`."""

    traces: list[TraceSummary]
    """The newest first."""
    missing: tuple[str, ...]
    """Names of the nodes that did not answer."""


class TraceQuery(msgspec.Struct, frozen=True, array_like=True):
    """Selects traces."""

    service: str
    text: str
    failed: bool
    slower: float
    since: float
    until: float
    limit: int

    def matches(self, trace: TraceSummary) -> bool:
        """Return whether a stored trace is selected."""
        is_of_service = not self.service or self.service in trace.services
        return is_of_service and self._matches(trace, trace.time)

    def accepts(self, span: OpenSpan, own_service: str) -> bool:
        """Return whether a trace that begins with this span is selected."""
        services = (own_service, span.name.rpartition(".")[0])
        is_of_service = not self.service or self.service in services
        return is_of_service and self._matches(span, span._began + span._trace.ahead)

    def _matches(self, found: TraceSummary | OpenSpan, time: float) -> bool:
        return (
            self.since <= time <= self.until
            and found.duration >= self.slower
            and (not self.failed or bool(found.error))
            and self.text in found.name
        )


_Id = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
_decode_id: Decoder[str] = Decoder(_Id)
_decode_ids: Decoder[list[str]] = Decoder(list[_Id])
_decode_keep: Decoder[dict[str, list[Span]]] = Decoder(dict[_Id, list[Span]])
_decode_summary: Decoder[TraceSummary] = Decoder(TraceSummary)
_decode_query: Decoder[TraceQuery] = Decoder(TraceQuery)


class Traces(Handle):
    """`node.trace`."""

    def __init__(
        self, kernel: Kernel, kv: Kv, settings: TraceSettings, name: str, service: str
    ) -> None:
        """Called by microos only.

        Args:
            name: Of this node.
            service: The first service of this node, or an empty text.
        """
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._recorder = kernel.telemetry.recorder
        self._bucket = kv.bucket(BUCKET, list[Span], ttl=settings.ttl)
        self._ttl = settings.ttl
        self._seed = seed_of(BUCKET)
        self._recorder.node, self._recorder.service = name, service
        self._due: dict[str, float] = {}
        """Traces that this node has to store, and when [s]."""
        self._sent: dict[str, list[Span]] = {}
        """Spans that other nodes have sent, by trace."""
        self._listed: dict[str, TraceSummary] = {}
        """Stored traces, the oldest first."""
        self._exporters: Sequence[TraceExporter] = ()
        """They receive each trace that this node has stored."""
        kernel.calls.serve(SPANS, self._answer_spans)
        kernel.calls.serve(SEARCH, self._answer_search)
        kernel.calls.serve(FORGET, self._forget)
        kernel.calls.serve_inline(KEEP, self._keep)
        kernel.calls.serve_inline(LIST, self._list)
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
        """Return all spans of a trace.

        Args:
            id: 32 hex digits, e.g. from a log line.
            timeout: Nodes that answer later are named in `missing` [s].

        Raises:
            ValueError: The id has another form.
            NoQuorumError, UncertainError: The stored spans cannot be read.
        """
        _check_id(id)
        with self._recorder.span(OWN, "read"):
            spans, missing = await self._collect([id], timeout)
            stored = await self._bucket.get(id, timeout=timeout) or []
        return Trace(id, _merged(stored, spans), missing)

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
    ) -> FoundTraces:
        """Return the newest traces, both stored and in the memory of the nodes.

        Args:
            service: Only traces in which it took part.
            text: Only traces whose first span has this text in its name.
            failed: Only traces with an error.
            slower: Only traces that took at least this long [s].
            since, until: Only traces that began then. Wall-clock time [s].
            limit: Return at most this many. For older ones, pass the last time as `until`.
            timeout: Nodes that answer later are named in `missing` [s].
        """
        if not 1 <= limit <= limits.TRACE_RESULTS_MAX:
            raise ValueError(f"limit must be 1 to {limits.TRACE_RESULTS_MAX}, found {limit}")
        query = TraceQuery(service, text, failed, slower, since, until, limit)
        answers, missing = await call_all(
            self._kernel, SEARCH, encode(query), list[TraceSummary], timeout
        )
        found: dict[str, TraceSummary] = {}
        for trace in (trace for traces in answers.values() for trace in traces):
            known = found.get(trace.id, trace)
            if (trace.spans, -trace.time) >= (known.spans, -known.time):
                found[trace.id] = trace
        newest = sorted(found.values(), key=lambda trace: trace.time, reverse=True)
        return FoundTraces(newest[:limit], missing)

    async def delete(self, id: str, *, timeout: float = 5.0) -> None:
        """Delete a trace from the store and from the memory of all nodes.

        Raises:
            ValueError: The id has another form than 32 hex digits.
            NoQuorumError, UncertainError: As `node.kv`.
        """
        _check_id(id)
        await call_all(self._kernel, FORGET, encode(id), None, timeout)
        with self._recorder.span(OWN, "delete"):
            await self._bucket.delete(id, timeout=timeout)

    async def _forget(self, call: IncomingCall) -> bytes:
        id = _decode_id(call.body)
        self._listed.pop(id, None)
        self._recorder.forget(id)
        return encode(None)

    async def _collect(self, ids: list[str], timeout: float) -> tuple[list[Span], tuple[str, ...]]:
        answers, missing = await call_all(self._kernel, SPANS, encode(ids), list[Span], timeout)
        return [span for spans in answers.values() for span in spans], missing

    async def _answer_spans(self, call: IncomingCall) -> bytes:
        ids = dict.fromkeys(_decode_ids(call.body))
        return encode(self._recorder.read(ids))

    async def _answer_search(self, call: IncomingCall) -> bytes:
        query = _decode_query(call.body)
        oldest = self._clock.wall() - self._ttl
        stored = [trace for trace in self._listed.values() if trace.time >= oldest]
        found = {trace.id: trace for trace in stored if query.matches(trace)}
        service = self._recorder.service
        for span in self._recorder.first_spans(lambda s: query.accepts(s, service), query.limit):
            found.setdefault(span.trace, _summary(span))
        newest = sorted(found.values(), key=lambda trace: trace.time, reverse=True)
        return encode(newest[: query.limit])

    # Storing.

    async def _run(self) -> None:
        # The spans of this task belong to a trace that never ends. Otherwise, a failure to store
        # traces would be one more trace to store.
        with self._recorder.span(OWN, BUCKET)._as_current():
            await self._store_worth_keeping()

    async def _store_worth_keeping(self) -> None:
        """Hand traces over and store them every second."""
        has_list = False
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()))
            self._recorder.synchronize()
            self._kernel.runtime.counters["traces.dropped"] = self._recorder.dropped
            try:
                if not has_list and self._kernel.ring.current()[0].number:
                    await self._copy_list()
                    has_list = True
                self._hand_over()
                now = self._clock.now()
                due = [id for id, at in self._due.items() if at <= now]
                for begin in range(0, len(due), TOGETHER):
                    await self._store(due[begin : begin + TOGETHER])
            except Exception as error:
                self._kernel.telemetry.internal_error("traces", error)

    def _owners_of(self, trace: str) -> list[NodeId]:
        """Return the live owners of a trace. The first one stores it."""
        row = self._kernel.ring.current()[0].current(slot_of(self._seed, trace.encode()))
        alive = {m.node_id for m in self._kernel.members.all() if m.state is MemberState.ALIVE}
        return [owner.node_id for owner in row if owner.node_id in alive]

    def _requests(self) -> list[tuple[NodeId, dict[str, list[Span]]]]:
        """Remove the traces to keep, and return them with the nodes that should store them."""
        kept = self._recorder.kept
        by_owner: dict[NodeId, dict[str, list[Span]]] = {}
        for id in list(kept):
            if owners := self._owners_of(id):
                by_owner.setdefault(owners[0], {})[id] = kept.pop(id)
        return list(by_owner.items())

    def _hand_over(self) -> None:
        """Ask the owners of the traces to keep to store them."""
        deadline = self._clock.now() + TIMEOUT
        for node_id, traces in self._requests():
            done = partial(self._was_handed_over, traces)
            self._kernel.calls.post(node_id, KEEP, encode(traces), deadline, done)

    def _was_handed_over(self, traces: dict[str, list[Span]], outcome: Outcome) -> None:
        if isinstance(outcome, MicroosError):  # Ask the next owner.
            self._recorder.kept.update(traces)

    async def _leave(self) -> None:
        """Hand over the last traces."""
        with self._kernel.quorum_probe.until_cluster_gone():
            for node_id, traces in self._requests():
                with suppress(MicroosError):
                    deadline = self._clock.now() + TIMEOUT
                    await self._kernel.calls.attempt(node_id, KEEP, encode(traces), deadline)

    def _keep(self, body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        at = self._clock.now() + SETTLE
        for id, spans in _decode_keep(body).items():
            if id in self._due or len(self._due) < limits.TRACES_WAITING:
                self._due.setdefault(id, at)
                sent = self._sent.setdefault(id, [])
                sent.extend(spans[: max(0, limits.TRACE_SPANS_MAX - len(sent))])
        return b""

    async def _copy_list(self) -> None:
        """Learn from the other nodes which traces are stored. A restart has deleted the list."""
        query = encode(TraceQuery("", "", False, 0.0, 0.0, inf, limits.TRACE_INDEX_BACKFILL))
        answers, _ = await call_all(self._kernel, SEARCH, query, list[TraceSummary], TIMEOUT)
        for trace in sorted(
            (trace for traces in answers.values() for trace in traces if trace.spans),
            key=lambda trace: trace.time,
        ):
            self._listed.setdefault(trace.id, trace)

    async def _store(self, ids: list[str]) -> None:
        """Collect the spans of these traces, and store them."""
        for id in ids:
            del self._due[id]
        found, _ = await self._collect(ids, TIMEOUT)
        for id in ids:
            spans = _merged(self._sent.pop(id, []), (span for span in found if span.trace == id))
            try:
                stored = await self._bucket.get(id) or []
                merged = _fitting(_merged(stored, spans))
                if merged:
                    await self._bucket.put(id, merged)
            except MicroosError:
                self._try_later(id, spans)
                continue
            if merged:
                first = next((span for span in merged if not span.parent), merged[0])
                self._announce(_summary(first, merged))
                known = {span.id for span in stored}
                for exporter in self._exporters:
                    exporter.put([span for span in merged if span.id not in known])

    def _try_later(self, id: str, spans: list[Span]) -> None:
        """Store a trace later, because its owners do not answer."""
        newest = max((span.time for span in spans), default=0.0)
        if self._clock.wall() > newest + RETRY_FOR:
            self._kernel.runtime.counters["traces.lost"] += 1
        else:
            self._due[id], self._sent[id] = self._clock.now() + RETRY, spans

    def _announce(self, trace: TraceSummary) -> None:
        """Let all owners of a stored trace find it."""
        deadline = self._clock.now() + TIMEOUT
        for node_id in self._owners_of(trace.id):
            self._kernel.calls.post(node_id, LIST, encode(trace), deadline, do_nothing)

    def _list(self, body: bytes, sender: NodeId, _: DeferredResponder) -> bytes:
        trace = _decode_summary(body)
        oldest = self._clock.wall() - self._ttl
        self._listed[trace.id] = trace
        first = next(iter(self._listed.values()))
        if len(self._listed) > limits.TRACE_INDEX_SIZE or first.time < oldest:
            del self._listed[first.id]
        return b""


def _merged(stored: Iterable[Span], found: Iterable[Span]) -> list[Span]:
    """Return spans without duplicates, sorted by time."""
    spans = {span.id: span for span in (*found, *stored)}
    return sorted(spans.values(), key=lambda span: span.time)


def _fitting(spans: list[Span]) -> list[Span]:
    """Return as many spans as the store takes: first the failed ones, then the oldest."""
    while len(spans) > limits.TRACE_SPANS_MAX or len(encode(spans)) > limits.KV_VALUE_MAX:
        important = sorted(spans, key=lambda span: (not span.error, bool(span.parent), span.time))
        kept = important[: min(limits.TRACE_SPANS_MAX, len(spans) // 2)]
        spans = sorted(kept, key=lambda span: span.time)
    return spans


def _check_id(id: str) -> None:
    if not re.fullmatch("[0-9a-f]{32}", id):
        raise ValueError(f"a trace id has 32 hex digits (0-9, a-f), found {id!r}")


def _summary(first: Span, stored: Sequence[Span] = ()) -> TraceSummary:
    """Return the summary of a trace.

    Args:
        first: Its first span.
        stored: All spans, if the trace is stored.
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
