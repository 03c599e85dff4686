"""Acceptance tests for distributed locks and the underlying Raft group on simulated clusters."""

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from microos.errors import LeaseLostError, NoQuorumError, UnavailableError
from microos.settings import RaftSettings, Settings
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


class Resource:
    """A lock-protected resource that checks fencing tokens and mutual exclusion."""

    def __init__(self) -> None:
        self.highest = 0
        self.inside = 0
        self.writes: list[int] = []
        self.rejected = 0

    def enter(self, token: int) -> None:
        self.inside += 1
        assert self.inside == 1, "two simultaneous owners"
        assert token > self.highest, "tokens must increase"
        self.highest = token
        self.writes.append(token)

    def leave(self) -> None:
        self.inside -= 1


async def use_repeatedly(cluster: Cluster, number: int, count: int, resource: Resource) -> None:
    for _ in range(count):
        async with cluster[number].sync.lock("ledger", wait=10_000.0) as lease:
            resource.enter(lease.token)
            await cluster.sleep(0.001)
            resource.leave()


@pytest.mark.guarantee("config-and-locks", "Mutual exclusion")
@pytest.mark.slow
def test_lock_never_has_two_owners_with_a_hundred_clients(scale: int) -> None:
    resource = Resource()
    count = min(4 * scale, 100)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        async with trio.open_nursery() as nursery:
            for client in range(100):
                nursery.start_soon(use_repeatedly, cluster, client % 5, count, resource)

    run_cluster(scenario)

    assert len(resource.writes) == 100 * count
    assert resource.writes == sorted(set(resource.writes))


def holding(
    cluster: Cluster, number: int, held: trio.Event, *, ttl: float = 2.0
) -> Callable[[], Awaitable[None]]:
    """Return a client that holds the lock until its node crashes or it is cancelled."""

    async def hold() -> None:
        with pytest.raises((LeaseLostError, trio.Cancelled)):
            async with cluster[number].sync.lock("ledger", ttl=ttl):
                held.set()
                await trio.sleep_forever()

    return hold


