"""A cluster without a secret admits only its own user, and tells others why."""

import pytest

from microos.errors import NoQuorumError
from tests.support.scenarios.other_users import start_as_ann
from tests.support.simulator.scenario import Cluster, run_cluster


@pytest.mark.slow
@pytest.mark.guarantee("other-users", "Admission")
def test_a_node_of_another_user_is_rejected_and_told_why() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start_as_ann(cluster, 3)
        cluster.machines[3].user_key = b"bob"
        await cluster.open(3)

        with pytest.raises(NoQuorumError, match=r"another user.*MICROOS_SECRET"):
            await cluster[3].wait_ready(10.0)

        assert {member.name for member in cluster[0].members()} == {"n0", "n1", "n2"}
        findings = await cluster[0].monitor.findings(test_network=True)
        assert [each.check for each in findings if "user" in each.problem] == ["rejected_join"]

    run_cluster(scenario, 4, first=0)
