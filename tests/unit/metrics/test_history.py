"""`node.history`: per-node history and cluster-wide aggregates."""

import gc
import tracemalloc
from collections import Counter
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from microos._admin.cluster_view import TrafficSummary
from microos._base.limits import SERIES_MAX
from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.durations import FACTOR, SpanDurations
from microos._base.telemetry.metric_registry import NodeRegistry, Registry
from microos._kernel.kernel import Kernel
from microos._node.node import Node
from microos.errors import ConflictError, RejectedError, RemoteError
from microos.metrics._archive import POINT_BYTES, _merge
from microos.metrics._history import KINDS, NAMES_MAX, History, HistoryQuery, PointStore
from microos.metrics._traffic import (
    LENGTHS,
    PERIODS,
    POINTS,
    CallerBatches,
    CallStatistics,
    ClusterTraffic,
    HistoryBatch,
    HistoryPoint,
    NodeTraffic,
    TrafficHistory,
    decode_archived,
    service_of,
)
from tests.support.scenarios.joining import is_ready
from tests.support.scenarios.starvation import starve
from tests.support.scenarios.work import AGAIN, ONCE, Work, fail_unavailable, hang
from tests.support.simulator.scenario import Cluster, run_cluster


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
        self.clock, registry = Clock(), NodeRegistry()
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
        calls = SimpleNamespace(serve=lambda name, handler, **options: None)
        kernel = SimpleNamespace(
            runtime=SimpleNamespace(clock=self.clock, counters=Counter()),
            telemetry=SimpleNamespace(metrics=registry),
            settings=SimpleNamespace(client=True),
            calls=calls,
            broadcaster=SimpleNamespace(calls=calls),
            tasks=SimpleNamespace(on_start=lambda task: None),
            shutdown=SimpleNamespace(on_leave=lambda task: None),
        )
        self.history = History(cast(Kernel, kernel), cast(Any, None), cast(Any, None))

    def call(
        self, endpoint: str, error: BaseException | None = None, duration: float = 0.01
    ) -> None:
        self.durations["rpc"].add(endpoint, error, duration)

    def traffic(self, period: int, *, is_live: bool = False) -> ClusterTraffic:
        self.history._sample()
        points = self.history._points.read(HistoryQuery(period, is_live))
        report = NodeTraffic("1", 1e9, 0, 0, {}, points, archive={})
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


@pytest.mark.slow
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
                "work": 20,
            }
            handled = traffic.group_by(lambda node, kind, name: node if name == "work" else None)
            assert sum(calls.total.count for calls in handled.values()) == 60
            assert reports.missing == ()
        with pytest.raises(ValueError, match="period must be one of 300, 900"):
            await cluster[0].history.read(60)

        cluster.crash(2)
        assert (await cluster[0].history.read()).missing == (cluster.machines[2].name,)

    work = Work(1, 2)
    run_cluster(scenario, 3, services=work)


class SoldOutError(RejectedError):
    """An application's own rejection."""


async def reject(id: int) -> None:
    raise SoldOutError


async def crash(id: int) -> None:
    raise ZeroDivisionError


@pytest.mark.guarantee("monitoring", "Error rates")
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

        traffic = TrafficSummary(await cluster[2].history.read(), 300)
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
    run_cluster(scenario, 3, services=work, middleware=[work.middleware])


@pytest.mark.slow
@pytest.mark.sim
def test_callers_see_the_time_before_an_instance_starts_its_handler() -> None:
    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        cluster.pause(1, 0.8)
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(cluster[0].call, ONCE, number)
        await cluster.sleep(10.0)

        traffic = TrafficSummary(await cluster[2].history.read(), 300)
        assert traffic.instances["work", "n1"].total.durations.quantile(0.5) > 0.7
        assert traffic.instances["work", "n2"].total.durations.quantile(0.5) < 0.1
        assert traffic.handlers["work", "n1"].total.durations.quantile(0.5) < 0.1

    work = Work(1, 2)
    run_cluster(scenario, 3, services=work)


@pytest.mark.slow
def test_rare_latencies_are_kept_exactly_but_take_little_memory() -> None:
    durations = SpanDurations(Registry(), "calls", "Calls.", "endpoint")
    latencies = [0.001 * 1.01**step for step in range(700)]  # From 1 ms to 1 s.
    durations.add("shop.first", None, 0.1)
    durations.take()

    tracemalloc.start()
    try:
        for latency in latencies:
            durations.add("shop.price", None, latency)
            durations.take()
        gc.collect()
        size, _peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    total = dict(durations.collect().samples)["shop.price", "ok", ""]
    assert isinstance(total, Distribution)
    assert total.buckets == Distribution.from_values(latencies).buckets
    assert size < 15 * len(total.buckets)


def test_a_signal_handler_that_interrupts_a_merge_loses_no_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    durations = SpanDurations(Registry(), "calls", "Calls.", "endpoint")

    def interrupted_merge(total: Distribution, batch: Distribution) -> None:
        monkeypatch.undo()
        durations.add("shop.price", None, 0.2)
        durations.collect()
        total.merge(batch)

    monkeypatch.setattr(Distribution, "merge", interrupted_merge)
    durations.add("shop.price", None, 0.1)

    [(_labels, total)] = durations.collect().samples
    assert isinstance(total, Distribution)
    assert total.count == 2


