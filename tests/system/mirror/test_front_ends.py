"""A read in place needs no I/O, but must still behave like an operation that does."""

import asyncio
import threading
from pathlib import Path

import pytest

import microos.aio
import microos.blocking
from microos import Settings, UnavailableError
from tests.support.processes import TIMEOUT
from tests.system.mirror.worker import reads_in_place

pytestmark = pytest.mark.proc


def test_polling_blocks_neither_other_tasks_nor_the_end_of_a_cancelled_handler(
    tmp_path: Path,
) -> None:
    settings = Settings.local(
        data_dir=tmp_path / "data", agent=True, kv={"timeout": TIMEOUT, "drop_grace": 2 * TIMEOUT}
    )
    shop = microos.Service("shop")
    has_started = threading.Event()
    has_ended = threading.Event()

    @shop.rpc
    def poll() -> None:
        flags = microos.blocking.current_node().kv.bucket("flags", bool)
        has_started.set()
        try:
            while not flags.get("never"):
                pass
        finally:
            has_ended.set()

    async def main() -> None:
        async with microos.aio.open(shop, settings=settings) as node:
            await node.wait_ready()
            flags = node.kv.bucket("flags", bool)
            while not reads_in_place(node):
                await flags.get("done")

            writing = asyncio.ensure_future(flags.put("done", True))
            while not await flags.get("done"):
                pass
            await writing

            calling = asyncio.ensure_future(node.call(poll, timeout=TIMEOUT))
            assert await asyncio.to_thread(has_started.wait, TIMEOUT)
            calling.cancel()
            assert await asyncio.to_thread(has_ended.wait, TIMEOUT)

        with pytest.raises(UnavailableError):
            await flags.get("done")

    asyncio.run(main())
