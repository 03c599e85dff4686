"""The outbox in an application's own SQLAlchemy transactions, and moving to another database."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import count, product
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import msgspec
import pytest
import sqlalchemy as sa
import sqlmodel
import trio
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations
from msgspec.structs import replace
from pydantic import BaseModel
from sqlalchemy import orm
from sqlalchemy.dialects import mysql
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)
from sqlmodel.ext.asyncio.session import AsyncSession as AsyncSQLModelSession

import microos
import microos.aio
from microos._base import limits
from microos._base.process import test_runs
from microos._base.security.actors import Actor, on_behalf_of
from microos._base.security.authentication import Identity
from microos._kernel.observability import engines
from microos.db import copy_database, outbox_table
from microos.db._backends.sql_connections import SQLConnections
from microos.db._backends.sql_identity import VerifiedConnections
from microos.db._backends.workers import DatabaseThreadPool
from microos.db._outbox import table as _outbox_table
from microos.db._outbox import tasks as _outbox_tasks
from microos.db._serving import service as _service
from microos.errors import (
    ConflictError,
    LimitError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.service import Service
from microos.settings import TaskSettings
from microos.task._client.store import TaskStore
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.servers.databases import Server, running
from tests.support.simulator.scenario import Cluster, run_cluster

PATIENCE = 120.0
NUMBERS = count()

POISON = f"poison-{test_runs._OWN_ORIGIN.id}"
"""The ID of a row that counts as this test run's own."""


class Base(orm.DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
    balance: orm.Mapped[int]


OUTBOX = outbox_table(Base.metadata)

ship = microos.remote("depot.ship", returns=None)
pack = microos.remote("depot.pack", returns=None)

UNUSUAL_MARIADB = (
    "--character-set-server=utf8mb4",
    "--collation-server=utf8mb4_uca1400_danish_ai_ci",  # It ignores case, and "aa" follows "z".
    "--default-time-zone=+10:30",
)
COMMANDS = {
    "postgresql": ("postgresql",),
    "mariadb": ("mariadb",),
    "unusual_postgresql": ("unusual_postgresql",),
    "unusual_mariadb": ("mariadb", *UNUSUAL_MARIADB),
}
SERVERS = [
    pytest.param(name, marks=(pytest.mark.srv, pytest.mark.xdist_group(f"outbox-{name}")))
    for name in COMMANDS
]
everywhere = pytest.mark.parametrize("server", [None, *SERVERS], indirect=True)
on_servers = pytest.mark.parametrize("server", SERVERS, indirect=True)


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest) -> Iterator[Server | None]:
    if getattr(request, "param", None) is None:
        yield None
    else:
        with running(*COMMANDS[request.param]) as server:
            yield server


@pytest.fixture
def engine(server: Server | None, tmp_path: Path) -> sa.Engine:
    """An application's engine on a new database, which Alembic has migrated."""
    url = sa.make_url(f"sqlite:///{tmp_path}/app.db")
    if server is not None:
        url = sa.make_url(server.url)
        url = url.set(
            drivername="mysql+pymysql" if "mysql" in url.drivername else "postgresql+psycopg"
        )
        name = f"app_{next(NUMBERS)}"
        admin = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
        with admin.connect() as connection:
            connection.exec_driver_sql(f"CREATE DATABASE {name}")
        url = url.set(database=name)
    # SQLAlchemy can't reflect types with quoted identifiers, and a crash may undo the application's
    # own asynchronous commits. The node doesn't see `connect_args`, so it gets neither favor.
    is_postgresql = url.get_backend_name() == "postgresql"
    settings = "-c quote_all_identifiers=off -c synchronous_commit=on"
    options = {"options": settings} if is_postgresql else {}
    engine = sa.create_engine(url, poolclass=sa.NullPool, connect_args=options)
    with engine.begin() as connection:
        context = MigrationContext.configure(connection)
        upgrade = produce_migrations(context, Base.metadata).upgrade_ops
        assert upgrade is not None
        exec(
            f"if True:\n    {render_python_code(upgrade)}",
            {"op": Operations(context), "sa": sa, "mysql": mysql},
        )
        assert compare_metadata(context, Base.metadata) == []
    return engine


@asynccontextmanager
async def open_node() -> AsyncIterator[microos.Node]:
    async with asyncio.timeout(PATIENCE), microos.aio.open(Service("billing")) as node:
        await node.wait_ready(PATIENCE)
        yield node


async def until(condition: Callable[[], object]) -> None:
    while not await asyncio.to_thread(condition):  # noqa: ASYNC110 - no event reports this
        await asyncio.sleep(0.02)


def count_rows(engine: sa.Engine) -> int:
    with engine.connect() as connection:
        return connection.execute(sa.select(sa.func.count()).select_from(OUTBOX)).scalar_one()


async def enqueued(node: microos.Node, task: Any) -> list[str]:
    return [status.id for status in reversed(await node.tasks.search(task, limit=500))]


async def published(node: microos.Node, engine: sa.Engine, topic: str = "paid") -> list[Any]:
    """Wait until the relay has deleted all committed rows, and return the topic's values."""
    await until(lambda: count_rows(engine) == 0)
    return [event.value for event in await node.events.search(topic, limit=100_000)]


