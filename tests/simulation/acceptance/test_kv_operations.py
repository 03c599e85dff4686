"""Acceptance tests for scans, watches, counters and batch operations in the KV store."""

from contextlib import suppress
from random import Random

import pytest
import trio

from microos.errors import ConflictError, MicroosError, NoQuorumError, UnavailableError
from microos.kv import Bucket, Item
from tests.support.scenarios.kv import bucket, owners, ready, settings_with
from tests.support.simulator.checkers.linearizability import Step, first_impossible
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


async def keys_of(things: Bucket[int], prefix: str = "") -> list[str]:
    return [key async for key, _ in things.scan(prefix)]


@pytest.mark.guarantee("multi-key-operations", "Batches, scans and watches")
def test_scan_yields_each_key_once_from_any_node_and_while_a_node_joins() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        things, others = bucket(cluster, 0), bucket(cluster, 0, "others")
        await things.put_many({f"a:{n}": n for n in range(700)})
        await things.put_many({"b:1": 1, "ä": 2})
        await others.put_many({f"a:{n}": -n for n in range(50)})
        await things.put("a:expired", 0, ttl=0.1)
        await things.delete("a:0")
        await cluster.sleep(0.5)
        expected = sorted(f"a:{n}" for n in range(1, 700))

        for number in range(4):
            assert await keys_of(bucket(cluster, number), "a:") == expected
            assert await keys_of(bucket(cluster, number)) == [*expected, "b:1", "ä"]
            listed = await bucket(cluster, number).list_keys("a:")
            assert listed in (expected, [*expected, "a:expired"])  # Owners expire keys in sweeps.
        assert [item async for item in others.scan("a:4")][:2] == [("a:4", -4), ("a:40", -40)]
        assert [key async for key, _ in things.scan("a:", after="a:98")] == ["a:99"]
        assert [key async for key, _ in things.scan("ä".encode())] == ["ä".encode()]

        scan = things.scan("a:")
        found = [(await anext(scan))[0]]
        cluster.start(4)
        await ready(cluster)
        assert cluster[4].kv.statistics().slots
        found += [key async for key, _ in scan]
        assert found == expected
        assert await keys_of(bucket(cluster, 4), "a:") == expected

        cluster.crash(1)
        assert await keys_of(things, "a:") == expected

    run_cluster(scenario, 5, first=4)


@pytest.mark.guarantee("consistency-level-quorum", "Linearizability")
def test_counters_and_conditional_writes_are_linearizable() -> None:
    """Clients on every node race to change one key, each writing unique values."""

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        history: list[Step] = []

        async def client(number: int) -> None:
            things, chance = bucket(cluster, number % 5), Random(number)
            for turn in range(12):
                started = cluster.now
                match chance.randrange(4):
                    case 0:
                        new = await things.incr("k")
                        step = {"requires": new - 1 or None, "leaves": new}
                    case 1:
                        found: list[int] = []
                        unique = 1000 * (1 + number * 100 + turn)

                        def change(value: int, found: list[int] = found, new: int = unique) -> int:
                            found.append(value)
                            return new

                        await things.update("k", change, initial=0)
                        step = {"requires": found[-1] or None, "leaves": unique}
                    case 2:
                        item = await things.read("k")
                        started, unique = cluster.now, 1000 * (1 + number * 100 + turn)
                        try:
                            await things.put("k", unique, if_version=item.version if item else 0)
                        except ConflictError:
                            continue
                        step = {"requires": item.value if item else None, "leaves": unique}
                    case _:
                        step = {"requires": await things.get("k")}
                history.append(Step(begun=started, ended=cluster.now, **step))  # type: ignore[arg-type]

        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(client, number)
        assert len(history) > 80
        assert first_impossible(history) is None

        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(bucket(cluster, number % 5).incr, "hits")
        assert await bucket(cluster, 0).get("hits") == 100

    run_cluster(scenario)


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
def test_a_crash_loses_no_acknowledged_increment() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        counted, uncertain = 0, 0

        async def count(number: int) -> None:
            nonlocal counted, uncertain
            for _ in range(10):
                try:
                    await bucket(cluster, number).incr("hits")
                    counted += 1
                except UnavailableError:
                    pass  # The increment wasn't applied.
                except MicroosError:
                    uncertain += 1

        victim = owners(cluster, "hits")[0]
        async with trio.open_nursery() as nursery:
            for number in range(5):
                if number != victim:
                    nursery.start_soon(count, number)
                    nursery.start_soon(count, number)
            await cluster.sleep(0.02)
            cluster.crash(victim)

        found = await bucket(cluster, (victim + 1) % 5).get("hits")
        assert found is not None
        assert counted <= found <= counted + uncertain
        assert counted > 40

    run_cluster(scenario)


