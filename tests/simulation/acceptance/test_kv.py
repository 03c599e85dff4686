"""Acceptance tests for the key-value store on simulated clusters."""

import pytest
import trio
from msgspec.structs import replace

from microos.errors import ConflictError, LimitError, NoQuorumError
from microos.settings import Settings
from tests.support.scenarios.kv import REPLICAS, bucket, fill, owners, ready, settings_with
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]
PAGE_BYTES = 64 * 1024
"""The size of the pages in which replicas are transferred."""


@pytest.mark.parametrize("consistency", ["quorum", "one"])
def test_every_node_reads_a_value_until_it_is_deleted(consistency: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        keys = [f"key {n}" for n in range(10)]
        everyone = range(5)
        for value, key in enumerate(keys):
            await bucket(cluster, 0).put(key, value)

        for number in everyone:
            things = bucket(cluster, number, consistency=consistency)
            assert [await things.get(key) for key in keys] == list(range(10))
        assert any(0 not in owners(cluster, key) for key in keys)
        assert any(0 in owners(cluster, key) for key in keys)

        for key in keys:
            await bucket(cluster, 0).delete(key)
        await cluster.sleep(0.1)
        for number in everyone:
            things = bucket(cluster, number, consistency=consistency)
            assert [await things.get(key) for key in keys] == [None] * 10
            assert not await things.exists(keys[0])

    run_cluster(scenario)


def test_node_without_replicas_can_put_get_and_delete() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(4, ring=replace(cluster.settings.ring, participate=False))
        await ready(cluster)
        client = bucket(cluster, 4)
        assert cluster[4].kv.statistics().slots == 0

        await client.put("a", 1)
        version = await client.put("b", 2, if_absent=True)
        assert [await bucket(cluster, n).get("a") for n in range(5)] == [1] * 5
        assert await client.put("b", 3, if_version=version) > version
        assert await client.get("b") == 3
        await client.delete("a")
        assert [await bucket(cluster, n).get("a") for n in range(5)] == [None] * 5
        store = cluster[4].kv.statistics()
        assert (store.entries, store.tombstones, store.bytes_kept) == (0, 0, 0)

    run_cluster(scenario, 5, first=4)


@pytest.mark.guarantee("consistency-level-quorum", "Quorum writes")
@pytest.mark.parametrize("victim", range(3))
def test_acknowledged_value_survives_the_crash_of_any_owner(victim: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        await bucket(cluster, 0).put("k", 7)
        cluster.crash(owners(cluster, "k")[victim], silent=victim == 1)

        for machine in cluster.machines:
            if machine.running:
                assert await bucket(cluster, machine.number).get("k") == 7

    run_cluster(scenario)


@pytest.mark.guarantee("failures", "Lost, joining and leaving owners")
@pytest.mark.seeds(1)
def test_read_after_two_crashes_returns_the_value_or_raises_no_quorum(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        first, second, survivor = owners(cluster, "k")
        await bucket(cluster, survivor).put("k", 6)
        await bucket(cluster, survivor).put("k", 7)
        cluster.crash(first)
        cluster.crash(second)
        rest = [m.number for m in cluster.machines if m.running]

        rejected: list[str] = []
        for _ in range(5):
            for number in rest:
                try:
                    assert await bucket(cluster, number).get("k", timeout=0.5) == 7
                except NoQuorumError as error:
                    rejected.append(error.reason)
        assert set(rejected) == {"replicas"}
        things = bucket(cluster, rest[0], consistency="one")
        assert await things.get("k") == 7

        # The restarted nodes count as new owners, so they fetch the value from the survivor.
        cluster.restart(first)
        cluster.restart(second)
        await cluster.sleep(1.0)
        found: list[int | None] = []
        while len(found) < 5:
            try:
                found.append(await bucket(cluster, rest[0]).get("k", timeout=0.5))
            except NoQuorumError:
                await cluster.sleep(0.5)
        assert found == [7] * 5

    run_cluster(scenario, seed=seed)


def pulled(cluster: Cluster) -> int:
    return sum(node.kv.statistics().bytes_pulled for node in cluster.nodes)


@pytest.mark.guarantee("failures", "Lost, joining and leaving owners")
@pytest.mark.slow
def test_joining_node_fetches_its_share_under_load_and_every_key_stays_readable() -> None:
    count, rate = 10_000, 128 * 1024
    keys = [f"key {n:05d}" for n in range(count)]
    size = 24 + len(f"things/{keys[0]}") + len(b"\xcd\x00\x00")

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(fill, cluster, number, keys)
        before = pulled(cluster)
        cluster.start(5)
        seen: list[tuple[float, int]] = []
        reads = 0
        is_over = False

        async def read(number: int) -> None:
            nonlocal reads
            index = number * 997
            while not is_over:
                index = (index + 7919) % count
                assert await bucket(cluster, number).get(keys[index]) in (index, index + count)
                reads += 1
                await cluster.sleep(0.008)

        async def write(number: int) -> None:
            index = number
            while not is_over:
                index = (index + 4999) % count
                await bucket(cluster, number).put(keys[index], index + count)
                await cluster.sleep(0.02)

        async def watch() -> None:
            while not is_over:
                if cluster.machines[5].opened.is_set():
                    seen.append((cluster.now, cluster[5].kv.statistics().bytes_pulled))
                await cluster.sleep(0.1)

        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(read, number)
                nursery.start_soon(write, number)
            nursery.start_soon(watch)
            await cluster.sleep(1.0)
            await ready(cluster)
            is_over = True
        moved = pulled(cluster) - before

        assert reads > 1000
        assert moved / size <= 1.3 * count * REPLICAS / 6
        assert cluster[5].kv.statistics().entries > 0.7 * count * REPLICAS / 6
        for (start, first), (end, last) in zip(seen, seen[20:], strict=False):
            assert last - first <= rate * (end - start) + 2 * PAGE_BYTES
        for number in range(0, count, 97):
            assert await bucket(cluster, 5).get(keys[number]) in (number, number + count)

    run_cluster(scenario, 6, first=5, settings=settings_with(kv={"transfer_rate": rate}))


@pytest.mark.guarantee("failures", "Lost, joining and leaving owners")
def test_graceful_leave_loses_nothing_even_with_a_single_remaining_owner() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        await bucket(cluster, 0).put("early", -1)
        await fill(cluster, 0, keys)
        await cluster.leave(1)
        await cluster.wait_until(
            lambda: len(owners(cluster, "early")) == 1, 20.0, "one owner is left"
        )
        assert await all_of(cluster, 0, keys) == expected

        # The last owner hands its replicas over to a node that has just joined.
        cluster.start(2)
        await cluster.wait_until(cluster.machines[2].opened.is_set, 10.0, "node 2 has opened")
        await cluster.sleep(0.5)
        await cluster.leave(0)
        assert owners(cluster, "early") == [2]
        assert await all_of(cluster, 2, keys) == expected
        assert await bucket(cluster, 2).get("early") == -1

    keys = [f"key {n}" for n in range(500)]
    expected = {key: n for n, key in enumerate(keys) if n % 5 == 0}
    run_cluster(scenario, 3, first=2, seeds=1)


async def all_of(cluster: Cluster, number: int, keys: list[str]) -> dict[str, int]:
    things = bucket(cluster, number)
    found = {key: await things.get(key) for key in keys}
    return {key: value for key, value in found.items() if value is not None}


def test_four_of_five_nodes_leave_in_turn_and_nothing_is_lost() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        await fill(cluster, 0, keys)
        for leaver in range(4):
            await cluster.leave(leaver)
            assert await all_of(cluster, 4, keys) == expected

    keys = [f"key {n}" for n in range(300)]
    expected = {key: n for n, key in enumerate(keys) if n % 5 == 0}
    run_cluster(scenario)


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
@pytest.mark.seeds(1)
def test_only_one_of_twenty_clients_creates_an_absent_key(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        won: list[tuple[int, int]] = []
        lost: list[ConflictError] = []

        async def take(client: int) -> None:
            try:
                version = await bucket(cluster, client % 5).put("k", client, if_absent=True)
            except ConflictError as error:
                lost.append(error)
            else:
                won.append((client, version))

        async with trio.open_nursery() as nursery:
            for client in range(20):
                nursery.start_soon(take, client)

        [(client, version)] = won
        assert len(lost) == 19
        assert {error.reason for error in lost} == {"exists"}
        assert {error.facts["version"] for error in lost} == {version}
        for number in range(5):
            assert await bucket(cluster, number).get("k") == client

    run_cluster(scenario, seed=seed)


def test_a_full_store_rejects_writes_with_a_reason() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.wait_ready()
        bucket = cluster[0].kv.bucket("blobs", bytes)
        with pytest.raises(LimitError, match=r"kv\.memory"):
            for number in range(100):
                await bucket.put(f"b{number}", bytes(100_000))
        for number in range(100, 110):
            with pytest.raises(LimitError):
                await bucket.put(f"b{number}", bytes(100_000))

    run_cluster(scenario, 3, settings=Settings.local(kv={"memory": 2 << 20}))
