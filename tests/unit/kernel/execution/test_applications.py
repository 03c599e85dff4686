"""Applications that embed a node in its own thread: blocks, errors, exits and forks."""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator

import pytest
import trio

import microos
from microos import aio, blocking
from microos._kernel.execution.portal.activity import LoopMonitor
from microos._kernel.execution.portal.blocked_loop import BlockedLoopDetector
from tests.support.scripts import run

LOCAL = microos.Settings.local()

shop = microos.Service("shop")


@shop.rpc
def price(item: str) -> int:
    return len(item)


@shop.rpc
async def price_in_loop(item: str) -> int:
    return len(item)


# Blocks.


@pytest.mark.slow
def test_a_lost_lock_cancels_the_block_of_an_asyncio_task() -> None:
    async def main() -> None:
        async with aio.open(settings=LOCAL) as node:
            await node.wait_ready()
            with pytest.raises(microos.LeaseLostError, match="was lost"):
                async with node.sync.lock("ledger", ttl=1.0) as lease:
                    lease_handle = lease._handle  # type: ignore[attr-defined]
                    node._front_end._portal.post(lambda: lease_handle._session.end("expired"))  # type: ignore[attr-defined]
                    await asyncio.sleep(30.0)
            current = asyncio.current_task()
            assert current is not None
            assert current.cancelling() == 0
            async with asyncio.timeout(10.0):  # The task continues, and the lock is released.
                async with node.sync.lock("ledger", ttl=2.0):
                    pass

    asyncio.run(main())


@pytest.mark.guarantee("config-and-locks", "Mutual exclusion")
@pytest.mark.slow
def test_a_lost_lock_is_seen_by_a_thread() -> None:
    with blocking.open(settings=LOCAL) as node:
        node.wait_ready()
        with pytest.raises(microos.LeaseLostError, match="was lost"):
            with node.sync.lock("ledger") as lease:
                handle = lease._handle  # type: ignore[attr-defined]
                node._front_end.run_now(lambda: handle._session.end("expired"))  # type: ignore[attr-defined]
                assert lease.lost == "expired"
                with pytest.raises(microos.LeaseLostError):
                    lease.check()


def test_a_node_error_aborts_the_block_of_the_application() -> None:
    async def fail() -> None:
        raise AssertionError("broken invariant")

    async def main() -> None:
        async with aio.open(settings=LOCAL) as node:
            handle = node._handle  # type: ignore[attr-defined]
            node._front_end._portal.post(lambda: handle._kernel.tasks.spawn(fail))  # type: ignore[attr-defined]
            await asyncio.sleep(30.0)

    with pytest.raises(AssertionError, match="broken invariant"):
        asyncio.run(main())


def test_a_port_in_use_is_an_error_in_every_front_end() -> None:
    async def open_again(settings: microos.Settings) -> None:
        async with aio.open(settings=settings):
            pass

    with blocking.open(settings=LOCAL) as node:
        settings = LOCAL.replace(bind=node.address)
        with pytest.raises(microos.UnavailableError, match="in use"):
            asyncio.run(open_again(settings))
        with pytest.raises(microos.UnavailableError, match="in use"):
            blocking.open(settings=settings).__enter__()


# Use from the wrong context.


def test_a_node_is_rejected_where_it_would_block_or_hang() -> None:
    async def use_from_trio(node: blocking.Node) -> None:
        node.kv.bucket("carts").get("ann")

    async def main() -> Callable[[], object]:
        async with aio.open(shop, settings=LOCAL) as node:
            with pytest.raises(RuntimeError, match=r"use microos\.current_node"):
                blocking.current_node().call(price, "book")
            thread = asyncio.to_thread(lambda: blocking.current_node().call(price, "book"))
            assert await thread == 4
            return lambda: node.call(price, "book")

    with blocking.open(settings=LOCAL) as node:
        with pytest.raises(RuntimeError, match=r"use the node returned by `microos\.open`"):
            trio.run(use_from_trio, node)
    call = asyncio.run(main())

    async def call_in_another_loop() -> None:
        await call()  # type: ignore[misc]

    with pytest.raises(RuntimeError, match="bound to a different event loop"):
        asyncio.run(call_in_another_loop())


def test_async_handlers_need_an_event_loop() -> None:
    with pytest.raises(
        TypeError, match="price_in_loop is an `async def` function, but this application"
    ):
        blocking.open(shop, settings=LOCAL).__enter__()


# Processes.


@pytest.mark.guarantee("context-and-cancellation", "Forks")
@pytest.mark.slow
def test_a_lazy_node_opens_once_per_process_and_closes_at_exit() -> None:
    printed = run(
        "import os, sys, microos, microos.blocking\n"
        "node = microos.blocking.lazy(settings=microos.Settings.local())\n"
        "print(repr(node)); first = node.id; assert node.id == first\n"
        "if child := os.fork():\n"
        "    assert os.waitpid(child, 0)[1] == 0; print('parent', node.id == first)\n"
        "else:\n"
        "    print('child', node.id != first)\n"
        "sys.stdout.flush()\n"
    )

    assert printed.splitlines()[0] == "<Node, not open yet>"
    assert sorted(printed.splitlines()[1:]) == ["child True", "parent True"]


