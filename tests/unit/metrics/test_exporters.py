"""All metrics exporters report the same totals."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics
from prometheus_client.parser import text_string_to_metric_families as read_plain

from microos.metrics import Counter, Histogram, Registry
from microos.metrics._otlp import OtlpExporter
from microos.metrics._prometheus import OPENMETRICS, PLAIN, render_metrics
from microos.metrics._statsd import StatsdExporter
from tests.unit.metrics.collectors import Collector, Daemon, collector

__all__ = ["collector"]

Totals = dict[str, float]


def of_text(
    kind: str,
    read: Callable[[str], Iterable[Any]],
    registry: Registry,
    fill: Callable[[], None],
    collector: Collector,
) -> Totals:
    fill()
    samples = [
        each for family in read(render_metrics(registry.collect(), kind)) for each in family.samples
    ]
    names = {"orders_total": "orders", "took_count": "took"}
    return {names[each.name]: each.value for each in samples if each.name in names}


def of_otlp(registry: Registry, fill: Callable[[], None], collector: Collector) -> Totals:
    with OtlpExporter(collector.url, registry=registry):
        fill()
    found = collector.last()
    (orders,) = found["orders"].sum.data_points
    (took,) = found["took"].exponential_histogram.data_points
    return {"orders": orders.as_double, "took": took.count}


def of_statsd(registry: Registry, fill: Callable[[], None], collector: Collector) -> Totals:
    daemon = Daemon()
    try:
        with StatsdExporter(f"127.0.0.1:{daemon.port}", registry=registry):
            fill()
        return dict(daemon.read())
    finally:
        daemon.close()


@pytest.mark.parametrize(
    "export",
    [
        partial(of_text, PLAIN, read_plain),
        partial(of_text, OPENMETRICS, read_openmetrics),
        of_otlp,
        of_statsd,
    ],
    ids=["prometheus", "openmetrics", "otlp", "statsd"],
)
def test_every_exporter_reports_the_totals(
    export: Callable[[Registry, Callable[[], None], Collector], Totals], collector: Collector
) -> None:
    registry = Registry()
    orders = Counter("orders", "Orders placed.", registry=registry)
    took = Histogram("took", "Duration.", registry=registry)

    def fill() -> None:
        for number in range(1, 6):
            orders.inc(number)
            took.observe(number / 7)

    assert export(registry, fill, collector) == {"orders": 15, "took": 5}
