"""Queues of expiring messages in a bucket."""

import pytest
import trio

from microos.kv._queues import BucketQueues
from tests.support.rejections import refuse_writes
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

EXPIRY = 2.0


def test_a_message_is_delivered_once_and_an_unread_one_leaves_nothing_behind() -> None:
    received: list[bytes | None] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        queues = BucketQueues(node.kv, node._kernel.runtime, "mail", EXPIRY)
        for name, message in [("ann", b"1"), ("ann", b"2"), ("bob", b"unread")]:
            assert await queues.put(name, message, capacity=2)

        async def take() -> None:
            received.append(await queues.take("ann"))

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(take)
        assert sorted(filter(None, received)) == [b"1", b"2"]

        await cluster.sleep(EXPIRY + 1.0)
        assert [item async for item in node.kv.bucket("mail").scan()] == []

    run_cluster(scenario, 1)


def test_overload_loses_no_message_that_was_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        queues = BucketQueues(cluster[0].kv, cluster[0]._kernel.runtime, "mail", EXPIRY)
        assert await queues.put("ann", b"1", capacity=2)

        refuse_writes(monkeypatch, "deletes")

        assert await queues.take("ann") == b"1"

    run_cluster(scenario, 1)
