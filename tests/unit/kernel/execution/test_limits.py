"""Limits for applications that run outside the node's thread, and cancellation from both sides."""

import asyncio
import socket
import threading
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

import microos
from microos import aio, blocking, testing
from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.process import forks
from microos._base.types import Address
from microos._kernel.execution.portal import threads
from microos._kernel.net.system import SystemNetwork
from tests.support.seeds import current_seed

pytestmark = pytest.mark.slow

shop = microos.Service("shop")
running: list[int] = []
"""The number of running handlers, sampled whenever one starts."""
_started: dict[int, None] = {}


@shop.rpc
def work(number: int) -> int:
    _started[number] = None
    running.append(len(_started))
    time.sleep(0.01)  # Long enough for others to start as well.
    del _started[number]
    return number


@shop.rpc
async def first(items: AsyncIterator[str]) -> str:
    return await anext(items)


def test_no_more_handlers_run_in_threads_than_allowed() -> None:
    async def main() -> None:
        settings = microos.Settings.local(rpc={"threads": 2})
        async with aio.open(shop, settings=settings) as node:
            assert await asyncio.gather(*(node.call(work, n) for n in range(10))) == [*range(10)]

    asyncio.run(main())

    assert max(running) == 2


@shop.rpc
def delegate(number: int) -> int:
    return microos.current_node().call(work, number)  # type: ignore[return-value]


@pytest.mark.guarantee("backpressure", "Nested calls")
def test_requests_wait_their_turn_and_nested_calls_find_a_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "PORTAL_BATCH", 3)

    async def main() -> list[int]:
        settings = microos.Settings.local(rpc={"threads": 2, "timeout": 30.0})
        async with aio.open(shop, settings=settings) as node:
            return await asyncio.gather(*(node.call(delegate, number) for number in range(10)))

    assert asyncio.run(main()) == [*range(10)]


def test_an_unresponsive_node_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "RESPONSE_TIMEOUT", 0.05)
    release = threading.Event()

    with blocking.open(settings=microos.Settings.local()) as node:
        node.statistics()
        node._front_end._portal.post(lambda: release.wait(10.0))  # type: ignore[attr-defined]
        with pytest.raises(microos.UnavailableError, match="did not respond within"):
            node.statistics()
        release.set()


def test_a_request_that_has_started_is_not_reported_as_unavailable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started = threading.Event()
    release = threading.Event()

    def change() -> None:
        started.set()
        release.wait(60.0)

    def time_out_once_started(*arguments: object, timeout: float) -> bool:
        return not started.wait(60.0)

    with blocking.open(settings=microos.Settings.local()) as node, monkeypatch.context() as patch:
        patch.setattr(shared_state, "wait_unlocked", time_out_once_started)
        try:
            with pytest.raises(microos.UncertainError, match="may take effect"):
                node._front_end.run_now(change)  # type: ignore[attr-defined]
        finally:
            release.set()


def test_application_cancellation_wins_over_a_lost_lock() -> None:
    async def main() -> None:
        async with aio.open(settings=microos.Settings.local()) as node:
            await node.wait_ready()
            entered = asyncio.Event()

            async def hold() -> None:
                async with node.sync.lock("ledger") as lease:
                    session = lease._handle._session  # type: ignore[attr-defined]
                    node._front_end.run_now(lambda: session.end("expired"))  # type: ignore[attr-defined]
                    entered.set()
                    await asyncio.sleep(30.0)

            task = asyncio.create_task(hold())
            await entered.wait()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(main())


def test_a_cancellation_while_the_node_stops_is_raised_after_it() -> None:
    ended = []

    async def open_and_close() -> None:
        async with aio.open(settings=microos.Settings.local()) as node:
            await node.wait_ready()
            task = asyncio.current_task()
            assert task is not None
            asyncio.get_running_loop().call_soon(task.cancel)
        ended.append("without cancellation")

    async def main() -> None:
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(open_and_close())
        assert not [t for t in threading.enumerate() if t.name == "microos"]

    asyncio.run(main())
    assert ended == []


def test_an_application_stream_is_closed_if_the_handler_stops_reading() -> None:
    closed = []

    async def items() -> AsyncIterator[str]:
        try:
            for number in range(1000):
                yield str(number)
        finally:
            closed.append(True)

    async def main() -> None:
        async with aio.open(shop, settings=microos.Settings.local()) as node:
            assert await node.call(first, items()) == "0"
            async with asyncio.timeout(5.0):
                while not closed:  # noqa: ASYNC110 - no event reports this
                    await asyncio.sleep(0.01)

    asyncio.run(main())


async def test_accepted_connections_are_closed_in_forked_processes() -> None:
    listener = await SystemNetwork().listen(Address("127.0.0.1", 0))
    with socket.create_connection((listener.address.host, listener.address.port)):
        accepted = await listener.accept()
        assert accepted._sock in forks._open
        assert listener._sock in forks._open
        await accepted.aclose()
    listener.close()


def test_the_seed_determines_a_simulated_run(seed: int) -> None:
    found: list[Any] = []

    for each in (seed, seed, seed + 1):

        @testing.cluster(1, seed=each)
        async def run(nodes: testing.Cluster) -> None:
            found.append(nodes[0].id)

        run()

    assert found[0] == found[1] != found[2]


def test_def_handlers_cannot_run_on_virtual_time() -> None:
    with pytest.raises(TypeError, match=r"'shop' defines synchronous .`def`. functions"):
        testing.cluster(1, shop, seed=current_seed())
