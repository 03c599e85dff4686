"""Empty nodes create no cluster while one that may hold data is silent, or a cluster is known."""

from typing import Any

import pytest

from microos._base.security.keyring import format_key
from microos.settings import GossipSettings, Settings
from microos.testing._sim.machine import PORT
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def cluster_ids(cluster: Cluster) -> set[str]:
    return {node.statistics().cluster for node in cluster.nodes}


async def lose_disks(cluster: Cluster, count: int, *, down_for: float) -> None:
    for number in range(count):
        cluster.crash(number)
    await cluster.sleep(down_for)
    for number in range(count):
        cluster.restart(number, disk=False)
    await cluster.sleep(12.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "silence"),
    [
        (3, "stopped"),
        pytest.param(5, "cut off", marks=pytest.mark.slow),
        pytest.param(4, "stopped, behind one name", marks=pytest.mark.slow),
    ],
)
def test_new_machines_wait_for_the_seed_that_has_the_data(size: int, silence: str) -> None:
    async def resolve(name: str) -> list[str]:
        return [f"10.0.0.{number + 1}" for number in range(size)]

    async def scenario(cluster: Cluster) -> None:
        settings: dict[str, Any] = {"seeds": cluster.seeds}
        if "name" in silence:
            settings = {"seeds": (f"all:{PORT}",), "bootstrap_expect": size - 1}
            cluster.hub.resolvers |= {f"n{number}": resolve for number in range(size)}
        cluster.start(0, seeds=())
        await cluster.ready()
        await cluster[0].config.set("orders", 100)
        if "stopped" in silence:
            await cluster.stop(0)
        else:
            cluster.partition([0], range(1, size))

        for number in range(1, size):
            cluster.start(number, **settings)
        await cluster.sleep(15.0)
        for number in range(1, size):
            _, _, awaited = cluster[number].statistics().reason.partition("waiting for")
            assert "10.0.0.1" in awaited
            assert "10.0.0.2" not in awaited
            assert "MICROOS_BOOTSTRAP=solo" in awaited

        if "stopped" in silence:
            cluster.start(0, **settings)
        cluster.heal()
        await cluster.ready()
        assert [node.config.get("orders") for node in cluster.nodes] == [100] * size

    run_cluster(scenario, size, first=0, seeds=size)


@pytest.mark.slow
def test_one_node_can_found_a_cluster_deliberately_which_then_restarts_without_a_seed() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(1)
        cluster.start(2, bootstrap="solo")
        await cluster.ready()
        founded = cluster_ids(cluster)

        for number in (1, 2):
            cluster.crash(number)
            cluster.start(number, bootstrap="seeds")
        await cluster.ready()
        assert cluster_ids(cluster) == founded

    run_cluster(scenario, 3, first=0)


@pytest.mark.slow
@pytest.mark.seeds(1)
@pytest.mark.parametrize("down_for", [0.1, 2.0, 70.0])  # The last outlasts any backoff.
@pytest.mark.parametrize(
    ("seeds", "first"), [(1, {}), (1, {"bootstrap": "solo"}), (1, {"seeds": ()}), (2, {})], ids=str
)
def test_seeds_that_all_return_empty_join_the_member_that_is_left(
    seeds: int, first: dict[str, Any], down_for: float, seed: int
) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, **first)
        for number in range(1, seeds + 1):
            cluster.start(number)
        await cluster.ready()
        before = cluster_ids(cluster)

        await lose_disks(cluster, seeds, down_for=down_for)

        assert cluster_ids(cluster) == before

    settings = Settings(
        gossip=GossipSettings(reconnect_interval=30.0), secret=format_key(bytes(32))
    )
    run_cluster(scenario, seeds + 1, first=0, seeds=seeds, seed=seed, settings=settings)


@pytest.mark.slow
@pytest.mark.parametrize("addresses", ["same", "new"])
@pytest.mark.parametrize(("seeds", "survivors"), [(1, 2), (3, 1)])
def test_seeds_that_return_empty_soon_after_a_power_cut_join_the_survivors(
    seeds: int, survivors: int, addresses: str, seed: int
) -> None:
    size = seeds + survivors
    machines = {f"n{number}": number for number in range(seeds)}
    joining = {"seeds": tuple(f"{name}:{PORT}" for name in machines), "bootstrap_expect": seeds}

    async def resolve(name: str) -> list[str]:
        return [f"10.0.0.{machines[name] + 1}"]

    async def scenario(cluster: Cluster) -> None:
        cluster.hub.resolvers |= {f"n{number}": resolve for number in range(size + seeds)}
        for number in range(size):
            cluster.start(number, **joining)
        await cluster.ready()
        await cluster.sleep(3.0)
        before = cluster_ids(cluster)

        for number in range(seeds):
            cluster.crash(number, silent=True)
        await cluster.sleep(0.1 + seed % 10)
        for name, number in machines.items():
            if addresses == "same":
                cluster.restart(number, disk=False)
            else:
                machines[name] = size + number
                cluster.start(size + number, name=name, **joining)
        await cluster.sleep(8.0)

        assert cluster_ids(cluster) == before

    settings = Settings.lan(gossip={"reconnect_interval": 30.0})
    run_cluster(scenario, size + seeds, first=0, settings=settings)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [1, 2])
def test_an_observer_of_a_lost_cluster_prevents_a_new_one_until_it_stops(seeds: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(seeds, data_dir=None, raft=Settings.local(raft={"observer": True}).raft)
        await cluster.ready()

        await lose_disks(cluster, seeds, down_for=5.0)

        assert f"cluster that is known to {cluster[seeds].name}" in cluster[0].statistics().reason
        cluster.crash(seeds)
        await cluster.ready()

    run_cluster(scenario, seeds + 1, first=seeds, seeds=seeds)


def test_a_seed_that_only_joins_is_named() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(2, bootstrap="join")
        await cluster.sleep(8.0)

        assert "waiting for n2 to take part" in cluster[0].statistics().reason
        advice = [each.advice for each in await cluster[0].monitor.findings()]
        assert not any("recover" in each or "don't stop" in each for each in advice)

    run_cluster(scenario, 3, first=2)
