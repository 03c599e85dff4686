"""Connects asyncio code on virtual time (`asyncio_loop.py`) to simulated nodes.

This is the production front end, so proxies, cancellation and `async with` blocks behave as they do
in an application. Only its two links to the node's thread are replaced, because both sides share
one thread here. There is no data path, so every operation goes through the portal.
"""

import inspect
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial, wraps
from typing import Any

import trio

from microos._base.failures.exceptions import release_all
from microos._endpoints.remote import Caller
from microos._kernel.execution.handle import context_for_node
from microos._kernel.execution.portal.event_loop import AsyncioFrontEnd
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.portal import Item, Portal, PortalRequest
from microos._node.node import Node
from microos.testing._sim.asyncio_loop import VirtualTimeLoop, owner
from microos.testing._sim.cluster import Cluster
from microos.testing._sim.clusters import Clusters
from microos.testing._sim.gate import Gate


class SimulatedPortal(Portal):
    """A portal that wakes the node with a simulation event instead of a pipe."""

    def __init__(self, loop: VirtualTimeLoop, original: Portal) -> None:
        super().__init__(original.spawn)
        self._sim = loop._sim
        self.wait_for_cleanup = original.wait_for_cleanup  # type: ignore[method-assign]

    def post(self, item: Item) -> None:
        if trio.lowlevel.in_trio_run():
            self._sim.after(0, partial(self._start, item))
        elif isinstance(item, PortalRequest):
            item.reject()

    def _start(self, item: Item) -> None:
        if not isinstance(item, PortalRequest):
            item()
        elif not self.spawn(partial(_run_request, item)):
            item.reject()


async def _run_request(request: PortalRequest) -> None:
    with trio.CancelScope() as scope:
        await request.run(scope)


class SameThread:
    """Stands in for the `BlockingFrontEnd`, which would wait for the thread that it runs in."""

    def check_thread(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        pass

    def run_now(self, function: Callable[[], Any]) -> Any:
        return context_for_node().run(function)


class SimulatedFrontEnd(AsyncioFrontEnd):
    """The front end through which one process's application, or the test, uses a node.

    Args:
        gate: The gate of the process that the application's tasks belong to, or None for the test.
    """

    has_data_path = False

    def __init__(self, loop: VirtualTimeLoop, portal: Portal, gate: Gate | None) -> None:
        threads: Any = SameThread()
        super().__init__(SimulatedPortal(loop, portal), loop, threads)
        self._gate = gate
        if gate is not None:
            gate.on_kill.append(partial(loop.cancel_tasks, gate))

    def adapt(
        self, function: Callable[..., Any], *, is_handler: bool = True, has_streams: bool = False
    ) -> Callable[..., Awaitable[Any]]:
        adapted = super().adapt(function)

        async def run(*arguments: Any) -> Any:
            token = owner.set(self._gate)
            try:
                return await adapted(*arguments)
            finally:
                owner.reset(token)

        return run

    def discard(self, error: BaseException) -> None:
        self._mailbox.post(partial(release_all, [error]))  # trio's queue ignores virtual time.

    def wrap(self, handle: Any) -> Any:
        proxy = super().wrap(handle)
        if isinstance(handle, Node | Caller):
            call = proxy.call

            @wraps(call)
            def call_with_streams(*arguments: Any, **options: Any) -> Any:
                options = {name: self._for_node(value) for name, value in options.items()}
                return call(*map(self._for_node, arguments), **options)

            proxy.call = call_with_streams
        return proxy

    def _for_node(self, value: Any) -> Any:
        return self._bridge(aiter(value)) if isinstance(value, AsyncIterable) else value

    async def _bridge(self, items: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Let the node read a request stream whose items are produced by asyncio code."""
        end = object()
        read = self.adapt(partial(anext, items, end))
        try:
            while (item := await read()) is not end:
                yield item
        finally:
            if inspect.isasyncgen(items) and not items.ag_running:
                self.loop.create_task(items.aclose())


class AsyncioCluster:
    """A `Cluster` as an asyncio test sees it."""

    def __init__(self, cluster: Cluster, loop: VirtualTimeLoop) -> None:
        self._cluster = cluster
        self._loop = loop
        self._proxies: dict[Node, Any] = {}
        self._front_end = SimulatedFrontEnd(loop, Portal(self._spawn), None)

    def _spawn(self, task: Callable[[], Awaitable[None]]) -> bool:
        try:
            self._cluster.start_soon(task)
        except RuntimeError:  # The run has ended.
            return False
        return True

    def _proxy(self, node: Node) -> Any:
        if node not in self._proxies:
            self._proxies[node] = SimulatedFrontEnd(
                self._loop, front_ends_of(node).portal, None
            ).wrap(node)
        return self._proxies[node]

    def __getitem__(self, number: int) -> Any:
        return self._proxy(self._cluster[number])

    @property
    def nodes(self) -> list[Any]:
        return [self._proxy(node) for node in self._cluster.nodes]

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> None:
        self._cluster.start_soon(self._front_end.adapt(task))

    def __getattr__(self, name: str) -> Any:
        return self.for_asyncio(getattr(self._cluster, name))

    def for_asyncio(self, value: Any) -> Any:
        """Return an attribute as it is, unless it is a method that must run under trio."""
        if not inspect.iscoroutinefunction(value):
            return value
        return lambda *arguments, **options: self._front_end.submit(value(*arguments, **options))


class AsyncioClusters:
    """`Clusters` as an asyncio test sees them."""

    def __init__(self, clusters: Clusters, views: dict[str, AsyncioCluster]) -> None:
        self._clusters = clusters
        self._views = views

    def __getitem__(self, name: str) -> AsyncioCluster:
        return self._views[name]

    def __getattr__(self, name: str) -> Any:
        return next(iter(self._views.values())).for_asyncio(getattr(self._clusters, name))
