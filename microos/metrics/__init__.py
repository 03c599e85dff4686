"""Counters, gauges and histograms of a process, for Prometheus.

    from microos import metrics

    orders = metrics.Counter("orders", "Orders placed.", ["shop"])
    orders.labels("berlin").inc()

They need no node. `registry.collect()` returns them, with those of the process itself and of the
open node. `microos.metrics._statsd` sends them to statsd daemons, and `microos.metrics._otlp` to
OpenTelemetry.
"""

from microos._telemetry import process_metrics
from microos._telemetry.metric import Counter, Gauge, Histogram
from microos._telemetry.metric_registry import Registry, registry

__all__ = ["Counter", "Gauge", "Histogram", "Registry", "registry"]

registry.add_source(process_metrics.collect)
