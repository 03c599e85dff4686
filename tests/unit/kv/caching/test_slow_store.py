"""A cache fills even while its store is too slow for one caller to claim a key and load it."""

from contextlib import suppress
from functools import partial

import pytest
import trio

import microos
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
