"""The README's shop as a WSGI site."""

import os

from flask import Flask, request
from pydantic import BaseModel, PositiveInt

import microos
from microos.integrations.flask import Microos

shipments = os.open(os.environ["SHIPMENTS"], os.O_WRONLY | os.O_APPEND)
stock = microos.Service("stock")


class Order(BaseModel):
    item: str
    count: PositiveInt = 1


@stock.rpc
def take(order: Order) -> int:
    shelves = node.kv.bucket("shelves", int, durable=True)
    return shelves.update(order.item, lambda left: left - order.count, initial=100)


@stock.task(attempts=5)
def ship(order: Order) -> None:
    os.write(shipments, b".")


app = Flask("shop")
node = Microos(app, stock).node


@app.post("/orders")
def place() -> dict[str, int]:
    order = Order.model_validate(request.json)
    left = node.call(take, order)
    node.tasks.enqueue(ship, order)
    return {"left": left}
