"""The form in which metrics travel between nodes, and the arithmetic that combines them.

Unlike in a `MetricFamily`, each series carries its own label names, because two versions of an
application may declare the same metric with different labels.
"""

from collections.abc import Iterable, Iterator
from typing import Literal

import msgspec
from msgspec.structs import replace

from microos._base.encoding.codec import Decoder
from microos._base.telemetry.distribution import FACTOR, Distribution
from microos._base.telemetry.metric_registry import MetricFamily
from microos._base.types import BootId, NodeId

STORED_FACTOR = 16
"""The resolution of stored histograms: a quarter of the size, with quantiles within 2.2%."""

PLATFORM_PREFIXES = ("microos_", "process_", "python_")
"""The prefixes of the metrics that the application didn't declare."""

MetricKind = Literal["counter", "gauge", "histogram", "summary", "untyped"]

MetricPurpose = Literal["query", "application", "scrape", "prometheus", "checkpoint"]

SeriesKey = tuple[str, tuple[tuple[str, str], ...]]
"""A suffix of the metric name, such as `_total`, and the labels, sorted by name."""

SeriesValue = float | Distribution


class SeriesSet(msgspec.Struct, frozen=True, array_like=True):
    """The series of one metric."""

    name: str
    kind: MetricKind
    help: str
    series: dict[SeriesKey, SeriesValue]
    is_cumulative: bool
    """Whether the values count what one process did, so that its successor continues them."""
    powers: tuple[int, int] = (0, 0)
    sequence: int = 0
    """Orders the reports of one process, which may reach the ledger through different nodes."""

    @property
    def key(self) -> str:
        """Distinguishes metrics that have the same name but different types."""
        return f"{self.name} {self.kind}"


MetricSets = dict[str, SeriesSet]
"""Metrics by `SeriesSet.key`."""


class MetricRequest(msgspec.Struct, frozen=True, array_like=True):
    """Selects the metrics to collect."""

    purpose: MetricPurpose
    """`prometheus` is a scrape by a server that stores the samples, as opposed to `curl`."""
    name: str = ""
    """The only metric that a `query` needs."""

    @property
    def is_scrape(self) -> bool:
        return self.purpose in ("scrape", "prometheus")

    def select(self, metrics: MetricSets) -> MetricSets:
        """Return the metrics that this request selects."""
        if self.purpose == "query":
            return {key: each for key, each in metrics.items() if each.name == self.name}
        if self.purpose == "application":
            return {k: v for k, v in metrics.items() if not v.name.startswith(PLATFORM_PREFIXES)}
        return cumulative(metrics) if self.purpose == "checkpoint" else metrics


class MetricReport(msgspec.Struct, frozen=True, array_like=True):
    """What one node has recorded since it started."""

    node_id: NodeId
    boot: BootId
    node: str
    services: tuple[str, ...]
    group: str
    """The name that the node's instance label starts with."""
    metrics: MetricSets
    is_final: bool = False
    has_unrecorded_scrape: bool = False
    """Whether the node's last response to Prometheus may have had values that the ledger lacks."""

    @property
    def reporter(self) -> str:
        """Identifies this run of the node."""
        return f"{self.node_id} {self.boot}"

    @property
    def service(self) -> str:
        """The service that the node's metrics are labelled with, which is its first, if any."""
        return self.services[0] if self.services else ""


class MetricRow(msgspec.Struct, frozen=True, array_like=True):
    """The metrics under one instance label, including the counts of its former holders."""

    label: str
    service: str
    metrics: MetricSets
    node: str = ""
    """The node that holds the label, or an empty string if none does."""
    services: tuple[str, ...] = ()
    is_up: bool = False
    """Whether that node responded."""


class ClusterReport(msgspec.Struct, frozen=True, array_like=True):
    """The metrics of the whole cluster."""

    rows: list[MetricRow]
    missing: tuple[str, ...]
    has_ledger: bool
    """Whether the counts of exited processes could be read."""
    cluster: MetricSets = {}
    """The metrics that describe the cluster rather than a process."""

    def series(self) -> Iterator[tuple[SeriesKey, SeriesValue]]:
        """Yield every series of every row."""
        for row in self.rows:
            for each in row.metrics.values():
                yield from each.series.items()


decode_request: Decoder[MetricRequest] = Decoder(MetricRequest)
decode_report: Decoder[MetricReport] = Decoder(MetricReport)
decode_cluster_report: Decoder[ClusterReport] = Decoder(ClusterReport)


def series_key(suffix: str, labels: Iterable[tuple[str, object]]) -> SeriesKey:
    """Return the key of a series, replacing characters that can't be encoded."""
    pairs = ((name, str(value).encode(errors="replace").decode()) for name, value in labels)
    return suffix, tuple(sorted(pairs))


