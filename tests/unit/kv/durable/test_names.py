"""The log's record of buckets: names make room for new ones, and every node hears of a move."""

from unittest.mock import AsyncMock

import pytest

from microos.errors import (
    LimitError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.kv._buckets import Buckets
from microos.kv._durable.state_machine import (
    DurableNames,
    DurableStateMachine,
    DurableWrite,
    ReleaseDurableBuckets,
)
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_empty_durable_buckets_make_room_for_new_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("microos._base.limits.KV_DURABLE_BUCKETS_MAX", 3)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        kv = cluster[1].kv
        kept = kv.bucket("kept", int, durable=True)
        await kept.put("key", 1)
        reused = kv.bucket("reused", int, durable=True)
        for bucket in (reused, *[kv.bucket(f"job-{n}", int, durable=True) for n in range(10)]):
            await bucket.put("key", 1)
            await bucket.delete("key")

        await reused.put("key", 2)
        await kv.bucket("last", int, durable=True).put("key", 3)

        assert [await kept.get("key"), await reused.get("key")] == [1, 2]
        for name in ("kept", "reused"):
            with pytest.raises(RejectedError, match="is durable"):
                await kv.bucket(name, int).put("key", 0)
        with pytest.raises(LimitError, match="clear those"):
            await kv.bucket("one-too-many", int, durable=True).put("key", 4)

    run_cluster(scenario, 3)


def test_a_bucket_that_has_moved_to_an_engine_keeps_its_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos._base.limits.KV_DURABLE_BUCKETS_MAX", 2)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        kv = cluster[0].kv
        for name in ("moved", "empty"):
            bucket = kv.bucket(name, int, durable=True)
            await bucket.put("key", 1)
            await bucket.delete("key")

        with monkeypatch.context() as patch:  # The simulator has no engines.
            patch.setattr(Buckets, "is_external", lambda _, name: name == "moved")
            await kv.bucket("new", int, durable=True).put("key", 1)

        assert kv.is_durable("moved")
        assert not kv.is_durable("empty")

    run_cluster(scenario, 1)


def test_a_bucket_whose_write_has_crossed_the_release_gets_its_name_back() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[1]
        await node.kv.bucket("carts", int, durable=True).put("key", 1)

        await node._kernel.log.execute(DurableNames, ReleaseDurableBuckets(("carts",)), timeout=5.0)

        await cluster.wait_until(lambda: node.kv.is_durable("carts"), 5.0)

    run_cluster(scenario, 3)


def test_a_move_s_record_and_seal_outlast_the_leader() -> None:
    marker = bytes(range(16))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        stores = [cluster[number].kv._buckets.durable for number in range(3)]
        await cluster[0].kv.bucket("stock", int, durable=True).put("book", 1)
        await stores[0].relocate("stock", "cluster and redis", 5.0, marker)
        await stores[0].seal("stock", True, 5.0)

        leader = next(number for number in range(3) if cluster[number]._kernel.log.leads())
        cluster.crash(leader)
        node, store = cluster[(leader + 1) % 3], stores[(leader + 1) % 3]
        deadline = node._kernel.runtime.clock.now() + 30
        assert await store.current_location("stock", deadline) == "cluster and redis"
        names, keys = DurableNames(), DurableStateMachine()
        names.restore(store.declared.snapshot())
        keys.restore(store.state_machine.snapshot())
        assert (names.markers, keys.dump().sealed) == ({"stock": marker}, [b"stock"])

        # This is a write whose node checked the location before the move began.
        with pytest.raises(UnavailableError, match="is being moved"):
            await store.submit(DurableWrite(((b"stock\0book", b"\x02"),)), deadline)
        await store.relocate("stock", "cluster", 5.0)
        assert await node.kv.bucket("stock", int, durable=True).incr("book") == 2

    run_cluster(scenario, 3)


@pytest.mark.slow
@pytest.mark.parametrize("number", [3, 4], ids=["member", "client"])
@pytest.mark.parametrize("fault", ["none", "pause", "partition"])
def test_no_node_uses_the_source_of_a_move_even_if_it_was_away(fault: str, number: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, 4)
        await cluster.sleep(30.0)
        buckets = cluster[0].kv._buckets
        bucket = cluster[number].kv.bucket("stock", int)
        await bucket.put("book", 1)

        async def move() -> None:
            await cluster.sleep(20.0)
            deadline = buckets.driver.deadline_after(5.0)
            await buckets.durable.record_marker("stock", None, None, deadline, is_on_engine=True)
            await buckets.set_ring_fence("stock", 5.0, is_closed=True)
            await buckets.outwait_other_nodes()

        if fault == "pause":
            cluster.pause(number, 40.0)
        elif fault == "partition":
            cluster.partition([number], [each for each in range(5) if each != number])
        await move()
        cluster.heal()

        for _ in range(20):
            with pytest.raises((UnavailableError, UncertainError)):
                await bucket.delete("book")
            await cluster.sleep(0.05)

    run_cluster(scenario, 5, first=4)


@pytest.mark.slow
def test_a_stale_node_only_uses_a_bucket_while_it_can_read_the_fence() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(30.0)
        bucket = cluster[2].kv.bucket("stock", int)
        await bucket.put("book", 1)
        buckets = cluster[2].kv._buckets

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(cluster[2]._kernel.log), "is_stale", True)
            cluster.crash(0)
            assert await bucket.get("book") == 1

            await cluster.sleep(2.0)
            patch.setattr(buckets._ring_fences, "get", AsyncMock(side_effect=NoQuorumError("away")))
            with pytest.raises(UnavailableError):
                await bucket.get("book")
            with pytest.raises(UnavailableError):
                await bucket.put("book", 3, if_version=0)
            with pytest.raises(UncertainError):
                await bucket.delete("book")

    run_cluster(scenario, 3)
