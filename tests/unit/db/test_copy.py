"""`copy_database` reports success only if it has copied everything."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from microos.db import RowQuery, copy_database
from microos.db._database import Database
from microos.db._messages import TableDefinition
from microos.db._sql import SQLBackend
from microos.errors import ConflictError, RejectedError, UnavailableError
from tests.support.tuning import set_limits

pytestmark = pytest.mark.slow

ORDERS = TableDefinition("orders", {"n": "integer"})


@contextmanager
def opened(url: str) -> Iterator[Database]:
    with closing(SQLBackend(url, 1)) as backend:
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
        assert database.backend.identify("") == source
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