@pytest.mark.guarantee("config-and-locks", "Crashes")
@pytest.mark.seeds(1)
def test_lock_of_a_crashed_owner_is_free_after_its_ttl_and_two_elections(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        owner = seed % 5
        held = trio.Event()
        cluster.start_soon(holding(cluster, owner, held))
        await held.wait()
        cluster.crash(owner, silent=seed % 2 == 1)
        crashed = cluster.now

        async with cluster[(owner + 1) % 5].sync.lock("ledger", ttl=2.0, wait=60.0):
            waited = cluster.now - crashed

        assert waited <= 2.0 + 2 * cluster.bounds.E

    run_cluster(scenario, seed=seed)


def test_lock_of_a_paused_owner_is_kept_until_its_ttl_although_gossip_gives_up_on_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster[cluster.leader()]
        owner = (cluster.leader() + 1) % 3

        def is_owner_dead() -> bool:
            return any(member.state.name == "DEAD" for member in leader.members())

        async with cluster[owner].sync.lock("ledger", ttl=60.0):
            cluster.pause(owner, 25.0)
            await cluster.wait_until(is_owner_dead, 15.0)
            with pytest.raises(UnavailableError):
                async with leader.sync.lock("ledger", wait=5.0):
                    pass
            await cluster.sleep(25.0)

    run_cluster(scenario, 3)


def test_released_lock_reaches_the_next_waiter_within_a_round_trip() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        passed: list[float] = []

        async def second() -> None:
            async with cluster[1].sync.lock("ledger", wait=60.0):
                passed.append(cluster.now)

        async with trio.open_nursery() as nursery:
            async with cluster[0].sync.lock("ledger"):
                nursery.start_soon(second)
                await cluster.sleep(1.0)
                released = cluster.now

        # A round trip to the leader, one to the followers, and two fsyncs.
        assert passed[0] - released < 0.05

    run_cluster(scenario)


@pytest.mark.guarantee("config-and-locks", "Mutual exclusion")
@pytest.mark.seeds(1)
def test_partitioned_lock_owner_is_cancelled_before_another_node_acquires(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        owner = cluster.leader() if seed % 2 else (cluster.leader() + 1) % 5
        others = [n for n in range(5) if n != owner]
        lost: list[float] = []
        held = trio.Event()

        async def hold() -> None:
            with pytest.raises(LeaseLostError):
                async with cluster[owner].sync.lock("ledger", ttl=2.0):
                    held.set()
                    try:
                        await trio.sleep_forever()
                    finally:
                        lost.append(cluster.now)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(hold)
            await held.wait()
            cluster.partition([owner], others)
            async with cluster[others[0]].sync.lock("ledger", ttl=2.0, wait=60.0) as lease:
                assert lost
                assert lost[0] < cluster.now
                cluster.heal()
                # The previous owner's late release doesn't free the lock.
                await cluster.sleep(3.0)
                lease.check()

    run_cluster(scenario, seed=seed)


@pytest.mark.guarantee("config-and-locks", "Fencing tokens, semaphores and fairness")
def test_lock_waiters_time_out_and_are_served_in_order() -> None:
    order: list[int] = []

    async def wait_for_lock(cluster: Cluster, place: int) -> None:
        async with cluster[place % 5].sync.lock("ledger", wait=60.0):
            order.append(place)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tick = cluster.bounds.tick
        async with trio.open_nursery() as nursery:
            async with cluster[0].sync.lock("ledger"):
                with pytest.raises(UnavailableError) as taken:
                    async with cluster[1].sync.lock("ledger", wait=0):
                        pass
                started = cluster.now
                with pytest.raises(UnavailableError) as late:
                    async with cluster[2].sync.lock("ledger", wait=1.5):
                        pass
                waited = cluster.now - started
                for place in range(6):
                    nursery.start_soon(wait_for_lock, cluster, place)
                    await cluster.sleep(0.1)
                with trio.CancelScope() as scope:
                    nursery.start_soon(cancel_after, cluster, scope, 0.5)
                    async with cluster[3].sync.lock("ledger", wait=60.0):
                        order.append(-1)
        await cluster.sleep(0.5)

        assert taken.value.reason == "taken"
        assert late.value.reason == "deadline"
        assert abs(waited - 1.5) <= tick
        assert order == list(range(6))
        assert cluster[4].sync.owner("ledger") is None

    run_cluster(scenario)


async def cancel_after(cluster: Cluster, scope: trio.CancelScope, seconds: float) -> None:
    await cluster.sleep(seconds)
    scope.cancel()


def test_late_release_does_not_free_the_lock_of_another_owner() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        held = trio.Event()
        cluster.start_soon(holding(cluster, 0, held, ttl=1.0))
        await held.wait()
        cluster.pause(0, 3.0)

        async with cluster[1].sync.lock("ledger", ttl=1.0, wait=30.0) as lease:
            await cluster.sleep(5.0)  # The first owner has resumed and released its lock.
            lease.check()
            assert [each.token for each in cluster[2].sync.owners()] == [lease.token]

    run_cluster(scenario)


@pytest.mark.guarantee("config-and-locks", "Crashes")
def test_writes_succeed_without_a_minority_and_raise_no_quorum_without_a_majority() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("ledger", {"total": 1})
        cluster.crash(3)
        cluster.crash(4)
        await cluster[1].config.set("ledger.total", 2, timeout=20.0)
        async with cluster[2].sync.lock("ledger", wait=20.0):
            pass

        cluster.crash(2)
        # Writes raise UncertainError until the leader notices that it has lost its quorum.
        await cluster.sleep(2 * cluster.bounds.E)
        started = cluster.now
        with pytest.raises(NoQuorumError):
            await cluster[0].config.set("ledger.total", 3, timeout=2.0)
        with pytest.raises(NoQuorumError):
            async with cluster[1].sync.lock("ledger", wait=2.0):
                pass
        assert cluster.now - started <= 4.0 + 2 * cluster.bounds.tick
        assert cluster[0].config.get("ledger.total") == 2

        for number in (2, 3, 4):
            cluster.restart(number)
        await cluster.ready()
        for number in range(5):
            state = await cluster[number].config.read_latest("ledger", timeout=10.0)
            assert state.value in ({"total": 2}, {"total": 3})

    run_cluster(scenario)


@pytest.mark.guarantee("config-and-locks", "Crashes")
def test_dead_voter_is_replaced_so_that_another_may_fail() -> None:
    settings = settings_with(voters=3, dead_after=10.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(
            lambda: len(voters(cluster, 0)) == 3, 30.0, "there are three voters"
        )
        first = cluster.leader()
        cluster.crash(first)
        rest = [n for n in range(4) if n != first]

        def replaced() -> bool:
            # Wait for the new configuration to reach every node, because a node that is still in
            # the joint configuration needs a majority of the old voters.
            known = [voters(cluster, n) for n in rest]
            return all(len(now) == 3 and f"n{first}" not in now for now in known)

        bounds = cluster.bounds
        took = await cluster.wait_until(replaced, 60.0, "the dead voter is replaced")
        assert took <= 3.0 + bounds.S + 10 * bounds.E

        second = cluster.leader()
        cluster.crash(second)
        survivor = next(n for n in rest if n != second)
        await cluster[survivor].config.set("ledger", 1, timeout=20.0)

    run_cluster(scenario, 4, settings=settings)


def voters(cluster: Cluster, number: int) -> tuple[str, ...]:
    return cluster[number].statistics().voters


def settings_with(**raft: float) -> Settings:
    local = Settings.local()
    changed: RaftSettings = replace(local.raft, **raft)
    return replace(local, raft=changed)


@pytest.mark.guarantee("config-and-locks", "Crashes")
def test_a_full_restart_keeps_the_locks_of_live_owners_and_frees_the_others() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        held = trio.Event()
        cluster.start_soon(holding(cluster, 0, held))
        await held.wait()
        async with client.sync.lock("kept", ttl=30.0) as kept:
            ids = [cluster[number].id for number in range(3)]
            before = cluster[1].sync.owner("ledger")
            for number in range(3):
                cluster.crash(number)
            for number in range(3):
                cluster.restart(number)
            await cluster.ready()
            restarted = cluster.now
            async with cluster[1].sync.lock("ledger", ttl=2.0, wait=60.0) as lease:
                assert cluster.now - restarted <= 2.0 + 2 * cluster.bounds.E
                assert before is not None
                assert lease.token > max(before.token, kept.token)
            with pytest.raises(UnavailableError, match="already held"):
                async with cluster[1].sync.lock("kept", wait=0):
                    pass
            kept.check()
        assert [cluster[number].id for number in range(3)] == ids

        cluster.crash(2)
        cluster.restart(2, disk=False)
        await cluster.ready()
        assert cluster[2].id not in ids

    run_cluster(scenario, 4, first=3)


@pytest.mark.seeds(1)
def test_neither_side_of_a_partition_bootstraps_and_accepts_writes(seed: int) -> None:
    async def write(cluster: Cluster, number: int, done: list[int]) -> None:
        try:
            await cluster[number].config.set("side", number, timeout=20.0)
        except UnavailableError:
            return
        done.append(number)

    async def scenario(cluster: Cluster) -> None:
        done: list[int] = []
        cluster.partition([0, 1, 2], [3, 4, 5])
        await cluster.wait_until(lambda: len(cluster.nodes) == 6, 10.0, "all nodes have opened")
        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(partial(write, cluster, number, done))
        cluster.heal()
        await cluster.ready(60.0)

        assert not done
        assert len({n.statistics().cluster for n in cluster.nodes}) == 1

    run_cluster(scenario, 6, seed=seed, seeds=5 if seed % 2 else 6)
