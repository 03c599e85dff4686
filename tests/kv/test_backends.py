"""Conformance tests for buckets in the cluster, in memory, on Redis and on memcached."""

from __future__ import annotations

import asyncio
import getpass
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

from microos._base import limits
from microos._base.codec import encode
from microos.errors import ConflictError, RejectedError, UnavailableError
from microos.kv import _memcached as memcached
from microos.kv import _memory_bucket as memory
from microos.kv import _redis as redis
from microos.kv._bucket import Bucket
from microos.kv._server_bucket import ServerBuckets, _entry, _next_version
from tests.acceptance.test_kv import ready
from tests.proc.processes import eventually, free_port
from tests.servers.programs import program
from tests.sim.scenario import Cluster, run_cluster

SERVERS = {
    "redis": ["redis-server", "--save", "", "--bind", "127.0.0.1", "--port"],
    "memcached": ["memcached", "-l", "127.0.0.1", "-u", getpass.getuser(), "-p"],
}
"""The command line of each server, without the port."""


async def conform(make: Callable[..., Bucket[Any]], *, scans: bool = True) -> None:
    """Check all methods of a bucket."""
    things, others = make("things", int), make("others", str)
    assert await things.get("k") is None
    first = await things.put("k", 1)
    await others.put("k", "one")
    item = await things.read("k")
    assert item is not None
    assert (item.value, item.version, item.expires) == (1, first, None)
    assert await others.get("k") == "one"
    assert await things.exists("k")

    with pytest.raises(ConflictError) as rejected:
        await things.put("k", 2, if_absent=True)
    assert (rejected.value.reason, rejected.value.facts["version"]) == ("exists", first)
    second = await things.put("k", 2, if_version=first)
    with pytest.raises(ConflictError) as rejected:
        await things.put("k", 3, if_version=first)
    assert (rejected.value.reason, rejected.value.facts["version"]) == ("version", second)
    with pytest.raises(ConflictError):
        await things.delete("k", if_version=first)
    await things.delete("k", if_version=second)
    assert await things.get("k") is None
    with pytest.raises(ConflictError) as rejected:
        await things.put("k", 3, if_version=second)
    assert rejected.value.reason == "absent"
    await things.put("k", 3, if_absent=True)
    await things.delete("k")
    await things.delete("k")
    assert not await things.exists("k")

    with pytest.raises(TypeError, match="bucket 'things', key 'k': expected int, got str"):
        await things.put("k", "text")
    with pytest.raises(RejectedError, match="the stored value is not a valid int"):
        await make("others", int).get("k")

    assert await things.update("n", lambda value: value + 1, initial=5) == 6
    assert [await things.incr("n"), await things.incr("n", -3)] == [7, 4]
    with pytest.raises(ZeroDivisionError):
        await things.update("n", lambda value: value // 0, initial=0)
    assert await things.expire("n", 1000.0)
    assert await things.incr("n") == 5
    item = await things.read("n")
    assert item is not None
    assert item.expires == pytest.approx(1000.0, abs=30.0)
    assert not await things.expire("missing", 1.0)

    assert await things.expire("n", 0.05)
    while await things.exists("n"):
        await things._sleep(0.01)
    assert await things.put("n", 1, if_absent=True, ttl=3e6)
    assert await things.get("n") == 1

    names = {f"many {n}*[é": n for n in range(300)}
    assert (await things.put_many(names)).keys() == names.keys()
    assert await things.get_many([*names, "missing"]) == names
    assert await things.get_many([]) == {}
    if scans:
        found = [item async for item in things.scan("many ")]
        assert found == sorted(names.items(), key=lambda item: item[0].encode())
        assert [key async for key, _ in things.scan("many 7*[")] == ["many 7*[é"]

    watch = things.watch("n")
    state = await anext(watch)
    assert state is not None
    assert state.value == 1
    await things.delete("n")
    assert await anext(watch) is None


def test_buckets_in_the_cluster_conform() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        await conform(cluster[0].kv.bucket)

    run_cluster(scenario, 1)


@pytest.mark.parametrize("client", [False, True])
def test_durable_buckets_conform(client: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(1, client=client)
        await cluster.ready()
        await conform(partial(cluster[1].kv.bucket, durable=True))

    run_cluster(scenario, 2, first=1, seeds=1)


async def test_buckets_in_memory_conform() -> None:
    await conform(memory.MemoryBuckets().bucket)


async def test_a_scan_reads_a_limited_number_of_values_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "KV_BULK_KEYS", 10)
    buckets = memory.MemoryBuckets()
    names = {f"{n:02}": n for n in range(25)}
    await buckets.bucket("things", int).put_many(names)
    read, sizes = buckets._server.read, []

    def counted(keys: Sequence[bytes]) -> Sequence[bytes | None]:
        sizes.append(len(keys))
        return read(keys)

    monkeypatch.setattr(buckets._server, "read", counted)

    assert [item async for item in buckets.bucket("things", int).scan()] == list(names.items())
    assert sizes == [10, 10, 5]


@contextmanager
def running(name: str) -> Iterator[int]:
    """Run a server; return its port."""
    program(SERVERS[name][0])
    port = free_port()
    command = [*SERVERS[name], str(port)]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)

    def is_responding() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        eventually(is_responding, f"{name} accepts connections")
        yield port
    finally:
        process.terminate()
        process.wait()


