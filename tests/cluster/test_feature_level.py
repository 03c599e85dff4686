"""Upgrades: features of a newer version are used only once all members know them."""

from __future__ import annotations

import pytest

from microos._cluster.consensus import driver as consensus
from microos._cluster.membership import ring_membership
from microos.errors import UnavailableError
from microos.raft.sessions import LEVEL
from tests.cluster.load import disturb
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.operations
@pytest.mark.seeds(1)
def test_a_rolling_upgrade_enables_new_features_with_the_last_node(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        disturb(cluster)
        saved = await cluster[0].backup()
        monkeypatch.setattr(ring_membership, "LEVEL", LEVEL)
        for number in range(3):
            assert cluster[number].statistics().feature_level == 1
            with pytest.raises(UnavailableError, match=f"upgrade these nodes first: .*n{number}"):
                await cluster[number].restore(saved)
            await cluster.stop(number)
            cluster.start(number)
            await cluster.machines[number].opened.wait()
            await cluster.ready()
            older = [f"n{other}" for other in range(number + 1, 3)]
            assert sorted(cluster[number].statistics().level_held_by) == older

        await cluster.wait_until(
            lambda: all(node.statistics().feature_level == LEVEL for node in cluster.nodes),
            5.0,
            "the level was raised",
        )
        await cluster[0].restore(saved)

    # Level 2 is the one that `restore` needs.
    monkeypatch.setattr(ring_membership, "LEVEL", 1)
    run_cluster(scenario, 3, seed=seed)


def test_a_node_that_is_too_old_for_the_log_ends_and_says_so(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(
            lambda: cluster[0].statistics().feature_level == LEVEL, 5.0, "the level was raised"
        )
        cluster.crash(0)
        monkeypatch.setattr(consensus, "LEVEL", LEVEL - 1)
        cluster.start(0)
        await cluster.machines[0].opened.wait()

        reason = await cluster[0].wait_failed()

        assert f"uses feature level {LEVEL}" in reason
        assert "upgrade this node" in reason

    run_cluster(scenario, 1)
