"""A member that expects to be killed keeps its in-memory keys safe, and goes on serving them."""

import pytest

from microos._node.internals import features_of
from microos.kv import Bucket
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
