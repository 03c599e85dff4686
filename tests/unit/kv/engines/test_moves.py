"""A move that reports success has moved everything."""

import threading
from itertools import count
from typing import Any

import pytest
import trio

import microos
from microos.errors import ConflictError, RejectedError, UnavailableError, UncertainError
from microos.kv._engines.move import BucketMove
from tests.support.app import PATIENCE
from tests.support.servers.caches import connect, private, running_cache
from tests.support.servers.databases import Server
from tests.unit.kv.engines.nodes import (
    STOCK,
    admin,
    assert_refuses,
    engine_client_of,
    opened,
    stock,
    until,
)

pytestmark = pytest.mark.srv

both_kinds = pytest.mark.parametrize("durable", [True, False])
both_directions = pytest.mark.parametrize("destination", ["engine", "cluster"])


@pytest.fixture(autouse=True)
def one_key_per_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("microos.kv._engines.move.BATCH_SIZE", 1)


async def begun(node: microos.Node, destination: str) -> BucketMove:
    """Return a move that has moved its first key."""
    to_engine = destination == "engine"
    move = BucketMove(node.kv._buckets, "stock", to_engine, overwrite=False, wait=PATIENCE)
    await move.begin()
    assert await move.move_batch()
    return move


async def learn_of_moves(*nodes: microos.Node) -> None:
    for node in nodes:
        await node._kernel.log.barrier(timeout=PATIENCE)


def unaware(node: microos.Node, end: str) -> Any:
    """Return one end of the bucket, as a writer sees it whose node hasn't heard of the move."""
    return node.kv._buckets.ends_of_move("stock", end == "engine", False)[1]


OTHER_END = {"engine": "cluster", "cluster": "engine"}


async def complete(move: BucketMove) -> None:
    while await move.move_batch():
        pass
    await move.finish()


@both_kinds
@both_directions
@pytest.mark.parametrize("engine", ["redis_url", "postgresql"])
async def test_a_move_can_only_be_finished_on_its_own_server(
    engine: str, destination: str, durable: bool, redis_url: str, postgresql: str
) -> None:
    url = redis_url if engine == "redis_url" else postgresql
    async with (
        opened({}) as plain,
        opened({"backend": private(url)}, seeds=[plain.address]) as first,
        opened({"backend": private(url)}, seeds=[plain.address]) as second,
    ):
        before, after = (plain, first) if destination == "engine" else (first, plain)
        await stock(before, durable).put_many(STOCK)
        await begun(first, destination)
        for direction in ("engine", "cluster"):
            with pytest.raises(UnavailableError, match="unfinished"):
                await admin(second, "kv.move", bucket="stock", destination=direction)

        await admin(first, "kv.move", bucket="stock", destination=destination)
        await learn_of_moves(plain)
        assert await stock(after, durable).get_many(STOCK) == STOCK


@both_kinds
@both_directions
async def test_a_move_fails_if_the_server_loses_its_keys(destination: str, durable: bool) -> None:
    with running_cache("redis") as server, connect(server.url) as client:
        async with (
            opened({}) as plain,
            opened({"backend": server.url}, seeds=[plain.address]) as node,
        ):
            await stock(plain if destination == "engine" else node, durable).put_many(STOCK)
            move = await begun(node, destination)
            client.flushall()
            with pytest.raises(UncertainError, match="no trace"):
                await complete(move)
            with pytest.raises(UnavailableError, match="stock cluster --discard"):
                await admin(node, "kv.move", bucket="stock", destination=destination)

            await admin(node, "kv.move", bucket="stock", destination="cluster", discard=True)
            await admin(node, "kv.move", bucket="stock", destination="engine")
            left = [*STOCK] if destination == "engine" else ["book"]
            assert await stock(node, durable).list_keys() == left


