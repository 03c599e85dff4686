"""OTLP metrics, decoded with the official OpenTelemetry protocol package."""

import subprocess
import sys
from typing import Any

import pytest

from microos._base.telemetry.identity import identity
from microos.metrics import Counter, Gauge, Histogram, Registry
from microos.metrics._otlp import OtlpExporter
from microos.testing import eventually
from tests.unit.metrics.collectors import Collector
from tests.unit.metrics.collectors import collector as collector


def test_the_official_protocol_reads_all_values(
    collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("service.name", "service.node.name"):
        monkeypatch.setitem(identity, name, "shop")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment=test")
    registry = Registry()
    orders = Counter("orders", "Orders placed.", ["shop"], registry=registry)
    Gauge("temperature", "Of the room.", registry=registry).set(-1.5)
    took = Histogram("order_seconds", "Duration of an order.", registry=registry)
    values = [0.0, 1e-9, 0.1, 0.1, 0.25, 1.0, 7.3, 1e6]
    for value in values:
        took.observe(value)
    with OtlpExporter(collector.url, registry=registry):
        orders.labels("berlin").inc(7)

    ((path, request),) = collector.requests
    assert path == "/v1/metrics"
    attributes = request.resource_metrics[0].resource.attributes
    resource = {each.key: each.value.string_value for each in attributes}
    assert (resource["service.name"], resource["service.instance.id"]) == ("shop", "shop")
    assert resource["deployment.environment"] == "test"
    found = collector.last()
    (point,) = found["orders"].sum.data_points
    assert (point.as_double, point.attributes[0].key) == (7.0, "shop")
    assert found["orders"].sum.is_monotonic
    assert 0 < point.start_time_unix_nano < point.time_unix_nano
    assert found["temperature"].gauge.data_points[0].as_double == -1.5
    assert found["order_seconds"].unit == "s"
    (point,) = found["order_seconds"].exponential_histogram.data_points
    assert (point.count, point.zero_count, point.sum) == (len(values), 1, sum(values))
    base = 2.0**2.0**-point.scale
    counted = [
        bound
        for index, count in enumerate(point.positive.bucket_counts, point.positive.offset)
        for bound in [base**index] * count
    ]
    for bound, value in zip(counted, values[1:], strict=True):
        assert bound * 0.999999 < value <= bound * base * 1.000001


def test_totals_have_a_new_start_time_after_a_reset(collector: Collector) -> None:
    registry = Registry()
    orders = Counter("orders", "Orders placed.", registry=registry)

    def point() -> Any:
        return collector.last()["orders"].sum.data_points[0] if collector.requests else None

    orders.inc(5)
    with OtlpExporter(collector.url, interval=0.01, registry=registry):
        before = eventually(point, "it is sent at intervals")
        orders.reset()
        orders.inc(3)
        after = eventually(lambda: (p := point()).as_double == 3.0 and p, "the new total is sent")
    assert before.as_double == 5.0
    assert before.start_time_unix_nano < before.time_unix_nano <= after.start_time_unix_nano


@pytest.mark.slow
def test_a_missing_package_is_reported() -> None:
    code = "import sys; sys.modules['opentelemetry.sdk'] = None; import microos.metrics._otlp"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert "the `otel` extra; run pip install 'opentelemetry-sdk" in ended.stderr
