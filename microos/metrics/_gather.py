"""Collects the metrics of the whole cluster, for a scrape, for the console or for a query.

    ask every node ──┬─▶ store what has changed ─▶ add up each instance ─▶ `ClusterReport`
    read the ledger ─┘                             (in a thread)
    run the cluster collectors ─────────────────────────────────────────▲

Every step has a timeout and none needs a quorum. Whatever couldn't be read is reported as missing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec import Raw
from msgspec.structs import replace

from microos._base.codec import Decoder, encode_in_order
from microos._base.hashing import xxh3
from microos._cluster.calls.broadcast import ClusterQuery
from microos._cluster.kernel import Kernel
from microos._security.access import on_behalf_of
from microos._telemetry.distribution import Distribution
from microos._telemetry.span_recorder import INTERNAL
from microos.errors import MicroosError
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.metrics._ledger import (
    InstanceTotals,
    LedgerSnapshot,
    MetricLedger,
    instances_by_reporter,
)
from microos.metrics._reports import (
    ClusterReport,
    InstanceMetrics,
    MetricReport,
    MetricRequest,
    MetricSets,
    SeriesKey,
    collector_states,
    cumulative,
    decode_report,
    downscale,
    from_families,
    sum_metrics,
)
from microos.metrics._traffic import current_callees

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
        self._timeout = timeout
        self._deadline = self._clock.now() + 2 * timeout
        self._collected: MetricSets = {}
        self._states: dict[str, bool] = {}
        self._scraped: set[int] | None = None
        self.is_recorded = False
        """Whether the ledger has every series and every value of the result."""

    async def run(self, query: ClusterQuery[Raw]) -> ClusterReport:
        kernel, request = self._kernel, self._request
        async with trio.open_nursery() as nursery:
            for name in kernel.telemetry.cluster_collectors if request.is_scrape else ():
                nursery.start_soon(self._run_step, name, self._deadline, self._collect, name)
            async with trio.open_nursery() as reading:
                deadline = self._clock.now() + self._timeout
                reading.start_soon(self._run_step, "ledger", deadline, self._read)
                responses, missing = await query.collect(encode_in_order(request), self._timeout)
            # While this scrape waited, another target may have shown a silent node's newer values.
            if missing and request.purpose == "prometheus" and self._states["ledger"]:
                await self._run_step("ledger", self._deadline, self._read)
            reports, has_ledger = [], self._states["ledger"]
            for name, response in sorted(responses.items()):
                try:
                    reports.append(decode_report(memoryview(response)))
                except MicroosError:
                    missing += (name,)
                await trio.lowlevel.checkpoint()
            if has_ledger:
                await self._run_step("ledger", self._deadline, self._store, reports)
            # A node that has left in the meantime isn't missing.
            absent = [
                member
                for member in listed_members(kernel.members.all())
                if member.name in missing and member.state is not MemberState.LEFT
            ]
            # A frozen instance stays visible after gossip has given up on it.
            frozen = [
                member
                for member in kernel.members.all()
                if member.state is MemberState.DEAD and member.is_client and not member.is_refused
            ]
            snapshot = LedgerSnapshot(self._snapshot.directory, dict(self._snapshot.counts))
            callees = current_callees(kernel.members.all(), self._clock.now())
            sum_instances = partial(
                _combine_instances, request, snapshot, reports, absent + frozen, callees
            )
            # Prometheus takes any step back from what it has already seen for a counter reset.
            is_behind = request.purpose == "prometheus" and any(
                each.has_unrecorded_scrape for each in reports
            )
            if is_behind:
                self._scraped = None
            is_current = has_ledger and not is_behind
            instances = await kernel.runtime.work(partial(sum_instances, has_ledger=is_current))
            if request.purpose == "prometheus" and has_ledger:
                await self._run_step("series", self._deadline, self._start_at_zero, instances)
        self.is_recorded = self._states.pop("series", False) and self._states["ledger"]
        cluster = self._collected | collector_states(self._states) if request.is_scrape else {}
        return ClusterReport(instances, tuple(sorted(m.name for m in absent)), has_ledger, cluster)

    async def _run_step(
        self, name: str, deadline: float, step: Callable[..., Awaitable[bool]], *arguments: object
    ) -> None:
        """Run a step with this node's own authority, and note whether it succeeded in time."""
        self._states[name] = False
        span = self._kernel.telemetry.recorder.span(INTERNAL, "metrics")
        try:
            with on_behalf_of(None), span, self._clock.timeout_at(deadline), suppress(MicroosError):
                self._states[name] = await step(*arguments)
        except Exception as error:
            self._kernel.telemetry.internal_error("metrics", error)

    async def _collect(self, name: str) -> bool:
        families = await self._kernel.telemetry.cluster_collectors[name](self._timeout)
        self._collected |= from_families(families, may_accumulate=False)
        return True

    async def _read(self) -> bool:
        if self._request.purpose == "prometheus":
            data = await self._ledger.bucket.get(SCRAPED, timeout=self._timeout)
            self._scraped = None if data is None else set(_decode_hashes(data))
        self._snapshot = await self._ledger.read(self._timeout)
        return True

    async def _store(self, reports: Sequence[MetricReport]) -> bool:
        return await self._ledger.store(self._snapshot, reports, self._timeout)

    async def _start_at_zero(self, instances: list[InstanceMetrics]) -> bool:
        """Show each series that has appeared since the last scrape as 0, in this scrape only.

        `rate` and `increase` only see the differences between samples, so they would otherwise miss
        everything that a series counted before its first sample, such as a service's first errors.
        """
        work, scraped = self._kernel.runtime.work, self._scraped
        hashes, zeroed = await work(partial(_zero_new_series, instances, scraped or set()))

        def change(data: bytes) -> bytes:
            known = hashes | set(_decode_hashes(data) if data else ())
            # Forget the series that have ended once they are the majority.
            return encode_in_order(sorted(known if len(known) < 2 * len(hashes) else hashes))

        # If this write fails, the true values are shown, because a series must not stay at 0.
        await self._ledger.bucket.update(
            SCRAPED, change, initial=b"", ttl=SCRAPED_TTL, timeout=self._timeout
        )
        if scraped is not None:
            instances[:] = zeroed
        return True


