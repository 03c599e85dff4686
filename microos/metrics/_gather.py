"""Collects the metrics of the whole cluster, for a scrape, for the console or for a query.

    ask every node ──┬─▶ store what has changed ─▶ add up each label ─▶ `ClusterReport`
    read the ledger ─┘                             (in a thread)
    run the cluster collectors ─────────────────────────────────────────▲

Every step has a timeout and none needs a quorum. Whatever couldn't be read is reported as missing.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec import Raw
from msgspec.structs import replace

from microos._base.encoding.codec import Decoder, encode_in_order
from microos._base.encoding.hashing import xxh3
from microos._base.security.actors import on_behalf_of
from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.span import INTERNAL
from microos._kernel.calls.broadcast import ClusterQuery
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.metrics._ledger import (
    LabelHolder,
    LedgerSnapshot,
    LedgerTotals,
    MetricLedger,
    current_callees,
    labels_by_reporter,
)
from microos.metrics._reports import (
    ClusterReport,
    MetricReport,
    MetricRequest,
    MetricRow,
    MetricSets,
    SeriesKey,
    SeriesSet,
    collector_states,
    cumulative,
    decode_report,
    downscale,
    from_families,
    sum_metrics,
)

SCRAPED = "scraped"
"""The key under which the hashes of the series that Prometheus has seen are stored."""

SCRAPED_TTL = 300.0
"""Seconds without a scrape after which Prometheus no longer connects a sample with the last."""


_decode_hashes: Decoder[list[int]] = Decoder(list[int])


class MetricGathering:
    """One collection of the cluster's metrics.

    Args:
        timeout: Seconds to wait for the nodes. The whole collection takes at most twice as long.
    """

    def __init__(
        self, kernel: Kernel, ledger: MetricLedger, request: MetricRequest, timeout: float
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._ledger = ledger
        self._snapshot = ledger.latest
        self._request = request
        self._is_for_prometheus = request.purpose == "prometheus"
        self._timeout = timeout
        self._deadline = self._clock.now() + 2 * timeout
        self._collected: MetricSets = {}
        self._states: dict[str, bool] = {}
        """Whether each step has succeeded, by name. This becomes `microos_collector_up`."""
        self._scraped: set[int] | None = None
        """The hashes of the series that Prometheus has seen, or None if they are unknown."""
        self.is_recorded = False
        """Whether the ledger has every series and every value of the result."""

    async def run(self, query: ClusterQuery[Raw]) -> ClusterReport:
        """Collect the metrics. A step that fails is noted in `_states`, and doesn't raise."""
        async with trio.open_nursery() as nursery:
            # The cluster collectors depend on nothing else, so they run alongside the other steps.
            if self._request.is_scrape:
                for name in self._kernel.telemetry.cluster_collectors:
                    nursery.start_soon(self._run_step, name, self._deadline, self._collect, name)

            reports, missing = await self._ask_nodes_and_read_ledger(query)
            has_ledger = self._states["ledger"]
            has_stored_values = False
            if has_ledger:
                # Store the values before showing them. Otherwise, if a process were killed, the
                # next scrape would show its older, stored counts, and a counter would go back.
                has_stored_values = await self._run_step(
                    "ledger", self._deadline, self._store, reports
                )

            absent = self._absent_members(missing)
            rows, has_stored_series = await self._rows_to_show(
                reports, absent, has_ledger=has_ledger
            )

        self.is_recorded = has_stored_values and has_stored_series
        cluster: MetricSets = {}
        if self._request.is_scrape:
            cluster = self._collected | collector_states(self._states)
        absent_names = tuple(sorted(member.name for member in absent))
        return ClusterReport(rows, missing=absent_names, has_ledger=has_ledger, cluster=cluster)

    async def _ask_nodes_and_read_ledger(
        self, query: ClusterQuery[Raw]
    ) -> tuple[list[MetricReport], tuple[str, ...]]:
        """Return the reports and the names of the nodes without one. Sets `_states["ledger"]`."""
        async with trio.open_nursery() as nursery:
            deadline = self._clock.now() + self._timeout
            nursery.start_soon(self._run_step, "ledger", deadline, self._read)
            responses, missing = await query.collect(encode_in_order(self._request), self._timeout)
        # While this scrape waited, another target may have shown a silent node's newer values.
        if missing and self._is_for_prometheus and self._states["ledger"]:
            await self._run_step("ledger", self._deadline, self._read)
        reports = []
        for name, response in sorted(responses.items()):
            try:
                reports.append(decode_report(memoryview(response)))
            except MicroosError:
                missing += (name,)
            await trio.lowlevel.checkpoint()  # Decoding many reports would block the event loop.
        return reports, missing

    def _absent_members(self, missing: tuple[str, ...]) -> list[GossipMember]:
        """Return the members that didn't report, except those that have left in the meantime."""
        return [
            member
            for member in listed_members(self._kernel.members.all())
            if member.name in missing and member.state is not MemberState.LEFT
        ]

    async def _rows_to_show(
        self, reports: list[MetricReport], absent: list[GossipMember], *, has_ledger: bool
    ) -> tuple[list[MetricRow], bool]:
        """Return the report's rows, and whether their series have been stored as seen.

        A series that is new to Prometheus is shown as 0 once (see `_start_at_zero`).
        """
        # If a node has shown Prometheus values that it couldn't store, the ledger is behind, and
        # Prometheus takes any step back from what it has already seen for a counter reset.
        is_behind = self._is_for_prometheus and any(each.has_unrecorded_scrape for each in reports)
        totals = await self._add_up(reports, absent, is_ledger_current=has_ledger and not is_behind)
        if not self._is_for_prometheus or not has_ledger:
            return totals, False

        # If the ledger is behind, its list of the series that Prometheus has seen may be incomplete
        # too. Disregard it, or an old series could be taken for a new one, and be reset to 0.
        scraped = None if is_behind else self._scraped
        # This isn't a source of metrics, so its outcome stays out of `_states`.
        zeroed = await self._try(self._deadline, self._start_at_zero, totals, scraped)
        if zeroed is None:
            # Show the real values. Unless stored as seen, a series would be 0 in every scrape.
            return totals, False
        return zeroed, True

    async def _add_up(
        self, reports: list[MetricReport], absent: list[GossipMember], *, is_ledger_current: bool
    ) -> list[MetricRow]:
        """Compute the row of each instance label, in a thread."""
        members = self._kernel.members.all()
        # A client that gossip has declared dead may only be frozen. It counts as silent, so that
        # its label is shown as down instead of disappearing.
        frozen = [
            member
            for member in members
            if member.state is MemberState.DEAD and member.is_client and not member.is_refused
        ]

        combiner = _RowCombiner(
            self._request,
            # The thread gets a copy, because a concurrent gathering may store into the original.
            LedgerSnapshot(self._snapshot.directory, dict(self._snapshot.counts)),
            reports,
            silent=absent + frozen,
            callees=current_callees(self._kernel, self._ledger.catalog),
            is_ledger_current=is_ledger_current,
        )
        rows: list[MetricRow] = await self._kernel.runtime.work(combiner.combine)
        return rows

    async def _run_step(
        self, name: str, deadline: float, step: Callable[..., Awaitable[bool]], *arguments: object
    ) -> bool:
        """Run a step, and return whether it succeeded in time. `_states` keeps the outcome."""
        self._states[name] = False
        has_succeeded = bool(await self._try(deadline, step, *arguments))
        self._states[name] = has_succeeded
        return has_succeeded

    async def _try[T](
        self, deadline: float, step: Callable[..., Awaitable[T]], *arguments: object
    ) -> T | None:
        """Run a step with this node's own authority. Return None if it fails or times out."""
        result: T | None = None
        span = self._kernel.telemetry.recorder.span(INTERNAL, "metrics")
        try:
            with on_behalf_of(None), span, self._clock.timeout_at(deadline), suppress(MicroosError):
                result = await step(*arguments)
        except Exception as error:
            self._kernel.telemetry.internal_error("metrics", error)
        return result

    async def _collect(self, name: str) -> bool:
        families = await self._kernel.telemetry.cluster_collectors[name](self._timeout)
        self._collected |= from_families(families, may_accumulate=False)
        return True

    async def _read(self) -> bool:
        if self._is_for_prometheus:
            data = await self._ledger.bucket.get(SCRAPED, timeout=self._timeout)
            self._scraped = None if data is None else set(_decode_hashes(data))
        self._snapshot = await self._ledger.read(self._timeout)
        return True

    async def _store(self, reports: Sequence[MetricReport]) -> bool:
        return await self._ledger.store(self._snapshot, reports, self._timeout)

    async def _start_at_zero(
        self, rows: list[MetricRow], scraped: set[int] | None
    ) -> list[MetricRow]:
        """Store the series as seen, and return the rows with the new ones set to 0.

        `rate` and `increase` only see the differences between samples, so they would otherwise miss
        everything that a series counted before its first sample, such as a service's first errors.

        Args:
            scraped: The hashes of the series that Prometheus has seen. If they are unknown (None),
                no series counts as new.
        """
        work = self._kernel.runtime.work
        zeroed: list[MetricRow]
        hashes, zeroed = await work(partial(_zero_new_series, rows, scraped or set()))

        def change(data: bytes) -> bytes:
            stored = _decode_hashes(data) if data else ()
            merged = hashes.union(stored)
            # Forget the series that have ended once they are the majority.
            kept = merged if len(merged) < 2 * len(hashes) else hashes
            return encode_in_order(sorted(kept))

        await self._ledger.bucket.update(
            SCRAPED, change, initial=b"", ttl=SCRAPED_TTL, timeout=self._timeout
        )
        return rows if scraped is None else zeroed


