"""Forms a cluster with a secret, one machine at a time. Run it with `first=0`."""

from typing import Any

from microos.settings import Settings
from tests.support.scenarios.keys import A
from tests.support.simulator.scenario import Cluster

SETTINGS = Settings.local(cluster="shop", secret=A, raft={"dead_after": 10.0})


async def form_cluster(cluster: Cluster, *numbers: int) -> None:
    """Bootstrap a cluster on machine 0 and join the given machines to it."""
    cluster.start(0, seeds=(), bootstrap="solo")
    await cluster.wait_until(lambda: is_ready(cluster, 0), 10.0, "the first node was ready")
    for number in numbers:
        await join(cluster, number)


async def join(cluster: Cluster, number: int, **settings: Any) -> None:
    """Start a node that has machine 0 as its seed, and wait until it is ready."""
    cluster.start(number, seeds=(cluster.address_of(0),), bootstrap="join", **settings)
    await cluster.wait_until(lambda: is_ready(cluster, number), 10.0, f"n{number} was ready")


async def join_client(cluster: Cluster, number: int, **settings: Any) -> None:
    """Like `join`, but start the node as a client."""
    await join(cluster, number, client=True, **settings)


def is_ready(cluster: Cluster, number: int) -> bool:
    node = cluster.machines[number].node
    return cluster.machines[number].running and node is not None and node.statistics().ready
