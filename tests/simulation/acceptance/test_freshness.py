"""A node reports its replica as stale until it has caught up, and only then."""

import pytest

import microos
from tests.support.scenarios.roles import start_cluster, with_three_voters
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import tune

pytestmark = [pytest.mark.sim]

ROLES = ["voter", "learner", "observer", "client"]
FAULTS = ["partition", "pause", "restart", "snapshot"]


@pytest.mark.repetitive
@pytest.mark.guarantee("config-and-locks", "Reads and staleness")
@pytest.mark.sampled(("role", "fault"), [(role, fault) for role in ROLES for fault in FAULTS], 3)
def test_a_node_is_stale_until_it_has_caught_up(role: str, fault: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        number = await start_cluster(cluster, role, voters=3)
        leader = cluster[cluster.leader()]
        await cluster[number].config.set("enabled", True)
        if fault == "pause":
            cluster.pause(number, 6.0)
        elif fault == "restart":
            await cluster.sleep(1.0)
            cluster.crash(number, power=False)
        else:
            cluster.partition([number], [other for other in range(4) if other != number])
        for count in range(16):
            await leader.config.set(f"padding{count % 8}", f"{count:8}" * 4000)
        await leader.config.set("enabled", False)
        await cluster.sleep(5.5)

        cluster.set_fault_profile(latency=0.02)
        cluster.heal()
        if fault == "restart":
            cluster.restart(number)
            await cluster.machines[number].opened.wait()
        config = cluster[number].config

        def is_fresh() -> bool:
            item = config.read("enabled")
            [source] = config.sources()
            assert item.is_stale or item.value is False
            assert item.is_stale == (source.state == "stale") == bool(source.error)
            return not item.is_stale

        await cluster.wait_until(is_fresh, 20.0)

    settings = microos.Settings.lan()
    if fault == "snapshot":
        settings = tune(settings, raft={"snapshot_after_entries": 5, "trailing_bytes": 1024})
    run_cluster(scenario, 4, first=0, settings=with_three_voters(settings))


@pytest.mark.slow
@pytest.mark.guarantee("config-and-locks", "Reads and staleness")
@pytest.mark.parametrize("role", ["voter", "client"])
def test_a_node_that_keeps_up_with_a_busy_cluster_is_never_stale(role: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        number = await start_cluster(cluster, role, voters=3)
        leader = cluster[cluster.leader()]
        cluster.set_fault_profile(latency=0.02)

        async def write() -> None:
            while True:
                await leader.config.set("count", cluster.now)

        for _ in range(3):
            cluster.start_soon(write)
        until = cluster.now + 8.0
        while cluster.now < until:
            assert not cluster[number].config.read("count").is_stale
            await cluster.sleep(0.005)

    run_cluster(scenario, 4, first=0, settings=microos.Settings.lan())


@pytest.mark.slow
@pytest.mark.guarantee("config-and-locks", "Reads and staleness")
def test_a_client_is_stale_while_its_only_member_is_behind() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster[await start_cluster(cluster, "client", voters=3)]
        leader = cluster.leader()
        behind = (leader + 1) % 3
        cluster.partition([3], [other for other in range(3) if other != behind])
        await client.config.set("enabled", True, timeout=20.0)
        cluster.disk(behind, stalled=True)
        await cluster[leader].config.set("enabled", False)
        await cluster.sleep(5.0)

        until = cluster.now + 10.0
        while cluster.now < until:
            for node in (client, cluster[behind]):
                item = node.config.read("enabled")
                assert item.is_stale or item.value is False
            await cluster.sleep(0.05)
        cluster.disk(behind, stalled=False)
        await cluster.wait_until(lambda: not client.config.read("enabled").is_stale, 10.0)
        assert client.config.get("enabled") is False

    run_cluster(scenario, 4, first=0, settings=microos.Settings.lan())
