"""Reports a node's metrics to the cluster, and collects the cluster's metrics for the node.

    scrape or query ─▶ any node ─▶ every node's report ─▶ ledger    (`_gather.py`)
    checkpoint, shutdown ─▶ a member ─▶ ledger                      (`_ledger.py`)

A client has a member respond to its scrapes, because it doesn't hold the state that cluster-level
metrics describe.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from math import inf

from msgspec import Raw
from msgspec.structs import replace

from microos._base.encoding.codec import encode_in_order
from microos._base.telemetry.metric_registry import registry
from microos._base.telemetry.span import INTERNAL
from microos._base.timing.clock import SystemClock
from microos._kernel.calls.broadcast import (
    ClusterQuery,
)
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.ask_member.failover import never_final
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.errors import MicroosError, UnavailableError
from microos.kv._buckets import Buckets
from microos.metrics._ledger import BUCKET, MetricLedger
from microos.metrics._process import (
    ProcessShare,
    claim_share,
    merge_by_name,
    open_nodes,
    provisional_share,
    with_process_labels,
)
from microos.metrics._reports import (
    STORED_FACTOR,
    ClusterReport,
    MetricReport,
    MetricRequest,
    MetricRow,
    MetricSets,
    decode_cluster_report,
    decode_report,
    decode_request,
    downscale,
    from_families,
)
from microos.metrics._traffic import CHECKPOINT, GATHER

METRICS = "microos.metrics"
"""The internal endpoint that returns a node's `MetricReport`."""

READ_SCOPE = "microos:metrics:read"

CHECKPOINT_TIMEOUT = 1.5
"""Seconds for one attempt to store a checkpoint."""

RESPONSE_MARGIN = 1.0
"""Seconds that a client allows a member on top of the time for gathering the metrics."""

RECORD_ATTEMPTS = 3
"""The number of times that a member tries to store its own checkpoint."""

REUSE_TIME = 0.5
"""Seconds for which Prometheus gets the same report again.

The targets of a job write to the same series, with the time at which each scrape began. If two
scrapes overlap, the later one could otherwise carry the earlier value, which looks like a reset.
"""


def _without_idle_links(metrics: MetricSets) -> MetricSets:
    """Omit the zeros of link queues. There is one for each pair of nodes, and most are empty."""
    pruned = dict(metrics)
    for key, metric in metrics.items():
        if metric.name.startswith("microos_queue_"):
            series = {
                (suffix, labels): value
                for (suffix, labels), value in metric.series.items()
                if value or not dict(labels)["queue"].startswith("links.")
            }
            pruned[key] = replace(metric, series=series)
    return pruned


def _simulation_metrics(request: MetricRequest) -> MetricRow:
    """Return the metrics of the process in which simulated nodes run, as a row of its own.

    They are in no node's report, because the process's state must not influence the messages.
    """
    metrics = request.select(from_families(registry.collect(has_sources=False)))
    return MetricRow("simulation", service="", metrics=metrics)


