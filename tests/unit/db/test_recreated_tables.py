"""A table that something else has created again never reads as empty."""

import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio

from microos.db._backends.backend import NEVER, RowWrite, StoredRow, open_backend
from microos.db._backends.sql import SQLBackend
from microos.db._records.messages import TableDefinition
from microos.db._serving import service
from microos.db._serving.database import Database
from microos.errors import RejectedError, UnavailableError
from tests.support.servers.databases import running
from tests.support.servers.index_templates import rest
from tests.support.servers.programs import program
from tests.unit.db.served import SERVERS, execute, serving, value_of

pytestmark = pytest.mark.slow

COLUMNS = (
    "_id varchar(255) PRIMARY KEY, _version bigint NOT NULL, _created bigint NOT NULL, "
    "_expires bigint NOT NULL, _data text NOT NULL"
)
"""Those of a table of format 6."""


@pytest.fixture(params=["sqlite", *SERVERS])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path}/shop.db"
    else:
        with running(request.param) as server:
            yield server.url


def create_as_in_format_6(url: str, id: str, *, created: float) -> None:
    execute(url, f"CREATE TABLE stock ({COLUMNS})")
    now = int(created * 1e6)
    execute(url, f"INSERT INTO stock VALUES ('{id}', {now}, {now}, {2**63 - 1}, '7')")


async def test_a_table_that_was_created_again_is_unavailable_until_accepted(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 3600.0)
    uses: list[Callable[[], Awaitable[object]]] = [
        lambda: stock.read("book"),
        lambda: stock.search(),
        lambda: stock.count(),
        lambda: stock.create("ink", 1),
        lambda: stock.delete("book"),
    ]
    async with serving(url) as (node, stock):
        for use in uses:
            await stock.put("book", 3)
            execute(url, "DROP TABLE stock")
            create_as_in_format_6(url, "pen", created=time.time())
            for _ in range(3):  # That would open the circuit, which all tables share.
                with pytest.raises(UnavailableError, match=r"created again.*shop --table stock"):
                    await use()
            await node.db.deregister("shop", table="stock")
            assert [record.id for record in await stock.search()] == ["pen"]
        assert await node.db.tables("shop") == {"stock": {}}


async def test_a_table_of_format_6_works_and_so_does_its_old_dump(url: str) -> None:
    create_as_in_format_6(url, "book", created=time.time() - 60)
    async with serving(url) as (_, stock):
        assert await value_of(stock) == 7
        execute(url, "DROP TABLE stock")
        create_as_in_format_6(url, "book", created=time.time() - 60)
        assert await value_of(stock) == 7

    execute(url, "DROP TABLE stock")
    execute(url, f"CREATE TABLE stock ({COLUMNS})")
    async with serving(url) as (_, stock):
        with pytest.raises(UnavailableError, match="created again"):
            await stock.count()


async def test_a_missing_table_needs_its_records_back_and_not_just_its_definition(url: str) -> None:
    async with serving(url) as (_, stock):
        await stock.put("book", 3)
        execute(url, "ALTER TABLE stock RENAME TO dump")
        with pytest.raises(UnavailableError, match="has disappeared"):
            await stock.count()
        execute(url, f"CREATE TABLE stock ({COLUMNS}, _microos_marker boolean)")
        with pytest.raises(UnavailableError, match="created again"):
            await stock.count()
        execute(url, "INSERT INTO stock SELECT * FROM dump")
        assert await value_of(stock) == 3
        await stock.delete("book")

    async with serving(url) as (_, stock):
        assert await stock.count() == 0


def replace_with_copy(url: str, table: str, *, has_rows: bool) -> None:
    execute(url, f"ALTER TABLE {table} RENAME TO dump")
    execute(url, f"CREATE TABLE {table} (LIKE dump INCLUDING ALL)")
    if has_rows:
        execute(url, f"INSERT INTO {table} SELECT * FROM dump")
    execute(url, "DROP TABLE dump")


@pytest.mark.srv
async def test_postgresql_tells_a_table_from_a_copy_of_its_definition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 3600.0)
    uses: list[Callable[[], Awaitable[object]]] = [
        lambda: stock.read("book"),
        lambda: stock.search(),
        lambda: stock.count(),
        lambda: stock.create("book", 1),
        lambda: stock.delete("book"),
    ]
    with running("postgresql") as server:
        url = server.url
        async with serving(url) as (node, stock):
            for use in uses:
                await stock.put("book", 3)
                for _ in range(7):  # The driver prepares a statement that it has run often.
                    await stock.read("book")
                replace_with_copy(url, "stock", has_rows=False)
                with pytest.raises(UnavailableError, match="created again"):
                    await use()
                await node.db.deregister("shop", table="stock")

            await stock.put("book", 3)
            replace_with_copy(url, "stock", has_rows=True)
            assert await value_of(stock) == 3
            await stock.delete("book")

            # An empty table is restored as part of the whole database.
            replace_with_copy(url, "_database", has_rows=True)
            replace_with_copy(url, "stock", has_rows=True)
            assert await stock.count() == 0
            await stock.put("book", 3)

        with closing(SQLBackend(url, 1)) as backend:
            Database("shop", backend, time.time).catalog.has_table("stock")
            replace_with_copy(url, "stock", has_rows=False)
            batch = [RowWrite("stock", StoredRow(id, 1, 1, NEVER, "1"), {}, 0) for id in "ab"]
            with pytest.raises(backend.driver.DataError):
                backend.write(batch)

        async with serving(url) as (_, stock):
            with pytest.raises(UnavailableError, match="created again"):
                await stock.count()


