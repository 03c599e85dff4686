"""Cassandra and the search engines: passwords, outages, and searches that Cassandra rejects."""

from __future__ import annotations

import sys
import time
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count
from threading import Event
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest

from microos import blocking
from microos._security.keyring import format_key
from microos.db import _cassandra as cassandra_module
from microos.db import _service as service
from microos.db._backend import DatabaseBackend, open_backend
from microos.db._cassandra import CassandraBackend
from microos.db._database import Database
from microos.db._messages import SearchRequest, TableDefinition
from microos.errors import RejectedError, UnavailableError, UncertainError
from microos.settings import Settings
from tests.acceptance.test_databases import known
from tests.behavior.app import PATIENCE, SETTINGS
from tests.db.relay import Relay
from tests.proc.processes import eventually
from tests.servers.databases import running
from tests.servers.unauthorized import unauthorized_server
from tests.sim.scenario import Cluster, run_cluster


@dataclass(frozen=True)
class Order:
    total: int


@pytest.fixture
def backends(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[DatabaseBackend]]:
    """The backends that simulated nodes have opened."""
    opened: list[DatabaseBackend] = []

    def open_for_node(url: str, threads: int) -> DatabaseBackend:
        backend = open_backend(url, threads)
        backend.blocks = False  # Simulated time does not wait for other threads.
        opened.append(backend)
        return backend

    monkeypatch.setattr(service, "open_backend", open_for_node)
    yield opened
    for backend in opened:
        backend.close()


@pytest.mark.sim
@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(name, marks=(pytest.mark.srv, pytest.mark.java, pytest.mark.xdist_group(name)))
        for name in ("cassandra", "opensearch", "elasticsearch")
    ],
)
def test_nodes_keep_using_a_server_through_a_password_change_a_crash_and_an_outage(
    kind: str, request: pytest.FixtureRequest, backends: list[DatabaseBackend]
) -> None:
    server = request.getfixturevalue(kind)
    relay = Relay(urlsplit(server).port or 0)
    url = f"{kind}://shop:{{db.shop.password}}@127.0.0.1:{relay.port}/shop"
    errors: list[str] = []

    def administer(*statements: str) -> None:
        """Execute statements in Cassandra. The search engines accept any password."""
        if kind == "cassandra":
            administrator = CassandraBackend(server, 1)
            for statement in statements:
                administrator._execute(statement)
            administrator.close()

    def is_responding() -> bool:
        try:
            backends[-1].tables()
        except Exception as error:
            if backends[-1].classify_error(error) is None:
                raise
            return False
        return True

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[2]
        orders = node.db.table("orders", Order, database="shop")
        administer(
            "CREATE ROLE shop WITH PASSWORD = 'first/pw' AND LOGIN = true",
            "CREATE KEYSPACE shop WITH replication = "
            "{'class': 'SimpleStrategy', 'replication_factor': 1}",
        )
        await node.config.set("db.shop.password", "first/pw", secret=True)
        for number in (0, 1):
            await cluster[number].db.serve("shop", url)
        await known(cluster, "shop", 0, 1)
        await orders.put("o", Order(0))

        administer("ALTER ROLE shop WITH PASSWORD = 'second/pw'")
        await node.config.set("db.shop.password", "second/pw", secret=True)
        await cluster.sleep(10.0)
        login = b"shop\0second/pw" if kind == "cassandra" else b64encode(b"shop:second/pw")
        assert login in relay.sent
        cluster.crash(0)
        for _ in range(10):
            assert await orders.read("o") is not None
        await known(cluster, "shop", 1)
        await orders.put("o", Order(1))

        relay.stop()
        with pytest.raises(UnavailableError, match="database 'shop'") as raised:
            await orders.read("o")
        errors.append(str(raised.value))
        relay.start()
        eventually(is_responding, "the driver has connected again")
        await known(cluster, "shop", 1)
        assert [record.value for record in await orders.search(total=1)] == [Order(1)]

        told = [*errors, *map(repr, cluster.notes), repr(node.members()), repr(node.db.all())]
        assert [text for text in told if "/pw" in text or "%2Fpw" in text] == []

    try:
        run_cluster(scenario, 3, seed=1, settings=Settings.local(secret=format_key(bytes(32))))
    finally:
        relay.stop()


