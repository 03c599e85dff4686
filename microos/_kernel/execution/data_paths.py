"""Chooses where a call or a store operation runs.

| caller | data path | waits in |
|---|---|---|
| a trio application, or the node itself | the node's | the node's loop |
| an asyncio application | one per node | the application's loop |
| a thread | borrowed from a pool (`thread_paths.py`) | `poll`, in the calling thread |

Every data path runs the same drivers, on its own scheduler and its own connections. The node's
thread keeps the control plane, and shares its results as immutable snapshots or behind locks.
The drivers belong to a higher layer (`_kernel/calls/data_path.py`), which passes in their factory.

Threads: any. Paths are added and removed in one atomic step, and readers iterate over a copy.
"""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from microos._base.ordered_set import OrderedSet
from microos._base.timing.clock import Clock
from microos._kernel.execution.handle import current_front_end, in_node
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.scheduler import Scheduler
from microos._kernel.execution.thread_paths import ScheduledPath, ThreadPaths


class PathFactory[P: ScheduledPath](Protocol):
    """Equips a scheduler with the drivers and connections that make it a data path."""

    def create(self, scheduler: Scheduler, on_error: Callable[[str, Exception], None]) -> P:
        """Return a path that only makes calls."""

    def serve_on(self, path: P) -> None:
        """Make a path serve calls as well."""

    def has_spare_descriptors(self) -> bool:
        """Return whether the process can afford the connections of another path."""


class DataPaths[P: ScheduledPath]:
    """All of a node's data paths, apart from the node's own drivers.

    Args:
        on_error: Reports an internal error. It is called in the node's thread.
    """

    def __init__(
        self,
        factory: PathFactory[P],
        portal: Portal,
        clock: Clock,
        on_error: Callable[[str, Exception], None],
    ) -> None:
        self._factory = factory
        self.on_error = portal.marshal(on_error)
        self._is_closed = False
        self.open: OrderedSet[P] = OrderedSet()
        """The open paths. Other threads add and remove paths, so iterate over a copy."""
        self.loop: P | None = None
        """The path in the application's event loop."""
        self._in_node_loop: P | None = None
        self._threads = ThreadPaths(self, portal, clock)

    def run[T](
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
        if front_end is None:  # The caller is already in the node's loop.
            path = None if self._is_closed else self._in_node_loop
            return operation(path, *arguments)
        if not self._is_closed:
            if self.loop is not None and front_end.owns_running_loop():
                return operation(self.loop, *arguments)
            if front_end.is_blocking and not needs_loop:
                return self._threads.run(operation, arguments)
        # What remains is an event loop without a path, a thread whose operation needs a loop, and
        # any caller once the paths have been closed.
        return in_node(operation(None, *arguments))

    def for_streams(self, front_end: Any) -> P | None:
        """Return the path for a front end's streams, or None if they run in the node's thread."""
        if front_end is None:
            return None if self._is_closed else self._in_node_loop
        return self.loop if front_end.owns_running_loop() else None

    def can_grow(self) -> bool:
        return self._factory.has_spare_descriptors()

    def open_path(self, scheduler: Scheduler, on_error: Callable[[str, Exception], None]) -> P:
        """Create a path."""
        path = self._factory.create(scheduler, on_error)
        self.open.add(path)
        # Check after registering the path, so that it can't slip past a concurrent `close`.
        if self._is_closed:
            path.close()
        return path

    def open_in_loop(self, scheduler: Scheduler) -> P:
        """Create the path in the application's event loop, which also serves calls.

        Threads: node only.
        """
        self.loop = self.open_path(scheduler, self.on_error)
        self._factory.serve_on(self.loop)
        return self.loop

    def open_in_node_loop(self, scheduler: Scheduler) -> P:
        """Like `open_in_loop`, for the simulator, whose applications share the node's loop.

        Threads: node only.
        """
        self._in_node_loop = self.open_in_loop(scheduler)
        return self._in_node_loop

    def close(self) -> None:
        """Close every path, because the node has stopped. Threads: node only."""
        self._is_closed = True
        for path in list(self.open):
            path.scheduler.call_threadsafe(path.close)
        self._threads.close()
