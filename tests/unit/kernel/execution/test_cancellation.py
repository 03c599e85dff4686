"""Interrupted operations of asyncio tasks and threads leak nothing.

An instrument on the node's event loop interrupts the application after the node's nth step for an
operation, so that each operation is interrupted at every possible point.
"""

import asyncio
import signal
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Any

import pytest
import trio

import microos
from microos import aio, blocking
from microos.testing import eventually
from tests.support.trio_tasks import running_tasks

pytestmark = [pytest.mark.slow, pytest.mark.prop]

LOCAL = microos.Settings.local()
WAIT = 10.0
"""Seconds to wait for a result."""

shop = microos.Service("shop")
running: Counter[str] = Counter()


@shop.rpc
async def price(item: str) -> int:
    running["price"] += 1
    try:
        await asyncio.sleep(0.001)
    finally:
        running["price"] -= 1
    return len(item)


@shop.rpc
def price_in_thread(item: str) -> int:
    return len(item)


@shop.rpc
async def prices(items: AsyncIterator[str]) -> AsyncIterator[int]:
    running["prices"] += 1
    try:
        async for item in items:
            yield len(item)
    finally:
        running["prices"] -= 1


@shop.rpc
def prices_in_thread(items: Iterator[str]) -> Iterator[int]:
    yield from map(len, items)


class Interrupt(trio.abc.Instrument):
    """Calls a function when the node's event loop takes the nth step for a request."""

    def __init__(self, step: int, interrupt: Callable[[], None]) -> None:
        self.left = step
        self.has_ended = False
        self._interrupt = interrupt

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if task.name.endswith("TaskPool._work") and not self.has_ended:
            self.left -= 1
            if self.left == 0:
                self._interrupt()


def tasks() -> Counter[str]:
    """Return the node's tasks by name, excluding idle pooled workers."""
    found = running_tasks()
    return Counter({name: n for name, n in found.items() if not name.endswith("TaskPool._work")})


def busy_queues(node: Any) -> dict[str, int]:
    """Return the queues that hold operations. This query itself counts as one request."""
    ignored = ("bootstrap.", "gossip.", "links.", "consensus.", "portal.requests")
    queues = [q for q in node.statistics().queues if not q.name.startswith(ignored)]
    return {queue.name: queue.size for queue in queues if queue.size}


def in_node(node: Any, function: Callable[[], Any]) -> Any:
    """Run a function in the node's thread from asyncio code."""
    return node._front_end.run_now(function)


async def stream(node: microos.Node, handler: Any = prices) -> None:
    async def items() -> AsyncIterator[str]:
        for item in ("a", "bc"):
            yield item

    async with node.call(handler, items()) as lengths:
        assert [length async for length in lengths] == [1, 2]


async def lock(node: microos.Node) -> None:
    async with node.sync.lock("ledger", wait=5.0) as lease:
        await asyncio.sleep(0)
        lease.check()


async def watch(node: microos.Node) -> None:
    async with node.config.watch("limits") as states:
        await anext(states)


async def update(node: microos.Node) -> None:
    await node.kv.bucket("sums", int).update("a", lambda n: n + 1, initial=0)


OPERATIONS: dict[str, Callable[[microos.Node], Awaitable[object]]] = {
    "call": lambda node: node.call(price, "book"),
    "call in thread": lambda node: node.call(price_in_thread, "book"),
    "put": lambda node: node.kv.bucket("carts", int).put("ann", 1),
    "set": lambda node: node.config.set("limits", 1),
    "update": update,
    "call with streams": stream,
    "bridged stream": partial(stream, handler=prices_in_thread),
    "lock": lock,
    "watch": watch,
}


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_asyncio_task_cancelled_after_any_iteration_leaves_nothing_behind(name: str) -> None:
    operation = OPERATIONS[name]

    async def main() -> None:
        async with aio.open(shop, settings=LOCAL) as node:
            await node.wait_ready()
            for _ in range(3):  # Open sessions first.
                await operation(node)
            await asyncio.sleep(0.1)
            tasks_before, iterations = in_node(node, tasks), 1
            while True:
                task = asyncio.ensure_future(operation(node))
                for _ in range(iterations):
                    await asyncio.sleep(0)
                if not task.cancel():
                    break
                await asyncio.wait([task], timeout=WAIT)
                assert task.cancelled() or task.exception() is None
                iterations += 1 + iterations // 8

            async with asyncio.timeout(WAIT):
                while (  # noqa: ASYNC110
                    busy_queues(node) or in_node(node, tasks) - tasks_before or +running
                ):
                    await asyncio.sleep(0.01)
            assert iterations > 1
            await operation(node)

    asyncio.run(main())


