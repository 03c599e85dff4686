"""Background load and message loss for tests of operational scenarios."""

from contextlib import suppress
from functools import partial

from microos import Node
from microos.errors import MicroosError
from tests.support.simulator.scenario import Cluster


def disturb(cluster: Cluster, *, loss: float = 0.02) -> None:
    """Start dropping messages, and run KV and event clients on all nodes."""
    cluster.set_fault_profile(loss=loss)
    cluster.start_soon(partial(_use_often, cluster))


async def _use_often(cluster: Cluster) -> None:
    chance = cluster.sim.random("load")
    for value in range(10_000):
        if cluster.nodes:
            cluster.start_soon(partial(_use, chance.choice(cluster.nodes), value))
        await cluster.sleep(0.2)


async def _use(node: Node, value: int) -> None:
    """Perform one write, in a task that exits when the node's process does."""
    with suppress(MicroosError):
        await node.kv.bucket("load", int).put(str(value % 10), value, timeout=2.0)
        await node.events.topic("load", int).publish(value, timeout=2.0)
