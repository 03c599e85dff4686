"""A cluster that spans regions 80 ms apart survives partitions between them."""

from collections import Counter
from collections.abc import Iterable

import pytest
from msgspec.structs import replace

import microos
from microos.errors import MicroosError, NoQuorumError
from tests.support.scenarios.work import AGAIN, Work, spread_calls
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

ZONES = ("eu/a", "eu/b", "eu/a", "us/a", "us/b", "us/a")
KEYS = range(12)


async def ready(cluster: Cluster) -> None:
    """Wait until the cluster is ready and every key is fully replicated."""
    await cluster.ready(60.0)
    await cluster.wait_until(
        lambda: all(node.kv.statistics().under_replicated == 0 for node in cluster.nodes), 60.0
    )


def region_of(zone: str) -> str:
    return zone.partition("/")[0]


async def call_from_all(cluster: Cluster) -> None:
    """Assert that calls are served in the caller's region, without cross-region latency."""
    for caller in range(len(ZONES)):
        spread_calls(cluster[caller])
        for number in range(5):
            started = cluster.now
            machine, _ = await cluster[caller].call(AGAIN, number)
            assert region_of(ZONES[machine]) == region_of(ZONES[caller])
            assert cluster.now - started < 0.04


async def put(cluster: Cluster, machine: int, value: int) -> set[int]:
    """Write every key, and return the keys whose write was acknowledged."""
    done = set()
    for key in KEYS:
        try:
            await cluster[machine].kv.bucket("carts", int).put(str(key), value, timeout=1.0)
            done.add(key)
        except NoQuorumError:
            pass
    return done


async def hold(cluster: Cluster, machine: int, wait: float = 30.0) -> int:
    """Acquire and release a lock, and return its fencing token."""
    async with cluster[machine].sync.lock("ledger", wait=wait) as lease:
        return lease.token


def regions_of(cluster: Cluster, nodes: Iterable[str]) -> Counter[str]:
    """Count the given nodes, identified by name or ID, per region."""
    zones = {}
    for machine in cluster.machines:
        assert machine.node is not None
        zones[machine.name] = zones[machine.node.id] = ZONES[machine.number]
    return Counter(region_of(zones[node]) for node in nodes)


@pytest.mark.seeds(1)
def test_both_regions_keep_working_through_a_partition_and_lose_nothing(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)

        def voters() -> Counter[str]:
            return regions_of(cluster, cluster[0].statistics().voters)

        await cluster.wait_until(lambda: sorted(voters().values()) == [2, 3], 60.0)
        # Config and locks need a quorum of voters, which only `major` has.
        major, minor = (cluster.regions()[region] for region, _ in voters().most_common())
        for [row] in (await cluster.ask(0, "ring", slots=True))["slots"]:
            assert len(regions_of(cluster, row)) == 2
        await call_from_all(cluster)
        assert await put(cluster, minor[0], 0) == {*KEYS}
        token = await hold(cluster, minor[0])

        cluster.partition(major, minor)
        await call_from_all(cluster)
        token_after = await hold(cluster, major[0])
        assert token_after > token
        await cluster[major[0]].config.set("limit", 1)
        with pytest.raises(MicroosError):
            await cluster[minor[0]].config.set("limit", 2, timeout=5.0)
        with pytest.raises(MicroosError):
            await hold(cluster, minor[0], wait=5.0)
        # Each key stays available in the region that holds two of its three replicas.
        in_major, in_minor = await put(cluster, major[0], 1), await put(cluster, minor[0], 2)
        assert in_major and in_minor and not in_major & in_minor and in_major | in_minor == {*KEYS}
        await call_from_all(cluster)

        cluster.heal()
        await ready(cluster)
        for machine in (major[1], minor[1]):
            carts = cluster[machine].kv.bucket("carts", int)
            for key in KEYS:
                assert await carts.get(str(key)) == (1 if key in in_major else 2)
            assert await hold(cluster, machine) > token_after
        await cluster[minor[0]].config.set("rate", 3)
        await cluster.wait_until(
            lambda: all(
                (node.config.get("limit"), node.config.get("rate")) == (1, 3)
                for node in cluster.nodes
            ),
            5.0,
        )
        await call_from_all(cluster)

    work = Work(0, 1, 3, 4)
    settings = microos.Settings.wan()
    run_cluster(scenario, 6, seed=seed, settings=settings, services=work, zones=ZONES)


@pytest.mark.parametrize("stores_keys", [False, True])
def test_one_node_in_a_third_region_keeps_the_cluster_working_when_any_region_is_lost(
    stores_keys: bool,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        ring = replace(cluster.settings.ring, zone="asia/a", participate=stores_keys)
        cluster.start(4, ring=ring)
        await ready(cluster)
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 5, 60.0)

        for region in cluster.regions().values():
            others = [number for number in range(5) if number not in region]
            cluster.partition(region, others)
            await cluster[others[0]].config.set("lost", region, timeout=2 * cluster.bounds.E)
            if stores_keys:
                assert await put(cluster, others[0], region[0]) == {*KEYS}
            cluster.heal()
            await ready(cluster)

        assert cluster[0].config.get("lost") == [4]

    zones = ("eu/a", "eu/b", "us/a", "us/b", "asia/a")
    run_cluster(scenario, 5, first=4, settings=microos.Settings.wan(), zones=zones)


