"""Counters, gauges and histograms of a process, for Prometheus.

    from microos import metrics

    orders = metrics.Counter("orders", "Orders placed.", ["shop"])
    orders.labels("berlin").inc()

They need no node. `registry.collect()` returns them, with those of the process itself and of the
open node. `StatsdExporter` sends them to a statsd daemon, and `OtlpExporter` to OpenTelemetry.
"""

from typing import TYPE_CHECKING

from microos._base.exports import export_lazily
from microos._telemetry import process_metrics
from microos._telemetry.metric_registry import registry

if TYPE_CHECKING:
    from microos._telemetry.distribution import Distribution
    from microos._telemetry.metric import (
        Counter,
        CounterSeries,
        Gauge,
        GaugeSeries,
        Histogram,
        HistogramSeries,
        Timer,
    )
    from microos._telemetry.metric_registry import Family, Registry, Sample
    from microos.metrics._history import History
    from microos.metrics._metrics import EndpointCalls, Metrics, ServiceCalls, Total
    from microos.metrics._otlp import OtlpExporter
    from microos.metrics._statsd import Dialect, StatsdExporter
    from microos.metrics._traffic import Report, Reports

__all__ = [
    "Counter",
    "CounterSeries",
    "Dialect",
    "Distribution",
    "EndpointCalls",
    "Family",
    "Gauge",
    "GaugeSeries",
    "Histogram",
    "HistogramSeries",
    "History",
    "Metrics",
    "OtlpExporter",
    "Registry",
    "Report",
    "Reports",
    "Sample",
    "ServiceCalls",
    "StatsdExporter",
    "Timer",
    "Total",
    "registry",
]

export_lazily(globals())

registry.add_source(process_metrics.collect)
del process_metrics
