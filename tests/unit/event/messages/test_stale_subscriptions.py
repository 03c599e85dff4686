"""Messages for a subscription whose end the publisher has missed."""

import pytest

from microos._base.concurrency.callbacks import do_nothing
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_group_loses_no_message_when_one_of_its_subscribers_stops(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        got = []
        async with cluster[1].subscribe("order.*", type=int, group="pool") as staying:
            async with cluster[2].subscribe("order.*", group="pool"):
                # Node 0 never learns that this subscriber has stopped.
                monkeypatch.setattr(cluster[2]._features.messages._directory, "remove", do_nothing)
            for number in range(20):
                assert await cluster[0].publish("order.paid", number) == 1
            await cluster.sleep(1.0)
        async for message in staying:
            got.append(message.value)
        assert sorted(got) == list(range(20))

    run_cluster(scenario, 3)
