"""What buckets and tables make of a commit on a SQL server: its errors, standbys and poolers."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import Any
from uuid import uuid4

import psycopg
import pytest
import sqlalchemy as sa

from microos import blocking
from microos.db import outbox_table
from microos.db._backends.backend import (
    MUST_NOT_EXIST,
    NEVER,
    RowQuery,
    RowWrite,
    StoredRow,
    open_backend,
)
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError
from microos.kv._engines.backend import BackendWrite
from microos.kv._engines.client import open_bucket_backend
from tests.support.app import PATIENCE, SETTINGS
from tests.support.processes import eventually
from tests.support.servers.databases import Server, running, running_pgbouncer, running_standby
from tests.support.servers.tcp_proxy import TcpProxy

pytestmark = [pytest.mark.srv, pytest.mark.slow]

WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


def sql(url: str, statement: str) -> Any:
    """Run a statement that doesn't wait for standbys, and return its first value."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("SET synchronous_commit = local")
        cursor = connection.execute(statement)
        row = cursor.fetchone() if cursor.description else None
        return row and row[0]


def configure(server: Server, name: str, value: str) -> None:
    sql(server.url, f"ALTER SYSTEM SET {name} = '{value}'")
    sql(server.url, "SELECT pg_reload_conf()")
    eventually(lambda: sql(server.url, f"SHOW {name}") == value, f"{name} has changed")


def waiting(server: Server) -> int:
    return int(sql(server.url, f"SELECT count(*) {WAITING}"))


class Keys:
    """One process's adapter for durable buckets."""

    table = "microos_keys"

    def __init__(self, url: str, timeout: float = PATIENCE) -> None:
        settings = SETTINGS.replace(kv={"timeout": timeout, "drop_grace": 2 * timeout})
        self.backend: Any = open_bucket_backend("kv.backend", url, settings)

    def prepare(self) -> None:
        self.backend.ping()

    def write(self, name: str, value: bytes | None = b"\x01") -> None:
        self._run(BackendWrite(name.encode(), value, uuid4().bytes, 0, None, is_durable=True))

    def has(self, name: str) -> bool:
        return self._run(name.encode()) is not None

    def _run(self, operation: object) -> object:
        (result,) = self.backend.execute([operation])
        if isinstance(result, MicroosError):
            raise result
        return result

    def close(self) -> None:
        self.backend.close()


