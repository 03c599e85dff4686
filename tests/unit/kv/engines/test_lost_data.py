"""Data that is lost, misplaced or outdated never passes for a durable bucket's."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
import pytest
import trio

import microos
import microos.blocking
from microos.errors import UnavailableError, UncertainError
from tests.support.app import PATIENCE, SETTINGS
from tests.support.processes import eventually
from tests.support.servers.caches import connect, private, running_cache, running_redis_cluster
from tests.support.servers.databases import Server, running, running_pgbouncer, running_standby
from tests.support.servers.tcp_proxy import TcpProxy
from tests.unit.kv.engines.nodes import STOCK, admin, assert_refuses, opened, stock, until

pytestmark = pytest.mark.srv


def sql(url: str, statement: str) -> Any:
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None  # type: ignore[index]


@pytest.fixture
def database(postgresql: str) -> str:
    name = f"kv_{uuid4().hex}"
    sql(postgresql, f"CREATE DATABASE {name}")
    return f"{postgresql.rpartition('/')[0]}/{name}"


async def assert_lost(node: microos.Node, advice: str = "has no trace of it") -> None:
    for durable in (True, False):
        await assert_refuses(stock(node, durable), advice)
    with pytest.raises(UnavailableError, match=advice):
        await admin(node, "kv.get", bucket="stock", key="book")


@pytest.mark.parametrize(
    "loss",
    [
        "TRUNCATE microos_keys",
        "CREATE SCHEMA AUTHORIZATION CURRENT_USER CREATE TABLE microos_keys (LIKE microos_keys "
        "INCLUDING ALL)",
    ],
)
async def test_a_running_node_notices_that_its_table_is_empty(database: str, loss: str) -> None:
    async with opened({"backend": database}) as node:
        await stock(node).put_many(STOCK)
        sql(database, loss)
        await assert_lost(node)
        assert sql(database, "SELECT count(*) FROM microos_keys") == 0

        # A write that is refused doesn't take the others in its batch with it.
        async def refused() -> None:
            with pytest.raises(UnavailableError, match="has no trace of it"):
                await stock(node).incr("book")

        hits = node.kv.bucket("hits", int, durable=True)
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(refused)
                nursery.start_soon(hits.incr, "home")
        assert await hits.get("home") == 20


async def test_a_bucket_works_again_when_its_rows_are_restored(database: str) -> None:
    async with opened({"backend": database}) as node:
        await stock(node).put_many(STOCK)
        sql(database, "CREATE TABLE dump AS TABLE microos_keys; DROP TABLE microos_keys")
        await assert_lost(node, "is missing")
        async with opened({"backend": database}, seeds=[node.address], client=True):
            await assert_lost(node)
        sql(database, "INSERT INTO microos_keys TABLE dump")
        assert await stock(node).get_many(STOCK) == STOCK


@pytest.mark.parametrize("name", ["redis", "valkey"])
async def test_a_flush_is_noticed_at_once_but_a_cache_may_start_empty(name: str) -> None:
    with running_cache(name) as server, connect(server.url) as client:
        async with opened({"backend": server.url}) as node:
            await stock(node).put_many(STOCK)
            await node.kv.bucket("pages", int).put("home", 1)
            async with stock(node).watch("book") as states:
                await anext(states)
                client.flushall()
                with trio.fail_after(PATIENCE), pytest.raises(UnavailableError, match="no trace"):
                    await anext(states)
            await assert_lost(node)
            assert client.dbsize() == 0
            assert await node.kv.buckets() == ["stock"]
            assert await node.kv.bucket("pages", int).incr("home") == 1

            await admin(node, "kv.move", bucket="stock", destination="engine", discard=True)
            assert await stock(node).incr("book") == 1


async def test_doctor_reports_a_lost_bucket_until_the_loss_is_accepted(database: str) -> None:
    async def lost() -> list[str]:
        findings = await node.monitor.findings(test_network=True, timeout=PATIENCE)
        return [each.subject for each in findings if each.check == "lost_bucket"]

    async with opened({"backend": database}) as node:
        await stock(node).put_many(STOCK)
        assert await lost() == []
        sql(database, "TRUNCATE microos_keys")
        assert await lost() == ["stock"]
        await admin(node, "kv.move", bucket="stock", destination="engine", discard=True)
        assert await lost() == []


def test_a_thread_that_makes_its_own_round_trips_notices_a_flush() -> None:
    with running_cache("redis") as server, connect(server.url) as client:
        with microos.blocking.open(settings=SETTINGS.replace(kv={"backend": server.url})) as node:
            node.wait_ready(PATIENCE)
            bucket = node.kv.bucket("stock", int, durable=True)
            for _ in range(2):  # The server only knows the scripts the second time.
                bucket.put("book", 1, ttl=100)
                assert (bucket.incr("book"), bucket.get("book")) == (2, 2)
                bucket.delete("book")
                assert bucket.get("book") is None
            client.flushall()
            for operation in (bucket.get, bucket.incr, bucket.delete):
                with pytest.raises(UnavailableError, match="has no trace of it"):
                    operation("book")


async def test_a_flushed_redis_cluster_takes_one_uncertain_write_at_most() -> None:
    with running_redis_cluster() as servers:
        async with opened({"backend": servers[0].url}) as node:
            await stock(node).put_many(STOCK)
            for server in servers:
                with connect(server.url) as client:
                    client.flushall()
            with pytest.raises(UncertainError):
                await stock(node).incr("book")
            with pytest.raises(UnavailableError, match="has no trace of it"):
                await stock(node).incr("book")
            await assert_lost(node)


async def test_another_cluster_s_bucket_is_only_used_by_a_new_cluster(redis_url: str) -> None:
    theirs, ours = {"backend": private(redis_url)}, {"backend": private(redis_url)}
    async with opened(theirs) as earlier:
        await stock(earlier).put("book", 1)
    async with opened(theirs) as successor:
        assert await stock(successor).incr("book") == 2

    async with opened(ours) as node, opened(theirs, seeds=[node.address]) as misconfigured:
        await stock(node).put_many(STOCK)
        await assert_lost(misconfigured)
        await admin(misconfigured, "kv.move", bucket="stock", destination="engine", discard=True)
        assert await stock(misconfigured).get("book") == 2


async def test_a_location_that_was_recorded_without_its_marker_gets_one(redis_url: str) -> None:
    ours, theirs = {"backend": private(redis_url)}, {"backend": private(redis_url)}
    async with opened(theirs) as other:
        await stock(other).put("book", 1)
    async with opened(ours) as node, opened(theirs, seeds=[node.address]) as misconfigured:
        await stock(node).put_many(STOCK)
        await node.kv._buckets.durable.relocate("stock", "redis", PATIENCE)  # As in format 6.

        assert await stock(node, durable=False).get_many(STOCK) == STOCK
        await misconfigured.kv.durable_usage(timeout=PATIENCE)
        await assert_lost(misconfigured)


async def test_a_read_on_a_misconfigured_node_locks_nobody_out(redis_url: str) -> None:
    engine = {"backend": private(redis_url)}
    async with opened({}) as node, opened(engine, seeds=[node.address]) as misconfigured:
        assert await stock(misconfigured).get("book") is None
        assert await stock(misconfigured).list_keys() == []
        assert await stock(node).incr("book") == 1
        await assert_refuses(stock(misconfigured), "still in the cluster")


def with_hosts(*servers: Server) -> dict[str, str]:
    hosts = [f"127.0.0.1:{urlsplit(each.url).port}" for each in servers]
    return {"backend": servers[0].url.replace(hosts[0], ",".join(hosts))}


@contextmanager
def primary_and_standby() -> Iterator[tuple[Server, Server]]:
    with running("postgresql") as old, ExitStack() as stack:
        yield old, stack.enter_context(running_standby(old))


async def promote(old: Server, new: Server) -> None:
    position = sql(old.url, "SELECT pg_current_wal_lsn()")
    await until(lambda: sql(new.url, f"SELECT pg_last_wal_replay_lsn() >= '{position}'"))
    assert sql(new.url, "SELECT pg_promote()")


async def test_a_former_primary_is_only_used_if_an_operator_accepts_it(tmp_path: Path) -> None:
    with primary_and_standby() as (old, new):
        async with opened(with_hosts(old, new), data_dir=tmp_path) as node:
            await stock(node).put("book", 100)
            await promote(old, new)
            old.stop()
            assert await stock(node).incr("book", -60) == 40

        old.start()
        async with opened(with_hosts(old, new), data_dir=tmp_path) as node:
            assert await stock(node).incr("book", -1) == 39

        new.stop()
        async with opened(with_hosts(old, new), data_dir=tmp_path) as node:
            for bucket in (stock(node), node.kv.bucket("sessions", int)):
                with pytest.raises(UnavailableError, match=r"former primary.*--discard"):
                    await bucket.incr("book")
            await admin(node, "kv.move", bucket="stock", destination="engine", discard=True)
            assert await stock(node).get("book") == 100


async def test_a_failover_is_remembered_across_settings_and_backups(tmp_path: Path) -> None:
    async def assert_former(node: microos.Node) -> None:
        with pytest.raises(UnavailableError, match="former primary"):
            await stock(node).get("book")

    with primary_and_standby() as (old, new):
        async with opened(with_hosts(old, new), data_dir=tmp_path / "first") as node:
            await stock(node).put("book", 100)
            before = await node.backup()
            await promote(old, new)
            old.stop()
            assert await stock(node).incr("book", -60) == 40
            after = await node.backup()
        old.start()
        new.stop()

        async with opened({"backends": {"stock": old.url}}, data_dir=tmp_path / "first") as node:
            await assert_former(node)
            await node.restore(before)
            await assert_former(node)
        async with opened({"backend": old.url}, data_dir=tmp_path / "second") as node:
            await node.restore(after)
            await assert_former(node)


async def test_only_the_current_primary_answers_behind_a_pooler() -> None:
    def switch(server: Server) -> None:
        proxy.stop()  # The pooler's own clients stay connected.
        proxy.server = urlsplit(server.url).port or 0
        proxy.start()
        eventually(lambda: sql(pooler.url, "SHOW port") == str(proxy.server), "it has switched")

    with primary_and_standby() as (old, new), ExitStack() as stack:
        proxy = TcpProxy(urlsplit(old.url).port or 0)
        stack.callback(proxy.stop)
        url = old.url.replace(f":{proxy.server}/", f":{proxy.port}/")
        pooler = stack.enter_context(running_pgbouncer(url, "server_login_retry = 0"))
        async with opened({"backend": pooler.url}) as node:
            await stock(node).put("book", 100)
            switch(new)
            with pytest.raises(UnavailableError, match=r"primary|read-only"):
                await stock(node).get("book")
            await promote(old, new)
            switch(new)
            assert await stock(node).incr("book", -60) == 40
            switch(old)
            for operation in (stock(node).incr, stock(node).get):
                with pytest.raises(UnavailableError, match="primary"):
                    await operation("book")


@pytest.mark.parametrize("promoted", ["*", "orders"])
async def test_a_server_can_be_split_by_promoting_a_replica(tmp_path: Path, promoted: str) -> None:
    async def count(node: microos.Node) -> list[int]:
        names = ("stock", "orders")
        return [await node.kv.bucket(name, int, durable=True).incr("n") for name in names]

    with primary_and_standby() as (old, new):
        async with opened({"backend": old.url}, data_dir=tmp_path) as node:
            assert await count(node) == [1, 1]
        await promote(old, new)
        other = "stock" if promoted == "*" else "*"
        split = {"backends": {promoted: new.url, other: old.url}}
        for expected in (2, 3, 4):
            async with opened(split, data_dir=tmp_path) as node:
                assert await count(node) == [expected] * 2

        # The original's copy of the orders is outdated, until an operator says otherwise.
        back = {"backends": {"orders": old.url, "stock": old.url, "sessions": new.url}}
        async with opened(back, data_dir=tmp_path) as node:
            with pytest.raises(UnavailableError, match=r"former primary.*--discard"):
                await count(node)
            await admin(node, "kv.move", bucket="orders", destination="engine", discard=True)
        async with opened(back, data_dir=tmp_path) as node:
            await node.kv.bucket("sessions", int).put("a", 1)
            assert await count(node) == [5, 2]


async def test_a_node_that_starts_without_the_standby_only_refuses_durable_reads(
    tmp_path: Path,
) -> None:
    with primary_and_standby() as (primary, standby):
        engine = {"backend": primary.url, "timeout": 2.0}
        async with opened(engine, data_dir=tmp_path) as node:
            await stock(node).put("book", 1)
            await node.kv.bucket("sessions", int).put("a", 1)
        standby.stop()
        sql(primary.url, "ALTER SYSTEM SET synchronous_standby_names = '*'")
        sql(primary.url, "SELECT pg_reload_conf()")
        await until(lambda: sql(primary.url, "SHOW synchronous_standby_names"))
        primary.stop()
        primary.start()

        async with opened(engine, data_dir=tmp_path) as node:
            sessions = node.kv.bucket("sessions", int)
            for durable in (True, False):
                assert await sessions.get("a") == 1
                assert await sessions.list_keys() == ["a"]
                with pytest.raises(UnavailableError, match="synchronous_standby_names"):
                    await stock(node, durable).get("book", timeout=PATIENCE)
                with pytest.raises(UnavailableError, match="synchronous_standby_names"):
                    await stock(node, durable).list_keys(timeout=PATIENCE)


async def test_no_handle_writes_to_a_durable_bucket_without_the_synchronous_standby() -> None:
    with primary_and_standby() as (primary, standby):
        sql(primary.url, "ALTER SYSTEM SET synchronous_commit = 'local'")
        sql(primary.url, "ALTER SYSTEM SET synchronous_standby_names = '*'")
        sql(primary.url, "SELECT pg_reload_conf()")
        state = "SELECT max(sync_state) FROM pg_stat_replication"
        await until(lambda: sql(primary.url, state) == "sync")
        async with opened({"backend": primary.url}) as node:
            await stock(node).put("book", 1)
            standby.stop()
            with pytest.raises(UncertainError):
                await stock(node, durable=False).put("lamp", 1, timeout=3)


async def test_open_connections_leave_a_primary_that_does_not_know_of_its_successor() -> None:
    with primary_and_standby() as (old, new):
        async with opened(with_hosts(old, new)) as node:
            await stock(node).put("book", 100)
            await promote(old, new)
            async with opened(with_hosts(old, new), seeds=[node.address], client=True) as later:
                assert await stock(later).incr("book", -60) == 40
            assert sql(new.url, "SELECT min(counter) FROM microos_keys") == 40
            assert await stock(node).get("book") == 40


async def test_the_name_of_an_emptied_durable_bucket_can_be_reused_on_a_cache(
    tmp_path: Path,
) -> None:
    async with opened({}, data_dir=tmp_path) as node:
        await stock(node).put("book", 40)
        await stock(node).delete("book")

    with running_cache("redis") as server:
        with connect(server.url) as client:
            client.config_set("appendonly", "no")
        async with opened({"backend": server.url}, data_dir=tmp_path) as node:
            await stock(node, durable=False).put("book", 7)

            assert await stock(node, durable=False).get("book") == 7
