"""Lifespan hooks: their order, their resources and their failures."""

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from typing import Any

import pytest

import microos
from microos import aio, blocking
from tests.support.app import PATIENCE, SETTINGS, App

# On a slow machine, an expired lease would rerun code, and a short grace period would cancel hooks.
NO_EXPIRY: dict[str, Any] = {"sync": {"ttl": 10 * PATIENCE}, "shutdown": {"grace_period": PATIENCE}}


def is_stopping() -> bool:
    return microos.current_node()._kernel.members.shutdown_started_at < float("inf")


async def test_hooks_enclose_everything_that_a_service_does(app: App) -> None:
    shop, steps = microos.Service("shop"), list[str]()
    caller = await app.open()
    await caller.config.set("shop.url", "db://shop", timeout=PATIENCE)
    await caller.events.topic("order.placed").publish("o-1", timeout=PATIENCE)

    @shop.lifespan
    async def pool() -> AsyncIterator[str]:
        thread, node = threading.get_ident(), microos.current_node()
        await node.wait_ready()
        url = await app.eventually(lambda: node.config.get("shop.url"))
        await node.kv.bucket("state").put("pool", "open")
        assert not node.discovery.instances("shop")
        steps.append("open pool")
        yield url
        assert threading.get_ident() == thread
        await microos.current_node().kv.bucket("state").put("pool", "closed")
        steps.append("close pool")

    @shop.lifespan
    def cursor() -> Iterator[str]:
        steps.append("open cursor")
        yield f"{pool.get()}/cursor"
        steps.append(f"close {pool.get()}")

    @shop.check(every=10 * PATIENCE)
    async def database() -> None:
        steps.append(f"check {cursor.get()}")

    @shop.leader_task
    async def settle() -> None:
        steps.append(f"lead {cursor.get()}")
        await app.eventually(is_stopping)  # A restart could race with the steps of the shutdown.

    @shop.on("order.placed", group="shop", durable=True, attempts=1)
    async def placed(order: str) -> None:
        steps.append(f"event {cursor.get()}")

    @shop.rpc
    async def query() -> str:
        steps.append("query")
        await app.eventually(is_stopping)
        steps.append("drained")
        return cursor.get()

    async def serve() -> None:
        async with app.running(shop, **NO_EXPIRY):
            started = {f"{what} db://shop/cursor" for what in ("check", "lead", "event")}
            await app.eventually(lambda: {"query", *started} <= set(steps))

    async def call() -> Any:
        await app.eventually(lambda: caller.discovery.instances("shop"))
        return await caller.call(query)

    assert await app.gather(serve, call) == [None, "db://shop/cursor"]
    assert steps[:2] == ["open pool", "open cursor"]
    assert steps[-3:] == ["drained", "close db://shop", "close pool"]
    assert await caller.kv.bucket("state").get("pool") == "closed"
    with pytest.raises(RuntimeError, match=r"shop\.pool is not available"):
        pool.get()


@pytest.mark.slow
async def test_each_node_has_its_own_resource(app: App) -> None:
    shop = microos.Service("shop")

    @shop.lifespan
    async def name() -> AsyncIterator[str]:
        yield microos.current_node().name

    @shop.rpc
    def who() -> str:
        return name.get()

    first = await app.open(shop)
    assert name.get() == first.name
    second = await app.open(shop)

    for node in (first, second):
        assert await first.call(who, node=node.name) == name.get(node) == node.name
    with pytest.raises(RuntimeError, match="several nodes"):
        name.get()


async def test_a_failing_startup_unwinds_the_earlier_hooks(
    app: App, caplog: pytest.LogCaptureFixture
) -> None:
    shop, steps = microos.Service("shop"), list[str]()

    @shop.lifespan
    async def first() -> AsyncIterator[None]:
        yield
        steps.append("first")

    @shop.lifespan
    async def second() -> AsyncIterator[None]:
        yield
        raise OSError("cannot close")

    @shop.lifespan
    async def third() -> AsyncIterator[None]:
        raise ConnectionRefusedError("no database")
        yield

    @shop.lifespan
    async def fourth() -> AsyncIterator[None]:
        steps.append("fourth")
        yield

    with pytest.raises(ConnectionRefusedError, match=r"no database\n.*hook shop\.third"):
        async with app.opening(shop):
            pass

    assert steps == ["first"]
    assert "service.lifespan_failed" in caplog.text and "cannot close" in caplog.text


def test_a_crashed_background_task_stops_the_node() -> None:
    shop, crash = microos.Service("shop"), asyncio.Event()

    async def poll() -> None:
        await crash.wait()
        raise OSError("connection lost")

    @shop.lifespan
    async def poller() -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(poll())
            yield

    async def main() -> None:
        async with aio.open(shop, settings=SETTINGS):
            crash.set()
            await asyncio.Event().wait()

    with pytest.raises((OSError, ExceptionGroup)) as caught:
        asyncio.run(main())

    assert "connection lost" in repr(caught.value)


def unused_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.slow
def test_a_node_that_founds_a_cluster_alone_serves_as_soon_as_it_is_open() -> None:
    shop = microos.Service("shop")

    @shop.lifespan
    def pool() -> Iterator[str]:
        yield "pool"

    @shop.rpc
    def query() -> str:
        return pool.get()

    address = unused_address()
    settings = SETTINGS.replace(bind=address, seeds=[address], raft={"quiet": 3.0})
    with blocking.open(shop, settings=settings) as node:
        assert pool.get() == node.call(query) == "pool"


def test_a_hook_can_use_the_lazy_node_that_is_opening() -> None:
    shop, names = microos.Service("shop"), list[str]()
    node = blocking.lazy(shop, settings=SETTINGS.replace(name="lazy"))

    @shop.lifespan
    def hook() -> Iterator[None]:
        names.append(node.name)
        yield
        names.append(node.name)

    node.wait_ready()
    node.close()

    assert (names, repr(node)) == (["lazy", "lazy"], "<Node, not open yet>")


def test_invalid_hooks_are_rejected() -> None:
    shop: Any = microos.Service("shop")

    with pytest.raises(TypeError, match="must be a generator function"):
        shop.lifespan(lambda: None)
    with pytest.raises(TypeError, match="must not take any parameters"):
        shop.lifespan(lambda node: (yield))


def test_a_def_hook_keeps_its_thread_and_its_context_across_its_yield() -> None:
    shop = microos.Service("shop")
    threads: list[threading.Thread] = []
    is_open = ContextVar[bool]("is_open")

    @shop.lifespan
    def connection() -> Iterator[None]:
        threads.append(threading.current_thread())
        token = is_open.set(True)
        yield
        # A pool could reuse the thread by chance, but this fails unless the job is the same too.
        is_open.reset(token)
        threads.append(threading.current_thread())

    with blocking.open(shop, settings=SETTINGS.replace(**NO_EXPIRY)):
        pass

    opened_in, closed_in = threads
    assert closed_in is opened_in
