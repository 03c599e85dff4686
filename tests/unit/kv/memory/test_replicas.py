"""What each replica stores after expiry, deletion, transfers and repairs."""

import pytest
import trio
from msgspec.structs import replace

from microos.errors import NoQuorumError, UncertainError
from microos.kv import Bucket
from microos.ring.entry import is_tombstone, name_of, version_of, version_to_int
from microos.ring.ring import seed_of, slot_of
from microos.settings import Settings
from tests.support.scenarios.kv import (
    REPLICAS,
    bucket,
    delete_with_retries,
    fill,
    number_of_fact,
    numbered,
    owners,
    ready,
    settings_with,
)
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.kv.memory.replicas import core_of, now_of, replicas

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


@pytest.mark.guarantee("consistency-level-quorum", "Quorum writes")
@pytest.mark.guarantee("key-value-store", "Three replicas")
@pytest.mark.seeds(1)
def test_all_replicas_are_restored_after_a_crash(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        keys = [f"key {n}" for n in range(500)]
        for number in range(5):
            await fill(cluster, number, keys)
        victim = seed % 3
        watcher = 4
        cluster.crash(victim, silent=victim == 1)
        epoch = core_of(cluster, watcher).ring.number
        await cluster.wait_until(
            lambda: core_of(cluster, watcher).ring.number > epoch, 60.0, "the ring has a new epoch"
        )

        def is_replicated() -> bool:
            return all(
                len(found) == REPLICAS and all(entry is not None for entry in found)
                for found in (replicas(cluster, key) for key in keys)
            )

        took = await cluster.wait_until(is_replicated, 60.0, "every key is fully replicated")
        assert took <= 30 * cluster.bounds.T

        # With the replicas restored, a second crash loses nothing either.
        cluster.crash((victim + 1) % 5)
        for n in range(0, 500, 7):
            assert await bucket(cluster, watcher).get(keys[n]) == n

    run_cluster(scenario, seed=seed)


@pytest.mark.parametrize("ttl", [0.05, 1.0])
def test_value_expires_on_every_node_within_a_tick(ttl: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        cluster.shift_wall_clock(1, 3600.0)
        cluster.shift_wall_clock(2, -3600.0)
        tick, latency = cluster.bounds.tick, 0.02
        started = cluster.now
        await bucket(cluster, 0).put("k", 7, ttl=ttl)
        put = cluster.now

        while cluster.now < put + ttl + 0.1:
            for number in range(5):
                for consistency in ("quorum", "one"):
                    asked = cluster.now
                    item = await bucket(cluster, number, consistency=consistency).read("k")
                    if item is None:
                        assert cluster.now > started + ttl - tick
                    else:
                        assert item.value == 7
                        assert asked < put + ttl + tick
                        assert item.expires is not None
                        assert abs(started + ttl - cluster.now - item.expires) < tick + latency
            await cluster.sleep(0.005)
        assert all(entry is not None and is_tombstone(entry) for entry in replicas(cluster, "k"))
        assert not await bucket(cluster, 3).exists("k")

    run_cluster(scenario)


def check_replicas(cluster: Cluster, keys: list[str], end: float, *, slack: float = 0.0) -> None:
    """Assert that no node, owner or not, keeps a value past its expiry or drops it early."""
    tick = cluster.bounds.tick
    for key in keys:
        slot, name = slot_of(seed_of("things"), key.encode()), name_of("things", key.encode())
        for number in numbered(cluster):
            store = core_of(cluster, number).replica.store
            entry = store.get(slot, name, int(now_of(cluster, number) * 1000.0))
            if entry is not None and not is_tombstone(entry):
                assert cluster.now < end + tick + slack
            elif entry is not None:
                assert cluster.now > end - 0.05


@pytest.mark.guarantee("ttls-durability-and-memory", "TTLs")
@pytest.mark.seeds(1)
def test_expiry_time_survives_slot_transfer_and_repair(seed: int) -> None:
    keys = [f"key {n}" for n in range(60)]

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        cluster.shift_wall_clock(seed % 4, 3600.0)
        cluster.shift_wall_clock(3 - seed % 4, -3600.0)
        # Node 4 misses the writes and receives the values through repair. Node 5 joins later and
        # receives them through slot transfer.
        cluster.partition([4], [0, 1, 2, 3, 5])
        isolated = core_of(cluster, 4).me
        await cluster.wait_until(
            lambda: not any(core_of(cluster, n).is_up(isolated) for n in range(4)),
            20.0,
            "node 4 is seen dead",
        )
        started = cluster.now
        ttl = 12.0
        async with trio.open_nursery() as nursery:
            for value, key in enumerate(keys):
                nursery.start_soon(put_with, bucket(cluster, value % 4), key, value, ttl)
        slack = cluster.now - started
        await cluster.sleep(1.0)
        cluster.heal()
        cluster.start(5)
        while cluster.now < started + ttl + 1.0:
            check_replicas(cluster, keys, started + ttl, slack=slack)
            await cluster.sleep(0.05)
            if started + ttl - 2.0 < cluster.now < started + ttl - 1.0:
                assert core_of(cluster, 5).ring.slots_of(core_of(cluster, 5).me)
                assert await bucket(cluster, 4).get(keys[7]) == 7
                for key in keys:
                    assert all(entry is not None for entry in replicas(cluster, key))
        for number in range(6):
            things = bucket(cluster, number, consistency="one")
            assert [await things.get(key) for key in keys] == [None] * len(keys)

    settings = settings_with(kv={"compare_interval": 1.0}, replace_after=60.0)
    run_cluster(scenario, 6, first=5, seed=seed, settings=settings)


async def put_with(things: Bucket[int], key: str, value: int, ttl: float) -> None:
    await things.put(key, value, ttl=ttl)


@pytest.mark.guarantee("ttls-durability-and-memory", "TTLs")
@pytest.mark.slow
def test_ttl_does_not_depend_on_wall_clocks() -> None:
    hour = 3600.0
    ttl = 300.0
    wan = Settings.wan()
    settings = replace(wan, kv=replace(wan.kv, compare_interval=15.0))

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        started = cluster.now
        await bucket(cluster, 0).put("k", 7, ttl=ttl)
        cluster.shift_wall_clock(0, hour)
        cluster.shift_wall_clock(1, -hour)
        await cluster.sleep(ttl / 2)
        cluster.start(2)
        await cluster.sleep(ttl / 4)
        item = await bucket(cluster, 2).read("k")
        assert item is not None
        assert abs(started + ttl - cluster.now - (item.expires or 0.0)) < 0.1

        await cluster.sleep(started + ttl - 0.05 - cluster.now)
        assert [await bucket(cluster, n).get("k", consistency="one") for n in range(3)] == [7] * 3
        await cluster.sleep(started + ttl + 0.1 - cluster.now)
        assert [await bucket(cluster, n).get("k", consistency="one") for n in range(3)] == [
            None
        ] * 3
        assert all(entry is None or is_tombstone(entry) for entry in replicas(cluster, "k"))

    run_cluster(scenario, 3, first=2, seeds=1, settings=settings, within=2 * hour)


@pytest.mark.parametrize("away", [1.5, 15.0])
def test_replica_that_missed_a_delete_does_not_restore_the_value(away: float) -> None:
    """The replica comes back either while it is still an owner or after it has been replaced."""

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        keys = [f"key {n}" for n in range(40)]
        await fill(cluster, 0, keys)
        await fill(cluster, 1, keys)
        written = [n for n in range(40) if n % 5 < 2]
        lost = owners(cluster, keys[0])[0]
        others = [n for n in range(5) if n != lost]
        cluster.partition([lost], others)
        await cluster.sleep(0.3)
        for n in written:
            await delete_with_retries(cluster, bucket(cluster, others[n % 4]), keys[n])
        stale = bucket(cluster, lost, consistency="one")
        assert await stale.get(keys[0]) == 0
        await cluster.sleep(away)
        cluster.heal()

        healed = cluster.now
        while cluster.now < healed + 30 * cluster.bounds.T:
            for n in written[:4]:
                assert await bucket(cluster, others[n % 4]).get(keys[n], timeout=10.0) is None
            await cluster.sleep(0.25)
        for number in range(5):
            for consistency in ("quorum", "one"):
                things = bucket(cluster, number, consistency=consistency)
                assert [await things.get(keys[n]) for n in written] == [None] * len(written)
        for n in written:
            found = replicas(cluster, keys[n])
            assert len({version_of(entry) for entry in found}) == 1
            assert all(entry is not None and is_tombstone(entry) for entry in found)

    run_cluster(scenario)


def test_delete_during_a_slot_transfer_is_not_undone() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        keys = [f"key {n}" for n in range(400)]
        for number in range(5):
            await fill(cluster, number, keys)
        cluster.start(5)
        watched = core_of(cluster, 0)
        joint: dict[str, None] = {}
        for key in keys:
            slot = slot_of(seed_of("things"), key.encode())
            if not joint:
                await cluster.wait_until(
                    lambda: any(len(chain) == 2 for chain in watched.ring.replica_sets),
                    30.0,
                    "the ring is joint",
                )
            if len(watched.ring.replica_sets[slot]) == 2:
                joint[key] = None
                await bucket(cluster, 3).delete(key)
        assert joint
        await ready(cluster)
        await cluster.sleep(10 * cluster.bounds.T)

        for number in range(6):
            things = bucket(cluster, number, consistency="one")
            assert [await things.get(key) for key in joint] == [None] * len(joint)

    settings = settings_with(kv={"transfer_rate": 64 * 1024})
    run_cluster(scenario, 6, first=5, settings=settings)


@pytest.mark.guarantee("consistency-level-one", "Writes and convergence")
@pytest.mark.parametrize("duration", [2.0, 12.0])
def test_replicas_converge_to_the_highest_version_after_a_partition(duration: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        keys = [f"key {n}" for n in range(40)]
        written: dict[str, dict[int, int]] = {key: {} for key in keys}
        uncertain: dict[str, dict[int, int]] = {key: {} for key in keys}

        async def write(number: int) -> None:
            things = bucket(cluster, number, consistency="one")
            for index, key in enumerate(keys):
                value = 100 * index + number
                try:
                    written[key][await things.put(key, value, timeout=1.0)] = value
                except UncertainError as error:
                    uncertain[key][number_of_fact(error)] = value
                except NoQuorumError:
                    pass  # None of the key's owners is on this side of the partition.

        cluster.partition([0, 1, 2], [3, 4])
        await cluster.sleep(0.5)
        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(write, number)
        assert all(written.values())
        assert any({v % 100 for v in found.values()} >= {0, 3} for found in written.values())
        await cluster.sleep(duration)
        cluster.heal()
        await ready(cluster)
        await cluster.sleep(30 * cluster.bounds.T)

        for key, found in written.items():
            kept = {version_to_int(version_of(entry)) for entry in replicas(cluster, key)}
            [highest] = kept
            # An unacknowledged write may have taken effect too.
            assert highest == max(found) or (highest > max(found) and highest in uncertain[key])
            for number in range(5):
                item = await bucket(cluster, number, consistency="one").read(key)
                assert item is not None
                value = {**found, **uncertain[key]}[highest]
                assert (item.version, item.value) == (highest, value)

    run_cluster(scenario)
