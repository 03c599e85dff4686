"""Every engine and database follows the rule in `microos/_base/failures/engine_errors.py`.

Each real server goes through its faults under load. No operation may be rejected, a write that
raised `UnavailableError` must not have been applied, and the node must recover on its own.
"""

import socket
import sqlite3
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Event
from traceback import format_exception
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import pytest
import sqlalchemy as sa

from microos import blocking
from microos.db import copy_database, outbox_table
from microos.db._backends.cassandra import CassandraBackend
from microos.errors import RejectedError, SettingsError, UnavailableError, UncertainError
from tests.support import processes
from tests.support.app import PATIENCE, SETTINGS
from tests.support.servers.caches import connect, running_cache
from tests.support.servers.databases import PASSWORD, USER, Server, hung, running, running_pgbouncer
from tests.support.servers.tcp_proxy import TcpProxy
from tests.support.servers.unauthorized import unauthorized_server
from tests.system.outages import execute, kind_of, needs, node_on, port_of, proxied, unreachable

WORKERS = 4

TIMEOUT = 1.0
"""Seconds after which an operation gives up. It is fine if a slow machine makes more of them."""

Fault = partial[Any]
"""Returns a context manager, whose `with` block is as long as the fault lasts."""

Setup = Iterator[tuple[str, list[Fault]]]
"""Yields a URL, and the faults that its server can have."""

eventually = partial(processes.eventually, timeout=2 * PATIENCE)


# The same operations on a table, a bucket and a topic.


class Table:
    def __init__(self, node: blocking.Node) -> None:
        self._node = node
        self._table = node.db.table("orders", str, database="shop")

    def write(self, id: str, timeout: float) -> None:
        self._table.create(id, id, timeout=timeout)

    def read(self, id: str) -> None:
        # Without a type, the node relies on the database's own list of tables.
        self._node.db.table("orders", database="shop").read(id, timeout=TIMEOUT)

    def stored(self) -> set[str]:
        return {id for id, _ in self._table.scan()}

    def is_reported_down(self) -> bool:
        return self._node.db.all()[0].health == "critical"


class Engine:
    def __init__(self, node: Any) -> None:
        self._node = node

    def is_reported_down(self) -> bool:
        findings = self._node.monitor.findings(test_network=True)
        return any(each.check == "engine_down" for each in findings)


class Bucket(Engine):
    def write(self, id: str, timeout: float) -> None:
        self._node.kv.bucket("orders").put(id, 1, if_absent=True, timeout=timeout)

    def read(self, id: str) -> None:
        self._node.kv.bucket("orders").get(id, timeout=TIMEOUT)

    def stored(self) -> set[str]:
        return {id for id, _ in self._node.kv.bucket("orders").scan()}


class Topic(Engine):
    def write(self, id: str, timeout: float) -> None:
        self._node.events.topic("orders").publish(id, timeout=timeout)

    def read(self, id: str) -> None:
        """Do nothing, because consumers wait for an outage to end instead of raising."""

    def stored(self) -> set[str]:
        return {event.value for event in self._node.events.search("orders", limit=1_000_000)}


STORES: dict[str, Any] = {"table": Table, "bucket": Bucket, "topic": Topic}


@contextmanager
def opened(url: str) -> Iterator[Table | Bucket | Topic]:
    with node_on(url) as node:
        store: Table | Bucket | Topic = STORES[kind_of(url)](node)
        yield store


class Load:
    """Writes new IDs from several threads, and sorts them by their outcome."""

    def __init__(self, store: Table | Bucket | Topic) -> None:
        self.written: set[str] = set()
        self.unavailable: set[str] = set()
        self.uncertain: set[str] = set()
        self._store = store
        self._stopping = Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(WORKERS) as pool:
            self._workers = [pool.submit(self._work) for _ in range(WORKERS)]
            try:
                yield
            finally:
                self._stopping.set()
        self._raise_unexpected()

    def _work(self) -> None:
        while not self._stopping.wait(0.01):
            id = uuid4().hex
            try:
                self._store.write(id, TIMEOUT)
                self.written.add(id)
            except UnavailableError:
                self.unavailable.add(id)
                self._stopping.wait(0.2)  # Leave the CPU to a server that is restarting.
            except UncertainError:
                self.uncertain.add(id)
            with suppress(UnavailableError):
                self._store.read(id)

    def _raise_unexpected(self) -> None:
        for worker in self._workers:
            if worker.done() and (error := worker.exception()):
                raise AssertionError(f"an operation raised {error!r}") from error

    def _wait_for_more(self, *outcomes: set[str], what: str) -> None:
        target = sum(map(len, outcomes)) + WORKERS

        def has_enough() -> bool:
            self._raise_unexpected()
            return sum(map(len, outcomes)) >= target

        eventually(has_enough, what)

    def wait_for_successes(self) -> None:
        self._wait_for_more(self.written, what="writes succeed")

    def wait_for_failures(self) -> None:
        self._wait_for_more(self.unavailable, self.uncertain, what="writes fail")


