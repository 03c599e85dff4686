"""What Prometheus sees of a simulated cluster whose processes come and go."""

from functools import partial
from itertools import pairwise
from random import Random

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from microos import Node
from microos._base.telemetry.metric_registry import MetricFamily, Sample
from microos.errors import NoQuorumError
from microos.metrics import Counter, Gauge, Histogram, _ledger
from microos.metrics._metrics import CHECKPOINT_INTERVAL
from microos.metrics._prometheus import render_cluster
from microos.metrics._reports import MetricPurpose, MetricRequest
from microos.service import Service
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.joining import is_ready
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

Series = tuple[str, frozenset[tuple[str, str]]]


def services(number: int) -> list[Service]:
    return [Service("shop")] * (number >= 3)


def place(node: Node, count: int, city: str = "berlin") -> None:
    registry = node._kernel.telemetry.metrics
    Counter("orders", "Orders.", ["city"], registry=registry).labels(city).inc(count)
    for _ in range(count):
        Histogram("order_seconds", "Duration.", registry=registry).observe(0.1)


async def scrape(node: Node, purpose: MetricPurpose = "scrape") -> dict[Series, float]:
    text = render_cluster(await node.metrics._reporter.scrape(MetricRequest(purpose), 1.0))
    samples = [s for family in text_string_to_metric_families(text) for s in family.samples]
    found = {(each.name, frozenset(each.labels.items())): each.value for each in samples}
    assert len(found) == len(samples)
    return found


def by_label(scraped: dict[Series, float], name: str, label: str = "instance") -> dict[str, float]:
    return {dict(labels)[label]: v for (each, labels), v in scraped.items() if each == name}


def is_gone(cluster: Cluster, node_id: str) -> bool:
    members = (member for number in range(3) for member in cluster[number].members())
    return all(each.node_id != node_id or each.state.name in ("DEAD", "LEFT") for each in members)


