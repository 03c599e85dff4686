"""Services shed the calls that they can't finish in time, with default settings."""

from collections import Counter

import pytest
import trio

import microos
from microos import Service
from microos.errors import MicroosError
from tests.support.scenarios.limits import known
from tests.support.simulator.scenario import Cluster, run_cluster

CAPACITY = 50


class Api:
    """A service on machine 1 that has a single database connection, and its callers."""

    def __init__(self) -> None:
        self.started = 0
        self.service = Service("api")
        connection = trio.Semaphore(1)

        @self.service.rpc
        async def query() -> None:
            self.started += 1
            async with connection:
                await trio.sleep(1 / CAPACITY)

        @self.service.rpc
        async def wait(seconds: float) -> None:
            await trio.sleep(seconds)

        @self.service.rpc(rate=20.0, burst=1, rate_key="user", wait=True)
        async def limited(user: str) -> None:
            await trio.sleep(0.01)

    def services(self, machine: int) -> list[Service]:
        return [self.service] if machine == 1 else []


async def offer(
    node: microos.Node, name: str, count: int, seconds: float, *arguments: object
) -> Counter[str]:
    """Spread calls evenly over some time, and count them by `ok` or the reason of their error."""
    outcomes: Counter[str] = Counter()

    async def call(delay: float) -> None:
        await trio.sleep(delay)
        try:
            await node.call(microos.remote(f"api.{name}", returns=None), *arguments, timeout=1.0)
            outcomes["ok"] += 1
        except MicroosError as error:
            outcomes[error.reason] += 1

    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(call, seconds * number / count)
    return outcomes


@pytest.mark.repetitive
@pytest.mark.parametrize("caller", [0, 1])
def test_only_the_excess_of_the_overloaded_endpoint_is_shed(caller: int) -> None:
    api = Api()

    async def succeed(node: microos.Node, seconds: float) -> None:
        assert await offer(node, "wait", 40, 6.0, seconds) == {"ok": 40}

    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 1)
        node = cluster[caller]
        assert await offer(node, "query", 40, 0.0) == {"ok": 40}
        assert await offer(node, "query", 30, 1.0) == {"ok": 30}
        api.started = 0

        async with trio.open_nursery() as nursery:
            nursery.start_soon(succeed, node, 0.01)
            nursery.start_soon(succeed, node, 0.7)
            peak = await offer(node, "query", 3 * CAPACITY * 6, 6.0)

        assert peak["ok"] >= 0.9 * CAPACITY * 6
        assert peak["shed"] >= 0.95 * (peak.total() - peak["ok"])
        assert api.started == peak.total() - peak["shed"]
        assert await offer(node, "query", 80, 2.0) == {"ok": 80}

    run_cluster(scenario, 2, services=api.services)


@pytest.mark.slow
def test_calls_that_wait_for_their_rate_limit_get_nobody_shed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(offer, cluster[0], "limited", 100, 3.0, "ann")
            await trio.sleep(1.5)
            for user in range(100):
                nursery.start_soon(succeed, cluster[0], str(user))

    async def succeed(node: microos.Node, user: str) -> None:
        assert await offer(node, "limited", 1, 0.0, user) == {"ok": 1}

    run_cluster(scenario, 2, services=Api().services)


@pytest.mark.slow
def test_an_overloaded_service_sheds_calls_that_have_waited_in_its_socket() -> None:
    async def scenario(cluster: Cluster) -> None:
        await known(cluster, 1)
        await offer(cluster[0], "query", 30, 1.0)
        assert (await offer(cluster[0], "query", 3 * CAPACITY * 3, 3.0))["shed"]

        cluster.pause(1, 0.4)

        assert await offer(cluster[0], "query", 6, 0.0) == {"ok": 2, "shed": 4}

    run_cluster(scenario, 2, services=Api().services)
