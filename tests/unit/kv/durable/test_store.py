"""Durable buckets under crashes, power loss, contention and a full quota, on virtual time."""

from contextlib import suppress
from functools import partial
from math import inf

import pytest
import trio

import microos
from microos import ConflictError, LimitError, RejectedError, Settings
from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Index, SessionId, Term
from microos.kv._bucket import Bucket
from microos.kv._durable.state_machine import (
    CONTENDED_FOR,
    Command,
    DurableConflict,
    DurableCounted,
    DurableIncrement,
    DurableStateMachine,
    DurableWrite,
)
from microos.raft.entry import CommandStamp
from microos.ring.entry import NO_VERSION, name_of
from microos.settings._settings import tune
from microos.testing._sim.simulation import SECOND
from tests.support.log_events import logged_fields
from tests.support.scenarios.clients import start_client
from tests.support.seeds import other_seed
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.simulator.workloads.node_bucket import BucketHistory

pytestmark = pytest.mark.sim

with_either_path = pytest.mark.parametrize("data_paths", [False, True], ids=["node", "data path"])


def stock(node: microos.Node) -> Bucket[int]:
    return node.kv.bucket("stock", int, durable=True)


def add_one(count: int) -> int:
    return count + 1


async def lose_power(cluster: Cluster, members: int = 3) -> None:
    for number in range(members):
        cluster.crash(number, silent=True)
    await cluster.sleep(1.0)
    for number in range(members):
        cluster.restart(number)
    await cluster.ready(60.0)


