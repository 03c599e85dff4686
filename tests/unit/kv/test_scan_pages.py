"""A scan involves the node's thread once per page, because a busy node is slow to respond."""

import asyncio
import threading
from concurrent.futures import Future
from itertools import islice
from pathlib import Path

import pytest

from microos import Service, Settings, aio, blocking
from microos._base.process import forks
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.threads import is_thread_abandoned
from microos.errors import UncertainError
from tests.support.processes import eventually

ITEMS = {f"key {number:02}": number for number in range(20)}


@pytest.mark.parametrize("ttl", [None, 3600.0])
@pytest.mark.parametrize("durable", [False, True])
def test_a_page_can_be_read_while_the_node_is_busy(
    tmp_path: Path, durable: bool, ttl: float | None
) -> None:
    is_finished = threading.Event()
    has_given_up = threading.Event()

    def keep_busy() -> None:
        if not is_finished.wait(30.0):
            has_given_up.set()

    with blocking.open(settings=Settings.local(data_dir=tmp_path)) as node:
        bucket = node.kv.bucket("numbers", int, durable=durable)
        bucket.put_many(ITEMS, ttl=ttl)
        scan = bucket.scan()
        first = next(scan)

        front_ends_of(node).portal.post(keep_busy)
        rest = list(islice(scan, len(ITEMS) - 1))
        is_finished.set()

        assert not has_given_up.is_set()
        assert dict([first, *rest]) == ITEMS


def test_a_read_that_is_cancelled_too_late_keeps_its_place() -> None:
    async def main() -> None:
        async with aio.open(settings=Settings.local()) as node:
            bucket = node.kv.bucket("numbers", int)
            await bucket.put_many(ITEMS)
            scan = bucket.scan()

            read = asyncio.ensure_future(anext(scan))
            await asyncio.sleep(0)
            # This blocks the loop, so the task can't receive its item.
            eventually(lambda: scan._handle._items, "the node has read the page")  # type: ignore[attr-defined]
            read.cancel()
            await asyncio.wait([read])

            assert read.cancelled()
            assert [pair async for pair in scan] == list(ITEMS.items())

    asyncio.run(main())


def test_a_cancelled_handler_gets_no_further_items() -> None:
    service = Service("numbers")
    first_read = Future[object]()
    second_read = Future[object]()

    @service.rpc
    def read_two() -> None:
        scan = blocking.current_node().kv.bucket("numbers", int).scan()
        first_read.set_result(next(scan))
        eventually(is_thread_abandoned, "the call has been cancelled")
        try:
            second_read.set_result(next(scan))
        except UncertainError as error:
            second_read.set_result(error)

    async def main() -> object:
        async with aio.open(service, settings=Settings.local()) as node:
            await node.kv.bucket("numbers", int).put_many(ITEMS)
            call = asyncio.ensure_future(node.call(read_two))
            await asyncio.wrap_future(first_read)
            call.cancel()
            return await asyncio.wrap_future(second_read)

    assert isinstance(asyncio.run(asyncio.wait_for(main(), 45.0)), UncertainError)


def test_a_forked_child_gets_none_of_its_parents_items(monkeypatch: pytest.MonkeyPatch) -> None:
    with blocking.open(settings=Settings.local()) as node:
        bucket = node.kv.bucket("numbers", int)
        bucket.put_many(ITEMS)
        scan = bucket.scan()
        next(scan)

        with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="after a fork"):
            patch.setattr(forks, "process", forks.process + 1)
            next(scan)
