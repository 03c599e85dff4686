"""PostgreSQL and MariaDB on real servers: connections, query plans and outages."""

import select
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, cast

import psycopg
import pymysql
import pytest
import sqlalchemy
import trio

from microos._base import limits
from microos._base.security.keyring import format_key
from microos.db._backends.backend import NEVER, DatabaseBackend, RowWrite, StoredRow, open_backend
from microos.db._backends.sql import SQLBackend
from microos.db._backends.sql_connections import IDLE_TIMEOUT, STATEMENT_TIMEOUT
from microos.db._records.messages import SearchRequest, TableDefinition
from microos.db._serving import service
from microos.db._serving.database import Database
from microos.errors import RejectedError, UnauthorizedError, UnavailableError, UncertainError
from microos.settings import Settings
from tests.support.scenarios.databases import known
from tests.support.servers.databases import Server, running, running_pgbouncer
from tests.support.shared_database import cursor_of
from tests.support.simulator.scenario import Cluster, run_cluster

SCHEMA = TableDefinition("orders", {"customer": "text", "total": "integer"})
RECORDS = 20_000
CUSTOMERS = 1000
THREADS = 4

KINDS = [
    pytest.param(name, marks=(pytest.mark.srv, pytest.mark.xdist_group(f"sql-{name}")))
    for name in ("postgresql", "mariadb")
]


@pytest.fixture(scope="module", params=KINDS)
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    with running(request.param) as server:
        yield server


@pytest.fixture
def backend(server: Server) -> Iterator[SQLBackend]:
    backend = cast(SQLBackend, open_backend(server.url, THREADS))
    yield backend
    backend.close()