@both_directions
@pytest.mark.parametrize("ending", ["resumed", "reversed"])
@pytest.mark.parametrize("engine", ["redis_url", "memcached_url", "postgresql"])
async def test_neither_end_of_an_in_memory_bucket_answers_until_its_move_is_finished(
    engine: str, ending: str, destination: str, redis_url: str, memcached_url: str, postgresql: str
) -> None:
    url = {"redis_url": redis_url, "memcached_url": memcached_url, "postgresql": postgresql}[engine]
    async with (
        opened({}) as plain,
        opened({"backend": private(url)}, seeds=[plain.address]) as node,
    ):
        ends = {"cluster": stock(plain, False), "engine": stock(node, False)}
        await ends[OTHER_END[destination]].put_many(STOCK)
        move = await begun(node, destination)
        for batches in (0, len(STOCK)):  # By the end, the source has lost its keys.
            for _ in range(batches):
                await move.move_batch()
            await learn_of_moves(plain)
            for bucket in ends.values():
                await assert_refuses(bucket, f"`microos kv move stock {destination}`")

        last = destination if ending == "resumed" else OTHER_END[destination]
        await admin(node, "kv.move", bucket="stock", destination=last)
        await learn_of_moves(plain)
        await ends[last].delete("book")
        assert await ends[last].get_many(STOCK) == {"lamp": 7, "pen": 99}


@both_directions
@pytest.mark.parametrize("engine", ["redis_url", "memcached_url"])
async def test_a_key_that_is_written_behind_a_move_is_moved_too(
    engine: str, destination: str, redis_url: str, memcached_url: str
) -> None:
    backend = {"backend": private(redis_url if engine == "redis_url" else memcached_url)}
    async with opened({}) as plain, opened(backend, seeds=[plain.address]) as node:
        before, after = (plain, node) if destination == "engine" else (node, plain)
        await stock(before, False).put_many(STOCK)
        move = await begun(node, destination)
        await unaware(node, OTHER_END[destination]).put("apple", 1)
        await complete(move)
        await learn_of_moves(plain)
        assert await stock(after, False).get_many(["apple", *STOCK]) == {"apple": 1, **STOCK}


async def test_a_move_gives_up_on_a_writer_that_never_stops(redis_url: str) -> None:
    async with opened({"backend": private(redis_url)}) as node:
        source, _ = node.kv._buckets.ends_of_move("stock", True, False)
        await source.put("999", 1)
        move = await begun(node, "engine")
        with pytest.raises(UncertainError, match="stop its writers"):
            for number in range(998, 900, -1):
                await source.put(str(number), 1)
                await move.move_batch()


