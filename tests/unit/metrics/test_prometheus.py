"""The text exposition formats, checked with the Prometheus parsers."""

import subprocess
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics
from prometheus_client.parser import text_string_to_metric_families as read_plain

from microos.metrics import Counter, Gauge, Histogram, Registry
from microos.metrics._prometheus import (
    OPENMETRICS,
    PLAIN,
    accepted_type,
    render_cluster,
    render_metrics,
)
from microos.metrics._reports import (
    ClusterReport,
    MetricRow,
    SeriesSet,
    from_families,
)
from tests.support.servers.programs import program

ODD = 'a "quoted" \\ text\nwith two lines, = {braces}'


@pytest.fixture
def registry() -> Registry:
    registry = Registry()
    Counter("orders", f"Orders placed: {ODD}", ["shop"], registry=registry).labels(ODD).inc(7)
    took = Histogram("order_seconds", "Duration of an order.", ["shop"], registry=registry)
    for value in (0.0, 0.1, 0.25, 100.0):
        took.labels("berlin").observe(value)
    gauge = Gauge("temperature_celsius", "Of the room.", ["room"], registry=registry)
    for value in (float("inf"), float("-inf"), 1e300, -0.5, 12345678901234567890):
        gauge.labels(value).set(value)
    Gauge("unused", "Has labels, but no series yet.", ["room"], registry=registry)
    return registry


@pytest.mark.parametrize(("kind", "read"), [(PLAIN, read_plain), (OPENMETRICS, read_openmetrics)])
def test_the_prometheus_parser_reads_all_values(
    registry: Registry, kind: str, read: Callable[[str], Iterable[Any]]
) -> None:
    found = {family.name: family for family in read(render_metrics(registry.collect(), kind))}

    assert {name: family.type for name, family in found.items()} == {
        "order_seconds": "histogram",
        "orders": "counter",
        "temperature_celsius": "gauge",
        "unused": "gauge",
    }
    assert found["orders"].documentation == f"Orders placed: {ODD}"
    (orders,) = found["orders"].samples
    assert (orders.name, orders.labels, orders.value) == ("orders_total", {"shop": ODD}, 7.0)
    assert all(float(s.labels["room"]) == s.value for s in found["temperature_celsius"].samples)
    samples = found["order_seconds"].samples
    buckets = {float(s.labels["le"]): s.value for s in samples if s.name.endswith("_bucket")}
    assert (buckets[0.0625], buckets[0.125], buckets[0.25], buckets[32.0]) == (1, 2, 3, 3)
    assert buckets[float("inf")] == 4
    assert {s.name: s.value for s in samples[-2:]} == {
        "order_seconds_count": 4,
        "order_seconds_sum": 100.35,
    }


@pytest.mark.srv
def test_promtool_finds_no_problems(registry: Registry) -> None:
    program("promtool")
    Gauge("unused", "Has no series.", ["room"], registry=registry).labels("kitchen").set(1)

    checked = subprocess.run(
        ["promtool", "check", "metrics"],
        input=render_metrics(registry.collect()),
        capture_output=True,
        text=True,
        check=False,
    )

    assert (checked.returncode, checked.stdout + checked.stderr) == (0, "")


def test_the_format_follows_content_negotiation() -> None:
    assert accepted_type("application/openmetrics-text;version=1.0.0,text/plain;q=0.5") == (
        OPENMETRICS
    )
    assert accepted_type("*/*") == accepted_type("") == PLAIN


def disagreeing_processes() -> str:
    """Render processes that disagree about types and labels, and use reserved label names."""
    rows = []
    for number, (kind, labels) in enumerate(
        [(Gauge, ["service", "exported_service"]), (Histogram, ["instance", "job"]), (Counter, [])]
    ):
        registry = Registry()
        kind("depth", ODD, labels, registry=registry).labels(*[ODD] * len(labels))
        Gauge("microos_instance_up", "Forged.", registry=registry)
        metrics = from_families(registry.collect())
        rows.append(MetricRow(f"shop/{number}", "shop", metrics, "n", is_up=True))
    series: Any = {(" x", (("1 a", ODD), ("1 a", ""), ("__name__", "up"))): 1.0}
    faulty = SeriesSet('0"\n', "gauge", "Faulty.", series, is_cumulative=False)
    rows.append(MetricRow("client/0", "", {faulty.key: faulty}))
    return render_cluster(ClusterReport(rows, (), has_ledger=True))


def test_processes_that_disagree_do_not_break_the_exposition() -> None:
    samples = [each for family in read_plain(disagreeing_processes()) for each in family.samples]
    labels = {each.name: each.labels for each in samples}

    assert labels["depth"] == {
        "instance": "shop/0",
        "service": "shop",
        "exported_service": ODD,
        "exported_exported_service": ODD,
    }
    assert labels["depth_count"].keys() == {
        "instance",
        "service",
        "exported_instance",
        "exported_job",
    }
    assert labels["depth_total"] == {"instance": "shop/2", "service": "shop"}
    assert [each.value for each in samples if each.name == "microos_instance_up"] == [1, 1, 1]
    assert labels["_0___x"].keys() == {"_1_a", "exported__1_a", "exported___name__", "instance"}


def test_a_process_cannot_shadow_a_metric_of_the_cluster() -> None:
    metric = SeriesSet("microos.instance.up", "gauge", "Up.", {("", ()): 0.0}, is_cumulative=False)
    row = MetricRow("client/0", "", {metric.key: metric})

    text = render_cluster(ClusterReport([row], (), has_ledger=True))

    assert "client/0" not in text
