"""Where the streams of asyncio and threaded applications run, and how often they cross threads."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from math import inf
from typing import Any

import pytest

import microos
from microos import aio, blocking
from microos._kernel.calls import streams
from microos._kernel.execution.portal.portal import Portal

LOCAL = microos.Settings.local()
MANY = 20_000
WAIT = 30.0
"""Seconds after which a test gives up."""

feed, threaded = microos.Service("feed"), microos.Service("threaded")


@feed.rpc
async def echo(items: AsyncIterator[int]) -> AsyncIterator[int]:
    async for item in items:
        yield item


@threaded.rpc
def echo_in_thread(items: Iterator[int]) -> Iterator[int]:
    yield from items


async def numbers(count: int) -> AsyncIterator[int]:
    for number in range(count):
        yield number


@pytest.fixture
def crossings(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Everything that is posted to any node's thread."""
    posted: list[object] = []
    post = Portal.post

    def record(portal: Portal, item: Any) -> None:
        posted.append(item)
        post(portal, item)

    monkeypatch.setattr(Portal, "post", record)
    monkeypatch.setattr(streams, "TIME_SLICE", inf)  # The counts must not depend on speed.
    return posted


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[microos.Node, microos.Node, AsyncExitStack]]:
    """Yield a client whose calls use a data connection, its server, and a stack that closes it."""
    async with asyncio.timeout(WAIT), AsyncExitStack() as stack:
        server = await stack.enter_async_context(aio.open(feed, settings=LOCAL))
        await server.wait_ready()
        async with aio.open(seeds=[server.address], client=True) as client:
            await client.wait_ready()
            loop = client._kernel.paths.loop
            assert loop is not None
            while loop.calls.peer_for(server._kernel.node_id, "feed.echo") is None:
                assert [n async for n in client.call(echo, numbers(3))] == [0, 1, 2]
            yield client, server, stack


@pytest.mark.slow
def test_an_asyncio_stream_bypasses_both_nodes_threads(crossings: list[object]) -> None:
    async def main() -> None:
        async with connected() as (client, _, _):
            crossings.clear()
            assert [n async for n in client.call(echo, numbers(MANY))] == list(range(MANY))
            assert not crossings

    asyncio.run(main())


@pytest.mark.slow
def test_a_stream_on_a_data_connection_finishes_while_its_server_drains() -> None:
    async def main() -> None:
        async with (
            connected() as (client, node, server),
            client.call(echo, numbers(MANY)) as stream,
        ):
            calls = node._kernel.calls
            assert await anext(stream) == 0

            async def read_rest() -> list[int]:
                while not calls.handlers.draining:  # noqa: ASYNC110
                    await asyncio.sleep(0)
                return [n async for n in stream]

            rest = asyncio.ensure_future(read_rest())
            await server.aclose()
            assert await rest == list(range(1, MANY))

    asyncio.run(main())


@pytest.mark.slow
def test_a_bridged_stream_crosses_threads_in_batches(crossings: list[object]) -> None:
    async def main() -> None:
        async with aio.open(threaded, settings=LOCAL) as node:
            stub = microos.remote("threaded.echo_in_thread", yields=int)
            assert [n async for n in node.call(stub, numbers(MANY))] == list(range(MANY))

    asyncio.run(main())
    assert len(crossings) < MANY / 10


@pytest.mark.slow
def test_a_threads_stream_crosses_threads_in_batches(crossings: list[object]) -> None:
    with blocking.open(threaded, settings=LOCAL) as node:
        assert list(node.call(echo_in_thread, iter(range(MANY)))) == list(range(MANY))
    assert len(crossings) < MANY / 10


def test_a_threads_item_is_sent_while_its_producer_blocks(crossings: list[object]) -> None:
    arrived = threading.Semaphore(0)

    def one_by_one() -> Iterator[int]:
        for number in range(20):
            yield number
            assert arrived.acquire(timeout=WAIT)

    with blocking.open(threaded, settings=LOCAL) as node:
        for _ in node.call(echo_in_thread, one_by_one()):
            arrived.release()


def test_a_producer_that_never_awaits_shares_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "TIME_SLICE", 0.0)
    busy = microos.Service("busy")
    produced: list[None] = []

    @busy.rpc
    async def count() -> AsyncIterator[int]:
        while True:
            produced.append(None)
            yield 1

    async def main() -> None:
        async with aio.open(busy, settings=LOCAL) as node, node.call(count) as stream:
            await anext(stream)
            assert len(produced) < 10

    asyncio.run(main())


@pytest.mark.parametrize("reaction", ["continues", "returns"])
def test_a_handler_that_swallows_its_cancellation_still_ends(reaction: str) -> None:
    stubborn = microos.Service("stubborn")

    @stubborn.rpc
    async def count() -> AsyncIterator[int]:
        with suppress(asyncio.CancelledError):
            yield 1
            await asyncio.Event().wait()
        while reaction == "continues":
            yield 2

    async def main() -> None:
        async with asyncio.timeout(WAIT), aio.open(stubborn, settings=LOCAL) as node:
            async with node.call(count) as stream:
                await anext(stream)
                await asyncio.sleep(0)
            while node._kernel.calls.handlers.running:  # noqa: ASYNC110
                await asyncio.sleep(0)

    asyncio.run(main())
