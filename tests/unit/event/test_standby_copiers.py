"""Another member takes over a peering's events if its copier is cut off, but not if it is slow."""

from collections.abc import Callable
from typing import Any

import pytest
import trio

from microos._base import limits
from microos.testing import Clusters, clusters
from microos.testing._sim.memory_network import Bottleneck


class ProviderLink(Bottleneck):
    """Slows down only what the provider sends."""

    def carry(self, stream: Any, size: int, deliver: Callable[[], None]) -> None:
        if stream._source.host.name.startswith("us-"):
            super().carry(stream, size, deliver)
        else:
            deliver()


@pytest.mark.sim
def test_events_are_copied_while_any_forwarder_reaches_the_provider(seed: int) -> None:
    @clusters({"eu": (3,), "us": (1,)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", topics=["order.placed"])
        for number in range(3):  # One of them copies the events.
            world["eu"]._rules.cut(f"eu-n{number}", "us-n0")
            await trio.sleep(2)
            await world["us"][0].events.topic("order.placed", int).publish(number)
            await trio.sleep(12)

            assert len(await world["eu"][0].events.search("order.placed")) == number + 1
            [status] = await world["eu"].ask(0, "peering.list")
            assert (status["state"], status["lag"]) == ("degraded", 0)
            world.heal()
            await trio.sleep(20)  # A request that was cut off has to time out.

    scenario()


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize(("count", "size"), [(100, 10_000), (1, limits.EVENT_MAX - 10)])
def test_a_backlog_crosses_a_thin_link_once(count: int, size: int, seed: int) -> None:
    rate = 10_000

    @clusters({"eu": (3,), "us": (1,)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        await world["us"][0].events.topic("reading", bytes).publish_many([bytes(size)] * count)
        link = ProviderLink(eu._rules, rate)
        eu._hub.bottlenecks.update({f"eu-n{number}": link for number in range(3)})
        await world.peer("eu", "us", topics=["reading"])

        await trio.sleep(50)
        [status] = await eu.ask(0, "peering.list")
        assert status["lag"] > 45
        assert len(await eu[0].events.search("reading", limit=1000)) >= count // 4

        await trio.sleep(1.3 * count * size / rate - 50)
        assert len(await eu[0].events.search("reading", limit=1000)) == count
        assert not eu.logged("peering.copy_failing")

    scenario()