@pytest.mark.guarantee("monitoring", "Counters")
@pytest.mark.seeds(1)
@pytest.mark.parametrize("role", ["member", "client"])
def test_increase_counts_every_order_once_while_workers_are_recycled(role: str, seed: int) -> None:
    random = Random(seed)
    history: dict[Series, list[float]] = {}

    async def start(cluster: Cluster, number: int) -> None:
        if role == "client":
            await start_client(cluster, number)
        else:
            cluster.start(
                number, data_dir=None, raft=cluster.settings.replace(raft={"observer": True}).raft
            )
            await cluster.wait_until(lambda: is_ready(cluster, number), 10.0)

    async def store_samples(node: Node) -> None:
        """Scrape as the targets of one job do, which all write to the same series."""
        for series, value in (await scrape(node, "prometheus")).items():
            if series[0].endswith(("_total", "_count", "_bucket")):
                history.setdefault(series, []).append(value)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await store_samples(cluster[0])
        placed = 0
        for number in (3, 4):
            await start(cluster, number)
        for step in range(12):
            number, count = random.choice((3, 4)), random.randint(1, 9)
            place(cluster[number], count, random.choice(("berlin", "paris", "rome")))
            placed += count
            await cluster.sleep(1.0)
            if step % 4 == 1:  # Killed after a scrape, or after a checkpoint.
                if step == 1:
                    await cluster.sleep(CHECKPOINT_INTERVAL + 1.0)
                else:
                    await store_samples(cluster[0])
                killed = cluster[number].id
                cluster.crash(number)
                await store_samples(cluster[1])
                await cluster.wait_until(partial(is_gone, cluster, killed), 60.0)
            else:  # Most of these workers are never scraped.
                await cluster.stop(number)
            await start(cluster, number)
            if step == 6:
                await cluster.stop(2)
                cluster.restart(2)
                await cluster.ready()
            if step % 3 == 0:
                await store_samples(cluster[step // 3 % 3])
        for number in range(3):
            await cluster.sleep(1.0)
            await store_samples(cluster[number])

        assert not [
            key for key, values in history.items() if any(a > b for a, b in pairwise(values))
        ]
        for name in ("orders_total", "order_seconds_count"):
            own = {key: values for key, values in history.items() if key[0] == name}
            assert sum(values[-1] - values[0] for values in own.values()) == placed
            assert {dict(labels)["instance"] for _, labels in own} <= {"shop/0", "shop/1"}
        assert (await cluster[1].metrics.cluster("orders")).value == placed
        took = await cluster[2].metrics.cluster("order_seconds")
        assert took.value == placed
        assert took.quantile(0.5) == pytest.approx(0.1, rel=0.03)

    run_cluster(scenario, 5, seed=seed, services=services, first=3)


def test_a_worker_that_returns_after_it_was_replaced_is_not_counted_twice() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        frozen = await start_client(cluster, 3)
        place(frozen, 5)
        assert by_label(await scrape(frozen), "orders_total") == {"shop/0": 5}
        cluster.pause(3, 40.0)
        began = cluster.now

        scraped = await scrape(cluster[1])

        assert cluster.now - began < 1.5
        assert by_label(scraped, "microos_instance_up")["shop/0"] == 0
        assert by_label(scraped, "orders_total") == {"shop/0": 5}
        await cluster.sleep(30.0)
        assert by_label(await scrape(cluster[0]), "microos_instance_up")["shop/0"] == 0
        place(await start_client(cluster, 4), 2)
        await cluster.sleep(1.0)
        assert by_label(await scrape(cluster[2]), "orders_total") == {"shop/0": 7}
        await cluster.sleep(20.0)
        place(frozen, 1)
        scraped = await scrape(cluster[0])
        assert by_label(scraped, "orders_total") == {"shop/0": 8}
        assert list(by_label(scraped, "microos_instance_up").values()) == [1] * 5

    run_cluster(scenario, 5, first=3, services=services)


@pytest.mark.guarantee("monitoring", "Missing data")
def test_a_scrape_without_a_quorum_is_fast_and_says_what_is_missing() -> None:
    async def hang(timeout: float) -> list[MetricFamily]:
        await trio.sleep_forever()
        raise AssertionError

    async def fail(timeout: float) -> list[MetricFamily]:
        raise NoQuorumError("no leader")

    async def lag(timeout: float) -> list[MetricFamily]:
        return [MetricFamily("lag", "gauge", "Lag.", ("service",), [Sample(("mail",), 3.0)])]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        place(await start_client(cluster, 3), 5)
        await cluster.stop(3)
        place(await start_client(cluster, 3), 1)
        await cluster.sleep(1.0)
        await scrape(cluster[0])
        for collect in (hang, fail, lag):
            cluster[0]._kernel.telemetry.add_cluster_metrics(collect.__name__, collect)
        for number in (1, 2):
            cluster.crash(number, silent=True)
        place(cluster[3], 1)
        began = cluster.now

        scraped = await scrape(cluster[0])

        assert cluster.now - began < 2.1
        assert by_label(scraped, "orders_total") == {"shop/0": 7}
        assert by_label(scraped, "lag", "service") == {"mail": 3}
        up = {"n0/0": 1, "n1/0": 0, "n2/0": 0, "shop/0": 1}
        assert by_label(scraped, "microos_instance_up") == up
        collectors = by_label(scraped, "microos_collector_up", "collector")
        assert collectors.items() >= {"hang": 0, "fail": 0, "lag": 1, "ledger": 0}.items()

    run_cluster(scenario, 4, first=3, services=services)


def test_a_series_first_scraped_without_the_ledger_is_not_reset_to_zero_later() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        worker = await start_client(cluster, 3)
        await scrape(cluster[0], "prometheus")
        cluster.partition([0], [1, 2])
        place(worker, 5)
        await cluster.sleep(1.0)
        assert by_label(await scrape(cluster[0], "prometheus"), "orders_total") == {"shop/0": 5}
        cluster.heal()
        await cluster.sleep(10.0)

        for number in (1, 0):
            scraped = await scrape(cluster[number], "prometheus")
            assert by_label(scraped, "orders_total") == {"shop/0": 5}
        place(worker, 2, "rome")
        await cluster.sleep(1.0)
        scraped = await scrape(cluster[2], "prometheus")
        assert by_label(scraped, "orders_total", "city") == {"berlin": 5, "rome": 0}

    run_cluster(scenario, 4, first=3, services=services)


def test_a_scrape_that_waits_for_a_worker_does_not_undo_an_overlapping_one() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def scrape_elsewhere() -> None:
            await cluster.sleep(0.2)
            assert by_label(await scrape(cluster[0], "prometheus"), "orders_total") == {"shop/0": 7}

        await cluster.ready()
        worker = await start_client(cluster, 3)
        place(worker, 5)
        await scrape(cluster[0], "prometheus")
        await cluster.sleep(1.0)
        place(worker, 2)
        cluster.partition([1], [3])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(scrape_elsewhere)
            scraped = await scrape(cluster[1], "prometheus")

        assert by_label(scraped, "microos_instance_up")["shop/0"] == 0
        assert by_label(scraped, "orders_total") == {"shop/0": 7}

    run_cluster(scenario, 4, first=3, services=services)


def test_totals_survive_a_reset_and_a_change_of_type() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        worker = await start_client(cluster, 3)
        for total, count in ((5, 5), (7, 2)):
            place(worker, count)
            for name in ("orders", "order_seconds"):
                assert (await cluster[0].metrics.cluster(name)).value == total
                worker._kernel.telemetry.metrics.by_name[name].reset()
        await cluster.stop(3)
        registry = (await start_client(cluster, 3))._kernel.telemetry.metrics
        Gauge("orders", "Open orders.", registry=registry).set(3)
        await cluster.sleep(1.0)

        assert (await cluster[0].metrics.cluster("orders")).value == 3
        assert (await cluster[0].metrics.cluster("order_seconds")).value == 7

    run_cluster(scenario, 4, first=3, services=services)


def test_a_frozen_worker_is_recognized_however_often_its_label_is_recycled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_ledger, "PROCESSES_MAX", 1)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        place(frozen := await start_client(cluster, 3), 100)
        await scrape(cluster[0])
        cluster.pause(3, 40.0)
        await cluster.wait_until(partial(is_gone, cluster, frozen.id), 30.0)
        place(await start_client(cluster, 4), 1)
        await cluster.stop(4)
        place(await start_client(cluster, 4), 1)
        await cluster.wait_until(lambda: not is_gone(cluster, frozen.id), 60.0)
        await cluster.sleep(2.0)

        assert by_label(await scrape(cluster[0]), "orders_total") == {"shop/0": 102}

    run_cluster(scenario, 5, first=3, services=services)


def test_departed_nodes_do_not_add_series_indefinitely(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_ledger, "IDLE_GROUPS_MAX", 2)
    monkeypatch.setattr("microos.metrics._ledger.CALLEE_TTL", 5.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        attempts = cluster[0]._kernel.telemetry.metrics.by_name["microos_attempt_duration_seconds"]
        for number in range(3, 7):
            place(job := await start_client(cluster, number), 1)
            attempts.add(("job", name := job.name), None, 0.1)
            await cluster.stop(number)
        callees = "microos_attempt_duration_seconds_count", "callee_instance"
        assert name in by_label(await scrape(cluster[1]), *callees)
        await cluster.sleep(6.0)

        scraped = await scrape(cluster[1])

        assert not by_label(scraped, *callees)
        assert by_label(scraped, "orders_total") == {"n3/0": 1, "n4/0": 1, "overflow/0": 2}

    run_cluster(scenario, 7, first=3)
