"""Under overload, callers wait: nothing is dropped, and no kind of traffic starves another.

The limits are lowered, so that a few hundred operations exceed them many times over.
"""

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

import microos
from tests.support.scenarios.backpressure import (
    CLIENT,
    KEYS,
    LOG_PERMITS,
    PERMITS,
    gather,
    nest,
    pages,
    resize,
    run,
    sleep,
    started,
    use_the_cluster,
)
from tests.support.scenarios.backpressure import low_limits as low_limits
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, FaultProfile, run_cluster
from tests.support.tuning import set_limits

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.guarantee("backpressure", "Nothing is dropped")
def test_every_request_and_response_of_a_burst_arrives() -> None:
    sizes = [(1, 30_000), (30_000, 1), (1, 1), (1, 0)] * 50 + [(10**6, 10**6)] * 5

    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async def read_pages() -> int:
            return sum([len(page) async for page in client.call(pages, 3, 70_000)])

        calls = [partial(client.call, resize, b"x" * sent, n, timeout=30.0) for sent, n in sizes]
        results = await gather([*calls, *[read_pages] * 40, partial(use_the_cluster, client)])

        for (_, size), result in zip(sizes, results, strict=False):
            assert result == b"x" * size if size else type(result) is microos.RejectedError
        assert results[len(sizes) :] == [210_000] * 40 + [None]
        assert len(started) == len(sizes)

    run(scenario)


@pytest.mark.guarantee("backpressure", "Slow callers")
def test_handlers_start_only_as_fast_as_the_caller_reads_their_responses() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async def call() -> None:
            assert len(await client.call(resize, b"x", 10**6, timeout=30.0)) == 10**6
            finished.append(len(started))

        finished: list[int] = []
        await gather([call] * 8)
        assert [count - done <= 3 for done, count in enumerate(finished)] == [True] * 8

    run(scenario)


@pytest.mark.guarantee("backpressure", "Nothing is dropped")
def test_a_node_that_stops_first_sends_the_responses_that_are_queued() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async def stop() -> None:
            await cluster.wait_until(lambda: bool(started), 1.0)
            await cluster.stop(0)

        cluster.set_fault_profile(latency=0.02)
        results = await gather([partial(client.call, resize, b"x", 4 * 10**6, timeout=30.0), stop])
        assert results[0] == b"x" * 4 * 10**6

    run(scenario)


@pytest.mark.guarantee("backpressure", "Nested calls")
def test_nested_calls_do_not_wait_for_the_permits_of_their_callers() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        for node in (client, cluster[0]):
            assert await gather([partial(node.call, nest, 3)] * 4 * PERMITS) == [3] * 4 * PERMITS

    run(scenario)


@pytest.mark.guarantee("backpressure", "Callers wait")
def test_store_operations_and_log_commands_above_their_limits_wait() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        files, value = client.kv.bucket("files", bytes), b"x" * 30_000
        counts = client.kv.bucket("counts", int)

        async def claim() -> bool:
            try:
                await counts.put("claim", 1, if_absent=True)
            except microos.ConflictError:
                return False
            return True

        await gather([partial(files.put, key, value) for key in KEYS])
        assert await gather([partial(files.get, key) for key in KEYS]) == [value] * len(KEYS)
        assert await files.get_many(KEYS) == dict.fromkeys(KEYS, value)
        assert sorted(await gather([partial(counts.incr, "n")] * 50)) == [*range(1, 51)]
        assert sorted(await gather([claim] * 300)) == [False] * 299 + [True]
        for node in (client, cluster[1]):
            results = await gather([partial(node.config.set, f"{key}.n", 1) for key in KEYS])
            assert not [result for result in results if isinstance(result, Exception)]

    run(scenario)


@pytest.mark.guarantee("backpressure", "Callers wait")
def test_callers_that_time_out_in_a_queue_are_counted_as_its_drops() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(gather, [partial(client.call, sleep, 2.0, timeout=5.0)] * PERMITS)
            await cluster.sleep(0.1)
            results = await gather([partial(client.call, sleep, 0.0, timeout=1.0)] * 5)
        assert [type(result) for result in results] == [microos.OverloadedError] * 5
        [queue] = [q for q in client.statistics().queues if q.name == "calls.pending"]
        assert queue.drops == 5

        cluster.partition([0], [1, 2, CLIENT])
        permits, member = LOG_PERMITS, cluster[0]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                gather, [partial(member.config.read_latest, "a", timeout=5.0)] * permits
            )
            await cluster.sleep(0.1)
            await gather([partial(member.config.read_latest, "a", timeout=0.5)] * 3)
            [queue] = [q for q in member.statistics().queues if q.name == "consensus.reads"]
            assert (queue.size, queue.bound, queue.drops) == (permits, permits, 3)

    run(scenario)


def test_keys_that_an_owner_has_no_room_to_watch_are_polled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_limits(monkeypatch, KV_WATCHERS_MAX=0)

    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async def write() -> None:
            await cluster.sleep(0.5)
            await cluster[0].kv.bucket("carts", int).put("ann", 1)

        states = client.kv.bucket("carts", int).watch("ann")
        assert await anext(states) is None
        with trio.fail_after(2.0):
            item, _ = await gather([states.__anext__, write])
        assert item.value == 1

    run(scenario)


