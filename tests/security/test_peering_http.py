"""A credential can't make the HTTP API hold an unlimited amount of requests in memory."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator

import httpx
import pytest

import microos.blocking
from microos._base import limits
from microos._base.codec import encode
from microos._peering.messages import PATH, CatalogRequest
from microos.http import create_app
from microos.testing import free_port

SIZE = 16 * limits.MIB


@pytest.mark.slow
def test_unfinished_requests_are_limited_in_total() -> None:
    address = f"127.0.0.1:{free_port()}"
    secret = microos.auth.generate_secret()
    settings = microos.Settings.lan(bind=address, seeds=[address], secret=secret)
    with microos.blocking.open(settings=settings) as node:
        key = node.auth.accounts.create("eu", scopes=["microos:export:service:rate"], timeout=30)
        headers = {"authorization": "Basic " + b64encode(f"eu:{key}".encode()).decode()}
        transport = httpx.ASGITransport(create_app(node))
        asyncio.run(flood(httpx.AsyncClient(transport=transport, headers=headers)))


async def flood(client: httpx.AsyncClient) -> None:
    count = limits.PEERING_BYTES_MAX // SIZE
    all_sent = asyncio.Barrier(count + 1)
    may_end = asyncio.Event()

    async def post(action: str, body: bytes | AsyncIterator[bytes]) -> int:
        return (await client.post(f"http://localhost{PATH}/{action}", content=body)).status_code

    async def unfinished() -> AsyncIterator[bytes]:
        yield bytes(SIZE)
        await all_sent.wait()
        await may_end.wait()

    async with asyncio.TaskGroup() as tasks:
        for _ in range(count):
            tasks.create_task(post("call", unfinished()))
        await all_sent.wait()

        assert await post("call", bytes(SIZE)) == 503
        assert await post("catalog", encode(CatalogRequest((), ()))) == 200
        may_end.set()
    assert await post("call", bytes(SIZE)) == 400  # It is malformed, but there is room again.
