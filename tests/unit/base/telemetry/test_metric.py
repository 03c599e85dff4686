"""Counters, gauges and histograms, and the registry that lists them."""

import threading
from collections.abc import Callable
from inspect import iscoroutinefunction
from typing import Any
from unittest.mock import Mock

import pytest

from microos._base import limits
from microos._base.telemetry.distribution import Distribution
from microos.metrics import Counter, Gauge, Histogram, Registry


def values_of(registry: Registry) -> dict[str, dict[tuple[str, ...], Any]]:
    return {
        family.name: {
            sample.labels: sample.value.count
            if isinstance(sample.value, Distribution)
            else sample.value
            for sample in family.samples
        }
        for family in registry.collect()
    }


def test_each_kind_keeps_one_series_for_each_combination_of_labels() -> None:
    registry = Registry()
    orders = Counter("orders_total", "Orders placed.", ["shop", "kind"], registry=registry)
    open_orders = Gauge("open_orders", "Orders in progress.", registry=registry)
    took = Histogram("order_seconds", "Time to place an order.", ["shop"], registry=registry)

    orders.labels("berlin", "book").inc()
    orders.labels(kind="book", shop="berlin").inc(2)
    orders.labels("berlin", 7).inc(0.5)
    open_orders.set(3)
    open_orders.dec()
    with took.labels("berlin").time():
        pass

    assert values_of(registry) == {
        "open_orders": {(): 2.0},
        "order_seconds": {("berlin",): 1},
        "orders": {("berlin", "book"): 3.0, ("berlin", "7"): 0.5},
    }


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (lambda m: m.inc(), r"'orders' expects the labels \['shop'\], got \[\]"),
        (lambda m: m.labels(), "with one value per label"),
        (lambda m: m.labels("a", "b"), r"got \['a', 'b'\]"),
        (lambda m: m.labels(shpo="a"), r"got \{'shpo': 'a'\}"),
        (lambda m: m.labels("a", shop="b"), "expects the labels"),
        (lambda m: m.labels("a").inc(-1), "counters can only increase, got -1; use a Gauge"),
        (lambda m: m.labels("a").inc(float("nan")), "counters can only increase"),
    ],
)
def test_invalid_use_is_reported(use: Callable[[Counter], object], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        use(Counter("orders", "Orders placed.", ["shop"], registry=Registry()))


def test_invalid_declarations_are_reported() -> None:
    registry = Registry()
    Counter("orders", "Orders placed.", ["shop"], registry=registry)
    with pytest.raises(ValueError, match="already declared as a counter with the labels"):
        Gauge("orders", "Orders placed.", ["shop"], registry=registry)
    with pytest.raises(ValueError, match="invalid name 'or-ders'"):
        Gauge("or-ders", "Orders placed.", registry=registry)
    with pytest.raises(ValueError, match=r"use \['shop'\]"):
        Gauge("open", "Orders.", "shop", registry=registry)
    with pytest.raises(ValueError, match=r"use \['table'\]"):  # It contains the reserved `le`.
        Gauge("open", "Orders.", "table", registry=registry)
    with pytest.raises(ValueError, match="only counter names may end with _total"):
        Gauge("open_total", "Orders.", registry=registry)
    with pytest.raises(ValueError, match="must be unique and must not include `le`"):
        Histogram("took", "Time.", ["le"], registry=registry)
    with pytest.raises(
        TypeError, match=r"a help string as the second argument, got \['shop'\]; label names are"
    ):
        Counter("sold", ["shop"], registry=registry)  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        Gauge("open", "Orders.", registry=registry).set("3")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="expected 0 < low <= high"):
        Histogram("took", "Time.", between=(1.0, 0.5), registry=registry)


def test_a_metric_that_is_declared_again_keeps_its_values() -> None:
    registry = Registry()
    for _ in range(2):  # As if its module was loaded twice.
        Counter("orders", "Orders placed.", registry=registry).inc()

    assert values_of(registry) == {"orders": {(): 2.0}}


def test_series_above_the_limit_share_one_and_are_reported_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limits, "SERIES_MAX", 3)
    registry = Registry()
    orders = Counter("orders", "Orders placed.", ["customer"], registry=registry)

    for customer in range(10):
        orders.labels(customer).inc()

    assert values_of(registry)["orders"] == {("0",): 1, ("1",): 1, ("2",): 1, ("overflow",): 7}
    assert len(caplog.records) == 1
    assert "'orders' has reached the limit of 3 series" in caplog.text


def test_threads_lose_no_increment() -> None:
    orders = Counter("orders", "Orders placed.", ["shop"], registry=Registry())

    def work() -> None:
        for _ in range(20_000):
            orders.labels("berlin").inc()

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert orders.labels("berlin").value == 80_000


def test_reset_starts_at_zero() -> None:
    registry = Registry()
    orders = Counter("orders", "Orders placed.", registry=registry)
    took = Histogram("order_seconds", "Time to place an order.", registry=registry)
    orders.inc()
    took.observe(1.0)

    orders.reset()
    took.reset()

    assert values_of(registry) == {"order_seconds": {(): 0}, "orders": {(): 0.0}}


def test_a_registry_polls_its_sources_on_every_collection() -> None:
    other, registry = Registry(), Registry()
    members = Gauge("members", "Members.", registry=other)
    Counter("orders", "Orders placed.", registry=registry).inc()
    registry.add_source(other.collect)

    members.set(3)
    assert values_of(registry) == {"members": {(): 3.0}, "orders": {(): 1.0}}
    registry.remove_source(other.collect)
    assert values_of(registry) == {"orders": {(): 1.0}}


async def test_a_timer_decorates_plain_and_async_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr("microos._base.telemetry.metric.time", Mock(perf_counter=lambda: now[0]))
    latency = Histogram("render_seconds", "Time to render.", registry=Registry())

    @latency.time()
    def render(depth: int) -> int:
        now[0] += 1
        return depth and render(depth - 1) + 1

    @latency.time()
    async def fetch() -> None:
        now[0] += 10
        raise KeyError

    assert render(1) == 1
    with pytest.raises(KeyError):
        await fetch()

    observed = latency.labels().read()
    assert (observed.count, observed.sum) == (3, 2 + 1 + 10)
    assert (render.__name__, iscoroutinefunction(fetch)) == ("render", True)
    with pytest.raises(TypeError, match="generator"):
        latency.time()(lambda: (yield))
