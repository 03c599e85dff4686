"""The Prometheus text exposition format, and its OpenMetrics variant.

    # HELP orders Orders placed.
    # TYPE orders counter
    orders_total{shop="berlin"} 7

The cluster's metrics come from processes that may disagree about a metric's type or labels, or may
be faulty, so `render_cluster` produces a valid exposition whatever they contain.

Source: https://prometheus.io/docs/instrumenting/exposition_formats and the OpenMetrics
specification 1.0.
"""

import re
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any

from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.metric_registry import MetricFamily
from microos.metrics._reports import (
    ClusterReport,
    MetricSets,
    SeriesKey,
    SeriesSet,
    SeriesValue,
    series_key,
)

PLAIN = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"

POWER_MAX = 64
"""Limits the bucket bounds of the cluster's histograms to the range from 2^-64 to 2^64."""

Labels = tuple[tuple[str, str], ...]
"""Pairs of name and value. A *target's* labels say which process a series comes from."""


def accepted_type(accept: str) -> str:
    """Choose the response's content type from a request's `Accept` header."""
    return OPENMETRICS if "application/openmetrics-text" in accept else PLAIN


def render_metrics(
    families: Sequence[MetricFamily],
    content_type: str = PLAIN,
    foreign: MetricSets | None = None,
    labels: Labels = (),
) -> str:
    """Render the metrics of this process in the format that `content_type` selects.

    Args:
        foreign: The metrics of another library. Those whose names are in `families` are omitted.
        labels: Added to every series.
    """
    metrics = [_to_series_set(family) for family in families]
    own_names = {family.name for family in families}
    if foreign is not None:
        metrics += [metric for metric in foreign.values() if metric.name not in own_names]

    is_openmetrics = content_type == OPENMETRICS
    lines: list[str] = []
    for metric in metrics:
        lines += _header(metric, is_openmetrics=is_openmetrics)
        lines += _samples(metric, labels, label_cache={})
    if is_openmetrics:
        lines.append("# EOF")
    return "\n".join([*lines, ""])


def _to_series_set(family: MetricFamily) -> SeriesSet:
    """Convert one of this process's metrics to the form in which all metrics are rendered."""
    suffix = "_total" if family.kind == "counter" else ""
    series: Any = {
        (suffix, tuple(zip(family.label_names, label_values, strict=True))): value
        for label_values, value in family.samples
    }
    kind: Any = family.kind
    return SeriesSet(
        family.name, kind, family.help, series, is_cumulative=False, powers=family.powers
    )


def _has_ambiguous_type(name: str, metrics: list[SeriesSet], all_names: Container[str]) -> bool:
    """Return whether no single type describes the `metrics` that processes report as `name`."""
    kind = metrics[0].kind
    if any(metric.kind != kind for metric in metrics):
        return True
    # A histogram's or summary's samples have these suffixes, and another metric may be so named.
    suffixes = ("_bucket", "_count", "_sum")
    return kind in _COMPOSITE and any(name + suffix in all_names for suffix in suffixes)


def render_cluster(report: ClusterReport) -> str:
    """Render the metrics of every row, and those of the cluster, in the plain format."""
    # The format requires the samples of a metric to be adjacent, whichever row they are from.
    by_name: dict[str, list[tuple[SeriesSet, Labels]]] = {}
    for metric, target in _metrics_with_targets(report):
        by_name.setdefault(_family_name(metric, is_openmetrics=False), []).append((metric, target))

    lines: list[str] = []
    for name, parts in sorted(by_name.items()):
        # Prometheus only stores samples, so a metric can do without a header that would be wrong.
        if not _has_ambiguous_type(name, [metric for metric, _ in parts], by_name):
            first, _ = parts[0]
            lines += _header(first, is_openmetrics=False)
        lines += _samples_of_all_targets(parts)
    return "\n".join([*lines, ""])


def _samples_of_all_targets(parts: list[tuple[SeriesSet, Labels]]) -> list[str]:
    """Return the text of one metric's series, given each target's part of it and its labels."""
    # Most rows have the same series, so render their labels only once. A label is renamed if
    # it collides with a target's, so only targets with the same label names can share a cache.
    caches: dict[tuple[str, ...], dict[SeriesKey, str]] = {}
    lines: list[str] = []
    for metric, target in parts:
        target_label_names = tuple(label for label, _ in target)
        label_cache = caches.setdefault(target_label_names, {})
        lines += _samples(metric, target, label_cache)
    return lines


def _metrics_with_targets(report: ClusterReport) -> list[tuple[SeriesSet, Labels]]:
    """Return each metric in a report, with the labels that identify where it comes from."""
    parts: list[tuple[SeriesSet, Labels]] = [(each, ()) for each in _row_states(report)]
    # With an `instance` label, every target of a job writes these to the same series.
    parts += [(each, (("instance", "cluster"),)) for each in report.cluster.values()]
    # A process must not shadow the cluster's metrics, but it does have collectors of its own.
    reserved = {metric.name for metric, _ in parts} - {"microos_collector_up"}
    for row in report.rows:
        target = (("instance", row.label), ("service", row.service))
        metrics = row.metrics.values()
        parts += [(each, target) for each in metrics if _valid_name(each.name) not in reserved]
    return parts


