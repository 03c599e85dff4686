"""A firewall, NAT or proxy silently drops open connections, while new ones still work."""

from __future__ import annotations

from itertools import permutations

import pytest

from microos._base.duration import DerivedTimeouts
from microos._net.diagnostics import LinkLost
from microos.settings import Settings
from microos.testing._sim.network import FaultProfile
from microos.testing._sim.simulation import MILLISECOND
from tests.acceptance.test_admission import SETTINGS, form_cluster
from tests.acceptance.test_client import start_client
from tests.acceptance.test_untrusted_clients import instances, join_client, thumbnails
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

CLIENT = 3


def drop(cluster: Cluster, which: str, *, acknowledged: bool = True) -> None:
    for sender, receiver in permutations(range(CLIENT + 1), 2):
        if {"all": True, "from client": sender == CLIENT, "to client": receiver == CLIENT}[which]:
            cluster.hub.drop_connections(f"n{sender}", f"n{receiver}", acknowledged=acknowledged)


def losses_since(cluster: Cluster, start: float) -> list[object]:
    return [note for note in cluster.notes if note.at >= start and isinstance(note.what, LinkLost)]


@pytest.mark.parametrize(
    ("preset", "dialer"), [("lan", "client"), ("lan", "members"), ("wan", "client")]
)
@pytest.mark.seeds(1)
def test_the_shortest_lease_survives(preset: str, dialer: str, seed: int) -> None:
    settings = getattr(Settings, preset)()
    ttl = DerivedTimeouts(settings.raft.election_timeout_max).ttl_min

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(120.0)
        await start_client(cluster, CLIENT)
        async with cluster[CLIENT].sync.lock("primary", ttl=ttl):
            await cluster.sleep(ttl)
            for member in range(CLIENT):
                pair = f"n{CLIENT}", f"n{member}"
                cluster.hub.rejected.add(pair[::-1] if dialer == "client" else pair)
            start, term = cluster.now, cluster[0].statistics().raft_term
            for which in ("from client", "to client", "all"):
                drop(cluster, which, acknowledged=which != "to client")
                await cluster.sleep(1.6 * ttl)
        assert cluster[0].statistics().raft_term == term
        assert losses_since(cluster, start) == []

    run_cluster(scenario, 4, first=3, settings=settings, seed=seed, data_paths=True)


def test_an_untrusted_client_stays_present_and_keeps_following_the_state() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await join_client(cluster, CLIENT, "thumbnails")
        await cluster.wait_until(lambda: bool(instances(cluster, 0)), 1.0)
        start = cluster.now
        for which in ("from client", "to client", "all"):
            drop(cluster, which)
            for _ in range(28):
                await cluster.sleep(0.25)
                assert instances(cluster, 0)
            assert cluster[CLIENT]._kernel.log.followed
        assert losses_since(cluster, start) == []

    run_cluster(scenario, 4, settings=SETTINGS, services=thumbnails, first=0)


def test_a_distant_client_does_not_fail_over_while_its_link_is_replaced() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(120.0)
        await start_client(cluster, CLIENT)
        log = cluster[CLIENT]._kernel.log
        await cluster.wait_until(lambda: log.has_leader, 10.0)
        for _ in range(3):
            drop(cluster, "to client")
            for _ in range(73):
                await cluster.sleep(0.1)
                assert log.has_leader

    distant = FaultProfile(latency_min_ns=100 * MILLISECOND, rare=False, bias=False)
    run_cluster(scenario, 4, first=3, settings=Settings.wan(), fault_profile=distant)