@pytest.mark.guarantee("databases", "Outboxes")
@everywhere
def test_only_committed_events_are_published(engine: sa.Engine) -> None:
    async def main() -> None:
        async with open_node() as node:
            outbox = await node.db.outbox(engine, OUTBOX)
            assert await node.db.outbox(engine.url, OUTBOX) is outbox
            for number, kind in enumerate((orm.Session, sqlmodel.Session)):
                with kind(engine) as session:
                    outbox.publish(session, "paid", "rolled back")
                    session.rollback()
                    session.add(Account(id=number, balance=1))
                    outbox.publish(session, "paid", number)
                    savepoint = session.begin_nested()
                    outbox.publish(session, "paid", "rolled back to a savepoint")
                    savepoint.rollback()
                    session.commit()
            large = "🙂" * (limits.EVENT_MAX // 4 - 2)
            with engine.begin() as connection:
                outbox.publish(connection, "paid", large)
                with pytest.raises(ValueError, match="reserved"):
                    outbox.publish(connection, "microos.paid", 0)
            with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
                with pytest.raises(ValueError, match="needs a transaction"):
                    outbox.publish(connection, "paid", 0)
            with engine.execution_options(schema_translate_map={None: "t"}).begin() as connection:
                with pytest.raises(ValueError, match="the relay wouldn't find the event"):
                    outbox.publish(connection, "paid", 0)

            assert await published(node, engine) == [0, 1, large]

    asyncio.run(main())


@pytest.mark.parametrize("server", [None, SERVERS[0]], indirect=True)
def test_async_sessions_and_their_urls_work(engine: sa.Engine) -> None:
    driver = "sqlite+aiosqlite" if engine.name == "sqlite" else "postgresql+asyncpg"

    async def main() -> None:
        own = create_async_engine(engine.url.set(drivername=driver), poolclass=sa.NullPool)
        async with open_node() as node:
            outbox = await node.db.outbox(own, OUTBOX)
            for number, kind in enumerate((AsyncSession, AsyncSQLModelSession)):
                async with kind(own) as session:
                    await outbox.publish(session, "paid", "rolled back")
                    await session.rollback()
                    session.add(Account(id=number, balance=1))
                    await outbox.publish(session, "paid", number)
                    await session.commit()
            async with own.begin() as connection:
                await outbox.publish(connection, "paid", 2)
            scoped = async_scoped_session(async_sessionmaker(own), asyncio.current_task)
            await outbox.publish(scoped, "paid", 3)
            ids = await outbox.enqueue_many(scoped, ship, [(1,), (2,)])
            ids.append(await outbox.enqueue(scoped, ship, 3))
            await scoped.commit()
            await scoped.remove()

            assert await published(node, engine) == [0, 1, 2, 3]
            assert await enqueued(node, ship) == ids

    asyncio.run(main())


class Receipt(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)


@pytest.mark.slow
def test_a_new_model_is_published_with_its_generated_key(engine: sa.Engine) -> None:
    Receipt.metadata.create_all(engine)

    async def main() -> None:
        own = create_async_engine(
            engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool
        )
        async with open_node() as node:
            outbox = await node.db.outbox(engine, OUTBOX)
            with orm.Session(engine) as session, session.begin():
                session.add(receipt := Receipt())
                outbox.publish(session, "paid", receipt)
            async with AsyncSession(own) as other, other.begin():
                other.add(receipt := Receipt())
                await outbox.publish(other, "paid", receipt)

            assert [value["id"] for value in await published(node, engine)] == [1, 2]

    asyncio.run(main())


@pytest.mark.slow
def test_an_async_session_stores_values_as_they_were_before_its_flush(engine: sa.Engine) -> None:
    Receipt.metadata.create_all(engine)

    async def main() -> None:
        own = create_async_engine(
            engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool
        )
        async with open_node() as node:
            outbox = await node.db.outbox(engine, OUTBOX)
            async with AsyncSession(own) as session, session.begin():
                session.add(receipt := Receipt())
                items = ["book"]
                publish = outbox.publish(session, "paid", {"receipt": receipt, "items": items})
                enqueue = outbox.enqueue(session, ship, items)
                enqueue_many = outbox.enqueue_many(session, ship, [(items,)])
                items.clear()
                await publish
                ids = [await enqueue, *await enqueue_many]

            (value,) = await published(node, engine)
            assert (value["receipt"]["id"], value["items"]) == (1, ["book"])
            for id in ids:
                assert (await node.tasks.get(id).details()).arguments == {0: ["book"]}

    asyncio.run(main())


def test_a_declarative_base_is_not_mistaken_for_its_metadata() -> None:
    with pytest.raises(TypeError, match=r"such as Base\.metadata"):
        outbox_table(Base)  # type: ignore[arg-type]


@pytest.mark.guarantee("databases", "Outboxes")
@on_servers
def test_an_open_transaction_neither_blocks_later_events_nor_loses_its_own(
    engine: sa.Engine,
) -> None:
    async def main() -> None:
        async with open_node() as node:
            outbox = await node.db.outbox(engine, OUTBOX)
            with engine.begin() as slow:
                outbox.publish(slow, "paid", "first")
                with engine.begin() as fast:
                    for number in range(250):
                        outbox.publish(fast, "paid", number)
                        if number % 50 == 0:
                            outbox.publish(slow, "other", number)
                assert await published(node, engine) == [*range(250)]
            assert await published(node, engine) == [*range(250), "first"]

    asyncio.run(main())


class Order(BaseModel):
    total: int
    placed: datetime = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.guarantee("databases", "Durability")
@on_servers
def test_nothing_is_lost_when_the_server_is_killed_under_load(
    server: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_service, "CHECK_INTERVAL", 0.2)
    monkeypatch.setattr(engines, "PING_INTERVAL", 0.2)
    with engine.begin() as connection:
        connection.execute(sa.insert(Account), {"id": 1, "balance": 0})
    deposits, is_done = list[None](), False
    outcomes: dict[str, str] = {}

    async def main() -> None:
        nonlocal is_done
        async with open_node() as node:
            outbox = await node.db.outbox(engine, OUTBOX)
            await node.db.serve("shop", engine.url)
            orders = node.db.table("orders", Order, database="shop")

            def deposit() -> None:
                while not is_done:
                    try:
                        with orm.Session(engine) as session, session.begin():
                            account = session.get_one(Account, 1, with_for_update=True)
                            account.balance += 1
                            outbox.publish(session, "paid", account.balance, key="1")
                        deposits.append(None)
                    except sa.exc.DBAPIError:
                        time.sleep(0.05)

            async def place() -> None:
                while not is_done:
                    id = f"o-{next(NUMBERS)}"
                    try:
                        await orders.create(id, Order(total=1), publish={"placed": id})
                        outcomes[id] = "stored"
                    except UncertainError:
                        outcomes[id] = "uncertain"
                    except UnavailableError:
                        outcomes[id] = "failed"
                        await asyncio.sleep(0.05)

            def having(outcome: str) -> set[str]:
                return {id for id, found in outcomes.copy().items() if found == outcome}

            def health() -> list[bool]:
                problems = [problem for _, _, problem, _ in node._kernel.engines.report()]
                return [not problems[0], node.db.all()[0].health == "passing"]

            async def progress() -> None:
                paid, placed = len(deposits), len(having("stored"))
                await until(lambda: len(deposits) > paid + 20)
                await until(lambda: len(having("stored")) > placed + 20)

            load = asyncio.gather(
                *(asyncio.to_thread(deposit) for _ in range(2)), *(place() for _ in range(4))
            )
            try:
                await progress()
                server.kill()
                await until(lambda: health() == [False, False] and having("failed"))
                await asyncio.to_thread(server.start)
                await until(lambda: health() == [True, True])
                await progress()
            finally:
                is_done = True
                await load

            with orm.Session(engine) as session:
                balance = session.get_one(Account, 1).balance
            assert balance >= len(deposits)
            assert await published(node, engine) == [*range(1, balance + 1)]
            stored = [id async for id, _ in orders.scan()]
            assert having("stored") <= {*stored} <= having("stored") | having("uncertain")
            while await node.db.table("microos_outbox", database="shop").count():  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            assert sorted(await published(node, engine, "placed")) == stored

    asyncio.run(main())


@pytest.mark.slow
def test_a_malformed_row_is_named_and_does_not_block_other_topics(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("microos.db._outbox.relay.SLOW_POLL_INTERVAL", 0.2)
    monkeypatch.setattr("microos.db._outbox.relay.REPORT_INTERVAL", 0.0)

    async def main() -> None:
        async with open_node() as node, node.events.topic("paid").subscribe() as events:
            outbox = await node.db.outbox(engine, OUTBOX)
            with engine.begin() as connection:
                connection.execute(OUTBOX.insert(), {"id": POISON, "topic": 1, "record": b"?"})
                outbox.publish(connection, "paid", 1)
            assert (await anext(events)).value == 1
            await until(lambda: f"the ID {POISON!r} is holding up its topic" in caplog.text)

    asyncio.run(main())


@everywhere
def test_a_misconfiguration_fails_at_startup(engine: sa.Engine) -> None:
    url = engine.url
    cases: list[tuple[sa.URL, type[Exception], str]] = [
        (url.set(database="missing"), RejectedError, "missing.*the database name"),
        (url.set(password="hidden"), RejectedError, "check the user, the password"),
    ]
    if engine.name == "sqlite":
        cases = [(url.set(database=f"{url.database}/missing"), RejectedError, "cannot open")]

    async def main() -> None:
        async with open_node() as node:
            for wrong, kind, message in cases:
                with pytest.raises(kind, match=message) as served:
                    await node.db.serve("shop", wrong)
                with pytest.raises(kind, match=message) as relayed:
                    await node.db.outbox(wrong, OUTBOX)
                assert "hidden" not in f"{served.value} {relayed.value}"
            with pytest.raises(RejectedError, match=r"'absent'.*create the table with a migration"):
                await node.db.outbox(engine, outbox_table(sa.MetaData(), "absent"))
            with pytest.raises(ValueError, match="in-memory"):
                await node.db.outbox("sqlite+aiosqlite://", OUTBOX)
            await node.db.serve("shop", url)

    asyncio.run(main())


@pytest.mark.slow
@everywhere
def test_a_copy_replaces_a_sqlite_database(engine: sa.Engine, tmp_path: Path) -> None:
    source = f"sqlite:///{tmp_path}/old.db"
    settings = microos.Settings.local(name="shop", data_dir=str(tmp_path / "node"))

    @asynccontextmanager
    async def serving(url: object) -> AsyncIterator[tuple[microos.Node, microos.db.Table[Order]]]:
        async with asyncio.timeout(PATIENCE), microos.aio.open(settings=settings) as node:
            await node.wait_ready(PATIENCE)
            await node.db.serve("shop", url)
            yield node, node.db.table("orders", Order, database="shop")

    async def main() -> None:
        async with serving(source) as (node, orders):
            await node.events.retention(quotas={"placed": 1})  # Keep the event in the outbox.
            await orders.put("o-Ä", Order(total=-1), ttl=3600.0, publish={"placed": 1})
            await asyncio.gather(*(orders.put(f"o-{n}", Order(total=n)) for n in range(120)))
            before = await orders.search(total__lt=50, order_by="total", limit=100)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("microos.db._backends.sql.SQLBackend.has_transactions", False)
            with pytest.raises(RejectedError, match="the target doesn't support the outbox"):
                copy_database(source, engine.url)
        assert copy_database(source, engine.url) == {"microos_outbox": 1, "orders": 121}
        with pytest.raises(ConflictError, match="already has tables"):
            copy_database(source, engine.url)

        async with (
            serving(engine.url) as (node, orders),
            node.events.topic("placed").subscribe() as events,
        ):
            assert await orders.search(total__lt=50, order_by="total", limit=100) == before
            assert await orders.count(placed=Order(total=0).placed) == 121
            await node.events.retention(quotas={"placed": 0})
            assert (await anext(events)).key == "o-Ä"

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("microos.db._outbox.relay.SLOW_POLL_INTERVAL", 0.2)
        asyncio.run(main())


@pytest.fixture
def in_virtual_time(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    async def run_inline(self: object, function: Callable[[], Any]) -> Any:
        return function()

    async def forever(*_: object) -> None:
        await trio.sleep_forever()

    opened: list[VerifiedConnections] = []

    def connections(*arguments: Any, **options: Any) -> VerifiedConnections:
        opened.append(VerifiedConnections(*arguments, **options))
        return opened[-1]

    # Simulated time doesn't wait for other threads.
    monkeypatch.setattr(DatabaseThreadPool, "run", run_inline)
    monkeypatch.setattr(engines.EngineMonitor, "_watch", forever)
    monkeypatch.setattr(_outbox_table, "VerifiedConnections", connections)
    yield
    for each in opened:
        each.close()  # A crashed node doesn't close its connections.


@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
@pytest.mark.slow
def test_clients_relay_in_order_despite_skew_a_full_topic_and_a_crash(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DB_PAGE_MAX", 3)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        admin = cluster[0]
        await admin.auth.accounts.create("admin", scopes=["microos:admin"])
        await admin.events.retention(quotas={"full": 1})
        for rule in ("event.write/paid", "event.write/full", "lock.write/billing.outbox-*"):
            await admin.auth.policy.allow(rule, scope="", source="billing")
        await admin.auth.policy.allow("event.read/*", scope="")
        await admin.auth.policy.allow("event.write/full", scope="")
        await admin.auth.policy.set_mode("enforce")
        for number in (3, 4):
            await join_client(cluster, number)
        outboxes = [await cluster[number].db.outbox(engine, OUTBOX) for number in (3, 4)]
        cluster.shift_wall_clock(3, 20.0)

        async def relayed(topic: str, count: int) -> None:
            while len(events := await admin.events.search(topic, limit=100)) < count:
                await cluster.sleep(0.5)
            assert [(each.value, each.origin) for each in events] == [
                (number, "billing") for number in range(count)
            ]

        with engine.begin() as connection, pytest.raises(UnauthorizedError):
            outboxes[0].publish(connection, "refunded", 0)
        for number in range(20):
            with engine.begin() as connection:
                for topic in ("full", "paid"):
                    outboxes[number % 2].publish(connection, topic, number, key="k")
            if number == 9:
                await relayed("paid", 10)
                (name,) = cluster[3].db._outboxes
                leader = admin.sync.leader_of(f"billing.{name}")
                assert leader is not None
                cluster.crash(3 if leader.node == cluster[3].name else 4)
        await relayed("paid", 20)
        await relayed("full", 0)
        await admin.events.retention(quotas={"full": 0})
        await relayed("full", 20)

    def services(number: int) -> list[Service]:
        return [Service("billing")] * (number >= 3)

    run_cluster(scenario, 5, settings=SETTINGS, services=services, first=0, within=300.0)


@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
def test_forged_rows_wait_for_permission_and_let_the_others_pass(engine: sa.Engine) -> None:
    def forge_last_row(connection: sa.Connection, name: bytes, id: str) -> None:
        row = connection.execute(OUTBOX.select().order_by(OUTBOX.c.position)).all()[-1]
        update = OUTBOX.update().where(OUTBOX.c.position == row.position)
        connection.execute(update.values(id=id, record=row.record.replace(b"depot.ship", name)))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.auth.accounts.create("admin", scopes=["microos:admin"])
        for kind in ("event", "task"):
            await node.auth.policy.allow(f"{kind}.write/depot.*", scope="", source="billing")
        await node.auth.policy.set_mode("enforce")
        outbox = await node.db.outbox(engine, OUTBOX)
        forgeries = [(b"bank.repay", f"denied-{number}") for number in range(20)]
        forgeries += [(b"microos.up", "reserved"), (b"depot.pack", "long" * 1000)]

        with engine.begin() as connection:
            for name, id in forgeries:
                outbox.enqueue(connection, ship)
                forge_last_row(connection, name, f"task-{id}")
                outbox.publish(connection, "depot.ship", "forged")
                forge_last_row(connection, name, f"event-{id}")
        await cluster.sleep(0.5)
        with engine.begin() as connection:
            genuine = outbox.enqueue(connection, ship)
            outbox.publish(connection, "depot.ship", "genuine")
        await cluster.sleep(1.0)

        assert await enqueued(node, None) == [genuine]
        assert [each.value for each in await node.events.search("depot.*")] == ["genuine"]
        assert count_rows(engine) == 2 * len(forgeries)
        assert cluster.logged("db.outbox_task_waiting")

        for kind in ("event", "task"):
            await node.auth.policy.allow(f"{kind}.write/*", scope="", source="billing")
        await cluster.sleep(6.0)
        assert count_rows(engine) == 4
        assert len(await enqueued(node, "bank.repay")) == 20
        assert len(await node.events.search("bank.repay", limit=100)) == 20

    run_cluster(scenario, 1, settings=SETTINGS, services=lambda _: [Service("billing")])


@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
def test_no_row_becomes_a_message_for_celery(engine: sa.Engine) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        outbox = await cluster[0].db.outbox(engine, OUTBOX)

        with engine.begin() as connection:
            with pytest.raises(ValueError, match="delay"):
                outbox.enqueue(connection, microos.remote("celery.add", returns=None))
            outbox.enqueue(connection, ship)
            record = connection.execute(OUTBOX.select()).one().record
            forged = record.replace(b"depot.ship", b"celery.add")
            connection.execute(OUTBOX.update().values(record=forged))
        await cluster.sleep(2.0)

        assert await enqueued(cluster[0], None) == []
        assert cluster.logged("db.outbox_task_waiting")

    run_cluster(scenario, 1, settings=SETTINGS)


@pytest.mark.slow
@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
def test_a_forged_row_cannot_use_up_an_accounts_share_of_the_quota(engine: sa.Engine) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        outbox = await node.db.outbox(engine, OUTBOX)
        partner = Actor(Identity("partner", frozenset()))
        flood = microos.remote("depot.pack", returns=None)
        with on_behalf_of(partner), engine.begin() as connection:  # The rows name the account.
            for _ in range(40):
                outbox.enqueue(connection, flood, "x" * 100_000)
        await cluster.sleep(5.0)

        # This fits into what the flood leaves, but not into one share together with it.
        send = microos.remote("mailer.send", returns=None)
        relayed = 40 - count_rows(engine)
        assert relayed > 10
        with on_behalf_of(partner):
            for _ in range(37 - relayed):
                await node.tasks.enqueue(send, "x" * 100_000)

    settings = replace(SETTINGS, task=TaskSettings(quota=4 << 20))
    run_cluster(scenario, 1, settings=settings, services=lambda _: [Service("billing")])


@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
def test_a_forged_row_cannot_skip_the_checks_by_claiming_to_be_cancelled(engine: sa.Engine) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        outbox = await cluster[0].db.outbox(engine, OUTBOX)
        with engine.begin() as connection:
            outbox.enqueue(connection, ship, after=["missing"])
            task = _outbox_tasks._decode(connection.execute(OUTBOX.select()).one().record)
            forged = replace(task, request=replace(task.request, is_being_cancelled=True))
            connection.execute(OUTBOX.update().values(record=msgspec.msgpack.encode(forged)))
        await cluster.sleep(5.0)

        assert await enqueued(cluster[0], ship) == []

    run_cluster(scenario, 1)


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("is_daemon", [False, True])
def test_a_served_database_does_not_relay_a_denied_event(
    is_daemon: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        server = cluster[0]
        await server.db.serve("shop", "sqlite://")
        await server.auth.accounts.create("admin", scopes=["microos:admin"])
        await server.auth.policy.allow("event.write/paid", scope="", source="billing")
        await server.auth.policy.set_mode("enforce")
        await cluster.sleep(2.0)
        orders = cluster[1].db.table("orders", int, database="shop")

        with monkeypatch.context() as patch:  # As if the row were written to the database itself.
            patch.setattr(cluster[1]._kernel.access, "guards_data", False)
            patch.setattr(_service._TableGuard, "authorize_events", Mock())
            await orders.put("a", 1, publish={"refunded": 1})
        await orders.put("b", 2, publish={"paid": 2})
        await cluster.sleep(10.0)

        assert len(await server.events.search("paid")) == 1
        assert not await server.events.search("refunded")

    def services(number: int) -> list[Service]:
        return [] if is_daemon and number == 0 else [Service("billing")]

    run_cluster(scenario, 2, settings=SETTINGS, services=services)


@pytest.mark.guarantee("databases", "Outboxes")
@everywhere
def test_only_committed_tasks_are_enqueued_and_rejected_ones_let_them_pass(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_outbox_tasks, "PAGE_SIZE", 2)
    monkeypatch.setattr(_outbox_tasks, "REPORT_INTERVAL", 0.0)
    poison = {"id": POISON, "topic": _outbox_tasks.band_of("depot.ship"), "record": b"?"}

    async def main() -> None:
        async with open_node() as node:
            outbox = await node.db.outbox(engine, OUTBOX)
            rival = await node.tasks.enqueue(pack, 0, id="taken")
            with orm.Session(engine) as session:
                outbox.enqueue(session, ship, "rolled back")
                session.rollback()
                session.execute(OUTBOX.insert(), poison)
                ids = [outbox.enqueue(session, ship, 0, delay=3600)]
                outbox.enqueue(session, ship, 0, id="taken")
                dependent = outbox.enqueue(session, ship, 0, after=["late"])
                savepoint = session.begin_nested()
                outbox.enqueue_many(session, ship, [("rolled back to a savepoint",)])
                savepoint.rollback()
                with pytest.raises(LimitError):
                    outbox.enqueue_many(session, ship, [(0,), (bytes(2 * limits.MIB),)])
                assert outbox.enqueue_many(session, ship, []) == []
                ids += outbox.enqueue_many(session, ship, [(bytes(limits.TASK_VALUE_MAX),)] * 2)
                ids.append(outbox.enqueue(session, ship, 0, id="reminder", delay=3600))
                outbox.enqueue(session, ship, 0, id="reminder", replace=True, priority=7)
                session.commit()

            await until(lambda: count_rows(engine) == 3)
            assert {*await enqueued(node, ship)} == {*ids}
            assert (await node.tasks.get(dependent).status(timeout=1.0)).state == "blocked"
            assert (await node.tasks.get("reminder").status()).priority == 7
            for problem in (f"the ID {POISON!r}", "a different function", "dependencies ('late')"):
                await until(lambda: problem in caplog.text)  # noqa: B023 - it is awaited at once
            assert "db.outbox_task_waiting" in str(await node.monitor.findings())

            await rival.cancel()
            await node.tasks.enqueue(pack, 0, id="late")
            await until(lambda: count_rows(engine) == 1)
            assert {*await enqueued(node, ship)} == {*ids, "taken", dependent}

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
@pytest.mark.repetitive
@pytest.mark.parametrize(("wait", "backlog"), [(0, 0), (25, 0), (0, 30)])
def test_a_task_from_the_outbox_behaves_like_a_direct_one(
    engine: sa.Engine, wait: int, backlog: int
) -> None:
    """Make the same calls in both ways, and commit them after `wait` s, behind a `backlog`."""
    runs: dict[str, list[str]] = {"direct": [], "relayed": []}

    def declare(route: str) -> Service:
        service = Service(route)

        @service.task(concurrency=1)
        async def ship(label: str, padding: bytes = b"") -> str:
            runs[route].append(label)
            return label

        @service.task(attempts=2, backoff=0)
        async def pack(label: str) -> str:
            if label == "failing":
                raise ValueError(label)
            return label

        return service

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        outbox = await cluster[0].db.outbox(engine, OUTBOX)
        ids: dict[str, dict[str, str]] = {route: {} for route in runs}
        outcomes: dict[str, dict[str, object]] = {route: {} for route in runs}
        functions: dict[str, str] = {}

        def stub(route: str, function: str) -> Any:
            return microos.remote(f"{route}.{function}", returns=str)

        def handle(route: str, label: str) -> Any:
            return tasks.get(ids[route][label], stub(route, functions[label]))

        async def add(function: str, label: str, after: str = "", **options: Any) -> None:
            functions[label] = function
            for route in runs:
                task = stub(route, function)
                options["after"] = [ids[route][after]] if after else []
                try:
                    if route == "direct" or connection.closed:
                        ids[route][label] = (await tasks.enqueue(task, label, **options)).id
                    else:
                        ids[route][label] = outbox.enqueue(connection, task, label, **options)
                except (TypeError, ValueError) as error:
                    outcomes[route][label] = repr(error)

        async def observe(route: str, label: str) -> None:
            try:
                result = await handle(route, label).result(timeout=90)
            except microos.MicroosError as error:
                result = (type(error), error.reason)
            status = await handle(route, label).status()
            was_delayed = cluster.wall_clock(0) > committed + 20
            outcome = (result, status.state, status.attempts, status.priority, was_delayed)
            outcomes[route][label] = outcome

        with engine.begin() as connection:
            fillers = [("filler", bytes(50_000))] * backlog
            outbox.enqueue_many(connection, stub("relayed", "ship"), fillers)
        await cluster.sleep(2)

        with engine.begin() as connection:
            await add("ship", "low", priority=-5)
            await add("ship", "ordinary", timeout=3)
            await add("ship", "high", priority=5)
            await add("ship", "original", id="a", priority=1)
            await add("ship", "duplicate", id="a", priority=9)
            await add("ship", "replaced", id="b", delay=3600)
            await add("ship", "replacement", id="b", replace=True, priority=2)
            await add("ship", "expired with an ID", id="c", expires=1)
            await add("pack", "failing")
            await add("pack", "doomed", after="failing")
            await add("pack", "link 0")
            for number in range(1, 6):
                function = "ship" if number % 2 else "pack"
                await add(function, f"link {number}", after=f"link {number - 1}", priority=-9)
            await add("ship", "outlasts its dependency", after="high", delay=wait + 50)
            await add("ship", "timed", at=cluster.wall_clock(0) + wait + 30)
            await add("pack", "cancelled", delay=86_400)
            await add("pack", "rescheduled", delay=86_400)
            await add("ship", "invalid priority", priority=101)
            await add("ship", "invalid expiry", delay=2, expires=1)
            await add("ship", "invalid timeout", timeout="soon")
            await cluster.sleep(wait + 2)
            await add("ship", "reuses the ID", id="c", priority=3)
            await add("ship", "expired", expires=0.01)
        committed = cluster.wall_clock(0)

        # Each of these starts before the relay has seen the rows.
        async with trio.open_nursery() as nursery:
            for route in runs:
                nursery.start_soon(handle(route, "cancelled").cancel)
                nursery.start_soon(handle(route, "rescheduled").reschedule)
                for label in ids[route]:
                    nursery.start_soon(observe, route, label)
            await add("pack", "direct dependent", after="link 5")
            await cluster.sleep(1)
            await cluster.open(1, client=True)

        assert outcomes["relayed"] == outcomes["direct"]
        assert runs["relayed"][:4] == ["high", "reuses the ID", "replacement", "original"]
        relayed = [label for label in runs["relayed"] if label != "filler"]
        assert sorted(relayed) == sorted(runs["direct"])
        assert backlog or relayed == runs["direct"]
        assert count_rows(engine) == 0
        with pytest.raises(RejectedError, match="there is no task"):
            await tasks.get("unknown").status()

    def services(number: int) -> list[Service]:
        return [declare(route) for route in runs] if number == 1 else []

    settings = microos.Settings.lan(task={"quota": limits.MIB, "result_ttl": 20})
    run_cluster(scenario, 2, settings=settings, services=services, seeds=1, first=1, within=300.0)


@pytest.mark.slow
@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
@pytest.mark.parametrize("replace", [True, False])
def test_requests_for_one_id_keep_their_order_while_the_first_awaits_its_dependency(
    engine: sa.Engine, replace: bool
) -> None:
    pack = microos.remote("depot.pack", returns=None)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        outbox = await cluster[0].db.outbox(engine, OUTBOX)
        with engine.begin() as connection:
            *_, beyond_the_page = outbox.enqueue_many(connection, pack, [()] * 500)
            options: dict[str, Any] = {"id": "x", "replace": replace}
            outbox.enqueue(connection, ship, b"", priority=1, after=[beyond_the_page], **options)
            outbox.enqueue(connection, ship, b"", priority=2, **options)
        await cluster.sleep(10)

        assert (await cluster[0].tasks.get("x").status()).priority == (2 if replace else 1)

    run_cluster(scenario, 1)


@pytest.mark.slow
@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
@pytest.mark.parametrize(
    ("delays", "priority"), [([None] * 5, 1), ([86_400] * 5, 0), ([86_400, None], 0)]
)
def test_the_backlogs_of_several_functions_let_more_urgent_tasks_pass(
    engine: sa.Engine, delays: list[int | None], priority: int
) -> None:
    functions = [microos.remote(f"depot.job{each}", returns=None) for each in range(len(delays))]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        outbox = await cluster[0].db.outbox(engine, OUTBOX)
        for function, delay in zip(functions, delays, strict=True):
            with engine.begin() as connection:
                outbox.enqueue_many(connection, function, [(bytes(5000),)] * 120, delay=delay)
            await cluster.sleep(2)

        await tasks.enqueue(functions[0], b"")
        with engine.begin() as connection:
            urgent = outbox.enqueue(connection, functions[0], b"", priority=priority)
            unrelated = outbox.enqueue(connection, ship, b"", delay=3600)
        assert (await tasks.get(urgent).status()).state == "queued"
        assert (await tasks.get(unrelated).status()).state == "scheduled"
        assert {urgent, unrelated} <= {*await enqueued(cluster[0], None)}

    run_cluster(scenario, 1, settings=microos.Settings.lan(task={"quota": limits.MIB}))


@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
@pytest.mark.slow
def test_a_backlog_waits_for_room_and_is_enqueued_once_although_relays_crash(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_outbox_tasks, "PAGE_SIZE", 10)
    runs: list[int] = []
    depot = Service("depot")
    label = microos.remote("depot.label", returns=None)

    @depot.task(name="ship")
    async def run(number: int) -> None:
        runs.append(number)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        admin = cluster[0]
        await admin.auth.accounts.create("admin", scopes=["microos:admin"])
        for rule in ("event.write/paid", "task.write/depot.*", "event.read/*", "task.read/*"):
            await admin.auth.policy.allow(rule, scope="")
        await admin.auth.policy.allow("lock.write/billing.outbox-*", scope="", source="billing")
        await admin.auth.policy.set_mode("enforce")
        for number in (3, 4, 5):
            await join_client(cluster, number)
            outbox = await cluster[number].db.outbox(engine, OUTBOX)
        numbers = {cluster[number].name: number for number in (3, 4, 5)}
        (name,) = cluster[3].db._outboxes

        async def crash_before_deleting() -> None:
            has_enqueued = trio.Event()

            async def hang(*_: object) -> None:
                has_enqueued.set()
                await trio.sleep_forever()

            with monkeypatch.context() as patch:
                patch.setattr(_outbox_table.ApplicationOutbox, "remove", hang)
                await has_enqueued.wait()
            leader = admin.sync.leader_of(f"billing.{name}")
            assert leader is not None
            cluster.crash(numbers.pop(leader.node))

        with engine.begin() as connection:
            with pytest.raises(UnauthorizedError):
                outbox.enqueue(connection, microos.remote("bank.pay", returns=None))
            ids = outbox.enqueue_many(connection, ship, [(number,) for number in range(200)])
            delayed = outbox.enqueue(connection, ship, 200, delay=30)
            outbox.enqueue_many(connection, pack, [(bytes(100_000),)] * 15)
        await crash_before_deleting()
        await admin.tasks.get(ids[0], ship).cancel()
        await admin.tasks.get(ids[1], ship).delete()

        # One function is held back by its size, but nothing else is.
        outbox = await cluster[min(numbers.values())].db.outbox(engine, OUTBOX)
        while len(await enqueued(admin, ship)) < 200:
            await cluster.sleep(0.5)
        with engine.begin() as connection:
            outbox.publish(connection, "paid", 1)
            other = outbox.enqueue(connection, label, 1)
        await cluster.sleep(1.0)
        assert await enqueued(admin, label) == [other]
        assert len(await admin.events.search("paid")) == 1
        with monkeypatch.context() as patch:
            patch.setattr(TaskStore, "submit", submit := Mock())
            await cluster.sleep(2.0)
            submit.assert_not_called()
        undelayed = [id for id in await enqueued(admin, ship) if id != delayed]
        assert undelayed == [ids[0], *ids[2:]]
        assert len(await enqueued(admin, pack)) == 6
        await admin.tasks.enqueue(pack, bytes(100_000))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash_before_deleting)
            with engine.begin() as connection:
                outbox.enqueue(connection, ship, 201)
            await join_client(cluster, 6)
        cluster.crash(1)
        while 200 not in runs or count_rows(engine) > 15 - 6:
            await cluster.sleep(0.5)
        assert sorted(runs) == [*range(2, 202)]

    def services(number: int) -> list[Service]:
        return [depot] if number == 6 else [Service("billing")] * (number >= 3)

    quota = msgspec.structs.replace(SETTINGS.task, quota=limits.MIB)
    settings = msgspec.structs.replace(SETTINGS, task=quota)
    run_cluster(scenario, 7, settings=settings, services=services, first=0, within=300.0)


OLDER_TASKS = ("none", "succeeded", "failed", "cancelled", "replaced", "duplicated")

OPERATIONS = (
    *("status", "details", "result", "cancel", "retry", "delete", "reschedule"),
    *("depend", "depend in the outbox", "enqueue again", "cancel and retry"),
)


@pytest.mark.slow
@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("is_typed", [False, True])
def test_a_handle_means_the_committed_task_and_not_an_older_one(
    engine: sa.Engine, is_full: bool, is_typed: bool
) -> None:
    """Try each operation right after the commit, behind each kind of older task, in both ways."""
    depot = Service("depot")
    runs: list[tuple[str, str]] = []

    @depot.task(attempts=1)
    async def remind(id: str, version: str, padding: bytes = b"") -> str:
        runs.append((id, version))
        if version == "failed":
            raise ValueError(version)
        return version

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.open(1, client=True)
        await cluster[1].wait_ready(60)
        tasks = cluster[1].tasks
        outbox = await cluster[1].db.outbox(engine, OUTBOX)
        await cluster[0].db.outbox(engine, OUTBOX)
        if is_full:
            with engine.begin() as connection:
                fillers = [("", "", bytes(2000))] * 400
                outbox.enqueue_many(connection, remind, fillers, delay=86_400)
            await cluster.sleep(5)
        reports: dict[str, list[object]] = {}

        async def enqueue(route: str, id: str, version: str, **options: Any) -> None:
            if route == "direct":
                await tasks.enqueue(remind, id, version, id=id, **options)
                return
            with engine.begin() as connection:
                outbox.enqueue(connection, remind, id, version, id=id, **options)

        async def attempt(function: Callable[..., Any], **options: Any) -> Any:
            try:
                return await function(**options)
            except microos.MicroosError as error:
                return type(error), error.reason

        async def play(route: str, older: str, operation: str) -> None:
            id = f"{route} {older} {operation}"
            if older != "none":
                delay = None if older in ("succeeded", "failed") else 80
                old = await tasks.enqueue(remind, id, older, id=id, delay=delay)
                if delay is None:
                    await attempt(old.result)
                elif older == "cancelled":
                    await old.cancel()
            await enqueue(route, id, "new", delay=70, priority=7, replace=older == "replaced")

            handle = tasks.get(id, remind) if is_typed else tasks.get(id)
            report: Any = None
            if operation == "status":
                status = await handle.status(timeout=0.2)  # The relay has no time to move it.
                report = status.state, status.priority
            elif operation == "details":
                report = (await handle.details()).arguments["version"]
            elif operation.startswith("depend"):
                way = route if "outbox" in operation else "direct"
                await enqueue(way, f"{id}!", "dependent", after=[handle])
                report = await attempt(tasks.get(f"{id}!").result)
            elif operation == "enqueue again":
                report = (await tasks.enqueue(remind, id, "again", id=id)).created
            elif operation == "cancel and retry":
                report = await handle.cancel(), await handle.retry()
            else:
                report = await attempt(getattr(handle, operation))
            await cluster.sleep(90)
            reports[id] = [report, await attempt(handle.result, timeout=0)]
            reports[id] += [version for each, version in runs if each == id]

        async with trio.open_nursery() as nursery:
            for case in product(("direct", "relayed"), OLDER_TASKS, OPERATIONS):
                nursery.start_soon(play, *case)

        for older, operation in product(OLDER_TASKS, OPERATIONS):
            case_name = f"{older} {operation}"
            assert reports[f"relayed {case_name}"] == reports[f"direct {case_name}"], case_name

    def services(number: int) -> list[Service]:
        return [depot] if number == 0 else []

    settings = microos.Settings.lan(task={"quota": limits.MIB})
    run_cluster(scenario, 2, settings=settings, services=services, seeds=1, first=1, within=900.0)


@pytest.mark.slow
@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
@everywhere
def test_waiting_reminders_let_other_ids_pass_and_any_process_can_change_them(
    engine: sa.Engine,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        await cluster[0].db.outbox(engine, OUTBOX)
        outbox = await cluster[1].db.outbox(engine, OUTBOX)
        ids = [f"r-{number}" for number in range(500)]
        with engine.begin() as connection:
            outbox.enqueue_many(connection, ship, [(bytes(5000),)] * 500, ids=ids, delay=86_400)
        await cluster.sleep(10)
        assert count_rows(engine) > 400

        with engine.begin() as connection:
            outbox.enqueue(connection, ship, b"", id="today")
            outbox.enqueue(connection, ship, b"", id="r-499", replace=True)
            outbox.enqueue(connection, ship, b"", id="r-498")  # A duplicate.
            outbox.enqueue(connection, ship, b"", id="r-0", replace=True, delay=9e4, priority=3)
        await cluster.sleep(5)
        queued = await tasks.search(ship, state="queued")
        assert {each.id for each in queued} == {"today", "r-499"}
        assert (await tasks.get("r-0").status()).priority == 3

        waiting = count_rows(engine)
        assert (await tasks.get("r-497").status()).state == "scheduled"
        with pytest.raises(UncertainError, match="still scheduled"):
            await tasks.get("r-497", ship).result(timeout=2)
        assert count_rows(engine) == waiting
        assert await tasks.get("r-497").cancel()
        assert await tasks.get("r-496", ship).cancel()
        assert (await tasks.get("r-496").status()).state == "cancelled"
        assert count_rows(engine) == waiting - 2

    run_cluster(scenario, 2, settings=microos.Settings.lan(task={"quota": limits.MIB}))


@pytest.mark.repetitive
@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
@pytest.mark.parametrize("obstacle", ["none", "quota", "dependency"])
def test_a_cancelled_row_stays_cancelled_although_the_relay_has_read_it(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    has_read, is_cancelled = trio.Event(), trio.Event()
    enqueue = _outbox_tasks.TaskRelay._enqueue

    async def enqueue_late(*arguments: Any) -> int:
        has_read.set()
        await is_cancelled.wait()
        return await enqueue(*arguments)

    monkeypatch.setattr(_outbox_tasks.TaskRelay, "_enqueue", enqueue_late)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        outbox = await cluster[0].db.outbox(engine, OUTBOX)
        with engine.begin() as connection:
            after = ["missing"] if obstacle == "dependency" else []
            id = outbox.enqueue(connection, ship, bytes(50_000), after=after)
        await has_read.wait()
        if obstacle == "quota":
            with pytest.raises(UncertainError, match="quota"):
                await tasks.enqueue_many(ship, [(bytes(10_000),)] * 120)

        assert await tasks.get(id).cancel()
        is_cancelled.set()
        await cluster.sleep(5)

        assert (await tasks.get(id).status()).state == "cancelled"
        assert count_rows(engine) == 0

    run_cluster(scenario, 1, settings=microos.Settings.lan(task={"quota": limits.MIB}))


@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
@pytest.mark.parametrize("rows", [1, 3])
def test_a_task_whose_rows_fill_whole_commands_is_cancelled_before_it_starts(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, rows: int
) -> None:
    async def never_relay(_: object) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(_outbox_tasks.TaskRelay, "run", never_relay)
    studio = Service("studio")
    started: list[int] = []

    @studio.task
    async def resize(photo: bytes) -> None:
        started.append(len(photo))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        outbox = await cluster[0].db.outbox(engine, OUTBOX)
        with engine.begin() as connection:
            for _ in range(rows):
                outbox.enqueue(connection, resize, bytes(limits.MIB - 100), id="photo")

        assert await cluster[0].tasks.get("photo", resize).cancel()
        await cluster.sleep(5)
        assert (started, count_rows(engine)) == ([], 0)

    run_cluster(scenario, 1, services=lambda _: [studio])


@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
def test_rescheduling_a_row_that_cannot_move_leaves_the_older_task_alone(engine: sa.Engine) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        outbox = await cluster[0].db.outbox(engine, OUTBOX)
        await tasks.enqueue(ship, "old", id="reminder", delay=3600)
        with engine.begin() as connection:
            outbox.enqueue(connection, ship, "new", id="reminder", replace=True, after=["missing"])

        with pytest.raises(UnavailableError):
            await tasks.get("reminder").reschedule()

        (older,) = await tasks.search(ship)
        assert older.state == "scheduled"

    run_cluster(scenario, 1)


@pytest.mark.usefixtures("in_virtual_time")
@pytest.mark.sim
def test_only_tasks_that_may_be_in_the_table_depend_on_it(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tasks = cluster[0].tasks
        outbox = await cluster[0].db.outbox(engine, OUTBOX)
        await tasks.enqueue(ship, 0, id="direct")
        with engine.connect() as connection:
            outbox.enqueue(connection, ship, 0, id="relayed")
            connection.commit()
            await cluster.sleep(3)
            outbox.enqueue(connection, ship, 0, id="rolled back")
            with pytest.raises(RejectedError, match="there is no task"):
                await tasks.get("rolled back", ship).result()
            connection.rollback()
        assert not await tasks.get("rolled back", ship).cancel()

        with engine.begin() as connection:
            outbox.enqueue(connection, ship, 0, id="waiting")
        monkeypatch.setattr(SQLConnections, "connect", Mock(side_effect=OSError("it is down")))

        for id in ("direct", "relayed"):
            assert not await tasks.get(id, ship).retry()
            assert await tasks.get(id, ship).cancel()
            assert (await tasks.get(id).status()).state == "cancelled"
            await tasks.enqueue(ship, 0, id=id)
        for operation in (tasks.get("waiting").status, tasks.get("waiting", ship).cancel):
            with pytest.raises(UnavailableError, match="it is down"):
                await operation()

    run_cluster(scenario, 1)


@pytest.mark.slow
@everywhere
def test_a_lookup_uses_the_index_of_ids_and_works_without_it(engine: sa.Engine) -> None:
    statements: list[str] = []

    def record(connection: object, cursor: object, statement: str, *_: object) -> None:
        if "substr(id" in statement and "EXPLAIN" not in statement:
            statements.append(statement)

    async def main() -> None:
        async with open_node() as node:
            outbox = await node.db.outbox(engine, OUTBOX)
            topic = _outbox_tasks.band_of("depot.pack") + _outbox_tasks.BAND_WIDTH - 1
            rows = [{"id": uuid4().hex, "topic": topic, "record": b""} for _ in range(20_000)]
            with engine.begin() as connection:
                connection.execute(OUTBOX.insert(), rows)
            with pytest.raises(RejectedError):
                await node.tasks.enqueue(ship, 0, after=[f"r-{number}" for number in range(50)])
            with pytest.raises(RejectedError):
                await node.tasks.get("unknown").status()

            explain = "EXPLAIN QUERY PLAN" if engine.name == "sqlite" else "EXPLAIN"
            (index,) = [each for each in OUTBOX.indexes if str(each.name).endswith("_ids")]
            with engine.begin() as connection:
                assert len(statements) == 2
                for statement in statements:
                    plan = str(connection.exec_driver_sql(f"{explain} {statement}").all())
                    assert str(index.name) in plan, plan
                    assert "SCAN" not in plan
                    assert "'ALL'" not in plan
                index.drop(connection)
                outbox.enqueue(connection, ship, 0, id="reminder", delay=3600)
            assert await node.tasks.get("reminder").cancel()

    sa.event.listen(sa.Engine, "before_cursor_execute", record)
    try:
        asyncio.run(main())
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", record)
