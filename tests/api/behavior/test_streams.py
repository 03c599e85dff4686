"""Calls that send or return streams."""

from collections.abc import AsyncIterator

import pytest
from pydantic import BaseModel

import microos
from microos import RejectedError, Service
from tests.support.app import App

RPC_CHUNK = 65536
"""Larger bodies are sent in several frames."""

MANY = 100


class Line(BaseModel):
    number: int


async def lines(count: int) -> AsyncIterator[Line]:
    for number in range(count):
        yield Line(number=number)


@pytest.mark.slow
async def test_streams_flow_in_both_directions(app: App) -> None:
    feed = Service("feed")
    sizes = [0, 1, RPC_CHUNK, 2**20, 16 * 2**20]

    @feed.rpc
    async def export(count: int) -> AsyncIterator[Line]:
        async for line in lines(count):
            yield line

    @feed.rpc
    async def total(start: int, items: AsyncIterator[Line]) -> int:
        return start + sum([line.number async for line in items])

    @feed.rpc
    async def echo(items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        async for body in items:
            yield body

    async def bodies() -> AsyncIterator[bytes]:
        for size in sizes:
            yield b"\x5a" * size

    for node in (await app.open(feed), await app.open()):
        received = [line async for line in node.call(export, MANY)]
        assert received == [Line(number=number) for number in range(MANY)]
        assert await node.call(total, 5, lines(MANY)) == 5 + sum(range(MANY))
        assert await node.call(total, 0, node.call(export, 3)) == 3
        assert [len(body) async for body in node.call(echo, bodies())] == sizes


async def test_a_streaming_endpoint_takes_long_arguments(app: App) -> None:
    feed, text = Service("feed"), "x" * (2 * RPC_CHUNK)

    @feed.rpc
    async def repeat(text: str) -> AsyncIterator[str]:
        yield text
        yield text

    for node in (await app.open(feed), await app.open()):
        assert [item async for item in node.call(repeat, text)] == [text, text]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["break", "block", "close"])
async def test_leaving_a_stream_stops_its_handler(app: App, how: str) -> None:
    feed, ended = Service("feed"), []

    @feed.rpc
    async def export() -> AsyncIterator[int]:
        try:
            while True:
                yield 1
        finally:
            ended.append(True)

    await app.open(feed)
    node = await app.open()

    if how == "break":
        async for _ in node.call(export):
            break
    elif how == "block":
        async with node.call(export) as stream:
            await anext(stream)
    else:
        stream = node.call(export)
        await anext(stream)
        await stream.aclose()

    await app.eventually(lambda: ended)


async def test_streams_and_single_values_are_not_confused(app: App) -> None:
    feed = Service("feed")

    @feed.rpc
    async def export(count: int) -> AsyncIterator[int]:
        yield count

    @feed.rpc
    async def total(start: int, items: AsyncIterator[Line]) -> int:
        return start

    await app.open(feed)
    node = await app.open()

    with pytest.raises(
        RejectedError, match=r"feed\.export was rejected: the endpoint returns a stream"
    ):
        await node.call(microos.remote("feed.export", returns=int), 1)
    with pytest.raises(RejectedError, match=": argument 2 must be an async iterator"):
        await node.call(microos.remote("feed.total", returns=int), 1)
    with pytest.raises(RejectedError, match="endpoint returns a single value, not a stream"):
        await anext(node.call(microos.remote("feed.total", yields=int), 1, lines(1)))
    with pytest.raises(
        TypeError, match=r"feed\.total: argument 2 must be an async iterator, or an"
    ):
        await node.call(total, 1, [1])  # type: ignore[arg-type, call-arg]
