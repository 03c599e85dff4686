"""The ledger's invariants, with an in-memory bucket in place of the ring."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from microos._base.types import BootId, NodeId
from microos.metrics._ledger import GOSSIP_DELAY, MetricLedger
from microos.metrics._reports import MetricReport, SeriesSet, sum_metrics

ORDERS = ("_total", ())
TIMEOUT = 1.0


class MemoryBucket:
    def __init__(self) -> None:
        self._values: dict[str, bytes] = {}

    async def get(self, key: str, **options: object) -> bytes | None:
        return self._values.get(key)

    async def get_many(self, keys: list[str], **options: object) -> dict[str, bytes]:
        return {key: self._values[key] for key in keys if key in self._values}

    async def update(self, key: str, change: Callable[[bytes], bytes], **options: object) -> bytes:
        self._values[key] = change(self._values.get(key, b""))
        return self._values[key]


@pytest.fixture
def clock() -> Any:
    clock = SimpleNamespace(time=1000.0)
    clock.now = clock.wall = lambda: clock.time
    return clock


@pytest.fixture
def ledger(clock: Any) -> MetricLedger:
    """Return the ledger of a node that gossip has told about no other."""
    kernel: Any = SimpleNamespace(
        runtime=SimpleNamespace(clock=clock), members=SimpleNamespace(all=tuple)
    )
    bucket: Any = MemoryBucket()
    catalog: Any = SimpleNamespace(history=(), snapshot={})
    return MetricLedger(kernel, bucket, catalog)


def report(worker: str, orders: float, *, is_final: bool = False) -> MetricReport:
    metric = SeriesSet("orders", "counter", "", {ORDERS: orders}, is_cumulative=True)
    metrics = {metric.key: metric}
    return MetricReport(NodeId(worker), BootId(1), worker, ("shop",), "shop", metrics, is_final)


def record(ledger: MetricLedger, *reports: MetricReport) -> None:
    for each in reports:
        trio.run(ledger.record, each, TIMEOUT)


def orders_by_label(ledger: MetricLedger) -> dict[str, object]:
    orders: dict[str, object] = {}
    for label, totals in trio.run(ledger.read, TIMEOUT).counts.items():
        (metric,) = sum_metrics([totals.exited, *totals.entries.values()]).values()
        orders[label] = metric.series[ORDERS]
    return orders


def test_a_node_with_a_stale_directory_does_not_assign_a_second_label(
    ledger: MetricLedger,
) -> None:
    record(ledger, report("a", 1.0), report("b", 2.0), report("a", 1.0, is_final=True))

    directory = trio.run(ledger.assign, {}, [report("b", 2.0)], TIMEOUT)

    workers = {name: [each.node_id for each in held] for name, held in directory.items()}
    assert workers == {"shop/0": ["a"], "shop/1": ["b"]}


def test_a_vanished_process_that_returns_is_counted_once(ledger: MetricLedger, clock: Any) -> None:
    record(ledger, report("a", 5.0))
    clock.time += GOSSIP_DELAY

    record(ledger, report("b", 2.0), report("a", 7.0))

    assert orders_by_label(ledger) == {"shop/0": 9.0}


def test_a_report_that_arrives_after_the_final_one_is_ignored(ledger: MetricLedger) -> None:
    record(ledger, report("a", 5.0, is_final=True), report("a", 4.0))

    assert orders_by_label(ledger) == {"shop/0": 5.0}