@pytest.mark.seeds(1)
def test_a_region_rejoins_after_its_nodes_were_replaced_and_forgotten(seed: int) -> None:
    zones = [f"{region}/{zone}" for zone in "abc" for region in ("eu", "us", "asia")]
    servers, callers = (6, 7, 8), (3, 4, 5)
    locate = microos.remote("atlas.locate", returns=int)
    locate_later = microos.remote("atlas.locate_later", returns=int)

    def services(machine: int) -> list[microos.Service]:
        atlas = microos.Service("atlas")

        @atlas.rpc
        async def locate() -> int:
            return machine

        @atlas.task
        async def locate_later() -> int:
            return machine

        return [atlas] if machine in servers else []

    async def scenario(cluster: Cluster) -> None:
        def has_voters(*counts: int) -> bool:
            names = cluster[cluster.leader()].statistics().voters
            regions = Counter(region_of(zones[int(name.removeprefix("n"))]) for name in names)
            return sorted(regions.values()) == [*counts]

        async def call_locally(seconds: int) -> None:
            for _ in range(seconds):
                for caller, server in zip(callers, servers, strict=True):
                    assert await cluster[caller].call(locate) == server
                await cluster.sleep(1.0)

        for number in servers:
            cluster.start(number, client=True)
        await ready(cluster)
        await cluster.wait_until(lambda: has_voters(1, 2, 2), 60.0)
        island = cluster.regions()[region_of(zones[cluster.leader()])]
        others = [number for number in range(len(zones)) if number not in island]
        inside, outside = cluster[island[-1]], cluster[others[-1]]
        assert await put(cluster, island[-1], 0) == {*KEYS}
        await inside.kv.bucket("carts", int).put("deleted", 0)
        await inside.kv.bucket("orders", int, durable=True).incr("total")
        stranded = await inside.tasks.enqueue(locate_later, delay=1.0)

        cluster.partition(island, others)
        await call_locally(50)
        assert cluster[others[0]].statistics().voters_may_fail == 1
        assert len(inside.members()) == len(island)
        assert len(outside.members()) == len(others)
        assert await outside.tasks.get(stranded.id, locate_later).result(timeout=1.0) in others
        assert await put(cluster, others[-1], 1) == {*KEYS}
        await outside.kv.bucket("carts", int).delete("deleted")
        await outside.kv.bucket("orders", int, durable=True).incr("total")

        cluster.heal()
        await call_locally(10)
        await ready(cluster)
        await cluster.wait_until(lambda: has_voters(1, 2, 2), 60.0)
        for key in KEYS:
            assert await inside.kv.bucket("carts", int).get(str(key)) == 1
            owners = cluster.replica_owners("carts", str(key))
            assert len({region_of(zones[owner]) for owner in owners}) == 3
        assert await inside.kv.bucket("carts", int).get("deleted") is None
        assert await inside.kv.bucket("orders", int, durable=True).get("total") == 2
        task = await inside.tasks.enqueue(locate_later)
        assert await task.result(timeout=5.0) in island

    # With `wan`, the same takes a cut of more than a day.
    settings = microos.Settings.lan(gossip={"reconnect_timeout": 20.0}, raft={"dead_after": 10.0})
    run_cluster(scenario, 9, seed=seed, first=6, settings=settings, services=services, zones=zones)


@pytest.mark.seeds(1)
def test_clients_write_without_a_detour_through_another_region(seed: int) -> None:
    clients = range(3, 6)

    async def scenario(cluster: Cluster) -> None:
        async def check_latency() -> None:
            for client in clients:
                bucket = cluster[client].kv.bucket("orders", int, durable=True)
                await bucket.put("first", 0)  # This one also opens a session.
                started = cluster.now
                await bucket.put("second", 0)
                round_trips = 1 if client % 3 == cluster.leader() else 2
                assert cluster.now - started < 0.08 * round_trips + 0.06

        await ready(cluster)
        for client in clients:
            cluster.start(client, client=True)
        await ready(cluster)
        assert [cluster.followed(client) for client in clients] == [0, 1, 2]
        await check_latency()

        for member in range(3):  # Each restart drives a region's clients abroad.
            await cluster.stop(member)
            cluster.start(member)
            await ready(cluster)
        await cluster.wait_until(
            lambda: all(cluster.followed(each) in (each % 3, cluster.leader()) for each in clients),
            40.0,
        )
        await check_latency()

    zones = ("eu/a", "us/a", "asia/a", "eu/b", "us/b", "asia/b")
    run_cluster(scenario, 6, seed=seed, first=3, settings=microos.Settings.wan(), zones=zones)
