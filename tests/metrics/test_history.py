"""`node.history`: per-node history and cluster-wide aggregates."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from microos._admin.cluster_view import TrafficSummary
from microos._cluster.kernel import Kernel
from microos._telemetry.distribution import Distribution
from microos._telemetry.durations import FACTOR, SpanDurations
from microos._telemetry.metric_registry import Registry
from microos.errors import ConflictError, RejectedError, RemoteError
from microos.metrics._history import KINDS, LENGTHS, NAMES_MAX, History, HistoryQuery, PointStore
from microos.metrics._traffic import (
    PERIODS,
    POINTS,
    CallStatistics,
    ClusterTraffic,
    NodeTraffic,
    TrafficHistory,
    service_of,
)
from tests.acceptance.work import AGAIN, ONCE, Work, fail_unavailable, hang
from tests.sim.scenario import Cluster, run_cluster


class Clock:
    """A manually controlled clock."""

    def __init__(self) -> None:
        self.time = 1_000_000.0

    def now(self) -> float:
        return self.time

    wall = now


class Recorded:
    """The history of a node that runs without a cluster."""

    def __init__(self) -> None:
        self.clock, registry = Clock(), Registry()
        labels = {"rpc": ["endpoint"], "handler": ["endpoint"], "attempt": ["callee", "instance"]}
        self.durations = {
            kind: SpanDurations(
                registry,
                f"microos_{kind}_duration_seconds",
                "A duration.",
                *labels.get(kind, ()),
            )
            for kind in KINDS
        }
        kernel = SimpleNamespace(
            runtime=SimpleNamespace(clock=self.clock),
            telemetry=SimpleNamespace(metrics=registry),
            settings=SimpleNamespace(client=True),
            calls=SimpleNamespace(serve=lambda name, handler: None),
            tasks=SimpleNamespace(on_start=lambda task: None),
        )
        self.history = History(cast(Kernel, kernel), cast(Any, None))

    def call(
        self, endpoint: str, error: BaseException | None = None, duration: float = 0.01
    ) -> None:
        self.durations["rpc"].add(endpoint, error, duration)

    def traffic(self, period: int, *, is_live: bool = False) -> ClusterTraffic:
        self.history._sample()
        points = self.history._points.read(HistoryQuery(period, is_live))
        report = NodeTraffic("1", 1e9, 0, 0, {}, points)
        return ClusterTraffic(
            TrafficHistory(self.clock.time, 0.0, {"a": report}, ()), period, is_live=is_live
        )


@pytest.mark.seeds(3)
def test_each_span_counts_exactly_the_calls_of_its_points(seed: int) -> None:
    random, node = Random(seed), Recorded()
    calls: list[float] = []
    steps = [*random.choices([10.0, 10.0, 10.0, 7.0, 130.0, 4000.0], k=400), *[10.0] * 400]

    for step in steps:
        node.clock.time += step / 2
        for _ in range(random.randrange(4)):
            calls.append(node.clock.time)
            node.call("shop.price")
        node.clock.time += step / 2
        # All nodes sample at the same instants, but a request may land in between.
        if step == 10.0 or random.random() < 0.5:
            node.history._sample()

    # Run without gaps from here on, so that the point boundaries are known.
    node.clock.time += 10.0 - node.clock.time % 10.0
    for period, length in zip(PERIODS, LENGTHS, strict=True):
        last = (node.clock.time - 10.0) // length
        begin, end = (last - POINTS + 1) * length, (last + 1) * length
        found = node.traffic(period).of_kind("rpc")
        expected = sum(begin <= time < end for time in calls)
        # Calls around a boundary may count for the neighboring point.
        assert abs(found.total.count - expected) <= 8, period
        assert len(found.rates()) == POINTS
    assert (
        node.traffic(86400).of_kind("rpc").total.count
        > node.traffic(300).of_kind("rpc").total.count
        > 0
    )


def test_rates_errors_and_quantiles_match_the_calls() -> None:
    node = Recorded()
    for _ in range(30):
        for number in range(100):
            node.call(
                "shop.price",
                [RemoteError(), ConflictError(), None, None][number % 4],
                number / 1000,
            )
        node.call("shop.price", KeyboardInterrupt(), 9.0)
        node.clock.time += 10.0
        node.history._sample()
    node.clock.time += 1.0

    found = node.traffic(300).of_kind("rpc")

    assert found.rate == pytest.approx(10.0)
    assert found.error_rate == 0.25
    assert found.rates() == [10.0] * 30
    assert found.quantile(0.5) == pytest.approx(50, rel=0.06)
    assert found.quantile(0.99) == pytest.approx(98, rel=0.06)
    live = node.traffic(300, is_live=True).of_kind("rpc")
    assert live.rate == pytest.approx(1000 / 11 / 10, rel=0.01)


def test_setting_the_clock_back_loses_only_old_points() -> None:
    node = Recorded()
    for _ in range(100):
        node.call("shop.price")
        node.clock.time += 10.0
        node.history._sample()
    node.clock.time -= 500.0
    for _ in range(40):
        node.call("shop.price")
        node.call("shop.price")
        node.clock.time += 10.0
        node.history._sample()

    for period in PERIODS[:2]:
        assert node.traffic(period).of_kind("rpc").rates()[-5:] == pytest.approx([0.2] * 5)


def test_memory_is_bounded() -> None:
    points, time = PointStore(), 1_000_000.0
    buckets = dict.fromkeys(range(-70, -25), 100)
    for length in reversed(LENGTHS):
        for _ in range(POINTS + 1):
            time += length
            called = points.point_at(time).calls.setdefault("rpc", {})
            for number in range(50):
                calls = CallStatistics(3, Distribution(dict(buckets), FACTOR))
                called.setdefault(f"service-{number // 9}.endpoint-{number}", CallStatistics()).add(
                    calls
                )
    assert sum(len(p) for kept in points._complete for p in kept.values()) < 1_500_000
    assert all(len(kept) <= POINTS + 1 for kept in points._complete)

    node = Recorded()
    for number in range(3 * NAMES_MAX):
        node.call(f"shop.{number}")
    found = node.traffic(300, is_live=True).group_by(lambda node, kind, name: name)
    assert len(found) == NAMES_MAX + 1
    assert found["overflow"].total.count == 2 * NAMES_MAX


@pytest.mark.sim
@pytest.mark.slow
def test_every_node_aggregates_the_cluster_and_lists_unresponsive_nodes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await work.wait_until_known(cluster)
        for caller in (0, 0, 1):
            for number in range(20):
                await cluster[caller].call(AGAIN, number)

        for node in cluster.nodes:
            reports = await node.history.read(is_live=True)
            traffic = ClusterTraffic(reports, 300, is_live=True)
            callers = traffic.group_by(
                lambda node, kind, name: node if service_of(name) == "work" else None
            )
            assert {name: calls.total.count for name, calls in callers.items()} == {
                cluster[0].name: 40,
                cluster[1].name: 20,
            }
            handled = traffic.group_by(lambda node, kind, name: node if name == "work" else None)
            assert sum(calls.total.count for calls in handled.values()) == 60
            assert reports.missing == ()
        with pytest.raises(ValueError, match="period must be one of 300, 900"):
            await cluster[0].history.read(60)

        cluster.crash(2)
        assert (await cluster[0].history.read()).missing == (cluster.machines[2].name,)

    work = Work(1, 2)
    run_cluster(scenario, 3, seed=53, services=work)


class SoldOutError(RejectedError):
    """An application's own rejection."""


