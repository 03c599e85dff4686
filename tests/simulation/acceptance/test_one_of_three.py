"""One machine of three may run out of disk space, and `doctor` says when one may be lost."""

from math import inf

import pytest

import microos
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

LAN = microos.Settings.lan()


def run_low(cluster: Cluster, number: int) -> None:
    disk = cluster.machines[number].memory_disk
    disk.capacity = disk.used * 11 // 10


async def keep_publishing(cluster: Cluster, number: int, seconds: int) -> None:
    for count in range(seconds):
        await cluster[number].events.topic("order.placed", int).publish(count)
        await cluster.sleep(1.0)


async def problems(cluster: Cluster, number: int) -> dict[str, str]:
    findings = await cluster[number].monitor.findings(test_network=True, timeout=3.0)
    return {each.check: each.problem for each in findings if each.level != "info"}


def test_events_are_only_rejected_while_a_majority_is_low_on_space() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        first = cluster.leader()
        run_low(cluster, first)
        await keep_publishing(cluster, (first + 1) % 3, 14)
        second = cluster.leader()
        assert second != first

        [third] = {0, 1, 2} - {first, second}
        run_low(cluster, third)
        with pytest.raises(microos.LimitError, match="majority of the voters"):
            await keep_publishing(cluster, second, 5)

        run_low(cluster, second)
        elections = len(cluster.logged("raft.became_leader"))
        await cluster.sleep(12.0)
        await cluster[first].config.set("limit", 1)
        assert len(cluster.logged("raft.became_leader")) == elections

        for number in (second, third):
            cluster.machines[number].memory_disk.capacity = inf
        await cluster.sleep(5.0)
        await keep_publishing(cluster, first, 1)

    run_cluster(scenario, 3, settings=LAN)


def test_events_continue_when_the_leaders_disk_is_suddenly_full() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        full = cluster.leader()

        cluster.disk(full, full=True)

        await keep_publishing(cluster, (full + 1) % 3, 14)
        assert cluster.leader() != full

    run_cluster(scenario, 3, settings=LAN)


def test_an_idle_sole_voter_that_is_low_on_space_hands_over_to_a_learner() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        low = cluster.leader()

        run_low(cluster, low)
        await cluster.sleep(20.0)

        assert cluster.leader() != low
        await keep_publishing(cluster, low, 3)

    run_cluster(scenario, 2, seeds=2, settings=LAN)


@pytest.mark.parametrize("batch_window", [1.0, 14.0], ids=["voters last", "ring last"])
def test_a_growing_cluster_can_lose_its_first_machine_once_doctor_passes(
    batch_window: float,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv.bucket("carts", int).put("ann", 1, timeout=30.0)
        cluster.start(1)
        cluster.start(2)
        await cluster.ready()
        deadline = cluster.now + 30.0
        while found := await problems(cluster, 0):
            assert cluster.now < deadline, found
            await cluster.sleep(1.0)

        cluster.crash(0)

        await cluster[1].config.set("limit", 1)
        assert await cluster[1].kv.bucket("carts", int).get("ann") == 1

    ring = microos.settings.RingSettings(batch_window=batch_window, batch_window_max=batch_window)
    run_cluster(scenario, 3, first=1, seeds=1, settings=LAN.replace(ring=ring))


def test_doctor_names_a_voter_that_has_not_caught_up() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        behind = (leader + 1) % 3
        cluster.throttle(behind, 100_000)
        for _ in range(20):
            await cluster[leader].events.topic("photo.taken", bytes).publish(bytes(100_000))
        await cluster.sleep(6.0)

        found = await problems(cluster, (leader + 2) % 3)

        assert f"up to date on n{behind}" in found["quorum_at_risk"]

    run_cluster(scenario, 3, settings=LAN)
