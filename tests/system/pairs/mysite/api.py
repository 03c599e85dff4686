"""The shop's gateway in FastAPI."""

from fastapi import Depends, FastAPI, Request
from mysite.invoices import billing

import microos
from microos.http import requires
from microos.integrations.celery import celery_services
from microos.integrations.fastapi import BlockingNodeDep, NodeDep, install
from tests.support.pairs import shop
from tests.system.pairs.mail import mail

app = FastAPI()
invoices = celery_services("mysite.invoices:app")
install(app, shop.orders, shop.cart, shop.payment, shop.pricing, mail, billing, *invoices)

CUSTOMERS_ONLY = [Depends(requires("customer"))]


@app.post("/login/{user}")
async def log_in(user: str, request: Request, node: NodeDep) -> str:
    password = (await request.body()).decode()
    return (await node.auth.issue(user, password, user=True)).access_token


@app.post("/pricing.quote/{item}")
async def quote(item: str, node: NodeDep) -> list[str]:
    return await node.call(shop.quote, item)


@app.post("/cart.{action}/{item}", dependencies=CUSTOMERS_ONLY)
def cart(action: str, item: str, node: BlockingNodeDep) -> list[str]:
    return node.call(microos.remote(f"cart.{action}", returns=list[str]), item)


@app.post("/orders.{action}/{item}", dependencies=CUSTOMERS_ONLY)
async def orders(action: str, item: str, node: NodeDep) -> list[str]:
    return await node.call(microos.remote(f"orders.{action}", returns=list[str]), item)
