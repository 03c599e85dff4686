"""Search engines whose indexes are shaped by others: templates, operators and applications."""

import json
import socket
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import pytest

from microos.db._backends import opensearch as _opensearch
from microos.db._backends.backend import NEVER, open_backend
from microos.db._backends.errors import UncertainWriteError
from microos.db._records.messages import TableDefinition
from microos.db._serving.database import Database
from microos.errors import ConflictError, RejectedError
from tests.support.servers.index_templates import install_log_template, rest

ORDERS = TableDefinition("orders", {"total": "integer", "customer": "text"})


@pytest.fixture(
    params=[
        pytest.param(name, marks=(pytest.mark.srv, pytest.mark.java, pytest.mark.xdist_group(name)))
        for name in ("opensearch", "elasticsearch")
    ]
)
def server(request: pytest.FixtureRequest) -> str:
    url: str = request.getfixturevalue(request.param)
    return url


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A database name that no other test uses."""
    return str(request.node.originalname)


@pytest.fixture
def database(server: str, name: str) -> Iterator[Database]:
    with closing(open_backend(f"{server}/{name}", 1)) as backend:
        yield Database("shop", backend, time.time)


def put(database: Database, id: str, ttl: float | None = None, **value: Any) -> int:
    return database.write(ORDERS, id, json.dumps(value), "put", None, ttl)


def durability(server: str, index: str) -> str:
    (found,) = rest(server, "GET", f"/{index}/_settings?flat_settings").values()
    return str(found["settings"]["index.translog.durability"])


def test_a_missing_index_is_not_empty(server: str, name: str, database: Database) -> None:
    put(database, "a")
    rest(server, "DELETE", f"/{name}-orders.1")

    with pytest.raises(Exception, match="no such index"):
        database.read(ORDERS, "a")


def test_indexes_that_lack_their_aliases_keep_working(
    server: str, name: str, database: Database
) -> None:
    database.backend.identify("first")
    put(database, "a")
    rest(server, "DELETE", f"/{name}-*/_alias/{name}-*")

    restarted = Database("shop", database.backend, time.time)

    assert restarted.backend.identify("second") == "first"
    assert restarted.read(ORDERS, "a") is not None
    put(restarted, "b")
    assert restarted.count(ORDERS, {}) == 2


def test_other_indexes_are_left_alone(server: str, name: str, database: Database) -> None:
    put(database, "a")
    (ours,) = rest(server, "GET", f"/{name}-orders/_mapping").values()
    del ours["mappings"]["properties"]["total"]
    rest(server, "PUT", f"/{name}-orders.1-backup", ours)
    theirs = {"aliases": {f"{name}-products": {}}, "mappings": {"_meta": {"version": 3}}}
    rest(server, "PUT", f"/{name}-products-3", theirs)

    assert database.tables() == {"orders": ORDERS.fields}
    with pytest.raises(RejectedError, match="microos didn't create"):
        database.read(TableDefinition("products", {}), "a")


def test_a_template_adds_no_fields_and_takes_no_durability(
    server: str, name: str, database: Database
) -> None:
    install_log_template(server, name)
    put(database, "a", tags=["not", "a", "string"])

    assert database.tables() == {"orders": ORDERS.fields}
    assert durability(server, f"{name}-orders") == "request"
    with pytest.raises(Exception, match="message"):
        database.read(TableDefinition("orders", {"message": "text"}), "a")


def test_an_index_that_would_discard_the_records_is_rejected(elasticsearch: str, name: str) -> None:
    template = {"mappings": {"_source": {"excludes": ["_d*"]}}}
    body = {"index_patterns": [f"{name}-orders*"], "template": template}
    rest(elasticsearch, "PUT", f"/_index_template/{name}", body)
    database = Database("shop", open_backend(f"{elasticsearch}/{name}", 1), time.time)

    for _ in ("creates the index", "finds it"):
        with pytest.raises(RejectedError, match="`_source` mapping omits '_data'"):
            put(database, "a")


def test_an_index_of_format_6_is_freed_from_its_template(
    server: str, name: str, database: Database
) -> None:
    install_log_template(server, name)
    properties: dict[str, Any] = {
        **{field: {"type": "keyword"} for field in ("_key", "customer")},
        **{field: {"type": "long"} for field in ("_written", "_created", "_expires", "total")},
        "_data": {"type": "keyword", "index": False, "doc_values": False},
    }
    mappings = {
        "_meta": {"table": "orders"},
        "dynamic": False,
        "properties": properties,
        "_source": {"excludes": []},
        "_routing": {"required": False},
    }
    index = {"aliases": {f"{name}-orders": {}}, "mappings": mappings}
    rest(server, "PUT", f"/{name}-orders.1", index)

    put(database, "a", customer="a" * 100, total=1)

    assert durability(server, f"{name}-orders") == "request"
    assert database.count(ORDERS, {"customer": "a" * 100, "total": 1}) == 1


def test_a_write_block_stops_only_writes_and_purges(
    server: str, name: str, database: Database
) -> None:
    database.backend.identify("first")
    put(database, "a", ttl=1000.0)
    rest(server, "PUT", f"/{name}-*/_settings", {"index.blocks.write": True})

    assert database.backend.identify("second") == "first"
    assert Database("shop", database.backend, time.time).read(ORDERS, "a") is not None
    with pytest.raises(Exception, match="blocked"):
        database.backend.purge("orders", NEVER)


def test_a_repeated_write_is_recognized_after_another_has_replaced_it(
    server: str, name: str, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Database("shop", open_backend(f"{server}/{name}", 1), time.time)
    version = put(database, "a", total=1)
    backend: Any = database.backend
    bulk = backend._bulk

    def during_a_failover(actions: Any) -> Any:
        bulk(actions)
        put(other, "a", total=3)
        return bulk(actions)

    monkeypatch.setattr(backend, "_bulk", during_a_failover)

    assert database.write(ORDERS, "a", '{"total":2}', "update", version, None) > version
    assert other.count(ORDERS, {"total": 3}) == 1


@pytest.mark.parametrize("has_failed_over", [True, False])
@pytest.mark.parametrize("operation", ["delete", "update"])
def test_a_conflict_that_leaves_no_record_is_only_certain_on_the_same_primary(
    operation: str, has_failed_over: bool, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = f"gone_{operation}_{has_failed_over}".lower()
    database, other = (
        Database("shop", open_backend(f"{server}/{name}", 1), time.time) for _ in range(2)
    )
    version = put(database, "a", total=1)
    backend: Any = database.backend
    revision = backend._revision

    def lose_the_record(*arguments: Any) -> Any:
        found = revision(*arguments)
        other.delete(ORDERS, "a", None)
        if has_failed_over:  # Reopening an index starts a new primary term, as a failover does.
            rest(server, "POST", f"/{name}-orders.1/_close")
            rest(server, "POST", f"/{name}-orders.1/_open")
        return found

    monkeypatch.setattr(backend, "_revision", lose_the_record)

    with pytest.raises(UncertainWriteError if has_failed_over else ConflictError):
        if operation == "delete":
            database.delete(ORDERS, "a", version)
        else:
            database.write(ORDERS, "a", '{"total":2}', "update", version, None)


def test_opensearch_avoids_a_frozen_server(
    opensearch: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_opensearch, "REQUEST_TIMEOUT", 3.0)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        backend = open_backend(f"{opensearch},127.0.0.1:{frozen.getsockname()[1]}/frozen", 1)
        for _ in range(2):
            with suppress(Exception):
                backend.time()

        assert all(backend.time() for _ in range(4))
