"""Sends metrics to a collector of OpenTelemetry, with its official exporter.

    with OtlpExporter("http://127.0.0.1:4318"):
        ...

All values are totals since the process has started. Our histograms have the buckets of
OpenTelemetry's exponential histograms, so they arrive without any loss.

Source: https://opentelemetry.io/docs/specs/otel/metrics/data-model
"""

from __future__ import annotations

import os
import time
from importlib.metadata import version
from typing import Any

from microos._base.extras import missing_extra
from microos._telemetry.distribution import Distribution
from microos._telemetry.identity import identity
from microos._telemetry.metric import BEGAN
from microos._telemetry.metric_registry import Family, Registry, registry
from microos.metrics._sender import PeriodicExporter

try:
    from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
    from opentelemetry.sdk.metrics import export as otel
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.util.instrumentation import InstrumentationScope
except ImportError as error:
    raise ImportError(missing_extra("microos.metrics.OtlpExporter", "otel")) from error

RESOURCE = {
    "service.name": "service.name",
    "service.version": "service.version",
    "service.node.name": "service.instance.id",
}
"""Names of OpenTelemetry by those of Elastic Common Schema."""

UNITS = {"seconds": "s", "bytes": "By"}
"""By the last word of a name."""

TOTAL = otel.AggregationTemporality.CUMULATIVE

Key = tuple[str, tuple[str, ...]]
"""Name of a metric, and the label values of a series."""


class OtlpExporter(PeriodicExporter):
    """Sends all metrics at intervals, and once more at the end of its block.

    The environment variables of OpenTelemetry apply, such as OTEL_EXPORTER_OTLP_HEADERS.

    Args:
        endpoint: URL of the collector. Default: OTEL_EXPORTER_OTLP_ENDPOINT, else
            http://localhost:4318.
        interval: Time between two transfers [s].
        registry: Default: the metrics of the process.
    """

    def __init__(
        self, endpoint: str = "", *, interval: float = 60.0, registry: Registry = registry
    ) -> None:
        if endpoint and not endpoint.startswith(("http://", "https://")):
            raise ValueError(
                f"the endpoint {endpoint!r} is no URL; use one such as http://127.0.0.1:4318"
            )
        super().__init__(endpoint or "the collector", interval, registry)
        self._url = f"{endpoint.rstrip('/')}/v1/metrics" if endpoint else None
        self._series: dict[Key, tuple[int, float]] = {}
        """Start time [ns] and last value of each counter and histogram."""
        self._sent_at = BEGAN

    def _send(self, families: list[Family]) -> None:
        """Send the present totals. The exporter repeats the request and logs its failures."""
        now = time.time_ns()
        metrics = [self._metric(family, now) for family in families if family.samples]
        self._sent_at = now
        names = {RESOURCE[name]: value for name, value in identity.items()}
        # The environment variables have precedence.
        variables = OTELResourceDetector().detect()
        resource = Resource.create({**names, "process.pid": os.getpid()}).merge(variables)
        scope = InstrumentationScope("microos", version("microos"))
        data = otel.ScopeMetrics(scope, metrics, "")
        # A new one each time, because a forked process must not use the connection of its parent.
        exporter = OTLPMetricExporter(self._url)
        exporter.export(otel.MetricsData([otel.ResourceMetrics(resource, [data], "")]))
        exporter.shutdown()

    def _skip(self, families: list[Family]) -> None:
        """Do nothing: totals include what was counted before the fork."""

    def _metric(self, family: Family, now: int) -> otel.Metric:
        points: list[Any] = []
        for labels, value in family.samples:
            attributes = dict(zip(family.label_names, labels, strict=True))
            if isinstance(value, Distribution):
                start = self._start_of((family.name, labels), value.count)
                points.append(_histogram_point(attributes, start, now, value))
            else:
                start = self._start_of((family.name, labels), value)  # Gauges are sent without it.
                points.append(otel.NumberDataPoint(attributes, start, now, value))
        data: otel.DataT
        if family.kind == "gauge":
            data = otel.Gauge(points)
        elif family.kind == "counter":
            data = otel.Sum(points, TOTAL, is_monotonic=True)
        else:
            data = otel.ExponentialHistogram(points, TOTAL)
        unit = UNITS.get(family.name.rpartition("_")[2], "")
        return otel.Metric(family.name, family.help, unit, data)

    def _start_of(self, key: Key, total: float) -> int:
        """Return since when a series counts [ns]. If it was reset, this is the last transfer."""
        start, before = self._series.get(key, (BEGAN, 0.0))
        if total < before:
            start = self._sent_at
        self._series[key] = start, total
        return start


def _histogram_point(
    attributes: dict[str, str], start: int, now: int, found: Distribution
) -> otel.ExponentialHistogramDataPoint:
    first, last = min(found.buckets, default=0), max(found.buckets, default=-1)
    return otel.ExponentialHistogramDataPoint(
        attributes,
        start,
        now,
        count=found.count,
        sum=found.sum,
        scale=found.factor.bit_length() - 1,
        zero_count=found.not_positive,
        positive=otel.Buckets(first, [found.buckets.get(i, 0) for i in range(first, last + 1)]),
        negative=otel.Buckets(0, []),
        flags=0,
        min=None,
        max=None,
    )
