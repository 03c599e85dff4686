"""An event that inherits the metadata of a retried dead letter is a new event for every group."""

import pytest

from microos import Event, Service
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.parametrize("delay", [None, 1.0], ids=["direct", "delayed"])
def test_other_groups_get_an_event_with_forwarded_metadata(delay: float | None) -> None:
    service = Service("shop")
    placed: list[Event[int]] = []
    paid: list[Event[int]] = []

    @service.on("order.placed", group="billing", durable=True, attempts=1)
    async def bill(total: int, event: Event[int]) -> None:
        placed.append(event)
        if len(placed) == 1:
            raise ValueError(total)

    @service.on("order.paid", group="mail", durable=True)
    async def mail(total: int, event: Event[int]) -> None:
        paid.append(event)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        metadata = {f"header-{number}": "" for number in range(28)}
        await events.topic("order.placed").publish(1, id="placed", metadata=metadata)
        await cluster.sleep(3.0)
        assert await events.retry("order.placed") == 1
        await cluster.sleep(3.0)

        forwarded = placed[1].metadata
        assert forwarded["microos.group"] == "billing"
        await events.topic("order.paid").publish(1, id="paid", metadata=forwarded, delay=delay)
        await cluster.sleep(3.0)
        assert [(each.id, each.metadata) for each in paid] == [("paid", metadata)]

    run_cluster(scenario, 1, services=lambda _: [service], seeds=1)
