"""Filling new columns: searches find every record, without reading the same rows again."""

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from microos._base import limits
from microos.db import copy_database
from microos.db._backends.backend import NEVER, FieldCondition, RowQuery, RowWrite, StoredRow
from microos.db._backends.sql import SQLBackend
from microos.db._records.messages import FieldDefault, TableDefinition
from microos.db._serving import catalog as _catalog
from microos.db._serving.database import Database
from microos.errors import OverloadedError, RejectedError, UnavailableError

OLD = TableDefinition("orders", {})
NEW = TableDefinition("orders", {"x": "integer"})
SETTLE_SECONDS = _catalog.SETTLE_TIME / 1e6


class WatchedBackend(SQLBackend):
    """A SQLite database with a clock of its own, which notes what searches return."""

    def __init__(self, url: str) -> None:
        super().__init__(url, 4)
        self.identify("test")
        self.clock = 1e9
        self.searches = 0
        self.returned: list[str] = []

    def search(self, table: str, query: RowQuery) -> Sequence[StoredRow]:
        rows = super().search(table, query)
        self.searches += 1
        self.returned += [row.id for row in rows]
        return rows

    def node(self) -> Database:
        return Database("shop", self, lambda: self.clock)

    def execute(self, *statements: str) -> None:
        with self.transaction() as connection:
            for statement in statements:
                connection.exec_driver_sql(statement)


@pytest.fixture
def backend(tmp_path: Path) -> Iterator[WatchedBackend]:
    with closing(WatchedBackend(f"sqlite:///{tmp_path}/shop.db")) as backend:
        yield backend


def put(database: Database, schema: TableDefinition, id: str, data: str) -> None:
    database.write(schema, id, data, "put", None, None)


def test_a_node_that_does_not_know_a_new_column_hides_no_record(backend: WatchedBackend) -> None:
    unaware, searcher = backend.node(), backend.node()
    put(unaware, OLD, "null", "{}")
    put(unaware, OLD, "before", '{"x":1}')
    backend.clock += 1000
    assert searcher.count(NEW, {"x": 1}) == 1

    backend.returned.clear()
    put(unaware, OLD, "early", '{"x":1}')
    assert searcher.count(NEW, {"x": 1}) == 2
    backend.clock += SETTLE_SECONDS - 1
    put(unaware, OLD, "late", '{"x":1}')
    backend.clock += 1
    assert searcher.count(NEW, {"x": 1}) == 3
    assert backend.returned == ["early", "late"]

    searches = backend.searches
    assert backend.node().count(NEW, {"x": 1}) == searcher.count(NEW, {"x": 1}) == 3
    assert backend.searches == searches


def test_a_column_of_format_6_takes_one_pass(backend: WatchedBackend) -> None:
    backend.prepare("orders", {"x": "integer"})
    backend.write([RowWrite("orders", StoredRow("a", 1, 1, NEVER, '{"x":1}'), {}, 0)])

    assert [backend.node().count(NEW, {"x": 1}) for _ in range(3)] == [1, 1, 1]
    assert backend.searches == 1


def test_a_pass_holds_up_only_the_searches_on_its_field(
    backend: WatchedBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    for table in ("orders", "other"):
        backend.prepare(table, {"x": "integer", "y": "integer"})
    database = backend.node()
    has_begun, may_end = threading.Event(), threading.Event()
    search = backend.search

    def stall_once(table: str, query: RowQuery) -> Sequence[StoredRow]:
        if not has_begun.is_set():
            has_begun.set()
            may_end.wait(60)
        return search(table, query)

    monkeypatch.setattr(backend, "search", stall_once)
    monkeypatch.setattr(_catalog, "FILL_WAIT", 0.001)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(database.count, NEW, {"x": 1})
        try:
            assert has_begun.wait(60)
            assert database.count(NEW, {"y": 1}) == 0
            assert database.count(TableDefinition("other"), {"x": 1}) == 0
            with pytest.raises(UnavailableError, match="still being indexed"):
                database.count(NEW, {"x": 1})
        finally:
            may_end.set()
    assert first.result() == database.count(NEW, {"x": 1}) == 0


@pytest.fixture
def checkpoint_after_each_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_catalog, "CHECKPOINT_INTERVAL", 0, raising=False)
    monkeypatch.setattr(limits, "DB_PAGE_MAX", 1)


