"""The snapshots that a leader sends over a slow link, and the log that it retains meanwhile."""

from functools import partial
from typing import Any

import pytest

from microos.raft.diagnostics import FollowerTooSlow, SnapshotStarted
from tests.support.log_events import logged_fields
from tests.support.scenarios.joining import is_ready
from tests.support.scenarios.slow_links import (
    NO_REPLICAS,
    RATE,
    ROLES,
    SETTINGS,
    SNAPSHOT_TIME,
    assert_stays_current,
    fill_config,
    is_current,
    keep_writing,
    system,
)
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def notes(cluster: Cluster, kind: type) -> list[Any]:
    return [note.what for note in cluster.notes if isinstance(note.what, kind)]


def retained(cluster: Cluster) -> int:
    """Return the size of the entries in the first node's memory."""
    group = cluster[0]._kernel.log.member_group
    assert group is not None
    log = group.consensus.raft.log
    return sum(len(entry.data) for entry in log.slice(log.first_index, log.last_index))


def state_size(cluster: Cluster) -> int:
    group = cluster[0]._kernel.log.group
    assert group is not None
    return sum(map(len, group.state_machines.snapshot()))


@pytest.mark.parametrize("role", ["member", system("observer"), "client"])
def test_a_node_catches_up_after_one_snapshot(role: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await fill_config(cluster)
        cluster.start_soon(partial(keep_writing, cluster, RATE // 2))
        await cluster.sleep(3.0)
        state = state_size(cluster)
        cluster.throttle(1, RATE)
        cluster.start(1, ring=NO_REPLICAS, **ROLES[role])

        # The writes take half of the link, so one snapshot costs twice its own transfer time.
        await cluster.wait_until(lambda: is_current(cluster, 1), 3 * state / RATE)
        await assert_stays_current(cluster, 1)

        assert len(notes(cluster, SnapshotStarted)) == (role == "member")
        assert not notes(cluster, FollowerTooSlow)
        # The next snapshot compacts the log.
        await cluster.wait_until(lambda: retained(cluster) < 300_000, state / RATE)

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.system
def test_a_promoted_observer_needs_one_snapshot_however_long_it_takes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await fill_config(cluster)
        for number in (1, 2):
            cluster.start(number, ring=NO_REPLICAS)
            await cluster.wait_until(partial(is_ready, cluster, number), 30.0)
        log = cluster[2]._kernel.log
        await cluster.wait_until(lambda: log.member_group is None, 10.0)
        cluster.start_soon(partial(keep_writing, cluster, RATE // 10))
        cluster.throttle(2, RATE // 3)
        snapshots = len(notes(cluster, SnapshotStarted))

        await cluster.stop(1)
        await cluster.wait_until(lambda: bool(log.member_group) and is_current(cluster, 2), 150.0)

        assert len(notes(cluster, SnapshotStarted)) == snapshots

    settings = SETTINGS.replace(raft={"voters": 1, "learners": 1, "dead_after": 10.0})
    run_cluster(scenario, 3, first=1, seeds=1, settings=settings)


@pytest.mark.system
@pytest.mark.parametrize("role", ["member", "client"])
def test_a_link_that_is_slower_than_the_writes_is_reported_and_cannot_pin_the_log(
    role: str,
) -> None:
    limit = 2_000_000

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start_soon(partial(keep_writing, cluster, 2 * RATE))
        await cluster.sleep(3.0)
        cluster.throttle(1, RATE)
        cluster.start(1, ring=NO_REPLICAS, **ROLES[role])

        for _ in range(40):
            await cluster.sleep(1.0)
            # The log is only compacted by a snapshot, which waits for half the state's size.
            between_snapshots = max(300_000, state_size(cluster) // 2)
            assert retained(cluster) < limit + between_snapshots

        assert any(
            "more bandwidth" in note["reason"] for note in logged_fields(cluster, "node.not_ready")
        )
        assert bool(notes(cluster, FollowerTooSlow)) == (role == "member")

    settings = SETTINGS.replace(raft={"catch_up_bytes": limit})
    run_cluster(scenario, 2, first=1, seeds=1, settings=settings)


@pytest.mark.system
@pytest.mark.parametrize("role", ["member", "client"])
def test_a_node_that_dies_while_catching_up_releases_the_log(role: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await fill_config(cluster)
        cluster.start_soon(partial(keep_writing, cluster, RATE // 2))
        cluster.throttle(1, RATE // 2)  # The snapshot must still be on its way at the crash.
        cluster.start(1, ring=NO_REPLICAS, **ROLES[role])
        await cluster.wait_until(lambda: retained(cluster) > 400_000, 2 * SNAPSHOT_TIME)

        cluster.crash(1, silent=True)

        # The leader waits for a silent node, and then compacts the log at its next snapshot.
        between_snapshots = state_size(cluster) / RATE
        within = SETTINGS.raft.dead_after + between_snapshots + 2.0
        await cluster.wait_until(lambda: retained(cluster) < 300_000, within)

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS)


@pytest.mark.system
def test_bulk_transfers_leave_room_for_heartbeats_and_leases() -> None:
    """A voter returns to a backlog of entries, event chunks and replicas, and holds a lock."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)
        slow = next(n for n in (1, 2) if n != cluster.leader())
        cluster.crash(slow)
        bucket = cluster[0].kv.bucket("photos", bytes)
        for number in range(40):
            await cluster[0].events.topic("photo.taken", bytes).publish(bytes(90_000))
            await bucket.put_many({f"{number}/{part}": bytes(10_000) for part in range(6)})
        cluster.start_soon(partial(keep_writing, cluster, RATE // 4))
        cluster.throttle(slow, RATE)
        cluster.restart(slow)
        await cluster.wait_until(lambda: is_ready(cluster, slow), 60.0)
        node = cluster[slow]
        assert node._kernel.readiness.missing_data()

        async with node.sync.lock("ledger", ttl=5.0) as lease:
            for _ in range(600):
                await cluster.sleep(0.25)
                lease.check()
                assert node.statistics().leader
                if not node._kernel.readiness.missing_data():
                    break

        assert node._kernel.readiness.missing_data() == ""
        assert len(notes(cluster, SnapshotStarted)) == 1

    run_cluster(scenario, 3, settings=SETTINGS)
