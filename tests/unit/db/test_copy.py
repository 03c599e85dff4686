"""`copy_database` reports success only if it has copied everything."""

import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

import microos
from microos.db import RowQuery, copy_database
from microos.db._backends.backend import open_backend
from microos.db._backends.errors import UncertainWriteError
from microos.db._backends.sql import SQLBackend
from microos.db._records.messages import TableDefinition
from microos.db._serving import service
from microos.db._serving.database import Database
from microos.errors import ConflictError, OverloadedError, RejectedError, UnavailableError
from tests.support.app import PATIENCE
from tests.support.servers.databases import running
from tests.support.tuning import set_limits

pytestmark = pytest.mark.slow

ORDERS = TableDefinition("orders", {"n": "integer"})


@contextmanager
def opened(url: str) -> Iterator[Database]:
    with closing(open_backend(url, 1)) as backend:
        backend.identify(url)
        yield Database("shop", backend, time.time)


def put(database: Database, id: str, schema: TableDefinition = ORDERS) -> None:
    database.write(schema, id, '{"n":1}', "put", None, None)


def contents(url: str) -> dict[str, Any]:
    with closing(SQLBackend(url, 1)) as backend:
        return {name: backend.search(name, RowQuery(0, limit=100)) for name in backend.tables()}


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    set_limits(monkeypatch, DB_PAGE_MAX=2)
    url = f"sqlite:///{tmp_path}/source.db"
    with opened(url) as database:
        for id in "bcdef":
            put(database, id)
    return url


@pytest.fixture
def target(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/target.db"


@contextmanager
def after_the_first_page(action: Callable[[], object]) -> Iterator[None]:
    write, pending = SQLBackend.write, [action]

    def write_and_act(backend: SQLBackend, writes: Any) -> bool:
        was_applied = write(backend, writes)
        if writes[0].table == "orders" and pending:
            pending.pop()()
        return was_applied

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SQLBackend, "write", write_and_act)
        yield


def interrupt() -> None:
    raise InterruptedError


@pytest.mark.parametrize(
    "change",
    [
        lambda database: put(database, "a"),
        lambda database: put(database, "b"),
        lambda database: database.delete(ORDERS, "b", None),
        lambda database: put(database, "a", TableDefinition("other", {})),
    ],
    ids=["insert", "update", "delete", "table"],
)
def test_a_writer_fails_the_copy_until_it_is_repeated(
    source: str, target: str, change: Callable[[Database], None]
) -> None:
    with (
        opened(source) as database,
        after_the_first_page(lambda: change(database)),
        pytest.raises(ConflictError, match="changed during the copy"),
    ):
        copy_database(source, target)

    copy_database(source, target)
    assert contents(target) == contents(source)
    with opened(target) as database:
        assert database.backend.identify("").startswith(source)
        assert database.read(ORDERS, "f") is not None


def test_an_interrupted_copy_is_not_served_copied_or_taken_over(source: str, target: str) -> None:
    other = f"{source}.other"
    with opened(other) as database:
        put(database, "z")
    with after_the_first_page(interrupt), pytest.raises(InterruptedError):
        copy_database(source, target)

    with opened(target) as database, pytest.raises(UnavailableError, match="hasn't finished"):
        database.read(ORDERS, "f")
    with pytest.raises(RejectedError, match="hasn't finished"):
        copy_database(target, f"{target}.next")
    with pytest.raises(ConflictError, match="already has tables"):
        copy_database(other, target)


def test_a_source_that_has_lost_a_table_is_rejected(source: str, target: str) -> None:
    with opened(source) as database:
        put(database, "a", TableDefinition("other", {}))
    with closing(sqlite3.connect(source.removeprefix("sqlite:///"))) as connection:
        connection.execute("DROP TABLE orders")

    with pytest.raises(RejectedError, match="'orders' has disappeared"):
        copy_database(source, target)


@pytest.fixture(
    params=["sqlite", *(pytest.param(x, marks=pytest.mark.srv) for x in ("postgresql", "mariadb"))]
)
def any_source(request: pytest.FixtureRequest, source: str) -> Iterator[str]:
    if request.param == "sqlite":
        yield source
    else:
        with running(request.param) as server:
            copy_database(source, server.url)
            yield server.url


