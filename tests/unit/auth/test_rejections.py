"""Strangers can cause audit records, but only a few."""

import pytest

from microos.errors import UnauthorizedError
from tests.support.simulator.scenario import Cluster, run_cluster


@pytest.mark.sim
def test_a_steady_trickle_of_forged_tokens_causes_one_record_per_interval() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        auth = cluster[0].auth

        for _ in range(3):
            with pytest.raises(UnauthorizedError):
                await auth.verify("forged")
            await cluster.sleep(1.0)

        assert [record.action for record in auth.audit()].count("reject token") == 1

    run_cluster(scenario, 1)
