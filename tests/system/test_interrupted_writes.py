"""The outcome of a write tells the truth about what was stored, wherever its connection ends.

A proxy interrupts each kind of write at each step: before and after every message, in either
direction. It cuts the connection, cuts the later ones as well, or has the server end the session.
Every attempt has keys of its own, which a second node finally reads without the proxy.
"""

import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from itertools import count, product
from typing import Any

import pytest

from microos import blocking
from microos.errors import (
    ConflictError,
    MicroosError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from tests.support.app import PATIENCE
from tests.support.processes import persistently
from tests.support.servers.caches import connect, running_cache, running_redis_cluster
from tests.support.servers.databases import PASSWORD, USER, Server, running, running_pgbouncer
from tests.support.servers.interruptions import (
    FRAMINGS,
    Fault,
    Interrupter,
    Step,
    soon,
    wait_until_read,
)
from tests.support.servers.tcp_proxy import TcpProxy
from tests.system.outages import kind_of, needs, node_on, port_of, proxied, unreachable

TIMEOUT = 1.0
"""Seconds after which a write gives up on a server that stays unreachable."""

OLD, NEW = 10, 11
"""The values of a key before and after a write. An increment that is applied twice gives 12."""


# The writes.


@dataclass
class Write:
    run: Callable[..., object]
    """Takes the keys, the version that the first one has if it has a value, and `timeout`."""
    before: int | None = OLD
    after: int | None = NEW
    keys: int = 1


class Store:
    """A bucket or a table."""

    def __init__(self, handle: Any) -> None:
        self._handle = handle
        put, delete = partial(handle.put, value=NEW), handle.delete
        self.writes = {
            "put": Write(lambda keys, _, **kw: put(*keys, **kw)),
            "conditional put": Write(lambda keys, old, **kw: put(*keys, if_version=old, **kw)),
            "stale put": Write(lambda keys, old, **kw: put(*keys, if_version=old + 1, **kw)),
            "delete": Write(lambda keys, _, **kw: delete(*keys, **kw), after=None),
            "conditional delete": Write(
                lambda keys, old, **kw: delete(*keys, if_version=old, **kw), after=None
            ),
        }

    def prepare(self, key: str) -> int:
        """Store the old value, and return its version."""
        version: int = self._handle.put(key, OLD, timeout=PATIENCE)
        return version

    def stored(self) -> dict[str, int]:
        return dict(self._handle.scan(timeout=PATIENCE))


class Bucket(Store):
    def __init__(self, node: blocking.Node, *, durable: bool) -> None:
        bucket = node.kv.bucket("stock" if durable else "hits", int, durable=durable)
        super().__init__(bucket)
        self.writes |= {
            "create": Write(
                lambda keys, _, **kw: bucket.put(keys[0], NEW, if_absent=True, **kw), before=None
            ),
            "increment": Write(lambda keys, _, **kw: bucket.incr(keys[0], **kw)),
            "update": Write(
                lambda keys, _, **kw: bucket.update(keys[0], lambda n: n + 1, initial=0, **kw)
            ),
            "batch": Write(
                lambda keys, _, **kw: bucket.put_many(dict.fromkeys(keys, NEW), **kw), keys=3
            ),
        }


class Table(Store):
    def __init__(self, node: blocking.Node) -> None:
        table = node.db.table("interrupted", int, database="shop")
        super().__init__(table)
        self.writes["create"] = Write(
            lambda keys, _, **kw: table.create(keys[0], NEW, **kw), before=None
        )


class Topic(Store):
    """The value of a key is the number of events that have it."""

    def __init__(self, node: blocking.Node) -> None:
        self._node = node
        self._topic = topic = node.events.topic("orders", str)
        write = partial(Write, before=None, after=1)
        self.writes = {
            "publish": write(lambda keys, _, **kw: topic.publish(keys[0], **kw)),
            "batch": write(lambda keys, _, **kw: topic.publish_many(keys, keys=keys, **kw), keys=3),
        }

    def prepare(self, key: str) -> int:
        self._topic.publish(key, timeout=PATIENCE)
        return 0

    def stored(self) -> dict[str, int]:
        return Counter(each.value for each in self._node.events.search("orders", limit=1_000_000))


def stores_of(node: blocking.Node, url: str) -> list[Store]:
    if kind_of(url) == "bucket":
        durabilities = [False] if url.startswith("memcached") else [False, True]
        return [Bucket(node, durable=each) for each in durabilities]
    return [Table(node) if kind_of(url) == "table" else Topic(node)]


# The servers.


@dataclass
class Setup:
    direct_url: str
    url: str
    """The same server, through `proxy`."""
    proxy: TcpProxy
    interrupter: Interrupter
    end_session: Fault | None = None
    """Has the server end a session, once it has handled all that it has received."""


def redis(name: str, request: pytest.FixtureRequest, stack: ExitStack) -> Setup:
    if name == "redis_cluster":
        server, *_ = stack.enter_context(running_redis_cluster())
    else:
        server = stack.enter_context(running_cache(name))
    proxy, url = stack.enter_context(proxied(server))
    admin = stack.enter_context(connect(server.url))

    def end_session(client: socket.socket, session: socket.socket) -> None:
        wait_until_read(session)
        assert admin.client_kill_filter(addr="{}:{}".format(*session.getsockname())) == 1

    ports = {b":%d\r\n" % port_of(server): b":%d\r\n" % proxy.port}
    return Setup(server.url, url, proxy, Interrupter(FRAMINGS["redis"], ports), end_session)


def memcached(name: str, request: pytest.FixtureRequest, stack: ExitStack) -> Setup:
    server = stack.enter_context(running_cache(name))
    proxy, url = stack.enter_context(proxied(server))
    return Setup(server.url, url, proxy, Interrupter(FRAMINGS["memcached"]))


def postgresql(name: str, request: pytest.FixtureRequest, stack: ExitStack) -> Setup:
    import psycopg

    server = stack.enter_context(running("postgresql"))
    admin = stack.enter_context(psycopg.connect(server.url, autocommit=True))

    def end_session(client: socket.socket, session: socket.socket) -> None:
        def select(column: str) -> list[Any]:
            query = f"SELECT {column} FROM pg_stat_activity WHERE client_port = %s"
            return admin.execute(query.encode(), [session.getsockname()[1]]).fetchall()

        wait_until_read(session)
        soon(lambda: select("wait_event") in ([], [("ClientRead",)]), "the session is idle")
        select("pg_terminate_backend(pid)")
        soon(lambda: not select("pid"), "the session has ended")

    # PgBouncer reports the loss of its own connection with an error of its own.
    if name == "pgbouncer":
        proxy, url = stack.enter_context(proxied(stack.enter_context(pgbouncer(server.url))))
    else:
        proxy, url = stack.enter_context(proxied(server))
        if name == "behind_pgbouncer":
            url = stack.enter_context(pgbouncer(url)).url
    scheme = "postgresql:" if name == "postgresql" else "postgres:"
    return Setup(
        server.url.replace("postgresql:", scheme),
        url.replace("postgresql:", scheme),
        proxy,
        Interrupter(FRAMINGS["postgresql"]),
        None if name == "pgbouncer" else end_session,
    )


def pgbouncer(url: str) -> Any:
    return running_pgbouncer(url, "server_login_retry = 0")


def mariadb(name: str, request: pytest.FixtureRequest, stack: ExitStack) -> Setup:
    import pymysql

    server = stack.enter_context(running(name))
    proxy, url = stack.enter_context(proxied(server))
    login: dict[str, Any] = {"user": USER, "password": PASSWORD}
    admin = stack.enter_context(pymysql.connect(host="127.0.0.1", port=port_of(server), **login))
    cursor = admin.cursor()

    def end_session(client: socket.socket, session: socket.socket) -> None:
        def select(column: str) -> list[Any]:
            query = f"SELECT {column} FROM information_schema.processlist WHERE host LIKE %s"
            cursor.execute(query, [f"%:{session.getsockname()[1]}"])
            return [value for (value,) in cursor.fetchall()]

        wait_until_read(session)
        soon(lambda: "Query" not in select("command"), "the session is idle")
        for id in select("id"):
            cursor.execute("KILL %s", [id])
        soon(lambda: not select("id"), "the session has ended")

    return Setup(server.url, url, proxy, Interrupter(FRAMINGS["mysql"]), end_session)


def java_database(name: str, request: pytest.FixtureRequest, stack: ExitStack) -> Setup:
    server: Server = request.getfixturevalue(f"{name}_server")
    proxy, url = stack.enter_context(proxied(server))
    path = "/interrupted"  # The server is shared, and a node gives its database an ID permanently.
    if name == "cassandra":
        from microos.db._backends.cassandra import CassandraBackend

        replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}"
        with closing(CassandraBackend(server.url, 1)) as admin:
            admin._execute(f"CREATE KEYSPACE interrupted WITH replication = {replication}")
        direct_url, url = (each.replace("/test", path) for each in (server.url, url))
        return Setup(direct_url, url, proxy, Interrupter(FRAMINGS[name]))
    return Setup(server.url + path, url + path, proxy, Interrupter(FRAMINGS["http"]))