class Rows:
    """One process's adapter for tables, whose connections are also those of outboxes."""

    table = "orders"

    def __init__(self, url: str) -> None:
        self.backend: Any = open_backend(url, 2)

    def prepare(self) -> None:
        self.backend.prepare(self.table, {})

    def write(self, name: str) -> None:
        row = StoredRow(name, 1, 1, NEVER, "{}")
        with self.classified():
            assert self.backend.write([RowWrite(self.table, row, {}, MUST_NOT_EXIST)])

    def has(self, name: str) -> bool:
        with self.classified():
            return self.backend.read(self.table, name) is not None

    @contextmanager
    def classified(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            raise self.backend.classify_error(error)(str(error)) from error

    def close(self) -> None:
        self.backend.close()


Store = Keys | Rows
each_store = pytest.mark.parametrize("kind", [Keys, Rows])


@pytest.fixture
def primary() -> Iterator[Server]:
    """A server whose defaults would skip, hide or cut short the wait for a standby."""
    options = ["--client-min-messages=error", "--statement-timeout=1s"]
    with running("postgresql", *options) as server:
        yield server


@pytest.fixture
def standby(primary: Server) -> Iterator[Server]:
    with running_standby(primary) as server:
        configure(primary, "synchronous_standby_names", "*")
        state = "SELECT sync_state FROM pg_stat_replication"
        eventually(lambda: sql(primary.url, state) == "sync", "the standby is synchronous")
        yield server


@contextmanager
def started(kind: Callable[..., Any], *arguments: object) -> Iterator[Any]:
    with closing(kind(*arguments)) as store:
        store.prepare()
        store.write(uuid4().hex)
        yield store


# Errors.


@each_store
@pytest.mark.parametrize(
    ("during_commit", "expected"),
    [
        ("RAISE serialization_failure", UnavailableError),
        ("RAISE statement_completion_unknown", UncertainError),
    ],
)
def test_only_a_definite_rollback_of_a_commit_is_safe_to_retry(
    primary: Server, kind: type[Store], during_commit: str, expected: type[Exception]
) -> None:
    with started(kind, primary.url) as store:
        sql(
            primary.url,
            f"CREATE FUNCTION fail() RETURNS trigger AS 'BEGIN {during_commit}; END' "
            f"LANGUAGE plpgsql; CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON {kind.table} "
            "INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fail()",
        )
        with pytest.raises(expected):
            store.write("a")
        assert not store.has("a")


@each_store
def test_a_commit_that_outlives_its_session_is_not_denied(kind: type[Store]) -> None:
    # The server only delays a commit that it is going to sync.
    options = ["--fsync=on", "--commit-delay=100000", "--commit-siblings=0"]
    committing = (
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity "
        "WHERE query = 'COMMIT' AND state = 'active'"
    )
    with (
        running("postgresql", *options) as server,
        started(kind, server.url) as store,
        psycopg.connect(server.url, autocommit=True) as operator,
        ThreadPoolExecutor(1) as pool,
    ):
        terminated = 0
        while terminated < 3:
            name = uuid4().hex
            write = pool.submit(store.write, name)
            while not write.done():
                if operator.execute(committing).fetchone() != (0,):
                    terminated += 1
                    break
            error = write.exception()
            eventually(lambda: not store.has("a"), "it has reconnected")
            if not isinstance(error, UncertainError):
                assert store.has(name) == (error is None)


# Synchronous standbys.


@each_store
@pytest.mark.parametrize("level", ["off", "local"])
def test_a_write_waits_for_the_standby_whatever_the_defaults(
    primary: Server, standby: Server, kind: type[Store], level: str
) -> None:
    url = f"{primary.url}?options=-csynchronous_commit%3D{level}"
    with started(kind, url) as store, ThreadPoolExecutor(1) as pool:
        standby.stop()
        write = pool.submit(store.write, "a")
        past_timeout = f"SELECT count(*) {WAITING} AND query_start < now() - interval '1.2 s'"
        eventually(lambda: write.done() or sql(primary.url, past_timeout), "the commit waits")
        assert not write.done()
        assert not store.has("a")

        standby.start()
        write.result()
        assert store.has("a")


@each_store
@pytest.mark.parametrize("ending", ["cancel", "terminate", "restart"])
def test_a_write_that_stops_waiting_is_uncertain_and_unreadable_until_the_standby_has_it(
    primary: Server, standby: Server, kind: type[Store], ending: str
) -> None:
    with started(kind, primary.url) as store, ThreadPoolExecutor(1) as pool:
        standby.stop()
        write = pool.submit(store.write, "a")
        eventually(lambda: waiting(primary), "the commit waits")
        if ending == "restart":
            primary.stop()
            primary.start()
        else:
            sql(primary.url, f"SELECT pg_{ending}_backend(pid) {WAITING}")
        assert isinstance(write.exception(), UncertainError)

        with closing(Keys(primary.url, 1.0) if kind is Keys else Rows(primary.url)) as newcomer:
            for each in (newcomer, store):
                with pytest.raises(UnavailableError, match="synchronous_standby_names"):
                    each.has("a")
        standby.start()
        eventually(lambda: store.has("a"), "the write is readable")


def test_writes_that_time_out_stay_invisible_and_do_not_pile_up(
    primary: Server, standby: Server
) -> None:
    with started(Keys, primary.url, 1.0) as store:
        standby.stop()
        with pytest.raises(UncertainError):
            store.write("a")
        for name in "bcd":
            with pytest.raises(UnavailableError, match="synchronous_standby_names"):
                store.write(name)
            with closing(Keys(primary.url, 1.0)) as newcomer, pytest.raises(UnavailableError):
                newcomer.has("a")
        assert waiting(primary) == 2
        assert not store.has("a")

        sql(primary.url, f"SELECT pg_terminate_backend(pid, 10000) {WAITING}")
        with pytest.raises(UnavailableError, match="synchronous_standby_names"):
            store.has("a")

        standby.start()
        eventually(lambda: store.has("a"), "the write is readable")
        store.write("e")
        assert [name for name in "abcde" if store.has(name)] == ["a", "e"]


def test_a_delete_that_finds_nothing_still_waits_for_the_standby(
    primary: Server, standby: Server
) -> None:
    with started(Keys, primary.url, 1.0) as store:
        store.write("a")
        standby.stop()
        sql(primary.url, "DELETE FROM microos_keys")
        with pytest.raises(UncertainError):
            store.write("a", None)


def test_a_standby_serves_no_records_even_if_the_url_allows_it(
    primary: Server, standby: Server
) -> None:
    with started(Rows, primary.url):
        pass
    with closing(Rows(f"{standby.url}?target_session_attrs=any")) as store:
        with pytest.raises(UnavailableError, match="read-only"), store.classified():
            store.backend.count("orders", RowQuery(now=0, limit=1))
        eventually(lambda: sql(standby.url, "SELECT to_regclass('orders')"), "it has the table")
        with pytest.raises(UnavailableError, match="read-only"):
            store.has("a")


# Poolers and defaults.


def test_a_timeout_sends_no_cancel_request(primary: Server, standby: Server) -> None:
    port = sa.make_url(primary.url).port or 0
    cancel_request_code = (80877102).to_bytes(4)
    with ExitStack() as stack:
        proxy = TcpProxy(port)
        stack.callback(proxy.stop)
        url = primary.url.replace(f":{port}/", f":{proxy.port}/")
        store = stack.enter_context(started(Keys, url, 1.0))
        standby.stop()
        with pytest.raises(UncertainError):
            store.write("a")
        assert cancel_request_code not in proxy.sent


def test_statement_pooling_works_for_buckets_and_is_refused_for_tables(primary: Server) -> None:
    with running_pgbouncer(primary.url, "pool_mode = statement") as pooler:
        with started(Keys, pooler.url, 1.0) as store, psycopg.connect(primary.url) as other:
            store.write("locked")
            other.execute("SELECT FROM microos_keys FOR UPDATE")
            for _ in range(5):  # PgBouncer only sometimes passes the server's error on.
                with pytest.raises(UnavailableError, match="nothing was changed"):
                    store.write("locked")
            assert store.has("locked")

        with blocking.open(settings=SETTINGS) as node:
            with pytest.raises(RejectedError, match="pool_mode = transaction"):
                node.db.serve("shop", pooler.url)
            with pytest.raises(RejectedError, match="pool_mode = transaction"):
                node.db.outbox(pooler.url, outbox_table(sa.MetaData()))


def test_tables_use_read_committed_whatever_the_default(unusual_postgresql: str) -> None:
    query = "SHOW transaction_isolation"
    with closing(Rows(unusual_postgresql)) as store:
        assert store.backend.fetch(query, ()) == [("read committed",)]
        with store.backend.transaction() as connection:
            assert connection.exec_driver_sql(query).scalar() == "read committed"


def test_tables_need_a_database_that_can_store_any_text(postgresql: str) -> None:
    server, _, _ = postgresql.rpartition("/")
    name = f"latin_{uuid4().hex}"
    sql(postgresql, f"CREATE DATABASE {name} ENCODING LATIN1 TEMPLATE template0")
    with blocking.open(settings=SETTINGS) as node:
        with pytest.raises(RejectedError, match="server_encoding"):
            node.db.serve("shop", f"{server}/{name}")
    with started(Rows, f"{postgresql}?client_encoding=LATIN1") as store:
        store.write(f"🙂{name}")
        assert store.has(f"🙂{name}")


def test_a_commit_that_mariadb_refuses_as_read_only_had_no_effect() -> None:
    with running("mariadb") as server, started(Rows, server.url) as operator:
        operator.backend.fetch("CREATE USER shop IDENTIFIED BY 'secret'", ())
        operator.backend.fetch("GRANT ALL ON test.* TO shop", ())
        with (
            closing(Rows(server.url.replace("//microos:", "//shop:"))) as store,
            pytest.raises(UnavailableError, match="read-only"),
            store.classified(),
            store.backend.transaction() as connection,
        ):
            connection.exec_driver_sql("DELETE FROM orders")
            operator.backend.fetch("SET GLOBAL read_only = ON", ())
        operator.backend.needs_primary = False
        assert operator.backend.fetch("SELECT count(*) FROM orders", ()) == [(1,)]


@pytest.mark.parametrize("operation", ["read", "count", "write"])
def test_mariadb_is_left_as_soon_as_it_turns_read_only(operation: str) -> None:
    with running("mariadb") as server, started(Rows, server.url) as administrator:
        operations = {
            "read": lambda: administrator.has("a"),
            "count": lambda: administrator.backend.count("orders", RowQuery(now=0, limit=9)),
            "write": lambda: administrator.write("a"),
        }
        administrator.backend.fetch("SET GLOBAL read_only = ON", ())
        with pytest.raises((ConnectionError, UnavailableError), match="read-only"):
            operations[operation]()
        administrator.backend.needs_primary = False
        assert not administrator.has("a")
