"""Test services with a real cluster.

| | runs | for |
|---|---|---|
| `cluster` | simulated machines, on virtual time | crashes, partitions and clocks, repeatably |
| `nodes` | nodes of this process, on loopback | asyncio programs and programs with threads |
| `processes` | `microos-node` processes on loopback | clients, and nodes that are really killed |

With pytest, the fixtures `microos_nodes` and `microos_processes` do the same and
end with the test.
"""

from typing import TYPE_CHECKING

from microos._base.exports import export_lazily

if TYPE_CHECKING:
    from microos.testing._daemons import Process, Processes, eventually, free_port, processes
    from microos.testing._loopback import nodes
    from microos.testing._sim.cluster import Cluster
    from microos.testing._sim.network import Breakage
    from microos.testing._simulated import cluster

__all__ = [
    "Breakage",
    "Cluster",
    "Process",
    "Processes",
    "cluster",
    "eventually",
    "free_port",
    "nodes",
    "processes",
]

export_lazily(globals())
