"""A restore happens on all nodes or on none, whatever fails at whichever step."""

from contextlib import suppress
from itertools import product
from math import inf

import pytest
import trio

import microos
from microos.kv import Bucket
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import tune

pytestmark = [pytest.mark.sim, pytest.mark.slow]

ENTRIES = 5
"""Those of a small restore: two for the upload, the pause, the restore, and the next term's."""

RESUME_WITHIN = 30.0


def orders(node: microos.Node) -> Bucket[str]:
    return node.kv.bucket("orders", str, durable=True)


async def take_backup(cluster: Cluster) -> bytes:
    """Return a backup in which `marker` is `saved`, and leave it as `newer`."""
    await cluster.ready()
    await orders(cluster[0]).put("marker", "saved")
    backup = await cluster[0].backup()
    for node in cluster.nodes:
        await orders(node).put("marker", "newer")
    return backup


async def markers(cluster: Cluster) -> set[str | None]:
    return {await orders(node).get("marker") for node in cluster.nodes}


STEPS = [
    (index, entries, victim, fault)
    for entries, index, victim, fault in product(
        range(1, ENTRIES + 1),
        ["raft_last_index", "raft_commit_index"],
        ["restorer", "leader", "restoring leader", "other"],
        ["crash", "partition"],
    )
]


@pytest.mark.guarantee("what-survives-what", "Interrupted restores")
@pytest.mark.sampled("step", STEPS, 7)
def test_a_restore_that_is_interrupted_erases_no_later_write(
    step: tuple[str, int, str, str],
) -> None:
    index, entries, role, fault = step

    async def scenario(cluster: Cluster) -> None:
        backup = await take_backup(cluster)
        leader = cluster.leader()
        follower, other = (number for number in range(3) if number != leader)
        restorer = leader if role == "restoring leader" else follower
        victim = {"restorer": follower, "other": other}.get(role, leader)
        writer = cluster[leader if victim == other else other]
        outcome = "unknown"
        ended_at = inf
        acknowledged: list[float] = []  # When each of these writes began.

        async def restore() -> None:
            nonlocal outcome, ended_at
            with restoring:
                try:
                    await cluster[restorer].restore(backup, timeout=8.0)
                    outcome = "saved"
                except microos.UnavailableError:
                    outcome = "newer"
                except microos.UncertainError:
                    pass
            ended_at = cluster.now

        # Strike as soon as the leader has appended or committed so many entries.
        await cluster.sleep(1.0)
        goal = getattr(cluster[leader].statistics(), index) + entries
        restoring = trio.CancelScope()
        cluster.start_soon(restore)
        while getattr(cluster[leader].statistics(), index) < goal:
            await cluster.sleep(0.0003)
        if fault == "crash":
            if victim == restorer:
                restoring.cancel()
            cluster.crash(victim, silent=True)
        else:
            cluster.partition([victim], [number for number in range(3) if number != victim])
        struck_at = cluster.now

        while not any(began > ended_at for began in acknowledged):
            began = cluster.now
            with suppress(microos.UnavailableError, microos.UncertainError):
                await orders(writer).put(str(began), "", timeout=2.0)
                acknowledged.append(began)
            assert cluster.now < struck_at + RESUME_WITHIN
            await cluster.sleep(0.5)

        # Whatever the victim had yet to send arrives now.
        cluster.heal()
        if fault == "crash":
            cluster.restart(victim)
        await cluster.ready()
        await cluster.sleep(5.0)
        (marker,) = await markers(cluster)
        assert outcome in (marker, "unknown")
        later = {str(began) for began in acknowledged if began > ended_at}
        for node in cluster.nodes:
            assert later <= set(await orders(node).list_keys())

    run_cluster(scenario, 3)


