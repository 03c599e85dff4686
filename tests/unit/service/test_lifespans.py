"""Calls that reach an instance before its lifespan hooks have yielded."""

from collections.abc import AsyncIterator

import pytest

from microos import Service, UnavailableError, current_node
from microos._base.encoding.codec import encode
from microos.discovery import NodeId
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_no_handler_runs_before_the_hooks_have_yielded() -> None:
    shop = Service("shop")

    @shop.lifespan
    async def pool() -> AsyncIterator[str]:
        node = current_node()
        deadline = node._kernel.runtime.clock.now() + 1.0
        # This bypasses discovery, like a caller that remembers the node's previous run.
        with pytest.raises(UnavailableError, match="its instance is starting"):
            await node._kernel.calls.attempt(NodeId(node.id), "shop.query", encode(()), deadline)
        yield "connected"

    @shop.rpc
    async def query() -> str:
        return pool.get()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        assert await cluster[0].call(query) == "connected"

    run_cluster(scenario, 1, services=lambda _: [shop])