@pytest.mark.guarantee("context-and-cancellation", "Cancel scopes")
@pytest.mark.parametrize("name", [name for name in OPERATIONS if not name.startswith("call")])
def test_an_asyncio_task_cancelled_at_any_step_leaves_nothing_behind(name: str) -> None:
    operation = OPERATIONS[name]
    cancelled = steps = 0

    async def main() -> None:
        nonlocal cancelled, steps
        loop = asyncio.get_running_loop()
        async with aio.open(shop, settings=LOCAL) as node:
            portal = node._front_end._portal  # type: ignore[attr-defined]
            await node.wait_ready()
            for _ in range(3):  # Open sessions first.
                await operation(node)
            await asyncio.sleep(0.1)
            tasks_before = in_node(node, tasks)
            was_reached = True
            while was_reached:
                steps += 1
                task = asyncio.ensure_future(operation(node))
                is_cancelled = threading.Event()

                def cancel(task: asyncio.Future[object], is_cancelled: threading.Event) -> None:
                    task.cancel()
                    # The task handles the cancellation in the next event loop iteration.
                    loop.call_soon(loop.call_soon, is_cancelled.set)

                def interrupt(task: Any = task, done: threading.Event = is_cancelled) -> None:
                    loop.call_soon_threadsafe(cancel, task, done)
                    assert done.wait(WAIT)

                instrument = Interrupt(steps, interrupt)
                portal.post(partial(trio.lowlevel.add_instrument, instrument))
                try:
                    await asyncio.wait_for(task, WAIT)
                except asyncio.CancelledError:
                    cancelled += 1
                instrument.has_ended = True
                was_reached = instrument.left <= 0
                portal.post(partial(trio.lowlevel.remove_instrument, instrument))

            async with asyncio.timeout(WAIT):
                while busy_queues(node) or in_node(node, tasks) - tasks_before:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            assert not +running
            async with node.sync.lock("ledger", wait=0.0):
                pass
            await operation(node)

    asyncio.run(main())

    assert cancelled >= 1
    assert steps > cancelled
    assert not [t for t in threading.enumerate() if t.name == "microos"]


threads_shop = microos.Service("shop")


@threads_shop.rpc
def price_for_threads(item: str) -> int:
    return len(item)


def lock_in_thread(node: blocking.Node) -> None:
    with node.sync.lock("ledger", wait=5.0) as lease:
        lease.check()


IN_THREADS: dict[str, Callable[[blocking.Node], object]] = {
    "call": lambda node: node.call(price_for_threads, "book"),
    "put": lambda node: node.kv.bucket("carts", int).put("ann", 1),
    "update": lambda node: node.kv.bucket("sums", int).update("a", lambda n: n + 1, initial=0),
    "lock": lock_in_thread,
}


@pytest.mark.parametrize("name", IN_THREADS)
def test_a_thread_interrupted_at_any_step_leaves_nothing_behind(name: str) -> None:
    """Ctrl-C interrupts the main thread while it waits for the node."""
    operation = IN_THREADS[name]
    interrupted = steps = 0
    main = threading.main_thread().ident
    assert main == threading.get_ident()

    with blocking.open(threads_shop, settings=LOCAL) as node:
        front_end: Any = node._front_end  # type: ignore[attr-defined]
        node.wait_ready()
        for _ in range(3):
            operation(node)
        tasks_before = front_end.run_now(tasks)
        was_reached = True
        while was_reached:
            steps += 1
            instrument = Interrupt(steps, partial(signal.pthread_kill, main, signal.SIGINT))
            try:
                front_end.run_now(partial(trio.lowlevel.add_instrument, instrument))
                operation(node)
                instrument.has_ended = True
                front_end.run_now(bool)  # Any pending signal has been delivered once this returns.
            except KeyboardInterrupt:
                interrupted += 1
            instrument.has_ended = True
            was_reached = instrument.left <= 0
            front_end.run_now(partial(trio.lowlevel.remove_instrument, instrument))

        eventually(
            lambda: not busy_queues(node) and not front_end.run_now(tasks) - tasks_before,
            "the node has ended all operations",
        )
        with node.sync.lock("ledger", wait=0.0):
            pass
        operation(node)

    assert interrupted >= 1
    assert steps > interrupted
