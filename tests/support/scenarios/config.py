"""Follows a config value as it changes."""

from microos.config import ConfigItem
from tests.support.simulator.scenario import Cluster


class Follower:
    """Watches a path on one node and records each state with its arrival time."""

    def __init__(self, cluster: Cluster, number: int, path: str) -> None:
        self.cluster = cluster
        self.number = number
        self.path = path
        self.seen: list[tuple[float, ConfigItem]] = []

    async def run(self) -> None:
        async with self.cluster[self.number].config.watch(self.path) as states:
            async for state in states:
                self.seen.append((self.cluster.now, state))


def follow(cluster: Cluster, path: str) -> list[Follower]:
    followers = [Follower(cluster, m.number, path) for m in cluster.machines if m.running]
    for follower in followers:
        cluster.start_soon(follower.run)
    return followers