@pytest.mark.parametrize("id", ["a", "b"], ids=["insert", "update"])
def test_no_write_is_acknowledged_behind_the_last_pass_of_a_successful_copy(
    any_source: str, target: str, id: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    search, identify = SQLBackend.search, SQLBackend.identify
    last_pages: list[object] = []

    def write_behind(backend: SQLBackend, table: str, query: RowQuery) -> Any:
        rows = search(backend, table, query)
        if backend.url == database.backend.url and rows and rows[-1].id == "f":  # type: ignore[attr-defined]
            last_pages.append(rows)
            if len(last_pages) == 2:
                put(database, id)
        return rows

    def write_at_the_end(backend: SQLBackend, proposed: str) -> str:
        if str(backend.url) == target:
            assert not wait([pool.submit(put, database, id)], timeout=0.3).done
        return identify(backend, proposed)

    monkeypatch.setattr(SQLBackend, "search", write_behind)
    with opened(any_source) as database, ThreadPoolExecutor(1) as pool:
        with pytest.raises(ConflictError, match="changed during the copy"):
            copy_database(any_source, target)
        database.delete(ORDERS, "a", None)
        monkeypatch.setattr(SQLBackend, "identify", write_at_the_end)
        assert copy_database(any_source, target) == {"orders": 5}


@pytest.fixture(
    scope="module",
    params=[pytest.param(x, marks=pytest.mark.srv) for x in ("cassandra", "elasticsearch")],
)
def source_without_locks(request: pytest.FixtureRequest) -> Iterator[str]:
    with running(request.param) as server:
        yield server.url


@contextmanager
def behind_the_last_pass(database: Database, action: Callable[[], object]) -> Iterator[None]:
    kind = type(database.backend)
    search = kind.search
    passes: list[object] = []

    def search_and_act(backend: Any, table: str, query: RowQuery) -> Any:
        rows = search(backend, table, query)
        if table == "orders":
            passes.append(rows)
            if len(passes) == 2:
                action()
        return rows

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kind, "search", search_and_act)
        yield
    assert len(passes) >= 2


def test_a_source_without_locks_refuses_writes_during_the_last_pass(
    source_without_locks: str, target: str
) -> None:
    def write() -> None:
        with pytest.raises(OverloadedError, match="nothing was written"):
            put(database, "a")
        with pytest.raises(OverloadedError, match="nothing was written"):
            database.delete(ORDERS, "b", None)
        assert database.read(ORDERS, "b") is not None

    with opened(source_without_locks) as database:
        put(database, "b")
        with behind_the_last_pass(database, interrupt), pytest.raises(InterruptedError):
            copy_database(source_without_locks, target)
        put(database, "b")
        with behind_the_last_pass(database, write):
            assert copy_database(source_without_locks, target) == {"orders": 1}
        put(database, "b")


