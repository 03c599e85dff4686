"""What the backends promise about their servers, checked with stand-ins for those servers."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from microos.db._backends import sql_connections as _sql_connections
from microos.db._backends.backend import RowQuery
from microos.db._backends.opensearch import OpenSearchBackend
from microos.db._backends.search_engine import SearchEngineBackend
from microos.db._backends.sql_connections import READ_ONLY_FLAGS, SQLConnections
from microos.errors import UnavailableError


@pytest.fixture
def demoted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SQLConnections]:
    """A pool whose only connection leads to a SQLite file that has turned read-only."""
    monkeypatch.setitem(READ_ONLY_FLAGS, "sqlite", "PRAGMA query_only")
    monkeypatch.setattr(_sql_connections, "DEMOTED", {"SQLITE_READONLY"})
    with closing(SQLConnections(f"sqlite:///{tmp_path}/shop.db", 1)) as connections:
        connections.needs_primary = True
        with connections.connect() as connection:
            connection.exec_driver_sql("PRAGMA query_only = ON")
        yield connections


def test_a_health_check_drops_the_connections_to_a_read_only_server(
    demoted: SQLConnections,
) -> None:
    with pytest.raises(sqlite3.OperationalError, match="read-only") as raised:
        demoted.require_primary()

    assert demoted.classify_error(raised.value) is UnavailableError
    demoted.require_primary()


def test_a_write_drops_the_connections_to_a_read_only_server(demoted: SQLConnections) -> None:
    def write() -> None:
        with demoted.transaction() as connection:
            connection.exec_driver_sql("CREATE TABLE orders (id)")

    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        write()

    write()


def test_new_connections_to_a_read_only_server_are_refused() -> None:
    dialect = MagicMock()
    dialect.connect().cursor().fetchone.return_value = (0, 1)
    mysql = SQLConnections("mysql://db/shop", 1)
    postgresql = SQLConnections("postgresql://db/shop", 1)

    with pytest.raises(mysql.driver.OperationalError, match="read-only"):
        mysql._open(dialect, None, (), {})
    postgresql._open(dialect, None, (), {})

    dialect.connect.assert_called_with(target_session_attrs="read-write")


def test_a_search_engine_refreshes_its_index_before_a_search() -> None:
    client = MagicMock()
    client.indices.refresh.return_value = {"_shards": {"successful": 1, "failed": 0}}

    class Backend(SearchEngineBackend):
        def _new_client(self, *_: Any) -> Any:
            return client

    Backend("opensearch://db", 1).search("orders", RowQuery(now=0, limit=1))

    assert [name for name, _, _ in client.method_calls] == ["indices.refresh", "msearch"]


@pytest.mark.parametrize("shards", [{"successful": 1, "failed": 1}, {"successful": 0, "failed": 0}])
def test_a_search_fails_if_the_refresh_does(shards: dict[str, int]) -> None:
    backend = OpenSearchBackend("opensearch://db", 1)
    backend._client = MagicMock()
    backend._client.indices.refresh.return_value = {"_shards": shards}

    with pytest.raises(Exception, match="couldn't be refreshed"):
        backend.count("orders", RowQuery(now=0))


def test_opensearch_searches_the_primaries_because_replicas_may_lag() -> None:
    backend = OpenSearchBackend("opensearch://db", 1)
    backend._client = MagicMock()
    backend._client.indices.refresh.return_value = {"_shards": {"successful": 1, "failed": 0}}

    backend.count("orders", RowQuery(now=0))

    header, _ = backend._client.msearch.call_args.kwargs["body"]
    assert header["preference"] == "_primary"
