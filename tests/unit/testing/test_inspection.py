"""What a test can find out about a simulated cluster."""

import pytest

import microos
from microos import testing
from tests.support.simulator.decorator import seeded_cluster

pytestmark = [pytest.mark.sim]


@seeded_cluster(1, accounts={"ann": ["microos:node:read"]}, policy={})
async def test_admin_operations_run_as_the_given_account(nodes: testing.Cluster) -> None:
    assert (await nodes.ask(0, "status"))["name"] == "n0"
    ring = await nodes.ask(0, "ring", token=nodes.token("microos-admin"), slots=True)
    assert len(ring["slots"]) == 1024
    for token in ("", nodes.token("ann")):
        with pytest.raises(microos.UnauthorizedError):
            await nodes.ask(0, "ring", token=token)
    with pytest.raises(ValueError, match="no admin operation 'stats'"):
        await nodes.ask(0, "stats")


@seeded_cluster(3)
async def test_the_log_outlives_a_node_and_shows_its_clock(nodes: testing.Cluster) -> None:
    await nodes.wait_until(lambda: sorted(nodes.replica_owners("carts", "ann")) == [0, 1, 2], 30.0)
    assert nodes.followed(0) is None
    nodes.shift_wall_clock(0, 3600.0)
    assert nodes.wall_clock(0) - nodes.wall_clock(1) == pytest.approx(3600.0, abs=0.01)
    assert nodes.monotonic_clock(0) - nodes.monotonic_clock(1) == pytest.approx(-1.0)

    nodes.crash(2)
    await nodes.wait_until(lambda: len(nodes.logged("*.died")) == 2, 30.0)

    deaths = {line.node: line for line in nodes.logged("gossip.died")}
    assert [line.fields["node"] for line in deaths.values()] == ["n2", "n2"]
    assert deaths["n0"].time == pytest.approx(nodes.wall_clock(0), abs=5.0)
    assert "n2" in {line.node for line in nodes.logged()}


@seeded_cluster(1)
async def test_open_raises_the_error_that_keeps_a_node_from_starting(
    nodes: testing.Cluster,
) -> None:
    await nodes.stop(0)

    with pytest.raises(microos.StorageError, match="belongs to cluster"):
        await nodes.open(0, cluster="other")

    await nodes.open(0, cluster=nodes.settings.cluster)
    assert nodes[0].name == "n0"
