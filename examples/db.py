"""Databases: one node serves a SQLite file, and another writes and queries its records.

pip install '.[sql]'
python examples/db.py
"""

import asyncio
from dataclasses import dataclass
from tempfile import TemporaryDirectory

import microos.aio
from microos.db import Table


@dataclass(frozen=True)
class Order:
    customer: str
    total_cents: int


async def main(folder: str) -> None:
    async with microos.aio.open() as a:
        await a.db.serve("shop", f"sqlite:///{folder}/shop.db")  # or postgresql://, mysql://, ...
        async with microos.aio.open(seeds=[a.address]) as b:
            await b.wait_ready()
            await use(b.db.table("orders", Order, database="shop"))


async def use(orders: Table[Order]) -> None:
    await orders.create("o-1", Order("ann", 500))
    await orders.create("o-2", Order("bob", 995))
    (order,) = await orders.search(customer="ann", total_cents__gte=100)
    print(order.id, order.value)

    await orders.update(order.id, Order("ann", 450), if_version=order.version)
    try:
        await orders.update(order.id, Order("ann", 550), if_version=order.version)
    except microos.ConflictError as error:
        print("conflicting update:", error)


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(folder))
