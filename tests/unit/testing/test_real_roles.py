"""A simulated node has the role and the settings that a real process would have."""

from typing import Any

import pytest

import microos
from microos import testing
from tests.support.simulator.decorator import seeded_cluster

pytestmark = [pytest.mark.sim]

WITHOUT_DISK = pytest.mark.parametrize(
    "changes",
    [{"client": True}, {"raft": {"observer": True}}, {"data_dir": None}],
    ids=["client", "observer", "member"],
)


@seeded_cluster(3)
async def test_a_healthy_cluster_has_no_findings(nodes: testing.Cluster) -> None:
    await nodes.sleep(30.0)  # A problem has to last before it is reported.

    assert [await node.monitor.findings() for node in nodes.nodes] == [[], [], []]
    assert len({nodes.wall_clock(number) for number in range(3)}) == 3


@pytest.mark.slow
@seeded_cluster(4)
async def test_a_client_owns_no_keys(nodes: testing.Cluster) -> None:
    await nodes.leave(3)

    await nodes.open(3, client=True)
    await nodes.sleep(20.0)

    assert nodes[3].statistics().role == "client"
    assert not any(3 in nodes.replica_owners("carts", str(key)) for key in range(100))


@pytest.mark.slow
@seeded_cluster(3)
async def test_a_client_leaves_the_port_of_a_seed_free(nodes: testing.Cluster) -> None:
    seed_address = nodes[2].address
    await nodes.stop(2)

    await nodes.open(2, client=True)

    assert nodes[2].address != seed_address


@pytest.mark.slow
@pytest.mark.repetitive
@WITHOUT_DISK
@seeded_cluster(4)
async def test_a_node_without_a_data_directory_never_uses_the_disk(
    nodes: testing.Cluster, changes: dict[str, Any]
) -> None:
    node_ids = {nodes[3].id}
    await nodes.leave(3)
    nodes.disk(3, full=True, broken=True)

    for _ in range(2):
        await nodes.open(3, **changes)
        await nodes[3].config.set("limit", 5)
        node_ids.add(nodes[3].id)
        await nodes.stop(3)

    assert len(node_ids) == 3


@pytest.mark.repetitive
@pytest.mark.parametrize(
    "changes",
    [
        {"raft": {"observer": True}, "data_dir": "data"},
        {"bootstrap": "join", "seeds": []},
        {"leave_on_stop": "sometimes"},
    ],
)
@seeded_cluster(1)
async def test_invalid_settings_are_rejected(
    nodes: testing.Cluster, changes: dict[str, Any]
) -> None:
    await nodes.stop(0)

    with pytest.raises(microos.SettingsError):
        await nodes.open(0, **changes)

    await nodes.open(0)


@seeded_cluster(1, settings=microos.Settings.local(event={"platform": False}))
async def test_platform_events_can_be_turned_off(nodes: testing.Cluster) -> None:
    assert not nodes.settings.event.platform
