"""A table that is lost or misplaced never reads as empty, nor an outdated one as current."""

from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import trio

import microos
from microos.db._backends.sql import SQLBackend
from microos.db._serving import service
from microos.errors import RejectedError, UnavailableError
from tests.support.processes import eventually
from tests.support.servers.databases import running, running_pgbouncer, running_standby
from tests.support.servers.tcp_proxy import TcpProxy
from tests.unit.db.served import SERVERS, execute, serving, value_of

pytestmark = pytest.mark.slow


def port_of(url: str) -> int:
    return urlsplit(url).port or 0


@pytest.mark.guarantee("databases", "Lost tables")
async def test_a_dropped_table_is_unavailable_until_restored_or_deregistered(
    tmp_path: Path,
) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    gone = "microos db deregister shop --table stock"
    async with serving(url) as (node, stock):
        await stock.put("book", 3)
        await node.db.table("prices", int, database="shop").put("book", 995)
        with pytest.raises(RejectedError, match="still exists"):
            await node.db.deregister("shop", table="stock")
        execute(url, "ALTER TABLE stock RENAME TO saved")
        with pytest.raises(UnavailableError, match=gone):
            await stock.read("book")

    async with serving(url) as (node, stock):  # This is a new cluster.
        for use in (stock.count, lambda: stock.put("pen", 1), lambda: stock.delete("book")):
            with pytest.raises(UnavailableError, match=gone):
                await use()
        execute(url, "ALTER TABLE saved RENAME TO stock")
        assert await value_of(stock) == 3

        execute(url, "DROP TABLE stock")
        await node.db.deregister("shop", table="stock")
        assert await stock.count() == 0
        assert await node.db.table("prices", int, database="shop").count() == 1


async def test_a_table_from_before_the_catalog_is_protected_without_being_used(
    tmp_path: Path,
) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    with closing(SQLBackend(url, 1)) as backend:
        backend.prepare("stock", {})

    async with serving(url) as (_, stock):
        with trio.fail_after(30.0):
            while len(execute(url, "SELECT _id FROM _database")) < 2:  # noqa: ASYNC110
                await trio.sleep(0.05)
        execute(url, "DROP TABLE stock")
        with pytest.raises(UnavailableError, match="has disappeared"):
            await stock.count()


@pytest.mark.guarantee("databases", "Lost tables")
@pytest.mark.parametrize("kind", SERVERS)
async def test_no_request_reaches_another_server_between_health_checks(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 3600.0)
    with running(kind) as ours, running(kind) as other:
        async with serving(other.url) as (_, stock):
            await stock.put("pen", 1)
        proxy = TcpProxy(port_of(ours.url))
        url = ours.url.replace(f":{port_of(ours.url)}", f":{proxy.port}")
        try:
            async with serving(url) as (_, stock):
                await stock.put("book", 3)
                proxy.server = port_of(other.url)
                ours.stop()
                for _ in range(3):
                    with pytest.raises(UnavailableError):
                        await stock.read("book")
                with pytest.raises(UnavailableError, match="a different database than before"):
                    await stock.put("book", 2)
        finally:
            proxy.stop()


@pytest.mark.srv
async def test_a_new_schema_on_the_search_path_hides_no_table() -> None:
    with running("postgresql") as server:
        async with serving(server.url) as (_, stock):
            await stock.put("book", 3)
        execute(server.url, "CREATE SCHEMA AUTHORIZATION current_user")
        async with serving(server.url) as (_, stock):
            assert await value_of(stock) == 3


@pytest.mark.srv
@pytest.mark.guarantee("databases", "Lost tables")
async def test_a_former_primary_is_used_only_once_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 0.2)

    async def becomes(health: str) -> None:
        with trio.fail_after(30.0):
            while node.db.all()[0].health != health:  # noqa: ASYNC110 - no event reports this
                await trio.sleep(0.05)

    with running("postgresql") as old, running_standby(old) as new:
        port = port_of(old.url)
        url = old.url.replace(f"127.0.0.1:{port}", "")
        url += f"?host=127.0.0.1:{port}&host=127.0.0.1:{port_of(new.url)}"
        standby = f"{new.url}?target_session_attrs=any"
        async with serving(url) as (node, stock):
            await stock.put("book", 3)
            ((written,),) = execute(old.url, "SELECT pg_current_wal_lsn()")
            has_it = f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{written}'"
            eventually(lambda: execute(standby, has_it), "the standby has caught up")
            old.stop()
            execute(standby, "SELECT pg_promote()")
            await stock.put("book", 2)

            # The former primary returns, and comes first in the URL.
            old.start()
            new.stop()
            with pytest.raises(UnavailableError, match="former primary"):
                await stock.read("book")
            new.start()
            assert await value_of(stock) == 2

            new.stop()
            await becomes("critical")
            await node.db.deregister("shop")
            await becomes("passing")
            assert await value_of(stock) == 3


@pytest.mark.srv
@pytest.mark.parametrize("first", ["read", "count", "put"])
async def test_a_former_primary_behind_a_pooler_is_noticed_at_once(
    monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 3600.0)

    def switch(port: int) -> None:
        proxy.stop()  # The pooler's own clients stay connected.
        proxy.server = port
        proxy.start()
        eventually(lambda: execute(pooler.url, "SHOW port")[0][0] == str(port), "it has switched")

    with running("postgresql") as old, running_standby(old) as new, ExitStack() as stack:
        proxy = TcpProxy(port_of(old.url))
        stack.callback(proxy.stop)
        url = old.url.replace(f":{port_of(old.url)}/", f":{proxy.port}/")
        pooler = stack.enter_context(running_pgbouncer(url, "server_login_retry = 0"))
        standby = f"{new.url}?target_session_attrs=any"
        async with serving(pooler.url) as (_, stock):
            await stock.put("book", 3)
            ((written,),) = execute(old.url, "SELECT pg_current_wal_lsn()")
            has_it = f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{written}'"
            eventually(lambda: execute(standby, has_it), "the standby has caught up")
            execute(standby, "SELECT pg_promote()")
            switch(port_of(new.url))
            await stock.put("book", 2)

            switch(port_of(old.url))
            arguments: dict[str, list[object]] = {"read": ["book"], "count": [], "put": ["book", 1]}
            with pytest.raises(UnavailableError, match="former primary"):
                await getattr(stock, first)(*arguments[first])
            switch(port_of(new.url))
            assert await value_of(stock) == 2


@pytest.mark.srv
async def test_statement_based_replication_is_refused_at_startup() -> None:
    with running("mariadb", "--log-bin=binlog", "--binlog-format=STATEMENT") as server:
        async with microos.open() as node:
            with pytest.raises(RejectedError, match="binlog_format"):
                await node.db.serve("shop", server.url)
