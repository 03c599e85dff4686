"""Nodes that run in their own thread, after a failure of the node or the application."""

import asyncio
import builtins
import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

import microos
from microos import aio, blocking
from microos._base.concurrency.task_pool import IDLE_MAX
from microos._base.telemetry.log_record import LogRecord
from microos._kernel.calls.streams import TIME_SLICE
from microos._kernel.execution.portal import threads
from microos.testing import eventually
from tests.support.log_events import is_logged

pytestmark = pytest.mark.slow

LOCAL = microos.Settings.local(rpc={"threads": 1}, shutdown={"grace_period": 0.2})

sleeper = microos.Service("sleeper")
shop = microos.Service("shop")


is_sleeping = threading.Event()


@sleeper.rpc
async def sleep() -> None:
    is_sleeping.set()
    await asyncio.sleep(600.0)


@shop.rpc
def price(item: str) -> int:
    return len(item)


@shop.rpc
def numbers(count: int) -> Iterator[int]:
    yield from range(count)


@shop.rpc
def watch() -> None:
    with blocking.current_node().config.watch("limits") as states:
        for _ in states:
            pass


@shop.rpc
def fail(error: str) -> None:
    raise getattr(builtins, error)


may_end = threading.Event()


@shop.rpc
def hang() -> None:
    may_end.wait()


@microos.middleware("handler")
def pass_on(call: Any, proceed: Any) -> Any:
    return proceed(call)


def stop_with_error(node: Any) -> None:
    async def fail() -> None:
        raise AssertionError("broken invariant")

    node._front_end.run_now(lambda: node._handle._kernel.tasks.spawn(fail))
    while not node._front_end._portal.has_ended:
        time.sleep(0.01)


def test_a_node_stops_while_a_handler_runs_in_the_event_loop() -> None:
    async def main() -> None:
        async with aio.open(sleeper, settings=LOCAL) as node:
            call = asyncio.ensure_future(node.call(sleep, timeout=500.0))
            await asyncio.to_thread(eventually, is_sleeping.is_set, "the handler has started")
        with pytest.raises(microos.UncertainError):
            await call

    is_sleeping.clear()
    asyncio.run(asyncio.wait_for(main(), 45.0))


def test_cancelled_requests_keep_no_more_workers_than_the_limit() -> None:
    def count_workers() -> int:
        pool = trio.lowlevel.current_task().parent_nursery
        assert pool is not None
        return len(pool.child_tasks)

    async def main() -> None:
        async with aio.open(settings=LOCAL) as node:
            calls = [asyncio.ensure_future(node.wait_left()) for _ in range(200)]
            await asyncio.sleep(0.5)
            for call in calls:
                call.cancel()
            await asyncio.gather(*calls, return_exceptions=True)
            count = partial(node._front_end.run_now, count_workers)  # type: ignore[attr-defined]
            await asyncio.to_thread(
                eventually, lambda: 0 < count() <= IDLE_MAX, "the surplus workers have exited"
            )

    asyncio.run(main())


def test_a_rejected_reentry_does_not_keep_the_lock() -> None:
    with blocking.open(settings=LOCAL) as node:
        lock = node.sync.lock("ledger")
        with lock, pytest.raises(RuntimeError, match="only once"), lock:
            pass
        with node.sync.lock("ledger"):
            pass


def test_middleware_does_not_take_a_thread_from_its_handler() -> None:
    with blocking.open(shop, settings=LOCAL, middleware=[pass_on]) as node:
        assert node.call(price, "book", timeout=5.0) == 4


def test_an_abandoned_handler_releases_its_thread() -> None:
    """Its readers stop early while it waits for them, or for a change that never comes."""
    with blocking.open(shop, settings=LOCAL) as node:
        node.wait_ready()
        for _ in range(3):
            with node.call(numbers, 1_000_000) as found:
                assert next(found) == 0
            while True:
                with pytest.raises(microos.MicroosError) as raised:
                    node.call(watch, timeout=0.1)
                if "was not sent" not in str(raised.value):  # That happens on a busy machine.
                    break
            assert isinstance(raised.value, microos.UncertainError)
        assert node.call(price, "book", timeout=5.0) == 4