def _zero_new_series(
    instances: list[InstanceMetrics], scraped: set[int]
) -> tuple[set[int], list[InstanceMetrics]]:
    """Return the hashes of all cumulative series, and the instances with new series set to 0."""
    hashes, zeroed = set(), []
    for instance in instances:
        metrics = dict(instance.metrics)
        # Without an instance label, a process is only shown under its node name for the time being.
        for key, each in cumulative(metrics).items() if instance.instance != instance.node else ():
            new: dict[SeriesKey, float | Distribution] = {}
            for labels, value in each.series.items():
                hashes.add(hashed := xxh3(f"{instance.instance} {key} {labels}".encode()))
                if hashed not in scraped:
                    new[labels] = Distribution() if isinstance(value, Distribution) else 0.0
            if new:
                metrics[key] = replace(each, series=each.series | new)
        zeroed.append(replace(instance, metrics=metrics))
    return hashes, zeroed


def _combine_instances(
    request: MetricRequest,
    snapshot: LedgerSnapshot,
    reports: Sequence[MetricReport],
    absent: Sequence[GossipMember],
    callees: Collection[str],
    *,
    has_ledger: bool,
) -> list[InstanceMetrics]:
    """Combine the ledger with the current reports and the nodes that didn't respond."""
    responded = {report.reporter: report for report in reports}
    silent = {member.node_id: member for member in absent}
    directory, counts = snapshot.directory, snapshot.counts
    labels = instances_by_reporter(directory)
    found = [_by_node_name(each, each.metrics) for each in reports if each.reporter not in labels]
    # The counts that a metric collected before a deployment changed its type are left out.
    declared = {key: each.name for report in reports for key, each in report.metrics.items()}
    names = set(declared.values())
    for label, processes in sorted(directory.items()):
        record = counts.get(label, InstanceTotals())
        running = [each.reporter for each in processes if not each.has_exited]
        present = [responded[reporter] for reporter in running if reporter in responded]
        for report in present:
            record = record.with_report(report.reporter, cumulative(report.metrics))
        record = record.without_callees(callees)
        parts = [
            {k: v for k, v in request.select(each).items() if k in declared or v.name not in names}
            for each in (record.exited, *record.entries.values())
        ]
        # Other nodes may be showing newer values than this node remembers, and Prometheus would
        # take each step back for a counter reset.
        if request.is_scrape and not has_ledger and not present:
            parts = []
        metrics = (
            sum_metrics(downscale(each, 1) for each in parts)
            if request.is_scrape
            else sum_metrics(parts)
        )
        instance = InstanceMetrics(label, processes[-1].service, metrics)
        if present:
            *returned, holder = present
            found += (_by_node_name(each, _non_cumulative(each)) for each in returned)
            instance = replace(
                _by_node_name(holder, metrics | _non_cumulative(holder)), instance=label
            )
        elif not processes[-1].has_exited and (member := silent.pop(processes[-1].node_id, None)):
            instance = replace(instance, node=member.name)
        if instance.metrics or instance.node:
            found.append(instance)
    # A dead node whose instance has a new process was replaced, and one with a final report is
    # stopping.
    former = {each.node_id: each for processes in directory.values() for each in processes}
    for member in silent.values():
        process = former.get(member.node_id)
        is_dead = member.state is MemberState.DEAD
        if not (process.has_exited or is_dead if process else is_dead and member.is_client):
            found.append(
                InstanceMetrics(member.name, process.service if process else "", {}, member.name)
            )
    return found


def _non_cumulative(report: MetricReport) -> MetricSets:
    return {key: each for key, each in report.metrics.items() if not each.is_cumulative}


def _by_node_name(report: MetricReport, metrics: MetricSets) -> InstanceMetrics:
    service = "".join(report.services[:1])
    return InstanceMetrics(report.node, service, metrics, report.node, report.services, is_up=True)