def test_failures_are_counted_beyond_the_cardinality_limit() -> None:
    durations = SpanDurations(Registry(), "calls", "Calls.", "endpoint")
    for number in range(3 * SERIES_MAX):
        durations.add(f"shop.{number}", ValueError(), 0.1)

    found = durations.take()

    assert len(found) == len(durations.collect().samples) == SERIES_MAX + 1
    assert found["overflow", "failed", "overflow"].count == 2 * SERIES_MAX


@pytest.mark.guarantee("monitoring", "Missing data")
def test_what_was_not_measured_is_none() -> None:
    node = Recorded()
    node.call("shop.price")
    for _ in range(3):
        node.clock.time += 10.0
        node.history._sample()
    report = NodeTraffic("1", 30.0, 0, 0, {}, node.history._points.read(HistoryQuery(300)))

    def traffic(archive: dict[int, bytes] | None) -> ClusterTraffic:
        nodes = {"a": replace(report, archive=archive), "b": replace(report, uptime=10, points=[])}
        return ClusterTraffic(TrafficHistory(node.clock.time, 0.0, nodes, ()), 300)

    calls = traffic({}).of_kind("rpc")
    assert calls.rates() == [*[None] * 27, 0.1, 0.0, 0.0]
    assert calls.error_rates() == [*[None] * 27, 0.0, None, None]
    assert calls.quantiles(0.5) == [*[None] * 27, pytest.approx(10, rel=0.06), None, None]
    assert traffic({}).cpu("b") == [*[None] * 29, 0.0]
    # Without the archive, nobody knows whether callers that have since exited made calls.
    assert traffic(None).of_kind("rpc").rates()[-3:] == [0.1, None, None]


async def counted(node: Node) -> set[tuple[int, int]]:
    """Return the numbers of calls and errors that the node reports at each resolution."""
    await trio.sleep(15.0)  # An interval is only shown 10 s after its end.
    found = set()
    for period in PERIODS[1:]:
        total = TrafficSummary(await node.history.read(period), period).of_service("work").total
        found.add((total.count, total.errors))
    return found


@pytest.mark.guarantee("monitoring", "Error rates")
@pytest.mark.sim
@pytest.mark.seeds(1)
@pytest.mark.parametrize("is_client", [True, False])
@pytest.mark.system
def test_calls_outlive_their_callers_and_count_once(seed: int, *, is_client: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        await cluster.stop(3)
        made = 0

        async def call() -> None:
            nonlocal made
            ring = replace(cluster.settings.ring, participate=not is_client)
            cluster.start(3, client=is_client, ring=ring, **{"data_dir": None} if is_client else {})
            await cluster.wait_until(lambda: is_ready(cluster, 3), 30.0, "the caller was ready")
            for _ in range(3):
                made += 1
                with pytest.raises(RemoteError):
                    await cluster[3].call(ONCE, 0)
                await cluster.sleep(0.5)

        for _ in range(4):
            await call()
            await cluster.stop(3)
        assert await counted(cluster[0]) == {(made, made)}

        await call()
        assert await counted(cluster[3]) == {(made, made)}
        cluster[3].history._last_archived = 0  # As if the acknowledgement had been lost.
        assert await counted(cluster[2]) == {(made, made)}
        await cluster.sleep(1.0)
        cluster.crash(3)
        assert await counted(cluster[1]) == {(made, made)}

        for number in range(3):
            await cluster.stop(number)
            cluster.restart(number)
            await cluster.wait_until(partial(is_ready, cluster, number), 30.0, "it was ready")
        assert await counted(cluster[0]) == {(made, made)}

    work = Work(1)
    work.behavior[1] = crash
    run_cluster(scenario, 4, seed=seed, services=work)


@pytest.mark.slow
def test_recycled_workers_do_not_grow_the_archive() -> None:
    stored, length = b"", LENGTHS[-1]
    for now in range(0, length, 120):
        requests = []
        for worker in range(now, now + 120):
            calls = CallStatistics(1, Distribution(dict.fromkeys(range(-70, -25), 1), FACTOR))
            point = HistoryPoint({"rpc": {"shop.buy": calls}, "attempt": {f"shop@{worker}": calls}})
            batches = [HistoryBatch(1, now, point)]
            requests.append(CallerBatches(f"web-{worker:08x}", worker, "", batches))
        stored = _merge(requests * 2, 0, length, now, stored)

    archived = decode_archived(stored)
    assert len(stored) < POINT_BYTES + 20_000
    assert archived.callers["web"].calls["rpc"]["shop.buy"].errors == length
    assert f"shop@{length - 1}" in archived.callers["web"].calls["attempt"]


@pytest.mark.sim
def test_a_starved_node_archives_once_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    store = AsyncMock()
    monkeypatch.setattr(History, "_store", store)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        starve(cluster, [0], 140.0, wait=0.5)
        await cluster.sleep(15.0)
        store.reset_mock()

        await cluster.sleep(125.0)

        assert store.await_count in (2, 3)

    run_cluster(scenario, 1, within=1000)
