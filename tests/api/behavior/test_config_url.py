"""`open` reads `config.url` before any of the application's code runs."""

from collections.abc import AsyncIterator

import pytest

import microos
from tests.support.app import App
from tests.support.config_server import ConfigServer


async def test_a_hook_and_the_first_read_have_the_values_of_the_url(app: App) -> None:
    shop = microos.Service("shop")
    seen = []

    @shop.lifespan
    async def connect() -> AsyncIterator[None]:
        seen.append(microos.current_node().config.get("database"))
        yield

    # The response takes longer than joining the cluster usually does.
    with ConfigServer('{"database": "live"}', latency=0.5) as server:
        async with app.opening(shop, config={"url": server.url}) as node:
            assert [*seen, node.config.get("database")] == ["live", "live"]


async def test_a_response_that_cannot_be_parsed_stops_the_start(app: App) -> None:
    with (
        ConfigServer("<html>") as server,
        pytest.raises(microos.SettingsError, match=f"config.url: .*{server.shown_url}"),
    ):
        await app.open(config={"url": server.url})
