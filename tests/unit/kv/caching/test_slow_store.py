"""A cache fills even while its store is too slow for one caller to claim a key and load it."""

from contextlib import suppress
from functools import partial

import pytest
import trio

import microos
from microos.router import Policy
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.starvation import starve
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_the_next_caller_uses_a_claim_that_came_too_late() -> None:
    shop = microos.Service("shop")
    loads: list[float] = []

    @microos.cached(ttl=600.0, name="catalog")
    async def catalog() -> int:
        loads.append(trio.current_time())
        await trio.sleep(3.7)
        return 5

    @shop.rpc
    async def products() -> int:
        return await catalog()

    async def scenario(cluster: Cluster) -> None:
        async def browse(client: microos.Node) -> None:
            with suppress(microos.MicroosError):
                await client.with_options(node=client.name).call(products)

        await cluster.ready()
        clients = [await start_client(cluster, number) for number in (3, 4)]
        for client in clients:  # After five timeouts, a breaker would keep the next callers away.
            client.router.apply("shop.products", Policy(breaker=None))
        starve(cluster, range(3), 90.0, wait=0.5)
        for _ in range(25):
            for client in clients:
                cluster.start_soon(partial(browse, client))
            await cluster.sleep(2.0)

        loads.clear()
        assert await clients[0].call(products) == 5
        assert not loads

    run_cluster(
        scenario,
        5,
        first=3,
        settings=microos.Settings.lan(),
        services=lambda number: [shop] * (number >= 3),
    )


@pytest.mark.parametrize("waiter", [3, 4], ids=["same node", "another node"])
def test_a_claim_that_came_quickly_is_not_kept_from_a_waiting_caller(waiter: int) -> None:
    shop = microos.Service("shop")

    @microos.cached(ttl=600.0, name="catalog")
    async def catalog() -> int:
        await trio.sleep(1.0)
        return 5

    @shop.rpc
    async def products() -> int:
        return await catalog()

    async def scenario(cluster: Cluster) -> None:
        async def browse(number: int, timeout: float) -> int:
            client = cluster[number]
            return await client.with_options(node=client.name, timeout=timeout).call(products)

        async def give_up_while_loading() -> None:
            with pytest.raises(microos.UncertainError):
                await browse(3, timeout=0.9)

        await cluster.ready()
        for number in (3, 4):
            await start_client(cluster, number)
        starve(cluster, range(3), 14.0, wait=0.5)
        await cluster.sleep(15.0)  # The members are quick again, but still announce the shortage.

        cluster.start_soon(give_up_while_loading)
        await cluster.sleep(0.7)
        assert await browse(waiter, timeout=5.0) == 5

    run_cluster(
        scenario,
        5,
        first=3,
        settings=microos.Settings.lan(),
        services=lambda number: [shop] * (number >= 3),
    )
