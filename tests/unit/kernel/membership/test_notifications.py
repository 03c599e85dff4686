"""Every feature reacts to a change of the members, so only news must count as one."""

from unittest.mock import Mock

import pytest

from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


def test_a_health_score_is_published_without_a_notification() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(10.0)
        callback = Mock()
        cluster[0]._kernel.members.on_change(callback)

        cluster[1]._kernel.members.gossip.core._state.awareness.change(7)
        await cluster.sleep(3.0)

        assert any(member.score for member in cluster[0].members())
        callback.assert_not_called()

    run_cluster(scenario, 2)
