"""A firewall, NAT or proxy silently drops open connections, while new ones still work."""

from itertools import permutations

import pytest

from microos.service import Service
from microos.settings import Settings
from tests.support.scenarios.clients import start_client
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.simulator.scenario import Cluster, FaultProfile, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

CLIENT = 3


def drop(cluster: Cluster, which: str, *, acknowledged: bool = True) -> None:
    for sender, receiver in permutations(range(CLIENT + 1), 2):
        if {"all": True, "from client": sender == CLIENT, "to client": receiver == CLIENT}[which]:
            cluster.hub.drop_connections(f"n{sender}", f"n{receiver}", acknowledged=acknowledged)


@pytest.mark.parametrize(
    ("preset", "dialer"), [("lan", "client"), ("lan", "members"), ("wan", "client")]
)
@pytest.mark.seeds(1)
def test_the_shortest_lease_survives(preset: str, dialer: str, seed: int) -> None:
    settings = getattr(Settings, preset)()
    ttl = 2 * settings.raft.election_timeout_max

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(120.0)
        await start_client(cluster, CLIENT)
        async with cluster[CLIENT].sync.lock("primary", ttl=ttl):
            await cluster.sleep(ttl)
            for member in range(CLIENT):
                pair = f"n{CLIENT}", f"n{member}"
                cluster.hub.rejected.add(pair[::-1] if dialer == "client" else pair)
            lost_before = cluster.lost_links()
            term = cluster[0].statistics().raft_term
            for which in ("from client", "to client", "all"):
                drop(cluster, which, acknowledged=which != "to client")
                await cluster.sleep(1.6 * ttl)
        assert cluster[0].statistics().raft_term == term
        assert cluster.lost_links() == lost_before

    run_cluster(scenario, 4, first=3, settings=settings, seed=seed, data_paths=True)


def test_a_client_stays_discoverable_and_keeps_following_the_state() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await join_client(cluster, CLIENT)
        await cluster.wait_until(lambda: bool(cluster[0].discovery.instances("thumbnails")), 1.0)
        await cluster.sleep(1.0)  # A connection can only be resumed after its handshake.
        lost_before = cluster.lost_links()
        for which in ("from client", "to client", "all"):
            drop(cluster, which)
            for _ in range(28):
                await cluster.sleep(0.25)
                assert cluster[0].discovery.instances("thumbnails")
            assert cluster.followed(CLIENT) is not None
        assert cluster.lost_links() == lost_before

    def services(number: int) -> list[Service]:
        return [Service("thumbnails")] * (number == CLIENT)

    run_cluster(scenario, 4, settings=SETTINGS, services=services, first=0)


def test_a_distant_client_does_not_fail_over_while_its_link_is_replaced() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(120.0)
        await start_client(cluster, CLIENT)
        await cluster.wait_until(lambda: bool(cluster[CLIENT].statistics().leader), 10.0)
        for _ in range(3):
            drop(cluster, "to client")
            for _ in range(73):
                await cluster.sleep(0.1)
                assert cluster[CLIENT].statistics().leader

    distant = FaultProfile(latency_min_ns=100_000_000, rare=False, bias=False)
    run_cluster(scenario, 4, first=3, settings=Settings.wan(), fault_profile=distant)