@pytest.mark.parametrize("head_start", [0.0, 0.004, 0.008])
def test_of_two_restores_at_once_only_the_one_that_succeeds_has_an_effect(
    head_start: float,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        backups = []
        for number in range(2):
            await orders(cluster[number]).put("marker", str(number))
            backups.append(await cluster[number].backup())
        await orders(cluster[0]).put("marker", "newer")
        succeeded: list[str] = []

        async def restore(number: int) -> None:
            await cluster.sleep(number * head_start)
            with suppress(microos.ConflictError):
                await cluster[number].restore(backups[number])
                succeeded.append(str(number))

        async with trio.open_nursery() as nursery:
            for number in range(2):
                nursery.start_soon(restore, number)

        assert len(succeeded) == 1
        assert await markers(cluster) == set(succeeded)

    run_cluster(scenario, 3)


@pytest.mark.parametrize("fault", ["broken", "full", "stalled"])
@pytest.mark.parametrize("voters", [[0], [1, 2]], ids=["restorer", "majority"])
def test_failing_disks_only_delay_a_restore(voters: list[int], fault: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        backup = await take_backup(cluster)

        async def repair() -> None:
            await cluster.sleep(15.0)
            for number in voters:
                cluster.disk(number, **{fault: False})

        for number in voters:
            cluster.disk(number, **{fault: True})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(repair)
            await cluster[0].restore(backup, timeout=60.0)

        await cluster.ready()
        assert await markers(cluster) == {"saved"}

    run_cluster(scenario, 3)


def test_an_upload_that_makes_progress_may_outlast_the_timeout() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(12):
            await orders(cluster[0]).put(str(number), "x" * 500_000)
        backup = await take_backup(cluster)
        await cluster.sleep(1.0)
        for number in range(3):
            cluster.throttle(number, 1_000_000)
        began = cluster.now

        await cluster[cluster.leader()].restore(backup, timeout=5.0)

        assert cluster.now > began + 5.0
        assert await markers(cluster) == {"saved"}

    run_cluster(scenario, 3)


def test_a_backup_that_would_fill_the_disks_is_refused() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await orders(cluster[0]).put("large", "x" * 400_000)
        backup = await take_backup(cluster)
        for number in (1, 2):
            disk = cluster.machines[number].memory_disk
            disk.capacity = disk.used + len(backup)

        with pytest.raises(microos.LimitError, match=r"nothing was changed.*n1, n2"):
            await cluster[0].restore(backup, timeout=2.0)

        assert await markers(cluster) == {"newer"}

    run_cluster(scenario, 3)


@pytest.mark.parametrize("missed", ["nothing", "entries", "snapshot"])
def test_a_restore_survives_a_power_cut_and_reaches_a_voter_that_missed_it(missed: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        values = [str(number) * 400_000 for number in range(5)]
        for value in values:
            await cluster[0].events.topic("scans", str).publish(value)
        await orders(cluster[0]).put("marker", "saved")
        backup = await cluster[0].backup(events=True)
        await orders(cluster[0]).put("marker", "newer")
        await cluster[0].events.topic("scans", str).publish("newer")
        if missed != "nothing":
            cluster.crash(2)

        await cluster[0].restore(backup)

        if missed == "snapshot":
            await cluster.sleep(10.0)
        for number in range(3 if missed == "nothing" else 2):
            cluster.crash(number)
        for number in range(3):
            cluster.restart(number)
        await cluster.ready()
        assert await markers(cluster) == {"saved"}
        for node in cluster.nodes:
            found = await node.events.search("scans")
            assert sorted(each.value for each in found) == values

    run_cluster(scenario, 3)


@pytest.mark.parametrize("fault", ["none", "one is down", "power cut"])
def test_no_file_keeps_the_data_that_a_restore_has_replaced(fault: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        backup = await take_backup(cluster)
        await orders(cluster[0]).put("address", "personal data")
        for _ in range(4):
            await cluster[0].events.topic("scans", str).publish("personal data" * 30_000)
        await cluster.sleep(1.0)
        if fault == "one is down":
            cluster.crash(2)

        await cluster[0].restore(backup)

        if fault == "one is down":
            await cluster.sleep(5.0)
            cluster.restart(2)
        elif fault == "power cut":
            for number in range(3):
                cluster.crash(number)
                cluster.restart(number)
        await cluster.sleep(20.0)
        for machine in cluster.machines:
            files = machine.memory_disk.seen()
            assert [name for name, data in files.items() if b"personal data" in data] == []

    # With no entries to spare, a voter that was down gets a snapshot.
    run_cluster(scenario, 3, settings=tune(microos.Settings.local(), raft={"trailing_bytes": 1024}))


def test_restoring_into_a_younger_cluster_does_not_shorten_ttls() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(100.0)
        await orders(cluster[0]).put("saved", "", ttl=80.0)
        backup = await cluster[0].backup()
        cluster.crash(0)
        cluster.restart(0, disk=False)
        await cluster.ready()

        await cluster[0].restore(backup)
        await orders(cluster[0]).put("new", "", ttl=80.0)
        cluster.crash(0)
        cluster.restart(0)
        await cluster.ready()

        await cluster.sleep(20.0)
        assert [await orders(cluster[0]).get(key) for key in ("saved", "new")] == ["", ""]
        await cluster.sleep(65.0)
        assert [await orders(cluster[0]).get(key) for key in ("saved", "new")] == [None, None]

    run_cluster(scenario, 1)


def test_a_node_whose_session_opens_during_a_restore_can_write_afterward() -> None:
    async def race(cluster: Cluster, backup: bytes, delay: float) -> None:
        await cluster[0].restore(backup)  # This ends all sessions.
        await cluster.sleep(0.3)
        leader, other = cluster[cluster.leader()], cluster[(cluster.leader() + 1) % 3]
        await leader.config.set("a", 1)
        pause_index = leader.statistics().raft_last_index + 3

        async with trio.open_nursery() as nursery:
            nursery.start_soon(leader.restore, backup)
            while leader.statistics().raft_last_index < pause_index:
                await cluster.sleep(0.0001)
            await cluster.sleep(delay)
            await other.config.set("b", 1, timeout=10.0)

        await other.config.set("b", 2, timeout=10.0)
        assert (await leader.config.read_latest("b")).value == 2

    async def scenario(cluster: Cluster) -> None:
        backup = await take_backup(cluster)
        for step in range(6):
            await race(cluster, backup, step * 0.0002)

    run_cluster(scenario, 3)
