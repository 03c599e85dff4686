"""`microos.open` for asyncio programs.

    async with microos.aio.open(orders, seeds=["127.0.0.1:7946"]) as node:
        receipt = await node.call(charge, "o-1", "4711", 995)

The node has the same methods as that of `microos.open`. It runs in a thread of its own, so it
stays alive while the application's event loop is busy, although it renews no leases until the loop
responds again. `async def` handlers, middleware and the functions given to `update` run in that
loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from operator import attrgetter
from typing import Any, cast

from microos._base.exports import dir_of_exports
from microos._node.node import Node, current_node
from microos._node.open import opener
from microos._portal.event_loop import AsyncioBlock, AsyncioBridge
from microos._portal.node_thread import NodeThread
from microos._portal.proxy import OnEntered, RunningBlock
from microos.service._service import Service
from microos.settings import Settings

__all__ = ["Node", "current_node", "open"]
__dir__ = dir_of_exports(globals())


def open(
    *services: Service,
    seeds: Sequence[str] = (),
    settings: Settings | None = None,
    middleware: Sequence[Callable[..., Any]] = (),
    observe: Callable[[str, object], None] | None = None,
    client: bool = False,
) -> AbstractAsyncContextManager[Node, None]:
    """Run a node in this process while the returned block runs (`async with`).

    Arguments and errors are those of `microos.open`. `observe` is called in the node's thread.
    Cancelling the task again while the node hands over its data aborts the shutdown.
    """
    open_node = opener(services, seeds, settings, middleware, observe, client)

    def start(entered: OnEntered, done: Callable[[], None]) -> RunningBlock:
        loop = asyncio.get_running_loop()
        manager = open_node(lambda portal, threads: AsyncioBridge(portal, loop, threads))
        return NodeThread(manager, entered, done)

    block = AsyncioBlock(start, attrgetter("_for_program"), abort=Node.abort_shutdown)
    return cast(AbstractAsyncContextManager[Node, None], block)
