"""SQLite: index usage and connection counts."""

import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from microos.db import copy_database
from microos.db._backends.backend import NEVER, RowWrite, StoredRow
from microos.db._backends.sql import SQLBackend
from microos.db._records.messages import SearchRequest, TableDefinition
from microos.db._serving.database import Database
from microos.errors import RejectedError, UnauthorizedError
from tests.support.shared_database import cursor_of

SCHEMA = TableDefinition("orders", {"customer": "text", "total": "integer"})
RECORDS = 100_000
CUSTOMERS = 1000


@pytest.fixture(scope="module")
def backend() -> Iterator[SQLBackend]:
    """A table of 100,000 orders, of which each customer has 0.1%."""
    backend = SQLBackend("sqlite://", 1)
    Database("shop", backend, time.time).count(SCHEMA, {})  # Creates the table.
    with cursor_of(backend) as cursor:
        cursor.execute(
            "WITH RECURSIVE numbers(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers "
            f"WHERE n < {RECORDS - 1}) INSERT INTO orders SELECT printf('o-%06d', n), 1, 1, "
            f"{NEVER}, json_object('total', n), 'c-' || (n % {CUSTOMERS}), n, NULL FROM numbers"
        )
    yield backend
    backend.close()


@pytest.mark.slow
@pytest.mark.bench
@pytest.mark.parametrize(
    ("search", "index"),
    [
        (SearchRequest({"customer": "c-7"}, limit=100), "orders.customer"),
        (SearchRequest({"customer__prefix": "c-77"}, limit=100), "orders.customer"),
        (SearchRequest({"customer__in": ["c-7", "c-8"]}, limit=100), "orders.customer"),
        (SearchRequest({"total__gte": 99_900}, "total", limit=100), "orders.total"),
        (SearchRequest(order_by="total", reverse=True), "orders.total"),
        (SearchRequest({"customer": None}), "orders.customer"),
        (SearchRequest(), "sqlite_autoindex_orders_1"),
    ],
    ids=str,
)
def test_a_search_reads_only_the_rows_that_it_needs(
    backend: SQLBackend, search: SearchRequest, index: str
) -> None:
    statements: list[str] = []
    steps = 0

    def count() -> None:
        nonlocal steps
        steps += 100

    with cursor_of(backend) as cursor:
        cursor.connection.set_trace_callback(statements.append)
        cursor.connection.set_progress_handler(count, 100)
    found = Database("shop", backend, time.time).search(SCHEMA, search)
    with cursor_of(backend) as cursor:
        cursor.connection.set_trace_callback(None)
        cursor.connection.set_progress_handler(None, 0)
        plan = str(cursor.execute(f"EXPLAIN QUERY PLAN {statements[-1]}").fetchall())

    assert f"INDEX {index}" in plan
    assert len(found.rows) == (0 if search.where == {"customer": None} else search.limit)
    # A full table scan takes more than a million VM instructions.
    assert steps < 20_000


