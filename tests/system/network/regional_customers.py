"""Like `app.py`, but it orders from the example shop in its own region."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import microos
from tests.system.network.app import main

place = microos.remote("orders.place", returns=dict[str, Any])
fill = microos.remote("stock.fill", returns=int)

ITEMS = [f"item-{number}" for number in range(20)]


class Customers:
    def __init__(self, node: Any, stack: AsyncExitStack) -> None:
        self._node = node
        self._orders = 0

    async def fill(self, price: int) -> None:
        for item in ITEMS:
            await self._node.call(fill, item, 10_000, price, cluster=self._node.cluster)

    async def order(self, count: int, per_second: float) -> dict[str, int | str]:
        """Place orders at a steady rate, and return the price or the error of each."""
        outcomes: dict[str, int | str] = {}

        async def order_one(number: int) -> None:
            cart = {"id": f"{self._node.cluster}-{number}", "item": ITEMS[number % len(ITEMS)]}
            try:
                outcomes[cart["id"]] = (await self._node.call(place, cart, "ann"))["total_cents"]
            except microos.MicroosError as error:
                outcomes[cart["id"]] = repr(error)

        async with asyncio.TaskGroup() as tasks:
            for _ in range(count):
                self._orders += 1
                tasks.create_task(order_one(self._orders))
                await asyncio.sleep(1 / per_second)
        return outcomes

    async def events(self) -> list[str]:
        """Return the order of each `order.placed` event in this cluster's log."""
        events = await self._node.events.search("order.placed", limit=1000)
        return [event.value["id"] for event in events]

    async def stocks(self) -> list[str]:
        """Return the clusters with a healthy stock service, where ours is an empty string."""
        instances = self._node.discovery.instances("stock")
        return sorted({each.cluster for each in instances if each.health == "passing"})


if __name__ == "__main__":
    asyncio.run(main(Customers))
