"""A cluster with limits low enough to overload it quickly."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

import pytest
import trio

import microos
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import set_limits

PERMITS = 16
LOG_PERMITS = PERMITS // 2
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
    set_limits(
        monkeypatch,
        RPC_CALLS_MAX=PERMITS,
        STREAMS_MAX=PERMITS,
        KV_WATCH_BATCH=PERMITS,
        UPDATES_MAX=PERMITS,
        KV_OPERATIONS_MAX=4 * PERMITS,
        LOG_REQUESTS_MAX=LOG_PERMITS,
        RPC_BACKLOG=256 * 1024,
        LINK_BULK_BYTES=1024 * 1024,
    )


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