def kafka(name: str, request: pytest.FixtureRequest, stack: ExitStack) -> Setup:
    server = request.getfixturevalue("kafka_server")
    proxy, url = stack.enter_context(proxied(server))
    direct_url = server.new_url()
    old, new = (b"127.0.0.1" + port.to_bytes(4) for port in (port_of(server), proxy.port))
    url = direct_url.replace(server.url, url) + "&reconnect.backoff.max.ms=100"
    return Setup(direct_url, url, proxy, Interrupter(FRAMINGS["kafka"], {old: new}))


SETUPS = {
    "redis": redis,
    "valkey": redis,
    "redis_cluster": redis,
    "memcached": memcached,
    "postgresql_buckets": postgresql,
    "pgbouncer": postgresql,
    "behind_pgbouncer": postgresql,
    "postgresql": postgresql,
    "mariadb": mariadb,
    "cassandra": java_database,
    "opensearch": java_database,
    "elasticsearch": java_database,
    "kafka": kafka,
}


# The test.


@dataclass
class Attempt:
    """One run of a write, on keys of its own."""

    description: str
    write: Write
    keys: list[str]
    version: int
    error: MicroosError | None = None

    def run(self, timeout: float) -> None:
        try:
            self.write.run(self.keys, self.version, timeout=timeout)
        except (UncertainError, UnavailableError, RejectedError, ConflictError) as error:
            self.error = error.with_traceback(None)

    def verdict(self, stored: dict[str, int]) -> str:
        """Return the kind of outcome, or else what is untrue about it."""
        values = [stored.get(key) for key in self.keys]
        before, after = self.write.before, self.write.after
        if self.error is None:
            verdict, allowed = "success", [after]
        elif isinstance(self.error, UncertainError):
            verdict = f"uncertain and {'stored' if after in values else 'not stored'}"
            allowed = [before, after]
        elif isinstance(self.error, ConflictError):
            verdict, allowed = "conflict", [before]
        else:
            verdict = "unavailable" if isinstance(self.error, UnavailableError) else "rejected"
            allowed = [before]
        if all(value in allowed for value in values):
            return verdict
        return f"{self.description} ended with {self.error!r}, but {values} is stored"


