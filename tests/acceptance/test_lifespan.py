"""Lifespan hooks that are slow to start or never finish."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import trio

from microos import Service, Settings, UnavailableError, current_node
from microos._base.codec import encode
from microos._base.types import NodeId
from microos.service._lifespans import SHUTDOWN_TIMEOUT_MIN
from tests.log_events import is_logged
from tests.sim.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_a_stuck_hook_is_cancelled_and_the_other_hooks_still_finish() -> None:
    shop, closed = Service("shop"), list[str]()

    @shop.lifespan
    async def pool() -> AsyncIterator[None]:
        yield
        await trio.sleep(SHUTDOWN_TIMEOUT_MIN - 1)
        closed.append("pool")

    @shop.lifespan
    async def stuck() -> AsyncIterator[None]:
        yield
        await trio.sleep_forever()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        with trio.fail_after(3 * SHUTDOWN_TIMEOUT_MIN):
            await cluster.stop(0)

        failures = [
            note.what for note in cluster.notes if is_logged(note.what, "service.lifespan_failed")
        ]
        assert ([each.fields["hook"] for each in failures], closed) == (["shop.stuck"], ["pool"])

    settings = Settings.local(shutdown={"grace_period": 1.0})
    run_cluster(scenario, 1, settings=settings, services=lambda _: [shop])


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
