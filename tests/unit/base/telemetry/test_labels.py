"""Process, metric and per-call labels in all formats."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics
from prometheus_client.parser import text_string_to_metric_families as read_plain

from microos.metrics import Counter, Registry
from microos.metrics._prometheus import OPENMETRICS, PLAIN, render_metrics
from microos.metrics._statsd import StatsdEncoder

NAMES = ("city", "kind", "shop", "zone")

values = st.text(st.characters(codec="utf-8") | st.sampled_from(',:|=\n\\"{}#@. '), max_size=20)


@given(
    labels=st.fixed_dictionaries(dict.fromkeys(NAMES, values)),
    orders=st.lists(st.permutations(NAMES), min_size=2, max_size=4),
)
def test_any_order_gives_one_series_and_any_value_keeps_the_format(
    labels: dict[str, str], orders: list[list[str]]
) -> None:
    registry = Registry()
    registry.set_labels(zone=labels["zone"])
    orders_placed = Counter("orders", "Orders placed.", NAMES[:3], registry=registry)
    for order in orders:
        orders_placed.labels(**{name: labels[name] for name in order if name != "zone"}).inc()
    families = registry.collect()

    for kind, read in ((PLAIN, read_plain), (OPENMETRICS, read_openmetrics)):
        (family,) = read(render_metrics(families, kind))
        (sample,) = family.samples
        assert (sample.labels, sample.value) == (labels, len(orders))
    part, tag = r"[^,:|\n]*", r"[^,|\n]*"
    for dialect, form in (
        ("statsd", r"orders(\.[\w-]*){4}:\d\|c"),
        ("dogstatsd", rf"orders:\d\|c\|#city:{tag},kind:{tag},shop:{tag},zone:{tag}"),
        ("telegraf", rf"orders,city={part},kind={part},shop={part},zone={part}:\d\|c"),
    ):
        (line,) = StatsdEncoder(dialect, "").lines(families)  # type: ignore[arg-type]
        assert re.fullmatch(form, line), line


def test_a_call_overrides_the_metric_which_overrides_the_process() -> None:
    registry = Registry()
    registry.set_labels(shop="process", kind="process", env="process")
    labels = {"shop": "metric", "kind": "metric"}
    orders = Counter("orders", "Orders placed.", labels, registry=registry)

    orders.inc()
    orders.labels(kind="call").inc(2)

    assert render_metrics(registry.collect()).splitlines()[2:] == [
        'orders_total{shop="metric",kind="metric",env="process"} 1',
        'orders_total{shop="metric",kind="call",env="process"} 2',
    ]


@pytest.mark.parametrize("name", ["le", "über"])
def test_an_invalid_global_label_is_reported(name: str) -> None:
    with pytest.raises(ValueError, match=f"'{name}' is not a valid label name; names"):
        Registry().set_labels(**{name: "a"})