def from_families(families: Iterable[MetricFamily], *, may_accumulate: bool = True) -> MetricSets:
    """Convert what a registry has collected."""
    metrics = {}
    for family in families:
        kind = family.kind if family.kind in ("counter", "gauge", "histogram") else "untyped"
        suffix = "_total" if kind == "counter" else ""
        series: dict[SeriesKey, SeriesValue] = {}
        for labels, value in family.samples:
            key = series_key(suffix, zip(family.label_names, labels, strict=True))
            series[key] = value if isinstance(value, Distribution) else float(value)
        is_cumulative = may_accumulate and kind in ("counter", "histogram")
        each = SeriesSet(family.name, kind, family.help, series, is_cumulative, family.powers)  # type: ignore[arg-type]
        metrics[each.key] = each
    return metrics


def collector_states(states: dict[str, bool]) -> MetricSets:
    """Return `microos_collector_up`, given whether each collector succeeded."""
    series: dict[SeriesKey, SeriesValue] = {
        series_key("", [("collector", name)]): float(is_up) for name, is_up in states.items()
    }
    help = "1 if this source of metrics was read, or 0 if its metrics are missing."
    metric = SeriesSet("microos_collector_up", "gauge", help, series, is_cumulative=False)
    return {metric.key: metric}


def cumulative(metrics: MetricSets) -> MetricSets:
    """Return the metrics that outlive their process."""
    return {key: each for key, each in metrics.items() if each.is_cumulative}


def downscale(metrics: MetricSets, factor: int) -> MetricSets:
    """Reduce the resolution of histograms to `factor` buckets per power of two."""

    def reduce(each: SeriesSet) -> SeriesSet:
        reduced = {}
        for key, value in each.series.items():
            if isinstance(value, Distribution) and value.factor > factor:
                reduced[key] = coarse = Distribution(factor=factor)
                coarse.merge(value)
        return replace(each, series=each.series | reduced) if reduced else each

    return {k: reduce(each) if each.kind == "histogram" else each for k, each in metrics.items()}


def upscale(value: Distribution, factor: int = FACTOR) -> Distribution:
    """Return a copy with `factor`, so that a merge doesn't downscale more precise histograms."""
    ratio = factor // value.factor
    if ratio <= 1:
        return value.copy()
    # Each bucket's count goes to the middle one of the finer buckets that it covers.
    buckets = {index * ratio + ratio // 2: count for index, count in value.buckets.items()}
    return Distribution(buckets, value.factor * ratio, value.not_positive, value.sum)


def add_values(first: SeriesValue, second: SeriesValue) -> SeriesValue:
    """Return the sum of two values, or the second if their types differ."""
    if isinstance(first, Distribution) and isinstance(second, Distribution):
        total = upscale(first, second.factor)
        total.merge(second if second.factor >= total.factor else upscale(second, total.factor))
        return total
    return first + second if isinstance(first, float) and isinstance(second, float) else second


def sum_metrics(parts: Iterable[MetricSets]) -> MetricSets:
    """Sum metrics series by series. The last part's help text and bucket range apply."""
    total: MetricSets = {}
    for metrics in parts:
        for key, each in metrics.items():
            if key not in total:
                total[key] = each
                continue
            series = dict(total[key].series)
            for labels, value in each.series.items():
                series[labels] = add_values(series[labels], value) if labels in series else value
            total[key] = replace(each, series=series)
    return total


def lost_to_reset(before: SeriesSet, after: SeriesSet) -> dict[SeriesKey, SeriesValue]:
    """Return the earlier values of the series that a process has reset between two reports."""

    def count(value: SeriesValue) -> float:
        return value.count if isinstance(value, Distribution) else value

    def child(key: SeriesKey) -> tuple[tuple[str, str], ...]:
        """Identify the buckets, count and sum of a classic histogram, which are reset together."""
        return tuple(pair for pair in key[1] if pair[0] != "le")

    reset = set()
    for key, value in after.series.items():
        suffix, _ = key
        if suffix == "_sum":
            continue  # A negative observation lowers a sum too.
        if key in before.series and count(value) < count(before.series[key]):
            reset.add(child(key))
    if not reset:
        return {}
    return {key: value for key, value in before.series.items() if child(key) in reset}


def subtract_metrics(metrics: MetricSets, baseline: MetricSets) -> MetricSets:
    """Return what has been recorded since `baseline`."""
    result = dict(metrics)
    for key, before in baseline.items():
        if (each := metrics.get(key)) is not None:
            series = {k: _since(v, before.series.get(k)) for k, v in each.series.items()}
            result[key] = replace(each, series=series)
    return result


def _since(value: SeriesValue, before: SeriesValue | None) -> SeriesValue:
    """Return the growth of a value, or the value itself if it has been reset in the meantime."""
    if isinstance(value, float) and isinstance(before, float):
        return value - before if value >= before else value
    if not isinstance(value, Distribution) or not isinstance(before, Distribution):
        return value
    scaled = Distribution(factor=value.factor)
    scaled.merge(before)
    if value.not_positive < scaled.not_positive or any(
        value.buckets.get(index, 0) < count for index, count in scaled.buckets.items()
    ):
        return value
    counts = {index: count - scaled.buckets.get(index, 0) for index, count in value.buckets.items()}
    buckets = {index: count for index, count in counts.items() if count}
    not_positive = value.not_positive - scaled.not_positive
    return Distribution(buckets, value.factor, not_positive, value.sum - scaled.sum)
