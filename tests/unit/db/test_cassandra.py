"""What Cassandra does differently: Paxos, tombstones, indexes, and a keyspace that is shared."""

import json
import ssl
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from unittest.mock import MagicMock, patch

import pytest

pytest.importorskip("cassandra", reason="cassandra-driver has no wheel for this Python")

from cassandra import OperationTimedOut
from cassandra.cluster import NoHostAvailable

from microos.db._backends import cassandra as _cassandra
from microos.db._backends.backend import NEVER, FieldCondition, RowQuery, RowWrite, StoredRow
from microos.db._backends.cassandra import CassandraBackend
from microos.db._records.messages import SearchRequest, TableDefinition
from microos.db._serving.database import Database
from microos.errors import RejectedError, UnauthorizedError, UnavailableError


@pytest.fixture
def backend(cassandra: str) -> Iterator[CassandraBackend]:
    with closing(CassandraBackend(cassandra, 1)) as backend:
        yield backend


@pytest.fixture
def database(backend: CassandraBackend) -> Database:
    return Database("shop", backend, time.time)  # type: ignore[arg-type]  # It needs no `remove`.


def put(database: Database, schema: TableDefinition, id: str, **value: Any) -> None:
    database.write(schema, id, json.dumps(value), "put", None, None)


def leave_accepted(backend: CassandraBackend, database: Database, schema: TableDefinition) -> None:
    """Write the row "finished", and copy that as a mere proposal for the row "accepted"."""
    put(database, schema, "finished")
    table_id = uuid.uuid5(uuid.NAMESPACE_URL, f"microos/test/{schema.name}")
    where = "WHERE row_key = ? AND cf_id = ?"
    select = f"SELECT most_recent_commit, most_recent_commit_version FROM system.paxos {where}"
    commit, encoding = backend._execute(select, [b"finished", table_id]).one()
    proposal, ballot = commit.replace(b"finished", b"accepted"), uuid.uuid1()
    changes = "in_progress_ballot = ?, proposal_ballot = ?, proposal = ?, proposal_version = ?"
    values = [ballot, ballot, proposal, encoding, b"accepted", table_id]
    backend._execute(f"UPDATE system.paxos SET {changes} {where}", values)


def time_out(backend: CassandraBackend, table: str, id: str) -> None:
    """Make a write that gets no response."""
    with patch.object(backend, "_execute", side_effect=OperationTimedOut):
        with pytest.raises(OperationTimedOut):
            backend.write([RowWrite(table, StoredRow(id, 1, 1, NEVER, "{}"), {}, 0)])


def test_a_read_settles_a_write_whose_coordinator_has_failed(
    backend: CassandraBackend, database: Database
) -> None:
    schema = TableDefinition("proposals", {})
    leave_accepted(backend, database, schema)
    assert database.count(schema, {}) == 1

    assert database.read(schema, "accepted") is not None
    assert database.count(schema, {}) == 2


@pytest.mark.parametrize("use", ["search", "count", "health_check"])
def test_a_search_finds_an_uncertain_write_that_a_read_would(
    backend: CassandraBackend, database: Database, cassandra: str, use: str
) -> None:
    schema = TableDefinition(f"uncertain_{use}", {})
    leave_accepted(backend, database, schema)
    time_out(backend, schema.name, "accepted")

    if use == "search":
        assert len(database.search(schema, SearchRequest()).rows) == 2
    elif use == "count":
        assert database.count(schema, {}) == 2
    else:
        database.catalog.invalidate()  # As after any error.
        database.purge()
        with closing(CassandraBackend(cassandra, 1)) as other_node:
            assert other_node.count(schema.name, RowQuery(0)) == 2


