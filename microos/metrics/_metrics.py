"""Implements `node.metrics`: this node's metrics, and their aggregation across the cluster.

Cluster-wide values come from the same collection as `/metrics/cluster` (`_gather.py`), so they
include the counts of processes that have exited (`_ledger.py`).
"""

import sys
from collections.abc import Iterable, Iterator

import msgspec

from microos._base.failures.exceptions import error_from_name
from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.durations import FAILED, OK, SHED
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.metric_registry import MetricFamily, Sample, process_registry
from microos._base.telemetry.span import CANCELLED
from microos._base.timing.clock import next_second
from microos._kernel.execution.handle import Handle
from microos._kernel.kernel import Kernel
from microos.errors import UnavailableError
from microos.metrics._addition import SeriesTotal
from microos.metrics._process import prometheus_client_counts
from microos.metrics._reporter import MetricReporter
from microos.metrics._reports import (
    ClusterReport,
    MetricRequest,
    SeriesValue,
    upscale,
)
from microos.metrics._traffic import service_of

CHECKPOINT_INTERVAL = 10
"""Seconds between the checkpoints of a busy process, which bound what SIGKILL can lose."""

FINAL_TIMEOUT = 3.0
"""Seconds that a node spends during shutdown on storing its final counts."""

_TRAFFIC = ("microos_rpc_duration_seconds", "microos_handler_duration_seconds")


class ClusterMetric(msgspec.Struct, frozen=True):
    """One metric aggregated over all nodes, as returned by `node.metrics.cluster`.

    Example:
        >>> sizes = microos.metrics.Histogram("cart_items", "Items per cart.")
        >>> for items in (1, 2, 8):
        ...     sizes.observe(items)
        >>> total = await node.metrics.cluster("cart_items")
        >>> total.value, round(total.quantile(0.5))
        (3.0, 2)
    """

    name: str
    """The metric name, without any `_total` suffix."""
    value: float
    """The sum of a counter or gauge, or the number of observations in a histogram."""
    distribution: Distribution
    """The histogram's distribution, merged across nodes. Empty for other metric types, and for
    the histograms of `prometheus_client`.
    """
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time.

    Their last known counters and histograms are included, but their gauges are not.
    """

    def quantile(self, fraction: float) -> float:
        """Return a cluster-wide quantile of a histogram, or 0 if it has no observations.

        Args:
            fraction: The quantile, from 0 to 1. For example, 0.99 is the 99th percentile.
        """
        return self.distribution.quantile(fraction)


class EndpointCalls(msgspec.Struct, frozen=True):
    """The latencies of the calls to one endpoint, in seconds, broken down by outcome.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def take(item: str) -> None: ...
        >>> await node.call(take, "book")
        >>> calls = (await node.metrics.calls("stock")).endpoints["stock.take"]
        >>> calls.success.count, calls.error.count, calls.dropped.count
        (1, 0, 0)
    """

    success: Distribution = msgspec.field(default_factory=Distribution)
    """Calls that returned a result, even if only after a retry or hedge."""
    rejected: Distribution = msgspec.field(default_factory=Distribution)
    """Calls that raised a `RejectedError`, which isn't a failure."""
    error: Distribution = msgspec.field(default_factory=Distribution)
    """Calls that failed, apart from those counted in `dropped`."""
    dropped: Distribution = msgspec.field(default_factory=Distribution)
    """Calls that raised `UnavailableError` because no instance was available or accepted them."""


class ServiceCalls(msgspec.Struct, frozen=True):
    """The calls that all nodes have made to one service since they started.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def take(item: str) -> None: ...
        >>> await node.call(take, "book")
        >>> calls = await node.metrics.calls("stock")
        >>> list(calls.endpoints), calls.missing
        (['stock.take'], ())
    """

    endpoints: dict[str, EndpointCalls]
    """The statistics for each endpoint, keyed by `service.function`."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time. Their last known calls count."""


