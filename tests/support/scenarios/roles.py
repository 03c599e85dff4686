"""Starts a simulated cluster in which one node has a given role."""

from typing import Any

from microos import Settings
from tests.support.simulator.scenario import Cluster


def with_three_voters(settings: Settings) -> Settings:
    """Return the cluster's settings for `start_cluster`."""
    return settings.replace(raft={"voters": 3})


async def start_cluster(cluster: Cluster, role: str, *, voters: int) -> int:
    """Start the voters and one more node, and return the number of a node with this role."""
    changes: dict[str, Any] = {}
    for number in range(voters):
        cluster.start(number)
    await cluster.ready()
    await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == voters, 60.0)
    if role == "voter":
        return (cluster.leader() + 1) % voters
    if role == "client":
        changes = {"client": True}
    elif role == "observer":
        changes = {"raft": {"observer": True}}
    cluster.start(voters, **changes)
    await cluster.ready()
    statistics = cluster[voters].statistics()
    assert statistics.role == role or statistics.learners == (statistics.name,)
    return voters
