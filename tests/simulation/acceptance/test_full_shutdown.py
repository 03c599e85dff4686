"""After an orderly shutdown of all machines, the cluster works without any one of them."""

from collections.abc import Iterable
from random import Random

import pytest
import trio

from microos import Service, Settings
from microos.errors import NoQuorumError
from tests.support.scenarios.tasks import mailer, send
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

KEYS = [f"key {number}" for number in range(40)]
OLD = dict.fromkeys(KEYS, "old")
NEW = dict.fromkeys(KEYS[::2], "new")

RECOVERY = 18.0
"""Seconds for an election, `ring.replace_after` and two ring epochs."""


async def log_in(cluster: Cluster, seed: int) -> list[int]:
    """Write some in-memory keys, and return the machines in a random order."""
    await cluster.ready()
    for node in cluster.nodes:
        await node.wait_ready(30.0)
    await cluster[0].kv.bucket("sessions", str).put_many(OLD)
    await cluster.sleep(2.0)  # Owners report their data once per second.
    return Random(seed).sample(range(len(cluster.nodes)), len(cluster.nodes))


async def stop(cluster: Cluster, numbers: Iterable[int], gap: float) -> None:
    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(cluster.stop, number)
            await cluster.sleep(gap)
    assert not cluster.logged("node.handover_incomplete")


async def restart(cluster: Cluster, numbers: Iterable[int]) -> None:
    for number in numbers:
        await cluster.open(number)
    await cluster.sleep(RECOVERY)


@pytest.mark.guarantee("what-survives-what", "Three machines")
@pytest.mark.parametrize(("size", "absent"), [(3, 2), (3, 1), (3, 0), (5, 4)])
def test_every_feature_works_while_one_machine_stays_off(seed: int, size: int, absent: int) -> None:
    """`absent` is that machine's place in the order of the stops."""
    handled: list[int] = []
    shipping = Service("shipping")

    @shipping.on("placed", group="shipping", durable=True)
    async def ship(order: int) -> None:
        handled.append(order)

    async def scenario(cluster: Cluster) -> None:
        order = await log_in(cluster, seed)
        await cluster[0].kv.bucket("stock", int, durable=True).put("book", 1)
        gaps = (5.0, 0.0, 0.7, 1.5, 2.5, 40.0)  # The last one outlasts `raft.dead_after`.
        await stop(cluster, order, gaps[seed % len(gaps)])

        late = order.pop(absent)
        await restart(cluster, order)

        node = cluster[order[0]]
        await node.wait_ready(1.0)
        assert await node.kv.bucket("sessions", str).get_many(KEYS) == OLD
        assert node.kv.last_loss() is None
        await node.kv.bucket("sessions", str).put_many(NEW)
        assert await node.kv.bucket("stock", int, durable=True).incr("book") == 2
        async with node.sync.lock("ledger", wait=1.0):
            await node.config.set("limit", 5)
        assert await (await node.tasks.enqueue(send, 1)).result(timeout=5.0) == 2
        await node.events.topic("placed", int).publish(7)
        await cluster.wait_until(lambda: handled == [7], 5.0)

        await cluster.open(late)
        await cluster[late].wait_ready(30.0)
        assert await cluster[late].kv.bucket("sessions", str).get_many(KEYS) == OLD | NEW

    services = [shipping, mailer([])]
    run_cluster(scenario, size, seeds=size, settings=Settings.lan(), services=lambda _: services)


@pytest.mark.guarantee("failures", "Fencing")
@pytest.mark.parametrize("first_end", ["earlier", "together", "crash"])
def test_a_last_machine_that_was_only_cut_off_serves_nothing_stale(
    seed: int, first_end: str
) -> None:
    async def scenario(cluster: Cluster) -> None:
        first, second, last = await log_in(cluster, seed)
        if first_end == "crash":
            cluster.crash(first)
            await stop(cluster, [second], 0.0)
        else:
            await stop(cluster, [first, second], 5.0 if first_end == "earlier" else 0.0)
        cluster.partition([first, second], [last])
        await restart(cluster, [first, second])

        await cluster[first].kv.bucket("sessions", str).put_many(NEW)

        sessions = cluster[last].kv.bucket("sessions", str)
        with pytest.raises(NoQuorumError):
            await sessions.get(KEYS[0])
        with pytest.raises(NoQuorumError):
            await sessions.put(KEYS[1], "split")
        cluster.heal()
        await cluster.ready(60.0)
        await cluster.sleep(5.0)
        for node in cluster.nodes:
            assert await node.kv.bucket("sessions", str).get_many(KEYS) == OLD | NEW

    run_cluster(scenario, 3, settings=Settings.lan())


@pytest.mark.parametrize("gap", [0.0, 5.0])
def test_the_last_machine_keeps_every_key_until_another_is_back(seed: int, gap: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        *stopping, last = await log_in(cluster, seed)
        await stop(cluster, stopping, gap)

        await restart(cluster, [stopping[seed % 2]])

        assert await cluster[last].kv.bucket("sessions", str).get_many(KEYS) == OLD
        assert not cluster.logged("node.in_memory_data_dropped")

    run_cluster(scenario, 3, settings=Settings.lan())


def test_a_call_that_outlasts_the_handover_of_two_machines_can_use_the_keys(seed: int) -> None:
    shop = Service("shop")
    cluster = Cluster(3, settings=Settings.lan(), services=lambda n: [shop] if n == 0 else [])

    @shop.rpc(timeout=20.0)
    async def check_out() -> dict[str, str]:
        await cluster.sleep(10.0)
        return await cluster[0].kv.bucket("sessions", str).get_many(KEYS)

    async def stop_two() -> None:
        await cluster.sleep(1.0)
        await stop(cluster, [0, 1], 3.0)

    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster, seed)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_two)
            assert await cluster[2].call(check_out) == OLD

    cluster.run(scenario)
