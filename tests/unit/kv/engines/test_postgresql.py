"""What is particular to buckets on PostgreSQL: its table, locks, poolers and failovers."""

import re
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from random import Random
from threading import Barrier
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
import pytest
import trio

from microos._base import limits
from microos.errors import (
    ConflictError,
    RejectedError,
    SettingsError,
    UnavailableError,
)
from microos.kv._engines.backend import BackendWrite
from microos.kv._engines.client import open_bucket_backend
from microos.ring.entry import NO_VERSION, value_of
from tests.support.app import PATIENCE, SETTINGS
from tests.support.processes import eventually, free_port
from tests.support.servers.databases import (
    PASSWORD,
    USER,
    running,
    running_pgbouncer,
    running_standby,
)
from tests.support.servers.tcp_proxy import TcpProxy
from tests.unit.kv.conformance import conform
from tests.unit.kv.engines.nodes import Load, engine_client_of, opened, until

pytestmark = pytest.mark.srv

WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock'"


def sql(url: str, statement: str) -> Any:
    """Run a statement, and return its first value."""
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        row = cursor.fetchone() if cursor.description else None
        return row and row[0]


def backend_of(url: str, timeout: float = PATIENCE) -> Any:
    settings = SETTINGS.replace(kv={"timeout": timeout, "drop_grace": 2 * timeout})
    return open_bucket_backend("kv.backend", url, settings)


def put(name: bytes, value: bytes | None = b"\x01", condition: bytes | None = None) -> BackendWrite:
    return BackendWrite(name, value, uuid4().bytes, 0, condition)


def incr(name: bytes) -> BackendWrite:
    return BackendWrite(name, None, uuid4().bytes, 0, None, amount=1)


@pytest.fixture
def database(postgresql: str) -> str:
    """The URL of an empty database."""
    name = f"kv_{uuid4().hex}"
    sql(postgresql, f"CREATE DATABASE {name}")
    return f"{postgresql.rpartition('/')[0]}/{name}"


@pytest.fixture
def backend(database: str) -> Iterator[Any]:
    with closing(backend_of(database)) as found:
        found.ping()
        yield found


# URLs.


@pytest.mark.parametrize(
    "form",
    [
        "postgres://{login}@127.0.0.1:{port}/postgres?durable=true",
        "postgresql+asyncpg://{login}@127.0.0.1:{port}/postgres?ssl=prefer",
        "postgresql://{login}@127.0.0.1:1,127.0.0.1:{port}/postgres",
        "postgresql://{login}@/postgres?host=127.0.0.1,127.0.0.1&port=1,{port}",
        "postgresql+psycopg://{login}@/postgres?host=127.0.0.1:{port}&host=127.0.0.1:1",
    ],
)
async def test_the_urls_of_libpq_and_sqlalchemy_work(postgresql: str, form: str) -> None:
    url = form.format(login=f"{USER}:{PASSWORD}", port=urlsplit(postgresql).port)
    async with opened({"backend": url}) as node:
        assert await node.kv.bucket("hits", int, durable=True).incr(form) == 1


async def test_a_wrong_url_fails_at_startup_without_showing_the_password(
    postgresql: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def failure(url: str) -> str:
        with pytest.raises(SettingsError, match=r"^kv\.backend: ") as raised:
            async with opened({"backend": url}):
                pass
        assert "hunter2" not in str(raised.value)
        return str(raised.value)

    assert "authentication failed" in await failure(postgresql.replace(PASSWORD, "hunter2"))
    assert "does not exist" in await failure(f"{postgresql}_typo")
    assert "invalid sslmode" in await failure(f"{postgresql}?sslmode=typo")
    for rest in ("a:hunter2/x@h/d", "a:x@hunter2@h/d", "a:hunter2?x@h/d", "h/d?typo=hunter2"):
        assert "invalid URL" in await failure(f"postgresql://{rest}")
    monkeypatch.setitem(sys.modules, "microos.kv._engines.postgresql", None)
    assert "requires the `postgresql` extra" in await failure(postgresql)


# The table.


def test_processes_that_start_together_all_get_the_table(database: str) -> None:
    barrier = Barrier(8)

    def start(_: int) -> Any:
        with closing(backend_of(database)) as backend:
            backend.execute([b"k"])  # This connects.
            barrier.wait(PATIENCE)
            backend.ping()
            return backend.execute([incr(b"k")])[0]

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(start, range(8))) == [bytes([n]) for n in range(1, 9)]


