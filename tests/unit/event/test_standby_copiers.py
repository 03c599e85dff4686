"""Another member takes over a peering's events if only its copier is cut off."""

from __future__ import annotations

import pytest
import trio

from microos.testing import Clusters, clusters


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
