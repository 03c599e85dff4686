"""An importer skips nothing when its provider reuses positions, or its own log refuses a topic."""

from typing import Any

import pytest
import trio

import microos
from microos.testing import Clusters
from tests.support.scenarios.copying import publish, simulate, status_of, stored

pytestmark = [pytest.mark.sim, pytest.mark.slow]

PADDING = {"padding": "x" * 500}


@pytest.mark.guarantee("peering", "Rolled-back provider")
@pytest.mark.parametrize("restarts", [0, 2])
@pytest.mark.parametrize("count", [2, 40])
def test_nothing_is_skipped_after_the_providers_disks_were_rolled_back(
    count: int, restarts: int, seed: int
) -> None:
    @simulate(seed)
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", topics=["order.*"])
        await publish(us, "order.placed", 0)
        volume = us._machines[0].memory_disk.seen()
        for number in range(1, 10):
            await publish(us, "order.placed", number)
            if number <= restarts:
                await us.stop(0)
                await us.open(0)
                await us.ready()
        await trio.sleep(10)
        await eu.stop(0)

        us.crash(0)
        us._machines[0].memory_disk.restore(volume)
        await us.open(0)
        await us.ready()
        for number in range(10, 10 + count):
            await publish(us, "order.placed", number)
        await eu.open(0)
        await trio.sleep(10)

        assert await stored(eu) == list(range(10 + count))
        assert (
            len({each.id for each in await eu[0].events.search("order.*", limit=100)}) == 10 + count
        )


def test_a_full_share_holds_up_only_the_copies_on_its_topics(seed: int) -> None:
    mailer = microos.Service("mailer")

    @mailer.on("order.paid", group="mailer", durable=True)
    async def handle(value: Any) -> None:
        pass

    @simulate(seed)
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        for services in ([mailer], []):
            await eu.stop(0)
            eu.deploy(0, *services)
            await eu.open(0)
            await eu.ready()
            await eu[0].wait_ready()
        await eu[0].events.retention(seconds=20, size=1000)
        await eu[0].events.topic("order.paid", int).publish(0, metadata=PADDING)
        await trio.sleep(25)
        await world.peer("eu", "us", topics=["order.*"])

        await publish(us, "order.paid", 1)
        await publish(us, "order.placed", 2)
        await trio.sleep(5)
        assert await stored(eu) == [0, 2]
        assert "delete-group mailer" in (await status_of(eu))["problem"]

        await eu[0].events.delete_group("mailer")
        await trio.sleep(5)
        assert await stored(eu) == [2, 1]