def test_too_many_uncertain_writes_stop_others_until_they_are_settled(
    backend: CassandraBackend, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    schema = TableDefinition("proposals_full", {})
    put(database, schema, "a")
    monkeypatch.setattr(_cassandra, "UNSETTLED_MAX", 2)
    time_out(backend, schema.name, "b")
    time_out(backend, "dropped", "c")

    with pytest.raises(UnavailableError, match="nothing more was written"):
        put(database, schema, "d")
    database.purge()
    put(database, schema, "d")


def test_the_pass_over_a_table_of_format_6_resumes_on_another_node(
    backend: CassandraBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend.prepare("resumed", {"total": "integer"})
    insert = (
        'INSERT INTO test.resumed ("_id", "_version", "_created", "_expires", "_data", total) '
        f"VALUES (?, 1, 1, {NEVER}, ?, ?)"
    )
    backend._execute_each(insert, [[id, "{}", None] for id in "ab"])
    backend._execute_each(insert, [[id, '{"total":1}', 1] for id in "cdef"])
    monkeypatch.setattr(_cassandra, "FETCH_SIZE", 2)
    monkeypatch.setattr("microos.db._serving.catalog.CHECKPOINT_INTERVAL", 0)
    scan_nulls = backend.scan_nulls

    def fail_after_a_page(*arguments: str) -> Iterator[Any]:
        for page in scan_nulls(*arguments):
            yield page
            raise OperationTimedOut

    def count_on_a_new_node() -> int:
        database = Database("shop", backend, time.time)  # type: ignore[arg-type]
        return database.count(TableDefinition("resumed"), {"total": None})

    monkeypatch.setattr(backend, "scan_nulls", fail_after_a_page)
    for _ in range(3):
        with pytest.raises(OperationTimedOut):
            count_on_a_new_node()
    assert count_on_a_new_node() == count_on_a_new_node() == 2


def test_a_count_passes_any_number_of_tombstones(
    backend: CassandraBackend, database: Database
) -> None:
    schema = TableDefinition("tombstones", {})
    assert database.count(schema, {}) == 0
    # Columns without indexes are much faster to create, and their nulls count as well.
    columns = [f"_{number}" for number in range(60)]
    added = ", ".join(f'"{name}" int' for name in columns)
    backend._execute(f"ALTER TABLE test.tombstones ADD ({added})")
    nulls = ", ".join(f'"{name}" = null' for name in columns)
    update = f'UPDATE test.tombstones SET "_expires" = {NEVER}, {nulls} WHERE "_id" = ?'
    backend._execute_each(update, [[str(number)] for number in range(1800)])

    assert database.count(schema, {}) == 1800


def test_a_table_of_format_6_without_its_indexes_is_completed(
    backend: CassandraBackend, database: Database
) -> None:
    backend._execute(
        'CREATE TABLE test.unfinished ("_id" text PRIMARY KEY, "_version" bigint, "_created" '
        'bigint, "_expires" bigint, "_ends" bigint, "_data" text, total bigint)'
    )
    schema = TableDefinition("unfinished", {"total": "integer"})
    database.write(schema, "a", "{}", "put", None, 1.0)

    backend.purge("unfinished", NEVER)

    assert backend.read("unfinished", "a") is None
    assert len(backend._metadata("unfinished").indexes) == 3


def test_a_search_for_a_default_uses_an_index(
    backend: CassandraBackend, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = TableDefinition("statuses", {}), TableDefinition("statuses", {"status": "text"})
    put(database, old, "before")
    put(database, old, "changed")
    for id in "abcde":
        put(database, new, id, status="paid")
    put(database, new, "explicit", status="new")
    put(database, old, "after")
    monkeypatch.setattr(_cassandra, "SCAN_ROWS_MAX", 3)
    monkeypatch.setattr(_cassandra, "FETCH_SIZE", 2)
    nulls = RowQuery(0, (FieldCondition("status", "eq", None),), limit=10)
    assert sum(len(rows) for _, rows in backend.scan_nulls("statuses", "status")) == 3
    assert backend.count("statuses", nulls) == 3
    put(database, new, "changed", status="paid")

    is_new = (FieldCondition("status", "eq", "new"),)
    query = RowQuery(0, is_new, limit=10, defaults={"status": "new"})

    found = backend.search("statuses", query)
    assert sorted(row.id for row in found) == ["after", "before", "explicit"]
    assert backend.count("statuses", query) == 3


def test_a_field_whose_name_is_too_long_for_an_index_can_be_searched(database: Database) -> None:
    field = "f" * 60
    schema = TableDefinition("t" * 60, {field: "integer"})
    put(database, schema, "a", **{field: 1})
    put(database, schema, "b", **{field: 2})
    database.purge()

    assert [row.id for row in database.search(schema, SearchRequest({field: 2})).rows] == ["b"]


def test_another_applications_table_is_left_alone(
    backend: CassandraBackend, database: Database
) -> None:
    backend._execute('CREATE TABLE test.theirs ("_id" text PRIMARY KEY, at timestamp)')

    assert "theirs" not in database.tables()
    with pytest.raises(RejectedError, match="microos didn't create"):
        put(database, TableDefinition("theirs", {"total": "integer"}), "a")
    assert list(backend._metadata("theirs").columns) == ["_id", "at"]


def test_a_keyspace_without_a_commit_log_is_rejected(
    backend: CassandraBackend, cassandra: str
) -> None:
    backend._execute(
        "CREATE KEYSPACE volatile WITH durable_writes = false AND replication = "
        "{'class': 'SimpleStrategy', 'replication_factor': 1}"
    )

    with closing(CassandraBackend(cassandra.replace("/test", "/volatile"), 1)) as volatile:
        with pytest.raises(RejectedError, match="durable_writes = true"):
            volatile.identify("first")


def test_a_release_with_faulty_indexes_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = MagicMock()
    hosts = [MagicMock(release_version=version) for version in ("5.0.10", None, "5.0.4")]
    cluster().connect().cluster.metadata.all_hosts.return_value = hosts
    monkeypatch.setattr(_cassandra, "Cluster", cluster)

    with pytest.raises(RejectedError, match=r"Cassandra 5\.0\.4"):
        CassandraBackend("cassandra://db/shop", 1).identify("first")


@pytest.mark.parametrize("certified", [None, "two", "other"], ids=["address", "name", "neither"])
def test_a_certificate_must_have_the_servers_address_or_a_name_from_the_url(
    certified: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cluster(*_: object, ssl_options: dict[str, str] | None, **__: object) -> MagicMock:
        mock = MagicMock()
        mock.connect().execute.return_value = [(1000,)]
        if (ssl_options or {}).get("server_hostname") != certified:
            mismatch = ssl.SSLCertVerificationError("certificate verify failed: mismatch")
            mock.connect.side_effect = NoHostAvailable("no server", {"one": mismatch})
        return mock

    monkeypatch.setattr(_cassandra, "Cluster", cluster)
    backend = CassandraBackend("cassandra+tls://one,two/shop", 1)

    if certified == "other":
        with pytest.raises(NoHostAvailable) as raised:
            backend.time()
        assert backend.classify_error(raised.value) is UnauthorizedError
    else:
        assert backend.time() == 1.0


def test_searches_that_read_too_many_rows_are_rejected(
    cassandra: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_cassandra, "SCAN_ROWS_MAX", 11)
    backend = CassandraBackend(cassandra, 1)
    database = Database("shop", backend, time.time)
    schema = TableDefinition("many", {"customer": "text", "total": "integer"})
    for total in range(12):
        customer = "ann" if total < 5 else "bob"
        data = f'{{"customer":"{customer}","total":{total}}}'
        database.write(schema, f"{total}", data, "create", None, None)

    for search in (
        SearchRequest(order_by="total"),
        SearchRequest({"customer__prefix": "x"}),
    ):
        with pytest.raises(RejectedError, match="add an equality condition"):
            database.search(schema, search)
    found = database.search(schema, SearchRequest({"customer": "ann"}, "total", reverse=True))
    assert [row.id for row in found.rows] == ["4", "3", "2", "1", "0"]
    assert len(database.search(schema, SearchRequest({"customer__in": ["ann", "bob"]})).rows) == 10
    assert database.count(schema, {"total__gte": 1}) == 11

    # Nulls have an index, also in the rows that are older than their column.
    database.write(schema, "none", '{"customer":"cy","total":null}', "create", None, None)
    assert [row.id for row in database.search(schema, SearchRequest({"total": None})).rows] == [
        "none"
    ]
    grown = TableDefinition("many", {"note": "text"})
    assert database.count(grown, {"note": None}) == 13
    backend.close()


def test_a_session_that_opens_after_shutdown_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = MagicMock()
    session = cluster.connect.return_value
    session.cluster, session.execute.return_value = cluster, [(0,)]
    monkeypatch.setattr(_cassandra, "Cluster", MagicMock(return_value=cluster))
    backend = CassandraBackend("cassandra://127.0.0.1/shop", 1)
    backend.close()

    backend.time()

    assert (cluster.connect.call_count, cluster.shutdown.call_count) == (1, 1)


def test_a_bounded_number_of_rows_is_sorted(monkeypatch: pytest.MonkeyPatch) -> None:
    totals = {"a": 2, "b": None, "c": 1, "d": 2}
    rows = [(token, id, 1, 1, NEVER, "{}", totals[id]) for token, id in enumerate("dbca")]
    backend = CassandraBackend("cassandra://db/shop", 1)
    monkeypatch.setattr(backend, "_fetch", lambda *_: rows)

    def search(**options: Any) -> str:
        found = backend.search("orders", RowQuery(now=0, limit=10, **options))
        return "".join(row.id for row in found)

    assert search() == "dbca"
    assert search(order="total") == "cad"
    assert search(order="total", after=(2, "a")) == "d"
    assert search(order="total", reverse=True, after=(2, "d")) == "ac"
    assert search(order="total", defaults={"total": 2}) == "cabd"
    assert search(reverse=True, after=(None, "c")) == "ba"
    monkeypatch.setattr(_cassandra, "SCAN_ROWS_MAX", 3)
    with pytest.raises(RejectedError, match="more than 3 records"):
        search(order="total")
