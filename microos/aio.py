"""The asyncio front end.

    async with microos.aio.open(orders, seeds=["127.0.0.1:7946"]) as node:
        receipt = await node.call(charge, "o-1", "4711", 995)

The API is the same as under trio. The node runs in a dedicated thread, so it remains a cluster
member even while your event loop is blocked, although lease renewal is suspended until the loop is
responsive again. `async def` handlers, middleware and `update` callbacks run in your event loop.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, cast

from microos._base.python.exports import dir_of_exports
from microos._hosting.collector import collector_paused

with collector_paused():
    from microos._hosting.open import OpenNode, opener
    from microos._kernel.execution.portal.event_loop import AsyncioBlock, AsyncioFrontEnd
    from microos._kernel.execution.portal.front_ends import front_ends_of
    from microos._kernel.execution.portal.node_thread import NodeThread
    from microos._kernel.execution.portal.portal import Portal
    from microos._kernel.execution.portal.proxy import OnEntered, RunningBlock
    from microos._kernel.execution.portal.threads import BlockingFrontEnd
    from microos._node.internals import record_exit
    from microos._node.node import Node, current_node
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
    """Return an async context manager that runs a node for an asyncio application.

    This is the asyncio counterpart of `microos.open`; see that function for details of startup,
    shutdown and exceptions. Cancelling the enclosing task shuts the node down gracefully, and a
    second cancellation during the data handover aborts the shutdown.

    Args:
        services: The services that this node provides.
        seeds: The `HOST:PORT` addresses of some nodes in the cluster. Defaults to `settings.seeds`.
        settings: The node's settings. Defaults to `Settings.load()`.
        middleware: Middleware functions for the node's calls, outermost first. There are none by
            default.
        observe: An optional callback, invoked as `observe(source, event)` for every
            diagnostic event. It runs in the node's thread and must not block.
        client: If true, open the node in client mode. Defaults to false.

    Raises:
        SettingsError: If the settings are invalid.

    Example:
        >>> async with microos.aio.open(settings=microos.Settings.local(name="api-1")) as api:
        ...     print(api.name)
        api-1
    """
    open_node = opener(services, seeds, settings, middleware, observe, client)
    block = AsyncioBlock(
        start=partial(_start_node_thread, open_node),
        convert=_node_for_application,
        abort=Node.abort_shutdown,
        on_exit=record_exit,
    )
    return cast(AbstractAsyncContextManager[Node, None], block)


def _start_node_thread(
    open_node: OpenNode, entered: OnEntered, done: Callable[[], None]
) -> RunningBlock:
    """Start the node's thread. This runs on entry to the block, in the application's loop."""
    loop = asyncio.get_running_loop()

    def make_front_end(portal: Portal, threads: BlockingFrontEnd) -> AsyncioFrontEnd:
        return AsyncioFrontEnd(portal, loop, threads)

    return NodeThread(open_node(make_front_end), entered, done)


def _node_for_application(node: Node) -> Any:
    """Return the proxy through which the application's loop uses the node."""
    return front_ends_of(node).node_for_application