@pytest.mark.srv
@pytest.mark.java
def test_elasticsearch_keeps_acknowledged_writes_when_it_is_killed_under_load(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    monkeypatch.setattr(service, "CHECK_INTERVAL", 0.2)
    outcomes: dict[int, str] = {}
    numbers, stopping = count(), Event()

    def write() -> None:
        while not stopping.is_set():
            number = next(numbers)
            try:
                orders.put(f"{number}", Order(number))
                outcomes[number] = "written"
            except (UnavailableError, UncertainError) as error:
                outcomes[number] = "uncertain" if isinstance(error, UncertainError) else "failed"
                stopping.wait(0.05)

    def numbers_that_were(outcome: str) -> set[int]:
        return {number for number, each in outcomes.copy().items() if each == outcome}

    def wait_for_writes() -> None:
        before = len(numbers_that_were("written"))
        # After a slow restart of the server, the circuit breaker stays open for up to 45 seconds.
        eventually(
            lambda: len(numbers_that_were("written")) > before + 50,
            "writes succeed",
            timeout=PATIENCE,
        )

    with (
        running("elasticsearch") as server,
        blocking.open(settings=SETTINGS.replace(rpc={"timeout": 5.0})) as node,
        ThreadPoolExecutor(8) as pool,
    ):
        node.wait_ready(PATIENCE)
        node.db.serve("shop", server.url)
        orders = node.db.table("orders", Order, database="shop")
        writers = [pool.submit(write) for _ in range(8)]
        try:
            wait_for_writes()
            server.kill()
            eventually(lambda: node.db.all()[0].health == "critical", "health reports the outage")
            with pytest.raises(UnavailableError, match=r"database 'shop'.*Connection refused"):
                orders.read("0")
            server.start()
            wait_for_writes()
        finally:
            stopping.set()
        for writer in writers:
            writer.result()
        eventually(lambda: node.db.all()[0].health != "critical", "health reports the recovery")

        written = numbers_that_were("written")
        assert all(orders.read(f"{number}") for number in written)
        applied = [number for number in numbers_that_were("uncertain") if orders.read(f"{number}")]
        assert orders.count() == len(written) + len(applied)  # The failed writes had no effect.
    assert {record.name for record in caplog.records} == {"microos"}


@pytest.mark.parametrize("kind", ["opensearch", "elasticsearch"])
def test_wrong_credentials_fail_at_startup(kind: str) -> None:
    with unauthorized_server() as address, blocking.open(settings=SETTINGS) as node:
        with pytest.raises(RejectedError, match=r"database 'shop': Authentication.*401") as raised:
            node.db.serve("shop", f"{kind}://shop:hunter2@{address}")
        assert "hunter2" not in str(raised.value)


def test_the_elasticsearch_scheme_rejects_opensearch(opensearch: str) -> None:
    with blocking.open(settings=SETTINGS) as node, pytest.raises(RejectedError, match="'shop'"):
        node.db.serve("shop", opensearch.replace("opensearch", "elasticsearch"))


def test_cassandra_rejects_searches_that_read_too_many_rows(
    cassandra: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cassandra_module, "SCAN_ROWS_MAX", 11)
    backend = open_backend(cassandra, 1)
    database = Database("shop", backend, time.time)
    schema = TableDefinition("many", {"customer": "text", "total": "integer"})
    for total in range(12):
        customer = "ann" if total < 5 else "bob"
        data = f'{{"customer":"{customer}","total":{total}}}'
        database.write(schema, f"{total}", data, "create", None, None)

    for search in (
        SearchRequest(order_by="total"),
        SearchRequest({"customer__prefix": "x"}),
        SearchRequest({"total": None}),
    ):
        with pytest.raises(RejectedError, match="add an equality condition"):
            database.search(schema, search)
    found = database.search(schema, SearchRequest({"customer": "ann"}, "total", reverse=True))
    assert [row.id for row in found.rows] == ["4", "3", "2", "1", "0"]
    assert len(database.search(schema, SearchRequest({"customer__in": ["ann", "bob"]})).rows) == 10
    assert database.count(schema, {"total__gte": 1}) == 11
    backend.close()


def test_a_url_can_require_tls(cassandra: str) -> None:
    backend = open_backend(cassandra.replace("cassandra:", "cassandra+tls:", 1), 1)
    with pytest.raises(Exception, match="SSL") as rejected:  # The server has no certificate.
        backend.identify("")
    assert backend.classify_error(rejected.value) is UnavailableError


def test_a_cassandra_session_that_opens_after_shutdown_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Mock()
    session = cluster.connect.return_value
    session.cluster, session.execute.return_value = cluster, [(0,)]
    monkeypatch.setattr(cassandra_module, "Cluster", Mock(return_value=cluster))
    backend = CassandraBackend("cassandra://127.0.0.1/shop", 1)
    backend.close()

    backend.time()

    assert (cluster.connect.call_count, cluster.shutdown.call_count) == (1, 1)


@pytest.mark.parametrize("kind", ["cassandra", "opensearch", "elasticsearch"])
def test_a_missing_driver_is_reported(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, f"microos.db._{kind}", raising=False)
    monkeypatch.setitem(sys.modules, {"opensearch": "opensearchpy"}.get(kind, kind), None)
    with pytest.raises(ImportError, match=f"the `{kind}` extra; run pip install"):
        open_backend(f"{kind}://db/shop", 1)


def test_invalid_urls_are_rejected_without_revealing_their_passwords() -> None:
    for url, problem in (
        ("cassandra://shop:secret@db", "must specify the keyspace"),
        ("cassandra://shop:se/cret@db/shop", "for TLS; percent-encode"),
        ("opensearch+tls://shop:secret@db", r"or opensearch\+https://… for TLS"),
        ("opensearch://shop:secret@db:port", "for TLS; percent-encode"),
        ("opensearch://shop:secret@db/Shop", "lowercase letters"),
    ):
        with pytest.raises(ValueError, match=problem) as rejected:
            open_backend(url, 1)
        assert "cret" not in str(rejected.value)
