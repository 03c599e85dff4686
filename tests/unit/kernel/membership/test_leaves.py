"""How gossip treats leaves: their uplinks, and their promotion to the probe ring."""

import pytest

from microos.gossip.diagnostics import MemberSuspected
from microos.gossip.state import NOWHERE
from tests.support.scenarios.nat import ACCUSATIONS, announce_to_all, noted, start_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


def test_a_client_with_a_bad_network_discredits_nobody_and_recovers() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.deny_inbound(5)
        await start_client(cluster, 5)
        await cluster.ready()
        client_id = cluster[5]._kernel.node_id
        uplinks = cluster[0]._kernel.members.gossip.core.uplinks(client_id)
        first, second, _ = (n for n in range(5) if cluster[n].id in uplinks)

        cluster.break_link(5, first)
        cluster.break_link(5, second, "reset")
        await cluster.sleep(30.0)
        assert not noted(cluster, "gossip.died")
        # If the third uplink lacks the record yet, the client tries its owner before it asks again.
        await announce_to_all(cluster, first, "billing", 20.0)

        cluster.partition([5], range(5))
        await cluster.wait_until(lambda: cluster[5].statistics().members_alive == 1, 60.0)
        cluster.heal()
        await cluster.ready(20.0)
        suspected = [n for n in cluster.notes if isinstance(n.what, MemberSuspected)]
        assert {n.what.node_id for n in suspected if n.node != 5} == {client_id}  # type: ignore[attr-defined]

    run_cluster(scenario, 6, first=5)


def test_a_client_that_reaches_none_of_its_uplinks_stays_alive_and_informed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.deny_inbound(5)
        await start_client(cluster, 5)
        await cluster.ready()
        uplinks = cluster[0]._kernel.members.gossip.core.uplinks(cluster[5]._kernel.node_id)
        unreachable = [n for n in range(5) if cluster[n].id in uplinks]

        cluster.partition([5], unreachable)
        await cluster.sleep(20.0)

        assert not noted(cluster, *ACCUSATIONS)
        await announce_to_all(cluster, unreachable[0], "billing", 10.0)

    run_cluster(scenario, 6, first=5)


def test_a_leaf_that_starts_to_serve_joins_the_ring() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, 3)
        client_id, gossip = cluster[3]._kernel.node_id, cluster[0]._kernel.members.gossip
        await cluster.wait_until(lambda: gossip.address_book.is_leaf(client_id), 1.0)

        cluster[3].discovery.announce("db.orders", port=5432)

        await cluster.wait_until(lambda: client_id in gossip.core.probed_regularly(), 1.0)
        await cluster.sleep(10.0)
        assert not noted(cluster, *ACCUSATIONS, "gossip.udp_blocked")

    run_cluster(scenario, 4, first=3)


def test_no_datagram_goes_to_the_address_of_a_leaf_even_without_a_link() -> None:
    """Behind NAT, that address may belong to any other node."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, 1)
        leaf_id = cluster[1]._kernel.node_id
        state = cluster[0]._kernel.members.gossip.core._state
        assert state.route(state.table.entries[leaf_id]) == leaf_id

        cluster.crash(1)
        await cluster.wait_until(lambda: leaf_id not in state.linked, 10.0)

        assert state.route(state.table.entries[leaf_id]) == NOWHERE

    run_cluster(scenario, 2, seeds=1, first=1)
