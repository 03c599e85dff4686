"""The web application. `install` runs its node, and turns microos errors into HTTP responses."""

from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException
from pydantic import BaseModel, Field

from microos.auth import Identity
from microos.http import requires
from microos.integrations.fastapi import NodeDep, install
from shop import orders, stock
from shop.models import Cart, Order, Product

app = FastAPI(title="Shop")
install(app)

Customer = Annotated[Identity, Depends(requires("shop"))]


class Credentials(BaseModel):
    email: str = Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*@[A-Za-z0-9.-]+$", max_length=255)
    password: str = Field(min_length=8, max_length=128, repr=False)


@app.post("/signup", status_code=201)
async def sign_up(user: Credentials, node: NodeDep) -> None:
    # Under an enforced policy, the gateway's account needs `microos:account:signup` and `shop`.
    await node.auth.accounts.create(user.email, secret=user.password, scopes=["shop"], user=True)


@app.post("/login")
async def log_in(user: Credentials, node: NodeDep) -> dict[str, str]:
    token = await node.auth.issue(user.email, user.password, user=True)
    return {"access_token": token.access_token, "token_type": "bearer"}


@app.get("/products")
async def list_products(node: NodeDep) -> list[Product]:
    return await node.call(stock.products)


@app.post("/orders", status_code=201)
async def place_order(cart: Cart, customer: Customer, node: NodeDep) -> Order:
    return await node.call(orders.place, cart, customer=customer.name)


@app.get("/orders")
async def list_orders(customer: Customer, node: NodeDep) -> list[Order]:
    return await node.call(orders.history, customer=customer.name)


async def own_order(order_id: str, customer: Customer, node: NodeDep) -> Order:
    order = await node.call(orders.find, order_id)
    if order is None or order.customer != customer.name:
        raise HTTPException(404, f"you have no order {order_id!r}")
    return order


OwnOrder = Annotated[Order, Depends(own_order)]


@app.post("/orders/{order_id}/checkout", status_code=202)
async def start_checkout(order: OwnOrder, node: NodeDep) -> None:
    await node.call(orders.start_checkout, order.id)


@app.get("/orders/{order_id}/checkout")
async def show_checkout(order: OwnOrder, node: NodeDep) -> dict[str, str]:
    status = await node.tasks.get(f"checkout-{order.id}", orders.checkout).status()
    return {"state": status.state}


@app.delete("/orders/{order_id}/checkout", status_code=202)
async def cancel_checkout(order: OwnOrder, node: NodeDep) -> None:
    if not await node.tasks.get(f"checkout-{order.id}", orders.checkout).cancel():
        raise HTTPException(409, "the checkout has already ended")
