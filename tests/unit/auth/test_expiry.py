"""What has expired leaves the state although nobody uses an account."""

import pytest

from microos._node.internals import features_of
from microos.auth._messages import RevokeAccess
from microos.auth._state_machine import REVOCATION_RETENTION
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_a_revocation_is_removed_when_it_is_due_and_no_sooner() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        log = features_of(cluster[0]).auth_driver.log
        await log.submit(RevokeAccess(log.audit_context("admin"), "token-1", "ann"), 5.0)

        cluster.pause(0, REVOCATION_RETENTION - 10.0)
        await cluster.sleep(REVOCATION_RETENTION - 5.0)
        assert log.state_machine.revoked

        await cluster.wait_until(lambda: not log.state_machine.revoked, 10.0)

    run_cluster(scenario, 1, within=2 * REVOCATION_RETENTION)
