"""The web application. `install` runs its node, and turns microos errors into HTTP responses."""

from typing import Annotated

from fastapi import Depends, FastAPI
from pydantic import BaseModel, Field

from microos.auth import Identity
from microos.http import requires
from microos.integrations.fastapi import NodeDep, install
from shop import orders, stock
from shop.models import Cart, Order, Product
from shop.payment_client import Receipt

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


@app.post("/orders/{order_id}/payment")
async def pay_for_order(order_id: str, customer: Customer, node: NodeDep) -> Receipt:
    return await node.call(orders.pay, order_id, customer=customer.name)


@app.get("/orders")
async def list_orders(customer: Customer, node: NodeDep) -> list[Order]:
    return await node.call(orders.history, customer=customer.name)
