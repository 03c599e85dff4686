"""Tests the shop on real nodes in this process. The `microos_` fixtures come with microos.

The tests use the external engines that your settings name, if any. Those keep their data from one
test to the next, so each test has its own cluster label, customer and order IDs.
"""

import asyncio
import os
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import pytest
from httpx import ASGITransport, AsyncClient
from shop.gateway import app
from shop.models import Cart, Order

from microos import Settings
from microos.aio import Node
from microos.testing import eventually, fake
from shop import mail, orders, payment_client, stock


async def charge(order_id: str, cents: int) -> payment_client.Receipt:
    if cents > 3000:
        raise payment_client.CardDeclined("too much", limit_cents=3000)
    if order_id.startswith("stuck"):
        stuck.add(order_id)
        await asyncio.Event().wait()
    return payment_client.Receipt(order_id=order_id, cents=cents)


stuck: set[str] = set()
refunded: set[str] = set()
payment = fake(payment_client, charge=charge, refund=lambda order_id: refunded.add(order_id))


@pytest.fixture
def settings(monkeypatch: pytest.MonkeyPatch) -> Settings:
    monkeypatch.setenv("SHOP_DATABASE", os.environ.get("SHOP_DATABASE", "sqlite://"))
    own = Settings.load()
    return Settings.local(cluster=f"test-{uuid4().hex[:12]}", kv=own.kv, event=own.event)


@pytest.fixture
def login() -> dict[str, str]:
    return {"email": f"ann-{uuid4().hex}@example.com", "password": "correct horse battery"}


@pytest.fixture
async def node(microos_aio_nodes: Any, settings: Settings) -> Any:
    """A node with five books in stock."""
    services = orders.service, stock.service, payment
    (node,) = await microos_aio_nodes(1, *services, settings=settings, accounts={})
    await node.call(stock.fill, "book", 5, 1200)
    return node


@pytest.fixture
def stranger(node: Node) -> AsyncClient:
    return AsyncClient(transport=ASGITransport(app), base_url="http://shop")


@pytest.fixture
async def ann(stranger: AsyncClient, login: dict[str, str]) -> AsyncClient:
    """A customer who has signed up and logged in."""
    await stranger.post("/signup", json=login)
    token = (await stranger.post("/login", json=login)).json()["access_token"]
    headers = {"Authorization": f"Bearer {token}"}
    return AsyncClient(transport=ASGITransport(app), base_url="http://shop", headers=headers)


async def test_a_retried_order_is_sold_once(node: Node, ann: AsyncClient) -> None:
    cart = {"id": uuid4().hex, "item": "book", "count": 2}

    first, second = await asyncio.gather(*(ann.post("/orders", json=cart) for _ in range(2)))

    assert first.json()["total_cents"] == 2400
    assert (await ann.get("/orders")).json() == [first.json()] == [second.json()]
    assert (await ann.post("/orders", json={**cart, "count": 1})).status_code == 409
    assert await node.call(stock.left, "book") == 3


async def test_no_item_is_sold_twice(ann: AsyncClient) -> None:
    responses = await asyncio.gather(
        *(ann.post("/orders", json={"item": "book"}) for _ in range(8))
    )

    assert sorted(each.status_code for each in responses) == [201] * 5 + [409] * 3


async def check_out(customer: AsyncClient, **cart: object) -> tuple[str, str]:
    """Order books and start the checkout. Return the order's ID and the checkout's URL."""
    order = (await customer.post("/orders", json={"item": "book", **cart})).json()
    url = f"/orders/{order['id']}/checkout"
    assert (await customer.post(url)).status_code == 202
    return order["id"], url


async def test_a_checkout_charges_and_ships(node: Node, ann: AsyncClient) -> None:
    order_id, url = await check_out(ann)

    receipt = await node.tasks.get(f"checkout-{order_id}", orders.checkout).result(timeout=30.0)

    assert receipt.cents == 1200
    assert await stock.parcels().get(order_id) == stock.Parcel(is_shipped=True)
    assert (await ann.delete(url)).status_code == 409
    assert (await ann.get(url)).json() == {"state": "succeeded"}


async def test_a_declined_checkout_ships_nothing(ann: AsyncClient) -> None:
    order_id, url = await check_out(ann, count=3)

    await asyncio.to_thread(eventually, lambda: order_id in refunded, "the checkout is undone")

    assert (await ann.get(url)).json() == {"state": "failed"}
    assert await stock.parcels().get(order_id) is None


async def test_a_cancelled_checkout_is_refunded(ann: AsyncClient) -> None:
    order_id, url = await check_out(ann, id=f"stuck-{uuid4().hex}")
    await asyncio.to_thread(eventually, lambda: order_id in stuck, "the charge has arrived")

    assert (await ann.delete(url)).status_code == 202

    await asyncio.to_thread(eventually, lambda: order_id in refunded, "the checkout is undone")
    assert (await ann.get(url)).json() == {"state": "cancelled"}


async def test_a_checkout_is_private(node: Node, ann: AsyncClient) -> None:
    order = await node.call(orders.place, Cart(item="book"), "bob@example.com")
    await node.call(orders.start_checkout, order.id)

    for method in ("POST", "GET", "DELETE"):
        assert (await ann.request(method, f"/orders/{order.id}/checkout")).status_code == 404


async def test_bad_credentials_are_rejected(
    ann: AsyncClient, stranger: AsyncClient, login: dict[str, str]
) -> None:
    weak = {"email": "bob@example.com", "password": "password"}

    assert (await stranger.post("/orders", json={"item": "book"})).status_code == 401
    assert (
        await stranger.post("/login", json={**login, "password": "password"})
    ).status_code == 401
    assert (await stranger.post("/signup", json=login)).status_code == 409
    assert (await stranger.post("/signup", json=weak)).status_code == 422


async def test_a_new_price_invalidates_the_cache(node: Node, stranger: AsyncClient) -> None:
    assert (await stranger.get("/products")).json() == [{"item": "book", "price_cents": 1200}]

    await node.call(stock.fill, "book", 0, 995)

    assert (await stranger.get("/products")).json() == [{"item": "book", "price_cents": 995}]


async def test_the_nightly_job_returns_abandoned_items(node: Node) -> None:
    await node.call(orders.place, Cart(item="book"), "ann@example.com")
    await node.call(stock.take, Cart(item="book", count=3))  # As if `place` had crashed here.
    tomorrow = datetime.now(UTC) + timedelta(days=1)

    job = await node.tasks.enqueue(orders.reconcile, tomorrow)
    await job.result(timeout=30.0)

    assert await node.call(stock.left, "book") == 4
    assert await node.call(stock.reservations, before=tomorrow) == []


def test_an_order_is_confirmed_now_and_reviewed_later(
    microos_nodes: Any, settings: Settings
) -> None:
    first, second = microos_nodes(2, mail.service, settings=settings)
    order = Order(item="book", customer="ann", total_cents=5, placed=datetime.now(UTC))

    first.events.topic("order.placed", Order).publish(order)

    review = eventually(
        second.tasks.get(f"review-{order.id}").status, "the review mail is enqueued"
    )
    assert review.state == "scheduled"
    second.tasks.get(f"confirm-{order.id}", mail.send).result(timeout=30.0)
