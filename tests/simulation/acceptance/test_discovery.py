"""Acceptance tests for service discovery and membership on simulated clusters."""

import time
from collections.abc import Callable

import pytest

from microos.discovery import MemberState
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def serving(cluster: Cluster, number: int, service: str) -> tuple[str, ...]:
    """Return the names of the nodes that serve `service`, as machine `number` sees them."""
    return tuple(sorted(i.name for i in cluster[number].discovery.instances(service)))


def all_nodes_see(cluster: Cluster, service: str, *names: str) -> Callable[[], bool]:
    return lambda: all(
        serving(cluster, m.number, service) == names for m in cluster.machines if m.running
    )


@pytest.mark.slow
@pytest.mark.system
def test_twenty_nodes_learn_of_a_new_service_within_one_gossip_spread_plus_a_second() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster[17].discovery.announce("orders", version="2", endpoints=("place", "cancel"))

        seen = all_nodes_see(cluster, "orders", "n17")
        await cluster.wait_until(
            seen, cluster.bounds.G + 1.0, "all nodes have discovered the service"
        )

        for node in cluster.nodes:
            (instance,) = node.discovery.instances("orders")
            assert (instance.node, instance.version) == (cluster[17].id, "2")
            assert instance.address == cluster[17].address
            assert node.discovery.endpoints("orders") == ("cancel", "place")

    run_cluster(scenario, 20)


@pytest.mark.slow
@pytest.mark.usefixtures("traced_clusters")
def test_reading_instances_sends_nothing_and_runs_no_task() -> None:
    def traced(*, reading: bool) -> tuple[str, int]:
        frames = [0]

        async def scenario(cluster: Cluster) -> None:
            await cluster.ready()
            cluster[0].discovery.announce("orders", endpoints=("place",))
            counted = cluster.count_frames()
            for _ in range(100):
                for node in cluster.nodes if reading else ():
                    for service in (*node.discovery.services(), "unknown"):
                        node.discovery.instances(service)
                        node.discovery.endpoints(service)
                await cluster.sleep(0.01)
            frames[0] = counted.total()
            assert cluster[2].discovery.services() == ("orders",)

        cluster = run_cluster(scenario, 3)
        return cluster.sim.trace_hash(), frames[0]

    # Identical trace hashes prove that reading sends no frames and runs no tasks.
    assert traced(reading=True) == traced(reading=False)


@pytest.mark.slow
def test_joining_node_and_cluster_learn_of_each_others_services() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster[0].discovery.announce("before")
        await cluster.sleep(1.0)
        cluster.start(3)
        await cluster.wait_until(lambda: len(cluster.nodes) == 4, 1.0)
        cluster[3].discovery.announce("newcomer")  # It hasn't contacted any peer yet.
        joined = cluster.bounds.G + 1.0
        await cluster.wait_until(all_nodes_see(cluster, "newcomer", "n3"), joined)
        await cluster.wait_until(all_nodes_see(cluster, "before", "n0"), joined)

        cluster[0].discovery.announce("after")
        cluster[3].discovery.announce("newest")

        await cluster.wait_until(all_nodes_see(cluster, "after", "n0"), joined)
        await cluster.wait_until(all_nodes_see(cluster, "newest", "n3"), joined)
        assert cluster[3].discovery.services() == ("after", "before", "newcomer", "newest")

    run_cluster(scenario, 4, first=3)


def is_complete(cluster: Cluster) -> bool:
    """Return whether every running node sees exactly the running nodes as alive."""
    running = sorted(m.name for m in cluster.machines if m.running)
    return all(
        sorted(m.name for m in node.members() if m.state == MemberState.ALIVE) == running
        for node in cluster.nodes
    ) and len(cluster.nodes) == len(running)


