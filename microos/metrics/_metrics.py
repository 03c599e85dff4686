"""Implements `node.metrics`: this node's metrics, and their aggregation across the cluster.

Cluster-wide counters stay monotonic across restarts, because nodes retain the final counter values
of processes that have exited. Those values are piggybacked on every metrics query and response, so
they survive the loss of any single node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import msgspec
import trio

from microos._base import limits
from microos._base.clock import next_second
from microos._base.codec import Decoder, encode_in_order
from microos._base.exceptions import error_from_name
from microos._base.handle import Handle
from microos._base.types import BootId
from microos._cluster.calls.broadcast import ClusterQuery, call_all
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.kernel import Kernel
from microos._cluster.statistics import NodeStatistics
from microos._telemetry import process_metrics
from microos._telemetry.distribution import Distribution
from microos._telemetry.durations import FAILED, OK
from microos._telemetry.metric import Histogram
from microos._telemetry.metric_registry import MetricFamily, Sample
from microos._telemetry.metric_registry import registry as process_registry
from microos._telemetry.span import CANCELLED
from microos.errors import UnavailableError
from microos.gossip.members import GossipMember, MemberState
from microos.metrics._traffic import service_of

FINAL_REPORT_TIMEOUT = 0.5
"""Seconds that a node waits during shutdown for its peers to receive its final counter values."""

METRICS = "microos.metrics"
"""The internal endpoint on which two nodes exchange their `MetricReport` for a metric."""

FINAL_VALUES = "microos.metrics.final"
"""The internal endpoint on which an untrusted client reports a counter before it exits."""


class MetricReport(msgspec.Struct, frozen=True, array_like=True):
    """One node's view of a metric."""

    name: str
    process: BootId
    """The reporting node's boot ID."""
    family: MetricFamily | None
    """The node's own values, or None if it doesn't have this metric."""
    ended: dict[BootId, MetricFamily] = {}
    """For a counter, the last known values from processes that have exited."""


_decode_report: Decoder[MetricReport] = Decoder(MetricReport)


def _own_values(report: MetricReport, client: GossipMember) -> MetricReport:
    """Discard what an untrusted client reports about other processes."""
    return MetricReport(report.name, client.boot, report.family)


