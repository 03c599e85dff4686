"""Measures operation latency in a cluster that spans two regions 80 ms apart."""

from collections.abc import Awaitable, Callable

import microos
from microos.router import Policy, Random
from microos.settings import Settings
from tests.simulation.scale.full_nodes import PRICE, shop
from tests.support.simulator.scenario import Cluster, run_cluster

ZONES = ("eu/a", "eu/b", "eu/a", "us/a", "us/b", "us/a")
ROUNDS = 50


async def lock(node: microos.Node, number: int) -> None:
    async with node.sync.lock("ledger"):
        pass


OPERATIONS: dict[str, Callable[[microos.Node, int], Awaitable[object]]] = {
    "call": lambda node, number: node.call(PRICE, number),
    "read a key": lambda node, number: node.kv.bucket("carts", int).get(f"cart-{number}"),
    "write a key": lambda node, number: node.kv.bucket("carts", int).put(f"cart-{number}", number),
    "set config": lambda node, number: node.config.set("shop.limit", number),
    "lock, unlock": lock,
}


def measure() -> str:
    """Return a table of the minimum and maximum latency over `ROUNDS` operations per region."""
    lines = ["two regions 80 ms apart   from the leader's region    from the other one"]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(60.0)
        await cluster.sleep(60.0)  # Voters are rebalanced until both regions have some.
        for node in cluster.nodes:  # A call to the caller's own instance would take no time.
            node.router.apply("shop.*", Policy(pick=Random()))
        leader = cluster.leader()
        regions = sorted(cluster.regions().values(), key=lambda region: leader not in region)
        for name, operation in OPERATIONS.items():
            line = f"{name:<22}"
            for region in regions:
                times = []
                for number in range(ROUNDS):
                    begun = cluster.now
                    await operation(cluster[region[0]], number)
                    times.append(1000 * (cluster.now - begun))
                line += f"{min(times):>11.0f} to {max(times):>3.0f} ms   "
            lines.append(line.rstrip())

    run_cluster(
        scenario,
        len(ZONES),
        settings=Settings.wan(),
        services=lambda number: (shop(),),
        zones=ZONES,
    )
    return "\n".join(lines)


if __name__ == "__main__":
    print(measure())