@pytest.mark.slow
def test_restarted_seed_rejoins_its_cluster() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        # A node that loses its disk comes back as a new member, so only one of them does.
        for number, silent, disk in ((0, False, True), (1, True, True), (2, True, False)):
            cluster[number].discovery.announce("orders")
            cluster.crash(number, silent=silent)
            await cluster.sleep(1.0)
            cluster.restart(number, disk=disk)
            await cluster.wait_until(
                lambda: is_complete(cluster), 10 * cluster.bounds.T, "all nodes see each other"
            )
            cluster[number].discovery.announce("orders")
            # Don't stop the next node until this one is a voter again.
            await cluster.ready(60.0)

        assert [m.boot for m in cluster.machines] == [2, 2, 2, 1, 1]
        await cluster.wait_until(all_nodes_see(cluster, "orders", "n0", "n1", "n2"), 2.0)
        assert len({node.statistics().cluster for node in cluster.nodes}) == 1

    run_cluster(scenario, 5)


@pytest.mark.slow
@pytest.mark.parametrize("away", [0.5, 20.0])
def test_cluster_recovers_after_all_seeds_restart_simultaneously(away: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        ids = [node.id for node in cluster.nodes]
        await cluster[3].config.set("ledger", 1)
        for number in range(3):
            cluster.crash(number)
        await cluster.sleep(away)
        for number in range(3):
            cluster.restart(number)

        await cluster.wait_until(
            lambda: is_complete(cluster), 10 * cluster.bounds.T, "all nodes see each other"
        )

        assert [m.boot for m in cluster.machines] == [2, 2, 2, 1, 1]
        assert [node.id for node in cluster.nodes] == ids
        await cluster.ready()
        state = await cluster[0].config.read_latest("ledger")
        assert state.value == 1

    run_cluster(scenario, 5)


@pytest.mark.slow
@pytest.mark.parametrize("silent", [False, True])
def test_watch_reports_a_crashed_and_a_left_instance_once_each(silent: bool) -> None:
    async def follow(cluster: Cluster, number: int, seen: list[tuple[str, ...]]) -> None:
        async with cluster[number].discovery.watch("orders") as states:
            async for state in states:
                alive = tuple(sorted(i.name for i in state if i.state == "alive"))
                if [alive] != seen[-1:]:
                    seen.append(alive)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (1, 2):
            cluster[number].discovery.announce("orders")
        await cluster.wait_until(all_nodes_see(cluster, "orders", "n1", "n2"), 2.0)
        seen: list[tuple[str, ...]] = []
        cluster.start_soon(lambda: follow(cluster, 0, seen))
        await cluster.sleep(0.1)
        bounds = cluster.bounds

        cluster.crash(1, silent=silent)
        crashed = all_nodes_see(cluster, "orders", "n2")
        await cluster.wait_until(
            crashed, bounds.S + bounds.T + bounds.G, "the crashed instance is removed"
        )
        await cluster.leave(2)
        await cluster.wait_until(
            all_nodes_see(cluster, "orders"), bounds.G, "the instance that left is removed"
        )
        await cluster.sleep(1.0)

        assert seen == [("n1", "n2"), ("n2",), ()]
        for node in cluster.nodes:
            states = {m.name: m.state for m in node.members()}
            assert (states["n1"], states["n2"]) == (MemberState.DEAD, MemberState.LEFT)

    run_cluster(scenario, 5)


@pytest.mark.bench
@pytest.mark.slow
def test_reading_one_of_a_thousand_services_is_fast() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number, node in enumerate(cluster.nodes):
            for service in range(250):
                node.discovery.announce(f"service-{number}-{service}")
        discovery = cluster[0].discovery
        await cluster.wait_until(
            lambda: len(discovery.services()) == 1000, 10.0, "all services are known"
        )

        started = time.perf_counter()
        for service in range(1000):
            assert len(discovery.instances(f"service-{service % 4}-{service // 4}")) == 1
        took = (time.perf_counter() - started) / 1000

        print(f"discovery.instances {took * 1e6:.2f} us (budget: 50 us)")
        assert took < 5e-3  # Only fail on a gross slowdown.

    run_cluster(scenario, 4)
