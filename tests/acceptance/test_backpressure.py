"""Under overload, callers wait: nothing is dropped, and no kind of traffic starves another.

The limits are lowered, so that a few hundred operations exceed them many times over.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import pytest
import trio

import microos
from microos._base import limits
from tests.acceptance.test_client import start_client
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

PERMITS = 16
CLIENT = 3
KEYS = [f"user-{number}" for number in range(10 * PERMITS)]

shop = microos.Service("shop")
started: list[int] = []


@shop.rpc
async def resize(data: bytes, size: int) -> bytes:
    started.append(size)
    if not size:
        raise microos.RejectedError("x" * 4000)
    return data[:1] * size


@shop.rpc
async def pages(count: int, size: int) -> AsyncIterator[bytes]:
    for _ in range(count):
        yield b"x" * size


@shop.rpc
async def idle() -> AsyncIterator[int]:
    yield 0
    await trio.sleep_forever()


@shop.rpc
async def sleep(seconds: float) -> None:
    started.append(0)
    await trio.sleep(seconds)


@shop.rpc
async def nest(depth: int) -> int:
    await trio.sleep(0.01)
    return depth and 1 + await microos.current_node().call(nest, depth - 1)


@pytest.fixture(autouse=True)
def low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    started.clear()
    for name in ("RPC_CALLS_MAX", "STREAMS_MAX", "KV_WATCH_BATCH", "UPDATES_MAX"):
        monkeypatch.setattr(limits, name, PERMITS)
    monkeypatch.setattr(limits, "KV_OPERATIONS_MAX", 4 * PERMITS)
    monkeypatch.setattr(limits, "LOG_REQUESTS_MAX", PERMITS // 2)
    monkeypatch.setattr(limits, "RPC_BACKLOG", 256 * limits.KIB)
    monkeypatch.setattr(limits, "LINK_BULK_BYTES", limits.MIB)


def run(scenario: Callable[[Cluster, microos.Node], Awaitable[None]], instances: int = 1) -> None:
    """Run a scenario with one client and three members, of which `instances` serve `shop`."""

    async def main(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, CLIENT)
        await client.call(nest, 0)
        await scenario(cluster, client)

    settings = microos.Settings.local(kv={"timeout": 10.0, "drop_grace": 20.0})
    run_cluster(main, 5, first=3, settings=settings, services=lambda n: [shop] * (n < instances))


async def gather(functions: Sequence[Callable[[], Awaitable[Any]]]) -> list[Any]:
    """Run functions concurrently; return the result or the microos error of each."""
    results: list[Any] = [None] * len(functions)

    async def run_one(index: int) -> None:
        try:
            results[index] = await functions[index]()
        except microos.MicroosError as error:
            results[index] = error

    async with trio.open_nursery() as nursery:
        for index in range(len(functions)):
            nursery.start_soon(run_one, index)
    return results


async def use_the_cluster(node: microos.Node) -> None:
    """Assert that the KV store, config and locks all respond promptly."""
    with trio.fail_after(1.0):
        await node.kv.bucket("other", int).put("x", 1)
        assert await node.kv.bucket("other", int).get("x") == 1
        await node.config.set("a.b", 1)
        async with node.sync.lock("other"):
            pass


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


def test_handlers_start_only_as_fast_as_the_caller_reads_their_responses() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async def call() -> None:
            assert len(await client.call(resize, b"x", 10**6, timeout=30.0)) == 10**6
            finished.append(len(started))

        finished: list[int] = []
        await gather([call] * 8)
        assert [count - done <= 3 for done, count in enumerate(finished)] == [True] * 8

    run(scenario)


def test_a_node_that_stops_first_sends_the_responses_that_are_queued() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async def stop() -> None:
            await cluster.wait_until(lambda: bool(started), 1.0)
            await cluster.stop(0)

        cluster.set_fault_profile(latency=0.02)
        results = await gather([partial(client.call, resize, b"x", 4 * 10**6, timeout=30.0), stop])
        assert results[0] == b"x" * 4 * 10**6

    run(scenario)


def test_nested_calls_do_not_wait_for_the_permits_of_their_callers() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        for node in (client, cluster[0]):
            assert await gather([partial(node.call, nest, 3)] * 4 * PERMITS) == [3] * 4 * PERMITS

    run(scenario)


def test_slow_calls_and_idle_streams_cost_a_client_neither_its_locks_nor_its_config() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        async def occupy(name: str) -> None:
            await client.call(sleep, 50.0, timeout=500.0, node=name)

        async def listen(name: str) -> None:
            async for _ in client.call(idle, node=name):
                pass

        async with trio.open_nursery() as nursery, client.sync.lock("held", ttl=2.0):
            for name in ["n0", "n1", "n2"] * 2 * PERMITS:
                nursery.start_soon(occupy, name)
                nursery.start_soon(listen, name)
            await cluster.sleep(3.0)
            group: Any = client._kernel.log.group
            group._following.cancel()  # Force it to follow another member.
            await use_the_cluster(client)

            began = cluster.now
            with pytest.raises(microos.OverloadedError, match="timed out while queued"):
                await client.call(sleep, 0.0, timeout=1.0)
            assert cluster.now - began == pytest.approx(1.0, abs=0.02)
            assert len(started) == 3 * PERMITS
            nursery.cancel_scope.cancel()
        await client.call(sleep, 0.0, timeout=1.0)

    run(scenario, instances=3)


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
        permits, member = limits.LOG_REQUESTS_MAX, cluster[0]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                gather, [partial(member.config.read_latest, "a", timeout=5.0)] * permits
            )
            await cluster.sleep(0.1)
            await gather([partial(member.config.read_latest, "a", timeout=0.5)] * 3)
            [queue] = [q for q in member.statistics().queues if q.name == "consensus.reads"]
            assert (queue.size, queue.bound, queue.drops) == (permits, permits, 3)

    run(scenario)


@pytest.mark.system
def test_idle_watches_cost_nothing_and_follow_their_keys_through_failures() -> None:
    async def scenario(cluster: Cluster, client: microos.Node) -> None:
        carts, writer = client.kv.bucket("carts", int), cluster[0].kv.bucket("carts", int)
        seen: dict[str, int | None] = {}

        async def follow(key: str) -> None:
            async for item in carts.watch(key):
                seen[key] = None if item is None else item.value

        async def write_all(value: int) -> None:
            await writer.put_many(dict.fromkeys(KEYS, value))
            await cluster.wait_until(lambda: seen == dict.fromkeys(KEYS, value), 1.0)

        async with trio.open_nursery() as nursery:
            await writer.put_many(dict.fromkeys(KEYS[::2], 0))
            await gather([partial(writer.delete, key) for key in KEYS[::4]])
            for key in KEYS:
                nursery.start_soon(follow, key)
            await cluster.sleep(1.0)
            core = client.kv._driver.core
            operations, frames = core.last_operation, cluster.count_frames()
            await cluster.sleep(12.0)
            assert core.last_operation == operations
            assert frames[f"n{CLIENT}", "rpc"] + frames[f"n{CLIENT}", "store"] < 20
            await use_the_cluster(client)
            await write_all(1)

            cluster.pause(1, 2.0)
            await write_all(2)
            await cluster.sleep(3.0)

            cluster.partition([CLIENT], [0, 1, 2])
            await writer.put_many(dict.fromkeys(KEYS, 3))
            await cluster.sleep(20.0)
            cluster.heal()
            await cluster.wait_until(lambda: seen == dict.fromkeys(KEYS, 3), 10.0)

            cluster.start(4)
            await cluster.machines[4].opened.wait()
            await cluster[4].wait_ready(30.0)
            for number in (1, 2, 0):
                await write_all(10 + number)
                await cluster.stop(number)
            writer = cluster[4].kv.bucket("carts", int)
            await write_all(4)
            nursery.cancel_scope.cancel()

        await cluster.sleep(45.0)
        assert not cluster[4].kv._driver.core._watchers._streams

    run(scenario)


def test_keys_that_an_owner_has_no_room_to_watch_are_polled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "KV_WATCHERS_MAX", 0)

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
