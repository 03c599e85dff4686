"""Chooses where a call or a store operation runs.

| caller | data path | waits in |
|---|---|---|
| a trio application, or the node itself | the node's | the node's loop |
| an asyncio application | one per node | the application's loop |
| a thread | borrowed from a pool (`threads.py`) | `poll`, in the calling thread |

Every data path runs the same drivers, on its own scheduler and its own connections. The node's
thread keeps the control plane, and shares its results as immutable snapshots or behind locks.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import trio

from microos._base.task_pool import TaskPool
from microos._base.types import NodeId
from microos._cluster.calls.driver import CallDriver
from microos._cluster.data_path.calls import DataPath, PathCallDriver
from microos._cluster.local_node import LocalNode
from microos._cluster.tasks import NodeTasks
from microos._cluster.telemetry import NodeTelemetry
from microos._execution.handle import current_front_end, in_node
from microos._execution.scheduler import Scheduler, TrioScheduler
from microos._net.links import LinkManager

if TYPE_CHECKING:
    from microos._cluster.data_path.threads import ThreadPaths

T = TypeVar("T")

DRAIN_POLL_INTERVAL = 0.01
"""Seconds between checks of the application's handlers, whose loop may be too busy to report."""


class DataPaths:
    """All of a node's data paths, apart from the node's own drivers."""

    def __init__(
        self,
        local: LocalNode,
        tasks: NodeTasks,
        telemetry: NodeTelemetry,
        calls: CallDriver,
        links: LinkManager,
    ) -> None:
        self._local = local
        self._tasks = tasks
        self.on_error = tasks.portal.marshal(telemetry.internal_error)
        self.can_grow = local.runtime.network.has_spare_descriptors
        self._calls = calls
        self._links = links
        self._is_closed = False
        self.open: dict[DataPath, None] = {}
        """The open paths. Other threads add and remove paths, so iterate over a copy."""
        self.loop: DataPath | None = None
        """The path in the application's event loop."""
        self._in_node_loop: DataPath | None = None
        self._threads: list[ThreadPaths] = []
        """The pool, once a thread has needed it. If two threads race, the first one wins."""
        links.data.server = calls
        if local.runtime.simulates_data_path:
            self._open_in_node_loop()

    def run(
        self,
        operation: Callable[..., Coroutine[Any, Any, T]],
        *arguments: Any,
        needs_loop: bool = False,
    ) -> Awaitable[T]:
        """Run `operation(path, *arguments)` on the data path of an `in_caller` coroutine.

        If the caller has no path, `path` is None and the coroutine runs in the node's thread.

        Args:
            needs_loop: Whether the operation needs tasks or timeouts, which threads don't have.
        """
        front_end = current_front_end.get()
        if front_end is None:
            return operation(None if self._is_closed else self._in_node_loop, *arguments)
        if not self._is_closed:
            if self.loop is not None and front_end.owns_running_loop():
                return operation(self.loop, *arguments)
            if front_end.is_blocking and not needs_loop:
                return (self._threads or self._open_pool())[0].run(operation, arguments)
        return in_node(operation(None, *arguments))

    def for_streams(self, front_end: Any) -> DataPath | None:
        """Return the path for a front end's streams, or None if they run in the node's thread."""
        if front_end is None:
            return None if self._is_closed else self._in_node_loop
        return None if front_end.is_blocking else self.loop

    def open_path(
        self, scheduler: Scheduler, on_error: Callable[[str, Exception], None] | None = None
    ) -> DataPath:
        """Create a path. Thread-safe."""
        on_error = on_error or self.on_error
        calls = PathCallDriver(scheduler, self._calls, self._links, self._tasks.spawn, on_error)
        path = DataPath(calls, on_error)
        self.open[path] = None
        if self._is_closed:
            path.close()
        return path

    def open_in_loop(self, scheduler: Scheduler) -> DataPath:
        """Create the path in the application's event loop, which also serves calls."""
        path = self.loop = self.open_path(scheduler)
        path.calls.open(self._local.node_id, self._local.service)
        path.calls.handlers.pair_with(self._calls.handlers)
        self._links.data.loop_server = path.calls
        return path

    def _open_in_node_loop(self) -> None:
        scheduler = TrioScheduler(self._local.runtime.clock)
        path = self._in_node_loop = self.open_in_loop(scheduler)

        async def run() -> None:
            async with trio.open_nursery() as nursery:
                path.calls.handlers.workers = TaskPool(nursery, partial(self.on_error, "calls"))
                try:
                    await scheduler.run()
                finally:
                    path.close()

        self._tasks.on_start(run)

    def _open_pool(self) -> list[ThreadPaths]:
        from microos._cluster.data_path.threads import ThreadPaths

        self._threads.append(ThreadPaths(self, self._tasks.portal, self._local.runtime.clock))
        return self._threads

    def died(self, node_id: NodeId) -> None:
        """Apply `CallDriver.died` to every driver."""
        self._calls.died(node_id)
        for path in list(self.open):
            path.scheduler.call_threadsafe(partial(path.calls.died, node_id))

    async def drain(self, until: float) -> None:
        """Apply `CallDriver.drain` to the node's driver and to the application's event loop."""
        if self.loop is None:
            await self._calls.drain(until)
            return
        calls, clock = self.loop.calls, self._local.runtime.clock
        calls.handlers.draining = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._calls.drain, until)
            while calls.is_serving and clock.now() < until:
                await clock.sleep_until(min(until, clock.now() + DRAIN_POLL_INTERVAL))
            calls.scheduler.call_threadsafe(calls.cancel_handlers)

    def close(self) -> None:
        """Close every path, because the node has stopped."""
        self._is_closed = True
        for path in list(self.open):
            path.scheduler.call_threadsafe(path.close)
        for pool in self._threads:
            pool.close()
