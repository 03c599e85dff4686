"""Memory use and speed of the KV store in real processes."""

import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import pytest
import trio

import microos
from microos.settings import Settings

pytestmark = pytest.mark.slow

FLOOD = """
import microos, trio
from microos.errors import LimitError

MEMORY = 32 << 20

def resident():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * 4096

async def main():
    settings = microos.Settings.local().replace(bind="127.0.0.1:0", kv={"memory": MEMORY})
    async with microos.open(settings=settings) as node:
        await node.wait_ready()
        kept, cache = node.kv.bucket("kept", bytes), node.kv.bucket("cache", bytes, evict=True)
        await kept.put_many({str(n): bytes(1000) for n in range(1000)})
        before = resident()
        for first in range(0, 24_000, 1000):
            await cache.put_many({str(first + n): bytes(4000) for n in range(1000)})
        grown = resident() - before
        statistics = node.kv.statistics()
        assert grown < 1.2 * MEMORY, grown
        assert statistics.bytes_kept <= MEMORY
        assert statistics.evicted > 15_000
        assert await cache.get("23999") == bytes(4000)
        assert len(await kept.get_many([str(n) for n in range(1000)])) == 1000
        try:
            for n in range(40):
                await kept.put(f"large {n}", bytes(1_000_000))
        except LimitError:
            print("full")

trio.run(main)
"""


@pytest.mark.guarantee("ttls-durability-and-memory", "Memory")
@pytest.mark.proc
@pytest.mark.linux("/proc")
def test_a_flood_of_cached_values_stays_within_the_memory_limit() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", FLOOD], capture_output=True, text=True, check=False, timeout=120
    )

    assert (ended.stdout, ended.returncode) == ("full\n", 0), ended.stderr


@pytest.mark.bench
async def test_store_operations_are_fast() -> None:
    async def median(work: Callable[[], Awaitable[object]]) -> float:
        times = []
        for _ in range(200):
            started_at = time.perf_counter()
            await work()
            times.append(time.perf_counter() - started_at)
        return statistics.median(times)

    async with AsyncExitStack() as stack:
        nodes: list[microos.Node] = []
        for _ in range(3):
            seeds = tuple(node.address for node in nodes[:1])
            settings = Settings.local().replace(bind="127.0.0.1:0", seeds=seeds)
            nodes.append(await stack.enter_async_context(microos.open(settings=settings)))
        for node in nodes:
            await node.wait_ready(60.0)
        things = nodes[0].kv.bucket("things", int)
        await things.put("k", 1)

        hit = await median(lambda: things.get("k", consistency="one"))
        remote = await median(lambda: things.put("k", 2))

        async def put_some(first: int) -> None:
            for number in range(10):
                await things.put(f"{first} {number}", number)

        started_at = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for first in range(64):
                nursery.start_soon(put_some, first)
        rate = 64 * 10 / (time.perf_counter() - started_at)

    print(
        f"local hit {hit * 1e6:.0f} us of 100 us; put at a quorum {remote * 1e3:.2f} ms of 5 ms; "
        f"{rate:.0f} puts/s of 3000/s"
    )
    # Catch only gross slowdowns, because other processes may be competing for the CPU.
    assert hit < 0.01
    assert remote < 0.5
    assert rate > 30
