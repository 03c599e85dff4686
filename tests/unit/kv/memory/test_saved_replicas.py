"""Replicas that several machines have saved are restored only where that can't bring back a value.

`test_saved_keys.py` covers the file itself, and `tests/unit/ring/test_restoration.py` the rules.
"""

from collections.abc import Iterable
from typing import Any

import pytest
import trio

from microos.errors import NoQuorumError
from microos.kv import Bucket
from microos.kv._memory.mirror import KeyMirror
from microos.settings import Settings
from tests.support.log_events import logged_fields
from tests.support.quorum_recovery import recover
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

KEYS = [f"key {number}" for number in range(40)]
OLD = dict.fromkeys(KEYS, "old")
NEW = dict.fromkeys(KEYS[::2], "new")

LAN = Settings.lan(trace={"rate": 0})
RECOVERY = 18.0
"""Seconds for an election, `ring.replace_after` and two ring epochs."""


def sessions(cluster: Cluster, number: int) -> Bucket[str]:
    return cluster[number].kv.bucket("sessions", str)


async def log_in(cluster: Cluster, ttl: float | None = None) -> None:
    await cluster.ready()
    for node in cluster.nodes:
        await node.kv._wait_ready()
    await sessions(cluster, 0).put_many(OLD, ttl=ttl)
    await cluster.sleep(2.0)  # Owners report their data once per second.


async def stop(cluster: Cluster, numbers: Iterable[int]) -> None:
    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(cluster.stop, number)


async def start(cluster: Cluster, numbers: Iterable[int], **changes: Any) -> None:
    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(lambda each: cluster.open(each, **changes), number)


async def stop_with_machine_0_outdated(cluster: Cluster) -> None:
    """Machine 0 saves `OLD`, and machines 1 and 2 save `NEW`."""
    await log_in(cluster)
    cluster[0].kv._buckets.driver.core.replica.is_frozen = True
    await sessions(cluster, 1).put_many(NEW)
    for key in KEYS[1::2]:
        await sessions(cluster, 1).delete(key)
    await stop(cluster, range(3))