def as_reader(url: str) -> str:
    """Create a user who may only read the tables that exist, and return that user's URL."""
    if url.startswith("postgresql"):
        execute(url, "CREATE USER reader PASSWORD 'secret'")
        execute(url, "GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader")
    else:
        execute(url, "CREATE USER reader@'127.0.0.1' IDENTIFIED BY 'secret'")
        execute(url, "GRANT SELECT ON * TO reader@'127.0.0.1'")
    return url.replace("//microos:", "//reader:")


@pytest.mark.srv
async def test_an_empty_table_survives_a_restore_to_a_server_with_the_same_history() -> None:
    # New servers hand out the same object IDs and transaction IDs.
    with running("postgresql") as old, running("postgresql") as new:
        async with serving(old.url) as (_, stock):
            assert await stock.count() == 0
        tools = program("postgres").parent
        dump = await trio.run_process([tools / "pg_dump", old.url], capture_stdout=True)
        await trio.run_process([tools / "psql", "-Xq", new.url], stdin=dump.stdout)
        async with serving(new.url) as (_, stock):
            assert await stock.count() == 0


@pytest.mark.srv
async def test_a_restored_table_works_on_a_server_that_hides_its_identity() -> None:
    with running("postgresql") as server:
        async with serving(server.url) as (_, stock):
            await stock.put("book", 3)
        async with serving(as_reader(server.url)) as (_, stock):
            assert await value_of(stock) == 3
            execute(server.url, "REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC")
            replace_with_copy(server.url, "stock", has_rows=True)
            execute(server.url, "GRANT SELECT ON stock TO reader")
            assert await value_of(stock) == 3


@pytest.mark.parametrize("kind", SERVERS)
async def test_a_user_who_may_not_write_the_catalog_can_read(kind: str) -> None:
    with running(kind) as server:
        with closing(SQLBackend(server.url, 1)) as backend:
            backend.identify("test")
        create_as_in_format_6(server.url, "book", created=time.time())
        async with serving(as_reader(server.url)) as (_, stock):
            assert await value_of(stock) == 7
            assert await stock.count() == 1
            with pytest.raises(RejectedError, match="denied"):
                await stock.put("book", 3)


@pytest.mark.parametrize("kind", SERVERS)
async def test_a_table_that_a_dump_has_locked_works_without_the_marker(kind: str) -> None:
    with running(kind) as server, closing(SQLBackend(server.url, 1)) as backend:
        create_as_in_format_6(server.url, "book", created=time.time())
        with backend.transaction() as dump:
            dump.exec_driver_sql("SELECT * FROM stock").all()
            async with serving(server.url) as (_, stock):
                assert await value_of(stock) == 7


async def test_doctor_names_a_lost_table_that_nobody_uses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 0.05)

    async def advice(count: int) -> list[str]:
        with trio.fail_after(30.0):
            while True:
                findings = await node.monitor.findings(test_network=True, timeout=30.0)
                lost = [each.advice for each in findings if each.check == "lost_table"]
                if len(lost) == count:
                    return lost
                await trio.sleep(0.05)

    url = f"sqlite:///{tmp_path}/shop.db"
    async with serving(url) as (node, stock):
        await stock.put("book", 3)
        await node.db.table("prices", int, database="shop").put("book", 995)
    execute(url, "DROP TABLE prices")
    execute(url, "DROP TABLE stock")
    execute(url, f"CREATE TABLE stock ({COLUMNS})")

    async with serving(url) as (node, _):
        for table, text in zip(("prices", "stock"), await advice(2), strict=True):
            assert f"`microos db deregister shop --table {table}`" in text
            await node.db.deregister("shop", table=table)
        await advice(0)


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(name, marks=(pytest.mark.srv, pytest.mark.java, pytest.mark.xdist_group(name)))
        for name in ("cassandra", "opensearch", "elasticsearch")
    ],
)
def test_the_other_engines_notice_it_too(kind: str, request: pytest.FixtureRequest) -> None:
    server = request.getfixturevalue(kind)
    url = server if kind == "cassandra" else f"{server}/recreated"
    schema = TableDefinition("recreated", {"n": "integer"})
    with closing(open_backend(url, 1)) as backend, closing(open_backend(url, 1)) as other:
        database = Database("shop", backend, time.time)
        database.write(schema, "a", '{"n":1}', "put", None, None)
        database.purge()
        assert database.count(schema, {"n": 1}) == 1
        if kind == "cassandra":
            other._execute("DROP TABLE test.recreated")  # type: ignore[attr-defined]
        else:
            rest(server, "DELETE", "/recreated-recreated.1")
        other.prepare("recreated", {"n": "integer"})

        if kind == "cassandra":
            with pytest.raises(Exception, match="Undefined column"):
                database.read(schema, "a")
        database.purge()  # The health check.
        assert "recreated" in database.catalog.lost
        with pytest.raises(UnavailableError, match="created again"):
            database.read(schema, "a")
        database.catalog.deregister("recreated")
        assert database.count(schema, {}) == 0


