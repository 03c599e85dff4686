"""Exports metrics to an OpenTelemetry collector, using the official OTLP exporter.

All values use cumulative temporality. microos histograms use the same bucket boundaries as
OpenTelemetry's exponential histograms, so the conversion is lossless.

Source: https://opentelemetry.io/docs/specs/otel/metrics/data-model
"""

import os
import time
from typing import Any

from microos._base.addresses.urls import redact_url
from microos._base.python.extras import missing_extra
from microos._base.telemetry.background_sender import untraced
from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.identity import identity
from microos._base.telemetry.metric import START_TIME_NS
from microos._base.telemetry.metric_registry import MetricFamily, Registry, registry
from microos._base.version import microos_version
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
"""Maps Elastic Common Schema fields to OpenTelemetry resource attributes."""

UNITS = {"seconds": "s", "bytes": "By"}
"""Maps the suffix of a metric name to its OpenTelemetry unit."""

CUMULATIVE = otel.AggregationTemporality.CUMULATIVE

Key = tuple[str, tuple[str, ...]]
"""Identifies a series by metric name and label values."""

_NOT_RECORDED: Any = None
"""OTLP makes a histogram's extremes optional, but some versions of the SDK type them as floats."""


class OtlpExporter(PeriodicExporter):
    """A context manager that pushes metrics to an OpenTelemetry collector over OTLP/HTTP.

    A background thread exports all metrics periodically, and once more when the block exits.
    OpenTelemetry's environment variables, such as `OTEL_EXPORTER_OTLP_HEADERS`, are honored. This
    class requires the `otel` extra.

    Args:
        endpoint: The collector's base URL. Defaults to `OTEL_EXPORTER_OTLP_ENDPOINT`, or to
            `http://localhost:4318` if that variable isn't set.
        interval: Seconds between exports. Defaults to 60.
        registry: The registry to export. Defaults to the process-wide registry.

    Raises:
        ValueError: If `endpoint` is not an HTTP or HTTPS URL.

    Example:
        >>> exporter = microos.metrics.OtlpExporter("http://127.0.0.1:4318", interval=15)
        >>> with exporter:  # doctest: +SKIP
        ...     await node.wait_left()
    """

    def __init__(
        self, endpoint: str = "", *, interval: float = 60.0, registry: Registry = registry
    ) -> None:
        if endpoint and not endpoint.startswith(("http://", "https://")):
            raise ValueError(
                f"invalid OTLP endpoint {redact_url(endpoint)!r}; expected an HTTP or HTTPS URL "
                "such as http://127.0.0.1:4318"
            )
        super().__init__(redact_url(endpoint) or "the collector", interval, registry)
        self._url = f"{endpoint.rstrip('/')}/v1/metrics" if endpoint else None
        self._series: dict[Key, tuple[int, float]] = {}
        """The start time in nanoseconds and the last exported value of each series."""
        self._sent_at = START_TIME_NS

    def _send(self, families: list[MetricFamily]) -> None:
        """Export the current totals. The OTLP exporter handles retries and error logging itself."""
        now = time.time_ns()
        metrics = [self._metric(family, now) for family in families if family.samples]
        self._sent_at = now
        names = {RESOURCE[name]: value for name, value in identity.items()}
        # Environment variables take precedence.
        variables = OTELResourceDetector().detect()
        resource = Resource.create({**names, "process.pid": os.getpid()}).merge(variables)
        scope = InstrumentationScope("microos", microos_version())
        data = otel.ScopeMetrics(scope, metrics, "")
        # Create a new exporter for each export, so that a forked child never reuses its parent's
        # connection.
        exporter = OTLPMetricExporter(self._url)
        with untraced():
            exporter.export(otel.MetricsData([otel.ResourceMetrics(resource, [data], "")]))
        exporter.shutdown()

    def _skip(self, families: list[MetricFamily]) -> None:
        """Do nothing: values are cumulative, so the child also reports its pre-fork counts."""

    def _metric(self, family: MetricFamily, now: int) -> otel.Metric:
        points: list[Any] = []
        for labels, value in family.samples:
            attributes = dict(zip(family.label_names, labels, strict=True))
            if isinstance(value, Distribution):
                start = self._start_of((family.name, labels), value.count)
                points.append(_histogram_point(attributes, start, now, value))
            else:
                start = self._start_of((family.name, labels), value)  # Unused for gauges.
                points.append(otel.NumberDataPoint(attributes, start, now, value))
        data: otel.DataT
        if family.kind == "gauge":
            data = otel.Gauge(points)
        elif family.kind == "counter":
            data = otel.Sum(points, CUMULATIVE, is_monotonic=True)
        else:
            data = otel.ExponentialHistogram(points, CUMULATIVE)
        unit = UNITS.get(family.name.rpartition("_")[2], "")
        return otel.Metric(family.name, family.help, unit, data)

    def _start_of(self, key: Key, total: float) -> int:
        """Return a series' start time in nanoseconds.

        If the series has been reset, its start time advances to the time of the previous export.
        """
        start, before = self._series.get(key, (START_TIME_NS, 0.0))
        if total < before:
            start = self._sent_at
        self._series[key] = start, total
        return start


def _histogram_point(
    attributes: dict[str, str], start: int, now: int, distribution: Distribution
) -> otel.ExponentialHistogramDataPoint:
    """Convert a distribution to an OTLP data point. The times are in Unix nanoseconds."""
    # Our buckets are sparse, whereas OTLP wants the first index and a count for every bucket from
    # there on. The defaults make that range empty if there are no buckets.
    first = min(distribution.buckets, default=0)
    last = max(distribution.buckets, default=-1)
    counts = [distribution.buckets.get(index, 0) for index in range(first, last + 1)]

    return otel.ExponentialHistogramDataPoint(
        attributes,
        start,
        now,
        count=distribution.count,
        sum=distribution.sum,
        # There are `factor` buckets per power of two, which OTLP expresses as 2**scale.
        scale=distribution.factor.bit_length() - 1,
        # We don't tell negative values from zeros.
        zero_count=distribution.not_positive,
        positive=otel.Buckets(offset=first, bucket_counts=counts),
        negative=otel.Buckets(offset=0, bucket_counts=[]),
        flags=0,
        min=_NOT_RECORDED,
        max=_NOT_RECORDED,
    )