async def reject(id: int) -> None:
    raise SoldOutError


async def crash(id: int) -> None:
    raise ZeroDivisionError


@pytest.mark.sim
def test_only_calls_that_fail_in_the_end_are_errors() -> None:
    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        node = cluster[0]
        work.declining[1] = fail_unavailable  # The call is retried.
        while not any(run.machine == 1 for run in work.runs):
            await node.call(ONCE, 0)
        work.declining.clear()
        work.behavior[1] = hang  # The call is hedged.
        while not any(run.machine == 1 for run in work.runs_of(1)):
            await node.call(AGAIN, 1)
            await cluster.sleep(0.5)
        successes = sum(run.machine == 2 for run in work.runs)
        for behavior, error in (
            (reject, SoldOutError),
            (reject, SoldOutError),
            (crash, RemoteError),
        ):
            work.behavior = {1: behavior, 2: behavior}
            with pytest.raises(error):
                await node.call(ONCE, 2)
        await cluster.sleep(10.0)

        traffic = TrafficSummary(await cluster[2].history.read(), 300, {})
        total = traffic.services["work"].total
        assert (total.count, total.rejections, total.errors) == (successes + 3, 2, 1)
        once, again = map((await node.metrics.calls("work")).endpoints.get, (ONCE.name, AGAIN.name))
        assert once is not None
        assert again is not None
        assert (once.rejected.count, once.error.count, again.error.count) == (2, 1, 0)
        assert sum(endpoint.error for endpoint in node.router.statistics().endpoints) == 1
        for side in ("rpc", "attempt", "handler"):
            name = f"microos_{side}_duration_seconds"
            assert (await node.metrics.cluster(name, outcome="rejected")).value == 2
            # Below the level of calls, the attempt that was retried is a failure too.
            failed = await node.metrics.cluster(name, outcome="failed")
            assert failed.value == (1 if side == "rpc" else 2)

    work = Work(1, 2)
    run_cluster(scenario, 3, seed=1, services=work, middleware=[work.middleware])


@pytest.mark.sim
def test_callers_see_the_time_before_an_instance_starts_its_handler() -> None:
    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster.pause(1, 0.8)
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(cluster[0].call, ONCE, number)
        await cluster.sleep(10.0)

        traffic = TrafficSummary(await cluster[2].history.read(), 300, {})
        assert traffic.instances["work", "n1"].recent.durations.quantile(0.5) > 0.7
        assert traffic.instances["work", "n2"].recent.durations.quantile(0.5) < 0.1
        assert traffic.handlers["work", "n1"].recent.durations.quantile(0.5) < 0.1

    work = Work(1, 2)
    run_cluster(scenario, 3, seed=1, services=work)
