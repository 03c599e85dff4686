"""The TTLs of durable keys under downtime, failovers, full disks and wrong clocks."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

import microos
from microos import ConflictError, MicroosError, NoQuorumError
from microos._base.types import Index, Term
from microos.kv._bucket import Bucket
from microos.kv._durable.ttl_clock import RecordWallClock, ResumeTtlClock, TtlClock
from microos.raft.entry import CommandStamp
from tests.support.scenarios.clients import start_client
from tests.support.seeds import other_seed
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

HOUR = 3600.0


def tokens(node: microos.Node) -> Bucket[int]:
    return node.kv.bucket("tokens", int, durable=True)


async def time_left(node: microos.Node, key: str) -> float | None:
    item = await tokens(node).read(key, timeout=30.0)
    return None if item is None else item.expires


async def power_cycle(cluster: Cluster, members: int, downtime: float) -> None:
    """Restart all members, and return as soon as they can be called."""
    for number in range(members):
        cluster.crash(number, silent=True)
    await cluster.sleep(downtime)
    for number in range(members):
        cluster.restart(number)
    await cluster.wait_until(lambda: len(cluster.nodes) >= members, 10.0)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Downtime")
def test_the_first_operation_after_a_restart_accounts_for_the_downtime() -> None:
    async def get(bucket: Bucket[int], version: int) -> None:
        assert await bucket.get("reset") is None

    async def scan(bucket: Bucket[int], version: int) -> None:
        assert [item async for item in bucket.scan("reset")] == []

    async def watch(bucket: Bucket[int], version: int) -> None:
        async with bucket.watch("reset") as states:
            assert await anext(states) is None

    async def swap(bucket: Bucket[int], version: int) -> None:
        with pytest.raises(ConflictError):
            await bucket.put("reset", 8, if_version=version)

    async def add(bucket: Bucket[int], version: int) -> None:
        await bucket.put("reset", 8, if_absent=True)

    async def update(bucket: Bucket[int], version: int) -> None:
        def change(value: int) -> int:
            assert value == 0
            return 1

        await bucket.update("reset", change, initial=0)

    async def extend(bucket: Bucket[int], version: int) -> None:
        assert not await bucket.expire("reset", HOUR)

    async def put(bucket: Bucket[int], version: int) -> None:
        await bucket.put("new", 1, ttl=2.0)
        assert await bucket.get("reset") is None
        assert await bucket.get("new") == 1

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        check: Callable[[Bucket[int], int], Awaitable[None]]
        for check in (get, scan, watch, swap, add, update, extend, put):
            version = await tokens(cluster[0]).put("reset", 7, ttl=5.0)
            await power_cycle(cluster, 1, 6.0)
            await check(tokens(cluster[0]), version)

    run_cluster(scenario, 1)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Clock steps")
@pytest.mark.parametrize("step", [-HOUR, HOUR])
@pytest.mark.parametrize("role", ["leader", "followers"])
def test_a_clock_step_changes_no_ttl_even_after_a_failover_or_a_restart(
    role: str, step: float
) -> None:
    async def scenario(cluster: Cluster) -> None:
        async def assert_on_time() -> None:
            for node in cluster.nodes:
                left = await time_left(node, "session")
                assert left == pytest.approx(ends - cluster.now, abs=0.2)
                assert await tokens(node).get("reset") is None

        await cluster.ready()
        await tokens(cluster[0]).put("session", 1, ttl=600.0)
        ends = cluster.now + 600.0
        await tokens(cluster[0]).put("reset", 1, ttl=0.5)
        await cluster.sleep(3.0)
        leader = cluster.leader()
        followers = [number for number in range(3) if number != leader]

        # The followers have no time to record their steps before one of them is elected.
        for number in [leader] if role == "leader" else followers:
            cluster.shift_wall_clock(number, step)
        if role == "leader":
            await cluster.sleep(1.5)
            await assert_on_time()
        cluster.crash(leader, silent=True)
        await assert_on_time()

        cluster.restart(leader)
        await cluster.ready(60.0)
        await power_cycle(cluster, 3, 20.0)
        await assert_on_time()

    run_cluster(scenario, 3)


@pytest.mark.guarantee("durable-buckets", "Clock steps")
@pytest.mark.parametrize("step", [-HOUR, HOUR])
@pytest.mark.parametrize("is_graceful", [False, True])
def test_a_step_before_a_restart_is_not_mistaken_for_downtime(
    is_graceful: bool, step: float
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await tokens(cluster[0]).put("session", 1, ttl=600.0)
        ends = cluster.now + 600.0

        cluster.shift_wall_clock(0, step)
        if is_graceful:
            await cluster.stop(0)
        else:
            await cluster.sleep(1.1)
            cluster.crash(0)
        await cluster.sleep(20.0)
        cluster.restart(0)
        await cluster.ready()

        assert await time_left(cluster[0], "session") == pytest.approx(ends - cluster.now, abs=0.2)

    run_cluster(scenario, 1)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Clock steps")
@pytest.mark.parametrize("step", [-HOUR, HOUR])
def test_one_clock_that_steps_during_a_power_cut_changes_no_ttl(step: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.shift_wall_clock(1, 5 * HOUR)  # A lasting skew is no step.
        await tokens(cluster[0]).put("session", 1, ttl=1000.0)
        ends = cluster.now + 1000.0

        # Nobody can choose the next leader, so repeat until it has been the one with the step.
        for _ in range(20):
            await cluster.sleep(3.0)
            for number in range(3):
                cluster.crash(number, silent=True)
            cluster.shift_wall_clock(0, step)
            await cluster.sleep(20.0)
            for number in range(3):
                cluster.restart(number)
            await cluster.ready(60.0)

            left = await time_left(cluster[0], "session")
            assert left == pytest.approx(ends - cluster.now, abs=1.0)
            if cluster.leader() == 0:
                break

    run_cluster(scenario, 3)


@pytest.mark.guarantee("durable-buckets", "Clock steps")
def test_an_expired_key_stays_expired_if_the_clock_is_set_back_during_a_restart() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await tokens(cluster[0]).put("session", 1, ttl=600.0)
        await tokens(cluster[0]).put("reset", 1, ttl=5.0)
        await power_cycle(cluster, 1, 6.0)
        assert await tokens(cluster[0]).get("reset") is None

        cluster.shift_wall_clock(0, -HOUR)
        await power_cycle(cluster, 1, 1.0)

        assert await tokens(cluster[0]).get_many(["reset", "session"]) == {"session": 1}

    run_cluster(scenario, 1)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Downtime")
def test_time_without_a_quorum_counts() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        await tokens(client).put("reset", 1, ttl=10.0)
        cluster.partition([0, 3], [1], [2])
        await cluster.sleep(11.0)
        cluster.heal()

        assert await time_left(client, "reset") is None

    run_cluster(scenario, 4, first=3)


@pytest.mark.guarantee("durable-buckets", "Downtime")
@pytest.mark.parametrize("fault", ["full", "stalled"])
def test_a_key_is_not_served_while_its_expiry_cannot_be_written(fault: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await tokens(cluster[0]).put("reset", 1, ttl=5.0)
        cluster.disk(0, **{fault: True})
        blobs = cluster[0].kv.bucket("blobs", bytes, durable=True)
        with suppress(MicroosError):
            while True:  # Log segments are preallocated.
                await blobs.put("filler", bytes(1_000_000), timeout=0.5)
        await cluster.sleep(5.0)

        with pytest.raises(NoQuorumError, match="disk"):
            await tokens(cluster[0]).get("reset")
        cluster.disk(0, **{fault: False})
        assert await time_left(cluster[0], "reset") is None

    run_cluster(scenario, 1)


def test_a_slow_scan_skips_the_keys_that_expired_while_it_was_paused() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        bucket = tokens(cluster[0])
        await bucket.put_many({"a": 1, "b": 2, "c": 3}, ttl=2.0)
        scan = bucket.scan()
        assert await anext(scan) == ("a", 1)
        await bucket.expire("c", HOUR)
        await cluster.sleep(3.0)

        assert [item async for item in scan] == [("c", 3)]

    run_cluster(scenario, 1)


@pytest.mark.guarantee("durable-buckets", "Downtime")
def test_the_age_of_a_backup_counts() -> None:
    backups: list[bytes] = []

    async def original(cluster: Cluster) -> None:
        await cluster.ready()
        await tokens(cluster[0]).put("reset", 1, ttl=0.5 * HOUR)
        await tokens(cluster[0]).put("session", 1, ttl=2 * HOUR)
        backups.append(await cluster[0].backup())

    async def replacement(cluster: Cluster) -> None:
        cluster.shift_wall_clock(0, HOUR)  # Every simulation starts on the same date.
        await cluster.ready()
        await tokens(cluster[0]).put("other", 1, ttl=HOUR)
        await cluster[0].restore(backups[0])

        assert await time_left(cluster[0], "reset") is None
        assert await time_left(cluster[0], "session") == pytest.approx(HOUR, abs=5.0)

    run_cluster(original, 1)
    run_cluster(replacement, 1, seed=other_seed())


def test_the_ttl_clock_never_goes_backward() -> None:
    clock = TtlClock(time=5000, term=(1, 1), offsets={"a": 100_000})
    set_back = RecordWallClock(term=(1, 2), node_id="a", wall=101_000)
    stamp = CommandStamp(epoch=1, index=Index(9), term=Term(2), time=0)

    assert clock.resume(ResumeTtlClock(set_back, log_time=0, estimate=None), stamp, is_in_use=True)

    assert clock.time == 5000