class MetricReporter:
    """One node's part in cluster-wide metrics."""

    def __init__(
        self,
        kernel: Kernel,
        buckets: Buckets,
        catalog: ServiceCatalog,
        services: Sequence[str],
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._ledger = MetricLedger(kernel, buckets.internal(BUCKET, bytes), catalog)
        self._services = tuple(services)
        if not services and kernel.local.service:
            self._services = (kernel.local.service,)

        self._sequence = 0
        """The number of reports that this node has made."""
        self._reusable_report = b""
        """The last report for Prometheus, which is sent again for `REUSE_TIME`."""
        self._reusable_until = -inf
        """When that report expires. The initial, empty one has expired already."""
        self._unrecorded_until: float | None = None
        """Until when Prometheus may remember values that we showed but couldn't store, if any."""
        self._share: ProcessShare | None = None
        """The process's metrics, or None unless this node has taken on reporting them."""
        self.reports_process = False
        """Whether the application opened this node, which then reports the process's metrics."""

        # The reports stay encoded, so that each can be validated on its own.
        self._query = ClusterQuery[Raw](
            kernel.broadcaster,
            METRICS,
            self._respond,
            response_type=Raw,
            operation="metrics.cluster",
            scope=READ_SCOPE,
            while_draining=True,
        )
        if not kernel.settings.client:
            kernel.calls.serve(GATHER, self._gather_for_client)
            kernel.calls.serve(CHECKPOINT, self._record_for_client)

    @property
    def has_reported(self) -> bool:
        """Whether this node has made a report, and may therefore hold an instance label."""
        return self._sequence > 0

    @contextmanager
    def reporting_process(self) -> Iterator[None]:
        """Share the reporting of the process's metrics with the other nodes inside such a block."""
        self.reports_process = True  # This outlasts the block, for the node's final counts.
        open_nodes.add(self._kernel)
        try:
            yield
        finally:
            open_nodes.discard(self._kernel)

    # This node's own metrics.

    def _process_share(self) -> ProcessShare | None:
        """Return the metrics of the process, unless another of its nodes reports them."""
        kernel = self._kernel
        if not self.reports_process:
            return None
        siblings = list(open_nodes)
        cluster_id = kernel.local.cluster_id
        if cluster_id:
            first = next((each for each in siblings if each.local.cluster_id == cluster_id), kernel)
            self._share = claim_share(kernel, first)
        elif self._share is None and len(siblings) <= 1:
            self._share = provisional_share(kernel)
        return self._share

    def _report(self, request: MetricRequest, computed: MetricSets) -> MetricReport:
        """Return this node's report. `computed` holds the metrics from the application's code."""
        families = map(with_process_labels, self._kernel.telemetry.metrics.collect())
        metrics = _without_idle_links(from_families(families))
        if share := self._process_share():
            metrics = merge_by_name(metrics, share.counts(request.select))
        metrics = request.select(merge_by_name(metrics, computed))
        if request.purpose not in ("query", "application"):
            metrics = downscale(metrics, STORED_FACTOR)
        self._sequence += 1
        local = self._kernel.local
        return MetricReport(
            local.node_id,
            local.boot,
            local.name,
            self._services,
            group=self._group(),
            metrics={key: replace(each, sequence=self._sequence) for key, each in metrics.items()},
            has_unrecorded_scrape=self._has_unrecorded_scrape(),
        )

    def _has_unrecorded_scrape(self) -> bool:
        return self._unrecorded_until is not None and self._clock.now() < self._unrecorded_until

    def _group(self) -> str:
        if self._services:
            return self._services[0]
        role = "client" if self._kernel.settings.client else "node"
        return self._kernel.settings.name or role

    async def _respond(self, call: IncomingCall) -> bytes:
        """Serve `METRICS`."""
        request = decode_request(call.body)
        computed: MetricSets = {}
        if share := self._process_share():
            # A callback may hang, so keep half of the time for responding without it.
            computed = await share.callbacks((call.deadline - self._clock.now()) / 2)
        if request.purpose != "prometheus":
            return encode_in_order(self._report(request, computed))
        now = self._clock.now()
        if now > self._reusable_until:
            self._reusable_report = encode_in_order(self._report(request, computed))
            self._reusable_until = now + REUSE_TIME
        return self._reusable_report

    # Checkpoints.

    async def checkpoint(self, *, is_final: bool) -> bool:
        """Add this node's counts to the ledger, and return whether that succeeded."""
        kernel = self._kernel
        report = replace(self._report(MetricRequest("checkpoint"), {}), is_final=is_final)
        if kernel.settings.client:
            return await self._send_checkpoint(report)
        for _ in range(RECORD_ATTEMPTS):
            with suppress(MicroosError):
                await self._record(report, self._clock.now() + CHECKPOINT_TIMEOUT)
                return True
        return False

    async def _send_checkpoint(self, report: MetricReport) -> bool:
        try:
            await self._kernel.any_member.ask(
                CHECKPOINT,
                encode_in_order(report),
                timeout=inf,
                attempt_timeout=CHECKPOINT_TIMEOUT,
                is_final=never_final,
            )
        except MicroosError:
            return False
        return True

    async def _record(self, report: MetricReport, deadline: float) -> None:
        span = self._kernel.telemetry.recorder.span(INTERNAL, "metrics")
        with span, self._clock.timeout_at(deadline):
            return await self._ledger.record(report, CHECKPOINT_TIMEOUT)
        raise UnavailableError("the metrics were not stored in time; try another member")

    async def _record_for_client(self, call: IncomingCall) -> bytes:
        """Serve `CHECKPOINT`."""
        await self._record(decode_report(call.body), call.deadline)
        return b""

    # The cluster's metrics.

    async def gather(self, request: MetricRequest, timeout: float) -> ClusterReport:
        """Authorize the current actor, and collect the metrics that a request selects."""
        self._query.authorize()
        return await self.scrape(request, timeout)

    async def scrape(self, request: MetricRequest, timeout: float) -> ClusterReport:
        """Like `gather`, for a request that the caller has authorized."""
        kernel = self._kernel

        # A client doesn't hold the state that a scrape's cluster-level metrics describe.
        if kernel.settings.client and request.is_scrape:
            return await self._scrape_through_member(request, timeout)

        from microos.metrics._gather import MetricGathering

        gathering = MetricGathering(kernel, self._ledger, request, timeout)
        report = await gathering.run(self._query)
        if request.purpose == "prometheus":
            self._note_prometheus_scrape(is_recorded=gathering.is_recorded)

        is_simulated = not isinstance(self._clock, SystemClock)
        if is_simulated:
            report.rows.append(_simulation_metrics(request))
        return report

    def _note_prometheus_scrape(self, *, is_recorded: bool) -> None:
        """Remember whether Prometheus is being shown values that the ledger lacks."""
        if is_recorded:
            self._unrecorded_until = None
        else:
            from microos.metrics._gather import SCRAPED_TTL

            # Our reports say so for a while, because its next scrape may go to another node.
            self._unrecorded_until = self._clock.now() + SCRAPED_TTL

    async def _scrape_through_member(self, request: MetricRequest, timeout: float) -> ClusterReport:
        # If no member responds, the scrape fails. Without the cluster-level metrics, it would
        # look like an all-clear.
        response = await self._kernel.any_member.ask(
            GATHER,
            encode_in_order(request),
            timeout=inf,
            # A gathering takes up to twice its timeout.
            attempt_timeout=2 * timeout + RESPONSE_MARGIN,
            is_final=never_final,
        )
        return decode_cluster_report(response)

    async def _gather_for_client(self, call: IncomingCall) -> bytes:
        """Serve `GATHER`."""
        # Leave time for the response, and allow for a gathering that takes twice its timeout.
        remaining = call.deadline - self._clock.now()
        timeout = max(remaining - RESPONSE_MARGIN, remaining / 4) / 2
        return encode_in_order(await self.scrape(decode_request(call.body), timeout))