# Faults.


@contextmanager
def killed(server: Server) -> Iterator[None]:
    server.kill()
    try:
        yield
    finally:
        server.start()


@contextmanager
def reconfigured(run: Callable[[str], object], change: str, undo: str) -> Iterator[None]:
    run(change)
    try:
        yield
    finally:
        run(undo)


@contextmanager
def responses_replaced(proxy: TcpProxy, status: str) -> Iterator[None]:
    """The server runs each request, but a proxy responds with a page of its own."""
    headers = "Content-Type: text/html\r\nContent-Length: 6\r\nConnection: close"
    proxy.response = f"HTTP/1.1 {status}\r\n{headers}\r\n\r\n<html>".encode()
    yield
    proxy.response = b""


@contextmanager
def restarted_as_standby(server: Server) -> Iterator[None]:
    folder = execute(server, "SHOW data_directory")
    server.stop()
    Path(folder, "standby.signal").touch()
    server.start()
    yield
    assert execute(server, "SELECT pg_promote()")


@contextmanager
def demoted(old: Server, new: Server, proxy: TcpProxy) -> Iterator[None]:
    """The old primary keeps its connections but turns read-only, and its address moves on."""
    if old.url.startswith("mysql"):
        execute(old, "SET GLOBAL read_only = ON")
    else:
        execute(old, "ALTER SYSTEM SET default_transaction_read_only = on")
        execute(old, "SELECT pg_reload_conf()")
        eventually(lambda: execute(old, "SHOW transaction_read_only") == "on", "it is read-only")
        now = execute(old, "SELECT now()")
        earlier = f"SELECT count(*) FROM pg_stat_activity WHERE xact_start < '{now}'"
        eventually(lambda: not execute(old, earlier), "the last writable transactions have ended")
    yield
    copy_database(old.url, new.url)
    id = execute(old, "SELECT _data FROM _database WHERE _id = 'id'")  # A replica has the same ID.
    execute(new, f"UPDATE _database SET _data = '{id}' WHERE _id = 'id'")
    proxy.server = port_of(new)


# Servers.


def sqlite(name: str, request: pytest.FixtureRequest) -> Setup:
    path = request.getfixturevalue("tmp_path") / "shop.db"
    with closing(sqlite3.connect(path, timeout=PATIENCE, isolation_level=None)) as other:
        locked = partial(reconfigured, other.execute, "BEGIN IMMEDIATE", "ROLLBACK")
        yield f"sqlite:///{path}?timeout=0.01", [locked]


def sql_server(name: str, request: pytest.FixtureRequest) -> Setup:
    with running(name) as old, running(name) as new, proxied(old) as (proxy, url):
        faults: list[Fault] = [partial(hung, old), partial(killed, old)]
        if name == "postgresql":
            faults.append(partial(restarted_as_standby, old))
        else:  # `read_only` doesn't apply to administrators.
            for server in (old, new):
                execute(server, f"CREATE USER shop IDENTIFIED BY '{PASSWORD}'")
                execute(server, "GRANT ALL ON test.* TO shop")
            url = url.replace(USER, "shop")
        yield url, [*faults, partial(demoted, old, new, proxy)]


def cassandra(name: str, request: pytest.FixtureRequest) -> Setup:
    server = request.getfixturevalue("cassandra_server")
    replication = "{'class': 'SimpleStrategy', 'replication_factor': %d}"
    keyspace = f"KEYSPACE outages WITH replication = {replication}"
    with closing(CassandraBackend(server.url, 1)) as admin, proxied(server) as (proxy, url):
        admin._execute(f"CREATE {keyspace % 1}")
        no_quorum = partial(
            reconfigured, admin._execute, f"ALTER {keyspace % 3}", f"ALTER {keyspace % 1}"
        )
        faults: list[Fault] = [no_quorum, partial(hung, server), partial(unreachable, proxy)]
        yield url.replace("/test", "/outages"), faults