class Metrics(Handle):
    """Node and cluster-wide metrics, available as `node.metrics`.

    The coroutine methods are read-only, so they are safe to cancel.

    Example:
        >>> signups = microos.metrics.Counter("signups", "New accounts.", ["plan"])
        >>> signups.labels("free").inc(3)
        >>> signups.labels("pro").inc()
        >>> (await node.metrics.cluster("signups")).value
        4.0
        >>> (await node.metrics.cluster("signups", plan="pro")).value
        1.0
    """

    def __init__(
        self,
        kernel: Kernel,
        reporter: MetricReporter,
    ) -> None:
        """Don't instantiate this class; use `node.metrics`."""
        self._clock = kernel.runtime.clock
        self._registry = kernel.telemetry.metrics
        self._registry.add_source(self._node_metrics)
        self._kernel = kernel
        self._reporter = reporter
        self._checkpointed: list[float] = []
        kernel.tasks.on_start(self._checkpoint_while_busy)
        kernel.shutdown.on_leave(self._store_final_counts)

    def _activity(self) -> list[float]:
        """Return the counts that only change while the application is doing something."""
        metrics = [
            each
            for each in list(self._registry.by_name.values())
            if each.name in _TRAFFIC or not each.name.startswith("microos_")
        ]
        values: list[SeriesValue] = []
        if self._reporter.reports_process:
            metrics += list(process_registry.by_name.values())
            if "prometheus_client" in sys.modules:
                for foreign in prometheus_client_counts().values():
                    values += foreign.series.values()
        for metric in metrics:
            if metric.kind != "gauge":
                values += [sample.value for sample in metric.collect().samples]
        counts = (each.count if isinstance(each, Distribution) else each for each in values)
        return [count for count in counts if count > 0]

    async def _checkpoint_while_busy(self) -> None:
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()) + CHECKPOINT_INTERVAL - 1)
            try:
                activity = self._activity()
                if activity == self._checkpointed:
                    continue
                if await self._reporter.checkpoint(is_final=False):
                    self._checkpointed = activity
            except Exception as error:
                self._kernel.telemetry.internal_error("metrics", error)

    async def _store_final_counts(self) -> None:
        kernel = self._kernel
        if not kernel.members.staying():
            return  # The last node has no ring left to store them in.
        if not self._reporter.has_reported and not self._activity():
            return  # An idle node that never reported holds no instance label.
        deadline = self._clock.now() + FINAL_TIMEOUT
        with kernel.quorum_check.until_cluster_gone(), self._clock.timeout_at(deadline):
            if await self._reporter.checkpoint(is_final=True):
                return
        log_event(kernel.telemetry.emit, "info", "metrics.final_counts_lost")

    def collect(self) -> list[MetricFamily]:
        """Return a snapshot of this node's built-in metrics.

        To collect every metric in the process, including application metrics, use
        `microos.metrics.registry`.
        """
        return self._registry.collect()

    async def cluster(self, name: str, *, timeout: float = 1.0, **labels: str) -> ClusterMetric:
        """Query all nodes for a metric and return the aggregate.

        Counters and histograms include the counts of processes that have exited. Metrics in the
        default registry of `prometheus_client` can be queried too.

        Args:
            name: The metric name, with or without the `_total` suffix.
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1. While nodes are down, the whole query can take twice as long.
            labels: Only include the series that have these label values.

        Raises:
            ValueError: If no node reports the metric, if nodes report conflicting types for it, or
                if it lacks one of the given labels.
        """
        name = name.removesuffix("_total")
        report = await self._reporter.gather(MetricRequest("query", name), timeout)
        _check_query(name, labels, report)
        total = SeriesTotal()
        for key, value in report.series():
            _, pairs = key
            if labels.items() <= dict(pairs).items():
                total.add(key, value)
        return ClusterMetric(name, total.value, total.distribution, report.missing)

    async def calls(self, service: str, *, timeout: float = 1.0) -> ServiceCalls:
        """Return statistics for the calls that all nodes have made to a service.

        Calls that were cancelled aren't counted.

        Args:
            service: The service name.
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1.
        """
        request = MetricRequest("query", "microos_rpc_duration_seconds")
        report = await self._reporter.gather(request, timeout)
        endpoints: dict[str, EndpointCalls] = {}
        for (_, pairs), value in report.series():
            labels = dict(pairs)
            endpoint = labels.get("endpoint", "")
            outcome = labels.get("outcome", "")
            is_counted = service_of(endpoint) == service and outcome != CANCELLED
            if is_counted and isinstance(value, Distribution):
                calls = endpoints.setdefault(endpoint, EndpointCalls())
                distribution = _distribution_for_outcome(calls, outcome, labels.get("error", ""))
                distribution.merge(upscale(value))
        return ServiceCalls(dict(sorted(endpoints.items())), report.missing)

    def _node_metrics(self) -> Iterator[MetricFamily]:
        """Yield the node's statistics as metrics."""
        statistics = self._kernel.statistics()
        is_leader = statistics.leader == statistics.name
        yield _gauge("ready", "1 if the node is ready, else 0.", statistics.ready)
        yield _gauge("leader", "1 if the node leads the Raft group, else 0.", is_leader)
        yield _gauge("raft_term", "Current Raft term.", statistics.raft_term)
        yield _gauge(
            "raft_applied_index", "Last applied Raft log index.", statistics.raft_applied_index
        )
        yield _gauge(
            "voters_may_fail",
            "Number of voter failures the cluster can tolerate.",
            statistics.voters_may_fail,
        )
        yield _gauge("sessions", "Number of open sessions in the cluster.", statistics.sessions)
        yield _gauge("health_score", "0 if the node's timing is reliable.", statistics.health_score)

        yield _labeled_metric(
            "members",
            "Cluster members by state, as seen by this node.",
            kind="gauge",
            label="state",
            values=[
                ("alive", statistics.members_alive),
                ("suspect", statistics.members_suspect),
                ("dead", statistics.members_dead),
                ("left", statistics.members_left),
            ],
        )
        yield _labeled_metric(
            "queue_length",
            "Number of queued items.",
            kind="gauge",
            label="queue",
            values=[(queue.name, queue.size) for queue in statistics.queues],
        )
        yield _labeled_metric(
            "queue_drops",
            "Items dropped or rejected because a queue was full.",
            kind="counter",
            label="queue",
            values=[(queue.name, queue.drops) for queue in statistics.queues],
        )
        yield _labeled_metric(
            "events",
            "Rare internal events, by name.",
            kind="counter",
            label="event",
            values=statistics.counters.items(),
        )