def _zero_new_series(rows: list[MetricRow], scraped: set[int]) -> tuple[set[int], list[MetricRow]]:
    """Return the hashes of all cumulative series, and the rows with new series set to 0.

    Args:
        scraped: The hashes of the series that Prometheus has already seen.
    """
    all_hashes: set[int] = set()
    zeroed = []
    for row in rows:
        # A process that has no instance label is shown under its node name. Those series are only
        # temporary, so they are left as they are.
        is_under_node_name = row.label == row.node
        if is_under_node_name:
            zeroed.append(row)
            continue

        metrics = dict(row.metrics)
        for metric_key, metric in cumulative(row.metrics).items():
            prefix = f"{row.label} {metric_key}"
            hashes = {key: xxh3(f"{prefix} {key}".encode()) for key in metric.series}
            all_hashes.update(hashes.values())
            if new_keys := [key for key in metric.series if hashes[key] not in scraped]:
                metrics[metric_key] = _with_zeros(metric, new_keys)
        zeroed.append(replace(row, metrics=metrics))
    return all_hashes, zeroed


def _with_zeros(metric: SeriesSet, keys: list[SeriesKey]) -> SeriesSet:
    """Return a metric with some of its series set to 0, or to an empty histogram."""
    series = dict(metric.series)
    for key in keys:
        series[key] = Distribution() if isinstance(series[key], Distribution) else 0.0
    return replace(metric, series=series)


