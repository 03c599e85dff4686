"""Tables in databases that nodes serve."""

from functools import partial
from pathlib import Path

import pytest
import sqlalchemy
from pydantic import BaseModel
from sqlalchemy.orm import Session

import microos.db
import microos.trace
from microos import ConflictError, RejectedError
from tests.support.app import App


class Order(BaseModel):
    customer: str
    total: int
    note: str | None = None


async def test_other_nodes_use_a_database_as_soon_as_it_is_served(app: App) -> None:
    server, node = await app.open(), await app.open()
    await server.db.serve("shop", "sqlite://")
    orders = node.db.table("orders", Order, database="shop")

    assert await orders.read("o-1") is None
    version = await orders.create("o-1", Order(customer="ann", total=12))
    with pytest.raises(ConflictError):
        await orders.create("o-1", Order(customer="bob", total=1))
    assert await orders.update("o-1", Order(customer="ann", total=13), if_version=version) > version
    await orders.put("o-2", Order(customer="bob", total=5))

    record = await orders.read("o-1")
    assert record is not None
    assert record.value == Order(customer="ann", total=13)
    page = await orders.search(total__gte=5, order_by="total", limit=1)
    assert [each.value.customer for each in page] == ["bob"]
    page = await orders.search(total__gte=5, order_by="total", after=page.next)
    assert ([each.id for each in page], page.next) == (["o-1"], "")
    assert [id async for id, _ in orders.scan(note=None)] == ["o-1", "o-2"]
    await orders.delete("o-1")
    assert await orders.count() == 1
    assert await node.db.tables("shop") == {
        "orders": {"customer": "text", "total": "integer", "note": "text"}
    }
    assert [(each.database, each.node) for each in node.db.all()] == [("shop", server.name)]


async def test_a_write_publishes_its_events_through_the_outbox(app: App) -> None:
    node, order = await app.open(), Order(customer="ann", total=12)
    await node.db.serve("shop", "sqlite://")
    orders = node.db.table("orders", Order, database="shop")

    async with node.events.topic("order.placed", Order).subscribe() as events:
        await orders.create("o-1", order, publish={"order.placed": order})
        event = await anext(events)

    assert (event.key, event.value) == ("o-1", order)


async def test_a_record_of_another_type_does_not_hide_the_others(app: App) -> None:
    db = (await app.open()).db
    await db.serve("shop", "sqlite://")
    orders = db.table("orders", Order, database="shop")
    await app.gather(
        *(partial(orders.create, f"o-{n}", Order(customer="ann", total=n)) for n in range(3))
    )
    await db.table("orders", database="shop").put("o-1", {"customer": "ann"})

    page = await orders.search()

    assert [each.id for each in page] == ["o-0", "o-2"]
    assert list(page.unreadable) == ["o-1"]
    scanned: list[str] = []
    with pytest.raises(RejectedError, match="record 'o-1': the stored value is not a valid Order"):
        async for id, _ in orders.scan(customer="ann"):
            scanned.append(id)
    assert scanned == ["o-0", "o-2"]


async def test_invalid_arguments_of_serve_are_rejected(app: App) -> None:
    db = (await app.open()).db

    for name, threads, problem in (
        ("my.shop", 1, "hyphens"),
        ("shop", 0, "threads must be at least 1"),
    ):
        with pytest.raises(ValueError, match=problem):
            await db.serve(name, "sqlite://", threads=threads)


async def test_events_and_tasks_are_committed_in_the_applications_own_session(
    app: App, tmp_path: Path
) -> None:
    engine = sqlalchemy.create_engine(
        f"sqlite:///{tmp_path}/shop.db", poolclass=sqlalchemy.NullPool
    )
    table = microos.db.outbox_table(sqlalchemy.MetaData())
    table.create(engine)
    node = await app.open(microos.Service("orders"))
    ship = microos.remote("depot.ship", returns=None)
    outbox = await node.db.outbox(engine, table)
    placed, order = node.events.topic("order.placed", Order), Order(customer="ann", total=12)

    async with placed.subscribe() as events:
        with microos.trace.span("checkout"), Session(engine) as session:
            trace = microos.trace.headers()["traceparent"].split("-")[1]
            outbox.publish(session, placed, order, key="rolled back")
            session.rollback()
            with pytest.raises(TypeError):
                outbox.publish(session, placed, 12)
            id = outbox.publish(session, placed, order, key="o-1", metadata={"tenant": "eu"})
            first = outbox.enqueue(session, ship, 1)
            (second,) = outbox.enqueue_many(session, ship, [(2,)], after=[node.tasks.get(first)])
            session.commit()
        event = await anext(events)

    assert (event.id, event.key, event.value) == (id, "o-1", order)
    assert (event.metadata, event.origin, event.trace) == (
        {"tenant": "eu"},
        "orders",
        trace,
    )
    assert node.db.all() == ()

    await app.eventually(lambda: node.tasks.search(ship, state="blocked"))
    details = await node.tasks.get(second).details()
    assert (details.arguments, details.after, details.trace) == ({0: 2}, [first], trace)


async def test_a_handle_means_the_task_that_was_just_committed(app: App, tmp_path: Path) -> None:
    engine = sqlalchemy.create_engine(
        f"sqlite:///{tmp_path}/shop.db", poolclass=sqlalchemy.NullPool
    )
    table = microos.db.outbox_table(sqlalchemy.MetaData())
    table.create(engine)
    orders = microos.Service("orders")

    @orders.task
    async def remind(version: str) -> str:
        return version

    node = await app.open(orders)
    outbox = await node.db.outbox(engine, table)
    old = await node.tasks.enqueue(remind, "old", id="r-1", delay=3600)

    with engine.begin() as connection:
        outbox.enqueue(connection, remind, "replacement", id="r-1", delay=3600, replace=True)
    assert await old.cancel()
    assert (await old.details()).arguments == {"version": "replacement"}

    with engine.begin() as connection:
        outbox.enqueue(connection, remind, "new", id="r-1", delay=3600)
    assert not (await node.tasks.enqueue(remind, "duplicate", id="r-1")).created
    assert await old.cancel()

    with engine.begin() as connection:
        outbox.enqueue(connection, remind, "newest", id="r-1")
    assert await node.tasks.get("r-1", remind).result() == "newest"