@pytest.mark.usefixtures("checkpoint_after_each_row")
def test_a_pass_that_keeps_failing_ends_and_misses_no_record(
    backend: WatchedBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    unaware = backend.node()
    for id in "bcd":
        put(unaware, OLD, id, "{}")
    search = backend.search

    def fail_after_a_page(table: str, query: RowQuery) -> Sequence[StoredRow]:
        if backend.searches:
            raise TimeoutError
        return search(table, query)

    with monkeypatch.context() as patch:
        patch.setattr(backend, "search", fail_after_a_page)
        for _ in range(3):
            backend.searches = 0
            with pytest.raises(TimeoutError):
                backend.node().count(NEW, {"x": 1})
    assert backend.returned == ["b", "c", "d"]

    put(unaware, OLD, "a", '{"x":1}')  # The pass is already beyond it.
    backend.clock += 1000
    assert backend.node().count(NEW, {"x": 1}) == 1


@pytest.mark.usefixtures("checkpoint_after_each_row")
def test_a_node_leaves_a_pass_to_another_that_is_ahead(
    backend: WatchedBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend.prepare("orders", {"x": "integer"})
    for id in "abc":
        backend.write([RowWrite("orders", StoredRow(id, 1, 1, NEVER, "{}"), {}, 0)])
    search = backend.search
    latecomers = [backend.node()]
    overtaken, may_end = threading.Event(), threading.Event()

    def overtake(table: str, query: RowQuery) -> Sequence[StoredRow]:
        if latecomers:
            pool.submit(latecomers.pop().count, NEW, {"x": 1})
            assert overtaken.wait(60)
        elif query.after and threading.current_thread() is not first:
            overtaken.set()
            may_end.wait(60)
        return search(table, query)

    first = threading.current_thread()
    monkeypatch.setattr(backend, "search", overtake)
    with ThreadPoolExecutor(1) as pool:
        try:
            with pytest.raises(UnavailableError, match="still being indexed"):
                backend.node().count(NEW, {"x": 1})
        finally:
            may_end.set()
    assert backend.node().count(NEW, {"x": 1}) == 0
    assert backend.returned == ["a", "a", "b", "c"]


@pytest.mark.usefixtures("checkpoint_after_each_row")
def test_no_search_waits_for_a_pass_that_has_already_taken_long(
    backend: WatchedBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = backend.node()
    put(database, OLD, "a", "{}")
    search = backend.search

    def search_beside(table: str, query: RowQuery) -> Sequence[StoredRow]:
        if query.after:
            backend.clock += _catalog.FILL_WAIT
            error = pool.submit(database.count, NEW, {"x": 1}).exception(_catalog.FILL_WAIT / 2)
            assert isinstance(error, OverloadedError)  # It opens no circuit breaker.
        return search(table, query)

    monkeypatch.setattr(backend, "search", search_beside)
    with ThreadPoolExecutor(1) as pool:
        assert database.count(NEW, {"x": 1}) == 0


def test_an_update_fills_a_column_that_another_node_has_just_added(backend: WatchedBackend) -> None:
    stale, current = backend.node(), backend.node()
    put(stale, OLD, "a", "{}")
    put(current, NEW, "a", '{"x":1}')

    stale.write(OLD, "a", '{"x":1}', "update", None, None)

    query = RowQuery(0, (FieldCondition("x", "eq", 1),), limit=1)
    assert [row.id for row in current.select(NEW, query)] == ["a"]


@pytest.mark.parametrize("skeleton", ["{", '[[["list",[[0,1]]]]]'])
def test_an_invalid_skeleton_is_rejected(backend: WatchedBackend, skeleton: str) -> None:
    database = backend.node()
    put(database, OLD, "a", "[{}]")
    with pytest.raises(RejectedError, match="invalid skeleton"):
        database.write(OLD, "a", "[]", "update", None, None, skeleton=skeleton)


def test_the_latest_declared_defaults_reach_other_nodes(backend: WatchedBackend) -> None:
    operator = backend.node()
    put(operator, NEW, "a", "{}")
    for defaults, x in (('{"x":[1]}', 1), ('{"x":[2]}', 2), ('{"x":null}', None)):
        backend.node().read(TableDefinition("orders", NEW.fields, defaults), "a")
        assert operator.count(TableDefinition("orders"), {"x": x}, None) == 1


@pytest.mark.parametrize("searcher", [0, 1], ids=["same node", "other node"])
def test_a_table_from_a_dump_without_a_column_is_filled_again(
    backend: WatchedBackend, searcher: int
) -> None:
    nodes = [backend.node(), backend.node()]
    put(nodes[0], OLD, "a", '{"x":1}')
    backend.execute("CREATE TABLE dump AS SELECT * FROM orders")
    for node in nodes * 2:
        backend.clock += 1000
        assert node.count(NEW, {"x": 1}) == 1

    backend.execute("DROP TABLE orders", "ALTER TABLE dump RENAME TO orders")
    for node in nodes:
        node.catalog.refresh()  # The health check.
        assert node.read(NEW, "a") is not None

    assert nodes[searcher].count(NEW, {"x": 1}) == 1


def test_a_computed_default_reads_each_stored_none_once(backend: WatchedBackend) -> None:
    database = backend.node()
    computed = {"x": FieldDefault(None)}
    put(database, NEW, "none", '{"x":null}')
    backend.clock += 1000

    assert [database.count(NEW, {"x": 1}, computed) for _ in range(3)] == [0, 0, 0]
    assert backend.returned == ["none"]

    put(database, OLD, "older release", "{}")
    for _ in range(2):
        backend.clock += 1000
        with pytest.raises(RejectedError, match="'older release' lack the field"):
            database.count(NEW, {"x": 1}, computed)


def test_large_records_are_filled_and_copied_in_small_batches(
    backend: WatchedBackend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = backend.node()
    data = '{"x":1}'
    for id in "abcde":
        put(database, OLD, id, data)
    sizes = []
    write = SQLBackend.write

    def note_size(self: SQLBackend, writes: Sequence[RowWrite]) -> bool:
        if writes[0].table == "orders":
            sizes.append(len(writes))
        return write(self, writes)

    monkeypatch.setattr(SQLBackend, "write", note_size)
    monkeypatch.setattr("microos.db._serving.copy_fence.INTERVAL", 0.0)
    monkeypatch.setattr(limits, "DB_PAGE_BYTES", 2 * len(data))

    assert database.count(NEW, {"x": 1}) == 5
    assert copy_database(backend.url, f"sqlite:///{tmp_path}/copy.db") == {"orders": 5}
    assert sizes == [2, 2, 1] * 2
