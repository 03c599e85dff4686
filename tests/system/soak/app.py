"""The application that every worker runs: the shop's routes and all of its services.

The shop's own mail service is asynchronous. This one does the same with `def` functions, so that
its handler runs in threads and its task in child processes. The back office adds long tasks,
in-memory keys, and what the bookkeeper needs.
"""

import asyncio
import os
import sqlite3
import sys
import time
from pathlib import Path
from typing import Any

import msgspec
import sqlalchemy
from fastapi import FastAPI
from payment import payment
from shop.mail import MailConfig
from shop.models import Order

import microos
from microos import log
from microos._hosting.workers.siblings import live_processes
from microos.integrations import _frameworks
from microos.integrations.fastapi import NodeDep, install
from microos.kv import Bucket
from shop import gateway, orders, stock
from tests.system.soak.records import SHIPPING_TIME, SQLITE_CACHE, Checkout, Export

EXPORT_TIME = 60.0
"""Seconds that a long task takes, which is over twice a stopping worker's grace period."""

log.setup(file=os.environ["SHOP_LOG_FILE"])
logger = log.get(__name__)

mail = microos.Service("mail", version="1.0")
office = microos.Service("office", version="1.0")


@sqlalchemy.event.listens_for(sqlalchemy.Pool, "connect")
def limit_page_cache(connection: sqlite3.Connection, _: object) -> None:
    """Each connection's cache would otherwise grow along with the shop's database."""
    connection.execute(f"PRAGMA cache_size = -{SQLITE_CACHE}")


@mail.task(attempts=10, timeout=30.0)
def send(to: str, subject: str) -> None:
    logger.info("mail sent", to=to, subject=subject)
    with open(os.environ["SHOP_SENT_MAILS"], "a", encoding="utf-8") as sent_mails:
        sent_mails.write(f"{microos.current_task().id}\n")


@mail.on("order.placed", group="mail", durable=True)
def confirm(order: Order) -> None:
    node = microos.blocking.current_node()
    delay = node.config.value("mail", MailConfig).current.review_delay
    logger.info("confirming", order=order.id)
    now = node.tasks.with_options(id=f"confirm-{order.id}")
    now.enqueue(send, order.customer, f"Thank you for order {order.id}")
    later = node.tasks.with_options(id=f"review-{order.id}", delay=delay)
    later.enqueue(send, order.customer, f"How do you like your {order.item}?")


@office.task(concurrency=1, max_interruptions=100)
def export() -> None:
    workers = _workers()
    time.sleep(EXPORT_TIME)
    task = microos.current_task()
    finished = Export(task.id, task.attempt, outlived=len(workers - _workers()))
    with open(os.environ["SHOP_EXPORTS"], "ab") as exports:
        exports.write(msgspec.json.encode(finished) + b"\n")


def _workers() -> set[int]:
    """Return this server's workers, even those that are stopping."""
    processes = live_processes(Path(os.environ["SHOP_DIRECTORY"]))
    return {each.pid for each in processes if each.role == "worker"}


def notes() -> Bucket[str]:
    return microos.current_node().kv.bucket("notes", str)


@office.rpc(idempotent=True)
async def read_notes(names: list[str]) -> dict[str, str]:
    return await notes().get_many(names)


@office.rpc(idempotent=True)
async def forget_notes(names: list[str]) -> None:
    await notes().delete_many(names)


@office.rpc(idempotent=True)
async def read_checkout(order_id: str) -> Checkout:
    task = microos.current_node().tasks.get(f"checkout-{order_id}", orders.checkout)
    try:
        state: str = (await task.status()).state
    except microos.RejectedError as error:
        if error.reason != "unknown_task":
            raise
        state = "unknown"  # It has expired, or was never enqueued.
    paid = await payment.payments().get(order_id) or payment.Payment()
    parcel = await stock.parcels().get(order_id) or stock.Parcel()
    return Checkout(state, _is_paid(paid), _is_shipped(parcel), paid.receipt is not None)


@office.rpc(idempotent=True)
async def forget_checkout(order_id: str) -> None:
    await payment.payments().delete(order_id)
    await stock.parcels().delete(order_id)


@office.rpc(idempotent=True)
async def paid_or_shipped() -> list[str]:
    paid = [key async for key, each in payment.payments().scan() if _is_paid(each)]
    shipped = [key async for key, each in stock.parcels().scan() if _is_shipped(each)]
    return paid + shipped


def _is_paid(paid: payment.Payment) -> bool:
    return paid.receipt is not None and not paid.is_refunded


def _is_shipped(parcel: stock.Parcel) -> bool:
    return parcel.is_shipped and not parcel.is_recalled


@microos.middleware("handler")
async def slow_carrier(call: Any, proceed: Any) -> Any:
    """Leave time for cancellations and kills to hit a checkout that has been charged."""
    if call.endpoint == "stock.ship":
        await asyncio.sleep(SHIPPING_TIME)
    return await proceed(call)


def describe_error(status: int) -> str:
    """Tell the customers the cause, which microos keeps from the public, for the report."""
    error = sys.exception()
    return f"{type(error).__name__}: {error}"


_frameworks._phrase = describe_error

app = FastAPI(routes=gateway.app.routes)
install(
    app, orders.service, stock.service, payment.service, mail, office, middleware=[slow_carrier]
)


@app.post("/exports/{export_id}", status_code=202)
async def start_export(export_id: str, node: NodeDep) -> None:
    await node.tasks.enqueue(export, id=export_id)


@app.put("/notes/{name}")
async def write_note(name: str, text: str) -> None:
    await notes().put(name, text)
