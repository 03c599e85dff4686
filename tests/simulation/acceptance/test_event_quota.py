"""A topic's quota frees up as its events expire."""

import pytest

from microos import LimitError
from tests.support.simulator.scenario import Cluster, run_cluster


@pytest.mark.sim
def test_a_full_topic_recovers_although_nothing_else_is_published() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(30.0)  # The platform's own events would close the chunk.
        await cluster[0].events.retention(seconds=60, quotas={"report": 1500})
        topic = cluster[0].events.topic("report", bytes)
        accepted = []

        for _ in range(10):
            try:
                await topic.publish(bytes(1000))
                accepted.append(True)
            except LimitError:
                accepted.append(False)
            await cluster.sleep(10.0)

        assert accepted[:6] == [True] + [False] * 5
        assert any(accepted[6:])

    run_cluster(scenario, 1)