def test_an_idle_watch_ends_when_its_node_stops() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async def stop() -> None:
            await cluster.sleep(0.5)
            await cluster.stop(CLIENT)

        states = client.kv.bucket("carts", int).watch("ann")
        assert await anext(states) is None
        error, _ = await gather([states.__anext__, stop])
        assert error.reason == "stopped"

    run(scenario)


BLOB = b"x" * 200_000
BURST = 30
STORE_FILE = microos.remote("files.store", returns=None)

LargeWrite = Callable[[microos.Node, str], Awaitable[object]]

LARGE_WRITES: dict[str, LargeWrite] = {
    "publish": lambda node, key: node.events.topic("files", bytes).publish(BLOB, key=key),
    "publish_many": lambda node, _: node.events.topic("files", bytes).publish_many([BLOB[::2]] * 2),
    "enqueue": lambda node, _: node.tasks.enqueue(STORE_FILE, BLOB),
    "durable put": lambda node, key: node.kv.bucket("kept", bytes, durable=True).put(key, BLOB),
    "put": lambda node, key: node.kv.bucket("files", bytes).put(key, BLOB),
    "put_many": lambda node, key: node.kv.bucket("files", bytes).put_many({key: BLOB}),
}


@pytest.mark.guarantee("backpressure", "Large writes")
@pytest.mark.seeds(3)
@pytest.mark.parametrize("kinds", ["publish,publish_many", "enqueue,durable put", "put,put_many"])
def test_bursts_of_large_writes_wait_their_turn_on_slow_links_and_disks(kinds: str) -> None:
    writes = [LARGE_WRITES[kind] for kind in kinds.split(",")]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        callers = [await start_client(cluster, CLIENT), cluster[(leader + 1) % 3]]
        for number in range(3):
            cluster.throttle(number, 1_000_000)
            cluster.disk(number, sync=0.02)

        async def write_small_values() -> None:
            for _ in range(5):
                await cluster.sleep(1.0)
                with trio.fail_after(5.0):  # Waiting in the queue would take more than 10 s.
                    await callers[0].events.topic("files", bytes).publish(b"small")
                    await callers[0].config.set("a.b", 1)

        bursts = [
            partial(writes[number % 2], node, f"{node.name}-{number}")
            for node in callers
            for number in range(BURST)
        ]
        started_at = cluster.now
        results = await gather([*bursts, write_small_values])

        assert [result for result in results if isinstance(result, Exception)] == []
        assert cluster.now - started_at > 10.0, "the burst must outlast the default timeout"

    run_cluster(scenario, 4, first=3, settings=microos.Settings.lan(), data_paths=True)


@pytest.mark.seeds(3)
@pytest.mark.parametrize("durable", [True, False])
def test_a_burst_of_large_writes_lets_the_largest_small_ones_through(*, durable: bool) -> None:
    """With its key and headers, such a write exceeds the 4 KiB of a small one in either queue."""
    value = bytes(4096 - 16)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, CLIENT)
        files = client.kv.bucket("files", bytes, durable=durable)
        for number in range(3):
            cluster.throttle(number, 1_000_000)
            cluster.disk(number, sync=0.02)

        async def write_small_values() -> None:
            for _ in range(20):
                await cluster.sleep(0.2)
                await files.put("small", value)

        burst = [partial(files.put, str(number), BLOB) for number in range(2 * BURST)]
        started_at = cluster.now
        results = await gather([*burst, write_small_values])

        assert [result for result in results if isinstance(result, Exception)] == []
        assert cluster.now - started_at > 10.0, "the burst must outlast the default timeout"

    run_cluster(scenario, 4, first=3, settings=microos.Settings.lan(), data_paths=True)


def test_large_writes_do_not_mistake_distance_for_congestion() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(90.0)
        client = await start_client(cluster, CLIENT)
        files = client.kv.bucket("files", bytes, durable=True)
        await files.put("small", b"")
        cluster.rules.fault_profile = FaultProfile(150_000_000, 0, rare=False, bias=False)

        # Two at a time, which is the smallest window, these would take at least 30 s.
        puts = [partial(files.put, str(n), bytes(20_000), timeout=30.0) for n in range(100)]
        results = await gather(puts)

        assert [result for result in results if isinstance(result, Exception)] == []

    run_cluster(scenario, 4, first=3, settings=microos.Settings.wan())


@pytest.mark.guarantee("backpressure", "Large writes")
def test_large_writes_that_wait_during_an_outage_fail_and_are_never_sent() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        topic = client.events.topic("files", bytes)
        await topic.publish(b"")
        for number in range(3):
            cluster.disk(number, stalled=True)

        ids = [str(number) for number in range(BURST)]
        with trio.fail_after(11.0):
            results = await gather([partial(topic.publish, BLOB, id=id) for id in ids])
        for number in range(3):
            cluster.disk(number, stalled=False)
        await cluster.sleep(10.0)

        outcomes = dict(zip(ids, map(type, results), strict=True))
        unsent = {id for id in ids if outcomes[id] is microos.OverloadedError}
        assert len(unsent) >= BURST - 4
        assert unsent.isdisjoint(event.id for event in await client.events.search("files"))
        await topic.publish(BLOB)

    run(scenario)
