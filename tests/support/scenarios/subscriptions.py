"""Checks that a new subscription receives every message."""

from typing import Any

from microos import Node
from tests.support.scenarios.work import counted
from tests.support.simulator.scenario import Cluster

WAIT_MAX = 2.0
"""Seconds that a new subscription waits for an unresponsive publisher."""


def start_client(cluster: Cluster, number: int, **settings: Any) -> None:
    cluster.start(number, client=True, **settings)


async def opened(cluster: Cluster, number: int) -> Node:
    await cluster.machines[number].opened.wait()
    return cluster[number]


async def ready_client(cluster: Cluster, number: int) -> Node:
    start_client(cluster, number)
    client = await opened(cluster, number)
    await client.wait_ready()
    return client


def unconfirmed(node: Node) -> int:
    return counted(node, "subscriptions.unconfirmed")


async def check_delivery(cluster: Cluster, subscriber: Node, publisher: Node) -> None:
    """Subscribe, publish without a pause, and expect the message."""
    topic = f"room.{subscriber.id}.{publisher.id}"
    started = cluster.now
    async with subscriber.subscribe(topic) as messages:
        assert await publisher.publish(topic, "hello") == 1
        assert (await anext(messages)).value == "hello"
    assert cluster.now - started < WAIT_MAX