def _name_only(request: bytes) -> bytes:
    return encode_in_order(MetricReport(_decode_report(request).name, BootId(1), None))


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
    """The histogram's distribution, merged across nodes. Empty for other metric types."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time.

    Their last known counter values are included, but their gauges and histograms are not.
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
    """The names of the nodes that didn't respond in time. Their calls aren't included."""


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

    def __init__(self, kernel: Kernel, statistics: Callable[[], NodeStatistics]) -> None:
        """Don't instantiate this class; use `node.metrics`."""
        self._clock = kernel.runtime.clock
        self._registry = kernel.telemetry.metrics
        self._statistics = statistics
        self._registry.add_source(self._node_metrics)
        self._delay = Histogram(
            "microos_loop_delay_seconds",
            "Lag of the node's event loop, in seconds.",
            registry=self._registry,
        )
        kernel.tasks.on_start(self._measure_delay)
        self._kernel = kernel
        self._counters: dict[str, dict[BootId, MetricFamily]] = {}
        """The last known counter values, keyed by metric name and then by boot ID."""
        self._query = ClusterQuery[MetricReport](
            kernel,
            METRICS,
            self._handle_request,
            MetricReport,
            "metrics.cluster",
            "microos:metrics:read",
            attribute=_own_values,
            redact=_name_only,
        )
        if not kernel.settings.client:
            kernel.gateway.serve(FINAL_VALUES, self._handle_final_values)
        kernel.shutdown.on_leave(self._send_final_values)

    async def _measure_delay(self) -> None:
        """Measure event loop lag once a second."""
        while True:
            due = next_second(self._clock.now())
            await self._clock.sleep_until(due)
            self._delay.observe(max(0.0, self._clock.now() - due))

    def collect(self) -> list[MetricFamily]:
        """Return a snapshot of this node's built-in metrics.

        To collect every metric in the process, including application metrics, use
        `microos.metrics.registry`.
        """
        return self._registry.collect()

    async def cluster(self, name: str, *, timeout: float = 1.0, **labels: str) -> ClusterMetric:
        """Query all nodes for a metric and return the aggregate.

        If several nodes run in one process, that process's application metrics are counted once per
        node.

        Args:
            name: The metric name, with or without the `_total` suffix.
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1.
            labels: Only include the series that have these label values.

        Raises:
            ValueError: If no node reports the metric, if nodes report conflicting types for it, or
                if it lacks one of the given labels.
        """
        name = name.removesuffix("_total")
        families, missing = await self._exchange(name, timeout)
        value, distribution = 0.0, Distribution()
        known = [
            *self._counters.get(name, {}).values(),
            *(family for family in families if family.kind != "counter"),
        ]
        kinds = {family.kind for family in known}
        if len(kinds) > 1:
            raise ValueError(f"metric {name!r} has conflicting types: {', '.join(sorted(kinds))}")
        if not known:
            raise ValueError(
                f"metric {name!r} was not found on any node; use node.metrics.collect() to list "
                "the available metrics"
            )
        unknown = labels.keys() - {label for family in known for label in family.label_names}
        if unknown:
            raise ValueError(
                f"unknown labels {sorted(unknown)} for metric {name!r}; valid labels are "
                f"{list(known[0].label_names)}"
            )
        for family in known:
            for sample in family.samples:
                found = dict(zip(family.label_names, sample.labels, strict=False))
                if not labels.items() <= found.items():
                    continue
                if isinstance(sample.value, Distribution):
                    distribution.merge(sample.value)
                    value += sample.value.count
                else:
                    value += sample.value
        return ClusterMetric(name, value, distribution, missing)

    async def calls(self, service: str, *, timeout: float = 1.0) -> ServiceCalls:
        """Return statistics for the calls that all nodes have made to a service.

        Calls that were cancelled aren't counted.

        Args:
            service: The service name.
            timeout: Seconds to wait for responses. Nodes that time out are listed in `missing`.
                Defaults to 1.
        """
        families, missing = await self._exchange("microos_rpc_duration_seconds", timeout)
        endpoints: dict[str, EndpointCalls] = {}
        for family in families:
            for sample in family.samples:
                labels = dict(zip(family.label_names, sample.labels, strict=False))
                endpoint, outcome = labels.get("endpoint", ""), labels.get("outcome", "")
                if (
                    service_of(endpoint) == service
                    and outcome != CANCELLED
                    and isinstance(sample.value, Distribution)
                ):
                    found = endpoints.setdefault(endpoint, EndpointCalls())
                    _distribution_for_outcome(found, outcome, labels.get("error", "")).merge(
                        sample.value
                    )
        return ServiceCalls(dict(sorted(endpoints.items())), missing)

    async def _exchange(
        self, name: str, timeout: float
    ) -> tuple[list[MetricFamily], tuple[str, ...]]:
        """Exchange a metric's values with all nodes.

        Returns:
            The values that each node recorded itself, and the names of the nodes that didn't
            respond.
        """
        request = encode_in_order(self._report(name))
        responses, missing = await self._query.ask(request, timeout)
        for response in responses.values():
            self._merge_report(msgspec.structs.replace(response, name=name))
        return [response.family for response in responses.values() if response.family], missing

    async def _send_final_values(self) -> None:
        """Send this process's final counter values to the other nodes."""
        with self._kernel.quorum_probe.until_cluster_gone():
            async with trio.open_nursery() as nursery:
                for name in self._counters:
                    nursery.start_soon(self._send_final_value, name)

    async def _send_final_value(self, name: str) -> None:
        kernel, report = self._kernel, encode_in_order(self._report(name))
        if kernel.local.is_untrusted:
            members = kernel.members.with_log()
            await call_all(kernel, FINAL_VALUES, report, None, FINAL_REPORT_TIMEOUT, nodes=members)
        else:
            await self._query.collect(report, FINAL_REPORT_TIMEOUT)

    async def _handle_final_values(self, call: IncomingCall) -> bytes:
        report = _decode_report(call.body)
        # Ignore counters that nobody has asked for, so that a client can't add any number of them.
        for client in self._kernel.members.all() if report.name in self._counters else ():
            if client.node_id == call.caller:
                self._merge_report(_own_values(report, client))
        return encode_in_order(None)

    async def _handle_request(self, call: IncomingCall) -> bytes:
        request = _decode_report(call.body)
        self._merge_report(request)
        report = self._report(request.name)
        if self._kernel.local.is_untrusted:
            self._merge_report(report)  # Requests carry no values, so remember the name this way.
        return encode_in_order(report)

    def _report(self, name: str) -> MetricReport:
        families = [
            *process_registry.collect(has_sources=False),
            *map(process_registry._with_labels, [*process_metrics.collect(), *self.collect()]),
        ]
        own = next((family for family in families if family.name == name), None)
        alive = {
            member.boot
            for member in self._kernel.members.all()
            if member.state is MemberState.ALIVE
        }
        counters, ended = self._counters.get(name, {}), {}
        left = limits.SERIES_RETIRED_MAX
        for process in reversed(list(counters)):  # Newest first, so that the oldest are evicted.
            if process not in alive:
                left -= len(counters[process].samples)
                if left < 0:
                    del counters[process]
                else:
                    ended[process] = counters[process]
        return MetricReport(name, self._kernel.local.boot, own, ended)

    def _merge_report(self, report: MetricReport) -> None:
        """Merge the counter values from a report into the last known values."""
        own = report.family
        if own is not None and own.kind == "counter":
            self._counters.setdefault(report.name, {})[report.process] = own
        for process, family in report.ended.items():
            counters = self._counters.setdefault(report.name, {})
            if process not in counters or _sum(counters[process]) < _sum(family):
                counters[process] = family

    def _node_metrics(self) -> Iterator[MetricFamily]:
        """Yield the node's statistics as metrics."""
        found = self._statistics()
        for name, help, value in (
            ("ready", "1 if the node is ready, else 0.", found.ready),
            ("leader", "1 if the node leads the Raft group, else 0.", found.leader == found.name),
            ("raft_term", "Current Raft term.", found.raft_term),
            ("raft_applied_index", "Last applied Raft log index.", found.raft_applied_index),
            (
                "voters_may_fail",
                "Number of voter failures the cluster can tolerate.",
                found.voters_may_fail,
            ),
            ("sessions", "Number of open sessions in the cluster.", found.sessions),
            ("health_score", "0 if the node's timing is reliable.", found.health_score),
        ):
            yield _gauge(name, help, [Sample((), float(value))])
        states = ("alive", "suspect", "dead", "left")
        yield _gauge(
            "members",
            "Cluster members by state, as seen by this node.",
            [Sample((state,), float(getattr(found, f"members_{state}"))) for state in states],
            "state",
        )
        yield _gauge(
            "queue_length",
            "Number of queued items.",
            [Sample((queue.name,), float(queue.size)) for queue in found.queues],
            "queue",
        )
        yield _counter(
            "queue_drops",
            "Items dropped or rejected because a queue was full.",
            ((queue.name, queue.drops) for queue in found.queues),
            "queue",
        )
        yield _counter("events", "Rare internal events, by name.", found.counters.items(), "event")


def _distribution_for_outcome(calls: EndpointCalls, outcome: str, error: str) -> Distribution:
    if outcome != FAILED:
        return calls.success if outcome == OK else calls.rejected
    was_dropped = isinstance(error_from_name(error, "", ""), UnavailableError)
    return calls.dropped if was_dropped else calls.error


def _sum(counter: MetricFamily) -> float:
    return sum(sample.value for sample in counter.samples if isinstance(sample.value, float))


def _gauge(name: str, help: str, samples: list[Sample], *labels: str) -> MetricFamily:
    return MetricFamily(f"microos_{name}", "gauge", help, labels, samples)


def _counter(name: str, help: str, values: Iterable[tuple[str, int]], label: str) -> MetricFamily:
    samples = [Sample((each,), float(value)) for each, value in values]
    return MetricFamily(f"microos_{name}", "counter", help, (label,), samples)
