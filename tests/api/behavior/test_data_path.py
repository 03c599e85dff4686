"""Calls and store operations run in the caller's loop or thread, with unchanged guarantees."""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import pytest

import microos
from tests.support.app import PATIENCE, App
from tests.support.data_paths import data_connections, in_node_thread

OWN_THREAD = ["asyncio", "threads"]
"""The front ends whose node has a thread of its own. Under trio, it shares the application's."""

ASYNCIO = ["asyncio"]
"""The only front end that runs operations in an event loop that isn't the node's."""


@contextmanager
def stalled(*nodes: Any) -> Iterator[None]:
    """Block the threads of these nodes for the duration of the block."""
    resume = threading.Event()
    with ExitStack() as stack:
        stack.callback(resume.set)
        for node in nodes:
            is_stalled = threading.Event()
            in_node_thread(node, is_stalled.set)
            in_node_thread(node, partial(resume.wait, PATIENCE))
            is_stalled.wait(PATIENCE)
        yield


async def connect(app: App, node: Any, operation: Any, count: int = 1) -> None:
    """Repeat an operation until the node has opened `count` data connections for it."""

    async def is_connected() -> bool:
        await operation()
        return sum(each.reads > 0 for each in data_connections(node)) >= count

    await app.eventually(is_connected)


@pytest.mark.slow
@pytest.mark.app(front_ends=OWN_THREAD, exhaustive=True)
async def test_calls_complete_while_the_threads_of_the_nodes_are_stalled(app: App) -> None:
    shop = microos.Service("shop")

    @shop.rpc
    async def echo(data: bytes) -> bytes:
        return data

    server, node = await app.open(shop), await app.open()
    await connect(app, node, partial(node.call, echo, b""))

    # The node's thread dispatches the calls to `def` handlers.
    with stalled(node, *[server] * (app.front_end == "asyncio")):
        for size in (0, 100, 3_000_000):
            assert await node.call(echo, b"x" * size, timeout=PATIENCE / 2) == b"x" * size


@pytest.mark.slow
@pytest.mark.app(front_ends=OWN_THREAD, roles=["client"])
async def test_store_operations_complete_while_a_clients_node_is_stalled(app: App) -> None:
    node = await app.open(client=True)
    counts = node.kv.bucket("counts", int)
    await connect(app, node, partial(counts.put, "a", 0))

    with stalled(node):
        await counts.put_many({"a": 1, "b": 2}, timeout=PATIENCE / 2)
        assert await counts.incr("a") == 2
        if app.front_end == "asyncio":  # For threads, the node enforces the update's deadline.
            assert await counts.update("b", lambda count: 10 * count, initial=0) == 20
        await counts.put("c", 3, if_absent=True)
        assert await counts.expire("c", PATIENCE)
        await counts.delete("b")
        assert not await counts.exists("b")
        assert await counts.get_many(["a", "b", "c"]) == {"a": 2, "c": 3}


@pytest.mark.app(roles=["client"])
async def test_concurrent_increments_of_a_float_all_count(app: App) -> None:
    """These are updates with a function of our own, which a thread retries on its data path."""
    node = await app.open(client=True)
    totals: Any = node.kv.bucket("totals", float)
    await totals.put("a", 0.0)

    async def add() -> None:
        for _ in range(10):
            await totals.incr("a", timeout=PATIENCE)

    await app.gather(add, add, add, add)

    assert await totals.get("a") == 40.0


@pytest.mark.slow
@pytest.mark.app(front_ends=OWN_THREAD)
async def test_calls_and_store_operations_survive_dropped_data_connections(app: App) -> None:
    shop, calls = microos.Service("shop"), []

    @shop.rpc
    async def echo(data: bytes) -> bytes:
        calls.append(len(data))
        return data

    server, node = await app.open(shop), await app.open(client=True)
    counts = node.kv.bucket("counts", int)
    await connect(app, node, partial(node.call, echo, b""))
    await connect(app, node, partial(counts.put, "a", 0))

    def swallow_output(of: Any) -> None:
        for connection in data_connections(of):
            connection.stream.send_nowait = len  # type: ignore[method-assign, assignment]

    swallow_output(server)
    assert await node.call(echo, b"x" * 3_000_000, timeout=PATIENCE) == b"x" * 3_000_000
    swallow_output(node)
    assert await counts.incr("a", timeout=PATIENCE) == 1
    assert calls.count(3_000_000) == 1