@pytest.mark.guarantee("backpressure", "Immediate rejection")
def test_handlers_that_never_return_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "STUCK_AFTER", 0.5)
    stuck: list[LogRecord] = []

    def observe(source: str, diagnostic: object) -> None:
        if is_logged(diagnostic, "node.threads_stuck"):
            stuck.append(diagnostic)

    def outcome() -> str:
        """Return a call's result or its error, which the circuit breaker may have quoted."""
        time.sleep(0.01)
        try:
            return str(node.call(price, "book", timeout=0.1))
        except microos.MicroosError as error:
            return str(error)

    settings = microos.Settings.local(rpc={"threads": 2})
    may_end.clear()
    with blocking.open(shop, settings=settings, observe=observe) as node:
        for _ in range(2):
            with pytest.raises(microos.UncertainError):
                node.call(hang, timeout=0.1)
        while "all 2 worker threads on this instance" not in outcome():
            pass
        assert [each.fields["threads"] for each in stuck] == [2]
        may_end.set()
        while outcome() != "4":
            pass


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, GeneratorExit, StopIteration])
def test_no_exception_of_a_threaded_handler_stops_the_node(error: type[BaseException]) -> None:
    with blocking.open(shop, settings=LOCAL) as node:
        with pytest.raises(microos.RemoteError, match=error.__name__):
            node.call(fail, error.__name__)
        assert node.call(price, "book") == 4


def test_a_signal_handler_exits_even_if_it_interrupts_an_async_handler() -> None:
    service = microos.Service("busy")

    @service.rpc
    async def work(by_signal: bool) -> None:
        if by_signal:
            signal.raise_signal(signal.SIGTERM)
        sys.exit(1)

    async def main() -> None:
        async with aio.open(service, settings=LOCAL) as node:
            for by_signal in (False, True):
                with pytest.raises(microos.RemoteError):
                    await node.call(work, by_signal)

    previous = signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    try:
        with pytest.raises(SystemExit, match="7"):
            asyncio.run(main())
    finally:
        signal.signal(signal.SIGTERM, previous)


def test_an_interrupted_reader_misses_no_item() -> None:
    async def main() -> list[int]:
        found: list[int] = []
        async with (
            aio.open(shop, settings=LOCAL) as node,
            node.call(numbers, 200) as items,
        ):
            while True:
                try:
                    async with asyncio.timeout(0.0001 * (len(found) % 7)):
                        found.append(await anext(items))
                except TimeoutError:
                    await asyncio.sleep(0)
                except StopAsyncIteration:
                    return found

    assert asyncio.run(asyncio.wait_for(main(), 30.0)) == [*range(200)]


def test_a_reader_that_never_waits_gets_the_items_that_have_arrived() -> None:
    async def main() -> list[int]:
        found: list[int] = []
        async with (
            aio.open(shop, settings=LOCAL) as node,
            node.call(numbers, 20) as items,
        ):
            while len(found) < 20:
                with suppress(TimeoutError):
                    async with asyncio.timeout(0):
                        found.append(await anext(items))
                await asyncio.sleep(2 * TIME_SLICE)
        return found

    assert asyncio.run(asyncio.wait_for(main(), 30.0)) == [*range(20)]


def test_the_error_that_stopped_a_node_is_reported_by_the_next_one() -> None:
    with pytest.raises(microos.UnavailableError) as caught, blocking.open(settings=LOCAL) as node:
        stop_with_error(node)
        node.config.set("limits", 1)
    assert "broken invariant" in caught.value.__notes__[0]


def test_a_lazy_node_opens_again_after_a_failure() -> None:
    node = blocking.lazy(settings=LOCAL)
    node.wait_ready()
    stop_with_error(node._node)  # type: ignore[attr-defined]
    with pytest.raises(AssertionError, match="broken invariant"):
        node.wait_ready()
    node.wait_ready()
    node.close()


class CountingLock:
    """Counts the threads that try to acquire it."""

    def __init__(self) -> None:
        self.contenders = 0
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        self.contenders += 1
        self._lock.acquire()

    def __exit__(self, *exception: object) -> None:
        self._lock.release()


def test_threads_that_open_a_lazy_node_together_share_its_failure() -> None:
    attempts: list[int] = []

    def fail() -> Any:
        attempts.append(1)
        while lock.contenders < 3:
            time.sleep(0.001)
        raise microos.NoMemberError("no cluster")

    node = blocking.LazyNode(fail)  # type: ignore[call-arg]
    lock = node._lock = CountingLock()  # type: ignore[attr-defined]
    with ThreadPoolExecutor(3) as pool:
        found = [pool.submit(getattr, node, "config") for _ in range(3)]
        for each in found:
            with pytest.raises(microos.NoMemberError):
                each.result()
    assert attempts == [1]
