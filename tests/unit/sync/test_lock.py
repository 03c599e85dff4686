"""Locks on simulated clusters: how they are held, released and lost."""

from contextlib import suppress

import pytest
import trio

from microos._base import limits
from microos.errors import LeaseLostError, NoQuorumError, UnavailableError
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


async def fill_disk(cluster: Cluster, number: int) -> None:
    """Make a disk full, and write through another node until the node reports it."""
    cluster.disk(number, full=True)
    for count in range(2 * limits.SEGMENT_BYTES // 900_000):
        await cluster[(number + 1) % 3].config.set(f"d{count % 3}", "x" * 900_000, timeout=20.0)
        if cluster[number].statistics().storage == "full":
            return
    raise AssertionError("the node did not report a full disk")


# Exceptions.


@pytest.mark.slow
def test_the_exception_of_a_block_survives_a_simultaneous_cancellation() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        with pytest.raises(ValueError, match="of the user"), trio.CancelScope() as scope:
            async with cluster[0].sync.lock("ledger"):
                scope.cancel()
                raise ValueError("of the user")
        # The release continues in the background.
        async with cluster[1].sync.lock("ledger", wait=1.0):
            pass

    run_cluster(scenario, 3)


def test_a_timeout_blames_this_node_only_if_it_holds_the_same_lock() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        ours = cluster[0].sync
        theirs = cluster[1].sync
        async with ours.lock("ledger", namespace="eu"), theirs.lock("ledger", namespace="us"):
            for namespace, obstacle in {"eu": "this node", "us": "another owner"}.items():
                with pytest.raises(UnavailableError, match=obstacle):
                    async with ours.lock("ledger", namespace=namespace, wait=1.0):
                        pytest.fail("the lock was granted twice")

    run_cluster(scenario, 2)


@pytest.mark.slow
def test_a_cancelled_block_ends_as_cancelled() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        with trio.CancelScope() as scope:
            async with cluster[0].sync.lock("ledger"):
                scope.cancel()
            raise AssertionError("the end of the block is a checkpoint")
        assert scope.cancelled_caught

    run_cluster(scenario, 3)


# Holding a lock.


@pytest.mark.guarantee("config-and-locks", "Crashes")
@pytest.mark.parametrize(("preset", "loss"), [("local", 0.0), ("lan", 0.05)])
@pytest.mark.seeds(1)
@pytest.mark.slow
def test_a_lock_with_the_shortest_ttl_survives_lost_messages_and_an_election(
    preset: str, loss: float, seed: int
) -> None:
    async def scenario(cluster: Cluster) -> None:
        ttl = 2 * cluster.bounds.E
        await cluster.ready(60.0)
        owner = (cluster.leader() + 1) % 3
        async with cluster[owner].sync.lock("ledger", ttl=ttl) as lease:
            await cluster.sleep(2 * ttl)
            cluster.set_fault_profile(loss=loss)
            await cluster.sleep(20 * ttl)
            cluster.set_fault_profile()
            cluster.crash(cluster.leader(), silent=True)
            await cluster.sleep(5 * ttl)
            lease.check()

    run_cluster(scenario, 3, seed=seed, settings=getattr(Settings, preset)())


@pytest.mark.slow
@pytest.mark.guarantee("config-and-locks", "Mutual exclusion")
def test_a_process_that_was_suspended_for_longer_than_its_lease_is_cancelled() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        clock = cluster[0]._kernel.runtime.clock
        held, used = trio.Event(), list[float]()

        async def hold() -> None:
            with pytest.raises(LeaseLostError):
                async with cluster[0].sync.lock("ledger", ttl=1.0) as lease:
                    held.set()
                    while True:
                        lease.check()
                        used.append(cluster.now)
                        await clock.sleep_until(clock.now() + 0.01)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(hold)
            await held.wait()
            await cluster.sleep(1.0)
            cluster.pause(0, 3.0)
            suspended = cluster.now
        assert cluster.now - suspended < 3.1
        assert max(used) <= suspended

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_waiter_joins_the_queue_again_after_a_partition() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        waiting = (cluster.leader() + 1) % 3
        others = [number for number in range(3) if number != waiting]
        acquired = trio.Event()

        def waiters() -> int:
            owner = cluster[others[0]].sync.owner("ledger")
            assert owner is not None
            return owner.waiters

        async def wait_for_lock() -> None:
            async with cluster[waiting].sync.lock("ledger", ttl=1.0, wait=60.0):
                acquired.set()

        async with cluster[others[0]].sync.lock("ledger"):
            cluster.start_soon(wait_for_lock)
            await cluster.wait_until(lambda: waiters() == 1, 5.0, "it waits")
            cluster.partition([waiting], others)
            await cluster.wait_until(lambda: waiters() == 0, 10.0, "the waiter is removed")
            cluster.heal()
            await cluster.wait_until(lambda: waiters() == 1, 20.0, "it waits again")
        await cluster.wait_until(acquired.is_set, 2 * cluster.bounds.E)

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_locks_with_similar_ttls_share_a_session() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for count in range(100):
            async with cluster[0].sync.lock(f"l{count}", ttl=100.0 + count) as lease:
                assert 100.0 + count <= lease._session.ttl < 1.25 * (100.0 + count)
        assert cluster[0].statistics().sessions < 30

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_unused_sessions_end() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        async with cluster[0].sync.lock("held", ttl=5.0) as lease:
            for count in range(30):
                async with cluster[0].sync.lock("ledger", ttl=2.0 + count / 100):
                    pass
            assert cluster[0].statistics().sessions > 15
            await cluster.sleep(10.0)
            assert cluster[0].statistics().sessions < 10
            lease.check()

    run_cluster(scenario, 3)


# Releasing a lock.


@pytest.mark.slow
@pytest.mark.guarantee("config-and-locks", "Disk failures")
def test_a_node_with_a_full_disk_releases_its_locks() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        owner = (cluster.leader() + 1) % 3
        other = cluster[(owner + 1) % 3]
        # Both locks belong to one session. `kept` keeps it open.
        async with cluster[owner].sync.lock("kept", ttl=2.0) as kept:
            async with cluster[owner].sync.lock("ledger", ttl=2.0):
                await fill_disk(cluster, owner)
                ended = cluster.now
            assert cluster.now - ended < 1.0
            async with other.sync.lock("ledger", wait=1.0):
                pass
            await cluster.sleep(10.0)
            kept.check()
            assert [each.token for each in other.sync.owners()] == [kept.token]

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_waiter_whose_node_no_longer_follows_the_log_leaves_the_queue() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        waiting = (cluster.leader() + 1) % 3
        owner, third = (cluster[(waiting + step) % 3] for step in (1, 2))
        rejected: list[NoQuorumError] = []

        async def wait_for_ever() -> None:
            try:
                async with cluster[waiting].sync.lock("ledger", ttl=2.0, wait=float("inf")):
                    raise AssertionError("the node cannot have seen its grant")
            except NoQuorumError as error:
                rejected.append(error)

        async with owner.sync.lock("ledger"):
            cluster.start_soon(wait_for_ever)
            await cluster.wait_until(
                lambda: any(lock.waiters for lock in cluster[cluster.leader()].sync.owners()),
                5.0,
                "it waits",
            )
            await fill_disk(cluster, waiting)
        async with third.sync.lock("ledger", wait=10.0):
            pass
        assert "full" in str(rejected[0])

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_failed_nonblocking_attempt_submits_no_release() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        async with cluster[0].sync.lock("ledger"):
            await cluster.sleep(1.0)
            before = cluster[0].statistics().raft_last_index
            for _ in range(10):
                with suppress(LeaseLostError), pytest.raises(Exception, match="is already held"):
                    async with cluster[0].sync.lock("ledger", wait=0):
                        pass
            await cluster.sleep(1.0)
            assert cluster[0].statistics().raft_last_index == before + 10
        assert not cluster[0].sync._locks

    run_cluster(scenario, 3)
