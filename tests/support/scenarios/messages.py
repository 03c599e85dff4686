"""Subscribers that record the messages that they receive."""

from collections import Counter
from dataclasses import dataclass

from microos import Service
from tests.support.simulator.scenario import Cluster


@dataclass(frozen=True)
class Order:
    id: int
    item: str = "book"

    def __post_init__(self) -> None:
        assert self.id >= 0, "order IDs must not be negative"


class Subscribers:
    """Nodes 1, 2 and 3 subscribe to orders, both individually and as one group."""

    def __init__(self) -> None:
        self.read: Counter[tuple[int, int]] = Counter()
        """Deliveries to the individual subscribers, by (node, order ID)."""
        self.shared: Counter[int] = Counter()
        """Deliveries to the group, by order ID."""
        self.topics: set[str] = set()

    def __call__(self, node: int) -> tuple[Service, ...]:
        if node == 0 or node == 4:
            return ()
        service = Service("watcher")

        @service.on("order.placed", "order.paid")
        async def read(order: Order) -> None:
            self.read[node, order.id] += 1

        @service.on("order.**", group="pool", durable=False)
        async def share(order: Order, topic: str) -> None:
            self.shared[order.id] += 1
            self.topics.add(topic)

        return (service,)


async def wait_until_subscribed(cluster: Cluster, count: int) -> None:
    """Wait until node 0 has seen the subscriptions of `count` nodes."""
    await cluster.ready()
    discovery = cluster[0].discovery
    await cluster.wait_until(lambda: len(discovery.instances("watcher")) == count, 5.0)
