"""`node.metrics` in simulated clusters."""

from collections import defaultdict
from math import ceil
from random import Random

import pytest
import trio

import microos
from microos import Node
from microos.errors import OverloadedError, RemoteError
from microos.metrics import Counter, Histogram
from microos.service._service import Service
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

BUY = microos.remote("shop.buy", returns=int)
PRICE = microos.remote("shop.price", returns=int)


def test_every_node_returns_the_exact_sum_and_quantiles_of_all_nodes() -> None:
    random = Random(7)
    pooled: list[float] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number, node in enumerate(cluster.nodes):
            registry = node._kernel.telemetry.metrics
            orders = Counter("orders", "Orders placed.", ["shop"], registry=registry)
            took = Histogram("order_seconds", "Duration of an order.", registry=registry)
            orders.labels("berlin").inc(number)
            orders.labels("paris").inc(10)
            for _ in range(500):
                pooled.append(random.lognormvariate(-3.0 - number / 2, 0.7))
                took.observe(pooled[-1])
        pooled.sort()

        for node in cluster.nodes:
            found = await node.metrics.cluster("orders")
            assert (found.value, found.missing) == (60.0, ())
            assert (await node.metrics.cluster("orders", shop="berlin")).value == 10.0
            took_all = await node.metrics.cluster("order_seconds")
            assert took_all.value == len(pooled)
            for fraction in (0.5, 0.95, 0.99):
                exact = pooled[max(1, ceil(fraction * len(pooled))) - 1]
                assert took_all.quantile(fraction) == pytest.approx(exact, rel=0.02)
        assert (await cluster[0].metrics.cluster("orders_total")).value == 60.0
        with pytest.raises(ValueError, match="metric 'odrers' was not found on any node"):
            await cluster[0].metrics.cluster("odrers")
        with pytest.raises(ValueError, match=r"unknown labels \['shpo'\].* are \['shop'\]"):
            await cluster[0].metrics.cluster("orders", shpo="berlin")

    run_cluster(scenario, 5)


def test_unresponsive_nodes_are_listed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        names = [node.name for node in cluster.nodes]
        cluster.partition([3], [0, 1, 2, 4])
        cluster.crash(4)
        began = cluster.now

        found = await cluster[0].metrics.cluster("microos_ready", timeout=1.0)

        assert found.missing == (names[3], names[4])
        assert found.value == 3.0
        # Storing the totals takes another timeout if the lost nodes had two of their replicas.
        assert cluster.now - began < 2.1

    run_cluster(scenario, 5)


def test_restarts_never_decrease_a_cluster_wide_counter() -> None:
    """Every node restarts once, cleanly or by crashing, including the ones that were queried."""
    placed = 0.0

    def place(node: Node) -> None:
        nonlocal placed
        Counter("orders", "Orders.", ["shop"], registry=node._kernel.telemetry.metrics).labels(
            "a"
        ).inc(10)
        placed += 10.0

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            place(node)
        assert (await cluster[0].metrics.cluster("orders")).value == placed
        for number in range(4):
            if number % 2:
                place(cluster[number])
                # A clean stop hands over the counts accumulated since then.
                await cluster.stop(number)
            else:
                cluster.crash(number)
            for asked in (n for n in range(4) if n != number):
                assert (await cluster[asked].metrics.cluster("orders", shop="a")).value == placed
            cluster.restart(number)
            await cluster.ready()
            assert (await cluster[number].metrics.cluster("orders")).value == placed
            place(cluster[number])
            assert (await cluster[3 - number].metrics.cluster("orders")).value == placed

    run_cluster(scenario, 4)


def test_a_reset_does_not_decrease_a_cluster_wide_counter() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        orders = Counter("orders", "Orders.", registry=cluster[0]._kernel.telemetry.metrics)
        orders.inc(7)
        assert (await cluster[1].metrics.cluster("orders")).value == 7.0
        orders.reset()
        orders.inc(2)
        assert (await cluster[1].metrics.cluster("orders")).value == 9.0

    run_cluster(scenario, 2)


def test_every_node_returns_the_calls_of_all_nodes_to_a_service() -> None:
    random = Random(15)
    seen: defaultdict[tuple[str, str], list[float]] = defaultdict(list)

    def services(machine: int) -> tuple[Service, ...]:
        service = Service("shop")

        @service.rpc
        async def price(item: int) -> int:
            await trio.sleep(random.lognormvariate(-4.0, 0.7))
            if item % 10 == 1:
                raise ValueError("no such item")
            return item

        @service.rpc(rate=10)
        async def buy(item: int) -> int:
            await trio.sleep(random.uniform(0.01, 0.03))
            return item

        return (service,) if machine in (1, 2) else ()

    async def call_often(cluster: Cluster, caller: int) -> None:
        for item in range(400):
            endpoint = BUY if item % 4 == 0 else PRICE
            began, outcome = cluster.now, "success"
            try:
                await cluster[caller].call(endpoint, item)
            except OverloadedError:
                outcome = "dropped"
            except RemoteError:
                outcome = "error"
            seen[endpoint.name, outcome].append(cluster.now - began)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(
            lambda: all(len(node.discovery.instances("shop")) == 2 for node in cluster.nodes), 5.0
        )
        async with trio.open_nursery() as nursery:
            for caller in (0, 1, 3):
                nursery.start_soon(call_often, cluster, caller)

        for node in cluster.nodes:
            found = await node.metrics.calls("shop")
            assert (list(found.endpoints), found.missing) == (["shop.buy", "shop.price"], ())
            for name, calls in found.endpoints.items():
                for outcome in ("success", "error", "dropped"):
                    took, expected = getattr(calls, outcome), sorted(seen[name, outcome])
                    assert took.count == len(expected)
                    if expected:
                        assert took.mean == pytest.approx(sum(expected) / len(expected), rel=0.05)
                        p95 = expected[ceil(0.95 * len(expected)) - 1]
                        assert took.quantile(0.95) == pytest.approx(p95, rel=0.05)
        assert (await cluster[0].metrics.calls("work")).endpoints == {}

    run_cluster(scenario, 4, services=services)

    assert len(seen["shop.price", "error"]) > 50
    assert len(seen["shop.buy", "dropped"]) > 50
