"""Opens a member and a client on an event backend."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from inspect import isawaitable
from typing import Any

import trio

import microos
from microos import Service, Settings
from microos._node.node import Node


@asynccontextmanager
async def opened(url: str, *services: Service) -> AsyncIterator[tuple[Node, Node]]:
    """Open a member and a client that use a backend, or the Raft log if `url` is empty."""
    settings = Settings.local(event={"backend": url}, sync={"ttl": 2.0})
    async with microos.open(*services, settings=settings.replace(name="member")) as member:
        await member.wait_ready()
        client = settings.replace(name="client")
        async with microos.open(settings=client, seeds=[member.address], client=True) as other:
            yield member, other


async def until(condition: Callable[..., Any], *arguments: Any, length: int = 0) -> None:
    """Poll a function, which may be async, until its result is true or has the given length."""
    with trio.fail_after(60):
        while True:
            result = condition(*arguments)
            result = await result if isawaitable(result) else result
            if len(result) == length if length else result:
                return
            await trio.sleep(0.02)