@pytest.mark.guarantee("durable-buckets", "Durability and linearizability")
@pytest.mark.seeds(2)
@pytest.mark.slow
def test_the_history_is_linearizable_across_crashes_partitions_and_power_loss(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        clients = [await start_client(cluster, number) for number in (3, 4)]
        history = BucketHistory(cluster.sim, durable=True, interval=0.1)
        chance = cluster.sim.random("test")
        async with trio.open_nursery() as nursery:
            for client in clients * 2:
                nursery.start_soon(history.run, client, chance)
            await cluster.sleep(1.0)
            leader = cluster.leader()
            cluster.crash(leader, silent=True)
            await cluster.sleep(2.0)
            cluster.restart(leader)
            await cluster.ready(60.0)
            leader = cluster.leader()
            cluster.partition([leader, 3], [n for n in (0, 1, 2, 4) if n != leader])
            await cluster.sleep(3.0)
            cluster.heal()
            await cluster.sleep(1.0)
            await lose_power(cluster)
            restarted = cluster.sim.now
            await cluster.wait_until(lambda: history.succeeded_ns > restarted, 30.0)
            nursery.cancel_scope.cancel()
        await history.current.act(history.bucket(cluster[0]), "read", 5.0)
        history.check()

    settings = tune(Settings.local(), raft={"snapshot_after_entries": 30, "trailing_bytes": 0})
    run_cluster(scenario, 5, seed=seed, first=3, settings=settings)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Updates and increments")
@with_either_path
def test_updates_and_increments_are_linearizable_although_replicas_lag(data_paths: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, 3)
        await stock(cluster[0]).put("book", 0)
        await cluster.sleep(2.0)
        history = BucketHistory(cluster.sim, durable=True, interval=0.002)
        chance = cluster.sim.random("test")
        stop_ns = cluster.sim.now + SECOND // 2
        async with trio.open_nursery() as nursery:
            for node in cluster.nodes * 2:
                nursery.start_soon(history.run, node, chance, stop_ns)
        await cluster.sleep(3.0)
        await stock(cluster[0]).put("book", 1)  # From now on, no key is contended.
        await cluster.sleep(1.0)

        # A follower that has just been cut off still considers its replica fresh.
        leader = cluster.leader()
        behind = (leader + 1) % 3
        cluster.partition([behind], [number for number in range(4) if number != behind])
        buckets = [history.bucket(node) for node in cluster.nodes]
        await history.current.act(buckets[leader], "put", 5.0)
        await buckets[leader].put("new", 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(history.current.act, buckets[behind], "refuse", 5.0)
            with suppress(microos.NoQuorumError):
                assert await buckets[behind].expire("new", 60.0, timeout=0.05)
            cluster.heal()
        history.check()

    run_cluster(scenario, 4, first=3, data_paths=data_paths)


@pytest.mark.guarantee("durable-buckets", "Clients and observers")
def test_nodes_without_a_log_never_receive_the_data_and_fail_over() -> None:
    secret = "a value that only members hold"

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        notes = cluster[0].kv.bucket("notes", str, durable=True)
        await notes.put("early", secret)
        packets = cluster.capture()
        cluster.start(5)
        await start_client(cluster, 4)
        await cluster.wait_until(lambda: cluster[5].statistics().role == "observer", 30.0)
        await notes.put("late", secret)
        await cluster.sleep(3.0)

        assert {p.receiver for p in packets if secret.encode() in p.data} <= {
            "n0",
            "n1",
            "n2",
            "n3",
        }
        for node in (cluster[5], cluster[4]):
            assert len(node.kv._durable.state_machine) == 0
            assert await node.kv.buckets() == ["notes"]
        assert len(await cluster[5].backup()) > 0  # A member takes it.

        states = stock(cluster[4]).watch("book")
        assert await anext(states) is None
        followed = next(n for n in range(4) if cluster[n].id == cluster[4]._kernel.log.followed)
        cluster.crash(followed, silent=True)
        for node in (cluster[5], cluster[4]):
            assert await node.kv.bucket("notes", str, durable=True).get("late") == secret
        version = await stock(cluster[5]).put("book", 1, timeout=30.0)
        assert (state := await anext(states)) is not None
        assert state.version == version

    settings = Settings.local(raft={"voters": 3, "learners": 1})
    run_cluster(scenario, 6, first=4, settings=settings)


@pytest.mark.slow
def test_a_watch_reads_only_when_its_own_key_changes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await stock(cluster[0]).put("book", 0)
        client, seen = await start_client(cluster, 1), []

        async def follow(key: str) -> None:
            async for state in stock(client).watch(key):
                seen.append((key, state and state.value))

        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(follow, str(number))
            await cluster.sleep(1.0)
            seen.clear()
            packets = cluster.capture()
            await stock(cluster[0]).put("7", 1, ttl=1.0)
            await cluster.wait_until(lambda: seen == [("7", 1)], 0.1)
            await cluster.wait_until(lambda: seen == [("7", 1), ("7", None)], 1.1)
            assert sum(packet.data.count(b"stock\0") for packet in packets) < 10
            nursery.cancel_scope.cancel()

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Durability and linearizability")
@with_either_path
def test_contended_updates_count_once_and_starve_no_node(data_paths: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (3, 4, 5):
            await start_client(cluster, number)
        await stock(cluster[0]).put("sold", 0)
        counts: list[int] = []

        async def count(node: microos.Node) -> None:
            for _ in range(15):
                counts.append(await stock(node).update("sold", add_one, initial=0, timeout=0.3))

        first = cluster[0].statistics().raft_applied_index
        async with trio.open_nursery() as nursery:
            for node in cluster.nodes * 4:
                nursery.start_soon(count, node)

        assert sorted(counts) == list(range(1, 361))
        # A node's updates are batched into commands, and none conflicts with another node's.
        commands = cluster[0].statistics().raft_applied_index - first
        assert commands < 120

    run_cluster(scenario, 6, first=3, data_paths=data_paths)


@pytest.mark.slow
def test_an_uncontended_update_calls_its_function_once_on_every_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, 3)
        for node in cluster.nodes:
            await stock(node).put(node.name, 0)
        await cluster.sleep(2.0)
        seen: list[int] = []

        def note(count: int) -> int:
            seen.append(count)
            return count + 1

        for node in cluster.nodes:
            for _ in range(5):
                await stock(node).update(node.name, note, initial=0)

        assert seen == [*range(5)] * 4

    run_cluster(scenario, 4, first=3, data_paths=True)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Updates and increments")
def test_a_busy_counter_starves_no_update() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        counts = [await stock(client).incr("sold")]

        async def count(node: microos.Node) -> None:
            while is_busy:
                counts.append(await stock(node).incr("sold", timeout=0.3))

        is_busy = True
        async with trio.open_nursery() as nursery:
            for node in cluster.nodes * 3:
                nursery.start_soon(count, node)
            for node in cluster.nodes:
                assert await stock(node).expire("sold", 60.0, timeout=0.3)
                counts.append(await stock(node).update("sold", add_one, initial=0, timeout=0.3))
            is_busy = False

        assert sorted(counts) == list(range(1, len(counts) + 1))

    run_cluster(scenario, 4, first=3, data_paths=True)


def test_a_key_stays_contended_across_a_snapshot_but_not_forever() -> None:
    state_machine = DurableStateMachine()
    indexes = iter(range(1, 10))

    def execute(command: Command, milliseconds: int = 0) -> object:
        stamp = CommandStamp(1, Index(next(indexes)), Term(1), 1000 * milliseconds)
        return state_machine.execute(command, SessionId(1), stamp, [])

    name = name_of("stock", b"sold")
    increment = DurableIncrement(name, 1, 0, keeps_expiry=True)
    outdated = DurableWrite(((name, encode(5)),), 0, NO_VERSION, is_update=True)
    assert execute(increment) == DurableCounted(1)
    assert isinstance(execute(outdated), DurableConflict)

    # A replica that forgot the conflict would apply an increment that the others turn away.
    state_machine.restore(state_machine.snapshot())
    assert execute(increment, CONTENDED_FOR - 1) == DurableCounted(None)
    assert execute(increment, CONTENDED_FOR) == DurableCounted(2)


@pytest.mark.guarantee("durable-buckets", "Updates and increments")
@pytest.mark.parametrize("durable", [False, True], ids=["in memory", "durable"])
def test_increments_have_the_same_ttls_and_errors_as_in_memory(durable: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 1)
        counters = client.kv.bucket("n", int, ttl=100.0, durable=durable)

        async def ttl_after_incr(ttl: float | None = None) -> int | None:
            await counters.incr("k", ttl=ttl)
            item = await counters.read("k")
            assert item is not None
            return None if item.expires is None else round(item.expires)

        assert [await ttl_after_incr(ttl) for ttl in (None, inf, None, 5.0)] == [100, None, 100, 5]
        await cluster.sleep(2.0)
        assert await ttl_after_incr() == 3
        await cluster.sleep(3.0)
        assert await counters.incr("k", -2) == -2

        await client.kv.bucket("n", durable=durable).put_many({"text": "1", "max": (1 << 64) - 1})
        with pytest.raises(RejectedError, match=r"bucket 'n', key 'text': .* not a valid int"):
            await counters.incr("text")
        with pytest.raises(TypeError, match=r"key 'max': .* 64-bit range"):
            await counters.incr("max")
        assert await counters.incr("max", -1) == (1 << 64) - 2

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Versions and TTLs")
def test_a_ttl_runs_while_the_cluster_is_idle_and_while_it_is_down() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await stock(cluster[0]).put("offer", 1, ttl=30.0)
        await cluster.sleep(18.0)
        await stock(cluster[0]).incr("offer")
        item = await stock(cluster[0]).read("offer")
        assert item is not None
        assert item.expires == pytest.approx(12.0, abs=0.1)

        cluster.crash(0)
        await cluster.sleep(6.0)
        cluster.restart(0)
        await cluster.ready()

        assert await stock(cluster[0]).get("offer") == 2
        await cluster.sleep(6.0)
        assert (await cluster[0].kv.durable_usage()).size == 0

    run_cluster(scenario, 1)


@pytest.mark.slow
def test_a_client_receives_no_total_of_another_nodes_increment() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        total = await stock(cluster[0]).incr("secret", 0x1122334455667788)

        group = (await start_client(cluster, 3))._kernel.log.group

        assert group is not None
        assert total.to_bytes(8) not in b"".join(group.state_machines.snapshot())

    run_cluster(scenario, 4, first=3)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Quota and data directories")
def test_the_leaders_quota_rejects_growth_and_keeps_acknowledged_data() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.machines[3].changes["kv"] = Settings.local().kv  # A client's quota has no effect.
        blobs = (await start_client(cluster, 3)).kv.bucket("blobs", bytes, durable=True)
        values = {f"{number:02}": bytes(100_000) for number in range(18)}

        with pytest.raises(LimitError, match=r"12 of 18 values .* `kv.durable_quota`") as full:
            await blobs.put_many(values)
        assert (full.value.reason, full.value.facts["keys"]) == ("quota", (*values,)[6:])
        large = bytes(600_000)
        for write in (
            partial(blobs.put, "00", large),
            partial(blobs.put, "new", large, if_absent=True),
            partial(blobs.update, "00", lambda _: large, initial=b""),
        ):
            with pytest.raises(LimitError, match="durable bucket quota exceeded"):
                await write()

        for machine in cluster.machines[:3]:
            machine.changes["kv"] = Settings.local(kv={"durable_quota": limits.KIB}).kv
        await lose_power(cluster)
        assert await blobs.get_many(values, timeout=30.0) == dict([*values.items()][:6])
        assert (await cluster[1].kv.durable_usage()).quota == limits.KIB
        gauges = {family.name: family.samples for family in cluster[1].metrics.collect()}
        assert gauges["microos_kv_durable_keys"][0].value == 6
        await blobs.put("00", b"smaller", timeout=30.0)
        with pytest.raises(LimitError, match="durable bucket quota exceeded"):
            await stock(cluster[3]).incr("new")
        await blobs.delete("01")

    run_cluster(scenario, 4, first=3, settings=Settings.local(kv={"durable_quota": limits.MIB}))


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Versions and TTLs")
def test_a_restore_brings_back_keys_and_ttls_but_never_a_version() -> None:
    backups: list[bytes] = []
    versions: list[int] = []

    async def original(cluster: Cluster) -> None:
        await cluster.ready()
        backups.append(await cluster[0].backup())
        await stock(cluster[0]).put("offer", 1, ttl=60.0)
        versions.append(await stock(cluster[0]).put("book", 10))
        backups.append(await cluster[0].backup())
        for left in range(9, 0, -1):
            versions.append(await stock(cluster[0]).put("book", left))

    async def replacement(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(70.0)  # Its log time is now beyond the offer's expiry.
        # Only log time should pass the expiry, because the age of a backup counts toward a TTL.
        cluster.shift_wall_clock(0, -70.0)
        shelf = stock(cluster[0])
        await shelf.put("pen", 1, ttl=inf)
        await cluster[0].restore(backups[1])

        assert [item async for item in shelf.scan()] == [("book", 10), ("offer", 1)]
        assert await shelf.put("book", 5, if_version=versions[0]) > max(versions)
        with pytest.raises(ConflictError):
            await shelf.put("book", 4, if_version=versions[0])
        assert await shelf.exists("offer")
        await cluster[0].restore(backups[0])
        assert await cluster[0].kv.buckets() == []

    run_cluster(original, 1)
    run_cluster(replacement, 1, seed=other_seed())


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Quota and data directories")
def test_writes_need_voters_with_a_data_directory() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(0, data_dir=None)
        await cluster.ready()
        client = await start_client(cluster, 2)
        for node in (cluster[0], client):
            for use in (partial(stock(node).incr, "book"), partial(stock(node).get, "book")):
                with pytest.raises(RejectedError, match=r"no data directory.*n0; .*data_dir="):
                    await use()

        cluster.start(1)
        await cluster.ready()
        assert await stock(client).incr("book", timeout=60.0) == 1
        assert cluster[0].statistics().voters == ("n1",)

    run_cluster(scenario, 3, first=0, seeds=1)


@pytest.mark.parametrize("has_data_dir", [False, True])
def test_the_last_node_warns_if_it_drops_restored_buckets(has_data_dir: bool) -> None:
    backups: list[bytes] = []

    async def original(cluster: Cluster) -> None:
        await cluster.ready()
        await stock(cluster[0]).put("book", 10)
        backups.append(await cluster[0].backup())

    async def replacement(cluster: Cluster) -> None:
        if has_data_dir:
            cluster.start(0)
        else:
            cluster.start(0, data_dir=None, kv={"require_data_dir": False})
        await cluster.ready()
        await cluster[0].restore(backups[0])
        await cluster.stop(0)

        dropped = [
            diagnostic["feature"]
            for diagnostic in logged_fields(cluster, "node.in_memory_data_dropped")
        ]
        assert dropped == ([] if has_data_dir else ["durable buckets"])

    run_cluster(original, 1)
    run_cluster(replacement, 1, seed=other_seed(), first=0)


@pytest.mark.slow
def test_a_client_leaves_a_member_whose_disk_is_full() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        assert await stock(client).incr("sold") == 1
        full = next(n for n in range(3) if cluster[n].id == client._kernel.log.followed)
        cluster.disk(full, full=True)
        blobs = cluster[(full + 1) % 3].kv.bucket("blobs", bytes, durable=True)
        while cluster[full].statistics().storage != "full":  # Log segments are preallocated.
            await blobs.put("filler", bytes(1_000_000))

        assert await stock(client).incr("sold") == 2
        assert await stock(cluster[full]).get("sold") == 2

    run_cluster(scenario, 4, first=3)


@pytest.mark.slow
@pytest.mark.guarantee("durable-buckets", "Durability and linearizability")
def test_an_isolated_leader_serves_no_stale_value() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        old = cluster.leader()
        await stock(cluster[old]).put("book", 10)
        others = [number for number in range(3) if number != old]
        cluster.partition([old], others)
        await stock(cluster[others[0]]).put("book", 9)

        with pytest.raises(microos.NoQuorumError):
            await stock(cluster[old]).get("book", consistency="one")

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_the_checks_of_a_first_use_count_against_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        async def check_slowly_and_lose_the_members(*_: object) -> None:
            await cluster.sleep(4.0)
            for number in range(3):
                cluster.crash(number, silent=True)

        await cluster.ready()
        client = await start_client(cluster, 3)
        monkeypatch.setattr(
            "microos.kv._durable.bucket.DurableBucket._reject_keys_in_memory",
            check_slowly_and_lose_the_members,
        )
        began = cluster.now

        with pytest.raises(microos.UnavailableError):
            await stock(client).get("book", timeout=5.0)

        assert 4.0 < cluster.now - began < 5.1

    run_cluster(scenario, 4, first=3)
