"""Complete nodes on small, slow or unreliable disks."""

import errno
from contextlib import suppress

import pytest
from msgspec.structs import replace

from microos._base.limits import MIB
from microos._kernel.observability.diagnostics import DiskFull
from microos._kernel.storage.files import TEMPORARY_SUFFIX
from microos.errors import LimitError
from microos.raft.diagnostics import BecameLeader
from microos.settings import RaftSettings, Settings
from tests.support.log_events import is_logged
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


def settings_with(**raft: float) -> Settings:
    local = Settings.local()
    changed: RaftSettings = replace(local.raft, **raft)
    return replace(local, raft=changed)


def snapshots(cluster: Cluster, number: int) -> list[str]:
    """Return the names of all snapshot files, including incomplete ones."""
    return [n for n in cluster.machines[number].memory_disk.seen() if n.startswith("snap-")]


# Small disks.


@pytest.mark.parametrize("snapshot_after_bytes", [4 * MIB, 64 * MIB])
def test_config_writes_do_not_permanently_fill_a_disk(snapshot_after_bytes: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        small = (cluster.leader() + 1) % 3
        cluster.machines[small].memory_disk.capacity = 30 * MIB
        for count in range(800):
            name = f"d{count % 10}"
            await cluster[(small + 1) % 3].config.set(name, "x" * 40_000, timeout=20.0)

        await cluster[small].config.set("last", 1, timeout=20.0)
        assert cluster[small].statistics().storage == "ok"

    settings = settings_with(snapshot_after_bytes=snapshot_after_bytes)
    run_cluster(scenario, 3, settings=settings)


def test_events_with_a_size_limit_do_not_permanently_fill_a_disk() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.retention(size=4 * MIB)
        cluster.machines[0].memory_disk.capacity = 24 * MIB
        topic = cluster[0].events.topic("photo.taken", bytes)
        for _ in range(150):
            with suppress(LimitError):
                await topic.publish_many([bytes(40_000)] * 10, timeout=20.0)

        await cluster.wait_until(lambda: cluster[0].statistics().storage == "ok", 30.0)
        await topic.publish(b"last")

    run_cluster(scenario, 1)


def test_space_is_freed_soon_after_event_retention_is_reduced() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        topic = cluster[0].events.topic("photo.taken", bytes)
        for _ in range(20):
            await topic.publish_many([bytes(40_000)] * 10, timeout=20.0)
        await cluster.sleep(2.0)

        def files() -> list[int]:
            """Return the number of event files on each node."""
            return [
                sum(name.startswith("events-") for name in machine.memory_disk._names)
                for machine in cluster.machines
            ]

        memory_disk, failed = cluster.machines[0].memory_disk, list[str]()
        sound = memory_disk.before
        assert sound is not None

        async def fail_once(operation: str, name: str) -> None:
            if operation == "remove" and name.startswith("events-") and not failed:
                failed.append(name)
                raise OSError(errno.EIO, "input/output error")
            await sound(operation, name)

        assert min(files()) > 3
        memory_disk.before = fail_once
        await cluster[0].events.retention(size=1 * MIB)
        await cluster.wait_until(lambda: max(files()) <= 1, 5.0, "the old files were deleted")
        assert failed

    run_cluster(scenario, 3, settings=settings_with(snapshot_after_bytes=5 * MIB))


def test_events_are_rejected_before_the_disk_runs_out_of_space_for_config_and_locks() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for machine in cluster.machines:
            machine.memory_disk.capacity = 96 * MIB
        topic = cluster[0].events.topic("photo.taken", bytes)
        with pytest.raises(LimitError, match="disk is nearly full") as rejected:
            for _ in range(300):
                await topic.publish_many([bytes(40_000)] * 10, timeout=20.0)
                await cluster.sleep(0.2)
        assert rejected.value.reason == "quota"

        for count in range(20):
            await cluster[1].config.set(f"d{count % 10}", "x" * 40_000)
            async with cluster[2].sync.lock("nightly"):
                pass
        assert {node.statistics().storage for node in cluster.nodes} == {"ok"}

        await cluster[0].events.retention(size=4 * MIB)
        await cluster.sleep(30.0)
        await topic.publish(b"last")

    run_cluster(scenario, 3)


def test_voters_may_fail_does_not_count_a_voter_with_a_full_disk() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        small = (cluster.leader() + 1) % 3
        other = cluster[(small + 1) % 3]
        assert other.statistics().voters_may_fail == 1
        memory_disk = cluster.machines[small].memory_disk
        memory_disk.full = True
        for count in range(400):
            await other.config.set(f"d{count % 10}", "x" * 40_000)
            if not other.statistics().voters_may_fail:
                break
        else:
            pytest.fail("the voter still counts as one that may take over")
        (diagnostic,) = [n for n in cluster.notes if isinstance(n.what, DiskFull)]
        assert diagnostic.node == small

        memory_disk.full = False
        await cluster.wait_until(lambda: other.statistics().voters_may_fail == 1, 5.0, "one may")

    run_cluster(scenario, 3)


def test_a_failed_snapshot_is_reported_and_retried() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        memory_disk = cluster.machines[0].memory_disk
        sound = memory_disk.before
        assert sound is not None

        async def reject(operation: str, name: str) -> None:
            if operation == "write" and name.startswith("snap-"):
                raise OSError(errno.ENOSPC, "no space left on device")
            await sound(operation, name)

        memory_disk.before = reject
        for count in range(30):
            await cluster[0].config.set("counter", count)
        await cluster.sleep(20.0)
        (diagnostic,) = [n for n in cluster.notes if is_logged(n.what, "node.snapshot_failed")]
        assert diagnostic.node == 0
        assert "disk is full" in str(diagnostic.what)
        assert cluster[0].statistics().counters["snapshots.failed"] > 2
        assert not [name for name in snapshots(cluster, 0) if name.endswith(TEMPORARY_SUFFIX)]

        memory_disk.before = sound
        before = snapshots(cluster, 0)
        await cluster.wait_until(
            lambda: snapshots(cluster, 0) != before, 10.0, "a newer snapshot was written"
        )

    run_cluster(scenario, 3, settings=settings_with(snapshot_after_entries=20))


# Slow disks.


def elections(cluster: Cluster, since: float) -> int:
    return len([n for n in cluster.notes if isinstance(n.what, BecameLeader) and n.at > since])


@pytest.mark.parametrize(("slow", "sync"), [((0, 1, 2, 3, 4), 0.145), ((0, 1, 2), 0.4)])
def test_a_group_on_slow_disks_keeps_its_leader_and_replaces_a_dead_one(
    sync: float, slow: tuple[int, ...]
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 5, 30.0)
        for number in slow:
            cluster.disk(number, sync=sync)
        await cluster.sleep(5.0)
        started_at = cluster.now
        while cluster.now < started_at + 20.0:
            await cluster[0].config.set("counter", 1, timeout=20.0)
        assert elections(cluster, started_at) <= 4

        leader = cluster.leader()
        cluster.crash(leader, silent=True)
        await cluster[(leader + 1) % 5].config.set("counter", 2, timeout=20.0)

    run_cluster(scenario, 5)


def test_a_leader_whose_disk_alone_becomes_slow_hands_over() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        slow = cluster.leader()
        other = cluster[(slow + 1) % 3]
        cluster.disk(slow, sync=1.0)
        for count in range(10):
            await other.config.set("counter", count, timeout=20.0)
        await cluster.wait_until(
            lambda: other.statistics().leader not in ("", f"n{slow}"), 5.0, "another leads"
        )

    run_cluster(scenario, 3)
