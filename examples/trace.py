"""Distributed tracing: follow one request across all the nodes that handle it.

pip install .
python examples/trace.py
"""

import asyncio

import microos.aio
from microos.trace import span_tree

orders, stock = microos.Service("orders"), microos.Service("stock")


@stock.rpc
async def take(item: str) -> int:
    return await microos.current_node().kv.bucket("stock", int).incr(item, -1)


@orders.rpc
async def place(item: str) -> int:
    return await microos.current_node().call(take, item)


async def main() -> None:
    async with microos.aio.open(orders) as a, microos.aio.open(stock, seeds=[a.address]) as b:
        await b.wait_ready()
        with microos.span("checkout", customer="ann") as span:
            await b.call(place, "book")
            span.event("paid")

        found = await a.traces.search(text="checkout")  # Any node can search all traces.
        trace = await a.traces.read(found.traces[0].id)
        for row in span_tree(trace.spans):
            milliseconds = row.span.duration * 1000
            print(f"{'  ' * row.depth}{row.span.kind} {row.span.name} {milliseconds:.1f} ms")


if __name__ == "__main__":
    asyncio.run(main())