@pytest.mark.srv
@pytest.mark.java
@pytest.mark.xdist_group("cassandra")
def test_cassandra_tells_a_table_from_a_copy_of_its_definition(cassandra: str) -> None:
    schema = TableDefinition("described", {})
    with closing(open_backend(cassandra, 1)) as backend:
        run = backend._execute  # type: ignore[attr-defined]

        def restart() -> Database:
            return Database("shop", backend, time.time)

        def recreate() -> None:
            definition = backend._metadata("described").as_cql_query()  # type: ignore[attr-defined]
            run("DROP TABLE test.described")
            run(definition)

        restart().write(schema, "a", "1", "put", None, None)
        run("ALTER TABLE test.described WITH gc_grace_seconds = 100")
        run("TRUNCATE test.described")
        assert restart().read(schema, "a") is None

        recreate()
        with pytest.raises(UnavailableError, match="created again"):
            restart().read(schema, "a")
        row = StoredRow("a", 1, 1, NEVER, "1")
        backend.write([RowWrite("described", row, {}, 0)])  # The rest of the dump is loaded.
        assert restart().read(schema, "a") == row
        run("DROP TABLE test.described")
        restart().catalog.deregister("described")


@pytest.mark.srv
@pytest.mark.java
@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(name, marks=pytest.mark.xdist_group(name))
        for name in ("opensearch", "elasticsearch")
    ],
)
async def test_each_request_notices_an_index_that_has_only_its_definition_back(
    kind: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 3600.0)
    server = request.getfixturevalue(kind)
    index = "/reflected-stock.1"

    def recreate() -> list[Any]:
        rest(server, "POST", f"{index}/_refresh")
        documents: list[Any] = rest(server, "GET", f"{index}/_search")["hits"]["hits"]
        (definition,) = rest(server, "GET", index).values()
        rest(server, "DELETE", index)
        rest(server, "PUT", index, {part: definition[part] for part in ("aliases", "mappings")})
        return documents

    uses: list[Callable[[], Awaitable[object]]] = [
        lambda: stock.read("book"),
        lambda: stock.search(),
        lambda: stock.count(),
        lambda: stock.create("book", 1),
        lambda: stock.put("book", 1),
        lambda: stock.delete("book"),
    ]
    async with serving(f"{server}/reflected") as (node, stock):
        for use in uses:
            await stock.put("book", 3)
            recreate()
            with pytest.raises(UnavailableError, match="created again"):
                await use()
            await node.db.deregister("shop", table="stock")
            assert await stock.count() == 0

        await stock.put("book", 3)
        for document in recreate():
            rest(server, "PUT", f"{index}/_doc/{document['_id']}", document["_source"])
        assert await value_of(stock) == 3
        assert [record.id for record in await stock.search()] == ["book"]


@pytest.fixture
def rejections(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The tables for which SQLite has refused the marker, as if a dump had locked the old ones."""
    refused: list[str] = []
    add_marker = SQLBackend._add_marker

    def refuse(backend: SQLBackend, connection: Any, table: str) -> None:
        if connection.exec_driver_sql(f"SELECT 1 FROM {table} WHERE _version < 1e15").all():
            refused.append(table)
            raise backend.driver.OperationalError("database is locked")
        add_marker(backend, connection, table)

    monkeypatch.setattr(SQLBackend, "_add_marker", refuse)
    return refused


async def test_an_old_dump_works_even_if_it_cannot_get_the_marker(
    tmp_path: Path, rejections: list[str]
) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    async with serving(url) as (_, stock):
        await stock.put("book", 3)
        execute(url, "DROP TABLE stock")
        create_as_in_format_6(url, "book", created=1.0)
        assert await value_of(stock) == 7
        assert rejections == ["stock"]

        # It stays accepted when its old records are gone.
        await stock.delete("book")
    async with serving(url) as (_, stock):
        assert await stock.count() == 0


def test_a_health_check_waits_for_only_one_locked_table(
    tmp_path: Path, rejections: list[str]
) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    for name in ("a", "b"):
        create_as_in_format_6(url, "book", created=1.0)
        execute(url, f"ALTER TABLE stock RENAME TO {name}")
    now = time.time()
    with closing(SQLBackend(url, 1)) as backend:
        backend.identify("test")
        database = Database("shop", backend, lambda: now)
        database.purge()
        assert rejections == ["a"]
        now += service.CHECK_INTERVAL
        database.purge()
        assert rejections == ["a", "b"]