@pytest.mark.slow
def test_a_forked_process_reads_no_stale_values() -> None:
    printed = run(
        "import os, microos, microos.blocking\n"
        "node = microos.blocking.lazy(settings=microos.Settings.local())\n"
        "assert {'kv', 'config', 'call', 'close'} <= {*dir(node)}\n"
        "limit, config = node.config.value('limit', int), node.config\n"
        "if child := os.fork():\n"
        "    assert os.waitpid(child, 0)[1] == 0\n"
        "else:\n"
        "    for read in (lambda: limit.current, lambda: config.get('limit')):\n"
        "        try: print(read())\n"
        "        except RuntimeError: print('refused')\n"
        "    print(node.config.get('limit'))\n"
    )

    assert printed.splitlines() == ["refused", "refused", "None"]


@pytest.mark.slow
def test_a_forked_process_keeps_neither_port_nor_data_directory() -> None:
    printed = run(
        "import os, signal, tempfile, microos, microos.blocking\n"
        "folder = tempfile.mkdtemp()\n"
        "settings = microos.Settings.local(data_dir=folder)\n"
        "reader, writer = os.pipe()\n"
        "with microos.blocking.open(settings=settings) as node:\n"
        "    settings = settings.replace(bind=node.address)\n"
        "    child = os.fork()\n"
        "    if not child:\n"
        "        try: node.kv.bucket('carts').get('ann')\n"
        "        except RuntimeError as error: os.write(writer, str(error).encode())\n"
        "        signal.pause()\n"
        "    print(os.read(reader, 1000).decode())\n"
        "with microos.blocking.open(settings=settings) as node: print(node.address)\n"
        "os.kill(child, signal.SIGKILL)\n"
    )

    assert "is being used in" in printed
    assert "or use microos.blocking.lazy" in printed
    assert printed.splitlines()[-1].startswith("127.0.0.1:")


def test_a_thread_that_uses_a_lazy_node_while_it_closes_gets_that_node() -> None:
    service = microos.Service("shop")
    seen = []

    @service.lifespan
    def say_goodbye() -> Iterator[None]:
        yield
        # A plain thread doesn't inherit the context that identifies a handler's node.
        thread = threading.Thread(target=lambda: seen.append(node.id))
        thread.start()
        thread.join()

    node = blocking.lazy(service, settings=LOCAL)
    first = node.id
    node.close()
    closing = list(seen)
    node.close()

    assert closing == [first]


def test_closing_a_lazy_node_twice_is_harmless() -> None:
    node = blocking.lazy(shop_for_threads, settings=LOCAL)
    assert node.call(price_for_threads, "book") == 4

    node.close()
    node.close()

    assert not [thread for thread in threading.enumerate() if thread.name == "microos"]
    assert os.getpid()


shop_for_threads = microos.Service("threads")


@shop_for_threads.rpc
def price_for_threads(item: str) -> int:
    return len(item)


# A blocked event loop.

blocker = microos.Service("blocker")


@blocker.rpc
async def block() -> None:
    time.sleep(0.8)  # noqa: ASYNC251 - this is what the test is about


@blocker.rpc
def block_a_thread() -> None:
    time.sleep(0.8)


@pytest.mark.slow
def test_the_handler_that_blocks_the_event_loop_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "microos")

    async def main() -> None:
        async with microos.open(blocker, settings=LOCAL) as node:
            await node.call(block_a_thread)
            assert not [r for r in caplog.messages if "loop_blocked" in r]
            await node.call(block)
            with trio.fail_after(5.0):
                while "loop_blocked" not in caplog.text:  # noqa: ASYNC110 - no event reports this
                    await trio.sleep(0.01)

    trio.run(main)

    (found,) = [message for message in caplog.messages if "loop_blocked" in message]
    assert "handler=blocker.block line=" in found
    assert 0.2 < float(found.partition("seconds=")[2].split()[0]) < 60


@pytest.mark.slow
async def test_a_lagging_event_loop_without_a_handler_is_not_reported() -> None:
    diagnostics: list[object] = []
    loop = LoopMonitor()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(BlockedLoopDetector({}, lambda _, e: diagnostics.append(e), loop).run)
        await trio.sleep(0.01)
        time.sleep(0.8)  # noqa: ASYNC251 - this is what the test is about
        await trio.sleep(0.3)
        nursery.cancel_scope.cancel()
    assert diagnostics == []
    assert loop.blocked_seconds > 0  # So that the lag isn't mistaken for CPU starvation.
