"""A durable bucket only answers where its keys are, whatever the settings say."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest

import microos
from microos.errors import ConflictError, RejectedError, UnavailableError
from microos.kv._engines.move import BucketMove
from tests.support.app import PATIENCE
from tests.support.processes import free_port
from tests.support.servers.caches import private
from tests.unit.kv.engines.nodes import STOCK, admin, assert_refuses, opened, stock

pytestmark = pytest.mark.srv


@asynccontextmanager
async def before_and_after(engine: str) -> AsyncIterator[tuple[microos.Node, microos.Node]]:
    """Return two members of a cluster, of which only the second has the engine in its settings."""
    async with opened({}) as old, opened({"backend": private(engine)}, seeds=[old.address]) as new:
        yield old, new


async def test_only_the_side_that_has_the_keys_answers(redis_url: str) -> None:
    async with before_and_after(redis_url) as (old, new):
        await stock(old).put_many(STOCK)
        for durable in (True, False):
            await assert_refuses(stock(new, durable), "run `microos kv move stock engine`")

        await admin(new, "kv.move", bucket="stock", destination="engine")
        assert await stock(new).get_many(STOCK) == STOCK
        await assert_refuses(stock(old), "its keys are on redis")

        await admin(new, "kv.move", bucket="stock", destination="cluster")
        assert await stock(old).get_many(STOCK) == STOCK
        await assert_refuses(stock(new), "still in the cluster")


async def test_neither_side_answers_after_an_interrupted_move(
    redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos.kv._engines.move.BATCH_SIZE", 1)
    async with before_and_after(redis_url) as (old, new):
        await stock(old).put_many(STOCK)
        move_batch = BucketMove.move_batch

        async def move_only_one(move: BucketMove) -> bool:
            await move_batch(move)
            raise UnavailableError("interrupted")

        with monkeypatch.context() as patch, pytest.raises(UnavailableError, match="interrupted"):
            patch.setattr(BucketMove, "move_batch", move_only_one)
            await admin(new, "kv.move", bucket="stock", destination="engine")
        for node in (old, new):
            await assert_refuses(stock(node), "in both the cluster and redis")

        await admin(new, "kv.move", bucket="stock", destination="engine")
        assert await stock(new).get_many(STOCK) == STOCK


async def test_a_bucket_that_began_on_an_engine_is_missed_after_a_restart_without_it(
    redis_url: str, postgresql: str, tmp_path: Path
) -> None:
    async with opened({"backend": private(redis_url)}, data_dir=tmp_path) as node:
        await stock(node).put_many(STOCK)
    async with opened({"backend": private(postgresql)}, data_dir=tmp_path) as node:
        await assert_refuses(stock(node), "its keys are on redis")
        with pytest.raises(RejectedError, match="first move them to the cluster"):
            await admin(node, "kv.move", bucket="stock", destination="engine")

    async with opened({}, data_dir=tmp_path) as node:
        await assert_refuses(stock(node), "`microos kv move stock cluster --discard`")
        await admin(node, "kv.move", bucket="stock", destination="cluster", discard=True)
        assert await stock(node).incr("book") == 1


async def test_an_empty_bucket_needs_no_move(redis_url: str) -> None:
    async with before_and_after(redis_url) as (old, new):
        await stock(old).put("book", 1)
        await stock(old).delete("book")
        assert await stock(new).incr("book") == 1


async def test_an_engine_that_rejects_a_durable_bucket_does_not_become_its_location(
    memcached_url: str,
) -> None:
    async with before_and_after(memcached_url) as (old, new):
        with pytest.raises(RejectedError, match="Keep the bucket in the cluster"):
            await stock(new).put("book", 1)
        assert await stock(old).incr("book") == 1


async def test_the_engine_s_keys_can_be_kept_after_restoring_a_backup_from_before_the_move(
    redis_url: str,
) -> None:
    async with before_and_after(redis_url) as (old, new):
        await stock(old).put_many(STOCK)
        backup = await old.backup()
        await admin(new, "kv.move", bucket="stock", destination="engine")
        await stock(new).incr("book", -1)

        await old.restore(backup)
        await new.wait_ready(PATIENCE)
        await new.kv.durable_usage(timeout=PATIENCE)
        await assert_refuses(stock(new), "`microos kv move stock engine --discard`")
        await admin(new, "kv.move", bucket="stock", destination="engine", discard=True)
        assert await stock(new).get("book") == 39
        assert (await new.kv.durable_usage()).keys == 0


async def test_following_the_advice_after_a_restore_undoes_no_later_write(redis_url: str) -> None:
    async with before_and_after(redis_url) as (old, new):
        await stock(old).put_many(STOCK)
        backup = await old.backup()
        await admin(new, "kv.move", bucket="stock", destination="engine")
        await stock(new).delete("lamp")

        await old.restore(backup)
        await new.wait_ready(PATIENCE)
        await new.kv.durable_usage(timeout=PATIENCE)
        with pytest.raises(ConflictError, match=r"has been on redis before.*--discard"):
            await admin(new, "kv.move", bucket="stock", destination="engine")
        await admin(new, "kv.move", bucket="stock", destination="engine", discard=True)
        assert await stock(new).list_keys() == ["book", "pen"]


async def test_nothing_is_discarded_in_favor_of_an_engine_that_is_down() -> None:
    async with before_and_after(f"redis://127.0.0.1:{free_port()}/0") as (old, new):
        await stock(old).put_many(STOCK)
        with pytest.raises(UnavailableError, match="refused"):
            await admin(new, "kv.move", bucket="stock", destination="engine", discard=True)
        assert await stock(old).get_many(STOCK) == STOCK


@pytest.mark.parametrize("engine", ["redis_url", "postgresql"])
async def test_another_server_of_the_same_kind_is_not_taken_for_the_bucket_s(
    engine: str, redis_url: str, postgresql: str
) -> None:
    url = redis_url if engine == "redis_url" else postgresql
    async with (
        opened({"backend": private(url)}) as old,
        opened({"backend": private(url)}, seeds=[old.address]) as new,
    ):
        await stock(old).put_many(STOCK)
        await assert_refuses(stock(new), "has no trace of it")
        for destination in ("engine", "cluster"):
            with pytest.raises(UnavailableError, match="has no trace of it"):
                await admin(new, "kv.move", bucket="stock", destination=destination)
        assert await old.kv.buckets() == ["stock"]

        await admin(old, "kv.move", bucket="stock", destination="cluster")
        await admin(new, "kv.move", bucket="stock", destination="engine")
        assert await stock(new).get_many(STOCK) == STOCK


async def test_a_running_node_notices_that_a_bucket_has_left_its_server(redis_url: str) -> None:
    first = {"backend": private(redis_url)}
    async with (
        opened(first) as old,
        opened(first, seeds=[old.address]) as forgotten,
        opened({"backend": private(redis_url)}, seeds=[old.address]) as new,
    ):
        await stock(forgotten).put_many(STOCK)
        await admin(old, "kv.move", bucket="stock", destination="cluster")
        await admin(new, "kv.move", bucket="stock", destination="engine")

        await forgotten.kv.durable_usage(timeout=PATIENCE)
        await assert_refuses(stock(forgotten), "has no trace of it|its keys")


async def test_a_table_that_a_restart_has_created_anew_is_not_taken_for_an_empty_bucket(
    postgresql: str, tmp_path: Path
) -> None:
    name = f"kv_{uuid4().hex}"
    with psycopg.connect(postgresql, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    url = f"{postgresql.rpartition('/')[0]}/{name}"
    async with opened({"backend": url}, data_dir=tmp_path) as node:
        await stock(node).put_many(STOCK)
    with psycopg.connect(url) as connection:
        connection.execute("DROP TABLE microos_keys")
    async with opened({"backend": url}, data_dir=tmp_path) as node:
        await assert_refuses(stock(node), "`microos kv move stock engine --discard`")
        await admin(node, "kv.move", bucket="stock", destination="engine", discard=True)
        assert await stock(node).incr("book") == 1
