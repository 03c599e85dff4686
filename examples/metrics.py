"""Metrics: counters and latency histograms, aggregated across the cluster.

pip install .
python examples/metrics.py
"""

import asyncio

import microos.aio
from microos import metrics

orders = metrics.Counter("orders", "Orders placed.", ["shop"])
stock = microos.Service("stock")


@stock.rpc
async def take(item: str) -> None:
    if item == "vase":
        raise ValueError("vases are out of stock")
    orders.labels("berlin").inc()


async def main() -> None:
    async with microos.aio.open(stock) as node:
        for item in ("book", "pen", "vase", "cup"):
            try:
                await node.call(take, item)
            except microos.RemoteError as error:
                print("failed:", error)

        placed = await node.metrics.cluster("orders", shop="berlin")
        print("orders:", placed.value)
        calls = (await node.metrics.calls("stock")).endpoints["stock.take"]
        print("calls:", calls.success.count, "succeeded,", calls.error.count, "failed")
        print(f"median latency: {calls.success.quantile(0.5) * 1000:.1f} ms")


if __name__ == "__main__":
    asyncio.run(main())