@pytest.mark.guarantee("multi-key-operations", "Batches, scans and watches")
def test_a_watch_always_receives_the_newest_state() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        states: dict[int, list[Item[int] | None]] = {0: [], 1: [], 2: [], 3: []}
        writer = 4
        victims = [owner for owner in owners(cluster, "k") if owner != writer]

        async def watch(number: int) -> None:
            with suppress(NoQuorumError):  # Its node has crashed.
                async for state in bucket(cluster, number).watch("k"):
                    states[number].append(state)

        async def all_have(value: int | None, within: float) -> None:
            def arrived() -> bool:
                last = [found[-1:] for number, found in states.items() if number not in crashed]
                return all(
                    found and (None if found[0] is None else found[0].value) == value
                    for found in last
                )

            await cluster.wait_until(arrived, within, f"all watches have {value}")

        crashed: list[int] = []
        async with trio.open_nursery() as nursery:
            for number in states:
                nursery.start_soon(watch, number)
            await all_have(None, 0.2)
            for value in range(50):
                await bucket(cluster, writer).put("k", value)
            await all_have(49, 0.2)
            await bucket(cluster, writer).put("k", 50, ttl=0.5)
            await all_have(50, 0.2)
            await all_have(None, 0.8)

            crashed.append(victims[0])
            cluster.crash(victims[0])
            await bucket(cluster, writer).put("k", 51)
            await all_have(51, 6.0)
            await bucket(cluster, writer).delete("k")
            await all_have(None, 6.0)
            nursery.cancel_scope.cancel()
        for found in states.values():
            values = [item.value for item in found if item is not None]
            assert values == sorted(values)

    run_cluster(scenario)


@pytest.mark.guarantee("eviction", "No stale values")
def test_an_evicted_value_is_not_replaced_by_an_older_one() -> None:
    """One node misses the latest values, the other two evict them, and the writer crashes."""

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        caches = [node.kv.bucket("cache", bytes, evict=True) for node in cluster.nodes]
        keys = [str(n) for n in range(20)]
        await caches[0].put_many(dict.fromkeys(keys, b"old"))
        cluster.partition([2], [0, 1])
        await cluster.sleep(0.01)
        await caches[0].put_many(dict.fromkeys(keys, b"new"))
        await caches[0].put_many({f"more {n}": bytes(20_000) for n in range(100)})
        assert all(node.kv.statistics().evicted > len(keys) for node in cluster.nodes[:2])
        cluster.crash(0)
        cluster.heal()
        await cluster.ready()

        for cache in caches[1:]:
            assert b"old" not in (await cache.get_many(keys)).values()

    run_cluster(scenario, 3, settings=settings_with(kv={"memory": 1024 * 1024}))


def test_multi_key_operations_batch_their_requests() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        # Let the initial transfer finish, so that its requests aren't counted.
        await cluster.sleep(0.5)
        things = bucket(cluster, 0)
        values = {f"key {n}": n for n in range(100)}
        frames = cluster.count_frames()

        await things.put_many(values)
        found = await bucket(cluster, 0).get_many([*values, "missing"])

        assert found == values
        sent = sum(count for (_, kind), count in frames.items() if kind == "store")
        assert sent < 60, frames
        assert await bucket(cluster, 1, consistency="one").get_many(values) == values

        cluster.crash(4, silent=True)
        started = cluster.now
        for number in range(4):
            assert await bucket(cluster, number).get_many(values) == values
        assert cluster.now - started < 1.0

    run_cluster(scenario)
