"""The shop's mail service as synchronous code, which the simulator can't run.

    order.shipped ──▶ confirm (a thread) ──▶ SQLAlchemy's outbox ──▶ send (a child process)

Under Django, the mail takes Django's outbox instead, and only its reminder takes SQLAlchemy's.

It keeps the same records as the service that it replaces, so the judge needn't know.
"""

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import sqlalchemy

import microos.blocking
from tests.support.pairs.journal import saw, writing
from tests.support.pairs.outside import database_url
from tests.support.pairs.shop import RELEASE, REMINDER_DELAY

mail = microos.Service("mail", version=f"{RELEASE}.0")

metadata = sqlalchemy.MetaData()
outbox_table = microos.db.outbox_table(metadata, "mail_outbox")


def create_engine(url: str) -> sqlalchemy.Engine:
    return sqlalchemy.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))


@mail.lifespan
def database() -> Iterator[tuple[sqlalchemy.Engine, Any]]:
    engine = create_engine(database_url())
    yield engine, microos.blocking.current_node().db.outbox(engine, outbox_table)
    engine.dispose()


@mail.on("order.shipped", group="mail", durable=True)
def confirm(order_id: str) -> None:
    saw("shipments", order_id)
    engine, outbox = database.get()
    is_django = "mysite.settings" in sys.modules
    if is_django:
        from django.db.transaction import atomic

        from microos.integrations.django import enqueue_on_commit

        with atomic():
            enqueue_on_commit(send, order_id, "mails", id=f"mail-{order_id}")
    with engine.begin() as transaction:
        if not is_django:
            outbox.enqueue(transaction, send, order_id, "mails", id=f"mail-{order_id}")
        reminder = {"id": f"remind-{order_id}", "delay": REMINDER_DELAY}
        outbox.enqueue(transaction, send, order_id, "reminders", **reminder)


@mail.task
def send(order_id: str, kind: str) -> None:
    with writing(kind, order_id):
        microos.blocking.current_node().kv.bucket(kind, str, durable=True).put(order_id, "done")


@mail.task(at_most_once=True, timeout=3600.0)
def newsletter(last_page: str) -> None:
    """Take until a file exists. If anything interrupts this, `doctor` reports a failed task."""
    while not Path(last_page).exists():
        time.sleep(0.2)