def attempts_on(store: Store, setup: Setup) -> Iterator[Attempt]:
    """Run each write with each fault at each step, and also while the server is unreachable."""
    interrupter = setup.interrupter
    faults = [interrupter.cut, interrupter.cut_all, *filter(None, [setup.end_session])]
    numbers = count()

    def prepare(description: str, write: Write) -> Attempt:
        # In a Redis Cluster, these tags put the first two keys on the server behind the proxy.
        number = next(numbers)
        keys = [f"{{{tag}}}{number}" for tag in "bfa"[: write.keys]]
        # Preparing also lets the node reconnect, so that the steps are those of the write alone.
        versions = [
            persistently(partial(store.prepare, key), "the node has recovered", timeout=PATIENCE)
            for key in (["{b}other"] if write.before is None else keys)
        ]
        return Attempt(description, write, keys, versions[0])

    for name, write in store.writes.items():
        # The first write may be what reveals the outage to the node.
        pair = [prepare(f"{name} without a server", write) for _ in range(2)]
        with unreachable(setup.proxy):
            for attempt in pair:
                attempt.run(TIMEOUT)
        yield from pair

        for fault, is_request, is_after in product(faults, (True, False), (False, True)):
            # Cutting later connections matters to a retry, whichever message was the last one.
            is_outage = fault == interrupter.cut_all
            if is_outage and not is_after:
                continue
            for number in count():
                step = Step(is_request, is_after, number)
                attempt = prepare(f"{name} with {fault.__name__} at {step}", write)
                with interrupter.at(step, fault):
                    attempt.run(TIMEOUT if is_outage else PATIENCE)
                yield attempt
                if not step.was_reached:
                    assert number > 0 or is_outage, f"{step} wasn't reached: {attempt.error!r}"
                    break


@pytest.mark.guarantee("errors", "External engines and databases")
@pytest.mark.linux("/proc")
@pytest.mark.parametrize("name", [*map(needs, SETUPS)])
def test_the_outcome_of_an_interrupted_write_matches_what_was_stored(
    name: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The messages of a health check would be counted as steps.
    monkeypatch.setattr("microos.db._serving.service.CHECK_INTERVAL", 1e6)
    monkeypatch.setattr("microos._kernel.observability.engines.PING_INTERVAL", 1e6)
    verdicts: Counter[str] = Counter()

    with ExitStack() as stack:
        setup = SETUPS[name](name, request, stack)
        setup.proxy.relay = setup.interrupter
        with node_on(setup.url) as node:
            attempts = [[*attempts_on(store, setup)] for store in stores_of(node, setup.url)]
        with node_on(setup.direct_url) as node:
            for store, own_attempts in zip(stores_of(node, setup.url), attempts, strict=True):
                stored = store.stored()
                verdicts.update(each.verdict(stored) for each in own_attempts)

    print(*verdicts.items(), sep="\n")  # Shown if the test fails.
    expected = {"success", "unavailable", "uncertain and stored"}
    if name == "kafka":  # The producer goes on trying for a while after its caller has given up.
        del verdicts["uncertain and not stored"]
    else:
        expected |= {"conflict", "uncertain and not stored"}
    assert verdicts.keys() == expected
