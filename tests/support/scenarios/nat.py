"""Steps that the scenarios about NAT and blocked UDP share."""

from collections import Counter
from typing import Any

from tests.support.scenarios.joining import is_ready
from tests.support.simulator.scenario import Cluster

ACCUSATIONS = ("gossip.suspected", "gossip.died", "gossip.accused")


def noted(cluster: Cluster, *events: str) -> Counter[str]:
    """Count the log lines of these events, by node name."""
    return Counter(line.node for line in cluster.logged(*events))


async def start_client(cluster: Cluster, number: int, **settings: Any) -> None:
    cluster.start(number, client=True, **settings)
    await cluster.wait_until(lambda: is_ready(cluster, number), 10.0, f"n{number} was ready")


async def announce_to_all(cluster: Cluster, number: int, service: str, within: float) -> None:
    # The long label keeps the record out of the announcement, so that it has to be fetched.
    cluster[number].discovery.announce(service, port=80, labels=dict.fromkeys("abcde", "x" * 120))
    await cluster.wait_until(
        lambda: all(node.discovery.instances(service) for node in cluster.nodes), within, service
    )