def _row_states(report: ClusterReport) -> Iterator[SeriesSet]:
    """Yield the metrics that say which node holds each label, and whether it responded."""
    up: dict[SeriesKey, SeriesValue] = {}
    info: dict[SeriesKey, SeriesValue] = {}
    for each in report.rows:
        if not each.node:
            continue  # No node holds this label at present.
        labels = (("instance", each.label), ("service", each.service))
        up[series_key("", labels)] = float(each.is_up)
        if each.is_up:
            details = (("node", each.node), ("services", ",".join(each.services)))
            info[series_key("", labels + details)] = 1.0
    help = "1 if the process responded to this scrape, else 0."
    yield SeriesSet("microos_instance_up", "gauge", help, up, is_cumulative=False)
    help = "The node that currently holds each instance."
    yield SeriesSet("microos_instance_info", "gauge", help, info, is_cumulative=False)


def _family_name(metric: SeriesSet, *, is_openmetrics: bool) -> str:
    if metric.kind == "counter" and not is_openmetrics:
        return _valid_name(f"{metric.name}_total")
    return _valid_name(metric.name)


def _header(metric: SeriesSet, *, is_openmetrics: bool) -> Iterator[str]:
    name = _family_name(metric, is_openmetrics=is_openmetrics)
    yield f"# HELP {name} {metric.help.translate(_LABEL if is_openmetrics else _HELP)}"
    kind = "unknown" if is_openmetrics and metric.kind == "untyped" else metric.kind
    yield f"# TYPE {name} {kind}"


def _samples(metric: SeriesSet, target: Labels, label_cache: dict[SeriesKey, str]) -> Iterator[str]:
    """Yield the text of each series, with the labels of `target` added.

    Args:
        label_cache: The text of each series' own labels. Those that it lacks are added to it.
    """
    reserved = _reserved_label_names(target)
    target_labels = _join_labels((name, text) for name, text in target if text)

    # A histogram has a bucket for each power of two. The range may come from a faulty process.
    lowest, highest = metric.powers
    powers = range(max(lowest, -POWER_MAX), min(highest, POWER_MAX) + 1)

    for key, value in metric.series.items():
        own_labels = label_cache.get(key)
        if own_labels is None:
            own_labels = _own_labels(key, reserved)
            label_cache[key] = own_labels
        separator = "," if own_labels and target_labels else ""
        labels = own_labels + separator + target_labels

        suffix, _ = key
        name = _valid_name(metric.name + suffix)
        if isinstance(value, Distribution):
            yield _histogram_lines(name, labels, value, powers)
        elif labels:
            yield f"{name}{{{labels}}} {_format_number(value)}"
        else:
            yield f"{name} {_format_number(value)}"


def _reserved_label_names(target: Labels) -> set[str]:
    """Return the names that a series' own labels must not have. `_own_labels` renames those."""
    reserved = {"__name__", *(name for name, _ in target)}
    if "instance" in reserved:
        reserved.add("job")  # With `honor_labels`, it would move the series to another job.
    return reserved


def _own_labels(key: SeriesKey, reserved: set[str]) -> str:
    suffix, pairs = key
    labels: dict[str, str] = {}
    for label, text in pairs:
        name = _valid_name(label).replace(":", "_")
        # This is how Prometheus itself renames a label that collides with a target label.
        while name in reserved or name in labels or (name == "le" and suffix != "_bucket"):
            name = f"exported_{name}"
        labels[name] = text
    return _join_labels(labels.items())


def _join_labels(labels: Iterable[tuple[str, str]]) -> str:
    return ",".join([f'{name}="{text.translate(_LABEL)}"' for name, text in labels])


@lru_cache(maxsize=4096)
def _valid_name(name: str) -> str:
    """Replace the characters that the classic exposition formats don't allow in a name."""
    return re.sub(r"[^a-zA-Z0-9_:]|^(?=[0-9]|$)", "_", name)


def _histogram_lines(name: str, labels: str, distribution: Distribution, powers: range) -> str:
    braced = f"{{{labels}}}" if labels else ""
    separator = "," if labels else ""
    bucket_start = f'{name}_bucket{{{labels}{separator}le="'
    total = distribution.count
    buckets = zip(_bounds(powers), distribution.up_to(powers), strict=True)
    lines = [f'{bucket_start}{bound}"}} {count}' for bound, count in buckets]
    lines.append(f'{bucket_start}+Inf"}} {total}')
    lines.append(f"{name}_count{braced} {total}")
    lines.append(f"{name}_sum{braced} {_format_number(distribution.sum)}")
    return "\n".join(lines)


@lru_cache(maxsize=64)
def _bounds(powers: range) -> tuple[str, ...]:
    return tuple(repr(2.0**power) for power in powers)


_COMPOSITE = ("histogram", "summary")
_HELP = str.maketrans({"\\": r"\\", "\n": r"\n"})
_LABEL = str.maketrans({"\\": r"\\", "\n": r"\n", '"': r"\""})


def _format_number(value: float) -> str:
    """Format a number in Prometheus syntax: 7, 0.25, +Inf, NaN."""
    if abs(value) < 1e15 and value == int(value):
        return str(int(value))
    text = repr(float(value))
    return {"inf": "+Inf", "-inf": "-Inf", "nan": "NaN"}.get(text, text)
