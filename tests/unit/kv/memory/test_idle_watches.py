"""Watches cause no store operations while idle, and leave nothing behind on the owners."""

from functools import partial

import pytest
import trio

import microos
from tests.support.scenarios.backpressure import (
    CLIENT,
    KEYS,
    gather,
    low_limits,  # noqa: F401 (an autouse fixture)
    run,
    use_the_cluster,
)
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.guarantee("backpressure", "Idle watches")
@pytest.mark.guarantee("multi-key-operations", "Batches, scans and watches")
@pytest.mark.system
def test_idle_watches_cost_nothing_and_follow_their_keys_through_failures() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        carts, writer = client.kv.bucket("carts", int), cluster[0].kv.bucket("carts", int)
        seen: dict[str, int | None] = {}

        async def follow(key: str) -> None:
            async for item in carts.watch(key):
                seen[key] = None if item is None else item.value

        async def write_all(value: int) -> None:
            await writer.put_many(dict.fromkeys(KEYS, value))
            await cluster.wait_until(lambda: seen == dict.fromkeys(KEYS, value), 1.0)

        async with trio.open_nursery() as nursery:
            await writer.put_many(dict.fromkeys(KEYS[::2], 0))
            await gather([partial(writer.delete, key) for key in KEYS[::4]])
            for key in KEYS:
                nursery.start_soon(follow, key)
            await cluster.sleep(12.0)  # A new client's first reports aren't idle traffic.
            core = client.kv._driver.core
            operations, frames = core.last_operation, cluster.count_frames()
            await cluster.sleep(12.0)
            assert core.last_operation == operations
            assert frames[f"n{CLIENT}", "rpc"] + frames[f"n{CLIENT}", "store"] < 20
            await use_the_cluster(client)
            await write_all(1)

            cluster.pause(1, 2.0)
            await write_all(2)
            await cluster.sleep(3.0)

            cluster.partition([CLIENT], [0, 1, 2])
            await writer.put_many(dict.fromkeys(KEYS, 3))
            await cluster.sleep(20.0)
            cluster.heal()
            await cluster.wait_until(lambda: seen == dict.fromkeys(KEYS, 3), 10.0)

            cluster.start(4)
            await cluster.machines[4].opened.wait()
            await cluster[4].wait_ready(30.0)
            for number in (1, 2, 0):
                await write_all(10 + number)
                await cluster.leave(number)
            writer = cluster[4].kv.bucket("carts", int)
            await write_all(4)
            nursery.cancel_scope.cancel()

        await cluster.sleep(45.0)
        assert not cluster[4].kv._driver.core._watchers._streams

    run(scenario)