def _check_query(name: str, labels: dict[str, str], report: ClusterReport) -> None:
    """Raise `ValueError` if the sum would be meaningless, or 0 only because of a typo."""
    metrics = [metric for row in report.rows for metric in row.metrics.values()]
    if not metrics:
        raise ValueError(
            f"metric {name!r} was not found on any node; use node.metrics.collect() to list "
            "the available metrics"
        )

    kinds = {metric.kind for metric in metrics}
    if len(kinds) > 1:
        raise ValueError(f"metric {name!r} has conflicting types: {', '.join(sorted(kinds))}")

    if not any(metric.series for metric in metrics):
        return  # Only series carry label names, so there is nothing to check the labels against.
    valid: set[str] = set()
    for (_suffix, pairs), _value in report.series():
        valid.update(label for label, _ in pairs)
    if unknown := labels.keys() - valid:
        raise ValueError(
            f"unknown labels {sorted(unknown)} for metric {name!r}; valid labels are "
            f"{sorted(valid)}"
        )


def _distribution_for_outcome(calls: EndpointCalls, outcome: str, error: str) -> Distribution:
    if outcome == SHED:
        return calls.dropped
    if outcome != FAILED:
        return calls.success if outcome == OK else calls.rejected
    was_dropped = isinstance(error_from_name(error, "", ""), UnavailableError)
    return calls.dropped if was_dropped else calls.error


def _gauge(name: str, help: str, value: float) -> MetricFamily:
    """Return a built-in gauge without labels."""
    return MetricFamily(f"microos_{name}", "gauge", help, (), [Sample((), float(value))])


def _labeled_metric(
    name: str, help: str, *, kind: str, label: str, values: Iterable[tuple[str, float]]
) -> MetricFamily:
    """Return a built-in metric with one label, given each series' label value and number."""
    samples = [Sample((label_value,), float(number)) for label_value, number in values]
    return MetricFamily(f"microos_{name}", kind, help, (label,), samples)
