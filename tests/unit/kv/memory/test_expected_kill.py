"""A member that expects to be killed keeps its in-memory keys safe, and goes on serving them."""

from collections.abc import Iterable
from contextlib import nullcontext, suppress

import pytest

from microos._node.internals import features_of
from microos.errors import UnavailableError
from microos.kv import Bucket
from microos.ring.entry import name_of, slot_of_name, version_bytes
from microos.ring.messages import PaxosPrepare
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def results(cluster: Cluster, number: int = 0) -> Bucket[str]:
    return cluster[number].kv.bucket("results", str)


async def expect_kill(cluster: Cluster, number: int, is_expected: bool = True) -> None:
    async def announce() -> None:
        features_of(cluster[number]).kernel.shutdown.expect_kill(is_expected)

    features_of(cluster[number]).kernel.tasks.spawn(announce)
    await cluster.sleep(1.0)


def owner_count(cluster: Cluster) -> int:
    return len(features_of(cluster[0]).kernel.ring.current()[0].holdings)


async def cut_power_and_restart(cluster: Cluster) -> None:
    cluster.crash(0)
    await cluster.sleep(20.0)
    cluster.start(0)
    await cluster.machines[0].opened.wait()
    await cluster.ready()


def test_the_only_member_keeps_every_write_even_across_a_power_cut() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await results(cluster).put("before", "kept")
        await results(cluster).put("deleted", "gone")
        await expect_kill(cluster, 0)
        await results(cluster).put("brief", "gone", ttl=10.0)
        await results(cluster).delete("deleted")
        await results(cluster).put("during", "kept", ttl=600.0)

        await cut_power_and_restart(cluster)

        found = await results(cluster).get_many(["before", "deleted", "brief", "during"])
        assert found == {"before": "kept", "during": "kept"}

    run_cluster(scenario, 1)


def test_the_file_is_distrusted_again_once_it_is_no_longer_synced() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await results(cluster).put("deleted", "gone")
        await expect_kill(cluster, 0)
        await expect_kill(cluster, 0, False)
        await results(cluster).delete("deleted")

        await cut_power_and_restart(cluster)

        assert await results(cluster).get("deleted") is None

    run_cluster(scenario, 1)


def test_one_of_several_members_hands_its_keys_over_and_can_take_them_back() -> None:
    keys = [f"key {number}" for number in range(20)]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: owner_count(cluster) == 3, 60.0)
        for value, is_expected, owners in [("away", True, 2), ("back", False, 3)]:
            await expect_kill(cluster, 2, is_expected)
            for key in keys:
                await results(cluster, 2).put(key, value)
            await cluster.wait_until(lambda count=owners: owner_count(cluster) == count, 60.0)  # type: ignore[misc]
            assert await results(cluster, 2).get_many(keys) == dict.fromkeys(keys, value)

        await cluster.sleep(30.0)
        await cluster.stop(0)
        assert await results(cluster, 2).get_many(keys) == dict.fromkeys(keys, "back")
        assert cluster[2].kv.last_loss() is None

    run_cluster(scenario, 3)


def test_members_that_all_expect_it_keep_serving() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await results(cluster).put("before", "kept")
        for number in range(3):
            await expect_kill(cluster, number)
        await cluster.sleep(60.0)

        await results(cluster).put("during", "kept")
        assert len(await results(cluster, 1).get_many(["before", "during"])) == 2

    run_cluster(scenario, 3)


async def keep_synced(cluster: Cluster, numbers: Iterable[int], is_wanted: bool = True) -> None:
    """Have members mirror their replicas, as in a stop whose handover doesn't end."""
    for number in numbers:
        cluster[number].kv._buckets.driver.mirror.keep_synced(is_wanted)
    await cluster.sleep(1.0)


async def crash_all_and_restart(cluster: Cluster, numbers: list[int], *, power: bool) -> None:
    for number in range(3):
        cluster.crash(number, power=power)
    cluster.heal()
    await cluster.sleep(5.0)
    for number in numbers:
        cluster.start(number)
    await cluster.sleep(120.0)


@pytest.mark.parametrize("power", [False, True], ids=["kill", "power-cut"])
@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_a_file_that_has_missed_writes_brings_back_no_old_value(
    is_withdrawn: bool, power: bool
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: owner_count(cluster) == 3, 60.0)
        await results(cluster).put_many({"deleted": "old", "overwritten": "old"})
        await keep_synced(cluster, range(3))
        await keep_synced(cluster, [1], not is_withdrawn)
        cluster.partition([2], [0, 1])
        await cluster.sleep(4.0)
        await results(cluster).delete("deleted")
        await results(cluster).put("overwritten", "new")

        await crash_all_and_restart(cluster, [1, 2], power=power)

        with suppress(UnavailableError) if is_withdrawn else nullcontext():
            found = await results(cluster, 2).get_many(["deleted", "overwritten"])
            assert found == ({} if is_withdrawn else {"overwritten": "new"})

    run_cluster(scenario, 3)


@pytest.mark.parametrize("power", [False, True], ids=["kill", "power-cut"])
def test_a_promise_that_changes_no_entry_outlasts_the_kill(power: bool) -> None:
    name = name_of("results", b"key")
    slot = slot_of_name(name)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: owner_count(cluster) == 3, 60.0)
        await keep_synced(cluster, range(3))
        driver = cluster[0].kv._buckets.driver
        core = driver.core
        stamp = driver.latest_timestamp() + 1
        ballot = version_bytes(stamp, 0)
        prepare = PaxosPrepare(core.me.boot, core.ring.revision, stamp, slot, name, ballot)
        driver.serve(prepare, core.me.node_id, print, 1000.0)
        assert core.replica.promises.promised(slot, name) == ballot

        await crash_all_and_restart(cluster, [0, 1, 2], power=power)

        assert cluster[0].kv._buckets.driver.core.replica.promises.promised(slot, name) >= ballot

    run_cluster(scenario, 3)
