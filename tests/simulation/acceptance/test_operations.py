"""Machine failures never lose an acknowledged write, as long as a majority of disks survives.

Throughout each scenario, clients write on every node and the network drops messages.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest
from msgspec.structs import replace

from microos import Node
from microos.errors import MicroosError
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

Written = dict[int, int]
"""The acknowledged values of a document, by version."""


async def write(node: Node, value: int, written: Written) -> None:
    """Write the document once. The task dies with its node's process."""
    with suppress(MicroosError):
        written[await node.config.set("orders", value, timeout=5.0)] = value


async def write_often(cluster: Cluster, written: Written) -> None:
    chance = cluster.sim.random("writer")
    for value in range(10_000):
        if cluster.nodes:
            cluster.start_soon(partial(write, chance.choice(cluster.nodes), value, written))
        await cluster.sleep(0.2)


# Failure scenarios.


async def all_machines_lose_power(cluster: Cluster) -> None:
    for number in range(3):
        cluster.crash(number, silent=True)
    await cluster.sleep(1.0)
    for number in range(3):
        cluster.restart(number)


async def all_machines_get_new_addresses(cluster: Cluster) -> None:
    seeds = tuple(f"10.0.1.{number + 1}:7946" for number in range(3))
    for number in range(3):
        await cluster.stop(number)
        cluster.machines[number].ip = f"10.0.1.{number + 1}"
        cluster.start(number, seeds=seeds)


async def a_machine_is_lost_and_replaced(cluster: Cluster) -> None:
    cluster.crash(cluster.leader())
    await cluster.sleep(1.0)
    (lost,) = (machine.number for machine in cluster.machines if not machine.running)
    cluster.restart(lost, disk=False)


async def the_disk_of_the_leader_is_full_for_a_while(cluster: Cluster) -> None:
    leader = cluster.leader()
    cluster.disk(leader, full=True)
    await cluster.sleep(10.0)
    cluster.disk(leader, full=False)


@pytest.mark.parametrize(
    "happen",
    [
        all_machines_lose_power,
        all_machines_get_new_addresses,
        a_machine_is_lost_and_replaced,
        the_disk_of_the_leader_is_full_for_a_while,
    ],
)
@pytest.mark.operations
@pytest.mark.seeds(1)
def test_no_acknowledged_change_is_lost(
    seed: int, happen: Callable[[Cluster], Awaitable[None]]
) -> None:
    written: Written = {}

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.set_fault_profile(loss=0.02)
        cluster.start_soon(partial(write_often, cluster, written))
        await cluster.sleep(3.0)
        before = len(written)
        assert before
        await happen(cluster)
        await cluster.ready(60.0)
        await cluster.sleep(5.0)

        assert len(written) > before
        acknowledged = dict(written)
        latest = await cluster[0].config.read_latest("orders")
        assert latest.version >= max(acknowledged)
        kept = {each.version: each.value for each in cluster[0].config.history("orders")}
        both = kept.keys() & acknowledged.keys()
        assert both
        assert all(kept[version] == acknowledged[version] for version in both)

    local = Settings.local()
    run_cluster(
        scenario, 3, seed=seed, settings=replace(local, raft=replace(local.raft, dead_after=10.0))
    )