async def test_a_user_who_may_not_create_the_table_is_told_what_to_run(database: str) -> None:
    user = f"app_{uuid4().hex}"
    sql(database, f"CREATE USER {user} PASSWORD '{PASSWORD}'")
    kv = {"backend": database.replace(f"//{USER}:", f"//{user}:")}

    async def statements() -> str:
        with pytest.raises(SettingsError) as raised:
            async with opened(kv):
                pass
        return str(re.findall(r"run: (.*;)", str(raised.value))[0])

    sql(database, await statements())
    sql(database, f"REVOKE DELETE ON microos_keys FROM {user}")
    sql(database, await statements())

    async with opened(kv) as node:
        hits = node.kv.bucket("hits", int, durable=True)
        assert await hits.incr("k") == 1
        sql(database, f"REVOKE INSERT ON microos_keys FROM {user}")
        with pytest.raises(RejectedError, match="permission denied"):
            await hits.incr("new")


def test_the_table_is_created_after_an_outage_but_never_replaced(database: str) -> None:
    port = urlsplit(database).port or 0
    proxy = TcpProxy(port)
    proxy.stop()
    with closing(backend_of(database.replace(f":{port}/", f":{proxy.port}/"))) as backend:
        with pytest.raises(UnavailableError):
            backend.ping()
        proxy.start()
        assert [*map(type, backend.execute([b"k", put(b"k")]))] == [UnavailableError] * 2
        backend.ping()
        assert backend.execute([incr(b"k")]) == [b"\x01"]

        sql(database, "DROP TABLE microos_keys")
        with pytest.raises(SettingsError, match="microos_keys is missing"):
            backend.ping()
        assert "microos_keys is missing" in str(backend.execute([b"k"])[0])
    proxy.stop()


async def test_the_longest_names_fit_in_the_index(database: str) -> None:
    random = Random(0)  # PostgreSQL would compress a repetitive name.
    name = "".join(random.choices("abcdefgh:", k=limits.KV_BUCKET_LENGTH))
    key = b"\xff" + random.randbytes(limits.KV_KEY_MAX - 1)
    async with opened({"backend": database}) as node:
        bucket = node.kv.bucket(name, int)
        await bucket.put_many({key: 1, b"\xfe": 2})
        assert [item async for item in bucket.scan(b"\xff")] == [(key, 1)]
        assert await node.kv.buckets() == [name]


def test_listing_reads_a_few_rows_however_many_there_are(database: str) -> None:
    with closing(backend_of(f"{database}?prefix=p:")) as backend:
        backend.ping()
        rows = "SELECT format('p:b%s:%s', n % 3, n)::bytea, '' FROM generate_series(1, 30000) n"
        sql(database, f"INSERT INTO microos_keys {rows}")
        assert backend.list_buckets(100) == [b"b0", b"b1", b"b2"]
        assert backend.list_names(b"b1:", b"b1:4", 500)[:2] == [b"b1:40", b"b1:400"]

    # A session reports its statistics when it ends.
    table = "FROM pg_stat_user_tables WHERE idx_scan > 0"
    rows_read = f"SELECT seq_tup_read + idx_tup_fetch {table}"
    assert eventually(lambda: sql(database, rows_read), "the session has ended") < 600