def search_engine(name: str, request: pytest.FixtureRequest) -> Setup:
    server = request.getfixturevalue(f"{name}_server")

    def administer(command: str) -> None:
        method, path, body = command.split(" ", 2)
        url = f"http://127.0.0.1:{port_of(server)}/outages-orders.1/{path}"
        headers = {"Content-Type": "application/json"}
        call = urllib.request.Request(url, body.encode() or None, headers, method=method)
        urllib.request.urlopen(call, timeout=PATIENCE).close()

    def blocked(block: str) -> Fault:
        command = f'PUT _settings {{"index.blocks.{block}": %s}}'
        return partial(reconfigured, administer, command % "true", command % "false")

    with proxied(server) as (proxy, url):
        statuses = ("200 OK", "502 Bad Gateway", "503 Service Unavailable")
        faults: list[Fault] = [
            blocked("write"),
            blocked("read_only_allow_delete"),  # This is what a full disk causes.
            partial(reconfigured, administer, "POST _close ", "POST _open "),
            *(partial(responses_replaced, proxy, status) for status in statuses),
            partial(hung, server),
            partial(killed, server) if name == "elasticsearch" else partial(unreachable, proxy),
        ]
        yield f"{url}/outages", faults


def redis(name: str, request: pytest.FixtureRequest) -> Setup:
    with running_cache(name) as server, connect(server.url) as admin:
        change = partial(reconfigured, admin.execute_command)
        faults: list[Fault] = [
            partial(
                change, "CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0"
            ),
            partial(change, "REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE"),
            partial(hung, server),
            partial(killed, server),
        ]
        yield server.url, faults


def postgresql_buckets(name: str, request: pytest.FixtureRequest) -> Setup:
    with running("postgresql") as server, ExitStack() as stack:
        url = server.url
        if name == "pgbouncer":
            url = stack.enter_context(running_pgbouncer(url, "server_login_retry = 1")).url
        faults: list[Fault] = [
            partial(fault, server) for fault in (hung, killed, restarted_as_standby)
        ]
        yield url.replace("postgresql:", "postgres:"), faults


def memcached(name: str, request: pytest.FixtureRequest) -> Setup:
    with running_cache(name) as server:
        yield server.url, [partial(hung, server), partial(killed, server)]


def kafka(name: str, request: pytest.FixtureRequest) -> Setup:
    server = request.getfixturevalue("kafka_server")
    yield server.new_url(), [partial(hung, server)]


SETUPS = {
    "sqlite": sqlite,
    "postgresql": sql_server,
    "mariadb": sql_server,
    "cassandra": cassandra,
    "opensearch": search_engine,
    "elasticsearch": search_engine,
    "redis": redis,
    "valkey": redis,
    "memcached": memcached,
    "postgresql_buckets": postgresql_buckets,
    "pgbouncer": postgresql_buckets,
    "kafka": kafka,
}


