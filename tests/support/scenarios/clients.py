"""Starts clients, and waits until they follow the cluster."""

import microos
from tests.support.simulator.scenario import Cluster


async def start_client(cluster: Cluster, number: int) -> microos.Node:
    machine = cluster.machines[number]
    cluster.start(number, client=True)
    await machine.opened.wait()
    await cluster[number].wait_ready(10.0)
    return cluster[number]


async def following(cluster: Cluster, number: int) -> tuple[microos.Node, int]:
    """Start a client, and return it with the number of the member that it follows."""
    client = await start_client(cluster, number)
    source = cluster.followed(number)
    assert source is not None
    return client, source
