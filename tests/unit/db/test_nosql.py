"""Cassandra and the search engines: passwords, outages and URLs."""

import sys
from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass
from urllib.parse import urlsplit

import pytest
from opensearchpy import OpenSearch

from microos import blocking
from microos._base.security.keyring import format_key
from microos.db._backends.backend import DatabaseBackend, open_backend
from microos.db._serving import service
from microos.errors import ConflictError, RejectedError, UnavailableError
from microos.settings import Settings
from tests.support.app import SETTINGS
from tests.support.processes import eventually
from tests.support.scenarios.databases import known
from tests.support.servers.tcp_proxy import TcpProxy
from tests.support.simulator.scenario import Cluster, run_cluster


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
    proxy = TcpProxy(urlsplit(server).port or 0)
    url = f"{kind}://shop:{{db.shop.password}}@127.0.0.1:{proxy.port}/shop"
    errors: list[str] = []

    def administer(*statements: str) -> None:
        """Execute statements in Cassandra. The search engines accept any password."""
        if kind == "cassandra":
            administrator = open_backend(server, 1)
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
        assert login in proxy.sent
        cluster.crash(0)
        for _ in range(10):
            assert await orders.read("o") is not None
        await known(cluster, "shop", 1)
        await orders.put("o", Order(1))

        proxy.stop()
        with pytest.raises(UnavailableError, match="database 'shop'") as raised:
            await orders.read("o")
        errors.append(str(raised.value))
        proxy.start()
        eventually(is_responding, "the driver has connected again")
        await known(cluster, "shop", 1)
        assert [record.value for record in await orders.search(total=1)] == [Order(1)]

        told = [*errors, *map(repr, cluster.notes), repr(node.members()), repr(node.db.all())]
        assert [text for text in told if "/pw" in text or "%2Fpw" in text] == []

    try:
        run_cluster(scenario, 3, settings=Settings.local(secret=format_key(bytes(32))))
    finally:
        proxy.stop()


@pytest.mark.guarantee("databases", "Failovers")
def test_a_write_that_the_engine_repeats_does_not_conflict_with_itself(
    opensearch: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bulk = OpenSearch.bulk

    def twice(client: OpenSearch, body: object) -> object:
        """This is what the engine does when a primary shard fails before it responds."""
        bulk(client, body=body)
        return bulk(client, body=body)

    monkeypatch.setattr(OpenSearch, "bulk", twice)
    with blocking.open(settings=SETTINGS) as node:
        node.db.serve("shop", f"{opensearch}/repeats")
        orders = node.db.table("orders", Order, database="shop")

        version = orders.create("o", Order(1))
        orders.update("o", Order(2), if_version=version)

        assert orders.count(total=2) == 1
        with pytest.raises(ConflictError):
            orders.create("o", Order(2))


def test_the_elasticsearch_scheme_rejects_opensearch(opensearch: str) -> None:
    with blocking.open(settings=SETTINGS) as node, pytest.raises(RejectedError, match="'shop'"):
        node.db.serve("shop", opensearch.replace("opensearch", "elasticsearch"))


def test_a_url_can_require_tls(cassandra: str) -> None:
    backend = open_backend(cassandra.replace("cassandra:", "cassandra+tls:", 1), 1)
    with pytest.raises(Exception, match="SSL") as rejected:  # The server has no certificate.
        backend.identify("")
    assert backend.classify_error(rejected.value) is UnavailableError


@pytest.mark.parametrize("kind", ["cassandra", "opensearch", "elasticsearch"])
def test_a_missing_driver_is_reported(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, f"microos.db._backends.{kind}", raising=False)
    monkeypatch.setitem(sys.modules, {"opensearch": "opensearchpy"}.get(kind, kind), None)
    with pytest.raises(ImportError, match=f"the `{kind}` extra; run pip install"):
        open_backend(f"{kind}://db/shop", 1)


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("cassandra://shop:secret@db", "must specify the keyspace"),
        ("cassandra://shop:se/cret@db/shop", "for TLS; percent-encode"),
        ("opensearch+tls://shop:secret@db", r"or opensearch\+https://… for TLS"),
        ("opensearch://shop:secret@db:port", "for TLS; percent-encode"),
        ("opensearch://shop:secret@db/Shop", "lowercase letters"),
    ],
)
def test_invalid_urls_are_rejected_without_revealing_their_passwords(
    url: str, problem: str
) -> None:
    if url.startswith("cassandra"):
        pytest.importorskip("cassandra")
    with pytest.raises(ValueError, match=problem) as rejected:
        open_backend(url, 1)
    assert "cret" not in str(rejected.value)
