"""All operations on an in-memory key are linearizable together, whatever happens to the cluster."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from microos import Node
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.kv import ready, settings_with
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.simulator.workloads.node_bucket import BucketHistory

pytestmark = [pytest.mark.sim, pytest.mark.slow]

CLIENT = 5

Fault = Callable[[Cluster, list[int]], Awaitable[None]]
"""Disturbs a cluster of the members 0 to 2, given the key's owners with its coordinator first."""


async def nothing(cluster: Cluster, owners: list[int]) -> None:
    await cluster.sleep(3.0)


async def crash(cluster: Cluster, owners: list[int]) -> None:
    cluster.crash(owners[0], silent=True)
    await cluster.sleep(1.5)
    cluster.restart(owners[0])
    await ready(cluster)


async def partitions(cluster: Cluster, owners: list[int]) -> None:
    for number in owners:
        cluster.partition([number], [other for other in (*owners, CLIENT) if other != number])
        await cluster.sleep(1.2)
        cluster.heal()
        await cluster.sleep(0.5)


async def broken_links(cluster: Cluster, owners: list[int]) -> None:
    """Make the nodes disagree about who coordinates the key."""
    cluster.break_link(owners[0], owners[1])
    cluster.break_link(owners[0], CLIENT)
    await cluster.sleep(4.0)
    cluster.heal()


async def pauses(cluster: Cluster, owners: list[int]) -> None:
    for number in (*owners, CLIENT):
        cluster.pause(number, 1.2)
        await cluster.sleep(1.3)


async def migrations(cluster: Cluster, owners: list[int]) -> None:
    cluster.start(3)
    cluster.start(4)
    await cluster.sleep(2.0)
    await cluster.leave(owners[0])
    await cluster.leave(owners[1])


def check_history(fault: Fault, *, members: int = 3, data_paths: bool = False) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        client = await start_client(cluster, CLIENT)
        history = BucketHistory(cluster.sim, durable=False, interval=0.03)
        owners = cluster.replica_owners("memory", history.current.key)
        chance = cluster.sim.random("test")

        async def use(node: Node) -> None:
            await history.run(node, chance)

        async with trio.open_nursery() as nursery:
            # The users of a node that crashes or leaves would have to end with it.
            spared = owners[2:] if fault in (crash, migrations) else owners
            for node in [client, *(cluster[number] for number in spared)] * 2:
                nursery.start_soon(use, node)
            await cluster.sleep(0.2 + 0.05 * chance.random())
            await fault(cluster, owners)
            ended = cluster.sim.now
            await cluster.wait_until(lambda: history.succeeded_ns > ended, 30.0)
            nursery.cancel_scope.cancel()
        history.check()

    settings = settings_with(batch_window=0.2, batch_window_max=0.2)
    run_cluster(scenario, 6, first=members, seeds=members, settings=settings, data_paths=data_paths)


@pytest.mark.guarantee("consistency-level-quorum", "Linearizability")
@pytest.mark.parametrize("data_paths", [False, True], ids=["node", "data path"])
def test_racing_operations_are_linearizable(data_paths: bool) -> None:
    check_history(nothing, data_paths=data_paths)


@pytest.mark.parametrize("members", [1, 2])
def test_racing_operations_are_linearizable_with_fewer_owners(members: int) -> None:
    check_history(nothing, members=members)


@pytest.mark.guarantee("consistency-level-quorum", "Linearizability")
@pytest.mark.parametrize("fault", [crash, partitions, broken_links, pauses, migrations])
def test_racing_operations_are_linearizable_during_faults(fault: Fault) -> None:
    check_history(fault)
