"""Rolling upgrades: new features are enabled only once all members support them."""

import sys

import pytest

from microos._kernel.consensus.member import driver as consensus
from microos.errors import UnavailableError
from microos.raft.sessions import CLUSTER_VERSION
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.kernel.load import disturb

pytestmark = [pytest.mark.sim, pytest.mark.slow]

NEXT_VERSION = CLUSTER_VERSION + 1


def install_next_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make nodes that start from now on announce support for the next cluster version."""
    for name, module in list(sys.modules.items()):
        if name.startswith("microos._kernel.") and hasattr(module, "CLUSTER_VERSION"):
            monkeypatch.setattr(module, "CLUSTER_VERSION", NEXT_VERSION)


@pytest.mark.operations
@pytest.mark.seeds(1)
def test_a_rolling_upgrade_enables_new_features_with_the_last_node(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        disturb(cluster)
        install_next_version(monkeypatch)
        for number in range(3):
            assert cluster[number].statistics().cluster_version == CLUSTER_VERSION
            with pytest.raises(UnavailableError, match=f"upgrade these nodes first: .*n{number}"):
                cluster[number]._kernel.log.require_cluster_version(NEXT_VERSION, "a new feature")
            await cluster.stop(number)
            cluster.start(number)
            await cluster.machines[number].opened.wait()
            await cluster.ready()
            older = [f"n{other}" for other in range(number + 1, 3)]
            assert sorted(cluster[number].statistics().version_held_by) == older

        await cluster.wait_until(
            lambda: all(
                node.statistics().cluster_version == NEXT_VERSION for node in cluster.nodes
            ),
            5.0,
            "the cluster version was raised",
        )
        cluster[0]._kernel.log.require_cluster_version(NEXT_VERSION, "a new feature")

    run_cluster(scenario, 3, seed=seed)


def test_a_node_that_is_too_old_for_the_log_exits_and_reports_why(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(
            lambda: cluster[0].statistics().cluster_version == NEXT_VERSION,
            5.0,
            "the cluster version was raised",
        )
        cluster.crash(0)
        monkeypatch.setattr(consensus, "CLUSTER_VERSION", CLUSTER_VERSION)
        cluster.start(0)
        await cluster.machines[0].opened.wait()

        reason = await cluster[0].wait_failed()

        assert f"the cluster is at version {NEXT_VERSION}" in reason
        assert "upgrade this node" in reason

    install_next_version(monkeypatch)
    run_cluster(scenario, 1)
