"""The application's own metrics, summed across the cluster and per instance, for the console."""

from __future__ import annotations

from math import isfinite
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from microos._admin.registry import AdminCaller, http_operation
from microos._node.internals import features_of

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.metrics._addition import SeriesTotal
    from microos.metrics._reports import ClusterReport

METRICS_MAX = 200
"""The maximum number of metrics in a response."""

SERIES_MAX = 50
"""The maximum number of label sets for each metric."""


_PART_LABELS = ("le", "quantile")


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
    summary: ApplicationMetrics = await features_of(node).kernel.runtime.work(
        lambda: _summarize(report)
    )
    return summary


def _summarize(report: ClusterReport) -> ApplicationMetrics:
    keys = sorted({key for instance in report.instances for key in instance.metrics})
    metrics = [_summarize_metric(report, key) for key in keys[:METRICS_MAX]]
    return ApplicationMetrics(metrics, len(keys), report.has_ledger, report.missing)


def _summarize_metric(report: ClusterReport, key: Any) -> ApplicationMetric:
    """Sum one metric in three ways: over the whole cluster, by instance, and by label set."""
    from microos.metrics._addition import SeriesTotal

    reporters = [instance for instance in report.instances if key in instance.metrics]
    metric = reporters[-1].metrics[key]  # Any instance can supply the name, kind and help text.

    cluster_total = SeriesTotal()
    instances = []
    totals_by_labels: dict[tuple[tuple[str, str], ...], SeriesTotal] = {}
    for instance in reporters:
        instance_total = SeriesTotal()
        for series, value in instance.metrics[key].series.items():
            _, all_labels = series
            # The buckets of a histogram and the quantiles of a summary belong to one label set.
            labels = tuple((name, text) for name, text in all_labels if name not in _PART_LABELS)
            cluster_total.add(series, value)
            instance_total.add(series, value)
            totals_by_labels.setdefault(labels, SeriesTotal()).add(series, value)
        instances.append(InstanceValue(instance.instance, instance.node, _value_of(instance_total)))

    largest_first = sorted(totals_by_labels, key=lambda labels: -totals_by_labels[labels].value)
    return ApplicationMetric(
        name=metric.name,
        kind=metric.kind,
        help=metric.help,
        total=_value_of(cluster_total),
        instances=instances,
        series=[
            LabelledValue(dict(labels), _value_of(totals_by_labels[labels]))
            for labels in largest_first[:SERIES_MAX]
        ],
        series_count=len(totals_by_labels),
    )


def _value_of(total: SeriesTotal) -> MetricValue:
    return MetricValue(
        value=_if_finite(total.value),
        mean=_if_finite(total.mean),
        p50=_if_finite(total.quantile(0.5)),
        p99=_if_finite(total.quantile(0.99)),
    )


def _if_finite(number: float | None) -> float | None:
    return number if number is not None and isfinite(number) else None
