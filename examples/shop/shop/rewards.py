"""The optional rewards service, which calls the points service in Node over HTTP."""

from collections.abc import AsyncIterator
from urllib.parse import quote

import httpx

import microos
from microos.http import HttpxTransport

service = microos.Service("rewards", version="1.0")


@service.lifespan
async def http() -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(transport=HttpxTransport(microos.current_node())) as client:
        yield client


@service.rpc(idempotent=True)
async def tier(customer: str) -> str:
    response = await http.get().get(f"http://points/customers/{quote(customer, safe='')}")
    return "gold" if response.raise_for_status().json()["points"] >= 100 else "basic"
