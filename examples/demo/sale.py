"""A ticket service with one database connection, and a crowd that wants more than it can serve."""

import asyncio
from collections import Counter

import microos

CAPACITY = 20
"""Calls per second. The handler only sleeps, so this hardly depends on how busy the machine is."""

tickets = microos.Service("tickets")
crowd = microos.Service("crowd")
connection = asyncio.Lock()


@tickets.rpc
async def buy() -> None:
    async with connection:
        await asyncio.sleep(1 / CAPACITY)


@crowd.rpc
async def arrive(rate: int, seconds: int) -> dict[str, int]:
    """Buy tickets at a constant rate, and count the outcomes."""

    async def visit(delay: float) -> str:
        await asyncio.sleep(delay)
        try:
            await microos.current_node().call(buy, timeout=1.0)
        except microos.OverloadedError:
            return "shed"
        except microos.UnavailableError, microos.UncertainError:
            return "late"
        return "served"

    visits = (visit(number / rate) for number in range(rate * seconds))
    return dict(Counter(await asyncio.gather(*visits)))
