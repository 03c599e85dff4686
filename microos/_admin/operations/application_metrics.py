"""The application's own metrics, summed across the cluster and per instance, for the console."""

from __future__ import annotations

from math import isfinite
from typing import TYPE_CHECKING

from msgspec import Struct

from microos._admin.registry import AdminCaller, http_operation
from microos._node.internals import features_of

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.metrics._reports import ClusterReport

METRICS_MAX, SERIES_MAX = 200, 50
"""The number of metrics in a response, and the number of label sets for each."""


class MetricValue(Struct, omit_defaults=True):
    value: float | None
    """A counter's or gauge's value, or the number of observations. None if it isn't finite."""
    mean: float | None = None
    p50: float | None = None
    p99: float | None = None


class InstanceValue(Struct):
    instance: str
    node: str
    """The node that holds the instance, or an empty string if its process has exited."""
    total: MetricValue


class LabelledValue(Struct):
    labels: dict[str, str]
    total: MetricValue


class ApplicationMetric(Struct):
    name: str
    kind: str
    help: str
    total: MetricValue
    instances: list[InstanceValue]
    series: list[LabelledValue]
    """The largest label sets, each summed over all instances."""
    series_count: int


class ApplicationMetrics(Struct):
    metrics: list[ApplicationMetric]
    count: int
    """The number of metrics, including any that were omitted."""
    has_exited: bool
    """Whether the counts of exited processes could be read."""
    missing: tuple[str, ...]


@http_operation(
    "dashboard.application_metrics", "GET /metrics/application", scope="microos:metrics:read"
)
async def application_metrics(node: Node, *, caller: AdminCaller) -> ApplicationMetrics:
    """Return the application's own metrics, summed across the cluster and for each instance."""
    from microos.metrics._reports import MetricRequest

    report = await features_of(node).metric_reporter.gather(
        MetricRequest("application"), caller.timeout / 2.5
    )
    found: ApplicationMetrics = await features_of(node).kernel.runtime.work(
        lambda: _summarize(report)
    )
    return found


def _summarize(report: ClusterReport) -> ApplicationMetrics:
    from microos.metrics._addition import SeriesTotal

    def value_of(total: SeriesTotal) -> MetricValue:
        numbers = (total.value, total.mean, total.quantile(0.5), total.quantile(0.99))
        return MetricValue(*(n if n is not None and isfinite(n) else None for n in numbers))

    keys = sorted({key for instance in report.instances for key in instance.metrics})
    metrics = []
    for key in keys[:METRICS_MAX]:
        total, instances = SeriesTotal(), []
        by_labels: dict[tuple[tuple[str, str], ...], SeriesTotal] = {}
        for instance in (each for each in report.instances if key in each.metrics):
            metric, own = instance.metrics[key], SeriesTotal()
            for series, value in metric.series.items():
                labels = tuple(pair for pair in series[1] if pair[0] not in ("le", "quantile"))
                for each in (total, own, by_labels.setdefault(labels, SeriesTotal())):
                    each.add(series, value)
            instances.append(InstanceValue(instance.instance, instance.node, value_of(own)))
        largest = sorted(by_labels.items(), key=lambda item: -item[1].value)[:SERIES_MAX]
        rows = [LabelledValue(dict(labels), value_of(each)) for labels, each in largest]
        metrics.append(
            ApplicationMetric(
                metric.name,
                metric.kind,
                metric.help,
                value_of(total),
                instances,
                rows,
                len(by_labels),
            )
        )
    return ApplicationMetrics(metrics, len(keys), report.has_ledger, report.missing)