@both_directions
@pytest.mark.parametrize("engine", ["redis_url", "postgresql"])
async def test_a_durable_write_that_was_under_way_is_refused(
    engine: str, destination: str, redis_url: str, postgresql: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = {"backend": private(redis_url if engine == "redis_url" else postgresql)}
    async with opened({}) as plain, opened(backend, seeds=[plain.address]) as node:
        bucket = stock(plain if destination == "engine" else node)
        await bucket.put_many(STOCK)
        is_checked, has_moved = trio.Event(), trio.Event()
        owner, name = (
            (bucket._store, "submit") if destination == "engine" else (bucket, "_run_with_marker")
        )
        send = getattr(owner, name)

        async def send_late(*arguments: Any) -> Any:
            is_checked.set()
            await has_moved.wait()
            return await send(*arguments)

        async def write() -> None:
            with pytest.raises(UnavailableError):
                await bucket.put("apple", 1)

        monkeypatch.setattr(owner, name, send_late)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await is_checked.wait()
            move = await begun(node, destination)
            while await move.move_batch():
                pass
            has_moved.set()
        await move.finish()


@pytest.mark.parametrize("is_backup_older", [True, False])
@both_directions
async def test_a_move_is_complete_after_a_restore_of_the_cluster(
    destination: str, is_backup_older: bool, redis_url: str
) -> None:
    engine = {"backend": private(redis_url)}
    async with opened({}) as plain, opened(engine, seeds=[plain.address]) as node:
        before, after = (plain, node) if destination == "engine" else (node, plain)
        await stock(before).put_many(STOCK)
        older = await plain.backup()
        move = await begun(node, destination)
        backup = older if is_backup_older else await plain.backup()
        await move.move_batch()
        await plain.restore(backup)
        await node.wait_ready(PATIENCE)

        await admin(node, "kv.move", bucket="stock", destination=destination, overwrite=True)
        assert await stock(after).get_many(STOCK) == STOCK


def copy_keys(original: Server, copy: Server) -> None:
    with connect(original.url) as source, connect(copy.url) as target:
        for key in source.keys():  # noqa: SIM118 - this is the Redis command
            target.restore(key, 0, source.dump(key))


@both_kinds
async def test_a_move_can_be_resumed_on_a_dump_that_was_taken_during_it(durable: bool) -> None:
    with running_cache("redis") as original, running_cache("redis") as copy:
        async with (
            opened({}) as plain,
            opened({"backend": original.url}, seeds=[plain.address]) as first,
            opened({"backend": copy.url}, seeds=[plain.address]) as second,
        ):
            await stock(plain, durable).put_many(STOCK)
            move = await begun(first, "engine")
            copy_keys(original, copy)
            await move.move_batch()

            await admin(second, "kv.move", bucket="stock", destination="engine")
            assert await stock(second, durable).get_many(STOCK) == STOCK
            if durable:
                with pytest.raises(UnavailableError, match="no trace"):
                    await stock(first).get("pen")


@pytest.mark.parametrize("deleted_before_dump", [0, 1, 2])
async def test_a_dump_is_refused_once_the_source_has_lost_another_key(
    deleted_before_dump: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_cache("redis") as original, running_cache("redis") as copy:
        async with (
            opened({}) as plain,
            opened({"backend": original.url}, seeds=[plain.address]) as first,
            opened({"backend": copy.url}, seeds=[plain.address]) as second,
        ):
            await stock(plain, False).put_many(STOCK)
            move = await begun(first, "engine")
            if not deleted_before_dump:
                copy_keys(original, copy)
            delete, deleted = move.source._write, count(1)

            async def delete_until_interrupted(*arguments: Any, **options: Any) -> None:
                await delete(*arguments, **options)
                if next(deleted) > deleted_before_dump:
                    raise UnavailableError("interrupted")
                with connect(copy.url) as client:
                    client.flushall()
                copy_keys(original, copy)

            monkeypatch.setattr(move.source, "_write", delete_until_interrupted)
            with pytest.raises(UncertainError, match="interrupted"):
                await complete(move)

            with pytest.raises(UnavailableError, match="no trace"):
                await admin(second, "kv.move", bucket="stock", destination="engine")
            await admin(first, "kv.move", bucket="stock", destination="engine")
            assert await stock(first, False).get_many(STOCK) == STOCK


@both_directions
@pytest.mark.parametrize("ending", ["completed", "resumed", "reversed"])
@pytest.mark.parametrize("engine", ["redis_url", "memcached_url", "postgresql"])
async def test_what_a_writer_does_to_a_copied_key_is_moved_too(
    engine: str, ending: str, destination: str, redis_url: str, memcached_url: str, postgresql: str
) -> None:
    url = {"redis_url": redis_url, "memcached_url": memcached_url, "postgresql": postgresql}[engine]
    async with (
        opened({}) as plain,
        opened({"backend": private(url)}, seeds=[plain.address]) as node,
    ):
        before, after = (plain, node) if destination == "engine" else (node, plain)
        await stock(before, False).put_many(STOCK)
        move = await begun(node, destination)
        await move.move_batch()
        await unaware(node, OTHER_END[destination]).delete("book")
        await unaware(node, OTHER_END[destination]).put("lamp", 8)
        await unaware(node, destination).put("mug", 1)

        if ending == "reversed":
            before, after = after, before
            destination = "cluster" if destination == "engine" else "engine"
        if ending == "completed":
            await complete(move)
        else:
            await admin(node, "kv.move", bucket="stock", destination=destination)
        await learn_of_moves(plain)
        found = await stock(after, False).get_many([*STOCK, "mug"])
        assert found == {"lamp": 8, "mug": 1, "pen": 99}
        assert await unaware(node, OTHER_END[destination]).list_keys() == []


@both_directions
async def test_the_source_of_an_in_memory_bucket_stays_closed_until_it_is_moved_back(
    destination: str, redis_url: str
) -> None:
    source = OTHER_END[destination]
    engine = {"backend": private(redis_url)}
    async with opened({}) as plain, opened(engine, seeds=[plain.address]) as node:
        ends = {"cluster": stock(plain, False), "engine": stock(node, False)}
        await ends[source].put_many(STOCK)
        await admin(node, "kv.move", bucket="stock", destination=destination)
        await learn_of_moves(plain)
        await assert_refuses(ends[source], f"`microos kv move stock {source}`")
        async with opened({} if source == "cluster" else engine, seeds=[plain.address]) as late:
            await assert_refuses(stock(late, False), "has been moved")

        await ends[destination].delete_many(STOCK)
        await admin(node, "kv.move", bucket="stock", destination=source)
        await learn_of_moves(plain)
        await ends[source].put("book", 1)
        await assert_refuses(ends[destination], "has been moved")

        await admin(node, "kv.move", bucket="stock", destination=destination, discard=True)
        await learn_of_moves(plain)
        assert await ends[destination].list_keys() == []


def cut_off(node: microos.Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a node from hearing of moves, and make it distrust its log."""
    log = node._kernel.log
    is_stale = type(log).is_stale.fget  # type: ignore[attr-defined]
    monkeypatch.setattr(type(log), "is_stale", property(lambda each: each is log or is_stale(each)))
    for change in ("_set_marker", "_set_moved"):
        monkeypatch.setattr(node.kv._buckets.durable.declared, change, lambda *_: None)
    monkeypatch.setattr("microos.kv._move_fence.LOOK_AGE_MAX", 0.0)


@pytest.mark.parametrize("progress", ["begun", "finished", "discarded"])
@pytest.mark.parametrize("engine", ["redis_url", "memcached_url", "postgresql"])
async def test_a_node_that_has_missed_a_move_does_not_use_the_engine(
    engine: str,
    progress: str,
    redis_url: str,
    memcached_url: str,
    postgresql: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    url = {"redis_url": redis_url, "memcached_url": memcached_url, "postgresql": postgresql}[engine]
    backend = {"backend": private(url)}
    async with opened(backend) as node, opened(backend, seeds=[node.address]) as stale:
        cut_off(stale, monkeypatch)
        await unaware(node, "cluster").put_many(STOCK)
        await admin(node, "kv.move", bucket="stock", destination="engine")
        assert await stock(stale, False).get_many(STOCK) == STOCK

        if progress == "begun":
            await begun(node, "cluster")
        else:
            discard = progress == "discarded"
            await admin(node, "kv.move", bucket="stock", destination="cluster", discard=discard)
        await assert_refuses(stock(stale, False), "out of touch")

        await admin(node, "kv.move", bucket="stock", destination="engine", overwrite=True)
        assert await stock(stale, False).incr("mug") == 1


@pytest.mark.parametrize("is_full", [False, True])
async def test_a_node_that_has_missed_a_move_does_not_use_the_ring(
    is_full: bool, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        opened({"backend": private(redis_url)}) as node,
        opened({}, seeds=[node.address]) as stale,
    ):
        cut_off(stale, monkeypatch)
        bucket = stock(stale, False)
        await bucket.put_many(STOCK)
        await stale.kv.bucket("other").put_many(dict.fromkeys("abcdefghij", bytes(500_000)))
        with monkeypatch.context() as patch:
            for each in (node, stale) if is_full else ():
                store = each.kv._buckets.driver.core.replica.store
                patch.setattr(store, "size_max", store.size)
            await admin(node, "kv.move", bucket="stock", destination="engine")
        for read in (bucket.get("book"), bucket.get_many(STOCK), bucket.list_keys()):
            with pytest.raises(UnavailableError, match="out of touch"):
                await read
        for write in (bucket.delete("book"), bucket.delete_many(STOCK), bucket.incr("mug")):
            with pytest.raises(UncertainError, match="out of touch"):
                await write

        await admin(node, "kv.move", bucket="stock", destination="cluster")
        assert await bucket.get_many(STOCK) == STOCK


@both_directions
@pytest.mark.parametrize("operation", ["delete", "delete_many", "put", "incr", "update"])
async def test_a_write_that_lands_behind_a_move_is_not_acknowledged(
    operation: str, destination: str, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_sent, may_arrive = threading.Event(), threading.Event()

    async def arrive_late(*arguments: Any, **options: Any) -> Any:
        if not is_sent.is_set():
            is_sent.set()
            await trio.to_thread.run_sync(may_arrive.wait, PATIENCE)
        return await send(*arguments, **options)

    async def move() -> None:
        await until(is_sent.is_set)
        await admin(node, "kv.move", bucket="stock", destination=destination)
        may_arrive.set()

    engine = {"backend": private(redis_url)}
    async with (
        opened(engine) as node,
        opened({} if destination == "engine" else engine, seeds=[node.address]) as writer,
        trio.open_nursery() as nursery,
    ):
        bucket = stock(writer, False)
        await bucket.put_many(STOCK)
        if destination == "engine":
            carrier, method = writer.kv._buckets.driver, "run_on_path"
        else:
            carrier, method = engine_client_of(writer), "run"
        send = getattr(carrier, method)
        monkeypatch.setattr(carrier, method, arrive_late)
        nursery.start_soon(move)
        writes = {
            "delete": lambda: bucket.delete("book", timeout=PATIENCE),
            "delete_many": lambda: bucket.delete_many(["book"], timeout=PATIENCE),
            "put": lambda: bucket.put("book", 1, timeout=PATIENCE),
            "incr": lambda: bucket.incr("book", timeout=PATIENCE),
            "update": lambda: bucket.update("book", abs, initial=1, timeout=PATIENCE),
        }
        with pytest.raises((UncertainError, UnavailableError), match="move"):
            await writes[operation]()


@both_directions
@pytest.mark.parametrize("step", ["_advance_marker", "_delete_original"])
async def test_a_move_that_is_repeated_while_it_still_runs_loses_nothing(
    step: str, destination: str, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = {"backend": private(redis_url)}
    async with opened({}) as plain, opened(engine, seeds=[plain.address]) as node:
        before, after = (plain, node) if destination == "engine" else (node, plain)
        await stock(before, False).put_many(STOCK)
        first = await begun(node, destination)
        run_step, others = getattr(first, step), []

        async def run_step_late(*arguments: Any) -> Any:
            others.append(await begun(node, destination))
            return await run_step(*arguments)

        monkeypatch.setattr(first, step, run_step_late)
        with pytest.raises(UncertainError):
            await complete(first)
        await complete(others[0])
        await learn_of_moves(plain)
        assert await stock(after, False).get_many(STOCK) == STOCK


async def test_a_copy_that_a_writer_has_renewed_outlives_its_original(redis_url: str) -> None:
    engine = {"backend": private(redis_url)}
    async with opened({}) as plain, opened(engine, seeds=[plain.address]) as node:
        await stock(plain, False).put_many(STOCK)
        move = await begun(node, "engine")
        await unaware(node, "cluster").delete("book")
        await unaware(node, "engine").put("book", STOCK["book"])
        await complete(move)
        assert await stock(node, False).get_many(STOCK) == STOCK


@both_kinds
async def test_discarded_keys_never_come_back(durable: bool, redis_url: str) -> None:
    engine = {"backend": private(redis_url)}
    async with opened({}) as plain, opened(engine, seeds=[plain.address]) as node:
        await stock(node, durable).put_many(STOCK)
        if not durable:  # Such a bucket's keys can only be discarded during a move.
            await begun(node, "cluster")
        await admin(plain, "kv.move", bucket="stock", destination="cluster", discard=True)
        await stock(plain, durable).put("book", 1)

        with pytest.raises(ConflictError, match="--overwrite"):
            await admin(node, "kv.move", bucket="stock", destination="engine")
        await admin(node, "kv.move", bucket="stock", destination="engine", overwrite=True)
        assert await stock(node, durable).get_many(STOCK) == {"book": 1}


async def move_without_deleting(node: microos.Node, destination: str) -> None:
    async def fail(*_: Any, **options: Any) -> None:
        raise UnavailableError("interrupted")

    move = await begun(node, destination)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(UncertainError, match="has moved"):
        patch.setattr(move.source, "delete_many", fail)
        await complete(move)


@pytest.mark.parametrize("is_repeated", [True, False])
@both_directions
async def test_keys_that_a_move_left_behind_never_come_back(
    destination: str, is_repeated: bool, redis_url: str
) -> None:
    engine = {"backend": private(redis_url)}
    async with opened({}) as plain, opened(engine, seeds=[plain.address]) as node:
        before, after = (plain, node) if destination == "engine" else (node, plain)
        await stock(before).put_many(STOCK)
        await move_without_deleting(node, destination)
        await stock(after).delete_many(STOCK)
        with pytest.raises(UnavailableError):
            await stock(before).get("book")
        await stock(after).put("book", 1)

        if is_repeated:
            await admin(node, "kv.move", bucket="stock", destination=destination)
            assert await stock(after).get_many(STOCK) == {"book": 1}
        back = "cluster" if destination == "engine" else "engine"
        await admin(node, "kv.move", bucket="stock", destination=back)
        assert await stock(before).get_many(STOCK) == {"book": 1}


async def test_a_restored_cluster_does_not_trust_a_source_whose_deletion_has_begun(
    redis_url: str,
) -> None:
    async with opened({"backend": private(redis_url)}) as node:
        await stock(node).put_many(STOCK)
        backup = await node.backup()
        await move_without_deleting(node, "cluster")
        await node.restore(backup)
        with pytest.raises(UnavailableError, match="no trace"):
            await admin(node, "kv.move", bucket="stock", destination="cluster")


@pytest.mark.parametrize("late_side", ["engine", "cluster"])
async def test_only_one_side_takes_the_first_write_to_an_empty_bucket(
    late_side: str, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = {"backend": private(redis_url)}
    async with opened({}) as plain, opened(engine, seeds=[plain.address]) as node:
        await stock(plain).delete("book")
        early, late = map(stock, (plain, node) if late_side == "engine" else (node, plain))
        owner, name = (late._markers, "add") if late_side == "engine" else (late._store, "submit")
        step = getattr(owner, name)
        is_checked, has_written = trio.Event(), trio.Event()

        async def step_late(*arguments: Any, **options: Any) -> Any:
            is_checked.set()
            await has_written.wait()
            return await step(*arguments, **options)

        async def write_late() -> None:
            with pytest.raises(UnavailableError):
                await late.put("lamp", 1)

        monkeypatch.setattr(owner, name, step_late)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_late)
            await is_checked.wait()
            await early.put("book", 1)
            has_written.set()
        assert await early.incr("book") == 2


async def test_doctor_reports_unmoved_sessions_but_no_cache(redis_url: str) -> None:
    async def unmoved() -> list[str]:
        findings = await node.monitor.findings(test_network=True, timeout=PATIENCE)
        return [each.subject for each in findings if each.check == "unmoved_bucket"]

    engine = {"backend": private(redis_url)}
    async with opened({}) as plain, opened(engine, seeds=[plain.address]) as node:
        await plain.kv.bucket("pages", evict=True).put("home", 1)
        for name in ("sessions", "outdated"):
            await plain.kv.bucket(name).put("ann", 1)
        assert await unmoved() == ["outdated", "sessions"]

        await admin(node, "kv.move", bucket="sessions", destination="engine")
        await admin(node, "kv.move", bucket="outdated", destination="engine", discard=True)
        assert await unmoved() == []
        assert await node.kv.buckets() == ["pages", "sessions"]
        with pytest.raises(RejectedError, match="has no keys"):
            await admin(node, "kv.move", bucket="baskets", destination="engine", discard=True)