def test_a_thousand_calls_need_few_connections_and_create_a_table_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections, statements = 0, list[str]()
    connect = sqlite3.connect

    def counting(*arguments: Any, **options: Any) -> sqlite3.Connection:
        nonlocal connections
        connections += 1
        connection: sqlite3.Connection = connect(*arguments, **options)
        connection.set_trace_callback(statements.append)
        return connection

    monkeypatch.setattr(sqlite3.dbapi2, "connect", counting)
    backend = SQLBackend(f"sqlite:///{tmp_path}/shop.db", 4)
    database = Database("shop", backend, time.time)

    def read() -> None:
        for number in range(50):
            assert database.read(SCHEMA, f"o-{number}") is None

    threads = [threading.Thread(target=read) for _ in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    backend.close()

    assert 0 < connections <= 4
    assert sum('CREATE TABLE "orders"' in statement for statement in statements) == 1


def test_a_table_is_recreated_after_an_old_backup_is_restored() -> None:
    backend = SQLBackend("sqlite://", 1)
    backend.identify("shop")
    database = Database("shop", backend, time.time)
    with cursor_of(backend) as cursor:
        dump = cursor.connection.serialize()
    assert database.read(SCHEMA, "o-1") is None
    with cursor_of(backend) as cursor:
        cursor.connection.deserialize(dump)

    database.purge()
    assert database.read(SCHEMA, "o-1") is None
    backend.close()


def test_all_expired_records_are_removed_together(backend: SQLBackend) -> None:
    database = Database("shop", backend, time.time)
    database.count(TableDefinition("sessions", {}), {})
    with cursor_of(backend) as cursor:
        cursor.execute(
            "INSERT INTO sessions SELECT _id, 1, 1, 1, '', NULL FROM orders ORDER BY _id LIMIT 2500"
        )

    database.purge()

    with cursor_of(backend) as cursor:
        assert cursor.execute("SELECT COUNT(*) FROM sessions").fetchone() == (0,)


def test_application_errors_do_not_count_as_outages(tmp_path: Path) -> None:
    missing = SQLBackend(f"sqlite:///{tmp_path}/missing/shop.db", 1)
    with pytest.raises(sqlite3.OperationalError, match=r"cannot open .*missing/shop.db") as raised:
        missing.identify("")
    assert missing.classify_error(raised.value) is UnauthorizedError  # The URL is at fault.

    with closing(SQLBackend("sqlite://", 1)) as backend:
        with pytest.raises(sqlite3.OperationalError, match="reserved") as raised:
            backend.prepare("sqlite_orders", {})
    assert missing.classify_error(raised.value) is RejectedError


def test_writes_from_one_node_never_wait_for_the_file_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos.db._backends.sql_connections.BUSY_TIMEOUT", 0.0)
    backend = SQLBackend(f"sqlite:///{tmp_path}/shop.db", 8)
    backend.prepare("orders", {})

    def write(number: int) -> bool:
        return backend.write([RowWrite("orders", StoredRow(f"{number}", 1, 1, NEVER, "{}"), {}, 0)])

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(write, range(100)))
    backend.close()


def test_copying_from_a_mistyped_path_creates_no_file(tmp_path: Path) -> None:
    with pytest.raises(RejectedError, match="has no microos tables; check its URL"):
        copy_database(f"sqlite:///{tmp_path}/shpo.db", f"sqlite:///{tmp_path}/copy.db")

    assert list(tmp_path.iterdir()) == []


def test_versions_are_not_reused_by_a_new_record_or_while_the_clock_stands_still() -> None:
    now = 1.0
    with closing(SQLBackend("sqlite://", 1)) as backend:
        database = Database("shop", backend, lambda: now)
        first = database.write(SCHEMA, "o-1", "{}", "put", None, None)
        second = database.write(SCHEMA, "o-1", "{}", "put", None, None)
        database.delete(SCHEMA, "o-1", None)
        now += 1
        recreated = database.write(SCHEMA, "o-1", "{}", "put", None, None)

    assert first < second < recreated


def test_a_write_with_a_stale_version_changes_nothing() -> None:
    def write(id: str, *, expected: int) -> RowWrite:
        return RowWrite("orders", StoredRow(id, expected + 1, 1, NEVER, "{}"), {}, expected)

    with closing(SQLBackend("sqlite://", 1)) as backend:
        backend.prepare("orders", {})
        assert backend.write([write("a", expected=0), write("b", expected=0)])

        assert not backend.delete("orders", "a", 2)
        assert not backend.write([write("deleted", expected=1)])
        # The conflict on "b" only shows after "a" has been replaced, which must be rolled back.
        assert not backend.write([write("a", expected=1), write("b", expected=0)])

        rows = backend.read_many("orders", ["a", "b", "deleted"])
    assert {row.id: row.version for row in rows} == {"a": 1, "b": 1}


def test_a_column_with_a_name_that_sqlite_now_reserves_stays_in_use() -> None:
    with closing(SQLBackend("sqlite://", 1)) as backend:
        with cursor_of(backend) as cursor:
            cursor.execute("CREATE TABLE t (_id, _version, _created, _expires, _data, oid integer)")
            cursor.execute(f"INSERT INTO t VALUES ('a', 1, 1, {NEVER}, '{{\"oid\":7}}', 7)")
        database = Database("shop", backend, time.time)

        assert database.count(TableDefinition("t", {"oid": "integer"}), {"oid": 7}) == 1
        with cursor_of(backend) as cursor:
            columns = [each[0] for each in cursor.execute("SELECT * FROM t").description]
        assert columns[5:] == ["oid", "_microos_marker"]
