"""What the nodes of a cluster store for config documents."""

import pytest

from tests.support.scenarios.config import follow
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_equal_documents_have_the_same_checksum_and_reading_them_again_emits_nothing() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        followers = follow(cluster, "one")
        await cluster.sleep(0.1)
        await cluster[0].config.set("one", {"x": 1, "y": {"b": 2, "c": 3}})
        await cluster[1].config.set("other", {"x": 1, "y": {"b": 2, "c": 3}})
        for node in cluster.nodes:
            await node.config.read_latest("one")
        await cluster.sleep(1.0)

        records = [record for node in cluster.nodes for record in node.config.audit()]
        assert len(records) == 2 * 3
        values = [node.config.get(path) for node in cluster.nodes for path in node.config.paths()]
        assert values == [{"x": 1, "y": {"b": 2, "c": 3}}] * (2 * 3)
        stored = [each for node in cluster.nodes for each in node.config._state_machine.documents()]
        assert len(stored) == 2 * 3
        assert len({item.document for item in stored}) == 1
        # The initial state and the one real change.
        assert [len(follower.seen) for follower in followers] == [2] * 3

    run_cluster(scenario, 3)