def test_a_thousand_calls_need_few_connections_and_create_a_table_once(
    backend: SQLBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections, creations, create = list[Any](), list[str](), backend._create_table

    def creation(table: str) -> list[str]:
        creations.append(table)
        return create(table)

    sqlalchemy.event.listen(
        backend.sqlalchemy_engine, "connect", lambda new, _: connections.append(new)
    )
    monkeypatch.setattr(backend, "_create_table", creation)
    database = Database("shop", backend, time.time)

    def read() -> None:
        for number in range(50):
            assert database.read(TableDefinition("things", {"n": "integer"}), f"{number}") is None

    threads = [threading.Thread(target=read) for _ in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(connections) <= THREADS
    assert creations.count("things") == 1

    with cursor_of(backend) as cursor:
        backend.close()
        cursor.execute("SELECT 1")
    with cursor_of(backend) as cursor:  # A thread that was abandoned at shutdown may connect late.
        cursor.execute("SELECT 1")
    assert all(not each.open if backend.kind == "mysql" else each.closed for each in connections)


def test_searches_use_the_indexes(backend: SQLBackend) -> None:
    database = Database("shop", backend, time.time)
    database.count(SCHEMA, {})  # Creates the table.
    rows = [
        (f"o-{n:05}", 1, 1, NEVER, f'{{"total":{n}}}', f"c-{n % CUSTOMERS}", n)
        for n in range(RECORDS)
    ]
    with cursor_of(backend) as cursor:
        cursor.executemany("INSERT INTO orders VALUES (%s, %s, %s, %s, %s, %s, %s, NULL)", rows)
        cursor.execute("ANALYZE TABLE orders" if backend.kind == "mysql" else "ANALYZE orders")

    executed: list[tuple[Any, ...]] = []
    sqlalchemy.event.listen(
        backend.sqlalchemy_engine, "before_cursor_execute", lambda *call: executed.append(call)
    )

    def plan(search: SearchRequest) -> str:
        """Return PostgreSQL's query plan, or the name of the index that MySQL uses."""
        database.search(SCHEMA, search)
        statement, values = executed[-1][2:4]
        with cursor_of(backend) as cursor:
            cursor.execute(f"EXPLAIN {statement}", values)
            names = [column[0] for column in cursor.description]
            column = names.index("key") if "key" in names else 0
            return "\n".join(str(row[column]) for row in cursor.fetchall())

    page = database.search(SCHEMA, SearchRequest(order_by="total", limit=100))
    for search, field in (
        (SearchRequest({"customer": "c-7"}), "customer"),
        (SearchRequest({"customer__prefix": "c-777"}), "customer"),
        (SearchRequest({"customer__in": ["c-7", "c-8"]}), "customer"),
        (SearchRequest({"customer": None}), "customer"),
        (SearchRequest({"total__gte": RECORDS - 20}), "total"),
        (SearchRequest(order_by="total", reverse=True), "total"),
        (SearchRequest(order_by="total", after=page.next), "total"),
        (SearchRequest(), ""),
    ):
        if backend.kind == "mysql":
            assert plan(search) == (field or "PRIMARY")
        else:
            assert (f'"orders.{field}"' if field else " orders_pkey") in plan(search)


@pytest.mark.parametrize("mode", ["transaction", "session"])
def test_the_next_client_of_a_pooler_inherits_nothing(postgresql: str, mode: str) -> None:
    def session() -> object:
        with psycopg.connect(pooler.url, autocommit=True) as connection:
            return connection.execute(
                "SELECT pg_backend_pid(), (SELECT count(*) FROM pg_prepared_statements), "
                "(SELECT array_agg(name) FROM pg_settings WHERE source = 'session')"
            ).fetchone()

    # All clients share one session, which the pooler never resets.
    settings = (f"pool_mode = {mode}", "default_pool_size = 1", "server_reset_query =")
    with running_pgbouncer(postgresql, *settings) as pooler:
        before = session()
        backend = open_backend(pooler.url, 1)
        backend.identify("pooled")
        backend.prepare(f"pooled_{mode}", {"total": "integer"})
        for id in "abcdefg'%":
            row = StoredRow(id, 1, 1, NEVER, "{}")
            assert backend.write([RowWrite(f"pooled_{mode}", row, {}, 0)])
            assert backend.read(f"pooled_{mode}", id) == row
        backend.close()

        assert session() == before


@pytest.mark.guarantee("errors", "External engines and databases")
def test_only_a_commit_is_uncertain_and_closed_connections_are_replaced(
    backend: SQLBackend,
) -> None:
    is_mysql = backend.kind == "mysql"

    def disconnect(connection: Any) -> None:
        """Make the server close a driver's connection, and wait until it has."""
        with cursor_of(backend) as cursor:
            if is_mysql:
                cursor.execute(f"KILL {connection.thread_id()}")
            else:
                cursor.execute(f"SELECT pg_terminate_backend({connection.info.backend_pid})")
        assert select.select([connection._sock if is_mysql else connection], [], [], 60.0)[0]

    for expected in (UnavailableError, UncertainError):
        with pytest.raises(Exception, match=r".") as raised, backend.transaction() as connection:
            disconnect(connection.connection.dbapi_connection)
            if expected is UnavailableError:
                connection.exec_driver_sql("SELECT 1")
        assert backend.classify_error(raised.value) is expected

    with backend.connect(is_raw=True) as connection:
        disconnect(connection.dbapi_connection)
    with pytest.raises(Exception, match=r"(?i)missing") as rejected:
        backend.read("missing", "a")
    assert backend.classify_error(rejected.value) is RejectedError


def test_nodes_can_add_fields_to_one_table_concurrently(server: Server) -> None:
    backends = [open_backend(server.url, 1) for _ in range(8)]
    names = [f"field_{number}" for number in range(limits.DB_FIELDS)]

    def prepare(number: int) -> None:
        # Half of the fields are new for one node only.
        backends[number].prepare("wide", dict.fromkeys((*names[:30], *names[number::8]), "text"))

    with ThreadPoolExecutor(len(backends)) as pool:
        list(pool.map(prepare, range(len(backends))))

    assert backends[0].tables()["wide"] == dict.fromkeys(names, "text")
    values = dict.fromkeys(names, "🙂" * limits.DB_STRING_LENGTH)
    assert backends[0].write([RowWrite("wide", StoredRow("a", 1, 1, NEVER, "{}"), values, 0)])
    for backend in backends:
        backend.close()


def test_postgresql_knows_that_a_new_column_is_null(postgresql: str) -> None:
    with closing(SQLBackend(postgresql, 1)) as backend:
        backend.prepare("analyzed", {})
        backend.write([RowWrite("analyzed", StoredRow("a", 1, 1, NEVER, "{}"), {}, 0)])

        backend.prepare("analyzed", {"x": "integer"})

        statistics = "SELECT null_frac FROM pg_stats WHERE tablename = %s AND attname = %s"
        assert list(backend.fetch(statistics, ["analyzed", "x"])) == [(1.0,)]


def test_statements_have_a_time_limit(backend: SQLBackend) -> None:
    is_mysql = backend.kind == "mysql"
    query = "SELECT @@max_statement_time" if is_mysql else "SHOW statement_timeout"
    expected = (STATEMENT_TIMEOUT if is_mysql else f"{STATEMENT_TIMEOUT}s",)
    assert backend.fetch(query, ()) == [expected]
    for checkout in (backend.connect, backend.transaction):
        with checkout() as connection:
            assert connection.exec_driver_sql(query).one() == expected
            name = "idle_transaction_timeout" if is_mysql else "idle_in_transaction_session_timeout"
            idle = connection.exec_driver_sql(f"SELECT @@{name}" if is_mysql else f"SHOW {name}")
            assert idle.one() == (IDLE_TIMEOUT if is_mysql else f"{IDLE_TIMEOUT}s",)


@pytest.mark.srv
def test_the_clock_of_mysql_is_steady_when_daylight_saving_time_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    change = datetime(2026, 10, 25, 1, tzinfo=UTC).timestamp()
    with running("mariadb") as server, closing(SQLBackend(server.url, 1)) as backend:
        for now in (change - 1800.0, change + 1800.0):  # Both are 02:30 in local time.
            with cursor_of(backend) as cursor:
                cursor.execute(f"SET timestamp = {now}")
            assert backend.time() == pytest.approx(now, abs=0.001)


def test_a_url_can_require_tls(server: Server) -> None:
    option = "sslmode=require" if "postgres" in server.url else "ssl_verify_identity=true"
    backend = open_backend(f"{server.url}?{option}", THREADS)
    with pytest.raises(Exception, match="SSL") as rejected:  # The server has no certificate.
        backend.identify("")
    assert backend.classify_error(rejected.value) is UnauthorizedError


@dataclass(frozen=True)
class Order:
    total: int


@pytest.mark.sim
def test_nodes_keep_using_a_server_through_a_password_change_a_crash_and_an_outage(
    server: Server, backend: SQLBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    backends: list[SQLBackend] = []

    def opened(url: str, threads: int) -> DatabaseBackend:
        found = open_backend(url, threads)
        found.blocks = False  # Simulated time does not wait for other threads.
        backends.append(cast(SQLBackend, found))
        return found

    monkeypatch.setattr(service, "open_backend", opened)
    is_mysql = backend.kind == "mysql"

    def administer(*statements: str) -> None:
        with cursor_of(backend) as cursor:
            for statement in statements:
                cursor.execute(statement)

    def set_password(operation: str, password: str) -> None:
        option = "IDENTIFIED BY" if is_mysql else "PASSWORD"
        administer(f"{operation} USER shop {option} '{password}'")

    set_password("CREATE", "first/pw")
    if is_mysql:
        administer("CREATE DATABASE shop", "GRANT ALL ON shop.* TO shop")
    else:
        administer("CREATE DATABASE shop OWNER shop")
    address = server.url.rpartition("@")[2].rpartition("/")[0]
    url = f"{server.url.partition(':')[0]}://shop:{{db.shop.password}}@{address}/shop"
    errors: list[str] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[2]
        orders = node.db.table("orders", Order, database="shop")

        async def fails() -> None:
            with pytest.raises(UnavailableError, match="database 'shop'") as raised:
                await orders.read("o")
            errors.append(str(raised.value))

        await node.config.set("db.shop.password", "first/pw", secret=True)
        await cluster[0].db.serve("shop", url)
        await known(cluster, "shop", 0)
        server.stop()
        await cluster[1].db.serve("shop", url)  # An outage of a known database is tolerated.
        await known(cluster, "shop")
        await fails()
        server.start()
        await known(cluster, "shop", 0, 1)

        total = 0

        async def write(seconds: float) -> None:
            nonlocal total
            end = cluster.now + seconds
            while cluster.now < end:
                total += 1
                await orders.put("o", Order(total), publish={"order.put": Order(total)})
                await cluster.sleep(1.0)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, 12.0)
            await cluster.sleep(2.0)
            set_password("ALTER", "second/pw")
            await node.config.set("db.shop.password", "second/pw", secret=True)
        cluster.crash(0)
        for _ in range(10):
            assert await orders.read("o") is not None
        await write(3.0)
        record = await orders.read("o")
        assert record is not None
        assert record.value == Order(total)

        while await node.db.table("microos_outbox", database="shop").count():
            await cluster.sleep(1.0)
        events = await node.events.search("order.put", limit=1000)
        assert [event.value["total"] for event in events] == list(range(1, total + 1))

        told = [*errors, *map(repr, cluster.notes), repr(node.members()), repr(node.db.all())]
        assert [text for text in told if "/pw" in text or "%2Fpw" in text] == []

    settings = Settings.local(secret=format_key(bytes(32)))
    run_cluster(scenario, 3, settings=settings, within=300.0)

    # None of the nodes has shut down gracefully.
    assert {each._is_closed for each in backends} == {True}


@pytest.mark.parametrize(("option", "checks_name"), [("", True), ("&ssl_verify_identity=0", False)])
def test_the_mysql_server_certificate_is_verified(
    option: str, checks_name: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = ssl.create_default_context()
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: context)
    backend = open_backend(f"mysql://shop:secret@db/shop?ssl_ca=ca.pem{option}", 1)
    pymysql.Connection(defer_connect=True, **cast(SQLBackend, backend)._options)

    assert context.verify_mode is ssl.CERT_REQUIRED
    assert context.check_hostname is checks_name


@pytest.mark.parametrize(
    ("kind", "driver"), [("postgresql", "psycopg"), ("mysql", "pymysql"), ("sqlite", "sqlalchemy")]
)
def test_a_missing_driver_is_reported(
    kind: str, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if driver == "sqlalchemy":
        for name in ("microos.db._backends.sql", "microos.db._backends.sql_connections"):
            monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, driver, None)
    with pytest.raises(
        ImportError, match=f"the `{kind.removesuffix('ite')}` extra; run pip install"
    ):
        open_backend(f"{kind}://db/shop", 1)


def test_invalid_urls_are_rejected_without_revealing_their_passwords() -> None:
    for url, problem in (
        ("postgresql://shop:secret@db", "missing database name"),
        ("postgresql://shop:se/cret@db:port/shop", "bad format"),
        ("mysql://shop:secret@db", "missing database name"),
        ("mysql://shop:se/cret@db:port/shop", "bad format"),
        ("mysql://shop:se@cret@db/shop", "bad format"),
        ("sqlite://shop.db", "three slashes"),
        ("mysql://shop:secret@db/shop?sslmode=require", "unexpected keyword argument 'sslmode'"),
    ):
        with pytest.raises(ValueError, match=problem) as rejected:
            open_backend(url, 1)
        assert "cret" not in str(rejected.value)


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("sqlite+aiosqlite:////shop.db", "sqlite+pysqlite:////shop.db"),
        ("postgres://db/shop", "postgresql+psycopg://db/shop"),
        ("postgresql+psycopg2://db/shop", "postgresql+psycopg://db/shop"),
        ("mysql+aiomysql://db/shop?charset=utf8mb4", "mysql+pymysql://db/shop"),
        ("mariadb://db/shop", "mysql+pymysql://db/shop"),
    ],
)
def test_sqlalchemy_urls_are_accepted_with_any_driver(url: str, expected: str) -> None:
    backend = cast(SQLBackend, open_backend(url, 1))

    assert str(backend.sqlalchemy_engine.url.set(query={})) == expected


def test_an_asyncpg_url_keeps_its_tls_mode() -> None:
    backend = cast(SQLBackend, open_backend("postgresql+asyncpg://db/shop?ssl=verify-full", 1))

    assert backend.sqlalchemy_engine.url.query["sslmode"] == "verify-full"
