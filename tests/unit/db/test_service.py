"""The database service of a node, with real files and threads."""

import threading
from pathlib import Path

import pytest
import trio

import microos
from microos.db._backends.sql import SQLBackend
from microos.db._records.messages import TableDefinition
from microos.db._serving import service
from microos.db._serving.database import Database
from microos.errors import RejectedError, UnavailableError


async def test_another_file_is_rejected_until_the_name_is_deregistered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "shop.db"
    monkeypatch.setattr(service, "CHECK_INTERVAL", 0.1)

    async def becomes(health: str) -> None:
        while node.db.all()[0].health != health:  # noqa: ASYNC110 - no event reports this
            await trio.sleep(0.05)

    async def replace() -> None:
        await becomes("critical")
        with pytest.raises(UnavailableError, match="a different database than before"):
            await orders.count()
        await node.db.deregister("shop")
        await becomes("passing")
        assert await orders.count() == 0

    with trio.fail_after(30.0):
        async with microos.open() as node:
            await node.wait_ready()
            orders = node.db.table("orders", dict[str, int], database="shop")
            known = {
                "shop": service.DatabaseAssignment("lost while the node was stopped", node.name)
            }
            await service.assignments(node.config).update(lambda _: known)
            await node.db.serve("shop", f"sqlite:///{file}")
            await replace()

            await orders.create("o-1", {})
            with pytest.raises(RejectedError, match="is still served"):
                await node.db.deregister("shop")
            file.unlink()
            await replace()


@pytest.mark.slow
async def test_a_health_check_does_not_wait_for_slow_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "CHECK_INTERVAL", 0.01)
    started, end, checks = threading.Event(), threading.Event(), list[None]()

    def read(self: Database, schema: TableDefinition, id: str) -> None:
        started.set()
        assert end.wait(30.0)

    def purge(self: Database) -> None:
        checks.append(None)

    monkeypatch.setattr(Database, "read", read)
    monkeypatch.setattr(Database, "purge", purge)
    with trio.fail_after(30.0):
        async with microos.open() as node, trio.open_nursery() as nursery:
            await node.wait_ready()
            await node.db.serve("shop", f"sqlite:///{tmp_path}/shop.db", threads=1)
            table = node.db.table("orders", dict[str, int], database="shop")
            nursery.start_soon(table.read, "o-1")
            await trio.to_thread.run_sync(started.wait)
            before = len(checks)
            while len(checks) < before + 2:  # noqa: ASYNC110 - no event reports this
                await trio.sleep(0.01)
            end.set()


@pytest.mark.slow
async def test_cancelling_serve_releases_the_name_and_closes_the_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connecting, may_connect, closed = threading.Event(), threading.Event(), threading.Event()

    def identify(self: SQLBackend, proposed: str) -> str:
        connecting.set()
        assert may_connect.wait(30.0)
        return proposed

    url = f"sqlite:///{tmp_path}/shop.db"
    with trio.fail_after(30.0):
        async with microos.open() as node:
            await node.wait_ready()
            with monkeypatch.context() as patch:
                patch.setattr(SQLBackend, "identify", identify)
                patch.setattr(SQLBackend, "close", lambda self: closed.set())
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(node.db.serve, "shop", url)
                    assert await trio.to_thread.run_sync(connecting.wait, 10.0)
                    nursery.cancel_scope.cancel()
                assert node.db.all() == ()
                may_connect.set()
                was_closed = await trio.to_thread.run_sync(closed.wait, 10.0)

            await node.db.serve("shop", url)
            assert await node.db.table("orders", dict[str, int], database="shop").count() == 0
            assert was_closed


async def test_the_error_for_an_invalid_name_quotes_it() -> None:
    async with microos.open() as node:
        with pytest.raises(ValueError, match=r"name 'my shop': .*underscores"):
            await node.db.serve("my shop", "sqlite://")