@pytest.mark.srv
async def test_buckets_on_redis_conform() -> None:
    with running("redis") as port:
        buckets = redis.RedisBuckets(f"redis://127.0.0.1:{port}")
        await conform(buckets.bucket)
        # The server removes this value later than it expires.
        things, expired = buckets.bucket("things", int), _entry(_next_version(), encode(1), 1)
        buckets._server.write([(b"things:late", expired)], 0)
        while await things.exists("late"):
            await things._sleep(0.01)
        assert await things.put("late", 2, if_absent=True)
        with pytest.raises(ConflictError):
            await things.put("late", 3, if_absent=True)
    await fail_without_a_server(buckets)


@pytest.mark.srv
async def test_buckets_on_memcached_conform() -> None:
    with running("memcached") as port:
        buckets = memcached.MemcachedBuckets(f"127.0.0.1:{port}")
        await conform(buckets.bucket, scans=False)
        with pytest.raises(RejectedError, match="memcached does not support listing keys"):
            await anext(buckets.bucket("things").scan())
    await fail_without_a_server(buckets)


async def fail_without_a_server(buckets: ServerBuckets) -> None:
    things = buckets.bucket("things", int)
    for attempt in (things.get("k"), things.incr("k")):
        with pytest.raises(UnavailableError, match="bucket 'things': "):
            await attempt


def test_buckets_work_in_asyncio_and_in_threads() -> None:
    buckets = memory.MemoryBuckets()
    asyncio.run(conform(buckets.bucket))
    counters = buckets.blocking_bucket("counters", int)

    def count() -> None:
        for _ in range(50):
            counters.incr("k")

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert counters.get("k") == 200
    assert counters.update("k", lambda value: value // 2, initial=0) == 100
    assert list(counters.scan()) == [("k", 100)]
    assert next(counters.watch("k")).value == 100
    with pytest.raises(ValueError, match="colons are not allowed with an external backend"):
        buckets.bucket("a:b")


def test_iterators_of_buckets_without_a_node_can_be_closed() -> None:
    async def main() -> None:
        carts = buckets.bucket("carts", int)
        async with carts.watch("ann") as states, carts.scan() as items:
            assert (await anext(states), await anext(items)) == (item, ("ann", 1))
        assert [state async for state in states] == []

    buckets = memory.MemoryBuckets()
    blocking = buckets.blocking_bucket("carts", int)
    blocking.put("ann", 1)
    item = blocking.read("ann")
    with blocking.watch("ann") as states, blocking.scan() as items:
        assert (next(states), next(items)) == (item, ("ann", 1))
    assert list(states) == []
    asyncio.run(main())