class _RowCombiner:
    """Combines the ledger with the current reports and the nodes that didn't respond."""

    def __init__(
        self,
        request: MetricRequest,
        ledger: LedgerSnapshot,
        reports: Sequence[MetricReport],
        *,
        silent: Sequence[GossipMember],
        callees: Collection[str],
        is_ledger_current: bool,
    ) -> None:
        self._request = request
        self._ledger = ledger
        self._reports = {report.reporter: report for report in reports}
        self._silent = {member.node_id: member for member in silent}
        """The nodes that didn't respond, and haven't been matched with a label yet."""
        self._callees = callees
        self._is_ledger_current = is_ledger_current
        self._declared_keys: set[str] = set()
        self._declared_names: set[str] = set()

    def combine(self) -> list[MetricRow]:
        labels = labels_by_reporter(self._ledger.directory)
        rows = []
        for report in self._reports.values():
            self._declared_keys.update(report.metrics)
            self._declared_names.update(metric.name for metric in report.metrics.values())
            if report.reporter not in labels:
                rows.append(_by_node_name(report, report.metrics))
        for label, processes in sorted(self._ledger.directory.items()):
            rows += self._describe_label(label, processes)
        rows += self._describe_remaining_silent_nodes()
        return rows

    def _describe_label(self, label: str, processes: list[LabelHolder]) -> Iterator[MetricRow]:
        """Yield a label's row, preceded by those of any former holders that have returned."""
        running = [process.reporter for process in processes if not process.has_exited]
        reports = [self._reports[reporter] for reporter in running if reporter in self._reports]
        counts = self._sum_counts(label, reports)
        if reports:
            # Gauges describe one process, so those of the former ones go under their node names.
            *returned, holder = reports
            for report in returned:
                yield _by_node_name(report, _non_cumulative(report))
            yield replace(_by_node_name(holder, counts | _non_cumulative(holder)), label=label)
            return
        # Without a report, show the stored counts. Name the node only if it should have responded.
        current = processes[-1]
        if not current.has_exited and current.node_id in self._silent:
            member = self._silent.pop(current.node_id)
            yield MetricRow(label, current.service, counts, node=member.name)
        elif counts:
            yield MetricRow(label, current.service, counts)

    def _sum_counts(self, label: str, reports: list[MetricReport]) -> MetricSets:
        """Return a label's counters and histograms, over all processes that have held it."""
        # Other nodes may be showing newer values than this node remembers, and Prometheus would
        # take each step back for a counter reset.
        if self._request.is_scrape and not self._is_ledger_current and not reports:
            return {}
        totals = self._ledger.counts.get(label, LedgerTotals())
        for report in reports:
            totals = totals.with_report(report.reporter, cumulative(report.metrics))
        totals = totals.with_only_callees(self._callees)
        parts = [self._select(part) for part in (totals.exited, *totals.entries.values())]
        if self._request.is_scrape:
            # The exposition only has one bucket per power of two.
            return sum_metrics(downscale(part, factor=1) for part in parts)
        return sum_metrics(parts)

    def _select(self, metrics: MetricSets) -> MetricSets:
        """Return the requested metrics, except counts from before a deployment changed the type."""
        return {
            key: metric
            for key, metric in self._request.select(metrics).items()
            if key in self._declared_keys or metric.name not in self._declared_names
        }

    def _describe_remaining_silent_nodes(self) -> Iterator[MetricRow]:
        """Yield an empty row for each silent node that holds no label but should be up."""
        former = {}
        for processes in self._ledger.directory.values():
            former.update({process.node_id: process for process in processes})
        for member in self._silent.values():
            process = former.get(member.node_id)
            is_dead = member.state is MemberState.DEAD
            if process is None:
                if not (is_dead and member.is_client):
                    yield MetricRow(member.name, service="", metrics={}, node=member.name)
            # A dead node whose label has a new process was replaced, and one with a final report
            # is stopping.
            elif not is_dead and not process.has_exited:
                yield MetricRow(member.name, process.service, metrics={}, node=member.name)


def _non_cumulative(report: MetricReport) -> MetricSets:
    return {key: each for key, each in report.metrics.items() if not each.is_cumulative}


def _by_node_name(report: MetricReport, metrics: MetricSets) -> MetricRow:
    return MetricRow(report.node, report.service, metrics, report.node, report.services, is_up=True)