@pytest.mark.parametrize("returning", [(0, 1), (0, 2), (0, 1, 2)])
def test_an_outdated_replica_is_merged_with_a_recent_one(seed: int, returning: list[int]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await stop_with_machine_0_outdated(cluster)

        await start(cluster, returning)

        assert await sessions(cluster, 0).get_many(KEYS, timeout=8.0) == NEW
        await cluster[0].kv._wait_ready()
        cluster.crash(returning[1], power=False)
        await start(cluster, returning[1:2])
        await cluster.sleep(RECOVERY)
        assert await sessions(cluster, 0).get_many(KEYS) == NEW

    run_cluster(scenario, 3, settings=LAN)


@pytest.mark.parametrize("loss", ["no file", "crash after the restore"])
def test_an_outdated_replica_alone_brings_nothing_back(seed: int, loss: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await stop_with_machine_0_outdated(cluster)
        if loss == "no file":
            cluster.machines[1].memory_disk.tables.clear()
            await start(cluster, [0, 1])
        else:
            cluster.start(0)
            cluster.start(1)
            await cluster.machines[0].opened.wait()
            while not cluster[0]._kernel.ring.current()[0].restored:
                await cluster.sleep(0.0002)
            cluster.crash(1)
            await start(cluster, [1])

        await cluster.sleep(RECOVERY)

        found = await sessions(cluster, 0).get_many(KEYS)
        assert found.items() <= NEW.items()
        assert found == NEW or cluster[0].kv.last_loss() is not None

    run_cluster(scenario, 3, settings=LAN)


def test_operations_fail_while_the_ring_waits_for_a_late_machine(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await stop_with_machine_0_outdated(cluster)
        cluster.machines[1].memory_disk.tables.clear()
        await start(cluster, [0])
        await cluster.sleep(60.0)  # The time only counts once there is a quorum.
        await start(cluster, [1])

        with pytest.raises(NoQuorumError):
            await sessions(cluster, 1).get(KEYS[0], timeout=6.0)
        await start(cluster, [2])

        assert await sessions(cluster, 1).get_many(KEYS, timeout=8.0) == NEW
        assert cluster[1].kv.last_loss() is None

    run_cluster(scenario, 3, settings=LAN)


@pytest.mark.parametrize("delay", [0.0, 0.05, 0.5, 1.0, 2.0, 4.0])
def test_a_second_stop_at_any_moment_of_the_restore_keeps_the_keys(seed: int, delay: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await stop_with_machine_0_outdated(cluster)
        await start(cluster, range(3))
        await cluster.sleep(delay)

        await stop(cluster, range(3))
        await start(cluster, range(3))

        assert await sessions(cluster, 0).get_many(KEYS, timeout=15.0) == NEW

    run_cluster(scenario, 3, settings=LAN)


def test_slots_whose_owners_stay_away_are_given_up_because_the_log_knows_of_their_stop(
    seed: int,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        ids = cluster[0]._kernel.log.configuration.voters
        voters = [number for number in range(5) if cluster[number].id in ids][:3]
        kept = {
            key: "old"
            for key in KEYS
            if len({*cluster.replica_owners("sessions", key)} & {*voters}) >= 2
        }
        await stop(cluster, range(5))

        await start(cluster, voters)
        await cluster.sleep(RECOVERY)

        assert await sessions(cluster, voters[0]).get_many(KEYS) == kept
        assert cluster[voters[0]].kv.last_loss() is not None

    run_cluster(scenario, 5, settings=LAN)


def test_members_without_a_directory_are_not_waited_for(seed: int) -> None:
    observer = LAN.replace(raft={"observer": True}).raft

    async def scenario(cluster: Cluster) -> None:
        await start(cluster, [1, 2], raft=observer)
        await log_in(cluster)
        await stop(cluster, range(3))

        await start(cluster, [0])

        found = await sessions(cluster, 0).get_many(KEYS, timeout=8.0)
        assert found in ({}, OLD)  # The others may have been in time to hand their keys over.
        await cluster.wait_until(lambda: bool(found or cluster[0].kv.last_loss()), 2.0)

    run_cluster(scenario, 3, first=1, seeds=1, settings=LAN)


def test_a_recovery_from_an_outdated_log_brings_nothing_back(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        for number in range(3):
            await cluster.stop(number)
        await start(cluster, [0, 2])  # Machine 1 has saved half of a pair, and knows no more.
        await cluster.sleep(RECOVERY)
        await sessions(cluster, 0).delete(KEYS[0])
        cluster.crash(0)
        cluster.crash(2)

        await recover(cluster, 1)
        await start(cluster, [1])
        await cluster.sleep(RECOVERY)

        assert await sessions(cluster, 1).get_many(KEYS) == {}
        assert cluster[1].kv.last_loss() is not None

    run_cluster(scenario, 3, settings=LAN)


def test_a_slow_disk_does_not_hold_a_stop_beyond_its_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster(3, settings=LAN.replace(shutdown={"drain_timeout": 3.0}))

    async def copy_slowly(mirror: KeyMirror) -> None:
        while mirror._draft is not None:
            await cluster.sleep(60.0)
            mirror._copy_batch()

    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await sessions(cluster, 0).put("large", "x" * 10**6)
        monkeypatch.setattr(KeyMirror, "finish_draft", copy_slowly)
        began = cluster.now

        await stop(cluster, range(3))

        assert cluster.now - began < 6.0
        assert not any(machine.memory_disk.tables for machine in cluster.machines)

    cluster.run(scenario)

    assert "drain_timeout" in logged_fields(cluster, "kv.keys_not_saved")[0]["advice"]


def test_files_from_an_earlier_stop_are_discarded(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await stop(cluster, range(3))
        old = [dict(machine.memory_disk.tables) for machine in cluster.machines]
        await start(cluster, range(3))
        await sessions(cluster, 0).delete(KEYS[0], timeout=15.0)
        await stop(cluster, range(3))
        for number in (0, 1):
            cluster.machines[number].memory_disk.tables = old[number]

        await start(cluster, range(3))
        await cluster.sleep(RECOVERY)

        assert await sessions(cluster, 0).get_many(KEYS) == {}
        assert cluster[0].kv.last_loss() is not None

    run_cluster(scenario, 3, settings=LAN)


@pytest.mark.parametrize("step", [-3600.0, -25.0])
def test_one_clock_that_was_set_back_neither_ends_nor_extends_a_ttl(seed: int, step: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster, ttl=90.0)
        expires_at = cluster.now + 88.0
        await stop(cluster, range(3))
        await cluster.sleep(30.0)
        cluster.shift_wall_clock(0, step)

        await start(cluster, range(3))

        own_replica = cluster[0].kv.bucket("sessions", str, consistency="one")
        await cluster.sleep(expires_at - 2.0 - cluster.now)
        assert await own_replica.get_many(KEYS) == OLD
        await cluster.sleep(4.0)
        assert await own_replica.get_many(KEYS) == {}

    run_cluster(scenario, 3, settings=LAN)


@pytest.mark.parametrize("when", ["stop", "start"])
def test_one_full_disk_costs_no_keys(seed: int, when: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        cluster.disk(2, full=when == "stop")
        await stop(cluster, range(3))
        cluster.disk(2, full=when == "start")

        cluster.start(2)
        await start(cluster, [0, 1])

        assert await sessions(cluster, 0).get_many(KEYS, timeout=RECOVERY) == OLD

    cluster = run_cluster(scenario, 3, settings=LAN)

    assert bool(logged_fields(cluster, "kv.keys_not_saved")) == (when == "stop")


def test_nothing_reaches_the_disk_without_the_mirror() -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await stop(cluster, range(3))
        assert not any(machine.memory_disk.tables for machine in cluster.machines)

    cluster = run_cluster(scenario, 3, settings=LAN.replace(kv={"mirror": False}))

    assert logged_fields(cluster, "node.in_memory_data_dropped")


def test_members_that_hold_no_log_restore_their_replicas_too(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await log_in(cluster)
        await cluster.wait_until(
            lambda: any(node.statistics().role == "observer" for node in cluster.nodes), 60.0
        )
        await stop(cluster, range(5))

        await start(cluster, range(5))
        await cluster[0].wait_ready(15.0)

        assert await sessions(cluster, 0).get_many(KEYS) == OLD

    run_cluster(scenario, 5, settings=LAN.replace(raft={"voters": 3, "learners": 1}))
