"""Helpers for testing your services against a real cluster.

| helper | runs | use it for |
|---|---|---|
| `cluster` | simulated machines on virtual time | reproducible crashes, partitions, clock skew |
| `clusters` | several simulated clusters | peering, distance, a region that is cut off |
| `nodes` | in-process nodes on loopback | asyncio, trio and threaded applications |
| `processes` | `microos-node` processes on loopback | clients, and killing real processes |

The pytest fixtures `microos_nodes`, `microos_aio_nodes` and `microos_processes` wrap `nodes` and
`processes`, and clean up when the test ends. `fake` replaces a service of another code base.
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos.testing._daemons import Process, Processes, eventually, free_port, processes
    from microos.testing._delays import skip_delays
    from microos.testing._fake import fake
    from microos.testing._idle import run_tasks
    from microos.testing._loopback import LocalCluster, nodes
    from microos.testing._sim.cluster import Cluster
    from microos.testing._sim.clusters import Clusters
    from microos.testing._sim.network import LinkFault
    from microos.testing._simulated import cluster, clusters

__all__ = [
    "Cluster",
    "Clusters",
    "LinkFault",
    "LocalCluster",
    "Process",
    "Processes",
    "cluster",
    "clusters",
    "eventually",
    "fake",
    "free_port",
    "nodes",
    "processes",
    "run_tasks",
    "skip_delays",
]

export_lazily(globals())
