"""A watch outlives the change streams that it relies on."""

import pytest
import trio

from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_a_write_is_reported_although_every_owner_had_dropped_its_stream() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        carts = cluster[0].kv.bucket("carts", int)
        await carts.put("ann", 1)
        seen: list[int | None] = []

        async def follow() -> None:
            async for item in carts.watch("ann"):
                seen.append(None if item is None else item.value)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow)
            await cluster.sleep(5.0)
            for node in cluster.nodes:
                table = node.kv._driver.core._watchers
                for stream in list(table._streams.values()):
                    table._close(stream)

            await cluster[1].kv.bucket("carts", int).put("ann", 2)

            await cluster.wait_until(lambda: seen == [1, 2], 5.0)
            nursery.cancel_scope.cancel()

    run_cluster(scenario, 3)
