"""Tasks of a service that run on one of its instances at a time.

    wait for the leadership SERVICE.FUNCTION ─▶ run the function ─▶ resign ─▶ pause ─┐
                    ▲                                                               │
                    └───────────────────────────────────────────────────────────────┘

`Service.leader_task` declares them. A node resigns when its function ends or fails, and the next
node in the queue starts the function at once. Each node doubles its own pause after every run, so a
function that always fails does not use up the cluster. A long run makes the pause short again.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from inspect import iscoroutinefunction, signature
from traceback import format_exception
from typing import Any

import msgspec
import trio

from microos import limits
from microos.errors import MicroosError, without_groups
from microos.log_record import text_of
from microos.node.kernel import Kernel
from microos.sync.lock import Sync
from microos.types import FencingToken

PAUSE_MIN = 1.0
PAUSE_MAX = 60.0
"""Shortest and longest pause of a node after a run [s]."""


class LeaderTask(msgspec.Struct, frozen=True):
    """A declared task. `Service.leader_task` describes it."""

    service: str
    name: str
    function: Callable[..., Any]
    timeout: float = math.inf
    """A run may last forever."""

    @property
    def title(self) -> str:
        """The name of its election."""
        return f"{self.service}.{self.name}"

    @property
    def is_async(self) -> bool:
        return iscoroutinefunction(self.function)

    @property
    def takes_lease(self) -> bool:
        return bool(signature(self.function).parameters)


BoundLeaderTask = tuple[LeaderTask, Callable[..., Awaitable[Any]]]
"""A task, and a function that runs it in the right thread."""


class LeaderTaskStarted(msgspec.Struct, frozen=True):
    """This node leads, and has started a task."""

    task: str
    token: FencingToken


class LeaderTaskEnded(msgspec.Struct, frozen=True):
    """A task has ended on this node, or the node could not wait for the leadership."""

    task: str
    why: str
    pause: float
    """Until this node is a candidate again [s]."""
    traceback: str


class LeaderTasks:
    """Runs the leader tasks of one node."""

    def __init__(self, kernel: Kernel, sync: Sync, tasks: Sequence[BoundLeaderTask]) -> None:
        self._sync = sync
        self._clock = kernel.runtime.clock
        self._observe = kernel.runtime.observe
        self._tasks = tasks
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        if tasks:
            (kernel.spawn if kernel.has_started else kernel.on_start)(self._run)
            kernel.on_stop(self._stop)

    async def _run(self) -> None:
        with self._scope:
            async with trio.open_nursery() as nursery:
                for task, run in self._tasks:
                    nursery.start_soon(self._repeat, task, run)
        self._ended.set()

    async def _stop(self, deadline: float) -> None:
        """End the tasks and resign, so that other nodes can start them at once."""
        self._scope.cancel()
        with self._clock.timeout_at(deadline):
            await self._ended.wait()
        await self._sync._finish_releases()

    async def _repeat(self, task: LeaderTask, run: Callable[..., Awaitable[Any]]) -> None:
        pause = PAUSE_MIN
        while True:
            began, why, trace = self._clock.now(), "the function returned", ""
            try:
                async with self._sync.leader(task.title) as lease:
                    began = self._clock.now()
                    self._observe("sync", LeaderTaskStarted(task.title, lease.token))
                    await (run(lease) if task.takes_lease else run())
            except Exception as error:
                cause = without_groups(error)
                why = f"{type(cause).__name__}: {text_of(cause)}"[: limits.HANDLER_ERROR_TEXT]
                if not isinstance(cause, MicroosError):
                    trace = "".join(format_exception(error))[-limits.TRACEBACK_TEXT :]
            if self._clock.now() - began >= PAUSE_MAX:
                pause = PAUSE_MIN
            self._observe("sync", LeaderTaskEnded(task.title, why, pause, trace))
            await self._clock.sleep_until(self._clock.now() + pause)
            pause = min(2 * pause, PAUSE_MAX)
