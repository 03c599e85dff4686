"""A node's background tasks. They share one nursery, so an exception in any stops the node."""

from collections.abc import Awaitable, Callable

import trio

from microos._kernel.execution.portal.portal import Portal
from microos._kernel.local.runtime import Runtime


class NodeTasks:
    """Starts background tasks whose lifetime is bound to the node's."""

    def __init__(self, runtime: Runtime) -> None:
        self._counters = runtime.counters
        self.portal = Portal(self.spawn)
        """Lets other threads start work in the node's thread."""
        self._nursery: trio.Nursery | None = None
        self._on_start: list[Callable[[], Awaitable[None]]] | None = []
        self._held: list[Callable[[], Awaitable[None]]] | None = None

    @property
    def has_started(self) -> bool:
        """Whether `spawn` may be called."""
        return self._nursery is not None

    @property
    def holds_application(self) -> bool:
        """Whether the `on_serving` tasks are still waiting for the state or the lifespan hooks."""
        return self._held is not None

    def attach(self, nursery: trio.Nursery) -> None:
        """Run all tasks in `nursery` from now on."""
        self._nursery = nursery

    def on_start(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run `task` once the node starts, or immediately if it is already running."""
        if self._on_start is None:
            self.spawn(task)
        else:
            self._on_start.append(task)

    def on_serving(self, task: Callable[[], Awaitable[None]]) -> None:
        """Like `on_start`, for a task that runs application code and may need its resources."""
        if self._held is None:
            self.on_start(task)
        else:
            self._held.append(task)

    def hold_application(self) -> None:
        """Postpone the `on_serving` tasks until `release_application` is called."""
        self._held = []

    def release_application(self) -> None:
        tasks = self._held
        self._held = None
        for task in tasks or ():
            self.spawn(task)

    def start_registered(self) -> None:
        tasks = self._on_start
        self._on_start = None
        for task in tasks or ():
            self.spawn(task)

    def spawn(self, task: Callable[[], Awaitable[None]]) -> bool:
        """Start `task`, or return False if the node has already stopped."""
        assert self._nursery is not None
        try:
            self._nursery.start_soon(task)
        except RuntimeError:
            # The application is using the node after shutdown. Any locks that are still held will
            # be released when their session expires.
            self._counters["tasks.after_the_end"] += 1
            return False
        return True
