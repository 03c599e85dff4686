"""What operators see of clients that have an account, under an enforced policy."""

from typing import Any

import pytest
import trio

from microos.errors import NoQuorumError, UnauthorizedError
from microos.service import Service
from microos.settings import AuthSettings
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


def services(number: int) -> list[Service]:
    orders = Service("orders")

    @orders.on("placed", group="orders", durable=True)
    async def handle(order: int) -> None: ...

    @orders.leader_task
    async def sweep() -> None:
        await trio.sleep_forever()

    return [orders] * (number == 1)


def run(scenario: Any, nodes: int = 2) -> None:
    run_cluster(scenario, nodes, settings=SETTINGS, services=services, first=0)


async def enforce(cluster: Cluster) -> AuthSettings:
    """Bootstrap a cluster whose data only the account `orders` may use, and return its settings."""
    await form_cluster(cluster)
    auth = cluster[0].auth
    await auth.accounts.create("admin", scopes=["microos:admin"])
    secret = await auth.accounts.create("orders", scopes=["orders"])
    await auth.policy.allow("*/*", scope="orders")
    await auth.policy.set_mode("enforce")
    return AuthSettings(client_id="orders", client_secret=secret)


async def problems(cluster: Cluster) -> str:
    """Return what `microos doctor` reports to a caller without a token."""
    with cluster.as_operator():
        findings = await cluster[0].monitor.findings(test_network=True)
    return "\n".join(finding.problem for finding in findings)


def test_neither_a_starting_client_nor_a_listing_causes_denials_and_doctor_sees_lag() -> None:
    async def scenario(cluster: Cluster) -> None:
        auth = await enforce(cluster)
        await join_client(cluster, 1, auth=auth)
        await cluster[1].wait_ready(5.0)
        await cluster.sleep(2.0)
        assert await cluster[0].events.groups() == []
        for node in cluster.nodes:
            assert node.statistics().counters.get("access.denied", 0) == 0

        await cluster.stop(1)
        await join_client(cluster, 2, auth=auth)
        await cluster[2].wait_ready(5.0)
        await cluster[2].events.topic("placed", int).publish(1)
        assert "consumer group orders has no consumers" in await problems(cluster)

    run(scenario, 3)


@pytest.mark.slow
def test_a_wrong_client_secret_is_reported_as_the_cause_of_denials() -> None:
    async def scenario(cluster: Cluster) -> None:
        await enforce(cluster)
        wrong = AuthSettings(client_id="orders", client_secret="wrong")
        await join_client(cluster, 1, auth=wrong)

        with pytest.raises(NoQuorumError, match=r"not joined.*incorrect account name or secret"):
            await cluster[1].wait_ready(5.0)
        with pytest.raises(UnauthorizedError, match="incorrect account name or secret"):
            await cluster[1].kv.bucket("carts", int).put("ann", 1)

    run(scenario)