def test_a_write_that_is_delayed_until_the_last_pass_is_not_acknowledged(
    source_without_locks: str, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_sent, may_arrive = threading.Event(), threading.Event()

    def write_late(writes: Any) -> bool:
        is_sent.set()
        assert may_arrive.wait(PATIENCE)
        return write(writes)

    def let_it_arrive() -> None:
        may_arrive.set()
        with pytest.raises(UncertainWriteError, match="may miss"):
            writer.result()

    with opened(source_without_locks) as database, ThreadPoolExecutor(1) as pool:
        put(database, "b")
        write = database.backend.write
        monkeypatch.setattr(database.backend, "write", write_late)
        writer = pool.submit(put, database, "b")
        assert is_sent.wait(PATIENCE)
        with behind_the_last_pass(database, let_it_arrive):
            copy_database(source_without_locks, target)


def test_a_copy_fails_if_another_has_let_the_writers_in(
    source_without_locks: str, target: str
) -> None:
    def copy_and_write() -> None:
        copy_database(source_without_locks, f"{target}.other")
        put(database, "b")

    with opened(source_without_locks) as database:
        put(database, "b")
        with (
            behind_the_last_pass(database, copy_and_write),
            pytest.raises(ConflictError, match="one at a time"),
        ):
            copy_database(source_without_locks, target)


@pytest.mark.srv
async def test_a_copy_by_a_user_who_may_only_read_replaces_its_source_only_if_accepted(
    source: str, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 0.05)
    with running("postgresql") as server, closing(SQLBackend(server.url, 1)) as backend:
        copy_database(source, server.url)
        with backend.transaction() as connection:
            connection.exec_driver_sql("CREATE USER reader PASSWORD 'x' IN ROLE pg_read_all_data")
        reader = backend.url.set(username="reader", password="x")
        assert copy_database(reader, target) == {"orders": 5}
        original = {"shop": service.DatabaseAssignment(backend.identify(""), "other")}

    async with microos.open() as node:
        await node.wait_ready()
        await service.assignments(node.config).update(lambda _: original)
        await node.db.serve("shop", target)
        orders = node.db.table("orders", database="shop")
        with pytest.raises(UnavailableError):
            await orders.count()
        with trio.fail_after(PATIENCE):
            while "was read-only to the copy" not in str(await node.monitor.checks()):  # noqa: ASYNC110
                await trio.sleep(0.02)
            await node.db.deregister("shop")
            while node.db.all()[0].health != "passing":  # noqa: ASYNC110 - no event reports this
                await trio.sleep(0.02)
        assert await orders.count() == 5


def test_a_restored_source_does_not_reuse_the_number_of_a_copy(source: str, target: str) -> None:
    def number_of_a_copy(url: str, suffix: str) -> int:
        copy_database(url, target + suffix)
        with opened(target + suffix) as copy:
            return int(copy.backend.identify("").rpartition("-")[2])

    path = Path(source.removeprefix("sqlite:///"))
    path.copy(f"{path}.dump")
    assert number_of_a_copy(source, "1") < number_of_a_copy(f"{source}.dump", "2")


async def test_the_source_is_served_until_its_copy_has_been_and_then_only_if_accepted(
    source: str, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 0.05)

    async def serve(file: str, health: str) -> None:
        """Let the URL lead to a file, and wait for the result."""
        previous = node.discovery.instances("db.shop")[0].labels["id"]
        await node.config.set("file", file)
        while True:
            (instance,) = node.discovery.instances("db.shop")
            is_current = health == "critical" or instance.labels["id"] != previous
            if instance.health == health and is_current:
                return
            await trio.sleep(0.02)

    folder = source.removesuffix("source.db")
    with trio.fail_after(30.0):
        async with microos.open() as node:
            await node.wait_ready()
            await node.config.set("file", "source")
            await node.db.serve("shop", folder + "{file}.db")
            orders = node.db.table("orders", database="shop")
            copy_database(source, f"{folder}backup.db")
            await orders.put("g", {"n": 1})
            copy_database(source, target)

            await serve("target", "passing")
            await orders.put("h", {"n": 1})
            for file, problem in [("source", "a copy has replaced"), ("backup", "a different")]:
                await serve(file, "critical")
                with pytest.raises(UnavailableError):
                    await orders.read("b")
                while problem not in str(await node.monitor.checks()):  # noqa: ASYNC110
                    await trio.sleep(0.02)

            await node.db.deregister("shop")
            while node.db.all()[0].health != "passing":  # noqa: ASYNC110 - no event reports this
                await trio.sleep(0.02)
            assert await orders.count() == 5


async def test_a_write_outdates_a_copy_that_its_restored_source_has_forgotten(
    source: str, target: str
) -> None:
    path = Path(source.removeprefix("sqlite:///"))
    await trio.to_thread.run_sync(path.copy, f"{path}.dump")
    await trio.to_thread.run_sync(copy_database, source, target)
    local = microos.Settings.local()
    async with microos.open(settings=local.replace(name="new")) as new:
        await new.wait_ready()
        async with microos.open(settings=local.replace(name="old"), seeds=[new.address]) as old:
            await old.wait_ready()
            await old.db.serve("shop", f"{source}.dump")
            await old.db.table("orders", database="shop").put("g", {"n": 1})

        await new.db.serve("shop", target)
        with trio.fail_after(PATIENCE):
            while "has been written to" not in str(await new.monitor.checks()):  # noqa: ASYNC110
                await trio.sleep(0.02)


@pytest.mark.parametrize("operation", ["put", "delete"])
async def test_a_copy_that_lacks_a_write_only_replaces_its_source_if_accepted(
    operation: str, source: str, target: str
) -> None:
    local = microos.Settings.local()
    async with microos.open(settings=local.replace(name="new")) as new:
        await new.wait_ready()
        async with microos.open(settings=local.replace(name="old"), seeds=[new.address]) as old:
            await old.wait_ready()
            await old.db.serve("shop", source)
            orders = old.db.table("orders", database="shop")
            await orders.put("b", {"n": 2})
            await trio.to_thread.run_sync(copy_database, source, target)
            await (orders.put("g", {"n": 1}) if operation == "put" else orders.delete("b"))

        await new.db.serve("shop", target)
        with pytest.raises(UnavailableError):
            await new.db.table("orders", database="shop").count()
        with trio.fail_after(PATIENCE):
            while "has been written to since" not in str(await new.monitor.checks()):  # noqa: ASYNC110
                await trio.sleep(0.02)


async def test_a_node_that_has_not_heard_of_the_takeover_acknowledges_no_write(
    source: str, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 3600.0)
    monkeypatch.setattr(service.ServedDatabase, "watch_for_copy", AsyncMock())
    async with microos.open() as node:
        await node.wait_ready()
        await node.db.serve("shop", source)
        orders = node.db.table("orders", database="shop")
        await orders.put("b", {"n": 2})
        await trio.to_thread.run_sync(copy_database, source, target)
        with opened(target) as copy:
            moved = {"shop": service.DatabaseAssignment(copy.backend.identify(""), "other")}
        await service.assignments(node.config).update(lambda _: moved)

        with pytest.raises(microos.UncertainError, match="a copy has replaced"):
            await orders.put("g", {"n": 1})
        with pytest.raises(UnavailableError, match="nothing was written"):
            await orders.delete("b")
    assert len(contents(source)["orders"]) == 6


async def test_reading_a_source_takes_a_quorum_while_a_copy_can_replace_it(
    source: str, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with microos.open() as node:
        await node.wait_ready()
        await node.db.serve("shop", source)
        orders = node.db.table("orders", database="shop")

        async def assert_reads(*, need_quorum: bool) -> None:
            with monkeypatch.context() as patch:
                cut_off = AsyncMock(side_effect=microos.errors.NoQuorumError("cut off"))
                patch.setattr(node._kernel.log, "barrier", cut_off)
                for read in (orders.count, partial(orders.read, "b")):
                    with pytest.raises(UnavailableError) if need_quorum else nullcontext():
                        await read()
            assert await orders.count() == 5

        await assert_reads(need_quorum=False)
        await trio.to_thread.run_sync(copy_database, source, target)
        await assert_reads(need_quorum=True)
        await orders.put("b", {"n": 2})
        await assert_reads(need_quorum=False)


@pytest.mark.parametrize("operation", ["read", "count", "create"])
async def test_a_node_that_has_not_heard_of_the_takeover_reveals_no_record(
    operation: str, source: str, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hear_of_it(*, timeout: float) -> None:
        monkeypatch.setattr(node._kernel.log, "barrier", barrier)
        await service.assignments(node.config).update(lambda _: moved)

    monkeypatch.setattr(service, "CHECK_INTERVAL", 3600.0)
    async with microos.open() as node:
        await node.wait_ready()
        await node.db.serve("shop", source)
        orders = node.db.table("orders", database="shop")
        await trio.to_thread.run_sync(copy_database, source, target)
        with opened(target) as copy:
            moved = {"shop": service.DatabaseAssignment(copy.backend.identify(""), "other")}
        barrier = node._kernel.log.barrier
        monkeypatch.setattr(node._kernel.log, "barrier", hear_of_it)

        arguments = {"read": ["b"], "count": [], "create": ["b", {"n": 2}]}[operation]
        with pytest.raises(UnavailableError, match="a copy has replaced"):
            await getattr(orders, operation)(*arguments)


async def test_a_copy_is_not_served_beside_its_source(source: str, target: str) -> None:
    copy_database(source, target)
    local = microos.Settings.local()
    with trio.fail_after(30.0):
        async with microos.open(settings=local.replace(name="old")) as old:
            await old.wait_ready()
            await old.db.serve("shop", source)
            async with microos.open(settings=local.replace(name="new"), seeds=[old.address]) as new:
                await new.wait_ready()
                while not new.db.all():  # noqa: ASYNC110 - no event reports this
                    await trio.sleep(0.02)
                await new.db.serve("shop", target)
                await new.db.table("orders", database="shop").put("g", {"n": 1})
    assert len(contents(source)["orders"]) == 6


@pytest.mark.parametrize("is_copied", [True, False])
async def test_a_node_that_restarts_without_a_quorum_serves_no_source_of_a_copy(
    is_copied: bool, source: str, target: str, tmp_path: Path
) -> None:
    local = microos.Settings.local()
    restarted = local.replace(name="old", data_dir=tmp_path / "old")
    async with microos.open(settings=local.replace(name="new", data_dir=tmp_path / "new")) as new:
        await new.wait_ready()
        seeds = [new.address]
        async with microos.open(settings=restarted, seeds=seeds) as old:
            await old.wait_ready()
            await old.db.serve("shop", source)
        if is_copied:
            copy_database(source, target)
            await new.db.serve("shop", target)

    async with microos.open(settings=restarted, seeds=seeds) as old:
        await old.db.serve("shop", source)
        with pytest.raises(UnavailableError) if is_copied else nullcontext():
            await old.db.table("orders", database="shop").put("g", {"n": 1})
    assert len(contents(source)["orders"]) == (5 if is_copied else 6)


async def test_a_node_that_learns_of_the_copy_late_does_not_wait_for_its_health_check(
    source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 3600.0)
    async with microos.open() as node:
        await node.wait_ready()
        await node.db.serve("shop", source)
        orders = node.db.table("orders", database="shop")
        assert await orders.count() == 5
        moved = {"shop": service.DatabaseAssignment(f"{source}.1", "other")}
        await service.assignments(node.config).update(lambda _: moved)
        with pytest.raises(UnavailableError, match="a copy has replaced"):
            await orders.count()
