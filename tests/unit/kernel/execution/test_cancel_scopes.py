"""anyio and asyncio cancel scopes work at every point in a node's context managers."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import anyio
import pytest

import microos
from microos import aio

pytestmark = pytest.mark.slow

LOCAL = microos.Settings.local()

shop = microos.Service("shop")


@shop.rpc
async def silence() -> AsyncIterator[int]:
    await anyio.sleep_forever()
    yield 0


@asynccontextmanager
async def anyio_scope() -> AsyncIterator[Callable[[], None]]:
    with anyio.CancelScope() as scope:
        yield scope.cancel


@asynccontextmanager
async def anyio_group() -> AsyncIterator[Callable[[], None]]:
    async with anyio.create_task_group() as group:
        yield group.cancel_scope.cancel


@asynccontextmanager
async def asyncio_timeout() -> AsyncIterator[Callable[[], None]]:
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as timeout:
            yield lambda: timeout.reschedule(0.0)


@pytest.mark.guarantee("context-and-cancellation", "Cancel scopes")
@pytest.mark.parametrize("scope", [anyio_scope, anyio_group, asyncio_timeout])
def test_a_scope_catches_its_own_cancellation_at_every_point(scope: Any) -> None:
    async def use(block: Any, point: str) -> None:
        async with scope() as cancel:
            if point == "entry":
                cancel()
            async with block as value:
                cancel()
                if point == "inside":
                    await (anext(value) if hasattr(value, "__aiter__") else asyncio.sleep(0))
            await anyio.sleep_forever()
        task = asyncio.current_task()
        assert task is not None
        assert not task.cancelling()

    async def main() -> None:
        async with aio.open(shop, settings=LOCAL) as node:
            await node.wait_ready()
            for point in ("entry", "inside", "exit"):
                await use(node.sync.lock("ledger"), point)
                await use(node.config.watch("limits"), point)
                await use(node.subscribe("price.*", type=int), point)
                await use(node.call(silence), point)
                await use(aio.open(settings=LOCAL), point)

    asyncio.run(main())


def test_a_cancelled_anyio_scope_does_not_swallow_the_error_of_a_block() -> None:
    async def main() -> None:
        async with aio.open(settings=LOCAL) as node:
            with pytest.raises(KeyError), anyio.CancelScope() as scope:
                async with node.sync.lock("ledger"):
                    scope.cancel()
                    raise KeyError

    asyncio.run(main())


@pytest.mark.parametrize("scope", [anyio_scope, anyio_group, asyncio_timeout])
def test_a_lost_lock_cancels_its_block_through_inner_scopes(scope: Any) -> None:
    async def main() -> None:
        async with aio.open(settings=LOCAL) as opened:
            node: Any = opened
            with pytest.raises(microos.LeaseLostError):
                async with node.sync.lock("ledger"), scope():
                    [lock] = node.sync._handle._locks.values()
                    node._front_end.run_now(lock._on_revoked)
                    await anyio.sleep_forever()
            await asyncio.sleep(0)  # No cancellation is left over.

    asyncio.run(main())
