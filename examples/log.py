"""Structured logging: attach fields to messages, and search the whole cluster's logs.

pip install .
python examples/log.py
"""

import asyncio

import microos.aio
from microos import log

logger = log.get("shop")
stock = microos.Service("stock")


@stock.rpc
async def take(item: str) -> None:
    logger.info("item taken", item=item)


async def main() -> None:
    log.setup()  # Log to standard error. Pass `file=` to write JSON as well.
    async with microos.aio.open(stock) as node:
        await node.wait_ready()
        with microos.span("checkout"), log.context(order="o-1"):
            logger.info("checkout started")
            await node.call(take, "book")
            logger.warning("card has expired", card="4711")

        (found,) = (await node.traces.search(text="checkout")).traces
        while len((read := await node.logs.read(trace=found.id)).lines) < 3:
            pass  # Lines reach the buffer asynchronously, so poll until all three are there.
        for line in read.lines:
            print(line.level, line.text, line.fields)


if __name__ == "__main__":
    asyncio.run(main())
