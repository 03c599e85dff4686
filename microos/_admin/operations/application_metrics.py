"""The application's own metrics, summed across the cluster and per instance, for the console."""

from math import isfinite
from typing import TYPE_CHECKING

from msgspec import Struct

from microos._admin.registry import AdminCaller, http_operation
from microos._node.internals import features_of

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.metrics._addition import SeriesTotal
    from microos.metrics._reports import ClusterReport, SeriesSet

METRICS_MAX = 200
"""The maximum number of metrics in a response."""

SERIES_MAX = 50
"""The maximum number of label sets for each metric."""

_PART_LABELS = ("le", "quantile")
"""The labels that tell a histogram's buckets or a summary's quantiles apart within a label set."""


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
    keys = sorted({key for row in report.rows for key in row.metrics})
    metrics = [_summarize_metric(report, key) for key in keys[:METRICS_MAX]]
    return ApplicationMetrics(metrics, len(keys), report.has_ledger, report.missing)


def _summarize_metric(report: ClusterReport, key: str) -> ApplicationMetric:
    """Sum one metric in three ways: over the whole cluster, by instance, and by label set."""
    rows = [row for row in report.rows if key in row.metrics]
    series_sets = [row.metrics[key] for row in rows]
    by_instance = [InstanceValue(row.label, row.node, _sum_all([row.metrics[key]])) for row in rows]
    by_labels = _sum_by_labels(series_sets)
    largest_first = sorted(by_labels, key=lambda labels: -by_labels[labels].value)

    metric = series_sets[-1]  # Any row can supply the name, kind and help text.
    return ApplicationMetric(
        name=metric.name,
        kind=metric.kind,
        help=metric.help,
        total=_sum_all(series_sets),
        instances=by_instance,
        series=[
            LabelledValue(dict(labels), _value_of(by_labels[labels]))
            for labels in largest_first[:SERIES_MAX]
        ],
        series_count=len(by_labels),
    )


def _sum_all(series_sets: list[SeriesSet]) -> MetricValue:
    from microos.metrics._addition import SeriesTotal

    total = SeriesTotal()
    for series_set in series_sets:
        for series, value in series_set.series.items():
            total.add(series, value)
    return _value_of(total)


def _sum_by_labels(series_sets: list[SeriesSet]) -> dict[tuple[tuple[str, str], ...], SeriesTotal]:
    from microos.metrics._addition import SeriesTotal

    totals: dict[tuple[tuple[str, str], ...], SeriesTotal] = {}
    for series_set in series_sets:
        for series, value in series_set.series.items():
            _suffix, all_labels = series
            labels = tuple((name, text) for name, text in all_labels if name not in _PART_LABELS)
            totals.setdefault(labels, SeriesTotal()).add(series, value)
    return totals


def _value_of(total: SeriesTotal) -> MetricValue:
    return MetricValue(
        value=_if_finite(total.value),
        mean=_if_finite(total.mean),
        p50=_if_finite(total.quantile(0.5)),
        p99=_if_finite(total.quantile(0.99)),
    )


def _if_finite(number: float | None) -> float | None:
    return number if number is not None and isfinite(number) else None
