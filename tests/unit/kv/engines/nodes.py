"""Opens a node whose buckets are on an external engine, and puts load on them."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

import microos
from microos._admin.operations import operations
from microos._admin.registry import AdminCaller
from microos.errors import UnavailableError, UncertainError
from tests.support.app import PATIENCE, SETTINGS

STOCK = {"book": 40, "lamp": 7, "pen": 99}

OPEN_NODES: list[microos.Node] = []


@asynccontextmanager
async def opened(kv: dict[str, Any], **settings: Any) -> AsyncIterator[microos.Node]:
    async with microos.open(settings=SETTINGS.replace(kv=kv, **settings)) as node:
        await node.wait_ready(PATIENCE)
        OPEN_NODES.append(node)
        try:
            yield node
        finally:
            OPEN_NODES.remove(node)


async def admin(node: microos.Node, name: str, **arguments: Any) -> Any:
    """Run an admin operation, and return its result or the last item that it streams."""
    items: list[Any] = []

    async def collect(item: Any) -> None:
        items.append(item)

    kernel = node._kernel
    caller = AdminCaller(node, kernel.runtime.clock, kernel.access, PATIENCE, send=collect)
    result = await operations()[name].invoke(caller, arguments)
    return items[-1] if items else result


async def until(condition: Callable[[], object]) -> None:
    with trio.fail_after(PATIENCE):
        while not condition():  # noqa: ASYNC110 - the servers can only be polled
            await trio.sleep(0.01)


def engine_client_of(node: microos.Node, bucket: str = "any") -> Any:
    assert node.kv._buckets._engines is not None
    return node.kv._buckets._engines.engine_client_of(bucket)


def stock(node: microos.Node, durable: bool = True) -> Any:
    return node.kv.bucket("stock", int, durable=durable)


async def assert_refuses(bucket: Any, advice: str) -> None:
    async def watch() -> None:
        with trio.fail_after(PATIENCE):
            async with bucket.watch("book") as states:
                await anext(states)

    attempts: list[Callable[[], Awaitable[object]]] = [
        lambda: bucket.get("book"),
        lambda: bucket.get_many(["book"]),
        lambda: bucket.put("book", 1),
        lambda: bucket.incr("book"),
        lambda: bucket.update("book", lambda left: left - 1, initial=100),
        lambda: bucket.delete("book"),
        bucket.list_keys,
        watch,
    ]
    for operation in attempts:
        with pytest.raises(UnavailableError, match=advice):
            await operation()


class Load:
    """Increments counters concurrently, and checks that each increment counted at most once."""

    def __init__(self, bucket: Any) -> None:
        self.bucket = bucket
        self.confirmed: Counter[str] = Counter()
        self.uncertain: Counter[str] = Counter()
        self.errors = 0
        self._is_stopping = False

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        self._is_stopping = False
        async with trio.open_nursery() as nursery:
            for number in range(16):
                nursery.start_soon(self._count, f"k{number % 12}")
            await self.progress()
            yield
            await self.progress()
            self._is_stopping = True

    async def _count(self, key: str) -> None:
        while not self._is_stopping:
            try:
                if self.confirmed[key] % 2:
                    await self.bucket.incr(key)
                else:
                    await self.bucket.update(key, lambda n: n + 1, initial=0)
                self.confirmed[key] += 1
            except (UnavailableError, UncertainError) as error:
                self.errors += 1
                self.uncertain[key] += isinstance(error, UncertainError)
                await trio.sleep(0.01)

    async def progress(self) -> None:
        before = self.confirmed.copy()
        await until(lambda: all(self.confirmed[f"k{n}"] > before[f"k{n}"] + 3 for n in range(12)))

    async def check(self, *, may_lose: bool = False) -> None:
        for key, count in self.confirmed.items():
            stored = await self.bucket.get(key)
            assert (0 if may_lose else count) <= stored <= count + self.uncertain[key]