@pytest.mark.slow
@pytest.mark.app(exhaustive=True)
async def test_concurrent_writers_never_share_a_version_or_lose_an_update(
    app: App, scale: int
) -> None:
    rounds = 3 * scale
    await app.open(client=False)
    counts = (await app.open()).kv.bucket("counts", int)

    async def write(number: int) -> list[int]:
        versions: list[int] = []
        for value in range(rounds):
            versions.append(await counts.put("shared", value))
            await counts.put(f"own-{number}", -1, consistency="one")
            await counts.put(f"own-{number}", value)
            assert await counts.get(f"own-{number}") == value
            await counts.update("sum", lambda total: total + 1, initial=0)
        return versions

    # There are more writers than threads can borrow data paths.
    written = await app.gather(*(partial(write, number) for number in range(12)))

    assert len({version for versions in written for version in versions}) == 12 * rounds
    assert all(versions == sorted(versions) for versions in written)
    assert await counts.get("sum") == 12 * rounds


@pytest.mark.app(roles=["client"])
async def test_concurrent_publishers_share_log_entries(app: App) -> None:
    node = await app.open(client=False)
    topic = node.events.topic("order.placed", int)
    await topic.publish(0)
    first = node.statistics().raft_applied_index

    async def publish() -> None:
        for number in range(10):
            await topic.publish(number, timeout=PATIENCE)

    await app.gather(*[publish] * 32)

    assert node.statistics().raft_applied_index - first < 320 / 2


@pytest.mark.slow
@pytest.mark.guarantee("backpressure", "Blocked event loops")
@pytest.mark.app(front_ends=ASYNCIO)
async def test_a_response_that_arrived_in_time_survives_a_blocked_event_loop(app: App) -> None:
    shop, has_run = microos.Service("shop"), threading.Event()

    @shop.rpc
    def price(item: str) -> bytes:
        has_run.set()
        return bytes(1_000_000)

    await app.open(shop)
    node = await app.open()
    await connect(app, node, partial(node.call, price, "book"))
    has_run.clear()
    deadline = time.monotonic() + 2.0

    async def block_loop() -> None:
        assert has_run.wait(PATIENCE)
        time.sleep(max(0.0, deadline + 0.1 - time.monotonic()))  # noqa: ASYNC251

    result, _ = await app.gather(partial(node.call, price, "book", timeout=2.0), block_loop)

    assert result == bytes(1_000_000)


@pytest.mark.slow
@pytest.mark.guarantee("backpressure", "Blocked event loops")
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.app(front_ends=ASYNCIO, roles=["client"])
async def test_an_update_acknowledged_in_time_survives_a_blocked_event_loop(
    app: App, durable: bool
) -> None:
    await app.open(client=False)
    node = await app.open(client=True)
    counts = node.kv.bucket("counts", int, durable=durable)
    await connect(app, node, partial(counts.update, "a", lambda _: 0, initial=0))

    def add_and_block_loop(count: int) -> int:
        # The write has been sent by the time that the loop gets to this.
        asyncio.get_running_loop().call_soon(time.sleep, 1.2)
        return count + 1

    assert await counts.update("a", add_and_block_loop, initial=0, timeout=1.0) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", [asyncio.CancelledError, SystemExit])
@pytest.mark.app(front_ends=ASYNCIO, roles=["client"])
async def test_a_base_exception_in_an_update_fails_only_its_own_caller(
    app: App, kind: type[BaseException]
) -> None:
    await app.open(client=False)
    node = await app.open(client=True)
    counts = node.kv.bucket("counts", int)
    add = partial(counts.update, "a", lambda count: count + 1, initial=0)
    await connect(app, node, partial(counts.put, "a", 0))

    def interrupt(count: int) -> int:
        raise kind

    async def fail() -> None:
        with pytest.raises(RuntimeError):
            await counts.update("a", interrupt, initial=0)

    await app.gather(add, add, fail, add)

    assert await counts.get("a") == 3


async def test_a_stopping_node_finishes_the_calls_on_its_data_connections(app: App) -> None:
    shop, started = microos.Service("shop"), []
    rejections: list[Exception] = []

    @shop.rpc
    async def export(size: int) -> bytes:
        started.append(size)
        if size:
            await app.eventually(lambda: rejections)
        return bytes(size)

    node = await app.open()
    connected: list[None] = []

    async def serve() -> bytes:
        async with app.running(shop):
            connected.append(None)
            await app.eventually(lambda: any(started))
        return b""

    async def call() -> bytes:
        await app.eventually(lambda: connected)
        await connect(app, node, partial(node.call, export, 0), app.front_end != "trio")
        return await node.call(export, 8_000_000)

    async def wait_for_rejection() -> bytes:
        await app.eventually(lambda: any(started))
        while not rejections:
            try:
                await node.call(export, 0)
            except microos.UnavailableError as error:
                rejections.append(error)
        return b""

    assert (await app.gather(serve, call, wait_for_rejection))[1] == bytes(8_000_000)
