"""A web server replaces a worker whose node has stopped."""

import asyncio
import threading
from collections.abc import AsyncIterator

import pytest

import microos
from microos import aio
from microos._hosting import supervision
from microos.testing import free_port
from tests.support.app import PATIENCE, SETTINGS


@pytest.mark.slow
def test_a_web_worker_is_replaced_if_a_postponed_hook_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(supervision, "LIFETIME_MIN", 0.0)
    shop = microos.Service("shop")
    replaced = threading.Event()
    seed = f"127.0.0.1:{free_port()}"
    settings = SETTINGS.replace(seeds=[seed], raft={"quiet": 0.1})

    @shop.lifespan
    async def pool() -> AsyncIterator[None]:
        raise ConnectionRefusedError("no database")
        yield

    async def main() -> None:
        async with aio.open(shop, settings=settings, client=True) as node:
            with pytest.raises(RuntimeError, match="wait for the cluster's config"):
                pool.get()
            supervision.supervise(node, replaced.set)
            async with aio.open(settings=settings.replace(bind=seed)):
                await asyncio.sleep(PATIENCE)

    with pytest.raises(ConnectionRefusedError, match="no database"):
        asyncio.run(main())

    assert replaced.wait(PATIENCE)
