"""Starts a cluster whose nodes all belong to one Unix user."""

from tests.support.simulator.scenario import Cluster


async def start_as_ann(cluster: Cluster, count: int) -> None:
    for number in range(count):
        cluster.machines[number].user_key = b"ann"
        cluster.start(number)
    await cluster.ready()
