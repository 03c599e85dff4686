"""A peering says so if either cluster moves its topics to Kafka."""

from typing import Any

import pytest
import trio

import microos
from microos.testing import Clusters
from tests.support.scenarios.copying import finding_of, quote, rate, simulate, status_of

pytestmark = pytest.mark.sim


@pytest.mark.repetitive
@pytest.mark.parametrize("side", ["eu", "us"])
def test_topics_that_move_to_kafka_are_refused_while_calls_go_on(
    side: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Only the setting matters, and Kafka's client can't run in virtual time.
    monkeypatch.setattr("microos.event._parts._open_broker", lambda kernel: None)

    @simulate(seed, {"eu": (1,), "us": (1, rate)})
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["rate"], topics=["order.*"])
        world[side].crash(0)
        await world[side].open(0, event={"backend": "kafka://127.0.0.1:1"})
        await trio.sleep(20)

        assert await eu[0].call(quote, "eu") == 1
        status = await status_of(eu)
        assert status["state"] == "degraded"
        assert "MirrorMaker" in status["problem"]
        assert "MirrorMaker" in await finding_of(eu)
        again: Any = {"name": "us", "urls": world.urls("us"), "allow_http": True}
        with pytest.raises(microos.RejectedError, match="MirrorMaker"):
            await eu.ask(0, "peering.add", topics=["order.*"], **again)

        await us.ask(0, "peering.export", name="eu", services=["rate"])
        await eu.ask(0, "peering.add", services=["rate"], **again)
        await trio.sleep(2)
        assert (await status_of(eu))["state"] == "connected"
