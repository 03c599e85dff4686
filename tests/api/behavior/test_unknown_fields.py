"""An update by an older release keeps the fields that a newer one has stored."""

from dataclasses import dataclass, field, replace
from functools import partial

import pytest

from microos import ConflictError, RejectedError
from tests.support.app import App
from tests.support.servers.caches import private


@dataclass
class Line:
    sku: str


@dataclass
class NewLine(Line):
    gift: bool = False


@dataclass
class Customer:
    visits: int = 0
    lines: list[Line] = field(default_factory=list)


@dataclass
class NewCustomer:
    visits: int = 0
    lines: list[NewLine] = field(default_factory=list)
    opted_out: bool = False


STORED = NewCustomer(1, [NewLine("book"), NewLine("mug", gift=True)], opted_out=True)
UPDATED = NewCustomer(2, [NewLine("mug", gift=True), NewLine("pen")], opted_out=True)


def visit(customer: Customer) -> Customer:
    return replace(customer, visits=customer.visits + 1, lines=[*customer.lines[1:], Line("pen")])


@pytest.mark.parametrize("durable", [False, True])
async def test_a_bucket_keeps_them_in_an_update_but_not_in_a_put(app: App, durable: bool) -> None:
    node = await app.open()
    new = node.kv.bucket("customers", NewCustomer, durable=durable)
    old = node.kv.bucket("customers", Customer, durable=durable)
    await new.put("ann", STORED)

    await old.update("ann", visit, initial=Customer())
    await old.expire("ann", 60.0)
    assert await new.get("ann") == UPDATED

    await old.put("ann", Customer())
    assert await new.get("ann") == NewCustomer()


@pytest.fixture(params=["redis_url", "postgresql"])
def engine(request: pytest.FixtureRequest) -> str:
    return private(request.getfixturevalue(request.param))


@pytest.mark.srv
async def test_a_bucket_on_an_engine_keeps_them(app: App, engine: str) -> None:
    app.seeds = []
    node = await app.open(kv={"backend": engine}, client=False)
    await node.kv.bucket("customers", NewCustomer).put("ann", STORED)

    await node.kv.bucket("customers", Customer).update("ann", visit, initial=Customer())

    assert await node.kv.bucket("customers", NewCustomer).get("ann") == UPDATED


@pytest.mark.slow
async def test_config_keeps_them_in_the_items_of_a_list(app: App) -> None:
    node = await app.open()
    await node.config.set("customer", STORED)

    await node.config.value("customer", Customer).update(visit)

    assert node.config.value("customer", NewCustomer).current == UPDATED


async def test_a_table_keeps_them_in_an_update_but_not_in_a_put(app: App) -> None:
    node = await app.open()
    await node.db.serve("shop", "sqlite://")
    new = node.db.table("customers", NewCustomer, database="shop")
    old = node.db.table("customers", Customer, database="shop")
    first = await new.put("ann", STORED)
    record = await old.read("ann")
    assert record is not None

    # A table can't tell a list that has been trimmed and extended from one with edited items.
    with pytest.raises(RejectedError, match="separate updates"):
        await old.update("ann", visit(record.value), if_version=first)
    trimmed = await old.update("ann", Customer(1, record.value.lines[1:]), if_version=first)
    await old.update("ann", visit(record.value), if_version=trimmed)
    with pytest.raises(ConflictError):
        await old.update("ann", Customer(), if_version=first)
    assert [each.value for each in await new.search(opted_out=True)] == [UPDATED]

    await old.update("ann", Customer(3))
    assert [each.value for each in await new.search(opted_out=True)] == [NewCustomer(3, [], True)]

    await old.put("ann", Customer())
    assert await new.count(opted_out=True) == 0


@pytest.mark.slow
async def test_concurrent_updates_of_a_record_all_succeed_and_keep_them(app: App) -> None:
    node = await app.open()
    await node.db.serve("shop", "sqlite://")
    new = node.db.table("customers", NewCustomer, database="shop")
    old = node.db.table("customers", Customer, database="shop")
    await new.put("ann", STORED)

    async def update(visits: int) -> int:
        return await old.update("ann", Customer(visits))

    versions = await app.gather(*[partial(update, visits) for visits in range(5)])

    record = await new.read("ann")
    assert record is not None
    assert record.value == NewCustomer(versions.index(max(versions)), opted_out=True)


@pytest.mark.slow
async def test_a_record_that_the_type_cannot_read_is_not_updated(app: App) -> None:
    node = await app.open()
    await node.db.serve("shop", "sqlite://")
    await node.db.table("customers", NewCustomer, database="shop").put("ann", STORED)

    with pytest.raises(RejectedError, match="use `put`"):
        await node.db.table("customers", Line, database="shop").update("ann", Line("pen"))
