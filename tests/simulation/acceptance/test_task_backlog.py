"""A backlog of tasks drains at the pace of the service that they call."""

import asyncio
from collections import Counter
from random import Random

import pytest

import microos
from microos import testing

pytestmark = pytest.mark.sim

TASKS = 300
CAPACITY = 10.0


def test_shedding_costs_a_backlog_no_attempt(seed: int) -> None:
    printer, billing = microos.Service("printer"), microos.Service("billing")
    pool, random = asyncio.Semaphore(2), Random(seed)
    errors: Counter[type] = Counter()

    @printer.rpc
    async def render() -> None:
        async with pool:
            await asyncio.sleep(random.uniform(0.1, 0.3))

    @billing.task(attempts=5)
    async def invoice() -> None:
        try:
            await microos.current_node().call(render)
        except microos.MicroosError as error:
            errors[type(error)] += 1
            raise

    @testing.cluster(2, printer, billing, timeout=2000, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        nodes[1].discovery.withdraw("printer")
        await asyncio.sleep(3)
        for _ in range(20):
            await nodes[1].call(render)
        now = asyncio.get_running_loop().time
        started = now()

        handles = await asyncio.gather(*[nodes[0].tasks.enqueue(invoice) for _ in range(TASKS)])
        for handle in handles:
            await handle.result(timeout=1000)

        assert not errors[microos.OverloadedError]
        assert TASKS / (now() - started) >= 0.8 * CAPACITY

    scenario()
