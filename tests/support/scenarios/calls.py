"""Handlers and callers for the tests of RPC and routing."""

from collections import Counter

import trio

import microos
from microos import Service
from tests.support.scenarios.work import AGAIN, Work, fail_unavailable
from tests.support.simulator.scenario import Cluster

ROUNDING = 0.001
"""A margin for rounding errors in times, in seconds."""

RATE = 50.0
"""Calls per second."""


async def fail_slowly(id: int) -> None:
    """Fail after a while, so that concurrent calls overlap."""
    await trio.sleep(0.1)
    await fail_unavailable(id)


async def concurrent_calls(cluster: Cluster, caller: int, count: int, work: Work) -> Counter[int]:
    """Make concurrent calls, and return how many reached each machine."""
    first = 1_000_000  # Stay clear of the IDs that `Calls` uses.
    async with trio.open_nursery() as nursery:
        for id in range(first, first + count):
            nursery.start_soon(cluster[caller].call, AGAIN, id)
    return Counter(r.machine for r in work.runs if r.id >= first and r.call.attempt == 1)


BACK = microos.remote("mirror.back", returns=tuple[str, bytes], idempotent=True)


def mirror(number: int) -> tuple[Service, ...]:
    service = Service("mirror")

    @service.rpc(idempotent=True)
    async def back(body: bytes) -> tuple[str, bytes]:
        return f"n{number}", body

    @service.rpc(idempotent=True)
    async def swallow(body: bytes) -> int:
        return len(body)

    @service.rpc(idempotent=True)
    async def grow(size: int) -> bytes:
        return b"\xa5" * size

    return (service,)
