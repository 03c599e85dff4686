"""The calls that a saga causes stay in its cluster, even if middleware rebuilds their context."""

from typing import Any

import pytest

import microos
from microos import testing

pytestmark = pytest.mark.sim


def test_a_handler_behind_middleware_passes_on_that_a_saga_has_called(seed: int) -> None:
    rate = microos.Service("rate")
    shop = microos.Service("shop")

    @rate.rpc
    async def where() -> str:
        return microos.current_node().cluster

    @rate.check(every=1.0)
    async def only_works_abroad() -> None:
        assert microos.current_node().cluster == "us"

    @shop.rpc
    async def ask() -> str:
        return await microos.current_node().call(where)

    @shop.task
    async def place() -> str:
        return await microos.current_task().step("ask", ask)

    async def pass_on(call: Any, proceed: Any) -> Any:
        return await proceed(call)

    @testing.clusters({"eu": (1, shop, rate), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: testing.Clusters) -> None:
        eu = world["eu"]
        eu._middleware = [pass_on]
        eu.crash(0)
        eu.restart(0)
        await eu.ready()
        await world.peer("eu", "us", failover=["rate"])
        await eu.sleep(5)

        assert await eu[0].call(ask) == "us"
        assert await (await eu[0].tasks.enqueue(place)).result() == "eu"

    scenario()
