"""The README's shop, and an endpoint that reads one key. Several benchmarks serve it."""

import os
from functools import cache
from itertools import cycle

from fastapi import FastAPI
from pydantic import BaseModel, PositiveInt

import microos
from microos.integrations.fastapi import NodeDep, install
from microos.kv import Bucket

KEYS = [f"key:{number}" for number in range(200)]

keys = cycle(KEYS)
shipments = os.open(os.environ["SHIPMENTS"], os.O_WRONLY | os.O_APPEND)
stock = microos.Service("stock")


class Order(BaseModel):
    item: str
    count: PositiveInt = 1


@stock.rpc
async def take(order: Order) -> int:
    shelves = microos.current_node().kv.bucket("shelves", int, durable=True)
    return await shelves.update(order.item, lambda left: left - order.count, initial=100)


@stock.task(attempts=5)
async def ship(order: Order) -> None:
    os.write(shipments, b".")


app = FastAPI()
install(app, stock)


@app.post("/orders")
async def place(order: Order, node: NodeDep) -> dict[str, int]:
    left = await node.call(take, order)
    await node.tasks.enqueue(ship, order)
    return {"left": left}


@cache
def prices() -> Bucket[int]:
    return microos.current_node().kv.bucket("prices", int)


@app.get("/price")
async def read_price() -> int:
    price = await prices().get(next(keys))
    assert price is not None
    return price


@app.post("/prices")
async def set_prices() -> None:
    await prices().put_many(dict.fromkeys(KEYS, 1))
