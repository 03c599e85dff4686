"""Prometheus-style counters, gauges and histograms.

    from microos import metrics

    orders = metrics.Counter("orders", "Orders placed.", ["shop"])
    orders.labels("berlin").inc()

Metrics don't require a node. `registry.collect()` returns your application's metrics, the process
metrics and, if a node is open, the node's built-in metrics. Use `StatsdExporter` to push metrics to
a StatsD daemon, or `OtlpExporter` to push them to an OpenTelemetry collector.
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily
from microos._base.telemetry import process_metrics
from microos._base.telemetry.metric_registry import registry

if TYPE_CHECKING:
    from microos._base.telemetry.distribution import Distribution
    from microos._base.telemetry.metric import (
        Counter,
        CounterSeries,
        Gauge,
        GaugeSeries,
        Histogram,
        HistogramSeries,
        Timer,
    )
    from microos._base.telemetry.metric_registry import MetricFamily, Registry, Sample
    from microos.metrics._history import History
    from microos.metrics._metrics import ClusterMetric, EndpointCalls, Metrics, ServiceCalls
    from microos.metrics._otlp import OtlpExporter
    from microos.metrics._statsd import StatsdDialect, StatsdExporter
    from microos.metrics._traffic import NodeTraffic, TrafficHistory

__all__ = [
    "ClusterMetric",
    "Counter",
    "CounterSeries",
    "Distribution",
    "EndpointCalls",
    "Gauge",
    "GaugeSeries",
    "Histogram",
    "HistogramSeries",
    "History",
    "MetricFamily",
    "Metrics",
    "NodeTraffic",
    "OtlpExporter",
    "Registry",
    "Sample",
    "ServiceCalls",
    "StatsdDialect",
    "StatsdExporter",
    "Timer",
    "TrafficHistory",
    "registry",
]

export_lazily(globals())

registry.add_source(process_metrics.collect)
del process_metrics