async def test_expired_rows_are_purged_except_while_they_are_locked(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos._kernel.observability.engines.PING_INTERVAL", 0.05)
    async with opened({"backend": f"{database}?prefix="}) as node:
        carts = node.kv.bucket("carts", int)
        await carts.put_many({str(number): 1 for number in range(1200)}, ttl=1000.0)
        await carts.put("later", 1, ttl=5000.0)
        await carts.put("never", 1)
        with psycopg.connect(database) as other:
            other.execute("SELECT FROM microos_keys WHERE name = 'carts:7' FOR KEY SHARE")
            sql(database, "UPDATE microos_keys SET expires = expires - interval '1000 s'")
            await until(lambda: sql(database, "SELECT count(*) FROM microos_keys") == 3)
            assert [key async for key, _ in carts.scan()] == ["later", "never"]
        await until(lambda: sql(database, "SELECT count(*) FROM microos_keys") == 2)


def test_an_expired_row_counts_as_absent_before_it_is_purged(database: str, backend: Any) -> None:
    writes = [put(b"b:" + name, b"\x05") for name in (b"add", b"swap", b"incr", b"read")]
    backend.execute(writes)
    sql(database, "UPDATE microos_keys SET expires = now()")
    assert backend.list_buckets(10) == backend.list_names(b"b:", b"", 10) == []

    add, swap = put(b"b:add", condition=NO_VERSION), put(b"b:swap", condition=writes[1].version)
    added, swapped, count, entry = backend.execute([add, swap, incr(b"b:incr"), b"b:read"])

    assert (added, swapped.reason, count, entry) == (add.version, "absent", b"\x01", None)


# Durability.


async def test_durable_writes_wait_for_the_disk_and_need_a_logged_table(
    database: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with opened({"backend": f"{database}?options=-csynchronous_commit%3Doff"}) as node:
        assert "fsync=off" in caplog.text
        column = "synced text DEFAULT current_setting('synchronous_commit')"
        sql(database, f"ALTER TABLE microos_keys ADD {column}")
        stock = node.kv.bucket("stock", durable=True)
        await node.kv.bucket("pages").put("k", 1)
        await stock.put("k", 1)
        synced = sql(database, "SELECT array_agg(synced ORDER BY name) FROM microos_keys")
        assert synced == ["on", "off", "on"]  # The first is the marker of `stock`.

        sql(database, "ALTER TABLE microos_keys SET UNLOGGED")
        engine_client_of(node).backend.ping()
        with pytest.raises(RejectedError, match="SET LOGGED"):
            await stock.put("k", 2)


# Batches.


def test_the_writes_of_one_key_in_a_batch_see_each_other(backend: Any) -> None:
    first, second = put(b"k", b"\x05", NO_VERSION), put(b"k", b"\x09", NO_VERSION)

    results = backend.execute([first, second, incr(b"k"), incr(b"k"), put(b"k", None), incr(b"k")])

    assert isinstance(results[1], ConflictError)
    assert results[1].facts["version"] == int.from_bytes(first.version)
    assert [results[0], *results[2:4], results[5]] == [first.version, b"\x06", b"\x07", b"\x01"]


def test_a_locked_or_invalid_key_fails_alone(database: str, backend: Any) -> None:
    backend.execute([put(b"locked")])
    sql(database, "ALTER TABLE microos_keys ADD CHECK (counter <> 13)")
    with psycopg.connect(database) as other:
        other.execute("SELECT FROM microos_keys FOR UPDATE")
        first, invalid, locked, entry, last = backend.execute(
            [incr(b"a"), put(b"b", b"\x0d"), incr(b"locked"), b"locked", incr(b"z")]
        )

    assert (type(invalid), type(locked)) == (RejectedError, UnavailableError)
    assert first == last == value_of(entry) == b"\x01"
    assert [*map(value_of, backend.execute([b"a", b"locked", b"z"]))] == [b"\x01"] * 3


def test_batches_neither_deadlock_nor_fail_to_serialize(database: str) -> None:
    url = f"{database}?options=-cdefault_transaction_isolation%3Dserializable"
    backend = backend_of(url)

    def write(seed: int) -> None:
        random = Random(seed)
        for _ in range(20):
            batch = [incr(b"n%d" % n) for n in range(5)]
            batch += [put(b"k%d" % n, random.choice([None, b"\x01"])) for n in range(5)]
            random.shuffle(batch)
            assert {*map(type, backend.execute(batch))} == {bytes}

    with closing(backend), ThreadPoolExecutor(4) as pool:
        backend.ping()
        list(pool.map(write, range(4)))
        assert value_of(backend.execute([b"n0"])[0]) == bytes([80])


def test_a_batch_whose_session_is_terminated_is_known_to_have_failed(
    database: str, backend: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "_lock_timeout", PATIENCE)
    with ThreadPoolExecutor(1) as pool, psycopg.connect(database) as other:
        other.execute("LOCK microos_keys")
        results = pool.submit(backend.execute, [incr(b"a"), incr(b"b")])
        pid = eventually(lambda: sql(database, WAITING), "the batch waits for the lock")
        sql(database, f"SELECT pg_terminate_backend({pid})")
        assert [*map(type, results.result())] == [UnavailableError] * 2
    assert backend.execute([b"a", b"b"]) == [None, None]


# Poolers and failovers.


async def test_buckets_conform_behind_pgbouncer_and_leave_its_sessions_alone(database: str) -> None:
    state = """SELECT ARRAY(SELECT name FROM pg_settings WHERE source = 'session'
        AND name <> 'application_name' UNION SELECT name FROM pg_prepared_statements
        UNION SELECT locktype FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())
    """
    with running_pgbouncer(database, "default_pool_size = 1") as pooler:
        async with opened({"backend": pooler.url}) as node:
            await conform(lambda *args, **options: node.kv.bucket(*args, durable=True, **options))
            load = Load(node.kv.bucket("hits", int))
            async with load.running():
                engine_client_of(node).backend.ping()
            await load.check()
            assert load.errors == 0

            with psycopg.connect(database) as other:
                other.execute("SELECT FROM microos_keys FOR UPDATE")
                with pytest.raises(UnavailableError, match="has locked the key"):
                    await load.bucket.incr("k0", timeout=PATIENCE)
            await load.bucket.incr("k0")
            assert sql(pooler.url, state) == []


@pytest.mark.linux("/proc")
async def test_durable_buckets_survive_a_crash_and_a_failover() -> None:
    with running("postgresql") as old, ExitStack() as stack:
        new = stack.enter_context(running_standby(old))
        sql(old.url, "ALTER SYSTEM SET synchronous_standby_names = '*'")
        sql(old.url, "SELECT pg_reload_conf()")
        await until(lambda: sql(old.url, "SELECT sync_state FROM pg_stat_replication") == "sync")
        hosts = f"127.0.0.1:{free_port()},127.0.0.1:{urlsplit(new.url).port}"
        async with opened({"backend": old.url.replace("@", f"@{hosts},")}) as node:
            load = Load(node.kv.bucket("hits", int, durable=True))
            async with load.running():
                old.kill()
                await trio.to_thread.run_sync(old.start)
                await load.progress()

                old.kill()
                with pytest.raises(UnavailableError):  # The standby has the key, but may lag.
                    await load.bucket.get("k0")
                assert sql(new.url, "SELECT pg_promote()")
            await load.check()


def test_an_open_connection_serves_no_reads_once_its_server_is_read_only() -> None:
    with running("postgresql") as server, closing(backend_of(server.url)) as backend:
        backend.ping()
        assert backend.execute([b"k"]) == [None]
        sql(server.url, "ALTER SYSTEM SET default_transaction_read_only = on")
        sql(server.url, "SELECT pg_reload_conf()")
        eventually(lambda: "read-only" in str(backend.execute([b"k"])[0]), "reads fail")
        with pytest.raises(UnavailableError, match="read-only"):
            backend.list_buckets(1)
