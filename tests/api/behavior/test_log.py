"""Structured logs, read and configured across the cluster."""

import logging
from functools import partial
from uuid import uuid4

import pytest

from microos import Service, log
from tests.support.app import PATIENCE, App


@pytest.mark.usefixtures("configured_logging")
async def test_a_handler_log_line_is_found_by_text_and_by_trace(app: App) -> None:
    shop, id = Service("shop"), uuid4().hex

    @shop.rpc
    async def place(order: str) -> None:
        with log.context(customer="ann"):
            log.get("orders").warning("order placed", order=order)

    server, node = await app.open(shop), await app.open()
    read = partial(node.logs.read, service="shop", timeout=PATIENCE)

    async def placed() -> list[object]:
        return [
            (line.node, line.logger, line.text, line.fields["customer"], line.fields["order"])
            for line in (await read(trace=trace.id, level="warning", text=id)).lines
        ]

    await node.call(place, id)

    (trace,) = (await node.traces.search(text="shop.place", timeout=PATIENCE)).traces
    assert await app.eventually(placed) == [(server.name, "orders", "order placed", "ann", id)]
    with pytest.raises(ValueError, match="unknown level 'verbose'"):
        await read(level="verbose")


async def test_a_log_level_is_set_and_removed_at_run_time(app: App) -> None:
    node, logger = await app.open(), logging.getLogger("behavior.orders")

    await node.logs.set_level(logger.name, "debug")
    await app.eventually(lambda: logger.level == logging.DEBUG)
    await node.logs.set_level(logger.name, "")
    await app.eventually(lambda: logger.level == logging.NOTSET)