@pytest.mark.guarantee("errors", "External engines and databases")
@pytest.mark.guarantee("databases", "Durability")
@pytest.mark.guarantee("databases", "Failovers")
@pytest.mark.linux("/proc")
@pytest.mark.parametrize("name", [*map(needs, SETUPS)])
def test_an_outage_or_a_failover_is_never_a_rejection(
    name: str,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO")
    monkeypatch.setattr("microos.db._serving.service.CHECK_INTERVAL", 0.2)
    monkeypatch.setattr("microos._kernel.observability.engines.PING_INTERVAL", 0.2)
    with contextmanager(SETUPS[name])(name, request) as (url, faults), opened(url) as store:
        # Creating a table or a topic takes longer than `TIMEOUT`, and may need several attempts.
        processes.persistently(
            lambda: store.write(uuid4().hex, PATIENCE), "the first write", timeout=PATIENCE
        )
        for fault in faults:
            print(fault)  # Shown if the test fails.
            kind = fault.func
            load = Load(store)

            with load.running():
                load.wait_for_successes()
                with fault():
                    load.wait_for_failures()
                    if kind in (killed, unreachable, restarted_as_standby, demoted):
                        eventually(store.is_reported_down, "the outage is reported")
                        eventually(lambda: load.unavailable, "a write fails definitely")  # noqa: B023
                load.wait_for_successes()
            eventually(lambda: not store.is_reported_down(), "the recovery is reported")

            stored = eventually(store.stored, "everything has been read back")
            assert stored & load.unavailable == set()
            if (name, kind) != ("memcached", killed):
                assert load.written <= stored

    # The node reports an outage once, whereas these libraries would log every request.
    libraries = ("elastic", "opensearch", "urllib3")
    assert [each.message for each in caplog.records if each.name.startswith(libraries)] == []


# Bad input.


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A self-signed certificate and its key in one file. `other.pem`, next to it, is unrelated."""
    folder = tmp_path_factory.mktemp("tls")
    for file in ("server.pem", "other.pem"):
        command = f"openssl req -x509 -nodes -subj /CN={file} -out {file} -keyout {file}"
        command += " -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
        subprocess.run(command.split(), cwd=folder, capture_output=True, check=True)
        (folder / file).chmod(0o600)
    return folder / "server.pem"


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [needs("postgresql"), needs("mariadb"), needs("cassandra"), "opensearch", "elasticsearch"],
)
def test_wrong_credentials_and_untrusted_certificates_fail_at_startup(
    name: str, certificate: Path, request: pytest.FixtureRequest
) -> None:
    other = certificate.with_name("other.pem")
    with ExitStack() as stack:
        if name == "postgresql":
            tls = ["--ssl=on", f"--ssl-cert-file={certificate}", f"--ssl-key-file={certificate}"]
            url = stack.enter_context(running(name, *tls)).url
            untrusted = f"{url}?sslmode=verify-full&sslrootcert={other}"
        elif name == "mariadb":
            tls = [f"--ssl-cert={certificate}", f"--ssl-key={certificate}"]
            url = stack.enter_context(running(name, *tls)).url
            untrusted = f"{url}?ssl_ca={other}"
        else:
            address = stack.enter_context(unauthorized_server(certificate))
            scheme = "cassandra+tls" if name == "cassandra" else f"{name}+https"
            untrusted = f"{scheme}://{USER}:{PASSWORD}@{address}/shop"
            if name == "cassandra":
                url = request.getfixturevalue(name).replace(":cassandra@", f":{PASSWORD}@")
            else:
                url = f"{name}://{USER}:{PASSWORD}@{stack.enter_context(unauthorized_server())}"
        node = stack.enter_context(blocking.open(settings=SETTINGS))
        attempts: dict[str, Callable[[str], object]] = {
            "`url` argument": partial(node.db.serve, "shop")
        }
        if name in ("postgresql", "mariadb"):
            attempts["`sqlalchemy_engine` argument"] = partial(
                node.db.outbox, table=outbox_table(sa.MetaData())
            )

        for wrong, problem in (
            (url.replace(PASSWORD, "hunter2"), "(?i:authentication|access denied)"),
            (untrusted, "certificate verify failed"),
        ):
            for argument, attempt in attempts.items():
                with pytest.raises(RejectedError, match=f"{problem}.*{argument}") as raised:
                    attempt(wrong)
                told = "".join(format_exception(raised.value))
                assert f"{urlsplit(wrong).password}@" not in told
                assert "hunter2" not in told


@pytest.mark.srv
def test_a_wrong_password_is_named_although_another_host_is_down(postgresql: str) -> None:
    address = urlsplit(postgresql)
    hosts = f"host=127.0.0.1:{address.port}&host=127.0.0.1:1"
    with blocking.open(settings=SETTINGS) as node:
        with pytest.raises(RejectedError, match="authentication failed"):
            node.db.serve("shop", f"postgresql://{USER}:hunter2@{address.path}?{hosts}")


@pytest.mark.srv
def test_a_memcached_that_requires_a_login_fails_at_startup(tmp_path: Path) -> None:
    (tmp_path / "users").write_text(f"{USER}:{PASSWORD}\n")
    with running_cache("memcached", "-Y", str(tmp_path / "users")) as server:
        with (
            pytest.raises(SettingsError, match=r"kv\.backend: .*requires a login"),
            opened(server.url),
        ):
            pass


@pytest.mark.srv
def test_a_memcached_with_too_many_connections_does_not_reject_a_scan(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # A ping that closes its connection could make room for the scan.
    monkeypatch.setattr("microos._kernel.observability.engines.PING_INTERVAL", 100 * PATIENCE)
    with running_cache("memcached", "-c", "64", "-t", "1") as server, opened(server.url) as store:
        with ExitStack() as stack:
            for _ in range(64):
                stack.enter_context(socket.create_connection(("127.0.0.1", port_of(server))))
            with pytest.raises(UnavailableError):
                store.stored()
