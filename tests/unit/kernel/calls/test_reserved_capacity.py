"""A client's own traffic can't crowd out its connection to the log."""

from typing import Any

import pytest
import trio

import microos
from tests.support.scenarios.backpressure import (
    PERMITS,
    idle,
    low_limits,  # noqa: F401 (an autouse fixture)
    run,
    sleep,
    started,
    use_the_cluster,
)
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.guarantee("backpressure", "Reserved capacity")
def test_slow_calls_and_idle_streams_cost_a_client_neither_its_locks_nor_its_config() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async def occupy(name: str) -> None:
            await client.call(sleep, 50.0, timeout=500.0, node=name)

        async def listen(name: str) -> None:
            async for _ in client.call(idle, node=name):
                pass

        async with trio.open_nursery() as nursery, client.sync.lock("held", ttl=2.0):
            for name in ["n0", "n1", "n2"] * 2 * PERMITS:
                nursery.start_soon(occupy, name)
                nursery.start_soon(listen, name)
            await cluster.sleep(3.0)
            group: Any = client._kernel.log.group
            group.stream.scope.cancel()  # Force it to follow another member.
            await use_the_cluster(client)

            began = cluster.now
            with pytest.raises(microos.OverloadedError, match="timed out while queued"):
                await client.call(sleep, 0.0, timeout=1.0)
            assert cluster.now - began == pytest.approx(1.0, abs=0.02)
            assert len(started) == 3 * PERMITS
            nursery.cancel_scope.cancel()
        await client.call(sleep, 0.0, timeout=1.0)

    run(scenario, instances=3)
