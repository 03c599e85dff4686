"""Lets a framework follow the life of a task worker, and answer questions about it.

Celery's applications expect their worker to have a main process, which prepares what its children
inherit, says when it is ready, and describes its work. Ours is the process with the `TaskWorker`:

    on_init ─▶ fork server ─▶ registered ─▶ on_ready ─▶ on_stopping ─▶ last task ─▶ on_stopped
                                  └───────── on_heartbeat, again and again ─────────┘

The hooks run the application's code, so the node calls them in threads, and stops without one that
hangs. It does time the heartbeats itself, so that they cease if it hangs.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple, Protocol

import trio

from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.kernel import Kernel
from microos.task._client.assignments import Assignment

ENDPOINT = "microos.task.worker"
"""Where a worker passes a question to `WorkerHooks.answer`."""

HEARTBEAT_INTERVAL = 2.0
"""Seconds between heartbeats, as in Celery."""

POLL_INTERVAL = 0.1

STOP_TIMEOUT = 5.0
"""Seconds for which a shutdown waits for a hook."""


class HeldAttempt(NamedTuple):
    assignment: Assignment
    started: float | None
    """The Unix time, or None while it waits for a child."""
    pid: int | None
    """The child that runs it, if any."""


class WorkerSnapshot(NamedTuple):
    """What a worker is doing."""

    functions: list[str]
    """The functions whose tasks it takes."""
    attempts: list[HeldAttempt]
    totals: dict[str, int]
    """How many attempts it has started, by function."""
    concurrency: int
    child_pids: list[int]


class WorkerHooks(Protocol):
    """Only `on_init` may raise, and only in a process that does nothing but run tasks."""

    def on_init(self, *, has_children: bool) -> None: ...

    def on_ready(self) -> None: ...

    def on_heartbeat(self) -> None: ...

    def on_stopping(self) -> None: ...

    def on_stopped(self) -> None: ...

    def answer(self, question: bytes, worker: WorkerSnapshot) -> bytes: ...


class HasHooks(Protocol):
    @property
    def worker_hooks(self) -> WorkerHooks | None: ...


def hooks_of(tasks: Iterable[HasHooks]) -> WorkerHooks | None:
    """Return the hooks of some tasks. A node serves at most one application that has any."""
    return next((task.worker_hooks for task in tasks if task.worker_hooks), None)


class HookCaller:
    """Calls the hooks of one worker."""

    def __init__(
        self, kernel: Kernel, hooks: WorkerHooks, snapshot: Callable[[], WorkerSnapshot]
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._stopping = kernel.shutdown.leases.stopping
        self._hooks = hooks
        self._snapshot = snapshot
        self._drained = trio.Event()
        self._silent = trio.Event()
        """Set once neither `on_ready` nor `on_heartbeat` is running, or will run again."""
        kernel.calls.serve(ENDPOINT, self._answer)

    async def initialize(self, *, has_children: bool) -> None:
        """Call `on_init`, in a process that couldn't do so before it opened its node."""
        with self._stopping.cancels():
            await _in_thread(partial(self._hooks.on_init, has_children=has_children))

    def start(self, has_predecessor: Callable[[], bool] = lambda: False) -> None:
        """Call the remaining hooks as the worker registers, runs and stops.

        Args:
            has_predecessor: Whether the worker that this one replaces has yet to exit.
        """
        self._kernel.tasks.spawn(partial(self._beat, has_predecessor))
        self._kernel.shutdown.on_stop(self._announce_stopping)
        self._kernel.shutdown.on_drained(self._announce_stopped)

    async def _beat(self, has_predecessor: Callable[[], bool]) -> None:
        if await self._wait_until(lambda: bool(self._snapshot().functions)):
            await _in_thread(self._hooks.on_heartbeat)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._announce_ready, has_predecessor)
                while not self._drained.is_set():
                    with self._clock.timeout(HEARTBEAT_INTERVAL):
                        await self._drained.wait()
                    await _in_thread(self._hooks.on_heartbeat)
        self._silent.set()

    async def _announce_ready(self, has_predecessor: Callable[[], bool]) -> None:
        # After a reload, the previous worker finishes its tasks beside us. If we were ready first,
        # its `on_stopped` would undo our `on_ready`, and a readiness probe would fail from then on.
        if await self._wait_until(lambda: not has_predecessor()):
            await _in_thread(self._hooks.on_ready)

    async def _wait_until(self, condition: Callable[[], bool]) -> bool:
        """Return True once the condition holds, or False once the node is stopping."""
        with self._stopping.cancels():
            while not condition():
                await self._clock.sleep(POLL_INTERVAL)
        return not self._stopping.is_reached

    async def _announce_stopping(self, deadline: float) -> None:
        with self._clock.timeout(STOP_TIMEOUT):
            await _in_thread(self._hooks.on_stopping)

    async def _announce_stopped(self, deadline: float) -> None:
        self._drained.set()
        with self._clock.timeout(HEARTBEAT_INTERVAL):  # A late heartbeat would undo `on_stopped`.
            await self._silent.wait()
        with self._clock.timeout(STOP_TIMEOUT):
            await _in_thread(self._hooks.on_stopped)

    async def _answer(self, call: IncomingCall) -> bytes:
        answer = partial(self._hooks.answer, call.body, self._snapshot())
        return await trio.to_thread.run_sync(answer, abandon_on_cancel=True)


async def _in_thread(hook: Callable[[], None]) -> None:
    await trio.to_thread.run_sync(hook, abandon_on_cancel=True)
